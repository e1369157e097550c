"""A restart changes nothing: emptied nodes stay empty, moved keys stay exact, and last copies stay."""

from __future__ import annotations

import shlex
from contextlib import suppress

import pytest

from tests.harness.marked import wait_until
from tests.harness.resp import Connection
from tests.harness.servers import AOF
from tests.servers.acl_users import OPS, allow, for_rebalance
from tests.servers.conftest import Start
from tests.servers.pool import Nodes, problems, run, up_with_signal
from tests.servers.roll.service_manager import Unit

QUICK = ("--repl-diskless-sync-delay", "0")
PLAIN = (*AOF, "--aof-use-rdb-preamble", "no")
LIBRARY = "#!lua name=price\nredis.register_function('price', function() return 1 end)"
KEYS = [f"{{b}}{number}" for number in range(20)]  # in slot 3300


def pair(start: Start, kind: str, *options: str) -> Nodes:
    """Return a primary and its replica, with keys and a function, also in their files."""
    nodes = start(2, kind=kind, extra=(*QUICK, *options))
    nodes.ready_up(nodes.file(replicas=1))
    for key in KEYS:
        nodes.ok(0, "SET", key, "old")
    nodes.call(0, "FUNCTION", "LOAD", LIBRARY)
    nodes.wait_replicated(0)
    for index in range(2):
        nodes.ok(index, "SAVE")
    return nodes


def restart(nodes: Nodes, index: int) -> None:
    """Kill a server once it has finished its files, and start it again. A shutdown would save dump.rdb."""
    idle = {"rdb_bgsave_in_progress": "0", "aof_rewrite_in_progress": "0", "aof_rewrite_scheduled": "0"}
    nodes.until(lambda: idle.items() <= nodes.info(index, "persistence").items(), "the files are written")
    nodes.servers.restart(index)


def contents(nodes: Nodes, index: int) -> tuple[int, int]:
    return nodes.ok(index, "DBSIZE"), int(nodes.info(index, "memory").get("number_of_libraries", 0))


def two_primaries(nodes: Nodes, **keys: object):
    entries = nodes.entries(role=["primary"] * 2, slots=[None, "3300"])
    return nodes.file(nodes=entries, primaries=2, **keys)


def retiring(nodes: Nodes, **keys: object):
    return nodes.file(nodes=nodes.addresses[:1], retire=nodes.addresses[1:], **keys)


@pytest.mark.parametrize("options", [AOF, ()], ids=["AOF", "only a dump.rdb"])
@pytest.mark.about("leaving")
def test_a_retired_replica_restarts_empty(start: Start, server_kind: str, options) -> None:
    nodes = pair(start, server_kind, *options)
    assert "disk-outdated" not in nodes.up(retiring(nodes), "--rebalance", "-o", "json").codes("warnings")
    nodes.servers.restart(1)
    assert contents(nodes, 1) == (0, 0)


@pytest.mark.about("growing")
def test_a_new_primary_does_not_replay_its_former_shard_even_if_the_run_is_killed(
    start: Start, server_kind: str
) -> None:
    nodes = pair(start, server_kind, *AOF)
    file = two_primaries(nodes)
    # The other versions need a hard reset, and the primary forgets the replica first.
    emptying_change = 1 if nodes.servers.kind in ("redis62", "redis70", "valkey91") else 2
    assert up_with_signal(file, emptying_change, "sent", "--rebalance").exit == -9
    nodes.until(lambda: nodes.ok(1, "ROLE")[0] == "master", "the last change has emptied the replica")
    for key in KEYS[:10]:
        nodes.ok(0, "DEL", key)
    nodes.ok(0, "SET", KEYS[10], "new")
    nodes.ready_up(file, "--rebalance")
    restart(nodes, 1)
    run("status", file, "--wait", "30")
    assert nodes.ok(1, "MGET", *KEYS) == [*[None] * 10, "new", *["old"] * 9]


@pytest.mark.parametrize("options", [AOF, ()], ids=["AOF", "only a dump.rdb"])
@pytest.mark.about("clusterboot")
def test_flushed_nodes_restart_empty(start: Start, server_kind: str, options) -> None:
    nodes = pair(start, server_kind, *options)
    run("down", nodes.file(), "--reset", "--flush", "--yes")
    for index in range(2):
        nodes.servers.restart(index)
        assert contents(nodes, index) == (0, 0)


@pytest.mark.about("clusterboot")
def test_a_dump_from_before_a_flushall_is_kept_with_a_warning(start: Start, server_kind: str) -> None:
    nodes = pair(start, server_kind)
    nodes.ok(0, "FLUSHALL")
    nodes.wait_replicated(0)
    assert "disk-outdated" in run("down", nodes.file(), "--reset", "--flush", "--yes").err
    nodes.servers.restart(0)
    assert nodes.ok(0, "DBSIZE") == len(KEYS)


@pytest.mark.about("atomic")
@pytest.mark.every_version
def test_a_drained_primary_restarts_empty(start: Start, server_kind: str) -> None:
    nodes = start(2, kind=server_kind)
    nodes.ready_up(nodes.file(nodes=nodes.entries(slots=["0-3299,3301-16383", "3300"])))
    nodes.ok(1, "SET", KEYS[0], "moved")
    nodes.ok(1, "SAVE")
    nodes.up(retiring(nodes, primaries=1), "--rebalance")
    nodes.servers.restart(1)
    assert (nodes.ok(0, "GET", KEYS[0]), nodes.ok(1, "DBSIZE")) == ("moved", 0)


@pytest.mark.about("atomic")
def test_an_ignored_rdb_file_survives_forming_retiring_and_a_reset(start: Start, server_kind: str) -> None:
    nodes = start(2, kind=server_kind, extra=(*AOF, "--save", "3600 1"))
    files = [nodes.servers.home(index) / "dump.rdb" for index in range(2)]
    for file in files:
        file.write_text("the last copy")
    nodes.ready_up(two_primaries(nodes))
    nodes.ok(1, "SET", KEYS[0], "moved")
    nodes.up(retiring(nodes, primaries=1), "--rebalance")
    nodes.ok(0, "DEL", KEYS[0])
    run("down", nodes.file(), "--reset", "--flush", "--yes")
    assert [file.read_bytes() for file in files] == [b"the last copy"] * 2


@pytest.mark.about("clusterboot")
def test_a_user_who_may_not_write_the_files_gets_a_command_that_does(start: Start, server_kind: str) -> None:
    nodes = pair(start, server_kind, *AOF)
    allow(nodes, [rule for rule in for_rebalance(nodes.kind) if rule not in ("+save", "+bgrewriteaof")])
    file = two_primaries(nodes, auth=OPS)
    [warning] = problems(nodes.ready_up(file, "--rebalance", "-o", "json"), "warnings", "disk-outdated")
    assert shlex.split(warning["commands"][0])[-2:] == [str(nodes.ports[1]), "BGREWRITEAOF"]
    nodes.obey(file, warning)
    restart(nodes, 1)
    assert contents(nodes, 1) == (len(KEYS), 1)


@pytest.mark.about("clusterboot")
def test_the_documented_rules_are_enough_to_empty_a_disk(start: Start, server_kind: str) -> None:
    nodes = pair(start, server_kind, *AOF)
    allow(nodes, for_rebalance(nodes.kind))
    outcome = nodes.up(retiring(nodes, auth=OPS), "--rebalance", "-o", "json")
    assert "disk-outdated" not in outcome.codes("warnings")


def rewrites(nodes: Nodes) -> list[bool]:
    return ["cmdstat_bgrewriteaof" in nodes.info(index, "commandstats") for index in range(nodes.count)]


@pytest.mark.parametrize(
    ("kind", "options", "rewritten"),
    [("redis62", AOF, True), ("redis70", PLAIN, False), ("valkey91", PLAIN, True), ("valkey91", AOF, False)],
    ids=["Redis 6.2", "Redis 7.0", "Valkey without a preamble", "Valkey"],
)
def test_only_a_target_that_logs_moves_wrongly_rewrites_its_aof(
    start: Start, kind, options, rewritten
) -> None:
    nodes = start(3, kind=kind, extra=(*QUICK, *options))
    layout = {"replica_of": [None, None, "b"]}
    nodes.ready_up(nodes.file(nodes=nodes.entries(slots=["0-16382", "16383", None], **layout)))
    nodes.ok(0, "SET", KEYS[0], "value", "EX", 1000)
    file = nodes.file(nodes=nodes.entries(slots=["0-3299,3301-16382", "3300,16383", None], **layout))
    nodes.ready_up(file, "--rebalance")
    assert rewrites(nodes) == [False, rewritten, rewritten]
    nodes.reset_slowlog()
    nodes.ready_up(file, "--rebalance")
    assert "BGREWRITEAOF" not in str(nodes.ok(1, "SLOWLOG", "GET", 1000))


def test_an_earlier_rewrite_does_not_count_after_a_killed_run(start: Start) -> None:
    nodes = start(2, kind="redis62", extra=AOF)
    nodes.ready_up(nodes.file(nodes=nodes.entries(slots=["0-16382", "16383"])))
    nodes.ok(0, "SET", KEYS[0], "value", "EX", 1000)
    nodes.ok(1, "BGREWRITEAOF")
    file = nodes.file(nodes=nodes.entries(slots=["0-3299,3301-16382", "3300,16383"]))
    assert up_with_signal(file, "MIGRATE", "answered", "--rebalance").exit < 0
    for index in (1, 0):  # finish the move, so that the rerun has none to do
        nodes.ok(index, "CLUSTER", "SETSLOT", 3300, "NODE", nodes.id(1))
    calls = []
    for _ in range(3):
        calls.append(nodes.info(1, "commandstats")["cmdstat_bgrewriteaof"].partition(",")[0])
        nodes.up(file, "--rebalance")
    assert calls[0] != calls[1] == calls[2]


def test_the_next_run_rewrites_the_aof_that_a_killed_run_did_not(start: Start) -> None:
    nodes = start(2, kind="valkey91", extra=PLAIN)
    nodes.ready_up(nodes.file(nodes=nodes.entries(slots=["0-16382", "16383"])))
    with Connection(nodes.addresses[0]) as source:
        source.call_all([("SET", key, "value") for key in KEYS])
    nodes.ok(0, "CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", 3300, 3300, "NODE", nodes.id(1))
    nodes.until(lambda: nodes.call(1, "GET", KEYS[0]) == "value", "the job has finished on its own")
    nodes.ready_up(nodes.file(nodes=nodes.entries(slots=["0-3299,3301-16382", "3300,16383"])), "--rebalance")
    assert rewrites(nodes) == [False, True]


@pytest.mark.about("clusterboot")
def test_a_clean_restart_without_the_rdb_preamble_is_no_alarm(start: Start, server_kind: str) -> None:
    nodes = start(2, kind=server_kind, extra=(*PLAIN, "--save", "3600 1"))
    nodes.ready_up(file := nodes.file())
    nodes.ok(0, "SET", KEYS[0], "value")
    nodes.servers.restart(0)
    assert run("status", file, "--wait", "30", "-o", "json").json()["ready"]


@pytest.mark.parametrize("deleted", [5, len(KEYS)], ids=["some keys", "all keys"])
@pytest.mark.about("clusterboot copying")
def test_a_fast_roll_does_not_mistake_deletions_for_a_loss(
    start: Start, server_kind: str, deleted: int
) -> None:
    nodes = pair(start, server_kind, *AOF)
    unit = Unit(nodes)

    def restart_after_deletions(index: int) -> None:
        def stopped() -> bool:
            with suppress(OSError):
                nodes.call(index, "SHUTDOWN")
            return nodes.servers.processes[index].poll() is not None

        wait_until(stopped, "it has stopped")
        if index == 0:
            nodes.ok(1, "DEL", *KEYS[:deleted])
            nodes.ok(1, "CONFIG", "SET", "repl-diskless-sync", "yes")
            nodes.ok(1, "CONFIG", "SET", "repl-diskless-sync-delay", 2)  # so that the waiting replica is seen
        nodes.servers.restart(index)

    unit.restart = restart_after_deletions
    with unit.working():
        run("roll", nodes.file(replicas=1), *unit.command)
    assert [nodes.ok(index, "DBSIZE") for index in range(2)] == [len(KEYS) - deleted] * 2
