"""`migrate` under an application that keeps an exact model."""

from __future__ import annotations

import re

import pytest

from tests.harness.cli import launch, run
from tests.harness.distance import Distance
from tests.harness.marked import wait_until
from tests.harness.resp import Connection, Error, pairs
from tests.harness.servers import AOF
from tests.harness.terminal import answered
from tests.servers.acl_users import SECRET
from tests.servers.backups import LIBRARY
from tests.servers.backups import cluster as cluster
from tests.servers.migrate.moves import (
    FENCE,
    Move,
    answer,
    confirm,
    documented_rules,
    log_in,
    printed,
    quorums,
    server,
)
from tests.servers.pool import finish, read_until

PAIRS = [("redis62", "redis810"), ("redis70", "valkey91"), ("redis810", "redis810"), ("valkey91", "valkey91")]
RARE_COMMANDS = (
    *("RPUSH list {0}", "PEXPIRE list 100000000", "SORT list ALPHA LIMIT 0 3 STORE {{list}}sorted"),
    *("HSET hash {0} 1", "HPEXPIRE hash 100000000 FIELDS 1 {0}", "HINCRBYFLOAT sums total 0.1"),
    *("MSETEX 2 {{m}}a {0} {{m}}b {0} EX 1000", "COPY {{m}}a {{m}}{0}", "PFADD visitors {0}"),
    *("ZADD {{z}}a 0.1 {0}", "ZUNIONSTORE {{z}}b 1 {{z}}a", "PUBLISH news {0}"),
)


def migrate_under_load(move, application, *flags, **options):
    with application:
        outcome = move.run(*flags, **options)
        wait_until(lambda: application.on_target > 50 and application.refused, "the clients have switched")
    assert application.differences(move.target.address) == []
    assert outcome.json()["fenced"]
    assert outcome.json()["followed"] > 0
    return outcome


@pytest.mark.parametrize("shards", [0, 3])
@pytest.mark.parametrize(("old", "new"), PAIRS)
def test_no_acknowledged_write_is_lost(cluster, old, new, shards):
    source = cluster(shards, kind=old).form() if shards else server(cluster, kind=old, replicas=1)
    move = Move(source, cluster(4, kind=new).form(replicas=1))
    outcome = migrate_under_load(move, move.application(big=10_000))
    assert outcome.codes("warnings") == []
    assert quorums(source) == [FENCE] * source.count


@pytest.mark.parametrize(("old", "new"), PAIRS[1:2])
def test_a_hot_list_of_a_million_entries_is_replayed_and_not_copied_in_the_pause(cluster, old, new):
    move = Move(server(cluster, kind=old), cluster(3, kind=new).form())
    application = move.application(big=1_000_000)
    with application, move.ready() as process:
        writes = application.writes
        wait_until(lambda: application.writes > writes + 1000, "the application has kept writing")
        move.source.ok(0, "CONFIG", "SET", "slowlog-log-slower-than", 0, "slowlog-max-len", 1_000_000)
        move.source.ok(0, "SLOWLOG", "RESET")
        assert confirm(process).exit == 0
    commands = [entry[3] for entry in move.source.call(0, "SLOWLOG", "GET", -1)]
    assert ["DUMP", "{big}queue"] not in commands
    assert ["LLEN", "{big}queue"] in commands
    assert application.differences(move.target.address) == []


@pytest.mark.smoke
def test_the_source_is_fenced_until_undo_and_status_says_so(cluster):
    move = Move(server(cluster), cluster(1).form())
    source = move.source
    source.ok(0, "SET", "order", "1")
    assert "● Migrated" in run("migrate", source.path, move.target.path, "--yes").out
    assert run("compare", source.path, move.target.path).out.startswith("● Equal")
    assert source.call(0, "SET", "order", "2").startswith("NOREPLICAS")
    status = run("status", source.path, exit=5)
    assert "'migrate' has fenced this source" in status.out
    assert run("status", source.file("old.yaml"), "-o", "json", exit=5).codes("reasons") == ["source-fenced"]
    refused = move.run("--existing", "discard", exit=3)
    assert (refused.codes(), refused.json()["fenced"]) == (["source-fenced"], True)
    assert "not copied back" in run(*printed(status.out, "migrate")).out
    assert source.ok(0, "SET", "order", "2") == "OK"
    assert "Nothing to undo" in run("migrate", source.path, move.target.path, "--undo").out


def test_no_command_advises_lowering_the_fence_of_a_cluster_and_undo_restores_each_value(cluster):
    move = Move(cluster(4).form(replicas=1), cluster(1).form())
    source = move.source
    for index in range(3):
        source.ok(index, "CONFIG", "SET", "min-replicas-to-write", 1)
    assert move.run().codes("warnings") == ["counts-as-replica"]
    assert quorums(source) == [FENCE + 1] * 3 + [FENCE]
    status = run("status", source.path, "-o", "json", exit=4)
    assert status.codes("reasons") == ["source-fenced"]
    for words in (("up",), ("up", "--rebalance"), ("roll", "--dry-run", "--", "echo", "{port}")):
        outcome = run(words[0], source.path, "-o", "json", *words[1:], exit=3)
        assert outcome.codes() == ["source-fenced"]
    source.backup()
    run(*printed(status.json()["reasons"][0]["hint"], "migrate"))
    assert quorums(source) == [1, 1, 1, 0]
    run("status", source.path)


@pytest.mark.every_version
def test_the_keys_survive_a_restart_and_discard_brings_back_nothing(cluster):
    move = Move(server(cluster, *AOF), cluster(2, *AOF).form())
    move.target.on_key("{g1}old", "SET", "{g1}old", "deleted long ago")
    move.target.on_key("{g1}cold2", "RPUSH", "{g1}cold2", "another type")
    application = move.application(big=10_000)
    assert move.run(exit=3).codes() == ["target-has-keys"]
    migrate_under_load(move, application, "--existing", "discard")
    for index in range(2):
        move.target.servers.restart(index)
    move.target.up(move.target.path, "-q")
    assert application.differences(move.target.address) == []


@pytest.mark.parametrize("kind", ["redis810", "valkey91"])
def test_ttls_functions_and_rare_commands_that_come_during_the_run_arrive(cluster, kind):
    move = Move(server(cluster, kind=kind), cluster(2, kind=kind).form())
    source, target, words = move.source, move.target, [f"word {number**3}" for number in range(5000)]
    fields = [part for word in words for part in (word, 1)]
    with Connection(source.address) as client:
        client.call_all([("RPUSH", "list", *words), ("HSET", "hash", *fields), ("HSET", "sums", *fields)])
        client.call_all([("FUNCTION", "LOAD", LIBRARY), ("PEXPIRE", "list", 10**8)])
        with move.ready() as process:
            for number in range(30):
                commands = (command.format(number).split() for command in RARE_COMMANDS)
                assert not [reply for reply in client.call_all([*commands]) if isinstance(reply, Error)]
                wait_until(
                    lambda number=number: target.on_key("{m}a", "GET", "{m}a") == str(number), "followed"
                )
            assert target.on_key("list", "PTTL", "list") == -1  # so it cannot expire while it lags behind
            client.call("FUNCTION", "DELETE", "orders")
            client.call("FUNCTION", "LOAD", LIBRARY.replace("orders", "newer").replace("42", "43"))
            assert confirm(process).codes("warnings") == []
    run("compare", source.path, target.path)
    assert target.on_key("list", "PEXPIRETIME", "list") == source.ok(0, "PEXPIRETIME", "list")
    assert target.on_primaries("FCALL", "answer", 0) == [43, 43]


@pytest.mark.parametrize("old", ["redis62", "redis70"])
def test_a_capped_stream_is_replayed_and_its_group_reports_the_true_lag(cluster, old):
    move = Move(server(cluster, kind=old), cluster(1, kind="redis810").form())
    add = ("XADD", "events", "MAXLEN", "~", 5000, "LIMIT", 1000, "*", "n")
    read = ("XREADGROUP", "GROUP", "g", "a", "STREAMS", "events", ">")
    with Connection(move.source.address) as client:
        client.call_all(
            [*((*add, number**5) for number in range(5000)), ("XGROUP", "CREATE", "events", "g", "$")]
        )
        with move.ready() as process:
            for _ in range(5):
                last = client.call_all([(*add, 1), read])[0]
                wait_until(lambda last=last: move.target.ok(0, "XRANGE", "events", last, last), "followed")
            assert confirm(process).exit == 0
    # Four replays, and the probe for the permission.
    assert re.fullmatch("calls=5,.*,failed_calls=1", move.target.info(0, "commandstats")["cmdstat_xadd"])
    assert pairs(move.target.ok(0, "XINFO", "GROUPS", "events")[0])["lag"] == 0
    run("compare", move.source.path, move.target.path)


def test_a_full_source_whose_queue_is_being_drained_is_migrated(cluster):
    move = Move(server(cluster, kind="redis70"), cluster(1, kind="redis70").form())
    move.source.ok(0, "RPUSH", "jobs", *(number**5 for number in range(5000)))
    with move.ready() as process:
        move.source.ok(0, "CONFIG", "SET", "maxmemory", 1)
        move.source.ok(0, "LPOP", "jobs")
        assert confirm(process).exit == 0
    assert move.target.ok(0, "LLEN", "jobs") == 4999


def test_vector_sets_that_nobody_writes_to_are_copied_with_a_warning(cluster):
    move = Move(server(cluster, kind="redis810"), cluster(1, kind="redis810").form())
    for number in range(50):
        move.source.ok(0, "VADD", "vectors", "VALUES", 2, number, 1, f"element {number}")
    move.source.ok(0, "CONFIG", "RESETSTAT")
    outcome = move.run()
    assert outcome.codes("warnings") == ["not-compared"]
    assert (outcome.json()["compared"], outcome.json()["not_compared"]) == (0, 1)
    assert move.target.ok(0, "VCARD", "vectors") == 50


def test_undo_warns_if_the_fence_may_have_been_saved(cluster):
    move = Move(server(cluster), cluster(1).form())
    move.run()
    move.source.call(0, "CONFIG", "REWRITE")  # as Sentinel does in a failover
    assert "run CONFIG REWRITE again" in run("migrate", move.source.path, "--undo").err


def test_it_warns_about_what_the_application_will_miss_before_it_asks(cluster):
    move = Move(server(cluster, *AOF), cluster(2).form())
    move.source.ok(0, "ACL", "SETUSER", "shop", "on", ">secret", "~*", "+@all")
    with Connection(move.source.address) as client:
        client.call("AUTH", "shop", "secret")
        with move.ready() as process:
            client.call_all([("MSET", "a", 1, "b", 2), ("MULTI",), ("INCR", "a"), ("INCR", "b"), ("EXEC",)])
            answer(process)
            read_until(process, process.stderr, "different slots")  # so it asks again
            outcome = confirm(process)
    assert outcome.codes("warnings") == ["settings-differ", "users-differ", "commands-limited"]
    assert "MSET (1 call) and MULTI or a script (1 call)" in outcome.json()["warnings"][2]["message"]
    assert move.target.on_key("b", "GET", "b") == "3"


def test_on_a_terminal_it_shows_the_lag_and_asks(cluster):
    move = Move(server(cluster), cluster(1).form())
    move.source.ok(0, "SET", "order", "1")
    words = ("migrate", move.source.path, move.target.path)
    status, screen = answered(*words, prompt="Cut over now?", text="\nn\n")
    assert (status, screen.count("Cut over now?"), quorums(move.source)) == (4, 2, [0]), screen
    assert re.search(r"Lag [\d.,]+ ms", screen)
    with Connection(move.source.address):
        status, screen = answered(
            *printed(screen.replace("\r", ""), "migrate"), prompt="and overwrite 1?", text="y\ny\n"
        )
    assert status == 0, screen
    assert "still has 1 connection, from 127.0.0.1" in screen
    assert "switch the clients to the target now" in screen
    assert "stop the source" in screen


def test_a_failed_switch_leaves_the_fence_and_a_complete_target(cluster):
    move = Move(server(cluster), cluster(1).form())
    move.source.ok(0, "SET", "order", "1")
    outcome = run("migrate", move.source.path, move.target.path, "--yes", "-o", "json", "--", "false", exit=5)
    assert (outcome.codes(), outcome.json()["fenced"]) == (["switch-failed"], True)
    assert quorums(move.source) == [FENCE]
    run("compare", move.source.path, move.target.path)


def test_nothing_is_written_to_the_target_once_the_clients_switch(cluster):
    """A key that expires on the source must not take the application's newer value with it."""
    move = Move(server(cluster), cluster(1).form())
    move.source.ok(0, "SET", "session", "old")
    script = f"until [ -e {move.switched} ]; do sleep 0.01; done"
    words = (
        "migrate",
        move.source.path,
        move.target.path,
        "--yes",
        "--",
        "sh",
        "-c",
        f"echo switching; {script}",
    )
    with launch(*words) as process:
        read_until(process, process.stderr, "switching")
        wait_until(
            lambda: move.source.info(0, "replication")["connected_slaves"] == "0", "the feed is closed"
        )
        move.switched.touch()
        assert finish(process).exit == 0


@pytest.mark.parametrize(("old", "new"), [PAIRS[0], ("valkey80-tls", "valkey80-tls")])
def test_it_works_with_tls_and_the_documented_acl_rules(cluster, monkeypatch, old, new):
    monkeypatch.setenv("OPS", SECRET)
    move = Move(cluster(2, kind=old).form(), cluster(2, kind=new).form())
    log_in(move.source, documented_rules("migrate-source"))
    log_in(move.target, documented_rules("migrate-target"))
    application = move.application(big=10_000)
    move.run("--dry-run")
    outcome = migrate_under_load(move, application, "--verbose")
    assert SECRET not in outcome.out + outcome.err
    assert "item 1" not in outcome.err
    run("migrate", move.source.path, "--undo")
    log_in(move.source, documented_rules("compare"))
    log_in(move.target, documented_rules("compare"))
    run("compare", move.source.path, move.target.path, exit=6)  # the application has written to the target


@pytest.mark.parametrize("side", ["source", "target"])
def test_a_dry_run_notices_each_missing_acl_rule(cluster, monkeypatch, side):
    monkeypatch.setenv("OPS", SECRET)
    move = Move(cluster(1).form(), cluster(1).form())
    move.source.ok(0, "SET", "order", "1")
    rules = documented_rules(f"migrate-{side}")
    # The target needs these only for saving. Without them, migrate warns and continues.
    optional = {"+config|get", "+bgsave"} if side == "target" else set()
    for rule in (rule for rule in rules if rule not in optional):
        log_in(getattr(move, side), [other for other in rules if other != rule])
        outcome = move.run("--dry-run", exit=None)
        # A rule that only the real run needs gets a warning.
        reported = outcome.json()["errors" if outcome.exit else "warnings"]
        named = " ".join(problem["hint"] or "" for problem in reported).replace('"', "").split()
        # Without UNPAUSE, which has no harmless probe, the pause runs out.
        assert rule in named or rule == "+client|unpause", (rule, outcome)


def test_it_works_with_a_password_and_a_round_trip_of_5_ms(cluster, monkeypatch):
    monkeypatch.setenv("OPS", SECRET)
    source, target = server(cluster, password=SECRET), cluster(3, password=SECRET)
    auth = {"password_env": "OPS"}
    move = Move(source, target.form(auth=auth))
    with Distance([source.address, *target.addresses], 0.005) as far:
        source.path, target.path = (
            far.addresses[0],
            target.file("far.yaml", nodes=far.addresses[1:], auth=auth),
        )
        migrate_under_load(move, move.application(big=10_000, password=SECRET), "--password-env", "OPS")
