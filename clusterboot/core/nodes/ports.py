"""Which port and address nodes use to reach each other, and which node a replica syncs from. Pure.

A node may have separate ports for clients, for other nodes and for its replicas. That happens if clients use
TLS and the nodes do not. It also happens if cluster-announce-client-port is set.
"""

from __future__ import annotations

from shlex import quote
from typing import Literal

from clusterboot.base.addresses import BUS_OFFSET
from clusterboot.core.nodes.views import Peer, View, to_int
from clusterboot.topology import Auth, Tls


def peer_port(node: View, *, tls: bool) -> int:
    """Return the port at which other nodes reach `node`: over TLS if `tls`, otherwise in plaintext.

    If CONFIG is refused, the fallback is `me.port` from CLUSTER NODES. That is the port for clients such as
    clusterboot. It is the TLS port if the client uses TLS. On Valkey 9.1, it is cluster-announce-client-port
    if that is set.
    """
    setting = "cluster-announce-tls-port" if tls else "cluster-announce-port"
    announced = to_int(node.config.get(setting, ""))
    return announced or listening_port(node, tls=tls) or node.me.port


def listening_port(node: View, *, tls: bool) -> int:
    """Return the port on which a node listens for TLS clients if `tls`, else for others; 0 if unknown."""
    if tls:
        return to_int(node.config.get("tls-port", ""))
    return to_int(node.info.get("tcp_port", ""))


def dialed_port(caller: View, node: View, link: Literal["cluster", "replication"]) -> int:
    """Return the port at which `caller` reaches `node`, either for replication or for everything else.

    The caller's settings decide whether this is the TLS port: tls-replication for replication, and
    tls-cluster for everything else (getNodeDefaultReplicationPort and getNodeDefaultClientPort in
    cluster_legacy.c). Before Redis 7.2, tls-cluster decides in both cases.
    """
    setting = "tls-cluster" if syncs_by_tls_cluster(caller) else f"tls-{link}"
    uses_tls = caller.config.get(setting) == "yes"
    return peer_port(node, tls=uses_tls)


def syncs_by_tls_cluster(node: View) -> bool:
    """Whether tls-cluster, rather than tls-replication, decides which of its primary's ports a node dials."""
    return node.kind == "redis" and node.version[:2] < (7, 2)


def bus_has_tls(node: View) -> bool:
    """Whether a node uses TLS on the cluster bus; False if CONFIG is refused."""
    return node.config.get("tls-cluster") == "yes"


def default_bus_port(node: View, *, tls: bool) -> int:
    """Return the bus port that a node opens if it starts with tls-cluster set to `tls`; 0 if unknown."""
    client_port = listening_port(node, tls=tls)
    if not client_port:
        return 0
    return client_port + BUS_OFFSET


def redis_cli_line(host: str, port: int, auth: Auth | None, tls: Tls | None = None) -> str:
    """Return the start of a redis-cli command line for a node outside the topology."""
    options = cli_options({"-h": host, "-p": port}, tls)
    client = f"redis-cli {options}"
    if auth is None:
        return client
    password = password_in_shell(auth) or '"${PASSWORD:?set it to the password in the topology}"'
    if auth.username:
        client += f" --user {quote(auth.username)}"
    return f"REDISCLI_AUTH={password} {client}"


def cli_options(options: dict[str, object], tls: Tls | None) -> str:
    """Return shell-quoted redis-cli options, including the options for TLS.

    An option whose value is None is omitted. An option whose value is "" becomes a flag without a value.
    """
    bare_flag = ""
    tls_options: dict[str, object] = {}
    if tls is not None:
        tls_options = {
            "--tls": bare_flag,
            "--cacert": tls.ca,
            "--cert": tls.cert,
            "--key": tls.key,
            "--insecure": None if tls.verify else bare_flag,
            "--sni": tls.server_name,
        }
    all_options = options | tls_options
    words = []
    for flag, value in all_options.items():
        if value == bare_flag:
            words.append(flag)
        elif value is not None:
            words += [flag, quote(str(value))]
    return " ".join(words)


def password_in_shell(auth: Auth) -> str | None:
    """Return the shell expression that reads a password from its variable or file; None if it has neither."""
    if auth.password_file:
        return f'"$(cat {quote(str(auth.password_file))})"'
    if auth.password_env:
        # "${NAME:?}" stops the shell if the variable is not set.
        return '"${' + auth.password_env + ':?}"'
    return None


def is_dialing(replica: View, node: View) -> bool:
    """Whether a replica looks for its primary at the address of `node`, regardless of that node's ID."""
    host, port = replica.sync_source
    is_same_host = host in (node.ip, node.me.ip)
    if not replica.me.is_replica or not is_same_host:
        return False
    is_port_unknown = port == 0
    if is_port_unknown or port == dialed_port(caller=replica, node=node, link="replication"):
        return True
    # If CONFIG is refused, `dialed_port` may be wrong, so also accept the node's other known ports.
    return port in (node.me.port, listening_port(node, tls=False))


def may_dial(replica: View, line: Peer) -> bool:
    """Whether a replica may be looking for its primary at the address in `line`, where nothing answers now.

    If clients use a different port than replicas do, `line` shows the port for clients. In that case only the
    hosts are compared.
    """
    host, port = replica.sync_source
    # The node in `line` does not answer, so assume that it has separate ports if the replica does. To find
    # the replica's own replication port, ask which port the replica would dial to reach itself.
    own_replication_port = dialed_port(caller=replica, node=replica, link="replication")
    has_separate_ports = replica.me.port != own_replication_port
    return host == line.ip and (port == line.port or has_separate_ports)


def dials_old_address(replica: View, primary: View) -> bool:
    """Whether a replica is still dialing an old address of `primary`, although it lists the new one.

    If a Redis replica first learns the new address from a third node, it keeps dialing the old one until the
    next CLUSTER REPLICATE. Valkey 8 has fixed this (valkey-io/valkey#965). The check skips Valkey 8 and
    later, because their CLUSTER NODES may list an address for clients, which would look like a mismatch.
    """
    if replica.kind == "valkey" and replica.version.major >= 8:
        return False
    host, port = replica.sync_source
    is_connected = replica.in_sync or replica.is_receiving_sync
    if not host or is_connected:
        return False
    line = replica.line_for(primary.id)
    if line is None or not line.healthy:
        return False
    if replica.me.primary_id != primary.id:
        return False
    if line.ip != host:
        return True
    if port == 0:
        # Port 0 may only mean that the port is unknown. But a replica that uses TLS really dials port 0 if it
        # started before its primary had a tls-port. That address is outdated once the primary has a tls-port.
        really_dials_zero = replica.info.get("master_port") == "0"
        return really_dials_zero and listening_port(primary, tls=True) > 0
    return port != dialed_port(caller=replica, node=primary, link="replication")
