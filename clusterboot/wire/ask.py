"""How every room asks nodes: the protocol of the connections, and the commands that many rooms send."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from math import inf
from typing import Any, Protocol, TypeVar

from clusterboot.errors import NodeFailed, Problem
from clusterboot.topology import Node
from clusterboot.wire.raw import RawConnection
from clusterboot.wire.replies import Command, Rejected, Reply, raise_errors, with_command

CLUSTER_INFO: Command = ("CLUSTER", "INFO")
CLUSTER_NODES: Command = ("CLUSTER", "NODES")
GREETING: tuple[Command, ...] = (("INFO",), CLUSTER_INFO)  # the first commands of every first look
CLUSTER_LINKS: Command = ("CLUSTER", "LINKS")  # since Redis 7.0
REPLICATION: Command = ("INFO", "replication")
PERSISTENCE: Command = ("INFO", "persistence")  # shows that Valkey is loading its data
# These two show the most important fields of INFO where it is renamed or forbidden.
ROLE: Command = ("ROLE",)
DBSIZE: Command = ("DBSIZE",)
# A node that refuses all writes, because it cannot save its data, refuses this too (processCommand).
PING: Command = ("PING",)

# Seconds between two looks: usually, and while clients are held up.
PAUSE, SHORT_PAUSE = 0.05, 0.005
# Seconds that a node has for a reply.
ANSWER_SECONDS = 5.0

T = TypeVar("T")


class Asker(Protocol):
    """The part of `client.Fleet` that looking and acting need.

    `lines` caches the parsed lines of CLUSTER NODES: equal ones share one object (`parsing.parse_nodes`).
    """

    lines: dict[tuple[str, ...], Any]

    async def ask(
        self, name: str, *commands: Command, timeout: float = ..., at_once: int | None = ...
    ) -> list[Reply]:
        """Send commands to a node and return their replies; NodeFailed when it does not answer."""

    async def spread(self, name: str, *commands: Command, timeout: float = ...) -> list[Reply]:
        """Like `ask`, over several connections at once: for commands that make their client wait."""

    def descriptors(self) -> list[int]:
        """Return the file descriptors of the open connections."""

    def ip(self, name: str) -> str:
        """Return the numeric address at which the node answered."""

    def add(self, node: Node) -> None:
        """Add a node under its name, unless there is one of this name."""

    def apart(self) -> AbstractContextManager[Asker]:
        """Yield the same nodes over connections of their own, which are closed at the end of the block."""

    def raw(self, name: str) -> AbstractAsyncContextManager[RawConnection]:
        """Yield another connection to a node, for bytes; it is closed at the end of the block."""


async def together(fleet: Asker, name: str, *commands: Command) -> list[Reply]:
    """Send commands to a node in one transaction, so that no command of another client runs in between.

    If its user may not run MULTI, or its memory is too full to queue them, they run one after the other.
    """
    _, *replies, results = await fleet.ask(name, ("MULTI",), *commands, ("EXEC",))
    if any(isinstance(reply, Rejected) and reply.startswith("OOM") for reply in replies):
        return await fleet.ask(name, *commands)
    if not isinstance(results, list):
        return replies
    return [with_command(command, reply) for command, reply in zip(commands, results, strict=False)]


def now() -> float:
    """Return the time of the event loop in seconds, in which all deadlines are given."""
    return asyncio.get_running_loop().time()


def text(reply: Reply) -> str:
    """Return a reply that is text, else an empty one."""
    return reply if isinstance(reply, str) else ""


async def ask_or_raise(
    fleet: Asker, name: str, *commands: Command, timeout: float = ANSWER_SECONDS, spread: bool = False
) -> list[Reply]:
    """Send commands to a node and return their replies; NodeFailed when it refuses one or does not answer.

    `spread` is for commands that make their client wait.
    """
    replies = await (fleet.spread if spread else fleet.ask)(name, *commands, timeout=timeout)
    raise_errors(name, *replies)
    return replies


async def ask_all(
    names: Iterable[str], ask: Callable[[str], Awaitable[T]]
) -> tuple[dict[str, T], dict[str, Problem]]:
    """Call `ask` for all nodes at once; return the answers, and the problems of nodes for which it failed."""

    async def attempt(name: str) -> T | Problem:
        try:
            return await ask(name)
        except NodeFailed as failed:
            return failed.problems[0]

    names = tuple(names)
    results = dict(zip(names, await asyncio.gather(*map(attempt, names)), strict=True))
    problems = {name: result for name, result in results.items() if isinstance(result, Problem)}
    return {name: result for name, result in results.items() if not isinstance(result, Problem)}, problems


async def until(look: Callable[[], Awaitable[T]], seconds: float = inf, pause: float = PAUSE) -> T:
    """Call `look` until it finds no more reason to wait; after `seconds`, return the last reason.

    A look that takes long, because nodes are busy, is followed by a longer pause.
    """
    end = now() + seconds
    while True:
        start = now()
        reason = await look()
        if not reason or now() >= end:
            return reason
        await asyncio.sleep(max(pause, min(10 * pause, now() - start)))


async def finish(tasks: Iterable[asyncio.Task[None]], seconds: float) -> asyncio.CancelledError | None:
    """Wait until all tasks have ended, even when cancelled; after `seconds` cancel the tasks.

    Returns the last cancellation that came in the meantime: the caller raises it.
    """
    end, cancelled = now() + seconds, None
    while running := [task for task in tasks if not task.done()]:
        seconds = end - now()
        if seconds <= 0:
            for task in running:
                task.cancel()
        try:
            await asyncio.wait(running, timeout=seconds if seconds > 0 else None)
        except asyncio.CancelledError as cancellation:
            cancelled = cancellation
    return cancelled
