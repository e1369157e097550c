"""When a cluster has settled after a fault, and which replica may replace a primary that is down."""

from dataclasses import replace

import pytest

from clusterboot.base.slots import NO_SLOTS
from clusterboot.testing.faults import shards
from tests.models.world import Server, World, slots

FOLLOWED = {"uptime_in_seconds": "60", "master_link_status": "down", "master_link_down_since_seconds": "3"}
RESTARTED = FOLLOWED | {"master_link_down_since_seconds": "-1"}
RESTARTED_ON_6_2 = FOLLOWED | {"master_link_down_since_seconds": "1798571960"}


def cluster(**replica):
    shares = {"a": "0-5460", "b": "5461-10922", "c": "10923-16383"}
    world = World(*(Server(name, port=ord(name), slots=slots(text)) for name, text in shares.items()))
    world.add(Server("r", primary="a", **replica))
    world.join(*"abcr")
    return world


@pytest.mark.parametrize(
    ("link", "offset", "keys", "saved", "has_files", "takes_over"),
    [
        (FOLLOWED, 100, 5, 100, True, True),
        (FOLLOWED, 99, 5, 100, True, False),  # it was paused, and missed a write
        (RESTARTED, 100, 5, 100, True, False),
        (FOLLOWED, 100, 5, None, False, True),
        (FOLLOWED, 100, 0, None, True, True),  # the primary's file still has keys that were deleted
        (RESTARTED, 0, 5, None, False, True),  # old keys are better than none
        (RESTARTED, 0, 5, None, True, False),
        (RESTARTED_ON_6_2, 0, 5, None, True, False),
        (RESTARTED, 0, 0, None, False, False),
    ],
)
def test_a_replica_takes_over_only_with_the_latest_keys(link, offset, keys, saved, has_files, takes_over):
    world = cluster(keys=keys, info=link | {"slave_repl_offset": str(offset)})
    chosen = shards.successor(world.views("bcr"), world["a"].id, saved, has_files=has_files)
    assert (chosen and chosen.name) == ("r" if takes_over else None)


def test_the_replica_with_the_most_data_takes_over():
    world = cluster(info=FOLLOWED | {"slave_repl_offset": "7"})
    world.add(Server("s", port=7002, primary="a", info=FOLLOWED | {"slave_repl_offset": "8"}))
    assert shards.successor(world.views("bcrs"), world["a"].id, None, has_files=False).name == "s"


@pytest.mark.parametrize(
    ("running", "link", "elected"),
    [("bcr", FOLLOWED, True), ("br", FOLLOWED, False), ("bcr", RESTARTED, False)],
)
def test_an_election_needs_a_majority_and_a_replica_that_was_in_sync(running, link, elected):
    world = cluster(info=link)
    assert shards.will_be_replaced(world.views(running), world["a"].id) is elected


def test_a_former_primary_starts_after_its_successor_and_an_unsaved_primary_last():
    world = cluster()
    world.add(Server("new", port=7002, slots=world["a"].slots, epoch=9))
    lines = {name: world.peer(name, name) for name in ("a", "b", "c", "r", "new")}
    assert shards.start_order(lines, unsaved={"c", "r"}) == [["b", "r", "new"], ["a"], ["c"]]


def test_nodes_are_told_what_gossip_would_never_tell_them():
    world = cluster()
    assert not [*shards.corrections(world.views())]
    before = world.view("b")
    importing = [
        peer._replace(importing=((7, world["a"].id),)) if peer.myself else peer for peer in before.peers
    ]
    world["r"].primary, world["r"].slots = None, world["a"].slots
    world["a"].primary, world["a"].slots = "r", NO_SLOTS
    world.add(Server("s", port=7002, primary="a"))
    world.join(*"abcrs")
    lines = [world.peer("r", "b")._replace(slots=slots("0-6,8-5460")), *(p for p in importing if p.myself)]
    views = world.views().with_views({"b": replace(before, peers=tuple(lines))})
    assert [*shards.corrections(views)] == [
        ("b", ("CLUSTER", "SETSLOT", "7", "NODE", world["r"].id)),
        ("s", ("CLUSTER", "REPLICATE", world["r"].id)),
    ]


def test_a_cluster_has_settled_once_the_running_nodes_agree_and_are_in_sync():
    world = cluster()
    assert shards.unsettled_reason(world.views()) is None
    world["r"].info = FOLLOWED
    assert shards.unsettled_reason(world.views()) == "r is not in sync with its primary"
    assert shards.unsettled_reason(world.views("bcr")) is None, "its primary is down on purpose"
    world["r"].info, old = {}, world.view("b")
    world["c"].epoch = 9
    assert shards.unsettled_reason(world.views().with_views({"b": old})) == "b has not heard from c"
    down = replace(world.view("b"), cluster={"cluster_state": "fail"})
    assert (
        shards.unsettled_reason(world.views().with_views({"b": down})) == "b reports that the cluster is down"
    )
