"""Describes a running cluster as a topology, with its members as the nodes. Pure.

The result matches the cluster exactly: with it, `status` reports Ready, `up` has nothing to do, and
`--rebalance` moves no slots.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import pairwise
from pathlib import Path

from clusterboot.base.addresses import BUS_OFFSET, Endpoint, is_ip_address
from clusterboot.base.command_lines import REBALANCE, STATUS
from clusterboot.base.slots import NO_SLOTS, SLOT_COUNT, Slots
from clusterboot.base.wording import inflect, it_or_them, join_few
from clusterboot.core.goal.situation import root_primary
from clusterboot.core.nodes.addressing import address_contradictions
from clusterboot.core.nodes.views import Peer, View, Views, group_pairs
from clusterboot.core.plan.shares import plan_moves
from clusterboot.errors import Problem, warning
from clusterboot.topology import Announce, Auth, Node, RetireEntry, Topology
from clusterboot.topology.model import Secret

Answers = Mapping[str, tuple[Endpoint, View]]
"""The members that answer, by ID: the address that was dialed, and their view."""


def describe_cluster(answers: Answers) -> Topology:
    """Return the topology of a cluster, with warnings about members that do not answer.

    Primaries are ordered by their slots, each followed by its replicas. A member that does not answer is
    still included, based on what other nodes report about it. An ID goes under `retire` only if it has no
    address, or if its address now belongs to another node.
    """
    members, gone = _member_lines(answers)
    nodes = {id_: _member_as_node(peer, answers.get(id_)) for id_, peer in members.items()}
    by_address = sorted(nodes, key=lambda id_: (nodes[id_].host, nodes[id_].port))
    primary_of = {id_: peer.primary_id for id_, peer in members.items() if peer.primary_id in members}
    roots = {id_: root_primary(id_, primary_of) for id_ in by_address}
    by_slots = sorted(by_address, key=lambda id_: members[id_].slots.ranges or ((SLOT_COUNT, SLOT_COUNT),))
    rank = {id_: index for index, id_ in enumerate(by_slots)}
    order = sorted(by_address, key=lambda id_: (rank[roots[id_]], roots[id_] != id_))
    slots = {id_: members[id_].slots for id_ in order if not members[id_].is_replica}
    shares = _slots_to_declare(slots)
    for id_, root in roots.items():
        if id_ in slots:
            nodes[id_] = nodes[id_]._replace(slots=shares[id_])
        else:
            primary = nodes[root].name if root in slots else None
            nodes[id_] = nodes[id_]._replace(role="replica", replica_of=primary)
    silent = [nodes[id_].name for id_ in order if id_ not in answers]
    return Topology(
        nodes=tuple(nodes[id_] for id_ in order),
        replicas=_replicas_per_primary(nodes.values()),
        slots="auto" if any(slots.values()) else "none",
        retire=tuple(RetireEntry(id_, id_) for id_ in gone),
        warnings=tuple(_warnings(silent, gone)),
    )


def describe_with_access(topology: Topology, views: Views, directory: Path) -> Topology:
    """Describe the running cluster, keeping the names, zones, logins and TLS settings from `topology`.

    Each password is replaced with an environment variable. Relative paths are resolved against `directory`.
    """
    # `describe_cluster` names a node that does not answer by its address.
    listed = {key: node for node in topology.all_nodes for key in (node.address, node.name)}
    known = (view for view in views.values() if view.name in listed)
    answers = {view.id: (Endpoint(listed[view.name].host, listed[view.name].port), view) for view in known}
    variables: dict[Secret, str] = {}

    def absolute(path: Path | None) -> Path | None:
        return path and directory / path

    def with_access(node: Node) -> Node:
        own = listed.get(node.name, topology.nodes[0]._replace(zone=None))
        auth = own.auth and own.auth._replace(password_file=absolute(own.auth.password_file))
        if auth and auth.password:
            unused = f"REDIS_PASSWORD_{len(variables) + 1}" if variables else "REDIS_PASSWORD"
            auth = Auth(auth.username, password_env=variables.setdefault(auth.password, unused))
        return node._replace(zone=own.zone, auth=auth)

    running, tls = describe_cluster(answers), topology.tls
    tls = tls and tls._replace(ca=absolute(tls.ca), cert=absolute(tls.cert), key=absolute(tls.key))
    return running._replace(nodes=tuple(map(with_access, running.nodes)), tls=tls)


def _member_lines(answers: Answers) -> tuple[dict[str, Peer], list[str]]:
    """Return each member's line by ID, and the IDs that only need to be forgotten.

    Role and slots come from a member's own line. Its address is the one by which other nodes know it.
    """
    lines = (peer for _, view in answers.values() for peer in view.peers if not peer.handshake)
    members = {}
    primaries = {view.me.primary_id for _, view in answers.values()}
    for id_, reports in group_pairs((peer.id, peer) for peer in lines).items():
        best = max(reports, key=lambda peer: (bool(peer.ip), peer.healthy, not peer.myself, peer.epoch))
        if id_ in answers:
            me = answers[id_][1].me
            members[id_] = me._replace(ip=best.ip, port=best.port, bus_port=best.bus_port)
        else:
            # A replica has taken over from this failed primary, which will come back as a replica.
            replaced = "fail" in best.flags and not best.slots and id_ not in primaries
            members[id_] = best._replace(flags=best.flags | {"slave"}) if replaced else best
    per_address = Counter(peer.address for peer in members.values())
    silent = {id_: peer for id_, peer in members.items() if id_ not in answers}
    gone = [id_ for id_, peer in silent.items() if not peer.ip or per_address[peer.address] > 1]
    return {id_: peer for id_, peer in members.items() if id_ not in gone}, gone


def _member_as_node(peer: Peer, answer: tuple[Endpoint, View] | None) -> Node:
    """Return a member as a node, with its address and any non-default values."""
    (host, port), view = answer or (Endpoint(peer.ip, peer.port), None)
    bus_port = None if peer.bus_port in (0, port + BUS_OFFSET) else peer.bus_port
    if view is None:
        return Node(peer.address, host, port, bus_port)
    node = Node(view.name, host, port)
    # An announced hostname matters only to other nodes, and they get it from the node itself.
    if not is_ip_address(peer.ip) or (peer.ip, peer.port) == (view.ip, port):
        return node._replace(bus_port=bus_port)
    announce = Announce(peer.ip, None if peer.port == port else peer.port, bus_port)
    announced = node._replace(announce=announce)
    # Without cluster-announce-ip, the node announces nothing: others use the source address of its packets.
    contradictions = address_contradictions(Topology((announced,)), Views({view.name: view}))
    return node if any(contradictions) else announced


def _replicas_per_primary(nodes: Collection[Node]) -> int:
    """Return how many replicas each primary has, or 0 if the numbers differ.

    A dead primary that has been replaced is a replica without `replica_of`. It fills a gap in any shard.
    """
    replicas = Counter(node.replica_of for node in nodes)
    counts = [replicas[node.name] for node in nodes if node.role != "replica"]
    average = len(nodes) // len(counts) - 1 if counts else 0
    return average if all(count <= average for count in counts) else 0


def _slots_to_declare(owned: Mapping[str, Slots]) -> Mapping[str, Slots | None]:
    """Return the slots to write for each primary, or None if an even distribution gives the same result."""
    if not any(owned.values()):  # a cluster without slots, for which the topology says `slots: none` once
        return dict.fromkeys(owned)
    even = {id_: None if slots else NO_SLOTS for id_, slots in owned.items()}
    wanted = {id_: 1.0 if slots else NO_SLOTS for id_, slots in owned.items()}
    owned = _without_gaps(owned)  # a topology must also give unassigned slots to some node
    return owned if plan_moves(owned, wanted) else even


def _without_gaps(owned: Mapping[str, Slots]) -> Mapping[str, Slots]:
    """Give each unassigned range to the owner of the slot before it, or after it if it starts at slot 0."""
    starts = sorted((first, id_) for id_, slots in owned.items() for first, _ in slots.ranges)
    bounds = pairwise((0, *(first for first, _ in starts[1:]), SLOT_COUNT))
    ranges = group_pairs((id_, (low, high - 1)) for (low, high), (_, id_) in zip(bounds, starts, strict=True))
    return {id_: Slots.of(ranges.get(id_, ())) for id_ in owned}


def _warnings(silent: Sequence[str], gone: Sequence[str]) -> Iterator[Problem]:
    if silent:
        message = f"{join_few(silent)} cannot be queried, so the file relies on what other nodes report."
        hint = f"run '{STATUS}' with this file to see why"
        yield warning("members-silent", message, silent[0], hint=hint)
    if gone:
        ids = join_few([id_[:8] for id_ in gone])
        message = (
            f"{ids} {inflect('has', gone)} no address of {inflect('its', gone)} own, so the file lists "
            f"{it_or_them(gone)} in a comment."
        )
        forget = f"'{REBALANCE}' then makes the cluster forget it"
        hint = f"if a node is permanently lost, uncomment it under 'retire'; {forget}"
        yield warning("members-gone", message, gone[0], hint=hint)
