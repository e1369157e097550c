"""What is told first in a cluster's worst hour, and that none of it gives up a key that somebody has."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

import pytest

from clusterboot.command_lines import REBALANCE
from clusterboot.errors import Problem
from clusterboot.nodes.views import Views
from clusterboot.safety.held_copies import copies_held
from clusterboot.safety.rescue import merged_clusters, urgent_problems, with_way_out
from clusterboot.slots import ALL, NONE, split
from tests.harness.world import Server, World

_AWAY = Problem("connection-refused", "it does not run.", hint="start it")
HOLD = "CONFIG SET repl-diskless-sync yes repl-diskless-sync-delay 3600 repl-diskless-sync-max-replicas 0"
# Redis 6.2 takes one setting in a command.
HOLD_62 = ("CONFIG SET repl-diskless-sync yes", "CONFIG SET repl-diskless-sync-delay 3600")


def shards(dead: str = "", emptied: str = "") -> World:
    """Three primaries with a replica each: a and A, b and B, c and C; some are dead, or back without data."""
    world = World()
    for number, (name, part) in enumerate(zip("abc", split(ALL, [1] * 3), strict=True), 1):
        cut = {"master_link_status": "down", "master_host": "10.0.0.1", "master_port": f"{7000 + number}"}
        for member, base in ((name, 7000), (name.upper(), 8000)):
            world.add(Server(member, port=base + number, keys=9))
            world[member].flags = frozenset({"fail"} if member in dead else {})
        world[name].slots, world[name.upper()].primary = part, name
        world[name.upper()].info = {"role": "slave", "slave_repl_offset": "70"}
        world[name.upper()].info |= cut if name in dead + emptied else {}
        world[name].keys = 0 if name in emptied else 9
    world.join(*world.servers)
    return world


def living(world: World) -> Views:
    """The views of all nodes that are not dead; primaries wait before they begin a sync."""
    views = world.views(name for name, server in world.servers.items() if not server.flags)
    waits = {"repl-diskless-sync": "yes", "repl-diskless-sync-delay": "7"}
    return Views({name: replace(view, config={**view.config, **waits}) for name, view in views.items()})


def ids(world: World, dead: str) -> dict[str, str]:
    return {name: world[name].id for name in dead}


def on(names: str, command: str) -> str:
    return f"clusterboot call TOPOLOGY {' '.join(f'--node {name}' for name in names)} -- {command}"


@pytest.mark.parametrize(
    ("dead", "emptied", "code", "commands"),
    [
        ("", "", None, ()),
        ("A", "", None, ()),
        ("a", "", "failover-pending", ()),
        ("ab", "", "no-election", (f"{REBALANCE} --take-over a --take-over b",)),
        ("aA", "", None, ()),
        ("abB", "", "no-election", (f"{REBALANCE} --take-over a --take-over b",)),
        (
            *("", "ab", "primary-emptied"),
            # The copies stay held: another replica may still wait for one.
            (on("ab", HOLD), on("A", "CLUSTER FAILOVER TAKEOVER"), on("B", "CLUSTER FAILOVER TAKEOVER")),
        ),
    ],
)
def test_a_takeover_for_dead_primaries_is_advised_first(
    dead: str, emptied: str, code: str | None, commands: tuple[str, ...]
) -> None:
    world = shards(dead, emptied)
    problems = urgent_problems(living(world), {node_id: name for name, node_id in ids(world, dead).items()})
    assert [problem.code for problem in problems] == [code] * (code is not None)
    for problem in problems:
        assert problem.commands == commands
        assert problem.passes == (code == "failover-pending")
        # Only a person knows whether a node that does not answer is dead.
        assert str(problem.unless).startswith("start a and b again") == (code == "no-election")


def test_keys_that_are_lost_in_seconds_come_before_dead_primaries() -> None:
    assert [problem.code for problem in urgent_problems(living(shards("ab", "c")), {})] == ["primary-emptied"]


def test_a_primary_that_one_node_does_not_miss_is_not_replaced() -> None:
    views = living(shards("ab"))
    lines = (peer._replace(flags=peer.flags - {"fail"}) for peer in views["c"].peers)
    assert urgent_problems(Views({**views, "c": replace(views["c"], peers=tuple(lines))}), {}) == ()


def test_the_only_replica_with_keys_of_slots_that_others_got_is_stopped_and_not_promoted() -> None:
    """As a primary it would take the slots of the one that it follows, or delete them."""
    views = living(shards(emptied="a"))
    views["A"] = replace(views["A"], shard_keys=0, given_away=9)
    [problem] = urgent_problems(views, {})
    assert (problem.code, problem.commands) == (
        "keys-given-away",
        (on("a", HOLD), on("A", "SHUTDOWN SAVE NOW")),
    )


@pytest.mark.parametrize(
    ("own", "settings"),
    [
        ({}, ""),
        ({"repl-diskless-sync": "yes", "repl-diskless-sync-delay": "3600"}, ""),
        (
            {"repl-diskless-sync": "no", "repl-diskless-sync-delay": "5"},
            " (old settings, to restore later: repl-diskless-sync no and repl-diskless-sync-delay 5)",
        ),
        (
            {"repl-diskless-sync-delay": "3600", "repl-diskless-sync-max-replicas": "1"},
            " (old settings, to restore later: repl-diskless-sync-max-replicas 1)",
        ),
    ],
)
def test_hints_that_hold_copies_have_the_old_settings(own: Mapping[str, str], settings: str) -> None:
    """Where CONFIG is refused they are unknown. A value that already holds copies is not an old setting."""
    views = living(shards(emptied="a"))
    views["a"] = replace(views["a"], config=own)
    [problem] = urgent_problems(views, {})
    assert problem.hint == f"hold the copy{settings} and let A take over at once, then look again:"


def test_old_settings_that_differ_are_listed_with_their_nodes() -> None:
    views = living(shards(emptied="ab"))
    views["b"] = replace(views["b"], config={"repl-diskless-sync": "no"})
    [problem] = urgent_problems(views, {})
    settings = "repl-diskless-sync-delay 7 on a; repl-diskless-sync no on b"
    assert f"hold the copy (old settings, to restore later: {settings})" in str(problem.hint)


def way_out(world: World, dead: str) -> Mapping[str, Problem]:
    return with_way_out(dict.fromkeys(dead, _AWAY), ids(world, dead), living(world))


def test_a_shard_whose_keys_a_living_replica_has_is_not_given_up() -> None:
    assert way_out(shards("a"), "a")["a"].commands == ()
    world = shards("a")
    world["A"].keys = 0
    assert way_out(world, "a")["a"].commands == (on("A", "CLUSTER FAILOVER TAKEOVER"), REBALANCE)


def test_before_the_keys_of_a_shard_are_given_up_all_its_disks_are_asked_for() -> None:
    world = shards("aA")
    primary = way_out(world, "aA")["a"]
    assert "no living node has the keys of its slots 0-5460" in primary.message
    assert str(primary.unless).startswith("start a and A again with their data, or another node with a")
    # A replica that the others know still looks for its primary.
    forget = [on("bBcC", f"CLUSTER FORGET {world[name].id}") for name in "aA"]
    assert primary.commands == (*forget, REBALANCE)


def test_all_that_are_gone_without_slots_leave_together_and_a_former_primary_may_have_late_writes() -> None:
    world = shards("aB")
    world["A"].slots, world["A"].primary, world["a"].slots = world["a"].slots, None, NONE
    world["A"].info = {}
    for problem in way_out(world, "aB").values():
        assert problem.retire == (world["a"].id, world["B"].id)
        assert problem.commands == (REBALANCE,)
        assert "with their data, without nodes.conf if it may have late writes" in str(problem.unless)
    # A node that was only a replica has no data that its primary lacks.
    assert "nodes.conf" not in str(way_out(shards("B"), "B")["B"].unless)


@pytest.mark.parametrize(("version", "hold", "now"), [("7.0.15", (HOLD,), " NOW"), ("6.2.14", HOLD_62, "")])
def test_of_two_merged_clusters_one_stops_before_the_other_takes_over(
    version: str, hold: tuple[str, ...], now: str
) -> None:
    ours, others = shards(), shards()
    for server in (*ours.servers.values(), *others.servers.values()):
        server.info["redis_version"] = version
    for server in others.servers.values():
        server.id = server.id.replace("0", "e")
    assert not [*merged_clusters(ours.views(), others.views(), [])]
    [problem] = merged_clusters(ours.views(), others.views(), ["a"])
    clients = [f"redis-cli -h 10.0.0.1 -p {port}" for port in (7001, 7002, 7003)]
    assert problem.commands == (
        *(f"{client} {command}" for client in clients for command in hold),
        " && ".join(f"clusterboot call TOPOLOGY -- {command}" for command in (*hold, f"SHUTDOWN SAVE{now}")),
        *(f"{client} CLUSTER FAILOVER TAKEOVER" for client in clients),
    )


LET_GO = on("aAbBcC", "CONFIG SET repl-diskless-sync-delay 5")


@pytest.mark.parametrize(
    ("replid", "offset", "commands", "doubt"),
    [
        ("new", 90, (LET_GO,), False),
        ("new", 91, (on("A", HOLD), on("A", "CLUSTER FAILOVER TAKEOVER")), False),
        # The primary has restarted with a file that may be older than what its replica has.
        ("old", 70, (LET_GO,), False),
        ("old", 71, (on("A", HOLD), on("A", "CLUSTER FAILOVER TAKEOVER")), False),
        # One of them has restarted without its history.
        ("another", 1, (LET_GO,), True),
    ],
)
def test_held_copies_may_begin_only_where_they_delete_nothing_newer(
    replid: str, offset: int, commands: tuple[str, ...], doubt: bool
) -> None:
    world = shards()
    history = {"master_replid": "new", "master_repl_offset": "90", "master_replid2": "old"}
    world["a"].info = {**history, "second_repl_offset": "71"}
    waits = {"role": "slave", "master_link_status": "down", "master_replid": replid}
    world["A"].info = {**waits, "slave_repl_offset": str(offset)}
    assert not [*copies_held(living(world))]
    held = {"repl-diskless-sync-delay": "3600"}
    [problem] = copies_held(Views({name: replace(view, config=held) for name, view in world.views().items()}))
    assert problem.commands == commands
    parted = "stop A with its data, and start it again without nodes.conf"
    assert problem.unless == (f"{parted}, if it may have newer data than its primary" if doubt else None)


def test_a_replica_with_more_keys_leaves_before_held_copies_begin() -> None:
    views = living(shards(emptied="a"))
    held = {"repl-diskless-sync-delay": "3600"}
    [problem] = copies_held(views.updated({"a": replace(views["a"], config=held)}))
    assert problem.commands == (on("A", "SHUTDOWN SAVE NOW"),)
