"""Estimates how long copying a key blocks its source, and finds keys that are too big to copy."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Mapping, Sequence
from math import ceil, inf
from typing import NamedTuple

from clusterboot.base.causes import Cause
from clusterboot.base.deadline import progress_counter
from clusterboot.base.slots import Slots, slot_of
from clusterboot.base.wording import megabytes
from clusterboot.core.keys.modules import first_module_type
from clusterboot.core.keys.node_keys import ask_in_db, ask_per_key, iter_keys, used_databases
from clusterboot.core.nodes.views import View, to_int
from clusterboot.errors import NodeFailed, Problem, refusal
from clusterboot.wire.ask import ANSWER_SECONDS, Asker, as_text, now, round_trip_seconds

# Copying one key may take at most half the node timeout. MIGRATE blocks the source and the target until the
# key has moved, and a node is failed over if it stays silent for the whole node timeout.
#
# Measured on Redis 6.2 to 8.10 and Valkey 8.0, copying a key takes 5 ns per byte. That time is doubled here
# to allow for slower machines. For some types, the target also adds the members one by one. That takes 0.5 to
# 1.5 µs per member of a hash, set or sorted set, and 0.2 µs per array element.
_SECONDS_PER_BYTE = 10e-9
# By type: the command that counts the members, and the seconds per member.
_MEMBER_COSTS = {
    "hash": ("HLEN", 1e-6),
    "set": ("SCARD", 1e-6),
    "zset": ("ZCARD", 1e-6),
    "array": ("ARCOUNT", 0.25e-6),  # since Redis 8.10
}
# These types, and those of modules, are estimated by their bytes alone.
_BLOCK_TYPES = {"string", "list", "stream", "vectorset"}
# The time per byte in the worst case: a value with the smallest possible members. Unless a value is stored as
# one block, a member uses at least 24 bytes, and an array element uses at least 8 bytes.
MAX_SECONDS_PER_BYTE = _SECONDS_PER_BYTE + 1e-6 / 24
# To find out how slow or busy a source is, we time MEMORY USAGE while it samples _SAMPLES members, and take
# the best of _TIMINGS tries. An idle machine needs up to _SECONDS_PER_SAMPLE per member. A source that takes
# longer will also take longer for MIGRATE.
_SAMPLES = 100_000
_SECONDS_PER_SAMPLE = 0.2e-6
_TIMINGS = 3
# A key below this size is too small to affect the pace of a copy.
_SMALL_KEY_BYTES = 256
# If a whole dataset is below this size, the sizes of its keys do not affect the pace either.
_TINY_DATASET_BYTES = 4_000_000
# The number of key sizes that one request reads. A node with a short round trip gets small batches, so that
# its clients hardly wait. A more distant node gets as many more keys as it can measure in one round trip.
_MIN_BATCH_KEYS = 500
_MAX_BATCH_KEYS = 8000
_SECONDS_PER_SIZE = 3e-6  # the time to read the size of one key


class KeyCost(NamedTuple):
    """The cost of copying a key.

    `size` is in bytes. `members` is the number of members if the target adds them one by one, otherwise 0.
    """

    key: str
    size: int = 0
    members: int = 0
    seconds_per_member: float = 0.0
    slowness: float = 1.0  # how many times slower the copy is than usual, as on a busy source

    @property
    def seconds(self) -> float:
        """How long MIGRATE blocks the source."""
        return self.slowness * (self.size * _SECONDS_PER_BYTE + self.members * self.seconds_per_member)


def max_dump_bytes(owner: View) -> float:
    """Return the size in bytes up to which DUMP and RESTORE are safe for a value in `owner`'s slots.

    Like MIGRATE, both commands block a node. They must finish before they cause a failover or time out.
    """
    return min(owner.node_timeout, ANSWER_SECONDS) / 2 / MAX_SECONDS_PER_BYTE


def _is_known_type(name: str) -> bool:
    is_gone = name in ("none", "")
    return is_gone or name in _MEMBER_COSTS or name in _BLOCK_TYPES or bool(first_module_type([name]))


async def measure_key(fleet: Asker, name: str, database: int, key: str) -> KeyCost:
    """Return a key's cost, which is 0 if the key no longer exists. Raises NodeFailed."""

    async def best_time(*command: str) -> float:
        timings = []
        for _ in range(_TIMINGS):
            start = now()
            await ask_in_db(fleet, name, database, command)
            timings.append(now() - start)
        return min(timings)

    size, kind = await ask_in_db(fleet, name, database, ("MEMORY", "USAGE", key), ("TYPE", key))
    if not isinstance(size, int):
        return KeyCost(key)
    if not _is_known_type(as_text(kind)):  # it may consist of the smallest possible members
        return KeyCost(key, size=size, slowness=MAX_SECONDS_PER_BYTE / _SECONDS_PER_BYTE)
    if as_text(kind) not in _MEMBER_COSTS:
        return KeyCost(key, size=size)
    count_command, seconds_per_member = _MEMBER_COSTS[as_text(kind)]
    [members] = await ask_in_db(fleet, name, database, (count_command, key))
    if not isinstance(members, int):
        members = 0
    if members < _SAMPLES:
        return KeyCost(key, size=size, members=members, seconds_per_member=seconds_per_member)
    # With this many members, timing a sample shows how slow the source is (see `_SAMPLES`).
    round_trip = await best_time("TYPE", key)  # TYPE itself takes almost no time
    with_sampling = await best_time("MEMORY", "USAGE", key, "SAMPLES", str(_SAMPLES))
    seconds_sampling = with_sampling - round_trip
    measured_per_sample = seconds_sampling / _SAMPLES
    slowness = max(1.0, measured_per_sample / _SECONDS_PER_SAMPLE)
    return KeyCost(key, size=size, members=members, seconds_per_member=seconds_per_member, slowness=slowness)


class KeySizes(NamedTuple):
    """The result of measuring the keys in some slots.

    `key_bytes` maps a slot to the average size of its keys in bytes. It may omit a slot whose keys are all
    small. `refusals` has the reasons not to copy the slots.
    """

    key_bytes: Mapping[int, float] = {}
    refusals: Sequence[Problem] = ()


async def measure_keys(
    fleet: Asker, source: View, slots: Slots, keys: Mapping[int, int], node_timeout: float
) -> KeySizes:
    """Measure all keys in `slots`, and refuse the slowest key if copying it would block `source` too long.

    `keys` has the key count of each slot. A tiny dataset is not measured. Raises NodeFailed.
    """
    max_seconds = node_timeout / 2
    safe_bytes = max_seconds / MAX_SECONDS_PER_BYTE  # a key of any type is copied in time up to this size
    reported_bytes = to_int(source.info.get("used_memory_dataset", ""))
    dataset_bytes = reported_bytes if reported_bytes else inf  # if unknown, it may be huge
    if not keys or dataset_bytes < min(safe_bytes, _TINY_DATASET_BYTES):
        return KeySizes()
    bytes_by_slot: Counter[int] = Counter()
    slowest = KeyCost(key="")  # a placeholder that takes no time
    note_progress = progress_counter("measure", source.name, slots)
    try:
        for database in used_databases(source):
            batches = iter_key_sizes(fleet, source.name, database, slots, keys, min_bytes=_SMALL_KEY_BYTES)
            async for batch in batches:
                for key, size in batch:
                    bytes_by_slot[slot_of(key)] += size
                    if size > safe_bytes:
                        cost = await measure_key(fleet, source.name, database, key)
                        if cost.seconds > slowest.seconds:
                            slowest = cost
                        note_progress()
    except NodeFailed as failed:
        tolerated_causes = Cause.FORBIDDEN | Cause.CLUSTER_DOWN
        may_have_big_key = dataset_bytes >= safe_bytes
        if may_have_big_key or failed.problems[0].cause not in tolerated_causes:
            raise
        # The keys cannot be measured, but the dataset is so small that no key can be too big. An average over
        # the whole dataset is good enough to set the pace.
        average_bytes = dataset_bytes / source.key_count
        return KeySizes(key_bytes=dict.fromkeys(keys, average_bytes))
    key_bytes = {slot: total / keys.get(slot, 1) for slot, total in bytes_by_slot.items()}
    refusals = []
    if slowest.seconds > max_seconds:
        refusals.append(slow_key_refusal(source, slowest, node_timeout))
    return KeySizes(key_bytes=key_bytes, refusals=refusals)


async def iter_key_sizes(
    fleet: Asker, name: str, database: int, slots: Slots, keys: Mapping[int, int], min_bytes: int = 0
) -> AsyncIterator[list[tuple[str, int]]]:
    """Yield batches of (key, size) pairs for the keys in `slots`. Keys below `min_bytes` are skipped.

    Only one database is read. `keys` has the key count of each slot.
    """
    round_trip = await round_trip_seconds(fleet, name)
    sizes_per_round_trip = int(round_trip / _SECONDS_PER_SIZE)
    batch_keys = min(_MIN_BATCH_KEYS + sizes_per_round_trip, _MAX_BATCH_KEYS)
    async for batch in iter_keys(fleet, name, database, slots, keys, batch_keys):
        sizes = await ask_per_key(fleet, name, database, "MEMORY USAGE", batch, asking=False)
        # Skip a key whose size is None. It has just been deleted.
        pairs = zip(batch, sizes, strict=True)
        yield [(key, size) for key, size in pairs if isinstance(size, int) and size >= min_bytes]


def slow_key_refusal(
    source: View, cost: KeyCost, node_timeout: float, waited: float = 0.0, *, slot_open: bool = False
) -> Problem:
    """Return the refusal to copy a key that would block `source` for too long.

    `waited` is how many seconds a failed MIGRATE ran. `slot_open` means that the move has begun, so the hint
    does not offer to leave the slot on the source.
    """
    seconds = max(cost.seconds, 2 * waited)  # assume that a failed MIGRATE was at most half done
    slot = slot_of(cost.key)
    # Suggest four times the estimate, because the first MIGRATE waits for only a quarter of the node timeout.
    # Add a margin, because the hosts may get busier.
    timeout_ms = 1000 * ceil(4 * seconds + 1)
    set_back_or_split = _set_back_or_split(current_timeout(source))
    hint = f"set cluster-node-timeout to {timeout_ms} on all nodes {set_back_or_split}; "
    if slot_open or slot in source.me.open_slots:
        hint += "then rerun the same command to resume"
    else:
        hint += f"or keep slot {slot} on {source.name} ('slots' in the topology)"
    message = f"{_describe(source, cost)}. Copying it would block {source.name} for about {seconds:.1f} s, "
    message += f"and a node that is silent for {node_timeout:g} s is failed over."
    return refusal("key-too-big", message, source.name, hint=hint)


# The default of client-query-buffer-limit.
_QUERY_BUFFER_BYTES = 2**30


def bulk_limit_refusal(source: View, target: View, cost: KeyCost, max_bytes: int) -> Problem:
    """Return the refusal to copy a key that is larger than the `max_bytes` that `target` accepts."""
    limit = cost.size * 5 // 4  # with a margin of 25 %
    hint = f"set proto-max-bulk-len to {limit} on {target.name} {_set_back_or_split(max_bytes)}; "
    if limit > _QUERY_BUFFER_BYTES:
        hint += "client-query-buffer-limit must be at least as high; "
    hint += "then rerun the same command to resume"
    description = _describe(source, cost)
    excess = f"more than {target.name} accepts as a single value (proto-max-bulk-len)"
    return refusal("key-too-big", f"{description}, {excess}.", source.name, peer=target.name, hint=hint)


def current_timeout(view: View) -> str:
    """Return a node's cluster-node-timeout for a hint, or "its current value" if the node refuses CONFIG."""
    return view.config.get("cluster-node-timeout", "its current value")


def _set_back_or_split(original: int | str) -> str:
    """Return the words that follow "set X to Y" in a hint. `original` is the setting's current value."""
    return f"(and back to {original} once the key has moved), or split the key"


def _describe(source: View, cost: KeyCost) -> str:
    members = f"{cost.members:,} members and " if cost.members else ""
    return f"the key {cost.key!r} on {source.name} has {members}a size of {megabytes(cost.size)}"
