"""Tracks when each pair of nodes was last sent a MEET."""

from __future__ import annotations

from collections.abc import Container, Iterable

from clusterboot.core.plan import steps
from clusterboot.core.up.extra_meets import Pair, backoff_seconds
from clusterboot.wire.ask import now

# Seconds between a pair's extra MEETs. A handshake takes about 200 ms, and a second MEET would abort it.
BACKOFF_SECONDS = 0.3


class SentMeets:
    """The time of each pair's last MEET. `joining` has the nodes that are joining a live cluster."""

    def __init__(self) -> None:
        self.joining: frozenset[str] = frozenset()
        self._planned_at_by_pair: dict[Pair, float] = {}
        # For each pair: when its pause began, and how many extra MEETs it has had. The pause grows with that
        # number, so that MEETs that do not help are sent less often.
        self._backoff_by_pair: dict[Pair, tuple[float, int]] = {}

    def take_due_planned(self, meets: Iterable[steps.Meet], seconds: float) -> list[steps.Meet]:
        """Return the planned MEETs that are due, and record them as sent.

        A MEET is due unless its pair had a planned MEET in the last `seconds`. Within that time, the pair's
        handshake may still be in progress, and another MEET would abort it. For the same reason, this method
        delays the extra MEETs of the returned pairs.
        """
        time = now()
        due = []
        for meet in meets:
            sent_at = self._planned_at_by_pair.get((meet.node, meet.peer))
            if sent_at is None or time - sent_at >= seconds:
                due.append(meet)
        pairs: list[Pair] = []
        for meet in due:
            self._planned_at_by_pair[meet.node, meet.peer] = time
            pairs += _both_directions(meet)
        self.delay_extra(pairs)
        return due

    def forget(self, names: Container[str]) -> None:
        """Forget the planned MEETs that these nodes sent. The nodes restarted, and lost their handshakes."""
        for sender, receiver in list(self._planned_at_by_pair):  # a copy, because the loop deletes entries
            if sender in names:
                del self._planned_at_by_pair[sender, receiver]

    def delayed_pairs(self, seconds: float = BACKOFF_SECONDS) -> set[Pair]:
        """Return the pairs that must still wait before their next extra MEET. `seconds` is the base pause."""
        time = now()
        delayed = set()
        for pair, (pause_start, count) in self._backoff_by_pair.items():
            if time - pause_start < backoff_seconds(seconds, count):
                delayed.add(pair)
        return delayed

    def delay_extra(self, pairs: Iterable[Pair]) -> None:
        """Delay the extra MEETs of `pairs`, because planned MEETs are already linking them."""
        time = now()
        for pair in pairs:
            self._backoff_by_pair[pair] = (time, 0)  # the count of extra MEETs starts over

    def due_extra(self, meets: Iterable[steps.Meet], seconds: float = BACKOFF_SECONDS) -> list[steps.Meet]:
        """Return the extra MEETs of pairs whose pause is over."""
        delayed = self.delayed_pairs(seconds)
        return [meet for meet in meets if (meet.node, meet.peer) not in delayed]

    def record_extra(self, meets: Iterable[steps.Meet]) -> None:
        """Record extra MEETs as sent.

        The pause applies to both directions of a pair, because a MEET in either direction creates a new link.
        """
        for meet in meets:
            for pair in _both_directions(meet):
                count = 0
                if pair in self._backoff_by_pair:
                    _, count = self._backoff_by_pair[pair]
                self._backoff_by_pair[pair] = (now(), count + 1)


def _both_directions(meet: steps.Meet) -> list[Pair]:
    return [(meet.node, meet.peer), (meet.peer, meet.node)]
