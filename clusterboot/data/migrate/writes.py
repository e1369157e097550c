"""What a command in a replication stream changes, and whether it can be replayed on another server. Pure.

A server rewrites commands before it replicates them: scripts become their writes, BLPOP becomes LPOP,
XREADGROUP becomes XCLAIM, and an expiry becomes DEL. So none of the commands here depends on time or chance.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from typing import Any, NamedTuple

Words = Sequence[bytes]

# These change no key.
HARMLESS = frozenset(b"PING REPLCONF PUBLISH SPUBLISH SCRIPT".split())
# These delete or move many keys without naming them.
SWEEPING = frozenset(b"FLUSHALL FLUSHDB SWAPDB SFLUSH TRIMSLOTS CLUSTER".split())
# A replayed key gets its TTL only at the cutover, so these need no replay.
TTL_CHANGES = frozenset(b"EXPIRE EXPIREAT PEXPIRE PEXPIREAT PERSIST".split())
LIST_MOVES = frozenset((b"LMOVE", b"RPOPLPUSH"))
# The commands that change one key and read no other, by the command that returns that key's length.
_REPLAYABLE = {
    b"LLEN": b"LPUSH RPUSH LPUSHX RPUSHX LPOP RPOP LSET LREM LINSERT LTRIM",
    b"SCARD": b"SADD SREM",
    b"HLEN": b"HSET HMSET HSETNX HDEL HINCRBY HGETDEL",
    b"ZCARD": b"ZADD ZINCRBY ZREM ZREMRANGEBYSCORE ZREMRANGEBYRANK ZREMRANGEBYLEX ZPOPMIN ZPOPMAX",
    b"XLEN": b"XADD XDEL XTRIM XACK XCLAIM XGROUP XSETID XDELEX XACKDEL",
    b"STRLEN": b"APPEND SETRANGE SETBIT BITFIELD",
}
LENGTH_COMMANDS = {name: length for length, names in _REPLAYABLE.items() for name in names.split()}
_XADD_FLAGS = (b"NOMKSTREAM", b"KEEPREF", b"DELREF", b"ACKED")
# Redis 6.2 can replicate a script itself, which may write to keys that it does not name.
_SCRIPTS = (b"EVAL", b"EVALSHA")


class KeyPositions(NamedTuple):
    """Where a command's keys are among its words. If they are `movable`, other words may be keys too."""

    keys: slice
    movable: bool


class CommandTable(NamedTuple):
    """A server's commands by name: the `positions` of their keys, and the `module_writes`."""

    positions: dict[bytes, KeyPositions]
    module_writes: frozenset[bytes]


def command_table(rows: Iterable[Any]) -> CommandTable:
    """Return the table for a reply to COMMAND. It omits the commands whose writes cannot be followed."""
    positions, module_writes = {}, set()
    for name, flags, first, last, step in _with_subcommands(rows):
        # Redis 6.2 does not flag module commands, but nearly all are named like JSON.SET.
        if b"module" in flags or b"." in name:
            module_writes |= {name} if b"write" in flags else set()
        elif name not in _SCRIPTS and (first or b"movablekeys" in flags):
            keys = slice(first, last + 1 or None, step) if first else slice(0)
            positions[name] = KeyPositions(keys, b"movablekeys" in flags)
    return CommandTable(positions, frozenset(module_writes))


def _with_subcommands(rows: Iterable[Any]) -> Iterator[tuple[bytes, list[bytes], int, int, int]]:
    """Yield each row's name, flags and key positions. XGROUP|CREATE counts as XGROUP."""
    for row in rows:
        yield row[0].upper().partition(b"|")[0], row[2], row[3], row[4], row[5]
        yield from _with_subcommands(row[9] if len(row) > 9 else ())


def changed_keys(name: bytes, words: Words, positions: KeyPositions) -> Words:
    """Return the keys that a command may have changed. Too many are harmless: they are only copied."""
    if name.endswith(b"STORE") or name == b"PFMERGE":
        return words[1:2]
    if name in (b"COPY", b"BITOP"):
        return words[2:3]
    if name == b"SORT" or name.startswith(b"GEORADIUS"):
        pairs = pairwise(words[2:])
        return [key for option, key in pairs if option.upper().startswith(b"STORE")]
    return words[1:] if positions.movable else words[positions.keys]


def named_keys(name: bytes, words: Words, positions: KeyPositions) -> Words:
    """Return the keys that a cluster requires to be in one slot."""
    if name in (b"ZUNIONSTORE", b"ZINTERSTORE", b"ZDIFFSTORE"):
        return [words[1], *words[3 : 3 + int(words[2])]]
    if name == b"MSETEX":
        return words[2 : 2 + 2 * int(words[1]) : 2]
    return (
        [*words[positions.keys], *changed_keys(name, words, positions)]
        if positions.movable
        else words[positions.keys]
    )


def plain_form(name: bytes, words: Words, key: bytes) -> tuple[bytes, Words]:
    """Return a command in the form in which a client can repeat its effect on `key`."""
    # This is what HINCRBYFLOAT becomes. A replayed hash has no field TTLs to keep.
    if name == b"HSETEX" and words[2:4] == [b"KEEPTTL", b"FIELDS"]:
        return b"HSET", [b"HSET", key, *words[5:]]
    if name == b"SMOVE":
        name = b"SREM" if key == words[1] else b"SADD"
        return name, [name, key, words[3]]
    # The server has made the threshold exact, and accepts a LIMIT with that only from its primary.
    if name in (b"XADD", b"XTRIM"):
        start = next(index for index in range(2, len(words)) if words[index].upper() not in _XADD_FLAGS)
        if [word.upper() for word in words[start + 1 : start + 4 : 2]] == [b"=", b"LIMIT"] and words[
            start
        ].isalpha():
            return name, [*words[: start + 3], *words[start + 5 :]]
    return name, words


def pop_of(words: Words) -> Words:
    """Return what LMOVE or RPOPLPUSH does to its first list."""
    return [b"LPOP" if len(words) > 3 and words[3].upper() == b"LEFT" else b"RPOP", words[1]]


def read_count_commands(stream: bytes, groups: Any) -> Iterator[Words]:
    """Yield the commands that give a stream's groups the read counts in a reply to XINFO GROUPS."""
    for row in groups if isinstance(groups, list) else ():
        group = dict(zip(row[::2], row[1::2], strict=True))
        read = group.get(b"entries-read")
        count = b"-1" if read is None else b"%d" % read  # with -1, the server estimates it
        yield b"XGROUP", b"SETID", stream, group[b"name"], group[b"last-delivered-id"], b"ENTRIESREAD", count
