"""Makes a socket drop all packets that reach it, as a firewall would. Needs Linux, but not root."""

from __future__ import annotations

import ctypes
import socket
import struct
import sys

import pytest

_SO_ATTACH_FILTER, _SO_DETACH_FILTER = 26, 27
# A BPF program with one instruction: "return 0", which keeps no byte of the packet.
_KEEP_NOTHING = ctypes.create_string_buffer(struct.pack("HBBI", 0x06, 0, 0, 0))

CAN_DROP = sys.platform == "linux"
needs_packet_loss = pytest.mark.skipif(not CAN_DROP, reason="socket filters need Linux")


def drop_packets(tcp) -> None:
    tcp.setsockopt(
        socket.SOL_SOCKET, _SO_ATTACH_FILTER, struct.pack("HP", 1, ctypes.addressof(_KEEP_NOTHING))
    )


def accept_packets(tcp) -> None:
    tcp.setsockopt(socket.SOL_SOCKET, _SO_DETACH_FILTER, 0)
