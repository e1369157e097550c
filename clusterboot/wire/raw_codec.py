"""Encodes and parses the requests of `Fleet.ask_raw`, with the parser of the raw connection.

A move lists and measures each of millions of keys, and sends several commands for each slot. Through
redis-py, that would double its time.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from functools import lru_cache
from itertools import chain

from clusterboot.wire.limited_stream import LimitedStream
from clusterboot.wire.nested import Nested, ReplyParser
from clusterboot.wire.replies import KEEP_BYTES, Command, Reply


class RawCodec:
    """Takes the place of `Connection.pack` and `Connection.receive` for one request."""

    def __init__(self, incoming: LimitedStream) -> None:
        self._incoming = incoming
        self._parser = ReplyParser()
        self._replies: deque[Reply] = deque()

    def pack(self, commands: Sequence[Command]) -> bytes:
        """Return `commands` as RESP."""
        return encode_commands(commands)

    async def receive(self) -> Reply:
        """Return the next reply. Raises the same errors as `Connection.receive`."""
        while not self._replies:
            values = self._parser.feed(await self._incoming.read_at_least(self._parser.missing))
            self._replies += self._decode(values)
        return self._replies.popleft()

    def _decode(self, values: list[Nested]) -> list[Reply]:
        replies: list[Reply] = []
        for value in values:
            if isinstance(value, bytes):
                replies.append(value.decode(errors=KEEP_BYTES))
            elif isinstance(value, list):
                self._incoming.count_elements(len(value))
                replies.append(self._decode(value))
            else:
                replies.append(value)
        return replies


def encode_commands(commands: Sequence[Command]) -> bytes:
    """Encode commands as RESP, without running Python code per command."""
    words = list(chain.from_iterable(commands))
    if not all(map(str.isascii, words)):
        # Use one character per byte, so that a word's length is its size in bytes.
        words = [word.encode(errors=KEEP_BYTES).decode("latin-1") for word in words]
    # One template covers all commands. It takes two values for each word: its length, and the word.
    template = "".join(map(_template, map(len, commands)))
    values = chain.from_iterable(zip(map(len, words), words, strict=True))
    return (template % tuple(values)).encode("latin-1")


@lru_cache(maxsize=256)
def _template(word_count: int) -> str:
    return f"*{word_count}\r\n" + "$%d\r\n%s\r\n" * word_count
