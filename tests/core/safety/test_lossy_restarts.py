"""A restart is judged by how the primary started. The rows are those of the servers' INFO after each kind."""

from __future__ import annotations

from dataclasses import replace

import pytest

from clusterboot.core.diagnosis.health import Service, health_of
from clusterboot.core.nodes.views import Views
from clusterboot.core.safety.lossy_restarts import lossy_restart_warnings
from tests.core.goal.live_clusters import running
from tests.harness.problem_cases import codes_of

MET = {"cluster_stats_messages_meet_received": "1"}
FROM_FILE = {"role_from_file": "1"}
# The INFO of the replica.
WITNESS = {"uptime_in_seconds": "86400", "master_replid2": "0" * 40}
JUST_BEFORE = WITNESS | {"uptime_in_seconds": "100"}
RESTARTED_LATER = WITNESS | {"uptime_in_seconds": "80"}
WAITING = WITNESS | {"master_link_status": "down"}
# The INFO of the primary.
EMPTY_START = {"uptime_in_seconds": "90", "rdb_last_load_keys_loaded": "0", "second_repl_offset": "-1"}
NO_AOF_FOUND = {"aof_enabled": "1", "aof_base_size": "0", "redis_version": "6.2.14"}
OLD_FILE = {
    "uptime_in_seconds": "90",
    "rdb_last_load_keys_loaded": "100",
    "master_replid2": "past",
    "second_repl_offset": "61",
    "total_net_repl_input_bytes": "0",
}


def views_after(primary, replica=WITNESS, keys=(0, 1000, 1000)):
    """Three shards, in the first of which the nodes have this INFO. None removes a field."""
    world = running(3, 1)
    world["p1"].info = {name: value for name, value in primary.items() if value is not None}
    world["p1-1"].info = replica
    world["p1"].keys, world["p2"].keys, world["p3"].keys = keys
    return world.views()


def changed(views, name, **fields):
    return views.with_views({name: replace(views[name], **fields)})


def codes(views: Views):
    return codes_of(lossy_restart_warnings(views))


def level(views: Views):
    return health_of(Service("ok", ""), [], list(lossy_restart_warnings(views))).level


@pytest.mark.parametrize(
    ("info", "keys", "warns"),
    [
        pytest.param({}, 0, True, id="no file"),
        pytest.param({}, 5000, True, id="clients have refilled it"),
        pytest.param({"rdb_last_load_keys_loaded": None}, 0, True, id="Redis 6.2"),
        pytest.param({"rdb_last_load_keys_loaded": None}, 1, False, id="which does not say what it loaded"),
        pytest.param(NO_AOF_FOUND, 9, True, id="except that it found no AOF"),
        pytest.param({"uptime_in_seconds": "3600"}, 0, False, id="an hour later"),
        pytest.param({"rdb_last_load_keys_loaded": "7"}, 7, False, id="it loaded keys"),
        pytest.param({"rdb_last_load_keys_expired": "900"}, 0, False, id="they had expired"),
        pytest.param({"second_repl_offset": "15"}, 0, False, id="it was promoted"),
        pytest.param({"aof_enabled": "1"}, 0, False, id="it loaded an AOF"),
        pytest.param({"imported_keys": "1"}, 0, False, id="keys were restored"),
        pytest.param({"stats_reset": "1"}, 0, False, id="CONFIG RESETSTAT"),
    ],
)
def test_a_primary_that_restarted_empty_is_reported(info, keys, warns):
    views = views_after(EMPTY_START | info, keys=(keys, 1000, 1000))
    assert codes(views) == (["shard-emptied"] if warns else [])


def test_a_new_primary_has_not_restarted():
    assert codes(changed(views_after(EMPTY_START), "p1", cluster=MET)) == []


@pytest.mark.parametrize(("info", "code"), [(EMPTY_START, "shard-emptied"), (OLD_FILE, "shard-rolled-back")])
def test_a_meet_does_not_hide_the_restart_of_a_primary_that_no_command_gave_its_slots(info, code):
    assert codes(changed(views_after(info | FROM_FILE), "p1", cluster=MET)) == [code]


@pytest.mark.parametrize(
    ("replica", "primary_met", "warns"),
    [
        pytest.param({}, MET, True, id="the replica never restarted"),
        pytest.param(FROM_FILE, MET, False, id="both were rejoined"),
        pytest.param(FROM_FILE, {}, True, id="the replica was rejoined before the primary restarted"),
    ],
)
def test_a_replica_that_was_rejoined_together_with_its_primary_is_no_witness(replica, primary_met, warns):
    views = changed(views_after(OLD_FILE | FROM_FILE, JUST_BEFORE | replica), "p1-1", cluster=MET)
    assert bool(codes(changed(views, "p1", cluster=primary_met))) == warns


@pytest.mark.parametrize(
    ("replica", "keys", "expected"),
    [
        pytest.param(WITNESS, (0, 1000, 1000), "critical", id="the others have far more"),
        pytest.param(WITNESS, (400, 1000, 1000), "critical", id="still over twice as many"),
        pytest.param(WITNESS, (600, 1000, 1000), "warning", id="it is refilled"),
        pytest.param(RESTARTED_LATER, (0, 1000, 3), "warning", id="one other is small"),
        pytest.param(RESTARTED_LATER, (0, 1, 0), "warning", id="one other has a key"),
        pytest.param(WITNESS, (0, 0, 0), "warning", id="only a witness"),
        pytest.param(RESTARTED_LATER, (0, 0, 0), "ok", id="neither"),
    ],
)
def test_key_counts_raise_the_level_but_silence_nothing(replica, keys, expected):
    assert level(views_after(EMPTY_START, replica, keys)) == expected


def test_new_keys_in_shards_that_restarted_empty_prove_no_loss():
    views = views_after(EMPTY_START, RESTARTED_LATER, keys=(50, 50, 0))
    assert codes(changed(views, "p2", info=views["p1"].info)) == []


@pytest.mark.parametrize(
    ("primary", "config", "replica", "expected"),
    [
        pytest.param({}, {"save": "3600 1"}, {}, "critical", id="save points"),
        pytest.param(NO_AOF_FOUND, {"save": ""}, {}, "critical", id="an AOF"),
        pytest.param({}, {"save": ""}, {"aof_enabled": "1"}, "critical", id="an AOF on the replica"),
        pytest.param({}, {}, {}, "critical", id="CONFIG is refused"),
        pytest.param({}, {"save": ""}, {}, "warning", id="a cache"),
    ],
)
def test_an_emptied_shard_is_critical_only_if_it_persists_its_keys(primary, config, replica, expected):
    views = views_after(EMPTY_START | primary, WITNESS | replica)
    assert level(changed(views, "p1", config=config)) == expected


@pytest.mark.parametrize(
    ("primary", "replica", "warns"),
    [
        pytest.param({}, WITNESS, True, id="a crash"),
        pytest.param({"sync_partial_ok": "1"}, WITNESS, True, id="and the replica has reconnected since"),
        pytest.param({"rdb_last_load_keys_expired": "9000"}, WITNESS, True, id="and keys had expired"),
        pytest.param({}, WITNESS | {"master_replid2": "past"}, False, id="a clean restart"),
        pytest.param({"second_repl_offset": "-1"}, WITNESS, False, id="Redis 6.2, or no replica back then"),
        pytest.param({"aof_enabled": "1"}, WITNESS, False, id="an AOF"),
        pytest.param({"total_net_repl_input_bytes": "9"}, WITNESS, False, id="a promotion"),
        pytest.param({"uptime_in_seconds": "3600"}, WITNESS, False, id="an hour later"),
        pytest.param({}, RESTARTED_LATER, False, id="the replica has restarted too"),
        pytest.param({}, JUST_BEFORE, False, id="or just before"),
        pytest.param({}, WITNESS | {"uptime_in_seconds": "689"}, False, id="or under ten minutes before"),
        pytest.param({}, WITNESS | {"uptime_in_seconds": "690"}, True, id="ten minutes before"),
        pytest.param({}, WAITING, False, id="it has not synced yet"),
    ],
)
def test_a_primary_that_fell_back_to_an_old_rdb_file_is_reported_however_many_keys_it_has(
    primary, replica, warns
):
    views = views_after(OLD_FILE | primary, replica, keys=(1000, 1000, 1000))
    assert codes(views) == (["shard-rolled-back"] if warns else [])
    assert level(views) == ("warning" if warns else "ok")


@pytest.mark.parametrize(("replica", "warns"), [(JUST_BEFORE, True), (RESTARTED_LATER, False)])
def test_a_replica_that_never_restarted_only_has_to_be_older(replica, warns):
    views = changed(views_after(OLD_FILE, replica), "p1-1", cluster=MET)
    assert bool(codes(views)) == warns


def test_a_new_replica_is_no_witness_against_a_restart_that_the_old_one_has_followed():
    world = running(3, 2)
    world["p1"].info = OLD_FILE
    world["p1-1"].info = WITNESS | {"master_replid2": "past"}
    world["p1-2"].info = WITNESS
    assert codes(world.views()) == []


@pytest.mark.parametrize(
    ("primary", "message", "advice", "limit"),
    [
        (
            EMPTY_START,
            "without its data 90 s ago, and may have lost all its keys",
            "if they matter, copy the shard's dump.rdb now. Restore its files (see manifest.json) from the "
            "last backup from before the restart",
            "",
        ),
        (
            OLD_FILE,
            "from an RDB file 90 s ago, and may have lost newer writes",
            "only if the last backup from before the restart is newer, restore this shard's files (see "
            "manifest.json)",
            "Changed values aren't repaired. ",
        ),
    ],
)
def test_the_hint_restores_only_that_shard(primary, message, advice, limit):
    [problem] = lossy_restart_warnings(views_after(primary))
    assert problem.message == f"p1 restarted {message}."
    assert problem.hint == (
        f"{advice}: 'clusterboot restore DIR/N.rdb TOPOLOGY --existing keep'. Deleted keys come back, after "
        f"a resize also in other shards. {limit}This warning lasts up to an hour"
    )
    assert len(f"{problem.message} {problem.hint}".split()) <= 60
