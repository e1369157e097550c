"""Sample results and events of `up --rebalance`: a shard is added, two nodes leave."""

from __future__ import annotations

from clusterboot import events
from clusterboot.base.slots import Slots
from clusterboot.core import results
from clusterboot.core.goal.forecast import apply_steps
from clusterboot.core.plan.contents import BalanceTotals
from clusterboot.core.plan.placement import Place, Placement
from clusterboot.core.plan.steps import Failover, Forget, Meet, MoveSlots, Plan, Replicate, Reset, Step
from clusterboot.topology import Node, RetireEntry, Topology
from tests.render.paper import formed, local, valid, verdict

D, E = (f"127.0.0.1:{port}" for port in (7009, 7010))
LOST = "cb0d4aa4" * 5


def leaving(*names: str) -> tuple[RetireEntry, ...]:
    """Entries of `retire`: addresses, or IDs if there is no port."""
    return tuple(
        RetireEntry(name, node=Node(name, *name.rsplit(":", 1)[:1], int(name.rsplit(":", 1)[1])), line=9)
        if ":" in name
        else RetireEntry(name, name, line=9)
        for name in names
    )


def grown(count: int = 8) -> Topology:
    """The file after two nodes were added, and three moved to `retire`."""
    return local(count, replicas=1, retire=leaving(D, E, LOST))


def with_leavers(topology: Topology) -> Topology:
    """The topology as a run sees it, with the retiring members that answer included among the nodes."""
    alive = [entry.node for entry in topology.retire if entry.node is not None]
    return topology._replace(nodes=(*topology.nodes, *alive), leaving=frozenset(node.name for node in alive))


def present(topology: Topology) -> Placement:
    """The current placement. The first half and one retiring node are primaries, each with a replica."""
    names = [node.name for node in topology.nodes if node.name not in (D, E)]
    half = len(names) // 2
    primaries, replicas = [*names[:half], D], [*names[half:], E]
    size = 16384 // len(primaries)
    ends = [*range(0, size * len(primaries), size), 16384]
    spots = {
        name: Place("primary", None, Slots.of([(low, high - 1)]))
        for name, low, high in zip(primaries, ends, ends[1:], strict=False)
    }
    spots |= {name: Place("replica", head) for name, head in zip(replicas, primaries, strict=True)}
    return Placement({node.name: spots[node.name] for node in with_leavers(topology).nodes})


def transfers(topology: Topology) -> tuple[results.PlannedMove, ...]:
    """The retiring primary's slots go to all other primaries."""
    spots = present(topology).places
    (left,) = spots[D].slots.ranges
    others = [name for name, spot in spots.items() if spot.role == "primary" and name != D]
    step = (left[1] - left[0] + 1) // len(others)
    lows = [left[0] + step * at for at in range(len(others))]
    moves = [
        MoveSlots(D, name, Slots.of([(low, left[1] if name == others[-1] else low + step - 1)]))
        for name, low in zip(others, lows, strict=True)
    ]
    return tuple(
        results.PlannedMove(move, dict.fromkeys(move.slots, 12), "atomic" if at else "copy")
        for at, move in enumerate(moves)
    )


def steps(topology: Topology) -> tuple[Step, ...]:
    """What is missing in the cluster of `grown`, as a dry run shows it."""
    names = [node.name for node in topology.nodes]
    return (
        Meet(names[0], names[-1], "127.0.0.1", topology.nodes[-1].port),
        Replicate(names[-1], names[-2]),
        Failover(names[4], names[0]),
        *(transfer.step for transfer in transfers(topology)),
        *(Forget(name, D, "0123456789" * 4) for name in names),
        *(Forget(name, LOST, LOST) for name in names[:2]),
        Reset(E, "1123456789" * 4),
        Reset(D, "0123456789" * 4),
    )


def dry(count: int = 8) -> results.UpResult:
    topology = grown(count)
    before = present(topology).places
    moves = tuple(move.step for move in transfers(topology))
    after = {name: place for name, place in apply_steps(before, moves).items() if name not in (D, E)}
    return formed(topology)._replace(
        topology=with_leavers(topology),
        target=present(topology),
        plan=Plan(steps(topology), 1),
        verdict=verdict(topology),
        steps=(),
        boost=None,
        dry_run=True,
        planned_moves=transfers(topology),
        forecast=results.Forecast({**before, LOST: Place("primary")}, after, frozenset({LOST}), moves),
    )


def balanced() -> results.UpResult:
    """Balancing by memory, where a quarter of the fullest primary's slots hold most of its data."""
    topology = local(6, replicas=1)
    [a, b, c, *_] = [node.name for node in topology.nodes]
    moves = [MoveSlots(a, b, Slots(((0, 699),))), MoveSlots(a, c, Slots(((900, 1499),)))]
    before = valid(topology).placement.places
    megabytes = {a: 2600 << 20, b: 810 << 20, c: 830 << 20}, {a: 1410 << 20, b: 1420 << 20, c: 1410 << 20}
    return formed(topology)._replace(
        plan=Plan(tuple(moves), 1),
        steps=(),
        boost=None,
        dry_run=True,
        planned_moves=tuple(
            results.PlannedMove(move, dict.fromkeys(move.slots, 190), "atomic", size=600 << 20)
            for move in moves
        ),
        balanced=BalanceTotals("memory", *megabytes),
        forecast=results.Forecast(before, apply_steps(before, moves), steps=tuple(moves)),
    )


def rebalanced(count: int = 8) -> results.UpResult:
    topology = grown(count)
    return formed(topology)._replace(
        steps=tuple(events.StepDone(step) for step in steps(topology)),
        boost=None,
        seconds=8.3,
        moved=results.MoveReport(4096, 50_000, 2.04),
        retired=(D, E, LOST),
    )


def moving(seconds: int = 4, *, keys: int = 50_000) -> list[tuple[float, events.Event]]:
    """Events with the seconds since the previous one. 4,096 slots move steadily, then two nodes leave."""
    result = valid(local(8, replicas=1))
    told: list[tuple[float, events.Event]] = [
        (0.0, events.Phase("look", "8 nodes")),
        (0.1, events.Planned(result.placement, Plan(steps(grown()), 1))),
        (0.0, events.Looked(verdict(local(8)))),
        (0.0, events.Phase("move", "4,096 slots")),
    ]
    ticks = 4 * seconds
    told += [
        (0.25, events.MoveProgress(4096 * at // ticks, 4096, keys * at // ticks, keys, at / 4))
        for at in range(1, ticks + 1)
    ]
    told.append((0.0, events.Phase("retire", f"{D}, {E}")))
    told += [(0.1, events.StepDone(step)) for step in steps(grown()) if isinstance(step, Forget | Reset)]
    return told
