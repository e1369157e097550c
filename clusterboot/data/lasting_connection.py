"""A raw connection that is opened again if it breaks. All keys of a copy or a comparison travel over these.

Before a new connection carries a request, two things must hold:

- It leads to the same server process, in the same role. A SCAN cursor, a replication offset or a client ID
  means something else anywhere else.
- No write from the old connection can still run. A proxy or the node's own buffer may hold one for long, and
  it would then overwrite a newer value. So the old connection is killed on the node.

A connection whose packets are dropped without a reset counts as broken too, but only if it can be replaced.
The silence may also be a frozen server or a short blackout, which the old connection would have survived.

`wire/outages` decides whether, and for how long, a failed request is repeated.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from math import inf
from typing import TypeVar

from clusterboot.base.causes import Cause
from clusterboot.core.nodes.parsing import parse_fields
from clusterboot.core.nodes.views import View
from clusterboot.errors import Lasting, NodeFailed, Problem, node_problem
from clusterboot.wire import socket_options
from clusterboot.wire.ask import Asker
from clusterboot.wire.failures import no_reply_problem
from clusterboot.wire.nested import Nested
from clusterboot.wire.outages import BUSY, CLUSTER_DOWN, raise_if_not_run
from clusterboot.wire.pauses import timeout_without_pauses
from clusterboot.wire.raw import OnBigReply, RawConnection, RawReply, any_rejected, encode_command
from clusterboot.wire.replies import Rejected, login_remedy, raise_errors
from clusterboot.wire.reply_limit import FreeMemory

_INFO_SERVER = encode_command(b"INFO", b"server")
RAW_INFO_REPLICATION = encode_command(b"INFO", b"replication")
_CLIENT_ID = encode_command(b"CLIENT", b"ID")
# The node rejects this ID, but only after it has checked that the command exists and is allowed.
_KILL_NOBODY = encode_command(b"CLIENT", b"KILL", b"ID", b"x")
_KILL_RULES = ("+client|id", "+client|kill")

T = TypeVar("T")
Request = Callable[[RawConnection], Awaitable[T]]


class LastingConnection:
    """A connection to the server in `view`, with a database selected. It carries one request at a time.

    It opens with the first request, and closes with `stack`. Every failure raises NodeFailed.
    `is_feed` means that it carries a replication stream.
    """

    def __init__(
        self,
        fleet: Asker,
        view: View,
        stack: AsyncExitStack,
        database: int = 0,
        *,
        writes: bool = False,
        is_feed: bool = False,
    ) -> None:
        self.node = view.name
        self._fleet = fleet
        self._view = view
        self._database = database
        self._writes = writes
        self._is_feed = is_feed
        self._connection: RawConnection | None = None
        self._client_id: RawReply = None  # the node's reply to CLIENT ID on that connection
        self._trial_kill: RawReply = None  # see `_try_kill`
        self._opened = AsyncExitStack()
        stack.push_async_callback(self._opened.aclose)

    async def run(self, request: Request[T]) -> T:
        """Run a request that is harmless to repeat, such as a read or RESTORE."""

        async def attempt() -> T:
            connection = await self._connect()
            try:
                return await request(connection)
            except asyncio.CancelledError:
                if isinstance(self._trial_kill, Rejected) and self._trial_kill.denied:
                    problem = _kill_denied_problem(self.node, self._trial_kill.user)
                    self._fleet.outages.unanswered[self.node] = problem
                raise

        return await self._fleet.outages.outlast(self.node, attempt)

    async def run_once(self, request: Request[T]) -> T | None:
        """Run a request that must not be repeated.

        Returns None if its reply was lost. Any part of the request may then have run, but no more of it will.
        """
        was_sent = False

        async def unless_sent(connection: RawConnection) -> T | None:
            nonlocal was_sent
            if was_sent:
                return None
            was_sent = True
            return await request(connection)

        return await self.run(unless_sent)

    async def ask(
        self,
        label: str,
        commands: bytes,
        count: int,
        free_memory: FreeMemory | None = None,
        on_big_reply: OnBigReply | None = None,
    ) -> list[RawReply]:
        """Like `RawConnection.ask`. If the node could not run one of the commands, all are sent again."""

        async def request(connection: RawConnection) -> list[RawReply]:
            replies = await connection.ask(label, commands, count, free_memory, on_big_reply)
            self._raise_if_not_run(replies)
            return replies

        return await self.run(request)

    async def ask_nested(
        self, label: str, commands: bytes, count: int, free_memory: FreeMemory | None = None
    ) -> list[Nested]:
        """Like `ask`, but for replies that may be nested lists."""

        async def request(connection: RawConnection) -> list[Nested]:
            replies = await connection.ask_nested(label, commands, count, free_memory)
            self._raise_if_not_run(replies)
            return replies

        return await self.run(request)

    async def check(self) -> None:
        """Return once the connection works. That an idle one is broken may show only when it is used."""
        await self.ask("INFO", _INFO_SERVER, count=1)

    def _raise_if_not_run(self, replies: Sequence[Nested]) -> None:
        if any_rejected(replies):
            raise_if_not_run(self.node, replies, BUSY, CLUSTER_DOWN)

    async def _connect(self) -> RawConnection:
        """Return an open connection. A server also closes one that has been idle for its `timeout`."""
        old = self._connection
        if old and not old.closed:
            return old
        await self._opened.aclose()
        new = await self._opened.enter_async_context(self._fleet.raw(self.node))
        async with self._opening_limit():
            client_id = await self._identify(new)
            if old and old.failure and self._writes:
                await self._kill_old(new, old.failure)
            self._trial_kill = await self._try_kill(new, client_id)
            if self._is_replaceable:
                new.notice_drops()
            await new.select(self._database)
        self._connection = new
        self._client_id = client_id
        return new

    @property
    def _reconnects(self) -> bool:
        return self._fleet.outages.waits_out(self.node, Cause.HUNG_UP)

    @asynccontextmanager
    async def _opening_limit(self) -> AsyncIterator[None]:
        """Give up on a new connection that stays silent. It has carried no request, so nothing is lost."""
        seconds = socket_options.DROP_SECONDS if self._reconnects else inf
        try:
            async with timeout_without_pauses(seconds):
                yield
        except TimeoutError:
            raise NodeFailed(no_reply_problem(self._fleet.node(self.node), seconds)) from None

    async def _identify(self, new: RawConnection) -> RawReply:
        """Check who answers on a new connection. Return its client ID, if that may be needed."""
        commands = [_INFO_SERVER, RAW_INFO_REPLICATION]
        if self._writes and self._reconnects:
            commands.append(_CLIENT_ID)
        replies = await new.ask("INFO", b"".join(commands), len(commands))
        self._raise_if_not_run(replies)
        server, replication, *client_id = replies
        raise_errors(self.node, server, replication)
        if info_fields(server).get("run_id", "") != self._view.run_id:
            raise NodeFailed(restart_problem(self.node))
        # The first connection may meet a primary that has failed over. It redirects to its successor.
        if self._connection and info_fields(replication).get("role") != self._view.info.get("role"):
            raise NodeFailed.of("primary-changed", f"{self.node} failed over during the run.", node=self.node)
        return client_id[0] if client_id else None

    async def _try_kill(self, new: RawConnection, client_id: RawReply) -> RawReply:
        """Return a number if the connection could be killed later, or the rejection that says why not."""
        if not isinstance(client_id, int):
            return client_id
        [reply] = await new.ask("CLIENT KILL", _KILL_NOBODY, count=1)
        self._raise_if_not_run([reply])
        return reply if isinstance(reply, Rejected) and reply.denied_or_unknown else client_id

    @property
    def _is_replaceable(self) -> bool:
        """Whether the run is sure to survive the loss of this connection."""
        if not self._reconnects:
            return False
        if self._is_feed:  # the primary keeps all missed writes for an open feed, but few for a new one
            return False
        return not self._writes or isinstance(self._trial_kill, int)

    async def _kill_old(self, new: RawConnection, failure: Problem) -> None:
        """Close the node's end of the connection that had this `failure`. Raises NodeFailed if it cannot."""
        reply = self._client_id
        if isinstance(reply, int):
            kill = encode_command(b"CLIENT", b"KILL", b"ID", b"%d" % reply)
            [reply] = await new.ask("CLIENT KILL", kill, count=1)
            self._raise_if_not_run([reply])
        if isinstance(reply, int):  # 1, or 0 if the node had already closed its end
            return
        if isinstance(reply, Rejected) and reply.denied:
            failure = _kill_denied_problem(self.node, reply.user)
        raise NodeFailed(failure._replace(lasting=Lasting.UNTIL_FIXED))


def info_fields(reply: RawReply) -> dict[str, str]:
    """Return the fields of a raw reply to INFO."""
    return parse_fields(reply.decode(errors="replace") if isinstance(reply, bytes) else "")


def restart_problem(name: str) -> Problem:
    """Return the problem for a server whose run_id has changed."""
    message = f"{name} restarted during the run, or its address points to more than one server."
    hint = "check that it still has its keys, and that the address is not a load balancer"
    return node_problem("primary-changed", message, name, hint=hint)


def _kill_denied_problem(name: str, user: str) -> Problem:
    message = f"a connection to {name} broke, and the user {user} lacks the permissions to continue safely."
    return node_problem("connection-lost", message, name, **login_remedy(user, _KILL_RULES))
