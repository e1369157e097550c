"""Makes a socket drop all packets that reach it, as a firewall would. Needs Linux, and may need root."""

from __future__ import annotations

import ctypes
import os
import socket
import struct
import sys

import pytest

_SO_ATTACH_FILTER, _SO_DETACH_FILTER = 26, 27
# A BPF program with one instruction: "return 0", which keeps no byte of the packet.
_KEEP_NOTHING = ctypes.create_string_buffer(struct.pack("HBBI", 0x06, 0, 0, 0))


def drop_packets(tcp) -> None:
    tcp.setsockopt(
        socket.SOL_SOCKET, _SO_ATTACH_FILTER, struct.pack("HP", 1, ctypes.addressof(_KEEP_NOTHING))
    )


def accept_packets(tcp) -> None:
    tcp.setsockopt(socket.SOL_SOCKET, _SO_DETACH_FILTER, 0)


def _can_drop() -> bool:
    if sys.platform != "linux":
        return False
    with socket.socket() as tcp:
        try:
            drop_packets(tcp)
        except PermissionError:
            return False
    return True


# Where CI requires the network tests, these fail instead of being skipped.
CAN_DROP = os.environ.get("CLUSTERBOOT_REQUIRE_NETNS") == "1" or _can_drop()
needs_packet_loss = pytest.mark.skipif(not CAN_DROP, reason="filters on TCP sockets need Linux and root")
