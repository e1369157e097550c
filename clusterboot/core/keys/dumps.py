"""What a DUMP payload says about its value. Pure.

A dump is a type byte (RDB_TYPE_* in rdb.h), the value, two bytes with the RDB format, and a CRC64.
"""

from __future__ import annotations

from contextlib import suppress
from functools import cache
from itertools import islice
from string import ascii_lowercase, ascii_uppercase, digits

from clusterboot.base.crc64 import crc64
from clusterboot.core.nodes.versions import COMMON_FORMAT

FOOTER_BYTES = 10
_CRC_BYTES = 8
# A key counts as big if its dump has at least this many bytes.
BIG_KEY_BYTES = 2**14
_LISTPACK_COUNT = slice(4, 6)
# A server expands intsets, ziplists and listpacks that exceed its limits. Each of these encodings has a
# header that states the number of entries. This table has the position of that number, by RDB type.
_ENTRY_COUNT_FIELDS = {
    11: slice(4, 8),  # a set as an intset
    12: slice(8, 10),  # a sorted set as a ziplist
    13: slice(8, 10),  # a hash as a ziplist
    16: _LISTPACK_COUNT,  # a hash as a listpack
    17: _LISTPACK_COUNT,  # a sorted set as a listpack
    20: _LISTPACK_COUNT,  # a set as a listpack
}
# The hashes of Redis 8.10 that share their field names. They have strings for the names and for the values.
_COMPACT_HASHES = (29, 31)
# A string that is a number starts with one of these bytes, and has this many bytes in all.
_NUMBER_BYTES = {0xC0: 2, 0xC1: 3, 0xC2: 5}
# The types that `expanded_memory` has a rule for. 23 is Valkey 9.2's path hash.
_ESTIMATED_TYPES = {*range(29), *_COMPACT_HASHES} - {23}
# An expanded entry takes up to this many more bytes.
_ENTRY_BYTES = 64
# A header states this number if the value has too many entries to count there.
_UNKNOWN_COUNT = 0xFFFF
# The number of entries is always within this many bytes from the start of the header.
_HEADER_BYTES = 10
# In a value that LZF has compressed, this many bytes are more than enough to unpack the header.
_PACKED_HEADER_BYTES = 64
# The RDB types of strings and lists.
_STRING = 0
_LIST_SINCE_REDIS_7 = 18
_OLDER_LIST = 14
_LISTS = (_OLDER_LIST, _LIST_SINCE_REDIS_7)
_STREAMS = (15, 19, 21, 26, 27)
# A block of a stream is a listpack. Its first entry, which follows the header, is the number of live entries.
_LIVE_ENTRIES = slice(6, 7)
# A value that is neither a string nor a list grows by at most this factor. A member takes two bytes or more
# in a dump, and about 80 bytes in a hash table.
_MAX_EXPANSION = 40
# LZF shrinks data by at most this factor, because three compressed bytes stand for at most 264 bytes.
MAX_COMPRESSION = 88
# A compressed string starts with this byte.
_LZF = 0xC3
# A module's value starts with these two bytes: its RDB type, and a marker for the 64-bit ID that follows.
_MODULE_PREFIX = b"\x07\x81"
# That ID has nine letters of six bits each, followed by ten bits for a version.
_LETTER_SHIFTS = range(58, 9, -6)
_MODULE_NAME_LETTERS = ascii_uppercase + ascii_lowercase + digits + "-_"


def is_string(dump: bytes) -> bool:
    """Return whether the value is a string."""
    return dump[0] == _STRING


def id_after_empty_block(dump: bytes) -> str:
    """If a stream's first block has no entries, return an ID above that block and not above any entry.

    Trimming the stream to that ID removes only the block. Returns "" for any other value.
    """
    with suppress(IndexError):  # a node has called this dump corrupt, so it may end too soon
        if dump[0] in _STREAMS:
            return _id_after_empty_block(dump)
    return ""


def _id_after_empty_block(dump: bytes) -> str:
    block_count, position = _read_length(dump, start=1)
    for index in range(block_count):
        _, id_start, position = _read_string(dump, position)  # the first ID that the block ever had
        if _read_header(dump, position)[_LIVE_ENTRIES] != b"\0":
            milliseconds = int.from_bytes(dump[id_start : id_start + 8])
            sequence = int.from_bytes(dump[id_start + 8 : position])
            return f"{milliseconds}-{sequence}" if index > 0 else ""
        _, _, position = _read_string(dump, position)
    if block_count == 0:
        return ""
    # No block has entries. The stream's length and its last ID follow, and each new entry gets a higher ID.
    _, position = _read_length(dump, position)
    milliseconds, position = _read_length(dump, position)
    sequence, _ = _read_length(dump, position)
    return f"{milliseconds}-{sequence + 1}"


def module_type(dump: bytes) -> str:
    """Return the type name of a module's value, or "" for any other value.

    This is the name that TYPE returns (see moduleTypeNameByID in the server's source).
    """
    if not dump.startswith(_MODULE_PREFIX):
        return ""
    type_id = int.from_bytes(dump[2:10])  # the eight bytes after the prefix
    return "".join(_MODULE_NAME_LETTERS[(type_id >> shift) & 0b111111] for shift in _LETTER_SHIFTS)


def max_memory(dump: bytes) -> int:
    """Return a quick estimate of the most bytes that a value needs in memory, under any server settings."""
    kind = dump[0]
    if kind in _LISTS:
        return MAX_COMPRESSION * len(dump)
    if kind != _STRING:
        return _MAX_EXPANSION * len(dump)
    if dump[1] == _LZF:
        size, _, _ = _read_string(dump, position=1)
        return size
    return len(dump)


def expanded_memory(dump: bytes, *, compresses_lists: bool) -> int:
    """Return about how many bytes a value needs once the server has unpacked it.

    For a value that the server does not unpack, return the size of the dump. For a newer type, assume
    the worst.
    """
    kind = dump[0]
    if kind == _STRING:
        return max_memory(dump)  # for a string, this is simply its uncompressed size
    if kind in _ENTRY_COUNT_FIELDS:
        return _expanded_compact_size(dump, position=1, count_field=_ENTRY_COUNT_FIELDS[kind])
    if kind in _LISTS and not compresses_lists:
        return _unpacked_list_size(dump)
    if kind in _COMPACT_HASHES:
        return _compact_hash_size(dump)
    if not has_estimate(dump):
        return max_memory(dump)
    return len(dump)


def has_estimate(dump: bytes) -> bool:
    """Return whether `expanded_memory` has a rule for the value's type."""
    return dump[0] in _ESTIMATED_TYPES


def _compact_hash_size(dump: bytes) -> int:
    has_listpack_of_names = dump[1] == 0
    if has_listpack_of_names:
        # Count the names twice, because each value may become an entry too.
        total = 2 * _expanded_compact_size(dump, position=2, count_field=_LISTPACK_COUNT)
        _, _, position = _read_string(dump, position=2)
    else:
        field_count, position = _read_length(dump, start=2)
        total = 2 * field_count * _ENTRY_BYTES
    while position < len(dump) - FOOTER_BYTES:
        if dump[position] in _NUMBER_BYTES:
            position += _NUMBER_BYTES[dump[position]]
        else:
            size, _, position = _read_string(dump, position)
            total += size
    return total


def _expanded_compact_size(dump: bytes, position: int, count_field: slice) -> int:
    size, _, _ = _read_string(dump, position)
    header = _read_header(dump, position)
    entries = int.from_bytes(header[count_field], "little")
    max_entries = size // 2  # an entry takes two bytes or more
    if entries == _UNKNOWN_COUNT or entries > max_entries:
        entries = max_entries
    return size + _ENTRY_BYTES * entries


def _unpacked_list_size(dump: bytes) -> int:
    total = 0
    _, position = _read_length(dump, start=1)  # skip the number of quicklist nodes
    while position < len(dump) - FOOTER_BYTES:
        if dump[0] == _LIST_SINCE_REDIS_7:
            position += 1  # each node starts with a byte for its kind
        size, _, position = _read_string(dump, position)
        total += size
    return total


def _read_string(dump: bytes, position: int) -> tuple[int, int, int]:
    """Return the uncompressed size of the string at `position`, and where its stored bytes start and end."""
    if dump[position] != _LZF:
        size, start = _read_length(dump, position)
        return size, start, start + size
    stored_size, after_stored_size = _read_length(dump, position + 1)
    size, start = _read_length(dump, after_stored_size)
    return size, start, start + stored_size


def _read_header(dump: bytes, position: int) -> bytes:
    """Return the first _HEADER_BYTES or more of the string at `position`."""
    _, start, _ = _read_string(dump, position)
    if dump[position] == _LZF:
        return _unpack_header(dump[start : start + _PACKED_HEADER_BYTES])
    return dump[start : start + _HEADER_BYTES]


def _unpack_header(data: bytes) -> bytes:
    """Decompress the start of LZF `data`, up to _HEADER_BYTES or more. This follows lzf_decompress."""
    output = b""
    stream = iter(data)
    for control in stream:
        length = control >> 5  # its top three bits
        if length == 0:  # the next bytes are output as they are
            output += bytes(islice(stream, control + 1))
        else:  # earlier output is repeated
            if length == 7:  # the next byte has the rest of the length
                length += next(stream, 0)
            length += 2
            # The low five bits of `control` belong to the distance too, but they are 0 this near the start.
            distance = 1 + next(stream, 0)
            # The run to copy may be longer than `distance`. It then wraps around, and repeats those bytes.
            repeated = output[-distance:] * length
            output += repeated[:length]
        if len(output) >= _HEADER_BYTES:
            break
    return output


def _read_length(dump: bytes, start: int) -> tuple[int, int]:
    """Return the length that is stored at `start`, and the position after it. This follows rdbLoadLen."""
    first_byte = int.from_bytes(dump[start : start + 1])  # 0 if `start` is beyond the end of the dump
    if first_byte < 0x40:  # the length has 6 bits
        return first_byte, start + 1
    if first_byte < 0x80:  # the length has 14 bits
        end = start + 2
        return int.from_bytes(dump[start:end]) & 0x3FFF, end
    further_bytes = 4 if first_byte == 0x80 else 8  # the length has 32 or 64 bits
    end = start + 1 + further_bytes
    return int.from_bytes(dump[start + 1 : end]), end


def common_footer(dump: bytes) -> bytes:
    """Return a new footer for a dump, which declares the RDB format that every Valkey reads.

    The dump's type must be one that Redis and Valkey have in common.

    A primary passes RESTORE unchanged to its replicas and to its AOF. If a dump from Redis kept its original
    footer, a replica or a restarted node would silently lose the key, unless that node had
    'rdb-version-check' relaxed at that moment.
    """
    # Adjust the old CRC instead of computing a new one, which works because a CRC is linear. That way, the
    # value need not be read again, and the server still notices if the value is damaged.
    change = _footer_change(dump[-FOOTER_BYTES:-_CRC_BYTES])
    footer = int.from_bytes(dump[-FOOTER_BYTES:])
    return (footer ^ change).to_bytes(FOOTER_BYTES)


@cache
def _footer_change(rdb_format: bytes) -> int:
    """Return the bits of a footer that flip if this format is replaced by the common one."""
    format_change = int.from_bytes(rdb_format, "little") ^ COMMON_FORMAT
    # A CRC is linear, so the bits that flip in it are the CRC of the bits that flip in the format.
    footer_only = with_footer(value=b"", rdb_format=format_change)
    return int.from_bytes(footer_only)


def with_footer(value: bytes, rdb_format: int) -> bytes:
    """Return `value` with a footer, which makes it a dump. `value` must start with its type."""
    data = value + rdb_format.to_bytes(2, "little")
    return data + crc64(data).to_bytes(_CRC_BYTES, "little")
