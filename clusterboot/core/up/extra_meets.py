"""Extra MEETs beyond the minimal plan, for cases where gossip is slow or does not help. Pure.

Newcomers are nodes that join a live cluster. With the default cluster-node-timeout, gossip takes up to 30 s
to tell all nodes about a newcomer and its role. After a MEET, two nodes exchange full headers immediately.

A moved node has a new address. A peer accepts that address from gossip only after it has flagged the node as
failing, and that takes cluster-node-timeout (clusterProcessGossipSection in cluster_legacy.c). A MEET to the
new address gives both nodes each other's address. The handshake then ends immediately, with 'we already know
this node'.

In a one-sided pair, only one of the two nodes knows the other. For 60 s after CLUSTER FORGET, a node ignores
gossip about the forgotten node (clusterBlacklistExists). It also ignores packets from unknown nodes, but it
accepts a MEET from any node.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterable, Mapping

from clusterboot.core.diagnosis.verdict import NodeHealth, Verdict
from clusterboot.core.nodes.addressing import meet_address
from clusterboot.core.nodes.views import Peer, View, Views
from clusterboot.core.plan.steps import Meet
from clusterboot.topology import Node, Topology

Pair = tuple[str, str]  # the names of two nodes; for a MEET, the sender and then the receiver

# Max extra MEETs per node and round. A MEET drops its pair's link, so this also limits how many links are
# down at the same time.
MAX_MEETS_PER_ROUND = 16
# After a pair of nodes has had this many extra MEETs, each further MEET doubles the pause before the next.
_MEETS_BEFORE_DOUBLING = 4
# The pause stops growing after it has doubled this often.
_MAX_DOUBLINGS = 5


def joining_nodes(views: Views) -> frozenset[str]:
    """Return the nodes that are joining a live cluster.

    Such a node has no slots. It knows only itself, or it knows fewer nodes than every serving primary does. A
    killed run may have left the node at any point between its first MEET and its last link.
    """
    peer_counts = [len(view.peers) for view in views.values() if view.is_live and view.me.slots]
    if not peer_counts:
        return frozenset()
    fewest_peers = min(peer_counts)
    joining = []
    for name, view in views.items():
        if view.me.slots:
            continue
        knows_only_itself = len(view.peers) == 1
        if knows_only_itself or len(view.peers) < fewest_peers:
            joining.append(name)
    return frozenset(joining)


def backoff_seconds(seconds: float, count: int) -> float:
    """Return the seconds to wait before a pair's next extra MEET.

    `count` is how many extra MEETs the pair has had. The pause is `seconds` at first, and grows later. If a
    few MEETs did not help, the cause is not slow gossip but something else, such as a changed role. Every
    MEET drops the pair's link, so it is better to send MEETs less and less often.
    """
    further_meets = max(0, count - _MEETS_BEFORE_DOUBLING)
    doublings = min(further_meets, _MAX_DOUBLINGS)
    return seconds * float(2**doublings)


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
    of it (clusterProcessPacket). So if only the newcomer is out of date, the peer sends the MEET. If a node's
    own state does not match the plan yet, the node sends no MEET to advertise that state.

    Some newcomers have yet to become replicas, and `attaching` maps each of these to its planned primary.
    Such a newcomer meets only its primary, because any other node would have to learn the new role afterward
    anyway. `delayed` has the (sender, receiver) pairs to skip because they had a MEET too recently.
    """
    attaching = attaching or {}
    # Find the nodes whose own state differs from the plan. Such a node appears in its own `stale` list.
    differing = {name for name, health in verdict.nodes.items() if name in health.stale}
    meets: list[Meet] = []
    for name in joining:
        pairs = []
        for peer, pair in _outdated_pairs(name, verdict, differing).items():
            if name in attaching and peer != attaching[name]:
                continue  # this newcomer meets only its primary
            if pair not in delayed:
                pairs.append(pair)
        for sender, receiver in pairs[:MAX_MEETS_PER_ROUND]:
            meets.append(_meet(sender, nodes[receiver], views[receiver]))
    return tuple(meets)


def _meet(sender: str, receiver: Node, receiver_view: View) -> Meet:
    host, port, bus_port = meet_address(receiver, receiver_view)
    return Meet(node=sender, peer=receiver.name, host=host, port=port, bus_port=bus_port)


def _outdated_pairs(newcomer: str, verdict: Verdict, differing: Container[str]) -> dict[str, Pair]:
    """Map each peer that needs a MEET with the newcomer to the (sender, receiver) of that MEET.

    A MEET is needed if either of the two nodes is out of date about the other. `differing` has the nodes
    whose own state does not match the plan yet.
    """
    pairs = {}
    newcomer_matches_plan = newcomer not in differing
    # The newcomer sends a MEET to each peer that is out of date about the newcomer.
    for peer, health in verdict.nodes.items():
        if peer == newcomer:
            continue
        peer_has_old_state = newcomer_matches_plan and newcomer in health.stale
        if newcomer in health.unseen or peer_has_old_state:
            pairs[peer] = (newcomer, peer)
    # Any other peer sends the MEET itself, if the newcomer is out of date about that peer.
    own_health = verdict.nodes.get(newcomer, NodeHealth())
    stale_peers = [peer for peer in own_health.stale if peer not in differing]
    for peer in (*own_health.unseen, *stale_peers):
        if peer != newcomer and peer not in pairs:
            pairs[peer] = (peer, newcomer)
    return pairs


def new_address_meets(nodes: Mapping[str, Node], views: Views) -> tuple[Meet, ...]:
    """Return a MEET for every pair with no link in either direction, if one side lists an old address."""
    addresses = {name: meet_address(nodes[name], view) for name, view in views.items()}
    broken_links: dict[Pair, Peer] = {}  # for each pair, the first node's line about the second
    for name, view in views.items():
        for peer in view.peers:
            # Check `healthy`, not just the link state. If an address drops all packets, the link to it is
            # still listed as connected, but the peer has the flag "fail?".
            if not peer.healthy and peer.id in views.name_by_id:
                other = views.name_by_id[peer.id]
                broken_links[name, other] = peer
    meets: dict[Pair, Meet] = {}
    sent_by: Counter[str] = Counter()
    for (name, other), peer in broken_links.items():
        host, port, bus_port = addresses[other]
        # An announced hostname also counts as the current address, because it is resolved for each new link.
        announced = views[other].config.get("cluster-announce-ip")
        lists_current_address = peer.port == port and peer.ip in (host, announced)
        if lists_current_address:
            continue
        reverse = (other, name)
        needed = reverse in broken_links and reverse not in meets  # one MEET repairs both directions
        if needed and sent_by[name] < MAX_MEETS_PER_ROUND:
            meets[name, other] = Meet(node=name, peer=other, host=host, port=port, bus_port=bus_port)
            sent_by[name] += 1
    return tuple(meets.values())


def one_sided_meets(topology: Topology, views: Views, unlisted: Iterable[Pair]) -> tuple[Meet, ...]:
    """Return one MEET to each node that lacks peers. One of the missing peers sends it; gossip does the rest.

    In each pair in `unlisted`, the second node sees the first, but the first does not list the second. So
    these pairs are (receiver, sender), the reverse of the usual order.
    """
    nodes = {node.name: node for node in topology.nodes}
    first_sender_to: dict[str, str] = {}
    for receiver, sender in unlisted:
        first_sender_to.setdefault(receiver, sender)
    meets = []
    for receiver, sender in first_sender_to.items():
        meets.append(_meet(sender, nodes[receiver], views[receiver]))
    return tuple(meets)
