"""The facts behind refusals and warnings: the current layout, and the layout that the topology wants. Pure.

The roles and slots in the topology describe the initial layout. If a failover happens later, or a replica
moves to another primary, that change is kept. `majority` has the one exception.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from clusterboot.base.slots import union
from clusterboot.core.goal.majority import with_spread_primaries
from clusterboot.core.goal.shard_roles import with_live_shard_roles
from clusterboot.core.goal.stages import (
    FinalTarget,
    balances_by_contents,
    final_target,
    next_target,
    plan_stages,
)
from clusterboot.core.goal.whole_shards import with_whole_shards
from clusterboot.core.nodes.lost_primaries import successor_of
from clusterboot.core.nodes.versions import mixed_formats
from clusterboot.core.nodes.views import Peer, View, Views
from clusterboot.core.plan.contents import SlotUsage
from clusterboot.core.plan.placement import Place, Placement, Places, place_nodes
from clusterboot.core.plan.steps import Step
from clusterboot.core.safety.leaving import Leaver
from clusterboot.core.safety.unlisted_nodes import nodes_from_backups
from clusterboot.topology import Topology


class Situation:
    """The current and planned places of all nodes. A place is a node's role, primary and slots.

    `topology` is `as_written` with a role for each node of a named shard.

    `current` has the current places. `fresh` is the layout that fresh nodes would get. `target` is the layout
    to reach next, and `final` is the final layout. `stages` has the steps that `--rebalance` takes from
    `target` to `final`, stage by stage.

    An orphan is a replica whose replication chain leads to no primary. `orphans` maps each orphan to the node
    that it replicates, or to None if that node is unknown.
    """

    def __init__(
        self,
        topology: Topology,
        views: Views,
        leavers: Sequence[Leaver] = (),
        contents: SlotUsage | None = None,
        *,
        rebalance: bool = False,
    ) -> None:
        """Compare the topology with a view of every node; `contents` describes all slots, if known."""
        self.as_written = topology
        self.views = views
        self.contents = contents
        self.rebalance = rebalance
        self.formats = mixed_formats(views)
        self.current, self.orphans = current_places(topology, views)
        topology = with_live_shard_roles(topology, self.current, self.formats)
        self.topology = topology
        if rebalance:
            self.final = rebalanced_target(self.as_written, topology, self.current, views)
        else:
            self.final = final_target(topology, self.current, self.formats, rebalance=False)
        self.fresh = place_nodes(topology.without_leaving, formats=self.formats)
        self.target = next_target(topology, self.current, self.final)
        self.stages: tuple[tuple[Step, ...], ...] = ()
        if rebalance:  # even with `slots: none`, which rules out only the stages below
            self.target = _keep_primaries_with_keys(self.target, views)
        if rebalance and topology.slots != "none":
            self.stages = plan_stages(topology, self.current, self.final, leavers, views, contents)

    @property
    def staying(self) -> Places:
        """The places of the members that stay: final places with `--rebalance`, otherwise current places."""
        places = self.final.placement.places if self.rebalance else self.current
        return {name: places[name] for name in self.current if name not in self.topology.leaving}

    @property
    def after_run(self) -> Placement:
        """The places of all nodes once this run has done its work."""
        return self.final.placement if self.rebalance else self.target

    @property
    def measured(self) -> bool:
        """Whether the slots' contents are known, or are not needed."""
        return self.contents is not None or not balances_by_contents(self.topology, self.views)

    @property
    def mid_failover(self) -> bool:
        """Whether two nodes claim the same slot.

        That happens while a former primary does not yet know that it was replaced.
        """
        owned = [place.slots for place in self.current.values()]
        claim_count = sum(len(slots) for slots in owned)
        distinct_slots = union(owned)
        return claim_count > len(distinct_slots)


def rebalanced_target(
    as_written: Topology, with_roles: Topology, current: Places, views: Views
) -> FinalTarget:
    """Return the final target of `--rebalance`. `with_roles` is `as_written` with roles for named shards."""
    final = final_target(with_roles, current, mixed_formats(views), rebalance=True)
    final = with_whole_shards(with_roles, current, final, views)
    return with_spread_primaries(as_written, with_roles, current, final, views)


def _keep_primaries_with_keys(target: Placement, views: Views) -> Placement:
    """Return the target, changed so that nodes with keys but no slots stay primaries and keep their keys."""
    with_keys = [view.name for view in views.primaries if view.key_count and not view.me.slots]
    places = dict(target.places)
    for name in with_keys:
        would_be_replica = bool(places[name].primary)
        if would_be_replica:
            places[name] = Place("primary")
    return target._replace(places=places)


def current_places(topology: Topology, views: Views) -> tuple[dict[str, Place], dict[str, str | None]]:
    """Return the current places of the nodes that already have a role, and the orphaned replicas.

    A node already has a role if it owns slots, if it replicates one of the topology's nodes, or if it is the
    primary of such a replica. `preflight` refuses replicas of nodes outside the topology.

    An orphan is a replica whose replication chain leads to no primary. An orphan gets no place, because
    clusterboot never promotes such a replica.
    """
    replicas = (view for view in views.values() if view.me.is_replica)
    # A replica maps to None if its primary is unknown or has no view.
    primary_of = {view.name: views.name_by_id.get(view.me.primary_id or "") for view in replicas}
    places = {view.name: Place("primary", slots=view.me.slots) for view in views.primaries if view.me.slots}
    # A node that was started with a lost node's data also gets the lost node's slots that no node serves.
    for name, slots in nodes_from_backups(views).values():
        restored = slots - views.served_slots
        places[name] = Place("primary", slots=places[name].slots | restored)
    orphans: dict[str, str | None] = {}
    for name, primary in primary_of.items():
        # A replica of a replica must end up replicating the primary at the top of the chain.
        root = root_primary(name, primary_of)
        ends_at_primary = root not in primary_of
        if ends_at_primary:
            root_stays_empty = not views[root].me.slots and root not in topology.leaving
            if name in topology.leaving and root_stays_empty:
                continue  # this replica is retiring, so its empty primary is free to take another place
            places[name] = Place("replica", root)
            places.setdefault(root, Place("primary"))
            continue
        # The chain ends at `root`, a replica. Either the primary of `root` has no view, or the chain loops.
        gone = _line_of_primary(views[root])  # what `root` still knows about its primary
        if gone is not None:
            unserved = gone.slots - views.served_slots
            if unserved:
                # The primary is gone, so one of its replicas should take over. That replica may have the last
                # copy of the keys.
                successor = successor_of(gone.id, views) or views[root]
                if successor.name == name:
                    places[name] = Place("primary", slots=unserved)
                else:
                    places[name] = Place("replica", successor.name)
                continue
        # There are no slots to take over, so the replica gets no place. It is an orphan if the chain loops,
        # or if its CLUSTER NODES has no line for its own primary.
        is_loop = primary_of[root] is not None
        if is_loop or _line_of_primary(views[name]) is None:
            orphans[name] = primary
    return places, orphans


def _line_of_primary(replica: View) -> Peer | None:
    """Return the primary's line in a replica's CLUSTER NODES, or None if the replica has no such line."""
    return replica.line_for(replica.me.primary_id or "")


def root_primary(name: str, primaries: Mapping[str, str | None]) -> str:
    """Return the primary at the top of a replica chain; `primaries` maps each replica to its primary.

    If the chain is a loop, or if a replica in the chain maps to None, return the chain's last replica.
    """
    visited = {name}
    root = name
    while True:
        primary = primaries.get(root)
        if primary is None or primary in visited:
            return root
        visited.add(primary)
        root = primary
