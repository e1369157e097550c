"""The warning about a replica on its primary's host, or in its zone, has a step that separates the two."""

from __future__ import annotations

import pytest

from clusterboot.base.command_lines import REBALANCE
from clusterboot.topology import Topology
from tests.core.goal.live_clusters import R, add, assess, file, live, running
from tests.models.world import World

pytestmark = pytest.mark.parametrize("domain", ["host", "zone"])


def located(top: Topology, domain: str, places: str) -> Topology:
    """Put the nodes (p1, p1-1, p2, p2-1, …) on the hosts or in the zones that the letters name."""
    pairs = zip(top.nodes, places, strict=True)
    nodes = (node._replace(host=at, zone=at if domain == "zone" else None) for node, at in pairs)
    return top._replace(nodes=tuple(nodes))


def hints(world: World, top: Topology, *, rebalance: bool = False) -> list[str]:
    warnings = assess(world, top, rebalance=rebalance)[0].target.warnings
    return [problem.advice for problem in warnings if problem.code.startswith("replica-same-")]


def test_a_rebalance_is_advised_if_it_helps_and_does_not_warn_itself(domain: str) -> None:
    world = running(3, 1)
    top = located(file(world, world.servers), domain, "abbacc")
    assert hints(world, top) == [f"run '{REBALANCE}' to separate them"]
    assert not hints(world, top, rebalance=True)
    live(world, top)
    assert not hints(world, top)


def test_replicas_with_replica_of_must_be_freed_first(domain: str) -> None:
    world = running(3, 1)
    pinned = file(world, world.servers, p3_1={"replica_of": "p3"})
    [hint] = hints(world, located(pinned, domain, "abbacc"))
    assert hint.startswith("replace 'replica_of' with 'role: replica' for p3-1, then")
    freed = located(file(world, world.servers, p3_1={**R}), domain, "abbacc")
    live(world, freed)
    assert not hints(world, freed)


def test_a_replica_must_be_replaced_if_too_many_nodes_are_in_one_place(domain: str) -> None:
    world = running(3, 1)
    [hint] = hints(world, located(file(world, world.servers), domain, "acbccc"))
    assert hint.startswith("replace this replica")
    add(world, "new")
    names = [name for name in world.servers if name != "p3-1"]
    replaced = located(file(world, names, leave="p3-1"), domain, "acbcca")
    live(world, replaced)
    assert not hints(world, replaced)
