"""Waits for a CLUSTER FAILOVER that a test has sent, so that it does not happen during the next test.

A replica answers that command before it holds the election. Until then, the cluster looks Ready, and only the
replica's log shows what is coming.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from clusterboot.wire.ask import poll_while

_REQUESTED = b"failover user request accepted"
_EVENTS = re.compile(_REQUESTED + b"|Failover election won|Manual failover timed out")
# A replica gives up after this time (CLUSTER_MF_TIMEOUT).
_MAX_SECONDS = 5.0
_POLL_SECONDS = 0.01


class PendingFailovers:
    """Follows the logs of a cluster's servers."""

    def __init__(self, logs: Iterable[Path]) -> None:
        self._offset_by_log = dict.fromkeys(logs, 0)
        for log in self._offset_by_log:  # skip what has happened so far
            self._read_new_lines(log)

    async def wait(self) -> None:
        """Wait until the failovers that were requested since the last call have succeeded or failed."""
        last_event_by_log: dict[Path, bytes] = {}

        async def is_pending() -> bool:
            for log in self._offset_by_log:
                if events := _EVENTS.findall(self._read_new_lines(log)):
                    last_event_by_log[log] = events[-1]
            return _REQUESTED in last_event_by_log.values()

        await poll_while(is_pending, seconds=_MAX_SECONDS, pause=_POLL_SECONDS)

    def _read_new_lines(self, log: Path) -> bytes:
        with suppress(OSError), log.open("rb") as file:
            file.seek(self._offset_by_log[log])
            lines = file.read()
            self._offset_by_log[log] = file.tell()
            return lines
        return b""
