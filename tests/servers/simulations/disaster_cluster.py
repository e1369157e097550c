"""A cluster of real servers for disaster tests, with a writing client and a view of each server's keys.

A value's length is its version, so newer and older values can be told apart on any server. Each key that
the client may delete has a witness in its slot, so a copy with only the witness has seen the deletion.
"""

from __future__ import annotations

import json
import random
import re
import shutil
import threading
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import NamedTuple

from redis.crc import key_slot

from tests.harness import netns
from tests.harness.cli import run
from tests.harness.marked import wait_until
from tests.harness.netns import Hosts
from tests.harness.resp import Connection, Error
from tests.harness.servers import Servers

PERSISTENCE = {
    "rdb": ("--save", "3600 1"),
    "aof": ("--appendonly", "yes"),
    "none": (),
}
PASSWORD_VARIABLE, _PASSWORD = "CLUSTER_PASSWORD", "not for the screen"
# A full sync of a few gigabytes takes this long. Servers that come back before the operator checks get this
# delay, because no operator can react within the default of 5 s. All other servers keep the default, so wrong
# advice really does lose keys.
SLOW_COPY = ("--repl-diskless-sync", "yes", "--repl-diskless-sync-delay", "45")
_MAX_NEW_KEYS = 600
_TO_DELETE = [f"key:{{gone{number}}}" for number in range(200)]

Versions = dict[str, int]


class Setup(NamedTuple):
    """How a cluster is built. `hosts` gives each server its own network, and `names` gives it a hostname."""

    persistence: str = "aof"
    size: int = 6
    replicas: int = 1
    password: bool = False
    writes: bool = False
    hosts: bool = False
    names: bool = False
    spares: int = 0
    second_cluster: bool = False


class Cluster(NamedTuple):
    """A cluster with a topology file: its server numbers and its key prefix."""

    file: Path
    members: Sequence[int]
    replicas: int
    prefix: str


def newest(copies: Iterable[Mapping[str, int]]) -> Versions:
    """Return the highest version of each key."""
    versions: Versions = {}
    for copy in copies:
        versions |= {key: max(version, versions.get(key, 0)) for key, version in copy.items()}
    return versions


def own_ports(stack: ExitStack, count: int) -> range | None:
    """Enter a separate loopback, where no other process takes a stopped server's port, and return its ports.

    Only root can do that. For other users, this returns None.
    """
    with suppress(netns.Unavailable):
        netns.check()
        stack.enter_context(stack.enter_context(Hosts("", 0)).inside())
        return range(7001, 7001 + count)
    return None


class World:
    """The servers, the writes that they have acknowledged, and a journal."""

    def __init__(self, kind: str, setup: Setup, seed: int) -> None:
        self.kind, self.setup, self.random = kind, setup, random.Random(seed)
        self.password = _PASSWORD if setup.password else None
        self.journal: list[str] = []
        self.cut: list[int] = []  # the nodes on the other side of a partition
        self.unresolved: Collection[int] = ()
        self.sent: Versions = {}
        self.confirmed: Versions = {}
        self.replicated: Versions = {}  # acknowledged by all of the shard's replicas
        self.deleted: set[str] = set()
        self._deletions = 0  # how many of _TO_DELETE the client has tried to delete
        self.overlooked: Versions = {}  # in files that running servers have not loaded
        self.retire: defaultdict[Cluster, list[str]] = defaultdict(list)
        self.lost_disks: set[int] = set()
        self.restored: set[int] = set()  # servers that the operator has started from an older AOF
        # Servers that exit on startup, each with the repair that its log asks for.
        self.repairs: dict[int, Callable[[], object]] = {}
        self.binaries: dict[int, str] = {}
        self.writing = threading.Lock()  # holding it pauses the client
        self._seen: dict[int, Versions] = {}
        self._disks: dict[int, Versions] = {}

    def __enter__(self) -> World:
        with ExitStack() as stack:
            self.servers = self._start(stack)
            folder, size = self.servers.folder, self.setup.size
            self.env = {"CLUSTERBOOT_STATE": str(folder / "state"), PASSWORD_VARIABLE: _PASSWORD}
            self.numbers = {address: index for index, address in enumerate(self.servers.addresses)}
            self.clusters = [Cluster(folder / "a.yaml", range(size), self.setup.replicas, "key")]
            if self.setup.second_cluster:
                self.clusters.append(Cluster(folder / "b.yaml", range(len(self.servers))[-3:], 0, "other"))
            for cluster in self.clusters:
                self._form(cluster)
            self.write_file(self.clusters[0], by_name=self.setup.names)
            self.resolve()
            self._stop = threading.Event()
            if self.setup.writes:
                client = threading.Thread(target=self._keep_writing)
                client.start()
                stack.callback(client.join)
                stack.callback(self._stop.set)
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *exc: object) -> None:
        self._stack.close()

    def _start(self, stack: ExitStack) -> Servers:
        setup = self.setup
        count = setup.size + setup.spares + 3 * setup.second_cluster
        self.timeout = self.random.choice((2000, 2500, 3000))
        slow = SLOW_COPY if setup.second_cluster else ()
        self.options = {index: [*PERSISTENCE[setup.persistence], *slow] for index in range(count)}
        common = {"node_timeout": self.timeout, "password": self.password}
        if setup.hosts:
            netns.check()
            servers = stack.enter_context(Hosts(self.kind, count, extra=self.options, **common))
            stack.enter_context(servers.inside())
            return servers
        ports = own_ports(stack, count)
        options = self.options.__getitem__
        return stack.enter_context(
            Servers(self.kind, count, ports=ports, extra=options, slowlog=False, **common)
        )

    def name(self, index: int) -> str:
        """Return a server's name in its topology."""
        address = self.servers.addresses[index]
        return f"n{index}.test:{address.rpartition(':')[2]}" if self.setup.names else address

    def resolve(self, without: Collection[int] = ()) -> None:
        """Make all server names resolve, except those in `without`."""
        self.unresolved = without
        ips = [address.rpartition(":")[0] for address in self.servers.addresses]
        hosts = {f"n{index}.test": [] if index in without else [ip] for index, ip in enumerate(ips)}
        (self.servers.folder / "hosts.json").write_text(json.dumps(hosts))
        self.numbers |= {self.name(index): index for index in range(len(ips))}

    def write_file(self, cluster: Cluster, *, by_name: bool = True) -> None:
        """Write a cluster's topology file, including the members to retire."""
        nodes = [self.name(index) if by_name else self.servers.addresses[index] for index in cluster.members]
        keys: dict[str, object] = {"retire": self.retire[cluster]} if self.retire[cluster] else {}
        keys |= {"auth": {"password_env": PASSWORD_VARIABLE}} if self.password else {}
        cluster.file.write_text(self.servers.topology(nodes=nodes, replicas=cluster.replicas, **keys))

    def _form(self, cluster: Cluster) -> None:
        self.write_file(cluster, by_name=False)
        run("up", cluster.file, "--timeout", "100", env=self.env, timeout=120)
        self.write(cluster, [f"{cluster.prefix}:{number}" for number in range(300)])
        if cluster is self.clusters[0]:
            self.write(cluster, [name for key in _TO_DELETE for name in (key, f"{key}:witness")])
        assert self.sent.keys() == {*self.confirmed, *self.deleted}, "the cluster takes writes"
        self.settle()
        if self.setup.persistence == "rdb":
            # Each node saves at a different time, and the latest writes are not in any file.
            self.save(cluster.members)
            for wave, members in enumerate((self.choose(0, self.setup.size), ()), 1):
                self.write(cluster, [f"{cluster.prefix}:{number}" for number in range(250, 300 + 50 * wave)])
                self.delete(10)
                self.settle()
                self.save(index for index in members if index in cluster.members)

    def save(self, indexes: Iterable[int]) -> None:
        for index in indexes:
            assert self.servers.call(index, "SAVE") == "OK"

    def settle(self) -> None:
        """Wait until all writes have reached the replicas and their append-only files."""

        def settled(index: int) -> bool:
            info = self.servers.call(index, "INFO")
            [offset] = re.findall(r"master_repl_offset:(\d+)", info)
            behind = any(
                int(sent) < int(offset) - 14 for sent in re.findall(r"slave\d+:.*offset=(\d+)", info)
            )
            return not behind and "aof_rewrite_in_progress:0\r\naof_rewrite_scheduled:0" in info

        for index in filter(self.runs, range(len(self.servers))):
            wait_until(lambda: settled(index), "the replicas have all writes")  # noqa: B023

    def owners(self, cluster: Cluster) -> dict[int, str]:
        """Return the address of each slot's owner, according to the first node that serves clients."""
        for index in cluster.members:
            with suppress(OSError):
                if index not in self.cut and "cluster_state:ok" in self.servers.call(
                    index, "CLUSTER", "INFO"
                ):
                    ranges = self.servers.call(index, "CLUSTER", "SLOTS")
                    return {
                        slot: self.address_now(f"{owner[0]}:{owner[1]}")
                        for low, high, owner, *_ in (() if isinstance(ranges, Error) else ranges)
                        for slot in range(low, high + 1)
                    }
        return {}

    def address_now(self, address: str) -> str:
        """Return the current address of the server that once had this address.

        It may still list the old one as its own.
        """
        return self.servers.addresses[self.numbers[address]] if address in self.numbers else address

    def ask_owners(
        self, cluster: Cluster, commands: Sequence[Sequence[str]], replicated: list[str] | None = None
    ) -> dict[str, object]:
        """Send each command to the owner of its key, and return the replies by key.

        `replicated` gets the keys whose writes all replicas have acknowledged.
        """
        owners, replies = self.owners(cluster), {}
        for owner in set(owners.values()):
            own = [command for command in commands if owners.get(key_slot(command[1].encode())) == owner]
            with suppress(OSError), Connection(owner, timeout=2.0, password=self.password) as connection:
                replies |= dict(zip((command[1] for command in own), connection.call_all(own), strict=True))
                if own and replicated is not None:
                    # The client that writes in the background must not be held up by missing replicas.
                    acknowledged = connection.call("WAIT", cluster.replicas, 1000 if len(own) > 10 else 50)
                    replicated += [command[1] for command in own if acknowledged == cluster.replicas]
        return replies

    def write(self, cluster: Cluster, keys: Sequence[str]) -> None:
        """Write the next version of these keys, and record the acknowledged writes."""
        self.sent |= {key: self.sent.get(key, 0) + 1 for key in keys}
        replicated: list[str] = []
        replies = self.ask_owners(cluster, [("SET", key, "x" * self.sent[key]) for key in keys], replicated)
        self.confirmed |= {key: self.sent[key] for key, reply in replies.items() if reply == "OK"}
        self.replicated |= {key: self.sent[key] for key in replicated if replies[key] == "OK"}

    def delete(self, count: int) -> None:
        """Delete the next keys, and record the acknowledged deletions."""
        keys = _TO_DELETE[self._deletions :][:count]
        self._deletions += len(keys)
        replies = self.ask_owners(self.clusters[0], [("DEL", key) for key in keys])
        self.deleted |= {key for key, reply in replies.items() if reply == 1}
        for key in keys:
            self.confirmed.pop(key, None)

    def surviving_deletions(self) -> set[str]:
        """Return the deletions that some copy has seen, and that no running primary has undone yet."""
        copies = {index: self._has(index) for index in range(len(self.servers))}
        seen = {
            key
            for key in self.deleted
            for has in copies.values()
            if f"{key}:witness" in has and key not in has
        }
        for index in filter(self.runs, copies):
            with suppress(OSError):
                if self.servers.call(index, "ROLE")[0] == "master" and index not in self.cut:
                    seen -= copies[index].keys()
        return seen

    def without_late_writes(self, former: Collection[int]) -> Versions:
        """Return the confirmed writes, except those that only these former primaries have ever had."""
        others = newest(self._has(index) for index in range(len(self.servers)) if index not in former)
        safe = newest((others, self.replicated))
        return {key: min(version, safe[key]) for key, version in self.confirmed.items() if key in safe}

    def lacks_keys_of(self, former: Collection[int]) -> bool:
        """Return whether these former primaries have the last copy of a write that was replicated."""
        others = newest(self._has(index) for index in range(len(self.servers)) if index not in former)
        return any(others.get(key, 0) < version for key, version in self.without_late_writes(former).items())

    def _keep_writing(self) -> None:
        number = 0
        while not self._stop.wait(0.5):
            number += 3
            with self.writing:
                new = [f"key:new{(number + more) % _MAX_NEW_KEYS}" for more in range(3)]
                self.write(self.clusters[0], [*new, f"key:{number % 300}"])
                self.delete(1)

    def existing(self) -> Versions:
        """Return the newest version of each key on any running server, or on the disk of a stopped one."""
        versions = newest(self._has(index) for index in range(len(self.servers)))
        unwanted = {*_TO_DELETE[: self._deletions]}
        return {key: version for key, version in versions.items() if key not in unwanted}

    def _has(self, index: int) -> Versions:
        if not self.runs(index):
            return self.on_disk(index)
        with suppress(OSError):  # the server hangs or has just died
            keys = self._read(self.servers, index)
            if "\nloading:1" not in self.servers.call(index, "INFO", "persistence"):
                self._seen[index] = keys
        return self._seen.get(index, {})

    def _read(self, servers: Servers, index: int) -> Versions:
        """Return a server's keys. DEBUG is the only command that works in every cluster state."""
        keys = [*self.sent]
        with ExitStack() as stack:
            address = servers.addresses[index]
            if isinstance(servers, Hosts):
                stack.enter_context(servers.inside(index))
                address = "127.0.0.1:6379"
            connection = stack.enter_context(Connection(address, password=servers.password))
            replies = connection.call_all([("DEBUG", "SDSLEN", key) for key in keys])
        sizes = (re.search(r"val_sds_len:(\d+)", reply) for reply in replies)
        return {key: int(size[1]) for key, size in zip(keys, sizes, strict=True) if size}

    def on_disk(self, index: int) -> Versions:
        """Return the keys that a stopped server would load on startup."""
        if index not in self._disks:
            copy = self.servers.folder / "copy"
            shutil.copytree(self.servers.home(index), copy)
            options = ("--dir", str(copy), "--cluster-enabled", "no", *PERSISTENCE[self.setup.persistence])
            with Servers(self.kind, 1, extra=options, slowlog=False) as reader:
                self._disks[index] = self._read(reader, 0)
            shutil.rmtree(copy)
        return self._disks[index]

    def runs(self, index: int) -> bool:
        """Whether the server is running."""
        return self.servers.processes[index].poll() is None

    def start(self, index: int, options: Sequence[str] = ()) -> bool:
        """Start a server with extra options. Return False if it exits immediately."""
        usual, own = self.servers.binary, [*self.options[index]]
        self.servers.binary = self.binaries.get(index, usual)
        self.options[index] += options
        try:
            self.servers.restart(index)
        except RuntimeError:
            if index not in self.repairs:
                raise
            return False
        finally:
            self.servers.binary, self.options[index][:] = usual, own
        self._disks.pop(index, None)
        self._seen.pop(index, None)
        self.lost_disks.discard(index)
        return True

    def lose(self, index: int, *, configuration: bool = True, data: bool = True) -> None:
        """Kill a server, and delete its nodes.conf, its data or both."""
        self.servers.kill(index)
        for path in self.servers.home(index).iterdir():
            if path.name != "log" and (configuration if path.name == "nodes.conf" else data):
                shutil.rmtree(path) if path.is_dir() else path.unlink()
        if data:
            self._disks[index] = {}
            self.repairs.pop(index, None)
            self.binaries.pop(index, None)
        if data and configuration:
            self.lost_disks.add(index)

    def heal(self) -> None:
        """End the partition."""
        for index in range(len(self.servers)) if isinstance(self.servers, Hosts) else ():
            self.servers.mend(index)
        self.cut = []

    def split(self) -> bool:
        """Return whether both sides of a partition are live, so that clients write to two clusters."""
        serving = [
            index
            for index in range(self.setup.size)
            if self.runs(index) and "cluster_state:ok" in self.servers.call(index, "CLUSTER", "INFO")
        ]
        return len({index in self.cut for index in serving}) == 2

    def shards(self) -> list[list[int]]:
        """Return each shard's member numbers, primary first."""
        lines = [line.split() for line in self.servers.call(0, "CLUSTER", "NODES").splitlines()]
        numbers = {line[0]: self.numbers[line[1].partition("@")[0]] for line in lines}
        shards = (
            [numbers[id_], *sorted(numbers[line[0]] for line in lines if line[3] == id_)]
            for id_, _, _, primary, *_ in lines
            if primary == "-"
        )
        return sorted(shards)

    def choose(self, low: int = 1, high: int = 1) -> list[int]:
        """Return between `low` and `high` random nodes."""
        return sorted(self.random.sample(range(self.setup.size), self.random.randint(low, high)))

    def addresses_of(self, indexes: Collection[int]) -> str:
        """Return the addresses of nodes, for the journal."""
        return ", ".join(self.servers.addresses[index] for index in indexes) or "nobody"
