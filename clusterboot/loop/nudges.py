"""Timers that follow how fast the nodes answer: a high timeout for busy nodes, and nudges in batches.

Roles and slots travel only in the headers of pings and pongs, so each pair of nodes has to exchange one after
the last change. With a high timeout that can take minutes, so nodes are nudged: each then pings all others at
once (`Boost.nudge`). If all nodes do that together on a machine with few cores, the pongs come after the low
timeout: links are dropped and made again, which takes longer still. So the size of a batch depends on how
fast the nodes answered during the last one.
"""

from __future__ import annotations

from collections import deque
from math import inf

from clusterboot.loop.watch import Watch
from clusterboot.nodes.timeouts import NUDGE_SECONDS
from clusterboot.settings.boost import Boost
from clusterboot.wire.ask import now

# Nudging starts once this share of all pairs know each other, or when the share has not grown for this many
# seconds. Until then new links carry the news.
_KNOWN_FIRST, _STALLED = 0.9, 1.0
# Pings in the first batch: two cores answer them in a fifth of a second.
_FIRST_PINGS = 2_000
# Seconds by which answers may be slower than usual. The fastest of this many looks counts as usual.
_MAX_DELAY, _LOOKS = 0.25, 5
# Seconds between two nudges of a node: if they come sooner, other nodes vouch for those that it should ping.
_BETWEEN_NUDGES = 1.5


class Nudges:
    """After each look, raises the timeouts of busy nodes, or nudges a batch of nodes that are not Ready."""

    def __init__(self, boost: Boost) -> None:
        self._boost = boost
        self._pings = float(_FIRST_PINGS)  # in the next batch
        self._nudged_at: dict[str, float] = {}
        self._answer_seconds: deque[float] = deque(maxlen=_LOOKS)
        self._known, self._grew_at = 0, now()

    async def after_look(self, watch: Watch) -> bool:
        """Nudge the next batch, unless the nodes are busy; returns whether there was one."""
        await self._boost.keep_up(watch.answer_seconds, watch.away)
        self._answer_seconds.append(watch.answer_seconds)
        usual, count = min(self._answer_seconds), len(watch.views)
        if self._linking(watch) or watch.away or watch.answer_seconds > usual + _MAX_DELAY:
            return False
        batch = self._due(watch)[: max(1, round(self._pings / count))]
        seconds = await self._boost.nudge(batch)
        if seconds is None:
            return False
        self._nudged_at |= dict.fromkeys(batch, now())
        allowed = NUDGE_SECONDS + _MAX_DELAY + 2 * min(usual, _MAX_DELAY)  # it ends with two round trips
        if seconds > allowed or len(batch) * count >= self._pings / 2:
            self._pings *= allowed / seconds
        return True

    def _linking(self, watch: Watch) -> bool:
        """Return whether the nodes are still finding each other."""
        if watch.known > self._known:
            self._known, self._grew_at = watch.known, now()
        return self._known < _KNOWN_FIRST * len(watch.views) ** 2 and now() < self._grew_at + _STALLED

    def _due(self, watch: Watch) -> list[str]:
        """Return the nodes to nudge: first those that have waited longest, and replicas before primaries.

        The roles of replicas are the latest news, so nudging them is often enough.
        """
        behind = [name for name, health in watch.verdict.nodes.items() if not health.ready]
        last = {name: self._nudged_at.get(name, -inf) for name in behind}
        due = [name for name in behind if now() - last[name] >= _BETWEEN_NUDGES]
        return sorted(due, key=lambda name: (last[name], not watch.views[name].me.replica))
