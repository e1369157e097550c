"""Before the pause, trouble that passes only delays `migrate`. Trouble that loses writes ends it."""

from __future__ import annotations

import random
from contextlib import ExitStack
from itertools import count
from threading import Thread

import pytest

from clusterboot.wire.socket_options import DROP_SECONDS
from tests.harness.cli import launch, run
from tests.harness.marked import wait_until
from tests.harness.packet_loss import CAN_DROP, needs_packet_loss
from tests.harness.resp import Connection, call
from tests.harness.threads import repeating
from tests.servers.acl_users import SECRET
from tests.servers.backups import LIBRARY
from tests.servers.backups import cluster as cluster
from tests.servers.migrate.moves import (
    FENCE,
    Move,
    answer,
    as_target,
    behind_proxy,
    calls,
    confirm,
    documented_rules,
    hint,
    log_in,
    printed,
    quorums,
    server,
    stopped,
)
from tests.servers.pool import finish, read_until

BIG_BACKLOG = ("--repl-backlog-size", "200mb")
# Longer than every limit for a single reply outside these commands.
SILENCE = 7
# Outside the soak, clusterboot gives up on a dropped connection this soon.
DROP = 4
QUICK_DROPS = {"wire.socket_options.DROP_SECONDS": DROP}


def keep_busy(nodes, seconds):
    """Start a script that keeps the first node busy, and return once the node says so."""
    nodes.ok(0, "CONFIG", "SET", "lua-time-limit", 10)
    script = "local start = redis.call('TIME')[1] while redis.call('TIME')[1] - start <= 0 + ARGV[1] do end"
    Thread(target=call, args=(nodes.address, "EVAL", script, 0, seconds), kwargs={"timeout": 60}).start()
    wait_until(lambda: nodes.call(0, "PING").startswith("BUSY"), "the script runs")


def make_trouble(chance, networks, max_stall):
    """Cause one random kind of trouble on one or both sides. Return how long it lasts."""
    seconds = chance.uniform(0, 1)
    kind = chance.choice(("reset", "reset", "reset", "stall"))
    if kind == "stall" and chance.random() < 0.5:
        seconds = chance.uniform(max_stall / 2, max_stall)
    for network in chance.sample(networks, chance.choice((1, 1, 2))):
        if chance.random() < 0.5:
            network.deliver_late()
        if kind == "stall":
            network.stall(seconds)
        else:
            network.reset(seconds * chance.choice((0, 1)), swallowing=chance.choice((0, 0.1, 0.3)))
    return seconds


KINDS = [
    ("redis70", "valkey91"),
    ("redis62", "redis810"),
    ("valkey80-tls", "valkey80-tls"),
    ("redis810",) * 2,
]
SEEDS = [
    *((seed, SILENCE, DROP) for seed in range(3)),
    *(pytest.param(seed, 20, DROP_SECONDS, marks=pytest.mark.soak) for seed in range(100, 130)),
]


@pytest.mark.parametrize(("seed", "max_stall", "drop_seconds"), SEEDS)
def test_through_random_trouble_no_write_is_lost_doubled_or_brought_back(
    cluster, seed, max_stall, drop_seconds
):
    chance = random.Random(seed)
    old, new = KINDS[seed % len(KINDS)]
    is_cluster = seed % 3 == 0
    source = (
        cluster(2, *BIG_BACKLOG, kind=old).form() if is_cluster else server(cluster, *BIG_BACKLOG, kind=old)
    )
    target = cluster(2, "--maxmemory", chance.choice(("0", "1gb")), kind=new).form()
    move = Move(source, target, "--max-pause", "5", *chance.choice(((), ("--existing", "discard"))))
    application = move.application(keys=20_000, big=10_000, seed=seed)
    with ExitStack() as stack:
        networks = [stack.enter_context(behind_proxy(side)) for side in (source, target)]
        to_target = networks[1]
        lasts = 0.0
        troubles = count()
        first_drop = chance.randrange(4)

        def trouble():
            nonlocal lasts
            if CAN_DROP and (next(troubles) == first_drop or chance.random() < 0.05):
                to_target.drop()
                # Often, nothing else ends the silence before clusterboot has to notice it.
                lasts = chance.choice((1, drop_seconds))
            else:
                lasts = make_trouble(chance, networks, max_stall)

        limits = {"wire.socket_options.DROP_SECONDS": drop_seconds}
        with application, move.started(limits=limits) as process:
            read_until(process, process.stderr, "check:")
            with repeating(trouble, lambda: lasts + chance.uniform(0.3, 1.2)):
                read_until(process, process.stderr, "--undo", seconds=600)
                resets = sum(network.resets for network in networks)
                wait_until(
                    lambda: sum(network.resets for network in networks) > resets + 2, "it has followed", 300
                )
                wait_until(lambda: to_target.drops or not CAN_DROP, "connections were dropped", 300)
            networks[0].reset(1)  # the run has to notice these on its way to the pause
            if CAN_DROP and seed % 2:
                to_target.drop()
            else:
                to_target.reset(1)
            outcome = confirm(process)
            assert outcome.exit == 0, outcome
            wait_until(lambda: application.on_target > 50, "the clients have switched")
            for network in networks:
                network.deliver_late()
    assert application.differences(target.address) == []


@pytest.mark.parametrize("command", ["migrate", "restore", "compare"])
def test_a_silent_target_with_maxmemory_and_a_busy_source_are_waited_for(cluster, command):
    source, target = server(cluster), cluster(1, "--maxmemory", "1gb").form()
    source.ok(0, "DEBUG", "POPULATE", 20_000)
    if command == "compare":
        run("restore", source.path, target.path)
    with behind_proxy(source) as to_source, behind_proxy(target) as to_target:
        to_source.before(b"DUMP\r\n$8", lambda: keep_busy(source, 1))
        to_source.after(b"DUMP\r\n$8", lambda: to_target.stall(SILENCE + 2))
        flags = ("--yes",) if command == "migrate" else ()
        outcome = run(command, source.path, target.path, "-o", "json", *flags)
    assert (outcome.json()["keys"], outcome.codes("warnings")) == (20_000, [])
    assert "running a script" in outcome.err
    run("compare", source.path, target.path)


def test_restore_counts_each_key_once_if_a_script_interrupts_its_batch(cluster):
    source, target = server(cluster), cluster(1).form()
    source.ok(0, "DEBUG", "POPULATE", 20_000, "key", 1000)
    target.ok(0, "CONFIG", "SET", "lua-time-limit", 1)
    script = "for n = 1, 2000000 do end"
    with launch("restore", source.path, target.path, "-o", "json") as process:
        read_until(process, process.stderr, "copy:")
        with repeating(lambda: target.call(0, "EVAL", script, 0), lambda: 0.002):
            outcome = finish(process)
    assert (outcome.exit, outcome.json()["keys"], outcome.json()["kept"]) == (0, 20_000, 0), outcome


def test_compare_continues_after_a_reset(cluster):
    source, target = server(cluster), cluster(2).form()
    source.ok(0, "DEBUG", "POPULATE", 20_000)
    run("restore", source.path, target.path)
    source.ok(0, "SET", "key:7", "other")
    with behind_proxy(source) as to_source, behind_proxy(target) as to_target:
        to_source.after(b"SCAN\r\n$1\r\n0", to_source.reset)
        to_target.after(b"DUMP\r\n$8", lambda: to_target.reset(0.5))
        document = run("compare", source.path, target.path, "-o", "json", exit=6).json()
    assert (to_source.resets, to_target.resets) == (1, 1)
    assert (document["keys"], [row["key"] for row in document["differences"]]) == (20_000, ["key:7"])


def test_a_request_that_arrives_late_does_not_overwrite_a_newer_value(cluster):
    move = Move(server(cluster), cluster(1).form())
    source, target = move.source, move.target
    with behind_proxy(target) as network, move.ready() as process:
        network.before(b"outdated", network.reset)
        source.ok(0, "MSET", "order", "outdated", "{order}deleted", "outdated")
        wait_until(lambda: target.ok(0, "GET", "{order}deleted"), "the keys are sent again")
        network.before(b"answer", network.reset)
        source.ok(0, "FUNCTION", "LOAD", LIBRARY)
        wait_until(lambda: target.ok(0, "FUNCTION", "LIST"), "the library is sent again")
        source.ok(0, "SET", "order", "new")
        source.ok(0, "DEL", "{order}deleted")
        assert confirm(process).exit == 0
        network.deliver_late()
        wait_until(lambda: target.info(0, "clients")["connected_clients"] == "1", "the requests have run")
    assert network.resets == 2
    assert target.ok(0, "GET", "order") == "new"
    assert target.ok(0, "KEYS", "*") == ["order"]


@needs_packet_loss
def test_a_dropped_connection_is_replaced_and_its_request_never_runs(cluster):
    move = Move(server(cluster), cluster(1).form())
    source, target = move.source, move.target
    with behind_proxy(target) as network, move.ready(limits=QUICK_DROPS) as process:
        network.before(b"outdated", network.drop)
        source.ok(0, "SET", "order", "outdated")
        wait_until(lambda: target.ok(0, "GET", "order"), "the key is sent again")
        source.ok(0, "SET", "order", "new")
        assert confirm(process).exit == 0
        network.deliver_late()
        wait_until(lambda: target.info(0, "clients")["connected_clients"] == "1", "the requests have run")
    assert (network.drops, target.ok(0, "GET", "order")) == (1, "new")


@needs_packet_loss
def test_a_connection_that_is_dropped_while_it_opens_is_replaced(cluster):
    move = Move(server(cluster), cluster(1).form())
    move.source.ok(0, "SET", "order", 1)
    with behind_proxy(move.target) as network:
        network.before(b"CLIENT\r\n$2\r\nID", network.drop)
        with move.ready(limits=QUICK_DROPS) as process:
            assert confirm(process).exit == 0
    assert (network.drops, move.target.ok(0, "GET", "order")) == (1, "1")


@needs_packet_loss
@pytest.mark.parametrize("denied", ["-client|id", "-client|kill"])
def test_connections_that_could_not_be_replaced_survive_a_blackout(cluster, denied):
    move = Move(server(cluster), cluster(1).form())
    source, target = move.source, move.target
    target.ok(0, "ACL", "SETUSER", "default", denied)
    with (
        behind_proxy(source) as to_source,
        behind_proxy(target) as to_target,
        move.ready(limits=QUICK_DROPS) as process,
    ):
        source.ok(0, "SET", "order", 1)
        wait_until(lambda: target.ok(0, "GET", "order"), "the writing connection is open")
        to_target.black_out(DROP + 2)
        to_source.after(b"DUMP", lambda: to_source.black_out(DROP + 2))
        source.ok(0, "SET", "order", 2)
        wait_until(lambda: target.ok(0, "GET", "order") == "2", "the blackout is over")
        assert confirm(process).exit == 0
    assert source.info(0, "stats")["sync_partial_ok"] == "0", "the feed has stayed open"


@needs_packet_loss
def test_a_dropped_connection_that_cannot_be_replaced_is_named_and_the_hint_helps(cluster):
    move = Move(server(cluster), cluster(1).form())
    source, target = move.source, move.target
    target.ok(0, "ACL", "SETUSER", "default", "-client|kill")
    source.ok(0, "SET", "order", "first")
    with behind_proxy(target) as network:
        network.before(b"first", network.drop)
        with move.started(limits=QUICK_DROPS | {"runner.access._DEFAULT_SECONDS": 2 * DROP}) as process:
            outcome = finish(process)
        assert outcome.named() == [("connection-lost", network.addresses[0], None)], outcome
        move.assert_source_serves(outcome)
        [grant] = [line for line in hint(outcome).splitlines() if "ACL SETUSER" in line]
        target.ok(0, *grant.replace("'", "").replace('"', "").split())
        network.before(b"first", network.drop)
        with move.ready(limits=QUICK_DROPS) as process:
            assert confirm(process).exit == 0
    assert (network.drops, target.ok(0, "GET", "order")) == (2, "first")


@needs_packet_loss
def test_a_dropped_feed_ends_the_run_and_is_named(cluster):
    move = Move(server(cluster), cluster(1).form())
    limits = QUICK_DROPS | {"migrate.feed.OUTAGE_SECONDS": 1}
    with behind_proxy(move.source) as network, move.ready(limits=limits) as process:
        network.drop()
        move.source.ok(0, "SET", "order", 1)
        outcome = stopped(process)
    assert (outcome.exit, outcome.codes()) == (5, ["feed-lost"])
    assert "firewall" in hint(outcome)
    move.assert_source_serves(outcome)


@needs_packet_loss
def test_a_fence_without_a_reply_may_still_arrive_and_the_hint_lifts_it(cluster):
    move = Move(server(cluster), cluster(1).form())
    source = move.source
    with behind_proxy(source) as network:
        network.before(b"%d" % FENCE, network.drop)
        outcome = move.run(exit=5)
        assert (outcome.json()["fenced"], quorums(source)) == (True, [0])
        assert "may be fenced" in hint(outcome)
        network.deliver_late()
        wait_until(lambda: quorums(source) == [FENCE], "the fence arrives")
        run(*printed(hint(outcome), "migrate"))
    assert source.ok(0, "SET", "order", 1) == "OK"


def test_a_replay_whose_reply_is_lost_is_not_doubled(cluster):
    move = Move(server(cluster), cluster(1).form())
    source, target = move.source, move.target
    source.ok(0, "HSET", "stock", "padding", random.randbytes(20_000))
    with behind_proxy(target) as network, move.ready() as process:
        source.ok(0, "HINCRBY", "stock", "sold", 1)
        wait_until(lambda: target.ok(0, "HGET", "stock", "sold") == "1", "the key is replayed from now on")
        network.after(b"HINCRBY", network.reset)
        source.ok(0, "HINCRBY", "stock", "sold", 1)
        wait_until(lambda: network.resets, "the reply is lost")
        assert confirm(process).exit == 0
    assert target.ok(0, "HGET", "stock", "sold") == "2"


def test_the_feed_resumes_and_its_dead_connection_is_not_another_run(server_kind, cluster):
    move = Move(
        server(cluster, kind=server_kind), as_target(server(cluster, kind=server_kind)), "--to-standalone"
    )
    source = move.source
    with behind_proxy(source) as network, move.ready() as process:
        network.reset(1, swallowing=0.2)
        source.ok(0, "SET", "missed", 1)
        wait_until(lambda: move.target.ok(0, "GET", "missed"), "the feed has resumed")
        assert source.ok(0, "CLIENT", "LIST").count("name=clusterboot-migrate") == 2
        outcome = confirm(process)
    assert (outcome.exit, outcome.codes("warnings")) == (0, []), outcome
    stats = source.info(0, "stats")
    assert (stats["sync_full"], stats["sync_partial_ok"]) == ("1", "1")


def test_a_resumed_feed_still_knows_its_database(cluster):
    move = Move(server(cluster), cluster(1).form())
    with move.ready() as process, Connection(move.source.address) as client:
        client.call_all([("SELECT", 3), ("FUNCTION", "LOAD", LIBRARY), ("EVAL", "return 1", 0)])
        client.call("EVAL", "redis.call('PUBLISH', 'news', 1)", 0)
        wait_until(lambda: move.target.ok(0, "FUNCTION", "LIST"), "the feed has got this far")
        client.call("CLIENT", "KILL", "TYPE", "replica")
        client.call_all([("MULTI",), ("RPUSH", "jobs", 1), ("LPOP", "jobs"), ("EXEC",)])
        assert stopped(process).codes() == ["other-databases"]


def test_if_the_backlog_lacks_the_missed_writes_the_run_ends_without_a_fork(cluster):
    move = Move(server(cluster), cluster(1).form())
    source = move.source
    with behind_proxy(source) as network:
        with move.ready() as process:
            network.reset(60)
            for number in range(30):
                source.ok(0, "SET", number, "x" * 100_000)
            network.deliver_late()  # a dead feed would keep its part of the backlog
            wait_until(
                lambda: (
                    source.ok(0, "SET", "more", "x" * 100_000)
                    and int(source.info(0, "replication")["repl_backlog_first_byte_offset"]) > 10_000
                ),
                "the backlog is trimmed",
            )
            network.reset()  # this ends the refusals
            outcome = stopped(process)
        assert (outcome.exit, outcome.codes(), source.info(0, "stats")["sync_full"]) == (
            5,
            ["feed-lost"],
            "1",
        )
        assert "repl-backlog-size" in hint(outcome)
        move.assert_source_serves(outcome)
        words = printed(hint(outcome), "migrate")
        run(words[0], "--yes", *words[1:])
    run("compare", source.path, move.target.path)


@pytest.mark.parametrize("side", ["source", "target"])
def test_a_server_that_restarts_during_a_reset_ends_the_run_and_loses_no_client(cluster, side):
    move = Move(server(cluster), as_target(server(cluster)), "--to-standalone")
    nodes = getattr(move, side)
    with behind_proxy(nodes) as network, move.ready() as process:
        network.reset(60, swallowing=0.2)
        move.source.ok(0, "SET", "order", 1)
        read_until(process, process.stderr, "waiting for")
        nodes.servers.restart(0)
        network.reset()
        outcome = stopped(process)
    assert outcome.exit == 5
    assert outcome.codes()[0] in ("source-changed", "primary-changed", "feed-lost")  # whichever is seen first
    assert calls(nodes, "client|kill") == 0  # in a new process, the old ID belongs to somebody else
    move.assert_source_serves(outcome)


def test_trouble_that_lasts_ends_the_run_with_its_cause(cluster):
    move = Move(server(cluster), cluster(1).form())
    with move.ready(limits={"wire.outages.OUTAGE_SECONDS": 1}) as process:
        move.target.servers.kill(0)
        move.source.ok(0, "SET", "order", 1)
        outcome = stopped(process)
    assert (outcome.exit, outcome.codes()) in ((5, ["connection-lost"]), (5, ["connection-refused"])), outcome
    move.assert_source_serves(outcome)


@pytest.mark.soak  # it waits out the whole minute
def test_a_target_that_stays_silent_ends_the_run(cluster):
    move = Move(server(cluster), as_target(server(cluster)), "--to-standalone")
    move.target.ok(0, "ACL", "SETUSER", "ops", "on", f">{SECRET}", "~*", "+@all")
    with (
        behind_proxy(move.target, auth={"username": "ops", "password": SECRET}) as network,
        move.ready() as process,
    ):
        network.stall(1000)
        polls = calls(move.source, "info")
        wait_until(lambda: calls(move.source, "info") > polls + 400, "the first write comes seconds later")
        move.source.ok(0, "SET", "order", 1)
        process.wait(120)
        outcome = finish(process)
    assert "not-answering" in outcome.codes()
    move.assert_source_serves(outcome)


def test_without_the_right_to_kill_a_lost_write_ends_the_run_and_its_hint_helps(cluster, monkeypatch):
    monkeypatch.setenv("OPS", SECRET)
    move = Move(server(cluster), cluster(1).form())
    source, target = move.source, move.target
    log_in(source, documented_rules("migrate-source"))
    log_in(target, documented_rules("migrate-target"))
    source.ok(0, "SET", "order", "first")
    auth = {"username": "ops", "password_env": "OPS"}
    with behind_proxy(source, auth=auth) as to_source, behind_proxy(target, auth=auth) as to_target:

        def cause_resets():
            to_source.after(b"PSYNC\r\n$1\r\n?", to_source.reset)  # reading needs no further right
            to_target.before(b"first", to_target.reset)

        cause_resets()
        outcome = move.run(exit=5)
        assert (outcome.codes(), calls(target, "client|kill")) == (["connection-lost"], 0)
        move.assert_source_serves(outcome)
        [grant] = [line for line in hint(outcome).splitlines() if "ACL SETUSER" in line]
        target.ok(0, *grant.replace("'", "").replace('"', "").split())
        to_source.deliver_late()
        wait_until(lambda: "-migrate" not in source.ok(0, "CLIENT", "LIST"), "the old feed is closed")
        cause_resets()
        run(*printed(hint(outcome), "migrate"))
    assert (to_target.resets, target.ok(0, "GET", "order")) == (2, "first")


def test_idle_connections_that_are_reset_after_the_last_checks_do_not_end_the_cutover(cluster):
    move = Move(server(cluster), cluster(2).form(replicas=1))
    with (
        behind_proxy(move.source) as to_source,
        behind_proxy(move.target) as to_target,
        move.ready() as process,
    ):
        to_source.before(b"CLIENT\r\n$4\r\nLIST", to_target.reset)
        outcome = confirm(process)
    assert (outcome.exit, to_target.resets) == (0, 1), outcome


def test_a_reset_in_the_pause_is_not_waited_out(cluster):
    move = Move(server(cluster), cluster(1).form())
    with behind_proxy(move.target) as network, move.ready(hold="after") as process:
        answer(process)
        read_until(process, process.stderr, "held")
        network.reset()
        outcome = confirm(process)
    assert (outcome.exit, outcome.codes()) == (5, ["connection-lost"])
    move.assert_source_serves(outcome)


def test_a_late_reply_from_redis_62_does_not_extend_a_ttl(cluster):
    move = Move(server(cluster, kind="redis62"), cluster(1, kind="redis70").form())
    with behind_proxy(move.source) as network, move.ready() as process:
        network.after(b"PTTL\r\n$7\r\nsession", lambda: network.stall(4))
        move.source.ok(0, "SET", "session", 1, "EX", 1000)
        wait_until(lambda: move.target.ok(0, "GET", "session"), "the key is copied")
        assert confirm(process).exit == 0
    run("compare", move.source.path, move.target.path)
