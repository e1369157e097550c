"""What a migration says while something prevents its cutover, and when it gives up. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from math import ceil

from clusterboot.base.wording import count_of
from clusterboot.errors import Problem, warning

# An unattended run waits about as long as starting over would take, within these limits.
_MIN_MINUTES = 1
_MAX_MINUTES = 60
# The usual hints for these codes are for a run that has ended.
_HINT_BY_CODE = {
    "other-databases": "close that connection, or let the client use database 0",
    "key-too-busy": "stop its writer until the cutover is done",
    "too-many-writes": "reduce the writes, or wait for a quieter time",
}


def postponed_warning(obstacle: Problem, outlook: str) -> Problem:
    """Return the warning that `obstacle` prevents the cutover. `outlook` says what the run does next."""
    if hint := _HINT_BY_CODE.get(obstacle.code):
        obstacle = obstacle.with_hint(hint)
    message = f"the cutover has to wait: {obstacle.message}"
    postponed = warning(
        "cutover-postponed", message, obstacle.node, source=obstacle.source, **obstacle.remedy
    )
    return postponed.with_remarks(outlook)


class Patience:
    """How long an unattended run keeps trying, from its first failed attempt on."""

    def __init__(self, run_seconds: float, now: float) -> None:
        """Take how long the run has taken so far."""
        minutes = min(_MAX_MINUTES, max(_MIN_MINUTES, ceil(run_seconds / 60)))
        self.ends_at = now + 60 * minutes
        self._reported: set[tuple[str, str | None]] = set()

    def new_warnings(self, obstacles: Sequence[Problem], now: float) -> list[Problem]:
        """Return a warning for each obstacle that is new. A change in its figures does not make it new."""
        minutes_left = max(1, round((self.ends_at - now) / 60))
        outlook = f"clusterboot keeps following, and tries again for {count_of(minutes_left, 'minute')}"
        warnings = []
        for obstacle in obstacles:
            identity = (obstacle.code, obstacle.node)
            if identity not in self._reported:
                self._reported.add(identity)
                warnings.append(postponed_warning(obstacle, outlook))
        return warnings
