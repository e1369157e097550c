"""Random lives of a cluster, in which the data must always equal a client's exact model.

    python -m tests.servers.simulations.lives SEED|FIRST-LAST … [--server KIND,KIND…] [--jobs N]

A life is a sequence of operations on real servers. After each one, all keys, expiry times and functions are
compared on every node. They are compared again after all servers have restarted from their disks. Some
operations follow each other without a restart, because a restart erases what a server knows about its past.

Saves are slow, and servers crash: one in the middle of an operation, or all of them right after it. With an
AOF, every acknowledged write must survive, apart from the last ones before a failover. With RDB files and
after exit status 0, so must every key that was saved before the operation and not written since.
"""

from __future__ import annotations

import argparse
import random
import re
import shlex
import shutil
import sys
import threading
import time
import traceback
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack
from itertools import product
from typing import NamedTuple

from tests.clients.exact_client import ExactClient
from tests.harness.cli import Outcome, run
from tests.harness.marked import wait_until
from tests.harness.ready import wait_ready
from tests.harness.servers import AOF, RDB, Servers
from tests.harness.shards import shards
from tests.servers.pool import Nodes, problems
from tests.servers.roll.service_manager import Unit
from tests.servers.simulations.disaster_cluster import own_ports
from tests.servers.simulations.robot import Advice, from_json, seeds_or_cases

PERSISTENCE = {
    "AOF": AOF,
    "RDB": RDB,
    "AOF without preamble": (*AOF, "--aof-use-rdb-preamble", "no", "--auto-aof-rewrite-min-size", "30kb"),
    "AOF and RDB": (*AOF, *RDB),
}
_SLOW_SAVES = 2000  # microseconds per key, so that a save takes about a second
_SYNC_SECONDS = 5  # for such a save, its load, and the second for which a primary then holds its writes back
_SERVERS, _FEWEST_PRIMARIES, _NODE_TIMEOUT = 8, 3, 3000
_CHANGES = ("add", "retire", "replace", "primaries", "weights")
_OPERATIONS = (*_CHANGES, "killed", "killed", "roll", "crash", "crash", "disturbed", "disturbed", "disturbed")


class Life:
    """A cluster, its topology, and the servers that are not part of it (`spares`, last retired first)."""

    def __init__(self, nodes: Nodes, persistence: str, seed: int, options: dict[int, list[str]]) -> None:
        self.nodes, self.servers, self.persistence, self.options = nodes, nodes.servers, persistence, options
        self.random = random.Random(seed)
        self.members, self.spares = [*range(6)], [*range(6, _SERVERS)]
        self.primaries, self.weights = _FEWEST_PRIMARIES, dict[int, int]()
        self.retired: set[int] = set()
        self.client = ExactClient(lambda: [nodes.addresses[index] for index in self.members], seed)
        self.unit = Unit(nodes)
        self.unit.restart = self.restart
        self.has_aof = "AOF" in persistence
        self.restarting = threading.Lock()
        self.file = nodes.folder / "topology.yaml"
        self.journal: list[str] = []
        self.counts: Counter[str] = Counter()

    def write_file(self, retire: list[str]) -> None:
        entries = [
            {"host": "127.0.0.1", "port": self.nodes.ports[index], "weight": self.weights.get(index, 1)}
            for index in self.members
        ]
        replicas = len(self.members) // self.primaries - 1
        self.nodes.file(nodes=entries, primaries=self.primaries, replicas=replicas, retire=retire)
        self.journal.append(
            f"  {self.primaries} primaries of {self.members}, {self.weights}, retire {retire}"
        )

    def run(
        self,
        *words: object,
        exit: int | None = 0,  # noqa: A002
        module: str = "tests.servers.drivers.short_waits",
    ) -> Outcome:
        env = {"CLUSTERBOOT_STATE": str(self.nodes.folder / "state")}
        return run(*words, exit=exit, env=env, timeout=300, module=module)

    def rebalance(self, *, killed: bool = False) -> None:
        if killed:
            when = round(2 ** self.random.uniform(0, 8)), self.random.choice(("answered", "sent"))
            module = "tests.servers.drivers.signalled_run"
            ended = self.run(*when, "up", self.file, "--rebalance", exit=None, module=module)
            self.journal.append(f"  killed at command {when}: exit {ended.exit}")
            assert ended.exit in (0, -9), ended
            self.counts["runs really killed"] += ended.exit != 0
        outcome = self.run("up", self.file, "--rebalance", "-o", "json")
        alarms = {"values-kept", "keys-brought-back", "disk-outdated"} & {*outcome.codes("warnings")}
        assert not alarms, outcome

    def change(self, what: str, *, killed: bool = False) -> None:
        """Edit the topology and apply it."""
        leaving = self.edit(what)
        self.rebalance(killed=killed)
        self.release(leaving)

    def edit(self, what: str) -> list[int]:
        """Edit the topology, and return the servers that it retires."""
        dice, leaving = self.random, []
        if what in ("retire", "replace"):
            leaving = dice.sample(self.members, min(dice.randint(1, 2), len(self.members) - 3))
        if what in ("add", "replace"):
            self.join(len(leaving) or dice.randint(1, 2))
        self.members = [index for index in self.members if index not in leaving]
        if what == "weights":
            self.weights = {index: dice.randint(1, 3) for index in self.members}
        elif what != "replace":
            before = self.primaries
            others = {*range(_FEWEST_PRIMARIES, len(self.members) + 1)} - (
                {before} if what == "primaries" else {0}
            )
            self.primaries = dice.choice(sorted(others) or [before])
            self.counts["primaries up"] += self.primaries > before
            self.counts["primaries down"] += self.primaries < before
        self.primaries = min(self.primaries, len(self.members))
        self.write_file([self.nodes.addresses[index] for index in leaving])
        return leaving

    def release(self, leaving: list[int]) -> None:
        self.spares[:0] = leaving
        self.retired |= {*leaving}

    def join(self, count: int) -> None:
        joining, self.spares = self.spares[:count], self.spares[count:]
        self.counts["reused servers"] += len(self.retired.intersection(joining))
        self.members = [*self.members, *joining]

    def roll(self) -> None:
        with self.unit.working():
            self.run("roll", self.file, *self.unit.command)

    def restart(self, index: int) -> None:
        with self.restarting:
            self.nodes.shut_down(index)
            self.servers.restart(index)

    def disturbed(self, what: str) -> bool:
        """Crash a server during an operation, and start it again. Returns whether the run exited with 0."""
        leaving = [] if what == "roll" else self.edit(what)
        words = (
            ["roll", self.file, "-o", "json", *self.unit.command]
            if what == "roll"
            else ["up", self.file, "--rebalance", "-o", "json"]
        )
        victim = self.random.choice([*self.members, *leaving])
        delay = self.random.uniform(0.2, 30 if what == "roll" else 5)
        with self.unit.working(), ThreadPoolExecutor(1) as pool:
            running = pool.submit(self.run, *words, exit=None)
            wait([running], delay)
            self.counts["crashes during a run"] += not running.done()
            with self.restarting:
                replicated_until = self.replicated_until(victim)
                self.servers.crash(victim)
                last_writes = [key for key, at in self.client.written.copy().items() if at > replicated_until]
                downtime = self.random.choice((0, 2 * _NODE_TIMEOUT / 1000))
                time.sleep(downtime)
                self.servers.restart(victim)
            outcome = running.result()
        self.journal.append(f"  {self.nodes.addresses[victim]} crashed after {delay:.1f} s, for {downtime} s")
        self.journal.append(f"  {what}: exit {outcome.exit}, {outcome.named()}")
        assert outcome.exit in (0, 3, 4, 5), outcome
        self.counts.update(f"stopped with {code}" for code in outcome.codes()[:1])
        with self.client.paused:
            if outcome.exit == 0 and not self.has_aof:
                self.compare_saved_keys()
            wait_until(self.finish_run, "a rerun finishes the operation", 180)
            if not self.has_aof and outcome.exit:
                # The run has reported the crash. Its hint leads to `restore`, which also loads the functions.
                self.client.repair()
                self.client.repair_libraries()
            elif not self.has_aof:
                self.client.repair(self.client.written)
            elif downtime:
                self.client.repair(last_writes)
        self.release(leaving)
        return outcome.exit == 0

    def replicated_until(self, index: int) -> float:
        """Return the time after which a server's writes may be lost in a failover.

        A replica that has just connected can be elected with its snapshot, before it has the writes since.
        """
        lag = 0.2
        clients = self.servers.call(index, "CLIENT", "LIST", "TYPE", "replica", timeout=30)
        for age in map(int, re.findall(r" age=(\d+) ", clients)):
            if age < _SYNC_SECONDS:
                lag = max(lag, age + 1)
        return time.monotonic() - lag

    def finish_run(self) -> bool:
        """Run `up --rebalance`, and return whether it has succeeded."""
        outcome = self.run("up", self.file, "--rebalance", "--wait", 30, "-o", "json", exit=None)
        if (
            outcome.exit
            and (line := f"  rerun: exit {outcome.exit}, {outcome.json()['errors']}") != self.journal[-1]
        ):
            self.journal.append(line)
        # A source's old file has older values, which the run keeps in files. Later runs would warn of them.
        shutil.rmtree(self.nodes.folder / "state" / "kept", ignore_errors=True)
        return outcome.exit == 0

    def save(self, *, replicas: bool) -> None:
        """Write the keys that stay unchanged during an operation and, with RDB files, save all keys."""
        with self.client.paused:
            self.client.write_cold_keys()
            if self.has_aof:
                return
            self.settle()
            for index in self.members:
                if replicas or self.nodes.ok(index, "ROLE")[0] == "master":
                    self.nodes.ok(index, "CONFIG", "SET", "rdb-key-save-delay", 0)
                    wait_until(lambda index=index: self.nodes.call(index, "SAVE") == "OK", "it has saved", 60)
                    self.nodes.ok(index, "CONFIG", "SET", "rdb-key-save-delay", _SLOW_SAVES)

    def cut_power(self) -> None:
        """Crash all servers at once, whatever they are writing, and start them again."""
        with self.client.paused:
            for index in range(_SERVERS):
                self.servers.stop(index)
            for index in range(_SERVERS):
                self.servers.crash(index)
            self.journal.append("  power cut")
            for index in range(_SERVERS):
                self.servers.restart(index)
            if not self.has_aof:
                self.compare_saved_keys()
                # Before Redis 8.4, a source loads the keys that have moved since its last save.
                wait_until(self.finish_run, "the sources have dropped the moved keys", 180)
                self.client.repair(self.client.written)
        self.counts["power cuts"] += 1

    def compare_saved_keys(self) -> None:
        wait_ready([self.nodes.addresses[index] for index in self.members])
        wrong = self.client.lost_saved_keys()
        assert not wrong, f"{len(wrong)} saved keys differ: {wrong[:5]}"
        self.counts["comparisons of saved keys"] += 1

    def crash(self) -> None:
        """Kill a server, let the client carry on, and follow the advice of `status`."""
        nodes = self.nodes
        # A replica that dies just after its primary has started might have had the newer data.
        uptimes = (int(nodes.info(index, "server")["uptime_in_seconds"]) for index in self.members)
        time.sleep(max(0, 9 - min(uptimes)))
        layout = shards(nodes.addresses[self.members[0]])
        # Without a replica or an AOF, a crash loses writes whatever anybody does.
        victims = [shard.address for shard in layout if shard.replicas or self.has_aof]
        victims = victims * 2 + [replica for shard in layout for replica in shard.replicas]
        if not victims:
            return
        address = self.random.choice(sorted(victims))
        index, copied = (
            nodes.addresses.index(address),
            any(s.address == address and s.replicas for s in layout),
        )
        with self.client.paused:
            self.settle()
            self.servers.kill(index)
        self.journal.append(f"  {address} crashed")
        if copied:
            survivor = nodes.addresses[next(member for member in self.members if member != index)]
            wait_until(lambda: all(shard.address != address for shard in shards(survivor)), "a failover", 60)
            deleted = self.client.deletions
            wait_until(lambda: self.client.deletions > deleted + 100, "the client has deleted keys", 60)
            self.counts["failovers"] += 1
        gone = copied and bool(self.spares) and self.random.random() < 0.3
        wait_until(lambda: self.follow_advice(index, gone=gone), "the advice leads to Ready", 120)

    def follow_advice(self, victim: int, *, gone: bool) -> bool:
        """Take the first step that `status` advises; return whether the cluster is Ready instead."""
        status = self.run("status", self.file, "-o", "json", exit=None)
        if (advice := from_json(status.out)) is None:
            for warning in problems(status, "warnings", "copies-held"):
                self.type(warning["commands"])
            return True
        if (line := f"  {advice}") != self.journal[-1]:
            self.journal.append(line)
        # This caution does not apply, because `crash` spares a primary that has neither a replica nor an AOF.
        without_aof = "Without an AOF, unsaved writes are lost, and deleted keys may come back"
        assert "come back" not in str(advice).replace(without_aof, ""), "an ordinary crash needs no merge"
        down = self.servers.processes[victim].poll() is not None
        start = next((step for step in advice.steps if re.match(r"start \S+ with its data", step)), None)
        if down and gone and advice.retire:
            self.replace_machine(victim, advice)
        elif down and start and not gone:
            own = [*self.options[victim]]
            self.options[victim] += start.partition("\n")[2].split()
            self.servers.restart(victim)
            self.options[victim] = own
        elif not advice.steps:
            self.type(advice.commands)
        return False

    def replace_machine(self, victim: int, advice: Advice) -> None:
        self.join(1)
        self.members = [index for index in self.members if index != victim]
        self.write_file([*advice.retire])
        self.type(advice.commands)
        self.servers.wipe(victim)
        self.spares.append(victim)
        self.counts["machines gone"] += 1

    def type(self, commands: Sequence[str]) -> None:
        for line in commands:
            self.run(*shlex.split(line)[1:])
            if "repl-diskless-sync-delay 5" in line:  # the advice is to restore the original value later
                self.run(*shlex.split(line)[1:-1], 0)

    def settle(self) -> None:
        """Wait until the cluster is Ready and the replicas have all writes."""
        wait_ready([self.nodes.addresses[index] for index in self.members])
        for shard in shards(self.nodes.addresses[self.members[0]]):
            self.nodes.wait_replicated(self.nodes.addresses.index(shard.address), len(shard.replicas))

    def check(self, *, restart: bool) -> None:
        """Compare all data with the model and, with `restart`, again after all servers have restarted."""
        with self.client.paused:
            self.compare("")
            if restart:
                everyone = range(_SERVERS)
                for index in sorted(
                    everyone, key=lambda index: self.servers.call(index, "ROLE")[0] == "master"
                ):
                    self.nodes.shut_down(index)
                for index in everyone:
                    self.servers.restart(index)
                self.run("status", self.file, "--wait", "60")
                self.compare(" after a restart")
                self.counts["restarts from disk"] += 1
            if self.servers.kind != "redis62":
                self.client.change_library()

    def compare(self, when: str) -> None:
        self.settle()
        wrong = self.client.differences()
        for index in self.spares:
            libraries = self.nodes.info(index, "memory").get("number_of_libraries", "0")
            if (keys := self.nodes.ok(index, "DBSIZE")) or libraries != "0":
                wrong.append(
                    f"the spare {self.nodes.addresses[index]} has {keys} keys, {libraries} libraries"
                )
        assert not wrong, f"{len(wrong)} differences{when}: {wrong[:5]}"
        self.counts["comparisons"] += 1

    def live(self, operations: list[str]) -> None:
        self.write_file([])
        self.run("up", self.file)
        with self.client.working():
            self.check(restart=False)
            for number, operation in enumerate(operations, 1):
                self.journal.append(operation)
                # An unplanned failover promotes a replica with whatever it has on disk.
                self.save(replicas=operation in ("crash", "disturbed"))
                is_durable = self.operate(operation)
                self.counts[operation] += 1
                if is_durable and (number == 1 or self.random.random() < 0.6):
                    self.cut_power()
                self.check(restart=number == len(operations) or self.random.random() < 0.3)
        self.counts.update(writes=self.client.writes, deletions=self.client.deletions)

    def operate(self, operation: str) -> bool:
        """Run an operation, and return whether its keys have to survive a power cut right afterward."""
        if operation == "roll":
            self.roll()
        elif operation == "crash":
            self.crash()
        elif operation == "disturbed":
            return self.disturbed(self.random.choice((*_CHANGES, "roll"))) or self.has_aof
        elif operation == "killed":
            self.change(self.random.choice(_CHANGES), killed=True)
            return self.has_aof  # the rerun may have had nothing to do
        else:
            self.change(operation)
        return True


class Result(NamedTuple):
    """What a life did, and its journal if it failed."""

    counts: Counter[str]
    failure: str


def live(seed: int, kind: str, operations: list[str] | None = None) -> Result:
    """Play one life. The seed chooses the persistence and, unless they are given, six operations."""
    persistence = [*PERSISTENCE][seed % len(PERSISTENCE)]
    own = [
        *PERSISTENCE[persistence],
        "--repl-diskless-sync-delay",
        "0",
        "--rdb-key-save-delay",
        str(_SLOW_SAVES),
    ]
    options = {index: [*own] for index in range(_SERVERS)}
    with ExitStack() as stack:
        settings = {"ports": own_ports(stack, _SERVERS), "node_timeout": _NODE_TIMEOUT, "slowlog": False}
        servers = stack.enter_context(Servers(kind, _SERVERS, extra=options.__getitem__, **settings))
        life = Life(Nodes(servers, _SERVERS, servers.folder), persistence, seed, options)
        try:
            life.live(operations or life.random.choices(_OPERATIONS, k=6))
        except Exception:
            command = f"python -m tests.servers.simulations.lives {seed} --server {kind} ({persistence})"
            return Result(life.counts, "\n  ".join([command, *life.journal, traceback.format_exc()]))
    return Result(life.counts, "")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.servers.simulations.lives", description=__doc__)
    parser.add_argument("seeds", nargs="+", type=seeds_or_cases, metavar="SEED|FIRST-LAST")
    parser.add_argument("--server", default="redis70,redis810,valkey91", help="each seed runs on each kind")
    parser.add_argument("--jobs", type=int, default=4, help="how many lives to run at a time")
    options = parser.parse_args()

    def report(game: tuple[str, str]) -> Result:
        result = live(int(game[0]), game[1])
        print(f"wrong: {result.failure}" if result.failure else f"right: {' '.join(game)}", flush=True)
        return result

    games = product((seed for seeds in options.seeds for seed in seeds), options.server.split(","))
    with ThreadPoolExecutor(options.jobs) as pool:
        results = list(pool.map(report, games))
    failed = sum(bool(result.failure) for result in results)
    print(
        f"{len(results) - failed} right, {failed} wrong",
        dict(sum((result.counts for result in results), Counter())),
    )
    sys.exit(failed > 0)


if __name__ == "__main__":
    main()
