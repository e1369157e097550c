"""A new primary, which had no slots when its first move began, is replaced by its replica."""

from __future__ import annotations

import pytest

from clusterboot.base.slots import NO_SLOTS, Slots
from clusterboot.resize.rebalance.undone_failovers import Candidate, lost_writes_problem, needs_another_check
from tests.models.world import Server, World


def shard(primary_slots, elected_slots=None):
    """Return the views of "new" and "replica". Without `elected_slots`, they have their planned roles."""
    replica = Server("replica", port=7002, primary="new")
    if elected_slots:
        replica = Server("replica", port=7002, slots=Slots.parse(elected_slots))
    world = World(Server("new", slots=Slots.parse(primary_slots) if primary_slots else NO_SLOTS), replica)
    world.join(*world.servers)
    return world.views()


@pytest.mark.parametrize(
    ("primary_slots", "elected_slots", "may_take_it_back"),
    [("30-39", "0-29", False), ("0-29", "0-29", True), ("0-39", "0-29", True), ("0-39", None, True)],
)
def test_it_is_watched_until_it_has_given_up_the_slots_of_its_replica(
    primary_slots, elected_slots, may_take_it_back
):
    before = shard("")
    candidate = Candidate(before["replica"], before["new"], elected=True)
    assert needs_another_check(candidate, shard(primary_slots, elected_slots)) == may_take_it_back
    assert lost_writes_problem(candidate, shard("0-39")).code == "writes-lost"
