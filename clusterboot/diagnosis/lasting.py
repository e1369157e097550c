"""How long to wait before concluding that the reasons for not being Ready will persist. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from math import inf

from clusterboot.errors import Exit, Lasting, Problem

# For each kind of problem, how many seconds must pass without any change before it counts as persistent.
# For comparison, a replica retries its connection every second.
_SECONDS = {Lasting.NETWORK: 10.0, Lasting.SETTING: 2.0, Lasting.COSTS_KEYS: 0.0}


def all_stay_after(reasons: Iterable[Problem], handshake: float = 0.0) -> float:
    """Return how many seconds without change show that all `reasons` persist, so that `up` can give up.

    Returns inf if any reason may still clear. `handshake` is the seconds until a lost MEET is sent again.
    """
    return max((_stays_after(reason, handshake) for reason in reasons), default=inf)


def one_stays_after(reasons: Sequence[Problem]) -> float:
    """Return how many seconds without change show that at least one of `reasons` persists.

    After that time, the cluster will not become Ready on its own. Returns inf if every reason may clear.
    """
    # A problem that normally needs `up` may still clear while a node is unreachable, because another node may
    # take over from that node.
    away = any(reason.exit is Exit.NODE for reason in reasons)
    for_up = inf if away else _SECONDS[Lasting.SETTING]
    return min(
        (for_up if reason.lasting is Lasting.FOR_UP else _stays_after(reason) for reason in reasons),
        default=inf,
    )


def _stays_after(reason: Problem, handshake: float = 0.0) -> float:
    return _SECONDS.get(reason.lasting, inf) + (handshake if reason.lasting is Lasting.NETWORK else 0.0)
