"""Measures the nodes' response times for `status`. `diagnosis/slow_nodes` evaluates them."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from clusterboot.core.diagnosis.slow_nodes import MIN_LATE_SECONDS, Timing, nodes_to_resample
from clusterboot.core.nodes.views import View, to_int
from clusterboot.core.observe.look import Look
from clusterboot.core.observe.survey import SMALL_CLUSTER
from clusterboot.errors import NodeFailed
from clusterboot.topology import Topology
from clusterboot.wire.ask import CLUSTER_INFO, Asker, now
from clusterboot.wire.replies import Command, Reply, as_list

_SAMPLE_COMMAND = CLUSTER_INFO  # PING would need another ACL rule
_SLOW_LOG: Command = ("SLOWLOG", "GET", "5")
# Max seconds to wait for one node's first sample before starting on the next node. If all nodes were sampled
# together, each measurement would include the time that clusterboot spends on the other replies.
_STAGGER_SECONDS = 0.001
# Seconds between the samples of a node that seems slow.
_POLL_SECONDS = 0.02
# Sampling of a node that seems slow stops once its replies have been on time for this many seconds.
_ON_TIME_SECONDS = 1.5
# Seconds between ticks. While clusterboot waits for a reply, a late tick shows that clusterboot has stalled.
_TICK_SECONDS = 0.002
# Min seconds for measuring, even if a silent node has used up the time limit.
_MIN_SECONDS = 0.3
# Seconds for which a slow command counts as recent. Slow log timestamps are whole seconds.
_RECENT_SECONDS = 3


async def time_nodes(fleet: Asker, topology: Topology, look: Look, until: float) -> dict[str, Timing]:
    """Return the timing of each node in `look` that still answers by `until` (loop time)."""
    zones = {node.name: node.zone for node in topology.nodes if node.name in look.views}
    names = list(zones)  # in topology order
    # In a large cluster, ignore how long the look took. Its queries spent most of that time waiting in
    # clusterboot's own queue.
    look_seconds = look.seconds if len(names) <= SMALL_CLUSTER else {}
    timings: dict[str, Timing] = {}

    async def take_first_sample(name: str) -> None:
        with suppress(NodeFailed):
            # Read the slow log first. That query reconnects if necessary, so the sample after it does not
            # include the time to connect.
            log, log_seconds = await _time_command(fleet, name, _SLOW_LOG)
            _reply, seconds = await _time_command(fleet, name, _SAMPLE_COMMAND)
            slow_command = _has_slow_command(log, look.views[name])
            # The slow log query is not a sample, so its time counts as part of the look.
            look_total = log_seconds + look_seconds.get(name, 0.0)
            timings[name] = Timing(
                replies=(seconds,), look=look_total, slow_command=slow_command, zone=zones[name]
            )

    async def take_more_samples(name: str, late_seconds: float) -> None:
        last_late = now()
        with suppress(NodeFailed):
            while now() - last_late < _ON_TIME_SECONDS:
                if timings[name].is_often_late(late_seconds):
                    return  # the samples so far already prove that the node is slow
                await asyncio.sleep(_POLL_SECONDS)
                _reply, seconds = await _time_command(fleet, name, _SAMPLE_COMMAND)
                timing = timings[name]
                timings[name] = timing._replace(replies=(*timing.replies, seconds))
                if seconds >= late_seconds:
                    last_late = now()

    end = max(until, now() + _MIN_SECONDS)
    with suppress(TimeoutError):
        async with asyncio.timeout_at(end):
            async with asyncio.TaskGroup() as group:
                for name in names:
                    sampling = group.create_task(take_first_sample(name))
                    await asyncio.wait([sampling], timeout=_STAGGER_SECONDS)
            limits = nodes_to_resample(timings)
            await asyncio.gather(*(take_more_samples(name, limit) for name, limit in limits.items()))
    return {name: timings[name] for name in names if name in timings}


async def _time_command(fleet: Asker, name: str, command: Command) -> tuple[Reply, float]:
    """Return a reply and the seconds it took, excluding any time in which clusterboot itself was stalled.

    On a busy machine, such stalls would make the node look slow.
    """
    stalled = 0.0
    timer: asyncio.TimerHandle

    def tick() -> None:
        """Add this timer's lateness to `stalled`, and schedule the next tick."""
        nonlocal stalled, timer
        overdue = now() - timer.when()
        stalled += max(0.0, overdue - _TICK_SECONDS)  # a delay of up to one tick is normal
        timer = loop.call_later(_TICK_SECONDS, tick)

    loop = asyncio.get_running_loop()
    start = now()
    timer = loop.call_later(_TICK_SECONDS, tick)
    try:
        [reply] = await fleet.ask(name, command)
    finally:
        timer.cancel()
    # If the next tick is overdue, clusterboot has stalled. Leave out the time since the tick was due.
    end = min(now(), timer.when() + _TICK_SECONDS)
    return reply, end - start - stalled


def _has_slow_command(log: Reply, view: View) -> bool:
    """Return whether the slow log shows a recent slow command. False if the node rejected SLOWLOG GET."""
    clock = to_int(view.info.get("server_time_usec", "")) // 10**6
    if not clock:
        return False
    for entry in as_list(log):
        match entry:
            case [_id, int(logged_at), int(microseconds), *_]:
                is_recent = logged_at >= clock - _RECENT_SECONDS
                is_slow = microseconds >= MIN_LATE_SECONDS * 10**6
                if is_recent and is_slow:
                    return True
    return False
