"""Merges keys that a node loaded from its disk into the cluster. Each slot's owner gets the keys it lacks.

Such a key is either a write that the cluster lost, or a key that clients have deleted since. Only the
application knows which. So a merge is announced beforehand, and a file lists the added keys.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Container, Iterable, Mapping, Sequence

from clusterboot.base.deadline import progress_counter
from clusterboot.base.slots import slot_of
from clusterboot.base.wording import count_of
from clusterboot.core.control.persistence import read_persistence
from clusterboot.core.keys.big_keys import max_dump_bytes
from clusterboot.core.keys.node_keys import add_missing_keys, ask_in_db, ask_per_key, batches
from clusterboot.core.nodes.replication_history import has_exchanged_meet, was_promoted
from clusterboot.core.nodes.views import View, Views
from clusterboot.core.results import RecordAddedKeys
from clusterboot.core.safety.held_syncs import OLD_KEYS_CAUTION
from clusterboot.errors import ClusterbootError, Exit, Kind, Problem, Refused, warning
from clusterboot.resize.moves.key_sender import BeforeMove, ignore_move
from clusterboot.wire.ask import Asker
from clusterboot.wire.replies import Command

# Max keys copied to their owner in one batch.
_BATCH_KEYS = 64
# Max bytes per request, not counting the request's first value. The limit is needed because requests and
# replies count toward a node's maxmemory.
_REQUEST_BYTES = 2**20


async def nodes_to_merge(fleet: Asker, views: Views, unserved: Container[str]) -> frozenset[str]:
    """Return the primaries that have loaded keys of other nodes' slots from disk.

    Keys that a move left behind do not count. The answer depends only on the state of the nodes, so a resumed
    merge has the same result as an uninterrupted merge. `unserved` names the nodes with unreachable keys.
    """

    async def has_keys_from_disk(view: View) -> bool:
        disk = await read_persistence(fleet, view)
        # A node that starts without nodes.conf claims the slots of its keys. To join, it gives up the slots.
        gave_up_slots = disk.has_executed("cluster|delslots", "cluster|delslotsrange")
        # Only "0" rules out that keys came from an RDB file. Redis 6.2 lacks this field, and also reports no
        # subcommands for the check above. Loading a plain AOF leaves the field at 0.
        may_have_read_rdb = view.info.get("rdb_last_load_keys_loaded") != "0"
        if view.me.slots:
            is_newcomer = gave_up_slots and may_have_read_rdb and has_exchanged_meet(view)
        else:
            knows_only_itself = len(view.peers) == 1
            is_newcomer = gave_up_slots or may_have_read_rdb or knows_only_itself
        if is_newcomer:
            return True
        # A node that starts with nodes.conf also loads keys that have moved away since it wrote its data
        # file. Before Redis 8.4, the node keeps those keys and sets their slots to importing. The target of a
        # move looks similar, but a target has received keys since it started.
        has_loaded_keys = may_have_read_rdb or disk.has_aof
        if not has_loaded_keys:
            return False
        if disk.may_have_received_keys or gave_up_slots:
            return False
        if view.me.importing:
            return True
        # The only evidence left is `has_loaded_keys`. It proves nothing on Redis 6.2, which does not report
        # whether it has read an RDB file.
        return view.version.major >= 7

    candidates = []
    for view in views.primaries:
        if not view.key_count or was_promoted(view):
            continue
        may_have_unserved_keys = view.name in unserved or view.me.importing or not view.me.slots
        if may_have_unserved_keys:
            candidates.append(view)
    answers = await asyncio.gather(*map(has_keys_from_disk, candidates))
    return frozenset(view.name for view, from_disk in zip(candidates, answers, strict=True) if from_disk)


async def merge_warnings(fleet: Asker, views: Views, unserved: Container[str]) -> list[Problem]:
    """Return a dry run's warning for each node that `nodes_to_merge` finds."""
    warnings = []
    names = await nodes_to_merge(fleet, views, unserved)
    for name in sorted(names):
        message = f"{name} has keys from its own disk, and any that the cluster lacks would be added to it. "
        hint = "the run lists the added keys in a file, for your application to check"
        warnings.append(warning("merge-planned", f"{message}{OLD_KEYS_CAUTION}.", name, hint=hint))
    return warnings


def _split_by_size(sizes: Mapping[str, int]) -> list[list[str]]:
    """Split keys into requests of about _REQUEST_BYTES. `sizes` has the bytes of each key."""
    requests: dict[int, list[str]] = {}
    total = 0
    for key, size in sizes.items():
        total += size
        request_number = total // _REQUEST_BYTES
        requests.setdefault(request_number, []).append(key)
    return list(requests.values())


class Merge:
    """Copies keys to their slots' owners. Only the keys of `nodes` are merged (see `nodes_to_merge`).

    Other nodes' keys are not copied. A move left those keys behind, and the owner has served them since.
    """

    def __init__(
        self, fleet: Asker, record_added: RecordAddedKeys | None = None, before_move: BeforeMove = ignore_move
    ) -> None:
        self._fleet = fleet
        self._before_move = before_move
        # Without `record_added`, added keys are not listed in a file.
        self._record_added = record_added or (lambda node_id, keys: None)
        self._added: Counter[str] = Counter()
        self.nodes: frozenset[str] = frozenset()

    def includes(self, view: View) -> bool:
        """Return whether a node's keys are merged.

        The keys of `nodes` are merged. The keys of a node with epoch 0 are merged too, because such a node
        has not owned a slot since it joined.
        """
        return view.name in self.nodes or not view.me.epoch

    async def add(self, view: View, owner: View, database: int, keys: Sequence[str]) -> frozenset[str]:
        """Copy `keys` from `view` to `owner` if `owner` lacks them. Return the keys that `owner` accepted."""
        if not self.includes(view):
            return frozenset()
        fleet = self._fleet
        added: set[str] = set()
        note_progress = progress_counter("merge", view.name)
        for batch in batches(keys, _BATCH_KEYS):
            exists_replies = await ask_per_key(fleet, owner.name, database, "EXISTS", batch)
            sizes = await ask_per_key(fleet, view.name, database, "MEMORY USAGE", batch)
            missing: dict[str, int] = {}  # the size of each key that the owner lacks, unless it is too big
            for key, exists, size in zip(batch, exists_replies, sizes, strict=True):
                if exists == 1:
                    continue
                if isinstance(size, int) and size <= max_dump_bytes(owner):
                    missing[key] = size
            self._record_keys(view, database, missing)
            self._before_move(view, owner)
            for part in _split_by_size(missing):
                queries: list[Command] = []
                for key in part:
                    queries += [("PTTL", key), ("DUMP", key)]
                values = await ask_in_db(fleet, view.name, database, *queries, asking=True)
                accepted = await add_missing_keys(fleet, owner.name, database, part, values)
                added |= accepted
                self._added[view.name] += len(accepted)
                note_progress()
        return frozenset(added)

    def _record_keys(self, view: View, database: int, keys: Iterable[str]) -> None:
        """List keys in the file before they are added, so that even a killed run has listed all added keys.

        Raises Refused if the file cannot be written.
        """
        lines = [{"key": key, "database": database, "slot": slot_of(key)} for key in keys]
        try:
            self._record_added(view.id, lines)
        except ClusterbootError as failed:
            hint = "a merge lists the keys that it adds, so set CLUSTERBOOT_STATE to a writable directory, "
            hint += "then rerun the same command"
            problem = failed.problems[0].with_hint(hint)
            raise Refused(problem._replace(exit=Exit.REFUSED)) from failed

    def report(self, views: Iterable[View], warn: Callable[[Problem], None]) -> None:
        """Warn about the keys that this run, or a killed one, has added from these nodes."""
        for view in views:
            if not self.includes(view):
                continue
            added_count = self._added.pop(view.name, 0)
            file = self._record_added(view.id, ())  # adds nothing, and returns the file if there is one
            if added_count > 0 or file:
                # If only a killed run has added keys, their number is unknown.
                amount = count_of(added_count, "key") if added_count > 0 else "keys"
                message = f"recovered {amount} that only {view.name} had. "
                message += "This can include writes that no other node had, but also keys that clients had "
                message += "deleted."
                if file:
                    message += f" All added keys are listed in {file}."
                hint = "if your application deletes keys, check whether any of them have come back"
                warn(warning("keys-brought-back", message, view.name, hint=hint, kind=Kind.KEYS_AT_RISK))
