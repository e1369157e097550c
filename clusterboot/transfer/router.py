"""Routes key commands to the owners of their slots, and follows slots that move."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Sequence
from contextlib import AsyncExitStack
from functools import partial
from itertools import compress, count

from clusterboot.base.slots import COUNT, Slots
from clusterboot.errors import NodeFailed
from clusterboot.events import Note
from clusterboot.nodes.views import Views
from clusterboot.observe.look import look_at
from clusterboot.transfer.session import Session
from clusterboot.wire.ask import PAUSE, ask_all
from clusterboot.wire.raw import RawConnection, RawReply, any_rejected
from clusterboot.wire.replies import Rejected

# These replies mean that the command did not run. It is retried once an owner serves its slot.
_NOT_NOW = ("MOVED ", "ASK ", "TRYAGAIN ", "CLUSTERDOWN ")
# Max bytes in the reply to one command.
_MAX_REPLY = 2**16


def _not_now(reply: RawReply) -> bool:
    return isinstance(reply, Rejected) and reply.startswith(_NOT_NOW)


class Router:
    """Connections to the primaries, with one database selected.

    `owners` has each slot's primary. `asked` has the nodes that commands were sent to.
    """

    def __init__(self, session: Session, views: Views, database: int, stack: AsyncExitStack) -> None:
        self._session = session
        self._names = [*views]
        self._database = database
        self._stack = stack
        self._connections: dict[str, RawConnection] = {}
        self.owners = [""] * COUNT
        self.asked: set[str] = set()
        self._learn(views)

    def _learn(self, views: Views) -> None:
        # If two nodes claim a slot, the higher epoch wins.
        for view in sorted(views.primaries, key=lambda view: view.me.epoch):
            for low, high in view.me.slots.ranges:
                self.owners[low : high + 1] = [view.name] * (high + 1 - low)

    async def ask(self, name: str, slots: Sequence[int], commands: Sequence[bytes]) -> list[RawReply]:
        """Send each command to its slot's owner, and return the replies in order.

        `name` is the name that all of `commands` share, such as RESTORE.
        """
        replies = await self._ask_owners(name, slots, commands)
        while any_rejected(replies) and (places := [*compress(count(), map(_not_now, replies))]):
            waiting = [slots[place] for place in places]
            await self._wait_for(Slots.from_numbers(waiting), replies[places[0]])
            again = await self._ask_owners(name, waiting, [commands[place] for place in places])
            for place, reply in zip(places, again, strict=True):
                replies[place] = reply
        if self._session.waiting:
            self._session.waiting = ""
            self._session.report(Note(""))
        return replies

    async def _ask_owners(self, name: str, slots: Sequence[int], commands: Sequence[bytes]) -> list[RawReply]:
        nodes = [*map(self.owners.__getitem__, slots)]
        sent: defaultdict[str, list[bytes]] = defaultdict(list)
        for node, command in zip(nodes, commands, strict=True):
            sent[node].append(command)
        self.asked |= sent.keys()
        answers, problems = await ask_all(sent, partial(self._send, name, sent))
        if problems:
            raise NodeFailed(*problems.values())
        unread = {node: iter(replies) for node, replies in answers.items()}
        return [*map(next, map(unread.__getitem__, nodes))]

    async def _send(self, name: str, commands: dict[str, list[bytes]], node: str) -> list[RawReply]:
        connection = self._connections.get(node)
        # A server closes idle connections after its `timeout`.
        if connection is None or connection.closed:
            connection = await self._stack.enter_async_context(self._session.fleet.raw(node))
            self._connections[node] = connection
            await connection.select(self._database)
        number = len(commands[node])
        return await connection.ask(name, b"".join(commands[node]), number, number * _MAX_REPLY)

    async def _wait_for(self, slots: Slots, reply: RawReply) -> None:
        """Pause briefly, then refresh the slot owners."""
        session = self._session
        session.waiting = f"waiting for {slots.named}: {self.owners[slots.ranges[0][0]]} replies {reply!s}"
        session.report(Note("waiting for slots that are moving or not served"))
        await asyncio.sleep(PAUSE)
        self._learn((await look_at(session.fleet, self._names)).views)
