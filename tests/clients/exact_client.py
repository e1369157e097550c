"""A cluster client that writes and deletes at random, and knows exactly what every node must have."""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from itertools import chain
from typing import NamedTuple

from redis.crc import key_slot

from tests.harness.resp import Connection, Error, pairs
from tests.harness.shards import shards

_KEYS, _COLD_KEYS = 1500, 300
# Milliseconds by which an expiry time may be late. MIGRATE sends the remaining time, not the time of expiry.
_DRIFT = 2000
_PATIENCE = 120.0


class Entry(NamedTuple):
    """A key's string or hash, and when it expires (Unix milliseconds, or None)."""

    value: str | dict[str, str]
    expires: int | None = None


def _now() -> int:
    return int(time.time() * 1000)


class ExactClient:
    """Each write is idempotent and is repeated until it is acknowledged, so `keys` is never in doubt.

    `written` has the time of each key's last write since `write_cold_keys`.
    """

    def __init__(self, members: Callable[[], Sequence[str]], seed: int) -> None:
        self.keys: dict[str, Entry] = {}
        self.written: dict[str, float] = {}
        self.libraries: dict[str, str] = {}
        self.writes = self.deletions = 0
        self.paused = threading.Lock()
        self._members, self._random = members, random.Random(seed)
        self._ever_written: set[str] = set()
        self._owners: dict[int, str] = {}
        self._connections: dict[str, Connection] = {}
        self._failure: list[BaseException] = []

    @contextmanager
    def working(self) -> Iterator[None]:
        """Fill the cluster, and keep changing keys in another thread during the block."""
        ended = threading.Event()

        def work() -> None:
            try:
                while not ended.wait(0.004):
                    with self.paused:
                        self.change_key(ended)
            except BaseException as failure:
                self._failure.append(failure)

        with ExitStack() as stack:
            stack.callback(lambda: [connection.close() for connection in self._connections.values()])
            for _ in range(_KEYS):
                self.change_key(ended)
            (thread := threading.Thread(target=work)).start()
            stack.callback(thread.join)
            stack.callback(ended.set)
            yield

    def change_key(self, ended: threading.Event) -> None:
        """Write or delete one key. Odd keys are hashes, and one in ten shares its slot with others."""
        number = self._random.randrange(_KEYS)
        self._change(ended, f"{{{number // 100}}}{number}" if number % 10 < 1 else f"key:{number}")

    def write_cold_keys(self) -> None:
        """Write or delete keys that nothing else changes. The client must be paused."""
        for number in range(_COLD_KEYS):
            self._change(threading.Event(), f"cold:{number}")
        self.written.clear()

    def repair(self, keys: Iterable[str] | None = None) -> None:
        """Make these keys, or all, equal to the model again after a loss. The client must be paused."""
        never = threading.Event()
        for key in [*(self._ever_written if keys is None else keys)]:
            self._send(never, "DEL", key)
            value, expires = self.keys.get(key, Entry({}))
            if isinstance(value, str):
                self._send(never, "SET", key, value, *(("PXAT", expires) if expires else ()))
            elif value:
                self._send(never, "HSET", key, *chain(*value.items()))
            self.written[key] = time.monotonic()

    def repair_libraries(self) -> None:
        """Load the model's libraries on all primaries again after a loss."""
        for shard in shards(self._members()[0]):
            with Connection(shard.address) as primary:
                for code in self.libraries.values():
                    primary.call("FUNCTION", "LOAD", "REPLACE", code)

    def _change(self, ended: threading.Event, key: str) -> None:
        dice, value = self._random.random(), str(self.writes)
        if dice < 0.3:
            self._send(ended, "DEL", key)
            self.keys.pop(key, None)
            self.deletions += 1
        elif int(key[-1]) % 2:
            field = self._random.choice("abc")
            self._send(ended, "HSET", key, field, value)
            self.keys[key] = Entry({**self.keys.get(key, Entry({})).value, field: value})
        else:
            expires = _now() + self._random.choice((1000, 10_000, 10**7)) if dice < 0.6 else None
            self._send(ended, "SET", key, value, *(("PXAT", expires) if expires else ()))
            self.keys[key] = Entry(value, expires)
        self.writes += 1
        self.written[key] = time.monotonic()
        self._ever_written.add(key)

    def _send(self, ended: threading.Event, *command: object) -> None:
        slot, end = key_slot(str(command[1]).encode()), time.monotonic() + _PATIENCE
        address, asking = self._owners.get(slot), False
        while not ended.is_set():
            address = address or random.choice(self._members())
            reply = self._ask(address, *[("ASKING",)] * asking, command)
            if not isinstance(reply, Error):
                self._owners |= {} if asking else {slot: address}
                return
            assert time.monotonic() < end, f"{command} keeps failing: {reply}"
            asking = reply.startswith("ASK ")
            address = reply.split()[2] if asking or reply.startswith("MOVED ") else None
            time.sleep(0.001 if address else 0.05)

    def _ask(self, address: str, *commands: Sequence[object]) -> object:
        try:
            if address not in self._connections:
                # A write that timed out could still arrive after a later one, so wait for every reply.
                self._connections[address] = Connection(address, timeout=_PATIENCE)
            return self._connections[address].call_all(commands)[-1]
        except (OSError, ValueError) as error:
            with suppress(KeyError):
                self._connections.pop(address).close()
            return Error(str(error))

    def change_library(self) -> None:
        """Load, replace or delete a function library on all primaries, as a deployment does."""
        name = self._random.choice(("price", "stock"))
        code = f"#!lua name={name}\nredis.register_function('{name}', function() return {self.writes} end)"
        delete = name in self.libraries and self._random.random() < 0.4
        for shard in shards(self._members()[0]):
            with Connection(shard.address) as primary:
                primary.call("FUNCTION", *(("DELETE", name) if delete else ("LOAD", "REPLACE", code)))
        self.libraries.pop(name) if delete else self.libraries.update({name: code})

    def differences(self) -> list[str]:
        """Return how the primaries and replicas differ from the model. The client must be paused."""
        assert not self._failure, self._failure
        wrong = []
        for shard in shards(self._members()[0]):
            own = {key: entry for key, entry in self.keys.items() if key_slot(key.encode()) in shard.slots}
            for address in (shard.address, *shard.replicas):
                with Connection(address, timeout=30) as node:
                    wrong += [f"{address} {text}" for text in _compare(node, own)]
                    if shard.slots and (libraries := _libraries(node)) != self.libraries:
                        wrong.append(f"{address} has the libraries {libraries}, not {self.libraries}")
        return wrong

    def lost_saved_keys(self) -> list[str]:
        """Return how the keys that were not written since `write_cold_keys` differ on their primaries."""
        wrong = []
        for shard in shards(self._members()[0]):
            quiet = self._ever_written - self.written.keys()
            keys = sorted(key for key in quiet if key_slot(key.encode()) in shard.slots)
            with Connection(shard.address, timeout=30) as node:
                wrong += [f"{shard.address} {text}" for text in _compare_keys(node, keys, self.keys)]
        return wrong


def _compare(node: Connection, expected: dict[str, Entry]) -> Iterator[str]:
    node.call("READONLY")
    return _compare_keys(node, sorted({*node.call("KEYS", "*"), *expected}), expected)


def _compare_keys(node: Connection, keys: Sequence[str], expected: dict[str, Entry]) -> Iterator[str]:
    start = _now()
    reads = [("HGETALL" if int(key[-1]) % 2 else "GET", key) for key in keys]
    values = node.call_all(reads)
    # Redis 6.2 lacks PEXPIRETIME. TIME comes after each PTTL, so the sum is never too early.
    times = node.call_all([command for key in keys for command in (("PTTL", key), ("TIME",))])
    for key, value, ttl, clock in zip(keys, values, times[::2], times[1::2], strict=True):
        entry = expected.get(key)
        if entry and entry.expires and entry.expires < _now():
            if entry.expires + _DRIFT > start:
                continue  # it is expiring right now
            entry = None
        value = (pairs(value) if isinstance(value, list) else value) or None
        expires = (
            int(clock[0]) * 1000 + int(clock[1]) // 1000 + ttl if isinstance(ttl, int) and ttl >= 0 else None
        )
        wanted = entry or Entry(None)
        late = (expires or 0) - (wanted.expires or 0)
        if value != wanted.value or not -10 <= late <= _DRIFT:
            yield f"{key} is {Entry(value, expires)}, not {entry}"


def _libraries(node: Connection) -> dict[str, str]:
    reply = node.call("FUNCTION", "LIST", "WITHCODE")
    fields = () if isinstance(reply, Error) else map(pairs, reply)
    return {library["library_name"]: library["library_code"] for library in fields}
