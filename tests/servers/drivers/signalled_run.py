"""Run clusterboot with a signal at its k-th changing command, to test what happens afterward.

    python -m tests.servers.drivers.signalled_run K MOMENT [with-helper] up TOPOLOGY …

K may also be a command's name, such as `CLUSTER MEET`, for its first use. MOMENT is one of these:

- `answered`: the run is killed once the reply to the k-th changing command has arrived.
- `sent`: the run is killed after that command is sent, but before its reply is read.
- a signal name: the run gets this signal when the reply arrives.
- PID: the process with this ID is stopped, and the run continues.
- `kill:PID`: that process is killed. A command only counts if it moves slots or polls a Redis migration task,
  which moves all slots on its own.

`with-helper` also kills the helper process, just before the run, and prints its PID to stderr. With a few
exceptions (see `units`), commands that the run would batch are sent one at a time, so that any of them can be
the k-th. A run with fewer than k changing commands finishes normally.
"""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partialmethod
from typing import Any

from clusterboot.cli.main import main
from clusterboot.core.control.helper_client import HelperClient
from clusterboot.wire.client import Fleet
from clusterboot.wire.connection import Connection
from clusterboot.wire.replies import Command
from tests.harness.servers import PROBES, changes

_MOVES = {("CLUSTER", name) for name in ("SETSLOT", "MIGRATESLOTS", "MIGRATION")}
_RESETS = {("CLUSTER", "RESET"), ("CLUSTER", "REPLICATE")}


def changing(commands: Sequence[Command]) -> bool:
    return any(changes(command) for command in commands if command not in PROBES)


def moving(commands: Sequence[Command]) -> bool:
    names = [command[:2] for command in commands if command not in PROBES]
    return any(name[0] == "MIGRATE" or name in _MOVES for name in names)


def units(commands: Sequence[Command]) -> Iterator[tuple[Command, ...]]:
    """Yield commands one at a time, but keep transactions whole and `SETSLOT n STABLE` with the next one.

    Between those two commands, a slot that is changing owners redirects clients in a loop. Clients never
    notice if both commands arrive in one packet. A reset also stays with the commands that empty the disk.
    """
    if commands and commands[0][:2] in _RESETS:
        yield tuple(commands)
        return
    unit: list[Command] = []
    for command in commands:
        unit.append(command)
        if command == ("EXEC",) if unit[0] == ("MULTI",) else command[-1] != "STABLE":
            yield tuple(unit)
            unit = []
    if unit:
        yield tuple(unit)


class Striker:
    """Sends the signal at command number `last`."""

    def __init__(self, last: str, moment: str, *, with_helper: bool) -> None:
        self._last, self._moment, self._with_helper = last, moment, with_helper
        self._count = 0
        self._was_due = False
        self.helper: int | None = None
        self.strikes_after_sending = False

    def is_due(self, commands: Sequence[Command]) -> bool:
        """Count the commands that are about to be sent, and return whether the signal is due with them."""
        counts = moving(commands) if self._moment.startswith("kill:") else changing(commands)
        self._count += counts
        names = (" ".join(command[:words]) for command in commands for words in (1, 2))
        due = counts and not self._was_due and self._last in (str(self._count), *names)
        self._was_due |= due
        self.strikes_after_sending = due and self._moment == "sent"
        return due

    def strike(self) -> None:
        """Send the signal to its target process."""
        if self._moment.isdigit():
            os.kill(int(self._moment), signal.SIGSTOP)
        elif self._moment.startswith("kill:"):
            os.kill(int(self._moment.removeprefix("kill:")), signal.SIGKILL)
        else:
            if self._with_helper and self.helper:
                with suppress(ProcessLookupError):  # the helper exits once everything is restored
                    os.kill(self.helper, signal.SIGKILL)
            number = signal.Signals[self._moment] if self._moment.startswith("SIG") else signal.SIGKILL
            os.kill(os.getpid(), number)


def install(striker: Striker) -> None:
    """Patch how a fleet sends commands, so that the signal arrives at the right command."""
    send, start = Connection.send, HelperClient.start

    async def start_and_tell(self: HelperClient) -> None:
        await start(self)
        striker.helper = self._process.pid
        print(f"helper {striker.helper}", file=sys.stderr, flush=True)

    async def ask_one_by_one(
        self: Fleet, ask: Any, name: str, *commands: Command, **options: Any
    ) -> list[Any]:
        replies = []
        for unit in units(commands):
            due = striker.is_due(unit)
            replies += await ask(self, name, *unit, **options)
            if due:
                striker.strike()
        return replies

    async def send_and_strike(self: Connection, *arguments: Any) -> None:
        await send(self, *arguments)
        if striker.strikes_after_sending:
            striker.strike()

    Fleet.ask = partialmethod(ask_one_by_one, Fleet.ask)
    Fleet.ask_raw = partialmethod(ask_one_by_one, Fleet.ask_raw)
    Connection.send = send_and_strike
    HelperClient.start = start_and_tell


if __name__ == "__main__":
    _, last, moment, *arguments = sys.argv
    with_helper = arguments[0] == "with-helper"
    install(Striker(last, moment, with_helper=with_helper))
    main(arguments[with_helper:])
