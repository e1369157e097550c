"""The topology as other rooms see it: frozen, expanded, checked, with defaults filled in.

Only `clusterboot.topology.load` makes one, so it is valid. Passwords stay references (a variable, a file)
until a connection needs them; a literal one is hidden from repr.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal, NamedTuple

from clusterboot.addresses import Endpoint
from clusterboot.errors import Problem
from clusterboot.slots import Slots

Role = Literal["primary", "replica"]
Balance = Literal["slots", "keys", "memory", "load"]
Strategy = Literal["star", "chain"]
Credential = tuple[str | None, str | None]  # user name and password

MAX_NODES = 2000
OWN_SETTINGS = {
    "port": "it comes from the node's address",
    "cluster-port": "it comes from the node's bus port",
    "cluster-enabled": "every server here is a cluster node",
    "cluster-config-file": "each server keeps its own in its folder",
    "dir": "each server has its own folder",
    "daemonize": "clusterboot watches over the process itself",
    "logfile": "each server logs into its folder",
    "pidfile": "clusterboot remembers the process itself",
}
"""Settings that clusterboot makes for each spawned server, and why a file cannot set them."""


@dataclass(frozen=True, slots=True)
class Secret:
    """A literal password from the file; shows as stars everywhere but in `value`."""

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
    """The address under which the other nodes reach a node, where it is not the one dialled."""

    host: str
    port: int | None = None
    bus_port: int | None = None


class Node(NamedTuple):
    """One node of the topology.

    `name` is unique, by default the address. `role`, `replica_of` (a name) and `slots` are None where the
    file leaves them to clusterboot; `slots` is the empty set for `none`. `auth` is the node's own or the one
    for all.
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

    @property
    def address(self) -> str:
        """`host:port`, with brackets around an IPv6 host."""
        return str(Endpoint(self.host, self.port))


class Retire(NamedTuple):
    """A member that is to leave: a `node` with an address, an `id`, or both.

    `name` is the node's, by default the address, or else the id. The `node` has no role, slots or zone.
    `line` is where the file lists it, for messages.
    """

    name: str
    id: str | None = None
    node: Node | None = None
    line: int = 0


class Servers(NamedTuple):
    """How `--spawn` and `run` start servers: the binary and settings for all of them."""

    command: str | None = None
    config: tuple[tuple[str, str], ...] = ()


class Topology(NamedTuple):
    """A whole topology file, with `nodes` in its order.

    `primaries` is the number of primaries with slots, if the file gives one. `slots` is "none" if the nodes
    are only joined. With --rebalance each primary gets its share of what `balance` measures.

    `hub` is a node name. `retire` are members that are to
    leave; their names differ from those of all `nodes`. A run adds those that it finds alive to its `nodes`,
    with their names in `leaving`; the ids of the others are in `gone`. `warnings` are non-fatal problems.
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
    retire: tuple[Retire, ...] = ()
    leaving: frozenset[str] = frozenset()
    gone: frozenset[str] = frozenset()
    warnings: tuple[Problem, ...] = ()

    @property
    def staying(self) -> Topology:
        """The same topology without the nodes that are to leave."""
        if not self.leaving:
            return self
        nodes = tuple(node for node in self.nodes if node.name not in self.leaving)
        return self._replace(nodes=nodes, leaving=frozenset())

    @property
    def reached(self) -> tuple[Node, ...]:
        """Every node that is connected to: `nodes`, then those under `retire` that have an address."""
        return (*self.nodes, *(member.node for member in self.retire if member.node is not None))

    def with_strategy(self, strategy: Strategy | None) -> Topology:
        """Return the topology with this strategy, without its hub if it is another one; None is no change."""
        return self if strategy in (None, self.strategy) else self._replace(strategy=strategy, hub=None)
