"""Limits how many keys and slots are copied at a time, so that clients barely notice. Pure.

Slots are copied in batches, called windows. Two things affect clients. The first is how long each MIGRATE
call takes, because the call blocks the source until the target replies. The second is how long a slot stays
open. While a slot is open, commands on several of its keys get TRYAGAIN, and clients give up after a few
retries. valkey-py and redis-py give up after about three sleeps of 50 ms.

The size of a call depends on its keys and bytes, never on how long earlier calls took. On a busy machine,
every call is slow, so smaller calls would only keep slots open for longer.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import ceil
from typing import ClassVar

from clusterboot.base.slots import leading_slots


class CopyPace:
    """Decides how fast one source copies its keys.

    "Work" is the estimated time, in seconds, for which copying some keys blocks the source.

    `key_bytes` maps a slot to the average size of its keys. It may omit a slot whose keys are all small.
    `key_counts` maps a slot to the number of keys that it had when it was measured. `round_trip` is the
    round-trip time between clusterboot and the source in seconds, or 0 if that time is unknown.

    `JobPace`, the counterpart for atomic slot migration, also has `exclusive` and `next_window`.
    """

    # A target imports from one source at a time. MIGRATE blocks both the source and the target, so two
    # sources would wait for each other.
    exclusive: ClassVar = True
    # The work per key and per byte, as measured on an idle machine.
    _KEY_WORK = 6e-6
    _BYTE_WORK = 5e-9
    # The most work in one MIGRATE.
    _CALL_WORK = 0.001
    # The most work in all calls in flight together. After a stall, the source runs these calls back to back.
    _FLIGHT_WORK = 0.006
    # A slot's keys are listed and then moved. One listing returns keys for at most this much work.
    _LISTING_WORK = 0.025
    # The calls in flight share one timeout. More than two calls are allowed only if each call's share is at
    # least this long, because a timeout can bring back a deleted key (see `moves/resurrected_keys`).
    _MIN_TIMEOUT_SECONDS = 1.25
    # A slot's keys are measured again if the slot has gained more than this many keys.
    _MAX_NEW_KEYS = 16
    # The keys are also measured again if the latest calls took this much longer than expected, on average.
    _MAX_EXCESS_SECONDS = 0.02
    # Copying a window's keys should take this many seconds.
    _WINDOW_SECONDS = 0.05
    # A window may take this many round trips in addition to `_WINDOW_SECONDS`.
    _WINDOW_ROUND_TRIPS = 8
    # Slow copying never reduces a window below this much work, or the window's fixed cost would dominate.
    _MIN_WINDOW_WORK = 0.008
    # The maximum number of slots in a window. The target receives all of them together.
    _MAX_SLOTS = 64
    # If the target's replicas take longer than this to catch up, windows shrink.
    _MAX_LAG_SECONDS = 0.25
    # Lagging replicas never shrink a window below this share of its usual work.
    _MIN_SHARE = 0.04
    # For each slot in a window, the target must already own this many slots. If the target had no slots, a
    # client may not know the target until a MOVED reply names it. redis-py and valkey-py fail if an ASK reply
    # names the target first. This ratio makes it likely that MOVED comes first.
    _SERVED_PER_SLOT = 20

    def __init__(self, key_bytes: Mapping[int, float], key_counts: Mapping[int, int]) -> None:
        self._key_counts = key_counts
        self._were_calls_slow = False
        self.key_bytes = dict(key_bytes)
        self.round_trip = 0.0
        self._slowness = 1.0  # how many seconds one second of estimated work really takes
        # The share of its usual work that a window gets. It drops below 1 when the target's replicas lag.
        self._window_share = 1.0

    def work(self, slot: int, keys: int = 1) -> float:
        """Return the work of copying the given number of `keys` from a slot."""
        return keys * (self._KEY_WORK + self._BYTE_WORK * self.key_bytes.get(slot, 0))

    def next_window(self, remaining: Sequence[int], keys: Mapping[int, int], served: int) -> Sequence[int]:
        """Return as many of the leading slots in `remaining` as fit in one window, but at least one.

        `keys` maps each nonempty slot to its key count. `served` is the number of slots that the target owns.
        """
        max_slots = min(self._MAX_SLOTS, served // self._SERVED_PER_SLOT)
        candidates = remaining[: max(1, max_slots)]
        window_seconds = self._WINDOW_SECONDS + self._WINDOW_ROUND_TRIPS * self.round_trip
        usual_work = max(self._MIN_WINDOW_WORK, window_seconds / self._slowness)
        max_work = self._window_share * usual_work
        work_by_slot = {slot: self.work(slot, keys.get(slot, 0)) for slot in candidates}
        return leading_slots(candidates, work_by_slot, max_work)

    def may_have_grown(self, slot: int, keys: int) -> bool:
        """Return whether a slot may have grown much since it was measured. `keys` is its key count now."""
        if self._were_calls_slow:
            return True  # slow calls suggest that the keys have become larger
        measured_keys = self._key_counts.get(slot, 0)
        return keys > measured_keys + self._MAX_NEW_KEYS

    def keys_per_listing(self, slot: int) -> int:
        """Return how many keys of a slot to list and move before the slot is listed again."""
        return ceil(self._LISTING_WORK / self.work(slot, keys=1))

    def keys_per_call(self, slot: int, keys: int) -> int:
        """Return how many of a slot's `keys` go into each MIGRATE.

        Most slots fit in one call. The keys of such a slot move together, so clients get no TRYAGAIN.
        """
        calls = ceil(self.work(slot, keys) / self._CALL_WORK)
        return ceil(keys / calls)  # spread the keys evenly over the calls

    def depth(self, call_work: float, timeout: float) -> int:
        """Return how many calls may be in flight at once.

        Each call has up to `call_work` of work, and the calls share `timeout` seconds.

        A nearby source gets one call at a time, so that it can serve its clients in the pause between calls.
        If the calls are small, the source gets two at a time, because the pauses would otherwise take longer
        than the calls. A distant source gets more calls, to cover the round trip.
        """
        allowed_by_work = self._FLIGHT_WORK / call_work
        allowed_by_timeout = timeout // self._MIN_TIMEOUT_SECONDS
        allowed_by_both = min(allowed_by_work, allowed_by_timeout)
        max_depth = max(2, allowed_by_both)  # two calls are always allowed
        are_calls_small = 2 * call_work <= self._CALL_WORK
        nearby_depth = 2 if are_calls_small else 1
        calls_per_round_trip = self.round_trip / self._CALL_WORK
        wanted_depth = nearby_depth + calls_per_round_trip
        return round(min(wanted_depth, max_depth))

    def record_copy(self, calls: int, work: float, seconds: float) -> None:
        """Record that one pipeline of MIGRATEs took `seconds`.

        This adjusts the window size, and tells `may_have_grown` whether the calls were slow.
        """
        excess_per_call = (seconds - work) / calls
        self._were_calls_slow = excess_per_call > self.round_trip + self._MAX_EXCESS_SECONDS
        latest_slowness = max(1.0, (seconds - self.round_trip) / work)
        self._slowness += (latest_slowness - self._slowness) / 4  # a moving average

    def record_lag(self, seconds: float) -> None:
        """Adjust the window size after the target's replicas took `seconds` to catch up with a window."""
        # Asking the target and then its replicas takes two round trips, even if nothing lags.
        is_lagging = seconds > self._MAX_LAG_SECONDS + 2 * self.round_trip
        factor = 0.5 if is_lagging else 1.25
        share = max(self._MIN_SHARE, self._window_share * factor)
        self._window_share = min(1.0, share)


def first_window(slots: Sequence[int], keys: Mapping[int, int]) -> Sequence[int]:
    """Return the first window for a target without slots: just the slot with the fewest keys.

    If a primary dies while it owns no slots, its replica is not promoted. So the target should own a slot
    before it receives many keys.
    """
    return [min(slots, key=lambda slot: keys.get(slot, 0))]
