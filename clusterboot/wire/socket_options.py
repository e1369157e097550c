"""The TCP options for connections whose packets get lost."""

from __future__ import annotations

import asyncio
import socket
import struct
from collections.abc import Iterable
from contextlib import suppress
from typing import NamedTuple

# The kernel closes a connection whose packets have gone unacknowledged for this long.
DROP_SECONDS = 20
# The number of keepalive probes in that time.
_PROBES = 3


class SocketOption(NamedTuple):
    """The `name` of an option in the `socket` module, and its values. Without `off`, it can stay as it is."""

    level: int
    name: str
    on: int | bytes
    off: int | bytes | None = None


# Without this, the kernel keeps resending a request for minutes after its connection was closed.
DISCARD_UNSENT = (
    SocketOption(socket.SOL_SOCKET, "SO_LINGER", on=struct.pack("ii", 1, 0), off=struct.pack("ii", 0, 0)),
)


def drop_detection() -> tuple[SocketOption, ...]:
    """Return the options that break a connection if a firewall, NAT or VPN drops it without a reset.

    Keepalive notices that while a reply is awaited, and TCP_USER_TIMEOUT while a request is being sent. The
    kernel of a frozen server still answers probes. But Linux also gives up on a server that leaves its
    receive buffer full for that long.
    """
    probe_seconds = DROP_SECONDS // (1 + _PROBES)
    return (
        SocketOption(socket.IPPROTO_TCP, "TCP_KEEPIDLE", on=probe_seconds),
        SocketOption(socket.IPPROTO_TCP, "TCP_KEEPALIVE", on=probe_seconds),  # the same, on macOS
        SocketOption(socket.IPPROTO_TCP, "TCP_KEEPINTVL", on=probe_seconds),
        SocketOption(socket.IPPROTO_TCP, "TCP_KEEPCNT", on=_PROBES),
        SocketOption(socket.IPPROTO_TCP, "TCP_USER_TIMEOUT", on=1000 * DROP_SECONDS, off=0),
        SocketOption(socket.SOL_SOCKET, "SO_KEEPALIVE", on=1, off=0),
    )


def turn_on(writer: asyncio.StreamWriter, options: Iterable[SocketOption]) -> None:
    """Turn on those of the options that the platform and the kind of socket have."""
    for option in options:
        _set(writer, option, option.on)


def turn_off(writer: asyncio.StreamWriter, options: Iterable[SocketOption]) -> None:
    """Undo `turn_on`."""
    for option in options:
        if option.off is not None:
            _set(writer, option, option.off)


def _set(writer: asyncio.StreamWriter, option: SocketOption, value: int | bytes) -> None:
    if writer.is_closing() or not hasattr(socket, option.name):
        return
    with suppress(OSError):  # a Unix socket has no TCP options
        writer.get_extra_info("socket").setsockopt(option.level, getattr(socket, option.name), value)
