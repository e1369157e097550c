"""Which nodes must have their keys on disk before a step."""

from __future__ import annotations

import pytest

from clusterboot.core.plan.keepers import keepers
from clusterboot.core.plan.steps import Detach, Failover, Forget, Replicate, Reset
from tests.core.goal.live_clusters import running
from tests.models.world import Server

EVERY_SHARD = "p1 p1-1 p1-2 p2 p2-1 p2-2"


@pytest.mark.parametrize(
    ("steps", "expected"),
    [
        ([Failover("p1-1", "p1")], "p1-1"),
        ([Reset("p1-1", "id")], "p1 p1-2"),
        ([Reset("p1-1", "id"), Reset("p1-2", "id")], "p1"),
        ([Detach("p1-1", "p1", "RESET SOFT")], "p1 p1-2"),
        ([Replicate("p1-1", "p2")], "p1 p1-2"),
        ([Replicate("p1-1", "p1")], ""),  # it only gets a new address
        ([Forget("p1", "dead", "id"), Reset("forgotten", "id")], ""),
        ([Reset("drained", "id")], EVERY_SHARD),
        ([Reset("drained-1", "id")], EVERY_SHARD),
        ([Replicate("drained", "p1")], EVERY_SHARD),
        ([Replicate("merged", "p1")], EVERY_SHARD),
        ([Replicate("joined", "p1"), Replicate("fresh", "p2")], ""),
        ([Replicate("orphan", "p1")], ""),  # after --take-over, which never waits
    ],
)
def test_the_nodes_that_keep_the_keys(steps, expected: str) -> None:
    world = running(2, 2)
    world["p2"].keys = 5
    world.add(Server("drained", epoch=3))
    world.add(Server("drained-1", primary="drained"))
    world.add(Server("merged", info={"rdb_changes_since_last_save": "9"}))
    world.add(Server("joined"))
    world.add(Server("lost"))
    world.add(Server("orphan", epoch=4, primary="lost"))
    world.join(*world.servers)
    world.add(Server("fresh", epoch=9))
    assert keepers(steps, world.views(world.servers.keys() - {"lost"})) == {*expected.split()}
