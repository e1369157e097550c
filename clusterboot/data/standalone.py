"""Shows a standalone server and its replicas as if they were a cluster with one shard."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace

from clusterboot.base.addresses import Endpoint, is_loopback, is_loopback_address
from clusterboot.base.slots import ALL_SLOTS, NO_SLOTS
from clusterboot.core.nodes.parsing import parse_assignments, parse_fields, parse_info
from clusterboot.core.nodes.views import Peer, View, Views, to_int
from clusterboot.core.observe.survey import misconf_reply
from clusterboot.core.safety.fence import FENCE_SETTING
from clusterboot.errors import NodeFailed, Problem, node_problem
from clusterboot.topology import Node
from clusterboot.wire.ask import PING, Asker, ask_or_raise
from clusterboot.wire.replies import parse_config, unreached_member_problem


async def server_members(fleet: Asker, node: Node) -> tuple[Views, list[Problem]]:
    """Return a server and its replicas, and a problem for each replica that cannot be reached.

    Raises NodeFailed if the server itself does not answer.
    """
    views = Views()
    problems: list[Problem] = []
    server = node.name
    names = [server]
    for name in names:  # the loop appends to `names`, because a replica may have replicas
        try:
            [reply] = await ask_or_raise(fleet, name, ("INFO",))
            info, databases = parse_info(reply)
            standalone = View(name=name, ip=fleet.ip(name), peers=(), info=info, databases=databases)
            standalone = await _with_write_state(fleet, standalone)
        except NodeFailed as failed:
            if name == server:
                raise
            problems += failed.problems
            continue
        primary_id = None if name == server else views[server].id
        view = as_cluster_node(standalone, primary_id)
        # Behind NAT, a replica's address may lead to an unrelated server, or back to the primary.
        if name != server and not _replicates(view, views[server]):
            problems.append(node_problem("replica-behind", f"{name} is not in sync with {server}.", name))
            continue
        views = views.with_views({name: view})
        for address in _replica_addresses(parse_fields(reply), node.host):
            replica = str(address)
            fleet.add(Node(name=replica, host=address.host, port=address.port))
            if replica in names:  # two nodes have the same address, so one cannot be reached
                problems.append(unreached_member_problem(replica))
            else:
                names.append(replica)
    return views, problems


async def _with_write_state(fleet: Asker, view: View) -> View:
    """Return the view with the facts that tell whether the node rejects writes, if INFO suggests a reason."""
    if "min_slaves_good_slaves" in view.info:
        replies = await fleet.ask(view.name, ("CONFIG", "GET", FENCE_SETTING))
        view = replace(view, config=parse_config(*replies))
    if view.cannot_save:
        [pong] = await fleet.ask(view.name, PING)
        view = replace(view, misconf=misconf_reply(pong))
    return view


def as_cluster_node(view: View, primary_id: str | None = None, *, as_owner: bool = False) -> View:
    """Return a standalone server's view as if the server were a cluster node.

    A primary owns all slots, and a replica owns none. With `as_owner`, even a replica is shown as a primary.
    """
    owns_slots = as_owner or view.info.get("role") == "master"
    role = "master" if owns_slots else "slave"
    line = Peer(
        id=view.run_id,
        ip="",
        port=0,
        bus_port=0,
        flags=frozenset(("myself", role)),
        primary_id=None if owns_slots else primary_id,
        epoch=0,
        connected=True,
        slots=ALL_SLOTS if owns_slots else NO_SLOTS,
    )
    return replace(view, peers=(line,), cluster={"cluster_state": "ok"})


def _replicates(view: View, upstream: View) -> bool:
    """Return whether a node is a replica with the same replication history as `upstream`."""
    return view.me.is_replica and view.info.get("master_replid", "") == upstream.info.get("master_replid", "")


def _replica_addresses(info: Mapping[str, str], host: str) -> Iterator[Endpoint]:
    """Yield the addresses of the replicas that a server lists in its INFO. The server runs on `host`.

    Entries with port 0 are skipped. They belong to tools that only read the server's writes.
    """
    for field, value in info.items():
        if not field.startswith("slave"):
            continue
        replica = parse_assignments(value.split(","))  # as in "ip=10.0.0.2,port=6379,state=online"
        ip = replica.get("ip")
        port = to_int(replica.get("port", ""))
        if ip and 0 < port < 2**16:
            # A loopback address means the server's own machine, which may not be this one.
            is_remote_loopback = is_loopback_address(ip) and not is_loopback(host)
            yield Endpoint(host if is_remote_loopback else ip, port)
