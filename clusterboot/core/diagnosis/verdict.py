"""Decides whether a cluster is Ready, and what is wrong with each node. Pure.

Ready means that all of the following hold in one snapshot:

- Every node lists exactly the topology's node IDs, each connected and not flagged handshake, noaddr, fail or
  fail?. This condition alone is called the mesh.
- All nodes agree on every role, primary and slot, and the planned slots are covered.
- cluster_state is ok on every node, and every replica's link to its primary is up.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import NamedTuple

from clusterboot.base.causes import Cause
from clusterboot.base.slots import SLOT_COUNT, Slots, union
from clusterboot.core.nodes.views import Peer, View, Views
from clusterboot.core.nodes.writes import takes_no_writes
from clusterboot.core.plan.placement import Placement
from clusterboot.errors import Problem

_MAX_CACHED_LINES = 100_000
# A node is assumed to serve no clients if clusterboot cannot use it for one of these causes, and its peers do
# not see it either.
UNRESPONSIVE = Cause.SILENT | Cause.NOT_LISTENING


class NodeHealth(NamedTuple):
    """What is wrong with one node. With the default values, nothing is.

    `unseen` names the nodes that this node does not see.
    `unlisted` holds the IDs that this node lists but that are not in the topology.
    `stale` names the nodes for which this node lists a role, primary or slots that differ from the plan.
    `handshakes` counts this node's CLUSTER NODES lines that are in handshake state.
    `serves` and `in_sync` come from the node's own report. `serves` is False if the node rejects writes.
    """

    unseen: tuple[str, ...] = ()
    unlisted: tuple[str, ...] = ()
    stale: tuple[str, ...] = ()
    serves: bool = True
    in_sync: bool = True
    handshakes: int = 0

    @property
    def meshed(self) -> bool:
        """Whether the node sees exactly the nodes in the topology."""
        return not (self.unseen or self.unlisted or self.handshakes)

    @property
    def ready(self) -> bool:
        """Whether nothing at all is wrong with the node."""
        return self.meshed and not self.stale and self.serves and self.in_sync


class Verdict(NamedTuple):
    """Whether the cluster is Ready or at least a mesh, and what is wrong with each node.

    `reasons` explain why the cluster is not Ready, and are filled in by `diagnosis.reasons`. `links` counts
    the links that nodes see, out of `total_links` = N(N-1).

    `covered` holds the slots that have an owner (from `Views.served_slots`). `served` holds only the slots
    for which clients get replies (from this module's `served_slots`), or None if that is unknown.
    """

    ready: bool
    mesh: bool
    nodes: Mapping[str, NodeHealth]
    links: int
    total_links: int
    covered: Slots
    reasons: tuple[Problem, ...] = ()
    served: Slots | None = None

    @property
    def ready_count(self) -> int:
        """The number of nodes with nothing wrong."""
        return sum(1 for health in self.nodes.values() if health.ready)


def failed_slots(views: Views) -> Slots:
    """Return the slots that only failed nodes own. A node has failed if its peers flag it as `fail`."""
    served = union(peer.slots for peer in views.lines if "fail" not in peer.flags)
    failed = union(peer.slots for peer in views.lines if "fail" in peer.flags)
    return failed - served


def served_slots(views: Views, nodes: Mapping[str, NodeHealth], away: Mapping[str, bool]) -> Slots | None:
    """Return the slots for which clients get replies, or None if that is uncertain.

    The result is uncertain if a node without a view may be serving clients, if the nodes with views do not
    see each other, or if a node serves only reads.

    The keys of `away` are the IDs of the nodes that clusterboot cannot use. A value is True if the cause is
    in `UNRESPONSIVE`, which means that the node is silent or not listening.
    """
    served = union(view.me.slots for view in views.values() if view.state_ok)
    if not views:
        return None
    if served and _some_view_is_unseen(views, nodes):
        return None
    if any(takes_no_writes(view) for view in views.primaries):
        return None  # only reads succeed
    for peer in views.lines:
        # A true value in `away` means that the node is silent or not listening.
        dead = "fail" in peer.flags or (away.get(peer.id) and not peer.healthy)
        owner_without_view = peer.slots and peer.id not in views.name_by_id
        if owner_without_view and not dead:
            return None
    # If no view lists a node, its slots are unknown. Unless it is unresponsive, it may be serving clients.
    listed = {peer.id for peer in views.lines}
    for node_id, unresponsive in away.items():
        if node_id not in listed and not unresponsive:
            return None
    return served


def _some_view_is_unseen(views: Views, nodes: Mapping[str, NodeHealth]) -> bool:
    """Whether any node fails to see a node that has a view."""
    return any(name in views for health in nodes.values() for name in health.unseen)


def served_suffix(served: Slots | None) -> str:
    """Return the end of a headline, such as ", all slots served", or "" if `served` is unknown."""
    if served is None:
        return ""
    if not served:
        return ", no slots served"
    missing = SLOT_COUNT - len(served)
    if not missing:
        return ", all slots served"
    noun = "slot" if missing == 1 else "slots"
    return f", {missing:,} {noun} not served"


class _PeerCheck(NamedTuple):
    """The result of comparing a `Peer` with the target.

    `name` is None for an ID that is not in the topology. `seen` means that the line is healthy. `agrees`
    means that its role, primary and slots match the target. `fine` means that both are true.
    """

    peer: Peer
    name: str | None
    seen: bool
    agrees: bool
    fine: bool


class Judge:
    """Compares views with a target, and caches the result for each `Peer`.

    Equal CLUSTER NODES lines share one `Peer` object (see `parsing.parse_nodes`). A mesh of N nodes has N²
    lines, but only about N distinct objects. Each object is compared once, and then found in the cache.
    """

    def __init__(
        self,
        target: Placement,
        ids: Mapping[str, str],
        *,
        mesh_only: bool = False,
        gone: frozenset[str] = frozenset(),
    ) -> None:
        """Take the target, every node's ID by name, and whether only the mesh is required.

        Lines about the IDs in `gone` (members that are waiting to be forgotten) do not affect Ready.
        """
        self.target = target
        self.ids = dict(ids)
        self.names = {node_id: name for name, node_id in ids.items()}
        self.mesh_only = mesh_only
        self._gone = gone
        # The cached check of each CLUSTER NODES line, keyed by the id() of the line's `Peer`. The
        # `_PeerCheck` keeps the `Peer` alive, so no id() is reused.
        self._lines: dict[int, _PeerCheck] = {}
        # For each node name, the lines that were compared most recently, and the result of that comparison.
        self._latest_peers: dict[str, tuple[Peer, ...]] = {}
        self._latest_health: dict[str, NodeHealth] = {}

    def health(self, view: View) -> NodeHealth:
        """Return what is wrong with one node, based only on its own view."""
        if self._latest_peers.get(view.name) is not view.peers:  # the same object means the same lines
            self._latest_health[view.name] = self._compare(view)
            self._latest_peers[view.name] = view.peers
        health = self._latest_health[view.name]
        if self.mesh_only:
            return health
        serves = view.state_ok and view.writable and not view.lacks_replicas
        return health._replace(serves=serves, in_sync=view.in_sync)

    def _compare(self, view: View) -> NodeHealth:
        lines = self._lines
        if len(lines) > _MAX_CACHED_LINES:
            # Clear the cache to limit memory use. It keeps growing if the lines change with every reply.
            lines.clear()
        wrong: list[_PeerCheck] = []
        peers = view.peers
        if self._gone:
            peers = tuple(peer for peer in peers if peer.id not in self._gone)
        for peer in peers:
            line = lines.get(id(peer))
            if line is None:
                line = self._compare_line(peer)
                lines[id(peer)] = line
            if not line.fine:
                wrong.append(line)
        # Equal lengths mean that the view has a line for every node in the topology.
        if not wrong and len(peers) == len(self.ids):
            return NodeHealth()
        # Something is wrong, so go through the lines again to find out what. All of them are cached by now.
        seen: set[str | None] = set()
        for peer in peers:
            line = lines[id(peer)]
            if line.seen:
                seen.add(line.name)
        stale = {line.name for line in wrong if not line.agrees}
        unknown = [line.peer for line in wrong if line.name is None]
        return NodeHealth(
            unseen=tuple(name for name in self.ids if name not in seen),
            # Sorted, because servers list nodes in arbitrary order.
            unlisted=tuple(sorted(peer.id for peer in unknown if not peer.handshake)),
            stale=tuple(name for name in self.ids if name in stale) if stale else (),
            handshakes=sum(1 for peer in unknown if peer.handshake),
        )

    def _compare_line(self, peer: Peer) -> _PeerCheck:
        name = self.names.get(peer.id)
        if name is None:
            return _PeerCheck(peer, name=None, seen=False, agrees=False, fine=False)
        place = self.target.places[name]
        if self.mesh_only:
            agrees = True
        else:
            should_be_replica = place.role == "replica"
            same_primary = place.primary is None or peer.primary_id == self.ids.get(place.primary)
            agrees = peer.is_replica == should_be_replica and same_primary and peer.slots == place.slots
        return _PeerCheck(peer, name, seen=peer.healthy, agrees=agrees, fine=peer.healthy and agrees)

    def verdict(self, views: Views, away: Collection[str] = ()) -> Verdict:
        """Return the verdict on `views`, without reasons. `away` holds the nodes that did not answer."""
        nodes = {name: self.health(view) for name, view in views.items() if name in self.ids}
        links_per_node = len(self.ids) - 1
        links = 0
        for name, health in nodes.items():
            links += links_per_node - len(health.unseen)
            if name in health.unseen:  # subtracted above, but a node does not need a link to itself
                links += 1
        mesh = not away and len(nodes) == len(self.ids) and all(node.meshed for node in nodes.values())
        ready = mesh and all(health.ready for health in nodes.values())
        total_links = len(self.ids) * links_per_node
        return Verdict(
            ready=ready,
            mesh=mesh,
            nodes=nodes,
            links=links,
            total_links=total_links,
            covered=views.served_slots,
        )
