"""A fake of `client.Fleet` without sockets: its nodes work, unless a script says otherwise.

The nodes are the simplest server model on which a bootstrap can finish. A MEET joins groups immediately, and
all nodes learn of new nodes and roles immediately. The script adds silence, errors, refusals and nonsense,
request by request.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from fnmatch import fnmatch
from typing import Any, Self

from clusterboot.errors import Exit, NodeFailed, Problem
from clusterboot.wire.replies import Command, Rejected, Reply, slow_reply_problem, with_command
from tests.harness.servers import changes

DEFAULT_SETTINGS = {
    "cluster-node-timeout": "15000",
    "repl-diskless-sync-delay": "5",
    "repl-diskless-load": "disabled",
    "cluster-replica-no-failover": "no",
    "cluster-migration-barrier": "1",
}
_VALUES = {"yes", "no", "if-empty", "disabled", "on-empty-db", "cpu", "net", "cpu net"}


@dataclass(frozen=True)
class Act:
    """What happens to one request: `answer`, `silence`, `lost`, `reject` or `nonsense`; `after` seconds.

    With `reject`, the reply to the command at `index` (which wraps around) is the error `text`. With
    `nonsense`, it is `reply`. `lost` is a connection that breaks after the node has run the commands.
    """

    kind: str = "answer"
    after: float = 0.001
    index: int = 0
    text: str = ""
    reply: Reply = None


@dataclass
class FakeNode:
    """One node of the model."""

    name: str
    index: int
    config: dict[str, str] = field(default_factory=lambda: dict(DEFAULT_SETTINGS))
    epoch: int = 0
    slots: set[int] = field(default_factory=set)
    primary: str | None = None
    knows: set[str] = field(default_factory=set)
    restarts: int = 0

    @property
    def id(self) -> str:
        """Its ID, as 40 hexadecimal digits."""
        return f"{self.index + 1:040x}"

    @property
    def ip(self) -> str:
        """Its address, from a network that is reserved for documentation."""
        return f"192.0.2.{self.index + 1}"


@dataclass(frozen=True)
class Sent:
    """One command, when it was sent, and what came back (None: nothing)."""

    time: float
    node: str
    command: Command
    reply: Reply | None
    answered: float


class ScriptedFleet:
    """Answers `ask` as the model says, unless the node's next act says otherwise."""

    def __init__(self, names: Iterable[str], script: Mapping[str, Sequence[Act]]) -> None:
        self.peer_cache: dict[tuple[str, ...], Any] = {}
        self.distance = 0.0
        self.tls = None
        self.nodes = {name: FakeNode(name, index) for index, name in enumerate(names)}
        for node in self.nodes.values():
            node.knows.add(node.name)
        self._script = {name: list(script.get(name, ())) for name in self.nodes}
        self.sent: list[Sent] = []

    def forget_the_script(self) -> None:
        """From now on every node answers every request."""
        for script in self._script.values():
            script.clear()

    def ip(self, name: str) -> str:
        """Return the address of a node."""
        return self.nodes[name].ip

    def addresses(self, name: str) -> list[str]:
        """Return the only address of a node's host."""
        return [self.ip(name)]

    def timeout_problem(self, name: str, seconds: float) -> Problem:
        """Return the problem for a node that is too slow. Connecting takes no time here."""
        return slow_reply_problem(name)

    def silent_seconds(self, name: str) -> float:
        """Return the time since the first request that the node has not answered."""
        sent = [entry for entry in self.sent if entry.node == name]
        last_reply = max((entry.answered for entry in sent if entry.answered < float("inf")), default=0.0)
        now = asyncio.get_running_loop().time()
        return now - min((entry.time for entry in sent if entry.time >= last_reply), default=now)

    def add(self, node: object) -> None:
        """Accept another node under any name. Nothing listens at its address."""

    def separate_connections(self) -> AbstractContextManager[Self]:
        """Return itself, because there are no connections."""
        return nullcontext(self)

    without_login = separate_connections

    async def close(self) -> None:
        """Do nothing."""

    async def ask_raw(self, name, *commands, **options):
        """Answer like `ask`, also in a subclass."""
        return await self.ask(name, *commands, **options)

    async def ask(
        self, name: str, *commands: Command, timeout: float | None = None, pacing: object = None
    ) -> list[Reply]:
        """Answer as `client.Fleet.ask` does: replies, or NodeFailed."""
        timeout = 5.0 if timeout is None else timeout
        clock = asyncio.get_running_loop().time
        began = clock()
        if name not in self.nodes:
            raise _away(name, "connection-refused")
        script = self._script[name]
        act = script.pop(0) if script else Act()
        if act.kind == "silence" or act.after > timeout:
            self._log(began, name, commands, [None] * len(commands))
            await asyncio.sleep(timeout)
            raise _away(name, "not-answering")
        if act.kind == "reject" and commands:
            rejected = act.index % len(commands)
            replies = [
                Rejected(act.text) if index == rejected else self._do(name, command)
                for index, command in enumerate(commands)
            ]
        else:
            replies = [self._do(name, command) for command in commands]
        replies = list(map(with_command, commands, replies))
        if act.kind == "nonsense" and commands:
            replies[act.index % len(commands)] = act.reply
        entries = self._log(began, name, commands, replies)
        await asyncio.sleep(act.after)
        if act.kind == "lost":
            raise _away(name, "connection-lost")
        for entry in entries:
            object.__setattr__(entry, "answered", clock())
        return replies

    def _log(self, began: float, name: str, commands: Sequence[Command], replies: list[Reply]) -> list[Sent]:
        entries = [Sent(began, name, c, r, float("inf")) for c, r in zip(commands, replies, strict=True)]
        self.sent += entries
        return entries

    def _do(self, name: str, command: Command) -> Reply:
        node = self.nodes[name]
        return self._change(node, command) if changes(command) else self._read(node, command)

    def _read(self, node: FakeNode, command: Command) -> Reply:
        match command:
            case ("INFO", *_):
                role = "slave\r\nmaster_link_status:up" if node.primary else "master"
                run_id = f"run_id:{node.id}-{node.restarts}"
                return f"redis_version:7.2.4\r\nvalkey_version:9.1.0\r\n{run_id}\r\nrole:{role}\r\n"
            case ("CLUSTER", "INFO"):
                return f"cluster_state:{self._state()}\r\ncluster_known_nodes:{len(node.knows)}\r\n"
            case ("CLUSTER", "NODES"):
                return "".join(self._line(node, self.nodes[peer]) for peer in sorted(node.knows))
            case ("CLUSTER", "LINKS"):
                return []
            case ("ACL", "LIST"):
                return ["user default on nopass ~* &* +@all"]
            case ("CONFIG", "GET", *patterns):
                names = [name for name in node.config if any(fnmatch(name, pattern) for pattern in patterns)]
                return [word for name in names for word in (name, node.config[name])]
        return _invalid(command)

    def _change(self, node: FakeNode, command: Command) -> Reply:
        match command:
            case ("CONFIG", "SET", *words) if all(v.isdigit() or v in _VALUES for v in words[1::2]):
                node.config |= dict(zip(words[::2], words[1::2], strict=True))
            case ("CLUSTER", "SET-CONFIG-EPOCH", epoch) if epoch.isdigit() and not node.epoch:
                node.epoch = int(epoch)
            case ("CLUSTER", "ADDSLOTSRANGE", low, high) if low.isdigit() and high.isdigit():
                node.slots |= set(range(int(low), int(high) + 1))
            case ("CLUSTER", "MEET", host, port, *_) if port != "0":
                for peer in self.nodes.values():
                    if peer.ip == host:
                        self._join(node, peer)
            case ("CLUSTER", "REPLICATE", node_id):
                names = {self.nodes[name].id: name for name in node.knows}
                if node_id not in names:
                    return Rejected(f"ERR Unknown node {node_id}")
                node.primary = names[node_id]
            case _:
                return _invalid(command)
        return "OK"

    def _join(self, node: FakeNode, peer: FakeNode) -> None:
        names = node.knows | peer.knows
        for name in names:
            self.nodes[name].knows = names

    def _state(self) -> str:
        return "ok" if len(set().union(*(node.slots for node in self.nodes.values()))) == 16384 else "fail"

    def _line(self, teller: FakeNode, node: FakeNode) -> str:
        flags = ("myself," if node is teller else "") + ("slave" if node.primary else "master")
        primary = self.nodes[node.primary].id if node.primary else "-"
        slots = f" {min(node.slots)}-{max(node.slots)}" if node.slots else ""
        return f"{node.id} {node.ip}:6379@16379 {flags} {primary} 0 0 {node.epoch} connected{slots}\n"


def _invalid(command: Command) -> Rejected:
    return Rejected(f"ERR Invalid argument of '{command[0]}'")


def _away(name: str, code: str) -> NodeFailed:
    return NodeFailed(Problem(code, f"{name} is away.", node=name, exit=Exit.NODE))
