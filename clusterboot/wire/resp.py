"""Encodes commands and reads replies, in RESP2.

The common cases run no Python code per command, because a move sends a command for each of millions of keys.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Sequence
from functools import lru_cache
from itertools import chain

from clusterboot.base.wording import MEGABYTE, megabytes
from clusterboot.wire.replies import Command, Rejected, Reply

# The limits on bytes and elements apply to all replies to one request together. For comparison, CLUSTER LINKS
# for 2,000 nodes is 1 MB and has 52,000 elements.
MAX_BYTES = 8 * 2**20
MAX_ELEMENTS = 60_000
MAX_DEPTH = 8
# For replies with user data, the limits on bytes and elements are multiplied by this. That allows 1 GB.
_DATA_FACTOR = 128
_MAX_LINE_BYTES = 2**16
# The size of each read.
_CHUNK_BYTES = 2**16
# Keys are binary. This error handler decodes bytes that are not valid UTF-8 as lone surrogates, so that they
# can be sent back unchanged. `render/words` and `render/json` escape the surrogates.
KEEP_BYTES = "surrogateescape"
# Each pattern matches consecutive replies of one kind, so that these replies can be parsed in one go.
_NUMBERS = re.compile(r"(?::-?[0-9]+\r\n)+")
_STATUSES = re.compile(r"(?:\+[^\r\n]*\r\n)+")
_ASCII_STRINGS = re.compile(r"(?:\$[0-9]+\r\n[ -~]*\r\n)+")


class ReplyTooLong(ValueError):
    """A RESP2 reply has too many bytes or elements. The message names the limit that it exceeds."""


def encode(commands: Sequence[Command]) -> bytes:
    """Encode commands. redis-py's encoder takes many times as long."""
    words = list(chain.from_iterable(commands))
    if not all(map(str.isascii, words)):
        # Use one character per byte, so that a word's length is its size in bytes.
        words = [word.encode(errors=KEEP_BYTES).decode("latin-1") for word in words]
    # One template covers all commands. It takes two values for each word: its length, and the word.
    word_counts = map(len, commands)
    template = "".join(map(_template, word_counts))
    values: list[object] = [None] * (2 * len(words))
    values[::2] = map(len, words)
    values[1::2] = words
    text = template % tuple(values)
    return text.encode("latin-1")


@lru_cache(maxsize=256)
def _template(word_count: int) -> str:
    """Return the format string of a command, with a placeholder for each word's length and for the word."""
    return f"*{word_count}\r\n" + "$%d\r\n%s\r\n" * word_count


class ReplyReader:
    """Reads one connection's RESP2 replies. Nodes are not trusted, so size, elements and depth are capped."""

    def __init__(self, stream: asyncio.StreamReader) -> None:
        self._stream = stream
        self._data = ""  # the received data, one character per byte
        self._offset = 0  # where the next reply starts
        self.reset_limits()

    def reset_limits(self, on_progress: Callable[[], None] | None = None) -> None:
        """Reset the limits for the replies to the next request.

        If `on_progress` is given, the higher limits for user data apply. The reader then calls `on_progress`
        for each megabyte that it receives.
        """
        self._on_progress = on_progress
        self._bytes_since_full_megabyte = 0
        self._limit_factor = _DATA_FACTOR if on_progress else 1
        self._bytes_left = self._limit_factor * MAX_BYTES
        self._elements_left = self._limit_factor * MAX_ELEMENTS

    async def read(self, line_filter: str = "", depth: int = 1) -> Reply:
        """Return the next reply. Error replies are `Rejected` values.

        A bulk reply keeps all its bytes (`KEEP_BYTES`), so that it can be sent back. If `line_filter` is
        given, only the lines that contain it are kept, and the reply may be of any length.

        Raises ReplyTooLong if the reply has too many bytes or elements, and a plain ValueError if it is not
        valid RESP2. Raises ConnectionResetError if the stream ends.
        """
        if depth > MAX_DEPTH:
            raise ValueError("reply is nested too deeply")
        line = await self._read_line()
        kind = line[:1]
        content = line[1:]
        if kind == "+":
            return _decode(content, errors="replace")
        if kind == "-":
            return Rejected(_decode(content, errors="replace"))
        if kind == ":":
            return int(content)
        if kind not in ("$", "*"):
            raise ValueError("not a valid RESP2 reply")
        length = int(content)
        if length == -1:  # nil
            return None
        if length < 0:
            raise ValueError(f"invalid reply length {length}")
        if kind == "*":
            return await self._read_list(length, depth)
        if line_filter:
            return await self._read_lines_with(line_filter, length)
        string = await self._read_exactly(length + 2)
        string = string[:-2]  # drop the \r\n
        return _decode(string)

    async def _read_list(self, length: int, depth: int) -> list[Reply]:
        self._elements_left -= length
        if self._elements_left < 0:
            raise ReplyTooLong(f"more than {self._limit_factor * MAX_ELEMENTS:,} elements")
        elements: list[Reply] = []
        while len(elements) < length:
            # First take the elements that the two fast methods can parse from the buffer. Then read one
            # element with `read`, which is slower but handles every kind.
            elements += self._read_ascii_strings(length - len(elements))
            elements += self.read_buffered(length - len(elements))
            if len(elements) < length:
                elements.append(await self.read(depth=depth + 1))
        return elements

    def _read_ascii_strings(self, limit: int) -> list[str]:
        """Return up to `limit` strings from the buffer.

        This handles only strings that are one line of printable ASCII, as most key names are.
        """
        match = _ASCII_STRINGS.match(self._data, self._offset)
        if not match:
            return []
        # Each string has two lines: a header with its length, and its text. `tail` holds any strings beyond
        # `limit`, which stay unread.
        *lines, tail = match[0].split("\r\n", 2 * limit)
        headers = lines[::2]
        strings = lines[1::2]
        # Check all lengths at once, by comparing the joined headers, such as "$3$12$5".
        header_template = "$%d" * len(strings)
        expected_headers = header_template % tuple(map(len, strings))
        if "".join(headers) != expected_headers:
            return []  # a string has a line break
        self._consume(len(match[0]) - len(tail))
        return strings

    def read_buffered(self, limit: int) -> list[Reply]:
        """Return up to `limit` replies that are already in the buffer. Stops before an error, a list or nil.

        This is the fast path for nearly all replies. Awaiting thousands of them one by one would dominate the
        run time.
        """
        data = self._data
        offset = self._offset
        replies: list[Reply] = []
        while len(replies) < limit:
            match = _NUMBERS.match(data, offset) or _STATUSES.match(data, offset)
            if match:
                wanted = limit - len(replies)
                # `tail` holds any replies beyond `limit`, which stay unread.
                *lines, tail = match[0].split("\r\n", wanted)
                if match.re is _NUMBERS:
                    numbers = "".join(lines)  # such as ":1:0:25"
                    replies += map(int, numbers[1:].split(":"))
                else:
                    replies += [_decode(line[1:], errors="replace") for line in lines]
                offset = match.end() - len(tail)
                continue
            # A string is "$LENGTH\r\nTEXT\r\n".
            if not data.startswith("$", offset):
                break
            header_end = data.find("\r\n", offset)
            if header_end < 0:
                break
            length = int(data[offset + 1 : header_end])
            text_start = header_end + 2
            text_end = text_start + length
            if length < 0 or text_end + 2 > len(data):  # nil, or incomplete
                break
            replies.append(_decode(data[text_start:text_end]))
            offset = text_end + 2
        self._consume(offset - self._offset)
        return replies

    async def _read_line(self) -> str:
        end = self._data.find("\r\n", self._offset)
        while end < 0:
            if len(self._data) - self._offset > _MAX_LINE_BYTES:
                raise ValueError("line is too long")
            await self._receive()
            end = self._data.find("\r\n", self._offset)
        line_length = end - self._offset
        line = self._consume(line_length + 2)  # with its \r\n
        return line[:-2]  # without it

    async def _read_lines_with(self, line_filter: str, length: int) -> str:
        """Read a bulk reply, and keep the lines that contain `line_filter`.

        The dropped lines do not count toward MAX_BYTES.
        """
        matches = []
        partial_line = ""
        unread_bytes = length
        while unread_bytes:
            chunk = await self._read_exactly(min(unread_bytes, _CHUNK_BYTES))
            unread_bytes -= len(chunk)
            *lines, partial_line = (partial_line + chunk).split("\n")
            for line in lines:
                if line_filter in line:
                    matches.append(line)
                else:
                    self._bytes_left += len(line) + 1  # refund the dropped line and its \n
        await self._read_exactly(2)  # skip the final \r\n
        # Any text after the last line break is kept without being filtered.
        return _decode("\n".join([*matches, partial_line]))

    async def _read_exactly(self, length: int) -> str:
        if length > self._bytes_left:
            raise self._size_error()
        buffered = len(self._data) - self._offset
        if buffered < length:
            await self._receive(missing=length - buffered)
        return self._consume(length)

    async def _receive(self, missing: int = 1) -> None:
        """Add at least `missing` bytes to the buffer. For speed, the received parts are joined only once."""
        parts = []
        while missing > 0:
            data = await self._stream.read(_CHUNK_BYTES)
            if not data:
                raise ConnectionResetError("the stream ended in the middle of a reply")
            parts.append(data.decode("latin-1"))
            missing -= len(data)
            self._bytes_since_full_megabyte += len(data)
            if self._bytes_since_full_megabyte >= MEGABYTE:
                self._bytes_since_full_megabyte %= MEGABYTE
                if self._on_progress:
                    self._on_progress()
        unread = self._data[self._offset :]
        self._data = "".join([unread, *parts])
        self._offset = 0

    def _size_error(self) -> ReplyTooLong:
        return ReplyTooLong(f"more than {megabytes(self._limit_factor * MAX_BYTES)}")

    def _consume(self, length: int) -> str:
        self._bytes_left -= length
        if self._bytes_left < 0:
            raise self._size_error()
        taken = self._data[self._offset : self._offset + length]
        self._offset += length
        if self._offset == len(self._data):
            # Free the buffer. Otherwise each connection would keep its last reply in memory.
            self._data = ""
            self._offset = 0
        return taken


def _decode(data: str, errors: str = KEEP_BYTES) -> str:
    """Decode UTF-8 data that is stored as one character per byte."""
    return data if data.isascii() else data.encode("latin-1").decode(errors=errors)
