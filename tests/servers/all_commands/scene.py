"""The servers, topology file and keys of one common problem, and the advice that its user gets."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from tests.harness.cli import environment, run
from tests.harness.netns import Hosts, Unavailable, check
from tests.harness.ready import wait_ready
from tests.harness.resp import Error
from tests.harness.servers import Servers
from tests.servers.pool import Nodes

FILE = "orders.yaml"
MAX_WORDS = 60
# A command is in quotes, or fills a line.
_PROGRAM = r"(?:clusterboot|redis-cli|valkey-cli) "
_COMMAND = re.compile(rf"^ *({_PROGRAM}.*)|'({_PROGRAM}[^']*)'", re.MULTILINE)
# No common problem loses keys, or calls for a hold on full syncs.
_ALARMS = re.compile(r"no surviving node|lost permanently|repl-diskless-sync-delay 3600", re.IGNORECASE)
# The servers keep RDB files, as they do by default.
_OPTIONS = ("--save", "3600 1", "--repl-diskless-sync-delay", "0")
Problem = Mapping[str, Any]


def word_count(problem: Problem) -> int:
    """Return the number of words in a problem's advice, without its commands."""
    text = _COMMAND.sub("", problem["hint"] or "")
    for command in problem["commands"]:
        text = text.replace(command, "")
    return sum(any(map(str.isalnum, word)) for word in text.split())


def shell(line: str) -> None:
    """Paste a line into a shell. It must succeed."""
    env = environment()
    env["PATH"] = f"{Path(sys.executable).parent}:{env['PATH']}"
    done = subprocess.run(
        ["sh", "-c", line], env=env, input="", capture_output=True, text=True, timeout=180, check=False
    )
    assert done.returncode == 0, f"{line}\n{done.stdout}{done.stderr}"


class Scene:
    """Servers that are listed in `FILE`. `keys` is what the application has written to them.

    With six servers, nodes 3, 4 and 5 replicate nodes 0, 1 and 2.
    """

    nodes: Nodes
    problem: Problem

    def __init__(self, kind: str, stack: ExitStack) -> None:
        self.kind = kind
        self.stack = stack
        self.keys: dict[str, str] = {}
        self.options: dict[int, Sequence[str]] = {}
        self.members: list[int] = []
        self._topology: dict[str, object] = {}

    @property
    def servers(self) -> Servers:
        return self.nodes.servers

    @property
    def names(self) -> list[str]:
        return self.nodes.addresses

    def start(self, count: int, *options: str, password: str | None = None) -> None:
        """Start new servers. Each also gets its entry in `self.options`, whenever it starts."""

        def extra(index: int) -> list[str]:
            return [*_OPTIONS, *options, *self.options.get(index, ())]

        self._use(Servers(self.kind, count, extra=extra, password=password, slowlog=False))

    def start_on_hosts(self, count: int) -> Hosts:
        """Start each server on its own host. The rest of the test runs in their network."""
        try:
            check()
        except Unavailable as reason:
            if os.environ.get("CLUSTERBOOT_REQUIRE_NETNS") == "1":
                raise
            pytest.skip(str(reason))
        hosts = Hosts(self.kind, count, extra=self.options)
        self._use(hosts)
        self.stack.enter_context(hosts.inside())
        return hosts

    def _use(self, servers: Servers) -> None:
        self.stack.enter_context(servers)
        self.nodes = Nodes(servers, len(servers), Path.cwd())
        self.members = [*range(len(servers))]
        self.edit(replicas=int(len(servers) == 6))

    def edit(self, **keys: object) -> None:
        """Change some keys of the topology file."""
        self._topology.update(keys)
        self.nodes.file(FILE, **self._topology)

    def list_first(self, count: int) -> None:
        """List only the first servers in the file."""
        self.members = [*range(count)]
        self.edit(nodes=self.names[:count])

    def on_all(self, action: Callable[..., object], *arguments: object) -> None:
        """Call `action` with the index of each member."""
        for index in self.members:
            action(index, *arguments)

    def live(self, count: int) -> None:
        """Form a cluster that has keys, also on its disks."""
        self.start(count)
        run("up", FILE)
        self.write()
        self.on_all(self.nodes.ok, "SAVE")

    def write(self) -> None:
        """Delete, change and add keys in all shards, so that older data cannot pass for the current data."""
        before = len(self.keys)
        for key in [*self.keys][:10]:
            assert self.ask("DEL", key) == 1
            del self.keys[key]
        for key in [*self.keys, *(f"order:{before}:{number}" for number in range(30))]:
            self.keys[key] = f"{key} after {before}"
            assert self.ask("SET", key, self.keys[key]) == "OK"
        for index in self.members:
            if replicas := int(self.nodes.info(index, "replication")["connected_slaves"]):
                self.nodes.wait_replicated(index, replicas)

    def ask(self, *command: str) -> Any:
        """Send a command to the owner of its key."""
        replies = (self.nodes.call(index, *command) for index in self.members)
        return next((r for r in replies if not (isinstance(r, Error) and r.startswith("MOVED"))), None)

    def role(self, index: int) -> str:
        return str(self.nodes.ok(index, "ROLE")[0])

    def wait_established(self, primary: int, replica: int) -> None:
        """Let a shard run, because a replica that stops right after its primary starts may be newer."""
        later = time.time() + 6

        def last_pong() -> float:
            lines = map(str.split, self.nodes.ok(primary, "CLUSTER", "NODES").splitlines())
            return next(int(line[5]) / 1000 for line in lines if line[1].startswith(self.names[replica]))

        self.nodes.until(lambda: last_pong() > later, "the primary hears from its replica", 60)

    def lose(self, index: int, *, paused: bool = False) -> None:
        """Kill or pause a server, and write once the others serve all slots without it."""
        failed = re.compile(rf"^{self.nodes.id(index)} \S+ \S+,fail[ ,].*connected$", re.MULTILINE)
        (self.servers.stop if paused else self.servers.kill)(index)
        self.members.remove(index)

        def noticed(other: int) -> bool:
            serves = "cluster_state:ok" in self.nodes.ok(other, "CLUSTER", "INFO")
            return serves and bool(failed.search(self.nodes.ok(other, "CLUSTER", "NODES")))

        # The timeout is short only for now, so that a busy machine causes no other failover later.
        for timeout in (3000, 15000):
            self.on_all(self.nodes.ok, "CONFIG", "SET", "cluster-node-timeout", timeout)
            self.nodes.until(lambda: all(map(noticed, self.members)), "all nodes have noticed", 90)
        self.write()
        self.members.append(index)

    def reports(self, status: int, *words: str, module: str = "clusterboot") -> None:
        """Run a command, check its exit status and that all advice is short, and keep its first problem."""
        outcome = run(*words, exit=None, module=module, timeout=180, env={"CLUSTERBOOT_OUTPUT": "json"})
        assert outcome.exit == status, outcome
        document = outcome.json()
        problems = document["errors"] or document.get("reasons") or document["warnings"]
        for problem in problems:
            assert word_count(problem) <= MAX_WORDS, problem["hint"]
            assert not _ALARMS.search(f"{problem['message']} {problem['hint']}"), problem
        # A timeout is only the headline above its reasons.
        self.problem = next((p for p in problems if p["code"] != "out-of-time"), problems[0])

    def says(self, code: str, *facts: str | int) -> None:
        """Check the first problem's code and its sentence. A fact is a pattern, or the index of a node."""
        assert re.fullmatch(code, self.problem["code"]), self.problem
        for fact in facts:
            pattern = re.escape(self.names[fact]) if isinstance(fact, int) else fact
            assert re.search(pattern, self.problem["message"]), (pattern, self.problem["message"])

    @property
    def first_step(self) -> str:
        return str(self.problem["hint"]).partition("\n2. ")[0]

    def advises(self, *patterns: str) -> None:
        """Check that the first step names what the test is about to do by hand."""
        for pattern in patterns:
            assert re.search(pattern, self.first_step, re.IGNORECASE), (pattern, self.first_step)

    def paste(self) -> None:
        """Add the first step's `retire` line to the file, and run its commands as they are printed."""
        if self.problem["retire"]:
            [line] = re.findall(r"retire: \[.*?\]", self.first_step)
            Path(FILE).write_text(f"{Path(FILE).read_text()}{line}\n")
        printed = ["".join(match) for match in _COMMAND.findall(self.first_step)]
        lines = [line for line in self.problem["commands"] or printed if line in self.first_step]
        assert lines, f"the first step has no command: {self.first_step}"
        for line in lines:
            shell(line)

    def assert_solved(self) -> None:
        """Check that the cluster becomes Ready without more help, has exactly its keys, and takes writes."""
        wait_ready([self.names[index] for index in self.members], password=self.servers.password)
        run("status", FILE, "--wait", "60", timeout=180)
        primaries = [index for index in self.members if self.role(index) == "master"]
        stored = [key for index in primaries for key in self.nodes.ok(index, "KEYS", "*")]
        assert sorted(stored) == sorted(self.keys), {*stored} ^ {*self.keys}
        assert {key: self.ask("GET", key) for key in stored} == self.keys
        self.write()
        copies = sum(self.nodes.ok(index, "DBSIZE") for index in self.members if index not in primaries)
        assert copies == (len(self.keys) if self._topology["replicas"] else 0)
