"""A dataset with every type, deterministic for a given size. It is written fast and compared key by key.

    data = Data(5000)
    data.fill(address)
    assert data.compare(address) == []

Strings, lists, sets, sorted sets, hashes and streams; binary keys and values; every seventh key has a TTL;
one big hash on request; several databases on Valkey 9 (`cluster-databases`).
"""

from __future__ import annotations

import itertools
import random
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from redis.crc import key_slot

from tests.harness.resp import Connection, Error, packed, pairs
from tests.harness.shards import SLOTS, owners, shards

# Commands in one batch, and fields of the big hash in one command.
_BATCH = 500
# Milliseconds by which a TTL may differ, because MIGRATE sends the remaining time. Redis 6.2 writes the same
# number to its replicas and its append-only file, which may be read much later.
_TTL_SLACK, _TTL_SLACK_WHEN_READ_LATER = 5000, 60_000
_FIELD_BYTES = 1000
# A comparison lists this many problems and only counts the rest.
_NAMED = 10


class Item(NamedTuple):
    """A key: its type, its Python value, when it expires (Unix milliseconds), and its database."""

    key: bytes
    kind: str
    value: Any
    expires: int | None
    database: int


@dataclass(frozen=True)
class Data:
    """`keys` keys, and one hash of `megabytes` MB; `databases` are used in turn.

    Every second key is in one of the slots of `crowded`, if there are any. `restarted`: a server has read its
    keys from its append-only file.
    """

    keys: int
    megabytes: int = 0
    databases: int = 1
    crowded: tuple[int, ...] = ()
    restarted: bool = False
    born: int = field(default_factory=lambda: int(time.time() * 1000))

    def items(self) -> Iterator[Item]:
        """Yield every key with its value; always the same ones."""
        for number in range(self.keys):
            yield self._item(number)
        if self.megabytes:
            fields = self.megabytes * 1_000_000 // _FIELD_BYTES
            value = {b"field:%d" % n: b"%d:" % n + b"x" * (_FIELD_BYTES - 20) for n in range(fields)}
            yield Item(b"big", "hash", value, None, 0)

    def _item(self, number: int) -> Item:
        kind = _KINDS[number % len(_KINDS)]
        key = b"key:%d" % number
        if number % 5 == 0:
            key = b"\x00\xff\r\n%d {}\xc3(" % number  # not UTF-8, with a line break and an empty hash tag
        if number % 2 and self.crowded:
            key = b"{%s}" % tag(self.crowded[number // 2 % len(self.crowded)]) + key
        expires = self.born + 3_600_000 + number if number % 7 == 0 else None
        return Item(key, kind, _VALUES[kind](number), expires, number % self.databases)

    def fill(self, address: str, *, standalone: bool = False) -> None:
        """Write all keys to their owners, as the node at `address` sees them, or to a `standalone` server."""
        nodes = dict.fromkeys(range(SLOTS), address) if standalone else owners(address)
        for at, item, replies in _ask(nodes, self.items(), _write):
            errors = [reply for reply in replies if isinstance(reply, Error)]
            assert not errors, f"{at}: {item.key!r}: {errors}"

    def compare(
        self, address: str, *, replicas: bool = False, others: str = "w:", named: Collection[bytes] = ()
    ) -> list[str]:
        """Return which keys are missing, wrong, without their TTL, or on a node that does not serve them.

        With `replicas`, the replicas are also compared. Keys that contain `others` belong to another writer,
        and the keys in `named` may have any value.
        """
        problems = [] if replicas else self._strays(address, others.encode())
        primaries = shards(address)
        for copy in range(-1, max(len(shard.replicas) for shard in primaries) if replicas else 0):
            nodes = owners(address)
            if copy >= 0:
                replica = {shard.address: shard.replicas[copy : copy + 1] for shard in primaries}
                nodes = {slot: replica[owner][0] for slot, owner in nodes.items() if replica[owner]}
            items = (item for item in self.items() if key_slot(item.key) in nodes and item.key not in named)
            slack = _TTL_SLACK_WHEN_READ_LATER if copy >= 0 or self.restarted else _TTL_SLACK
            for at, item, (value, ttl) in _ask(nodes, items, _read, readonly=copy >= 0):
                problems += [f"{at}: {item.key!r} {problem}" for problem in _differs(item, value, ttl, slack)]
        return problems[:_NAMED] + ([f"{len(problems)} problems in all"] if len(problems) > _NAMED else [])

    def _strays(self, address: str, others: bytes) -> list[str]:
        """Return keys in slots that their node does not serve, and keys that were never written."""
        written = {(item.database, item.key) for item in self.items()}
        problems = []
        for shard in shards(address):
            with Connection(shard.address, timeout=60.0, raw=True) as connection:
                for database in range(self.databases):
                    if self.databases > 1:
                        connection.call("SELECT", database)
                    for key in _scan(connection):
                        if key_slot(key) not in shard.slots:
                            problems.append(f"{shard.address} has {key!r} of a slot that it does not serve")
                        elif others not in key and (database, key) not in written:
                            problems.append(f"{shard.address} has {key!r}, which nobody has written")
        return problems


def tag(slot: int) -> bytes:
    """Return a hash tag of a slot."""
    while slot not in _TAGS:
        text = b"%d" % next(_numbers)
        _TAGS.setdefault(key_slot(text), text)
    return _TAGS[slot]


_TAGS: dict[int, bytes] = {}
_numbers = itertools.count()


def _ask(
    nodes: Mapping[int, str],
    items: Iterable[Item],
    commands: Callable[[Item], Iterable[Sequence[object]]],
    *,
    readonly: bool = False,
) -> Iterator[tuple[str, Item, list[Any]]]:
    """Send `commands` for each key to the node of its slot; yield that address, the key and the replies."""
    items_by_node: dict[tuple[str, int], list[Item]] = defaultdict(list)
    for item in items:
        items_by_node[nodes[key_slot(item.key)], item.database].append(item)
    for (address, database), members in items_by_node.items():
        with Connection(address, timeout=60.0, raw=True) as connection:
            if readonly:
                assert connection.call("READONLY") == "OK"
            if database:
                assert connection.call("SELECT", database) == "OK"
            for start in range(0, len(members), _BATCH):
                batch = [(item, [*commands(item)]) for item in members[start : start + _BATCH]]
                connection.socket.sendall(b"".join(packed(*command) for _, sent in batch for command in sent))
                for item, sent in batch:
                    yield address, item, [connection.read() for _ in sent]


def _read(item: Item) -> Iterator[Sequence[object]]:
    yield _READ[item.kind](item.key)
    yield ("PTTL", item.key)


def _differs(item: Item, value: Any, ttl: Any, slack: int) -> Iterator[str]:
    if isinstance(value, Error):
        yield f"is refused: {value}"
    elif value is None or value == []:
        yield "is missing"
    elif _PLAIN[item.kind](value) != item.value:
        yield f"({item.kind}) is {str(value)[:80]}, not {str(item.value)[:80]}"
    expected = -1 if item.expires is None else item.expires - time.time() * 1000
    if ttl != -2 and ((expected == -1) != (ttl == -1) or abs(ttl - expected) > slack):
        yield f"has a TTL of {ttl} ms, not {expected:.0f}"


def _scan(connection: Connection) -> Iterator[bytes]:
    cursor: object = b"0"
    while True:
        cursor, keys = connection.call("SCAN", cursor, "COUNT", 1000)
        yield from keys
        if cursor == b"0":
            return


def _write(item: Item) -> Iterator[Sequence[object]]:
    if item.kind == "hash":
        fields = list(item.value.items())
        for start in range(0, len(fields), _BATCH):
            yield ("HSET", item.key, *(part for pair in fields[start : start + _BATCH] for part in pair))
    elif item.kind == "stream":
        for entry, parts in item.value:
            yield ("XADD", item.key, entry, *parts)
    elif item.kind == "zset":
        yield ("ZADD", item.key, *(part for name, score in item.value.items() for part in (score, name)))
    else:
        name = {"string": "SET", "list": "RPUSH", "set": "SADD"}[item.kind]
        yield (name, item.key, *([item.value] if item.kind == "string" else item.value))
    if item.expires is not None:
        yield ("PEXPIREAT", item.key, item.expires)


_READ: dict[str, Callable[[bytes], Sequence[object]]] = {
    "string": lambda key: ("GET", key),
    "list": lambda key: ("LRANGE", key, 0, -1),
    "set": lambda key: ("SMEMBERS", key),
    "zset": lambda key: ("ZRANGE", key, 0, -1, "WITHSCORES"),
    "hash": lambda key: ("HGETALL", key),
    "stream": lambda key: ("XRANGE", key, "-", "+"),
}
_PLAIN: dict[str, Callable[[Any], Any]] = {
    "string": lambda reply: reply,
    "list": lambda reply: reply,
    "set": set,
    "zset": lambda reply: {name: int(score) for name, score in pairs(reply).items()},
    "hash": pairs,
    "stream": lambda reply: reply,
}
_BYTES = random.Random(1).randbytes(4096)
_VALUES: dict[str, Callable[[int], Any]] = {
    # Between 20 and 220 arbitrary bytes.
    "string": lambda n: b"%d:" % n + _BYTES[n % 3000 : n % 3000 + 20 + n % 200],
    "list": lambda n: [b"%d" % n, b"", b"\xff" * (n % 50), b"last"],
    "set": lambda n: {b"%d" % (n + k) for k in range(1 + n % 9)} | {b"name"},
    "zset": lambda n: {b"member:%d" % k: n + k for k in range(1 + n % 9)},
    "hash": lambda n: {b"field:%d" % k: b"%d" % (n + k) for k in range(1 + n % 9)},
    "stream": lambda n: [[b"%d-1" % (n + 1), [b"a", b"%d" % n]], [b"%d-2" % (n + 1), [b"b", b"\x00\xff"]]],
}
_KINDS = ("string",) * 6 + ("list", "set", "zset", "hash", "stream")
