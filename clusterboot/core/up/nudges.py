"""Speeds up gossip by nudging nodes in batches, and raises the timeout of nodes that are too busy.

Roles and slots travel only in ping and pong headers, so every pair of nodes has to exchange a ping after the
last change. With a high cluster-node-timeout, that can take minutes. A nudge lowers a node's timeout for a
moment, which makes the node ping all its peers immediately (`Boost.nudge`).

If all nodes are nudged together on a host with few cores, the lowered timeout expires before the pongs
arrive. The nodes then drop and reopen their links, which takes even longer. So the size of each batch depends
on how fast the nodes answered during the previous batch.
"""

from __future__ import annotations

from collections import deque
from math import inf

from clusterboot.core.control.boost import Boost
from clusterboot.core.nodes.timeouts import NUDGE_SECONDS
from clusterboot.core.observe.watch import Watch
from clusterboot.wire.ask import now

# Nudging starts once this fraction of all node pairs know each other. Until then, no nudge is needed, because
# each new link spreads the changes.
_START_FRACTION = 0.9
# Nudging also starts when the number of such pairs has not grown for this many seconds.
_STALL_SECONDS = 1.0
# The same while many links are still being opened, because a nudge would make the nodes drop those links.
_OPENING_STALL_SECONDS = 5.0
# Pings in the first batch. Two cores can answer them in a fifth of a second.
_FIRST_PINGS = 2_000
# A batch does not grow beyond this fraction of the nodes. If most nodes have the low timeout and the host
# stalls, they flag each other as failing. They are then too busy reconnecting to accept a higher timeout,
# which can last for minutes.
_MAX_FRACTION = 0.25
# The nodes count as busy if they reply more than this many seconds slower than usual.
_BUSY_SECONDS = 0.25
# "Usual" is the fastest response time in this many recent looks.
_RECENT_LOOKS = 5
# Min seconds between nudges of one node. If a node were nudged again sooner, it would not ping its peers,
# because gossip from other nodes has just confirmed that those peers are alive.
_COOLDOWN_SECONDS = 1.5


class Nudges:
    """After each look, raises the timeouts of busy nodes, or nudges a batch of nodes that are not Ready."""

    def __init__(self, boost: Boost) -> None:
        self._boost = boost
        self._pings_per_batch = float(_FIRST_PINGS)
        self._nudged_at: dict[str, float] = {}
        self._answer_seconds: deque[float] = deque(maxlen=_RECENT_LOOKS)
        self._linked_pairs = 0  # how many pairs have a link; the highest value so far
        self._grew_at = now()

    async def after_look(self, watch: Watch) -> bool:
        """Adapt the timeouts, and then nudge the next batch. Return whether any node was nudged.

        No node is nudged while the nodes are still finding each other or are busy, or while one is away.
        """
        await self._boost.adapt_timeouts(watch.answer_seconds, watch.away)
        self._answer_seconds.append(watch.answer_seconds)
        self._note_growth(watch)
        if self._is_linking(watch):
            return False
        usual_seconds = min(self._answer_seconds)
        is_busy = watch.answer_seconds > usual_seconds + _BUSY_SECONDS
        if watch.away or is_busy:
            return False
        pings_per_node = len(watch.views)
        batch_size = max(1, round(self._pings_per_batch / pings_per_node))
        batch = self._due_nodes(watch)[:batch_size]
        batch_seconds = await self._boost.nudge(batch)
        if batch_seconds is None:  # no node was nudged
            return False
        nudged_at = now()
        for name in batch:
            self._nudged_at[name] = nudged_at
        # A nudge needs four round trips, so the allowed time includes them.
        round_trip_seconds = min(usual_seconds, _BUSY_SECONDS)
        allowed_seconds = NUDGE_SECONDS + _BUSY_SECONDS + 4 * round_trip_seconds
        was_slow = batch_seconds > allowed_seconds
        was_large = len(batch) * pings_per_node >= self._pings_per_batch / 2
        # Resize the next batch so that it takes about the allowed time. A small, fast batch is ignored,
        # because it says nothing about how many pings the nodes can take.
        if was_slow or was_large:
            fitting_pings = self._pings_per_batch * allowed_seconds / batch_seconds
            max_pings = max(_FIRST_PINGS, _MAX_FRACTION * len(watch.views) * pings_per_node)
            self._pings_per_batch = min(fitting_pings, max_pings)
        return True

    def _note_growth(self, watch: Watch) -> None:
        # A node knows a peer before their link is open, and with TLS that can take seconds. Only the looks at
        # a small cluster show all links.
        pairs = watch.verdict.links + len(watch.views) if watch.is_small else watch.known_total
        if pairs > self._linked_pairs:
            self._linked_pairs = pairs
            self._grew_at = now()

    def _is_linking(self, watch: Watch) -> bool:
        """Return whether the nodes are still finding each other."""
        all_pairs = len(watch.views) ** 2  # each node also counts itself as known
        are_links_opening = self._linked_pairs < _START_FRACTION * watch.known_total
        stall_seconds = _OPENING_STALL_SECONDS if are_links_opening else _STALL_SECONDS
        is_growing = now() < self._grew_at + stall_seconds
        return is_growing and self._linked_pairs < _START_FRACTION * all_pairs

    def _due_nodes(self, watch: Watch) -> list[str]:
        """Return the nodes to nudge, starting with the node that has waited longest.

        In a tie, replicas come before primaries. The replicas' roles are the most recent change, so nudging
        the replicas is often enough.
        """
        behind = [name for name, health in watch.verdict.nodes.items() if not health.ready]
        # A node that was never nudged has waited longest.
        nudged_at = {name: self._nudged_at.get(name, -inf) for name in behind}
        due = [name for name in behind if now() - nudged_at[name] >= _COOLDOWN_SECONDS]
        role_order = {name: 0 if watch.views[name].me.is_replica else 1 for name in due}
        return sorted(due, key=lambda name: (nudged_at[name], role_order[name]))
