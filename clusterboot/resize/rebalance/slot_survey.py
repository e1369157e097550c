"""Measures the contents of slots for `plan/contents`, without changing anything or delaying clients.

Redis 8.6 and later track memory per slot if configured to. On other servers, a slot's memory is estimated
from a sample of its keys. The sample is not random, because GETKEYSINSLOT always lists the same keys. A big
key in the sample is counted once rather than extrapolated. A big key outside the sample makes the estimate
fall short of the node's total memory, in which case all of that node's keys are measured.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from statistics import median

from clusterboot.base.deadline import progress_counter
from clusterboot.base.slots import Slots, slot_of
from clusterboot.core.keys.big_keys import iter_key_sizes
from clusterboot.core.keys.node_keys import (
    ask_in_db,
    ask_per_key,
    batches,
    count_keys_by_db,
    getkeys_commands,
)
from clusterboot.core.nodes.memory import data_size
from clusterboot.core.nodes.parsing import parse_info
from clusterboot.core.nodes.views import View, group_pairs
from clusterboot.core.plan.contents import SlotUsage, no_stats_refusal
from clusterboot.errors import Refused
from clusterboot.topology.model import Balance
from clusterboot.wire.ask import Asker, Pacing, as_text
from clusterboot.wire.replies import Command, as_list, as_strings

# Keys sampled per slot. With only ten, one big key put the shares off by up to 24 percentage points.
_SAMPLE_KEYS = 30
# A key over this many times the sample's median size is counted once, not extrapolated.
_OUTLIER_FACTOR = 10
# Max slots per request, which limits the memory needed for the replies.
_MAX_SLOTS = 500
# Commands per packet. The server can serve other clients between packets.
_PIPELINE_DEPTH = 200
# Max bytes per key that MEMORY USAGE omits: the key's share of the key and expiry tables.
_MAX_OVERHEAD_BYTES = 100
# How far the estimate may differ from a node's total memory before all its keys are measured: this fraction
# of the total, plus this many bytes per key.
_TOLERATED_SHARE, _TOLERATED_KEY_BYTES = 0.1, 30
# Max characters of a key name to show, and seconds spent finding the hottest key.
_MAX_KEY_CHARS, _HOTKEYS_SECONDS = 100, 2
_INFO_MEMORY: Command = ("INFO", "memory")
_HOTKEYS: Command = ("HOTKEYS", "GET")  # since Redis 8.6


async def read_contents(fleet: Asker, owners: Sequence[View], by: Balance) -> SlotUsage:
    """Return the key count and memory, but not the load, of the slots of `owners`. Raises NodeFailed."""
    nodes = await asyncio.gather(*(_sample_node(fleet, view) for view in owners))
    overhead = _min_overhead(nodes)
    await asyncio.gather(*(_measure_all_keys(fleet, node) for node in nodes if node.is_inaccurate(overhead)))
    overhead = _min_overhead(nodes)
    keys: Counter[int] = Counter()
    memory: Counter[int] = Counter()
    for node in nodes:
        memory.update(node.sizes)
        for counts in node.keys.values():
            keys.update(counts)
            memory.update({slot: overhead * key_count for slot, key_count in counts.items() if node.used})
    return SlotUsage(by, keys, memory)


async def slot_stats(fleet: Asker, view: View) -> dict[int, dict[str, int]]:
    """Return a node's statistics for each of its slots, or nothing if it has none. Raises NodeFailed."""
    starts = ((low, end) for start, end in view.me.slots.ranges for low in range(start, end + 1, _MAX_SLOTS))
    ranges = ((str(low), str(min(low + _MAX_SLOTS - 1, end))) for low, end in starts)
    commands = (("CLUSTER", "SLOT-STATS", "SLOTSRANGE", *bounds) for bounds in ranges)
    stats: dict[int, dict[str, int]] = {}
    for reply in await fleet.ask(view.name, *commands, pacing=Pacing(1)):
        for entry in as_list(reply):
            match entry:
                case [int() as slot, list() as fields]:
                    pairs = zip(fields[::2], fields[1::2], strict=False)
                    stats[slot] = {as_text(name): value for name, value in pairs if isinstance(value, int)}
    return stats


async def measure_load(
    fleet: Asker, owners: Sequence[View], wait: Callable[[], Awaitable[None]]
) -> dict[int, int]:
    """Return each slot's CPU time in µs while `wait()` is awaited. Raises Refused or NodeFailed."""

    async def read_cpu_times() -> list[dict[int, int]]:
        stats = await asyncio.gather(*(slot_stats(fleet, view) for view in owners))
        for view, slots in zip(owners, stats, strict=True):
            if not any("cpu-usec" in fields for fields in slots.values()):
                raise Refused(no_stats_refusal(view))
        return [{slot: fields.get("cpu-usec", 0) for slot, fields in slots.items()} for slots in stats]

    before = await read_cpu_times()
    await wait()
    pairs = zip(before, await read_cpu_times(), strict=True)
    grown = {slot: time - old.get(slot, 0) for old, new in pairs for slot, time in new.items()}
    return {slot: time for slot, time in grown.items() if time > 0}


async def describe_top_key(
    fleet: Asker, view: View, slot: int, contents: SlotUsage, *, read_only: bool
) -> str:
    """Describe the key that best explains an oversized slot, or return "" if the slot is empty.

    With `read_only`, hot key tracking is not started on the server. Raises NodeFailed.
    """
    slots, best = Slots(((slot, slot),)), ("", 0)
    if contents.by == "load" and not read_only and (hottest := await _hottest_key(fleet, view.name, slot)):
        return f"its hottest key is {hottest[:_MAX_KEY_CHARS]!r}"
    for database, keys in (await count_keys_by_db(fleet, view, slots)).items():
        async for batch in iter_key_sizes(fleet, view.name, database, slots, keys):
            best = max((best, *batch), key=lambda key_and_size: key_and_size[1])
            if contents.by != "memory" and best[0]:
                break
    key, size = best
    if contents.by == "memory" and size > contents.memory[slot] / 10:
        return f"its biggest key is {key[:_MAX_KEY_CHARS]!r} ({size / 1e6:,.1f} MB)"
    return f"one of its keys is {key[:_MAX_KEY_CHARS]!r}" if key else ""


async def _hottest_key(fleet: Asker, name: str, slot: int) -> str:
    """Return the key in a slot that currently uses the most CPU time, or "" if the server cannot tell."""
    options = f"METRICS 1 CPU COUNT 1 DURATION {_HOTKEYS_SECONDS} SLOTS 1 {slot}".split()
    [earlier_results] = await fleet.ask(name, _HOTKEYS)
    if earlier_results is not None:
        return ""  # either a user's results are there and must be kept, or the server is too old
    [started] = await fleet.ask(name, ("HOTKEYS", "START", *options))
    if started != "OK":
        return ""
    try:
        await asyncio.sleep(_HOTKEYS_SECONDS)
        [hottest] = await fleet.ask(name, _HOTKEYS)
    finally:
        await fleet.ask(name, ("HOTKEYS", "STOP"), ("HOTKEYS", "RESET"))
    match hottest:
        case [[*_, "by-cpu-time-us", [str() as key, *_]]]:
            return key
    return ""


@dataclass
class _NodeSizes:
    """A node's number of `keys` by database and slot, and the estimated `sizes` of its slots.

    `used` is the total size of all keys according to INFO. It is 0 if the sizes are exact or INFO is denied.
    """

    view: View
    keys: Mapping[int, Mapping[int, int]]
    sizes: Counter[int]
    used: int

    @property
    def overhead(self) -> int:
        """The bytes that each key needs on top of its reported size, capped at a plausible value."""
        return min(_MAX_OVERHEAD_BYTES, max(0, self.used - self.sizes.total()) // max(1, self._key_count))

    def is_inaccurate(self, overhead: int) -> bool:
        """Return whether the sample has missed a big key or is not representative."""
        difference = abs(self.used - self.sizes.total() - overhead * self._key_count)
        tolerance = _TOLERATED_SHARE * self.used + _TOLERATED_KEY_BYTES * self._key_count
        return bool(self.used) and difference > tolerance

    @property
    def _key_count(self) -> int:
        return sum(sum(counts.values()) for counts in self.keys.values())


def _min_overhead(nodes: Sequence[_NodeSizes]) -> int:
    """Return the lowest overhead of any node. Others may still hold memory of keys that have moved away."""
    return min((node.overhead for node in nodes if node.used), default=0)


async def _sample_node(fleet: Asker, view: View) -> _NodeSizes:
    """Sample a few keys from each slot."""
    keys, stats = await count_keys_by_db(fleet, view, view.me.slots), await slot_stats(fleet, view)
    if exact := {slot: fields["memory-bytes"] for slot, fields in stats.items() if "memory-bytes" in fields}:
        return _NodeSizes(view, keys, Counter(exact), 0)
    sizes: Counter[int] = Counter()
    for database, counts in keys.items():
        sizes.update(await _estimate_sizes(fleet, view.name, database, counts))
    [info] = await fleet.ask(view.name, _INFO_MEMORY)
    return _NodeSizes(view, keys, sizes, data_size(parse_info(info)[0]) if sizes else 0)


async def _measure_all_keys(fleet: Asker, node: _NodeSizes) -> None:
    node.sizes = Counter()
    for database, keys in node.keys.items():
        async for batch in iter_key_sizes(fleet, node.view.name, database, node.view.me.slots, keys):
            for key, size in batch:
                node.sizes[slot_of(key)] += size


async def _estimate_sizes(fleet: Asker, name: str, database: int, keys: Mapping[int, int]) -> dict[int, int]:
    """Estimate how many bytes each slot's keys use. `keys` has the key count of each slot."""
    samples: list[tuple[int, int]] = []
    note_progress = progress_counter("sample", name, database)
    for slots in batches([*keys], _MAX_SLOTS):
        commands = getkeys_commands(slots, _SAMPLE_KEYS)
        lists = await ask_in_db(fleet, name, database, *commands, pacing=Pacing(_PIPELINE_DEPTH))
        listed = [(slot, key) for slot, reply in zip(slots, lists, strict=True) for key in as_strings(reply)]
        for batch in batches(listed, _PIPELINE_DEPTH):
            key_names = (key for _, key in batch)
            sizes = await ask_per_key(fleet, name, database, "MEMORY USAGE", key_names, asking=False)
            sized = zip(batch, sizes, strict=True)
            # None means that the key has just been deleted.
            samples += [(slot, size) for (slot, _), size in sized if isinstance(size, int)]
            note_progress()
    return {slot: _extrapolate(sizes, keys[slot]) for slot, sizes in group_pairs(samples).items()}


def _extrapolate(samples: Sequence[int], key_count: int) -> int:
    """Estimate how many bytes `key_count` keys use, given the sizes of some of them."""
    if len(samples) >= key_count:
        return sum(samples)
    usual = [size for size in samples if size <= _OUTLIER_FACTOR * median(samples)]
    return sum(samples) + sum(usual) * (key_count - len(samples)) // len(usual)
