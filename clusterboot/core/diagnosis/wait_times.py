"""Decides how long to wait before concluding that a problem will not clear on its own. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from math import inf

from clusterboot.errors import Lasting, Problem

# For each kind of problem, how many seconds it must stay unchanged before it counts as persistent.
# For comparison, a replica retries its connection every second. By default, a kind without an entry never
# counts as persistent.
_CONFIRM_SECONDS = {Lasting.LIKELY_PERMANENT: 10.0, Lasting.UNTIL_FIXED: 2.0, Lasting.RISKS_KEYS: 0.0}


def seconds_to_confirm_all(reasons: Iterable[Problem], meet_retry: float = 0.0) -> float:
    """Return how many seconds must pass without change before all `reasons` count as persistent.

    After that time, `up` can give up. Returns inf if any reason may still clear. `meet_retry` is the number
    of seconds until a lost MEET is sent again.
    """
    seconds = dict(_CONFIRM_SECONDS)
    seconds[Lasting.LIKELY_PERMANENT] += meet_retry
    return max((seconds.get(reason.lasting, inf) for reason in reasons), default=inf)


def seconds_to_confirm_any(reasons: Iterable[Problem]) -> float:
    """Return how many seconds must pass without change before at least one reason counts as persistent.

    After that time, the cluster will not become Ready on its own. Returns inf if every reason may clear.
    That includes the reasons that need `up`, because another program may be forming the cluster.
    """
    return min((_CONFIRM_SECONDS.get(reason.lasting, inf) for reason in reasons), default=inf)
