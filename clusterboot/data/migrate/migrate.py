"""An overview of `migrate`.

    check    that the source can be followed and fenced, and everything that `restore` checks
    attach   to each source primary's replication stream, which names every key that changes from then on
    copy     all keys, as `restore` does. Changes are applied only afterward, so that no old value
             overwrites a newer one
    follow   the changes, until one round of copying fits in the pause
    compare  all keys by value, while following
    save     the target's primaries, so that clients do not switch to nodes with nothing on disk
    cutover  pause writes, fence the source, copy the last changes, and check both sides
    switch   the clients with the user's command
    save     all nodes of the target, because users delete the source afterward. Clients can write to the
             target during this save

A run stores no state. Until the fence, the source is only read. After the cutover, only `undo` lifts the
fence.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from typing import NamedTuple

from clusterboot.base.causes import Cause
from clusterboot.base.wording import count_of, quoted_key
from clusterboot.core.control.grace import on_early_exit
from clusterboot.core.goal.standalone import command_calls
from clusterboot.core.nodes.views import Views
from clusterboot.core.plan.keepers import serving_nodes
from clusterboot.core.safety.fence import is_fenced
from clusterboot.data.backup.snapshot import check_backlog
from clusterboot.data.compare.comparison import Comparison
from clusterboot.data.compare.sides import Side, look_at_side
from clusterboot.data.migrate import members, refusals
from clusterboot.data.migrate.backlog import Backlog
from clusterboot.data.migrate.cutover import Cutover
from clusterboot.data.migrate.cutover_timing import distance_refusal
from clusterboot.data.migrate.feed import open_feed
from clusterboot.data.migrate.fence import Fence
from clusterboot.data.migrate.follower import Follower
from clusterboot.data.migrate.following import Following
from clusterboot.data.migrate.writes import CommandTable
from clusterboot.data.restore.key_writer import KeyWriter
from clusterboot.data.restore.restore import Checked, Restore, RestoreRequest, save_target
from clusterboot.data.restore.target_checks import same_server_refusal
from clusterboot.data.results import MigrateResult, OnExisting, RestoreResult
from clusterboot.data.session import Session, run_all, running_alongside
from clusterboot.data.shards import refuse_moving_slots
from clusterboot.data.sources.batches import Origin
from clusterboot.data.sources.live_session import LiveSession
from clusterboot.data.sources.live_source import live_source
from clusterboot.errors import ClusterbootError, NodeFailed, error_from, raise_problems
from clusterboot.events import FollowProgress
from clusterboot.wire.ask import COMMAND_STATS, as_text, ask_each, round_trip_seconds

# The commands that delete keys on the target, and that give replayed keys their TTLs.
_KEY_WRITES = ("UNLINK", "PEXPIRE", "PEXPIREAT")
# The permission check tests only these replayed commands. Each stands for the other commands of its type.
_REPLAYED_WRITES = ("LSET", "SREM", "HINCRBY", "ZADD", "XDEL", "SETBIT", "SETRANGE")


class MigrateRequest(NamedTuple):
    """What to migrate. With `discard`, the target may have keys. `max_pause` is in seconds.

    `before_write` is called before the first write. `confirm` is passed a function that returns the current
    lag, and `confirm` returns once the cutover may begin. `switch` points the clients at the target.
    """

    source: LiveSession
    target: LiveSession
    discard: bool
    max_pause: float
    dry_run: bool
    before_write: Callable[[], None]
    confirm: Callable[[Callable[[], FollowProgress]], Awaitable[None]]
    switch: Callable[[], Awaitable[None]]


async def migrate(session: Session, request: MigrateRequest) -> MigrateResult:
    """Migrate a source to the session's cluster. If this raises, the error has a `partial_result`."""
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
        self._fence = Fence(request.source.fleet)
        self._following: Following | None = None
        self._big_keys: dict[bytes, int] = {}
        self._result = MigrateResult()

    @property
    def result(self) -> MigrateResult:
        copy = self._restore.result
        has_begun = self._restore.writer is not None
        if not has_begun and not copy.dry_run:  # so far, the counts are only a plan
            copy = copy._replace(keys=0, replaced=0, libraries=0)
        followed = self._following.writes if self._following else 0
        return self._result._replace(copy=copy, followed=followed, fenced=bool(self._fence.nodes))

    async def run(self) -> None:
        session = self._session
        request = self._request
        async with session.running(request.source), AsyncExitStack() as stack:
            source, target = await self._look()
            commands = await members.read_command_table(request.source, source.views)
            cutover = Cutover(session, source, target, commands, self._fence)
            await self._check(source, target, cutover)
            checked = await self._restore.check(stack)
            if request.dry_run:
                return
            following = await self._attach(source, target, commands, checked, stack)
            self._following = following
            await cutover.check_source(attached=True)  # another run may have attached at the same time
            if request.discard:
                target_now = await members.read_roles(request.target, _owner_views(target))
                raise_problems([refusals.busy_target_refusal(before=target.views, after=target_now)])
            await cutover.begin()
            request.before_write()
            try:
                async with running_alongside(cutover.watch(), following.report_progress()):
                    await self._copy_and_compare(source, target, checked, following)
                session.begin_phase("cutover", detail="", activity="cutting over")
                pause_seconds = await cutover.run(following, request.max_pause)
            except NodeFailed as failed:
                # If a primary has changed, report that instead. A lost connection or a redirection is often
                # only the symptom of a failover.
                changes = await cutover.primary_changes()
                raise error_from(changes or failed.problems) from None
            self._result = self._result._replace(pause_seconds=pause_seconds, keys=cutover.target_keys)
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
        async with session.running(self._request.source):
            shards = views.only(serving_nodes(views))
            detail = "the cutover is done, so clients can use the target now"
            await save_target(session, shards, detail)
        self._result = self._result._replace(saving=False)

    async def _look(self) -> tuple[Side, Side]:
        """Return both sides, with the views of all their members."""
        request = self._request
        names = f"{request.source.name} and {request.target.name}"
        self._session.begin_phase("look", names, "checking the nodes")
        source = await _look_at_members(request.source, is_source=True)
        target = await _look_at_members(request.target, is_source=False)
        origins = await source.keys.origins()
        for origin in origins:
            raise_problems([same_server_refusal(origin, {"the target": target.views.values()})])
        await members.refuse_missing_commands(request.source, source.views, try_psync=request.dry_run)
        return source, target

    async def _check(self, source: Side, target: Side, cutover: Cutover) -> None:
        """Run the checks that a migration needs beyond those of a restore.

        Also warn about the differences that clients will notice.
        """
        session = self._session
        request = self._request
        nodes = await cutover.check_source(attached=False)
        raise_problems([refusals.target_keys_refusal(source.owners, target.owners, discard=request.discard)])
        if source.owners[0].info.get("cluster_enabled") == "1":
            with request.source.rewording_errors():
                await refuse_moving_slots(request.source.fleet, source.views)
        await source.refuse_unreadable()
        write_commands = [(name,) for name in _KEY_WRITES + _REPLAYED_WRITES]
        await target.refuse_unreadable(*write_commands)  # the target must allow these too
        source_seconds = await round_trip_seconds(request.source.fleet, source.owners[0].name)
        target_seconds = await round_trip_seconds(request.target.fleet, target.owners[0].name)
        raise_problems([distance_refusal(source_seconds, target_seconds, request.max_pause)])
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

    async def _attach(
        self, source: Side, target: Side, commands: CommandTable, checked: Checked, stack: AsyncExitStack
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

        async def attach(origin: Origin) -> None:
            try:
                feed = await stack.enter_async_context(open_feed(source_session.fleet, origin.view))
            except NodeFailed as failed:
                if failed.problems[0].cause in Cause.FORBIDDEN:
                    raise error_from(members.as_refusals("cannot-follow", failed.problems)) from None
                raise NodeFailed(*map(source_session.reword, failed.problems)) from failed
            backlog = Backlog(commands, self._big_keys)
            followers.append(Follower(origin, feed, backlog, session, writer, stack))

        origins = [source_session.origin(view, view.me.slots) for view in source.owners]
        await run_all(attach(origin) for origin in origins)
        return Following(session, source, target, followers, checked.inventory.libraries)

    async def _copy_and_compare(
        self, source: Side, target: Side, checked: Checked, following: Following
    ) -> None:
        """Make the target ready for the cutover, and wait for the user's confirmation."""
        session = self._session
        request = self._request
        async with following.in_background(only_collect=True):
            if request.discard:
                session.begin_phase("check", "deleting the keys that the source lacks", "deleting keys")
                await Comparison(source, target).delete_extra_keys()
            await self._restore.copy(checked, self._big_keys)
        session.begin_phase("follow", "catching up", "catching up with the source")
        await following.catch_up(request.max_pause)
        session.begin_phase("compare", "all keys, by value", "comparing the keys")
        comparison = Comparison(source, target, following.only_stable)
        async with following.in_background():
            await comparison.run()
        self._result = self._result._replace(compared=comparison.compared)
        differences = comparison.named
        if differences:
            first = differences[0]
            how_many_differ = count_of(comparison.counts.total(), "key differs", "keys differ")
            message = f"{how_many_differ} after the copy, such as {quoted_key(first.key)}: {first.kind}."
            raise NodeFailed(refusals.differing_problem(message))
        async with following.in_background():
            await save_target(session, _owner_views(target))
        session.begin_phase("follow", "catching up", "catching up with the source")
        await following.catch_up(request.max_pause)
        following.warn_of_cross_slot_commands()  # the result is ignored, because the user is asked anyway
        session.begin_phase("follow", "ready to cut over", "following the source")
        while True:  # if a new warning appears after the user has answered, ask again
            async with following.in_background():
                await request.confirm(following.progress)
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
