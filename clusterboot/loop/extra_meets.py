"""MEETs beyond the minimal plan, where gossip is slow or does not help. Pure.

Newcomers: at the default cluster-node-timeout, gossip takes up to 30 s to bring a newcomer and its role to
all nodes of a serving cluster. After a MEET both nodes exchange full headers at once.
Moved nodes: gossip brings a new address only to nodes that already take the node for failing
(cluster_legacy.c, clusterProcessGossipSection), after cluster-node-timeout. A MEET at the new address gives
both nodes the other's address. The handshake then ends at once, in 'we already know this node'.
One-sided pairs: a node ignores gossip about a node that it was told to forget, for 60 s (CLUSTER FORGET;
clusterBlacklistExists), and all packets of an unknown node, but accepts a MEET from any node.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterable, Mapping

from clusterboot.diagnosis.verdict import NodeHealth, Verdict
from clusterboot.nodes.addressing import meeting_point
from clusterboot.nodes.views import Views
from clusterboot.plan.steps import Meet
from clusterboot.topology import Node, Topology

Pair = tuple[str, str]

# Extra MEETs that one node sends in a round, and so how many links are down at once.
MAX_MEETS_PER_ROUND = 16
# MEETs of a pair before its pause doubles, and how often it doubles at most.
_MEETS_BEFORE_DOUBLING, _MAX_DOUBLINGS = 4, 5


def newcomers(views: Views) -> frozenset[str]:
    """Return the nodes that join a serving cluster: they know fewer nodes than the serving ones do.

    A run that was killed may have left them anywhere between the first MEET and the last link.
    """
    serving = [len(view.peers) for view in views.values() if view.state_ok and view.me.slots]
    if not serving:
        return frozenset()
    few = max(2, min(serving))
    return frozenset(name for name, view in views.items() if len(view.peers) < few and not view.me.slots)


def pause(seconds: float, count: int) -> float:
    """Return the seconds before the next extra MEET of a pair that had `count` of them; `seconds` at first.

    If a few MEETs did not help, slow gossip is not the reason, but for example a changed role. Each MEET cuts
    the link of the pair, so they become rare.
    """
    return seconds * float(2 ** max(0, min(count - _MEETS_BEFORE_DOUBLING, _MAX_DOUBLINGS)))


def newcomer_meets(
    nodes: Mapping[str, Node],
    joining: Iterable[str],
    verdict: Verdict,
    views: Views,
    attaching: Mapping[str, str] | None = None,
    resting: Container[Pair] = (),
) -> tuple[Meet, ...]:
    """Return MEETs between the newcomers `joining` and other nodes, where one has outdated news of the other.

    Only the receiver learns from a MEET: the reply ends the handshake and is not read further
    (clusterProcessPacket). So the peer sends it if only the newcomer is outdated, and a node that is not yet
    as planned does not send one about itself. `attaching` maps newcomers that have yet to become replicas to
    their primaries. They meet only these, because all other nodes would need the new role afterwards. Pairs
    (sender, receiver) in `resting` are left out.
    """
    attaching = attaching or {}
    differing = {name for name, health in verdict.nodes.items() if name in health.stale}
    meets: list[Meet] = []
    for name in joining:
        news = name not in differing
        behind = {
            peer: (name, peer)
            for peer, health in verdict.nodes.items()
            if peer != name and (name in health.unseen or (news and name in health.stale))
        }
        own = verdict.nodes.get(name, NodeHealth())
        for peer in (*own.unseen, *(peer for peer in own.stale if peer not in differing)):
            if peer != name:
                behind.setdefault(peer, (peer, name))
        allowed = (pair for peer, pair in behind.items() if attaching.get(name, peer) == peer)
        pairs = [pair for pair in allowed if pair not in resting]
        meets += [
            Meet(sender, receiver, *meeting_point(nodes[receiver], views[receiver]))
            for sender, receiver in pairs[:MAX_MEETS_PER_ROUND]
        ]
    return tuple(meets)


def moved_meets(nodes: Mapping[str, Node], views: Views) -> tuple[Meet, ...]:
    """Return a MEET for every pair without a link in either direction, if one lists an old address."""
    points = {name: meeting_point(nodes[name], view) for name, view in views.items()}
    lost = {
        (name, views.names[peer.id]): peer
        for name, view in views.items()
        for peer in view.peers
        # A link to an address that drops all packets is listed as connected, with the flag fail?.
        if not peer.seen and peer.id in views.names
    }
    meets: dict[Pair, Meet] = {}
    sent_by: Counter[str] = Counter()
    for (name, other), peer in lost.items():
        host = views[other].config.get("cluster-announce-ip")  # a name is looked up for each link
        stale = peer.port != points[other][1] or peer.ip not in (points[other][0], host)
        needed = stale and (other, name) in lost and (other, name) not in meets
        if needed and sent_by[name] < MAX_MEETS_PER_ROUND:
            meets[name, other] = Meet(name, other, *points[other])
            sent_by[name] += 1
    return tuple(meets.values())


def one_sided_meets(topology: Topology, views: Views, unlisted: Iterable[Pair]) -> tuple[Meet, ...]:
    """Return for every node that does not list another a MEET from one such other.

    In each pair of `unlisted` the first does not list the second, which sees the first. Gossip does the rest.
    """
    nodes = {node.name: node for node in topology.nodes}
    senders: dict[str, str] = {}
    for node, peer in unlisted:
        senders.setdefault(node, peer)
    return tuple(Meet(peer, node, *meeting_point(nodes[node], views[node])) for node, peer in senders.items())
