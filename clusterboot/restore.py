"""The steps of `restore`.

    look     at the target: it serves all slots, none is being moved, and its versions read the files
    check    the files: their checksums, and then their keys, in a local server that loads one file at a time
    refuse   whatever would stop the restore halfway: nothing has been changed so far
    copy     the functions to all primaries, and each key with DUMP and RESTORE to the owner of its slot
    confirm  that no primary has failed over, restarted or evicted keys, and that the replicas have caught up

The target only gets the commands of an ordinary client. So a killed run leaves nothing but keys, and the next
run skips these.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

from clusterboot.command_lines import STATUS
from clusterboot.disk.rdb_files import RdbFile, verify, with_other_files
from clusterboot.errors import ClusterbootError, Interrupted, Refused, node_problem, warning
from clusterboot.local.binary import Binary
from clusterboot.loop.refuse import missing_permissions
from clusterboot.nodes.views import Views
from clusterboot.results import Existing, RestoreResult
from clusterboot.throwaway.rdb_server import Loaded, RdbServer, rdb_server, too_big_to_load
from clusterboot.transfer import target_checks
from clusterboot.transfer.inventory import Inventory
from clusterboot.transfer.key_writer import KeyWriter
from clusterboot.transfer.libraries import plan_libraries
from clusterboot.transfer.session import Session, refuse
from clusterboot.transfer.shards import caught_up, look_at_shards, owners, refuse_moving_slots, replicas_of
from clusterboot.wire.ask import ask_or_raise
from clusterboot.wire.replies import Command
from clusterboot.wire.traffic import OnExchange
from clusterboot.wording import clause, count

# Max seconds for the replicas to catch up at the end.
_CATCH_UP_SECONDS = 10.0


class Request(NamedTuple):
    """What to restore. One of `binaries` reads the files; `begin` is called before the first write."""

    files: Sequence[RdbFile]
    binaries: Iterable[Binary]
    existing: Existing | None
    dry_run: bool
    begin: Callable[[], None]
    tap: OnExchange | None = None


async def restore(session: Session, request: Request) -> RestoreResult:
    """Restore all files, and return what was restored. An error has that as its `outcome`."""
    run = _Restore(session, request)
    try:
        await run.run()
    except (ClusterbootError, asyncio.CancelledError) as ended:
        error = ended if isinstance(ended, ClusterbootError) else Interrupted()
        error.outcome = run.result
        raise error from ended.__cause__
    return run.result


class _Restore:
    def __init__(self, session: Session, request: Request) -> None:
        self._session = session
        self._request = request
        self._planned = RestoreResult(len(request.files), dry_run=request.dry_run)
        self._writer: KeyWriter | None = None

    @property
    def result(self) -> RestoreResult:
        """What was restored so far, also after an error; in a dry run, what would be."""
        result = self._planned._replace(
            seconds=self._session.deadline.spent, warnings=(*self._session.warnings,)
        )
        if (done := self._writer) is None:
            return result
        counts = ("keys", "size", "expired", "outdated", "kept", "replaced")
        return result._replace(**{name: getattr(done, name) for name in counts})

    async def run(self) -> None:
        """Restore all files."""
        session, request = self._session, self._request
        async with session.running():
            session.begin("look", count(len(session.topology.nodes), "node"), "looking at the nodes")
            views = await self._look()
            binary = target_checks.choose_server(request.binaries, request.files, views)
            refuse(map(too_big_to_load, request.files))
            async with rdb_server(binary, request.tap) as server:
                inventory = await self._check_files(server, views)
                views = await self._look()  # reading the files may have taken minutes
                refuse(inventory.too_little_memory(views))
                functions = await plan_libraries(session, views, inventory.libraries, request.existing)
                self._planned = self._plan(inventory, views, functions)
                if request.dry_run:
                    return
                request.begin()
                writer = self._writer = KeyWriter(session, views, request.existing, inventory.keys)
                session.begin("copy", f"into {count(len(owners(views)), 'shard')}", "loading the functions")
                for name, commands in functions.items():
                    await ask_or_raise(session.fleet, name, *commands)
                for file in reversed(request.files):  # the last one is still loaded
                    session.doing = f"restoring {file.path}"
                    await writer.copy(await self._load(server, file))
            await self._confirm(views, writer)

    async def _look(self) -> Views:
        """Look at the target, and raise what forbids a restore whatever the files contain."""
        session, request = self._session, self._request
        views = await look_at_shards(session)
        await refuse_moving_slots(session.fleet, views)
        refuse(target_checks.too_old(request.files, views))
        refuse(() if request.existing else target_checks.has_keys(views))
        refuse(target_checks.takes_no_writes(views))
        refuse(
            await missing_permissions(session.fleet, [(view.name, ("RESTORE",)) for view in owners(views)])
        )
        return views

    async def _check_files(self, server: RdbServer, views: Views) -> Inventory:
        session, files = self._session, self._request.files
        max_value = await target_checks.max_value_size(session.fleet, views)
        inventory = Inventory(
            session, views, self._request.existing, max_value, dry_run=self._request.dry_run
        )
        session.begin("check", count(len(files), "checksum"), "reading the files")
        for file in files:
            try:
                for _ in verify(file):
                    session.deadline.progress()
                    await asyncio.sleep(0)  # for signals and the deadline
            except Refused as damaged:
                others = [other for other in files if other != file]
                raise Refused(with_other_files(damaged.problems[0], others)) from None
        may_overlap = len(files) > 1 and not all(file.shard for file in files)
        for file in files:
            session.begin("check", str(file.path), f"reading {file.path}")
            await inventory.add(await self._load(server, file), may_overlap=may_overlap)
        return inventory

    async def _load(self, server: RdbServer, file: RdbFile) -> Loaded:
        attempt = object()  # each load counts its bytes from zero
        return await server.load(file, lambda size: self._session.deadline.progress(size, of=attempt))

    def _plan(
        self, inventory: Inventory, views: Views, functions: Mapping[str, list[Command]]
    ) -> RestoreResult:
        """Return what the restore is about to do."""
        request = self._request
        replaced = inventory.existing if request.existing == "replace" else 0
        kept = inventory.existing - replaced
        return RestoreResult(
            files=len(request.files),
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
            dry_run=request.dry_run,
        )

    async def _confirm(self, before: Views, writer: KeyWriter) -> None:
        """Raise NodeFailed if the cluster may have lost keys that it had accepted."""
        session = self._session
        session.doing = "waiting for the replicas"
        after = await look_at_shards(session)
        for name in sorted(writer.receivers):
            later = after.get(name)
            if later is None or later.me.replica or later.run_id != before[name].run_id:
                message = f"{name} has failed over or restarted during the restore, so keys may be missing."
                refuse([node_problem("primary-changed", message, name)])
        await writer.check_evictions()
        pairs = [(primary, replica) for primary in owners(after) for replica in replicas_of(primary, after)]
        with session.deadline.extended(_CATCH_UP_SECONDS):
            done = await asyncio.gather(
                *(caught_up(session.fleet, *pair, _CATCH_UP_SECONDS) for pair in pairs)
            )
        if behind := [replica.name for (_, replica), has_all in zip(pairs, done, strict=True) if not has_all]:
            message = f"{clause(behind, 'has')} not caught up yet: a failover now would lose restored keys."
            hint = f"keep the backup until '{STATUS}' says Ready"
            session.warn([warning("replica-behind", message, behind[0], hint=hint)])
