"""Keys that a target cannot accept are found before slots move, or stop the move before a key is lost."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace

import pytest

from clusterboot.base.slots import Slots, slot_of
from clusterboot.core.keys.modules import module_refusals
from clusterboot.core.nodes.views import Views
from clusterboot.core.plan.steps import MoveSlots
from clusterboot.core.results import PlannedMove
from clusterboot.errors import ClusterbootError, NodeFailed, Problem, Refused
from clusterboot.resize.moves.measure import measure_moves
from clusterboot.resize.moves.move import Mover
from clusterboot.wire.client import Fleet
from tests.conftest import need
from tests.harness import by_jobs
from tests.harness.asking import with_views
from tests.harness.resp import Connection
from tests.harness.servers import NEW_REDIS, module
from tests.servers.conftest import Start
from tests.servers.pool import Nodes
from tests.servers.trio import keys_in

SOURCE, PLAIN, HARDENED = range(3)


def measured(nodes: Nodes, target: int, slots: str, source: int = SOURCE) -> PlannedMove:
    step = MoveSlots(nodes.addresses[source], nodes.addresses[target], Slots.parse(slots))
    [transfer] = with_views(nodes.addresses, lambda fleet, views: measure_moves(fleet, [step], views))
    return transfer


def moved(nodes: Nodes, target: int, slots: str) -> int:
    """Move slots with atomic jobs, regardless of what the preliminary checks would say."""

    def move(fleet: Fleet, views: Views) -> Awaitable[int]:
        ends = (views[nodes.addresses[index]] for index in (SOURCE, target))
        return asyncio.wait_for(by_jobs.move(fleet, *ends, Slots.parse(slots)), 30)

    return with_views(nodes.addresses, move)


def problem(ended: pytest.ExceptionInfo[ClusterbootError]) -> Problem:
    [only_problem] = ended.value.problems
    return only_problem


@contextmanager
def full(nodes: Nodes, index: int) -> Iterator[None]:
    """Make a node evict keys once it uses 3 MB more."""
    used = int(nodes.info(index, "memory")["used_memory"])
    nodes.ok(index, "CONFIG", "SET", "maxmemory-policy", "allkeys-lru")
    nodes.ok(index, "CONFIG", "SET", "maxmemory", used + 3_000_000)
    try:
        yield
    finally:
        nodes.ok(index, "CONFIG", "SET", "maxmemory-policy", "noeviction")


def write(nodes: Nodes, *commands: Sequence[object], to: int = SOURCE) -> None:
    with Connection(nodes.addresses[to]) as connection:
        assert not [reply for reply in connection.call_all(commands) if "ERR" in str(reply)]


def test_keys_that_a_target_of_redis_cannot_take_stay_at_their_source(start: Start) -> None:
    """Otherwise the target would only log an error, and the source would delete the keys."""
    need("redis70")
    loads = ["--loadmodule", module()]
    renamed = ["--rename-command", "RESTORE", "", "--rename-command", "ARMSET", "WRITE"]
    extra = {SOURCE: loads, PLAIN: [], HARDENED: [*loads, *renamed]}
    nodes = start(3, kind="redis810", node_timeout=3000, extra=extra.__getitem__)
    nodes.join(range(3), [(0, 16383)])
    nodes.wait_serving()
    write(nodes, *(("HSET", key, "f", "v") for key in keys_in(range(100), 200)))
    assert measured(nodes, PLAIN, "0-99").method == "atomic"

    # This node has its own module but no RESTORE. Copying works because it uses RESTORE-ASKING.
    copied = measured(nodes, HARDENED, "0-99")
    why = f"{nodes.addresses[HARDENED]} lacks ARMSET and RESTORE, which atomic slot migration needs"
    assert copied.why_copied == why
    nodes.ready_up(nodes.file(nodes=nodes.entries(slots=("100-16383", "none", "0-99"))), "--rebalance")
    assert nodes.ok(HARDENED, "DBSIZE") == 200
    assert measured(nodes, PLAIN, "0-99", source=HARDENED).why_copied == why

    # Write module keys to some of the slots.
    write(nodes, *(("SET", key, "v") for key in keys_in(range(1000, 1100), 10_000)))
    write(nodes, *(("FT.SUGADD", f"{key}m", "x", 1) for key in keys_in(range(1000, 1050), 500)))
    assert measured(nodes, PLAIN, "1050-1099").method == "atomic"
    with pytest.raises(Refused) as refused:
        measured(nodes, PLAIN, "1049-1099")
    assert (reason := problem(refused)).code == "module-missing"
    assert "has keys of type trietype0" in reason.message
    assert measured(nodes, HARDENED, "1049-1099")

    # Act as if a client had written the keys after the checks.
    nodes.ok(SOURCE, "CONFIG", "SET", "rdb-key-save-delay", 50)
    with pytest.raises(NodeFailed) as failed:
        moved(nodes, PLAIN, "1000-1099")
    nodes.ok(SOURCE, "CONFIG", "SET", "rdb-key-save-delay", 0)
    assert (reason := problem(failed)).code == "keys-refused"
    assert f"so {nodes.addresses[SOURCE]} still has all its keys" in reason.message
    assert [nodes.ok(index, "DBSIZE") for index in (SOURCE, PLAIN)] == [10_500, 0]
    assert moved(nodes, PLAIN, "1050-1099") == 5_000
    assert nodes.ok(PLAIN, "DBSIZE") == 5_000


@pytest.mark.parametrize("kind", ["redis70", "valkey91"])
@pytest.mark.every_turn
def test_keys_of_modules_are_not_copied_to_a_node_without_them(kind: str, start: Start) -> None:
    """Otherwise slots would stay open. On Valkey, the user may have no access to keys."""
    need("redis70")
    node = start(1, kind=kind, node_timeout=1000, extra=["--loadmodule", module()])
    node.join([0], [(0, 16383)])
    node.wait_serving()
    write(node, *(("SET", f"{number}", 1) for number in range(2000)), ("FT.SUGADD", "{a}", "x", 1))

    def missing(slots: str, **login: str) -> list[str]:
        def look(fleet: Fleet, views: Views) -> Awaitable[list[Problem]]:
            [view] = views.values()
            plain = replace(view, info={**view.info, "module": ""})
            return module_refusals(fleet, view, plain, Slots.parse(slots))

        return [problem.code for problem in with_views(node.addresses, look, **login)]

    slot = slot_of("a")
    assert missing(f"{slot}") == ["module-missing"]
    assert missing(f"0-{slot - 1}") == []
    if kind == "valkey91":
        assert missing(f"{slot}", **node.user("+info", "+cluster")) == []


@pytest.mark.parametrize("server_kind", ["redis810", "valkey91"], indirect=True)
@pytest.mark.every_turn
def test_a_job_stops_with_all_keys_at_their_source_when_its_target_is_full(trio: Nodes) -> None:
    """Redis imports keys beyond maxmemory, and evicts them as soon as the task finishes."""
    write(trio, *(("SET", key, "x" * 1000) for key in keys_in(range(100), 10_000)))
    trio.ok(SOURCE, "CONFIG", "SET", "rdb-key-save-delay", 50)
    with pytest.raises(NodeFailed) as failed, full(trio, PLAIN):
        moved(trio, PLAIN, "0-99")
    trio.ok(SOURCE, "CONFIG", "SET", "rdb-key-save-delay", 0)
    assert problem(failed).code == ("too-little-memory" if trio.kind in NEW_REDIS else "move-failed")
    assert [trio.ok(index, "DBSIZE") for index in (SOURCE, PLAIN)] == [10_000, 0]


@pytest.mark.about("clusterboot copying")
def test_a_copy_stops_when_its_target_evicts_keys(trio: Nodes) -> None:
    write(trio, *(("SET", key, "x" * 1000) for key in keys_in(range(10), 5_000)))
    step = MoveSlots(trio.addresses[SOURCE], trio.addresses[PLAIN], Slots.parse("0-9"))

    async def move(fleet: Fleet, views: Views) -> None:
        await Mover(fleet, lambda event: None).run([PlannedMove(step, {}, "copy")], views)

    with pytest.raises(NodeFailed) as failed, full(trio, PLAIN):
        with_views(trio.addresses, move)
    assert problem(failed).code == "too-little-memory"
