"""The user's command that restarts or stops servers: its placeholders, and how it is run."""

from __future__ import annotations

import re
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from math import inf

from clusterboot.errors import usage_error
from clusterboot.resize.command_output import IGNORE_TERMINAL_SIGNALS, command_output
from clusterboot.topology import Node
from clusterboot.wire.ask import poll_while

_PLACEHOLDERS = ("host", "port", "name", "zone")
# A word in braces, such as {host} or { prot }.
_BRACED_WORD = re.compile(
    r"""
    (?<![$%{])  # not a shell's ${word}, curl's %{word} or a template's {{word}}
    \{
    ( [ ]? [A-Za-z_]{1,12} [ ]? )  # the word, with at most one space on each side
    \}
    """,
    re.VERBOSE,
)
# Max seconds to wait for a command to exit after SIGTERM.
_TERMINATE_SECONDS = 0.2
# Max seconds to wait for a command's last output. A server that it has started may keep that output open.
_LAST_OUTPUT_SECONDS = 0.3
# Runs a command and exits with its status. If a signal killed it, the status is 128 + n, as in a shell.
_WRAPPER_SCRIPT = f"""{IGNORE_TERMINAL_SIGNALS}
import subprocess, sys
try:
    command = subprocess.Popen(sys.argv[1:])
    signal.signal(signal.SIGTERM, lambda *_: command.terminate())
    status = command.wait()
except OSError as failed:
    sys.exit(f"{{sys.argv[1]}}: {{failed.strerror}}")
sys.exit(status if status >= 0 else 128 - status)
"""


def check_placeholders(command: Sequence[str], fields: Sequence[str] = _PLACEHOLDERS) -> None:
    """Raise UsageError for a word in braces that is not one of these placeholders."""
    for word in _BRACED_WORD.findall(" ".join(command)):
        if word in fields:
            continue
        # The same letters in another order or case are probably a typo.
        letters = sorted(word.strip().lower())
        meant = [field for field in fields if sorted(field) == letters]
        if meant:
            hint = f"did you mean {_in_braces(meant[0])}?"
        else:
            placeholders = [_in_braces(field) for field in fields]
            *others, last = placeholders
            hint = f"use {', '.join(others)} or {last}"
        raise usage_error(f"{_in_braces(word)} in the command is not a placeholder.", hint)


def _in_braces(word: str) -> str:
    return "{" + word + "}"


async def run_command(
    argv: Sequence[str], seconds: float = inf, *, descriptors: Sequence[int] = ()
) -> int | None:
    """Run a command, and return its exit status. After `seconds`, terminate it and return None.

    If this coroutine is canceled, the command continues in the background. For `descriptors`, see
    `_start_command`.
    """
    with _blocking_terminal_signals(), command_output() as output:
        process = _start_command(argv, output.descriptor, descriptors)
    if not await _exits_within(process, seconds):
        process.terminate()
        await _exits_within(process, _TERMINATE_SECONDS)
        return None
    if output.relay is not None:
        await _exits_within(output.relay, _LAST_OUTPUT_SECONDS)
    return process.returncode


async def _exits_within(process: subprocess.Popen[bytes], seconds: float) -> bool:
    async def is_running() -> bool:
        return process.poll() is None

    return not await poll_while(is_running, seconds)


@contextmanager
def _blocking_terminal_signals() -> Iterator[None]:
    """Shield the processes that the block starts from Ctrl-C and a hangup, until they ignore those signals.

    An interrupted command could leave the server stopped or half installed. If this process ignored the
    signals for its children to inherit, it would miss one that arrives during the block.
    """
    old_mask = signal.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGINT, signal.SIGQUIT, signal.SIGHUP))
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, old_mask)


def _start_command(argv: Sequence[str], output: int, descriptors: Sequence[int]) -> subprocess.Popen[bytes]:
    """Start the user's command, which writes to the descriptor `output`.

    The command does not get clusterboot's stdout, because stdout is for clusterboot's result. It does not get
    stdin either, because a calling script may be reading stdin in a loop.

    A wrapper process keeps `descriptors` open while the command runs. The command cannot do that itself,
    because ssh and sudo close descriptors. Also, a server that the command starts must not inherit them.
    """
    wrapper = (sys.executable, "-I", "-S", "-c", _WRAPPER_SCRIPT)
    return subprocess.Popen(
        [*wrapper, *argv], stdin=subprocess.DEVNULL, stdout=output, stderr=output, pass_fds=descriptors
    )


def fill_placeholders(command: Sequence[str], node: Node) -> list[str]:
    """Fill in the command's placeholders for a node. Other braces, as in docker's --format, are kept."""
    argv = list(command)
    for field in _PLACEHOLDERS:
        value = str(getattr(node, field) or "")
        argv = [word.replace(_in_braces(field), value) for word in argv]
    return argv
