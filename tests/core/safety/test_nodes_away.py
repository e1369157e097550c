"""Finding the ID of a node that does not answer from the other nodes' lists, and what to do if it is gone."""

from __future__ import annotations

from dataclasses import replace

import pytest

from clusterboot.base.command_lines import STATUS
from clusterboot.base.slots import NO_SLOTS
from clusterboot.core.safety.absent_nodes import with_start_advice, with_status_first_hint
from clusterboot.core.safety.preflight import away_node_ids, know_only_members
from clusterboot.core.safety.unlisted_nodes import UnknownId
from clusterboot.errors import Problem
from clusterboot.topology import Announce
from tests.core.safety.disasters import HOLD, held, ids, living, on, shards
from tests.models.world import World, fresh, stranger, topology

FOUR = topology(*"abcd")
_AWAY = Problem("name-not-resolved", "d cannot be reached.", node="d", hint="start it")


def _world() -> World:
    """The other nodes list c and d at their previous addresses."""
    world = fresh(FOUR)
    world.join(*"abcd")
    for name in "cd":
        world[name].ip = "10.8.8.8"
    return world


def test_the_only_id_that_is_left_belongs_to_the_only_node_that_is_away() -> None:
    """A pod that cannot be scheduled has no address at all."""
    world = _world()
    for name in "abc":
        world[name].cut = {"d"}
    assert away_node_ids(FOUR, world.views("abc"), {"d"}, lambda name: "") == {"d": world["d"].id}
    by_name = away_node_ids(FOUR, world.views("ab"), "cd", lambda name: "")
    assert by_name == {"c": "?c", "d": "?d"}, "either could be the other"


@pytest.mark.parametrize(("members", "away"), [("abcd", "d"), ("abd", "cd")], ids=["two IDs", "two nodes"])
def test_a_disconnected_id_is_not_assigned_if_there_is_a_choice(members: str, away: str) -> None:
    world = _world()
    for name in "ab":
        world[name].knows, world[name].cut = set(members) - {name}, {"c", "d"}
    by_name = away_node_ids(FOUR, world.views("ab"), away, lambda name: "")
    assert by_name == {name: f"?{name}" for name in away}


def test_the_others_list_a_node_at_the_address_that_it_announces() -> None:
    views, nodes = _world().views("ab"), FOUR.nodes
    announced = [node._replace(announce=Announce("10.8.8.8")) for node in nodes]
    by_name = away_node_ids(FOUR._replace(nodes=tuple(announced)), views, "cd", lambda name: "")
    assert by_name == {name: _world()[name].id for name in "cd"}


def test_a_node_is_listed_at_the_address_of_its_name() -> None:
    by_name = away_node_ids(FOUR, _world().views("ab"), "cd", lambda name: "10.8.8.8")
    assert by_name == {name: _world()[name].id for name in "cd"}


def test_an_id_that_a_node_is_connected_to_does_not_belong_to_a_silent_node() -> None:
    world = _world()
    assert away_node_ids(FOUR, world.views("abc"), {"d"}, lambda name: "") == {"d": "?d"}


def test_members_are_among_themselves_unless_they_know_a_node_that_is_not_listed() -> None:
    """It would bring in its whole cluster, or be drawn into it."""
    world = _world()
    for name in "abc":
        world[name].cut = {"d"}
    assert know_only_members(world.views("abc"), {"d": UnknownId("?d")})
    assert know_only_members(world.views("abc"), {"d": world["d"].id})
    world["b"].lines = (stranger(1),)
    assert not know_only_members(world.views("abc"), {"d": world["d"].id})
    world["b"].lines = (stranger(1, connected=False),)
    assert not know_only_members(world.views("abc"), {"d": world["d"].id})
    assert not know_only_members(world.views("abc"), {"d": UnknownId("?d")}), "two ids, and one node is away"


_DOWN = Problem("connection-refused", "it does not run.", hint="start it")
OPTIONS = "--repl-diskless-sync yes --repl-diskless-sync-delay 3600 --repl-diskless-sync-max-replicas 0"


def way_out(world, dead, views=None, why=_DOWN):
    return with_start_advice(
        dict.fromkeys(dead, why), ids(world, dead), living(world) if views is None else views
    )


@pytest.mark.parametrize("dead", ["A", "aA"])
def test_a_server_starts_only_once_all_copies_are_held_and_its_log_comes_before_an_empty_one(dead) -> None:
    world = shards(dead)
    for problem in way_out(world, dead).values():
        assert (problem.server_steps, problem.commands) == (None, (on("".join(living(world)), HOLD),))
    for problem in way_out(world, dead, held(living(world))).values():
        start, options, log, empty = str(problem.server_steps).splitlines()
        assert (start[:6], options.strip()) == ("start ", OPTIONS)
        assert "check its log" in log
        assert empty.startswith(f"only if {' or '.join(dead)} has lost its data")
        assert not problem.commands, "nothing gives up keys while a disk may have them"


def test_a_server_that_stops_during_a_run_is_not_just_started_again() -> None:
    """The views of the run are from before it stopped."""
    views, stopped = living(shards()), _DOWN._replace(node="a")
    problem = with_status_first_hint(stopped, views)
    assert (problem.advice.partition(":")[0], problem.commands) == ("do not start it yet", (STATUS,))
    assert with_status_first_hint(stopped, views.only("abc")) == stopped, "no replica would copy it"
    advised = way_out(shards("a"), "a", why=stopped)["a"]
    assert with_status_first_hint(advised, views) == advised


def test_a_primary_without_a_living_copy_says_so() -> None:
    assert "no surviving node has the keys in its slots 0-5460" in way_out(shards("aA"), "aA")["a"].message


@pytest.mark.parametrize(("heard", "safe"), [(600, True), (8, False)])
def test_a_replica_just_starts_if_its_primary_has_not_restarted_since(heard, safe) -> None:
    world = shards("A")
    views = living(world)
    views["a"] = replace(views["a"], last_heard={world["A"].id: heard})
    assert str(way_out(world, "A", views)["A"].server_steps).startswith("start A with its data, and") == safe


def test_no_empty_server_starts_at_an_address_that_a_replica_with_keys_follows() -> None:
    world = shards("a")
    assert "empty server" not in str(way_out(world, "a", held(living(world)))["a"].server_steps)


def test_a_replica_that_does_not_list_the_slots_of_its_dead_primary_restarts_with_its_keys() -> None:
    world = shards("a")
    views = held(living(world))
    peers = (peer._replace(slots=NO_SLOTS) if peer.id == world["a"].id else peer for peer in views["A"].peers)
    views = views.with_views({"A": replace(views["A"], peers=tuple(peers))})
    assert str(way_out(world, "a", views)["a"].server_steps).startswith("save and stop A ")


def test_a_server_that_is_stuck_is_killed_only_as_a_last_resort() -> None:
    world, silent = shards("aA"), Problem("not-answering", "it does not answer.")
    wait, kill, *_ = str(way_out(world, "aA", held(living(world)), silent)["a"].server_steps).splitlines()
    assert wait.endswith("if they are paused, or wait if they are busy, and skip the remaining steps")
    assert kill.startswith("only if the process stays stuck, kill a and A with 'kill -9'")


def test_a_member_without_cluster_support_is_restarted_and_not_given_up() -> None:
    world, standalone = shards("aA"), Problem("cluster-disabled", "it is not a cluster node.")
    problem = way_out(world, "aA", held(living(world)), standalone)["a"]
    assert str(problem.server_steps).startswith("set 'cluster-enabled yes' in the config file of a and A")
    assert "empty" not in problem.advice


def test_a_server_is_told_of_the_modules_of_the_others() -> None:
    world = shards("A")
    world["a"].info["module"] = "module:name=lua,ver=1\nmodule:name=ft,ver=2\nmodule:name=bf,ver=1"
    unless = way_out(world, "A", held(living(world)))["A"].server_steps
    assert str(unless).startswith("load the modules bf and ft on A, as on the other nodes (loadmodule)")


def test_a_node_that_the_others_see_keeps_its_own_hint() -> None:
    world = shards()
    assert way_out(world, "A", living(world).only("abBcC"), _AWAY) == {"A": _AWAY}
