"""Which id a node that does not answer has, by what the others list, and what to do if it is gone."""

from __future__ import annotations

from clusterboot.errors import Problem
from clusterboot.safety.preflight import ids_of_away, know_only_members
from clusterboot.safety.rescue import with_way_out
from clusterboot.safety.unlisted_nodes import Unlisted
from clusterboot.topology import Announce
from tests.harness.world import World, fresh, slots, stranger, topology

FOUR = topology(*"abcd")
_AWAY = Problem("name-not-resolved", "d cannot be reached.", node="d", hint="start it")


def _world() -> World:
    """The others list c and d where these were before."""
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
    assert ids_of_away(FOUR, world.views("abc"), {"d"}, lambda name: "") == {"d": world["d"].id}
    ids = ids_of_away(FOUR, world.views("ab"), "cd", lambda name: "")
    assert ids == {"c": "?c", "d": "?d"}, "either could be the other"


def test_the_others_list_a_node_at_the_address_that_it_announces() -> None:
    views, nodes = _world().views("ab"), FOUR.nodes
    announced = [node._replace(announce=Announce("10.8.8.8")) for node in nodes]
    ids = ids_of_away(FOUR._replace(nodes=tuple(announced)), views, "cd", lambda name: "")
    assert ids == {name: _world()[name].id for name in "cd"}


def test_a_node_is_listed_at_the_address_of_its_name() -> None:
    ids = ids_of_away(FOUR, _world().views("ab"), "cd", lambda name: "10.8.8.8")
    assert ids == {name: _world()[name].id for name in "cd"}


def test_an_id_that_a_node_is_connected_to_does_not_belong_to_a_silent_node() -> None:
    world = _world()
    assert ids_of_away(FOUR, world.views("abc"), {"d"}, lambda name: "") == {"d": "?d"}


def test_members_are_among_themselves_unless_they_know_a_node_that_is_not_listed() -> None:
    """It would bring in its whole cluster, or be drawn into it."""
    world = _world()
    for name in "abc":
        world[name].cut = {"d"}
    assert know_only_members(world.views("abc"), {"d": Unlisted("?d")})
    assert know_only_members(world.views("abc"), {"d": world["d"].id})
    world["b"].lines = (stranger(1),)
    assert not know_only_members(world.views("abc"), {"d": world["d"].id})
    world["b"].lines = (stranger(1, connected=False),)
    assert not know_only_members(world.views("abc"), {"d": world["d"].id})
    assert not know_only_members(world.views("abc"), {"d": Unlisted("?d")}), "two ids, and one node is away"


def test_where_nothing_listens_the_modules_of_the_other_nodes_are_named() -> None:
    world = _world()
    world["a"].info["module"] = "module:name=lua,ver=1\nmodule:name=ft,ver=2\nmodule:name=bf,ver=1"
    refused, ids = _AWAY._replace(code="connection-refused"), {"d": world["d"].id}
    again = "start the server again, with its data"
    problem = with_way_out({"d": refused}, ids, world.views("abc"))["d"]
    assert problem.advice == f"{again}; it needs the modules bf and ft of the other nodes (loadmodule)"
    assert with_way_out({"d": _AWAY}, ids, world.views("abc")) == {"d": _AWAY}
    assert with_way_out({"d": refused}, {"d": "?d"}, world.views("abc")) == {"d": refused}, "never a member"
    world["d"].slots = slots("0-5")
    assert with_way_out({"d": refused}, ids, world.views("abc"))["d"].advice == again, "no replica"


def test_a_node_that_all_others_have_lost_has_a_way_out() -> None:
    world = _world()
    ids = {"d": world["d"].id}
    assert with_way_out({"d": _AWAY}, ids, world.views("abc")) == {"d": _AWAY}
    world["d"].flags = frozenset({"fail"})
    problem = with_way_out({"d": _AWAY}, ids, world.views("abc"))["d"]
    # It was a primary: with nodes.conf it would copy its successor.
    assert problem.unless == (
        "start d again with its data, without nodes.conf if it may have late writes; if the data is lost, "
        "start an empty server in its place"
    )
    assert (problem.retire, problem.commands) == ((ids["d"],), ("clusterboot up TOPOLOGY --rebalance",))
    world["c"].primary, world["c"].keys = "d", 1
    assert with_way_out({"d": _AWAY}, ids, world.views("abc")) == {"d": _AWAY}, "c would copy an empty server"
