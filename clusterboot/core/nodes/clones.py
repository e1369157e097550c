"""Detects a second server with the ID of a cluster node, for example from a restored snapshot. Pure.

Both servers connect to all other nodes. The other nodes use the latest address that they have seen for the
ID. Since Redis 7.0, they also close one server's connection when the other server connects (cluster_legacy.c,
nodeUpdateAddressIfNeeded and setClusterNodeToInboundClusterLink). So a link to that ID lasts about 0.1 s,
regardless of the timers.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping

from clusterboot.base.addresses import Endpoint
from clusterboot.base.command_lines import call_line
from clusterboot.base.wording import count_of, join_words
from clusterboot.core.nodes.addressing import meet_address
from clusterboot.core.nodes.parsing import parse_links
from clusterboot.core.nodes.ports import redis_cli_line
from clusterboot.core.nodes.views import View, to_int
from clusterboot.errors import Problem, Urgency, refusal
from clusterboot.topology import Auth, Node, Tls

# A link is stable once it is this many milliseconds old. A stable link shows that only one server has the
# peer's ID.
_STABLE_LINK_MS = 500
_SECONDS_PER_UNIT = {"day": 86_400, "hour": 3_600, "minute": 60}


def stable_link_ids(links: Iterable[object], server: Mapping[str, str]) -> frozenset[str] | None:
    """Return the IDs to which a node has a stable link, or None if INFO does not show the node's clock.

    `links` is the node's reply to CLUSTER LINKS. `server` has the fields of INFO server, including the clock.
    """
    now_ms = to_int(server.get("server_time_usec", "")) // 1000
    if not now_ms:
        return None
    cutoff = now_ms - _STABLE_LINK_MS
    stable_ids = set()
    for link in parse_links(links, direction="to"):
        created_ms = to_int(link.get("create-time", ""))
        if created_ms <= cutoff:
            stable_ids.add(link.get("node", ""))
    return frozenset(stable_ids)


def has_overflowed_links(view: View) -> bool:
    """Return whether a node has closed links at 'cluster-link-sendbuf-limit'. Heavy Pub/Sub can do that."""
    return to_int(view.cluster.get("total_cluster_links_buffer_limit_exceeded", "")) > 0


def listed_addresses(node: Node, view: View) -> Iterator[Endpoint]:
    """Yield every address under which others may list a node."""
    host, port, _ = meet_address(node, view)
    yield Endpoint(host, port)
    yield Endpoint(view.ip, node.port)
    yield Endpoint(view.ip, view.me.port)
    if view.me.ip:
        yield Endpoint(view.me.ip, view.me.port)


def same_id_refusal(
    node: View,
    clones: Mapping[Endpoint, View],
    hidden: Collection[Endpoint] = (),
    auth: Auth | None = None,
    tls: Tls | None = None,
) -> Problem:
    """Return the problem of a node that shares its ID with `clones`, which are keyed by address.

    Servers at the `hidden` addresses do not answer clusterboot, or answer without a run_id.
    """
    only_hidden = [address for address in hidden if address not in clones]
    servers = [_describe_server(node.name, node)]
    servers += [_describe_server(str(address), view) for address, view in clones.items()]
    servers += [f"{address} (does not answer clusterboot)" for address in only_hidden]
    copies = [str(address) for address in (*clones, *only_hidden)]
    # Advise stopping a clone that is hidden or has no more keys than `node`. So on a tie, the server in the
    # topology keeps running. Uptime cannot decide, because an original that has restarted has a lower uptime
    # than its copy.
    no_larger = [address for address, view in clones.items() if view.key_count <= node.key_count]
    stoppable = no_larger + only_hidden
    if stoppable:
        client = redis_cli_line(stoppable[0].host, stoppable[0].port, auth, tls)
        stop_command = f"{client} SHUTDOWN SAVE"
        topology_advice = ""
    else:  # every clone has more keys than `node`, so advise stopping `node` and listing a clone instead
        stop_command = call_line([node.name], "SHUTDOWN SAVE")
        topology_advice = f"List {copies[0]} in its place. "
    return refusal(
        "same-id",
        f"{join_words(servers)} have the same node ID {node.id}, so other nodes and clients switch back and "
        "forth between them. This can happen when nodes.conf or a whole data directory is copied.",
        node=node.name,
        peer=copies[0],
        hint=f"save and stop the copy, because clients may have written to both. {topology_advice}"
        "To inspect the keys that only the copy has, start it on another port with '--cluster-enabled no'",
        server_steps="make sure that the command below stops the copy (usually the server that started "
        "later), and that no service unit restarts it",
        commands=(stop_command,),
        urgency=Urgency.CLONE,
        hides=frozenset({"state-fail"}),
    )


def _describe_server(name: str, view: View) -> str:
    return f"{name} ({_describe_uptime(view.uptime)}, {count_of(view.key_count, 'key')})"


def _describe_uptime(seconds: int) -> str:
    """Describe an uptime in the largest unit of which it has at least two. A negative uptime is unknown."""
    if seconds < 0:
        return "running"
    for unit, size in _SECONDS_PER_UNIT.items():
        if seconds >= 2 * size:
            return f"up for {count_of(seconds // size, unit)}"
    return f"up for {count_of(seconds, 'second')}"
