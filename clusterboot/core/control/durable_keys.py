"""Makes sure that nodes have their keys on disk, before another copy of those keys is given up.

What this takes depends on the node's persistence:

    with an AOF       wait for the rewrite that follows a full sync. Until it ends, the AOF has the old data
    with save points  run BGSAVE, because no INFO field proves that the last save began after the keys arrived
    with neither      nothing

A save forks and writes all keys, so the nodes on a host take turns.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Iterable, Sequence

from clusterboot.base.causes import Cause
from clusterboot.base.command_lines import STATUS
from clusterboot.core.control.persistence import read_persistence, wait_for_aof, wait_for_saves
from clusterboot.core.control.replica_wait import wait_for_replicas
from clusterboot.core.nodes.data_files import Persistence
from clusterboot.core.nodes.parsing import parse_fields
from clusterboot.core.nodes.views import View, Views, group_pairs, shows_failure, to_int
from clusterboot.core.safety import unsaved_keys
from clusterboot.errors import NodeFailed, Problem, raise_problems
from clusterboot.events import Note, Reporter, Warn
from clusterboot.wire.ask import INFO_PERSISTENCE, POLL_SECONDS, Asker, poll_while
from clusterboot.wire.replies import Rejected, raise_errors

# Max seconds to wait for a server to write out its AOF buffer. With 'appendfsync everysec', a server holds
# its writes back for up to two seconds while a disk is slow (flushAppendOnlyFile).
_AOF_BUFFER_SECONDS = 2.5


async def failing_disks(fleet: Asker, nodes: Iterable[View]) -> list[Persistence]:
    """Return the disks of the nodes that have save points and no AOF, and whose last save has failed."""
    failed = [view for view in nodes if shows_failure(view.info, "rdb_last_bgsave_status")]
    disks = [await read_persistence(fleet, view) for view in failed]
    return [disk for disk in disks if disk.needs_bgsave]


async def failed_save_refusals(fleet: Asker, nodes: Iterable[View]) -> list[Problem]:
    """Return a refusal for each of these nodes that would have to save, but whose last save has failed."""
    return [unsaved_keys.failed_save_refusal(disk) for disk in await failing_disks(fleet, nodes)]


class Saver:
    """Saves nodes for one run.

    `done` has the names of the nodes that need no more work: they are saved, need no save, or have been
    named in a warning. `failed` has the nodes that the last call to `save` could not save, but only if the
    node's error already shows the user a command that saves it.
    """

    def __init__(self, fleet: Asker, report: Reporter, warn: Warn) -> None:
        self._fleet = fleet
        self._report = report
        self._warn = warn
        self.done: set[str] = set()
        self.failed: set[str | None] = set()

    async def read_disks(self, nodes: Iterable[View]) -> list[Persistence]:
        """Return the persistence state of the nodes that have an AOF or save points. Pass it to `save`.

        The other nodes are added to `done`. Warns about nodes whose persistence settings cannot be read.
        """
        disks = await asyncio.gather(*(self._read_disk(view) for view in nodes))
        unknown = [disk for disk in disks if disk.hides_persistence]
        if unknown:
            self._warn([unsaved_keys.unknown_persistence_warning(unknown, self._fleet.tls)])
        persistent = []
        for disk in disks:
            if disk.has_aof or disk.needs_bgsave:
                persistent.append(disk)
            else:
                self.done.add(disk.view.name)
        return persistent

    async def _read_disk(self, view: View) -> Persistence:
        disk = await read_persistence(self._fleet, view)
        # A full sync turns the AOF off. So if the AOF has gone off since `view` was read, check whether the
        # node has restarted or lost its primary.
        if view.info.get("aof_enabled") == "1" and not disk.has_aof:
            interruption = unsaved_keys.interruption_problem(view, disk.info)
            raise_problems([interruption])  # does nothing for None
        return disk

    async def save(self, disks: Sequence[Persistence], views: Views) -> None:
        """Wait until each node has on disk all the data that its shard had when this method was called.

        `views` is used to find each replica's primary.

        Warns about nodes that reject BGSAVE. Raises NodeFailed if a save fails or stalls, or if a node
        restarts, loses its primary or does not answer.
        """
        rejected: list[Persistence] = []

        async def save_in_turn(neighbors: Sequence[Persistence]) -> None:
            primaries = [disk for disk in neighbors if not disk.view.me.is_replica]
            replicas = [disk for disk in neighbors if disk.view.me.is_replica]
            # A failed save raises, which skips the host's remaining saves. They would most likely fail too,
            # and more nodes would then reject writes.
            for disk in primaries + replicas:
                await self._catch_up(disk.view, views)
                allows_bgsave = await self._run_bgsave(disk)
                if not allows_bgsave:
                    rejected.append(disk)
                self.done.add(disk.view.name)

        async def finish_aof(disk: Persistence) -> None:
            await self._catch_up(disk.view, views)
            await self._confirm_aof(disk)
            self.done.add(disk.view.name)

        by_host = group_pairs((disk.view.ip, disk) for disk in disks if disk.needs_bgsave)
        saves = [save_in_turn(neighbors) for neighbors in by_host.values()]
        rewrites = [finish_aof(disk) for disk in disks if disk.has_aof]
        jobs = saves + rewrites
        problems_per_job = await asyncio.gather(*(_problems_of(job) for job in jobs))
        self._report(Note(""))  # clears the last note about a save
        if rejected:
            self._warn([unsaved_keys.rejected_save_warning(rejected, self._fleet.tls)])
        problems: list[Problem] = []
        for job_problems in problems_per_job:
            problems += job_problems
        self.failed = {problem.node for problem in problems if problem.commands}
        raise_problems(problems)  # does nothing if there are none

    async def _catch_up(self, view: View, views: Views) -> None:
        primary = views.primary_of(view)
        if primary.name == view.name:
            return  # only replicas have to catch up
        try:
            await wait_for_replicas(self._fleet, primary, Views({view.name: view}))
        except NodeFailed as failed:
            [problem] = failed.problems
            if problem.cause is not Cause.OTHER:
                raise
            # Typically the replica lags or a role has changed. The original hint says how to resume a slot
            # move. Replace it, because each clusterboot command resumes in its own way.
            raise NodeFailed(problem.with_hint(f"check the shard with '{STATUS}'")) from failed

    async def _run_bgsave(self, disk: Persistence) -> bool:
        """Save a node. Returns False if it does not allow BGSAVE."""
        name = disk.view.name
        while True:
            # Let any running save finish, and then start a new one. The running save may have begun before
            # the keys arrived.
            await wait_for_saves(self._fleet, disk.view, self._report)
            server_info, bgsave_reply = await self._fleet.ask(name, ("INFO", "server"), ("BGSAVE",))
            if isinstance(bgsave_reply, Rejected):
                if bgsave_reply.denied_or_unknown:
                    return False
                await self._check_node(disk)  # raises if a restart or a full sync explains the rejection
                is_busy = "in progress" in bgsave_reply or "Another child" in bgsave_reply
                if not is_busy:
                    raise NodeFailed(unsaved_keys.failed_save_problem(disk))  # it could not fork
                await asyncio.sleep(POLL_SECONDS)
                continue
            self._report(Note(f"saving the keys of {name}"))
            await wait_for_saves(self._fleet, disk.view, self._report)
            fields = await self._check_node(disk)
            if fields.get("rdb_last_bgsave_status") != "ok":
                raise NodeFailed(unsaved_keys.failed_save_problem(disk))
            # Accept the save only if rdb_last_save_time shows it, and otherwise try again. A canceled save,
            # as after BGSAVE CANCEL, changes neither that time nor the status.
            started_usec = to_int(parse_fields(server_info).get("server_time_usec", ""))
            started = started_usec // 1_000_000  # in seconds, like rdb_last_save_time
            if to_int(fields.get("rdb_last_save_time", "")) >= started:
                return True

    async def _confirm_aof(self, disk: Persistence) -> None:
        """Wait for a node's AOF rewrite and AOF buffer. Raises NodeFailed if the last AOF write failed."""

        async def holds_writes_back() -> bool:
            replies = await self._fleet.ask(disk.view.name, INFO_PERSISTENCE)
            return parse_fields(*replies).get("aof_buffer_length", "0") != "0"

        await wait_for_aof(self._fleet, disk.view, self._report)
        await poll_while(holds_writes_back, seconds=_AOF_BUFFER_SECONDS)
        fields = await self._check_node(disk)
        if shows_failure(fields, "aof_last_write_status"):
            raise NodeFailed(unsaved_keys.failed_aof_problem(disk.view.name))

    async def _check_node(self, disk: Persistence) -> dict[str, str]:
        """Return a node's INFO fields. Raises NodeFailed if it may no longer have the keys in memory."""
        [reply] = await self._fleet.ask(disk.view.name, ("INFO",))
        raise_errors(disk.view.name, reply)
        fields = parse_fields(reply)
        interruption = unsaved_keys.interruption_problem(disk.view, fields)
        raise_problems([interruption])  # does nothing for None
        return fields


async def _problems_of(job: Awaitable[None]) -> Sequence[Problem]:
    """Run `job`, and return its problems instead of raising NodeFailed, so that the other jobs can finish."""
    try:
        await job
    except NodeFailed as failed:
        return failed.problems
    return ()
