"""Measures the contents of slots for `plan/contents`, without changing anything or delaying clients.

Redis 8.6 and later track memory per slot if configured to. On other servers, a slot's memory is estimated
from a sample of its keys. The sample is not random, because GETKEYSINSLOT always lists the same keys. A big
key in the sample is counted once rather than extrapolated. If the sample misses a big key, the estimate falls
short of the node's total memory. In that case, all of the node's keys are measured.
"""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from statistics import median

from clusterboot.base.deadline import progress_counter
from clusterboot.base.slots import Slots, slot_of
from clusterboot.base.wording import MEGABYTE
from clusterboot.core.keys.big_keys import iter_key_sizes
from clusterboot.core.keys.node_keys import (
    ask_in_db,
    ask_per_key,
    batches,
    count_keys_by_db,
    getkeys_commands,
)
from clusterboot.core.nodes.memory import data_size
from clusterboot.core.nodes.parsing import parse_info, parse_slot_stats
from clusterboot.core.nodes.views import View, group_pairs
from clusterboot.core.plan.contents import SlotUsage, no_stats_refusal
from clusterboot.errors import Refused
from clusterboot.topology.model import Balance
from clusterboot.wire.ask import COMMAND_STATS, Asker, Pacing, as_text
from clusterboot.wire.replies import Command, as_strings

# Keys sampled per slot. With only ten keys, one big key made the estimated shares of memory wrong by up to 24
# percentage points.
_SAMPLE_KEYS = 30
# A key is an outlier if it is more than this many times as big as the sample's median. An outlier is counted
# once, not extrapolated.
_OUTLIER_FACTOR = 10
# Max slots per request, which limits the memory needed for the replies.
_MAX_SLOTS = 500
# Commands per packet. The server can serve other clients between packets.
_PIPELINE_DEPTH = 200
# Max bytes per key that MEMORY USAGE omits: the key's share of the key and expiry tables.
_MAX_OVERHEAD_BYTES = 100
# If the estimate differs from a node's total memory by more than this fraction, all its keys are measured.
_TOLERATED_SHARE = 0.1
# The estimate may differ by this many bytes per key in addition to that fraction.
_TOLERATED_BYTES_PER_KEY = 30
# Max characters of a key name to show.
_MAX_KEY_CHARS = 100
# Seconds spent finding the hottest key.
_HOTKEYS_SECONDS = 2
# In INFO commandstats, the CPU time of EVAL, EVALSHA and their read-only forms.
_SCRIPT_TIME = re.compile(r"^cmdstat_eval\w*:calls=\d+,usec=(\d{1,19})", re.MULTILINE)
_INFO_MEMORY: Command = ("INFO", "memory")
_HOTKEYS_GET: Command = ("HOTKEYS", "GET")  # since Redis 8.6


async def read_contents(fleet: Asker, owners: Sequence[View], by: Balance) -> SlotUsage:
    """Return the key count and memory of each slot that `owners` have. The load is not measured.

    Raises NodeFailed.
    """
    nodes = await asyncio.gather(*(_sample_node(fleet, view) for view in owners))
    sampled_overhead = _min_overhead(nodes)
    inaccurate = [node for node in nodes if node.is_inaccurate(sampled_overhead)]
    await asyncio.gather(*(_measure_all_keys(fleet, node) for node in inaccurate))
    overhead = _min_overhead(nodes)  # compute it again, because some sizes may be more accurate now
    keys: Counter[int] = Counter()
    memory: Counter[int] = Counter()
    for node in nodes:
        memory.update(node.sizes)
        for counts in node.keys.values():
            keys.update(counts)
            if node.has_total:  # its sizes come from MEMORY USAGE, which omits the overhead
                memory.update({slot: overhead * key_count for slot, key_count in counts.items()})
    return SlotUsage(by=by, keys=keys, memory=memory)


async def slot_stats(fleet: Asker, view: View) -> dict[int, dict[str, int]]:
    """Return a node's statistics for each of its slots, or {} if it keeps none. Raises NodeFailed."""
    commands: list[Command] = []
    for start, end in view.me.slots.ranges:
        for low in range(start, end + 1, _MAX_SLOTS):
            high = min(low + _MAX_SLOTS - 1, end)
            commands.append(("CLUSTER", "SLOT-STATS", "SLOTSRANGE", str(low), str(high)))
    replies = await fleet.ask_raw(view.name, *commands, pacing=Pacing(commands=1))
    stats: dict[int, dict[str, int]] = {}
    for reply in replies:
        stats |= parse_slot_stats(reply)
    return stats


async def measure_load(
    fleet: Asker, owners: Sequence[View], wait: Callable[[], Awaitable[None]]
) -> dict[int, int]:
    """Return the CPU time in µs that each slot uses during `wait()`. Raises Refused or NodeFailed."""

    async def read_cpu_times() -> list[dict[int, int]]:
        stats_by_owner = await asyncio.gather(*(slot_stats(fleet, view) for view in owners))
        times_by_owner = []
        for view, stats in zip(owners, stats_by_owner, strict=True):
            if not any("cpu-usec" in fields for fields in stats.values()):
                raise Refused(no_stats_refusal(view))
            times_by_owner.append({slot: fields.get("cpu-usec", 0) for slot, fields in stats.items()})
        return times_by_owner

    before = await read_cpu_times()
    await wait()
    after = await read_cpu_times()
    time_spent = {}
    for old_times, new_times in zip(before, after, strict=True):
        for slot, time in new_times.items():
            time_spent[slot] = time - old_times.get(slot, 0)
    return {slot: time for slot, time in time_spent.items() if time > 0}


async def script_time(fleet: Asker, owners: Sequence[View]) -> int:
    """Return the CPU time in µs that these nodes have spent on scripts so far. Raises NodeFailed."""
    replies = await asyncio.gather(*(fleet.ask(view.name, COMMAND_STATS) for view in owners))
    total = 0
    for [stats] in replies:
        total += sum(int(time) for time in _SCRIPT_TIME.findall(as_text(stats)))
    return total


async def describe_top_key(
    fleet: Asker, view: View, slot: int, contents: SlotUsage, *, read_only: bool
) -> str:
    """Describe the key that best explains an oversized slot, or return "" if the slot is empty.

    With `read_only`, hot key tracking is not started on the server. Raises NodeFailed.
    """
    if contents.by == "load" and not read_only:
        hottest = await _hottest_key(fleet, view.name, slot)
        if hottest:
            return f"its hottest key is {hottest[:_MAX_KEY_CHARS]!r}"
    slots = Slots.from_numbers([slot])
    biggest_key = ""
    biggest_size = 0
    counts_by_database = await count_keys_by_db(fleet, view, slots)
    for database, counts in counts_by_database.items():
        async for batch in iter_key_sizes(fleet, view.name, database, slots, counts):
            for key, size in batch:
                if size > biggest_size:
                    biggest_key = key
                    biggest_size = size
            if contents.by != "memory" and biggest_key:
                break  # any key will do, so skip the rest of this database
    is_big_part_of_slot = contents.by == "memory" and biggest_size > contents.memory[slot] / 10
    if is_big_part_of_slot:
        return f"its biggest key is {biggest_key[:_MAX_KEY_CHARS]!r} ({biggest_size / MEGABYTE:,.1f} MB)"
    return f"one of its keys is {biggest_key[:_MAX_KEY_CHARS]!r}" if biggest_key else ""


async def _hottest_key(fleet: Asker, name: str, slot: int) -> str:
    """Return the key in a slot that currently uses the most CPU time, or "" if the server cannot tell."""
    options = f"METRICS 1 CPU COUNT 1 DURATION {_HOTKEYS_SECONDS} SLOTS 1 {slot}".split()
    [earlier_results] = await fleet.ask(name, _HOTKEYS_GET)
    if earlier_results is not None:
        return ""  # the reply is a user's results, which must be kept, or an older server's error
    [started] = await fleet.ask(name, ("HOTKEYS", "START", *options))
    if started != "OK":
        return ""
    try:
        await asyncio.sleep(_HOTKEYS_SECONDS)
        [hottest] = await fleet.ask(name, _HOTKEYS_GET)
    finally:
        await fleet.ask(name, ("HOTKEYS", "STOP"), ("HOTKEYS", "RESET"))
    # The reply has a single result. The result's last field lists the keys by CPU time, highest first.
    match hottest:
        case [[*_, "by-cpu-time-us", [str() as key, *_]]]:
            return key
    return ""


@dataclass
class _NodeSizes:
    """The key counts and sizes of one node's slots.

    `keys` has the number of keys, by database and then by slot. `sizes` has the estimated bytes, by slot.
    `used` is the total size of all keys according to INFO. It is 0 if the sizes are exact, if no key was
    measured, or if INFO is denied.
    """

    view: View
    keys: Mapping[int, Mapping[int, int]]
    sizes: Counter[int]
    used: int

    @property
    def has_total(self) -> bool:
        """Whether there is a total in `used` to compare `sizes` with."""
        return self.used != 0

    @property
    def overhead(self) -> int:
        """The bytes that each key needs on top of its reported size, capped at a plausible value."""
        unexplained_bytes = max(0, self.used - self.sizes.total())
        return min(_MAX_OVERHEAD_BYTES, unexplained_bytes // max(1, self._key_count))

    def is_inaccurate(self, overhead: int) -> bool:
        """Return whether the sample has missed a big key or is not representative."""
        if not self.has_total:
            return False
        estimate = self.sizes.total() + overhead * self._key_count
        tolerance = _TOLERATED_SHARE * self.used + _TOLERATED_BYTES_PER_KEY * self._key_count
        return abs(self.used - estimate) > tolerance

    @property
    def _key_count(self) -> int:
        return sum(sum(counts.values()) for counts in self.keys.values())


def _min_overhead(nodes: Sequence[_NodeSizes]) -> int:
    """Return the lowest overhead per key of any node.

    A node with a higher overhead may still hold the memory of keys that have moved away.
    """
    return min((node.overhead for node in nodes if node.has_total), default=0)


async def _sample_node(fleet: Asker, view: View) -> _NodeSizes:
    """Sample a few keys from each slot."""
    keys = await count_keys_by_db(fleet, view, view.me.slots)
    stats = await slot_stats(fleet, view)
    exact = {slot: fields["memory-bytes"] for slot, fields in stats.items() if "memory-bytes" in fields}
    if exact:
        return _NodeSizes(view=view, keys=keys, sizes=Counter(exact), used=0)
    sizes: Counter[int] = Counter()
    for database, counts in keys.items():
        sizes.update(await _estimate_sizes(fleet, view.name, database, counts))
    [info] = await fleet.ask(view.name, _INFO_MEMORY)
    if not sizes:  # no key was measured, so there is nothing to compare with the total
        return _NodeSizes(view=view, keys=keys, sizes=sizes, used=0)
    fields, _ = parse_info(info)
    return _NodeSizes(view=view, keys=keys, sizes=sizes, used=data_size(fields))


async def _measure_all_keys(fleet: Asker, node: _NodeSizes) -> None:
    """Replace the estimates in `node.sizes` with the measured sizes of all keys."""
    node.sizes = Counter()
    for database, counts in node.keys.items():
        async for batch in iter_key_sizes(fleet, node.view.name, database, node.view.me.slots, counts):
            for key, size in batch:
                node.sizes[slot_of(key)] += size


async def _estimate_sizes(
    fleet: Asker, name: str, database: int, counts: Mapping[int, int]
) -> dict[int, int]:
    """Estimate how many bytes each slot's keys use. `counts` has the key count of each slot."""
    samples: list[tuple[int, int]] = []  # the slot and size of every sampled key
    note_progress = progress_counter("sample", name, database)
    for slots in batches(list(counts), _MAX_SLOTS):
        commands = getkeys_commands(slots, _SAMPLE_KEYS)
        pacing = Pacing(commands=_PIPELINE_DEPTH)
        replies = await ask_in_db(fleet, name, database, *commands, pacing=pacing, raw=True)
        listed: list[tuple[int, str]] = []
        for slot, reply in zip(slots, replies, strict=True):
            listed += [(slot, key) for key in as_strings(reply)]
        for batch in batches(listed, _PIPELINE_DEPTH):
            key_names = (key for _, key in batch)
            sizes = await ask_per_key(fleet, name, database, "MEMORY USAGE", key_names, asking=False)
            for (slot, _), size in zip(batch, sizes, strict=True):
                if isinstance(size, int):  # None means that the key has just been deleted
                    samples.append((slot, size))
            note_progress()
    sizes_by_slot = group_pairs(samples)
    return {slot: _extrapolate(sizes, counts[slot]) for slot, sizes in sizes_by_slot.items()}


def _extrapolate(samples: Sequence[int], key_count: int) -> int:
    """Estimate how many bytes `key_count` keys use, given the sizes of some of them."""
    if len(samples) >= key_count:
        return sum(samples)
    usual = [size for size in samples if size <= _OUTLIER_FACTOR * median(samples)]
    unsampled_keys = key_count - len(samples)
    unsampled_bytes = sum(usual) * unsampled_keys // len(usual)
    return sum(samples) + unsampled_bytes
