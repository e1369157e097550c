"""A node that repeats each command, and a fleet that sends them."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from clusterboot.topology import Credential, Node
from clusterboot.wire.client import Fleet
from clusterboot.wire.replies import Command, Reply
from tests.models.fake_node import Answer, Fake
from tests.models.world import node, topology


class Echo(Fake):
    """Answers AUTH with OK, ECHO with its argument, and every other command with an error that repeats it."""

    def _answer(self, command: Command) -> Answer:
        if command[:1] in self._answers or command[0] == "AUTH":
            return super()._answer(command)
        words = " ".join(command[1:] if command[0] == "ECHO" else command).encode(errors="surrogateescape")
        return b"$%d\r\n%s\r\n" % (len(words), words) if command[0] == "ECHO" else b"-ERR %s\r\n" % words


def at(port: int, name: str = "a") -> Node:
    """Return a node on a port of this machine."""
    return node(name, host="127.0.0.1", port=port)


def use(
    work: Callable[[Fleet], Awaitable[Any]],
    *nodes: Node,
    logins: Mapping[str, Credential] | None = None,
    on_exchange: Any = None,
    **keys: Any,
) -> Any:
    """Return the result of `work` on a fleet of these nodes. `logins` are by name, `keys` topology keys."""

    async def run() -> Any:
        fleet = Fleet(
            topology(*nodes, **keys),
            lambda node: (logins or {}).get(node.name, (None, None)),
            on_exchange=on_exchange,
        )
        try:
            return await asyncio.wait_for(work(fleet), 20)
        finally:
            await fleet.close()

    return asyncio.run(run())


def ask(port: int, *commands: Command, timeout: float = 5.0, **how: Any) -> list[Reply]:
    """Query the only node, on this port. `how` is as for `use`."""
    replies: list[Reply] = use(lambda fleet: fleet.ask("a", *commands, timeout=timeout), at(port), **how)
    return replies
