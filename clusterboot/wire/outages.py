"""Lets a long run wait out a node's temporary failure, by repeating the failed request.

Each fleet has one `Outages`. It waits for nothing until a run names the nodes that it cannot do without, and
the kinds of failure. Only requests that may run twice belong here (see `data/lasting_connection` for others).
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
# See `outlasting_deadline`.
_HEAD_START_SECONDS = 5.0

NO_TROUBLE = Cause(0)
# A node is silent or runs a script. A cluster is down while one of its primaries is silent.
STALLS = Cause.SILENT | Cause.TIMED_OUT | Cause.BUSY | Cause.CLUSTER_DOWN
# A firewall that resets connections also refuses new ones, and the broken ones may use up maxclients.
STALLS_AND_RESETS = STALLS | Cause.UNREACHABLE | Cause.TOO_MANY_CLIENTS

# A command that gets one of these replies has not run.
BUSY = "BUSY "
CLUSTER_DOWN = "CLUSTERDOWN The cluster is down"

T = TypeVar("T")
# This callback gets the node and the problem that a request waits for. It gets nothing once the wait is over.
OnWaiting = Callable[[Mapping[str, Problem]], None]


class Outages:
    """Decides which failures of a fleet's requests are waited out.

    `unanswered` has the nodes on which the run's end interrupted a request that could not have been repeated,
    each with the problem to report if its connection was dropped.
    """

    def __init__(self) -> None:
        self.unanswered: dict[str, Problem] = {}
        self._needed_nodes: set[str] = set()
        self._causes = NO_TROUBLE
        self._on_waiting: OnWaiting = lambda problems: None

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
        attempted_at = clock()
        try:
            return await attempt()
        except NodeFailed as failed:
            if not self._may_pass(name, failed):
                raise
            first_problem = failed.problems[0]
        failing_since = attempted_at if first_problem.cause is Cause.SILENT else clock()
        try:
            while (waited := clock() - failing_since) < OUTAGE_SECONDS:
                self._on_waiting({name: first_problem})
                note_progress()  # so that the run ends with the node's problem, and not with its own timeout
                await asyncio.sleep(min(max(_PAUSE_SHARE * waited, _MIN_PAUSE_SECONDS), _MAX_PAUSE_SECONDS))
                try:
                    return await attempt()
                except NodeFailed as failed:
                    if not self._may_pass(name, failed):
                        raise
        finally:
            self._on_waiting({})
        # The run may continue without the node, as after a failover. It must not wait for it again.
        self._needed_nodes.discard(name)
        note_progress()
        raise NodeFailed(first_problem)

    def _may_pass(self, name: str, failed: NodeFailed) -> bool:
        problem = failed.problems[0]
        return self.waits_out(name, problem.cause) and problem.lasting is not Lasting.UNTIL_FIXED


@contextmanager
def outlasting_deadline() -> Iterator[None]:
    """Let a wait of OUTAGE_SECONDS expire before the run's limit without progress, which is just as long."""
    postponement = asyncio.get_running_loop().call_later(_HEAD_START_SECONDS, note_progress)
    try:
        yield
    finally:
        postponement.cancel()


def raise_if_not_run(node: str, replies: Iterable[object], *errors: str) -> None:
    """Raise NodeFailed if a reply is one of the `errors`, such as BUSY."""
    for reply in replies:
        if isinstance(reply, Rejected) and reply.startswith(errors):
            raise NodeFailed(explain_reply(reply, node))
