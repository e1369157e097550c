"""The facts that the rules use: the cluster's current layout, and the one that its topology wants. Pure.

Roles and slots in the topology describe the initial layout. A later failover or replica move is kept.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from clusterboot.base.slots import union
from clusterboot.goal.stages import by_contents, final_target, next_target, stages
from clusterboot.nodes.lost_primaries import heir_of
from clusterboot.nodes.versions import formats
from clusterboot.nodes.views import Views
from clusterboot.plan.contents import Contents
from clusterboot.plan.placement import Pins, Placement, Spot, place
from clusterboot.plan.steps import Step
from clusterboot.safety.leaving import Leaver
from clusterboot.safety.unlisted_nodes import backups
from clusterboot.topology import Topology


class Situation:
    """The current and planned places of all nodes. A place is a node's role, primary and slots.

    `pins` has the current places. `from_file` is the layout that fresh nodes would get, `target` the layout
    to reach next, and `future` the final layout. `stages` has the steps that `--rebalance` takes from
    `target` to `future`, stage by stage. `orphans` has the replicas whose replication chain leads to no
    primary, each with the node that it replicates.
    """

    def __init__(
        self,
        topology: Topology,
        views: Views,
        leavers: Sequence[Leaver] = (),
        contents: Contents | None = None,
        *,
        rebalance: bool = False,
    ) -> None:
        """Compare the topology with a view of every node; `contents` describes all slots, if known."""
        self.topology, self.views, self.contents, self.rebalance = topology, views, contents, rebalance
        self.formats = formats(views)
        self.pins, self.orphans = _pins(topology, views)
        self.future = final_target(topology, self.pins, self.formats, rebalance=rebalance)
        self.from_file = place(topology.staying, formats=self.formats)
        self.target = next_target(topology, self.pins, self.future)
        self.stages: tuple[tuple[Step, ...], ...] = ()
        if rebalance:
            self.target = _with_loaded_primaries(self.target, views)
        if rebalance and topology.slots != "none":
            self.stages = stages(topology, self.pins, self.future, leavers, views, contents)

    @property
    def kept(self) -> Pins:
        """The places of the members that stay; with `--rebalance`, their places once it has finished."""
        spots = self.future.placement.spots if self.rebalance else self.pins
        return {name: spots[name] for name in self.pins if name not in self.topology.leaving}

    @property
    def end(self) -> Placement:
        """The places of all nodes once this run has done its work."""
        return self.future.placement if self.rebalance else self.target

    @property
    def measured(self) -> bool:
        """Whether the slots' contents are known, or are not needed."""
        return self.contents is not None or not by_contents(self.topology, self.views)

    @property
    def fails_over(self) -> bool:
        """Whether two nodes own the same slot, because a former primary does not yet know it was replaced."""
        owned = [pin.slots for pin in self.pins.values()]
        return sum(map(len, owned)) > len(union(owned))


def _with_loaded_primaries(target: Placement, views: Views) -> Placement:
    """Return the target, changed so that nodes with keys but no slots stay primaries and keep their keys."""
    loaded = [view.name for view in views.primaries if view.keys and not view.me.slots]
    primaries = {name: Spot("primary") for name in loaded if target.spots[name].primary}
    return target._replace(spots={**target.spots, **primaries})


def _pins(topology: Topology, views: Views) -> tuple[dict[str, Spot], dict[str, str | None]]:
    """Return the current places ("pins") of the nodes that already have a role, and the orphaned replicas.

    Pinned nodes are primaries that own slots, replicas of the topology's nodes, and those replicas'
    primaries. An orphan is a replica whose replication chain leads to no primary. It gets no pin, because
    clusterboot never promotes such a replica. `preflight` refuses replicas of nodes outside the topology.
    """
    primary_of = {
        name: views.names.get(view.me.primary or "") for name, view in views.items() if view.me.replica
    }
    pins = {
        name: Spot("primary", None, view.me.slots)
        for name, view in views.items()
        if view.me.slots and name not in primary_of
    }
    for name, slots in backups(views).values():
        pins[name] = Spot("primary", None, pins[name].slots | (slots - views.served))
    orphans: dict[str, str | None] = {}
    for name, primary in primary_of.items():
        # A replica of a replica must end up replicating the primary at the top of the chain.
        head = last_above(name, primary_of)
        if head not in primary_of:
            if name in topology.leaving and not views[head].me.slots and head not in topology.leaving:
                continue  # this replica is retiring, so its empty primary is free to take another place
            pins[name] = Spot("replica", head)
            pins.setdefault(head, Spot("primary"))
        elif (gone := views[head].knows(views[head].me.primary or "")) and (
            unserved := gone.slots - views.served
        ):
            # The primary is gone, so a replica should take over. It may have the last copy of the keys.
            heir = heir_of(gone.id, views) or views[head]
            pins[name] = Spot("primary", None, unserved) if heir.name == name else Spot("replica", heir.name)
        elif primary_of[head] is not None or views[name].knows(views[name].me.primary or "") is None:
            orphans[name] = primary
    return pins, orphans


def last_above(name: str, primaries: Mapping[str, str | None]) -> str:
    """Return the primary at the top of a replica chain; `primaries` maps each replica to its primary."""
    passed = {name}
    while (above := primaries.get(name)) is not None and above not in passed:
        passed.add(above)
        name = above
    return name
