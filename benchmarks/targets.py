"""What benchmarks return: results for the JSON files, and the performance targets to compare them with."""

from __future__ import annotations

import statistics
from dataclasses import asdict, dataclass
from typing import Any

SERVER_NAMES = {
    "redis62": "Redis 6.2",
    "redis70": "Redis 7.0",
    "redis86": "Redis 8.6",
    "redis810": "Redis 8.10",
    "valkey81": "Valkey 8.1",
    "valkey91": "Valkey 9.1",
}


class Result:
    """The base class for benchmark results, which are dataclasses. Some hold several `runs`."""

    def document(self) -> dict[str, Any]:
        """Return the entry for the JSON file."""
        return asdict(self)

    def median(self, what: str) -> float | None:
        """Return the median of a value over all runs, or None if any run never reached it."""
        values = [getattr(run, what) for run in self.runs]
        return None if None in values or not values else round(statistics.median(values), 2)


@dataclass(frozen=True)
class Target(Result):
    """A limit and the measured value, both in the unit that `what` names; None if it was never reached."""

    what: str
    limit: float
    measured: float | None

    @property
    def met(self) -> bool:
        """Whether the target was met."""
        return self.measured is not None and self.measured <= self.limit

    def document(self) -> dict[str, Any]:
        """Return the entry for the JSON file."""
        return {**super().document(), "met": self.met}
