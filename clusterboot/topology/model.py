"""The topology as other subpackages see it: frozen, expanded, validated, and with defaults filled in.

A topology from `clusterboot.topology.load` is always valid. Passwords remain references (a variable or a
file) until a connection needs them. A literal password is hidden from repr.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal, NamedTuple

from clusterboot.base.addresses import Endpoint
from clusterboot.base.slots import Slots
from clusterboot.errors import Problem

Role = Literal["primary", "replica"]
Balance = Literal["slots", "keys", "memory", "load"]
Strategy = Literal["star", "chain"]
Credential = tuple[str | None, str | None]  # username and password

MAX_NODES = 2000
RESERVED_SETTINGS = {
    "port": "it comes from the node's address",
    "cluster-port": "it comes from the node's bus port",
    "cluster-enabled": "every server here is a cluster node",
    "cluster-config-file": "each server keeps this file in its own directory",
    "dir": "each server has its own directory",
    "daemonize": "clusterboot manages the process itself",
    "logfile": "each server logs to its own directory",
    "pidfile": "clusterboot tracks the process itself",
}
"""The settings that clusterboot sets on each spawned server, and why a topology cannot override them."""
REPEATABLE_SETTINGS = ("loadmodule", "rename-command", "user")
"""The settings that can occur several times in a server's config file, with one line for each value."""


@dataclass(frozen=True, slots=True)
class Secret:
    """A literal password from the topology file. Only `value` reveals it."""

    value: str = field(repr=False)

    def __str__(self) -> str:
        return "*****"


class Auth(NamedTuple):
    """How to authenticate: at most one of `password`, `password_env`, `password_file` is set."""

    username: str | None = None
    password: Secret | None = None
    password_env: str | None = None
    password_file: Path | None = None


class Tls(NamedTuple):
    """TLS for client connections; paths are absolute or relative to the working directory."""

    ca: Path | None = None
    cert: Path | None = None
    key: Path | None = None
    verify: bool = True
    server_name: str | None = None
    min_version: Literal["1.2", "1.3"] | None = None


class Announce(NamedTuple):
    """The address at which other nodes reach a node, if clusterboot connects to a different address."""

    host: str
    port: int | None = None
    bus_port: int | None = None


class Node(NamedTuple):
    """One node of the topology.

    `name` is unique, and defaults to the address. `role`, `replica_of` (a name) and `slots` are None if the
    file leaves them to clusterboot. `slots` is the empty set if the file says `slots: none`. `auth` is the
    node's own auth, or the top-level auth if the node has no auth of its own.

    Nodes with the same `shard` stay together, and any of them may be the primary. Each of them has the
    `slots` and the `weight` of the whole shard.

    `real_host` is not in the file. `machines` sets it if `host` hides the machine that the node is on.
    """

    name: str
    host: str
    port: int
    bus_port: int | None = None
    zone: str | None = None
    role: Role | None = None
    replica_of: str | None = None
    slots: Slots | None = None
    weight: float = 1.0
    announce: Announce | None = None
    auth: Auth | None = None
    shard: str | None = None
    real_host: str | None = None

    @property
    def machine(self) -> str:
        """The host that it fails with. Use this to compare nodes, and `host` to connect."""
        return self.real_host or self.host

    @property
    def address(self) -> str:
        """`host:port`, with brackets around an IPv6 host."""
        return str(Endpoint(self.host, self.port))


class RetireEntry(NamedTuple):
    """A member listed under `retire`, identified by an address (in `node`), an `id`, or both.

    `name` defaults to the address, or to the ID if there is no address. `node` has no role, slots or zone.
    `line` is the entry's line number in the file, for use in messages.
    """

    name: str
    id: str | None = None
    node: Node | None = None
    line: int = 0


class Servers(NamedTuple):
    """How `--spawn` and `run` start servers: the binary, and the settings for all servers.

    `config` has one pair for each line of the config file, so a name can occur several times.
    """

    command: str | None = None
    config: tuple[tuple[str, str], ...] = ()


class Topology(NamedTuple):
    """A whole topology file, with `nodes` in file order.

    `primaries` is the number of primaries with slots, if the file sets it. `slots` is "none" if the nodes are
    only joined. `balance` is what --rebalance balances across the primaries.

    `hub` is a node name. `retire` lists the members to remove. No such member has the name of a node under
    the file's `nodes`. `warnings` are non-fatal problems in the file.

    A run fills in `leaving`, `gone` and `barred`. A retiring member that is still running is added to
    `nodes`, and its name goes in `leaving`. The IDs of the other retiring members go in `gone`. `barred`
    names the nodes on which cluster-replica-no-failover is set to yes.
    """

    nodes: tuple[Node, ...]
    name: str | None = None
    replicas: int = 0
    primaries: int | None = None
    slots: Literal["auto", "none"] = "auto"
    balance: Balance = "slots"
    strategy: Strategy = "star"
    hub: str | None = None
    boost: bool = True
    extra_meets: bool = True
    tls: Tls | None = None
    servers: Servers = Servers()
    retire: tuple[RetireEntry, ...] = ()
    leaving: frozenset[str] = frozenset()
    gone: frozenset[str] = frozenset()
    barred: frozenset[str] = frozenset()
    warnings: tuple[Problem, ...] = ()

    @property
    def names(self) -> tuple[str, ...]:
        """The names of `nodes`."""
        return tuple(node.name for node in self.nodes)

    @property
    def named_shards(self) -> dict[str, list[Node]]:
        """The nodes that have a `shard`, by its name."""
        shards: dict[str, list[Node]] = {}
        for node in self.nodes:
            if node.shard is not None:
                shards.setdefault(node.shard, []).append(node)
        return shards

    @property
    def without_leaving(self) -> Topology:
        """The same topology without the retiring nodes."""
        if not self.leaving:
            return self
        nodes = tuple(node for node in self.nodes if node.name not in self.leaving)
        return self._replace(nodes=nodes, leaving=frozenset())

    @property
    def all_nodes(self) -> tuple[Node, ...]:
        """All nodes that clusterboot connects to: `nodes`, then the retiring members that have an address."""
        retiring = [member.node for member in self.retire if member.node is not None]
        return (*self.nodes, *retiring)

    def with_strategy(self, strategy: Strategy | None) -> Topology:
        """Return the topology with this strategy, or unchanged for None. A new strategy drops the hub."""
        if strategy is None or strategy == self.strategy:
            return self
        return self._replace(strategy=strategy, hub=None)


def implied_shard_count(shard_names: Sequence[str | None], replicas: int) -> int:
    """Return how many shards some nodes make, given each node's `shard` and the replicas per primary.

    Nodes without a `shard` first give the named shards their missing replicas. The rest form more shards.
    """
    full_size = 1 + replicas
    sizes = Counter(name for name in shard_names if name is not None)
    in_named_shards = sum(max(size, full_size) for size in sizes.values())
    remaining = max(0, len(shard_names) - in_named_shards)
    return len(sizes) + remaining // full_size
