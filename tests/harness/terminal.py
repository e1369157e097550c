"""Runs clusterboot on a terminal, where it may prompt.

The started process runs `python -m tests.harness.terminal TERMINAL tty|pipe PROGRAM …`.
"""

from __future__ import annotations

import os
import select
import shlex
import sys
import time
from pathlib import Path

from tests.harness.cli import launch

CTRL_C = "\x03"
_SECONDS = 60.0


def connect(file: Path, password: str, *command: str) -> str:
    """Run `up` on a terminal, then `command` with the client that `up` suggests, and return its output."""
    _, output = answered("up", file, prompt="", text="")
    client = output.splitlines()[-1].partition("connect: ")[2]
    assert client, output
    script = f"{client} {shlex.join(command)}"
    prompt = "password" if password else ""
    return answered("-c", script, prompt=prompt, text=f"{password}\n", program="sh")[1]


def answered(
    *args: str | Path, prompt: str, text: str, stdin: str | None = None, program: str = "clusterboot"
) -> tuple[int, str]:
    """Run a command at a terminal and type `text` at the prompt; return the exit status and what was shown.

    With `stdin`, only that stream is a pipe. CTRL_C is repeated until it is noticed, because Python misses a
    signal that arrives just before it starts reading.
    """
    controller, terminal = os.openpty()
    words = (os.ttyname(terminal), "tty" if stdin is None else "pipe", program, *args)
    output, typed, end = b"", 0.0, time.monotonic() + _SECONDS
    with launch(*words, module="tests.harness.terminal", env={"TERM": "dumb", "CI": ""}) as process:
        assert process.stdin is not None
        with process.stdin as pipe:
            pipe.write(stdin or "")
        while True:
            # macOS revokes the terminal when the command exits. It then stays readable, but returns nothing.
            if select.select([controller], [], [], 0.05)[0] and (shown := os.read(controller, 4096)):
                output += shown
            elif process.poll() is not None:
                break
            elif time.monotonic() > end:
                process.kill()
                raise AssertionError(f"no end after {_SECONDS} s: {output.decode()}")
            type_again = text == CTRL_C and 0 < typed < time.monotonic() - 0.5
            if type_again or (not typed and prompt.encode() in output):
                typed = time.monotonic()
                os.write(controller, text.encode())
    os.close(controller)
    os.close(terminal)
    return process.wait(), output.decode()


def _run(terminal: str, stdin: str, program: str, *args: str) -> None:
    # The first terminal that a session leader opens becomes its controlling terminal.
    descriptor = os.open(terminal, os.O_RDWR)
    for number in (0, 1, 2) if stdin == "tty" else (1, 2):
        os.dup2(descriptor, number)
    os.close(descriptor)
    if program != "clusterboot":
        os.execvp(program, [program, *args])
    streams = (open(number, mode, 1, closefd=False) for number, mode in enumerate("rww"))  # noqa: SIM115
    sys.stdin, sys.stdout, sys.stderr = streams
    sys.argv[1:] = args
    from clusterboot.__main__ import main

    main()


if __name__ == "__main__":
    _run(*sys.argv[1:])
