"""Limits how many keys and slots are copied at a time, so that clients barely notice. Pure.

Slots are copied in batches, called windows. MIGRATE blocks the source until the target replies, so clients
are affected by how long each call takes, and by how long a slot stays open. While a slot is open, commands on
several of its keys get TRYAGAIN, and clients give up after a few retries. valkey-py and redis-py give up
after about three sleeps of 50 ms.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import inf
from typing import ClassVar


def leading_slots(slots: Sequence[int], keys: Mapping[int, int], limit: float) -> Sequence[int]:
    """Return the leading `slots` that hold at most `limit` keys in total, but at least one slot."""
    total = 0
    for index, slot in enumerate(slots):
        total += keys.get(slot, 0)
        if index and total > limit:
            return slots[:index]
    return slots


class CopyPace:
    """How fast one source copies its keys. `batch_size` is the current maximum number of keys per MIGRATE.

    `JobPace`, the counterpart for atomic slot migration, also has `exclusive` and `next_window`.
    """

    # A target imports from one source at a time. MIGRATE blocks both the source and the target, so two
    # sources would wait for each other.
    exclusive: ClassVar = True
    # How many seconds the keys of one MIGRATE should block the source, unless the round trip takes longer.
    _BLOCK_SECONDS = 0.0003
    _INITIAL_KEYS, _MAX_KEYS = 4, 400
    # How many seconds it may take to copy a window's keys. When replicas lag, the budget shrinks from
    # _MAX_SECONDS down to _MIN_SECONDS.
    _MAX_SECONDS, _MIN_SECONDS = 0.025, 0.001
    # The maximum number of slots in a window. The target receives all of them together.
    _MAX_SLOTS = 64
    # How many seconds the target's replicas may take to catch up after a window.
    _MAX_LAG_SECONDS = 0.25
    # A client may not know a node that had no slots until a MOVED reply sends it there. If an ASK reply sends
    # it there first, redis-py and valkey-py fail. To make that unlikely, the target must own this many slots
    # for each slot in a window.
    _SERVED_PER_SLOT = 20

    def __init__(self) -> None:
        self.batch_size = self._INITIAL_KEYS
        self._window_seconds = self._MAX_SECONDS
        self._call_seconds = inf  # the fixed cost of a MIGRATE, measured on the first small calls
        self._key_seconds = 0.00002  # the additional cost of each key

    def next_window(self, remaining: Sequence[int], keys: Mapping[int, int], served: int) -> Sequence[int]:
        """Return as many of the leading slots in `remaining` as fit in one window, but at least one.

        `keys` maps each nonempty slot to its key count. `served` is the number of slots that the target owns.
        """
        limit = max(1, min(self._MAX_SLOTS, served // self._SERVED_PER_SLOT))
        return leading_slots(remaining[:limit], keys, self._window_seconds / max(self._key_seconds, 1e-9))

    def record_calls(self, calls: int, keys: int, seconds: float) -> None:
        """Adjust the pace after `calls` MIGRATEs moved a total of `keys` keys in `seconds`."""
        duration, size = seconds / calls, keys / calls
        self._call_seconds = min(self._call_seconds, duration)
        # A call may be slow because the host is busy, or because there are large keys nearby.
        change = (duration - self._call_seconds) / size - self._key_seconds
        self._key_seconds += change / 8 if change > 0 else change / 2
        # If the round trip takes longer than the keys do, smaller batches would only mean more calls.
        limit = int(max(self._BLOCK_SECONDS, self._call_seconds) / max(self._key_seconds, 1e-6))
        if limit < self.batch_size:
            self.batch_size = max(1, limit)
        elif size > self.batch_size / 2:
            self.batch_size = min(self._MAX_KEYS, limit, self.batch_size * 3 // 2 + 1)

    def record_lag(self, seconds: float) -> None:
        """Adjust the window size after the target's replicas took `seconds` to catch up with a window."""
        factor = 0.5 if seconds > self._MAX_LAG_SECONDS else 1.25
        self._window_seconds = min(self._MAX_SECONDS, max(self._MIN_SECONDS, self._window_seconds * factor))


def first_window(slots: Sequence[int], keys: Mapping[int, int]) -> Sequence[int]:
    """Return the first window for a target without slots: just the slot with the fewest keys.

    If a primary dies while it owns no slots, its replica is not promoted. So the target should own a slot
    before it receives many keys.
    """
    return [min(slots, key=lambda slot: keys.get(slot, 0))]
