"""Routes key commands to the owners of their slots, and follows slots that move."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from enum import Enum, auto
from functools import partial
from typing import cast

from clusterboot.base.slots import SLOT_COUNT, Slots, slots_of
from clusterboot.core.nodes.views import View, Views
from clusterboot.core.observe.look import look_at
from clusterboot.data.lasting_connection import LastingConnection
from clusterboot.data.session import Session, run_all
from clusterboot.data.sources.local_memory import memory_for_replies
from clusterboot.errors import NodeFailed
from clusterboot.events import Note
from clusterboot.wire.ask import POLL_SECONDS, ask_all
from clusterboot.wire.outages import BUSY, raise_if_not_run
from clusterboot.wire.raw import (
    Pieces,
    RawConnection,
    RawReply,
    any_rejected,
    command_per_word,
    encode_command,
    encode_per_key,
    pipeline,
)
from clusterboot.wire.replies import Rejected, raise_errors

# These replies mean that the command did not run. It is retried once an owner serves its slot.
_RETRYABLE_ERRORS = ("MOVED ", "ASK ", "TRYAGAIN ", "CLUSTERDOWN ")
_LOST_REPLY = Rejected("its reply was lost")

_Commands = Sequence[bytes | Pieces]
_Send = Callable[[str, _Commands], Awaitable[list[RawReply]]]  # sends commands to one node


class Form(Enum):
    """What the commands of a request, and their replies, look like."""

    # Encoded commands whose replies are short, such as a status or a number.
    PLAIN = auto()
    # Encoded commands whose replies may be lists, which take much longer to parse.
    NESTED = auto()
    # Only keys, from `encode_words`. The request's label is the command for each. Only dumps may be big.
    KEYS = auto()


def _is_retryable(reply: RawReply) -> bool:
    return isinstance(reply, Rejected) and reply.startswith(_RETRYABLE_ERRORS)


def _is_busy(reply: RawReply) -> bool:
    return isinstance(reply, Rejected) and reply.startswith(BUSY)


def _are_all_ok(replies: list[RawReply]) -> bool:
    return replies[0] == b"OK" and replies.count(b"OK") == len(replies)


async def _exchange(label: str, form: Form, commands: _Commands, connection: RawConnection) -> list[RawReply]:
    count = len(commands)
    if form is Form.KEYS:
        per_key = command_per_word(label, cast("list[bytes]", commands))
        return await connection.ask(label, per_key, count, memory_for_replies if label == "DUMP" else None)
    request = pipeline(commands)
    if form is Form.NESTED:
        return cast("list[RawReply]", await connection.ask_nested(label, request, count, memory_for_replies))
    return await connection.ask(label, request, count)


class Router:
    """Connections to the primaries, with one database selected.

    `owners` has each slot's primary. `asked_nodes` has the nodes that commands were sent to.
    """

    def __init__(
        self, session: Session, views: Views, database: int, stack: AsyncExitStack, *, writes: bool = True
    ) -> None:
        self._session = session
        self._views = views
        self.database = database
        self._stack = stack
        self._writes = writes
        self._connections: dict[str, LastingConnection] = {}
        self.owners = [""] * SLOT_COUNT  # "" until a slot's owner is known
        self.asked_nodes: set[str] = set()
        self._update_owners(views)

    def view_of(self, name: str) -> View:
        """Return the view of one of the `owners`."""
        return self._views[name]

    def _update_owners(self, views: Views) -> None:
        self._views = self._views.with_views(views)
        # If two nodes claim a slot, the one with the higher epoch comes last, and so it wins.
        for view in sorted(views.primaries, key=lambda view: view.me.epoch):
            for low, high in view.me.slots.ranges:
                end = high + 1
                slot_count = end - low
                self.owners[low:end] = [view.name] * slot_count
        # If one node has all slots, commands need not be sorted by node.
        first_owner = self.owners[0]
        self._only_owner = first_owner if self.owners.count(first_owner) == SLOT_COUNT else ""

    async def ask(
        self, label: str, slots: Sequence[int], commands: _Commands, form: Form = Form.PLAIN
    ) -> list[RawReply]:
        """Send each command to its slot's owner, and return the replies in order.

        `label` is the name that all of `commands` share, such as RESTORE. A command may run twice, and the
        commands may run in any order.
        """
        send = partial(self._send, label, form)
        replies = await self._ask_owners(slots, commands, send)
        while any_rejected(replies):
            retry_indexes = [index for index, reply in enumerate(replies) if _is_retryable(reply)]
            if not retry_indexes:
                break
            retry_slots = [slots[index] for index in retry_indexes]
            retry_commands = [commands[index] for index in retry_indexes]
            first_error = replies[retry_indexes[0]]
            await self._wait_for(Slots.from_numbers(retry_slots), first_error)
            retried = await self._ask_owners(retry_slots, retry_commands, send)
            for index, reply in zip(retry_indexes, retried, strict=True):
                replies[index] = reply
        if self._session.waiting:  # clear the note that `_wait_for` has shown
            self._session.waiting = ""
            self._session.report(Note(""))
        return replies

    async def count_missing(self, slots: Sequence[int], keys: Sequence[bytes]) -> int:
        """Return how many of these keys the cluster lacks. A key that cannot be probed counts as missing."""
        # Probe with an invalid RESTORE, so that the user needs no further permission.
        # The server looks for the key before it rejects the dump, so BUSYKEY means that the key exists.
        probes = [encode_command(b"RESTORE", key, b"0", b"x") for key in keys]
        replies = await self.ask("RESTORE", slots, probes)
        missing = [reply for reply in replies if not str(reply).startswith("BUSYKEY")]
        return len(missing)

    async def unlink(self, keys: Sequence[bytes]) -> int:
        """Delete keys, and return how many of them existed. Raises NodeFailed."""
        slots = slots_of(keys)
        replies = await self.ask("UNLINK", slots, encode_per_key(["UNLINK"], keys))
        if any_rejected(replies):
            for slot, reply in zip(slots, replies, strict=True):
                raise_errors(self.owners[slot], reply)
        return replies.count(1)

    async def ask_once(
        self, label: str, slots: Sequence[int], commands: _Commands, form: Form = Form.PLAIN
    ) -> list[RawReply]:
        """Like `ask`, but run each key's commands in order, and none twice.

        If a connection breaks, all of its commands get an error reply, although some may have run.
        """
        return await self._ask_owners(slots, commands, partial(self._send_once, label, form))

    async def check_connections(self) -> None:
        """Return once all connections that have been used work. Raises NodeFailed."""
        await run_all(connection.check() for connection in self._connections.values())

    async def _ask_owners(self, slots: Sequence[int], commands: _Commands, send: _Send) -> list[RawReply]:
        if self._only_owner and commands:
            self.asked_nodes.add(self._only_owner)
            return await send(self._only_owner, commands)
        owners = self.owners
        nodes = [owners[slot] for slot in slots]
        commands_by_node: defaultdict[str, list[bytes | Pieces]] = defaultdict(list)
        for node, command in zip(nodes, commands, strict=True):
            commands_by_node[node].append(command)
        self.asked_nodes |= commands_by_node.keys()

        async def send_to(node: str) -> list[RawReply]:
            return await send(node, commands_by_node[node])

        replies_by_node, problems = await ask_all(commands_by_node, send_to)
        if problems:
            raise NodeFailed(*problems.values())
        # In a restore, all replies are usually OK. They then need not be put back in order.
        if all(map(_are_all_ok, replies_by_node.values())):
            return [b"OK"] * len(nodes)
        # Each node's replies are in the order of its commands, so take the next one for each command.
        unread = {node: iter(replies) for node, replies in replies_by_node.items()}
        return list(map(next, map(unread.__getitem__, nodes)))  # no Python code per reply

    async def _send(self, label: str, form: Form, node: str, commands: _Commands) -> list[RawReply]:
        connection = self._connection_to(node)
        replies = await connection.run(partial(_exchange, label, form, commands))

        async def send_busy_ones(raw: RawConnection) -> None:
            # Send only these again. A second RESTORE would make a new key count as one that existed.
            indexes = [index for index, reply in enumerate(replies) if _is_busy(reply)]
            retried = await _exchange(label, form, [commands[index] for index in indexes], raw)
            for index, reply in zip(indexes, retried, strict=True):
                replies[index] = reply
            raise_if_not_run(node, retried, BUSY)

        if any_rejected(replies) and any(map(_is_busy, replies)):
            await connection.run(send_busy_ones)
        return replies

    async def _send_once(self, label: str, form: Form, node: str, commands: _Commands) -> list[RawReply]:
        replies = await self._connection_to(node).run_once(partial(_exchange, label, form, commands))
        return [_LOST_REPLY] * len(commands) if replies is None else replies

    def _connection_to(self, node: str) -> LastingConnection:
        if node not in self._connections:
            self._connections[node] = LastingConnection(
                self._session.fleet, self._views[node], self._stack, self.database, writes=self._writes
            )
        return self._connections[node]

    async def _wait_for(self, slots: Slots, reply: RawReply) -> None:
        """Report that the `slots` got this error `reply`, pause briefly, and then refresh the slot owners."""
        session = self._session
        first_slot, _ = slots.ranges[0]
        session.waiting = f"waiting for {slots.phrase}: {self.owners[first_slot]} replies {reply!s}"
        session.report(Note("waiting for slots that are moving or not served"))
        await asyncio.sleep(POLL_SECONDS)
        look = await look_at(session.fleet, self._views)
        self._update_owners(look.views)


class Routers:
    """One router to the target for each worker of a scan.

    Workers cannot share a router, because a connection serves one batch at a time.
    """

    def __init__(self, session: Session, views: Views) -> None:
        self._session = session
        self._views = views
        self._router_by_worker: dict[AsyncExitStack, Router] = {}

    def for_worker(self, stack: AsyncExitStack, source_database: int) -> Router:
        """Return the router of the worker whose connections close with `stack`."""
        if stack not in self._router_by_worker:
            database = self._session.selection.target_database(source_database)
            self._router_by_worker[stack] = Router(self._session, self._views, database=database, stack=stack)
            stack.callback(self._router_by_worker.pop, stack)  # forget the router when its worker ends
        return self._router_by_worker[stack]
