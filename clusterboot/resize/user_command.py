"""The user's command that restarts or stops one server: its placeholders, and how it is run."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from collections.abc import Sequence
from math import inf
from pathlib import Path

from clusterboot.errors import usage_error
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
# Runs a command and exits with its status. If a signal killed it, the status is 128 + n, as in a shell.
_WRAPPER_SCRIPT = """
import signal, subprocess, sys
try:
    command = subprocess.Popen(sys.argv[1:])
    signal.signal(signal.SIGTERM, lambda *_: command.terminate())
    status = command.wait()
except OSError as failed:
    sys.exit(f"{sys.argv[1]}: {failed.strerror}")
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


def check_interpreter(path: str) -> None:
    """Raise UsageError if a script's first line does not name an interpreter that can run the script."""
    try:
        with Path(path).open("rb") as file:
            start = file.read(256)
    except OSError:  # a program need not be readable
        return
    if not start.startswith(b"#!"):
        is_binary = b"\0" in start
        if is_binary:
            return
        raise usage_error(
            f"the script {path} does not name its interpreter.", "make '#!/bin/sh' its first line"
        )
    first_line, _, _ = start.partition(b"\n")
    if first_line.endswith(b"\r"):
        raise usage_error(f"the script {path} has Windows line endings.", "save it with Unix line endings")
    interpreter_argv = first_line.removeprefix(b"#!").split()
    if not interpreter_argv or not os.access(interpreter_argv[0], os.X_OK):
        raise usage_error(f"the interpreter of the script {path} does not exist.", "correct its first line")


async def run_command(
    argv: Sequence[str], seconds: float = inf, *, descriptors: Sequence[int] = ()
) -> int | None:
    """Run a command, and return its exit status. After `seconds`, terminate it and return None.

    If this coroutine is canceled, the command continues in the background. For `descriptors`, see
    `_start_command`.
    """
    process = _start_command(argv, descriptors)

    async def is_running() -> bool:
        return process.poll() is None

    timed_out = await poll_while(is_running, seconds)
    if timed_out:
        process.terminate()
        await poll_while(is_running, _TERMINATE_SECONDS)
        return None
    return process.returncode


def _start_command(argv: Sequence[str], descriptors: Sequence[int]) -> subprocess.Popen[bytes]:
    """Start the user's command, and make it ignore Ctrl-C.

    An interrupted command could leave the server stopped or half installed.

    The command does not get clusterboot's stdout, because stdout is for clusterboot's result. It does not get
    stdin either, because a calling script may be reading stdin in a loop.

    A wrapper process keeps `descriptors` open while the command runs. The command cannot do that itself,
    because ssh and sudo close descriptors. Also, a server that the command starts must not inherit them.
    """
    # Ignore these signals while the new process starts, so that it inherits that setting. This process gets
    # its handlers back right afterward.
    signums = (signal.SIGINT, signal.SIGQUIT, signal.SIGHUP)
    old_handlers = {}
    for signum in signums:
        old_handlers[signum] = signal.signal(signum, signal.SIG_IGN)
    try:
        stderr_descriptor = 2
        wrapper = (sys.executable, "-I", "-S", "-c", _WRAPPER_SCRIPT)
        return subprocess.Popen(
            [*wrapper, *argv], stdin=subprocess.DEVNULL, stdout=stderr_descriptor, pass_fds=descriptors
        )
    finally:
        for signum, handler in old_handlers.items():
            signal.signal(signum, handler)


def fill_placeholders(command: Sequence[str], node: Node) -> list[str]:
    """Fill in the command's placeholders for a node. Other braces, as in docker's --format, are kept."""
    argv = list(command)
    for field in _PLACEHOLDERS:
        value = str(getattr(node, field) or "")
        argv = [word.replace(_in_braces(field), value) for word in argv]
    return argv
