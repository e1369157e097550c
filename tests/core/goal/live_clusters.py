"""Models of live clusters, their goals, and the effect of running their stages."""

from __future__ import annotations

from collections.abc import Iterable

from clusterboot.base.slots import ALL_SLOTS, Slots, split_by_weight
from clusterboot.core.goal.adopt import Adoption, adopt_cluster
from clusterboot.core.nodes.views import Views
from clusterboot.core.plan.contents import SlotUsage
from clusterboot.core.plan.steps import Forget, MoveSlots, Reset, Step, plan_steps
from clusterboot.core.safety.leaving import Leaving, find_leaving, retiring_nodes
from clusterboot.topology import Node, RetireEntry, Topology
from tests.harness.problem_cases import sections
from tests.models.world import Server, World, topology

P, R = {"role": "primary"}, {"role": "replica"}
REFUSALS = sections("refusals.txt")


def running(primaries: int, replicas: int) -> World:
    """A live cluster: primaries p1, p2, …, with p1-1, p1-2, … as replicas of p1."""
    world = World()
    for index, part in enumerate(split_by_weight(ALL_SLOTS, [1.0] * primaries), 1):
        world.add(Server(f"p{index}", port=7000 + index, epoch=index, slots=part))
        for number in range(1, replicas + 1):
            world.add(Server(f"p{index}-{number}", port=7000 + 100 * number + index, primary=f"p{index}"))
    world.join(*world.servers)
    return world


def listed(world: World, name: str, **keys: object) -> Node:
    server = world[name]
    return Node(name, server.ip, server.port, **keys)  # type: ignore[arg-type]


def file(world: World, names: Iterable[str], *, leave: str = "", **keys: dict[str, object]) -> Topology:
    """A file with these nodes and `replicas: 1`, and the nodes in `leave` under `retire`.

    `keys` holds each node's topology keys, by node name with _ in place of -.
    """
    nodes = [listed(world, name, **keys.get(name.replace("-", "_"), {})) for name in names]
    return topology(*nodes, replicas=1, retire=tuple(retire_entry(world, name) for name in leave.split()))


def retire_entry(world: World, name: str) -> RetireEntry:
    return RetireEntry(name, node=listed(world, name))


def add(world: World, *names: str) -> None:
    for name in names:
        world.add(Server(name, port=8000 + len(world.servers)))


def look(world: World, top: Topology) -> tuple[Topology, Views, Leaving]:
    views = world.views([node.name for node in top.nodes])
    answers = world.views([node.name for node in retiring_nodes(top, views) if node.name in world.servers])
    leaving = find_leaving(top, views, answers, {})
    extended = leaving.extend(top)
    return extended, views.with_views(answers.only(extended.leaving)), leaving


def assess(
    world: World, top: Topology, contents: SlotUsage | None = None, *, rebalance: bool = True
) -> tuple[Adoption, tuple[Step, ...]]:
    extended, views, leaving = look(world, top)
    adopted = adopt_cluster(extended, views, leaving.leavers, contents, rebalance=rebalance)
    return adopted, plan_steps(extended, adopted.target, views).steps


def live(world: World, top: Topology, *, most: int = 60, cut_off: bool = False) -> list[Step]:
    """Do all that `up --rebalance` does, and return the steps of its stages.

    With `cut_off`, each run is killed after the first step of a stage.
    """
    done: list[Step] = []
    for _ in range(most):
        adopted, steps = assess(world, top)
        assert adopted.refusals == ()
        if steps:
            world.do(*steps)
            continue
        if not adopted.stages:
            return done
        stage = adopted.stages[0]
        if cut_off and not isinstance(stage[0], Forget | Reset):
            stage = stage[:1]
        world.do(*stage)
        done += stage
    raise AssertionError(f"no end: {done}")


def owners(world: World) -> dict[str, Slots]:
    return {name: server.slots for name, server in world.servers.items() if server.slots}


def moved(steps: list[Step]) -> int:
    return sum(len(step.slots) for step in steps if isinstance(step, MoveSlots))


def kinds(steps: list[Step]) -> list[str]:
    return list(dict.fromkeys(step.kind for step in steps))
