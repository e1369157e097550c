"""What a command in a replication stream changes, and whether it can be replayed on another server. Pure.

A server rewrites commands before it replicates them: scripts become their writes, BLPOP becomes LPOP,
XREADGROUP becomes XCLAIM, and an expiry becomes DEL. So no command in the stream depends on time or chance.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from typing import Any, NamedTuple

from clusterboot.errors import odd_reply_error

Words = Sequence[bytes]

# These change no key.
HARMLESS = frozenset(b"PING REPLCONF PUBLISH SPUBLISH SCRIPT".split())
# These delete or move many keys without naming them.
SWEEPING = frozenset(b"FLUSHALL FLUSHDB SWAPDB SFLUSH TRIMSLOTS CLUSTER".split())
# A replayed key gets its TTL only at the cutover, so these need no replay.
TTL_CHANGES = frozenset(b"EXPIRE EXPIREAT PEXPIRE PEXPIREAT PERSIST".split())
# These move an element from one list to another.
LIST_MOVES = frozenset((b"LMOVE", b"RPOPLPUSH"))
# The replayable commands, each of which changes one key and reads no other key. They are grouped by data
# type, under the command that returns the length of a key of that type.
_REPLAYABLE = {
    b"LLEN": b"LPUSH RPUSH LPUSHX RPUSHX LPOP RPOP LSET LREM LINSERT LTRIM",
    b"SCARD": b"SADD SREM",
    b"HLEN": b"HSET HMSET HSETNX HDEL HINCRBY HGETDEL",
    b"ZCARD": b"ZADD ZINCRBY ZREM ZREMRANGEBYSCORE ZREMRANGEBYRANK ZREMRANGEBYLEX ZPOPMIN ZPOPMAX",
    b"XLEN": b"XADD XDEL XTRIM XACK XCLAIM XGROUP XSETID XDELEX XACKDEL",
    b"STRLEN": b"APPEND SETRANGE SETBIT BITFIELD",
}
# For each replayable command, the command that returns the length of its key. For example, LPUSH has LLEN.
LENGTH_COMMANDS: dict[bytes, bytes] = {}
for _length_command, _names in _REPLAYABLE.items():
    for _name in _names.split():
        LENGTH_COMMANDS[_name] = _length_command
# These change only their first key. An unknown command may change all of its keys, whatever its name is.
_DESTINATION_FIRST = frozenset(
    b"SUNIONSTORE SINTERSTORE SDIFFSTORE ZUNIONSTORE ZINTERSTORE ZDIFFSTORE ZRANGESTORE GEOSEARCHSTORE "
    b"PFMERGE".split()
)
_XADD_FLAGS = (b"NOMKSTREAM", b"KEEPREF", b"DELREF", b"ACKED")
# Redis 6.2 can replicate a script instead of its writes, and a script may write keys that it does not name.
_SCRIPTS = (b"EVAL", b"EVALSHA")
# Since Redis 7.0, each row of COMMAND's reply lists the command's subcommands at this index.
_SUBCOMMANDS_FIELD = 9


class KeyPositions(NamedTuple):
    """Where a command's keys are among its words. If they are `movable`, other words may be keys too."""

    keys: slice
    movable: bool


_ANY_WORD = KeyPositions(keys=slice(0), movable=True)


class CommandTable(NamedTuple):
    """A server's commands.

    `positions` tells, by command name, where a command's keys are. `module_writes` names the write commands
    of modules. `writes` names all write commands, and `multi_key` those commands that can name several keys.
    `reads` names the commands that never write. These three tell subcommands apart, as in XGROUP|CREATE.
    """

    positions: dict[bytes, KeyPositions]
    module_writes: frozenset[bytes]
    writes: frozenset[bytes]
    reads: frozenset[bytes]
    multi_key: frozenset[bytes]


def command_table(rows: Iterable[Any]) -> CommandTable:
    """Build the table from a reply to COMMAND. Commands that cannot be followed get no `positions`."""
    positions = {}
    by_container = defaultdict(list)
    module_writes = set()
    writes = set()
    reads = set()
    multi_key = set()
    for full_name, flags, first, last, step in _with_subcommands(rows):
        name, _, subcommand = full_name.partition(b"|")  # XGROUP|CREATE has the key positions for XGROUP
        movable = b"movablekeys" in flags
        if b"write" in flags:
            writes.add(full_name)
        if b"readonly" in flags:
            reads.add(full_name)
        if movable or first != last:
            multi_key.add(full_name)
        # Treat a name with a dot as a module command too. Redis 6.2 does not flag module commands, but nearly
        # all of them are named like JSON.SET.
        if b"module" in flags or b"." in name:
            if b"write" in flags:
                module_writes.add(name)
            continue
        if subcommand:
            if b"write" in flags:
                by_container[name].append(_key_positions(first, last, step, movable=movable))
        elif name not in _SCRIPTS:
            positions[name] = _key_positions(first, last, step, movable=movable)
    for name, of_subcommands in by_container.items():
        positions[name] = _common_positions(of_subcommands)
    return CommandTable(
        {name: known for name, known in positions.items() if known},
        module_writes=frozenset(module_writes),
        writes=frozenset(writes),
        reads=frozenset(reads),
        multi_key=frozenset(multi_key),
    )


def _key_positions(first: int, last: int, step: int, *, movable: bool) -> KeyPositions | None:
    has_fixed_keys = first != 0
    if not has_fixed_keys:
        return _ANY_WORD if movable else None
    # `last` is inclusive, and counts from the end if it is negative. So -1 means the final word.
    end = None if last == -1 else last + 1
    return KeyPositions(keys=slice(first, end, step), movable=movable)


def _common_positions(of_subcommands: Sequence[KeyPositions | None]) -> KeyPositions | None:
    """Return positions that cover all of a command's subcommands, or None if one of them names no keys."""
    if None in of_subcommands:
        return None
    first, *others = of_subcommands
    return first if all(other == first for other in others) else _ANY_WORD


def _with_subcommands(rows: Iterable[Any]) -> Iterator[tuple[bytes, list[bytes], int, int, int]]:
    """Yield each row's name, flags and key positions. A row in another form is skipped."""
    for row in rows:
        match row:
            case [bytes(full_name), _arity, list(flags), int(first), int(last), int(step), *_]:
                yield full_name.upper(), flags, first, last, step
                if len(row) > _SUBCOMMANDS_FIELD and isinstance(row[_SUBCOMMANDS_FIELD], list):
                    yield from _with_subcommands(row[_SUBCOMMANDS_FIELD])


def changed_keys(name: bytes, words: Words, positions: KeyPositions) -> Words:
    """Return the keys that a command may have changed.

    The result may have extra words. That is harmless, because it only causes needless copies.
    """
    if name in _DESTINATION_FIRST:
        return words[1:2]
    if name in (b"COPY", b"BITOP"):
        return words[2:3]  # the destination follows the source, or the operation
    if name in (b"SORT", b"GEORADIUS", b"GEORADIUSBYMEMBER"):
        # Skip the command's name and its source key. The destination is the word after STORE or STOREDIST.
        pairs = pairwise(words[2:])
        return [key for option, key in pairs if option.upper().startswith(b"STORE")]
    return words[1:] if positions.movable else words[positions.keys]


def named_keys(name: bytes, words: Words, positions: KeyPositions) -> Words:
    """Return the keys that a cluster requires to be in one slot."""
    if name in (b"ZUNIONSTORE", b"ZINTERSTORE", b"ZDIFFSTORE"):
        _, destination, count, *arguments = words
        return [destination, *arguments[: int(count)]]
    if name == b"MSETEX":
        _, count, *arguments = words
        keys_and_values = arguments[: 2 * int(count)]
        return keys_and_values[::2]
    if positions.movable:
        return [*words[positions.keys], *changed_keys(name, words, positions)]
    return words[positions.keys]


def plain_form(name: bytes, words: Words, key: bytes) -> tuple[bytes, Words]:
    """Return the name and words of a command that a client can send to have the same effect on `key`."""
    # HINCRBYFLOAT is replicated as this form of HSETEX. HSET has the same effect here, because a replayed
    # hash has no field TTLs to keep.
    if name == b"HSETEX" and words[2:4] == [b"KEEPTTL", b"FIELDS"]:
        fields_and_values = words[5:]  # they follow HSETEX key KEEPTTL FIELDS count
        return b"HSET", [b"HSET", key, *fields_and_values]
    if name == b"SMOVE" and len(words) == 4:
        _, source, _destination, member = words
        plain_name = b"SREM" if key == source else b"SADD"
        return plain_name, [plain_name, key, member]
    # Remove LIMIT from an exact trim. The source has made the threshold exact ("="), and a server accepts
    # LIMIT with an exact threshold only from its own primary.
    if name in (b"XADD", b"XTRIM"):
        start = 2  # after the name and the key
        while words[start].upper() in _XADD_FLAGS:
            start += 1
        # The words from `start` on may be: MAXLEN|MINID = threshold LIMIT count
        limit_index = start + 3
        if len(words) <= limit_index:
            return name, words
        is_trimming = words[start].isalpha()  # MAXLEN or MINID, as opposed to an entry's ID
        is_exact = words[start + 1] == b"="
        if is_trimming and is_exact and words[limit_index].upper() == b"LIMIT":
            return name, [*words[:limit_index], *words[limit_index + 2 :]]  # without LIMIT and its count
    return name, words


def pop_of(words: Words) -> Words:
    """Return the LPOP or RPOP command that does what LMOVE or RPOPLPUSH does to its source list."""
    # LMOVE source destination LEFT|RIGHT LEFT|RIGHT, or RPOPLPUSH source destination
    is_lmove = len(words) > 3
    from_left = is_lmove and words[3].upper() == b"LEFT"
    return [b"LPOP" if from_left else b"RPOP", words[1]]


def read_count_commands(node: str, stream: bytes, groups: Any) -> Iterator[Words]:
    """Yield the commands that set the read count of each consumer group of `stream`.

    `groups` is the reply of `node` to XINFO GROUPS, which has those counts. Raises NodeFailed.
    """
    if not isinstance(groups, list):  # an error, because the stream is gone
        return
    for row in groups:
        try:
            group = dict(zip(row[::2], row[1::2], strict=False))  # names and values alternate
            name = group[b"name"]
            last_id = group[b"last-delivered-id"]
            entries_read = group.get(b"entries-read")
            count = b"-1" if entries_read is None else b"%d" % entries_read  # -1 lets the server estimate it
        except (LookupError, TypeError) as error:
            raise odd_reply_error(node, "XINFO GROUPS has an unknown form") from error
        yield b"XGROUP", b"SETID", stream, name, last_id, b"ENTRIESREAD", count
