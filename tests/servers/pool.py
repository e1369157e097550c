"""Nodes that many tests use in turn. Each test gets them in a freshly started state.

A new server stays in `cluster_state:fail` for two seconds, so starting six per test would take up most of the
total test time. Instead, these servers start once per kind. Between tests they are emptied and reset with
HARD, and every setting that a test may have changed is restored.
"""

from __future__ import annotations

import json
import re
import shlex
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from itertools import combinations
from pathlib import Path
from typing import IO, Any

from clusterboot.core.nodes.parsing import parse_fields
from tests.harness.cli import HANG_SECONDS, Outcome, clusterboot, launch, run
from tests.harness.forks import Forked
from tests.harness.marked import wait_until
from tests.harness.ready import why_not_ready
from tests.harness.resp import Connection, Error, call, pairs
from tests.harness.servers import Servers
from tests.models.scripted import DEFAULT_SETTINGS as TIMERS

SIZE = 7

# These differ from all defaults, so that tests notice if a default is set instead of the original value.
OLD = {
    **TIMERS,
    "cluster-node-timeout": "12345",
    "repl-diskless-sync-delay": "3",
    "cluster-migration-barrier": "2",
}
_FRESH = {
    **TIMERS,
    "cluster-allow-replica-migration": "yes",
    "cluster-announce-ip": "",
    "cluster-announce-port": "0",
    "cluster-announce-bus-port": "0",
    # Only Valkey has these four.
    "cluster-announce-client-port": "0",
    "cluster-announce-client-ipv4": "",
    "cluster-announce-client-ipv6": "",
    "cluster-manual-failover-timeout": "5000",
    "requirepass": "",
    "masterauth": "",
    "maxmemory": "0",
    "min-replicas-to-write": "0",
    "sanitize-dump-payload": "no",
    "slowlog-log-slower-than": "0",
    "slowlog-max-len": "100000",
    "cluster-slot-migration-log-max-len": "1000",  # since Valkey 9.0
    "cluster-slot-stats-enabled": "no",  # since Redis 8.2 and Valkey 8.0
}
_CLEANUP = (
    ("ACL", "DELUSER", "ops"),
    ("FUNCTION", "FLUSH"),
    ("CONFIG", "RESETSTAT"),
    ("DEBUG", "CHANGE-REPL-ID"),  # otherwise a former replica looks as if it had been promoted
    ("SLOWLOG", "RESET"),
)


class Nodes:
    """The first `count` nodes of a set of servers, with test helpers and a directory for topology files."""

    def __init__(self, servers: Servers, count: int, folder: Path) -> None:
        self.servers = servers
        self.count = count
        self.folder = folder

    @property
    def kind(self) -> str:
        return self.servers.kind

    @property
    def addresses(self) -> list[str]:
        """Every node's `host:port`, which is also its name in clusterboot."""
        return self.servers.addresses[: self.count]

    @property
    def ports(self) -> list[int]:
        return self.servers.ports[: self.count]

    def call(self, index: int, *command: object) -> Any:
        return self.servers.call(index, *command)

    def ok(self, index: int, *command: object) -> Any:
        """Send a command, and fail the test on an error reply."""
        reply = self.call(index, *command)
        assert not isinstance(reply, Error), f"{self.addresses[index]} answers {command!r} with {reply!r}"
        return reply

    def id(self, index: int) -> str:
        return str(self.ok(index, "CLUSTER", "MYID"))

    def entries(self, count: int | None = None, **lists: Sequence[object]) -> list[dict[str, Any]]:
        """Return the first nodes as in `Servers.entries`."""
        return self.servers.entries(count or self.count, **lists)

    def file(self, name: str = "topology.yaml", **keys: object) -> Path:
        """Write a topology for these nodes and return its path. `keys` add or override topology keys.

        If clients use TLS, clusterboot gets the TLS ports. Tests use the plain ports, including in node
        names.
        """
        path = self.folder / name
        document: dict[str, Any] = {"version": 1, "nodes": self.addresses, **keys}
        if self.servers.tls:
            document["tls"] = {"ca": str(self.servers.folder / "ca.pem")}
            for key in {"nodes", "retire"} & document.keys():
                document[key] = [self._with_tls(entry) for entry in document[key]]
        path.write_text("".join(f"{key}: {json.dumps(value)}\n" for key, value in document.items()))
        return path

    def _with_tls(self, entry: str | dict[str, Any]) -> str | dict[str, Any]:
        if isinstance(entry, str):
            if ":" not in entry:  # a node ID
                return entry
            host, _, port = entry.rpartition(":")
            entry = {"name": entry, "host": host, "port": int(port)}
        return {**entry, "port": self.servers.tls_ports[entry["port"]]}

    def changes(self) -> dict[int, list[list[str]]]:
        """The changing commands since the last `reset_slowlog`, in order, by node index."""
        return {index: commands for index in range(self.count) if (commands := self.servers.changing(index))}

    def sent(self, *start: str) -> list[list[str]]:
        """All nodes' changing commands that begin with `start`, as in `sent("CLUSTER", "MEET")`."""
        commands = (command for commands in self.changes().values() for command in commands)
        return [command for command in commands if command[: len(start)] == [*start]]

    def reset_slowlog(self) -> None:
        """Make `changes` and `sent` ignore all earlier commands."""
        for index in range(self.count):
            self.ok(index, "SLOWLOG", "RESET")

    def configure(self, settings: Mapping[str, str]) -> None:
        """Run CONFIG SET on every node. The pool restores the timers."""
        for index in range(self.count):
            for name, value in settings.items():
                self.ok(index, "CONFIG", "SET", name, value)

    def info(self, index: int, section: str) -> dict[str, str]:
        return parse_fields(self.ok(index, "INFO", section))

    def settings(self, index: int) -> dict[str, str]:
        return pairs(self.ok(index, "CONFIG", "GET", "*"))

    def timers(self, index: int) -> dict[str, str]:
        settings = self.settings(index)
        return {name: settings[name] for name in TIMERS}

    def all_timers(self) -> list[dict[str, str]]:
        return [self.timers(index) for index in range(self.count)]

    def wait_restored(self, own: Mapping[str, str] | None = None) -> None:
        """Wait until all nodes have their original timers again (`OLD` by default)."""
        self.until(lambda: self.all_timers() == [own or OLD] * self.count, "all settings are restored")

    def user(self, *rules: str) -> dict[str, str]:
        """Create a user with these rules on every node, and return its `auth` entry."""
        for index in range(self.count):
            self.ok(index, "ACL", "SETUSER", "ops", "reset", "on", ">pw", *rules)
        return {"username": "ops", "password": "pw"}

    def why_not_ready(self, *, mesh_only: bool = False) -> str | None:
        return why_not_ready(self.addresses, mesh_only=mesh_only)

    def join(self, members: Sequence[int], slots: Sequence[tuple[int, int]] = ()) -> None:
        """Join `members` into a cluster by hand. The first members each get one range from `slots`."""
        for index, (low, high) in zip(members, slots, strict=False):
            self.ok(index, "CLUSTER", "ADDSLOTS", *range(low, high + 1))
        # One MEET per pair is quick at any timeout. With fewer, nodes would have to wait for gossip.
        for index, peer in combinations(members, 2):
            self.ok(index, "CLUSTER", "MEET", "127.0.0.1", self.ports[peer])
        addresses = [self.addresses[index] for index in members]
        self.until(lambda: why_not_ready(addresses, mesh_only=True) is None, "the nodes know each other")

    def wait_serving(self) -> None:
        """Wait until all nodes serve clients.

        A primary that was alone first waits for its cluster-node-timeout, up to 5 s (clusterUpdateState).
        """
        before = [self.timers(index)["cluster-node-timeout"] for index in range(self.count)]
        self.configure({"cluster-node-timeout": "1000"})
        everyone = range(self.count)
        self.until(
            lambda: all("cluster_state:ok" in self.ok(index, "CLUSTER", "INFO") for index in everyone),
            "they serve",
        )
        for index, timeout in enumerate(before):
            self.ok(index, "CONFIG", "SET", "cluster-node-timeout", timeout)

    def wait_replicated(self, index: int, replicas: int = 1) -> None:
        """Wait until this many replicas have acknowledged all of a primary's writes so far.

        WAIT is not enough, because it only covers writes made on its own connection.
        """
        written = int(self.info(index, "replication")["master_repl_offset"])

        def confirmed() -> bool:
            offsets = re.findall(r"state=online,offset=(\d+)", self.ok(index, "INFO", "replication"))
            return sum(int(offset) >= written for offset in offsets) >= replicas

        self.until(confirmed, "the replicas have all writes")

    def shut_down(self, index: int) -> None:
        """Shut a server down cleanly. It refuses that while it writes the first AOF after a full sync."""

        def stopped() -> bool:
            with suppress(OSError):
                self.servers.call(index, "SHUTDOWN", timeout=30)
            return self.servers.processes[index].poll() is not None

        self.until(stopped, "it has stopped", 60)

    def until(self, condition: Callable[[], object], what: str, seconds: float = 30.0) -> None:
        """Wait for a condition. If it never becomes true, fail the test with `what`."""
        wait_until(condition, what, seconds)

    def up(self, file: Path, *flags: str | Path, exit: int = 0, **options: Any) -> Outcome:  # noqa: A002
        """Run `clusterboot up` and check its exit status."""
        return run("up", file, *flags, exit=exit, **options)

    def obey(self, file: Path, problem: Mapping[str, Any]) -> None:
        """Follow a problem's advice: add its node IDs to `retire`, then run its commands."""
        assert problem["commands"], f"only a person can do this: {problem!r}"
        if problem["retire"]:
            text, _, listed = file.read_text().partition("retire: ")
            ids = dict.fromkeys([*json.loads(listed or "[]"), *problem["retire"]])
            file.write_text(f"{text}retire: {json.dumps([*ids])}\n")
        for command in (command for line in problem["commands"] for command in line.split(" && ")):
            program, *words = shlex.split(command)
            if program == "clusterboot":
                run(*words, exit=None, module="tests.servers.drivers.short_waits")
                continue
            assert (program, words[0], words[2]) == ("redis-cli", "-h", "-p"), command
            # This client has no TLS, so it uses the same server's plain port.
            plain_ports = {str(tls): plain for plain, tls in self.servers.tls_ports.items()}
            port = plain_ports[words[3]] if "--tls" in words else words[3]
            name = next(index for index, word in enumerate(words) if word.isupper())
            with suppress(ConnectionError):  # SHUTDOWN
                call(f"{words[1]}:{port}", *words[name:])

    def follow(self, file: Path, limit: int = 5) -> None:
        """Follow the first problem that `status` reports until the cluster is Ready, up to `limit` times."""
        codes: list[str] = []

        def ready() -> bool:
            status = run("status", file, "-o", "json", exit=None).json()
            problem = None if status["ready"] else status["reasons"][0]
            if problem and problem["commands"]:
                codes.append(problem["code"])
                assert len(codes) <= limit, (codes, problem)
                self.obey(file, problem)
            return problem is None

        self.until(ready, "the cluster is Ready after what `status` says first", 90.0)

    def ready_up(self, file: Path, *flags: str | Path, **options: Any) -> Outcome:
        """Run `up` until Ready, which the independent probe must confirm immediately."""
        outcome = self.up(file, *flags, **options)
        reason = self.why_not_ready()
        assert reason is None, f"{reason}: {outcome!r}"
        return outcome


class Pool:
    """Servers by kind, started on first use."""

    def __init__(self) -> None:
        self._stack = ExitStack()
        self._servers: dict[str, Servers] = {}
        self._last_used: list[str] = []

    def __enter__(self) -> Pool:
        return self

    def __exit__(self, *exc: object) -> None:
        self._stack.close()

    def take(self, kinds: Sequence[str], count: int, folder: Path) -> list[Nodes]:
        """Return `count` fresh nodes of each kind, once per test. Earlier tests used the same nodes."""
        taken = [Nodes(self._running_servers(kind), count, folder) for kind in kinds]
        addresses = [address for nodes in taken for address in nodes.addresses]
        # The last test's nodes are reset too, whatever their kind. A replica among them would stay attached
        # to its primary, even after that primary is reset.
        freshen({*self._last_used, *addresses})
        self._last_used = addresses
        return taken

    def _running_servers(self, kind: str) -> Servers:
        if kind not in self._servers:
            self._servers[kind] = self._stack.enter_context(Servers(kind, SIZE))
        servers = self._servers[kind]
        for index, process in enumerate(servers.processes):
            assert process.poll() is None, f"a server of the pool has died:\n{servers.log(index)[-2000:]}"
        return servers


def freshen(addresses: Iterable[str]) -> None:
    """Reset nodes to their initial state: alone, no keys or slots, epoch 0, original settings, no slowlog."""
    connections = [Connection(address) for address in addresses]
    try:
        end = time.monotonic() + 30
        calm = 0
        while calm < 2:
            # All nodes must be alone at the same time, because a node that is reset later could still bring
            # others back.
            alone = [_alone(connection) for connection in connections]
            calm = calm + 1 if all(alone) else 0
            if not all(alone):
                for connection in connections:
                    connection.call_all([("FLUSHALL",), ("CLUSTER", "RESET", "HARD")])
            assert time.monotonic() < end, "nodes of the pool do not become fresh"
            time.sleep(0.06)
        for connection in connections:
            connection.call_all([("CONFIG", "SET", *item) for item in _FRESH.items()])
            connection.call_all(_CLEANUP)
    finally:
        for connection in connections:
            connection.close()


def _alone(connection: Connection) -> bool:
    lines = str(connection.call("CLUSTER", "NODES")).splitlines()
    fields = lines[0].split()
    return len(lines) == 1 and len(fields) == 8 and fields[6] == "0" and connection.call("DBSIZE") == 0


def up_with_signal(file: Path, k: int, moment: str, *flags: str, with_helper: bool = False) -> Outcome:
    """Run `up` with a signal at its k-th changing command (see `tests.servers.drivers.signalled_run`)."""
    words = [str(k), moment, *(["with-helper"] if with_helper else []), "up", file, *flags]
    return clusterboot(*words, module="tests.servers.drivers.signalled_run")


def problems(outcome: Outcome, kind: str = "errors", code: str = "") -> list[Mapping[str, Any]]:
    """A JSON document's errors (or warnings, or reasons), filtered by `code` if given."""
    return [problem for problem in outcome.json()[kind] if code in ("", problem["code"])]


def read_until(
    process: subprocess.Popen[str] | Forked, stream: IO[str] | None, words: str, seconds: float = 120.0
) -> str:
    """Read a running command's output until `words` appear. Kill the command if they never do."""
    assert stream is not None
    output = ""
    deadline = threading.Timer(seconds, process.kill)
    deadline.start()
    try:
        while words not in output:
            line = stream.readline()
            assert line, f"it ended or took {seconds:g} s without saying {words!r}: {output}"
            output += line
    finally:
        deadline.cancel()
    return output


def finish(process: subprocess.Popen[str] | Forked, seconds: float = HANG_SECONDS) -> Outcome:
    """Wait for a launched command to exit."""
    out, err = process.communicate(timeout=seconds)
    assert process.returncode is not None
    return Outcome(tuple(map(str, process.args)), process.returncode, out, err)


def interrupted(words: str, number: signal.Signals, *args: str | Path) -> Outcome:
    """Run a command, and send it a signal as soon as it prints `words` to stderr."""
    with launch(*args) as process:
        output = read_until(process, process.stderr, words)
        process.send_signal(number)
        outcome = finish(process, 20)
    return replace(outcome, err=output + outcome.err)
