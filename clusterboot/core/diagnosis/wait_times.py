"""Decides how long to wait before concluding that a problem will not clear on its own. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from math import inf

from clusterboot.errors import Exit, Lasting, Problem

# For each kind of problem, how many seconds it must stay unchanged before it counts as persistent.
# For comparison, a replica retries its connection every second. By default, a kind without an entry never
# counts as persistent.
_CONFIRM_SECONDS = {Lasting.NETWORK: 10.0, Lasting.UNTIL_FIXED: 2.0, Lasting.RISKS_KEYS: 0.0}


def seconds_to_confirm_all(reasons: Iterable[Problem], meet_retry: float = 0.0) -> float:
    """Return how many seconds must pass without change before all `reasons` count as persistent.

    After that time, `up` can give up. Returns inf if any reason may still clear. `meet_retry` is the number
    of seconds until a lost MEET is sent again.
    """
    seconds = dict(_CONFIRM_SECONDS)
    seconds[Lasting.NETWORK] += meet_retry
    return max((seconds.get(reason.lasting, inf) for reason in reasons), default=inf)


def seconds_to_confirm_any(reasons: Sequence[Problem]) -> float:
    """Return how many seconds must pass without change before at least one reason counts as persistent.

    After that time, the cluster will not become Ready on its own. Returns inf if every reason may clear.
    """
    # A problem that needs `up` counts as persistent only if all nodes are reachable. While a node is
    # unreachable, such a problem may still clear, because another node may take over.
    has_unreachable_node = any(reason.exit is Exit.NODE for reason in reasons)
    seconds = dict(_CONFIRM_SECONDS)
    if not has_unreachable_node:
        seconds[Lasting.UNTIL_UP] = seconds[Lasting.UNTIL_FIXED]
    return min((seconds.get(reason.lasting, inf) for reason in reasons), default=inf)
