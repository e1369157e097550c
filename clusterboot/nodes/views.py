"""What nodes say, as frozen views: CLUSTER NODES, CLUSTER INFO, INFO and CONFIG GET. Pure."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Collection, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Literal, NamedTuple, TypeVar

from clusterboot.addresses import Endpoint
from clusterboot.slots import Slots, union

# Flags that keep a peer from counting as seen.
TROUBLE = frozenset({"handshake", "noaddr", "fail", "fail?"})

_HIDES_KEYS_SINCE = (8, 4)
_DELETES_KEYS_SINCE = {"redis": (8, 4), "valkey": (8, 0)}
_MODULE = re.compile(r"name=([^,]+),ver=(\d+)")
_BUILT_IN = frozenset({"lua", "vectorset"})

Key = TypeVar("Key")
Item = TypeVar("Item")


class Peer(NamedTuple):
    """One line of CLUSTER NODES: a node as another one, or itself, lists it.

    `ip` is empty and `port` 0 where the lister does not know them; `bus_port` is 0 before Redis 4. `primary`
    is the id of a replica's primary. `connected` is the state of the lister's link to it (True for its own
    line). `migrating` and `importing` are its open slots with the id of the other end, in its own line only
    (on Valkey its replicas repeat them in theirs). `hostname` is what it announces as such, or empty.
    """

    id: str
    ip: str
    port: int
    bus_port: int
    flags: frozenset[str]
    primary: str | None
    epoch: int
    connected: bool
    slots: Slots
    migrating: tuple[tuple[int, str], ...] = ()
    importing: tuple[tuple[int, str], ...] = ()
    hostname: str = ""

    @property
    def moving(self) -> bool:
        """Whether a slot is being migrated or imported."""
        return bool(self.migrating or self.importing)

    @property
    def place(self) -> tuple[bool, str | None, Slots]:
        """Its role, its primary and its slots."""
        return self.replica, self.primary, self.slots

    @property
    def marked(self) -> Slots:
        """The slots that are being migrated or imported."""
        return Slots.from_numbers(slot for slot, _ in (*self.migrating, *self.importing))

    @property
    def myself(self) -> bool:
        """Whether the line is the lister's own."""
        return "myself" in self.flags

    @property
    def replica(self) -> bool:
        """Whether it is listed as a replica (the flag is still called slave)."""
        return "slave" in self.flags

    @property
    def handshake(self) -> bool:
        """Whether the handshake with it is not complete; its id is random until then."""
        return "handshake" in self.flags

    @property
    def seen(self) -> bool:
        """Whether the lister is connected to it and sets no flag of TROUBLE."""
        return self.connected and not (self.flags & TROUBLE)

    @property
    def address(self) -> str:
        """`ip:port` as listed, with brackets around IPv6."""
        return str(Endpoint(self.ip, self.port))


class Version(NamedTuple):
    """A server's version, comparable within one kind of server."""

    major: int
    minor: int
    patch: int

    def __str__(self) -> str:
        return f"{self.major}.{self.minor}.{self.patch}"


class Difference(NamedTuple):
    """How the keys of a waiting replica differ from those of the server that it will copy.

    Of the keys `compared`, that server lacks the `missing` and has other values for the `changed`. It has
    `others` besides, which is known once the comparison is `complete`. `refused` is why a node has ended the
    comparison; `down` if only because the cluster is down. `in_newest`: the newest waiting replica of the
    shard has all that this one has.
    """

    compared: int = 0
    missing: int = 0
    changed: int = 0
    others: int = 0
    complete: bool = False
    refused: str = ""
    down: bool = False
    in_newest: bool = True

    @property
    def harmless(self) -> bool:
        """Whether it is certain that the replica loses nothing."""
        return self.complete and not (self.missing or self.changed)


@dataclass(frozen=True)
class View:
    """What one node said at one time.

    `name` is its name in the topology, `ip` the numeric address that answered. `peers` includes its own
    line. `info`, `cluster` and `config` are the fields of INFO, CLUSTER INFO and CONFIG GET as text;
    `config` is empty where the node refuses CONFIG. `databases` has the number of keys by database. Of a
    replica, `shard_keys` is how many keys of its shard its primary lacks, which is gone or came back without.
    `given_away` is the same where the primary has other keys: it got these slots without theirs. `unchecked`
    is why the keys of the two could not be compared. The first look of a command also finds their
    `difference`, key by key. `last_heard` is explained at `parsing.last_heard`.
    `copy_of` is set for a node that knows no other, and names the node whose keys it has, or most of them.
    `misconf` is the error with which a node that cannot save its data answers each write of a client, and
    PING too; where PING is forbidden, that error. It is empty where writes work.
    """

    name: str
    ip: str
    peers: tuple[Peer, ...]
    info: Mapping[str, str] = field(default_factory=dict)
    cluster: Mapping[str, str] = field(default_factory=dict)
    config: Mapping[str, str] = field(default_factory=dict)
    databases: Mapping[int, int] = field(default_factory=dict)
    shard_keys: int = 0
    given_away: int = 0
    unchecked: str = ""
    copy_of: str = ""
    misconf: str = ""
    difference: Difference | None = None
    last_heard: Mapping[str, float] = field(default_factory=dict)

    @property
    def keys(self) -> int:
        """The number of keys in all databases."""
        return sum(self.databases.values())

    @property
    def last_database(self) -> int:
        """The highest database that has keys; 0 without any."""
        return max((database for database, keys in self.databases.items() if keys), default=0)

    @cached_property
    def me(self) -> Peer:
        """The node's own line; `parsing.parse_nodes` makes sure that there is exactly one."""
        return next(peer for peer in self.peers if peer.myself)

    @property
    def id(self) -> str:
        """The node's id."""
        return self.me.id

    @property
    def known(self) -> int:
        """How many nodes it counts, with itself and handshakes (CLUSTER INFO)."""
        return number(self.cluster.get("cluster_known_nodes", "")) or len(self.peers)

    @property
    def state_ok(self) -> bool:
        """Whether it answers clients: `cluster_state:ok`."""
        return self.cluster.get("cluster_state") == "ok"

    @property
    def cannot_save(self) -> bool:
        """Whether its last save, or its last write to the AOF, has failed."""
        return "err" in map(self.info.get, ("rdb_last_bgsave_status", "aof_last_write_status"))

    @property
    def writable(self) -> bool:
        """Whether nothing shows that it refuses writes, or as a replica exits at a write; True without slots.

        Replicas exit since Redis 7.0 (processCommand); older ones answer PING.
        """
        return not (self.misconf.startswith("MISCONF") if self.me.replica else self.misconf and self.me.slots)

    @property
    def good_replicas(self) -> tuple[int, int]:
        """How many replicas keep up with it, and how many it wants for a write (min-replicas-to-write).

        INFO has the first only where it wants some: at least one where CONFIG is refused.
        """
        good = self.info.get("min_slaves_good_slaves")
        if good is None or not self.me.slots:
            return 0, 0
        return number(good), number(self.config.get("min-replicas-to-write", "1"))

    @property
    def lacks_replicas(self) -> bool:
        """Whether it refuses all writes because too few replicas keep up with it."""
        good, wanted = self.good_replicas
        return good < wanted

    @property
    def received(self) -> int:
        """How far a replica has followed its primary; 0 after its restart."""
        return number(self.info.get("slave_repl_offset", ""))

    @property
    def in_sync(self) -> bool:
        """Whether its link to its primary is up; True for a primary."""
        return self.info.get("role") == "master" or self.info.get("master_link_status") == "up"

    @property
    def source(self) -> Endpoint:
        """Where it looks for its primary."""
        return Endpoint(self.info.get("master_host", ""), number(self.info.get("master_port", "")))

    @property
    def run_id(self) -> str:
        """The random id of the running process, the same at all its addresses."""
        return self.info.get("run_id", "")

    @property
    def hides_info(self) -> bool:
        """Whether it refused INFO, which otherwise has a version and a run_id."""
        return "redis_version" not in self.info and not self.run_id

    @property
    def kind(self) -> Literal["redis", "valkey"]:
        """Which server it is; Valkey also reports a redis_version, for clients."""
        return "valkey" if "valkey_version" in self.info else "redis"

    @property
    def version(self) -> Version:
        """Its version; zeros where it is unknown."""
        text = self.info.get(f"{self.kind}_version", "")
        major, minor, patch, *_ = *map(number, text.split(".")), 0, 0, 0
        return Version(major, minor, patch)

    @property
    def modules(self) -> Mapping[str, int]:
        """The versions of its modules by name, but for those that are part of the server."""
        modules = _MODULE.findall(self.info.get("module", ""))
        return {name: int(version) for name, version in modules if name not in _BUILT_IN}

    @property
    def node_timeout(self) -> float:
        """Its cluster-node-timeout in seconds; 15, the default, where CONFIG is refused."""
        return (number(self.config.get("cluster-node-timeout", "")) or 15_000) / 1000

    @property
    def accessible(self) -> Slots:
        """The slots whose keys every version counts and lists: those that it serves or imports."""
        return self.me.slots | Slots.from_numbers(slot for slot, _ in self.me.importing)

    @property
    def hides_keys(self) -> bool:
        """Whether it may call all other slots empty (clusterCanAccessKeysInSlot, since Redis 8.4)."""
        return self.hides_info or (self.kind == "redis" and self.version[:2] >= _HIDES_KEYS_SINCE)

    @property
    def deletes_keys(self) -> bool:
        """Whether it may delete keys of slots that it does not serve.

        It does at its next start (verifyClusterConfigWithData), Valkey 9.1 also when it becomes a primary.
        """
        return self.hides_info or self.version[:2] >= _DELETES_KEYS_SINCE[self.kind]

    @property
    def moves(self) -> bool | None:
        """Whether an atomic move is under way; None for servers without atomic moves.

        Valkey shows it at the source only, by the memory that the move takes, from its snapshot on. On Redis
        a move that has failed counts at its target only, which tries again.
        """
        exported = self.info.get("mem_cluster_slot_export")
        tasks = self.cluster.get("cluster_slot_migration_active_tasks", exported)
        return None if tasks is None else number(tasks) > 0

    @property
    def restarted(self) -> bool:
        """Whether it has just started with nodes that it knew before.

        It calls a link connected as soon as it dials (cluster_legacy.c, clusterNodeCron), and takes 1.5 times
        its cluster-node-timeout to notice that nothing answers there.
        """
        return len(self.peers) > 1 and 0 <= self.uptime < 2 * self.node_timeout

    @property
    def uptime(self) -> int:
        """The seconds since its start; -1 where they are unknown."""
        uptime = self.info.get("uptime_in_seconds")
        return -1 if uptime is None else number(uptime)

    def shows_client_address(self, ip: str) -> bool:
        """Whether CLUSTER NODES has an address for clients in the place of its own, for a client of `ip`.

        Only Valkey 8.0 and later has such addresses, one for each family (clusterNodeIp).
        """
        return bool(self.config.get(f"cluster-announce-client-{'ipv6' if ':' in ip else 'ipv4'}"))

    def knows(self, node_id: str) -> Peer | None:
        """Return its line for `node_id`, or None."""
        return next((peer for peer in self.peers if peer.id == node_id), None)


class Views(dict[str, View]):
    """The views of several nodes by name, and what they say together.

    They are never changed, because answers are reused: a later look makes new views.
    """

    @cached_property
    def names(self) -> Mapping[str, str]:
        """The name of each node by its id."""
        return {view.id: name for name, view in self.items()}

    @property
    def ids(self) -> dict[str, str]:
        """The id of each node by its name."""
        return {name: view.id for name, view in self.items()}

    @cached_property
    def fresh(self) -> bool:
        """Whether no node knows another one or has slots or keys, so there is nothing to keep."""
        return all(len(view.peers) == 1 and not (view.me.slots or view.keys) for view in self.values())

    @cached_property
    def mixed(self) -> bool:
        """Whether the nodes have different versions."""
        return len({(view.kind, view.version) for view in self.values()}) > 1

    @cached_property
    def lines(self) -> Collection[Peer]:
        """Every line of all nodes once: equal ones share one `Peer` (see `parsing.parse_nodes`)."""
        return {id(peer): peer for view in self.values() for peer in view.peers}.values()

    @cached_property
    def outside(self) -> Mapping[str, Mapping[str, Peer]]:
        """The lines about nodes without a view, except handshakes, by their id and the name of the lister."""
        lines: defaultdict[str, dict[str, Peer]] = defaultdict(dict)
        for name, view in self.items():
            for peer in view.peers:
                if peer.id not in self.names and not peer.handshake:
                    lines[peer.id][name] = peer
        return dict(lines)

    @cached_property
    def served(self) -> Slots:
        """The slots that any of the nodes serves."""
        return union(view.me.slots for view in self.values())

    @cached_property
    def primaries(self) -> Sequence[View]:
        """The views of the nodes that call themselves primaries."""
        return [view for view in self.values() if not view.me.replica]

    def lines_about(self, node_id: str) -> dict[str, Peer]:
        """Return the lines about a node, by the name of the lister."""
        return {name: line for name, view in self.items() if (line := view.knows(node_id)) is not None}

    def updated(self, newer: Mapping[str, View]) -> Views:
        """Return these views with the `newer` ones in their place, or added."""
        return Views({**self, **newer})

    def only(self, names: Container[str]) -> Views:
        """Return the views of the nodes in `names`."""
        return Views({name: view for name, view in self.items() if name in names})


def handshake_addresses(peers: Iterable[Peer]) -> set[Endpoint]:
    """Return the client addresses of all handshakes."""
    return {Endpoint(peer.ip, peer.port) for peer in peers if peer.handshake}


def grouped(pairs: Iterable[tuple[Key, Item]]) -> dict[Key, list[Item]]:
    """Return the items by their keys, both in the order given."""
    groups: dict[Key, list[Item]] = {}
    for key, item in pairs:
        groups.setdefault(key, []).append(item)
    return groups


def number(text: str) -> int:
    """Return `text` as a number, and 0 for text that is not a number from 0 on."""
    return int(text) if text.isascii() and text.isdigit() and len(text) < 20 else 0
