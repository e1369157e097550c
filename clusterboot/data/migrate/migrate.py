"""An overview of `migrate`.

    check    that the source can be followed and fenced, and everything that `restore` checks
    attach   to each source primary's replication stream, which names every key that changes from then on
    copy     all keys, as `restore` does. Changed keys wait, so that no old value overwrites a newer one
    follow   the changes, until one round of copying fits in the pause
    compare  all keys by value, while following
    save     the target's primaries, so that clients do not switch to nodes with nothing on disk
    cutover  pause writes, fence the source, copy the last changes, and check both sides
    switch   the clients with the user's command
    save     all nodes of the target, because users delete the source afterward. Writes do not wait for this

Nothing is stored. Until the fence, the source is only read. After the cutover, only `undo` lifts the fence.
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
from clusterboot.data.compare.comparison import Comparison, Side, look_at_side
from clusterboot.data.migrate import members
from clusterboot.data.migrate import refusals as migration
from clusterboot.data.migrate.backlog import Backlog
from clusterboot.data.migrate.cutover import Cutover
from clusterboot.data.migrate.cutover_timing import distance_refusal
from clusterboot.data.migrate.feed import open_feed
from clusterboot.data.migrate.fence import Fence
from clusterboot.data.migrate.follower import Follower, Target
from clusterboot.data.migrate.following import Following
from clusterboot.data.migrate.members import successor_warnings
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

# After the first three, each stands for the replayed commands of its type.
_TARGET_WRITES = (
    *("UNLINK", "PEXPIRE", "PEXPIREAT"),
    *("LSET", "SREM", "HINCRBY", "ZADD", "XDEL", "SETBIT", "SETRANGE"),
)


class MigrateRequest(NamedTuple):
    """What to migrate. With `discard`, the target may have keys. `max_pause` is in seconds.

    `before_write` is called before the first write. `confirm` gets a function for the current lag, and
    returns once the cutover may begin. `switch` points the clients at the target.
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
    """Migrate a source to the session's cluster. An error carries its `partial_result`."""
    run = _Migration(session, request)

    def add_outcome(error: ClusterbootError) -> None:
        error.partial_result = run.result

    with on_early_exit(add_outcome):
        await run.run()
    return run.result


class _Migration:
    def __init__(self, session: Session, request: MigrateRequest) -> None:
        self._session, self._request = session, request
        existing: OnExisting | None = "replace" if request.discard else None
        self._restore = Restore(
            session, RestoreRequest([request.source], (), (), existing, request.dry_run, lambda: None)
        )
        session.sources.remove(request.target)  # after a timeout, `session` names the silent nodes
        self._fence = Fence(request.source.fleet)
        self._following: Following | None = None
        self._big_keys: dict[bytes, int] = {}
        self._result = MigrateResult()

    @property
    def result(self) -> MigrateResult:
        copy, followed = self._restore.result, self._following.writes if self._following else 0
        if not (self._restore.writer or copy.dry_run):  # so far, the counts are only a plan
            copy = copy._replace(keys=0, replaced=0, libraries=0)
        return self._result._replace(copy=copy, followed=followed, fenced=bool(self._fence.nodes))

    async def run(self) -> None:
        session, request = self._session, self._request
        async with session.running(), AsyncExitStack() as stack:
            source, target = await self._look()
            commands = await members.read_command_table(request.source, source.views)
            cutover = Cutover(session, source, target, commands, self._fence)
            await self._check(source, target, cutover)
            checked = await self._restore.check(stack)
            if request.dry_run:
                return
            following = self._following = await self._attach(source, target, commands, checked, stack)
            await cutover.check_source(attached=True)  # another run may have attached at the same time
            if request.discard:
                latest = await members.read_roles(
                    request.target, Views({view.name: view for view in target.owners})
                )
                raise_problems([migration.busy_target_refusal(target.views, latest)])
            await cutover.begin()
            request.before_write()
            try:
                async with running_alongside(cutover.watch(), following.report_progress()):
                    await self._copy_and_compare(source, target, checked, following)
                session.begin_phase("cutover", "", "cutting over")
                pause_seconds = await cutover.run(following, request.max_pause)
            except NodeFailed as failed:
                # A lost connection or a redirection is often only the symptom of a failover.
                raise error_from(await cutover.primary_changes() or failed.problems) from None
            self._result = self._result._replace(pause_seconds=pause_seconds, keys=cutover.target_keys)
        # The feeds are closed by now, so nothing can overwrite what the clients write to the target.
        try:
            await request.switch()
        finally:
            await cutover.resume_writes()
        await self._save_last_writes(cutover.target_views)
        with suppress(NodeFailed):  # the command may have stopped the source
            nodes = await members.read_source_nodes(request.source, source.views, commands)
            clients = (
                client for node in nodes for client in node.clients if migration.is_application(client)
            )
            self._result = self._result._replace(clients=tuple(client.get("addr", "") for client in clients))

    async def _save_last_writes(self, views: Views) -> None:
        session = self._session
        self._result = self._result._replace(saving=True)
        session.deadline.note_progress()  # the user's command had no time limit
        async with session.running():
            shards = views.only(serving_nodes(views))
            await save_target(session, shards, "the cutover is done, so clients can use the target now")
        self._result = self._result._replace(saving=False)

    async def _look(self) -> tuple[Side, Side]:
        """Return both sides, with the views of all their members."""
        request, sides = self._request, []
        self._session.begin_phase(
            "look", f"{request.source.name} and {request.target.name}", "checking the nodes"
        )
        for session in (request.source, request.target):
            side = await look_at_side(session)
            raise_problems(map(migration.replica_refusal, side.owners))
            views, unreached = await side.keys.members()
            is_source = session is request.source
            raise_problems(migration.unreached_problem(problem, is_source=is_source) for problem in unreached)
            sides.append(side._replace(views=views))
        source, target = sides
        for origin in await source.keys.origins():
            raise_problems([same_server_refusal(origin, {"the target": target.views.values()})])
        await members.refuse_missing_commands(request.source, source.views, try_psync=request.dry_run)
        return source, target

    async def _check(self, source: Side, target: Side, cutover: Cutover) -> None:
        """Raise what forbids a migration but not a restore, and warn about what clients will notice."""
        session, request = self._session, self._request
        nodes = await cutover.check_source(attached=False)
        raise_problems([migration.target_keys_refusal(source.owners, target.owners, discard=request.discard)])
        if source.owners[0].info.get("cluster_enabled") == "1":
            with request.source.rewording_errors():
                await refuse_moving_slots(request.source.fleet, source.views)
        await source.refuse_unreadable()
        await target.refuse_unreadable(*((name,) for name in _TARGET_WRITES))
        trips = [
            await round_trip_seconds(side.session.fleet, side.owners[0].name) for side in (source, target)
        ]
        raise_problems([distance_refusal(trips[0], trips[1], request.max_pause)])
        for view in source.owners:
            check_backlog(session, view, "a migration")
        session.warn(migration.quorum_warnings(node.view for node in nodes))
        users = {
            client.get("user", "")
            for node in nodes
            for client in filter(migration.is_application, node.clients)
        }
        old, new = (request.source.fleet, source.owners[0]), (session.fleet, target.owners)
        session.warn(await successor_warnings(*old, *new, users))

    async def _attach(
        self, source: Side, target: Side, commands: CommandTable, checked: Checked, stack: AsyncExitStack
    ) -> Following:
        session, live = self._session, self._request.source
        primaries = count_of(len(source.owners), "primary", "primaries")
        session.begin_phase(
            "attach", f"waiting for {primaries} to send writes", "waiting for the source to fork"
        )
        writer = KeyWriter(session, checked.views, "replace", checked.inventory, self._big_keys)
        followers = []

        async def attach(origin: Origin) -> None:
            try:
                feed = await stack.enter_async_context(open_feed(live.fleet, origin.view))
            except NodeFailed as failed:
                if failed.problems[0].cause not in Cause.FORBIDDEN:
                    raise NodeFailed(*map(live.reword, failed.problems)) from failed
                raise error_from(members.as_refusals("cannot-follow", failed.problems)) from None
            backlog = Backlog(commands, self._big_keys)
            followers.append(Follower(origin, feed, backlog, Target(session, writer, stack)))

        await run_all(attach(live.origin(view, view.me.slots)) for view in source.owners)
        return Following(session, source, target, followers, checked.inventory.libraries)

    async def _copy_and_compare(
        self, source: Side, target: Side, checked: Checked, following: Following
    ) -> None:
        """Make the target ready for the cutover, and wait for the user's confirmation."""
        session, request = self._session, self._request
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
        if comparison.named:
            key, _, kind = comparison.named[0]
            keys = count_of(comparison.counts.total(), "key differs", "keys differ")
            raise NodeFailed(
                migration.differing_problem(f"{keys} after the copy, such as {quoted_key(key)}: {kind}.")
            )
        async with following.in_background():
            await save_target(session, Views({view.name: view for view in target.owners}))
        session.begin_phase("follow", "catching up", "catching up with the source")
        await following.catch_up(request.max_pause)
        following.warn_of_cross_slot_commands()
        session.begin_phase("follow", "ready to cut over", "following the source")
        must_ask = True
        while must_ask:  # ask again after a warning that came too late for the answer
            async with following.in_background():
                await request.confirm(following.progress)
            await following.collect()
            must_ask = following.warn_of_cross_slot_commands()


async def undo(session: Session, source: LiveSession) -> MigrateResult:
    """Lift the fence on all nodes of a source that answer. An error carries its `partial_result`."""
    async with session.running():
        views, unreached = await (await live_source(source)).members()
        raise_problems(map(migration.replica_refusal, [*views.values()][:1]))
        views = await members.with_fence_settings(source, views)
        fenced = [name for name, view in views.items() if is_fenced(view)]
        fence = Fence(source.fleet, fenced)
        problems = await fence.lift()
        with suppress(NodeFailed):
            stats = await ask_each(source.fleet, fenced, COMMAND_STATS)
            calls = {name: command_calls(as_text(reply)) for name, reply in stats.items()}
            session.warn(migration.saved_fence_warnings(calls))
    source.warn(migration.still_fenced_warning(problem) for problem in unreached)
    copy = RestoreResult(seconds=session.deadline.elapsed, warnings=tuple(session.warnings))
    result = MigrateResult(
        copy, fenced=bool(fence.nodes), unfenced=tuple(name for name in fenced if name not in fence.nodes)
    )
    if problems:
        error = NodeFailed(*map(source.reword, problems))
        error.partial_result = result
        raise error
    return result
