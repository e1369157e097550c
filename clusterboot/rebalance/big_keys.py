"""How long the copy of a key blocks its source, and which keys are too big to be copied."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from math import ceil
from typing import NamedTuple

from clusterboot.errors import Problem, refusal
from clusterboot.loop.node_keys import ask_each, ask_in, keys_in, used_databases
from clusterboot.nodes.views import View, number
from clusterboot.slots import Slots, slot_of
from clusterboot.wire.ask import Asker, now, text

# MIGRATE blocks both ends for as long as a key needs, and a node that is silent for its timeout is failed
# over: so a key may need half of it. Measured on Redis 6.2 to 8.10 and Valkey 8.0: 5 ns per byte. For types
# whose members the target adds one by one, also 0.5 to 1.5 µs per member of a hash, a set or a sorted set,
# and 0.2 µs per element of an array. The value for bytes is doubled, for slower machines.
_SECONDS_PER_BYTE = 10e-9
# The command that counts the members, by type, and the seconds for each member.
_MEMBERS = {
    "hash": ("HLEN", 1e-6),
    "set": ("SCARD", 1e-6),
    "zset": ("ZCARD", 1e-6),
    "array": ("ARCOUNT", 0.25e-6),  # since Redis 8.10
}
# A member takes at least 24 bytes if a value is not one piece of memory, and an element of an array 8.
MAX_SECONDS_PER_BYTE = _SECONDS_PER_BYTE + 1e-6 / 24
# MEMORY USAGE can be told to walk through this many members, and needs up to 0.2 µs for each on an idle
# machine. A source that needs longer, because it is slow or busy, needs longer for MIGRATE too.
_WALKED, _SECONDS_PER_STEP, _WALKS = 100_000, 0.2e-6, 3


class Weight(NamedTuple):
    """How much there is to copy: the bytes of a key, and its members if the target adds them one by one."""

    key: str
    size: int = 0
    members: int = 0
    per_member: float = 0.0  # seconds
    slowness: float = 1.0  # of the source

    @property
    def seconds(self) -> float:
        """For how long MIGRATE blocks the source."""
        return self.slowness * (self.size * _SECONDS_PER_BYTE + self.members * self.per_member)


async def measure_key(fleet: Asker, name: str, database: int, key: str) -> Weight:
    """Return the weight of a key, 0 if it does not exist any more. Raises NodeFailed."""

    async def seconds(*command: str) -> float:
        start = now()
        await ask_in(fleet, name, database, command)
        return now() - start

    size, kind = await ask_in(fleet, name, database, ("MEMORY", "USAGE", key), ("TYPE", key))
    if not isinstance(size, int) or text(kind) not in _MEMBERS:
        return Weight(key, size if isinstance(size, int) else 0)
    count, per_member = _MEMBERS[text(kind)]
    [members] = await ask_in(fleet, name, database, (count, key))
    if not isinstance(members, int) or members < _WALKED:
        return Weight(key, size, members if isinstance(members, int) else 0, per_member)
    walk = ("MEMORY", "USAGE", key, "SAMPLES", str(_WALKED))
    round_trip = min([await seconds("TYPE", key) for _ in range(_WALKS)])
    walk_seconds = min([await seconds(*walk) for _ in range(_WALKS)]) - round_trip
    return Weight(key, size, members, per_member, max(1.0, walk_seconds / _WALKED / _SECONDS_PER_STEP))


async def too_big(
    fleet: Asker, source: View, slots: Slots, keys: Mapping[int, int], node_timeout: float
) -> list[Problem]:
    """Return a refusal for the biggest key in `slots` if its copy would block `source` too long.

    `keys` has the number of keys by slot. Does not ask if all data of the source together is small enough.
    Raises NodeFailed.
    """
    allowed = node_timeout / 2
    light = allowed / MAX_SECONDS_PER_BYTE
    if 0 < number(source.info.get("used_memory_dataset", "")) < light:
        return []
    biggest = Weight("")
    for database in used_databases(source):
        async for batch in sizes_in(fleet, source.name, database, slots, keys):
            for key, size in batch:
                if size > light:
                    weight = await measure_key(fleet, source.name, database, key)
                    biggest = max(biggest, weight, key=lambda weight: weight.seconds)
    return [blocks_too_long(source, biggest, node_timeout)] if biggest.seconds > allowed else []


async def sizes_in(
    fleet: Asker, name: str, database: int, slots: Slots, keys: Mapping[int, int]
) -> AsyncIterator[list[tuple[str, int]]]:
    """Yield the keys in `slots` of one database with their bytes, some at a time."""
    async for batch in keys_in(fleet, name, database, slots, keys):
        sizes = await ask_each(fleet, name, database, "MEMORY USAGE", batch, asking=False)
        # None: the key has just been deleted.
        yield [(key, size) for key, size in zip(batch, sizes, strict=True) if isinstance(size, int)]


def blocks_too_long(
    source: View, weight: Weight, node_timeout: float, took: float = 0.0, *, opened: bool = False
) -> Problem:
    """Return the refusal to copy a key; `took` is for how long a MIGRATE has tried it in vain.

    Its slot can only stay at the source if it is not `opened`.
    """
    seconds = max(weight.seconds, 2 * took)
    slot = slot_of(weight.key)
    # The first MIGRATE waits for a quarter of the timeout, and a machine may get busier.
    enough = 1000 * ceil(4 * seconds + 1)
    hint = f"for the move, set cluster-node-timeout to {enough} on all nodes, or split the key; "
    if opened or slot in source.me.marked:
        hint += "then run the same command again: it goes on from here"
    else:
        hint += f"or let slot {slot} stay on {source.name} (slots in the topology)"
    message = f"{_shown(source, weight)}: copying it would block {source.name} for about {seconds:.1f} s, "
    message += f"and after {node_timeout:g} s without an answer it would be failed over."
    return refusal("key-too-big", message, source.name, hint=hint)


# The default of client-query-buffer-limit.
_QUERY_BUFFER = 2**30


def exceeds_protocol(source: View, target: View, weight: Weight) -> Problem:
    """Return the refusal to copy a key which `target` does not take in one piece."""
    enough = weight.size * 5 // 4
    also = " and client-query-buffer-limit" if enough > _QUERY_BUFFER else ""
    what = f"that is more than {target.name} takes in one piece (proto-max-bulk-len)"
    hint = f"for the move, set proto-max-bulk-len{also} to {enough} on {target.name}, or split the key; then "
    hint += "run the same command again: it goes on from here"
    return refusal("key-too-big", f"{_shown(source, weight)}: {what}.", source.name, target.name, hint)


def _shown(source: View, weight: Weight) -> str:
    members = f"{weight.members:,} members and " if weight.members else ""
    return f"the key {weight.key!r} on {source.name} has {members}{weight.size / 1e6:,.0f} MB"
