"""Replicas that take over, and replicas that go to another shard, on a cluster that serves.

Both wait for data. A replica that is in sync takes over within milliseconds and without losing a write. One
that has changed shards has the data of the old shard until its sync is done: until then its elections are
held up (`Boost.hold`). An OK proves nothing: each step ends when all nodes agree.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable, Sequence

from clusterboot.command_lines import STATUS
from clusterboot.deadline import Deadline
from clusterboot.errors import NodeFailed, Problem, not_ready
from clusterboot.loop.act import Actor
from clusterboot.loop.look import look_at
from clusterboot.nodes.borrowed import DELAY
from clusterboot.nodes.parsing import parse_fields
from clusterboot.nodes.views import View, Views, grouped, number
from clusterboot.plan.steps import Failover, OneCommand, Replicate
from clusterboot.rebalance.slot_owners import replication
from clusterboot.settings.boost import Boost
from clusterboot.wire.ask import (
    CLUSTER_INFO,
    CLUSTER_NODES,
    PAUSE,
    PERSISTENCE,
    REPLICATION,
    Asker,
    now,
    text,
    until,
)
from clusterboot.wording import duration

# Max seconds without progress of a sync; a loaded primary takes long for its snapshot.
_SYNC_SECONDS = 60.0
# The fields of INFO, of the replica and of its primary, that grow during a sync.
_GROWS = (
    "master_sync_in_progress",
    "master_sync_read_bytes",
    "loading_loaded_bytes",
    "rdb_current_bgsave_time_sec",
)
# Max bytes that a replica may be behind when it is asked to take over: clients are paused until it has them.
_MAX_LAG = 1_000_000
_LAG_SECONDS = 10.0
# Max seconds in which a node learns of its new primary.
_SEND_SECONDS = 10.0
_FAILOVERS = 2


def not_rebalanced(steps: str) -> Problem:
    """Return that a run ended before it took these steps."""
    return not_ready("not-rebalanced", f"not everything is done yet that was planned: {steps}.")


async def fail_over(
    fleet: Asker, actor: Actor, step: Failover, views: Views, waiting: Callable[[str], None]
) -> None:
    """Let a replica take the place of its primary; returns when all nodes of `views` agree.

    Only a replica in sync is asked, and never with FORCE or TAKEOVER. While it cannot be elected yet,
    `waiting` is called every second with the reason. Raises NodeFailed when the replica is not in sync,
    refuses, or does not take over in two tries.
    """
    if seconds := await _until_electable(fleet, views[step.node]):
        why = f"waiting {duration(seconds)}: the servers need this time between two elections of {step.node}"
        electable = now() + seconds
        while now() < electable:
            waiting(why)
            await asyncio.sleep(1.0)
    for _ in range(_FAILOVERS):
        await _must_end(lambda: _why_behind(fleet, step), step, _LAG_SECONDS)
        if await actor.send([step], views):
            raise NodeFailed(actor.refusals[step])
        if step.node in actor.failures:
            raise NodeFailed(actor.failures[step.node])
        if not await until(lambda: _is_replica(fleet, step.node), _dropped_after(views[step.node])):
            timeout = max(view.node_timeout for view in views.values())
            # Roles travel in pings, and a node pings each other one within half the timeout.
            seconds = 2 * timeout + _SYNC_SECONDS
            return await _must_end(lambda: _why_not_agreed(fleet, views, step), step, seconds)
    tries = f"{_FAILOVERS} tries of {duration(_dropped_after(views[step.node]))}"
    message = f"{step.node} did not take over from {step.peer} in {tries}: the servers dropped the failover."
    hint = f"{_later(views[step.node], 'shard')}; if it is dropped again, look at the log of both nodes: the "
    hint += "replica lags behind, or more than half of the primaries do not answer"
    raise NodeFailed.of("failover-dropped", message, node=step.node, hint=hint)


def _later(replica: View, elected: str) -> str:
    again = f"run the same command again in {duration(_between_elections(replica))}"
    return f"{again}: the servers need this time between two elections of one {elected}"


def _between_elections(view: View) -> float:
    """Return the seconds in which a replica is elected once at most (clusterHandleSlaveFailover)."""
    return max(4 * view.node_timeout, 4.0)


async def _until_electable(fleet: Asker, view: View) -> float:
    """Return the seconds until a replica can be elected again, or 0.

    Until then Redis does not begin another election: it drops a failover, while clients cannot write, or wins
    with the old votes, which the other nodes do not accept. It does not tell when its last election was. But
    a node that has won one was a primary then, so its link to its present primary is younger. Valkey 8.1
    needs no time, but the primaries of 8.0 do not vote again so soon (clusterSendFailoverAuthIfNeeded).
    """
    if view.kind == "valkey" and view.version >= (8, 1):
        return 0.0
    state, link = await fleet.ask(view.name, CLUSTER_INFO, ("CLIENT", "LIST", "TYPE", "master"))
    age = re.search(r" age=(\d+) ", text(link))
    if age is None or "cluster_stats_messages_auth-req_sent" not in parse_fields(text(state)):
        return 0.0
    return max(0.0, _between_elections(view) + 1 - int(age[1]))


async def _must_end(why: Callable[[], Awaitable[str | None]], step: Failover, seconds: float) -> None:
    """Call `why` until it returns None; NodeFailed with the last reason after `seconds`."""
    if reason := await until(why, seconds):
        message = f"{reason}, {duration(seconds)} after it was waited for."
        hint = f"look at the log of {step.node} and of {step.peer}, then run the same command again"
        raise NodeFailed.of("failover-incomplete", message, node=step.node, hint=hint)


async def _why_behind(fleet: Asker, step: Failover) -> str | None:
    """Return why a replica may not take over now, or None."""
    replica, primary = await asyncio.gather(*(replication(fleet, name) for name in (step.node, step.peer)))
    if replica.get("master_link_status", "down") != "up":
        return f"{step.node} is not in sync with {step.peer}"
    lag = number(primary.get("master_repl_offset", "")) - number(replica.get("slave_repl_offset", ""))
    return f"{step.node} is {lag} bytes behind {step.peer}" if lag > _MAX_LAG else None


def _dropped_after(view: View) -> float:
    """Return the seconds after which a replica has dropped a manual failover, without telling anyone.

    That is 5 s (CLUSTER_MF_TIMEOUT), which can be set since Valkey 8.1, and one for the server to notice.
    """
    return (number(view.config.get("cluster-manual-failover-timeout", "")) or 5000) / 1000 + 1


async def _is_replica(fleet: Asker, name: str) -> bool:
    return (await replication(fleet, name)).get("role") != "master"


async def _why_not_agreed(fleet: Asker, views: Views, step: Failover) -> str | None:
    """Return why not all nodes see a failover, or why the old primary is not a replica in sync; or None."""
    new_id, old_id = views[step.node].id, views[step.peer].id
    look = await look_at(fleet, views)
    if look.away:
        return next(iter(look.away.values())).message.removesuffix(".")
    if look.views[step.node].me.replica:
        # It was won with the votes of an old election, which `_until_electable` could not see.
        message = f"{step.node} took over from {step.peer}, but not by a new vote, and the other nodes gave "
        message += "the slots back."
        hint = _later(views[step.node], "replica")
        raise NodeFailed.of("failover-undone", message, node=step.node, hint=hint)
    for name, view in look.views.items():
        new, old = view.knows(new_id), view.knows(old_id)
        if new is None or old is None or new.replica or old.primary != new_id or old.slots:
            return f"{name} does not see yet that {step.node} took over from {step.peer}"
    if not look.views[step.peer].in_sync:
        return f"{step.peer} is not in sync with {step.node}, its new primary"
    return None


async def attach(
    fleet: Asker,
    actor: Actor,
    boost: Boost,
    steps: Sequence[Replicate],
    views: Views,
    progress: Callable[[], object],
) -> None:
    """Send replicas of serving shards to other primaries, one primary after the other.

    The next primary follows once all new replicas of the last one have its data. Until then their elections
    are held up. `progress` is called when some data has arrived. Raises NodeFailed when a node refuses, or
    when a sync makes no progress.
    """
    for primary, group in grouped((step.primary, step) for step in steps).items():
        names = [step.node for step in group]
        await boost.hold(names, elections=True)
        await send_or_fail(actor, group, views)
        await asyncio.gather(*(_synced(fleet, step, views[primary], progress) for step in group))
        await boost.release(names)


async def send_or_fail(
    actor: Actor, steps: Sequence[OneCommand], views: Views, seconds: float = _SEND_SECONDS
) -> None:
    """Send steps, and repeat for `seconds` those that are refused for now; NodeFailed if one is not taken."""
    refused: set[OneCommand] = {*steps}

    async def send() -> set[OneCommand]:
        nonlocal refused
        refused = await actor.send([step for step in steps if step in refused], views)
        return refused

    await until(send, seconds)
    problems = [actor.refusals[step] for step in refused]
    problems += [actor.failures[step.node] for step in steps if step.node in actor.failures]
    if problems:
        raise NodeFailed(*problems)


async def _synced(fleet: Asker, step: Replicate, primary: View, progress: Callable[[], object]) -> None:
    """Wait until a replica has the data of its new primary, as long as the sync makes progress."""
    # With this delay a primary waits for more replicas before it begins.
    deadline = Deadline(_SYNC_SECONDS + number(primary.config.get(DELAY, "")), bounded=False)
    while True:
        why, numbers = await _sync(fleet, step, primary.id)
        if why is None:
            return
        if deadline.progress(*numbers):
            progress()
        if deadline.over:
            message = f"{step.node} does not get the data of {step.primary}: {why}, and nothing has moved "
            message += f"for {duration(deadline.seconds)}."
            hint = f"'{STATUS}' looks for the cause; correct it, then run the same command again"
            raise NodeFailed.of("replica-out-of-sync", message, node=step.node, hint=hint)
        await asyncio.sleep(PAUSE)


async def _sync(fleet: Asker, step: Replicate, primary_id: str) -> tuple[str | None, list[int]]:
    """Return why a sync is not done, or None; and the numbers that grow while it continues."""
    try:
        (replica, loading, nodes), (saving,) = await asyncio.gather(
            fleet.ask(step.node, REPLICATION, PERSISTENCE, CLUSTER_NODES),
            fleet.ask(step.primary, PERSISTENCE),
        )
    except NodeFailed as failed:
        return failed.problems[0].message.removesuffix("."), [0] * len(_GROWS)
    fields = parse_fields(text(replica))
    own_lines = (line.split(" ") for line in text(nodes).splitlines() if "myself" in line)
    if fields.get("master_link_status") == "up" and any(line[3:4] == [primary_id] for line in own_lines):
        return None, []
    # While its primary takes a snapshot, a replica gets no data.
    progress = {**fields, **parse_fields(text(loading)), **parse_fields(text(saving))}
    return "its link to it is not up", [number(progress.get(key, "")) for key in _GROWS]
