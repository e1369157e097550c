"""Slots take the safe route where a server bug would lose or corrupt keys, and only there."""

from __future__ import annotations

import asyncio

import pytest

from clusterboot.base.slots import Slots
from clusterboot.core.plan.steps import MoveSlots
from clusterboot.resize.moves.measure import measure_moves
from clusterboot.resize.moves.move import Mover
from tests.harness.asking import with_views
from tests.harness.odd_values import advised_trim, long_list, trimmed_stream
from tests.harness.resp import Connection, Error
from tests.servers.acl_users import OPS, allow, for_rebalance
from tests.servers.pool import problems
from tests.servers.trio import fill, keys_in, layout, with_databases

pytestmark = pytest.mark.every_turn
MOVED = range(100)
KEY, OTHER_KEY = keys_in(MOVED, 2)


def write(nodes, index, *commands):
    with Connection(nodes.addresses[index]) as connection:
        replies = connection.call_all(commands)
    assert not any(isinstance(reply, Error) for reply in replies), replies
    return replies


def moved_layout(nodes, **keys):
    return layout(nodes, "100-8191", "8192-16383", "0-99", **keys)


def preview(nodes, file):
    document = nodes.up(file, "--rebalance", "--dry-run", "-o", "json").json()
    [transfer] = document["transfers"]
    return transfer, [warning["code"] for warning in document["warnings"]]


def has_imported_atomically(nodes, index):
    return "cmdstat_cluster|syncslots" in nodes.info(index, "commandstats")


@pytest.mark.parametrize("server_kind", ["redis810", "valkey91"], indirect=True)
def test_ordinary_data_moves_atomically(trio):
    fill(trio, 0, MOVED, 100)
    write(trio, 0, ("DEL", KEY), ("XADD", KEY, "MAXLEN", 5, "*", "a", "b"), ("XTRIM", KEY, "MINID", "1"))
    assert isinstance(trio.call(0, "XDEL"), Error), "a check of permissions deletes nothing"
    assert preview(trio, moved_layout(trio))[0]["method"] == "atomic"
    trio.ready_up(moved_layout(trio), "--rebalance")
    assert (trio.ok(2, "DBSIZE"), has_imported_atomically(trio, 2), trio.sent("MIGRATE")) == (100, True, [])


@pytest.mark.parametrize(("filled_database", "written_database"), [(1, 0), (0, 1)])
def test_the_replica_of_a_target_gets_later_writes_in_the_right_database(
    start, filled_database, written_database
):
    """Only the source has keys in database 1, or only the target."""
    nodes = start(3, kind="valkey91", extra=["--cluster-databases", "2"])
    nodes.ready_up(layout(nodes, "0-8191", "8192-16383", 1))
    before, after = keys_in(range(9000, 9001), 2)
    write(nodes, 0, ("SELECT", filled_database), ("SET", KEY, "moved"))
    write(nodes, 1, ("SELECT", written_database), ("SET", before, "1"))
    file = layout(nodes, "100-8191", "0-99,8192-16383", 1)
    transfer, warnings = preview(nodes, file)
    assert (transfer["method"], "atomic-move-risky" in warnings) == ("copy", False)
    assert "wrong database" in transfer["why_copied"]

    nodes.ready_up(file, "--rebalance")
    write(nodes, 1, ("SELECT", written_database), ("SET", after, "2"))
    nodes.wait_replicated(1)
    reads = [("SELECT", written_database), ("MGET", before, after), ("SELECT", filled_database), ("GET", KEY)]
    assert write(nodes, 2, ("READONLY",), *reads)[2::2] == [["1", "2"], "moved"]


@pytest.mark.parametrize("server_kind", ["valkey91"], indirect=True)
@pytest.mark.parametrize(
    ("trio", "denied", "method", "is_risky"),
    [
        (4, [], "copy", False),
        (4, ["-config|get"], "copy", False),
        (1, ["-config|get"], "atomic", False),
        (1, ["-config|get", "-select"], "atomic", True),  # copying needs SELECT too
    ],
    indirect=["trio"],
)
def test_slots_are_copied_unless_the_nodes_are_known_to_have_one_database(trio, denied, method, is_risky):
    """The other databases are empty, as those for locks and queues mostly are."""
    fill(trio, 0, MOVED, 100)
    allow(trio, ["~*", "&*", "+@all", *denied])
    file = moved_layout(trio, auth=OPS)
    transfer, warnings = preview(trio, file)
    assert (transfer["method"], "atomic-move-risky" in warnings) == (method, is_risky)
    trio.up(file, "--rebalance")
    assert (trio.ok(2, "DBSIZE"), has_imported_atomically(trio, 2)) == (100, method == "atomic")


@pytest.mark.parametrize("server_kind", ["redis810"], indirect=True)
def test_slots_are_copied_if_a_risk_comes_up_after_the_plan(trio):
    fill(trio, 0, MOVED, 100)
    step = MoveSlots(trio.addresses[0], trio.addresses[2], Slots.from_numbers(MOVED))
    deletion = [("DEL", KEY), ("XADD", KEY, "1-1", "a", "b"), ("XDEL", KEY, "1-1")]

    async def move(fleet, views):
        [planned] = await measure_moves(fleet, [step], views)
        assert planned.method == "atomic"
        await asyncio.to_thread(write, trio, 0, *deletion)
        await Mover(fleet, lambda event: None).run([planned], views)

    with_views(trio.addresses, move)
    assert (trio.ok(2, "DBSIZE"), has_imported_atomically(trio, 2)) == (100, False)


@pytest.mark.parametrize("server_kind", ["valkey91"], indirect=True)
@with_databases
@pytest.mark.parametrize("missing", ["+migrate", "+select"])
def test_slots_that_cannot_be_copied_move_atomically_with_a_warning(trio, missing):
    write(trio, 0, ("SET", KEY, "1"))
    allow(trio, for_rebalance(trio.kind), without=missing)
    file = moved_layout(trio, auth=OPS)
    transfer, warnings = preview(trio, file)
    assert (transfer["method"], warnings.count("atomic-move-risky")) == ("atomic", 1)

    document = trio.ready_up(file, "--rebalance", "-o", "json").json()
    [warning] = [warning for warning in document["warnings"] if warning["code"] == "atomic-move-risky"]
    assert (trio.ok(2, "GET", KEY), has_imported_atomically(trio, 2)) == ("1", True)

    assert missing in warning["hint"]
    allow(trio, for_rebalance(trio.kind))
    transfer, warnings = preview(trio, layout(trio, "0-8191", "8192-16383", "none", auth=OPS))
    assert (transfer["method"], "atomic-move-risky" in warnings) == ("copy", False)


@pytest.mark.parametrize("server_kind", ["redis810"], indirect=True)
def test_streams_that_the_target_refuses_are_kept_and_named_and_move_after_the_advised_trim(trio):
    fill(trio, 0, MOVED, 300)
    write(trio, 0, ("DEL", KEY), ("DEL", OTHER_KEY), *trimmed_stream(KEY), *trimmed_stream(OTHER_KEY, 100))
    entries = trio.ok(0, "XRANGE", KEY, "-", "+")
    assert len(entries) == 50

    refusals = problems(trio.up(moved_layout(trio), "--rebalance", "-o", "json", exit=5))
    assert [problem["code"] for problem in refusals] == ["refused", "refused"]
    assert trio.ok(2, "DBSIZE") >= 294, "the other slots have moved"
    trims = sorted(advised_trim(problem) for problem in refusals)
    assert trims == sorted([["XTRIM", KEY, "MINID", "101-0"], ["XTRIM", OTHER_KEY, "MINID", "100-1"]])
    assert write(trio, 0, *trims) == [0, 0]

    trio.ready_up(moved_layout(trio), "--rebalance")
    assert (trio.ok(2, "DBSIZE"), trio.ok(2, "XRANGE", KEY, "-", "+")) == (300, entries)


def test_a_list_that_would_crash_a_newer_target_stays_on_its_source(pool, tmp_path):
    old, new = pool.take(["redis70", "redis810"], 1, tmp_path)
    old.ready_up(old.file(replicas=0))
    write(old, 0, *long_list(KEY))
    file = old.file(nodes=[*old.entries(slots=["100-16383"]), *new.entries(slots=["0-99"], name=["new"])])

    [problem] = problems(old.up(file, "--rebalance", "-o", "json", exit=5))
    assert KEY in problem["message"]
    assert "16,378" in problem["hint"]
    assert old.ok(0, "LLEN", KEY) == 3
    assert new.ok(0, "CONFIG", "GET", "sanitize-dump-payload")[1] == "no"

    old.ok(0, "LSET", KEY, 1, "shorter")
    old.up(file, "--rebalance")
    assert new.ok(0, "LRANGE", KEY, 0, -1) == ["first", "shorter", "last"]
