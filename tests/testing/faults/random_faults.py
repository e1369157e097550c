"""Applies random faults to a real cluster, and compares its keys with an exact model after each `heal`.

    python -m tests.testing.faults.random_faults \
        KIND [ROUNDS [SEED [FAULTS_PER_ROUND [REPLICAS [NAME=VALUE...]]]]]

prints the median and the longest time of each verb.
"""

from __future__ import annotations

import random
import statistics
import sys
import time
from collections import defaultdict
from contextlib import suppress

import redis

import clusterboot
from tests.harness.marked import wait_until
from tests.harness.servers import binary

VERBS = ("failover", "move", "half-move", "kill", "restart", "pause", "resume")
ROLES = ("primary", "replica")
# With two replicas per primary, the servers may move one to a primary that has none left.
HARMLESS = {"failed-over", "shares-differ", "replica-moved", "replicas-fewer"}
# Several keys share a slot, so that a half move splits them.
KEYS = [f"{{{tag:02}}}:{number}" for tag in range(20) for number in range(3)]


class RandomFaults:
    def __init__(self, cluster, seed, *, elections=False):
        """With `elections`, it sometimes waits for the nodes to replace a primary on their own."""
        self.elections = elections
        self.cluster, self.random = cluster, random.Random(seed)
        self.model = {}
        self.seconds = defaultdict(list)
        self.history = []
        self.half_moved = set()

    def timed(self, verb, work, *arguments):
        self.history.append((verb, *arguments))
        start = time.monotonic()
        work(*arguments)
        self.seconds[verb].append(time.monotonic() - start)

    def apply(self, verb, *, alone):
        cluster, key, node = self.cluster, self.random.choice(KEYS), self.random.choice(self.cluster.nodes)
        if verb == "resume" and alone:
            self.timed("pause", cluster.pause, node)
        if verb == "half-move":
            # If Redis fails over now, it forgets the move, and writes to this slot may be lost.
            self.half_moved.add(key[:4])
            self.timed(verb, lambda key: cluster._apply("half-move", key), key)
        elif verb in ("failover", "move"):
            self.timed(verb, cluster.failover if verb == "failover" else cluster.move_slot, key)
        else:
            self.timed(verb, getattr(cluster, verb), node)

    def change_keys(self):
        """Change some keys, directly on the primaries that accept it, so that no write is in doubt."""
        nodes = self.cluster._running_names()
        clients = [self.connect(node) for node in nodes]
        for key in self.random.sample([key for key in KEYS if key[:4] not in self.half_moved], 20):
            value = None if self.random.random() < 0.3 else str(self.random.random())
            for client in clients:
                with suppress(redis.ResponseError):  # MOVED or CLUSTERDOWN
                    client.delete(key) if value is None else client.set(key, value)
                    self.model[key] = value
        self.model = {key: value for key, value in self.model.items() if value is not None}
        for client in clients:
            client.close()

    def connect(self, address):
        url, ca = (
            self.cluster.url.rpartition("127.0.0.1")[0],
            self.cluster.environment.get("CLUSTERBOOT_TLS_CA"),
        )
        return redis.from_url(url + address, decode_responses=True, **({"ssl_ca_certs": ca} if ca else {}))

    def check(self):
        """The cluster is Ready, and primaries and replicas each have exactly the keys of the model."""
        result = clusterboot.status(self.cluster.topology)
        assert result.ready, result.reasons
        assert {problem.code for problem in result.warnings} <= HARMLESS, result.warnings
        primaries, replicas = ([node for node in result.nodes if node.role == role] for role in ROLES)
        assert self.read(primaries) == self.model
        wait_until(lambda: not replicas or self.read(replicas) == self.model, "the replicas have the keys")
        with self.cluster.client() as client:
            assert len(client.get_replicas()) == len(replicas)

    def read(self, nodes):
        keys = {}
        for node in nodes:
            with self.connect(node.address) as client:
                client.execute_command("READONLY")
                keys |= {key: client.get(key) for key in client.scan_iter()}
        return keys

    def play(self, rounds, faults_per_round=1):
        for _ in range(rounds):
            self.history.clear()
            self.half_moved.clear()
            try:
                self.change_keys()
                for _ in range(faults_per_round):
                    # After another fault, this one may be impossible.
                    with suppress(*[clusterboot.Refused] * (faults_per_round > 1)):
                        self.apply(self.random.choice(VERBS), alone=faults_per_round == 1)
                    self.change_keys()
                    if self.elections and self.random.random() < 0.3:
                        self.timed("primary-of", self.cluster.primary_of, self.random.choice(KEYS))
                self.timed("heal", self.cluster.heal)
                self.check()
            except BaseException as error:
                error.add_note(f"after {self.history} on {self.cluster.nodes}")
                for directory in self.cluster.topology.parent.glob("[0-9]*"):
                    log = (directory / "log").read_text().splitlines(keepends=True)[-10:]
                    print(directory.name, (directory / "nodes.conf").read_text(), "".join(log), sep="\n")
                raise


def main(kind, rounds="200", seed="0", faults_per_round="1", replicas="1", *settings):
    settings = dict(setting.split("=") for setting in settings)
    with clusterboot.throwaway_cluster(3, int(replicas), binary(kind), settings) as cluster:
        faults = RandomFaults(cluster, int(seed), elections="cluster-node-timeout" in settings)
        faults.play(int(rounds), int(faults_per_round))
    for verb, seconds in sorted(faults.seconds.items()):
        median = statistics.median(seconds)
        print(f"{verb:10} {len(seconds):4} times: median {median:.2f} s, longest {max(seconds):.2f} s")


if __name__ == "__main__":
    main(*sys.argv[1:])
