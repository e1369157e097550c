"""Parses raw RESP2 with nested lists: replies, and the commands in a replication stream. Pure."""

from __future__ import annotations

from typing import TypeAlias

from clusterboot.wire.replies import Rejected

Nested: TypeAlias = "bytes | int | Rejected | list[Nested] | None"

_STRING, _LIST, _INTEGER, _STATUS, _ERROR = b"$*:+-"
# The reply to COMMAND has ten levels.
_MAX_DEPTH, _MAX_LINE_BYTES = 16, 2**16


class _Incomplete(Exception):
    """The data ends too early. The argument is the least size that it needs."""


def parse_values(data: bytes) -> tuple[list[Nested], list[int], int]:
    """Return the complete values in `data`, where each ends, and at least how many bytes the next one lacks.

    Raises ValueError for invalid RESP2.
    """
    values: list[Nested] = []
    ends, position = [], 0
    try:
        while True:
            value, position = _read_items(data, position, 1, 0)
            values += value
            ends.append(position)
    except _Incomplete as incomplete:
        return values, ends, incomplete.args[0] - len(data)


def _read_items(data: bytes, start: int, count: int, depth: int) -> tuple[list[Nested], int]:
    """Return `count` values, and where they end."""
    items: list[Nested] = []
    find, size = data.find, len(data)
    for _ in range(count):
        if (end := find(b"\r\n", start)) < 0:
            raise _Incomplete(size + 1) if size - start <= _MAX_LINE_BYTES else ValueError("line is too long")
        kind, text, start = data[start], data[start + 1 : end], end + 2
        if kind == _STRING and (end := start + int(text)) >= start:
            if end + 2 > size:
                raise _Incomplete(end + 2)
            items.append(data[start:end])
            start = end + 2
        elif kind == _LIST and (length := int(text)) >= 0 and depth < _MAX_DEPTH:
            inner, start = _read_items(data, start, length, depth + 1)
            items.append(inner)
        else:
            items.append(_one_line_value(kind, text))
    return items, start


def _one_line_value(kind: int, text: bytes) -> Nested:
    if kind == _INTEGER:
        return int(text)
    if kind == _STATUS:
        return text
    if kind == _ERROR:
        return Rejected(text.decode(errors="replace"))
    if kind in (_STRING, _LIST) and text == b"-1":
        return None
    raise ValueError("not a valid RESP2 reply")
