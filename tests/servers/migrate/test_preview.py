"""`migrate` says beforehand what will happen."""

from __future__ import annotations

import re

import pytest

from tests.harness.cli import run
from tests.harness.marked import wait_until
from tests.harness.resp import Connection
from tests.harness.terminal import answered
from tests.harness.threads import repeating
from tests.servers.backups import cluster as cluster
from tests.servers.migrate.moves import (
    Move,
    answer,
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
