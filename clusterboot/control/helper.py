"""The helper process, which restores lowered settings if clusterboot dies first.

`helper_client` starts the helper in a new session before anything is lowered. The helper acts when its
standard input closes, or after `seconds` without a heartbeat (BEAT), so a suspended clusterboot counts as
dead. It reads the original values from the nodes themselves. During its first second the helper imports
almost nothing, because it competes with clusterboot for CPU.

Input: marshaled (sys.path, seconds, pickled (topology, credentials, tap)). Output: one byte when ready.
"""

from __future__ import annotations

import marshal
import os
import select
import signal
import sys
from collections.abc import Callable
from contextlib import suppress

READY = b"r"
BEAT = b"."
# Seconds to keep retrying nodes that do not answer.
_LINGER_SECONDS = 60.0
# Once a run has lasted this many seconds, the helper imports and reads everything it needs. Waiting longer is
# risky: a temporary installation (as with `uvx`) and the certificates may be removed when clusterboot exits.
_SHORT_RUN = 1.0
_MAX_WAIT = 1e8  # a timeout that select accepts on every platform
# Ctrl-C, a closed terminal and SIGTERM are meant for clusterboot, not for the helper.
_IGNORED = (
    *(signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT, signal.SIGPIPE),
    *(signal.SIGUSR1, signal.SIGUSR2, signal.SIGALRM, signal.SIGTSTP),
)


def main() -> None:
    """Wait for clusterboot to exit, then restore any settings that it left lowered."""
    for number in _IGNORED:
        signal.signal(number, signal.SIG_IGN)
    os.write(1, READY)
    try:
        sys.path[:], seconds, rest = marshal.load(sys.stdin.buffer)  # noqa: S302 (from our own parent)
    except EOFError:
        return  # clusterboot exited before it lowered anything
    restore = None
    if not _input_ends(_SHORT_RUN):
        with suppress(Exception):  # retried below
            restore = _prepare(rest)
        _input_ends(min(seconds, _MAX_WAIT))
    (restore or _prepare(rest))()


def _input_ends(seconds: float) -> bool:
    """Return True when clusterboot exits, or False after `seconds` without a BEAT."""
    while select.select([0], [], [], seconds)[0]:
        if not os.read(0, len(BEAT)):
            return True
    return False


def _prepare(given: bytes) -> Callable[[], None]:
    """Import and read everything needed to restore settings; return the function that restores them."""
    import asyncio
    import pickle

    from clusterboot.control.revert import Restoring
    from clusterboot.wire.client import Fleet

    topology, credentials, tap = pickle.loads(given)  # noqa: S301 (from our own parent)
    fleet = Fleet(topology, lambda node: credentials[node.name], tap=tap)

    async def work() -> None:
        try:
            await Restoring(fleet, credentials).run(linger=_LINGER_SECONDS)
        finally:
            await fleet.close()

    return lambda: asyncio.run(work())
