"""Decides whether a key has the same value on two servers, whatever their versions and encodings. Pure.

A check is a generator. It yields one command for the source and one for the target, and the caller sends it
both replies. In the end, the check returns either NO_DIFFERENCE or a text that says how the values differ.
This design lets many checks share one pipeline. It also lets a check read a big value in pieces.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from functools import partial
from typing import Any, NamedTuple, TypeVar

Words = tuple[bytes | int, ...]
T = TypeVar("T")
_Reads = Generator[tuple[Words, Words], tuple[Any, Any], T]
Check = _Reads[str]

# What PTTL and HPTTL reply for a key or a field that is missing.
MISSING = -2
# What PTTL and HPTTL reply for a key or a field that never expires.
NO_TTL = -1
# The results of a check. Only NO_DIFFERENCE is false.
NO_DIFFERENCE = ""
ONLY_IN_SOURCE = "only in the source"
ONLY_IN_TARGET = "only in the target"
VALUE_DIFFERS = "the value differs"
TTL_DIFFERS = "the TTL differs"
UNCOMPARABLE = "it cannot be compared: clusterboot does not understand its contents"
# A big value is read in pieces of about this many bytes, and at most this many elements.
PIECE_BYTES = 2**20
_PIECE_ELEMENTS = 1000
# A dump ends with its RDB format and a checksum.
_FOOTER_BYTES = 10
# The RDB types of streams in Redis 7.0 and 7.2. They differ only in a time that is stored for each consumer.
_ALIKE_STREAM_TYPES = (bytes([19]), bytes([21]))
# A HyperLogLog starts with one of these headers (dense or sparse). Its cached count and its registers follow.
_HLL_HEADERS = (b"HYLL\0\0\0\0", b"HYLL\1\0\0\0")
_HLL_COUNT_START = 8
_HLL_COUNT_END = 16
# Since Redis 8.6, these fields of XINFO STREAM say for how long a stream rejects duplicates.
_STREAM_SETTINGS = {b"idmp-duration", b"idmp-maxsize"}
_NO_COMMAND: Words = ()


class Key(NamedTuple):
    """A key to check. Two TTLs are treated as equal if they differ by at most `tolerance` milliseconds.

    `size` is the key's size in bytes. `field_ttls` says whether the key's hash fields may have TTLs. Its
    first item is for the source, and its second item is for the target. `member_ttls` says the same about
    the members of a set.
    """

    name: bytes
    size: int
    tolerance: int
    field_ttls: tuple[bool, bool]
    member_ttls: tuple[bool, bool] = (False, False)


def ttl_difference(source: int, target: int, tolerance: int) -> str:
    """Return how two replies to PTTL differ. A key that is about to expire may be missing on one side."""
    if source >= 0 and target >= 0:
        return NO_DIFFERENCE if abs(source - target) <= tolerance else TTL_DIFFERS
    both_gone_or_expiring = all(ttl == MISSING or 0 <= ttl <= tolerance for ttl in (source, target))
    if both_gone_or_expiring:
        return NO_DIFFERENCE
    if target == MISSING:
        return ONLY_IN_SOURCE
    if source == MISSING:
        return ONLY_IN_TARGET
    return NO_DIFFERENCE if source == target else TTL_DIFFERS  # at least one side has no TTL


def is_read_in_pieces(kind: bytes) -> bool:
    """Return whether values of this type are compared piece by piece. All others are dumped whole."""
    return kind in _CHECKS


def check_value(key: Key) -> Check:
    """Compare a key that at least one side had a moment ago."""
    try:
        return (yield from _check_by_type(key))
    except (AttributeError, LookupError, TypeError, ValueError):
        return UNCOMPARABLE  # a reply in an unknown form proves nothing


def _check_by_type(key: Key) -> Check:
    source_kind, target_kind = yield from _ask_both(b"TYPE", key.name)
    if source_kind == target_kind:
        check = _CHECKS.get(source_kind, _check_dump)
        difference = yield from check(key)
    elif {source_kind, target_kind} == {b"hash", b"none"}:
        # Compare the fields even though one side lacks the key. A hash may linger after its last field has
        # expired.
        difference = yield from _check_hash(key)
    elif {source_kind, target_kind} == {b"set", b"none"} and any(key.member_ttls):
        difference = yield from _check_set(key)  # a set may linger in the same way
    else:
        difference = "the type differs"
    if difference:
        source_ttl, target_ttl = yield from _ask_both(b"PTTL", key.name)
        if MISSING in (source_ttl, target_ttl):
            # The key may have expired while it was being read, so let the TTLs decide.
            return ttl_difference(source_ttl, target_ttl, key.tolerance)
    return difference


def _ask_both(*words: bytes | int) -> _Reads[tuple[Any, Any]]:
    return (yield words, words)


def _ask_source(*words: bytes | int) -> _Reads[Any]:
    reply, _ = yield words, _NO_COMMAND
    return reply


def _ask_target(*words: bytes | int) -> _Reads[Any]:
    _, reply = yield _NO_COMMAND, words
    return reply


def _with_sides_swapped(check: Check) -> Check:
    """Run a check with the target in the role of the source."""
    # The check yields (for its source, for its target), and its source is the real target.
    for_target, for_source = next(check)
    while True:
        source_reply, target_reply = yield for_source, for_target
        try:
            for_target, for_source = check.send((target_reply, source_reply))
        except StopIteration as done:
            return str(done.value)


def _piece_length(key: Key, length_command: bytes) -> _Reads[int]:
    """Return how many elements to read at a time."""
    if key.size <= PIECE_BYTES:
        return _PIECE_ELEMENTS
    length = yield from _ask_source(length_command, key.name)
    elements_that_fit = int(length) * PIECE_BYTES // key.size
    return max(1, min(_PIECE_ELEMENTS, elements_that_fit))


def _check_string(key: Key) -> Check:
    start = 0
    while True:
        source, target = yield from _ask_both(b"GETRANGE", key.name, start, start + PIECE_BYTES - 1)
        is_last = len(source) < PIECE_BYTES
        if start == 0:
            source = _without_cached_count(source)
            target = _without_cached_count(target)
        if source != target:
            return VALUE_DIFFERS
        if is_last:
            return NO_DIFFERENCE
        start += PIECE_BYTES


def _without_cached_count(string: bytes) -> bytes:
    """If `string` is a HyperLogLog, zero the count that PFCOUNT caches. Return other strings unchanged."""
    if not string.startswith(_HLL_HEADERS) or len(string) <= _HLL_COUNT_END:
        return string
    zeros = bytes(_HLL_COUNT_END - _HLL_COUNT_START)
    return string[:_HLL_COUNT_START] + zeros + string[_HLL_COUNT_END:]


def _check_list(key: Key) -> Check:
    count = yield from _piece_length(key, b"LLEN")
    start = 0
    while True:
        source, target = yield from _ask_both(b"LRANGE", key.name, start, start + count - 1)
        if source != target:
            return VALUE_DIFFERS
        is_last = len(source) < count
        if is_last:
            return NO_DIFFERENCE
        start += count


def _check_sorted_set(key: Key) -> Check:
    count = yield from _piece_length(key, b"ZCARD")
    start = 0
    while True:
        source, target = yield from _ask_both(b"ZRANGE", key.name, start, start + count - 1, b"WITHSCORES")
        source_members = source[::2]
        target_members = target[::2]
        if source_members != target_members or scores_of(source) != scores_of(target):
            return VALUE_DIFFERS
        is_last = len(source_members) < count
        if is_last:
            return NO_DIFFERENCE
        start += count


def scores_of(members_and_scores: list[bytes]) -> list[float]:
    """Return the scores as numbers, because server versions print the same score with different digits."""
    return list(map(float, members_and_scores[1::2]))


def _check_set(key: Key) -> Check:
    """Look up the source's members on the target, because each server orders them differently."""
    if any(key.member_ttls):
        return (yield from _check_both_ways(_check_expiring_members, key))
    count = yield from _piece_length(key, b"SCARD")
    listed = 0
    cursor = b"0"
    while True:
        cursor, members, *_ = yield from _ask_source(b"SSCAN", key.name, cursor, b"COUNT", count)
        listed += len(members)
        if members:
            are_on_target = yield from _ask_target(b"SMISMEMBER", key.name, *members)
            if not all(are_on_target):
                return VALUE_DIFFERS
        if cursor == b"0":
            break
    source, target = yield from _ask_both(b"SCARD", key.name)  # the size of the set on each side
    # Equal sizes are not enough: the scan must also have listed as many members as the target has. Otherwise,
    # a member that was added to the source after the scan could make up for one that only the target has.
    return VALUE_DIFFERS if source != target or listed < target else NO_DIFFERENCE


def _check_expiring_members(key: Key) -> Check:
    """Look up the source's members on the target, and compare their TTLs."""
    count = yield from _piece_length(key, b"SCARD")
    ttl_command = (b"SPTTL", key.name, b"MEMBERS")
    cursor = b"0"
    while True:
        cursor, members, *_ = yield from _ask_source(b"SSCAN", key.name, cursor, b"COUNT", count)
        if members:
            are_on_target = yield from _ask_target(b"SMISMEMBER", key.name, *members)
            source_ttls, target_ttls = yield from _read_inner_ttls(ttl_command, members, key.member_ttls)
            for exists, source_ttl, target_ttl in zip(are_on_target, source_ttls, target_ttls, strict=True):
                difference = ttl_difference(source_ttl, target_ttl if exists else MISSING, key.tolerance)
                if difference:
                    return TTL_DIFFERS if difference == TTL_DIFFERS else VALUE_DIFFERS
        if cursor == b"0":
            return NO_DIFFERENCE


def _check_both_ways(look_up: Callable[[Key], Check], key: Key) -> Check:
    """Look up each side's elements on the other side, because their counts may include expired ones."""
    difference = yield from look_up(key)
    if difference:
        return difference
    swapped_key = key._replace(field_ttls=key.field_ttls[::-1], member_ttls=key.member_ttls[::-1])
    return (yield from _with_sides_swapped(look_up(swapped_key)))


def _check_hash(key: Key) -> Check:
    if any(key.field_ttls):
        return (yield from _check_both_ways(_check_fields, key))
    source_count, target_count = yield from _ask_both(b"HLEN", key.name)
    if source_count != target_count:
        return VALUE_DIFFERS
    return (yield from _check_fields(key, min_fields=target_count))


def _check_fields(key: Key, min_fields: int = 0) -> Check:
    """Look up the source's fields on the target.

    The hashes also differ if the scan of the source lists fewer than `min_fields` fields.
    """
    count = yield from _piece_length(key, b"HLEN")
    listed = 0
    cursor = b"0"
    while True:
        cursor, piece, *_ = yield from _ask_source(b"HSCAN", key.name, cursor, b"COUNT", count)
        fields = piece[::2]
        listed += len(fields)
        if fields:
            difference = yield from _check_field_values(key, fields, source_values=piece[1::2])
            if difference:
                return difference
        if cursor == b"0":
            return VALUE_DIFFERS if listed < min_fields else NO_DIFFERENCE


def _check_field_values(key: Key, fields: list[bytes], source_values: list[bytes]) -> Check:
    """Compare some of the source's fields, with their TTLs, to those of the target."""
    target_values = yield from _ask_target(b"HMGET", key.name, *fields)
    if not any(key.field_ttls):
        return VALUE_DIFFERS if source_values != target_values else NO_DIFFERENCE
    ttl_command = (b"HPTTL", key.name, b"FIELDS")
    source_ttls, target_ttls = yield from _read_inner_ttls(ttl_command, fields, key.field_ttls)
    rows = zip(source_values, target_values, source_ttls, target_ttls, strict=True)  # one row per field
    for source_value, target_value, source_ttl, target_ttl in rows:
        if target_value is None:
            target_ttl = MISSING  # HMGET found no such field, whatever the TTLs say
        difference = ttl_difference(source_ttl, target_ttl, key.tolerance)
        if difference == TTL_DIFFERS:
            return TTL_DIFFERS
        if difference:
            return VALUE_DIFFERS  # only one side has the field
        if target_value is not None and target_value != source_value:
            return VALUE_DIFFERS
    return NO_DIFFERENCE


def _read_inner_ttls(
    command: Words, names: list[bytes], sides: tuple[bool, bool]
) -> _Reads[tuple[list[int], list[int]]]:
    """Return the TTLs of fields or members on the source and the target. `sides` says which ones to ask."""
    query: Words = (*command, len(names), *names)
    on_source, on_target = sides
    for_source = query if on_source else _NO_COMMAND
    for_target = query if on_target else _NO_COMMAND
    source, target = yield for_source, for_target
    no_ttls = [NO_TTL] * len(names)  # for a side that was not asked
    return source or no_ttls, target or no_ttls


def _check_stream(key: Key) -> Check:
    """Compare entries, the last ID, the groups' positions, and which consumer has which entry pending."""
    count = yield from _piece_length(key, b"XLEN")
    entries_query = partial(_entries_query, key.name)
    same_entries = yield from _same_entries(entries_query, count)
    if not same_entries:
        return VALUE_DIFFERS
    source_info, target_info = yield from _ask_both(b"XINFO", b"STREAM", key.name)
    source = _as_dict(source_info)
    target = _as_dict(target_info)
    if source[b"last-generated-id"] != target[b"last-generated-id"]:
        return "the last ID differs"
    for setting in _STREAM_SETTINGS & source.keys() & target.keys():
        if source[setting] != target[setting]:
            return "the settings from XCFGSET differ"
    if not (source[b"groups"] or target[b"groups"]):
        return NO_DIFFERENCE
    source_groups, target_groups = yield from _ask_both(b"XINFO", b"GROUPS", key.name)
    positions = _group_positions(source_groups)
    if positions != _group_positions(target_groups):
        return "the consumer groups differ"
    for group in positions:
        pending_query = partial(_pending_query, key.name, group)
        same_pending = yield from _same_entries(pending_query, _PIECE_ELEMENTS)
        if not same_pending:
            return "the pending entries differ"
    return NO_DIFFERENCE


def _group_positions(groups: list[Any]) -> dict[bytes, bytes]:
    positions = {}
    for group in groups:
        fields = _as_dict(group)
        positions[fields[b"name"]] = fields[b"last-delivered-id"]
    return positions


def _entries_query(key: bytes, start: bytes, count: int) -> Words:
    return b"XRANGE", key, start, b"+", b"COUNT", count


def _pending_query(key: bytes, group: bytes, start: bytes, count: int) -> Words:
    return b"XPENDING", key, group, start, b"+", count


def _same_entries(query: Callable[[bytes, int], Words], count: int) -> _Reads[bool]:
    """Return whether both sides list the same entries in reply to `query`.

    Stream entries are compared by ID and fields. Pending entries are compared by ID and consumer.
    """
    start = b"-"
    while True:
        source, target = yield from _ask_both(*query(start, count))
        # Compare only the first two items. This skips the idle time and delivery count of a pending entry.
        if [entry[:2] for entry in source] != [entry[:2] for entry in target]:
            return False
        is_last = len(source) < count
        if is_last:
            return True
        last_id = source[-1][0]
        start = b"(" + last_id  # the parenthesis excludes that ID


def _as_dict(reply: list[Any]) -> dict[bytes, Any]:
    """Return the fields of a reply in which names and values alternate."""
    return dict(zip(reply[::2], reply[1::2], strict=False))


def _check_dump(key: Key) -> Check:
    source, target = yield from _ask_both(b"DUMP", key.name)
    return NO_DIFFERENCE if same_dump(source, target) else UNCOMPARABLE


def same_dump(source: bytes | None, target: bytes | None) -> bool:
    """Return whether two dumps are equal, apart from their last bytes: the RDB format and a checksum."""
    if source == target:
        return True
    if source is None or target is None:
        return False
    if len(source) <= _FOOTER_BYTES:
        return False  # too short to be a dump: without the footer, nothing would be left to compare
    if source[:-_FOOTER_BYTES] == target[:-_FOOTER_BYTES]:
        return True
    are_streams = source[:1] in _ALIKE_STREAM_TYPES and target[:1] in _ALIKE_STREAM_TYPES
    return are_streams and source[1:-_FOOTER_BYTES] == target[1:-_FOOTER_BYTES]


def different_dumps(source: Sequence[bytes | None], target: Sequence[bytes | None]) -> list[int]:
    """Return the positions at which two lists of dumps differ."""
    return [index for index, is_same in enumerate(map(same_dump, source, target)) if not is_same]


_CHECKS: dict[bytes, Callable[[Key], Check]] = {
    b"string": _check_string,
    b"list": _check_list,
    b"zset": _check_sorted_set,
    b"set": _check_set,
    b"hash": _check_hash,
    b"stream": _check_stream,
}
