"""What the other nodes know about a node that does not answer. Pure."""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from clusterboot.base.causes import Cause
from clusterboot.base.slots import Slots, union
from clusterboot.core.nodes.borrowed import SYNC_DELAY
from clusterboot.core.nodes.lost_primaries import is_lost_to_all
from clusterboot.core.nodes.ports import may_dial
from clusterboot.core.nodes.views import Peer, View, Views, to_int
from clusterboot.errors import Problem, Remedy

# Once its primary's sync delay has passed, a replica needs at most this many seconds to get its sync.
_MAX_SYNC_SECONDS = 5


class AwayNode(NamedTuple):
    """A node that does not answer.

    `problem` says why it does not answer. `lines` are the other nodes' CLUSTER NODES lines about it.
    """

    name: str
    problem: Problem
    id: str
    lines: Collection[Peer]

    @property
    def down(self) -> bool:
        """Whether nothing is listening at its address."""
        return self.problem.cause in Cause.NOT_LISTENING

    @property
    def paused(self) -> bool:
        """Whether its process exists but does not answer."""
        return self.problem.cause is Cause.SILENT

    @property
    def standalone(self) -> bool:
        """Whether it is a member that is running without cluster support."""
        return self.problem.cause is Cause.CLUSTER_DISABLED and bool(self.lines)

    @property
    def maybe_stopped(self) -> bool:
        """Whether it may be stopped, rather than just unreachable from this machine."""
        no_peer_sees_it = bool(self.lines) and not any(line.healthy for line in self.lines)
        return self.down or (self.problem.cause in Cause.MAYBE_DEAD and no_peer_sees_it)

    def advised(self, remedy: Remedy) -> Problem:
        """Return its problem with `remedy` as the advice."""
        with_remedy = self.problem.with_hint(**remedy)
        return with_remedy.with_remarks(*self.problem.remarks)  # `with_hint` drops the remarks

    def unserved_slots(self, views: Views) -> Slots:
        """Return its slots that no other node has taken over."""
        return union(line.slots for line in self.lines) - views.served_slots

    def is_only_copy(self, views: Views) -> bool:
        """Whether it is a primary that has not been replaced and has no replicas to sync from it."""
        owns_slots = bool(self.lines) and all(line.slots for line in self.lines)
        others_serve_its_slots = any(line.slots & views.served_slots for line in self.lines)
        if not owns_slots or others_serve_its_slots:
            return False
        return not any(line.primary_id == self.id for line in views.lines)

    def was_replaced(self, views: Views) -> bool:
        """Whether it was a primary, all nodes flag it as lost, and its slots now belong to other nodes."""
        if any(line.is_replica for line in self.lines):
            return False
        has_unserved_slots = any(line.slots - views.served_slots for line in self.lines)
        if has_unserved_slots or not views.served_slots:
            return False
        return is_lost_to_all(self.lines)

    def replicas_at_risk(self, views: Views) -> list[View]:
        """Return the replicas that have keys and would sync from any server at this node's address."""
        at_risk = []
        for view in views.values():
            if view.key_count == 0 or view.in_sync:
                continue
            if view.me.primary_id == self.id or any(may_dial(view, line) for line in self.lines):
                at_risk.append(view)
        return at_risk

    def stranded_replicas(self, views: Views) -> list[str]:
        """Return this node's replicas that have keys, but would get no slots if they were promoted.

        The CLUSTER NODES reply of such a replica lists no slots for this node. The replica is a former
        primary that was cut off from the cluster and replaced by this node. It learned of the replacement
        only after this node had died.
        """
        if not self.unserved_slots(views) or not is_lost_to_all(self.lines):
            return []
        stranded = []
        for view in self.replicas_at_risk(views):
            line = view.line_for(self.id)
            if line is not None and not line.slots:
                stranded.append(view.name)
        return stranded

    def is_outdated(self, views: Views) -> bool:
        """Whether it is a replica that was in sync when it stopped, and its primary has kept running."""
        # The name is None if a line shows no primary, or one that has no view.
        primary_names = {views.name_by_id.get(line.primary_id or "") for line in self.lines}
        if len(primary_names) != 1:
            return False  # the other nodes do not know it, or disagree
        [primary_name] = primary_names
        if primary_name is None or not views[primary_name].me.slots:
            return False
        primary = views[primary_name]
        delay = to_int(primary.config.get(SYNC_DELAY, ""))
        # The replica was in sync only if it kept running long enough after the primary's start to get a sync.
        uptime_at_last_contact = primary.last_heard.get(self.id, 0)
        return uptime_at_last_contact > delay + _MAX_SYNC_SECONDS
