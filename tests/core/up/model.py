"""`up` on the `scripted` model, where a test controls all timing and sees every command."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Coroutine, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from clusterboot.base.deadline import Deadline
from clusterboot.core.nodes.borrowed import lowered_values
from clusterboot.core.results import UpResult
from clusterboot.core.up import up as up_operation
from clusterboot.core.up.run import UpHooks
from clusterboot.errors import ClusterbootError, Problem
from clusterboot.events import Event, Note, Warned
from clusterboot.resize.rebalance.rebalance import Rebalance
from clusterboot.topology import Node, Topology
from clusterboot.wire.replies import Command, Rejected, Reply
from tests.harness.servers import PROBES
from tests.models import virtual_clock
from tests.models.scripted import DEFAULT_SETTINGS, Act, ScriptedFleet

Tell = Callable[[Event], None]
NAMES = "abcd"
# Includes the frame of a transaction, which changes nothing. The commands inside it are counted separately.
_LOOKS = {"INFO", "NODES", "LINKS", "LIST", "GET", "COUNTKEYSINSLOT", "MULTI", "ECHO", "EXEC"}


def topology_of(names: Iterable[str]) -> Topology:
    """Return a file with these nodes, half of them replicas."""
    nodes = (Node(name, f"192.0.2.{number}", 6379) for number, name in enumerate(names, 1))
    return Topology(tuple(nodes), replicas=1)


TOPOLOGY = topology_of(NAMES)


def settings_in(command: Command) -> dict[str, str]:
    """Return the settings in a CONFIG SET."""
    return dict(zip(command[2::2], command[3::2], strict=True))


class Fleet(ScriptedFleet):
    """The model. `instead` may answer a command in its place, and `keys` names the nodes that have keys.

    An `old` server accepts only one setting per command, and supports MULTI.
    """

    def __init__(
        self, names: Iterable[str] = NAMES, script: Mapping[str, Sequence[Act]] = {}, *, old: bool = False
    ) -> None:
        super().__init__(names, script)
        self.instead: Callable[[str, Command], Reply] = lambda name, command: None
        self.keys: Collection[str] = ()
        self.old = old

    def _do(self, name: str, command: Command) -> Reply:
        if self.old and command[0] == "CONFIG" and len(command) > (3 if command[1] == "GET" else 4):
            return Rejected("ERR Wrong number of arguments for CONFIG")
        if self.old and command[0] in ("MULTI", "EXEC"):
            return "OK" if command[0] == "MULTI" else []
        reply = self.instead(name, command)
        if reply is not None:
            return reply
        reply = super()._do(name, command)
        return f"{reply}db0:keys=7,expires=0\r\n" if command == ("INFO",) and name in self.keys else reply

    def refuse(self, names: Collection[str], *start: str, text: str = "ERR no") -> None:
        """Make these nodes reject all commands that start with these words."""
        self.instead = lambda name, command: (
            Rejected(text) if name in names and command[: len(start)] == start else None
        )

    def then(self, name: str, *acts: Act) -> None:
        """Apply the `acts` from now on, one per request."""
        self._script[name] = list(acts)

    def low(self) -> None:
        """Leave all nodes lowered, as a killed run does."""
        for node in self.nodes.values():
            node.config |= lowered_values(DEFAULT_SETTINGS, 337) or {}

    @property
    def changes(self) -> list[Command]:
        """The commands that were sent and change something."""
        commands = [sent.command for sent in self.sent if sent.command not in PROBES]
        return [command for command in commands if not _LOOKS & {*command[:2]}]

    @property
    def settings(self) -> list[tuple[float, str, str, str]]:
        """The settings that nodes accepted, each as (seconds since the start, node, setting, value)."""
        taken = [sent for sent in self.sent if sent.command[:2] == ("CONFIG", "SET") and sent.reply == "OK"]
        return [
            (sent.time - 1000, sent.node, setting, value)
            for sent in taken
            for setting, value in settings_in(sent.command).items()
        ]

    @property
    def lowered(self) -> list[str]:
        """The nodes whose settings are still lowered."""
        return [name for name, node in self.nodes.items() if node.config != DEFAULT_SETTINGS]


@dataclass
class Helper:
    """Records how many commands had been sent when it was started and dismissed."""

    fleet: ScriptedFleet
    fails: bool = False
    started: list[int] = field(default_factory=list)
    dismissed: list[int] = field(default_factory=list)

    async def start(self) -> None:
        if self.fails:
            raise OSError(11, "Resource temporarily unavailable")
        self.started.append(len(self.fleet.sent))

    def stop(self) -> None:
        if len(self.started) > len(self.dismissed):  # the real one also ignores needless calls
            self.dismissed.append(len(self.fleet.sent))


@dataclass
class Run:
    """The result or error of a run, how long it took, and the events that it reported."""

    ended: Any
    seconds: float
    events: list[Event]

    @property
    def result(self) -> UpResult:
        """The result of a run that is Ready."""
        assert isinstance(self.ended, UpResult), self.ended
        assert self.ended.ready
        return self.ended

    @property
    def codes(self) -> list[str]:
        """The codes of the problems that ended it."""
        return [problem.code for problem in getattr(self.ended, "problems", ())]

    @property
    def warned(self) -> dict[str, Problem]:
        """The warnings, by code."""
        return {event.problem.code: event.problem for event in self.events if isinstance(event, Warned)}

    @property
    def notes(self) -> list[str]:
        """Its progress messages, without repeats."""
        return list(dict.fromkeys(event.text for event in self.events if isinstance(event, Note)))


def play(work: Callable[[Tell], Coroutine[Any, Any, Any]], cancelled: float | None = None) -> Run:
    """Run `work` on a virtual clock, and cancel it after `cancelled` seconds."""

    async def main() -> Run:
        events: list[Event] = []
        loop = asyncio.get_running_loop()
        task = asyncio.ensure_future(work(events.append))
        if cancelled is not None:
            loop.call_later(cancelled, task.cancel)
        ended: Any
        try:
            ended = await task
        except (ClusterbootError, asyncio.CancelledError) as error:
            ended = error
        return Run(ended, loop.time() - 1000, events)

    return virtual_clock.run(main())


def up(
    fleet: ScriptedFleet, topology: Topology = TOPOLOGY, *, cancelled: float | None = None, **options: Any
) -> Run:
    """Run `up`. `options` are passed to `Request` and to its deadline."""
    begin = up_operation.dry_run if options.pop("dry_run", False) else up_operation.up
    hooks = Rebalance if options.pop("rebalance", False) else UpHooks
    limit = {"seconds": options.pop("timeout", 12.0), "bounded": options.pop("bounded", True)}

    def work(report: Tell) -> Coroutine[Any, Any, UpResult]:
        return begin(up_operation.UpRequest(topology, fleet, report, Deadline(**limit), **options), hooks)

    return play(work, cancelled)
