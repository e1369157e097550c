"""Checks single keys: whether the target can read their types, and whether they are too big for it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from math import ceil

from clusterboot.base.command_lines import config_set_lines
from clusterboot.base.wording import join_words, megabytes, quoted_key
from clusterboot.core.keys import dumps
from clusterboot.core.keys.big_keys import MAX_SECONDS_PER_BYTE, current_timeout, measure_key
from clusterboot.core.keys.rdb_types import LAST_COMMON_TYPE, redis_only_kind
from clusterboot.core.nodes.untested import is_untested
from clusterboot.core.nodes.versions import missing_modules, rdb_format_of
from clusterboot.core.nodes.views import View, Views
from clusterboot.data.restore import module_data, target_checks
from clusterboot.data.restore.formats import non_readers
from clusterboot.data.restore.target_checks import SizeLimits
from clusterboot.data.session import Session
from clusterboot.data.shards import slot_owners
from clusterboot.data.sources.batches import Batch, KeyReader, Origin, Values
from clusterboot.data.sources.local_memory import MEMORY_PER_DUMP_BYTE, spare_memory
from clusterboot.errors import Problem, Refused, raise_problems, refusal, warning

# Keys up to this size are not checked, because they are never too big to restore and never block a server.
_MAX_UNCHECKED_BYTES = 2**20
# The tested versions of Redis and Valkey dump these types alike.
_PORTABLE_TYPES = {"string", "list", "set", "zset"}


class KeyChecks:
    """The checks for one restore. `largest_key` has the size of each primary's biggest measured key.

    `check_types` and `check_sizes` run before the copy, but only if the keys are measured. `check_values`
    runs during the copy.
    """

    def __init__(self, session: Session, views: Views, limits: SizeLimits) -> None:
        self._session = session
        self._views = views
        self._limits = limits
        self._receivers = target_checks.receivers(views)
        lowest_limits = [min(limits[view.name].values()) for view in slot_owners(views)]
        self._max_value_bytes = min(lowest_limits)
        self._is_foreign_by_format: dict[int | None, bool] = {}
        self._unreadable_by_kind: Counter[str] = Counter()
        self._example_by_kind: dict[str, bytes] = {}
        self._warned_of_compaction = False
        self.largest_key: Counter[str] = Counter()

    def is_foreign(self, origin: Origin) -> bool:
        """Return whether `origin` runs Redis, and its dumps go to Valkey nodes that read only some types."""
        dump_format = rdb_format_of(origin.view)
        if dump_format not in self._is_foreign_by_format:
            self._is_foreign_by_format[dump_format] = bool(non_readers(dump_format, self._views))
        return self._is_foreign_by_format[dump_format]

    def needs_types(self, origin: Origin) -> bool:
        """Return whether a server is likely to have key types that the target cannot read."""
        if self.is_foreign(origin):
            return True
        return any(missing_modules(view, [origin.view]) for view in self._receivers)

    def max_harmless_bytes(self) -> float:
        """Return the size up to which no key causes a refusal or a warning."""
        node_timeout = min(view.node_timeout for view in slot_owners(self._views))
        harmless_seconds = node_timeout / 2
        max_quick_bytes = harmless_seconds / MAX_SECONDS_PER_BYTE
        return min(max_quick_bytes, self._max_copied_bytes())

    def _max_copied_bytes(self) -> float:
        """Return the target's limit for one value, or less if this machine cannot hold such a dump."""
        spare = spare_memory()
        if spare is None:
            return self._max_value_bytes
        return min(self._max_value_bytes, spare / MEMORY_PER_DUMP_BYTE)

    def _has_module_types(self, origin: Origin) -> bool:
        """Return whether a server has modules whose keys need checking."""
        if "module" not in origin.view.info:
            return False
        if origin.view.modules:
            return True
        # Vector sets need a check of their own. They are built in, so `view.modules` does not list them.
        return any(
            module_data.modules_needed(module_data.VECTOR_SET, origin.view, view) for view in self._receivers
        )

    async def check_types(self, batch: Batch) -> None:
        """Raise Refused if the target lacks a module that one of the keys needs.

        Also count the keys that only Redis can read. `refuse_unreadable` reports them later.
        """
        is_foreign = self.is_foreign(batch.origin)
        if not (is_foreign or self._has_module_types(batch.origin)):
            return
        kinds = await batch.texts("TYPE")
        await self._check_module_keys(batch.reader, batch.keys, kinds)
        if is_foreign:
            type_names = dict(zip(batch.keys, kinds, strict=True))
            portable = set() if is_untested(batch.origin.view) else _PORTABLE_TYPES
            doubtful = batch.only([kind not in portable for kind in kinds])
            parts = await batch.scan.split_batch(doubtful)
            for part in parts:
                values = await part.values()
                self._count_unreadable(values, type_names)

    async def check_values(self, reader: KeyReader, values: Values) -> None:
        """Raise Refused if the target cannot accept one of the values.

        The earlier checks may have missed a value, because it is new or because its source was not measured.
        """
        origin = reader.origin
        self._check_value_sizes(values)
        if self._has_module_types(origin):
            kinds = [dumps.module_type(dump) for dump in values.dumps]
            await self._check_module_keys(reader, values.keys, kinds)
        if self.is_foreign(origin):
            self._count_unreadable(values, type_names={})
            self.refuse_unreadable()

    async def _check_module_keys(
        self, reader: KeyReader, keys: Sequence[bytes], kinds: Sequence[str]
    ) -> None:
        """Raise Refused if the target lacks a key's module. Also warn once about compaction rules."""
        origin = reader.origin
        examples = dict(zip(kinds, keys, strict=True))  # one key of each kind
        for kind, key in examples.items():
            raise_problems([module_data.missing_module_refusal(origin, key, kind, self._receivers)])
        if module_data.TIME_SERIES in examples and not self._warned_of_compaction:
            series = [key for key, kind in zip(keys, kinds, strict=True) if kind == module_data.TIME_SERIES]
            problem = await module_data.compaction_warning(origin, reader.database, series)
            if problem and not self._warned_of_compaction:  # another batch may have warned during the await
                self._warned_of_compaction = True
                self._session.warn([problem])

    def _count_unreadable(self, values: Values, type_names: Mapping[bytes, str]) -> None:
        for key, dump in zip(values.keys, values.dumps, strict=True):
            if dump[0] > LAST_COMMON_TYPE:  # a dump's first byte is its RDB type
                kind = redis_only_kind(dump, type_names.get(key, ""))
                self._unreadable_by_kind[kind] += 1
                self._example_by_kind[kind] = key

    def refuse_unreadable(self) -> None:
        """Raise Refused if keys were found that only Redis can read."""
        if self._unreadable_by_kind:
            kinds = [
                f"{kind} ({count:,}, such as {quoted_key(self._example_by_kind[kind])})"
                for kind, count in sorted(self._unreadable_by_kind.items())
            ]
            message = f"Valkey cannot read the source's {join_words(kinds)}."
            hint = "copy the other keys with --match, and recreate these; or restore into Redis"
            raise Refused(refusal("versions-cannot-load", message, hint=hint))

    async def check_sizes(self, batch: Batch, sizes: list[int], owners: Sequence[str]) -> None:
        """Refuse a key that is too big for its new primary, and warn if a key would block that node too long.

        `owners` has each slot's primary in the target.
        """
        origin = batch.origin
        if max(sizes, default=0) <= _MAX_UNCHECKED_BYTES:
            return
        for key, slot, size in zip(batch.keys, batch.slots, sizes, strict=True):
            if size <= _MAX_UNCHECKED_BYTES:
                continue
            owner = self._views[owners[slot]]
            self.largest_key[owner.name] = max(size, self.largest_key[owner.name])
            if size > self._max_copied_bytes():  # the size in memory is only a clue, so check the dump's size
                only_this_key = batch._replace(keys=[key], slots=[slot])
                dumped = await only_this_key.values()
                self._check_value_sizes(dumped)
            worst_seconds = size * MAX_SECONDS_PER_BYTE
            harmless_seconds = owner.node_timeout / 2
            if worst_seconds > harmless_seconds:  # the key may be slow, so get a closer estimate
                key_text = key.decode(errors="surrogateescape")
                with origin.rewording_errors():
                    cost = await measure_key(origin.fleet, origin.view.name, batch.database, key_text)
                if cost.seconds > harmless_seconds:
                    self._session.warn([_slow_key_warning(key, cost.seconds, owner)])

    def _check_value_sizes(self, values: Values) -> None:
        """Raise Refused if a value is larger than the target accepts in one command."""
        largest = max(map(len, values.dumps), default=0)
        if largest >= self._max_value_bytes:
            sizes = [len(dump) for dump in values.dumps]
            key = values.keys[sizes.index(largest)]
            raise_problems([_big_key_refusal(key, largest, self._limits)])


def _big_key_refusal(key: bytes, size: int, limits: SizeLimits) -> Problem:
    message = f"the key {quoted_key(key)} is {megabytes(size)}, more than the nodes accept in one command."
    # The hint raises each limit to at least its default, because larger keys may follow.
    with_margin = size * 5 // 4
    needed = {setting: max(with_margin, default) for setting, default in target_checks.SIZE_DEFAULTS.items()}
    old_limits: SizeLimits = {}  # only those that are too low
    new_limits: SizeLimits = {}
    for name, node_limits in limits.items():
        too_low = {setting: value for setting, value in node_limits.items() if value < needed[setting]}
        old_limits[name] = too_low
        new_limits[name] = {setting: needed[setting] for setting in too_low}
    raise_lines = config_set_lines(new_limits)
    reset_lines = config_set_lines(old_limits)
    # The user sees both sets of lines, but only the lines that raise the limits count as the fix.
    shown = (*raise_lines, "after the restore, set them back:", *reset_lines)
    problem = refusal("key-too-big", message)
    return problem.with_hint("raise their limits:", commands=raise_lines, extra_lines=shown)


def _slow_key_warning(key: bytes, seconds: float, owner: View) -> Problem:
    message = f"restoring the key {quoted_key(key)} may block {owner.name} for about {seconds:.1f} s"
    if owner.is_standalone:
        hint = "if Sentinel monitors it, make sure that down-after-milliseconds is higher"
        return warning("key-too-big", f"{message}.", owner.name, hint=hint)
    message += f", and a node that is silent for {owner.node_timeout:g} s is failed over."
    safe_seconds = ceil(2 * seconds + 1)
    hint = f"set cluster-node-timeout to {1000 * safe_seconds} on all nodes for the restore, "
    hint += f"and back to {current_timeout(owner)} afterward"
    return warning("key-too-big", message, owner.name, hint=hint)
