"""At which port and address nodes reach each other, and which node a replica copies. Pure.

A node may have one port for clients, one for other nodes and one for its replicas: where clients use TLS and
the nodes do not, and with cluster-announce-client-port.
"""

from __future__ import annotations

from shlex import quote
from typing import Literal

from clusterboot.addresses import BUS_OFFSET
from clusterboot.nodes.views import Peer, View, number
from clusterboot.topology import Auth


def port(node: View, *, tls: bool) -> int:
    """Return the port at which other nodes reach `node` with or without TLS.

    `me.port`, as CLUSTER NODES has it, is the port for clients like clusterboot: with TLS if they use it,
    and on Valkey 9.1 the one of cluster-announce-client-port. It stands in where CONFIG is refused.
    """
    announced = node.config.get("cluster-announce-tls-port" if tls else "cluster-announce-port", "")
    own = node.config.get("tls-port", "") if tls else node.info.get("tcp_port", "")
    return number(announced) or number(own) or node.me.port


def port_for(caller: View, node: View, link: Literal["cluster", "replication"]) -> int:
    """Return the port at which `caller` reaches `node`, to replicate it or for all else.

    tls-replication and tls-cluster of the caller decide (getNodeDefaultReplicationPort and
    getNodeDefaultClientPort in cluster_legacy.c); before Redis 7.2 tls-cluster decides for both.
    """
    if replicates_by_bus_setting(caller):
        link = "cluster"
    return port(node, tls=caller.config.get(f"tls-{link}") == "yes")


def replicates_by_bus_setting(node: View) -> bool:
    """Whether tls-cluster, and not tls-replication, decides which port of its primary a node dials."""
    return node.kind == "redis" and node.version[:2] < (7, 2)


def bus_has_tls(node: View) -> bool:
    """Whether a node uses TLS on the cluster bus; False where CONFIG is refused."""
    return node.config.get("tls-cluster") == "yes"


def default_bus_port(node: View, *, tls: bool) -> int:
    """Return the bus port that a node opens if it starts with or without tls-cluster; 0 if unknown."""
    own = number(node.config.get("tls-port", "") if tls else node.info.get("tcp_port", ""))
    return own and own + BUS_OFFSET


def redis_cli(host: str, port: int, auth: Auth | None) -> str:
    """Return how a line for a shell begins that reaches a node outside the topology."""
    client = f"redis-cli -h {host} -p {port}"
    if auth is None:
        return client
    password = password_in_shell(auth) or '"${PASSWORD:?set it to the password in the topology}"'
    return f"REDISCLI_AUTH={password} {client}{f' --user {quote(auth.username)}' if auth.username else ''}"


def password_in_shell(auth: Auth) -> str | None:
    """Return the word with which a shell reads a password from its variable or file; None without either."""
    if auth.password_file:
        return f'"$(cat {quote(str(auth.password_file))})"'
    return f'"${{{auth.password_env}:?}}"' if auth.password_env else None


def dials(replica: View, node: View) -> bool:
    """Whether a replica looks for its primary at the address of `node`, whatever the id of `node`."""
    host, dialled = replica.source
    # The last two count where CONFIG is refused.
    ports = port_for(replica, node, "replication"), node.me.port, number(node.info.get("tcp_port", ""))
    return replica.me.replica and host in (node.ip, node.me.ip) and dialled in (0, *ports)


def may_dial(replica: View, line: Peer) -> bool:
    """Whether a replica may look for its primary where `line` has a node, where nothing answers now.

    The port of a line may be that for clients alone: then the host has to do.
    """
    host, dialled = replica.source
    listed = replica.me.port == port_for(replica, replica, "replication")
    return host == line.ip and (dialled == line.port or not listed)


def dials_old_address(replica: View, primary: View) -> bool:
    """Whether a replica of `primary` looks for it at another address than it lists.

    If a third node tells it the new address first, Redis keeps the old one for replication until the next
    CLUSTER REPLICATE. Valkey 8 does not (valkey-io/valkey#965), and may list another one for clients.
    """
    host, dialled = replica.source
    if replica.kind == "valkey" and replica.version.major >= 8:
        return False
    if not host or replica.in_sync or replica.info.get("master_sync_in_progress") == "1":
        return False
    line = replica.knows(primary.id)
    if line is None or not line.seen or replica.me.primary != primary.id:
        return False
    # A replica that wants TLS dials port 0 if it has started before its primary had a tls-port.
    portless = replica.info.get("master_port") == "0" and number(primary.config.get("tls-port", "")) > 0
    return portless or line.ip != host or dialled not in (0, port_for(replica, primary, "replication"))
