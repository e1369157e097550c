"""An overview of `restore`.

    look     at the target: all slots must be served, none may be moving, and its server versions
             must be able to read the sources' data
    check    the sources: first the file checksums, then the keys. Local servers load the files
    refuse   anything that would stop the restore halfway, before making any change
    copy     the functions to all primaries, and each key to its slot's owner with DUMP and RESTORE
    confirm  that the primaries have gained as many keys as were written, and that the replicas have them too
    save     the nodes that have received keys, because users delete the source afterward

The target receives only ordinary client commands and BGSAVE, and a live source is only read. So a killed
run leaves nothing behind but keys, which the next run can skip, and perhaps one harmless setting (see
`core/control/dump_checks`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack
from functools import partial
from typing import NamedTuple

from clusterboot.base.wording import count_of
from clusterboot.core.control.dump_checks import checking_dumps
from clusterboot.core.control.durable_keys import Saver, failed_save_refusals
from clusterboot.core.control.grace import on_early_exit
from clusterboot.core.nodes.known_bugs import store_elements_differently
from clusterboot.core.nodes.views import Views
from clusterboot.core.permissions import permission_filter
from clusterboot.core.safety.unsaved_keys import stopped_early_warning, unchecked_disks_warning
from clusterboot.data.counts import count_flushes
from clusterboot.data.newer_servers import newer_server_warnings
from clusterboot.data.restore import formats, target_checks
from clusterboot.data.restore.encodings import read_encodings
from clusterboot.data.restore.inventory import Inventory, Options
from clusterboot.data.restore.key_checks import KeyChecks
from clusterboot.data.restore.key_writer import KeyWriter
from clusterboot.data.restore.libraries import change_libraries, plan_libraries
from clusterboot.data.restore.losses import confirm_keys, with_evictions
from clusterboot.data.restore.target import look_at_target
from clusterboot.data.results import OnExisting, RestoreResult
from clusterboot.data.session import Session
from clusterboot.data.shards import refuse_moving_slots, slot_owners
from clusterboot.data.sources.batches import Origin
from clusterboot.data.sources.live_session import LiveSession
from clusterboot.data.sources.live_source import live_source
from clusterboot.data.sources.local_memory import local_memory_refusal
from clusterboot.data.sources.rdb_files import RdbFile, verify_checksum, with_partial_hint, writer_of
from clusterboot.data.sources.rdb_server import rdb_servers
from clusterboot.data.sources.source import FileSource, Source, empty_slot_warnings
from clusterboot.errors import ClusterbootError, Problem, Refused, raise_problems
from clusterboot.local.binary import Binary
from clusterboot.wire.outages import STALLS
from clusterboot.wire.permissions import missing_permissions
from clusterboot.wire.replies import Command
from clusterboot.wire.traffic import OnExchange


def _generic_command_with(*words: str) -> str:
    return " ".join(("clusterboot restore SOURCE TOPOLOGY", *words))


class RestoreRequest(NamedTuple):
    """What to restore.

    `binaries` are the server programs that may be started to load the RDB files. `before_write` is called
    before the first write. `command_with` returns the user's command line with words added, for hints.
    """

    live_sources: Sequence[LiveSession] = ()
    files: Sequence[RdbFile] = ()
    binaries: Iterable[Binary] = ()
    existing: OnExisting | None = None
    dry_run: bool = False
    before_write: Callable[[], None] | None = None
    on_exchange: OnExchange | None = None
    command_with: target_checks.CommandWith = _generic_command_with


class Checked(NamedTuple):
    """What the checks have found.

    `views` shows the target. `functions` has the FUNCTION LOAD commands for each primary. `at_risk` names the
    primaries that must check dumps, because a value from one of the sources could crash them.
    """

    views: Views
    sources: Sequence[Source]
    inventory: Inventory
    functions: Mapping[str, list[Command]]
    at_risk: Sequence[str]


async def restore(session: Session, request: RestoreRequest) -> RestoreResult:
    """Restore all sources, and return what was restored. If this raises, the error has a `partial_result`."""
    job = Restore(session, request)

    def add_outcome(error: ClusterbootError) -> None:
        error.partial_result = job.result

    try:
        with on_early_exit(add_outcome):
            await job.run()
    except ClusterbootError as error:
        if job.writer:  # the copy has begun
            error.problems = await with_evictions(session.fleet, job.writer.views, error.problems)
        raise
    return job.result


async def save_target(session: Session, views: Views, news: str = "") -> None:
    """Return once these nodes have their keys on disk. `views` must include each replica's primary.

    `news` is shown at once, in place of the number of nodes that have to save. Raises NodeFailed.
    """
    session.deadline.note_progress()  # restart the deadline, which a wait for replicas may have used up
    begin_phase = partial(session.begin_phase, "save", activity="saving the keys to disk")
    if news:  # reading the settings may take a minute, if a node is cut off
        begin_phase(news)
    saver = Saver(session.fleet, session.report, session.warn)
    try:
        disks = await saver.read_disks(views.values())
    except BaseException:
        without_aof = [name for name, view in views.items() if view.info.get("aof_enabled") != "1"]
        if without_aof:
            session.warn([unchecked_disks_warning(without_aof)])
        raise
    if not disks:
        return
    if not news:
        begin_phase(count_of(len(disks), "node"))
    try:
        await saver.save(disks, views)
    except BaseException:
        attempted = saver.done | saver.failed
        to_save = [disk.view.name for disk in disks if disk.needs_bgsave]
        unsaved = [name for name in to_save if name not in attempted]
        if unsaved:
            session.warn([stopped_early_warning(unsaved)])
        raise


class Restore:
    """One restore, in two steps: `check` and `copy`. A migration does work of its own between the two."""

    def __init__(self, session: Session, request: RestoreRequest) -> None:
        self._session = session
        self._request = request
        self._planned = RestoreResult(live=bool(request.live_sources), dry_run=request.dry_run)
        self._only_blocking = permission_filter(session.warnings, dry_run=request.dry_run)
        self.writer: KeyWriter | None = None

    @property
    def result(self) -> RestoreResult:
        """What has been restored so far, even after an error, or what a dry run would restore."""
        session = self._session
        result = self._planned._replace(seconds=session.deadline.elapsed, warnings=tuple(session.warnings))
        writer = self.writer
        if writer is None:
            return result
        return result._replace(
            keys=writer.keys,
            size=writer.size,
            expired=writer.expired,
            outdated=writer.outdated,
            kept=writer.kept,
            replaced=writer.replaced,
        )

    async def run(self) -> None:
        """Restore all sources."""
        session = self._session
        # A broken connection ends the run, because a second RESTORE would mistake its keys for existing ones.
        async with session.running(*self._request.live_sources), session.waiting_out(STALLS):
            async with AsyncExitStack() as stack:  # stops the local servers as soon as the copy is done
                checked = await self.check(stack)
                if self._request.dry_run:
                    session.warn(empty_slot_warnings(checked.sources))
                    return
                flushes = await count_flushes(session.fleet, checked.views.primaries)
                if self._request.before_write:
                    self._request.before_write()
                async with checking_dumps(session.fleet, checked.at_risk):
                    writer = await self.copy(checked)
                session.warn(empty_slot_warnings(checked.sources))
            holders = await confirm_keys(session, writer, flushes)
            await save_target(session, holders)

    async def check(self, stack: AsyncExitStack, freed_bytes: Mapping[str, int] | None = None) -> Checked:
        """Raise anything that would stop the copy halfway. Closing `stack` stops the local servers.

        `freed_bytes` is the memory that the caller will free on each primary before the copy.
        """
        session = self._session
        session.begin_phase("look", count_of(len(session.topology.nodes), "node"), "checking the nodes")
        views = await look_at_target(session)
        session.fleet.outages.depend_on(view.name for view in slot_owners(views))
        # Check the live sources before the target. If the arguments are wrong, the user should learn that,
        # instead of getting a hint to add --existing.
        sources, origins = await self._live_sources(views)
        await self._check_target(views, origins)
        encodings = await read_encodings(session.fleet, slot_owners(views))
        sources += await self._file_sources(views, encodings, stack)
        inventory = await self._check_sources(sources, views, encodings)
        session.warn(newer_server_warnings(inventory.source_views, slot_owners(views), "copied"))
        inventory.freed_bytes.update(freed_bytes)
        views = await look_at_target(session)  # reading the sources may have taken minutes
        if not inventory.has_ample_memory(views):
            await inventory.measure_skipped_files()
            views = await look_at_target(session)
        await self._check_target(views)  # again, because the target may have changed since the first check
        raise_problems(inventory.memory_refusals(views))
        functions = await plan_libraries(
            session, views, inventory.libraries, self._request.existing, self._only_blocking
        )
        self._set_plan(inventory, views, functions)
        writers = [origin.view for origin in origins] + [writer_of(file) for file in self._request.files]
        at_risk = [
            owner.name
            for owner in slot_owners(views)
            if any(store_elements_differently(writer, owner) for writer in writers)
        ]
        return Checked(views, sources, inventory, functions, at_risk)

    async def copy(self, checked: Checked, big_keys: dict[bytes, int] | None = None) -> KeyWriter:
        """Write the functions and the keys. For `big_keys`, see `KeyWriter`."""
        session = self._session
        writer = KeyWriter(
            session,
            checked.views,
            policy=self._request.existing,
            inventory=checked.inventory,
            big_keys=big_keys,
        )
        self.writer = writer
        shards_phrase = count_of(len(slot_owners(checked.views)), "shard")
        session.begin_phase("copy", f"into {shards_phrase}", "loading the functions")
        for name, commands in checked.functions.items():
            await change_libraries(session.fleet, checked.views[name], commands)
            if commands:  # a primary that gets only functions must also be confirmed and saved
                writer.receivers.add(name)
        # Go backward, because the file that was checked last is still loaded.
        for source in reversed(checked.sources):
            session.activity = f"restoring {source.name}"
            await writer.copy(source)
        writer.report()
        return writer

    async def _check_target(self, views: Views, live_origins: Sequence[Origin] = ()) -> None:
        """Raise any problem of the target that forbids a restore from the files and `live_origins`."""
        session = self._session
        request = self._request
        await refuse_moving_slots(session.fleet, views)
        unwritable = list(target_checks.unwritable_problems(views))
        if any(view.is_left_paused for view in views.values()):
            raise_problems(unwritable)  # the checks below send write commands, which a pause holds back
        for origin in live_origins:
            raise_problems([await formats.dump_format_refusal(session.fleet, origin, views)])
        problems: list[Problem | None] = []
        # Check only the first file of each format. Going backward lets the first file overwrite the others.
        file_by_format = {file.format: file for file in reversed(request.files)}
        for file in file_by_format.values():
            problems.append(await formats.file_format_refusal(session.fleet, file, views))
        if not request.existing:
            is_single_live_source = len(request.live_sources) == 1 and not request.files
            origins_for_hint = live_origins if is_single_live_source else ()
            problems += target_checks.existing_keys_refusals(views, origins_for_hint, session.selection)
        problems += unwritable
        receivers = target_checks.receivers(views)
        # Skip the primaries that reject writes, because `unwritable` has them.
        to_check = [view for view in receivers if view.writable or view.me.is_replica]
        problems += await failed_save_refusals(session.fleet, to_check)
        restores = [(view.name, ("RESTORE",)) for view in slot_owners(views)]
        problems += self._only_blocking(await missing_permissions(session.fleet, restores))
        raise_problems(problems)

    async def _live_sources(self, views: Views) -> tuple[list[Source], list[Origin]]:
        """Check the live sources against the target's `views`. Return the sources and all their servers."""
        sources: list[Source] = []
        all_origins: list[Origin] = []
        # No server may appear twice, so keep the servers seen so far, under the name that a refusal shows.
        servers = {"the target": list(views.values())}
        for live in self._request.live_sources:
            self._session.begin_phase("check", live.name, f"checking {live.name}")
            source = await live_source(live)
            sources.append(source)
            origins = await source.origins()
            live.fleet.outages.depend_on(origin.view.name for origin in origins)
            for origin in origins:
                raise_problems([target_checks.same_server_refusal(origin, servers)])
            servers[live.name] = [origin.view for origin in origins]
            all_origins += origins
        return sources, all_origins

    async def _file_sources(
        self, views: Views, encodings: Mapping[str, int], stack: AsyncExitStack
    ) -> list[Source]:
        """Verify the files and return them as sources. Closing `stack` stops the servers that load them."""
        session = self._session
        files = self._request.files
        if not files:
            return []
        loader = formats.choose_loader(self._request.binaries, files, views, encodings)
        raise_problems(map(local_memory_refusal, files))
        servers = await stack.enter_async_context(
            rdb_servers(loader, session.deadline, self._request.on_exchange)
        )
        session.begin_phase("check", count_of(len(files), "file"), "reading the files")
        for file in files:
            try:
                for _ in verify_checksum(file):  # each step reads a chunk
                    session.deadline.note_progress()
                    await asyncio.sleep(0)  # let signals and the deadline interrupt
            except Refused as damaged:
                others = [other for other in files if other != file]
                raise Refused(with_partial_hint(damaged.problems[0], others)) from None
        await servers.preload(files)
        return [FileSource(session, file, servers) for file in files]

    async def _check_sources(
        self, sources: Sequence[Source], views: Views, encodings: Mapping[str, int]
    ) -> Inventory:
        session = self._session
        request = self._request
        limits = await target_checks.size_limits(session.fleet, views)
        options = Options(
            existing=request.existing, dry_run=request.dry_run, command_with=request.command_with
        )
        checks = KeyChecks(session, views, limits)
        inventory = Inventory(session, views, options, checks, encodings)
        # The files of one backup never share slots, so keys can overlap only if there are other sources.
        backup_files = [file for file in request.files if file.shard is not None]
        has_other_sources = len(sources) > len(backup_files)
        may_overlap = len(sources) > 1 and has_other_sources
        for index, source in enumerate(sources):
            session.begin_phase("check", source.name, f"reading {source.name}")
            await inventory.add(source, later=sources[index + 1 :], may_overlap=may_overlap)
        if session.selection.is_partial and not inventory.keys:
            raise Refused(
                target_checks.nothing_selected_refusal(session.selection, inventory.source_databases)
            )
        return inventory

    def _set_plan(self, inventory: Inventory, views: Views, functions: Mapping[str, list[Command]]) -> None:
        """Record what the restore is about to do."""
        request = self._request
        replaced = inventory.existing if request.existing == "replace" else 0
        kept = inventory.existing - replaced
        distinct_loads: set[Command] = set()  # one per library, however many primaries load it
        for loads in functions.values():
            distinct_loads.update(loads)
        self._planned = self._planned._replace(
            shards=len(inventory.source_views),
            primaries=len(slot_owners(views)),
            keys=inventory.keys - kept,
            size=sum(file.size for file in request.files),
            expired=inventory.expired,
            outdated=inventory.outdated,
            kept=kept,
            replaced=replaced,
            libraries=len(distinct_loads),
            memory=inventory.needed_bytes.total(),
            fullest_percent=inventory.peak_memory_percent(views),
        )
