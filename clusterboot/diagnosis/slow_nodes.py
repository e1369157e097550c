"""Which nodes answer far more slowly than the others, and which need more samples to tell. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from statistics import median_low
from typing import NamedTuple

from clusterboot.command_lines import call
from clusterboot.errors import Problem, warning
from clusterboot.nodes.views import grouped
from clusterboot.wording import milliseconds

# A reply is late if it takes at least this many seconds, and this many times as long as is usual.
FLOOR, RATIO = 0.05, 10
# One late reply may be a fork or a lost packet. This many make a node slow.
LATE_REPLIES = 3
# Sampling more nodes at once would keep clusterboot itself busy.
_MAX_SUSPECTS = 16


class Timing(NamedTuple):
    """The seconds that each of the `replies` of a node took, and all questions of the `look` together.

    `slow_command`: its slow log has a command that has just blocked it for at least `FLOOR`.
    """

    replies: tuple[float, ...]
    look: float = 0.0
    slow_command: bool = False
    zone: str | None = None

    @property
    def response(self) -> float:
        """Its response time: the third slowest reply, or the fastest if there are fewer.

        An average would hide a node that is blocked part of the time: most samples fall between the blocks.
        """
        return min(sorted(self.replies)[-LATE_REPLIES:])

    def often_late(self, limit: float) -> bool:
        """Return whether at least `LATE_REPLIES` replies took `limit` seconds or longer."""
        return len(self.replies) >= LATE_REPLIES and self.response >= limit


def usual_times(timings: Mapping[str, Timing]) -> dict[str, float]:
    """Return for each node the response time to compare it with: the median of its zone, or of all nodes."""
    if not timings:
        return {}
    overall = median_low(timing.response for timing in timings.values())
    by_zone = grouped((timing.zone, timing.response) for timing in timings.values() if timing.zone)
    medians = {zone: median_low(responses) for zone, responses in by_zone.items() if len(responses) > 1}

    def usual(timing: Timing) -> float:
        if timing.zone in medians:
            return medians[timing.zone]
        # A node that is alone in its zone may just be far away: its fastest reply shows how far.
        return max(overall, min(timing.replies)) if timing.zone and not timing.slow_command else overall

    return {name: usual(timing) for name, timing in timings.items()}


def late_from(usual: float) -> float:
    """Return the seconds from which a reply is late."""
    return max(FLOOR, RATIO * usual)


def suspects(timings: Mapping[str, Timing]) -> dict[str, float]:
    """Return the nodes that need more samples after the first, each with the time from which one is late.

    The first sample follows other replies, so it tends to find a node between two blocks. Then the slow log
    or the time of the look still shows the problem.
    """
    if len(timings) < 2:
        return {}
    limits = {name: late_from(usual) for name, usual in usual_times(timings).items()}
    usual_look = median_low(timing.look for timing in timings.values())

    def suspect(name: str) -> bool:
        timing = timings[name]
        # The limit rules out distance (even with TLS and login, a look takes fewer than `RATIO` round trips)
        # and a busy machine, on which all looks take long and differ widely.
        held_up = timing.look - usual_look >= max(late_from(timing.response), 2 * usual_look)
        return timing.response >= limits[name] or timing.slow_command or held_up

    slowest_first = sorted(filter(suspect, timings), key=lambda name: -timings[name].response)
    return {name: limits[name] for name in slowest_first[:_MAX_SUSPECTS]}


def slow_nodes(timings: Mapping[str, Timing]) -> Iterator[Problem]:
    """Yield a warning for each node that has answered late several times."""
    for name, usual in usual_times(timings).items():
        timing = timings[name]
        if timing.often_late(late_from(usual)):
            times = f"{milliseconds(timing.response)} instead of {milliseconds(usual)}"
            yield warning(
                "node-slow",
                f"{name} answers far more slowly than the other nodes: {times}.",
                name,
                hint=f"look for slow commands with '{call([name], 'SLOWLOG GET')}'",
            )
