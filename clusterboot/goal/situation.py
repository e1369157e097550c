"""Where a cluster stands between what it is and what its file wants: the facts for the rules. Pure.

Roles and slots in the file describe the start: a failover or a moved replica is kept.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from clusterboot.goal.stages import by_contents, final_target, next_target, stages
from clusterboot.nodes.lost_primaries import heir_of
from clusterboot.nodes.versions import formats
from clusterboot.nodes.views import Views
from clusterboot.plan.contents import Contents
from clusterboot.plan.placement import Pins, Placement, Spot, place
from clusterboot.plan.steps import Step
from clusterboot.safety.leaving import Leaver
from clusterboot.safety.unlisted_nodes import backups
from clusterboot.slots import union
from clusterboot.topology import Topology


class Situation:
    """The places of all nodes: what they have (`pins`), and what they are to get.

    `from_file` is what the file gives to fresh nodes, `future` how it ends, and `target` what comes next.
    `stages` are the steps that `--rebalance` takes then, stage by stage. `orphans` are replicas that lead to
    no primary, each with the node that it replicates.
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
        """Compare the file with `views` (one of every node); `contents` are those of all slots, if known."""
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
        """The places that members keep if they stay: with `--rebalance` those at its end."""
        spots = self.future.placement.spots if self.rebalance else self.pins
        return {name: spots[name] for name in self.pins if name not in self.topology.leaving}

    @property
    def end(self) -> Placement:
        """The places of all nodes once this run has done its work."""
        return self.future.placement if self.rebalance else self.target

    @property
    def measured(self) -> bool:
        """Whether the contents of slots are known, as far as they matter."""
        return self.contents is not None or not by_contents(self.topology, self.views)

    @property
    def fails_over(self) -> bool:
        """Whether two nodes own a slot: a former primary has not heard yet of its successor."""
        owned = [pin.slots for pin in self.pins.values()]
        return sum(map(len, owned)) > len(union(owned))


def _with_loaded_primaries(target: Placement, views: Views) -> Placement:
    """Return the target in which nodes with keys and no slots are primaries: a replica begins empty."""
    loaded = [view.name for view in views.primaries if view.keys and not view.me.slots]
    primaries = {name: Spot("primary") for name in loaded if target.spots[name].primary}
    return target._replace(spots={**target.spots, **primaries})


def _pins(topology: Topology, views: Views) -> tuple[dict[str, Spot], dict[str, str | None]]:
    """Pin serving primaries, replicas of the topology's own nodes, and primaries of such replicas.

    Also return the replicas that lead to no primary: clusterboot never promotes a replica. `preflight`
    refuses replicas of nodes outside the topology.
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
        # A replica of a replica must in the end replicate the primary of both.
        head = last_above(name, primary_of)
        if head not in primary_of:
            if name in topology.leaving and not views[head].me.slots and head not in topology.leaving:
                continue  # its primary is free for another place, before this one leaves
            pins[name] = Spot("replica", head)
            pins.setdefault(head, Spot("primary"))
        elif (gone := views[head].knows(views[head].me.primary or "")) and (
            unserved := gone.slots - views.served
        ):
            # Its primary is gone: it is to take over, and may have the last copy of the keys.
            heir = heir_of(gone.id, views) or views[head]
            pins[name] = Spot("primary", None, unserved) if heir.name == name else Spot("replica", heir.name)
        elif primary_of[head] is not None or views[name].knows(views[name].me.primary or "") is None:
            orphans[name] = primary
    return pins, orphans


def last_above(name: str, primaries: Mapping[str, str | None]) -> str:
    """Return the primary at the end of a chain of replicas; `primaries` has that of each node with one."""
    passed = {name}
    while (above := primaries.get(name)) is not None and above not in passed:
        passed.add(above)
        name = above
    return name
