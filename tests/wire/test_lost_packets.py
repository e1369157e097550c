"""Which requests the kernel keeps resending after their caller has given up."""

from __future__ import annotations

import asyncio
import socket
from contextlib import ExitStack, suppress

from tests.harness.packet_loss import accept_packets, drop_packets, needs_packet_loss
from tests.wire.echo import at, use

pytestmark = needs_packet_loss


def test_only_a_withdrawn_request_never_arrives():
    async def lose_a_request(fleet, name, listener, ask):
        """Return the server's end of a connection whose first request was answered, and the second lost."""
        loop = asyncio.get_running_loop()
        first = asyncio.ensure_future(fleet.ask_or_withdraw(name, ("FIRST",)))
        server = stack.enter_context((await loop.sock_accept(listener))[0])
        await loop.sock_recv(server, 100)
        await loop.sock_sendall(server, b"+OK\r\n")
        assert await first == "OK"
        drop_packets(server)
        with suppress(TimeoutError):
            await asyncio.wait_for(ask(name, ("SECOND",)), 0.05)
        return server

    async def work(fleet):
        withdrawn = await lose_a_request(fleet, "a", listeners[0], fleet.ask_or_withdraw)
        ordinary = await lose_a_request(fleet, "b", listeners[1], fleet.ask)
        await asyncio.sleep(0)  # a connection closes in the next iteration of the loop
        accept_packets(withdrawn)
        accept_packets(ordinary)
        assert b"SECOND" in await asyncio.get_running_loop().sock_recv(ordinary, 100)
        # Only a reset answers this. A kernel that still had the request would send it, or would have by now.
        withdrawn.send(b"+OK\r\n")
        with suppress(ConnectionResetError):
            return await asyncio.get_running_loop().sock_recv(withdrawn, 100)
        return b""

    with ExitStack() as stack:
        listeners = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(2)]
        for listener in listeners:
            listener.setblocking(False)
        nodes = [at(listener.getsockname()[1], name) for listener, name in zip(listeners, "ab", strict=True)]
        assert use(work, *nodes) == b""
