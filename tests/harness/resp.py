"""A RESP2 client over plain sockets, so that tests do not depend on clusterboot's own client."""

from __future__ import annotations

import socket
from collections.abc import Sequence
from ssl import SSLContext
from typing import Any, BinaryIO


class Error(str):
    """An error reply, as text: `Error('ERR Unknown node x')`."""

    __slots__ = ()


def packed(*command: object) -> bytes:
    """Return a command as it is sent."""
    parts = [part if isinstance(part, bytes) else str(part).encode() for part in command]
    return b"*%d\r\n" % len(parts) + b"".join(b"$%d\r\n%s\r\n" % (len(part), part) for part in parts)


def pairs(flat: Sequence[Any]) -> dict[Any, Any]:
    """Return a reply such as [name, value, name, value] as a dictionary."""
    return dict(zip(flat[::2], flat[1::2], strict=True))


class Connection:
    """One blocking connection. `send` and `read` are separate so that nodes can be queried in parallel.

    With `raw` the data in replies is bytes.
    """

    def __init__(
        self,
        address: str,
        *,
        timeout: float = 5.0,
        password: str | None = None,
        raw: bool = False,
        tls: SSLContext | None = None,
    ) -> None:
        self._raw = raw
        host, _, port = address.rpartition(":")
        self.socket = socket.create_connection((host.strip("[]"), int(port)), timeout)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if tls is not None:
            self.socket = tls.wrap_socket(self.socket, server_hostname=host)
        self.stream: BinaryIO = self.socket.makefile("rb")
        if password is not None:
            self.send("AUTH", password)
            reply = self.read()
            if reply != "OK":
                self.close()
                raise ConnectionError(f"{address} answers AUTH with {reply!r}")

    def __enter__(self) -> Connection:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()

    def close(self) -> None:
        self.stream.close()
        self.socket.close()

    def send(self, *command: object) -> None:
        self.socket.sendall(packed(*command))

    def read(self) -> Any:
        """Return the next reply: str, int, None, list, or `Error` (never raised)."""
        line = self.stream.readline()
        if not line.endswith(b"\r\n"):
            raise ConnectionError("the server closed the connection")
        kind, text = line[:1], line[1:-2].decode()
        match kind:
            case b"+":
                return text
            case b"-":
                return Error(text)
            case b":":
                return int(text)
            case b"$":
                return None if text == "-1" else self._bulk(int(text))
            case b"*":
                return None if text == "-1" else [self.read() for _ in range(int(text))]
        raise ConnectionError(f"not a RESP2 reply: {line!r}")

    def _bulk(self, size: int) -> str | bytes:
        data = self.stream.read(size + 2)
        if len(data) != size + 2:
            raise ConnectionError("the server closed the connection")
        return data[:-2] if self._raw else data[:-2].decode(errors="replace")

    def call(self, *command: object) -> Any:
        """Send one command and return its reply."""
        self.send(*command)
        return self.read()

    def call_all(self, commands: Sequence[Sequence[object]]) -> list[Any]:
        """Send several commands in one go and return their replies."""
        unsent = memoryview(b"".join(packed(*command) for command in commands))
        # The timeout of `sendall` is for all bytes together, which a busy server may not read in time.
        while unsent:
            unsent = unsent[self.socket.send(unsent) :]
        return [self.read() for _ in commands]


def call(address: str, *command: object, timeout: float = 5.0, password: str | None = None) -> Any:
    """Send one command on a new connection and return the reply. An `Error` is returned, not raised."""
    with Connection(address, timeout=timeout, password=password) as connection:
        return connection.call(*command)
