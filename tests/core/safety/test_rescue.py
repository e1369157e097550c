"""The first advice in a cluster's worst hour, none of which gives up a key that any node still has."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

import pytest

from clusterboot.base.command_lines import REBALANCE
from clusterboot.core.nodes.ports import redis_cli_line
from clusterboot.core.nodes.views import Views
from clusterboot.core.safety.rescue import merged_cluster_problems, urgent_problems
from clusterboot.errors import Problem
from clusterboot.topology.model import Auth, Secret
from tests.core.safety.disasters import HOLD, held, ids, living, on, shards

# Redis 6.2 accepts only one setting per command.
HOLD_62 = ("CONFIG SET repl-diskless-sync yes", "CONFIG SET repl-diskless-sync-delay 3600")


@pytest.mark.parametrize(
    ("dead", "emptied", "code", "commands"),
    [
        ("", "", None, ()),
        ("A", "", None, ()),
        ("a", "", "failover-pending", ()),
        ("ab", "", "no-election", (f"{REBALANCE} --take-over a --take-over b",)),
        ("aA", "", None, ()),
        # The disks of b and B are the only copies of their shard, so b must be started.
        ("abB", "", "no-election", (on("AcC", HOLD),)),
        (
            *("", "ab", "primary-emptied"),
            # The syncs stay on hold, because another replica may still be waiting for one.
            (on("aAbB", HOLD), on("A", "CLUSTER FAILOVER TAKEOVER"), on("B", "CLUSTER FAILOVER TAKEOVER")),
        ),
    ],
)
def test_a_takeover_for_dead_primaries_is_advised_first(
    dead: str, emptied: str, code: str | None, commands: tuple[str, ...]
) -> None:
    world = shards(dead, emptied)
    problems = urgent_problems(living(world), ids(world, dead))
    assert [problem.code for problem in problems] == [code] * (code is not None)
    for problem in problems:
        assert problem.commands == commands
        assert problem.transient == (code == "failover-pending")
        # Only the operator knows whether a node that does not answer is dead.
        assert ("make sure that a and b are stopped" in str(problem.server_steps)) == (dead == "ab")


@pytest.mark.parametrize(
    ("history", "offset", "event"),
    [
        ("shared", "200", "been emptied"),
        ("shared", "50", "started without its data"),
        ("new", "200", "started without its data"),
    ],
)
def test_a_flushed_primary_is_not_said_to_have_restarted(history: str, offset: str, event: str) -> None:
    world = shards("", "a")
    world["a"].info.update(master_replid=history, master_repl_offset=offset, uptime_in_seconds="900")
    world["A"].info.update(master_replid="shared", slave_repl_offset="100")
    [problem] = urgent_problems(living(world), {})
    assert problem.message.startswith(f"a has {event}.")
    assert problem.hint.startswith("only to undo that") == (event == "been emptied")


def test_keys_that_are_lost_in_seconds_come_before_dead_primaries() -> None:
    assert [problem.code for problem in urgent_problems(living(shards("ab", "c")), {})] == ["primary-emptied"]


def test_no_takeover_is_advised_before_the_others_have_missed_all_stopped_primaries() -> None:
    """The command would not name c, and would be refused for that reason."""
    world = shards("ab")
    away = dict.fromkeys("abc", Problem("connection-refused", "it does not run."))
    assert urgent_problems(living(world).only("ABC"), ids(world, "abc"), away) == ()
    world = shards("abc")
    assert [problem.code for problem in urgent_problems(living(world), ids(world, "abc"), away)] == [
        "no-election"
    ]


def test_a_primary_that_one_node_does_not_miss_is_not_replaced() -> None:
    views = living(shards("ab"))
    lines = (peer._replace(flags=peer.flags - {"fail"}) for peer in views["c"].peers)
    assert urgent_problems(Views({**views, "c": replace(views["c"], peers=tuple(lines))}), {}) == ()


@pytest.mark.parametrize(
    ("own", "settings"),
    [
        ({}, ""),
        ({"repl-diskless-sync": "yes", "repl-diskless-sync-delay": "3600"}, ""),
        (
            {"repl-diskless-sync": "no", "repl-diskless-sync-delay": "5"},
            " (original settings, to restore later: repl-diskless-sync no and repl-diskless-sync-delay 5)",
        ),
        (
            {"repl-diskless-sync-delay": "3600", "repl-diskless-sync-max-replicas": "1"},
            " (original settings, to restore later: repl-diskless-sync-max-replicas 1)",
        ),
    ],
)
def test_hints_that_hold_copies_have_the_old_settings(own: Mapping[str, str], settings: str) -> None:
    """They are unknown if CONFIG is refused. A value that already holds syncs is not an old setting."""
    views = held(living(shards(emptied="a")))
    views["a"] = replace(views["a"], config=own)
    [problem] = urgent_problems(views, {})
    assert f"promote A immediately{settings}. Run this" in str(problem.hint)


def test_old_settings_that_differ_are_listed_with_their_nodes() -> None:
    views = living(shards(emptied="ab"))
    views["b"] = replace(views["b"], config={"repl-diskless-sync": "no"})
    [problem] = urgent_problems(views, {})
    settings = "repl-diskless-sync-delay 7 on a, A and B; repl-diskless-sync no on b"
    assert f"(original settings, to restore later: {settings})" in str(problem.hint)


@pytest.mark.parametrize("replica", [{"aof_enabled": "1"}, {"master_link_down_since_seconds": "-1"}])
def test_primaries_whose_disks_may_be_newer_start_once_the_copies_are_held(replica) -> None:
    world = shards("ab")
    world["A"].info |= replica
    [problem] = urgent_problems(living(world), ids(world, "ab"))
    assert (problem.server_steps, problem.commands) == (None, (on("ABcC", HOLD),))
    [problem] = urgent_problems(held(living(world)), ids(world, "ab"))
    assert "start a and b with their data and these extra options" in str(problem.server_steps)


def test_a_primary_that_runs_without_cluster_support_is_not_replaced() -> None:
    world, standalone = shards("ab"), Problem("cluster-disabled", "it is not a cluster node.")
    assert urgent_problems(living(world), ids(world, "ab"), {"a": standalone}) == ()


@pytest.mark.parametrize(("version", "hold", "now"), [("7.0.15", (HOLD,), " NOW"), ("6.2.14", HOLD_62, "")])
def test_of_two_merged_clusters_one_stops_before_the_other_takes_over(
    version: str, hold: tuple[str, ...], now: str
) -> None:
    ours, others = shards(), shards()
    for server in (*ours.servers.values(), *others.servers.values()):
        server.info["redis_version"] = version
    for server in others.servers.values():
        server.id = server.id.replace("0", "e")
    assert not [*merged_cluster_problems(ours.views(), others.views(), [])]
    [problem] = merged_cluster_problems(living(ours), living(others), ["a"])
    clients = [f"redis-cli -h 10.0.0.1 -p {port}" for port in (7001, 8001, 7002, 8002, 7003, 8003)]
    assert problem.server_steps is None
    assert problem.commands == (
        *(f"clusterboot call TOPOLOGY -- {command}" for command in hold),
        *(f"{client} {command}" for client in clients for command in hold),
    )
    [problem] = merged_cluster_problems(held(living(ours)), held(living(others)), ["a"])
    stop, line, delete = str(problem.server_steps).splitlines()
    assert (stop[:13], delete[:17]) == ("save and stop", "delete nodes.conf")
    assert line.strip() == on("aAbBcC", f"SHUTDOWN SAVE{now}")
    assert problem.commands == tuple(f"{client} CLUSTER FAILOVER TAKEOVER" for client in clients[::2])
    others["a"].lines = (ours.views()["b"].me._replace(flags=frozenset({"master"})),)
    [problem] = merged_cluster_problems(held(living(ours)), held(living(others)), ["a"])
    assert problem.commands[-1] == f"{clients[0]} CLUSTER FORGET {ours['b'].id}"


@pytest.mark.parametrize(("barrier", "stopped"), [("1", False), ("7", True)])
def test_valkey_is_promoted_only_once_no_replica_can_migrate(barrier: str, stopped: bool) -> None:
    """A replica that moves after the look would delete its keys when it takes over another shard."""
    view = held(living(shards()))["A"]
    config = {**view.config, "cluster-migration-barrier": barrier}
    others = Views({"A": replace(view, info={**view.info, "valkey_version": "9.1.2"}, config=config)})
    [problem] = merged_cluster_problems(held(living(shards())), others, ["A"])
    assert (problem.server_steps is not None) == stopped
    assert (
        "redis-cli -h 10.0.0.1 -p 8001 CONFIG SET cluster-migration-barrier 7" in problem.commands
    ) != stopped


def test_a_line_for_a_node_outside_the_topology_has_the_login_and_not_the_password() -> None:
    assert redis_cli_line("h", 1, None) == "redis-cli -h h -p 1"
    logins = (Auth("ops", password_env="PW"), Auth(password_file=Path("my file")), Auth(password=Secret("x")))
    assert [redis_cli_line("h", 1, login) for login in logins] == [
        'REDISCLI_AUTH="${PW:?}" redis-cli -h h -p 1 --user ops',
        """REDISCLI_AUTH="$(cat 'my file')" redis-cli -h h -p 1""",
        'REDISCLI_AUTH="${PASSWORD:?set it to the password in the topology}" redis-cli -h h -p 1',
    ]


@pytest.mark.parametrize(
    ("info", "cluster", "ignored"),
    [
        ({"aof_base_size": "0"}, {}, True),
        ({"aof_base_size": "89"}, {}, False),
        ({"aof_base_size": "0"}, {"cluster_stats_messages_meet_received": "1"}, False),
        ({"aof_base_size": "0", "redis_version": "6.2.14"}, {}, False),
    ],
    ids=["no AOF at its restart", "an empty AOF", "its first start", "a version that cannot tell"],
)
def test_a_primary_that_has_ignored_its_rdb_file_is_killed_and_not_shut_down(info, cluster, ignored) -> None:
    views = living(shards())
    views["a"] = replace(views["a"], info={**views["a"].info, **info}, cluster=cluster)
    assert [problem.commands for problem in urgent_problems(views, {})] == [(on("aAbBcC", HOLD),)] * ignored
    for problem in urgent_problems(held(views), {}):
        assert problem.code == "rdb-ignored"
        assert "kill a with 'kill -9'" in str(problem.server_steps)
        assert "--appendonly no" in str(problem.server_steps)
        # The way out without a dump.rdb is one step, and is the same on the screen and in `server_steps`.
        assert f"skip the remaining steps:\n  {on('a', 'BGREWRITEAOF')}\nkill" in str(problem.server_steps)
        assert problem.commands == (on("a", "CONFIG SET appendonly yes"),)


@pytest.mark.parametrize(
    ("info", "save", "ignored"),
    [
        ({}, "3600 1", True),
        ({}, "", False),
        ({"aof_current_size": "1464"}, "3600 1", False),
        ({"total_net_repl_input_bytes": "200"}, "3600 1", False),
    ],
    ids=["empty", "empty, and nothing saves", "loaded", "rewritten after a sync"],
)
def test_an_aof_without_a_preamble_is_suspect_only_while_it_is_empty(info, save, ignored) -> None:
    views = living(shards())
    empty = {"aof_base_size": "0", "aof_current_size": "0", "total_net_repl_input_bytes": "0"}
    config = {"aof-use-rdb-preamble": "no", "save": save}
    views["a"] = replace(views["a"], info={**views["a"].info, **empty, **info}, config=config)
    assert [problem.code for problem in urgent_problems(views, {})] == ["rdb-ignored"] * ignored


def test_promoting_the_replica_of_a_primary_that_may_have_deleted_its_keys_says_so() -> None:
    world = shards(emptied="a")
    assert "may come back" not in urgent_problems(living(world), {})[0].advice
    world["a"].info["rdb_changes_since_last_save"] = "9"
    assert "may come back" in urgent_problems(living(world), {})[0].advice
