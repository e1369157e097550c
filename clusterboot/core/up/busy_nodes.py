"""Raises the low timeouts of a forming cluster whose nodes are too busy to keep their links."""

from __future__ import annotations

from clusterboot.core.control.boost import Boost
from clusterboot.core.nodes.views import Views
from clusterboot.wire.ask import now

# The longest life of a live primary's fail flag, in node timeouts. Its peers keep the flag for two timeouts
# (clearNodeFailureIfNeeded), and then clear it at the next pong. They ping once per half timeout.
_FAIL_FLAG_TIMEOUTS = 3


class BusyNodes:
    """Decides when a stuck run with missing links raises the timeouts once more."""

    def __init__(self, boost: Boost) -> None:
        self._boost = boost
        self._old_flags_end = 0.0  # by this time, the fail flags from before the last raise have cleared

    async def relax_timeouts(self, views: Views) -> float | None:
        """Raise the timeouts. Return the new node timeout in seconds, or None if nothing was raised.

        Fail flags from before the last raise get time to clear first. They do not show that the current
        timeout is too low, and each raise would make them last four times as long.
        """
        if _has_fail_flags(views) and now() < self._old_flags_end:
            return None
        node_timeout = await self._boost.relax_timeouts()
        if node_timeout is not None:
            self._old_flags_end = now() + _FAIL_FLAG_TIMEOUTS * node_timeout
        return node_timeout


def _has_fail_flags(views: Views) -> bool:
    return any("fail" in peer.flags for view in views.values() for peer in view.peers)
