"""Adds keys, functions and connections to the servers of `models/world`, so that whole transfers run on them.

    world["old"].store(KEYS)
    world["a"].before("RESTORE", world["b"].restart)
    await world.restore("old")

The real `RawConnection` is used, on streams in memory. An RDB file is JSON between a real header and ending.
"""

from __future__ import annotations

import asyncio
import json
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from fnmatch import fnmatch
from io import BytesIO
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple
from zlib import crc32

from clusterboot.base.deadline import Deadline
from clusterboot.base.slots import Slots, slot_of
from clusterboot.core.plan.steps import Failover, MoveSlots
from clusterboot.data.backup.backup import backup
from clusterboot.data.backup.new_backup import NewBackup
from clusterboot.data.restore.restore import RestoreRequest, restore
from clusterboot.data.results import BackupResult, OnExisting, RestoreResult
from clusterboot.data.selection import Selection
from clusterboot.data.session import Session
from clusterboot.data.sources.live_session import LiveSession
from clusterboot.data.sources.rdb_files import rdb_files
from clusterboot.errors import NodeFailed, Problem, node_problem
from clusterboot.local.binary import Binary
from clusterboot.topology import Node, Topology
from clusterboot.wire.outages import Outages
from clusterboot.wire.raw import RawConnection
from clusterboot.wire.replies import Command, Rejected, Reply, with_command
from tests.models.fake_node import array, bulk
from tests.models.world import Server, World, slots, topology


class Value(NamedTuple):
    """A key's value. `expiry` is in Unix milliseconds, or -1 for never."""

    dump: str
    expiry: int = -1
    kind: str = "string"


LOW, HIGH = slots("0-8191"), slots("8192-16383")
KEYS = {f"key{number}": Value(f"value{number}") for number in range(40)}
LOW_KEYS = {key: value for key, value in KEYS.items() if slot_of(key) < 8192}
HIGH_KEYS = {key: value for key, value in KEYS.items() if key not in LOW_KEYS}
LOW_KEY = min(LOW_KEYS)
# The time on every server, in Unix milliseconds. It is years behind this machine's.
SERVER_TIME = 1_700_000_000_000
DENIED = "NOPERM this user has no permissions to run this command"
RDB_HEADER, RDB_END = b"REDIS0010", b"\xff" + bytes(8)
_EMPTY_MEMORY, _KEYS_PER_SCAN, _ROUND_TRIP = 1_000_000, 2, 0.001


@dataclass
class KeyServer(Server):
    """A server with data. A library's code is its name, the name of its one function, and any other words."""

    databases: defaultdict[int, dict[str, Value]] = field(default_factory=lambda: defaultdict(dict))
    database_count: int = 1
    libraries: dict[str, str] = field(default_factory=dict)
    config: dict[str, str] = field(default_factory=lambda: {"cluster-node-timeout": "15000", "save": ""})
    errors: dict[str, str] = field(default_factory=dict)  # the error reply, by the command's first words
    replies: dict[str, Callable[..., Reply]] = field(default_factory=dict)  # further commands, by name
    expansion: int = 1  # bytes of memory per byte of a dump
    migrating: dict[int, str] = field(default_factory=dict)  # the importing node, by slot
    running: bool = True
    offset: int = 100
    fork_seconds: float = 0.01
    older_files: int = 0  # how many times PSYNC offers a file from before all writes
    in_transit: Callable[[bytes], bytes] = bytes  # what the network does to its RDB file
    writes: list[Command] = field(default_factory=list)
    actions: defaultdict[str, list[Callable[[], object]]] = field(default_factory=lambda: defaultdict(list))

    @property
    def data(self) -> dict[str, Value]:
        return self.databases[0]

    def store(self, keys: Mapping[str, Value]) -> None:
        self.data.update(keys)

    def before(self, command: str, action: Callable[[], object], *, skip: int = 0) -> None:
        """Call `action` once, when `command` arrives on a raw connection after `skip` earlier ones."""
        self.actions[command] += [*[lambda: None] * skip, action]

    def stop(self) -> None:
        self.running = False

    def restart(self) -> None:
        self.info["run_id"] = f"second-run-{self.name}"
        self.databases = defaultdict(dict)

    def limit_memory(self, free: int) -> None:
        self.info["maxmemory"] = str(self.used_memory() + free)

    def used_memory(self) -> int:
        return _EMPTY_MEMORY + self.expansion * sum(len(value.dump) for value in self.data.values())


class KeyWorld(World):
    """Empty servers, and the fleet that reaches them.

    The cluster has the primaries a (LOW) and b (HIGH), and a's replica c. The live sources are the standalone
    servers "old" and "older", and a cluster of x (LOW) and y (HIGH).
    """

    def __init__(self) -> None:
        names = ("a", "b", "c", "x", "y", "old", "older")
        super().__init__(*(KeyServer(name, port=7000 + n, epoch=n) for n, name in enumerate(names, 1)))
        self["a"].slots = self["x"].slots = LOW
        self["b"].slots = self["y"].slots = HIGH
        self["c"].primary, self["c"].databases = "a", self["a"].databases
        self.join("a", "b", "c")
        self.join("x", "y")
        self.fleet = KeyFleet(self)
        self.binaries = [Binary("redis-server", "Redis", "7.0.15")]

    def __getitem__(self, name: str) -> KeyServer:
        return self.servers[name]

    def cluster_keys(self) -> dict[str, Value]:
        return self["a"].data | self["b"].data

    def written_to(self) -> set[str]:
        return {name for name in self.servers if self[name].writes}

    def move(self, source: str, target: str, moved: Slots) -> None:
        """Move slots with their keys, or finish moving them."""
        self.do(MoveSlots(source, target, moved))
        self[source].migrating.clear()
        for key in [key for key in self[source].data if slot_of(key) in moved]:
            self[target].data[key] = self[source].data.pop(key)

    def begin_move(self, source: str, target: str, key: str) -> None:
        """Move one key, and leave its slot open."""
        self[source].migrating[slot_of(key)] = target
        if key in self[source].data:
            self[target].data[key] = self[source].data.pop(key)

    def fail_over(self) -> None:
        self.do(Failover("c", "a"))

    def topology_of(self, names: str) -> Topology:
        return topology(*(Node(name, self[name].ip, self[name].port) for name in names.split()))

    def session(self, names: str = "a b c") -> Session:
        return Session(self.topology_of(names), self.fleet, lambda event: None, Deadline(3, bounded=False))

    async def back_up(self, directory: Path, names: str = "a b c") -> BackupResult:
        with NewBackup(directory) as new_backup:
            return await backup(self.session(names), new_backup)

    async def restore(
        self,
        *sources: str | Path,
        existing: OnExisting | None = None,
        dry_run: bool = False,
        login: str = "",
        **selection: Any,
    ) -> RestoreResult:
        """Restore into a, b and c. A source is a path, or the names of live servers, such as "x y"."""
        session = self.session()
        session.selection = Selection(**selection)
        live = [
            LiveSession(session, names, self.topology_of(names), self.fleet, has_file=not login, login=login)
            for names in sources
            if isinstance(names, str)
        ]
        files = rdb_files([path for path in sources if isinstance(path, Path)])
        return await restore(
            session, RestoreRequest(live, files, self.binaries, existing, dry_run, lambda: None)
        )


Change = Callable[[KeyWorld], object]


class KeyFleet:
    """A fake of `client.Fleet`."""

    def __init__(self, world: KeyWorld) -> None:
        self.peer_cache: dict[tuple[str, ...], Any] = {}
        self.distance = 0.0
        self.outages = Outages()
        self._world = world
        self._aliases: dict[str, str] = {}

    def add(self, node: Node) -> None:
        names = {server.port: name for name, server in self._world.servers.items()}
        self._aliases[node.name] = names[node.port]

    def ip(self, name: str) -> str:
        return Server.ip

    def silent_seconds(self, name: str) -> float:
        """A test can only make a server silent forever."""
        return float("inf")

    async def close(self) -> None:
        """Do nothing, because no connection stays open."""

    async def ask_raw(self, name, *commands, **options):
        return await self.ask(name, *commands, **options)

    async def ask(self, name: str, *commands: Command, **options: object) -> list[Reply]:
        connection = await self._connect(name)
        return [with_command(command, connection.reply(command)) for command in commands]

    @asynccontextmanager
    async def raw(self, name: str) -> AsyncIterator[RawConnection]:
        async def explain(error: Exception) -> Problem:
            return node_problem("connection-lost", f"{name} is away: {error}.", name)

        connection = await self._connect(name)
        streams = (connection.reader, SimpleNamespace(write=connection.receive, is_closing=lambda: True))
        yield RawConnection(streams, name, "default", explain, None)

    async def _connect(self, name: str) -> _Connection:
        await asyncio.sleep(_ROUND_TRIP)
        server = self._world[self._aliases.get(name, name)]
        if not server.running:
            raise NodeFailed(node_problem("connection-refused", f"{name} is away.", name))
        return _Connection(self._world, server)


class _Connection:
    """The server's end of a connection. A command that it does not know fails the test."""

    def __init__(self, world: KeyWorld, server: KeyServer) -> None:
        self._world, self._server, self._database = world, server, 0
        self.reader = asyncio.StreamReader()

    @property
    def _keys(self) -> dict[str, Value]:
        return self._server.databases[self._database]

    def receive(self, data: bytes) -> None:
        server, stream, replies = self._server, BytesIO(data), b""
        while header := stream.readline():
            words = [stream.read(int(stream.readline()[1:]) + 2)[:-2] for _ in range(int(header[1:]))]
            command = tuple(word.decode(errors="surrogateescape") for word in words)
            if actions := server.actions[command[0]]:
                actions.pop(0)()
            if not server.running:
                return self.reader.feed_eof()
            if command[0] == "PSYNC" and "PSYNC" not in server.errors:
                return after(server.fork_seconds, self._send_file)
            replies += _encode(self.reply(command))
        return after(_ROUND_TRIP, lambda: self.reader.feed_data(replies))

    def _send_file(self) -> None:
        server = self._server
        offset, file = server.offset, rdb_with(server.data)
        if server.older_files:
            offset, file, server.older_files = 0, rdb_with({}), server.older_files - 1
        self.reader.feed_data(
            b"+FULLRESYNC id %d\r\n$%d\r\n%b" % (offset, len(file), server.in_transit(file))
        )
        self.reader.feed_eof()

    def reply(self, command: Command) -> Reply:
        server = self._server
        if error := server.errors.get(command[0]) or server.errors.get(" ".join(command[:2])):
            return Rejected(error)
        if command[0] in server.replies:
            return server.replies[command[0]](*command[1:])
        match command:
            case ("SCAN" | "SELECT", "x") | ("FUNCTION", "LOAD", "x") | ("RESTORE", _, "x", "x"):
                return Rejected("ERR syntax error")  # these only test a permission
            case ("DUMP" | "PTTL" | "PEXPIRETIME" | "TYPE", key) | ("MEMORY", "USAGE", key):
                return self._redirect(key) or self._read(command[0], key)
            case ("RESTORE", key, *_):
                return self._redirect(key) or self._restore(command)
            case ("SCAN", cursor, *options):
                return self._scan(int(cursor), options[-1] if "MATCH" in options else "*")
            case ("SELECT", database):
                if server.knows and int(database) >= server.database_count:
                    return Rejected("ERR DB index is out of range")
                self._database = int(database)
            case ("FUNCTION", "LOAD", "REPLACE", code):
                server.writes.append(command)
                server.libraries[code.split()[0]] = code
            case _:
                return self._describe(command)
        return "OK"

    def _describe(self, command: Command) -> Reply:
        server = self._server
        match command:
            case ("INFO", *_):
                return self._info()
            case ("CLUSTER", "INFO"):
                return _lines(self._world.view(server.name).cluster)
            case ("CLUSTER", "NODES"):
                return "".join(map(self._node_line, sorted({server.name, *server.knows})))
            case ("CONFIG", "GET", pattern):
                return [word for pair in server.config.items() if fnmatch(pair[0], pattern) for word in pair]
            case ("FUNCTION", "LIST", *_):
                return [
                    ["library_name", name, "library_code", code, "functions", [["name", code.split()[1]]]]
                    for name, code in server.libraries.items()
                ]
            case ("REPLCONF" | "READONLY" | "READWRITE", *_):
                return "OK"
            case ("CLUSTER", "COUNTKEYSINSLOT", slot):
                return [*map(slot_of, server.data)].count(int(slot))
        raise AssertionError(f"{server.name} got the unexpected command {command}")

    def _redirect(self, key: str) -> Rejected | None:
        server, slot = self._server, slot_of(key)
        if server.knows and slot not in server.slots:
            return Rejected(f"MOVED {slot} elsewhere")
        return (
            Rejected(f"ASK {slot} elsewhere") if slot in server.migrating and key not in self._keys else None
        )

    def _read(self, name: str, key: str) -> Reply:
        if (value := self._keys.get(key)) is None:
            return {"PTTL": -2, "PEXPIRETIME": -2, "TYPE": "none"}.get(name)
        dump, expiry, kind = value
        ttl = -1 if expiry == -1 else expiry - SERVER_TIME
        return {"DUMP": dump, "PTTL": ttl, "PEXPIRETIME": expiry, "TYPE": kind, "MEMORY": len(dump)}[name]

    def _restore(self, command: Command) -> Reply:
        _, key, ttl, dump, *options = command
        if key in self._keys and "REPLACE" not in options:
            return Rejected("BUSYKEY Target key name already exists.")
        if "ABSTTL" not in options and (dump == "x" or key.startswith("clusterboot-probe")):
            relaxed = dump != "x" and self._server.config.get("rdb-version-check") == "relaxed"
            return Rejected("ERR Bad data format" if relaxed else "ERR DUMP payload version is wrong")
        if int(ttl) < 0:
            return Rejected("ERR Invalid TTL value, must be >= 0")
        self._server.writes.append(command)
        expiry = int(ttl) if "ABSTTL" in options else SERVER_TIME + int(ttl)
        self._keys[key] = Value(dump, expiry if int(ttl) else -1)
        return "OK"

    def _scan(self, cursor: int, pattern: str) -> Reply:
        # The cursor is a hash, so that removing keys makes the scan miss no others.
        by_hash = {crc32(key.encode(errors="surrogateescape")): key for key in self._keys}
        unlisted = sorted(key_hash for key_hash in by_hash if key_hash >= cursor)
        listed, rest = unlisted[:_KEYS_PER_SCAN], unlisted[_KEYS_PER_SCAN:]
        return [
            str(min(rest, default=0)),
            [by_hash[key_hash] for key_hash in listed if fnmatch(by_hash[key_hash], pattern)],
        ]

    def _info(self) -> str:
        server = self._server
        fields = {
            "cluster_enabled": int(bool(server.knows)),
            "loading": 0,
            "server_time_usec": 1000 * SERVER_TIME,
            "master_replid": f"history-{server.primary or server.name}",
            "master_repl_offset": server.offset,
            "slave_repl_offset": server.offset,
            "used_memory": server.used_memory(),
            "used_memory_startup": _EMPTY_MEMORY,
            "number_of_libraries": len(server.libraries),
            **{f"db{number}": f"keys={len(keys)}," for number, keys in server.databases.items() if keys},
        }
        return _lines({**fields, **self._world.view(server.name).info})

    def _node_line(self, name: str) -> str:
        peer = self._world.peer(name, self._server.name)
        flags = ",".join(sorted(peer.flags, key=lambda flag: flag != "myself"))
        owned = [f"{low}-{high}" for low, high in peer.slots.ranges]
        if peer.myself:
            owned += [f"[{slot}->-{self._world[to].id}]" for slot, to in self._server.migrating.items()]
        start = f"{peer.id} {peer.ip}:{peer.port}@{peer.bus_port} {flags} {peer.primary_id or '-'}"
        return " ".join([start, f"0 0 {peer.epoch} connected", *owned]) + "\n"


def _lines(fields: Mapping[str, object]) -> str:
    return "".join(f"{name}:{value}\r\n" for name, value in fields.items())


def _encode(reply: Reply) -> bytes:
    match reply:
        case Rejected():
            return f"-{reply}\r\n".encode()
        case str():
            return bulk(reply.encode(errors="surrogateescape"))
        case list():
            return array(*map(_encode, reply))
    return b"$-1\r\n" if reply is None else b":%d\r\n" % reply


def rdb_with(keys: Mapping[str, Value]) -> bytes:
    return RDB_HEADER + json.dumps(keys).encode() + RDB_END


def keys_in(path: Path) -> dict[str, Value]:
    stored = json.loads(path.read_bytes()[len(RDB_HEADER) : -len(RDB_END)])
    return {key: Value(*fields) for key, fields in stored.items()}


def after(seconds: float, action: Callable[[], object]) -> None:
    asyncio.get_running_loop().call_later(seconds, action)
