"""Parses raw RESP2 that may have nested lists, such as replies or a replication stream's commands. Pure."""

from __future__ import annotations

from typing import TypeAlias

from clusterboot.wire.replies import Rejected

Nested: TypeAlias = "bytes | int | Rejected | list[Nested] | None"

# The first byte of a value gives its kind.
_STRING = ord("$")
_LIST = ord("*")
_INTEGER = ord(":")
_STATUS = ord("+")
_ERROR = ord("-")
_KINDS_WITH_LENGTH = (_STRING, _LIST)
# The length to use for an integer, a status or an error. Like nil, these values have only one line.
_NO_BODY = -1
# Lists may be nested this deep. That leaves room for the reply to COMMAND, which has ten levels.
_MAX_DEPTH = 16
_MAX_LINE_BYTES = 2**16


class _Incomplete(Exception):
    """The data ends too early. The exception's argument is the minimum size that the data must have."""


def parse_values(data: bytes) -> tuple[list[Nested], list[int], int]:
    """Parse the complete values in `data`.

    Returns the values, the offset at which each value ends, and the minimum number of bytes that the next
    value still needs.

    Raises ValueError for invalid RESP2.
    """
    values: list[Nested] = []
    ends: list[int] = []
    position = 0
    try:
        while True:  # until the data runs out
            items, position = _read_items(data, position, count=1, depth=0)
            values += items
            ends.append(position)
    except _Incomplete as incomplete:
        needed_size = incomplete.args[0]
        missing_bytes = needed_size - len(data)
        return values, ends, missing_bytes


def _read_items(data: bytes, position: int, count: int, depth: int) -> tuple[list[Nested], int]:
    """Read `count` values from `position`. Return the values, and the position after the last one."""
    items: list[Nested] = []
    size = len(data)
    for _ in range(count):
        line_end = data.find(b"\r\n", position)
        if line_end < 0:
            if size - position > _MAX_LINE_BYTES:
                raise ValueError("line is too long")
            raise _Incomplete(size + 1)
        kind = data[position]
        text = data[position + 1 : line_end]
        position = line_end + 2  # after the \r\n
        length = int(text) if kind in _KINDS_WITH_LENGTH else _NO_BODY
        if kind == _STRING and length >= 0:
            end = position + length
            if end + 2 > size:  # a \r\n follows the string
                raise _Incomplete(end + 2)
            items.append(data[position:end])
            position = end + 2
        elif kind == _LIST and length >= 0 and depth < _MAX_DEPTH:
            inner, position = _read_items(data, position, count=length, depth=depth + 1)
            items.append(inner)
        else:  # this also rejects an invalid length, and a list that is nested too deeply
            items.append(_one_line_value(kind, text))
    return items, position


def _one_line_value(kind: int, text: bytes) -> Nested:
    if kind == _INTEGER:
        return int(text)
    if kind == _STATUS:
        return text
    if kind == _ERROR:
        return Rejected(text.decode(errors="replace"))
    if kind in _KINDS_WITH_LENGTH and text == b"-1":
        return None
    raise ValueError("not a valid RESP2 reply")
