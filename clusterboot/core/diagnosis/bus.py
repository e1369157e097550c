"""Finds missing links (gaps) on the cluster bus by comparing what both ends report. Pure.

When a node MEETs a peer or learns of the peer through gossip, the node connects to the peer's bus port. It
shows the peer as `handshake` until the peer answers. So four symptoms all mean that the node cannot reach
that bus port: a persistent handshake, a link that is down, `fail?` and `fail`. If only the return path is
blocked, the node lists the peer but the peer does not list the node (cluster_legacy.c, clusterProcessPacket
and clusterNodeCronHandleReconnect).

A node "lists" a peer if its CLUSTER NODES has a line with the peer's ID. It "sees" the peer if that line is
also connected and has none of the flags that indicate trouble (`Peer.healthy`).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import Literal, NamedTuple

from clusterboot.base.addresses import BUS_OFFSET, Endpoint
from clusterboot.base.x509 import Certificate
from clusterboot.core.diagnosis.replica_buffer import BufferStats
from clusterboot.core.nodes.addressing import meet_address
from clusterboot.core.nodes.clones import listed_addresses
from clusterboot.core.nodes.views import Peer, Views, group_pairs
from clusterboot.core.plan.steps import mutual_groups, names_in
from clusterboot.errors import Lasting, not_ready
from clusterboot.topology import Topology

GapKind = Literal["handshake", "noaddr", "fail", "fail?", "down", "one-sided", "met"]
ProbeResult = Literal["open", "refused", "silent", "unreachable"]

Handshakes = Mapping[str, set[Endpoint]]
"""For each node, the client addresses that it has had a handshake with."""

# Builds a problem that explains missing links. Such a problem also hides the problems about outdated roles
# and slots, because the gossip that would update them needs the missing links.
bus_problem = partial(
    not_ready, hides=frozenset({"state-fail", "not-seen", "roles-disagree"}), lasting=Lasting.LIKELY_PERMANENT
)
# Maximum gaps kept per node. A node with more gaps than this is itself cut off.
_MAX_GAPS = 50
# The search for one-sided pairs stops once it has more than this many.
_MAX_ONE_SIDED_PAIRS = _MAX_GAPS * _MAX_GAPS
_SEEN_DIGIT = ord("1")  # in a node's row of binary digits, this marks a peer that the node sees


class Gap(NamedTuple):
    """`node` cannot reach the bus port of `peer` at the endpoint `address`. `kind` is the symptom."""

    node: str
    peer: str
    kind: GapKind
    address: Endpoint


@dataclass(frozen=True, slots=True)
class Evidence:
    """The results of the extra queries in `observe/investigate`. Results that came too late are missing.

    `rerun`: the last part of a hint, which tells the user how to continue after fixing the cause.
    `ports`: the outcome of connecting from this machine to each bus port, and to announced client ports.
    `links`: for each node and address, whether the link is established (CLUSTER LINKS, since Redis 7).
    `healed`: (node, peer) pairs where the node saw the peer during the queries, so any gap was temporary.
    `local_ips`: for nodes that were reached at a loopback address, the IP at which the connection arrived.
    `tls`: whether each node uses TLS on the bus.
    `certificates`: each node's certificate.
    `tls_settings`: each node's settings for certificate files, and its tls-auth-clients.
    `replication`: INFO replication of out-of-sync replicas and their primaries.
    `frozen`: the replicas that answered before the extra queries, but had stopped answering by their end.
    `masteruser`: the user that each out-of-sync replica logs in as.
    `ran_meet`, `ran_forget`: nodes that have run CLUSTER MEET or CLUSTER FORGET (known since Redis 7).
    `dropped`: (node, peer) pairs where the node listed the peer by ID and no longer does.
    `handshakes`: the client addresses that each node has had a handshake with at any time in this run.

    These fields describe the primaries of out-of-sync replicas:
    `denied`: the error with which each primary is currently rejecting replicas.
    `sync_delay`: each primary's repl-diskless-sync-delay, in seconds.
    `syncs`: how many full syncs each primary was asked for while the evidence was collected.
    `first_syncs`: each primary's sync_full counter when the run began (only for `up`).
    `failed_saves`: the primaries that could not save their data, and whether each is retrying now.
    `buffers`: an earlier and a later reading of each primary's buffer limit and counters.
    `rejecting`: the primaries that are currently rejecting connections.
    """

    rerun: str = "then rerun the same command"
    ports: dict[Endpoint, ProbeResult] = field(default_factory=dict)
    links: dict[str, dict[Endpoint, bool]] = field(default_factory=dict)
    healed: set[tuple[str, str]] = field(default_factory=set)
    local_ips: dict[str, str] = field(default_factory=dict)
    tls: dict[str, bool] = field(default_factory=dict)
    certificates: dict[str, Certificate] = field(default_factory=dict)
    tls_settings: dict[str, Mapping[str, str]] = field(default_factory=dict)
    replication: dict[str, Mapping[str, str]] = field(default_factory=dict)
    frozen: set[str] = field(default_factory=set)
    masteruser: dict[str, str] = field(default_factory=dict)
    denied: dict[str, str] = field(default_factory=dict)
    sync_delay: dict[str, int] = field(default_factory=dict)
    syncs: dict[str, int] = field(default_factory=dict)
    first_syncs: dict[str, int] = field(default_factory=dict)
    failed_saves: dict[str, bool] = field(default_factory=dict)
    buffers: dict[str, tuple[BufferStats, BufferStats]] = field(default_factory=dict)
    rejecting: set[str] = field(default_factory=set)
    ran_meet: set[str] = field(default_factory=set)
    ran_forget: set[str] = field(default_factory=set)
    dropped: set[tuple[str, str]] = field(default_factory=set)
    handshakes: dict[str, set[Endpoint]] = field(default_factory=dict)


class BusView:
    """The state of the bus according to all views: which nodes see and list which peers, and every gap.

    `capped` is set if gaps were omitted because some node has too many of them.
    """

    def __init__(self, topology: Topology, views: Views, met: Iterable[tuple[str, str]] = ()) -> None:
        """Take the views and `met`, the (sender, receiver) pairs for which a MEET was accepted."""
        self.nodes = {node.name: node for node in topology.nodes}
        self.views = views
        self.met = frozenset(met)
        self.names = [name for name in self.nodes if name in views]
        self._bit = {name: 1 << index for index, name in enumerate(self.names)}
        # `_sees` and `_lists` hold a bit mask for each node, with one bit per peer, as in
        # `steps.connected_groups`.
        self._sees = dict.fromkeys(self.names, 0)
        self._lists = dict.fromkeys(self.names, 0)
        self._seen_by_any = 0  # a mask of the nodes that at least one other node sees
        self.gaps: dict[tuple[str, str], Gap] = {}
        self.capped = False
        self._read_lines()
        self._add_one_sided_gaps()
        self._add_met_gaps()

    def peers_seen_by(self, node: str) -> list[str]:
        """Return the other nodes that a node sees."""
        return list(names_in(self._sees[node], self.names))

    def is_seen(self, node: str) -> bool:
        """Return whether any other node sees `node`."""
        return bool(self._seen_by_any & self._bit[node])

    def unreached_nodes(self) -> list[str]:
        """Return the nodes that no other node sees.

        Such a node may have no gap that leads to it. For example, no node dials the hub of a star until one
        of the hub's MEETs has arrived. Advice must cover these nodes too, or the next run fails on them.
        """
        return [name for name in self.names if not self.is_seen(name)]

    def one_sided_pairs(self) -> list[tuple[str, str]]:
        """Return the (node, peer) pairs where the peer sees the node, but the node does not list the peer.

        The search stops once it has found more than `_MAX_ONE_SIDED_PAIRS` pairs.
        """
        pairs: list[tuple[str, str]] = []
        all_nodes = (1 << len(self.names)) - 1
        for name in self.names:
            if not self.is_seen(name):
                continue
            own_bit = self._bit[name]
            unlisted = all_nodes & ~self._lists[name] & ~own_bit
            others = names_in(unlisted, self.names)
            pairs += [(name, other) for other in others if self._sees[other] & own_bit]
            if len(pairs) > _MAX_ONE_SIDED_PAIRS:
                break
        return pairs

    def groups(self) -> list[list[str]]:
        """Return the groups of nodes that see each other, in topology order."""
        sees = list(self._sees.values())
        # Pass the same masks twice, because seeing a peer means both listing it and having a link to it.
        masks = mutual_groups(listed=sees, linked=sees)
        return [list(names_in(mask, self.names)) for mask in masks]

    def bus_endpoint(self, name: str) -> Endpoint:
        """Return the address and bus port at which a node's peers should reach it."""
        host, port, bus_port = meet_address(self.nodes[name], self.views[name])
        return Endpoint(host, bus_port or (port + BUS_OFFSET))

    def client_endpoint(self, gap: Gap) -> Endpoint:
        """Return the client port of a gap's peer, at the host that the gap's node dials."""
        return Endpoint(gap.address.host, self.views[gap.peer].me.port)

    @cached_property
    def by_address(self) -> Mapping[Endpoint, list[str]]:
        """The nodes, grouped by the client address at which their peers should reach them."""
        nodes: dict[Endpoint, list[str]] = {}
        for name in self.names:
            address = Endpoint(host=self.bus_endpoint(name).host, port=self.views[name].me.port)
            nodes.setdefault(address, []).append(name)
        return nodes

    @cached_property
    def ports(self) -> list[int]:
        """The bus ports of all nodes, and any others that nodes fail to reach, in ascending order."""
        expected = {self.bus_endpoint(name).port for name in self.names}
        dialed = {gap.address.port for gap in self.gaps.values()}
        return sorted(expected | dialed)

    def _lists_peer(self, node: str, peer: str) -> bool:
        return bool(self._lists[node] & self._bit[peer])

    def _name_by_listed_address(self) -> dict[Endpoint, str]:
        name_by_address: dict[Endpoint, str] = {}
        for name in self.names:
            for address in listed_addresses(self.nodes[name], self.views[name]):
                name_by_address.setdefault(address, name)
        return name_by_address

    def _read_lines(self) -> None:
        """Fill the bit masks from each node's CLUSTER NODES, and add the gaps that its lines show."""
        name_by_address = self._name_by_listed_address()
        # Each node gets a row with one binary digit per peer. The row is then converted to a bit mask. The
        # first node has the lowest bit, so its column is the last one.
        # Equal CLUSTER NODES lines share one `Peer` object. So the column of a healthy line is cached by the
        # object's id(), and most of the N² lines need only that lookup.
        last_column = len(self.names) - 1
        columns = {name: last_column - index for index, name in enumerate(self.names)}
        column_by_identity: dict[int, int] = {}  # the column of each healthy line, by its id()
        for name in self.names:
            row = bytearray(b"0" * len(self.names))
            uncached_lines: list[Peer] = []
            for line in self.views[name].peers:
                cached_column = column_by_identity.get(id(line))
                if cached_column is None:
                    uncached_lines.append(line)
                else:
                    row[cached_column] = _SEEN_DIGIT
            unhealthy: list[tuple[str, Peer]] = []
            for line in uncached_lines:
                peer = self.views.name_by_id.get(line.id)
                if peer not in columns or peer == name:
                    continue
                if line.healthy:
                    row[columns[peer]] = _SEEN_DIGIT
                    column_by_identity[id(line)] = columns[peer]
                else:
                    unhealthy.append((peer, line))
            self._sees[name] = int(row, base=2)
            self._seen_by_any |= self._sees[name]
            self._lists[name] = self._sees[name]
            for peer, _line in unhealthy:
                self._lists[name] |= self._bit[peer]
            self._add_unhealthy_gaps(name, unhealthy)
            # A handshake line is not healthy, so it is never cached.
            self._add_handshakes(name, uncached_lines, name_by_address)

    def _add_unhealthy_gaps(self, name: str, unhealthy: list[tuple[str, Peer]]) -> None:
        """Add a gap for each peer that `name` lists but does not see. `unhealthy` has (peer, line) pairs."""
        if len(unhealthy) > _MAX_GAPS:
            self.capped = True
        for peer, line in unhealthy[:_MAX_GAPS]:
            address = self._gap_address(name, peer, line)
            self._add_if_new(Gap(node=name, peer=peer, kind=_gap_kind(line), address=address))

    def _add_handshakes(
        self, name: str, lines: Iterable[Peer], name_by_address: Mapping[Endpoint, str]
    ) -> None:
        """Add a gap for each peer that `name` has a handshake with, unless `name` already lists that peer.

        A handshake line does not have the peer's real ID, so the peer is identified by its address.
        """
        for line in lines:
            if not line.handshake or line.id in self.views.name_by_id:
                continue
            peer = name_by_address.get(Endpoint(line.ip, line.port))
            if peer is None or peer == name or self._lists_peer(name, peer):
                continue
            address = self._gap_address(name, peer, line)
            self._add_if_new(Gap(node=name, peer=peer, kind="handshake", address=address))

    def _add_one_sided_gaps(self) -> None:
        """Add a gap for each peer that sees a node, while that node does not even list the peer."""
        with_gaps = {gap.node for gap in self.gaps.values()}
        seeing_any_peer = 0  # a mask of the nodes that see at least one peer
        for name, mask in self._sees.items():
            if mask:
                seeing_any_peer |= self._bit[name]
        for name in self.names:
            # Skip a node that sees any peer, because it learns of the other peers by gossip. Also skip a node
            # that already has a gap, because that gap explains why the node does not list its peers.
            if self._sees[name] or name in with_gaps:
                continue
            unlisted = seeing_any_peer & ~self._lists[name] & ~self._bit[name]
            for other in names_in(unlisted, self.names):
                if self._sees[other] & self._bit[name]:
                    address = self.bus_endpoint(other)
                    self._add_if_new(Gap(node=name, peer=other, kind="one-sided", address=address))

    def _add_met_gaps(self) -> None:
        """Add a gap for each accepted MEET whose sender still does not list the receiver."""
        for node, peer in self.met:
            have_views = node in self._bit and peer in self._bit  # only nodes with a view have a bit
            if have_views and not self._lists_peer(node, peer):
                self._add_if_new(Gap(node=node, peer=peer, kind="met", address=self.bus_endpoint(peer)))

    def _gap_address(self, name: str, peer: str, line: Peer) -> Endpoint:
        if not line.ip:  # the node does not know its peer's address
            return self.bus_endpoint(peer)
        return self.dialed_address(name, line)

    def dialed_address(self, name: str, line: Peer) -> Endpoint:
        """Return the bus endpoint that node `name` dials for the peer in `line`.

        The line itself may show the peer's address for clients rather than its bus address.
        """
        peer = self.views.name_by_id.get(line.id)
        if peer in self.nodes and self.views[peer].shows_client_address(self.views[name].ip):
            return self.bus_endpoint(peer)
        return Endpoint(line.ip, line.bus_port or (line.port + BUS_OFFSET))

    def _add_if_new(self, gap: Gap) -> None:
        self.gaps.setdefault((gap.node, gap.peer), gap)


def _gap_kind(line: Peer) -> GapKind:
    flags: tuple[GapKind, ...] = ("noaddr", "fail", "fail?", "handshake")
    return next((flag for flag in flags if flag in line.flags), "down")


def nodes_of(gaps: Iterable[Gap]) -> list[str]:
    """Return the nodes that cannot reach a peer, in order and without duplicates."""
    return list(dict.fromkeys(gap.node for gap in gaps))


def peers_of(gaps: Iterable[Gap]) -> list[str]:
    """Return the nodes that cannot be reached, in order and without duplicates."""
    return list(dict.fromkeys(gap.peer for gap in gaps))


def ports_of(gaps: Iterable[Gap]) -> list[str]:
    """Return the bus ports that cannot be reached, as text, in order and without duplicates."""
    return list(dict.fromkeys(str(gap.address.port) for gap in gaps))


def gaps_by_peer(gaps: Iterable[Gap]) -> Mapping[str, list[Gap]]:
    """Group the gaps by the node that cannot be reached."""
    return group_pairs((gap.peer, gap) for gap in gaps)
