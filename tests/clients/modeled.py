"""An application that keeps an exact model of all writes that a server has acknowledged.

It writes to the source of a migration until that refuses. If the file `switched` appears, it retries on the
target. A straggler never leaves the source. None of this uses clusterboot's code.
"""

from __future__ import annotations

import random
import threading
import time
from binascii import crc_hqx
from collections import deque
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path

from tests.harness.resp import Connection, Error, pairs

_SCRIPT = "redis.call('HSET', KEYS[1], ARGV[1], 'lua'); return redis.call('SADD', KEYS[2], ARGV[1])"
_GROUPS, _PIECE = 300, 10_000
BIG = "{big}"


@dataclass
class Stream:
    entries: dict = field(default_factory=dict)
    pending: dict = field(default_factory=dict)
    delivered: str = "0-0"


class Place:
    """Connections to a server or a cluster. CLUSTERDOWN is retried for `outage` seconds."""

    def __init__(self, address, password=None, outage=0):
        self._first, self._password, self._owners, self._connections = address, password, {}, {}
        self._outage = outage

    def close(self):
        for connection in self._connections.values():
            connection.close()

    def connection(self, address):
        if address not in self._connections:
            self._connections[address] = Connection(address, timeout=60, password=self._password)
        return self._connections[address]

    def run(self, key, *commands):
        """Send commands to the owner of the key's hash tag, and return the replies."""
        slot = crc_hqx(key[1 : key.index("}")].encode(), 0) % 16384
        end = time.monotonic() + self._outage
        while True:
            replies = self.connection(self._owners.get(slot, self._first)).call_all(commands)
            errors = [reply for reply in replies if isinstance(reply, Error)]
            if any(error.startswith("CLUSTERDOWN") for error in errors) and time.monotonic() < end:
                time.sleep(0.01)
                continue
            moved = [error for error in errors if error.startswith("MOVED")]
            if not moved:
                return replies
            self._owners[slot] = moved[0].split()[-1]

    def keys(self):
        slots = self.connection(self._first).call("CLUSTER", "SLOTS")
        owners = {self._first} if isinstance(slots, Error) else {f"{row[2][0]}:{row[2][1]}" for row in slots}
        return {key for owner in owners for key in self.connection(owner).call("KEYS", "*")}


class Application:
    """Fill the source, `with` writes, and `differences` compares a server or cluster with the model.

    `big` is the number of entries in one hot list, hash, sorted set and stream. `longest_wait` is the longest
    time in seconds that a write took, including its retry. `refused` counts the straggler's refused writes.
    `outage` is how many seconds the cluster may be down.
    """

    def __init__(self, source, target, switched: Path, *, keys=2000, big=0, seed=0, password=None, outage=0):
        self._outage = outage
        self._addresses, self._switched, self._password = (source, target), switched, password
        self._random, self._numbers, self._big = random.Random(seed), count(), big
        self.model, self.expiry = {}, {}
        self.writes = self.refused = self.on_target = 0
        self.longest_wait, self._failures = 0.0, []
        place = Place(source, password)
        self._fill(place, keys)
        place.close()

    def _fill(self, place, keys):
        for tag in [f"{{g{number}}}" for number in range(_GROUPS)] + [BIG]:
            strings = {f"{tag}cold{index}": f"value {index}" for index in range(keys // _GROUPS)}
            self.model |= strings | {f"{tag}stream": Stream()}
            group = ("XGROUP", "CREATE", f"{tag}stream", "workers", "0", "MKSTREAM")
            place.run(tag, group, *(("SET", *item) for item in strings.items()))
        for start in range(0, self._big, _PIECE):
            items = [f"item {number}" for number in range(start, start + _PIECE)]
            self.model.setdefault(f"{BIG}queue", deque()).extend(items)
            place.run(BIG, ("RPUSH", f"{BIG}queue", *items))
            if start < 10 * _PIECE:  # the model is in Python, so only the list gets a million entries
                fields = dict.fromkeys(items, "1")
                self.model.setdefault(f"{BIG}hash", {}).update(fields)
                self.model.setdefault(f"{BIG}scores", {}).update(dict.fromkeys(items, 1.0))
                hashed = ("HSET", f"{BIG}hash", *(word for item in items for word in (item, 1)))
                scored = ("ZADD", f"{BIG}scores", *(word for item in items for word in (1, item)))
                added = [("XADD", f"{BIG}stream", "*", "n", item) for item in items]
                self.model[f"{BIG}stream"].entries |= zip(
                    place.run(BIG, hashed, scored, *added)[2:], items, strict=True
                )

    def turn_around(self):
        """Prepare for the way back: the target becomes the source."""
        self._addresses = self._addresses[::-1]
        self._switched.unlink()
        self.refused = self.on_target = 0

    def __enter__(self):
        self._stop = threading.Event()
        self._threads = [
            threading.Thread(target=self._guard, args=(work,)) for work in (self._write, self._straggle)
        ]
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *exc):
        self._stop.set()
        for thread in self._threads:
            thread.join()
        assert not self._failures, self._failures

    def _guard(self, work):
        with ExitStack() as stack:
            places = [Place(address, self._password, self._outage) for address in self._addresses]
            for place in places:
                stack.callback(place.close)
            try:
                work(*places)
            except Exception as error:
                self._failures.append(repr(error))

    def _straggle(self, source, _):
        while not self._stop.wait(0.002):
            number = str(next(self._numbers))
            key = f"{{late{int(number) % 7}}}list"
            if isinstance(reply := source.run(key, ("RPUSH", key, number))[0], Error):
                assert reply.startswith("NOREPLICAS"), reply
                self.refused += 1
            else:
                self.model.setdefault(key, deque()).append(number)

    def _write(self, source, target):
        operations = [getattr(self, name) for name in dir(self) if name.startswith("_do_")]
        place = target if self._switched.exists() else source
        while not self._stop.wait(0.0002):
            tag = (
                BIG
                if self._big and self._random.random() < 0.3
                else f"{{g{self._random.randrange(_GROUPS)}}}"
            )
            operation = self._random.choice(operations)(tag, f"item {next(self._numbers)}")
            commands, began = next(operation), time.monotonic()
            while "NOREPLICAS" in str(replies := place.run(tag, *commands)):
                if self._stop.wait(0.002):
                    return
                place = target if self._switched.exists() else source
            self.longest_wait = max(self.longest_wait, time.monotonic() - began)
            assert not any(isinstance(reply, Error) for reply in replies), (commands, replies)
            with suppress(StopIteration):
                operation.send(replies[-1])
            self.writes += 1
            self.on_target += place is target

    def _drop_if_empty(self, key):
        if not self.model.get(key):
            self.model.pop(key, None)
            self.expiry.pop(key, None)

    # Each operation yields its commands, and is sent the last reply once they are acknowledged.

    def _do_set(self, tag, item):
        key, seconds = f"{tag}text{self._random.randrange(3)}", self._random.choice((0, 5000))
        yield [("SET", key, item, *(("EX", seconds) if seconds else ()))]
        self.model[key], self.expiry[key] = item, seconds and time.time() + seconds

    def _do_set_briefly(self, tag, item):
        yield [("SET", f"{tag}brief", item, "PX", 30)]

    def _do_delete(self, tag, _):
        names = ("text0", "text1", "cold0") if tag == BIG else ("text0", "cold0", "hash", "queue", "set")
        key = tag + self._random.choice(names)
        yield [("DEL", key)]
        self.model[key] = None
        self._drop_if_empty(key)

    def _do_expire(self, tag, _):
        key, seconds = (
            tag + self._random.choice(("queue", "hash", "cold1")),
            self._random.choice((0, 7000, 9000)),
        )
        yield [("EXPIRE", key, seconds) if seconds else ("PERSIST", key)]
        self.expiry[key] = seconds and key in self.model and time.time() + seconds

    def _do_rename(self, tag, item):
        old, new = f"{tag}temporary", f"{tag}text{self._random.randrange(3)}"
        yield [("MULTI",), ("SET", old, item), ("RENAME", old, new), ("EXEC",)]
        self.model[new], self.expiry[new] = item, 0

    def _do_transaction(self, tag, item):
        yield [("MULTI",), ("INCR", f"{tag}counter"), ("RPUSH", f"{tag}queue", item), ("EXEC",)]
        self.model[f"{tag}counter"] = str(int(self.model.get(f"{tag}counter", 0)) + 1)
        self.model.setdefault(f"{tag}queue", deque()).append(item)

    def _do_script(self, tag, item):
        yield [("EVAL", _SCRIPT, 2, f"{tag}hash", f"{tag}set", item)]
        self.model.setdefault(f"{tag}hash", {})[item] = "lua"
        self.model.setdefault(f"{tag}set", set()).add(item)

    def _do_pop_member(self, tag, _):
        if member := (yield [("SPOP", f"{tag}set")]):
            self.model[f"{tag}set"].remove(member)
            self._drop_if_empty(f"{tag}set")

    def _do_move_job(self, tag, _):
        source, target = (
            tag + name for name in self._random.choice(2 * [("queue", "busy")] + [("busy", "queue")])
        )
        if job := (yield [("LMOVE", source, target, "LEFT", "RIGHT")]):
            assert job == self.model[source].popleft()
            self.model.setdefault(target, deque()).append(job)
            self._drop_if_empty(source)

    def _do_finish_job(self, tag, _):
        if job := (yield [("LPOP", f"{tag}busy")]):
            assert job == self.model[f"{tag}busy"].popleft()
            self._drop_if_empty(f"{tag}busy")

    def _do_score(self, tag, item):
        score = self._random.random()
        yield [("ZADD", f"{tag}scores", repr(score), item)]
        self.model.setdefault(f"{tag}scores", {})[item] = score

    def _do_publish_event(self, tag, item):
        entry = yield [("XADD", f"{tag}stream", "*", "n", item)]
        self.model[f"{tag}stream"].entries[entry] = item

    def _do_read_event(self, tag, _):
        stream, consumer = self.model[f"{tag}stream"], self._random.choice("ab")
        if read := (
            yield [("XREADGROUP", "GROUP", "workers", consumer, "COUNT", 1, "STREAMS", f"{tag}stream", ">")]
        ):
            stream.delivered = read[0][1][0][0]
            assert stream.delivered not in stream.pending
            stream.pending[stream.delivered] = consumer

    def _do_settle_event(self, tag, _):
        stream = self.model[f"{tag}stream"]
        entry = next(iter(stream.pending), "0-1")
        if self._random.random() < 0.5:
            assert (yield [("XACK", f"{tag}stream", "workers", entry)]) == bool(
                stream.pending.pop(entry, None)
            )
        elif (yield [("XCLAIM", f"{tag}stream", "workers", "c", 0, entry)]):
            stream.pending[entry] = "c"

    def differences(self, address):
        """Return the first keys whose value or TTL differs from the model."""
        place = Place(address, self._password)
        try:
            extra = [key for key in place.keys() - self.model.keys() if not key.endswith("brief")]
            wrong = [key for key, value in self.model.items() if not self._matches(place, key, value)]
        finally:
            place.close()
        return [*extra, *wrong][:10]

    def _matches(self, place, key, value):
        ttl = place.run(key, ("PTTL", key))[0] / 1000
        # The model's time is from after the reply, which a busy machine delays.
        in_time = abs(ttl - (self.expiry[key] - time.time())) < 10 if self.expiry.get(key) else ttl == -0.001
        # Read the value last, because reading a list of a million entries can take over 10 s.
        return in_time and _read(place, key, value) == value


def _read(place, key, like):
    """Return a key's value, in the form that the model has for it."""
    if isinstance(like, Stream):
        queries = (
            ("XRANGE", key, "-", "+"),
            ("XPENDING", key, "workers", "-", "+", 10**7),
            ("XINFO", "GROUPS", key),
        )
        entries, pending, groups = place.run(key, *queries)
        if isinstance(groups, Error):
            return None
        delivered = pairs(groups[0])["last-delivered-id"]
        return Stream(
            {entry: fields[1] for entry, fields in entries}, {row[0]: row[1] for row in pending}, delivered
        )
    if key.endswith("scores"):
        scores = pairs(place.run(key, ("ZRANGE", key, 0, -1, "WITHSCORES"))[0])
        return {member: float(score) for member, score in scores.items()}
    command, convert = {
        deque: (("LRANGE", key, 0, -1), deque),
        set: (("SMEMBERS", key), set),
        dict: (("HGETALL", key), pairs),
        str: (("GET", key), str),
    }[type(like)]
    return convert(place.run(key, command)[0])
