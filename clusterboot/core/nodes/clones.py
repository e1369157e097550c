"""Detects a second server with the ID of a cluster node, for example from a restored snapshot. Pure.

Both servers connect to all other nodes. Those nodes use the latest address for the ID, and since Redis 7.0
they close one server's connection when the other connects (cluster_legacy.c, nodeUpdateAddressIfNeeded and
setClusterNodeToInboundClusterLink). So a link to that ID lasts about 0.1 s, regardless of the timers.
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

# A link that is this many milliseconds old is stable, so no two servers share its ID.
_STABLE_LINK_MS = 500
_TIME_UNITS = (("day", 86_400), ("hour", 3_600), ("minute", 60), ("second", 1))


def stable_link_ids(links: Iterable[object], server: Mapping[str, str]) -> frozenset[str] | None:
    """Return the IDs to which a node has a stable link, or None if INFO does not show the node's clock.

    `links` is its reply to CLUSTER LINKS. `server` has the fields of INFO server, including its clock.
    """
    now_ms = to_int(server.get("server_time_usec", "")) // 1000
    cutoff = now_ms - _STABLE_LINK_MS
    stable = (link for link in parse_links(links, "to") if to_int(link.get("create-time", "")) <= cutoff)
    return frozenset(link.get("node", "") for link in stable) if now_ms else None


def has_overflowed_links(view: View) -> bool:
    """Return whether a node has closed links at 'cluster-link-sendbuf-limit', as heavy Pub/Sub can cause."""
    return to_int(view.cluster.get("total_cluster_links_buffer_limit_exceeded", "")) > 0


def listed_addresses(node: Node, view: View) -> Iterator[Endpoint]:
    """Yield every address under which others may list a node."""
    yield Endpoint(*meet_address(node, view)[:2])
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
    silent = [at for at in hidden if at not in clones]
    servers = [_describe_server(str(name), view) for name, view in [(node.name, node), *clones.items()]]
    servers += [f"{at} (does not answer clusterboot)" for at in silent]
    copies = [str(at) for at in (*clones, *silent)]
    # If both have as many keys, keep the server that is in the topology. Uptime cannot decide, because an
    # original that has restarted has a lower uptime than its copy.
    other = next(
        (at for at, view in clones.items() if view.key_count <= node.key_count), next(iter(silent), None)
    )
    stop, where = call_line([node.name], "SHUTDOWN SAVE"), f"List {copies[0]} in its place. "
    if other is not None:
        stop, where = f"{redis_cli_line(other.host, other.port, auth, tls)} SHUTDOWN SAVE", ""
    return refusal(
        "same-id",
        f"{join_words(servers)} have the same node ID {node.id}, so other nodes and clients switch back and "
        "forth between them. This can happen when nodes.conf or a whole data directory is copied.",
        node.name,
        copies[0],
        f"save and stop the copy, because clients may have written to both. {where}To inspect the keys "
        "that only the copy has, start it on another port with '--cluster-enabled no'",
        server_steps="make sure that the command below stops the copy (usually the server that started "
        "later), and that no service unit restarts it",
        commands=(stop,),
        urgency=Urgency.CLONE,
        hides=frozenset({"state-fail"}),
    )


def _describe_server(name: str, view: View) -> str:
    seconds = view.uptime
    unit, size = next(((unit, size) for unit, size in _TIME_UNITS if seconds >= 2 * size), _TIME_UNITS[-1])
    uptime = "running" if seconds < 0 else f"up for {count_of(seconds // size, unit)}"
    return f"{name} ({uptime}, {count_of(view.key_count, 'key')})"
