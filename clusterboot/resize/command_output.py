"""Gives the user's command an output that never fails, and passes what it writes on to stderr.

Ctrl-C also ends tee in `clusterboot … 2>&1 | tee log`, and a terminal disappears with its SSH session.
A command that wrote there directly would die at its next line of output, with its work half done.
"""

from __future__ import annotations

import os
import stat
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

_STDERR = 2
# The start of a script that must survive Ctrl-C and a hangup, as must its children. Its process is started
# with these signals blocked (see `user_command`).
IGNORE_TERMINAL_SIGNALS = """
import signal
terminal_signals = (signal.SIGINT, signal.SIGQUIT, signal.SIGHUP)
for signum in terminal_signals:
    signal.signal(signum, signal.SIG_IGN)
signal.pthread_sigmask(signal.SIG_UNBLOCK, terminal_signals)
"""
# Copies stdin to stderr until all writers have gone, and discards what stderr does not accept. It is a
# separate process because the command may outlive clusterboot.
_RELAY_SCRIPT = f"""{IGNORE_TERMINAL_SIGNALS}
import contextlib, os, select
while data := os.read(0, 65536):
    with contextlib.suppress(OSError):
        while data:
            select.select([], [2], [])  # another program may have made it non-blocking
            written = os.write(2, data)
            data = data[written:]
"""


class Output(NamedTuple):
    """The descriptor that a command writes to, and the process that reads from it, if one is needed."""

    descriptor: int
    relay: subprocess.Popen[bytes] | None


@contextmanager
def command_output() -> Iterator[Output]:
    """Yield the output for a command that the block starts."""
    if not _can_stderr_disappear():
        yield Output(_STDERR, relay=None)
        return
    # On a pseudo-terminal, the command could start a pager, which would wait forever for a key.
    reader, writer = os.pipe()
    try:
        relay = subprocess.Popen(
            [sys.executable, "-I", "-S", "-c", _RELAY_SCRIPT], stdin=reader, stdout=subprocess.DEVNULL
        )
        yield Output(writer, relay)
    finally:
        os.close(reader)
        os.close(writer)


def _can_stderr_disappear() -> bool:
    mode = os.fstat(_STDERR).st_mode
    return stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode) or os.isatty(_STDERR)
