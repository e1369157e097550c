"""Compares a key's value on two nodes of a cluster, by the rules of `differences`.

The answer decides whether a copy is deleted, so a value that cannot be compared counts as different.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from clusterboot.base.deadline import progress_counter
from clusterboot.core.keys import differences
from clusterboot.core.keys.differences import Key, Words
from clusterboot.core.keys.node_keys import ask_in_db, ask_per_key
from clusterboot.core.nodes.views import View
from clusterboot.wire.ask import Asker
from clusterboot.wire.replies import KEEP_BYTES, Rejected, Reply

# Max size in bytes, as estimated by MEMORY USAGE, of a value that is compared through DUMP.
_MAX_DUMP_BYTES = 4 * 2**20
# Max size in bytes of a value that is compared in a batch with other values.
_SMALL_BYTES = 4096
# These errors mean that a key cannot be read. A client may have just changed the key, the server may lack the
# command, or the ACL user may not be allowed to run the command.
_UNREADABLE = "^(WRONGTYPE|NOGROUP|NOPERM|ERR) "
# The replies to TYPE for a missing key ("none") and for a key that has just moved (None, see `ask_in_db`).
_NO_KEY = (b"none", None)
# If a check has one of these results, either both copies are equal or at most one copy is left.
_NO_CONFLICT = (differences.NO_DIFFERENCE, differences.ONLY_IN_SOURCE, differences.ONLY_IN_TARGET)
# With this value for `Key.field_ttls`, a check reads the TTLs of hash fields on neither node.
_IGNORE_FIELD_TTLS = (False, False)


async def small_equal_keys(
    fleet: Asker, source: View, target: View, database: int, keys: Sequence[str]
) -> frozenset[str]:
    """Return the `keys` whose values are small and identical on both nodes, compared in one batch.

    Other keys may also be identical; use `has_same_value` to find out.
    """

    async def ask_both(command: str, batch: Sequence[str]) -> tuple[list[Reply], list[Reply]]:
        return await asyncio.gather(
            ask_per_key(fleet, source.name, database, command, batch),
            ask_per_key(fleet, target.name, database, command, batch),
        )

    source_sizes, target_sizes = await ask_both("MEMORY USAGE", keys)
    small = []
    for key, source_size, target_size in zip(keys, source_sizes, target_sizes, strict=True):
        if _is_small(source_size) and _is_small(target_size):
            small.append(key)
    source_dumps, target_dumps = await ask_both("DUMP", small)
    equal = []
    for key, source_dump, target_dump in zip(small, source_dumps, target_dumps, strict=True):
        if source_dump is None:
            continue  # the key has just expired, or moved away
        if differences.same_dump(_as_bytes(source_dump), _as_bytes(target_dump)):
            equal.append(key)
    return frozenset(equal)


def _is_small(size: Reply) -> bool:
    return isinstance(size, int) and size <= _SMALL_BYTES


async def has_same_value(fleet: Asker, source: View, target: View, database: int, key: str) -> bool:
    """Return True if `key` has the same value on both nodes, or if it is now missing on either node.

    TTLs are ignored. For a stream, the comparison also ignores counters, delivery times, and consumers that
    have no pending entries. An array or a module value cannot be compared if it is larger than 4 MB, so the
    result is then False.

    Each compared piece of the value is reported as progress. Raises NodeFailed if a node does not answer for
    the key.
    """
    comparison = _Comparison(fleet, source=source.name, target=target.name, database=database, key=key)
    return await comparison.is_equal()


@dataclass(frozen=True, slots=True)
class _Comparison:
    """Compares one key's value on two nodes."""

    fleet: Asker
    source: str
    target: str
    database: int
    key: str

    async def is_equal(self) -> bool:
        raw_key = self.key.encode(errors=KEEP_BYTES)
        source_kind, target_kind = await self._ask_both((b"TYPE", raw_key))
        if source_kind in _NO_KEY or target_kind in _NO_KEY:
            return True  # at most one copy is left, so there is no conflict
        source_size, target_size = await self._ask_both((b"MEMORY", b"USAGE", raw_key))
        size = max(source_size or 0, target_size or 0)  # the key may expire between two queries
        if size > _MAX_DUMP_BYTES and not differences.is_read_in_pieces(source_kind):
            return False  # a DUMP would block the nodes for too long
        key = Key(raw_key, size, tolerance=0, field_ttls=_IGNORE_FIELD_TTLS)
        return await self._passes(differences.check_value(key))

    async def _passes(self, check: differences.Check) -> bool:
        """Run a check on the two nodes, and return whether it finds no conflict.

        The check yields commands for the nodes and is sent their replies, until it returns a result.
        """
        note_progress = progress_counter("compare", self.source, self.target, self.database, self.key)
        commands = next(check)
        while True:
            replies = await self._ask(commands, tolerated=_UNREADABLE)
            note_progress()
            for command, reply in zip(commands, replies, strict=True):
                if isinstance(reply, Rejected):
                    return False
                # Test `command` too, because the reply of a node that got no command is always None.
                if command and reply is None:
                    return True  # the key has just expired, or moved away
            try:
                commands = check.send(replies)
            except StopIteration as done:
                return done.value in _NO_CONFLICT

    async def _ask_both(self, command: Words) -> tuple[Any, Any]:
        return await self._ask((command, command))

    async def _ask(self, commands: tuple[Words, Words], tolerated: str = "") -> tuple[Any, Any]:
        """Send one command to the source and one to the target, and return both replies.

        An empty command is not sent, and its reply is None.
        """

        async def ask(node: str, words: Words) -> Any:
            if not words:
                return None
            command = tuple(_as_text(word) for word in words)
            [reply] = await ask_in_db(
                self.fleet, node, self.database, command, asking=True, tolerated=tolerated
            )
            return _as_bytes(reply)

        for_source, for_target = commands
        source_reply, target_reply = await asyncio.gather(
            ask(self.source, for_source), ask(self.target, for_target)
        )
        return source_reply, target_reply


def _as_text(word: bytes | int) -> str:
    return word.decode(errors=KEEP_BYTES) if isinstance(word, bytes) else str(word)


def _as_bytes(reply: Reply) -> Any:
    """Return a reply with its strings as the bytes that the node has sent."""
    if isinstance(reply, list):
        return [_as_bytes(element) for element in reply]
    if isinstance(reply, str) and not isinstance(reply, Rejected):
        return reply.encode(errors=KEEP_BYTES)
    return reply
