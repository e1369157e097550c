"""Follows a plan: polls until it has taken effect, and sends commands between looks to speed that up."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Literal, Protocol

from clusterboot.base.deadline import Deadline
from clusterboot.core.goal.examine import Goal
from clusterboot.core.nodes.parsing import parse_fields
from clusterboot.core.nodes.ports import dials_old_address
from clusterboot.core.nodes.saves import save_progress
from clusterboot.core.nodes.views import Views, handshake_addresses, to_int
from clusterboot.core.nodes.waiting_replicas import waiting_replicas
from clusterboot.core.observe.watch import Watch
from clusterboot.core.plan.steps import Meet, Replicate, connected_groups
from clusterboot.core.up.extra_meets import joining_nodes, new_address_meets, newcomer_meets
from clusterboot.core.up.meets import BACKOFF_SECONDS
from clusterboot.core.up.nudges import Nudges
from clusterboot.core.up.run import Run
from clusterboot.core.up.standstill import Standstill
from clusterboot.errors import NodeFailed
from clusterboot.events import Looked, Phase, PhaseName
from clusterboot.wire.ask import ANSWER_SECONDS, INFO_PERSISTENCE, now

# Bounds, in seconds, for the pause between rounds. The pause is as long as the round took, or twice as long
# in a large cluster, so that the nodes get time for their own work instead of answering polls.
_MIN_POLL_SECONDS = 0.02
_MAX_POLL_SECONDS = 0.5
# Seconds between extra MEETs for two nodes that list old addresses, in a large cluster. The pause is long
# because views of a large cluster lag behind, and the two nodes have most likely connected already.
_LARGE_BACKOFF_SECONDS = 60.0
# How many nodes of a large cluster are read in full per round while a node is joining.
_JOIN_SAMPLE_SIZE = 32
# Nodes are asked about slow syncs only once the run has used up this share of its time without any other
# progress.
_IDLE_FRACTION = 0.25

StopReason = Literal["ready", "stuck", "changed"]
"""The cluster is Ready, progress has stalled, or a node is back or has changed role."""


async def follow_plan(
    run: Run, goal: Goal, max_idle: float, run_hooks: Iterable[LookHook], standstill: Standstill
) -> StopReason:
    """Poll until a look shows a Ready cluster. After each look, let each `LookHook` act.

    Returns early if nothing has changed for `max_idle` seconds, if a node that was away is back, or if a live
    node takes an unplanned role. `run.views` and `run.verdict` come from the last look. `run_hooks` are the
    hooks that keep their state from one plan to the next.
    """
    watch = Watch(run.fleet, goal.views, goal.judge)
    was_replica_by_node = _is_replica_by_node(watch)
    attacher = ReplicaAttacher(run, goal)
    hooks: list[LookHook] = [attacher, *run_hooks, SlowSyncs(run)]
    # Fresh nodes have no old addresses, and no existing cluster for newcomers to join.
    if run.topology.extra_meets and not goal.views.fresh:
        hooks.append(ExtraMeets(run, attacher, watch))
    hooks.append(Nudges(run.boost))
    deadline = Deadline(max_idle, bounded=False)
    reported_phases: set[PhaseName] = set()
    while True:
        away_before = set(watch.away)
        # While hundreds of nodes on one host are establishing links, a reply can take ten seconds.
        high_timeout_seconds = run.boost.high_timeout_ms / 1000
        watch.timeout = max(ANSWER_SECONDS, high_timeout_seconds / 2)
        await watch.look(may_be_ready=not attacher.pending)
        _report(run, watch, reported_phases, attaching=bool(attacher.pending))
        if watch.verdict.ready:
            return "ready"
        returned = away_before - watch.away.keys()
        if returned:
            return "changed"
        if not watch.away and _has_role_changed(was_replica_by_node, watch):
            return "changed"
        acted = False
        for hook in hooks:
            hook_acted = await hook.after_look(watch)
            acted = acted or hook_acted
        # Each number must grow with progress, so the count of pending steps is negated.
        progress = (watch.verdict.links, watch.verdict.ready_count, -len(attacher.pending), watch.known_total)
        deadline.seconds = run.boost.handshake_seconds(max_idle)
        deadline.note_progress(*progress)
        await standstill.check(progress)
        if deadline.expired:
            return "stuck"
        if not acted:
            await asyncio.sleep(_pause_seconds(watch))


def _pause_seconds(watch: Watch) -> float:
    """Return how long to pause after the current round."""
    round_seconds = now() - watch.started_at
    pause = round_seconds if watch.is_small else 2 * round_seconds
    return min(_MAX_POLL_SECONDS, max(_MIN_POLL_SECONDS, pause))


def _report(run: Run, watch: Watch, reported_phases: set[PhaseName], *, attaching: bool) -> None:
    """Store the last look in `run`, and report the nodes' progress to the user."""
    verdict = watch.verdict
    run.record_look(watch.views, watch.away, verdict)
    links = verdict.links
    if watch.is_small:
        for name, health in verdict.nodes.items():
            if health.handshakes:
                run.dialed[name] |= handshake_addresses(watch.views[name].peers)
    else:
        # Not every node has been read in full yet, but each has reported how many nodes it knows.
        reported_links = watch.known_total - len(watch.views)  # each node also counts itself
        links = max(links, reported_links)
    shown_verdict = verdict._replace(links=min(links, verdict.total_links))
    run.report(Looked(verdict=shown_verdict, away=tuple(watch.away)))
    phase: PhaseName
    if not verdict.mesh:
        phase = "mesh"
    elif run.mesh_only:
        return  # such a run has no later phases
    elif attaching:
        phase = "replicate"
    else:
        phase = "ready"
    if phase not in reported_phases:
        reported_phases.add(phase)
        run.report(Phase(phase))


def _is_replica_by_node(watch: Watch) -> dict[str, bool]:
    """Map each live node that matches the plan to whether it is a replica."""
    is_replica = {}
    for name, health in watch.verdict.nodes.items():
        if name in health.stale:
            continue  # its own state does not match the plan
        view = watch.views[name]
        if view.state_ok:
            is_replica[name] = view.me.is_replica
    return is_replica


def _has_role_changed(was_replica_by_node: Mapping[str, bool], watch: Watch) -> bool:
    """Whether a node that matched the plan reports a different role, and its failover has finished.

    If so, a new plan is needed, because the node would reject its planned steps. The failover has to finish
    first, because no plan can be made while two nodes claim the same slots. Slots that have merely moved do
    not need a new plan.
    """
    verdict = watch.verdict
    views = watch.views
    for name, was_replica in was_replica_by_node.items():
        health = verdict.nodes.get(name)
        if health is None or name not in health.stale:
            continue  # it is not judged, or still matches the plan
        if views[name].me.is_replica != was_replica:
            claim_count = sum(len(view.me.slots) for view in views.values())
            return claim_count == len(verdict.covered)  # no slot is claimed twice
    return False


class LookHook(Protocol):
    """Helps nodes find each other faster than by gossip alone."""

    async def after_look(self, watch: Watch) -> bool:
        """Send any commands that are due; return whether looking again immediately may show their effect."""


class ReplicaAttacher:
    """Sends REPLICATE to each replica once it probably knows its primary. `pending` has the unsent steps."""

    def __init__(self, run: Run, goal: Goal) -> None:
        """Start with the goal's steps."""
        self._run = run
        self._target = goal.target
        self._ids = goal.judge.ids
        self._planned = {step for step in goal.plan.steps if isinstance(step, Replicate)}
        self.pending = set(self._planned)
        # For each replica, how many nodes it did not know at the last attempt.
        self._unknown_count: dict[str, int] = {}

    async def after_look(self, watch: Watch) -> bool:
        """Send the steps that are now likely to succeed; return whether any node accepted one."""
        actor = self._run.actor
        if watch.is_small and not self._run.mesh_only:
            # Point each replica to its primary's new address, but only once.
            # In a large cluster, the next plan includes these steps instead.
            new_steps = set(self._new_address_steps(watch.views)) - self._planned
            self._planned |= new_steps
            self.pending |= new_steps
        ready = [step for step in self.pending if self._knows_primary(step, watch)]
        ready.sort(key=lambda step: step.node)
        refused = await actor.send(ready, watch.views)
        answered = {step for step in ready if step.node not in actor.unreachable}
        attached = answered - refused
        if attached:
            self.pending -= attached
            watch.reset_completed()
        return bool(attached)

    def _new_address_steps(self, views: Views) -> Iterator[Replicate]:
        """Yield the steps that point replicas to their primaries' new addresses."""
        for name, primary in self._target.primary_of.items():
            if dials_old_address(views[name], views[primary]):
                yield Replicate(node=name, primary=primary)

    def _knows_primary(self, step: Replicate, watch: Watch) -> bool:
        """Return whether a replica knows its primary yet, and can therefore replicate it.

        In a small cluster, the views show this. In a large cluster, it is guessed from how many nodes the
        replica knows, and the server replies 'Unknown node' if REPLICATE comes too early. Sending it early is
        worth that risk: links that open afterward carry the new role immediately, while existing links carry
        it only with the next ping.
        """
        view = watch.views[step.node]
        if watch.is_small:
            peer = view.line_for(self._ids[step.primary])
            return peer is not None and not peer.handshake
        node_count = len(self._ids)
        unknown_now = node_count - view.known_nodes
        unknown_before = self._unknown_count.get(step.node, node_count)
        newly_known = unknown_before - unknown_now
        is_worth_retrying = newly_known >= unknown_before / 4
        if unknown_now > 0 and not is_worth_retrying:
            return False
        self._unknown_count[step.node] = unknown_now
        return True


class ExtraMeets:
    """Sends the extra MEETs of one plan, round by round."""

    def __init__(self, run: Run, attacher: ReplicaAttacher, watch: Watch) -> None:
        self._nodes = {node.name: node for node in run.topology.nodes}
        self._sent_meets = run.meets
        self._actor = run.actor
        self._attacher = attacher
        # Nodes that joined before the last plan may not be known to all their peers yet.
        run.meets.joining |= joining_nodes(watch.views)
        self._joining = run.meets.joining
        self._any_moved = bool(new_address_meets(self._nodes, watch.views))
        self._is_one_group = False
        if self._joining:
            # No other links are forming, so read more nodes to find those that do not know a newcomer.
            watch.sample_at_least(_JOIN_SAMPLE_SIZE)

    async def after_look(self, watch: Watch) -> bool:
        """Send the extra MEETs that are due. Returns False, because their handshakes take time."""
        meets = [*self._newcomer_meets(watch), *self._new_address_meets(watch)]
        self._sent_meets.record_extra(meets)
        await self._actor.send(meets, watch.views, extra=True)
        return False

    def _new_address_meets(self, watch: Watch) -> list[Meet]:
        # In a large cluster, checking every round is too expensive, so stop once no such pair is left.
        # The next plan finds any links that are lost later.
        if not watch.is_small and not self._any_moved:
            return []
        meets = new_address_meets(self._nodes, watch.views)
        self._any_moved = bool(meets)
        if not meets:
            return []
        backoff = BACKOFF_SECONDS if watch.is_small else _LARGE_BACKOFF_SECONDS
        return self._sent_meets.due_extra(meets, backoff)

    def _newcomer_meets(self, watch: Watch) -> Iterator[Meet]:
        if not self._joining:
            return
        views = watch.views
        verdict = watch.verdict
        if not self._is_one_group:
            self._is_one_group = len(connected_groups(views)) == 1
            # The planned MEETs are still forming links, and extra MEETs would abort their handshakes.
            pairs = []
            for name in self._joining:
                pairs += [(peer, name) for peer in views if peer != name]
            self._sent_meets.delay_extra(pairs)
        # On Redis, start before the planned MEETs are done, so that newcomers learn the slots sooner.
        # Valkey is fast enough without that, and would drop links.
        may_start = self._is_one_group or all(view.kind == "redis" for view in views.values())
        if not may_start:
            return
        delayed = self._sent_meets.delayed_pairs()
        attaching = {step.node: step.primary for step in self._attacher.pending}
        meets = newcomer_meets(
            self._nodes, self._joining, verdict, views, attaching=attaching, delayed=delayed
        )
        for meet in meets:
            if not watch.is_small:
                # In a large cluster, a peer's view may be stale, but its count of known nodes is current.
                knows_all = views[meet.peer].known_nodes >= len(self._nodes)
                if knows_all and meet.node in verdict.nodes[meet.peer].unseen:
                    continue
            yield meet


class SlowSyncs:
    """Counts the slow parts of a full sync as a run's progress: the primary's save and the replica's loading.

    This reads INFO persistence, which the ordinary polls leave out.
    """

    def __init__(self, run: Run) -> None:
        self._run = run

    async def after_look(self, watch: Watch) -> bool:
        """Report how far the syncs of waiting replicas have got. Returns False: nothing is changed."""
        deadline = self._run.deadline
        if deadline.bounded:
            return False  # progress would not extend it
        if deadline.idle_seconds < _IDLE_FRACTION * deadline.seconds:
            return False
        for primary, replicas in waiting_replicas(watch.views).items():
            # A sync may first wait for another save, and then counts from zero again. So the counters from
            # before and after its start are kept under different keys.
            sync_started = any(replica.info.get("master_sync_in_progress") == "1" for replica in replicas)
            for view in (watch.views[primary], *replicas):
                with suppress(NodeFailed):  # the next look reports it
                    replies = await self._run.fleet.ask(view.name, INFO_PERSISTENCE)
                    fields = parse_fields(*replies)
                    loaded_bytes = to_int(fields.get("loading_loaded_bytes", ""))
                    save_counters = save_progress(view, fields)
                    key = ("sync", view.id, sync_started)
                    deadline.note_progress(*save_counters, loaded_bytes, key=key)
        return False
