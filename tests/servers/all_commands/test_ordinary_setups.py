"""Every ordinary set-up can do everything. A new refusal must pass this table.

A set-up is one row. It is formed, checked, backed up, rolled, grown and shrunk, and one node is replaced.
"""

from __future__ import annotations

import shutil
from contextlib import suppress
from typing import NamedTuple

import pytest

from clusterboot.core.nodes.parsing import parse_fields
from tests.harness.resp import Connection
from tests.harness.servers import AOF, DIFFER, RDB, Missing, binary
from tests.servers.disks import QUICK
from tests.servers.pool import run
from tests.servers.roll.service_manager import Unit


class Row(NamedTuple):
    """The server options of all nodes, and of each node in a shard, starting with its primary.

    `extra` has the options of further replicas in the first shard. `login` says how clusterboot logs in.
    """

    common: tuple[str, ...] = ()
    shard: tuple[tuple[str, ...], ...] = ((), ())
    extra: tuple[tuple[str, ...], ...] = ()
    shards: int = 3
    login: str = "none"
    host: str = "127.0.0.1"

    @property
    def is_cache(self):
        return "--maxmemory" in self.common


def cache(policy):
    return ("--maxmemory", "10000000", "--maxmemory-policy", policy, "--repl-backlog-size", "100kb")


def user(name, *login):
    return ("--user", name, "on", *login, "~*", "&*", "+@all")


AS_OPS = ("--masteruser", "ops", "--masterauth", "pw")
DEFAULT_OFF = ("--user", "default", "off")
BY_CERTIFICATE = (
    *("--tls-cluster", "yes", "--tls-replication", "yes", "--tls-auth-clients", "yes"),
    *("--tls-auth-clients-user", "CN", *user("node", "resetpass"), *DEFAULT_OFF),
)
HOSTNAME = ("--cluster-announce-hostname", "localhost", "--cluster-preferred-endpoint-type", "hostname")
TWO_REPLICAS = ((), (), ())
ROWS = {
    "full cache": Row(cache("allkeys-lru")),
    "full cache of keys with a TTL": Row(cache("volatile-lru")),
    "full cache without replicas": Row(cache("allkeys-lru"), shard=((),)),
    "full cache with smaller replicas": Row(cache("allkeys-lru"), shard=((), ("--maxmemory", "9700000"))),
    "AOF only on primaries": Row(shard=(AOF, ())),
    "AOF only on replicas": Row(shard=((), AOF)),
    "extra replica without persistence": Row(shard=((*AOF, *RDB), (*AOF, *RDB)), extra=((),)),
    "default user off": Row((*DEFAULT_OFF, *AS_OPS), login="password"),
    "default user only for PING": Row(
        ("--user", "default", "on", "nopass", "+ping", *AS_OPS), login="password"
    ),
    "login by certificate": Row(BY_CERTIFICATE, login="certificate"),
    "no CONFIG": Row(("--rename-command", "CONFIG", "")),
    "min-replicas-to-write": Row(("--min-replicas-to-write", "1"), shard=TWO_REPLICAS),
    "announced hostnames": Row(HOSTNAME, host="localhost"),
    "one shard": Row(RDB, shards=1),
    "two shards": Row(RDB, shards=2),
    "two replicas": Row(RDB, shard=TWO_REPLICAS),
}
CASES = [
    pytest.param(row, kind, id=f"{name}-{kind}")
    for name, row in ROWS.items()
    for kind in (["valkey91-tls"] if row.login == "certificate" else DIFFER["moving"])
]
ACCEPT_EVICTIONS = ("--accept", "too-little-memory")


class Cluster:
    """The servers of a row, with spares for a new shard and a replacement, and the keys that they hold."""

    def __init__(self, row, kind, start):
        self.row = row
        places = [(shard, options) for shard in range(row.shards) for options in row.shard]
        places += [(0, options) for options in row.extra]
        self.members = list(range(len(places)))
        places += [(row.shards, options) for options in row.shard]
        self.new_shard = list(range(len(self.members), len(places)))
        self.replacement = len(places)
        places.append((0, row.shard[0]))
        self.shard_of = [shard for shard, _ in places]
        options = [(*QUICK, *user("ops", ">pw"), *row.common, *own) for _, own in places]
        self.nodes = start(
            len(places), kind=kind, node_timeout=2000, extra=options.__getitem__, slowlog=False
        )
        self.unit = Unit(self.nodes)
        self.unit.restart = self._restart
        self.keys = {}
        self._written = 0
        self._evicted_before_restarts = 0
        self.write_file()

    def ask(self, index, *commands):
        with Connection(self.nodes.addresses[index], timeout=30) as connection:
            return connection.call_all([("AUTH", "ops", "pw"), *commands])[1:]

    def info(self, index):
        return parse_fields(*self.ask(index, ("INFO",)))

    def write_file(self, retire=()):
        servers = self.nodes.servers

        def entry(index):
            port = servers.ports[index]
            return {"name": f"n{index}", "host": self.row.host, "port": servers.tls_ports.get(port, port)}

        keys = {"nodes": [{**entry(index), "shard": f"s{self.shard_of[index]}"} for index in self.members]}
        if retire:
            keys["retire"] = [entry(index) for index in retire]
        if self.row.login == "password":
            keys["auth"] = {"username": "ops", "password": "pw"}
        if self.row.login == "certificate":
            files = {"ca": "ca.pem", "cert": "node.pem", "key": "node.key"}
            keys["tls"] = {key: str(servers.folder / name) for key, name in files.items()}
        self.file = self.nodes.folder / "topology.yaml"
        self.file.write_text(servers.topology(**keys))
        self.file.chmod(0o600)

    def primaries(self):
        return [index for index in self.members if self.info(index)["role"] == "master"]

    def persistence(self):
        """Return whether each shard's primary has an AOF."""
        return {self.shard_of[index]: self.info(index)["aof_enabled"] for index in self.primaries()}

    def write(self):
        """Write some keys, or as many as make every primary of a cache evict some."""
        self._write_batch(ttl_every=2, size=10)
        if self.row.is_cache:
            before = {index: self._evictions(index) for index in self.primaries()}
            while any(self._evictions(index) == count for index, count in before.items()):
                self._write_batch(ttl_every=1, size=2000)
        self._forget_evicted()

    def _write_batch(self, ttl_every, size):
        numbers = range(self._written, self._written + 600)
        self._written = numbers.stop
        batch = {f"key:{number}": f"{number:0{size}}" for number in numbers}
        ttls = [("EX", 86400) if number % ttl_every == 0 else () for number in numbers]
        commands = [("SET", *item, *ttl) for item, ttl in zip(batch.items(), ttls, strict=True)]
        stored = [reply for index in self.primaries() for reply in self.ask(index, *commands)]
        assert stored.count("OK") == len(batch), {reply[:20] for reply in stored}
        self.keys |= batch

    def _evictions(self, index):
        return int(self.info(index)["evicted_keys"])

    def _restart(self, index):
        self._evicted_before_restarts += self._evictions(index)

        def has_stopped():
            with suppress(OSError):
                self.ask(index, ("SHUTDOWN",))
            return self.nodes.servers.processes[index].poll() is not None

        self.nodes.until(has_stopped, "it has stopped")
        self.nodes.servers.restart(index)

    def _read(self, index):
        [names] = self.ask(index, ("KEYS", "*"))
        values = {}
        for first in range(0, len(names), 50):  # large replies would make a full cache evict keys
            some = names[first : first + 50]
            values |= zip(
                some, self.ask(index, ("READONLY",), *(("GET", name) for name in some))[1:], strict=True
            )
        return {name: value for name, value in values.items() if value is not None}

    def _forget_evicted(self):
        """Check that no key is gone except by eviction, and return the share of the data that is left."""
        found = {}
        for index in self.primaries():
            found |= self._read(index)
        assert found.items() <= self.keys.items()
        evictions = self._evicted_before_restarts + sum(map(self._evictions, range(self.nodes.count)))
        assert self._written - len(found) <= evictions
        share = sum(map(len, found.values())) / sum(map(len, self.keys.values()))
        self.keys = found
        return share

    def _replicas_have_the_keys(self):
        by_shard = {}
        for index in self.members:
            by_shard.setdefault(self.shard_of[index], set()).add(frozenset(*self.ask(index, ("KEYS", "*"))))
        return all(len(key_sets) == 1 for key_sets in by_shard.values())

    def do(self, *words, command=(), evicts=False):
        """Run a command, and check the keys. If it `evicts`, a cache has to accept that first."""
        words = [words[0], self.file, *words[1:], "-o", "json"]
        needs_consent = evicts and self.row.is_cache
        with self.unit.working():
            if needs_consent:
                assert set(run(*words, *command, exit=3).codes()) == {"too-little-memory"}
                words += ACCEPT_EVICTIONS
            outcome = run(*words, *command, timeout=300)
        # In so small a cache, the buffers of a move alone take up to a tenth of the memory.
        assert self._forget_evicted() >= (0.45 if needs_consent else 0.8)
        self.nodes.until(self._replicas_have_the_keys, "replicas have their primaries' keys")
        return outcome

    def check(self):
        run("status", self.file, "--check")

    def roll(self, *flags):
        self.write()
        before = self.persistence()
        self.unit.restarted.clear()
        self.do("roll", *flags, command=self.unit.command, evicts=len(self.row.shard) == 1)
        assert self.persistence() == before
        return sorted(map(self.nodes.addresses.index, self.unit.restarted))

    def change(self, add=(), retire=(), *, evicts=False):
        self.write()
        self.members = [index for index in (*self.members, *add) if index not in retire]
        self.write_file(retire)
        self.do("up", "--rebalance", evicts=evicts)
        self.write_file()
        self.check()


@pytest.mark.long
@pytest.mark.one_turn
@pytest.mark.parametrize(("row", "kind"), CASES)
def test_an_ordinary_setup_can_do_everything(start, tmp_path, row, kind):
    try:
        binary(kind)
    except Missing as reason:
        if row.login == "certificate" and not shutil.which("micromamba"):
            pytest.skip(str(reason))
    cluster = Cluster(row, kind, start)
    run("up", cluster.file)
    cluster.write()
    assert cluster.do("up").json()["steps"] == []
    cluster.check()
    cluster.do("backup", tmp_path / "backup")

    assert cluster.roll() == cluster.members
    primary = cluster.primaries()[-1]
    assert cluster.roll("--node", f"n{primary}") == [primary]
    cluster.check()

    cluster.change(add=cluster.new_shard)
    assert len(cluster.primaries()) == row.shards + 1
    cluster.change(retire=cluster.new_shard, evicts=True)
    cluster.change(add=[cluster.replacement], retire=[0])
    assert len(cluster.primaries()) == row.shards
