"""Shared by the tests of `migrate`: a source, a target and an application."""

from __future__ import annotations

import json
import os
import re
import shlex
from contextlib import contextmanager, suppress

from tests.clients.modeled import Application
from tests.harness.bad_network import BadNetwork
from tests.harness.cli import launch, run
from tests.harness.marked import wait_until
from tests.harness.resp import call
from tests.servers.acl_users import ACL_PAGE, SECRET
from tests.servers.backups import STANDALONE
from tests.servers.pool import finish, read_until

FENCE = 1_000_000
# With these limits, an attempt to catch up fails after a second.
IMPATIENT = {"migrate.cutover_timing._PATIENCE_SECONDS": 1}


def server(cluster, *settings, replicas=0, **options):
    """Start a standalone server, with replicas. Its `path` is its address."""
    nodes = cluster(1 + replicas, *STANDALONE, *settings, **options)
    nodes.path = nodes.address
    for index in range(1, nodes.count):
        nodes.ok(index, "REPLICAOF", "127.0.0.1", nodes.ports[0])
    for index in range(1, nodes.count):
        wait_until(
            lambda index=index: nodes.info(index, "replication")["master_link_status"] == "up", "in sync"
        )
    return nodes


def as_target(nodes, **keys):
    """Give a standalone server the topology file that a target needs."""
    nodes.path = nodes.file(f"{nodes.ports[0]}.yaml", nodes=[nodes.address], **keys)
    return nodes


@contextmanager
def behind_proxy(nodes, **keys):
    """Let clusterboot reach the nodes through a bad network. Everybody else connects directly."""
    tls = nodes.servers.tls
    ports = [nodes.servers.tls_ports[port] if tls else port for port in nodes.ports]
    with BadNetwork([f"127.0.0.1:{port}" for port in ports]) as network:
        entries = []
        for address, port in zip(network.addresses, nodes.ports, strict=True):
            announce = {"host": "127.0.0.1", "port": port}
            entries.append(
                {"host": "127.0.0.1", "port": int(address.partition(":")[2]), "announce": announce}
            )
        if tls:
            keys["tls"] = {"ca": str(nodes.servers.folder / "ca.pem")}
        direct = getattr(nodes, "path", None)
        nodes.path = nodes.folder / f"proxy-{nodes.ports[0]}.yaml"
        nodes.path.write_text(nodes.servers.topology(nodes=entries, **keys))
        yield network
        nodes.path = direct


def hint(outcome):
    return outcome.json()["errors"][0]["hint"]


def calls(nodes, command):
    """Return how often the first node has run a command."""
    line = nodes.info(0, "commandstats").get(f"cmdstat_{command}", "calls=0")
    return int(line.partition(",")[0].removeprefix("calls="))


def quorums(nodes):
    """Return each node's min-replicas-to-write."""
    return [int(nodes.ok(index, "CONFIG", "GET", "min-replicas-to-write")[1]) for index in range(nodes.count)]


def printed(text, start):
    """Return the arguments of the last line in a text that begins with `clusterboot START`."""
    return shlex.split(re.findall(rf"^\s*clusterboot ({start} .*)$", text, re.MULTILINE)[-1], comments=True)


def documented_rules(user):
    [rules] = re.findall(rf"^ACL SETUSER {user} on >PASSWORD -@all (.+)$", ACL_PAGE, re.MULTILINE)
    return rules.split()


def log_in(nodes, rules):
    for index in range(nodes.count):
        nodes.ok(index, "ACL", "SETUSER", "ops", "reset", "on", f">{SECRET}", "-@all", *rules)
    nodes.path = nodes.file(f"ops-{nodes.ports[0]}.yaml", auth={"username": "ops", "password_env": "OPS"})


class Move:
    """A migration from `source` to `target`, whose command switches the application."""

    def __init__(self, source, target, *flags):
        self.source, self.target = source, target
        self.flags = flags
        self.switched = source.folder / "switched"

    def application(self, **options):
        return Application(self.source.address, self.target.address, self.switched, **options)

    def words(self, *flags):
        return (
            "migrate",
            self.source.path,
            self.target.path,
            "-o",
            "json",
            *self.flags,
            *flags,
            "--",
            "touch",
            self.switched,
        )

    def run(self, *flags, **options):
        return run(*self.words("--yes", *flags), timeout=120, **options)

    @contextmanager
    def started(self, *flags, hold=None, limits=None, driver="held_migrate"):
        """Yield a run that takes its answers from stdin."""
        env = {"HOLD": hold, "LIMITS": json.dumps(limits or {})}
        with launch(*self.words(*flags), module=f"tests.servers.drivers.{driver}", env=env) as process:
            try:
                yield process
            finally:
                if process.poll() is None:
                    process.kill()

    @contextmanager
    def ready(self, *flags, **options):
        """Yield a run that has compared both sides, and is waiting for `confirm`."""
        with self.started(*flags, **options) as process:
            read_until(process, process.stderr, "--undo")
            yield process

    def assert_source_serves(self, outcome):
        assert (outcome.json()["fenced"], outcome.json()["pause_seconds"]) == (False, None), outcome
        assert not self.switched.exists()
        assert "NOREPLICAS" not in str(call(self.source.address, "DEL", "no-such-key"))


def answer(process, text="y"):
    with suppress(BrokenPipeError):  # the run may have stopped on its own
        os.write(process.stdin.fileno(), f"{text}\n".encode())


def confirm(process):
    """Let a run cut over, and return its outcome."""
    answer(process)
    return finish(process, 120)


def stopped(process):
    """Return the outcome of a run that stops on its own. Closing its stdin would decline the cutover."""
    process.wait(60)
    return finish(process)
