"""Follows a plan: polls until the plan has taken effect, and sends commands between looks to speed it up."""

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
# In a large cluster, a pair of nodes that lists an old address waits this many seconds between extra MEETs.
# The pause is long because views of a large cluster lag behind. The two nodes have most likely connected
# already.
_LARGE_BACKOFF_SECONDS = 60.0
# How many nodes of a large cluster are read in full per round while a node is joining.
_JOIN_SAMPLE_SIZE = 32
# `SlowSyncs` queries the nodes only after the run has made no progress for this fraction of its timeout.
_IDLE_FRACTION = 0.25

StopReason = Literal["ready", "stuck", "changed"]
"""The cluster is Ready, progress has stalled, or a node is back or has changed role."""


async def follow_plan(
    run: Run, goal: Goal, max_idle: float, run_hooks: Iterable[LookHook], standstill: Standstill
) -> StopReason:
    """Poll until a look shows a Ready cluster. After each look, let each `LookHook` act.

    Returns early if nothing has changed for `max_idle` seconds, if a node that was away is back, or if a live
    node takes an unplanned role. Afterward, `run.views` and `run.verdict` come from the last look.
    `run_hooks` are the hooks that keep their state from one plan to the next.
    """
    watch = Watch(run.fleet, goal.views, goal.judge)
    was_replica_by_node = _is_replica_by_node(watch)
    attacher = ReplicaAttacher(run, goal)
    hooks: list[LookHook] = [attacher, *run_hooks, SlowSyncs(run)]
    # If all nodes are fresh, no extra MEETs are needed: there are no old addresses, and no cluster to join.
    if run.topology.extra_meets and not goal.views.fresh:
        hooks.append(ExtraMeets(run, attacher, watch))
    hooks.append(Nudges(run.boost))
    idle_deadline = Deadline(max_idle, bounded=False)
    reported_phases: set[PhaseName] = set()
    while True:
        away_before = set(watch.away)
        # If the nodes have a high timeout, wait longer for their replies too. While hundreds of nodes on one
        # host are establishing links, a reply can take ten seconds.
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
        # Wait at least as long as a handshake can last. That time grows if the timeouts are raised.
        idle_deadline.seconds = run.boost.handshake_seconds(max_idle)
        idle_deadline.note_progress(*progress)
        await standstill.check(progress)
        if idle_deadline.expired:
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
        # Not every node has been read in full yet, so also count the links from the nodes' own totals. Each
        # node has reported how many nodes it knows.
        links_from_totals = watch.known_total - len(watch.views)  # each node also counts itself
        links = max(links, links_from_totals)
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
    """Whether a finished failover has changed the role of a node that used to match the plan.

    If so, a new plan is needed, because the node would reject its planned steps. The failover has to finish
    first, because no plan can be made while two nodes claim the same slots. If only slots have moved, no new
    plan is needed.
    """
    verdict = watch.verdict
    views = watch.views
    for name, was_replica in was_replica_by_node.items():
        health = verdict.nodes.get(name)
        if health is None or name not in health.stale:
            continue  # the verdict omits this node, or the node still matches the plan
        if views[name].me.is_replica != was_replica:
            return _is_failover_finished(watch)
    return False


def _is_failover_finished(watch: Watch) -> bool:
    """Whether no slot is claimed by two nodes."""
    claim_count = sum(len(view.me.slots) for view in watch.views.values())
    return claim_count == len(watch.verdict.covered)


class LookHook(Protocol):
    """Work to do after each look. Most hooks send commands that help the cluster become Ready sooner."""

    async def after_look(self, watch: Watch) -> bool:
        """Send any commands that are due. Return True if an immediate next look may show their effect."""


class ReplicaAttacher:
    """Sends REPLICATE to each replica once it probably knows its primary. `pending` has the unsent steps."""

    def __init__(self, run: Run, goal: Goal) -> None:
        """Start with the goal's steps."""
        self._run = run
        self._target = goal.target
        self._ids = goal.judge.ids
        self._planned = {step for step in goal.plan.steps if isinstance(step, Replicate)}
        self.pending = set(self._planned)
        # How many nodes each replica did not know when it was last sent REPLICATE.
        self._unknown_count_by_replica: dict[str, int] = {}

    async def after_look(self, watch: Watch) -> bool:
        """Send the steps that are now likely to succeed; return whether any node accepted one."""
        actor = self._run.actor
        if watch.is_small and not self._run.mesh_only:
            # Point each replica to its primary's new address, but only once.
            # In a large cluster, the next plan includes these steps instead.
            new_steps = set(self._new_address_steps(watch.views)) - self._planned
            self._planned |= new_steps
            self.pending |= new_steps
        due = [step for step in self.pending if self._knows_primary(step, watch)]
        due.sort(key=lambda step: step.node)
        rejected_for_now = await actor.send(due, watch.views, timeout=watch.timeout)
        answered = {step for step in due if step.node not in actor.unreachable}
        attached = answered - rejected_for_now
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

        In a small cluster, the views show this. In a large cluster, the answer is a guess, based on how many
        nodes the replica knows. If the guess is wrong, the server rejects REPLICATE with 'Unknown node'.
        Sending REPLICATE early is worth that risk: links that open afterward carry the new role immediately,
        while existing links carry the role only with the next ping.

        A guess of True is recorded as an attempt, so the caller must then send the step.
        """
        view = watch.views[step.node]
        if watch.is_small:
            peer = view.line_for(self._ids[step.primary])
            return peer is not None and not peer.handshake
        node_count = len(self._ids)
        unknown_now = node_count - view.known_nodes
        unknown_at_last_attempt = self._unknown_count_by_replica.get(step.node, node_count)
        newly_known = unknown_at_last_attempt - unknown_now
        knows_all = unknown_now <= 0
        # Try again once the replica has met a quarter of the nodes that it did not know at the last attempt.
        is_worth_trying = knows_all or newly_known >= unknown_at_last_attempt / 4
        if is_worth_trying:
            self._unknown_count_by_replica[step.node] = unknown_now
        return is_worth_trying


class ExtraMeets:
    """Sends the extra MEETs of one plan, round by round."""

    def __init__(self, run: Run, attacher: ReplicaAttacher, watch: Watch) -> None:
        self._nodes = {node.name: node for node in run.topology.nodes}
        self._sent_meets = run.meets
        self._actor = run.actor
        self._attacher = attacher
        # Keep the newcomers of earlier plans too, because some peers may not know them yet.
        run.meets.joining |= joining_nodes(watch.views)
        self._joining = run.meets.joining
        self._any_old_address = bool(new_address_meets(self._nodes, watch.views))
        self._is_one_group = False  # stays True once the planned MEETs have connected all nodes
        if self._joining:
            # Read more nodes in full per round, to find the nodes that do not know a newcomer. This is
            # affordable because only the newcomers' links are forming.
            watch.sample_at_least(_JOIN_SAMPLE_SIZE)

    async def after_look(self, watch: Watch) -> bool:
        """Send the extra MEETs that are due. Returns False, because their handshakes take time."""
        meets = [*self._due_for_newcomers(watch), *self._due_for_new_addresses(watch)]
        self._sent_meets.record_extra(meets)
        await self._actor.send(meets, watch.views, extra=True)
        return False

    def _due_for_new_addresses(self, watch: Watch) -> list[Meet]:
        # In a large cluster, stop checking once no pair needs a MEET for an old address, because a check in
        # every round is too expensive. The next plan finds any links that are lost later.
        if not watch.is_small and not self._any_old_address:
            return []
        meets = new_address_meets(self._nodes, watch.views)
        self._any_old_address = bool(meets)
        if not meets:
            return []
        backoff = BACKOFF_SECONDS if watch.is_small else _LARGE_BACKOFF_SECONDS
        return self._sent_meets.due_extra(meets, backoff)

    def _due_for_newcomers(self, watch: Watch) -> Iterator[Meet]:
        if not self._joining:
            return
        views = watch.views
        verdict = watch.verdict
        if not self._is_one_group:
            self._is_one_group = len(connected_groups(views)) == 1
            # Delay the extra MEETs from the peers to the newcomers, even if the groups have only just merged.
            # The planned MEETs are still forming links, and extra MEETs would abort those handshakes.
            pairs = []
            for name in self._joining:
                pairs += [(peer, name) for peer in views if peer != name]
            self._sent_meets.delay_extra(pairs)
        # On Redis, start the extra MEETs before the planned MEETs are done, so that newcomers learn the slots
        # sooner. On Valkey, wait: Valkey is fast enough anyway, and early MEETs would make it drop links.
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
                # Skip the MEET if the receiver only seems not to know the sender. In a large cluster, the
                # receiver's view may be stale, but its count of known nodes is current.
                sender = meet.node
                receiver = meet.peer
                receiver_knows_all = views[receiver].known_nodes >= len(self._nodes)
                if receiver_knows_all and sender in verdict.nodes[receiver].unseen:
                    continue
            yield meet


class SlowSyncs:
    """Counts the slow parts of a full sync as a run's progress: the primary's save and the replica's loading.

    This reads INFO persistence, which the ordinary polls leave out.
    """

    def __init__(self, run: Run) -> None:
        self._run = run

    async def after_look(self, watch: Watch) -> bool:
        """Report the waiting replicas' sync progress to the deadline. Returns False: this only reads."""
        deadline = self._run.deadline
        if deadline.bounded:
            return False  # progress does not extend a bounded deadline
        if deadline.idle_seconds < _IDLE_FRACTION * deadline.seconds:
            return False
        for primary, replicas in waiting_replicas(watch.views).items():
            # A sync may have to wait for another save to finish. When the sync starts, the counters begin at
            # zero again. So `key` includes `sync_started`, which keeps the two sets of counters apart.
            sync_started = any(replica.is_receiving_sync for replica in replicas)
            for view in (watch.views[primary], *replicas):
                with suppress(NodeFailed):  # the next look reports the failed node
                    replies = await self._run.fleet.ask(view.name, INFO_PERSISTENCE)
                    fields = parse_fields(*replies)
                    loaded_bytes = to_int(fields.get("loading_loaded_bytes", ""))
                    save_counters = save_progress(view, fields)
                    key = ("sync", view.id, sync_started)
                    deadline.note_progress(*save_counters, loaded_bytes, key=key)
        return False
