"""What a DUMP payload says about its value. Pure.

A dump is a type byte (RDB_TYPE_* in rdb.h), the value, two bytes with the RDB format, and a CRC64.
"""

from __future__ import annotations

from functools import cache
from itertools import islice
from string import ascii_lowercase, ascii_uppercase, digits

from clusterboot.core.nodes.versions import COMMON_FORMAT

FOOTER_BYTES = 10
# A key with a dump of this size is big.
BIG_KEY_BYTES = 2**14
# Types are only ever added, so those up to this one mean the same in Redis and in Valkey.
LAST_COMMON_TYPE = 21
_REDIS_ONLY_TYPES = {
    **dict.fromkeys((22, 23, 24, 25), "hashes that have or had field TTLs"),
    **dict.fromkeys((26, 27), "streams from Redis 8.6 or later"),
    28: "arrays",
}
# Intsets, ziplists and listpacks, which a server expands if they exceed its limits, and where their headers
# count the entries. An expanded entry takes up to _ENTRY_BYTES more.
_ENTRY_COUNTS = {
    11: slice(4, 8),
    **dict.fromkeys((12, 13), slice(8, 10)),
    **dict.fromkeys((16, 17, 20), slice(4, 6)),
}
_ENTRY_BYTES, _UNKNOWN_COUNT = 64, 0xFFFF
_LIST, _LISTS = 18, (14, 18)
# A member takes two bytes or more in a dump, and about 80 in a hash table.
_MAX_EXPANSION = 40
# LZF stores at most 264 bytes in three.
MAX_COMPRESSION = 88
_LZF, _MODULE_PREFIX = 0xC3, b"\x07\x81"
_MODULE_NAME_LETTERS = ascii_uppercase + ascii_lowercase + digits + "-_"
_CRC_POLYNOMIAL = 0x95AC9329AC4BC9B5


def redis_only_kind(dump: bytes) -> str:
    """Return what values like this one are called. Its type must be above LAST_COMMON_TYPE."""
    return _REDIS_ONLY_TYPES.get(dump[0], f"values of RDB type {dump[0]}")


def module_type(dump: bytes) -> str:
    """Return the type of a module's value, as TYPE does (moduleTypeNameByID), or "" for other values."""
    if not dump.startswith(_MODULE_PREFIX):
        return ""
    type_id = int.from_bytes(dump[2:10])
    return "".join(_MODULE_NAME_LETTERS[type_id >> shift & 63] for shift in range(58, 9, -6))


def max_memory(dump: bytes) -> int:
    """Return quickly how many bytes a value may need in memory, whatever the server's settings."""
    if dump[0]:
        return (MAX_COMPRESSION if dump[0] in _LISTS else _MAX_EXPANSION) * len(dump)
    return _read_string(dump, 1)[0] if dump[1] == _LZF else len(dump)


def expanded_memory(dump: bytes, *, compresses_lists: bool) -> int:
    """Return about how many bytes a value needs if the server unpacks it, or else the size of its dump."""
    if dump[0] in _ENTRY_COUNTS:
        size, start, _ = _read_string(dump, 1)
        header = _unpack_start(dump[start : start + 64]) if dump[1] == _LZF else dump[start : start + 10]
        entries = int.from_bytes(header[_ENTRY_COUNTS[dump[0]]], "little")
        return size + _ENTRY_BYTES * min(size // 2, size if entries == _UNKNOWN_COUNT else entries)
    if dump[0] in _LISTS and not compresses_lists:
        total, position = 0, _read_length(dump, 1)[1]
        while position < len(dump) - FOOTER_BYTES:
            # Since Redis 7.0, each node starts with a byte for its kind.
            size, _, position = _read_string(dump, position + (dump[0] == _LIST))
            total += size
        return total
    return len(dump) if dump[0] else max_memory(dump)


def _read_string(dump: bytes, position: int) -> tuple[int, int, int]:
    """Return the real size of the string at `position`, and where its stored bytes start and end."""
    compressed = dump[position] == _LZF
    stored, start = _read_length(dump, position + compressed)
    size, start = _read_length(dump, start) if compressed else (stored, start)
    return size, start, start + stored


def _unpack_start(data: bytes) -> bytes:
    """Return the first ten or more bytes that LZF `data` stands for."""
    output, stream = b"", iter(data)
    while len(output) < 10 and (control := next(stream, None)) is not None:
        if length := control >> 5:  # it repeats earlier output
            length += 2 + (next(stream, 0) if length == 7 else 0)
            output += (output[-1 - next(stream, 0) :] * length)[:length]
        else:
            output += bytes(islice(stream, control + 1))
    return output


def _read_length(dump: bytes, start: int) -> tuple[int, int]:
    """Return the length that is stored at `start` (rdbLoadLen), and where it ends."""
    first = int.from_bytes(dump[start : start + 1])
    if first < 0x80:
        end = start + 1 + first // 0x40
        return int.from_bytes(dump[start:end]) & 0x3FFF, end
    end = start + (5 if first == 0x80 else 9)
    return int.from_bytes(dump[start + 1 : end]), end


def common_footer(dump: bytes) -> bytes:
    """Return a footer that declares a value of a common type to be in the format that every Valkey reads.

    RESTORE goes unchanged to replicas and into the AOF. With its own footer, a key from Redis would be lost
    silently on a replica, or at a restart, unless 'rdb-version-check' is still relaxed there and then.
    """
    # A CRC is linear, so the value need not be read again, and damage to it is still noticed.
    change = _footer_change(dump[-FOOTER_BYTES:-8])
    return (int.from_bytes(dump[-FOOTER_BYTES:]) ^ change).to_bytes(FOOTER_BYTES)


@cache
def _footer_change(rdb_format: bytes) -> int:
    return int.from_bytes(with_footer(b"", int.from_bytes(rdb_format, "little") ^ COMMON_FORMAT))


def with_footer(value: bytes, rdb_format: int) -> bytes:
    """Return a dump of a short `value`, which includes its type."""
    data, crc = value + rdb_format.to_bytes(2, "little"), 0
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ (_CRC_POLYNOMIAL if crc & 1 else 0)
    return data + crc.to_bytes(8, "little")
