"""How to read a small value with one command, and to compare the replies of two servers. Pure.

This is only a shortcut for equal values. Anything else is left to the checks of `differences`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from clusterboot.core.keys.differences import scores_of

# A value with a bigger dump is read in pieces.
_MAX_DUMP_BYTES = 2**15


class Listing(NamedTuple):
    """A command that lists all elements of a key. `normalized` removes what may vary among equal values."""

    command: bytes
    options: tuple[bytes, ...]
    normalized: Callable[[list[bytes]], object]

    def is_same(self, source: Any, target: Any) -> bool:
        """Return whether two replies have the same elements. An error reply equals nothing."""
        if not isinstance(source, list) or not isinstance(target, list):
            return False
        try:
            return source == target or self.normalized(source) == self.normalized(target)
        except (TypeError, ValueError):  # a reply in an unknown form
            return False


def _fields(reply: list[bytes]) -> object:
    return dict(zip(reply[::2], reply[1::2], strict=False))


def _members_and_scores(reply: list[bytes]) -> object:
    return reply[::2], scores_of(reply)


# Each type has several encodings (RDB_TYPE_* in rdb.h). These numbers mean the same in Redis and in Valkey.
_LISTING_BY_RDB_TYPE = {
    **dict.fromkeys((14, 18), Listing(b"LRANGE", (b"0", b"-1"), list)),
    **dict.fromkeys((2, 11, 20), Listing(b"SMEMBERS", (), set)),
    **dict.fromkeys((4, 13, 16), Listing(b"HGETALL", (), _fields)),
    **dict.fromkeys((5, 12, 17), Listing(b"ZRANGE", (b"0", b"-1", b"WITHSCORES"), _members_and_scores)),
}


def listing_for(source_dump: bytes | None, target_dump: bytes | None) -> Listing | None:
    """Return the listing for a key, if its value is small and has the same type on both sides."""
    if not source_dump or not target_dump:
        return None
    if len(source_dump) > _MAX_DUMP_BYTES or len(target_dump) > _MAX_DUMP_BYTES:
        return None
    listing = _LISTING_BY_RDB_TYPE.get(source_dump[0])
    return listing if listing is _LISTING_BY_RDB_TYPE.get(target_dump[0]) else None
