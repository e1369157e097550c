"""`--existing discard`: counts and deletes the keys that only the target of a migration has."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from math import inf

from clusterboot.core.control.write_disks import read_persistence
from clusterboot.core.nodes.data_files import outdated_disk_warning
from clusterboot.data.compare.comparison import Comparison
from clusterboot.data.compare.sides import Side
from clusterboot.data.migrate.members import read_roles
from clusterboot.data.migrate.refusals import busy_target_refusal, shared_target_refusal
from clusterboot.data.results import Discarded
from clusterboot.data.session import Session
from clusterboot.errors import raise_problems


class Discard:
    """`counts` says what has happened to the target's keys so far. After `preview`, it says what would."""

    def __init__(self, session: Session, source: Side, target: Side) -> None:
        self._session = session
        self._source = source
        self._target = target
        self.counts = Discarded()

    async def refuse_used_target(self) -> None:
        """Raise Refused if clients have written to the target since the run began."""
        target = self._target
        owners = target.views.only({view.name for view in target.owners})
        latest = await read_roles(target.session, owners)
        if not target.is_cluster:
            raise_problems(map(shared_target_refusal, latest.values()))
        raise_problems([busy_target_refusal(before=owners, after=latest)])

    async def preview(self) -> None:
        """Count the keys, and change nothing."""
        self.counts = await self._count()

    async def ask(self, confirm: Callable[[Discarded], Awaitable[None]]) -> None:
        """Wait for the user's consent, if any key would be deleted."""
        counts = await self._count()
        if counts.deleted:
            deadline = self._session.deadline
            with deadline.extended(inf):
                await confirm(counts)
                deadline.note_progress()

    async def _count(self) -> Discarded:
        self._session.begin_phase("check", "counting the keys that the source lacks", "counting keys")
        comparison = Comparison(self._source, self._target)
        await comparison.count_extra_keys()
        await self.refuse_used_target()
        return Discarded(deleted=comparison.extra_keys, overwritten=comparison.shared_keys)

    async def delete_extra_keys(self) -> None:
        """Delete the keys that the source lacks. The copy overwrites the others."""
        self._session.begin_phase("check", "deleting the keys that the source lacks", "deleting keys")
        comparison = Comparison(self._source, self._target)
        try:
            await comparison.delete_extra_keys()
        finally:
            self.counts = Discarded(deleted=comparison.extra_keys, overwritten=comparison.shared_keys)
        await self._warn_of_old_files()

    async def _warn_of_old_files(self) -> None:
        """Warn about each primary that would get its discarded keys back from an old file."""
        for view in self._target.owners:
            disk = await read_persistence(self._session.fleet, view)
            if view.key_count and disk.has_abandoned_rdb:
                reason = "it has a dump.rdb from before the migration, and no save points"
                self._session.warn([outdated_disk_warning(disk, reason)])
