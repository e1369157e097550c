"""An overview of `migrate`.

    check    that the source can be followed and fenced, and everything that `restore` checks
    attach   to each source primary's replication stream, which names every key that changes from then on
    copy     all keys, as `restore` does. If changed keys pile up, the copy waits while they are applied
    follow   the changes, until one round of copying fits in the pause
    compare  all keys by value, while following
    save     the target's primaries, so that clients do not switch to nodes with nothing on disk
    cutover  pause writes, fence the source, copy the last changes, and check both sides. If something
             prevents that before the fence, keep following, and try again
    switch   the clients with the user's command
    save     all nodes of the target, because users delete the source afterward. Clients can write to the
             target during this save

Until the pause, and again during the last save, a primary that is silent, busy or disconnected only delays
the run (see `wire/outages` and `data/lasting_connection`).

A run stores no state. Until the fence, the source is only read. After the cutover, only `undo` lifts the
fence.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, suppress
from math import inf
from typing import NamedTuple

from clusterboot.base.causes import Cause
from clusterboot.base.wording import count_of, quoted_key
from clusterboot.core.control.dump_checks import checking_dumps
from clusterboot.core.control.grace import on_early_exit
from clusterboot.core.goal.standalone import command_calls
from clusterboot.core.nodes.memory import free_memory
from clusterboot.core.nodes.views import Views
from clusterboot.core.permissions import permission_filter
from clusterboot.core.plan.keepers import serving_nodes
from clusterboot.core.safety.fence import is_fenced
from clusterboot.data.backup.snapshot import check_backlog
from clusterboot.data.compare.comparison import Comparison
from clusterboot.data.compare.sides import Side, look_at_side
from clusterboot.data.migrate import members, refusals, workload
from clusterboot.data.migrate.backlog import Backlog
from clusterboot.data.migrate.cutover import Cutover
from clusterboot.data.migrate.cutover_timing import distance_refusal, distance_warnings
from clusterboot.data.migrate.discard import Discard
from clusterboot.data.migrate.feed import open_feed
from clusterboot.data.migrate.fence import Fence
from clusterboot.data.migrate.follower import Follower
from clusterboot.data.migrate.following import Following
from clusterboot.data.migrate.postponing import Patience
from clusterboot.data.migrate.replay_budget import keys_per_shard
from clusterboot.data.migrate.writes import CommandTable
from clusterboot.data.restore.key_writer import KeyWriter
from clusterboot.data.restore.restore import Checked, Restore, RestoreRequest, save_target
from clusterboot.data.restore.target import look_at_target
from clusterboot.data.restore.target_checks import same_server_refusal
from clusterboot.data.results import Discarded, MigrateResult, OnExisting, RestoreResult
from clusterboot.data.session import Session, run_all, running_alongside
from clusterboot.data.shards import refuse_moving_slots
from clusterboot.data.sources.batches import Origin
from clusterboot.data.sources.live_session import LiveSession
from clusterboot.data.sources.live_source import live_source
from clusterboot.errors import ClusterbootError, NodeFailed, Problem, error_from, raise_problems
from clusterboot.events import FollowProgress
from clusterboot.wire.ask import COMMAND_STATS, as_text, ask_each, now
from clusterboot.wire.outages import NO_TROUBLE, STALLS_AND_RESETS

# The commands that write and delete keys on the target, and that give replayed keys their TTLs.
_KEY_WRITES = ("RESTORE", "UNLINK", "PEXPIRE", "PEXPIREAT")
# The permission check tests only these replayed commands. Each stands for the other commands of its type.
_REPLAYED_WRITES = ("LSET", "SPOP", "HINCRBY", "ZADD", "XADD", "SETBIT", "SETRANGE")
_SECONDS_BETWEEN_ATTEMPTS = 2.0


class MigrateRequest(NamedTuple):
    """What to migrate. With `discard`, the target may have keys. `max_pause` is in seconds.

    `before_write` is called before the first write. `confirm` returns once the cutover may begin. It is
    passed a function that returns the current lag, the problems that have prevented the last attempt, and
    `MigrateResult.no_way_back`. `switch` points the clients at the target.

    In an `attended` run, `confirm_discard` returns once the target's keys may be deleted, and the user
    decides when to give up.
    """

    source: LiveSession
    target: LiveSession
    discard: bool
    max_pause: float
    dry_run: bool
    before_write: Callable[[], None]
    attended: bool
    confirm_discard: Callable[[Discarded], Awaitable[None]]
    confirm: Callable[[Callable[[], FollowProgress], Sequence[Problem], str], Awaitable[None]]
    switch: Callable[[], Awaitable[None]]


async def migrate(session: Session, request: MigrateRequest) -> MigrateResult:
    """Migrate a source to the session's target. If this raises, the error has a `partial_result`."""
    migration = _Migration(session, request)

    def add_outcome(error: ClusterbootError) -> None:
        error.partial_result = migration.result

    with on_early_exit(add_outcome):
        await migration.run()
    return migration.result


class _Migration:
    def __init__(self, session: Session, request: MigrateRequest) -> None:
        self._session = session
        self._request = request
        existing: OnExisting | None = "replace" if request.discard else None
        restore_request = RestoreRequest(
            live_sources=[request.source], existing=existing, dry_run=request.dry_run
        )
        self._restore = Restore(session, restore_request)
        self._only_blocking = permission_filter(session.warnings, dry_run=request.dry_run)
        self._fence = Fence(request.source.fleet)
        self._following: Following | None = None
        self._discard: Discard | None = None
        self._patience: Patience | None = None
        self._big_keys: dict[bytes, int] = {}
        self._result = MigrateResult()

    @property
    def result(self) -> MigrateResult:
        copy = self._restore.result
        has_begun = self._restore.writer is not None
        if not has_begun and not copy.dry_run:  # so far, the counts are only a plan
            copy = copy._replace(keys=0, replaced=0, libraries=0)
        discarded = Discarded()
        if self._discard:
            discarded = self._discard.planned if copy.dry_run else self._discard.done
        if has_begun:
            # The copy also finds the keys that a follower has written first. They were not there before.
            replaced = min(copy.replaced, discarded.overwritten)
            copy = copy._replace(keys=copy.keys + copy.kept, kept=0, replaced=replaced)
        followed = self._following.writes if self._following else 0
        return self._result._replace(
            copy=copy, discarded=discarded, followed=followed, fenced=bool(self._fence.nodes)
        )

    async def run(self) -> None:
        session = self._session
        request = self._request
        async with (
            session.running(request.source),
            session.waiting_out(STALLS_AND_RESETS),
            AsyncExitStack() as stack,
        ):
            source, target = await self._look()
            # Read these before the probes below add to them.
            statistics = await members.read_statistics(request.source, source.owners)
            await members.refuse_missing_commands(
                request.source, source.views, self._only_blocking, try_psync=request.dry_run
            )
            commands = await members.read_command_table(request.source, source.views)
            cutover = Cutover(session, source, target, commands, self._fence)
            await self._check(source, target, cutover)
            if request.discard:
                self._discard = Discard(session, source, target, commands)
            checked = await self._check_copy(target, stack)
            if target.is_cluster and not source.is_cluster:
                node = source.owners[0].name
                calls = statistics[0].calls
                session.warn(workload.multi_key_warnings(node, calls, commands, has_feed=not request.dry_run))
            self._result = self._result._replace(
                no_way_back=refusals.no_way_back(source.views, target.owners)
            )
            if request.dry_run:
                await self._preview(source, commands)
                return
            if self._discard and request.attended:
                await self._discard.ask(request.confirm_discard)
            following = await self._attach(source, target, commands, checked, cutover.feed_name, stack)
            self._following = following
            await cutover.check_source_primaries()  # another run may have attached at the same time
            if self._discard:
                await self._discard.refuse_used_target()
            await cutover.begin()
            request.before_write()
            await stack.enter_async_context(checking_dumps(session.fleet, checked.at_risk))
            try:
                async with running_alongside(following.report_progress()):
                    async with running_alongside(cutover.watch()):
                        await self._copy_and_compare(source, target, checked, following)
                    await self._cut_over(cutover, following)
            except NodeFailed as failed:
                # If a primary has changed, report that instead. A lost connection or a redirection is often
                # only the symptom of a failover.
                async with session.waiting_out(NO_TROUBLE):
                    changes = await cutover.primary_changes()
                raise error_from(changes or failed.problems) from None
        # The feeds are closed by now, so nothing can overwrite what the clients write to the target.
        try:
            await request.switch()
        finally:
            await cutover.resume_writes()  # this ends only the pause: the fence keeps rejecting writes
        await self._save_last_writes(cutover.target_views)
        with suppress(NodeFailed):  # the user's switch command may have stopped the source
            nodes = await members.read_source_nodes(request.source, source.views, commands)
            addresses = tuple(client.get("addr", "") for client in refusals.application_clients(nodes))
            self._result = self._result._replace(clients=addresses)

    async def _save_last_writes(self, views: Views) -> None:
        session = self._session
        self._result = self._result._replace(saving=True)
        # Restart the deadline, because the user's switch command had no time limit.
        session.deadline.note_progress()
        shards = views.only(serving_nodes(views))
        session.fleet.outages.depend_on(shards)  # now the replicas too
        async with session.running(self._request.source), session.waiting_out(STALLS_AND_RESETS):
            await save_target(session, shards, news="the cutover is done, so clients can use the target now")
        self._result = self._result._replace(saving=False)

    async def _look(self) -> tuple[Side, Side]:
        """Return both sides, with the views of all their members."""
        request = self._request
        names = f"{request.source.name} and {request.target.name}"
        self._session.begin_phase("look", names, "checking the nodes")
        source = await _look_at_members(request.source, is_source=True)
        if len(self._session.topology.nodes) == 1:
            # Refuse a standalone server first, unless the user has asked for one.
            await look_at_target(self._session)
        target = await _look_at_members(request.target, is_source=False)
        origins = await source.keys.origins()
        for origin in origins:
            raise_problems([same_server_refusal(origin, {"the target": target.views.values()})])
        return source, target

    async def _check(self, source: Side, target: Side, cutover: Cutover) -> None:
        """Run the checks that a migration needs beyond those of a restore.

        Also warn about the differences that clients will notice.
        """
        session = self._session
        request = self._request
        nodes = await cutover.check_source()
        if not target.is_cluster:
            raise_problems(map(refusals.shared_target_refusal, target.owners))
        raise_problems([refusals.target_keys_refusal(source.owners, target.owners, discard=request.discard)])
        raise_problems(map(refusals.waiting_workers_refusal, target.owners))
        if source.is_cluster:
            with request.source.rewording_errors():
                await refuse_moving_slots(request.source.fleet, source.views)
        await source.refuse_unreadable()
        write_commands = [(name,) for name in _KEY_WRITES + _REPLAYED_WRITES]
        await target.refuse_unreadable(*write_commands, only_blocking=self._only_blocking)
        await self._check_distance(source, target)
        for view in source.owners:
            # This is about the server's own replication backlog, which PSYNC creates, not about `Backlog`.
            check_backlog(session, view, "a migration")
        session.warn(refusals.quorum_warnings(node.view for node in nodes))
        users = {client.get("user", "") for client in refusals.application_clients(nodes)}
        warnings = await members.successor_warnings(
            source_fleet=request.source.fleet,
            source=source.owners[0],
            fleet=session.fleet,
            targets=target.owners,
            used=users,
        )
        session.warn(warnings)

    async def _check_distance(self, source: Side, target: Side) -> None:
        max_pause = self._request.max_pause
        source_seconds = await members.round_trips(source.session, source.owners)
        target_seconds = await members.round_trips(target.session, target.owners)
        # A round that changes no key on the farthest primary does not wait for it, so that is only a warning.
        raise_problems([distance_refusal(min(source_seconds), min(target_seconds), max_pause)])
        self._session.warn(distance_warnings(max(source_seconds), max(target_seconds), max_pause))

    async def _check_copy(self, target: Side, stack: AsyncExitStack) -> Checked:
        """Run the checks of a restore, which count the memory of discarded keys as free."""
        discard = self._discard
        if discard is None:
            return await self._restore.check(stack)
        has_maxmemory = any(free_memory(view) < inf for view in target.owners)
        needs_plan = self._request.dry_run or self._request.attended or has_maxmemory  # it takes a scan
        freed_bytes = await discard.plan() if needs_plan else {}
        checked = await self._restore.check(stack, freed_bytes)
        await discard.refuse_used_target()
        return checked

    async def _preview(self, source: Side, commands: CommandTable) -> None:
        """Find out what a dry run reports beyond its checks."""
        self._session.begin_phase("check", "the source's write rate", "measuring the source's writes")
        rate, backlog = await members.measure_writes(source.session, source.owners, commands)
        self._session.warn(workload.rate_warnings(rate))
        self._result = self._result._replace(write_rate=rate, backlog=backlog)
        if self._discard:
            await self._discard.refuse_used_target()

    async def _attach(
        self,
        source: Side,
        target: Side,
        commands: CommandTable,
        checked: Checked,
        feed_name: str,
        stack: AsyncExitStack,
    ) -> Following:
        session = self._session
        source_session = self._request.source
        primaries = count_of(len(source.owners), "primary", "primaries")
        detail = f"waiting for {primaries} to send writes"
        session.begin_phase("attach", detail, activity="waiting for the source to fork")
        # Followers overwrite the earlier copies of changed keys, so they replace even without `discard`.
        writer = KeyWriter(
            session, checked.views, policy="replace", inventory=checked.inventory, big_keys=self._big_keys
        )
        followers = []
        max_replayed = keys_per_shard(self._request.max_pause, shards=len(source.owners))

        async def attach(origin: Origin) -> None:
            try:
                feed = await stack.enter_async_context(
                    open_feed(source_session.fleet, origin.view, feed_name)
                )
            except NodeFailed as failed:
                if failed.problems[0].cause in Cause.FORBIDDEN:
                    raise error_from(members.as_refusals("cannot-follow", failed.problems)) from None
                raise NodeFailed(*map(source_session.reword, failed.problems)) from failed
            backlog = Backlog(commands, self._big_keys, max_replayed, target_has_slots=target.is_cluster)
            followers.append(Follower(origin, feed, backlog, session, writer, stack))

        origins = []
        for view in source.owners:
            with source_session.rewording_errors():
                latest = await source_session.with_info(view)  # an origin needs the server's current time
            origins.append(source_session.origin(latest, view.me.slots))
        await run_all(attach(origin) for origin in origins)
        return Following(session, source, target, followers, checked.inventory.libraries)

    async def _copy_and_compare(
        self, source: Side, target: Side, checked: Checked, following: Following
    ) -> None:
        """Make the target ready for the cutover."""
        session = self._session
        request = self._request
        async with following.during_copy():
            if self._discard:
                await self._discard.delete_extra_keys()
            await self._restore.copy(checked, self._big_keys)
            if self._discard:
                await self._discard.warn_of_leftovers(len(checked.inventory.libraries))
        session.begin_phase("follow", "catching up", "catching up with the source")
        await following.catch_up(request.max_pause)  # if that fails, only the cutover has to wait
        session.begin_phase("compare", "all keys, by value", "comparing the keys")
        comparison = Comparison(source, target, following.only_stable)
        async with following.during_comparison():
            await comparison.run()
        self._result = self._result._replace(
            compared=comparison.compared - following.uncomparable,
            changing=comparison.skipped,
            uncomparable=following.uncomparable,
        )
        session.warn(refusals.uncompared_warnings(following.uncomparable))
        differences = comparison.named
        if differences:
            first = differences[0]
            how_many_differ = count_of(comparison.counts.total(), "key differs", "keys differ")
            message = f"{how_many_differ} after the copy, such as {quoted_key(first.key)}: {first.kind}."
            raise NodeFailed(refusals.differing_problem(message))
        async with following.in_background():
            await save_target(session, _owner_views(target))

    async def _cut_over(self, cutover: Cutover, following: Following) -> None:
        """Try to cut over until it succeeds, or until the user or an unattended run gives up."""
        session = self._session
        request = self._request
        session.begin_phase("follow", "catching up", "catching up with the source")
        behind = await following.catch_up(request.max_pause)
        obstacles = [behind] if behind else []
        if not obstacles:
            session.begin_phase("follow", "ready to cut over", "following the source")
        while cutover.pause_seconds is None:
            async with running_alongside(cutover.watch()):
                if obstacles and not request.attended:
                    await self._wait_for_next_attempt(following, obstacles)
                await self._confirm(following, obstacles)
            session.begin_phase("cutover", detail="", activity="cutting over")
            problems = await cutover.attempt(following, request.max_pause)
            obstacles = [session.adapted(problem) for problem in problems]
        self._result = self._result._replace(
            pause_seconds=cutover.pause_seconds,
            keys=cutover.target_keys,
            replayed=following.replayed_count,
            changing=max(0, self._result.changing - following.skipped_replayed_count),
        )

    async def _wait_for_next_attempt(self, following: Following, obstacles: Sequence[Problem]) -> None:
        """Report the obstacles, and keep following for a moment. Raises them once the time is up."""
        if self._patience is None:
            self._patience = Patience(self._session.deadline.elapsed, now())
        if now() >= self._patience.ends_at:
            raise error_from(obstacles)
        self._session.warn(self._patience.new_warnings(obstacles, now()))
        async with following.in_background():
            await asyncio.sleep(_SECONDS_BETWEEN_ATTEMPTS)

    async def _confirm(self, following: Following, obstacles: Sequence[Problem]) -> None:
        following.warn_of_cross_slot_commands()  # the result is ignored, because the user is asked anyway
        while True:  # if a new warning appears after the user has answered, ask again
            async with following.in_background():
                await self._request.confirm(following.progress, obstacles, self._result.no_way_back)
            await following.collect()
            has_new_warning = following.warn_of_cross_slot_commands()
            if not has_new_warning:
                return


async def _look_at_members(session: LiveSession, *, is_source: bool) -> Side:
    """Return one side, with the views of all its members. Raises unless they all answer."""
    side = await look_at_side(session)
    raise_problems(refusals.replica_refusal(view) for view in side.owners)
    views, unreached = await side.keys.members()
    raise_problems(refusals.unreached_problem(problem, is_source=is_source) for problem in unreached)
    return side._replace(views=views)


def _owner_views(side: Side) -> Views:
    return Views({view.name: view for view in side.owners})


async def undo(session: Session, source: LiveSession) -> MigrateResult:
    """Lift the fence on each source node that answers. If this raises, the error has a `partial_result`."""
    async with session.running(source, has_own_nodes=False):
        deployment = await live_source(source)
        views, unreached = await deployment.members()
        if views:
            # Only the first member needs this check. In a standalone source, the others are its replicas.
            first_member = next(iter(views.values()))
            raise_problems([refusals.replica_refusal(first_member)])
        views = await members.with_fence_settings(source, views)
        fenced_before = [name for name, view in views.items() if is_fenced(view)]
        fence = Fence(source.fleet, fenced_before)
        problems = await fence.lift()
        with suppress(NodeFailed):
            stats = await ask_each(source.fleet, fenced_before, COMMAND_STATS)
            calls = {name: command_calls(as_text(reply)) for name, reply in stats.items()}
            session.warn(refusals.saved_fence_warnings(calls))
    source.warn(refusals.still_fenced_warning(problem) for problem in unreached)
    # Nothing was copied, but a result keeps the run's duration and warnings in `copy`.
    copy = RestoreResult(seconds=session.deadline.elapsed, warnings=tuple(session.warnings))
    still_fenced = fence.nodes
    unfenced = tuple(name for name in fenced_before if name not in still_fenced)
    result = MigrateResult(copy=copy, fenced=bool(still_fenced), unfenced=unfenced)
    if problems:
        error = NodeFailed(*map(source.reword, problems))
        error.partial_result = result
        raise error
    return result
