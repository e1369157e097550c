"""Fails over to replicas, and moves replicas to other shards, on a live cluster.

Both steps wait for replication. A replica that is in sync takes over within milliseconds, without losing a
write. A replica that has changed shards keeps the old shard's data until its sync is done, so its elections
and stale reads are turned off until then (`Boost.borrow`). An OK reply does not mean that the change has
happened, so a step is done only when all nodes agree.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial

from clusterboot.base.command_lines import STATUS
from clusterboot.base.deadline import Deadline, note_progress
from clusterboot.base.wording import duration
from clusterboot.core.control.act import Actor
from clusterboot.core.control.boost import Boost, Helper
from clusterboot.core.control.grace import revert_on_failure
from clusterboot.core.control.persistence import wait_for_aof
from clusterboot.core.control.replica_wait import note_sync_progress, read_replication, role_changed_error
from clusterboot.core.goal.examine import Goal
from clusterboot.core.nodes.borrowed import DEFAULTS, SYNC_DELAY
from clusterboot.core.nodes.parsing import parse_fields
from clusterboot.core.nodes.replication_history import is_in_sync_with
from clusterboot.core.nodes.saves import sync_progress
from clusterboot.core.nodes.views import View, Views, group_pairs, to_int
from clusterboot.core.nodes.waiting_replicas import rejects_reads
from clusterboot.core.observe.look import look_at
from clusterboot.core.plan.open_slots import needs_settling
from clusterboot.core.plan.steps import CommandStep, Failover, MoveSlots, Replicate
from clusterboot.core.plan.sync_order import sync_batches
from clusterboot.errors import NodeFailed
from clusterboot.events import Event, Note, Reporter
from clusterboot.resize.redirects import reconnect_delay
from clusterboot.wire import ask
from clusterboot.wire.ask import POLL_SECONDS, Asker, as_text, now, poll_while
from clusterboot.wire.replies import Command, Rejected

# Max seconds that a sync may go without progress. A busy primary needs a long time for its snapshot.
_STALL_SECONDS = 60.0
# Max bytes that a replica may lag when it is asked to take over. Clients are paused until it catches up.
_MAX_LAG_BYTES = 1_000_000
# Max seconds that a replica may go without progress until it is in sync and within that lag.
_LAG_SECONDS = 10.0
# Seconds until a wait before or after a failover is reported.
_QUIET_SECONDS = 5.0
# Max seconds for `send_or_fail` to retry a rejected step. A node may not know its new primary yet.
_SEND_SECONDS = 10.0
# Max seconds for a restarted replica to ask for its sync.
_RECONNECT_SECONDS = 5.0
_FAILOVER_ATTEMPTS = 2

OnProgress = Callable[[], object]


async def fail_over(
    fleet: Asker, actor: Actor, step: Failover, views: Views, report_waiting: Callable[[str], None]
) -> None:
    """Make a replica take over from its primary, and return once all nodes in `views` agree.

    The replica must be in sync, and FORCE and TAKEOVER are never used. The caller has already saved the
    replica's keys to disk (`control/durable_keys`). If the failover has to wait, `report_waiting` is called
    with the reason. A sync before or after the failover may take as long as it makes progress.

    Raises NodeFailed if a sync stalls, or if the replica rejects the command or has not taken over after two
    attempts.
    """
    replica = views[step.node]
    delay, reason = await _failover_delay(fleet, step, replica)
    end = now() + delay
    while now() < end:
        report_waiting(f"waiting {duration(delay)} {reason}")
        await asyncio.sleep(1.0)
    attempt_seconds = _failover_timeout(replica)
    for _ in range(_FAILOVER_ATTEMPTS):
        await _wait_until_fit(fleet, step, views, report_waiting)
        rejected = await actor.send([step], views)
        if rejected:
            raise NodeFailed(actor.rejections[step])
        if step.node in actor.unreachable:
            raise NodeFailed(actor.unreachable[step.node])
        still_replica = await poll_while(lambda: _is_replica(fleet, step.node), attempt_seconds)
        if still_replica:
            continue  # the servers have aborted this attempt
        node_timeout = max(view.node_timeout for view in views.values())
        # Roles spread through pings. A node pings every other node within half the node timeout, so two node
        # timeouts cover several rounds. The old primary then has to sync.
        agree_seconds = 2 * node_timeout + _STALL_SECONDS
        await _wait_or_fail(partial(_disagreement, fleet, views, step), step, agree_seconds, report_waiting)
        return
    tries = f"{_FAILOVER_ATTEMPTS} attempts of {duration(attempt_seconds)}"
    message = f"{step.node} did not take over from {step.peer} in {tries}: the servers aborted the failover."
    hint = f"{_retry_hint(replica, scope='shard')}. If it fails again, check both nodes' logs and "
    hint += "bus ports"
    raise NodeFailed.of("failover-dropped", message, node=step.node, hint=hint)


async def _wait_until_fit(
    fleet: Asker, step: Failover, views: Views, report_waiting: Callable[[str], None]
) -> None:
    """Wait until a replica has nearly all of its primary's writes, and until its AOF is complete.

    The AOF may be incomplete, because the replica may have synced again since the caller saved its keys.
    """

    def report(event: Event) -> None:
        if isinstance(event, Note):
            report_waiting(event.text)

    lag_reason = partial(_lag_reason, fleet, views, step)
    await _wait_or_fail(lag_reason, step, _LAG_SECONDS, report_waiting)
    has_aof = await wait_for_aof(fleet, views[step.node], report)
    if has_aof:
        # The replica may have fallen behind during the wait for its AOF.
        await _wait_or_fail(lag_reason, step, _LAG_SECONDS, report_waiting)


def _retry_hint(replica: View, scope: str) -> str:
    again = f"rerun the same command in {duration(_election_interval(replica))}"
    return f"{again}, the minimum time between two elections for the same {scope}"


def _election_interval(view: View) -> float:
    """Return the minimum number of seconds between a replica's elections (clusterHandleSlaveFailover)."""
    return max(4 * view.node_timeout, 4.0)


async def _failover_delay(fleet: Asker, step: Failover, replica: View) -> tuple[float, str]:
    """Return how many seconds a failover has to wait, and what for."""
    link_age = await _link_age(fleet, step.node)
    # `election` is the number of seconds until the replica can be elected again. `clients` is the number of
    # seconds that clients may need to reconnect to the replica.
    election = 0.0
    if link_age is not None:
        election = await _election_delay(fleet, replica, link_age)
    # Use the link's age, not the uptime, as the time since the replica came back. The uptime would include
    # loading, when the server still rejects clients. The link comes up only after loading.
    clients = await reconnect_delay(fleet, step.peer, back_seconds=link_age or 0)
    if election >= clients:
        return election, f"until {step.node} can be elected again"
    return clients, f"for clients to connect to {step.node}"


async def _link_age(fleet: Asker, name: str) -> int | None:
    """Return a lower bound on the age of a replica's link to its primary, in seconds, or None if unknown."""
    [link] = await fleet.ask(name, ("CLIENT", "LIST", "TYPE", "master"))
    age_match = re.search(r" age=(\d+) ", as_text(link))
    if age_match is None:
        return None
    # Subtract a second, because the reported age can be up to a second too high. The server computes the age
    # from two times in whole seconds.
    return max(0, int(age_match[1]) - 1)


def limits_elections(view: View) -> bool:
    """Whether a server needs pauses between the manual failovers of a shard. Valkey 8.1 and later do not."""
    return not (view.kind == "valkey" and view.version >= (8, 1))


async def _election_delay(fleet: Asker, view: View, link_age: int) -> float:
    """Return the seconds until a replica can be elected again, or 0.

    Until then, Redis does not start another election, and a failover ends in one of two ways. Redis may block
    clients' writes and then abort the failover. Or the replica may win with its old votes, which the other
    nodes do not accept.

    Redis does not report when a node's last election was, so the age of its replication link is used instead.
    A node that won an election became a primary. So its link to its current primary must be newer than that
    election.

    Valkey 8.1 needs no delay. Valkey 8.0 needs the delay, because its primaries do not vote again that soon
    (clusterSendFailoverAuthIfNeeded).
    """
    if not limits_elections(view):
        return 0.0
    [state] = await fleet.ask(view.name, ask.CLUSTER_INFO)
    has_asked_for_votes = "cluster_stats_messages_auth-req_sent" in parse_fields(state)
    if not has_asked_for_votes:
        return 0.0
    return max(0.0, _election_interval(view) - link_age)


async def _wait_or_fail(
    check: Callable[[Deadline], Awaitable[str | None]],
    step: Failover,
    seconds: float,
    report_waiting: Callable[[str], None],
) -> None:
    """Poll `check` until it returns None. `check` notes any progress on the deadline that it is given.

    After `seconds` without progress, raises NodeFailed with the last reason.
    """
    deadline = Deadline(seconds, bounded=False)
    has_reported = False

    async def must_wait() -> bool:
        nonlocal has_reported
        reason = await check(deadline)
        if reason is None:
            return False
        if deadline.expired:
            message = f"gave up waiting after {duration(seconds)} without progress: {reason}."
            hint = f"check the logs of {step.node} and {step.peer}, then rerun the same command"
            raise NodeFailed.of("failover-incomplete", message, node=step.node, hint=hint)
        if deadline.elapsed > _QUIET_SECONDS and not has_reported:
            has_reported = True
            report_waiting(f"waiting, because {reason}")
        return True

    await poll_while(must_wait)


async def _lag_reason(fleet: Asker, views: Views, step: Failover, deadline: Deadline) -> str | None:
    """Return why a replica is not ready to take over, or None if it is. Notes its progress on `deadline`."""
    replica_info, primary_info = await asyncio.gather(
        read_replication(fleet, step.node), read_replication(fleet, step.peer)
    )
    # Check that the replica still follows this primary. A replica takes over whichever shard it is in by now.
    if not is_in_sync_with(replica_info, primary_info):
        await note_sync_progress(fleet, step.node, views[step.peer], deadline)
        return f"{step.node} is not in sync with {step.peer}"
    primary_offset = to_int(primary_info.get("master_repl_offset", ""))
    replica_offset = to_int(replica_info.get("slave_repl_offset", ""))
    lag = primary_offset - replica_offset
    if lag <= _MAX_LAG_BYTES:
        return None
    # Only a new low counts as progress. The offset also rises on a replica that falls further behind.
    has_advanced = deadline.note_progress(-lag, key="lag")
    if has_advanced:
        note_progress()  # for the deadline of the whole run
    return f"{step.node} is {lag} bytes behind {step.peer}"


def _failover_timeout(view: View) -> float:
    """Return the seconds after which a replica has silently aborted a manual failover.

    That is 5 s (CLUSTER_MF_TIMEOUT, configurable since Valkey 8.1), plus 1 s for the server to notice.
    """
    milliseconds = to_int(view.config.get("cluster-manual-failover-timeout", "")) or 5000
    return milliseconds / 1000 + 1


async def _is_replica(fleet: Asker, name: str) -> bool:
    fields = await read_replication(fleet, name)
    return fields.get("role") != "master"


async def _disagreement(fleet: Asker, views_before: Views, step: Failover, deadline: Deadline) -> str | None:
    """Return why a failover is incomplete, or None once all nodes see it and the old primary is in sync.

    Notes the progress of the shard's syncs on `deadline`. Raises NodeFailed if the failover has been undone.
    """
    new_primary = views_before[step.node]
    promoted_id = new_primary.id
    demoted_id = views_before[step.peer].id
    # The other replicas may need a full sync too, and a look counts them as away while they load it.
    for name in sorted(views_before.shard_of(views_before[step.peer]) - {step.node}):
        await note_sync_progress(fleet, name, new_primary, deadline)
    look = await look_at(fleet, views_before)
    if look.away:
        problem = next(iter(look.away.values()))
        return problem.message.removesuffix(".")
    if look.views[step.node].me.is_replica:
        # The replica won with the votes from an earlier election, which `_election_delay` could not detect.
        message = f"{step.node} took over from {step.peer} without a new vote, so the other nodes gave the "
        message += "slots back."
        hint = _retry_hint(views_before[step.node], scope="replica")
        raise NodeFailed.of("failover-undone", message, node=step.node, hint=hint)
    for name, view in look.views.items():
        promoted = view.line_for(promoted_id)
        demoted = view.line_for(demoted_id)
        sees_promotion = promoted is not None and not promoted.is_replica
        sees_demotion = demoted is not None and demoted.primary_id == promoted_id and not demoted.slots
        if not sees_promotion or not sees_demotion:
            return _missing_news(name, step)
    if not look.views[step.peer].in_sync:
        return f"{step.peer} is not in sync with {step.node}, its new primary"
    return None


def _missing_news(name: str, step: Failover) -> str:
    """Say what a node has yet to learn about a failover."""
    if name == step.node:
        return f"{name} does not yet know that {step.peer} has become its replica"
    if name == step.peer:
        return f"{name} has not yet become a replica of {step.node}"
    return f"{name} does not yet know that {step.node} took over from {step.peer}"


async def move_replicas(
    fleet: Asker,
    actor: Actor,
    boost: Boost,
    steps: Sequence[Replicate],
    views: Views,
    progress: OnProgress,
    *,
    skip_delay: bool = False,
) -> None:
    """Make nodes replicate other primaries. Each node is a replica in a live shard, or a drained primary.

    The steps run in their order, in batches (`plan/sync_order`). Until a replica has its new primary's data,
    it rejects reads and its elections are turned off. `skip_delay` shortens that time by turning off the
    primary's sync delay. Pass it only for a Ready cluster.

    Replica migration is turned off on the nodes that could change shards on their own. It stays off until the
    caller reverts these nodes.

    `progress` is called whenever more data has arrived. Raises NodeFailed if a node rejects the command or a
    sync makes no progress.
    """
    migrants = _possible_migrants(steps, views)
    # In each call of `borrow` below, True turns the named feature off.
    await boost.borrow(migrants, migration=True)
    moved: set[str] = set()
    for group in sync_batches(steps):
        primary = group[0].primary
        names = [step.node for step in group]
        moved.update(names)
        # If a drained primary still has replicas, they follow it to its new primary.
        ids = {views[name].id for name in names}
        followers = [name for name, view in views.items() if view.me.primary_id in ids and name not in moved]
        await boost.borrow([*names, *followers], elections=True, stale_reads=True)
        # Skip the sync delay only for a single new replica. Several replicas need it to share one snapshot.
        is_only_new_replica = len(names) + len(followers) == 1
        has_default_delay = views[primary].config.get(SYNC_DELAY) == DEFAULTS[SYNC_DELAY]
        if skip_delay and is_only_new_replica and has_default_delay:
            # Turn off migration too, only to keep the node's mark valid. A mark needs at least one setting
            # with its pinned value (`nodes/borrowed`), and the user may change the sync delay to hold syncs.
            await boost.borrow([primary], sync_delay=True, migration=True)
        await send_or_fail(actor, group, views)
        await asyncio.gather(*(_wait_for_sync(fleet, step, views[primary], progress) for step in group))
        await boost.revert_borrowed([*names, primary])
        # The revert has also turned migration back on for the moved replicas, so turn it off again.
        moved_migrants = [name for name in names if name in migrants]
        await boost.borrow(moved_migrants, migration=True)


def _possible_migrants(steps: Sequence[Replicate], views: Views) -> list[str]:
    """Return the replicas that might migrate on their own if `steps` leave a primary without replicas.

    The servers take a replica only from a shard that has several replicas (clusterHandleSlaveMigration).
    """
    moving = {step.node for step in steps}
    target_ids = {views[step.primary].id for step in steps}
    replicas_by_primary_id = group_pairs(
        (view.me.primary_id, name) for name, view in views.items() if view.me.is_replica
    )
    owners_with_replicas = [
        view for view in views.values() if view.me.slots and view.id in replicas_by_primary_id
    ]
    leaves_an_orphan = any(
        moving.issuperset(replicas_by_primary_id[view.id]) for view in owners_with_replicas
    )
    if not leaves_an_orphan:
        return []
    migrants = set(moving)
    for primary_id, names in replicas_by_primary_id.items():
        if len(names) > 1 or primary_id in target_ids:  # the shard has several replicas, or is getting more
            migrants.update(names)
    # Skip the nodes that deny CONFIG, because no setting can be borrowed there. Their `config` is empty.
    return [name for name, view in views.items() if view.config and name in migrants]


def needs_sync_first(goal: Goal) -> bool:
    """Whether a move cannot be checked yet, because one of its nodes is a replica that answers MASTERDOWN.

    If any slots need settling, that comes first, so the result is False.
    """
    views = goal.views
    moves = (step for stage in goal.stages for step in stage if isinstance(step, MoveSlots))
    is_blocked = any(rejects_reads(views[step.node]) or rejects_reads(views[step.peer]) for step in moves)
    return is_blocked and not needs_settling(views)


async def send_or_fail(
    actor: Actor,
    steps: Sequence[CommandStep],
    views: Views,
    seconds: float = _SEND_SECONDS,
    then: Sequence[Command] = (),
) -> None:
    """Send steps, retrying temporary rejections for `seconds`. Raises NodeFailed if any step fails.

    For `then`, see `Actor.send`.
    """
    pending = set(steps)

    async def send_pending() -> set[CommandStep]:
        """Send the steps that no node has accepted yet, and return those that were rejected."""
        nonlocal pending
        pending = await actor.send([step for step in steps if step in pending], views, then=then)
        return pending

    rejected = await poll_while(send_pending, seconds)
    problems = [actor.rejections[step] for step in rejected]
    problems += [actor.unreachable[step.node] for step in steps if step.node in actor.unreachable]
    if problems:
        raise NodeFailed(*problems)


async def _wait_for_sync(fleet: Asker, step: Replicate, primary: View, progress: OnProgress) -> None:
    """Wait until a replica has its new primary's data, for as long as the sync makes progress.

    Raises NodeFailed if the sync stalls, or if the replica does not follow the new primary. A failover or the
    servers' own replica migration can cause the latter.
    """
    # Allow for repl-diskless-sync-delay, the time that a primary waits for more replicas before a full sync.
    deadline = Deadline(_STALL_SECONDS + to_int(primary.config.get(SYNC_DELAY, "")), bounded=False)
    while True:
        reason, stage, counters = await _sync_state(fleet, step, primary)
        if reason is None:
            return
        if stage == "elsewhere":
            raise role_changed_error(step.node, f"a replica of {step.primary}")
        has_advanced = deadline.note_progress(*counters, key=stage)
        if has_advanced:
            progress()
        if deadline.expired:
            message = f"{step.node} cannot sync with {step.primary}: {reason}, and there has been no "
            message += f"progress for {duration(deadline.seconds)}."
            hint = f"run '{STATUS}' to look for the cause and fix it, then rerun the same command"
            raise NodeFailed.of("replica-out-of-sync", message, node=step.node, hint=hint)
        await asyncio.sleep(POLL_SECONDS)


async def wait_for_resync(
    fleet: Asker, replicas: Sequence[View], views: Views, report: Reporter, helper: Helper | None = None
) -> None:
    """Wait while restarted replicas sync from their unchanged primaries, which `views` show.

    Until its sync is done, a replica has keys that clients have since deleted. A look could wrongly conclude
    that the primary has lost these keys. If the primary changes or the sync stalls, the wait ends, so that
    the next look finds out why.

    A replica rejects reads during the wait, because it may have restarted empty or from an old file.
    """
    with_keys = [view for view in replicas if view.key_count and view.me.primary_id in views.name_by_id]
    if not with_keys:
        return
    is_syncing = {view.name: _sync_check(fleet, view.name, views.primary_of(view)) for view in with_keys}
    boost = Boost(fleet, is_syncing.keys(), helper)
    async with revert_on_failure(boost):
        with suppress(NodeFailed):
            syncing = [name for name in is_syncing if await is_syncing[name]()]
            await boost.borrow(syncing, stale_reads=True)  # turns stale reads off
            for name in syncing:
                report(Note(f"waiting until {name} is in sync"))
                await poll_while(is_syncing[name])
        with suppress(NodeFailed):  # if the revert fails, the caller's `up` finds the mark and reverts it
            # Allow reads again even if a replica has not synced, because the next look must read its keys.
            await boost.revert_borrowed(is_syncing.keys(), after_sync=False)
    boost.stop_idle_helper()


def _sync_check(fleet: Asker, replica: str, primary: View) -> Callable[[], Awaitable[bool]]:
    """Return a function that tells whether a replica is still syncing from `primary`, and making progress."""
    step = Replicate(node=replica, primary=primary.name)
    delay = min(to_int(primary.config.get(SYNC_DELAY, "5")), _STALL_SECONDS)
    deadline = Deadline(delay + _RECONNECT_SECONDS, bounded=False)

    async def is_syncing() -> bool:
        reason, stage, counters = await _sync_state(fleet, step, primary)
        deadline.note_progress(*counters, key=stage)
        primary_info_now = await read_replication(fleet, primary.name)
        same_history = primary_info_now.get("master_replid") == primary.info.get("master_replid")
        if stage == "elsewhere" or not same_history:
            return False
        return reason is not None and not deadline.expired

    return is_syncing


async def _sync_state(fleet: Asker, step: Replicate, primary: View) -> tuple[str | None, str, list[int]]:
    """Return why a sync is not done (None if it is), its stage, and the counters that show its progress.

    The stage "elsewhere" means that the replica follows another primary. A stage that cannot make progress
    has the counters [0], because `Deadline.note_progress` treats a call without counters as progress.
    """
    try:
        replication, persistence, nodes = await fleet.ask(
            step.node, ask.INFO_REPLICATION, ask.INFO_PERSISTENCE, ask.CLUSTER_NODES
        )
        [primary_persistence] = await fleet.ask(step.primary, ask.INFO_PERSISTENCE)
    except NodeFailed as failed:
        reason = failed.problems[0].message.removesuffix(".")
        return reason, "no answer", [0]
    fields = parse_fields(replication, persistence)
    for line in as_text(nodes).splitlines():
        if "myself" not in line:
            continue
        words = line.split(" ")  # ID, address, flags, the primary's ID, and more
        primary_id = words[3] if len(words) > 3 else None
        if primary_id != primary.id:
            return f"it does not follow {step.primary}", "elsewhere", [0]
    is_primary_confirmed = not isinstance(nodes, Rejected)  # an error reply has no line to check above
    if is_primary_confirmed and fields.get("master_link_status") == "up":
        return None, "done", []
    stage, counters = sync_progress(primary, parse_fields(primary_persistence), fields)
    return "the replication link is not up", stage, counters
