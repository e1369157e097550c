"""A new primary gets a whole shard by replication and a failover, unless only a move can work."""

from __future__ import annotations

from dataclasses import replace

import pytest

from clusterboot.base.slots import Slots
from clusterboot.core.goal.adopt import adopt_cluster
from clusterboot.core.goal.whole_shards import with_synced_successors
from clusterboot.core.nodes.views import Views
from clusterboot.core.plan.steps import Failover, Replicate
from clusterboot.topology import Auth, Tls
from tests.core.goal.live_clusters import P, add, assess, file, kinds, live, look, moved, owners, running
from tests.core.goal.test_forecast import changed, check, predict, run_rebalance


def lose_primaries(world, *names):
    """Let each primary's first replica take over, and remove the primary."""
    for name in names:
        world.do(Failover(f"{name}-1", name))
        del world.servers[name]
        for server in world.servers.values():
            server.knows.discard(name)


@pytest.mark.parametrize("with_slots", [False, True])
@pytest.mark.parametrize("cut_off", [False, True])
def test_nodes_in_the_places_of_dead_primaries_sync_and_take_over(with_slots, cut_off):
    world = running(5, 1)
    slots = owners(world)
    add(world, "new2", "new1")
    lose_primaries(world, "p1", "p2")
    keys = {}
    for number, primary in enumerate(["new1", "new2", "p3", "p4", "p5"], 1):
        keys[primary] = {"slots": slots[f"p{number}"]} if with_slots else P
        keys[f"p{number}_1"] = {"replica_of": primary}
    top = file(world, world.servers, **keys)
    assert set(assess(world, top)[1]) >= {Replicate("new1", "p1-1"), Replicate("new2", "p2-1")}
    assert set(live(world, top, cut_off=cut_off)) == {Failover("new1", "p1-1"), Failover("new2", "p2-1")}
    assert (world["new1"].slots, world["new2"].slots) == (slots["p1"], slots["p2"])


@pytest.mark.parametrize(
    ("change", "failovers", "slot_count"),
    [
        ({"shape": (3, 0), "replicas": 0, "new": "a", "leave": "p1"}, 1, 0),
        ({"new": "a b", "leave": "p1 p1-1"}, 1, 0),
        ({"new": "a b c d e f", "leave": "p1 p2 p3 p1-1 p2-1 p3-1", "primaries": 3}, 3, 0),
        ({"shape": (3, 0), "replicas": 0, "new": "a b", "leave": "p1"}, 1, 4096),
        ({"shape": (3, 0), "replicas": 0, "new": "a", "leave": "p1", "a": {"weight": 0.1}}, 0, 5461),
        ({"shape": (3, 1), "replicas": 0, "leave": "p1 p1-1", "primaries": 3}, 1, 0),
    ],
    ids=["a primary", "a shard", "all shards", "while growing", "a small node", "a spare replica"],
)
def test_retiring_shards_are_handed_over_as_announced(change, failovers, slot_count):
    world, top = changed(**change)
    forecast, _ = predict(world, top)
    assert sum(isinstance(step, Failover) for step in forecast.steps) == failovers
    assert moved(forecast.steps) == slot_count
    run_rebalance(world, top)
    check(world, top, forecast)


def test_new_primaries_are_spread_over_the_new_hosts():
    world = running(3, 1)
    old = " ".join(world.servers)
    add(world, *"abcdef")
    for name, host in zip("abcdef", "223344", strict=True):
        world[name].ip = f"10.0.0.{host}"
    live(world, file(world, "abcdef", leave=old)._replace(primaries=3))
    assert len({world[name].ip for name in owners(world)}) == 3
    assert all(world[name].ip != world[world[name].primary].ip for name in "abcdef" if world[name].primary)


def test_a_node_that_wants_other_slots_gets_them_by_a_move():
    keys = {"slots": Slots.parse("5000-10000")}
    world, top = changed(shape=(3, 0), replicas=0, new="a", leave="p1", a=keys)
    assert "failover" not in kinds(live(world, top))


MB = 1_000_000
LOGIN = {"masterauth": "set"}
BIG = {"used_memory": str(100 * MB)}


@pytest.mark.parametrize(
    ("access", "old", "new", "first_step"),
    [
        ({}, {}, {}, "failover"),
        ({"auth": Auth(password_env="X")}, {}, {}, "slots-move"),
        ({"auth": Auth(password_env="X")}, {}, {"config": LOGIN}, "slots-move"),
        ({"auth": Auth(password_env="X")}, {"config": LOGIN}, {"config": LOGIN}, "failover"),
        ({}, {"config": {"requirepass": "set"}}, {}, "slots-move"),
        ({"tls": Tls()}, {}, {}, "slots-move"),
        ({"tls": Tls()}, *[{"config": {"tls-replication": "yes"}}] * 2, "failover"),
        ({}, {"info": {"redis_version": "7.4.0"}}, {}, "slots-move"),
        ({}, {}, {"info": {"redis_version": "7.4.0"}}, "failover"),
        ({}, {"info": {"module": "name=bf,ver=1,"}}, {}, "slots-move"),
        ({}, {"info": BIG}, {"info": {"maxmemory": str(105 * MB)}}, "slots-move"),
        ({}, {"info": BIG}, {"info": {"maxmemory": str(120 * MB)}}, "failover"),
        ({}, *[{"info": BIG | {"maxmemory": str(100 * MB)}}] * 2, "failover"),
        ({}, {}, {"databases": {0: 5}}, "slots-move"),
    ],
)
def test_slots_move_if_the_new_node_cannot_replicate_the_shard_or_hold_it(access, old, new, first_step):
    world, top = changed(shape=(3, 0), replicas=0, new="a", leave="p1")
    nodes = tuple(node._replace(auth=access.get("auth")) for node in top.nodes)
    extended, views, leaving = look(world, top._replace(nodes=nodes, tls=access.get("tls")))
    edited = dict(views)
    for name, changes in (("p1", old), ("a", new)):
        fields = {field: {**getattr(views[name], field), **values} for field, values in changes.items()}
        edited[name] = replace(views[name], **fields)
    adopted = adopt_cluster(extended, Views(edited), leaving.leavers, rebalance=True)
    assert adopted.stages[0][0].kind == first_step


def test_a_working_replica_shows_that_replication_needs_no_password():
    world, top = changed(new="a b", leave="p1 p1-1")
    top = top._replace(nodes=tuple(node._replace(auth=Auth(password_env="X")) for node in top.nodes))
    assert kinds(live(world, top)) == ["failover", "forget", "reset"]


def test_nodes_with_different_logins_move_their_slots():
    world, top = changed(new="a b", leave="p1 p1-1")
    old_login = Auth(password_env="OLD")
    retire = tuple(entry._replace(node=entry.node._replace(auth=old_login)) for entry in top.retire)
    nodes = tuple(node._replace(auth=Auth(password_env="NEW")) for node in top.nodes)
    assert "failover" not in kinds(live(world, top._replace(nodes=nodes, retire=retire)))


def test_later_moves_are_checked_as_if_the_successor_had_synced():
    world, top = changed(shape=(3, 0), replicas=0, new="a b", leave="p1")
    world["p1"].keys = 7
    world["p1"].info = BIG
    [first_stage, *_] = assess(world, top)[0].stages
    views = with_synced_successors(world.views(), first_stage)
    assert views.primary_of(views["a"]).name == "p1"
    assert (views["a"].key_count, views["a"].info["used_memory"]) == (7, str(100 * MB))
