"""Compares the clocks of a source and the target. Expiry times are absolute, so a difference changes TTLs."""

from __future__ import annotations

import asyncio
import time
from math import inf
from typing import NamedTuple

from clusterboot.core.nodes.parsing import parse_fields
from clusterboot.core.nodes.views import Views, to_int
from clusterboot.data.shards import slot_owners
from clusterboot.data.sources.batches import Origin
from clusterboot.errors import Problem, warning
from clusterboot.wire.ask import Asker

# Clocks that agree within this many milliseconds count as equal, so that expiry times are copied exactly.
_TOLERANCE_MS = 1000


class Clock(NamedTuple):
    """How many milliseconds a server's clock is `ahead` of this machine's, give or take `error`."""

    ahead: int
    error: float

    def now(self) -> int:
        """Return the time on the server, in Unix milliseconds."""
        return int(1000 * time.time()) + self.ahead


class Clocks(NamedTuple):
    """The target's clocks, compared with the clock of one source server.

    `latest` is the clock that is furthest ahead in the target. `skews` has, by primary, how many milliseconds
    that primary is ahead of the source. It omits the primaries whose clocks agree with the source's.
    """

    latest: Clock
    skews: dict[str, int]


async def compare_clocks(fleet: Asker, views: Views, origin: Origin) -> Clocks:
    """Read the clocks of a source's server and of the target's primaries. Raises NodeFailed."""
    with origin.rewording_errors():
        source_clock = await _read_clock(origin.fleet, origin.view.name)
    names = [view.name for view in slot_owners(views)]
    clocks = await asyncio.gather(*(_read_clock(fleet, name) for name in names))
    skews = {}
    for name, clock in zip(names, clocks, strict=True):
        skew = clock.ahead - source_clock.ahead
        if abs(skew) > _TOLERANCE_MS + clock.error + source_clock.error:
            skews[name] = skew
    latest = max(clocks, key=lambda clock: clock.ahead)
    return Clocks(latest, skews)


async def _read_clock(fleet: Asker, name: str) -> Clock:
    """Read a server's clock, and do so again if the reply came too late to be of use."""
    clock = await _read_clock_once(fleet, name)
    return await _read_clock_once(fleet, name) if _TOLERANCE_MS < clock.error < inf else clock


async def _read_clock_once(fleet: Asker, name: str) -> Clock:
    start_ms = 1000 * time.time()
    [reply] = await fleet.ask(name, ("INFO", "server"))
    fields = parse_fields(reply)
    end_ms = 1000 * time.time()
    half_round_trip = abs(end_ms - start_ms) / 2  # `abs`, in case this machine's clock was set back
    microseconds = to_int(fields.get("server_time_usec", ""))
    if not microseconds:  # the server does not tell its time, so its clock never counts as different
        return Clock(ahead=0, error=inf)
    # Assume that the server read its clock halfway through the round trip.
    server_ms = microseconds / 1000
    ahead_of_start = server_ms - start_ms
    ahead = ahead_of_start - half_round_trip
    return Clock(ahead=round(ahead), error=half_round_trip)


def clock_warning(skews: dict[str, int], origin: Origin) -> Problem:
    """Return the warning about the largest of the `skews`."""
    name = max(skews, key=lambda node: abs(skews[node]))
    seconds = abs(skews[name]) / 1000
    relation = "ahead of" if skews[name] > 0 else "behind"
    message = f"the clock of {name} is {seconds:,.0f} s {relation} "
    if origin.live:
        message += f"that of {origin.view.name}. Keys keep their remaining TTL, but hash fields do not."
        return warning("clocks-differ", message, name, hint="synchronize the clocks, for example with NTP")
    # The source is an RDB file, which a server on this machine has loaded.
    message += "this machine's. Keys that have expired by either clock are skipped."
    return warning("clocks-differ", message, name, hint="synchronize the clocks first, for example with NTP")
