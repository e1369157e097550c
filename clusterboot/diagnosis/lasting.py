"""How long to wait before concluding that the reasons for not being Ready will persist. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from math import inf

from clusterboot.errors import Exit, Lasting, Problem

# Seconds without any change. For comparison, a replica retries every second.
_SECONDS = {Lasting.NETWORK: 10.0, Lasting.SETTING: 2.0, Lasting.COSTS_KEYS: 0.0}


def all_stay_after(reasons: Iterable[Problem], handshake: float = 0.0) -> float:
    """Return the seconds without change after which `up` can do nothing more, or inf if a reason may clear.

    `handshake` is the time after which a lost MEET is sent again.
    """
    return max((_stays_after(reason, handshake) for reason in reasons), default=inf)


def one_stays_after(reasons: Sequence[Problem]) -> float:
    """Return the seconds after which a cluster will certainly not become Ready on its own, or inf."""
    # While a node is unreachable, another node may still take over from it.
    away = any(reason.exit is Exit.NODE for reason in reasons)
    for_up = inf if away else _SECONDS[Lasting.SETTING]
    return min(
        (for_up if reason.lasting is Lasting.FOR_UP else _stays_after(reason) for reason in reasons),
        default=inf,
    )


def _stays_after(reason: Problem, handshake: float = 0.0) -> float:
    if reason.passes:
        return inf
    return _SECONDS.get(reason.lasting, inf) + (handshake if reason.lasting is Lasting.NETWORK else 0.0)
