"""Which disagreements about a slot's owner gossip never resolves."""

from __future__ import annotations

from dataclasses import replace

import pytest

from clusterboot.core.nodes.disputes import Dispute, find_disputes
from clusterboot.core.plan.steps import MoveSlots
from tests.core.goal.live_clusters import running
from tests.models.world import slots


def after_move(source, target, told, version="6.2.14"):
    """Return the views after one slot has moved; only the nodes in `told` know that."""
    world = running(3, 1)
    for server in world.servers.values():
        server.info = {"redis_version": version}
    before = world.views()
    world.do(MoveSlots(source, target, world[source].slots.take(1)[0]))
    return before.with_views({name: world.view(name) for name in told})


def test_an_owner_with_a_lower_epoch_than_the_former_one_is_disputed():
    views = after_move("p2", "p1", told=["p1", "p2", "p3"])
    assert find_disputes(views) == [Dispute("p1", "p2", slots("5461"), ("p1-1", "p2-1", "p3-1"))]


def test_flags_that_come_and_go_do_not_change_a_dispute():
    views = after_move("p2", "p1", told=["p1", "p2"])
    expected = find_disputes(views)
    for name in ("p1-1", "p3"):
        flagged = tuple(peer._replace(flags=peer.flags | {"nofailover"}) for peer in views[name].peers)
        assert find_disputes(views.with_views({name: replace(views[name], peers=flagged)})) == expected


@pytest.mark.parametrize(
    "views",
    [
        pytest.param(after_move("p1", "p2", told=["p1", "p2"]), id="the owner has the higher epoch"),
        pytest.param(after_move("p2", "p1", told=["p1", "p2"], version="7.0.15"), id="newer servers"),
        pytest.param(after_move("p2", "p1", told=["p1"]), id="both ends claim the slot"),
        pytest.param(after_move("p2", "p1", told=["p2"]), id="neither end claims the slot"),
    ],
)
def test_other_disagreements_are_not(views):
    assert find_disputes(views) == []
