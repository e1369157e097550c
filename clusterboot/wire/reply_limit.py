"""Limits the size of the replies on a raw connection, so that no node can fill this machine's memory."""

from __future__ import annotations

from collections.abc import Callable

from clusterboot.base.wording import megabytes
from clusterboot.errors import NodeFailed
from clusterboot.wire.limited_stream import USUAL_LIMITS
from clusterboot.wire.replies import too_long_problem

# Returns how many more bytes of memory this process can use.
FreeMemory = Callable[[], int]

# In a long pipeline, this leaves room for an error in reply to every command.
_BYTES_PER_COMMAND = 1024


class ReplyLimit:
    """The limit for all replies to one request.

    Key names and values may have any size. Replies with such user data need `free_memory`, and may then take
    up to half of it. All other replies have a fixed limit.
    """

    def __init__(self, node: str, label: str, count: int, free_memory: FreeMemory | None) -> None:
        self._node = node
        self._label = label
        self._free_memory = free_memory
        self._allowed = max(USUAL_LIMITS.size, count * _BYTES_PER_COMMAND)
        self.received = 0

    def check(self, missing: int) -> None:
        """Raise NodeFailed unless there is room for `missing` more bytes."""
        total = self.received + missing
        if total <= self._allowed:
            return
        if self._free_memory is None:
            size = f"more than {megabytes(self._allowed)}"
            problem = too_long_problem(self._node, self._label, size)
            raise NodeFailed(problem.with_hint("check that the address points to the node, not to a proxy"))
        if self._free_memory() - missing < total:
            size = f"at least {megabytes(total)}, which is over half of this machine's free memory"
            problem = too_long_problem(self._node, self._label, size)
            raise NodeFailed(problem.with_hint("if it has such big keys, use a machine with more memory"))
        # Reading the free memory is slow, so do not do it for each chunk.
        self._allowed = total + USUAL_LIMITS.size
