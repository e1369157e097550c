"""Chooses the nodes to promote or demote to reach the topology's number of primaries. Pure.

Only the `primaries` key changes the number of primaries with slots. `replicas` also implies a number of
primaries, but that number is not enforced. It drops when a dead node is removed from the topology, so
enforcing it would drain a healthy primary.

After an interrupted run, the next run chooses the same nodes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence

from clusterboot.base.slots import ALL, COUNT, NONE, union
from clusterboot.plan.placement import Pins, Spot, called_primaries, primary_count, spelled_role
from clusterboot.plan.spread import pick
from clusterboot.topology import Node, Topology


def additional_primaries(topology: Topology, pins: Pins, shards: int) -> list[str]:
    """Return the replicas that the topology lists as primaries and that can each start a new shard.

    `shards` is the current number of shards, which limits how many can be added. A replica is left out if the
    topology gives it most of its primary's slots, because it should take over by failover instead.
    """
    called = called_primaries(topology) if topology.primaries else set()
    room = primary_count(topology) - shards - len(called - pins.keys())
    replicas = (node for node in topology.nodes if node.name in called and node.name in pins)
    served = {node: pins[primary].slots for node in replicas if (primary := pins[node.name].primary)}
    names = [
        node.name for node, slots in served.items() if 2 * len(slots & (node.slots or NONE)) <= len(slots)
    ]
    return names[: max(0, room)]


def surplus_primaries(
    topology: Topology, pins: Pins, successors: Mapping[str, str], planned: Collection[str]
) -> list[str]:
    """Return the primaries that have to become replicas because there are too many.

    `successors` maps each current primary to the node that will lead its shard, which may be itself. It omits
    shards that are being dissolved anyway. `planned` has the primaries in the layout for fresh nodes.
    """
    called = called_primaries(topology)
    too_many = len(successors) + len(_named_replicas(topology, pins, successors)) - primary_count(topology)
    unnamed = [head for head, successor in successors.items() if successor not in called]
    # A primary without slots gives way to a new node that is listed as a primary, even without `primaries`.
    waiting = len(called - pins.keys())
    giving_way = max(0, min(waiting, too_many + waiting), too_many if topology.primaries else 0)
    empty = [head for head in unnamed if not pins[head].slots][:giving_way]
    if not topology.primaries or too_many <= len(empty):
        return empty
    serving = [head for head in unnamed if head not in empty]
    # Primaries that have already given up most of their slots are the first to be demoted.
    few = COUNT // len(successors) // 2
    nodes = {node.name: node for node in topology.nodes}
    serving.sort(key=lambda head: (len(pins[head].slots) < few, _rank(nodes[successors[head]], planned)))
    named = [node for node in topology.nodes if node.name in called]
    keep = pick([nodes[successors[head]] for head in serving], named, len(unnamed) - too_many)
    kept = {node.name for node in keep}
    return [*empty, *(head for head in serving if successors[head] not in kept)]


def spare_replicas(
    topology: Topology, pins: Pins, successors: Mapping[str, str], planned: Collection[str]
) -> list[str]:
    """Return the replicas that become additional primaries, in order. New nodes are used before replicas.

    The arguments are those of `surplus_primaries`.
    """
    if not topology.primaries:
        return []
    named = _named_replicas(topology, pins, successors)
    leading = {*successors.values(), *named}
    able = [node for node in topology.nodes if spelled_role(node) != "replica"]
    taken = [node for node in able if node.name in leading or node.name not in pins]
    spare = [node for node in able if node.name in pins and pins[node.name].primary]
    spare = sorted((node for node in spare if node.name not in leading), key=lambda n: _rank(n, planned))
    following = pins.keys() - leading
    replicas = Counter(pins[node.name].primary for node in topology.nodes if node.name in following)
    return [*named, *_spread(spare, taken, primary_count(topology) - len(taken), pins, replicas)]


def primaries_key(topology: Topology, spots: Pins) -> str:
    """Return text such as "'primaries: 3' in the topology", for the number of primaries in `spots`.

    If that number is not valid for this topology, the nearest valid value is used.
    """
    primaries = sum(spot.role == "primary" for spot in spots.values())
    return f"'primaries: {with_slots(topology, primaries)}' in the topology"


def one_more_primary(topology: Topology, spots: Pins) -> str:
    """Return the topology edit that lets --rebalance promote the replicas that are listed as primaries."""
    called = dict.fromkeys(called_primaries(topology), Spot("primary"))
    return f"set {primaries_key(topology, {**spots, **called})}"


def with_slots(topology: Topology, primaries: int) -> int:
    """Return the value of the `primaries` key for this many primaries, or the nearest valid value."""
    most = sum(spelled_role(node) != "replica" for node in topology.nodes)
    called = called_primaries(topology)
    given = [node.slots for node in topology.nodes if node.slots is not None]
    # Some primary has to take the slots that the topology does not assign.
    least = len(called) + (len(given) == len(called) and union(given) != ALL)
    valid = min(max(primaries, least), most)
    return max(1, valid - sum(node.slots == NONE for node in topology.nodes))


def _rank(node: Node, planned: Collection[str]) -> tuple[float, bool]:
    """Sort the best primaries first: by weight, then those that are primaries in the fresh layout."""
    return -node.weight, node.name not in planned


def _named_replicas(topology: Topology, pins: Pins, successors: Mapping[str, str]) -> list[str]:
    """Return the replicas that the topology lists as primaries and that do not take over a shard."""
    names = called_primaries(topology) - {*successors.values()} if topology.primaries else set()
    return [name for name, pin in pins.items() if pin.primary and name in names]


def _spread(
    spare: list[Node], taken: Sequence[Node], count: int, pins: Pins, replicas: Counter[str | None]
) -> Iterator[str]:
    """Yield the names of `count` replicas from `spare` to promote.

    Prefer the zone and host with the fewest primaries, then the shard with the most replicas.
    """
    zones = Counter(node.zone for node in taken)
    hosts = Counter((node.zone, node.host) for node in taken)
    for _ in range(min(count, len(spare))):
        ranks = [(zones[n.zone], hosts[n.zone, n.host], -replicas[pins[n.name].primary]) for n in spare]
        lowest = min(ranks)
        best = [node for node, rank in zip(spare, ranks, strict=True) if rank == lowest]
        # Pick from the host with the fewest candidates first, because later picks may leave it with none.
        choices = Counter((node.zone, node.host) for node in best)
        node = min(best, key=lambda node: choices[node.zone, node.host])
        spare.remove(node)
        zones[node.zone] += 1
        hosts[node.zone, node.host] += 1
        replicas[pins[node.name].primary] -= 1
        yield node.name
