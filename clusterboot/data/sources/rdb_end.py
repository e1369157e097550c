"""Finds out whether RDB data ends before its file does. A server would silently ignore the rest.

What follows the end may be the commands of an AOF, or another RDB file. A value can contain the same bytes,
so such a place counts only if it has the checksum of all the data before it, or states that it has none.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from enum import Enum, auto

from clusterboot.base.crc64 import crc64

# RDB data ends with 0xFF and, since format 5, a checksum. The end mark of a diskless sync may follow:
# 'redis-cli --rdb -' writes to a pipe, so it cannot cut that mark off. An added newline may follow too.
# Servers ignore both the mark and the newline.
_AFTER_LAST_BYTE = rb"(?P<checksum>.{8})(?:[0-9a-f]{40})?\n?"
_CHECKSUM_SINCE = 5
_NO_CHECKSUM = 0  # as written with 'rdbchecksum no'
_ENDING = re.compile(rb"\xff%b\Z" % _AFTER_LAST_BYTE, re.DOTALL)
# These must be strict, because ordinary data often looks like an end without a checksum: 255 as a 64-bit
# number, followed by the type of a string.
_NEXT_PART = (
    rb"\*\d{1,10}\r\n\$\d"  # a command
    rb"|#TS:\d{1,19}\r\n"  # a timestamp in an AOF
    rb"|(?P<header>REDIS\d{4}|VALKEY\d{3})\xfa"
)
_EARLY_END = re.compile(rb"\xff(?=%b(?:%b))" % (_AFTER_LAST_BYTE, _NEXT_PART), re.DOTALL)
# This is enough for the longest ending, with the start of the next part.
TAIL_BYTES = 80
_CHUNK_BYTES = 4 * 2**20


class Sequel(Enum):
    """What follows the end of the RDB data."""

    COMMANDS = auto()
    RDB_FILE = auto()


def has_ending(tail: bytes, rdb_format: int) -> bool:
    """Return whether the last bytes of a file look like the end of RDB data."""
    if rdb_format < _CHECKSUM_SINCE and tail.endswith(b"\xff"):
        return True
    return _ENDING.search(tail) is not None


class EndSearch:
    """Searches a file chunk by chunk. `sequel` is set once an early end is found."""

    def __init__(self, read_again: Callable[[int], bytes]) -> None:
        """Take the `read` method of a second stream of the same data.

        The checksum is computed from that stream, because it is slow to compute, and few files need it.
        """
        self._read_again = read_again
        self._checksum = 0
        self._checksummed_bytes = 0
        self._searched_bytes = 0
        self.tail = b""
        self.sequel: Sequel | None = None

    def search(self, chunk: bytes) -> Iterator[None]:
        """Search the next chunk. Yields now and then, so that the caller can be interrupted."""
        data = self.tail + chunk  # an ending may span two chunks
        data_start = self._searched_bytes - len(self.tail)
        self._searched_bytes += len(chunk)
        self.tail = data[-TAIL_BYTES:]
        for match in _EARLY_END.finditer(data):
            stated = int.from_bytes(match["checksum"], "little")
            if stated != _NO_CHECKSUM:
                yield from self._checksum_up_to(data_start + match.end())
            if stated in (_NO_CHECKSUM, self._checksum):
                self.sequel = Sequel.RDB_FILE if match["header"] else Sequel.COMMANDS
                return

    def _checksum_up_to(self, end: int) -> Iterator[None]:
        while self._checksummed_bytes < end:
            size = min(_CHUNK_BYTES, end - self._checksummed_bytes)
            self._checksum = crc64(self._read_again(size), self._checksum)
            self._checksummed_bytes += size
            yield
