"""How much the time to form a big cluster varies. One slow run in thirty does not show in a median.

Each run is a run of `forming`, without redis-cli.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from statistics import median

from benchmarks import forming
from benchmarks.targets import Target

NODES = 150
RUNS = 30
HEADS = ("server", "runs that became Ready", "fastest s", "median s", "slowest s")
_MAX_TIMES_MEDIAN = 3.0


def measure(kinds: Sequence[str]) -> Iterator[forming.Formed]:
    """Form the same cluster again and again, on each kind of server."""
    for kind in kinds:
        yield from forming.measure(kind, NODES, ("clusterboot",), RUNS)


def _seconds(formed: forming.Formed) -> list[float]:
    return [run.ready for run in formed.runs if run.ready is not None]


def targets(results: Sequence[forming.Formed]) -> Iterator[Target]:
    """Compare the slowest run with the median. A run that fails misses the target."""
    for formed in results:
        seconds = _seconds(formed)
        ratio = round(max(seconds) / median(seconds), 2) if len(seconds) == RUNS else None
        yield Target(f"{formed.server}: slowest run, times the median", _MAX_TIMES_MEDIAN, ratio)


def rows(results: Sequence[forming.Formed]) -> Iterator[tuple[object, ...]]:
    """Yield the rows of the table with HEADS."""
    for formed in results:
        if seconds := _seconds(formed):
            yield formed.server, len(seconds), min(seconds), round(median(seconds), 2), max(seconds)
