"""The checksum of RDB files and dumps (CRC-64 with the Jones polynomial). Pure."""

from __future__ import annotations

from functools import cache

_POLYNOMIAL = 0x95AC9329AC4BC9B5
_BITS = 64
# Dividing by the polynomial clears one bit, and flips the later bits at these distances.
_DISTANCES = [bit + 1 for bit in range(_BITS) if _POLYNOMIAL >> bit & 1]
_BLOCK_BYTES = 1024  # must be a power of two


def crc64(data: bytes, previous: int = 0) -> int:
    """Return the checksum of `data`. `previous` is the checksum of any data that came before it."""
    crc = previous
    if len(data) > 2 * _BITS * _BLOCK_BYTES:
        data = _shortened(data, previous)
        crc = 0
    table = _table()
    for byte in data:
        crc = table[(crc ^ byte) & 0xFF] ^ (crc >> 8)
    return crc


def _shortened(data: bytes, previous: int) -> bytes:
    """Return less data with the same checksum. This is about ten times as fast as a loop over the bytes.

    Squaring the polynomial only doubles the distances between its bits. So the division works on whole blocks
    just as it does on single bits.
    """
    end = len(data) - len(data) % _BLOCK_BYTES
    starts = range(0, end, _BLOCK_BYTES)
    blocks = [int.from_bytes(data[start : start + _BLOCK_BYTES], "little") for start in starts]
    blocks[0] ^= previous
    for index in range(len(blocks) - _BITS):
        block = blocks[index]
        for distance in _DISTANCES:
            blocks[index + distance] ^= block
    remainder = [block.to_bytes(_BLOCK_BYTES, "little") for block in blocks[-_BITS:]]
    return b"".join(remainder) + data[end:]


@cache
def _table() -> list[int]:
    table = []
    for byte in range(256):
        crc = byte
        for _ in range(8):
            low_bit = crc & 1
            crc >>= 1
            if low_bit:
                crc ^= _POLYNOMIAL
        table.append(crc)
    return table
