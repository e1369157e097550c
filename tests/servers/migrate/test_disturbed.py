"""`migrate` is refused, killed or disturbed. Either the target is exact, or the source has every write."""

from __future__ import annotations

import random
import signal
import time

import pytest

from tests.harness.cli import launch, run
from tests.harness.distance import Distance
from tests.harness.marked import wait_until
from tests.harness.resp import Connection, call
from tests.harness.shards import shards
from tests.harness.threads import repeating
from tests.servers.backups import cluster as cluster
from tests.servers.migrate.moves import (
    FENCE,
    IMPATIENT,
    Move,
    answer,
    as_target,
    confirm,
    hint,
    printed,
    quorums,
    server,
    stopped,
)
from tests.servers.pool import finish, problems, read_until


def start_over(move, outcome):
    """Follow the hint of a failed run, which was started with a prompt."""
    words = printed(hint(outcome), "migrate")
    run(words[0], "--yes", *words[1:], timeout=120)


@pytest.mark.parametrize(("shard_count", "to_standalone"), [(0, False), (2, False), (2, True)])
def test_killed_at_random_moments_the_source_has_every_write(cluster, shard_count, to_standalone):
    source = cluster(shard_count).form() if shard_count else server(cluster, replicas=1)
    if to_standalone:
        move = Move(source, as_target(server(cluster)), "--to-standalone")
    else:
        move = Move(source, cluster(2).form())
    chance = random.Random()
    application, words = move.application(big=10_000), ("migrate", source.path, move.target.path, *move.flags)
    with application:
        began = time.monotonic()
        with move.ready("--existing", "discard"):
            until_ready = time.monotonic() - began
        for attempt in range(10):
            # The sleep picks the moment: half of the kills are aimed at the few milliseconds of the cutover.
            with launch(*words, "--existing", "discard", "--yes") as process:
                if attempt % 2:
                    read_until(process, process.stderr, "cutover\n")
                time.sleep(chance.uniform(0, 0.1 if attempt % 2 else until_ready))
                process.kill()
            wait_until(lambda: "-migrate" not in source.ok(0, "CLIENT", "LIST"), "the feed is closed")
            if any(quorums(source)):
                assert move.run("--existing", "discard", exit=3).codes() == ["source-fenced"]
                run(*words, "--undo")
            writes = application.writes
            wait_until(lambda writes=writes: application.writes > writes + 20, "the source serves")
    assert application.differences(source.address) == []
    with application:
        move.run("--existing", "discard")
    assert application.differences(move.target.address) == []


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGINT, signal.SIGHUP])
def test_stopped_right_after_the_fence_it_never_claims_a_complete_target(cluster, number):
    move = Move(server(cluster, replicas=1), cluster(1).form())
    application = move.application()
    with application, move.ready(hold="after") as process:
        answer(process)
        read_until(process, process.stderr, "held")
        process.send_signal(number)
        outcome = finish(process) if number == signal.SIGKILL else confirm(process)
    assert application.differences(move.source.address) == []
    if number != signal.SIGKILL:
        move.assert_source_serves(outcome)
        assert (outcome.exit, quorums(move.source)) == (128 + number, [0, 0])
        return
    assert (outcome.out, quorums(move.source)) == ("", [FENCE, FENCE])
    refused = move.run("--existing", "discard", exit=3)
    assert "the target may be incomplete" in hint(refused)
    run(*printed(hint(refused), "migrate"))
    assert quorums(move.source) == [0, 0]


def test_writes_between_a_pause_that_ran_out_and_the_fence_are_not_lost(cluster):
    move = Move(server(cluster), cluster(2).form())
    application = move.application(big=10_000)
    with application, move.ready(hold="before") as process:
        answer(process)
        read_until(process, process.stderr, "held")
        writes = application.writes
        wait_until(lambda: application.writes > writes + 200, "the pause has run out")
        assert confirm(process).exit == 0
    assert application.differences(move.target.address) == []


def fail_over(nodes):
    replica = shards(nodes.address)[0].replicas[0]
    assert call(replica, "CLUSTER", "FAILOVER") == "OK"
    wait_until(lambda: call(replica, "ROLE")[0] == "master", "the replica has taken over")


@pytest.mark.parametrize("hold", [None, "before", "after"])
@pytest.mark.parametrize("side", ["source", "target"])
def test_after_a_failover_the_source_serves_and_a_second_run_is_exact(cluster, side, hold):
    move = Move(cluster(6).form(replicas=1), cluster(6).form(replicas=1))
    # A node that hears of the demotion before the promotion reports CLUSTERDOWN until the next gossip.
    application = move.application(outage=10)
    with application:
        with move.ready(hold=hold) as process:
            if hold:
                answer(process)
                read_until(process, process.stderr, "held")
            fail_over(getattr(move, side))
            outcome = confirm(process) if hold else stopped(process)
        assert outcome.exit == 5
        assert outcome.codes()[0] in (
            ("source-changed", "feed-lost") if side == "source" else ("primary-changed",)
        )
        move.assert_source_serves(outcome)
        assert quorums(move.source) == [0] * 6
        getattr(move, side).up(getattr(move, side).path, "-q")
        start_over(move, outcome)
    assert application.differences(move.target.address) == []


def test_a_replica_that_was_promoted_unknown_to_its_primary_stops_the_cutover(cluster):
    move = Move(server(cluster, replicas=1), cluster(1).form())
    with move.ready(hold="before") as process:
        answer(process)
        read_until(process, process.stderr, "held")
        move.source.ok(1, "REPLICAOF", "NO", "ONE")
        move.source.ok(1, "SET", "only-here", "1")
        outcome = confirm(process)
    assert outcome.codes() == ["source-changed"]
    move.assert_source_serves(outcome)
    assert quorums(move.source) == [0, 0]


def _move_a_slot(move):
    source = move.source
    source.up(source.file("moved.yaml", nodes=source.entries(weight=[10, 11])), "--rebalance", "-q")


def _evict(move):
    move.target.on_primaries("CONFIG", "SET", "maxmemory-policy", "allkeys-random", "maxmemory", 1)
    wait_until(lambda: move.target.keys() == 0, "the keys are evicted")
    move.target.on_primaries("CONFIG", "SET", "maxmemory", 0)


ACCIDENTS = {
    "flushed source": (
        lambda move: [move.source.on_primaries("FLUSHALL"), move.source.on_key("b", "SET", "b", 1)],
        "source-changed",
    ),
    "moved slots": (_move_a_slot, "source-changed"),
    "flushed target": (lambda move: move.target.on_primaries("FLUSHALL"), "keys-differ"),
    "key deleted on the target": (lambda move: move.target.on_key("a", "DEL", "a"), "keys-differ"),
    "key added on the target": (lambda move: move.target.on_key("z", "SET", "z", 1), "keys-differ"),
    "evicting target": (_evict, "too-little-memory"),
    "restarted target": (lambda move: move.target.servers.restart(0), "primary-changed"),
}


@pytest.mark.parametrize("accident", ACCIDENTS)
def test_an_accident_before_the_cutover_leaves_the_source_serving(cluster, accident):
    move, (cause, code) = Move(cluster(2).form(), cluster(1).form()), ACCIDENTS[accident]
    move.source.on_key("a", "SET", "a", 1)
    with move.ready() as process:
        cause(move)
        outcome = confirm(process)
    assert (outcome.exit, outcome.codes()[0]) == (5, code), outcome
    move.assert_source_serves(outcome)
    move.target.up(move.target.path, "-q")
    start_over(move, outcome)
    run("compare", move.source.path, move.target.path)


@pytest.mark.parametrize(
    ("setting", "code"),
    [("min-replicas-to-write", "target-not-writable"), ("maxmemory", "too-little-memory")],
)
def test_there_is_no_cutover_to_a_target_that_has_begun_to_reject_writes(cluster, setting, code):
    move = Move(server(cluster), cluster(1).form())
    with move.ready() as process:
        move.target.ok(0, "CONFIG", "SET", setting, 1)
        outcome = confirm(process)
    assert outcome.codes() == [code]
    move.assert_source_serves(outcome)


def test_a_wrong_value_on_the_target_is_found_by_the_comparison(cluster):
    move = Move(server(cluster, "--repl-diskless-sync-delay", "1"), cluster(1).form())
    move.source.ok(0, "SET", "order", "right")
    with launch(*move.words("--yes")) as process:
        read_until(process, process.stderr, "attach")
        move.target.ok(0, "SET", "order", "wrong")
        outcome = finish(process)
    assert outcome.codes() == ["keys-differ"]
    assert "'order'" in outcome.json()["errors"][0]["message"]
    move.assert_source_serves(outcome)


def test_discard_refuses_a_target_that_the_application_already_uses(cluster):
    move = Move(server(cluster, "--repl-diskless-sync-delay", "1"), cluster(1).form())
    move.source.ok(0, "SET", "order", "outdated")
    with launch(*move.words("--yes", "--existing", "discard")) as process:
        read_until(process, process.stderr, "attach")
        move.target.ok(0, "SET", "order", "new")
        outcome = finish(process)
    assert (outcome.exit, outcome.codes(), move.target.ok(0, "GET", "order")) == (
        3,
        ["target-has-keys"],
        "new",
    )


def test_a_huge_key_that_keeps_being_rewritten_is_named_and_writes_are_never_paused(cluster):
    move = Move(server(cluster), cluster(1).form())
    with Connection(move.source.address) as client:
        client.call_all(
            [
                ("SADD", "{a}big", *range(10**9 + start, 10**9 + start + 10**4))
                for start in range(0, 10**6, 10**4)
            ]
        )

        def rewrite():
            client.call_all([("RENAME", "{a}big", "{a}old"), ("RENAME", "{a}old", "{a}big")])

        limits = IMPATIENT | {"migrate.postponing._MAX_MINUTES": 0.05}
        with (
            repeating(rewrite, lambda: 0.01),
            move.started("--yes", "--max-pause", "0.1", limits=limits) as process,
        ):
            outcome = finish(process, 120)
    assert (outcome.exit, outcome.codes()) == (4, ["key-too-busy"])
    assert "cutover-postponed" in outcome.codes("warnings")
    assert "{a}" in outcome.json()["errors"][0]["message"]
    stats = move.source.info(0, "commandstats")
    assert "cmdstat_client|unpause" not in stats
    move.assert_source_serves(outcome)


def test_a_source_that_is_too_far_away_is_refused_with_a_pause_that_works(cluster):
    move = Move(server(cluster), cluster(1).form())
    with Distance([move.source.address], 0.04) as far:
        move.source.path = far.addresses[0]
        outcome = move.run("--max-pause", "0.1", "--dry-run", exit=3)
        assert outcome.codes() == ["cannot-follow"]
        move.run(*hint(outcome).split()[-2:])


@pytest.mark.parametrize(
    ("settings", "command", "code"),
    [
        (("--rename-command", "CONFIG", ""), (), "cannot-fence"),
        (("--rename-command", "PSYNC", ""), (), "cannot-follow"),
        ((), ("VADD", "vectors", "VALUES", 1, 1, "first"), "cannot-follow"),
        ((), ("MOVE", "order", 3), "other-databases"),
    ],
)
def test_what_cannot_be_safe_is_refused_with_a_restore_that_works(cluster, settings, command, code):
    move = Move(server(cluster, *settings, kind="redis810"), cluster(1, kind="redis810").form())
    move.source.ok(0, "SET", "order", "1")
    move.source.ok(0, *command or ("PING",))
    for flags in (("--dry-run",), ()):
        outcome = move.run(*flags, exit=3)
        assert (outcome.codes(), outcome.json()["changed"], move.target.keys()) == ([code], False, 0)
    run(*printed(hint(outcome), "restore"))
    assert move.target.ok(0, "GET", "order") == "1"


@pytest.mark.parametrize(
    ("commands", "code"),
    [
        ([("VADD", "vectors", "VALUES", 1, 1, "first")], "cannot-follow"),
        ([("SELECT", 3), ("RPUSH", "jobs", 1), ("LPOP", "jobs")], "other-databases"),
    ],
)
def test_if_that_begins_during_the_run_its_hint_brings_back_no_deleted_key(cluster, commands, code):
    move = Move(server(cluster, kind="redis810"), cluster(1, kind="redis810").form())
    move.source.ok(0, "MSET", "order", 1, "deleted", 1)
    with move.ready() as process, Connection(move.source.address) as client:
        client.call_all(commands)
        outcome = stopped(process)
    assert (outcome.exit, outcome.codes()) == (5, [code])
    move.source.ok(0, "DEL", "deleted")
    run(*printed(hint(outcome), "call"))
    run("restore", move.source.path, move.target.path)
    run("compare", move.source.path, move.target.path)


def test_common_mistakes_are_refused_before_any_change(cluster):
    source, target = server(cluster, replicas=2), cluster(4).form(replicas=1)
    move = Move(source, target)
    source.ok(0, "SET", "order", "1")

    def refusal(old, new, *flags):
        outcome = run("migrate", old, new, "--yes", "-o", "json", *flags, exit=3)
        return *outcome.codes(), hint(outcome)

    assert refusal(source.addresses[1], target.path) == (
        "cannot-follow",
        f"name its primary, {source.address}",
    )
    assert refusal(target.address, target.path, "--existing", "discard")[0] == "named-twice"
    full = cluster(1).form()
    full.ok(0, "SET", "order", "1")
    assert (
        refusal(target.path, full.path, "--existing", "discard")[1]
        == "name the source first, and the target last"
    )
    with Connection(source.address) as worker:
        worker.call("SELECT", 2)
        assert refusal(source.path, target.path)[0] == "other-databases"
    source.ok(2, "CONFIG", "SET", "min-replicas-max-lag", 0)
    assert refusal(source.path, target.path)[0] == "cannot-fence"
    source.ok(2, "CONFIG", "SET", "min-replicas-max-lag", 10)
    with move.ready():
        assert "another 'migrate'" in run("migrate", source.path, full.path, "--yes", exit=3).err
    target.servers.kill(3)
    assert refusal(source.path, target.path, "--existing", "discard")[0] == "replica-behind"
    source.ok(2, "ACL", "SETUSER", "default", ">other", "resetpass", ">other")
    assert refusal(source.path, full.path, "--existing", "discard")[0] == "cannot-fence"
    assert (full.keys(), source.ok(0, "SET", "order", "2")) == (1, "OK")


def test_the_hint_to_start_over_does_not_repeat_a_command_with_a_password(cluster):
    move = Move(server(cluster), cluster(1).form())
    with move.ready("--", "true", "redis://default:s3cret@10.0.0.1") as process:
        move.target.on_key("z", "SET", "z", 1)
        outcome = confirm(process)
    [problem] = problems(outcome)
    assert problem["hint"].endswith("rerun the same command with '--existing discard' before '--'")
    assert "s3cret" not in outcome.out + outcome.err
