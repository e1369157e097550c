"""Keys that only a replica has: finished jobs and expired entries, or the last copy of lost data."""

from __future__ import annotations

from dataclasses import replace

import pytest

from clusterboot.core.nodes.removed_keys import may_be_new_writes, were_removed
from clusterboot.core.nodes.views import KeyDifference, Views
from tests.core.goal.live_clusters import running
from tests.models.world import slots

MISSING = 100
# The primary's INFO.
OLD = {"uptime_in_seconds": "86400", "master_replid": "own", "master_repl_offset": "900"}
RESTARTED = OLD | {"uptime_in_seconds": "60"}
FROM_AOF = RESTARTED | {"aof_enabled": "1", "aof_base_size": "88"}
REWRITTEN = FROM_AOF | {"aof_rewrites": "1"}
FROM_RDB = RESTARTED | {
    "master_replid2": "past",
    "second_repl_offset": "71",
    "total_net_repl_input_bytes": "0",
}
PROMOTED = OLD | {"master_replid2": "past", "second_repl_offset": "71", "total_net_repl_input_bytes": "70"}
# The replica's INFO.
REBOOTED = {"master_link_down_since_seconds": "-1", "uptime_in_seconds": "3", "master_replid": "new"}
WAITING = {
    "master_link_down_since_seconds": "61",
    "uptime_in_seconds": "86400",
    "master_replid": "past",
    "slave_repl_offset": "70",
}
CUT_OFF_FOR_HOURS = WAITING | {"master_link_down_since_seconds": "7200"}
# The primary's statistics.
CHANGED = {"rdb_changes_since_last_save": "100"}
ONE_DEL = CHANGED | {"cmdstat_del": "calls=1"}
ENOUGH = CHANGED | {"cmdstat_unlink": "calls=40", "cmdstat_rpop": "calls=30", "expired_keys": "30"}
IDLE_POLLS = {"rdb_changes_since_last_save": "99", "cmdstat_rpop": "calls=9999"}
SAVED = {"server_time_usec": "9000000000", "uptime_in_seconds": "60", "rdb_last_save_time": "8990"}
RESET = {"cmdstat_config|resetstat": "calls=1"}


def shard(primary, replica):
    world = running(3, 1)
    world["p1"].info = primary
    world["p1-1"].info = {"role": "slave", "master_link_status": "down"} | replica
    for server in world.servers.values():
        server.keys = MISSING
    return world


def views_of(world):
    """The views before the keys are compared."""
    return Views({name: replace(view, shard_keys=0) for name, view in world.views().items()})


def is_explained(views, stats, source="p1"):
    return were_removed(MISSING, views["p1-1"], views[source], stats, views)


@pytest.mark.parametrize(
    ("primary", "replica", "stats", "removed"),
    [
        pytest.param(OLD, REBOOTED, ONE_DEL, True, id="the primary never stopped"),
        pytest.param(OLD, CUT_OFF_FOR_HOURS, ONE_DEL, True, id="their history has expired"),
        pytest.param(
            OLD, REBOOTED, CHANGED | {"cmdstat_set": "calls=999"}, False, id="but has removed nothing"
        ),
        pytest.param(OLD, REBOOTED, {}, False, id="or hides its statistics"),
        pytest.param(OLD, REBOOTED, ENOUGH | {"cmdstat_flushall": "calls=1"}, False, id="FLUSHALL"),
        pytest.param(OLD, REBOOTED, ENOUGH | {"cmdstat_flushdb": "calls=1"}, False, id="FLUSHDB"),
        pytest.param(OLD, REBOOTED, ENOUGH | {"cmdstat_cluster|delslots": "calls=1"}, False, id="DELSLOTS"),
        pytest.param(
            OLD, REBOOTED, ENOUGH | {"cmdstat_flushall": "calls=0"}, True, id="a forbidden FLUSHALL"
        ),
        pytest.param(OLD, REBOOTED, ONE_DEL | RESET, False, id="a flush would not show"),
        pytest.param(OLD, REBOOTED, {"evicted_keys": "100"}, True, id="eviction"),
        pytest.param(FROM_AOF, REBOOTED, IDLE_POLLS, False, id="its workers only poll"),
        pytest.param(FROM_AOF, REBOOTED, IDLE_POLLS | SAVED, True, id="a save has reset its changes"),
        pytest.param(RESTARTED, REBOOTED, ENOUGH, False, id="it has restarted without an AOF"),
        pytest.param(FROM_AOF | {"aof_base_size": "0"}, WAITING, ENOUGH, False, id="it found none"),
        pytest.param(FROM_AOF, REBOOTED, ONE_DEL, True, id="it has loaded one"),
        pytest.param(REWRITTEN, REBOOTED, ONE_DEL, False, id="it may have created one later"),
        pytest.param(FROM_AOF, WAITING, ENOUGH, True, id="only the primary has restarted"),
        pytest.param(FROM_AOF, WAITING, ONE_DEL, False, id="from an outdated AOF"),
        pytest.param(FROM_RDB, WAITING, ENOUGH, True, id="from a complete RDB file"),
        pytest.param(FROM_RDB, WAITING | {"slave_repl_offset": "99"}, ENOUGH, False, id="from an old one"),
        pytest.param(PROMOTED, REBOOTED, ENOUGH, True, id="it has taken over"),
        pytest.param(PROMOTED, REBOOTED, ONE_DEL, False, id="perhaps without the data"),
        pytest.param(REWRITTEN | OLD, WAITING, ENOUGH, False, id="the replica is from a dead shard"),
    ],
)
def test_only_a_primary_that_had_the_keys_and_has_removed_keys_explains_them(
    primary, replica, stats, removed
):
    assert is_explained(views_of(shard(primary, replica)), stats) == removed


@pytest.mark.parametrize(
    ("commands", "removed"),
    [
        ("del getdel hdel json.del unlink rename rpop zpopmin lrem zremrangebyrank lmove ltrim", True),
        ("set get expire xadd acl|deluser function|delete", False),
    ],
)
def test_a_command_counts_by_its_name(commands, removed):
    views = views_of(shard(OLD, REBOOTED))
    for command in commands.split():
        assert is_explained(views, CHANGED | {f"cmdstat_{command}": "calls=1"}) == removed, command


def test_another_server_at_the_address_of_the_primary_explains_nothing():
    world = shard(OLD, REBOOTED)
    world["p2"].info = OLD
    assert not is_explained(world.views(), ENOUGH, source="p2")


def test_nor_does_a_primary_that_got_slots_without_their_keys():
    views = dict(shard(OLD, REBOOTED).views())
    own_line = views["p1"].me._replace(slots=slots("0-10922"))
    views["p1"] = replace(views["p1"], peers=(own_line,))
    assert not is_explained(Views(views), ENOUGH)


DELETED = KeyDifference(compared=1000, missing=100, complete=True)
UPDATED = KeyDifference(compared=100, changed=100, complete=True)
STARTED_FIRST = FROM_AOF | {"uptime_in_seconds": "600"}


@pytest.mark.parametrize(
    ("difference", "primary", "stats", "is_possible"),
    [
        pytest.param(DELETED, FROM_AOF, ENOUGH, True, id="deletions"),
        pytest.param(UPDATED, FROM_AOF, CHANGED, True, id="updates"),
        pytest.param(UPDATED, FROM_AOF, {"rdb_changes_since_last_save": "99"}, False, id="too few writes"),
        pytest.param(UPDATED, FROM_RDB, CHANGED, False, id="an RDB file"),
        pytest.param(UPDATED, FROM_AOF | {"aof_base_size": "0"}, CHANGED, False, id="no AOF was found"),
        pytest.param(DELETED, STARTED_FIRST, ONE_DEL, False, id="a truncated AOF"),
        pytest.param(DELETED, FROM_AOF, ENOUGH | {"cmdstat_flushall": "calls=1"}, False, id="a flush"),
        pytest.param(DELETED._replace(compared=110), FROM_AOF, ENOUGH, False, id="another shard's AOF"),
    ],
)
def test_clients_explain_a_difference_only_after_a_start_from_an_aof(difference, primary, stats, is_possible):
    views = views_of(shard(primary, REBOOTED))
    assert may_be_new_writes(difference, views["p1-1"], views["p1"], stats, views) == is_possible
