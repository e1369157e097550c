"""Lets a long run wait out a node's passing trouble, by repeating the request that has failed.

Each fleet has one `Outages`. It waits for nothing until a run names the nodes that it cannot do without, and
the kinds of trouble. Only requests that may run twice belong here (see `data/lasting_connection` for others).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import TypeVar

from clusterboot.base.causes import Cause
from clusterboot.base.deadline import note_progress
from clusterboot.errors import Lasting, NodeFailed, Problem
from clusterboot.wire.replies import Rejected, explain_reply

# A request gives up once it has failed for this long.
OUTAGE_SECONDS = 60.0
# The pause between two attempts is this share of the time waited so far, within the two limits.
_PAUSE_SHARE = 0.1
_MIN_PAUSE_SECONDS = 0.05
_MAX_PAUSE_SECONDS = 2.0

NO_TROUBLE = Cause(0)
# A node that is silent or runs a script. A request that is on its way keeps its connection.
STALLS = Cause.SILENT | Cause.TIMED_OUT | Cause.BUSY
# A firewall that resets connections also refuses new ones, and a cluster is down while a primary is silent.
STALLS_AND_RESETS = STALLS | Cause.UNREACHABLE | Cause.TOO_MANY_CLIENTS | Cause.CLUSTER_DOWN

# A command that gets one of these replies has not run.
BUSY = "BUSY "
CLUSTER_DOWN = "CLUSTERDOWN The cluster is down"

T = TypeVar("T")
# This callback gets the problem of each node that is being waited for.
OnWaiting = Callable[[Mapping[str, Problem]], None]


class Outages:
    """Decides which failures of a fleet's requests are waited out."""

    def __init__(self) -> None:
        self._needed_nodes: set[str] = set()
        self._causes = NO_TROUBLE
        self._on_waiting: OnWaiting = lambda problems: None
        self._problem_by_node: dict[str, Problem] = {}

    def depend_on(self, names: Iterable[str]) -> None:
        """Name nodes that the run needs. They must have answered, so that a wrong address fails at once."""
        self._needed_nodes.update(names)

    @contextmanager
    def waiting_out(self, causes: Cause, on_waiting: OnWaiting) -> Iterator[None]:
        """Wait out exactly these `causes` during the block."""
        before = self._causes, self._on_waiting
        self._causes = causes
        self._on_waiting = on_waiting
        try:
            yield
        finally:
            self._causes, self._on_waiting = before

    def waits_out(self, name: str, cause: Cause) -> bool:
        """Return whether this trouble of this node is waited out right now."""
        return name in self._needed_nodes and cause in self._causes

    async def outlast(self, name: str, attempt: Callable[[], Awaitable[T]]) -> T:
        """Repeat a request to a node until it succeeds. Raises NodeFailed if waiting does not help."""
        clock = asyncio.get_running_loop().time
        first_problem = None
        failing_since = 0.0
        while True:
            attempted_at = clock()
            try:
                result = await attempt()
            except NodeFailed as failed:
                problem = failed.problems[0]
                if not self.waits_out(name, problem.cause) or problem.lasting is Lasting.UNTIL_FIXED:
                    raise
                if first_problem is None:
                    first_problem = problem
                    failing_since = attempted_at if problem.cause is Cause.SILENT else clock()
                waited = clock() - failing_since
                if waited >= OUTAGE_SECONDS:
                    raise NodeFailed(first_problem) from failed
                await self._pause(name, problem, waited)
                continue
            if first_problem and self._problem_by_node.pop(name, None):
                self._on_waiting(self._problem_by_node)
            return result

    async def _pause(self, name: str, problem: Problem, waited: float) -> None:
        self._problem_by_node[name] = problem
        self._on_waiting(self._problem_by_node)
        note_progress()  # so that the run ends with the node's problem, and not with its own timeout
        await asyncio.sleep(min(max(_PAUSE_SHARE * waited, _MIN_PAUSE_SECONDS), _MAX_PAUSE_SECONDS))


def raise_if_not_run(node: str, replies: Iterable[object], *errors: str) -> None:
    """Raise NodeFailed if a reply is one of the `errors`, such as BUSY."""
    for reply in replies:
        if isinstance(reply, Rejected) and reply.startswith(errors):
            raise NodeFailed(explain_reply(reply, node))
