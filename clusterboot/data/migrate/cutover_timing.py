"""Decides when a migration is ready to cut over, and when it may pause writes. Pure."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping
from math import ceil, inf

from clusterboot.base.wording import duration, milliseconds, quoted_key
from clusterboot.errors import Problem, not_ready, refusal, warning

# One round of copying may take at most this share of the pause. The reason is that a cutover needs two rounds
# and a few checks.
ROUND_SHARE = 1 / 4
# A round takes at least this much longer than its round trips.
_WORK_FACTOR = 1.1
# The highest value that --max-pause accepts, in seconds.
LONGEST_PAUSE = 60
# An attempt ends once the remaining work has not shrunk for this many seconds, and also for this many rounds.
_PATIENCE_SECONDS = 10.0
_PATIENCE_ROUNDS = 5
# The work counts as shrunk once the time that it needs falls below this share of the baseline. That shorter
# time then becomes the baseline.
_SHRUNK_SHARE = 0.9
_QUIETER_TIME_ADVICE = (
    "if the writers can stop, use 'clusterboot restore' instead. Otherwise, wait for a quieter time"
)
PAUSES_PER_MINUTE = 5
_SECONDS_BETWEEN_PAUSES = 1.0
OVERLOAD_WARNING = warning(
    "too-many-writes",
    "following the source's writes leaves almost no time for the other keys.",
    hint="reduce the writes if you can. The run continues, and speeds up once they drop",
)


class Pauses:
    """Spaces out the pauses of a run, because each one delays the application."""

    def __init__(self) -> None:
        self._ended_at: deque[float] = deque(maxlen=PAUSES_PER_MINUTE)

    def record_end(self, now: float) -> None:
        """Record that a pause has just ended."""
        self._ended_at.append(now)

    def seconds_until_next(self, now: float) -> float:
        """Return how long the next pause has to wait."""
        earliest = now
        if self._ended_at:
            earliest = max(earliest, self._ended_at[-1] + _SECONDS_BETWEEN_PAUSES)
        if len(self._ended_at) == PAUSES_PER_MINUTE:
            earliest = max(earliest, self._ended_at[0] + 60)
        return earliest - now


class CatchUp:
    """One attempt to bring the remaining work down to what fits in a pause of `max_pause` seconds."""

    def __init__(self, max_pause: float, now: float) -> None:
        self._max_pause = max_pause
        self._needed_seconds = inf
        self._long_rounds = 0  # how many rounds in a row were too long, even without the slow keys
        self._baseline_seconds = inf
        self._shrunk_at = now
        self._rounds_since_shrunk = 0

    def record_round(self, seconds: float, slow_keys: Mapping[bytes, float], now: float) -> None:
        """Record a round that took `seconds`.

        `slow_keys` has the huge keys that still have to be copied, with the seconds that each key needs.
        """
        self._needed_seconds = seconds + sum(slow_keys.values())
        if seconds > ROUND_SHARE * self._max_pause:
            self._long_rounds += 1
        else:
            self._long_rounds = 0
        self._rounds_since_shrunk += 1
        if self._needed_seconds < _SHRUNK_SHARE * self._baseline_seconds:
            self._baseline_seconds = self._needed_seconds
            self._shrunk_at = now
            self._rounds_since_shrunk = 0

    @property
    def is_ready(self) -> bool:
        """Whether the work that remained after the last round fits in the pause."""
        return self._needed_seconds <= ROUND_SHARE * self._max_pause

    @property
    def waits_for_slow_keys(self) -> bool:
        """Whether the last round would have fit, had it not been for the slow keys."""
        return not self.is_ready and self._long_rounds == 0

    @property
    def rounds_stay_too_long(self) -> bool:
        """Whether the last two rounds were too long, and no shorter than the earlier ones."""
        return self._long_rounds >= 2 and self._rounds_since_shrunk >= 2

    def is_hopeless(self, now: float) -> bool:
        """Return whether the remaining work has stopped shrinking."""
        return self._rounds_since_shrunk >= _PATIENCE_ROUNDS and now - self._shrunk_at >= _PATIENCE_SECONDS


def _or_longer_pause(round_seconds: float, max_pause: float) -> str:
    """Return the end of a hint that suggests a longer pause, or "" if it would exceed LONGEST_PAUSE.

    The suggestion is doubled, because the next run's rounds may take twice as long.
    """
    needed_pause = round_seconds / ROUND_SHARE
    suggested_pause = ceil(2 * max(needed_pause, max_pause))
    return f", or add --max-pause {suggested_pause}" if suggested_pause <= LONGEST_PAUSE else ""


def distance_refusal(source_seconds: float, target_seconds: float, max_pause: float) -> Problem | None:
    """Return a refusal if the round trips to both sides would make even a round of plain copies too slow."""
    round_seconds = 2 * (source_seconds + target_seconds)
    if round_seconds <= ROUND_SHARE * max_pause:
        return None
    message = f"{_distances(source_seconds, target_seconds)}, too long for a pause of {duration(max_pause)}."
    return refusal("cannot-follow", message, hint=_distance_hint(source_seconds, target_seconds, max_pause))


def distance_warnings(source_seconds: float, target_seconds: float, max_pause: float) -> Iterator[Problem]:
    """Yield a warning if the round trips would make a round of mixed writes too slow."""
    if _mixed_round_seconds(source_seconds, target_seconds) > ROUND_SHARE * max_pause:
        message = f"{_distances(source_seconds, target_seconds)}, "
        message += f"so the cutover may never fit in a pause of {duration(max_pause)}."
        hint = _distance_hint(source_seconds, target_seconds, max_pause)
        yield warning("pause-too-short", message, hint=hint)


def _mixed_round_seconds(source_seconds: float, target_seconds: float) -> float:
    """Estimate a round: it reads the offset and the keys, and replays, checks memory, copies and deletes."""
    return _WORK_FACTOR * (2 * source_seconds + 4 * target_seconds)


def _distances(source_seconds: float, target_seconds: float) -> str:
    to_source = milliseconds(source_seconds)
    to_target = milliseconds(target_seconds)
    return f"a round trip takes {to_source} to the source and {to_target} to the target"


def _distance_hint(source_seconds: float, target_seconds: float, max_pause: float) -> str:
    round_seconds = _mixed_round_seconds(source_seconds, target_seconds)
    farther_side = "source" if source_seconds > target_seconds else "target"
    return f"run clusterboot closer to the {farther_side}{_or_longer_pause(round_seconds, max_pause)}"


def slow_round_problem(round_seconds: float, slow_keys: Mapping[bytes, float], max_pause: float) -> Problem:
    """Return why the remaining work does not fit in the pause."""
    slow_seconds = sum(slow_keys.values())
    longer_pause_advice = _or_longer_pause(round_seconds + slow_seconds, max_pause)
    if slow_seconds > round_seconds:
        slowest_key = max(slow_keys, key=lambda name: slow_keys[name])
        message = f"the key {quoted_key(slowest_key)} keeps being rewritten, and copying it takes "
        message += f"{duration(slow_keys[slowest_key])}."
        return not_ready("key-too-busy", message, hint=f"stop its writer{longer_pause_advice}")
    message = f"the target stays {duration(round_seconds)} behind, but a pause of {duration(max_pause)} "
    message += f"allows only {duration(ROUND_SHARE * max_pause)}."
    return not_ready("too-many-writes", message, hint=f"{_QUIETER_TIME_ADVICE}{longer_pause_advice}")


def overflow_problem(node: str) -> Problem:
    """Return the problem for a backlog that would use up this machine's memory."""
    message = f"{node} gets more writes than clusterboot can follow."
    return not_ready("too-many-writes", message, node, hint=_QUIETER_TIME_ADVICE)
