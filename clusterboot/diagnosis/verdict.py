"""The verdict over a cluster: whether it is Ready, and what each node lacks. Pure.

Ready means, in one snapshot: every node lists exactly the ids of the topology, each connected and free of
handshake, noaddr, fail and fail? (up to here, the mesh); all agree on every role, primary and slot; the
planned slots are covered; cluster_state is ok everywhere; every replica's link to its primary is up.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import NamedTuple

from clusterboot.errors import Cause, Problem
from clusterboot.nodes.memory import is_full
from clusterboot.nodes.views import Peer, View, Views
from clusterboot.plan.placement import Placement
from clusterboot.slots import COUNT, Slots, union

_MAX_LINES_KEPT = 100_000
# Nodes that cannot be used for these causes serve no client, if no other node sees them either.
DEAF = Cause.SILENT | Cause.NOT_LISTENING


class NodeHealth(NamedTuple):
    """What one node lacks; empty tuples and True mean that it lacks nothing.

    `unseen` are names of nodes that it does not see, `strangers` listed ids outside the topology, `stale`
    names of nodes that it lists with another role, primary or slots than planned. `handshakes` counts its
    lines in handshake. `serves` and `in_sync` are what the node says of itself; refusing writes is not ok.
    """

    unseen: tuple[str, ...] = ()
    strangers: tuple[str, ...] = ()
    stale: tuple[str, ...] = ()
    serves: bool = True
    in_sync: bool = True
    handshakes: int = 0

    @property
    def meshed(self) -> bool:
        """Whether it sees exactly the nodes of the topology."""
        return not (self.unseen or self.strangers or self.handshakes)

    @property
    def ready(self) -> bool:
        """Whether it lacks nothing at all."""
        return self.meshed and not self.stale and self.serves and self.in_sync


class Verdict(NamedTuple):
    """Whether the cluster is Ready or a mesh, and what each node lacks.

    `reasons` say why it is not Ready, once `diagnosis.reasons` has found them. `links` counts the links seen,
    out of `total` = N(N-1); `covered` are the slots that some node owns, `served` those for which clients get
    answers (`served_slots`).
    """

    ready: bool
    mesh: bool
    nodes: Mapping[str, NodeHealth]
    links: int
    total: int
    covered: Slots
    reasons: tuple[Problem, ...] = ()
    served: Slots | None = None

    @property
    def complete(self) -> int:
        """How many nodes lack nothing."""
        return sum(health.ready for health in self.nodes.values())


def lost_slots(views: Views) -> Slots:
    """Return the slots of nodes that failed, by what the others say, and that no other node serves."""
    served = union(peer.slots for peer in views.lines if "fail" not in peer.flags)
    return union(peer.slots for peer in views.lines if "fail" in peer.flags) - served


def served_slots(views: Views, nodes: Mapping[str, NodeHealth], away: Mapping[str, bool]) -> Slots | None:
    """Return the slots for which clients get answers, or None where that is not certain.

    It is not if a node without a view may serve, or if those with one do not see each other. `away` has the
    ids of nodes that clusterboot cannot use, and whether they are DEAF.
    """
    served = union(view.me.slots for view in views.values() if view.state_ok)
    if not views or (served and any(name in views for health in nodes.values() for name in health.unseen)):
        return None
    for view in views.values():
        if view.lacks_replicas or is_full(view) or not (view.writable or view.me.replica):
            return None  # only reads get answers
    for peer in views.lines:
        dead = "fail" in peer.flags or (away.get(peer.id) and not peer.seen)
        if peer.slots and peer.id not in views.names and not dead:
            return None
    listed = {peer.id for peer in views.lines}
    unknown = any(node_id not in listed and not deaf for node_id, deaf in away.items())
    return None if unknown else served


def answers(served: Slots | None) -> str:
    """Return ", all slots served" or how many are not, for a head line; empty where that cannot be told."""
    if served is None:
        return ""
    missing = COUNT - len(served)
    some = f"{missing:,} slot{'' if missing == 1 else 's'} not served"
    return f", {'all slots served' if not missing else some if served else 'no slots served'}"


class _Line(NamedTuple):
    """What a `Peer` says, compared with the target; `name` is None for an id outside the topology."""

    peer: Peer
    name: str | None
    seen: bool
    agrees: bool
    fine: bool


class Judge:
    """Compares views with a target, and caches the result for each `Peer`.

    Equal lines share one `Peer` (see `parsing.parse_nodes`): in a mesh of N nodes about N peers are compared,
    and N² lines only looked up.
    """

    def __init__(
        self,
        target: Placement,
        ids: Mapping[str, str],
        *,
        mesh_only: bool = False,
        gone: frozenset[str] = frozenset(),
    ) -> None:
        """Take the target, every node's id by name, and whether only the mesh is wanted.

        Lines about the ids in `gone`, members that are only to be forgotten, say nothing about Ready.
        """
        self.target = target
        self.ids = dict(ids)
        self.names = {node_id: name for name, node_id in ids.items()}
        self.mesh_only = mesh_only
        self._gone = gone
        # By id() of the peer, which stays unique because the line keeps the peer alive.
        self._lines: dict[int, _Line] = {}
        self._latest: dict[str, tuple[tuple[Peer, ...], NodeHealth]] = {}

    def node(self, view: View) -> NodeHealth:
        """Return what one node lacks, by its own view alone."""
        peers, health = self._latest.get(view.name, ((), None))
        if health is None or peers is not view.peers:
            health = self._compare(view)
            self._latest[view.name] = (view.peers, health)
        if self.mesh_only:
            return health
        serves = view.state_ok and view.writable and not view.lacks_replicas
        return health._replace(serves=serves, in_sync=view.in_sync)

    def _compare(self, view: View) -> NodeHealth:
        lines = self._lines
        if len(lines) > _MAX_LINES_KEPT:
            # Bounds the memory where lines change in every reply.
            lines.clear()
        odd: list[_Line] = []
        peers = view.peers
        if self._gone:
            peers = tuple(peer for peer in peers if peer.id not in self._gone)
        for peer in peers:
            line = lines.get(id(peer))
            if line is None:
                line = lines[id(peer)] = self._line(peer)
            if not line.fine:
                odd.append(line)
        if not odd and len(peers) == len(self.ids):
            return NodeHealth()
        seen = {line.name for peer in peers if (line := lines[id(peer)]).seen}
        stale = {line.name for line in odd if not line.agrees}
        unknown = [line.peer for line in odd if line.name is None]
        return NodeHealth(
            unseen=tuple(name for name in self.ids if name not in seen),
            # Sorted, since the order in which a server lists nodes means nothing.
            strangers=tuple(sorted(peer.id for peer in unknown if not peer.handshake)),
            stale=tuple(name for name in self.ids if name in stale) if stale else (),
            handshakes=sum(peer.handshake for peer in unknown),
        )

    def _line(self, peer: Peer) -> _Line:
        name = self.names.get(peer.id)
        if name is None:
            return _Line(peer, None, seen=False, agrees=False, fine=False)
        spot = self.target.spots[name]
        agrees = self.mesh_only or (
            peer.replica == (spot.role == "replica")
            and (spot.primary is None or peer.primary == self.ids.get(spot.primary))
            and peer.slots == spot.slots
        )
        return _Line(peer, name, peer.seen, agrees, fine=peer.seen and agrees)

    def verdict(self, views: Views, away: Collection[str] = ()) -> Verdict:
        """Return the verdict over `views`, without reasons; `away` are nodes that did not answer."""
        nodes = {name: self.node(view) for name, view in views.items() if name in self.ids}
        others = len(self.ids) - 1
        links = sum(others - len(h.unseen) + (me in h.unseen) for me, h in nodes.items())
        mesh = not away and len(nodes) == len(self.ids) and all(h.meshed for h in nodes.values())
        ready = mesh and all(health.ready for health in nodes.values())
        return Verdict(ready, mesh, nodes, links, len(self.ids) * others, views.served)
