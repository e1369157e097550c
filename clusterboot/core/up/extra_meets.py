"""Extra MEETs beyond the minimal plan, for cases where gossip is slow or does not help. Pure.

Newcomers are nodes that join a live cluster. With the default cluster-node-timeout, gossip takes up to 30 s
to tell all nodes about a newcomer and its role. After a MEET, two nodes exchange full headers immediately.

Moved nodes have a new address. A peer accepts that address from gossip only once it considers the node
failing, which takes cluster-node-timeout (clusterProcessGossipSection in cluster_legacy.c). A MEET to the new
address gives both nodes each other's address. The handshake then ends immediately, with 'we already know this
node'.

In a one-sided pair, only one of the two nodes knows the other. For 60 s after CLUSTER FORGET, a node ignores
gossip about the forgotten node (clusterBlacklistExists). It also ignores packets from unknown nodes, but it
accepts a MEET from any node.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterable, Mapping

from clusterboot.core.diagnosis.verdict import NodeHealth, Verdict
from clusterboot.core.nodes.addressing import meet_address
from clusterboot.core.nodes.views import Views
from clusterboot.core.plan.steps import Meet
from clusterboot.topology import Node, Topology

Pair = tuple[str, str]

# Max extra MEETs that a node sends per round, which also limits how many links are down at the same time.
MAX_MEETS_PER_ROUND = 16
# After a pair of nodes has had _MEETS_BEFORE_DOUBLING extra MEETs, the pause before the next one doubles with
# each further MEET, up to _MAX_DOUBLINGS times.
_MEETS_BEFORE_DOUBLING, _MAX_DOUBLINGS = 4, 5


def joining_nodes(views: Views) -> frozenset[str]:
    """Return the nodes that are joining a live cluster: they know fewer nodes than its primaries do.

    A killed run may have left them at any point between the first MEET and the last link.
    """
    peer_counts = [len(view.peers) for view in views.values() if view.state_ok and view.me.slots]
    minimum = max(2, min(peer_counts)) if peer_counts else 0
    return frozenset(name for name, view in views.items() if len(view.peers) < minimum and not view.me.slots)


def backoff_seconds(seconds: float, count: int) -> float:
    """Return the seconds to wait before the next extra MEET for a pair that has already had `count` of them.

    The pause is `seconds` at first, and grows later. If a few MEETs did not help, the cause is not slow
    gossip but something else, such as a changed role. Every MEET drops the pair's link, so it is better to
    send them less and less often.
    """
    return seconds * float(2 ** max(0, min(count - _MEETS_BEFORE_DOUBLING, _MAX_DOUBLINGS)))


def newcomer_meets(
    nodes: Mapping[str, Node],
    joining: Iterable[str],
    verdict: Verdict,
    views: Views,
    attaching: Mapping[str, str] | None = None,
    delayed: Container[Pair] = (),
) -> tuple[Meet, ...]:
    """Return MEETs between the newcomers in `joining` and other nodes, where either side is out of date.

    Only the receiver learns from a MEET. The sender uses the reply to end the handshake and ignores the rest
    of it (clusterProcessPacket). So if only the newcomer is out of date, the peer sends the MEET. A node
    whose own state does not match the plan yet sends no MEET to advertise that state.

    `attaching` maps newcomers that have yet to become replicas to their primaries. These newcomers meet only
    their primaries, because any other node would have to learn their new role afterward anyway. `delayed` has
    the (sender, receiver) pairs to skip because they had a MEET too recently.
    """
    attaching = attaching or {}
    differing = {name for name, health in verdict.nodes.items() if name in health.stale}
    meets: list[Meet] = []
    for name in joining:
        matches_plan = name not in differing
        behind = {
            peer: (name, peer)
            for peer, health in verdict.nodes.items()
            if peer != name and (name in health.unseen or (matches_plan and name in health.stale))
        }
        own = verdict.nodes.get(name, NodeHealth())
        for peer in (*own.unseen, *(peer for peer in own.stale if peer not in differing)):
            if peer != name:
                behind.setdefault(peer, (peer, name))
        allowed = (pair for peer, pair in behind.items() if attaching.get(name, peer) == peer)
        pairs = [pair for pair in allowed if pair not in delayed]
        for sender, receiver in pairs[:MAX_MEETS_PER_ROUND]:
            meets.append(Meet(sender, receiver, *meet_address(nodes[receiver], views[receiver])))
    return tuple(meets)


def new_address_meets(nodes: Mapping[str, Node], views: Views) -> tuple[Meet, ...]:
    """Return a MEET for every pair with no link in either direction, if one side lists an old address."""
    addresses = {name: meet_address(nodes[name], view) for name, view in views.items()}
    lost = {
        (name, views.name_by_id[peer.id]): peer
        for name, view in views.items()
        for peer in view.peers
        # A link to an address that drops all packets is listed as connected, with the flag fail?.
        if not peer.healthy and peer.id in views.name_by_id
    }
    meets: dict[Pair, Meet] = {}
    sent_by: Counter[str] = Counter()
    for (name, other), peer in lost.items():
        host = views[other].config.get("cluster-announce-ip")  # a hostname is resolved for each link
        stale = peer.port != addresses[other][1] or peer.ip not in (addresses[other][0], host)
        needed = stale and (other, name) in lost and (other, name) not in meets
        if needed and sent_by[name] < MAX_MEETS_PER_ROUND:
            meets[name, other] = Meet(name, other, *addresses[other])
            sent_by[name] += 1
    return tuple(meets.values())


def one_sided_meets(topology: Topology, views: Views, unlisted: Iterable[Pair]) -> tuple[Meet, ...]:
    """Return one MEET for each node with missing peers, sent by one of those peers. Gossip does the rest.

    In each pair in `unlisted`, the second node sees the first, but the first does not list the second.
    """
    nodes = {node.name: node for node in topology.nodes}
    senders: dict[str, str] = {}
    for node, peer in unlisted:
        senders.setdefault(node, peer)
    return tuple(Meet(peer, node, *meet_address(nodes[node], views[node])) for node, peer in senders.items())
