"""Limits how many keys are replayed, because the cutover has work to do for each of them. Pure."""

from __future__ import annotations

from collections import OrderedDict

# Checking a key and setting its TTL takes up to 25 µs, so these keys leave a third of the pause for the rest.
_KEYS_PER_PAUSE_SECOND = 25_000
# This many are replayed whatever their type, and however short the pause is.
_MIN_KEYS_PER_SHARD = 1000
# A stream counts as this many keys, because the cutover also copies the read counts of its groups.
_STREAM_COST = 8
# A key makes room for another one only after this long without a write. That costs one more copy of the key,
# so it must be rare.
_IDLE_SECONDS = 300.0


def keys_per_shard(max_pause: float, shards: int) -> int:
    """Return how many keys of each of the source's shards may be replayed."""
    return max(_MIN_KEYS_PER_SHARD, int(_KEYS_PER_PAUSE_SECOND * max_pause / shards))


class ReplayBudget:
    """The replayed keys that count toward a `limit`."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._written_at: OrderedDict[bytes, float] = OrderedDict()  # the longest idle key comes first
        self._streams: set[bytes] = set()

    @property
    def room(self) -> int:
        """How many more keys fit. This is negative if too many keys have turned out to be streams."""
        other_keys = len(self._written_at) - len(self._streams)
        cost = other_keys + _STREAM_COST * len(self._streams)
        guaranteed = min(self._limit, _MIN_KEYS_PER_SHARD)
        return max(self._limit - cost, guaranteed - len(self._written_at))

    def add(self, key: bytes, now: float) -> None:
        """Count a key."""
        self._written_at[key] = now

    def remove(self, key: bytes) -> None:
        """Stop counting a key, if it was counted."""
        self._written_at.pop(key, None)
        self._streams.discard(key)

    def note_write(self, key: bytes, now: float, *, is_stream: bool) -> None:
        """Record a replayed write to a key, if the key is counted."""
        if key in self._written_at:
            self._written_at[key] = now
            self._written_at.move_to_end(key)
            if is_stream:
                self._streams.add(key)

    def make_room(self, wanted: int, now: float) -> list[bytes]:
        """Remove and return the keys above the limit, and then idle keys until `wanted` more keys fit."""
        removed = []
        while self._written_at and self.room < wanted:
            key, written_at = next(iter(self._written_at.items()))
            is_idle = now - written_at >= _IDLE_SECONDS
            if self.room >= 0 and not is_idle:
                break
            self.remove(key)
            removed.append(key)
        return removed
