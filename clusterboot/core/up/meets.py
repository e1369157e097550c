"""Tracks when each pair of nodes was last sent a MEET."""

from __future__ import annotations

from collections.abc import Container, Iterable
from math import inf

from clusterboot.core.plan import steps
from clusterboot.core.up.extra_meets import Pair, backoff_seconds
from clusterboot.wire.ask import now

# Seconds between a pair's extra MEETs. A handshake takes about 200 ms, and a second MEET would abort it.
BACKOFF_SECONDS = 0.3


class SentMeets:
    """The time of each pair's last MEET. `joining` has the nodes that are joining a live cluster."""

    def __init__(self) -> None:
        self.joining: frozenset[str] = frozenset()
        self._planned: dict[Pair, float] = {}
        # Also counts the extra MEETs so far, because they are sent less often if they do not help.
        self._extra: dict[Pair, tuple[float, int]] = {}

    def take_due_planned(self, meets: Iterable[steps.Meet], seconds: float) -> list[steps.Meet]:
        """Return the planned MEETs whose pair has had none in the last `seconds`, and record them as sent.

        Within that time, the pair's handshake may still be in progress. An extra MEET would abort it just as
        a planned one would, so the returned pairs also start their pause between extra MEETs.
        """
        time = now()
        chosen = [meet for meet in meets if time - self._planned.get((meet.node, meet.peer), -inf) >= seconds]
        self._planned |= {(meet.node, meet.peer): time for meet in chosen}
        self.delay_extra(pair for meet in chosen for pair in ((meet.node, meet.peer), (meet.peer, meet.node)))
        return chosen

    def forget(self, names: Container[str]) -> None:
        """Forget the planned MEETs of nodes that have restarted and therefore lost their handshakes."""
        self._planned = {pair: time for pair, time in self._planned.items() if pair[0] not in names}

    def delayed_pairs(self, seconds: float = BACKOFF_SECONDS) -> set[Pair]:
        """Return the pairs that must still wait before their next extra MEET. `seconds` is the base pause."""
        time, history = now(), self._extra.items()
        return {pair for pair, (last, sent) in history if time - last < backoff_seconds(seconds, sent)}

    def delay_extra(self, pairs: Iterable[Pair]) -> None:
        """Delay the extra MEETs of `pairs`, because planned MEETs are already linking them."""
        self._extra |= dict.fromkeys(pairs, (now(), 0))

    def due_extra(self, meets: Iterable[steps.Meet], seconds: float = BACKOFF_SECONDS) -> list[steps.Meet]:
        """Return the extra MEETs of pairs whose pause is over."""
        delayed = self.delayed_pairs(seconds)
        return [meet for meet in meets if (meet.node, meet.peer) not in delayed]

    def record_extra(self, meets: Iterable[steps.Meet]) -> None:
        """Record extra MEETs as sent. A MEET in either direction creates a new link, so both must wait."""
        for meet in meets:
            for pair in ((meet.node, meet.peer), (meet.peer, meet.node)):
                self._extra[pair] = now(), self._extra.get(pair, (0.0, 0))[1] + 1
