"""Parses raw RESP2 that may have nested lists, such as replies or a replication stream's commands. Pure."""

from __future__ import annotations

from io import BytesIO
from typing import TypeAlias

from clusterboot.base.wording import MEGABYTE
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
MAX_DEPTH = 16
MAX_LINE_BYTES = 2**16
# No value is shorter than its kind and a line end.
MIN_VALUE_BYTES = 3
# Looking up the header of a short string or list is three times as fast as parsing it.
_STRING_LENGTHS = {b"$%d\r\n" % length: length for length in range(256)}
_LIST_LENGTHS = {b"*%d\r\n" % length: length for length in range(256)}
# The same goes for most replies to commands about a single slot.
_COMMON_VALUES: dict[bytes, Nested] = {b":%d\r\n" % number: number for number in range(256)}
_COMMON_VALUES |= {b"+OK\r\n": b"OK", b"+QUEUED\r\n": b"QUEUED"}


class _Incomplete(Exception):
    """The data ends too early. The exception's argument is the minimum size that the data must have."""


class ReplyParser:
    """Parses replies as their bytes arrive. The next reply needs at least `missing` more bytes."""

    def __init__(self) -> None:
        self._unparsed = BytesIO()
        self.missing = 1

    def feed(self, data: bytes) -> list[Nested]:
        """Take the next bytes, and return the replies that they complete. Raises ValueError."""
        self._unparsed.write(data)
        # An incomplete list is parsed again from its start. So do not try a big one that cannot be complete.
        if self._unparsed.tell() > MEGABYTE and not data.endswith(b"\n"):
            self.missing = 1
            return []
        data = self._unparsed.getvalue()  # this makes no copy, and frees the argument
        values, ends, self.missing = parse_values(data)
        if ends:
            self._unparsed = BytesIO()
            self._unparsed.write(data[ends[-1] :])
        return values


def parse_values(data: bytes) -> tuple[list[Nested], list[int], int]:
    """Parse the complete values in `data`.

    Returns the values, the offset at which each value ends, and the minimum number of bytes that the next
    value still needs.

    Raises ValueError for invalid RESP2.
    """
    values: list[Nested] = []
    ends: list[int] = []
    stream = BytesIO(data)
    size = len(data)
    try:
        while True:  # until the data runs out
            line = stream.readline()
            if line in _LIST_LENGTHS:
                values.append(_read_items(stream, size, _LIST_LENGTHS[line], depth=1))
            else:
                values.append(_read_value(stream, size, line, depth=0))
            ends.append(stream.tell())
    except _Incomplete as incomplete:
        needed_size = incomplete.args[0]
        missing_bytes = needed_size - size
        return values, ends, missing_bytes


def _read_items(stream: BytesIO, size: int, count: int, depth: int) -> list[Nested]:
    """Read the `count` items of a list. `size` is that of the whole stream."""
    items: list[Nested] = []
    for _ in range(count):
        line = stream.readline()
        length = _STRING_LENGTHS.get(line)
        if length is None:
            items.append(_read_value(stream, size, line, depth))
            continue
        items.append(stream.read(length))
        if len(stream.read(2)) < 2:  # a \r\n follows the string
            raise _Incomplete(size + 1)
    return items


def _read_value(stream: BytesIO, size: int, line: bytes, depth: int) -> Nested:
    """Read the rest of the value that begins with `line`."""
    if line in _COMMON_VALUES:
        return _COMMON_VALUES[line]
    if line in _LIST_LENGTHS and depth < MAX_DEPTH:
        return _read_items(stream, size, _LIST_LENGTHS[line], depth + 1)
    if len(line) > MAX_LINE_BYTES:
        raise ValueError("line is too long")
    if not line.endswith(b"\n"):
        raise _Incomplete(size + 1)
    if not line.endswith(b"\r\n"):
        raise ValueError("not a valid RESP2 reply")
    kind = line[0]
    text = line[1:-2]
    length = int(text) if kind in _KINDS_WITH_LENGTH else _NO_BODY
    if kind == _STRING and length >= 0:
        end = stream.tell() + length + 2  # a \r\n follows the string
        if end > size:
            raise _Incomplete(end)
        string = stream.read(length)
        stream.seek(end)
        return string
    if kind == _LIST and length >= 0 and depth < MAX_DEPTH:
        earliest_end = stream.tell() + length * MIN_VALUE_BYTES
        if earliest_end > size:
            raise _Incomplete(earliest_end)
        return _read_items(stream, size, length, depth + 1)
    # This also rejects an invalid length, and a list that is nested too deeply.
    return _one_line_value(kind, text)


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
