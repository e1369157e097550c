"""A small pure model of servers: what they know, store and report, and how each step changes them.

As with real servers, a MEET joins two groups, SET-CONFIG-EPOCH needs a node that knows no other, a slot has
one owner, and REPLICATE needs a known primary and an empty node. A step that a real server would refuse
fails the test.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from hypothesis import settings

from clusterboot.base.slots import ALL_SLOTS, NO_SLOTS, Slots, union
from clusterboot.core.diagnosis.reasons import with_reasons
from clusterboot.core.diagnosis.verdict import Judge, Verdict
from clusterboot.core.nodes.views import Peer, View, Views
from clusterboot.core.plan.steps import (
    AddSlots,
    Detach,
    DropSlots,
    Failover,
    Forget,
    Meet,
    MoveSlots,
    Replicate,
    Reset,
    SetEpoch,
    Step,
    connected_groups,
)
from clusterboot.errors import Problem
from clusterboot.topology import Node, Topology


def examples(count: int) -> settings:
    """Run `count` examples in the soak and half as many in `make test-all`, the same on every machine.

    CLUSTERBOOT_TEST_EXAMPLES is the limit for one test. `make test` sets a low one.
    """
    most = int(os.environ.get("CLUSTERBOOT_TEST_EXAMPLES", count // 2))
    return settings(max_examples=min(count, most), deadline=None, derandomize=True, database=None)


def node(name: str, **keys: Any) -> Node:
    """A topology node. The number in its name, if any, determines the port."""
    digits = "".join(filter(str.isdigit, name))
    port = 7000 + (int(digits) if digits else ord(name[0]) - ord("a") + 1)
    return Node(**{"name": name, "host": "10.0.0.1", "port": port, **keys})


def topology(*nodes: Node | str, **keys: Any) -> Topology:
    """A topology of nodes, or of names if nothing else matters."""
    return Topology(tuple(entry if isinstance(entry, Node) else node(entry) for entry in nodes), **keys)


def sketch(text: str, **keys: Any) -> Topology:
    """A topology in words: in "a b:0-99 c>a d=replica e*2" b has slots, c a primary, d a role, e a weight."""
    signs = {":": ("slots", slots), ">": ("replica_of", str), "=": ("role", str), "*": ("weight", float)}
    nodes = []
    for word in text.split():
        key, read = signs.get(word[1:2], ("zone", lambda _: None))
        nodes.append(node(word[0], **{key: read(word[2:])}))
    return Topology(tuple(nodes), **keys)


def slots(text: str) -> Slots:
    """`slots("0-5460")`."""
    return Slots.parse(text)


@dataclass
class Server:
    """A server. It lists the servers in `knows`, and has no connection to those in `cut`."""

    name: str
    ip: str = "10.0.0.1"
    port: int = 7001
    id: str = ""
    epoch: int = 0
    slots: Slots = NO_SLOTS
    primary: str | None = None
    keys: int = 0
    knows: set[str] = field(default_factory=set)
    cut: set[str] = field(default_factory=set)
    lines: tuple[Peer, ...] = ()
    info: dict[str, str] = field(default_factory=dict)
    flags: frozenset[str] = frozenset()


def judged(judge: Judge, views: Views, away: Mapping[str, Problem] | None = None) -> Verdict:
    """The verdict of a judge with its reasons."""
    return with_reasons(judge.verdict(views, away or ()), judge, views, away or {})


class World:
    """All servers by name."""

    def __init__(self, *servers: Server) -> None:
        self.servers: dict[str, Server] = {}
        for server in servers:
            self.add(server)

    def add(self, server: Server) -> Server:
        """Add a server, with a new ID unless it has one."""
        server.id = server.id or f"{len(self.servers) + 1:040x}"
        self.servers[server.name] = server
        return server

    def __getitem__(self, name: str) -> Server:
        return self.servers[name]

    def join(self, *names: str) -> None:
        """Let all of `names` know each other."""
        for name in names:
            self[name].knows |= set(names) - {name}

    def peer(self, name: str, teller: str) -> Peer:
        """The line about server `name` in the CLUSTER NODES of `teller`."""
        server = self[name]
        myself = {"myself"} if name == teller else set()
        return Peer(
            id=server.id,
            ip=server.ip,
            port=server.port,
            bus_port=server.port + 10000,
            flags=frozenset({"slave" if server.primary else "master"} | myself | server.flags),
            primary_id=self[server.primary].id if server.primary else None,
            epoch=server.epoch,
            connected=name not in self[teller].cut,
            slots=server.slots,
        )

    def view(self, name: str) -> View:
        """The view that a server reports."""
        server = self[name]
        members = [name, *(other for other in self.servers if other in server.knows)]
        state = "ok" if union(self[member].slots for member in members) == ALL_SLOTS else "fail"
        role = {"role": "slave", "master_link_status": "up"} if server.primary else {"role": "master"}
        return View(
            name=name,
            ip=server.ip,
            peers=(*(self.peer(member, name) for member in members), *server.lines),
            info={"redis_version": "7.0.15", "run_id": f"run-{name}", **role, **server.info},
            cluster={"cluster_state": state, "cluster_known_nodes": str(len(members) + len(server.lines))},
            config={"cluster-node-timeout": "15000"},
            databases={0: server.keys} if server.keys else {},
            shard_keys=server.keys if server.primary else 0,
        )

    def views(self, names: Iterable[str] | None = None) -> Views:
        """The views of all servers, or of those in `names`."""
        return Views({name: self.view(name) for name in (self.servers if names is None else names)})

    def do(self, *steps: Step) -> None:
        """Change the servers as these steps do. A step that a real server would refuse fails the test."""
        resets = {step.node for step in steps if isinstance(step, Reset)}
        for step in steps:
            self._do_step(step, [server for server in self.servers.values() if server.name not in resets])

    def _do_step(self, step: Step, staying: list[Server]) -> None:
        server = self[step.node]
        match step:
            case SetEpoch(_, epoch):
                assert not server.knows, f"{step}: it knows others"
                assert server.epoch == 0, f"{step}: it has an epoch"
                server.epoch = epoch
            case AddSlots(_, wanted):
                taken = union(self[member].slots for member in (server.name, *server.knows))
                assert not taken & wanted, f"{step}: busy"
                assert server.primary is None, f"{step}: a replica"
                server.slots |= wanted
            case DropSlots(_, peer, wanted):
                assert not server.knows, f"{step}: its slots belong to others"
                assert not wanted - self[peer].slots, f"{step}: nobody else has them"
                server.slots -= wanted
            case Meet(_, peer, host, port, bus_port):
                assert (host, port, bus_port) == (self[peer].ip, self[peer].port, None)
                groups = [names for names in connected_groups(self.views()) if {step.node, peer} & set(names)]
                self.join(*(name for names in groups for name in names))
            case Replicate(_, primary):
                assert primary in server.knows, f"{step}: unknown node"
                assert self[primary].primary is None, f"{step}: can only replicate a primary"
                assert server.primary or not (server.slots or server.keys), f"{step}: not empty"
                server.primary = primary
            case Failover(_, peer) | Detach(_, peer):
                assert server.primary == peer, f"{step}: not its replica"
                self._promote(server, step)
            case MoveSlots(_, peer, wanted):
                assert not wanted - server.slots, f"{step}: not its slots"
                assert self[peer].primary is None, f"{step}: to a replica"
                assert server.primary is None, f"{step}: from a replica"
                assert peer in server.knows, f"{step}: unknown node"
                server.slots -= wanted
                self[peer].slots |= wanted
            case Forget(_, _, node_id):
                forgotten = {name for name in server.knows if self[name].id == node_id}
                assert server.primary not in forgotten, f"{step}: can't forget my master"
                server.knows -= forgotten
                server.lines = tuple(line for line in server.lines if line.id != node_id)
            case Reset(_, node_id):
                assert server.id == node_id, f"{step}: another node"
                assert not server.slots, f"{step}: it serves"
                assert not any(step.node in member.knows for member in staying), f"{step}: known"
                server.id, server.primary = f"{int(node_id, 16) + 0xABC000:040x}", None
                server.knows, server.epoch = set(), 0

    def _promote(self, heir: Server, step: Failover | Detach) -> None:
        """Make a replica an empty primary, or let it swap places with its primary."""
        primary = self[step.peer]
        if isinstance(step, Detach):
            heir.primary, heir.keys = None, 0
            heir.knows = heir.knows if step.stays_member else set()
            return
        assert primary.slots, f"{step}: servers hold no election for a primary without slots"
        heir.slots, primary.slots = primary.slots, NO_SLOTS
        for server in self.servers.values():
            if server.primary == primary.name:
                server.primary = heir.name
        heir.primary, primary.primary = None, heir.name


def fresh(top: Topology) -> World:
    """A server for every node of a topology, each alone and empty."""
    return World(*(Server(node.name, node.host, node.port) for node in top.nodes))


def build(top: Topology, text: str = "", joined: str = "") -> World:
    """Fresh servers, changed by words: "a:0-99" gives slots to a, "d>a" a primary to d, and "a*7" keys to a.

    The nodes in each word of `joined` know each other.
    """
    world = fresh(top)
    for word in text.split():
        server, value = world[word[0]], word[2:]
        match word[1]:
            case ":":
                server.slots = slots(value)
            case ">":
                server.primary = value
            case "*":
                server.keys = int(value)
    for names in joined.split():
        world.join(*names)
    return world


def stranger(number: int, *, flags: Sequence[str] = ("master",), ip: str = "10.9.9.9", **keys: Any) -> Peer:
    """A line about a node that is in no topology."""
    return Peer(
        **{
            "id": f"{0xF000 + number:040x}",
            "ip": ip,
            "port": 6379 if ip else 0,
            "bus_port": 16379 if ip else 0,
            "flags": frozenset(flags),
            "primary_id": None,
            "epoch": 9,
            "connected": not {"noaddr", "fail", "handshake"} & set(flags),
            "slots": NO_SLOTS,
            **keys,
        }
    )
