"""Polls the nodes, and waits for those that are not usable yet.

All polling goes through `look_at`, except while a cluster is forming (see `watch`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from math import inf
from typing import NamedTuple

from clusterboot.base.causes import Cause
from clusterboot.base.wording import duration, join_few
from clusterboot.core.keys.key_copies import with_copy_of, with_shard_keys
from clusterboot.core.nodes.tunnels import with_tunnel_advice
from clusterboot.core.nodes.views import View, Views, group_pairs
from clusterboot.core.nodes.waiting_replicas import with_dead_links_down
from clusterboot.core.observe.reachable import find_misdirected
from clusterboot.core.observe.silent_peers import disconnect_silent_peers
from clusterboot.core.observe.survey import SMALL_CLUSTER, survey
from clusterboot.core.safety import rescue
from clusterboot.errors import Lasting, NodeFailed, Problem
from clusterboot.events import Note, Reporter
from clusterboot.wire.ask import CLUSTER_NODES, FIRST_QUERIES, Asker, ask_all, now
from clusterboot.wire.replies import Rejected, permission_problem

# Max CLUSTER NODES replies in flight. This limits memory use: a reply of 1,000 lines is 110 kB.
MAX_FULL_REPLIES = 32
# Max nodes that one look queries at the same time.
_MAX_NODES_AT_ONCE = 512

# The progress text for each cause that a run waits out.
_WAIT_REASONS = {
    Cause.UNRESOLVED: "hostname does not resolve",
    Cause.NOT_LISTENING: "connection refused",
    Cause.TIMED_OUT: "no answer",
    Cause.NO_ROUTE: "unreachable",
    Cause.SILENT: "no answer",
    Cause.HUNG_UP: "connection closed",  # a proxy with no server behind it
    Cause.TOO_MANY_CLIENTS: "too many clients",
    Cause.BUSY: "running a script",
    Cause.LOADING: "loading data",
    Cause.CLUSTER_DOWN: "the cluster is down",
}
# Min seconds before a node is retried.
_MIN_RETRY_SECONDS = 0.25
# Max retries per second across all nodes.
_MAX_RETRIES_PER_SECOND = 100
# Min seconds between progress updates.
_PROGRESS_SECONDS = 1.0
# The fraction of the time limit that is reserved for the last look.
_LAST_LOOK_FRACTION = 0.2
# Max seconds that are reserved for the last look.
_MAX_LAST_LOOK_SECONDS = 5.0


class Look(NamedTuple):
    """One poll of all nodes: a view for each node that answered, and a problem for each that did not.

    `seconds` is how long each node took to send all its replies, including the time to connect.
    """

    views: Views
    away: Mapping[str, Problem]
    seconds: Mapping[str, float] = {}

    @property
    def all_views(self) -> Views:
        """The views. Raises NodeFailed, with a problem per node, if any node is away."""
        if self.away:
            raise NodeFailed(*self.away.values())
        return self.views


def end_of_waiting(wait: float, until: float) -> float:
    """Return when to stop waiting: after `wait` seconds, or sooner so that a look can finish by `until`."""
    start = now()
    reserved = min(_LAST_LOOK_FRACTION * (until - start), _MAX_LAST_LOOK_SECONDS)
    return min(start + wait, until - reserved)


async def look_at(
    fleet: Asker,
    names: Iterable[str],
    *,
    until: float | None = None,
    wait: float = 0.0,
    report: Reporter = lambda event: None,
    while_waiting: Callable[[Views], Awaitable[None]] | None = None,
) -> Look:
    """Poll all nodes concurrently. With `wait`, first wait up to that many seconds until all are usable.

    A node is `away` if it fails, is loading its data, or has not sent all replies by `until` (loop time).

    During the wait, only the nodes that are away are retried. Each is retried independently, so that a slow
    node does not delay the rest. The wait ends shortly before `until`. It ends immediately if a problem is
    not temporary, or if keys are being lost.

    `while_waiting` is a callback for work to do during the wait. It receives the views of the nodes that
    answer, and is called again whenever more nodes answer.
    """
    names = tuple(names)
    start = now()
    wait_end = end_of_waiting(wait, inf if until is None else until)
    away: dict[str, Problem] = {}
    while True:
        # After a wait, poll not only the nodes that have come back, but also those that answered before.
        # Their views may be minutes old.
        not_away = [name for name in names if name not in away]
        look = await _look_once(fleet, not_away, until)
        away |= look.away
        if not away or not _all_temporary(away):
            break
        if while_waiting:
            await while_waiting(look.views)
        if now() >= wait_end or _is_losing_keys(look.views):
            break
        away = await _wait_for_any(fleet, away, report, wait_end)
    away_names = (name for name in names if name in away)  # in the order of `names`
    away = {name: with_tunnel_advice(away[name], look.views) for name in away_names}
    if not wait:
        return look._replace(away=away)
    persistent = {name: problem for name, problem in away.items() if problem.cause not in Cause.MAY_CLEAR}
    temporary = {name: problem for name, problem in away.items() if problem.cause in Cause.MAY_CLEAR}
    if now() >= wait_end:
        waited = now() - start
        temporary = {name: _after_waiting(problem, waited) for name, problem in temporary.items()}
    return look._replace(away=persistent | temporary)  # the persistent problems come first


def _is_losing_keys(views: Views) -> bool:
    urgent = rescue.urgent_problems(views, ids={})  # the IDs of the nodes that are away are unknown here
    return any(problem.lasting is Lasting.RISKS_KEYS for problem in urgent)


def awaits_nodes(look: Look) -> bool:
    """Whether nodes are away, and `look_at` would keep waiting for them."""
    return bool(look.away) and _all_temporary(look.away) and not _is_losing_keys(look.views)


def _after_waiting(problem: Problem, seconds: float) -> Problem:
    return problem._replace(message=f"{problem.message.removesuffix('.')} (waited {duration(seconds)}).")


async def _wait_for_any(
    fleet: Asker, away: Mapping[str, Problem], report: Reporter, end: float
) -> dict[str, Problem]:
    """Wait until another node is usable, a node has a persistent problem, or `end` is reached.

    Returns the problems of the nodes that are still away.
    """
    still_away = dict(away)
    pause = max(_MIN_RETRY_SECONDS, len(still_away) / _MAX_RETRIES_PER_SECOND)

    async def retry_node(name: str) -> None:
        while True:
            await asyncio.sleep(pause)
            look = await look_at(fleet, [name])
            if not look.away:
                del still_away[name]
                return
            still_away.update(look.away)
            if not _all_temporary(look.away):
                raise NodeFailed(*look.away.values())  # this ends the task group below, and so the wait

    try:
        async with asyncio.timeout_at(end), asyncio.TaskGroup() as group:
            retries = [group.create_task(retry_node(name)) for name in away]
            while len(still_away) == len(away):  # until a retry takes its node out of `still_away`
                report(waiting_note(still_away))
                await asyncio.wait(retries, timeout=_PROGRESS_SECONDS)
            for task in retries:
                task.cancel()
    except* (NodeFailed, TimeoutError):
        pass  # `still_away` already has each node's latest problem
    return still_away


def _all_temporary(away: Mapping[str, Problem]) -> bool:
    return all(problem.cause in Cause.MAY_CLEAR for problem in away.values())


def waiting_note(away: Mapping[str, Problem]) -> Note:
    """Return the progress note, such as "waiting for a and b: connection refused; c: loading data"."""
    by_reason = group_pairs((_WAIT_REASONS[problem.cause], name) for name, problem in away.items())
    groups = (f"{join_few(names)}: {reason}" for reason, names in by_reason.items())
    return Note("waiting for " + "; ".join(groups))


async def _look_once(fleet: Asker, names: Iterable[str], until: float | None) -> Look:
    """Survey each node once, then add to the views the results of any follow-up queries."""
    node_gate = asyncio.Semaphore(_MAX_NODES_AT_ONCE)
    full_gate = asyncio.Semaphore(MAX_FULL_REPLIES)
    start = now()
    seconds: dict[str, float] = {}

    async def fetch_view(name: str) -> View:
        try:
            async with asyncio.timeout_at(until), node_gate:
                surveyed = await survey(fleet, name, full_gate)
            seconds[name] = now() - start
            return surveyed
        except TimeoutError as timed_out:
            raise NodeFailed(fleet.timeout_problem(name, now() - start)) from timed_out
        except NodeFailed as error:
            if error.problems[0].cause is not Cause.NO_PERMISSION:
                raise
            # Report every permission that a look needs, not just the first missing one.
            replies = await fleet.ask(name, *FIRST_QUERIES, CLUSTER_NODES)
            denied = [reply for reply in replies if isinstance(reply, Rejected) and reply.denied]
            problem = permission_problem(name, denied) if denied else error.problems[0]
            raise NodeFailed(problem) from error

    look = await look_with(names, fetch_view)
    views = await _with_default_users(fleet, look.views, until)
    silent = [name for name, problem in look.away.items() if problem.cause is Cause.SILENT]
    if silent and len(views) <= SMALL_CLUSTER:
        end = inf if until is None else until
        views = await disconnect_silent_peers(fleet, views, len(silent), until=end)
    views = await find_misdirected(fleet, views, until)
    views = with_dead_links_down(views)
    if any(view.key_count for view in views.values()):
        views = await with_shard_keys(fleet, views)
        views = await with_copy_of(fleet, views)
    return look._replace(views=views, seconds=seconds)


async def _with_default_users(fleet: Asker, views: Views, until: float | None) -> Views:
    """Return the views with `requirepass` corrected to show whether the default user needs a password.

    ACL SETUSER may have changed the default user, and `requirepass` does not reflect that. The ACLs are read
    only if some node has a password (requirepass or masterauth) and some node has no masterauth.
    """
    # A view has "set" in place of a password, and "" if there is none.
    masterauth = {view.config.get("masterauth") for view in views.values()}
    requirepass = {view.config.get("requirepass") for view in views.values()}
    uses_passwords = "set" in masterauth or "set" in requirepass
    lacks_masterauth = "" in masterauth
    if not (uses_passwords and lacks_masterauth):
        return views
    corrected = dict(views)

    async def correct_requirepass(name: str, view: View) -> None:
        with suppress(NodeFailed):
            (user,) = await fleet.ask(name, ("ACL", "GETUSER", "default"))
            match user:
                case ["flags", list(flags), *_]:
                    is_open = "on" in flags and "nopass" in flags
                    password = "" if is_open else "set"
                    corrected[name] = replace(view, config={**view.config, "requirepass": password})

    with suppress(TimeoutError):
        async with asyncio.timeout_at(until):
            corrections = (correct_requirepass(name, view) for name, view in views.items() if view.config)
            await asyncio.gather(*corrections)
    return Views(corrected)


async def look_with(names: Iterable[str], ask: Callable[[str], Awaitable[View]]) -> Look:
    """Call `ask` for all nodes concurrently; return the views, and the problems of the nodes that failed."""
    views, away = await ask_all(names, ask)
    return Look(Views(views), away)


def restarted_since(before: Views, after: Views) -> Views:
    """Return the views in `after` of the nodes that have restarted since `before`."""
    in_both = (name for name in before if name in after)
    restarted = {name for name in in_both if after[name].run_id != before[name].run_id}
    return after.only(restarted)
