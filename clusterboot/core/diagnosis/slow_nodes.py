"""Finds nodes that answer much more slowly than the rest, and nodes that need more samples. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from statistics import median_low
from typing import NamedTuple

from clusterboot.base.command_lines import call_line
from clusterboot.base.wording import milliseconds
from clusterboot.core.nodes.views import group_pairs
from clusterboot.errors import Problem, warning

# A reply counts as late only if it takes at least this many seconds.
MIN_LATE_SECONDS = 0.05
# A late reply must also take at least this many times the usual response time.
LATE_RATIO = 10
# A node counts as slow after this many late replies. A single late reply may be due to a fork or a lost
# packet.
LATE_REPLIES = 3
# The maximum number of nodes that get more samples. Sampling more in parallel would keep clusterboot busy.
_MAX_SUSPECTS = 16


class Timing(NamedTuple):
    """A node's timings, in seconds.

    `replies` has the time of each sampled reply. `look` is the total time that the node took to answer all
    queries of one look at the cluster. `slow_command` is true if the node's slow log has a recent command
    that took at least `MIN_LATE_SECONDS`.
    """

    replies: tuple[float, ...]
    look: float = 0.0
    slow_command: bool = False
    zone: str | None = None

    @property
    def response(self) -> float:
        """The node's response time: its third slowest reply, or its fastest if there are fewer than three.

        An average would hide a node that is blocked part of the time, since most samples miss the stalls.
        """
        slowest_few = sorted(self.replies)[-LATE_REPLIES:]
        return min(slowest_few)

    def is_often_late(self, limit: float) -> bool:
        """Return whether at least `LATE_REPLIES` replies took `limit` seconds or longer."""
        # `response` is the fastest of the `LATE_REPLIES` slowest replies, so if it is late, all of them are.
        return len(self.replies) >= LATE_REPLIES and self.response >= limit


def usual_times(timings: Mapping[str, Timing]) -> dict[str, float]:
    """Return each node's baseline response time: the median of its zone, or of all nodes."""
    if not timings:
        return {}
    overall = median_low(timing.response for timing in timings.values())
    by_zone = group_pairs((timing.zone, timing.response) for timing in timings.values() if timing.zone)
    medians = {zone: median_low(responses) for zone, responses in by_zone.items() if len(responses) > 1}

    def baseline(timing: Timing) -> float:
        if timing.zone in medians:
            return medians[timing.zone]
        # The only node in a zone may simply be far away. So use its fastest reply as its baseline, unless
        # the overall median is higher. A node with a slow command gets no such allowance.
        if timing.zone and not timing.slow_command:
            return max(overall, min(timing.replies))
        return overall

    return {name: baseline(timing) for name, timing in timings.items()}


def late_threshold(usual: float) -> float:
    """Return the threshold, in seconds, at which a reply counts as late."""
    return max(MIN_LATE_SECONDS, LATE_RATIO * usual)


def nodes_to_resample(timings: Mapping[str, Timing]) -> dict[str, float]:
    """Return the nodes that need more than one sample, each with its threshold for a late reply.

    A node is a suspect if its first sample was late. But that sample is taken right after the node has sent
    other replies, so it tends to fall between two stalls. A node is therefore also a suspect if its slow log
    has a slow command, or if its look was slow.
    """
    if len(timings) < 2:
        return {}
    late_thresholds = {name: late_threshold(usual) for name, usual in usual_times(timings).items()}
    usual_look = median_low(timing.look for timing in timings.values())

    def is_suspect(name: str) -> bool:
        timing = timings[name]
        # A look counts as slow only if its extra time reaches both allowances below.
        # The first allows for a node that is just far away. Even with TLS and login, a look takes fewer than
        # `LATE_RATIO` round trips.
        distance_allowance = late_threshold(timing.response)
        # The second allows for a busy machine, where all looks are slow and vary widely.
        load_allowance = 2 * usual_look
        extra_seconds = timing.look - usual_look
        slow_look = extra_seconds >= max(distance_allowance, load_allowance)
        return timing.response >= late_thresholds[name] or timing.slow_command or slow_look

    def response_time(name: str) -> float:
        return timings[name].response

    suspects = [name for name in timings if is_suspect(name)]
    slowest_first = sorted(suspects, key=response_time, reverse=True)
    return {name: late_thresholds[name] for name in slowest_first[:_MAX_SUSPECTS]}


def slow_node_warnings(timings: Mapping[str, Timing]) -> Iterator[Problem]:
    """Yield a warning for each node that has answered late several times."""
    for name, usual in usual_times(timings).items():
        timing = timings[name]
        if timing.is_often_late(late_threshold(usual)):
            times = f"{milliseconds(timing.response)} instead of {milliseconds(usual)}"
            message = f"{name} answers much more slowly than the other nodes: {times}."
            hint = f"check for slow commands with '{call_line([name], 'SLOWLOG GET')}'"
            yield warning("node-slow", message, name, hint=hint)
