"""An overview of `restore`.

    look     at the target cluster: all slots must be served, none may be moving, and its server versions
             must be able to read the sources' data
    check    the sources: first the file checksums, then the keys. A local server loads one file at a time
    refuse   anything that would stop the restore halfway, before making any change
    copy     the functions to all primaries, and each key to its slot's owner with DUMP and RESTORE
    confirm  that no primary has failed over, restarted or evicted keys, and that the replicas have caught up

The target receives only ordinary client commands, and a live source is only read. So a killed run leaves
nothing behind but keys, which the next run can skip.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack
from typing import NamedTuple

from clusterboot.base.command_lines import STATUS
from clusterboot.base.wording import clause, count
from clusterboot.control.grace import on_early_exit
from clusterboot.errors import ClusterbootError, Refused, node_problem, raise_problems, warning
from clusterboot.local.binary import Binary
from clusterboot.nodes.views import Views
from clusterboot.results import Existing, RestoreResult
from clusterboot.transfer import target_checks
from clusterboot.transfer.inventory import Inventory
from clusterboot.transfer.key_writer import KeyWriter
from clusterboot.transfer.libraries import plan_libraries
from clusterboot.transfer.live_session import LiveSession
from clusterboot.transfer.live_source import live_source
from clusterboot.transfer.rdb_files import RdbFile, verify, with_other_files
from clusterboot.transfer.rdb_server import rdb_server, too_big_to_load
from clusterboot.transfer.session import Session
from clusterboot.transfer.shards import catches_up, look_at_shards, owners, refuse_moving_slots, replicas_of
from clusterboot.transfer.source import FileSource, Source
from clusterboot.wire.ask import ask_or_raise
from clusterboot.wire.permissions import missing_permissions
from clusterboot.wire.replies import Command
from clusterboot.wire.traffic import OnExchange

# How many seconds the replicas get to catch up at the end.
_CATCH_UP_SECONDS = 10.0


class Request(NamedTuple):
    """What to restore.

    `binaries` are the server programs that may load the RDB files. `begin` is called before the first write.
    """

    live: Sequence[LiveSession]
    files: Sequence[RdbFile]
    binaries: Iterable[Binary]
    existing: Existing | None
    dry_run: bool
    begin: Callable[[], None]
    tap: OnExchange | None = None


async def restore(session: Session, request: Request) -> RestoreResult:
    """Restore all sources, and return what was restored. An error has the partial result as its `outcome`."""
    run = _Restore(session, request)

    def add_outcome(error: ClusterbootError) -> None:
        error.outcome = run.result

    with on_early_exit(add_outcome):
        await run.run()
    return run.result


class _Restore:
    def __init__(self, session: Session, request: Request) -> None:
        self._session = session
        self._request = request
        self._planned = RestoreResult(live=bool(request.live), dry_run=request.dry_run)
        self._writer: KeyWriter | None = None

    @property
    def result(self) -> RestoreResult:
        """What has been restored so far, even after an error, or what a dry run would restore."""
        result = self._planned._replace(
            seconds=self._session.deadline.spent, warnings=(*self._session.warnings,)
        )
        if (done := self._writer) is None:
            return result
        counts = ("keys", "size", "expired", "outdated", "kept", "replaced")
        return result._replace(**{name: getattr(done, name) for name in counts})

    async def run(self) -> None:
        """Restore all sources."""
        session, request = self._session, self._request
        async with session.running():
            session.begin("look", count(len(session.topology.nodes), "node"), "checking the nodes")
            views = await self._look()
            async with AsyncExitStack() as stack:
                sources = [*await self._live_sources(views), *await self._file_sources(views, stack)]
                inventory = await self._check(sources, views)
                views = await self._look()  # reading the sources may have taken minutes
                raise_problems(inventory.too_little_memory(views))
                functions = await plan_libraries(session, views, inventory.libraries, request.existing)
                self._plan(inventory, views, functions)
                if request.dry_run:
                    return
                request.begin()
                writer = self._writer = KeyWriter(session, views, request.existing, inventory)
                session.begin("copy", f"into {count(len(owners(views)), 'shard')}", "loading the functions")
                for name, commands in functions.items():
                    await ask_or_raise(session.fleet, name, *commands)
                for source in reversed(sources):  # the local server still has the last file loaded
                    session.doing = f"restoring {source.name}"
                    await writer.copy(source)
                writer.report()
            await self._confirm(views, writer)

    async def _look(self) -> Views:
        """Look at the target, and raise any problem that forbids a restore regardless of the sources."""
        session, request = self._session, self._request
        views = await look_at_shards(session)
        await refuse_moving_slots(session.fleet, views)
        restores = [(view.name, ("RESTORE",)) for view in owners(views)]
        problems = (
            *target_checks.too_old(request.files, views),
            *(() if request.existing else target_checks.has_keys(views)),
            *target_checks.takes_no_writes(views),
            *await missing_permissions(session.fleet, restores),
        )
        raise_problems(problems)
        return views

    async def _live_sources(self, views: Views) -> list[Source]:
        sources: list[Source] = []
        servers = {"the target": [*views.values()]}
        for session in self._request.live:
            self._session.begin("check", session.name, f"checking {session.name}")
            sources.append(await live_source(session))
            origins = await sources[-1].origins()
            for origin in origins:
                raise_problems(
                    [target_checks.named_twice(origin, servers) or target_checks.too_new(origin, views)]
                )
            servers[session.name] = [origin.view for origin in origins]
        return sources

    async def _file_sources(self, views: Views, stack: AsyncExitStack) -> list[Source]:
        """Verify the files and return them as sources. Closing `stack` stops the server that loads them."""
        session, files = self._session, self._request.files
        if not files:
            return []
        binary = target_checks.choose_server(self._request.binaries, files, views)
        raise_problems(map(too_big_to_load, files))
        server = await stack.enter_async_context(rdb_server(binary, self._request.tap))
        session.begin("check", count(len(files), "checksum"), "reading the files")
        for file in files:
            try:
                for _ in verify(file):
                    session.deadline.progress()
                    await asyncio.sleep(0)  # let signals and the deadline interrupt
            except Refused as damaged:
                others = [other for other in files if other != file]
                raise Refused(with_other_files(damaged.problems[0], others)) from None
        return [FileSource(session, file, server) for file in files]

    async def _check(self, sources: Sequence[Source], views: Views) -> Inventory:
        session, request = self._session, self._request
        max_value = await target_checks.max_value_size(session.fleet, views)
        inventory = Inventory(session, views, request.existing, max_value, dry_run=request.dry_run)
        # The files of one backup never share slots.
        may_overlap = len(sources) > max(1, sum(file.shard is not None for file in request.files))
        for added, source in enumerate(sources, 1):
            session.begin("check", source.name, f"reading {source.name}")
            await inventory.add(source, sources[added:], may_overlap=may_overlap)
        return inventory

    def _plan(self, inventory: Inventory, views: Views, functions: Mapping[str, list[Command]]) -> None:
        """Record what the restore is about to do."""
        request = self._request
        replaced = inventory.existing if request.existing == "replace" else 0
        kept = inventory.existing - replaced
        self._planned = self._planned._replace(
            shards=inventory.shards,
            primaries=len(owners(views)),
            keys=inventory.keys - kept,
            size=sum(file.size for file in request.files),
            expired=inventory.expired,
            outdated=inventory.outdated,
            kept=kept,
            replaced=replaced,
            libraries=len({load for loads in functions.values() for load in loads}),
            memory=inventory.needed.total(),
            fullest=inventory.fullest(views),
        )

    async def _confirm(self, before: Views, writer: KeyWriter) -> None:
        """Raise NodeFailed if the cluster may have lost keys that it had accepted."""
        session = self._session
        session.doing = "waiting for the replicas"
        after = await look_at_shards(session)
        for name in sorted(writer.receivers):
            later = after.get(name)
            if later is None or later.me.replica or later.run_id != before[name].run_id:
                message = f"{name} failed over or restarted during the restore, so keys may be missing."
                raise_problems([node_problem("primary-changed", message, name)])
        await writer.check_evictions()
        pairs = [(primary, replica) for primary in owners(after) for replica in replicas_of(primary, after)]
        with session.deadline.extended(_CATCH_UP_SECONDS):
            done = await asyncio.gather(
                *(catches_up(session.fleet, *pair, _CATCH_UP_SECONDS) for pair in pairs)
            )
        if behind := [replica.name for (_, replica), has_all in zip(pairs, done, strict=True) if not has_all]:
            message = f"{clause(behind, 'has')} not caught up yet. A failover now would lose restored keys."
            hint = f"keep the source until '{STATUS}' reports Ready"
            session.warn([warning("replica-behind", message, behind[0], hint=hint)])
