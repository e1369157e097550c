"""The newest data decides: hold the full sync, then release it, promote the replica, or merge both."""

from __future__ import annotations

from dataclasses import replace

import pytest

from clusterboot.core.diagnosis.priority import prioritize
from clusterboot.core.nodes.borrowed import encode_mark
from clusterboot.core.nodes.replication_history import VOTES, was_promoted
from clusterboot.core.nodes.views import KeyDifference, View
from clusterboot.core.nodes.waiting_replicas import may_be_newer
from clusterboot.core.safety.held_syncs import blocking_hold_problems, hold_warnings
from clusterboot.core.safety.newer_replicas import newer_replica_problems
from clusterboot.errors import Lasting, node_problem
from tests.core.safety.disasters import HOLD, held, living, on, shards

PROMOTE, RELEASE = (on("A", "CLUSTER FAILOVER TAKEOVER"),), "CONFIG SET repl-diskless-sync-delay 5"
# What a primary reports after restarting from an RDB file that ends at offset 60.
RESTARTED = {
    "master_replid": "new",
    "master_repl_offset": "60",
    "master_replid2": "old",
    "second_repl_offset": "61",
    "uptime_in_seconds": "3",
    "server_time_usec": "1003000000",
    "rdb_last_save_time": "1000",
    "rdb_changes_since_last_save": "0",
    "total_net_repl_input_bytes": "0",
    "aof_enabled": "0",
}
WRITTEN = {"rdb_changes_since_last_save": "1"}


def waiting(difference, primary=(), replica=()):
    """The views while A, at offset 70, waits for a full sync from a."""
    world = shards(emptied="a")
    world["a"].keys = 9
    world["a"].info |= RESTARTED | dict(primary)
    world["A"].info |= {"master_replid": "old", "master_link_down_since_seconds": "4", **dict(replica)}
    views = living(world)
    views["A"] = replace(views["A"], shard_keys=0, difference=difference)
    return views


def next_step(views):
    for problem in newer_replica_problems(views):
        assert not any(warning.commands for warning in hold_warnings(views))
        return "merge" if "delete nodes.conf" in str(problem.server_steps) else problem.commands
    return (
        "release"
        if any(RELEASE in line for warning in hold_warnings(views) for line in warning.commands)
        else "wait"
    )


@pytest.mark.parametrize(
    ("difference", "primary", "replica", "step"),
    [
        (KeyDifference(9, complete=True), {}, {}, "release"),
        # The primary's extra keys are ones that the newer replica has deleted, unless they may be new writes.
        (KeyDifference(9, source_only=3, complete=True), {}, {}, PROMOTE),
        (KeyDifference(9, source_only=3, complete=True), WRITTEN, {}, "release"),
        (KeyDifference(9, changed=9, complete=True), {}, {}, PROMOTE),
        (KeyDifference(9, changed=9, complete=True), WRITTEN, {}, "merge"),
        (KeyDifference(9, changed=9, complete=True), {"rdb_last_save_time": "1003"}, {}, "merge"),
        (KeyDifference(9, missing=3, source_only=3, complete=True), WRITTEN, {}, "merge"),
        (KeyDifference(9, missing=3, complete=True), WRITTEN, {"master_replid": "another"}, PROMOTE),
        (KeyDifference(9, missing=3, complete=True, covered_by_newest=False), {}, {}, "merge"),
        (KeyDifference(9, changed=1, complete=True), {"master_replid2": ""}, {}, PROMOTE),
        (
            KeyDifference(9, changed=1, complete=True),
            {"master_replid2": ""},
            {"master_link_down_since_seconds": "-1", "uptime_in_seconds": "3"},
            "merge",
        ),
        (KeyDifference(4), WRITTEN, {}, ("clusterboot status TOPOLOGY --timeout 3000",)),
        (KeyDifference(error="NOPERM."), WRITTEN, {}, "merge"),
        (KeyDifference(error="CLUSTERDOWN.", cluster_down=True), WRITTEN, {}, "wait"),
    ],
    ids=[
        *("the same keys", "only deletions", "deletions or new keys"),
        *("newer values", "both have written", "it may have written before a save"),
        *("new keys hide lost ones", "all keys and more", "another replica has writes of its own"),
        *("no history, but connected to the end", "no history, and both have restarted"),
        *("out of time", "forbidden", "the cluster is down"),
    ],
)
def test_a_replica_is_promoted_only_if_no_other_copy_has_writes_that_it_lacks(
    difference, primary, replica, step
):
    views = waiting(difference, primary, replica)
    assert may_be_newer(views["A"], views["a"])
    assert next_step(views) == ("wait" if step == "release" else (on("aA", HOLD),))
    assert next_step(held(views)) == step


NO_HISTORY = {"master_replid2": "", "second_repl_offset": "-1"}
CHANGED = KeyDifference(9, changed=9, complete=True)


@pytest.mark.parametrize(
    ("link_down", "primary", "backlog_ttl", "step"),
    [
        ("3602", NO_HISTORY, "3600", PROMOTE),
        ("3603", NO_HISTORY, "3600", "merge"),
        ("5", NO_HISTORY, "2", "merge"),
        ("99999", NO_HISTORY, "0", PROMOTE),
        ("99999", {}, "3600", PROMOTE),
        ("60", {"master_replid2": "earlier"}, "3600", PROMOTE),
        ("60", {"master_replid2": "later", "second_repl_offset": "900"}, "3600", "merge"),
    ],
    ids=[
        *("the history cannot have expired", "it can", "it expires sooner", "it never expires"),
        *("the offsets decide", "a file from an earlier history", "the primary has restarted twice"),
    ],
)
def test_a_replica_that_may_be_outdated_is_not_promoted(link_down, primary, backlog_ttl, step):
    views = held(waiting(CHANGED, primary, {"master_link_down_since_seconds": link_down}))
    views["a"] = replace(views["a"], config={**views["a"].config, "repl-backlog-ttl": backlog_ttl})
    assert next_step(views) == step


def test_the_message_says_that_a_replica_may_just_be_outdated():
    [problem] = newer_replica_problems(
        waiting(CHANGED, NO_HISTORY, {"master_link_down_since_seconds": "7200"})
    )
    assert (
        "for 9 keys, but may just be outdated, because its link has been down for 7200 s" in problem.message
    )


@pytest.mark.parametrize(
    ("version", "difference", "proven"),
    [
        ("7.0.15", CHANGED, True),
        ("6.2.14", CHANGED, False),
        ("6.2.14", KeyDifference(9, missing=3, complete=True), True),
    ],
)
def test_on_redis_6_the_advice_admits_that_a_newer_replica_is_a_guess(version, difference, proven):
    [problem] = newer_replica_problems(held(waiting(difference, NO_HISTORY | {"redis_version": version})))
    assert problem.commands == PROMOTE
    assert ("no other node has" in problem.hint, "not proven" in problem.hint) == (proven, not proven)


@pytest.mark.parametrize(("uptime", "event"), [("86400", "been emptied"), ("60", "started without its data")])
def test_an_empty_primary_has_started_only_if_it_is_young(uptime, event):
    world = shards(emptied="a")
    world["a"].info |= {"uptime_in_seconds": uptime, "master_replid": "own"}
    world["A"].info |= {"uptime_in_seconds": "3", "master_link_down_since_seconds": "-1"}
    [problem] = newer_replica_problems(living(world))
    assert problem.message.startswith(f"a has {event}. A, which still has 9 keys,")


def test_extra_keys_on_a_replica_that_is_known_to_be_older_were_deleted() -> None:
    views = waiting(None, replica={"slave_repl_offset": "60"})
    views["A"] = replace(views["A"], shard_keys=1)
    assert (next_step(views), next_step(held(views))) == ("wait", "release")


def test_a_replica_that_is_not_ahead_of_the_file_needs_no_comparison() -> None:
    views = held(waiting(None, replica={"slave_repl_offset": "60"}))
    assert not may_be_newer(views["A"], views["a"])
    [reason] = blocking_hold_problems(views)
    assert reason.commands == (on("aAbBcC", RELEASE),)


@pytest.mark.parametrize(("written", "step"), [({}, "release"), (WRITTEN, "wait")])
def test_after_the_promotion_the_old_file_may_be_overwritten_unless_clients_wrote_to_it(
    written, step
) -> None:
    promoted = {"master_replid": "newer", "second_repl_offset": "71", "total_net_repl_input_bytes": "70"}
    assert next_step(held(waiting(None, promoted, RESTARTED | written))) == step


def test_copies_stay_held_for_a_replica_outside_the_topology_and_while_a_node_is_away() -> None:
    same = KeyDifference(9, complete=True)
    assert next_step(held(waiting(same, {"connected_slaves": "2"}))) == "wait"
    problems = prioritize(
        (node_problem("loading", "d is loading its data."), *hold_warnings(held(waiting(same))))
    )
    assert [problem.commands for problem in problems] == [(), ()]


@pytest.mark.parametrize(("epoch", "step"), [(4, "release"), (5, "wait"), (6, "wait")])
def test_copies_stay_held_while_a_primary_may_lose_its_slots_to_another_claim(epoch, step) -> None:
    """A has lost nodes.conf and claims slots of a, whose epoch is 5. It does not know a, but a knows it."""
    views = living(shards())
    rival = views["A"].me._replace(flags=views["a"].me.flags, primary_id=None, slots=views["a"].me.slots)
    views["A"] = replace(views["A"], peers=(rival._replace(epoch=epoch),), info={"role": "master"})
    peers = tuple(peer._replace(epoch=5) for peer in views["a"].peers)
    views["a"] = replace(views["a"], peers=peers)
    assert next_step(held(views)) == step


def test_keys_of_slots_that_were_given_away_are_merged() -> None:
    views = waiting(
        KeyDifference(9, missing=9, source_only=4, complete=True), WRITTEN, {"master_replid": "another"}
    )
    views["A"] = replace(views["A"], reassigned_keys=9)
    assert [problem.code for problem in newer_replica_problems(views)] == ["keys-given-away"]
    assert next_step(held(views)) == "merge"


def test_a_restart_with_an_rdb_file_is_not_a_promotion() -> None:
    """Its old values would be mistaken for those of an unfinished move to it."""
    assert not was_promoted(waiting(None)["a"])
    assert was_promoted(waiting(None, {"total_net_repl_input_bytes": "70"})["a"])


@pytest.mark.parametrize(
    ("info", "cluster", "promoted"),
    [
        ({}, {}, False),
        ({}, {VOTES: "2"}, True),
        ({"promoted_by_command": "1"}, {}, True),
        ({"valkey_version": "9.1.0"}, {}, True),
    ],
)
def test_slots_that_redis_has_imported_since_a_restart_are_not_a_promotion(info, cluster, promoted) -> None:
    imported = {"total_net_repl_input_bytes": "70", "ran_slot_task": "1", "redis_version": "8.10.0"}
    view = View("a", "", (), {"role": "master"} | RESTARTED | imported | info)
    assert was_promoted(replace(view, cluster=cluster)) == promoted


def test_a_replica_that_rejects_reads_is_neither_released_nor_merged_unseen() -> None:
    views = held(waiting(KeyDifference(error="A rejects EXISTS"), WRITTEN))
    views["A"] = replace(views["A"], config={**views["A"].config, "replica-serve-stale-data": "no"})
    assert next_step(views) == (on("A", "CONFIG SET replica-serve-stale-data yes"),)
    mark = encode_mark({"replica-serve-stale-data": "yes", "cluster-migration-barrier": "1"})
    views["A"] = replace(views["A"], config={**views["A"].config, "cluster-migration-barrier": mark})
    assert on("A", "CONFIG SET cluster-migration-barrier 1") in next_step(views)


@pytest.mark.parametrize(
    ("is_receiving", "is_forked", "diskless", "lasting"),
    [
        ("0", "0", "yes", Lasting.RISKS_KEYS),
        ("1", "1", "yes", Lasting.RISKS_KEYS),
        ("1", "0", "no", Lasting.RISKS_KEYS),
        ("1", "0", "yes", Lasting.MAY_CLEAR),
    ],
    ids=["it waits", "it receives", "it receives a file", "it has received everything"],
)
def test_status_waits_only_once_the_sync_is_fully_sent(is_receiving, is_forked, diskless, lasting):
    views = waiting(
        KeyDifference(9, missing=3, complete=True),
        primary={"rdb_bgsave_in_progress": is_forked},
        replica={"master_sync_in_progress": is_receiving},
    )
    views["a"] = replace(views["a"], config={"repl-diskless-sync": diskless, "repl-diskless-sync-delay": "5"})
    [problem] = newer_replica_problems(views)
    assert (problem.code, problem.lasting) == ("replica-newer", lasting)
    assert (on("a", "CLIENT KILL TYPE replica") in problem.commands) == (is_receiving == "1")


NEW_WRITES = KeyDifference(9, missing=3, complete=True, may_be_new_writes=True)


@pytest.mark.parametrize("difference", [NEW_WRITES, NEW_WRITES._replace(changed=1)], ids=["promote", "merge"])
def test_if_new_writes_may_explain_a_difference_the_operator_may_release_the_hold(difference):
    [problem] = newer_replica_problems(held(waiting(difference, WRITTEN, {"aof_enabled": "1"})))
    condition, line, *_ = problem.server_steps.splitlines()
    assert condition.startswith("if a started from its own latest AOF")
    assert "copy the data directory of its replicas to a safe place. Then release" in condition
    assert "--node a " in line
    assert line.endswith(RELEASE)
    assert RELEASE not in str(problem.commands), "no script may release it"


PROMOTED = {"master_replid2": "0" * 40, "second_repl_offset": "-1"}
DEMOTED = RESTARTED | {"master_replid": "its own", "master_link_down_since_seconds": "-1", "sync_full": "1"}
DELETED = KeyDifference(9, missing=3, source_only=6, complete=True)


def test_after_a_promotion_the_operator_may_release_the_hold_instead_of_merging_deleted_keys():
    [problem] = newer_replica_problems(held(waiting(DELETED, PROMOTED, DEMOTED)))
    condition, line, *merge = problem.server_steps.splitlines()
    assert condition == (
        "if you have just promoted a because 'status' advised it, copy the data directory of its replicas to "
        "a safe place. Then release the hold with the line that names it, and skip the remaining steps:"
    )
    assert line.endswith(RELEASE)
    assert "delete nodes.conf" in "".join(merge)
    assert RELEASE not in str(problem.commands), "no script may release it"


@pytest.mark.parametrize("change", [WRITTEN, {"sync_full": "0"}], ids=["it took writes", "it was no primary"])
def test_any_other_replica_is_merged(change):
    [problem] = newer_replica_problems(held(waiting(DELETED, PROMOTED, DEMOTED | change)))
    assert RELEASE not in problem.server_steps


def test_a_replica_without_an_aof_is_saved_before_its_directory_is_copied():
    [problem] = newer_replica_problems(held(waiting(NEW_WRITES, WRITTEN)))
    assert "(run SAVE on A first)" in problem.server_steps


def test_new_writes_count_only_after_a_whole_comparison():
    [problem] = newer_replica_problems(held(waiting(NEW_WRITES._replace(complete=False), WRITTEN)))
    assert (problem.server_steps, problem.commands) == (None, ("clusterboot status TOPOLOGY --timeout 3000",))


def test_a_denied_comparison_leads_to_the_hold_and_then_to_the_permission():
    views = waiting(KeyDifference(error="NOPERM.", grants=("ACL SETUSER cb +readonly",)), WRITTEN)
    [problem] = newer_replica_problems(views)
    assert HOLD in problem.commands[0]
    [problem] = newer_replica_problems(held(views))
    assert (problem.server_steps, problem.extra_lines) == (None, ("ACL SETUSER cb +readonly",))
