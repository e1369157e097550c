"""The helper process, which reverts lowered settings if clusterboot dies first.

`helper_client` starts the helper in a new session before anything is lowered. The helper reverts the settings
when its standard input closes. It also does so after `seconds` without a HEARTBEAT, so a suspended
clusterboot counts as dead. The helper reads the original values from the nodes themselves. During its first
second it imports almost nothing, because it competes with clusterboot for CPU.

The input is one marshaled tuple, (sys.path, seconds, pickled), followed by the heartbeats. `pickled` holds
(topology, credentials, on_exchange). The only output is READY.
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
HEARTBEAT = b"."
# Seconds to keep retrying nodes that do not answer.
_RETRY_SECONDS = 60.0
# Once a run has lasted this many seconds, the helper imports and reads everything it needs. Waiting longer is
# risky: a temporary installation (as with `uvx`) and the certificates may be removed when clusterboot exits.
_SHORT_RUN_SECONDS = 1.0
_MAX_WAIT_SECONDS = 1e8  # a timeout that select accepts on every platform
# Ctrl-C, a closed terminal and SIGTERM are meant for clusterboot, not for the helper.
_IGNORED_SIGNALS = (
    signal.SIGINT,
    signal.SIGTERM,
    signal.SIGHUP,
    signal.SIGQUIT,
    signal.SIGPIPE,
    signal.SIGUSR1,
    signal.SIGUSR2,
    signal.SIGALRM,
    signal.SIGTSTP,
)
_STDIN = 0
_STDOUT = 1


def main() -> None:
    """Wait for clusterboot to exit, then revert any settings that it left lowered."""
    for signum in _IGNORED_SIGNALS:
        signal.signal(signum, signal.SIG_IGN)
    os.write(_STDOUT, READY)
    try:
        parent_sys_path, seconds, pickled = marshal.load(sys.stdin.buffer)  # noqa: S302 (from our own parent)
    except EOFError:
        return  # clusterboot exited before it lowered anything
    sys.path[:] = parent_sys_path
    revert = None  # the function that reverts the settings, once `_prepare_revert` has succeeded
    has_exited = _wait_for_eof(_SHORT_RUN_SECONDS)
    if not has_exited:
        with suppress(Exception):  # retried below
            revert = _prepare_revert(pickled)
        max_silence_seconds = min(seconds, _MAX_WAIT_SECONDS)
        _wait_for_eof(max_silence_seconds)  # whether clusterboot exits or falls silent, it counts as dead
    if revert is None:
        revert = _prepare_revert(pickled)
    revert()


def _wait_for_eof(seconds: float) -> bool:
    """Return True when clusterboot exits, or False after `seconds` without a HEARTBEAT."""
    while True:
        readable, _, _ = select.select([_STDIN], [], [], seconds)
        if not readable:
            return False
        received = os.read(_STDIN, len(HEARTBEAT))
        if not received:  # end of file
            return True


def _prepare_revert(pickled: bytes) -> Callable[[], None]:
    """Import and read everything needed to revert settings; return the function that reverts them."""
    import asyncio
    import pickle

    from clusterboot.core.control.revert import Reverter
    from clusterboot.wire.client import Fleet

    topology, credentials, on_exchange = pickle.loads(pickled)  # noqa: S301 (from our own parent)
    fleet = Fleet(topology, lambda node: credentials[node.name], on_exchange=on_exchange)

    async def revert_and_close() -> None:
        try:
            reverter = Reverter(fleet, names=credentials.keys())
            await reverter.run(retry_seconds=_RETRY_SECONDS)
        finally:
            await fleet.close()

    return lambda: asyncio.run(revert_and_close())
