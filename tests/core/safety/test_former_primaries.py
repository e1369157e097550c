"""After a failover, the former primary simply starts again, unless its disk may be the last copy."""

from __future__ import annotations

from dataclasses import replace

import pytest

from clusterboot.base.command_lines import REBALANCE, STATUS
from clusterboot.base.slots import NO_SLOTS
from clusterboot.core.diagnosis.priority import prioritize
from clusterboot.core.nodes.failovers import was_elected
from clusterboot.core.nodes.views import Views
from clusterboot.core.nodes.waiting_replicas import is_superseded
from clusterboot.core.safety.absent_nodes import with_start_advice
from clusterboot.core.safety.held_syncs import hold_warnings
from clusterboot.errors import node_problem
from tests.core.safety.disasters import HOLD, held, ids, living, on, shards

DOWN = node_problem("connection-refused", "a cannot be reached: nothing is listening at 10.0.0.1:7001.")
PROMOTED = {"role": "master", "second_repl_offset": "71", "master_replid": "new", "master_replid2": "old"}


def failed_over(dead="a"):
    """The shards after A has taken over from a."""
    world = shards(dead)
    world["A"].slots, world["A"].primary, world["a"].slots = world["a"].slots, None, NO_SLOTS
    world["A"].info = dict(PROMOTED)
    for epoch, name in enumerate("bacA", 1):
        world[name].epoch = epoch
    return world


def advice(world, dead="a", *, restarted="", hold=False, why=DOWN, retiring=False):
    """Return the problems by name. The `restarted` nodes have not heard from the dead ones since."""
    views = held(living(world)) if hold else living(world)
    for name, view in views.items():
        heard = dict.fromkeys(ids(world, dead).values(), 0.7 if name in restarted else 600)
        views[name] = replace(view, last_heard=heard)
    return with_start_advice(dict.fromkeys(dead, why), ids(world, dead), Views(views), has_retire=retiring)


def test_the_ordinary_advice_is_short_and_covers_a_machine_that_is_gone() -> None:
    world = failed_over()
    problem = advice(world)["a"]
    assert problem.advice == (
        "1. start a with its data, and skip the remaining steps. Copy its files first if "
        "unreplicated writes matter. If it exits, check its log\n"
        "2. if it is gone, swap in an empty server's address throughout the topology, "
        f"""add 'retire: ["{world["a"].id}"]' to the topology, then run '{REBALANCE}'"""
    )
    assert (problem.retire, problem.commands) == ((world["a"].id,), (REBALANCE,))
    assert len(f"{problem.message} {problem.advice}".split()) <= 60
    assert "to 'retire' in the topology" in advice(world, retiring=True)["a"].advice


def test_a_machine_with_a_primary_and_another_shards_replica_gets_one_advice() -> None:
    problems = advice(failed_over("aB"), "aB")
    assert problems["a"].advice == problems["B"].advice
    assert problems["a"].advice.startswith("1. start a and B with their data, and skip the remaining steps")


def test_a_former_primary_that_does_not_answer_may_only_be_cut_off() -> None:
    problem = advice(failed_over(), why=node_problem("connect-timeout", "a did not answer."))["a"]
    assert problem.advice.startswith("1. start a with its data, or repair the network to it, and skip")
    assert "nodes.conf" not in problem.advice


def test_a_hold_is_released_first_and_nothing_says_to_keep_it() -> None:
    world = failed_over()
    problem = advice(world, hold=True)["a"]
    release = on("AbBcC", "CONFIG SET repl-diskless-sync-delay 5")
    assert str(problem.server_steps).splitlines()[1].strip() == release
    assert prioritize((problem, *hold_warnings(held(living(world))))) == (problem,)


@pytest.mark.parametrize(
    ("info", "keys", "restarted", "why"),
    [
        ({}, 9, "A", "A has restarted"),
        ({}, 9, "c", "c has restarted"),
        ({"total_net_repl_input_bytes": "0"}, 9, "", "no running node is known"),
        ({"given_slots": "1"}, 9, "", "no running node is known"),
        ({"master_replid2": "of b"}, 9, "", "no running node is known"),
        ({}, 0, "", "no running node is known"),
    ],
    ids=[
        "restarted",
        "another candidate restarted",
        "never synced",
        "given slots",
        "another shard's",
        "empty",
    ],
)
def test_a_disk_that_may_be_the_last_copy_is_copied_first(info, keys, restarted, why) -> None:
    world = failed_over()
    world["A"].info |= info
    world["A"].keys, world["b"].info = keys, {"master_replid": "of b"}
    problem = advice(world, restarted=restarted)["a"]
    copy, rejoin, merge, *_ = str(problem.server_steps).splitlines()
    assert copy.startswith("copy the data directory of a to a safe place")
    assert why in copy
    assert rejoin.startswith(
        "if the cluster lacks no keys, start a with its data, and skip the remaining steps"
    )
    assert merge.startswith("delete nodes.conf")
    assert merge.endswith("Deleted keys and older values may come back")
    assert (problem.retire, problem.commands) == ((world["a"].id,), (REBALANCE,))
    assert advice(world, restarted=restarted, hold=True)["a"].commands == (STATUS,)


@pytest.mark.parametrize(("elected", "first"), [(True, "start"), (False, "copy")])
def test_an_empty_successor_is_no_alarm_if_it_was_elected_and_other_shards_are_empty(elected, first) -> None:
    world = failed_over()
    world["A"].keys = world["b"].keys = 0
    views = living(world)
    votes = {"cluster_stats_messages_auth-ack_received": "2"} if elected else {}
    views["A"] = replace(views["A"], cluster=votes, config={"cluster-replica-validity-factor": "10"})
    assert with_start_advice({"a": DOWN}, ids(world, "a"), views)["a"].advice.startswith(f"1. {first}")


def test_slots_that_were_given_away_are_noticed_after_a_later_failover() -> None:
    world = failed_over()
    world["c"].info = {"given_slots": "1"}
    assert advice(world)["a"].advice.startswith("1. copy the data directory")


@pytest.mark.parametrize(("keys", "first"), [(9, "copy"), (18, "start")], ids=["given away", "a weight"])
def test_more_slots_without_more_keys_show_that_they_were_given_away(keys, first) -> None:
    world = failed_over()
    world["A"].slots, world["c"].slots, world["A"].keys = world["A"].slots | world["c"].slots, NO_SLOTS, keys
    assert advice(world)["a"].advice.startswith(f"1. {first}")


def test_a_node_that_cannot_be_the_new_owner_may_have_restarted() -> None:
    assert advice(failed_over(), restarted="bBC")["a"].advice.startswith("1. start a")


def test_a_new_owner_that_is_down_comes_back_first() -> None:
    problems = advice(failed_over("aA"), "aA")
    assert [*problems] == ["A", "a"]
    assert problems["A"].commands == (on("bBcC", HOLD),)
    assert problems["a"].advice.startswith("copy the data directory of a to a safe place")
    assert "leave it alone for now" in problems["a"].advice


def test_a_former_primary_stays_off_while_a_replica_follows_its_address() -> None:
    world = failed_over()
    world["B"].info |= {"master_link_status": "down", "master_host": "10.0.0.1", "master_port": "7001"}
    assert "start a " not in advice(world)["a"].advice


@pytest.mark.parametrize(
    ("primary", "replica", "hold", "expected"),
    [
        ({}, {}, False, True),
        ({"uptime_in_seconds": "2"}, {}, False, True),
        ({"uptime_in_seconds": "1"}, {}, False, False),
        ({"total_net_repl_input_bytes": "0"}, {}, False, False),
        ({"given_slots": "1"}, {}, False, False),
        ({}, {"master_link_down_since_seconds": "2"}, False, False),
        ({}, {"sync_full": "0"}, True, True),
        ({}, {"sync_full": "1"}, True, False),
    ],
    ids=[
        "ordinary",
        "a fast roll",
        "started later",
        "restarted",
        "given slots",
        "kept running",
        "on hold",
        "served during the hold",
    ],
)
def test_the_extra_keys_of_a_former_primary_cause_no_alarm(primary, replica, hold, expected) -> None:
    world = failed_over("")
    world["a"].primary = "A"
    world["A"].info |= {"uptime_in_seconds": "600", **primary}
    world["a"].info = {"uptime_in_seconds": "3", "master_link_down_since_seconds": "-1", **replica}
    views = held(living(world)) if hold else living(world)
    assert is_superseded(replace(views["a"], shard_keys=0), views["A"]) == expected


@pytest.mark.parametrize(
    ("info", "factor", "votes", "expected"),
    [
        ({}, "10", True, True),
        ({}, "10", False, False),
        ({}, "0", True, False),
        ({}, None, True, False),
        ({"told_to_fail_over": "1"}, "10", True, False),
        ({"stats_reset": "1"}, "10", True, False),
        ({"redis_version": "6.2.14"}, "10", True, False),
        ({"redis_version": "6.2.14", "second_repl_offset": "2"}, "10", True, True),
    ],
    ids=["elected", "no votes", "any age", "no CONFIG", "forced", "unknown", "6.2, never synced", "6.2"],
)
def test_only_an_automatic_election_proves_that_a_replica_was_in_sync(info, factor, votes, expected) -> None:
    primary = replace(
        living(failed_over())["A"],
        info={"redis_version": "7.0.15", "second_repl_offset": "1", **info},
        config={"cluster-replica-validity-factor": factor} if factor else {},
        cluster={"cluster_stats_messages_auth-ack_received": "2"} if votes else {},
    )
    assert was_elected(primary) == expected
