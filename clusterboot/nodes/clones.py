"""A server beside the cluster with the id of one of its nodes, as after a restored snapshot. Pure.

Both connect to all other nodes. These use the latest address for the id, and since Redis 7.0 they close the
connection of one server when the other connects (cluster_legacy.c, nodeUpdateAddressIfNeeded and
setClusterNodeToInboundClusterLink). So a link to that id lasts for about 0.1 s, whatever the timers.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping

from clusterboot.addresses import Endpoint
from clusterboot.command_lines import call
from clusterboot.errors import Problem, Urgency, refusal
from clusterboot.nodes.addressing import meeting_point
from clusterboot.nodes.parsing import own_links
from clusterboot.nodes.ports import port, redis_cli
from clusterboot.nodes.views import View, number
from clusterboot.topology import Auth, Node
from clusterboot.wording import count, join_words

# A link that is this many milliseconds old will last: no two servers share its id.
_LASTS = 500
_UNITS = (("day", 86_400), ("hour", 3_600), ("minute", 60), ("second", 1))


def lasting_links(links: Iterable[object], server: Mapping[str, str]) -> frozenset[str] | None:
    """Return the ids to which a node has had a link for a while, or None if it hides its clock.

    `links` is its reply to CLUSTER LINKS, `server` has the fields of INFO server, with its clock.
    """
    time = number(server.get("server_time_usec", "")) // 1000
    old = (link for link in own_links(links) if time - number(link.get("create-time", "")) >= _LASTS)
    return frozenset(link.get("node", "") for link in old) if time else None


def listed_addresses(node: Node, view: View) -> Iterator[Endpoint]:
    """Yield every address under which others may list a node."""
    yield Endpoint(*meeting_point(node, view)[:2])
    yield Endpoint(view.ip, node.port)
    yield Endpoint(view.ip, view.me.port)
    if view.me.ip:
        yield Endpoint(view.me.ip, view.me.port)


def same_id(
    node: View, clones: Mapping[Endpoint, View], hidden: Collection[Endpoint] = (), auth: Auth | None = None
) -> Problem:
    """Return the problem of a node whose id `clones` have too, by their addresses.

    Those at `hidden` addresses do not answer clusterboot, or not with a run_id.
    """
    silent = [at for at in hidden if at not in clones]
    servers = [_facts(node.name, node), *(_facts(str(at), view) for at, view in clones.items())]
    servers += [f"{at} (does not answer clusterboot)" for at in silent]
    copies = [str(at) for at in (*clones, *silent)]
    # With as many keys, the server in the topology stays: after a restart the original is the younger one.
    other = next((at for at, view in clones.items() if view.keys <= node.keys), next(iter(silent), None))
    stop, where = call([node.name], "SHUTDOWN SAVE"), f"list {copies[0]} in its place, "
    if other is not None:
        plain = port(clones[other], tls=False) if other in clones else other.port
        stop, where = f"{redis_cli(other.host, plain, auth)} SHUTDOWN SAVE", ""
    return refusal(
        "same-id",
        f"{join_words(servers)} have the same node id {node.id}, as after copying nodes.conf or a whole data "
        "folder: other nodes and clients reach now one, now the other.",
        node.name,
        copies[0],
        f"stop it with its data, since clients wrote to both, {where}and look at the keys that only it has: "
        "start it with '--cluster-enabled no' on another port",
        unless="make sure that this stops the copy, mostly the one that was started later, and that no unit "
        "starts it again",
        commands=(stop,),
        urgency=Urgency.CLONE,
        replaces=frozenset({"state-fail"}),
    )


def _facts(name: str, view: View) -> str:
    return f"{name} ({_age(view.uptime)}, {count(view.keys, 'key')})"


def _age(seconds: int) -> str:
    if seconds < 0:
        return "runs"
    unit, size = next(((unit, size) for unit, size in _UNITS if seconds >= 2 * size), _UNITS[-1])
    return f"runs for {count(seconds // size, unit)}"
