"""`migrate` says beforehand what will happen."""

from __future__ import annotations

import re

import pytest

from tests.harness.cli import run
from tests.harness.distance import Distance
from tests.harness.marked import wait_until
from tests.harness.resp import Connection
from tests.harness.terminal import answered
from tests.harness.threads import repeating
from tests.servers.backups import cluster as cluster
from tests.servers.migrate.moves import (
    Move,
    answer,
    as_target,
    confirm,
    server,
)
from tests.servers.pool import problems, read_until


def test_discarded_keys_are_counted_and_deleted_only_with_consent(cluster):
    source, target = server(cluster), cluster(1).form()
    source.ok(0, "DEBUG", "POPULATE", 50)
    target.ok(0, "DEBUG", "POPULATE", 1250)
    words = ("migrate", source.path, target.path, "--existing", "discard")
    assert "would delete 1,200 keys that the source lacks, and overwrite 50" in run(*words, "--dry-run").out
    assert run(*words, "--dry-run", "-o", "json").json()["deleted"] == 1200
    status, screen = answered(*words, prompt="delete 1,200 keys", text="\n")
    assert (status, target.keys(), source.info(0, "stats")["sync_full"]) == (3, 1250, "0"), screen
    status, screen = answered(*words, prompt="delete 1,200 keys", text="y\ny\n")
    assert (status, target.keys()) == (0, 50), screen
    assert "deleted 1,200 keys that the source lacks, and overwrote 50" in screen


def test_ttls_from_redis_62_do_not_shrink_while_the_question_waits(cluster):
    move = Move(server(cluster, kind="redis62"), cluster(1, kind="redis70").form(), "--existing", "discard")
    move.source.ok(0, "SET", "clock", 1, "EX", 1000)
    move.target.ok(0, "SET", "old", 1)
    with move.started() as process:
        read_until(process, process.stderr, "counting the keys")
        left = move.source.ok(0, "TTL", "clock")
        wait_until(lambda: move.source.ok(0, "TTL", "clock") <= left - 3, "the user has thought about it")
        answer(process)
        read_until(process, process.stderr, "--undo")
        move.source.ok(0, "SET", "session", 1, "EX", 1000)
        assert confirm(process).json()["deleted"] == 1
    run("compare", move.source.path, move.target.path)


@pytest.mark.parametrize("kind", ["redis62", "valkey91"])
def test_multi_key_commands_are_named_but_not_those_of_clusterboot(cluster, kind):
    move = Move(server(cluster, kind=kind), cluster(1, kind=kind).form())
    move.source.ok(0, "RPUSH", "default", "a", "b")
    for _ in range(2):
        assert move.run("--dry-run").codes("warnings") == []
    move.source.ok(0, "BRPOP", "critical", "default", 1)
    move.source.ok(0, "DEL", "one")

    def named(outcome):
        [problem] = problems(outcome, "warnings", "commands-limited")
        return set(re.findall(r"([A-Z]+) \(", problem["message"]))

    assert named(move.run("--dry-run")) == {"BRPOP", "DEL"}
    assert named(move.run()) == {"BRPOP"}  # the feed would show a DEL that spans slots


def test_a_dry_run_shows_the_write_rate_and_warns_if_it_is_too_high(cluster):
    move = Move(server(cluster), cluster(1).form())
    with Connection(move.source.address) as client:
        with repeating(lambda: client.call_all([("GET", "a"), ("LPOP", "empty")]), lambda: 0.01):
            assert move.run("--dry-run").json()["writes_per_second"] == 0
        flood = "for n = 1, 10000 do redis.call('INCR', 'a') end"
        with repeating(lambda: client.call("EVAL", flood, 0), lambda: 0.01):
            outcome = move.run("--dry-run", "--max-pause", "10")
    assert outcome.json()["writes_per_second"] > 0
    assert "too-many-writes" in outcome.codes("warnings")


def test_keys_that_are_written_while_the_question_waits_are_kept_even_after_a_save(cluster):
    move = Move(server(cluster), cluster(1).form(), "--existing", "discard")
    move.source.ok(0, "SET", "order", 1)
    move.target.ok(0, "SET", "order", 1)
    with move.started() as process:
        screen = ""
        while "[y/N]" not in screen:
            character = process.stderr.read(1)
            assert character, screen
            screen += character
        move.target.ok(0, "SET", "order", "new")
        move.target.ok(0, "SAVE")
        outcome = confirm(process)
    assert (outcome.exit, outcome.codes()) == (3, ["target-has-keys"])
    assert move.target.ok(0, "GET", "order") == "new"


def test_a_dry_run_says_how_long_the_backlog_lasts_and_changes_no_setting(cluster):
    move = Move(server(cluster), cluster(1).form())
    assert move.run("--dry-run").json()["backlog_seconds"] is None
    before = move.source.settings(0)
    with repeating(lambda: move.source.ok(0, "SET", "page", "x" * 10_000), lambda: 0.01):
        outcome = move.run("--dry-run")
        text = " ".join(run("migrate", move.source.path, move.target.path, "--dry-run").out.split())
    document = outcome.json()
    rate = document["write_bytes_per_second"]
    assert document["backlog_seconds"] == round(int(before["repl-backlog-size"]) / rate, 1)
    assert (document["backlog_bytes_for_a_minute"], outcome.codes("warnings")) == (60 * rate, [])
    assert move.source.settings(0) == before
    move.source.ok(
        0, "CONFIG", "SET", *re.search(r"a minute needs '(repl-backlog-size) (\w+)'", text).groups()
    )


def test_a_dry_run_gives_no_figure_for_scripts_until_the_source_has_a_backlog(cluster):
    move = Move(server(cluster), cluster(1).form())
    figures = ("backlog_seconds", "backlog_bytes_for_a_minute", "write_bytes_per_second")
    script = "redis.call('SET', 'page', string.rep('x', 10000))"
    with repeating(lambda: move.source.call(0, "EVAL", script, 0), lambda: 0.01):
        document = move.run("--dry-run").json()
        assert [document[name] for name in figures] == [None] * 3
        assert "is unknown" in run("migrate", move.source.path, move.target.path, "--dry-run").out
        move.source.ok(0, "CONFIG", "SET", "repl-diskless-sync-delay", 0)
        replica = server(cluster, "--replicaof", "127.0.0.1", str(move.source.ports[0]))
        replica.until(lambda: replica.info(0, "replication")["master_link_status"] == "up", "it is in sync")
        document = move.run("--dry-run").json()
    assert document["write_bytes_per_second"] > 5000 * document["writes_per_second"] > 0


def test_a_distant_target_gets_a_warning_at_once_with_a_pause_that_works(cluster):
    move = Move(server(cluster), server(cluster, "--maxmemory", "1gb"), "--to-standalone")
    with Distance([move.target.address], 0.1) as far:
        move.target.path = move.target.file("far.yaml", nodes=far.addresses)
        [warned] = problems(move.run("--dry-run", "--max-pause", "1.5"), "warnings", "pause-too-short")
        with move.started("--max-pause", "1.5") as process:
            assert "attach" not in read_until(process, process.stderr, "pause-too-short")
        application = move.application(big=10_000)
        with application:
            outcome = move.run(*warned["hint"].split()[-2:])
    assert "pause-too-short" not in outcome.codes("warnings")
    assert application.differences(move.target.address) == []


@pytest.mark.parametrize(
    ("old", "new", "code"),
    [("redis70", "redis810", "versions-cannot-load"), ("valkey91", "valkey91", "target-not-writable")],
)
def test_it_says_beforehand_if_there_is_no_way_back_and_so_does_the_recipe(cluster, old, new, code):
    move = Move(as_target(server(cluster, kind=old)), cluster(1, kind=new).form())
    move.source.ok(0, "SET", "order", 1)
    is_one_way = code == "versions-cannot-load"
    assert (
        "no way back" in run("migrate", move.source.path, move.target.path, "--dry-run").out
    ) == is_one_way
    words = ("migrate", move.source.path, move.target.path)
    status, screen = answered(*words, prompt="Cut over now?", text="y\n")
    assert (status, "no way back" in screen.partition("Cut over now?")[0]) == (0, is_one_way), screen
    back = (move.target.path, move.source.path, "--existing", "discard", "--to-standalone", "--dry-run")
    assert run("migrate", *back, "-o", "json", exit=None).codes() == [code]
