"""Decides whether a key has the same value on two servers, whatever their versions and encodings. Pure.

A check is a generator. It yields a command for each side, is sent both replies, and returns how the values
differ, or "" if they do not. So many checks share one pipeline, and big values are read in pieces.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable
from functools import partial
from typing import Any, NamedTuple, TypeVar

Words = tuple[bytes | int, ...]
T = TypeVar("T")
_Reads = Generator[tuple[Words, Words], tuple[Any, Any], T]
Check = _Reads[str]

# What PTTL and HPTTL reply for a key or a field that is missing, and for one that never expires.
MISSING, NO_TTL = -2, -1
ONLY_IN_SOURCE, ONLY_IN_TARGET = "only in the source", "only in the target"
VALUE_DIFFERS, TTL_DIFFERS = "the value differs", "the TTL differs"
UNCOMPARABLE = "it cannot be compared: the dumps of its module type differ"
# The RDB types of hashes with field TTLs, in Redis and in Valkey.
FIELD_TTL_TYPES = range(22, 26)
PIECE_BYTES, _PIECE_ELEMENTS = 2**20, 1000
_NO_COMMAND: Words = ()


class Key(NamedTuple):
    """A key to check. TTLs count as equal if they are within `tolerance` milliseconds.

    `size` is its size in bytes. `field_ttls` says, for each side, whether its hash fields may have TTLs.
    """

    name: bytes
    size: int
    tolerance: int
    field_ttls: tuple[bool, bool]


def ttl_difference(source: int, target: int, tolerance: int) -> str:
    """Return how two replies to PTTL differ. A key that is about to expire may be missing on one side."""
    if all(ttl == MISSING or 0 <= ttl <= tolerance for ttl in (source, target)):
        return ""
    if MISSING in (source, target):
        return ONLY_IN_SOURCE if target == MISSING else ONLY_IN_TARGET
    is_close = source == target or (min(source, target) >= 0 and abs(source - target) <= tolerance)
    return "" if is_close else TTL_DIFFERS


def check_value(key: Key) -> Check:
    """Compare a key that at least one side had a moment ago."""
    kind, other_kind = kinds = yield from _ask_both(b"TYPE", key.name)
    if kind == other_kind:
        difference = yield from _CHECKS.get(kind, _check_dump)(key)
    elif {*kinds} == {b"hash", b"none"}:  # a hash may linger after its last field has expired
        difference = yield from _check_hash(key)
    else:
        difference = "the type differs"
    if difference:
        ttls = yield from _ask_both(b"PTTL", key.name)
        if MISSING in ttls:  # it may have expired while it was being read
            return ttl_difference(*ttls, key.tolerance)
    return difference


def _ask_both(*words: bytes | int) -> _Reads[tuple[Any, Any]]:
    return (yield words, words)


def _piece_length(key: Key, length_command: bytes) -> _Reads[int]:
    """Return how many elements to read at a time."""
    if key.size <= PIECE_BYTES:
        return _PIECE_ELEMENTS
    length, _ = yield (length_command, key.name), _NO_COMMAND
    return max(1, min(_PIECE_ELEMENTS, int(length) * PIECE_BYTES // key.size))


def _check_string(key: Key) -> Check:
    start = 0
    while True:
        pieces = yield from _ask_both(b"GETRANGE", key.name, start, start + PIECE_BYTES - 1)
        # A HyperLogLog caches its count in these bytes, so PFCOUNT changes them.
        source, target = (
            piece[:8] + piece[16:] if piece[:4] == b"HYLL" and not start else piece for piece in pieces
        )
        if source != target or len(pieces[0]) < PIECE_BYTES:
            return VALUE_DIFFERS if source != target else ""
        start += PIECE_BYTES


def _check_list(key: Key) -> Check:
    start, count = 0, (yield from _piece_length(key, b"LLEN"))
    while True:
        source, target = yield from _ask_both(b"LRANGE", key.name, start, (start := start + count) - 1)
        if source != target or len(source) < count:
            return VALUE_DIFFERS if source != target else ""


def _check_sorted_set(key: Key) -> Check:
    start, count = 0, (yield from _piece_length(key, b"ZCARD"))
    while True:
        pieces = yield from _ask_both(b"ZRANGE", key.name, start, (start := start + count) - 1, b"WITHSCORES")
        # Versions print the same score with different digits.
        source, target = ((piece[::2], [*map(float, piece[1::2])]) for piece in pieces)
        if source != target or len(source[0]) < count:
            return VALUE_DIFFERS if source != target else ""


def _check_set(key: Key) -> Check:
    """Look up the source's members on the target, because each server orders them differently."""
    count, cursor = (yield from _piece_length(key, b"SCARD")), b""
    while cursor != b"0":
        (cursor, members), _ = yield (b"SSCAN", key.name, cursor or b"0", b"COUNT", count), _NO_COMMAND
        if members and not all((yield _NO_COMMAND, (b"SMISMEMBER", key.name, *members))[1]):
            return VALUE_DIFFERS
    source, target = yield from _ask_both(b"SCARD", key.name)
    return VALUE_DIFFERS if source != target else ""


def _check_hash(key: Key) -> Check:
    if difference := (yield from _check_fields(key, 1)):
        return difference
    source, target = yield from _ask_both(b"HLEN", key.name)
    if any(key.field_ttls):  # then the lengths prove nothing, because they may include expired fields
        return (yield from _check_fields(key, -1))
    return VALUE_DIFFERS if source != target else ""


def _check_fields(key: Key, order: int) -> Check:
    """Look up the source's fields on the target or, if `order` is -1, the other way around."""

    def ask(first: Words, second: Words) -> _Reads[tuple[Any, Any]]:
        source, target = yield (first, second) if order == 1 else (second, first)
        return (source, target) if order == 1 else (target, source)

    count, cursor = (yield from _piece_length(key, b"HLEN")), b""
    while cursor != b"0":
        (cursor, piece), _ = yield from ask(
            (b"HSCAN", key.name, cursor or b"0", b"COUNT", count), _NO_COMMAND
        )
        if not (fields := piece[::2]):
            continue
        _, values = yield from ask(_NO_COMMAND, (b"HMGET", key.name, *fields))
        ttls: Iterable[list[int] | None] = None, None
        if any(key.field_ttls):
            query: Words = (b"HPTTL", key.name, b"FIELDS", len(fields), *fields)
            ttls = yield from ask(*(query if asked else _NO_COMMAND for asked in key.field_ttls[::order]))
        elif values == piece[1::2]:
            continue
        own, other = (known or [NO_TTL] * len(fields) for known in ttls)
        for value, other_value, ttl, other_ttl in zip(piece[1::2], values, own, other, strict=True):
            if difference := ttl_difference(
                ttl, MISSING if other_value is None else other_ttl, key.tolerance
            ):
                return TTL_DIFFERS if difference == TTL_DIFFERS else VALUE_DIFFERS
            if other_value not in (value, None):
                return VALUE_DIFFERS
    return ""


def _check_stream(key: Key) -> Check:
    """Compare entries, the last ID, the groups' positions, and which consumer has which entry pending."""
    count = yield from _piece_length(key, b"XLEN")
    if not (
        yield from _same_entries(lambda start: (b"XRANGE", key.name, start, b"+", b"COUNT", count), count)
    ):
        return VALUE_DIFFERS
    source, target = map(_fields, (yield from _ask_both(b"XINFO", b"STREAM", key.name)))
    if source[b"last-generated-id"] != target[b"last-generated-id"]:
        return "the last ID differs"
    if not (source[b"groups"] or target[b"groups"]):
        return ""
    source, target = (
        {group[b"name"]: group[b"last-delivered-id"] for group in map(_fields, groups)}
        for groups in (yield from _ask_both(b"XINFO", b"GROUPS", key.name))
    )
    if source != target:
        return "the consumer groups differ"
    for group in source:
        if not (yield from _same_entries(partial(_pending_query, key.name, group), _PIECE_ELEMENTS)):
            return "the pending entries differ"
    return ""


def _pending_query(key: bytes, group: bytes, start: bytes) -> Words:
    return b"XPENDING", key, group, start, b"+", _PIECE_ELEMENTS


def _same_entries(query: Callable[[bytes], Words], count: int) -> _Reads[bool]:
    """Return whether both sides list the same IDs, with the same fields or the same consumer."""
    start = b"-"
    while True:
        source, target = ([entry[:2] for entry in piece] for piece in (yield from _ask_both(*query(start))))
        if source != target or len(source) < count:
            return source == target
        start = b"(" + source[-1][0]


def _fields(reply: list[Any]) -> dict[bytes, Any]:
    return dict(zip(reply[::2], reply[1::2], strict=True))


def _check_dump(key: Key) -> Check:
    source, target = yield from _ask_both(b"DUMP", key.name)
    return "" if same_dump(source, target) else UNCOMPARABLE


def same_dump(source: bytes | None, target: bytes | None) -> bool:
    """Return whether two dumps are equal, apart from their last bytes: the RDB format and a checksum."""
    return source == target or (source is not None and target is not None and source[:-10] == target[:-10])


_CHECKS: dict[bytes, Callable[[Key], Check]] = {
    b"string": _check_string,
    b"list": _check_list,
    b"zset": _check_sorted_set,
    b"set": _check_set,
    b"hash": _check_hash,
    b"stream": _check_stream,
}
