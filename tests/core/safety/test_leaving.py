"""Which members the entries under `retire` refer to, however the other nodes list them."""

from __future__ import annotations

from dataclasses import replace

import pytest

from clusterboot.base.slots import ALL_SLOTS, NO_SLOTS, Slots, split_by_weight
from clusterboot.core.nodes.views import Views
from clusterboot.core.safety.leaving import Leaver, Leaving, find_leaving, retiring_nodes
from clusterboot.errors import node_problem
from clusterboot.topology import RetireEntry, Topology
from tests.models.world import Server, World, node, topology


def running() -> World:
    """The members a, b and c, which stay, and x, which leaves."""
    world = World()
    for index, (name, part) in enumerate(zip("abcx", split_by_weight(ALL_SLOTS, [1.0] * 4), strict=True), 1):
        world.add(Server(name, port=7000 + index, slots=part))
    world.join(*world.servers)
    return world


def gone(**keys: object) -> World:
    """The members a, b and c, which all list x the same way. Node x does not answer."""
    world = running()
    line = world.peer("x", "a")._replace(**{"flags": frozenset({"master", "fail"}), **keys})
    for name in "abc":
        world[name].knows.discard("x")
        world[name].lines = (line,)
    return world


def leaving_of(
    world: World, entry: RetireEntry, answering: str = "", addresses: dict[str, str] | None = None
) -> Leaving:
    """What `entry` means to a run; `answering` is the server at the address of the entry."""
    top = topology(*(node(name)._replace(port=world[name].port) for name in "abc"), retire=(entry,))
    answers = Views({entry.name: world.view(answering)}) if answering else Views()
    return find_leaving(top, world.views("abc"), answers, addresses or {})


def at(host: str = "10.0.0.1", node_id: str | None = None) -> RetireEntry:
    return RetireEntry("old", node_id, node("old")._replace(host=host, port=7004))


def codes(leaving: Leaving) -> list[str]:
    return [problem.code for problem in (*leaving.refusals, *leaving.removal_refusals)]


def test_a_member_that_answers_is_alive_and_asked_at_its_address() -> None:
    world = running()
    (leaver,) = leaving_of(world, at(), "x").leavers
    assert (leaver.name, leaver.id, leaver.alive) == ("old", world["x"].id, True)
    assert leaver.node is not None
    assert (leaver.node.name, leaver.node.host, leaver.node.port) == ("old", "10.0.0.1", 7004)


@pytest.mark.parametrize("known", [True, False], ids=["its primary is a member", "its primary was forgotten"])
def test_a_replica_takes_part_as_long_as_its_primary_does(known: bool) -> None:
    world = running()
    world["x"].slots, world["c"].slots = NO_SLOTS, world["c"].slots | world["x"].slots
    world.add(Server("y", port=7005, primary="x"))
    world.join(*world.servers)
    if not known:
        for name in "abc":
            world[name].knows.discard("x")
    top = topology(
        *(node(name)._replace(port=world[name].port) for name in "abc"),
        retire=tuple(RetireEntry(name, None, node(name)._replace(port=world[name].port)) for name in "xy"),
    )
    leaving = find_leaving(top, world.views("abc"), Views({name: world.view(name) for name in "xy"}), {})
    assert codes(leaving) == []
    assert [(leaver.name, leaver.alive) for leaver in leaving.leavers] == [("x", known), ("y", known)]


@pytest.mark.parametrize("link", ["up", "down"])
def test_a_replica_that_cannot_read_its_newer_primary_is_not_waited_for(link: str) -> None:
    world = running()
    world["c"].slots |= world["x"].slots
    world["x"].slots, world["x"].primary = NO_SLOTS, "c"
    world["x"].info = {"redis_version": "6.2.14", "master_link_status": link}
    (leaver,) = leaving_of(world, at(), "x").leavers
    assert leaver.alive == (link == "up")


def test_an_id_that_no_member_is_connected_to_is_not_asked() -> None:
    world = gone(connected=False)
    entry = RetireEntry("old", world["x"].id)
    assert list(retiring_nodes(Topology((node("a"),), retire=(entry,)), world.views("abc"))) == []


@pytest.mark.parametrize("entry", ["address", "id", "both"])
def test_a_node_that_stays_cannot_be_retired(entry: str) -> None:
    world = running()
    node_id = world["b"].id if entry != "address" else None
    retired = RetireEntry("old", node_id, node("old", port=7002) if entry != "id" else None)
    leaving = leaving_of(world, retired, "b")
    assert (codes(leaving), leaving.leavers) == (["retire-listed"], ())
    if entry != "address":
        # This also holds if the entry's address does not answer.
        assert codes(leaving_of(world, retired)) == ["retire-listed"]


@pytest.mark.parametrize(("host", "addresses"), [("10.0.0.1", {}), ("x.example", {"old": "10.0.0.1"})])
def test_a_dead_member_is_found_by_its_address_or_host_name(host: str, addresses: dict[str, str]) -> None:
    world = gone(slots=NO_SLOTS)
    leaving = leaving_of(world, at(host), addresses=addresses)
    assert leaving == Leaving((Leaver("old", world["x"].id, None, alive=False),), ())


def test_a_member_that_may_be_alive_is_not_forgotten() -> None:
    """A member that all other nodes have lost may be forgotten, because a minority never marks it failed."""
    world = gone(slots=NO_SLOTS, flags=frozenset({"master", "fail?"}))
    assert codes(leaving_of(world, at())) == []
    world["b"].lines = (world["a"].lines[0]._replace(flags=frozenset({"master"})),)
    assert codes(leaving_of(world, at())) == ["retire-not-answering"]


def test_a_member_that_a_person_has_given_up_is_refused_only_while_it_comes_back() -> None:
    """If a single primary is left, it never marks another node as failed."""
    world = gone(slots=NO_SLOTS, flags=frozenset({"master"}))
    top = topology("a", "b", "c", retire=(at(),))
    loading = node_problem("loading", "old is loading its data.", "old")
    refused = node_problem("connection-refused", "nothing listens there.", "old")
    for why, code in ((refused, []), (loading, ["loading"])):
        leaving = find_leaving(top, world.views("abc"), Views(), {}, {"old": why}, {world["x"].id})
        assert codes(leaving) == code


def test_slots_of_a_dead_member_whose_replica_has_keys_are_not_given_up() -> None:
    """A replica without keys may have come back empty, in which case a disk has the last copy."""
    world = gone(flags=frozenset({"master", "fail?"}))
    world["c"].slots, world["c"].primary = NO_SLOTS, "x"
    (lost,) = leaving_of(world, at()).refusals
    assert (
        "if you can start old with its data" in str(lost.server_steps).partition("\nif you have a backup")[0]
    )
    assert lost.commands[0] == "clusterboot call TOPOLOGY --node c -- CLUSTER FAILOVER TAKEOVER"
    views = world.views("abc")
    views["c"] = replace(views["c"], databases={0: 1}, shard_keys=1)
    top = topology(*(node(name)._replace(port=world[name].port) for name in "abc"), retire=(at(),))
    (waits,) = find_leaving(top, views, Views(), {}).refusals
    assert (waits.code, waits.transient, waits.commands) == ("slots-lost", True, ())


def test_lost_slots_name_the_replica_that_the_command_promotes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("clusterboot.core.safety.leaving.was_promoted", lambda view: view.name == "a")
    world = gone(flags=frozenset({"master", "fail?"}))
    world["a"].keys, world["c"].slots, world["c"].primary = 1, NO_SLOTS, "x"
    (lost,) = leaving_of(world, at()).refusals
    assert lost.message.endswith("Its replica c lacks their keys.")
    assert "--node c --" in lost.commands[0]


def test_slots_of_a_dead_member_are_named_as_lost() -> None:
    (lost,) = leaving_of(gone(slots=Slots.parse("16000-16099")), at()).refusals
    assert lost.code == "slots-lost"
    assert "16000-16099. No surviving node has their keys" in lost.message
    assert (
        "if you can start old with its data" in str(lost.server_steps).partition("\nif you have a backup")[0]
    )
    assert lost.commands[0].endswith(f" --node a --node b --node c -- CLUSTER FORGET {running()['x'].id}")


def test_a_node_with_keys_of_lost_slots_may_not_have_all_of_them() -> None:
    """An open slot looks like a backup."""
    world = gone(slots=Slots.parse("16000-16099"))
    views = world.views("abc")
    me = views["a"].me._replace(importing=((16000, world["x"].id),))
    views["a"] = replace(views["a"], peers=(me, *views["a"].peers[1:]), databases={0: 1})
    top = topology(*(node(name)._replace(port=world[name].port) for name in "abc"), retire=(at(),))
    (problem,) = find_leaving(top, views, Views(), {}).refusals
    assert problem.message.endswith(
        "owns slots 16000-16099. a has keys in these slots, but maybe not all of them."
    )
    assert (
        problem.server_steps
        == "if you can start old with its data, list it under 'nodes' instead, and skip the remaining steps"
    )
    assert problem.hint == "assign these slots to a, giving up any keys that it lacks:"


def test_slots_that_a_living_primary_serves_are_not_lost_though_a_member_lists_them_as_before() -> None:
    assert codes(leaving_of(gone(slots=Slots.parse("100-199")), at())) == []


def test_a_forgotten_member_that_still_serves_takes_part_until_it_is_drained() -> None:
    world = running()
    for name in "abc":
        world[name].knows.discard("x")
    (leaver,) = leaving_of(world, at(), "x").leavers
    assert leaver.alive
    world["x"].slots = NO_SLOTS
    (leaver,) = leaving_of(world, at(), "x").leavers
    assert not leaver.alive
    assert leaver.node is not None
    world["x"].knows = set()
    assert leaving_of(world, at(), "x") == Leaving(occupied=("old",))


def test_a_member_without_slots_that_some_have_forgotten_is_only_forgotten() -> None:
    world = running()
    world["x"].slots = NO_SLOTS
    world["a"].knows.discard("x")
    (leaver,) = leaving_of(world, at(), "x").leavers
    assert not leaver.alive
    # A newcomer that does not know any node yet has not forgotten one.
    world["a"].knows = set()
    (leaver,) = leaving_of(world, at(), "x").leavers
    assert leaver.alive


def test_another_node_at_the_address_of_a_lost_member_does_not_leave() -> None:
    world = gone(slots=NO_SLOTS)
    world.add(Server("y", port=7004))
    leaving = leaving_of(world, at(), "y")
    assert leaving == Leaving((Leaver("old", world["x"].id, None, alive=False),), occupied=("old",))
    # The ID identifies the node.
    leaving = leaving_of(world, at(node_id=world["x"].id), "y")
    assert [leaver.id for leaver in leaving.leavers] == [world["x"].id]


@pytest.mark.parametrize("joined", [False, True], ids=["before they meet", "after they met"])
def test_new_nodes_take_the_place_of_a_cluster_that_leaves_as_a_whole(joined: bool) -> None:
    world = running()
    world.add(Server("y", port=7005, primary="x"))
    world.join(*world.servers)
    new = [world.add(Server(name, port=7010 + index)).name for index, name in enumerate(("new1", "new2"))]
    if joined:
        world.join(*world.servers)
    top = topology(
        *(node(name)._replace(port=world[name].port) for name in new),
        retire=tuple(RetireEntry(name, None, node(name)._replace(port=world[name].port)) for name in "abcxy"),
    )
    leaving = find_leaving(top, world.views(new), world.views("abcxy"), {})
    assert [(leaver.name, leaver.alive, leaver.replica) for leaver in leaving.leavers] == [
        (name, True, name == "y") for name in "abcxy"
    ]
    assert (leaving.refusals, leaving.warnings) == ((), ())


@pytest.mark.parametrize("keys", [0, 3])
def test_an_entry_that_serves_in_another_cluster_stays_there_with_a_warning(keys: int) -> None:
    world = World(Server("a", port=7001, slots=ALL_SLOTS, keys=keys), Server("x", port=7004, slots=ALL_SLOTS))
    top = topology(node("a", port=7001), retire=(at(),))
    leaving = find_leaving(top, world.views("a"), Views({"old": world.view("x")}), {})
    assert leaving.leavers == ()
    (unknown,) = leaving.warnings
    assert unknown.code == "retire-unknown"
    # Only nodes without keys should be reset.
    assert ("--reset" in str(unknown.hint)) == (not keys)


@pytest.mark.parametrize(("members", "codes"), [("a", []), ("ax", ["retire-unknown"])])
def test_a_stopped_entry_gets_a_warning_only_if_a_member_is_unaccounted_for(members, codes):
    world = World(Server("a", port=7001, slots=ALL_SLOTS), Server("x", port=7009))
    world.join(*members)
    top = topology(node("a", port=7001), retire=(at(),))
    away = {"old": node_problem("connection-refused", "nothing is listening.", "old")}
    leaving = find_leaving(top, world.views("a"), Views({}), {}, away)
    assert [problem.code for problem in leaving.warnings] == codes
