"""Frozen views of what nodes report in CLUSTER NODES, CLUSTER INFO, INFO and CONFIG GET. Pure."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Collection, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Literal, NamedTuple, TypeVar

from clusterboot.base.addresses import Endpoint
from clusterboot.base.slots import Slots, union

# A peer with any of these flags is not `healthy`.
UNHEALTHY_FLAGS = frozenset({"handshake", "noaddr", "fail", "fail?"})

# The first versions that hide keys (Redis only), or delete keys, in slots that they do not own.
_HIDES_KEYS_SINCE = (8, 4)
_DELETES_KEYS_SINCE = {"redis": (8, 4), "valkey": (8, 0)}
# The name and version in a "module:" line of INFO.
_MODULE = re.compile(r"\bname=([^,]+),(?:[^,\n]*,)*?ver=(\d{1,19})")
_BUILT_IN_MODULES = frozenset({"lua", "vectorset"})
# The longest CLIENT PAUSE that counts as planned work. It is the highest --max-pause of `migrate`.
_SHORT_PAUSE_SECONDS = 60

Key = TypeVar("Key")
Item = TypeVar("Item")


class Peer(NamedTuple):
    """One line of CLUSTER NODES: how a node (the lister) describes another node or itself.

    `ip` is empty and `port` is 0 if the lister does not know them; `bus_port` is 0 before Redis 4. Only a
    replica has a `primary_id`. `connected` is the state of the lister's link to the node, and is True
    in the lister's own line. `hostname` is the node's announced hostname, or empty.

    `migrating` and `importing` have the open slots, each with the ID of the other node in the move. Open
    slots appear only in a node's own line. A Valkey replica also shows the open slots of its primary.
    """

    id: str
    ip: str
    port: int
    bus_port: int
    flags: frozenset[str]
    primary_id: str | None
    epoch: int
    connected: bool
    slots: Slots
    migrating: tuple[tuple[int, str], ...] = ()
    importing: tuple[tuple[int, str], ...] = ()
    hostname: str = ""

    @property
    def has_open_slots(self) -> bool:
        """Whether a slot is being migrated or imported."""
        return bool(self.migrating or self.importing)

    @property
    def assignment(self) -> tuple[bool, str | None, Slots]:
        """Its role, its primary and its slots."""
        return self.is_replica, self.primary_id, self.slots

    @property
    def open_slots(self) -> Slots:
        """The slots that are being migrated or imported."""
        return Slots.from_numbers(slot for slot, _ in (*self.migrating, *self.importing))

    @property
    def myself(self) -> bool:
        """Whether the line is the lister's own."""
        return "myself" in self.flags

    @property
    def is_replica(self) -> bool:
        """Whether it is listed as a replica (the flag is still called slave)."""
        return "slave" in self.flags

    @property
    def handshake(self) -> bool:
        """Whether the handshake with it is still in progress; until it completes, the ID is random."""
        return "handshake" in self.flags

    @property
    def healthy(self) -> bool:
        """Whether the lister is connected to it and has set none of the `UNHEALTHY_FLAGS`."""
        return self.connected and not (self.flags & UNHEALTHY_FLAGS)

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


class KeyDifference(NamedTuple):
    """How the keys of an out-of-sync replica differ from the keys of the server it will sync from.

    That server is called the source.
    """

    compared: int = 0  # the number of the replica's keys that have been compared
    missing: int = 0  # how many of the compared keys the source lacks
    changed: int = 0  # how many of the compared keys have a different value on the source
    source_only: int = 0  # how many keys only the source has; known once the comparison is complete
    complete: bool = False
    error: str = ""  # the error from a node that ended the comparison early
    cluster_down: bool = False  # whether that error only said that the cluster is down
    grants: tuple[str, ...] = ()  # if that error was a denied command, the ACL lines that allow a comparison
    # Whether the shard's newest out-of-sync replica has all the data that this replica has.
    covered_by_newest: bool = True
    # Whether clients may have caused all of this since the source loaded its AOF. That is never proven.
    may_be_new_writes: bool = False

    @property
    def harmless(self) -> bool:
        """Whether it is certain that the replica loses nothing."""
        return self.complete and not (self.missing or self.changed)


@dataclass(frozen=True)
class View:
    """What one node reported at one point in time.

    `info`, `cluster` and `config` have the fields of INFO, CLUSTER INFO and CONFIG GET as text.

    `shard_keys` is set for a replica whose primary is gone, or whose primary came back without some keys. It
    is the number of keys that the replica has and the primary lacks, in the shard's slots. If the primary has
    many other keys in these slots, it was given the slots without their keys. The number is then in
    `reassigned_keys` instead.

    A node that cannot save returns an error for every client write and for PING. `misconf` is that error, or
    the permission error if PING is not permitted. `misconf` is empty if writes work.
    """

    name: str  # its name in the topology
    ip: str  # the numeric address that answered
    peers: tuple[Peer, ...]  # its CLUSTER NODES lines, including its own
    info: Mapping[str, str] = field(default_factory=dict)
    cluster: Mapping[str, str] = field(default_factory=dict)
    config: Mapping[str, str] = field(default_factory=dict)  # empty if the node rejects CONFIG
    databases: Mapping[int, int] = field(default_factory=dict)  # the number of keys per database
    shard_keys: int = 0
    reassigned_keys: int = 0
    compare_error: str = ""  # why a replica's keys could not be compared with its primary's
    copy_of: str = ""  # if this lone node has all or most of another node's keys, the name of the other node
    misconf: str = ""
    expiring_bytes: float = 0  # the size of its keys with a TTL, if `keys/expiring_keys` has sampled them
    # A key-by-key comparison with its sync source. It is made only when a command first queries the nodes.
    difference: KeyDifference | None = None
    last_heard: Mapping[str, float] = field(default_factory=dict)  # see `parsing.last_pong_times`
    # The IDs of the peers whose pong it has awaited for longer than its node timeout.
    overdue_pongs: frozenset[str] = frozenset()
    # Of those, the ones whose clients it sends to an address that accepts no connection.
    misdirected: frozenset[str] = frozenset()
    no_clients: bool = False  # whether it is certain that no client knows of it yet (`up/request`)

    @property
    def key_count(self) -> int:
        """The number of keys in all databases."""
        return sum(self.databases.values())

    @property
    def highest_database(self) -> int:
        """The highest database that has keys; 0 if there are no keys."""
        return max((database for database, keys in self.databases.items() if keys), default=0)

    @cached_property
    def me(self) -> Peer:
        """The node's own line; `parsing.parse_nodes` makes sure that there is exactly one."""
        return next(peer for peer in self.peers if peer.myself)

    @property
    def id(self) -> str:
        """The node's ID."""
        return self.me.id

    @property
    def known_nodes(self) -> int:
        """How many nodes it knows, including itself and handshakes (CLUSTER INFO)."""
        return to_int(self.cluster.get("cluster_known_nodes", "")) or len(self.peers)

    @property
    def state_ok(self) -> bool:
        """Whether it serves clients: `cluster_state:ok`."""
        return self.cluster.get("cluster_state") == "ok"

    @property
    def is_live(self) -> bool:
        """Whether an application may be using it right now."""
        return self.state_ok and not self.no_clients

    @property
    def is_standalone(self) -> bool:
        """Whether it is known to run without cluster support."""
        return self.info.get("cluster_enabled") == "0"

    @property
    def cannot_save(self) -> bool:
        """Whether its last save, or its last write to the AOF, has failed."""
        info = self.info
        return shows_failure(info, "rdb_last_bgsave_status") or shows_failure(info, "aof_last_write_status")

    @property
    def writable(self) -> bool:
        """False for a slot owner or a replica that is known to be unable to save; otherwise True.

        Such a slot owner rejects writes. Since Redis 7.0, such a replica exits on the next write
        (processCommand). Older replicas still answer PING, so they count as writable.
        """
        if self.me.is_replica:
            # `misconf` may also be a permission error, which counts only for a slot owner.
            return not self.misconf.startswith("MISCONF")
        if not self.me.slots:
            return True
        return not self.misconf

    @property
    def seconds_paused(self) -> int:
        """For how much longer CLIENT PAUSE holds back its writes. INFO shows that since Valkey 8.1.

        A paused replica applies nothing from its primary, although its link stays up. The server's own
        pauses, in a failover or a slot move, have another reason.
        """
        gets_writes = bool(self.me.slots) or self.me.is_replica
        if self.info.get("paused_reason") != "client_pause" or not gets_writes:
            return 0
        return to_int(self.info.get("paused_timeout_milliseconds", "")) // 1000

    @property
    def is_left_paused(self) -> bool:
        """Whether its writes are paused for longer than any planned work takes."""
        return self.seconds_paused > _SHORT_PAUSE_SECONDS

    @property
    def replica_quorum(self) -> tuple[int, int]:
        """How many replicas are keeping up with it, and how many a write requires (min-replicas-to-write).

        INFO has the first number only if writes require replicas. If CONFIG is refused, the required number
        is assumed to be 1.
        """
        good = self.info.get("min_slaves_good_slaves")
        if good is None or not self.me.slots:
            return 0, 0  # it needs no replicas
        required = self.config.get("min-replicas-to-write", "1")
        return to_int(good), to_int(required)

    @property
    def required_replicas(self) -> int:
        """How many replicas it needs to accept writes as a primary (min-replicas-to-write).

        INFO reports the number of good replicas only if that setting is in use. So if CONFIG is refused and
        INFO has that number, all the good replicas are assumed to be required.
        """
        good = self.info.get("min_slaves_good_slaves", "")
        return to_int(self.config.get("min-replicas-to-write", good))

    @property
    def lacks_replicas(self) -> bool:
        """Whether it rejects all writes because too few replicas are keeping up with it."""
        good, required = self.replica_quorum
        return good < required

    @property
    def repl_offset(self) -> int:
        """A replica's replication offset; 0 after a restart."""
        return to_int(self.info.get("slave_repl_offset", ""))

    @property
    def replica_priority(self) -> int:
        """Its cluster-replica-priority (since Valkey 9.2). Elections prefer the lowest; the default is 0."""
        return to_int(self.config.get("cluster-replica-priority", ""))

    @property
    def in_sync(self) -> bool:
        """Whether its link to its primary is up; True for a primary."""
        return self.info.get("role") == "master" or self.info.get("master_link_status") == "up"

    @property
    def is_receiving_sync(self) -> bool:
        """Whether its primary has begun to send it a full sync, which it has not loaded yet."""
        return self.info.get("master_sync_in_progress") == "1"

    @property
    def sync_source(self) -> Endpoint:
        """The address at which it looks for its primary."""
        return Endpoint(self.info.get("master_host", ""), to_int(self.info.get("master_port", "")))

    @property
    def run_id(self) -> str:
        """The random ID of the running process, which is the same at all its addresses."""
        return self.info.get("run_id", "")

    @property
    def hides_info(self) -> bool:
        """Whether it rejected INFO. A successful reply always has a version and a run_id."""
        return "redis_version" not in self.info and not self.run_id

    @property
    def kind(self) -> Literal["redis", "valkey"]:
        """Which server it is. Valkey also reports a redis_version for clients, so that field is no guide."""
        return "valkey" if "valkey_version" in self.info else "redis"

    @property
    def version(self) -> Version:
        """Its version; zeros if unknown."""
        text = self.info.get(f"{self.kind}_version", "")
        numbers = [to_int(part) for part in text.split(".")]
        numbers += [0, 0]  # in case the minor or patch number is missing
        major, minor, patch, *_ = numbers
        return Version(major, minor, patch)

    @property
    def modules(self) -> Mapping[str, int]:
        """The versions of its modules by name, excluding built-in modules."""
        modules = _MODULE.findall(self.info.get("module", ""))
        return {name: int(version) for name, version in modules if name not in _BUILT_IN_MODULES}

    @property
    def node_timeout(self) -> float:
        """Its cluster-node-timeout in seconds; the default of 15 if CONFIG is refused."""
        milliseconds = to_int(self.config.get("cluster-node-timeout", "")) or 15_000
        return milliseconds / 1000

    @property
    def accessible_slots(self) -> Slots:
        """The slots that it owns or is importing. Every server version counts and lists the keys in these."""
        return self.me.slots | Slots.from_numbers(slot for slot, _ in self.me.importing)

    @property
    def hides_unowned_keys(self) -> bool:
        """Whether it may hide keys outside `accessible_slots` (clusterCanAccessKeysInSlot, Redis 8.4+)."""
        return self.hides_info or (self.kind == "redis" and self.version[:2] >= _HIDES_KEYS_SINCE)

    @property
    def deletes_unowned_keys(self) -> bool:
        """Whether it may delete keys in slots that it does not own.

        Such a server deletes the keys at its next start (verifyClusterConfigWithData). Valkey 9.1 also
        deletes them when it is promoted.
        """
        return self.hides_info or self.version[:2] >= _DELETES_KEYS_SINCE[self.kind]

    @property
    def in_atomic_move(self) -> bool | None:
        """Whether an atomic move is under way; None for servers without atomic moves.

        On Valkey, only the source shows a move. The sign is the memory that the move uses, from the time of
        its snapshot onward. On Redis, a failed move still shows as active on its target, because the target
        retries it. The source does not show a failed move.
        """
        activity = self.cluster.get("cluster_slot_migration_active_tasks")  # Redis
        if activity is None:
            activity = self.info.get("mem_cluster_slot_export")  # Valkey
        return None if activity is None else to_int(activity) > 0

    @property
    def just_restarted(self) -> bool:
        """Whether it has just restarted, and remembers other nodes from before.

        The link states of such a node are unreliable. It reports a link as connected as soon as it dials
        (cluster_legacy.c, clusterNodeCron), and takes 1.5 times its cluster-node-timeout to notice that
        nothing answers.
        """
        remembers_others = len(self.peers) > 1
        if not remembers_others:
            return False
        uptime = self.uptime
        is_uptime_known = uptime >= 0
        return is_uptime_known and uptime < 2 * self.node_timeout

    @property
    def uptime(self) -> int:
        """The seconds since it started; -1 if unknown."""
        uptime = self.info.get("uptime_in_seconds")
        return -1 if uptime is None else to_int(uptime)

    def shows_client_address(self, ip: str) -> bool:
        """Whether the node's own CLUSTER NODES line shows a separate address for clients.

        Only Valkey 8.0 and later has such addresses, one for IPv4 and one for IPv6 (clusterNodeIp). `ip` is
        the address at which the node is queried, and decides which of the two applies.
        """
        family = "ipv6" if ":" in ip else "ipv4"
        return bool(self.config.get(f"cluster-announce-client-{family}"))

    def line_for(self, node_id: str) -> Peer | None:
        """Return its line for `node_id`, or None."""
        return next((peer for peer in self.peers if peer.id == node_id), None)


def view_of_version(kind: str, version: str) -> View:
    """Return a view with only a server's version, for the functions that compare versions."""
    return View(name="", ip="", peers=(), info={f"{kind.lower()}_version": version})


class Views(dict[str, View]):
    """The views of several nodes by name, and what they show together.

    Never modify an instance, because derived values are cached. Querying the nodes again creates a new one.
    """

    @cached_property
    def name_by_id(self) -> Mapping[str, str]:
        """The name of each node, by ID."""
        return {view.id: name for name, view in self.items()}

    @property
    def id_by_name(self) -> dict[str, str]:
        """The ID of each node, by name."""
        return {name: view.id for name, view in self.items()}

    @cached_property
    def fresh(self) -> bool:
        """Whether every node knows only itself and has no slots or keys, so there is nothing to keep."""
        for view in self.values():
            knows_only_itself = len(view.peers) == 1
            if not knows_only_itself or view.me.slots or view.key_count:
                return False
        return True

    @cached_property
    def mixed_versions(self) -> bool:
        """Whether the nodes have different versions."""
        return len({(view.kind, view.version) for view in self.values()}) > 1

    @cached_property
    def lines(self) -> Collection[Peer]:
        """Every distinct line from all nodes; equal lines share one `Peer` (see `parsing.parse_nodes`)."""
        # Keyed by identity, which is cheaper than hashing all fields of N² lines.
        by_identity = {id(peer): peer for view in self.values() for peer in view.peers}
        return by_identity.values()

    @cached_property
    def outside_lines(self) -> Mapping[str, Mapping[str, Peer]]:
        """The lines about the nodes that have no view here, by node ID and then by lister name.

        Handshakes are left out.
        """
        lines: defaultdict[str, dict[str, Peer]] = defaultdict(dict)
        for name, view in self.items():
            for peer in view.peers:
                if peer.id not in self.name_by_id and not peer.handshake:
                    lines[peer.id][name] = peer
        return dict(lines)

    @cached_property
    def served_slots(self) -> Slots:
        """The slots that any of the nodes serves."""
        return union(view.me.slots for view in self.values())

    @cached_property
    def primaries(self) -> Sequence[View]:
        """The views of the nodes that report themselves as primaries."""
        return [view for view in self.values() if not view.me.is_replica]

    def lines_about(self, node_id: str) -> dict[str, Peer]:
        """Return the lines about a node, by the name of the lister."""
        lines = {}
        for name, view in self.items():
            line = view.line_for(node_id)
            if line is not None:
                lines[name] = line
        return lines

    def primary_of(self, view: View) -> View:
        """Return the view of a replica's primary, or `view` itself if it has no primary among these nodes."""
        name = self.name_by_id.get(view.me.primary_id or "")
        return view if name is None else self[name]

    def shard_of(self, view: View) -> set[str]:
        """Return the names of a node's primary and of that primary's replicas."""
        primary = self.primary_of(view)
        replicas = [name for name, other in self.items() if other.me.primary_id == primary.id]
        return {primary.name, *replicas}

    def with_views(self, newer: Mapping[str, View]) -> Views:
        """Return a copy of these views, updated with the `newer` views."""
        return Views({**self, **newer})

    def without_clients(self) -> Views:
        """Return a copy of these views in which no node counts as live."""
        return Views({name: replace(view, no_clients=True) for name, view in self.items()})

    def only(self, names: Container[str]) -> Views:
        """Return the views of the nodes in `names`."""
        return Views({name: view for name, view in self.items() if name in names})


def handshake_addresses(peers: Iterable[Peer]) -> set[Endpoint]:
    """Return the client addresses of all handshakes."""
    return {Endpoint(peer.ip, peer.port) for peer in peers if peer.handshake}


def group_pairs(pairs: Iterable[tuple[Key, Item]]) -> dict[Key, list[Item]]:
    """Return the items grouped by key, preserving the order of both keys and items."""
    groups: dict[Key, list[Item]] = {}
    for key, item in pairs:
        groups.setdefault(key, []).append(item)
    return groups


def shows_failure(info: Mapping[str, str], status_field: str) -> bool:
    """Return whether INFO has such a status, and it is not "ok". An unknown status is no success."""
    return info.get(status_field, "ok") != "ok"


def to_int(text: str) -> int:
    """Return `text` as a number, or 0 if it is not a non-negative integer."""
    # `isdigit` alone also accepts digits such as "²". The length is limited because no server counter reaches
    # 20 digits.
    is_number = text.isascii() and text.isdigit() and len(text) < 20
    return int(text) if is_number else 0
