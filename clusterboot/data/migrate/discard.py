"""`--existing discard`: counts and deletes the keys that only the target of a migration has."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from math import inf

from clusterboot.core.control.persistence import read_persistence
from clusterboot.core.nodes.data_files import outdated_disk_warning
from clusterboot.core.nodes.views import to_int
from clusterboot.data.compare.comparison import Comparison
from clusterboot.data.compare.sides import Side
from clusterboot.data.migrate.members import read_roles, read_statistics
from clusterboot.data.migrate.refusals import (
    busy_target_refusal,
    shared_target_refusal,
    written_target_refusal,
)
from clusterboot.data.migrate.workload import Statistics, write_calls
from clusterboot.data.migrate.writes import CommandTable
from clusterboot.data.results import Discarded
from clusterboot.data.session import Session
from clusterboot.errors import raise_problems, warning


class Discard:
    """`planned` says what would happen to the target's keys, and `done` what has happened so far."""

    def __init__(self, session: Session, source: Side, target: Side, commands: CommandTable) -> None:
        self._session = session
        self._source = source
        self._target = target
        self._commands = commands
        self._first_statistics: list[Statistics] = []
        self.planned = Discarded()
        self.done = Discarded()

    async def plan(self) -> Mapping[str, int]:
        """Count the keys, and return how many bytes deleting them would free on each primary."""
        self._session.begin_phase("check", "counting the keys that the source lacks", "counting keys")
        comparison = Comparison(self._source, self._target)
        freed_bytes = await comparison.measure_extra_keys()
        self.planned = Discarded(deleted=comparison.extra_keys, overwritten=comparison.shared_keys)
        return freed_bytes

    async def refuse_used_target(self) -> None:
        """Raise Refused if clients have written to the target since the run began.

        A save resets a node's count of changes, so its write commands are counted too, from the first call
        on. That call must come after the permission probes, which look like writes.
        """
        target = self._target
        owners = target.views.only({view.name for view in target.owners})
        latest = await read_roles(target.session, owners)
        if not target.is_cluster:
            raise_problems(map(shared_target_refusal, latest.values()))
        raise_problems([busy_target_refusal(before=owners, after=latest)])
        statistics = await read_statistics(target.session, target.owners)
        if not self._first_statistics:
            self._first_statistics = statistics
        for view, before, after in zip(target.owners, self._first_statistics, statistics, strict=True):
            if write_calls(before, after, self._commands):
                raise_problems([written_target_refusal(view.name)])

    async def ask(self, confirm: Callable[[Discarded], Awaitable[None]]) -> None:
        """Wait for the user's consent to the plan, unless the target is empty."""
        if self.planned.deleted or self.planned.overwritten:
            deadline = self._session.deadline
            with deadline.extended(inf):
                await confirm(self.planned)
                deadline.note_progress()

    async def delete_extra_keys(self) -> None:
        """Delete the keys that the source lacks. The copy overwrites the others."""
        self._session.begin_phase("check", "deleting the keys that the source lacks", "deleting keys")
        comparison = Comparison(self._source, self._target)
        try:
            await comparison.delete_extra_keys()
        finally:
            # The scan may also list keys that a follower has just written, and may list a key twice.
            old_keys = sum(view.key_count for view in self._target.owners)
            deleted = min(comparison.deleted_keys, old_keys)
            self.done = Discarded(deleted, overwritten=min(comparison.shared_keys, old_keys - deleted))

    async def warn_of_leftovers(self, copied_libraries: int) -> None:
        """After the copy, warn about old files and functions, which are not discarded."""
        for view in self._target.owners:
            disk = await read_persistence(self._session.fleet, view)
            if view.key_count and disk.has_abandoned_rdb:
                reason = "it has a dump.rdb from before the migration, and no save points"
                self._session.warn([outdated_disk_warning(disk, reason)])
            if to_int(disk.info.get("number_of_libraries", "")) > copied_libraries:
                message = f"{view.name} keeps function libraries that the source lacks."
                hint = "compare FUNCTION LIST on both sides, and delete the outdated ones"
                self._session.warn([warning("functions-differ", message, view.name, hint=hint)])
