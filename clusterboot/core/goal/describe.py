"""Describes a running cluster as a topology, with its members as the nodes. Pure.

With this topology, `status` reports Ready and `up --rebalance` finds no drift, also after a failover. So
it has no roles, and it names a shard only if a rebalance would otherwise change that shard.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import combinations
from pathlib import Path
from types import MappingProxyType

from clusterboot.base.addresses import BUS_OFFSET, Endpoint, is_ip_address, is_loopback
from clusterboot.base.command_lines import REBALANCE, STATUS
from clusterboot.base.slots import NO_SLOTS, SLOT_COUNT, Slots
from clusterboot.base.wording import inflect, it_or_them, join_few, with_verb
from clusterboot.core.goal.situation import root_primary
from clusterboot.core.nodes.addressing import address_contradictions
from clusterboot.core.nodes.replication_history import was_promoted
from clusterboot.core.nodes.views import Peer, View, Views
from clusterboot.core.plan.distance import closeness
from clusterboot.core.plan.shares import plan_moves
from clusterboot.errors import Kind, Problem, warning
from clusterboot.topology import Announce, Auth, Node, RetireEntry, Topology
from clusterboot.topology.machines import find_machines, with_machines
from clusterboot.topology.model import Secret
from clusterboot.topology.writer import edit_for_a_share

Answers = Mapping[str, tuple[Endpoint, View]]
"""Maps the ID of each member that answers to the address that was dialed and to the member's view."""


def describe_cluster(
    answers: Answers, local_ips: Mapping[str, str] = MappingProxyType({}), *, exact_slots: bool = False
) -> Topology:
    """Return the topology of a cluster, with warnings about silent members and empty primaries.

    Primaries are ordered by their slots, and each primary is followed by its replicas. A member that does not
    answer is still included, based on what other nodes report about it. Such a member goes under `retire`
    only if it has no address, or if its address now belongs to another node.

    `local_ips` has the members' own IP addresses by ID, where known. With `exact_slots`, the slots are listed
    even if they are evenly distributed.
    """
    members, gone = _member_lines(answers)
    members = _without_shared_bus_ports(members)
    nodes = {id_: _member_as_node(peer, answers.get(id_)) for id_, peer in members.items()}
    nodes = _with_zones_behind_nat(nodes, local_ips)
    by_address = sorted(nodes, key=lambda id_: (nodes[id_].host, nodes[id_].port))
    shards = _shards(by_address, members, answers)
    owned = {primary: members[primary].slots for primary in shards}
    declared_slots = _slots_to_declare(owned, exact=exact_slots)
    sizes = [len(ids) for ids in shards.values()]
    crowded = _crowded_shards(shards, _on_machines(nodes, members, answers))
    # A rebalance may give an extra replica to a crowded shard, even if that shard has a name.
    max_unnamed_size = min(sizes) if crowded else _max_unnamed_size(sizes)
    listed: list[Node] = []
    silent = []
    for number, (primary, ids) in enumerate(shards.items(), start=1):
        slots = declared_slots[primary]
        shard = [nodes[id_]._replace(slots=slots) for id_ in ids]
        if primary in crowded or _needs_name(shard, max_unnamed_size):
            shard = [node._replace(shard=f"s{number}") for node in shard]
        listed += shard
        silent += [nodes[id_].name for id_ in ids if id_ not in answers]
    topology = Topology(
        nodes=tuple(listed),
        replicas=min(sizes) - 1,
        slots="auto" if any(owned.values()) else "none",
        retire=tuple(RetireEntry(name=id_, id=id_) for id_ in gone),
    )
    empty = [nodes[id_].name for id_ in shards if declared_slots[id_] == NO_SLOTS and id_ in answers]
    warnings = (*_warnings(silent, gone), *_empty_primary_notes(empty, topology))
    return topology._replace(warnings=warnings)


def _shards(ids: Sequence[str], members: Mapping[str, Peer], answers: Answers) -> dict[str, list[str]]:
    """Return `ids` grouped by their primary, which comes first. The shards are sorted by their slots."""
    primaries = [id_ for id_ in ids if not members[id_].is_replica]
    if not primaries:
        primaries = [ids[0]]  # a topology needs a primary; `status` reports that this node is not one
    with_slots = [id_ for id_ in primaries if members[id_].slots]
    with_slots.sort(key=lambda id_: members[id_].slots.ranges)
    without_slots = [id_ for id_ in primaries if not members[id_].slots]
    shards = {id_: [id_] for id_ in with_slots + without_slots}
    primary_of = {id_: peer.primary_id for id_, peer in members.items() if peer.primary_id in members}
    without_primary = []
    for id_ in ids:
        root = root_primary(id_, primary_of)
        if root not in shards:
            without_primary.append(id_)
        elif root != id_:
            shards[root].append(id_)
    # CLUSTER NODES does not record which shard a replaced primary was in. That shard has had an election
    # since. Among several such shards, take the smallest and, on a tie, the one with the latest election.
    promoted = [id_ for id_ in with_slots if id_ in answers and was_promoted(answers[id_][1])]
    for id_ in without_primary:
        elected_since = [primary for primary in promoted if members[primary].epoch > members[id_].epoch]
        candidates = elected_since or with_slots or without_slots
        successor = min(candidates, key=lambda primary: (len(shards[primary]), -members[primary].epoch))
        shards[successor].append(id_)
    return shards


def _max_unnamed_size(sizes: Sequence[int]) -> int:
    """Return how many nodes a shard without a name can have, given the sizes of all shards.

    A rebalance lets shards differ by one replica. But enough extra nodes would count as another shard.
    """
    smallest = min(sizes)
    extra_count = sizes.count(smallest + 1)
    return smallest + 1 if extra_count < smallest else smallest


def _needs_name(shard: Sequence[Node], max_unnamed_size: int) -> bool:
    """Whether a rebalance could change the roles or the size of a shard that has no name."""
    if len(shard) == 1:
        return False
    has_slots = shard[0].slots is not None  # without a name, they would pin the primary
    has_extra_replicas = len(shard) > max_unnamed_size
    return has_slots or has_extra_replicas


def _on_machines(nodes: Mapping[str, Node], members: Mapping[str, Peer], answers: Answers) -> dict[str, Node]:
    """Return the nodes on the machines that a run with the new topology will find."""
    topology = Topology(tuple(nodes.values()))
    peer_hosts = {node.name: members[id_].ip for id_, node in nodes.items()}
    addresses = {dialed.host: [view.ip] for dialed, view in answers.values()}
    located = with_machines(topology, find_machines(topology, peer_hosts, addresses))
    return dict(zip(nodes, located.nodes, strict=True))


def _crowded_shards(shards: Mapping[str, Sequence[str]], nodes: Mapping[str, Node]) -> set[str]:
    """Return the primaries of the shards in which a rebalance might separate two nodes."""
    # No rebalance can lower the `closeness` that all nodes have, for example on one host.
    any_node = next(iter(nodes.values()))
    common_closeness = min(closeness(any_node, node) for node in nodes.values())
    crowded = set()
    for primary, ids in shards.items():
        pairs = combinations([nodes[id_] for id_ in ids], 2)
        if any(closeness(*pair) > common_closeness for pair in pairs):
            crowded.add(primary)
    return crowded


def _with_zones_behind_nat(nodes: dict[str, Node], local_ips: Mapping[str, str]) -> dict[str, Node]:
    """Return the nodes, with their own IP addresses as zones if one address hides several hosts."""
    hosts = {node.host for node in nodes.values()}
    if len(hosts) > 1 or is_loopback(hosts.pop()) or len(set(local_ips.values())) < 2:
        return nodes
    return {id_: node._replace(zone=local_ips.get(id_)) for id_, node in nodes.items()}


def describe_with_access(topology: Topology, views: Views, directory: Path) -> Topology:
    """Describe the running cluster with its exact slots, and the names, zones, logins and TLS of `topology`.

    Each password is replaced with an environment variable. Relative paths are resolved against `directory`.
    """
    # Index the nodes by both name and address. If a node does not answer, `describe_cluster` uses the node's
    # address as its name.
    listed = {}
    for node in topology.all_nodes:
        listed[node.address] = node
        listed[node.name] = node
    answers = {}
    for view in views.values():
        if view.name in listed:
            node = listed[view.name]
            answers[view.id] = (Endpoint(node.host, node.port), view)
    # Nodes with the same password share one environment variable. `variable_for` fills this dict.
    variable_by_password: dict[Secret, str] = {}

    def absolute(path: Path | None) -> Path | None:
        return None if path is None else directory / path

    def variable_for(password: Secret) -> str:
        if password not in variable_by_password:
            number = len(variable_by_password) + 1
            variable_by_password[password] = "REDIS_PASSWORD" if number == 1 else f"REDIS_PASSWORD_{number}"
        return variable_by_password[password]

    def with_access(node: Node) -> Node:
        if node.name in listed:
            zone = listed[node.name].zone
            auth = listed[node.name].auth
        else:
            zone = None
            auth = topology.nodes[0].auth  # assume that an unlisted member has the first node's login
        if auth and auth.password:
            auth = Auth(auth.username, password_env=variable_for(auth.password))
        elif auth:
            auth = auth._replace(password_file=absolute(auth.password_file))
        return node._replace(zone=zone, auth=auth)

    running = describe_cluster(answers, exact_slots=True)
    tls = topology.tls
    if tls:
        tls = tls._replace(ca=absolute(tls.ca), cert=absolute(tls.cert), key=absolute(tls.key))
    return running._replace(nodes=tuple(with_access(node) for node in running.nodes), tls=tls)


def _member_lines(answers: Answers) -> tuple[dict[str, Peer], list[str]]:
    """Return each member's CLUSTER NODES line by ID, and the IDs that the cluster only needs to forget.

    If a member answers, its role and slots come from its own line. A member's address is the one by which
    other nodes know it.
    """
    reports_by_id: defaultdict[str, list[Peer]] = defaultdict(list)
    for _, view in answers.values():
        for peer in view.peers:
            if not peer.handshake:
                reports_by_id[peer.id].append(peer)
    members = {}
    ids_with_replicas = {view.me.primary_id for _, view in answers.values()}
    for id_, reports in reports_by_id.items():
        best = max(reports, key=_reliability)
        if id_ in answers:
            _, view = answers[id_]
            members[id_] = view.me._replace(ip=best.ip, port=best.port, bus_port=best.bus_port)
        elif "fail" in best.flags and not best.slots and id_ not in ids_with_replicas:
            # A replica has taken over from this failed primary, which will come back as a replica.
            members[id_] = best._replace(flags=best.flags | {"slave"})
        else:
            members[id_] = best
    # A member that does not answer is gone if it has no address, or if another member has the same address.
    members_per_address = Counter(peer.address for peer in members.values())
    silent = {id_: peer for id_, peer in members.items() if id_ not in answers}
    gone = [id_ for id_, peer in silent.items() if not peer.ip or members_per_address[peer.address] > 1]
    for id_ in gone:
        del members[id_]
    return members, gone


def _without_shared_bus_ports(members: Mapping[str, Peer]) -> dict[str, Peer]:
    """Return the lines, with the bus port unknown wherever several lines have the same bus address.

    Such a line joins an address for clients (cluster-announce-client-ipv4), such as that of a load balancer,
    with the bus port at another address.
    """
    counts = Counter((peer.ip, peer.bus_port) for peer in members.values())
    lines = {}
    for id_, peer in members.items():
        is_shared = counts[peer.ip, peer.bus_port] > 1
        lines[id_] = peer._replace(bus_port=0) if is_shared else peer
    return lines


def _reliability(line: Peer) -> tuple[bool, bool, bool, int]:
    """Rank the lines about one member, so that the most reliable line has the highest rank.

    In order of importance, a line should have an address, show the member as healthy, come from another node,
    and have the latest epoch.
    """
    has_address = bool(line.ip)
    is_from_other_node = not line.myself
    return has_address, line.healthy, is_from_other_node, line.epoch


def _member_as_node(peer: Peer, answer: tuple[Endpoint, View] | None) -> Node:
    """Return a member as a node, with its address and any non-default values."""
    if answer is None:
        return Node(
            name=peer.address, host=peer.ip, port=peer.port, bus_port=_custom_bus_port(peer, peer.port)
        )
    dialed, view = answer
    port = dialed.port
    bus_port = _custom_bus_port(peer, port)
    node = Node(name=view.name, host=dialed.host, port=port)
    is_listed_as_dialed = peer.ip == view.ip and peer.port == port
    # `announce` is not needed if the cluster lists the node at the dialed address. Nor is it needed for an
    # announced hostname: that matters only to other nodes, and they get it from the node itself.
    if is_listed_as_dialed or not is_ip_address(peer.ip):
        return node._replace(bus_port=bus_port)
    announced_port = None if peer.port == port else peer.port
    announced = node._replace(announce=Announce(host=peer.ip, port=announced_port, bus_port=bus_port))
    # Leave out `announce` if the node's settings contradict it. For example, a node announces nothing without
    # cluster-announce-ip, and other nodes list it under the source address of its packets.
    contradictions = address_contradictions(Topology(nodes=(announced,)), Views({view.name: view}))
    return node if any(contradictions) else announced


def _custom_bus_port(peer: Peer, port: int) -> int | None:
    """Return a member's bus port, or None if it is unknown or the default for `port`."""
    return None if peer.bus_port in (0, port + BUS_OFFSET) else peer.bus_port


def _slots_to_declare(owned: Mapping[str, Slots], *, exact: bool) -> Mapping[str, Slots | None]:
    """Return the value of `slots` to write in the topology for each primary.

    None means that the key is omitted. Unless `exact`, it is omitted for every owner if the slots are evenly
    distributed.
    """
    if not any(owned.values()):
        # The cluster has no slots. The topology says `slots: none` once, instead of on each node.
        return dict.fromkeys(owned, None)
    # Each owner gets a weight of 1, and the other primaries keep having no slots.
    equal_weights = {id_: 1.0 if slots else NO_SLOTS for id_, slots in owned.items()}
    complete = _without_gaps(owned)  # a topology must also give unassigned slots to some node
    moves_to_even_out = plan_moves(complete, equal_weights)
    if exact or moves_to_even_out:
        return complete
    # The slots are evenly distributed, so only the primaries without slots need the key (`slots: none`).
    return {id_: None if slots else NO_SLOTS for id_, slots in owned.items()}


def _without_gaps(owned: Mapping[str, Slots]) -> Mapping[str, Slots]:
    """Return each primary's slots after giving every unassigned range to the owner of the preceding slot.

    An unassigned range that starts at slot 0 goes to the owner of the following slot.
    """
    starts = []  # the first slot of each range, with its owner
    for id_, slots in owned.items():
        starts += [(start, id_) for start, _end in slots.ranges]
    starts.sort()
    ranges: dict[str, list[tuple[int, int]]] = {id_: [] for id_ in owned}
    # Stretch each range up to the start of the next range, and stretch the first range down to slot 0.
    for index, (start, id_) in enumerate(starts):
        new_start = 0 if index == 0 else start
        if index + 1 < len(starts):
            next_start, _ = starts[index + 1]
        else:
            next_start = SLOT_COUNT
        ranges[id_].append((new_start, next_start - 1))
    return {id_: Slots.of(ranges[id_]) for id_ in owned}


def _warnings(silent: Sequence[str], gone: Sequence[str]) -> Iterator[Problem]:
    if silent:
        message = f"{join_few(silent)} cannot be queried, so the file relies on what other nodes report."
        hint = f"run '{STATUS}' with this file to see why"
        yield warning("members-silent", message, silent[0], hint=hint)
    if gone:
        short_ids = join_few([id_[:8] for id_ in gone])
        # For example, "1a2b3c4d has no address of its own, so the file lists it in a comment."
        message = (
            f"{short_ids} {inflect('has', gone)} no address of {inflect('its', gone)} own, so the file lists "
            f"{it_or_them(gone)} in a comment."
        )
        forget = f"'{REBALANCE}' then makes the cluster forget it"
        hint = f"if a node is permanently lost, uncomment it under 'retire'; {forget}"
        yield warning("members-gone", message, gone[0], hint=hint)


def _empty_primary_notes(empty: Sequence[str], topology: Topology) -> Iterator[Problem]:
    """Yield how empty primaries get slots. They may be spares, so this shows no fault."""
    if empty:
        message = f"{with_verb(empty, 'has')} no slots, so {inflect('it serves', empty)} no keys."
        hint = f"to give {it_or_them(empty)} a share, edit the topology: {edit_for_a_share(topology)}. "
        hint += f"Then run '{REBALANCE}'"
        yield warning("primary-without-slots", message, empty[0], hint=hint, kind=Kind.NOTE)
