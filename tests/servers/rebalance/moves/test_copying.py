"""Checks before slots move, and comparisons of keys that exist on both the source and the target.

test_grow_and_shrink shows that every key arrives unchanged.
"""

from __future__ import annotations

import asyncio
import random
import re
from collections.abc import Awaitable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import cast

import pytest

from clusterboot.base.slots import Slots, slot_of
from clusterboot.core.keys.big_keys import measure_key
from clusterboot.core.keys.compare_values import has_same_value
from clusterboot.core.keys.functions import copy_functions
from clusterboot.core.nodes.views import Views
from clusterboot.core.plan.steps import MoveSlots
from clusterboot.core.results import PlannedMove
from clusterboot.errors import Exit, Problem, Refused
from clusterboot.resize.moves.key_sender import migrate_address
from clusterboot.resize.moves.measure import _databases, measure_moves
from clusterboot.resize.moves.move import Mover
from clusterboot.wire.ask import Asker
from clusterboot.wire.client import Fleet
from clusterboot.wire.replies import Command, Rejected, Reply
from tests.harness.asking import with_views
from tests.harness.servers import NEW_REDIS
from tests.models.world import Server, World, fresh, topology
from tests.servers.acl_users import OPS, SECRET, allow, for_rebalance
from tests.servers.pool import Nodes
from tests.servers.trio import fill, keys_in, layout, marks, on, send_asking

pytestmark = pytest.mark.about("clusterboot")

# For each type: a command that writes a big value, the same value again, and a different value.
_BIG = "x" * 3_000_000
_MEMBERS = [f"m{number}" for number in range(900)]
_FIELDS = [word for member in _MEMBERS for word in (member, 1)]
_SCORES = [word for member in _MEMBERS[:300] for word in (1 / 3, member)]
_VALUES: tuple[tuple[str, list[object], list[object], list[object]], ...] = (
    ("SET", [_BIG], [_BIG], [f"{_BIG[1:]}y"]),
    ("RPUSH", [*range(500)], [*range(500)], [*range(499), "y"]),
    ("ZADD", _SCORES, _SCORES, [*_SCORES[:-2], 2, _SCORES[-1]]),
    ("HSET", _FIELDS, _FIELDS, [*_FIELDS[:-1], 2]),
    ("SADD", [*_MEMBERS], _MEMBERS[::-1], [*_MEMBERS[1:], "y"]),
    ("XADD", ["1-1", "f", "v"], ["1-1", "f", "v"], ["1-2", "f", "v"]),
)


@pytest.mark.about("clusterboot copying")
def test_the_documented_rules_are_enough_to_compare_values_of_every_type(trio: Nodes) -> None:
    """A copy left behind by a killed run is replaced only if it is identical."""
    trio.ok(2, "CLUSTER", "SETSLOT", slot_of("{0}"), "IMPORTING", trio.id(1))
    allow(trio, for_rebalance(trio.kind))

    async def compare(fleet: Fleet, views: Views) -> None:
        _, source, target = views.values()
        for command, value, *others in _VALUES:
            for other, same in zip(others, (True, False), strict=True):
                key = f"{{0}}{command}{same}"
                trio.ok(1, command, key, *value)
                send_asking(trio, 2, (command, key, *other))
                assert await has_same_value(fleet, source, target, 0, key) is same, key
        trio.ok(1, "SET", "{0}", "1")
        send_asking(trio, 2, ("RPUSH", "{0}", "1"))
        assert not await has_same_value(fleet, source, target, 0, "{0}")

    with_views(trio.addresses, compare, **OPS)


@pytest.mark.about("clusterboot copying")
def test_the_source_logs_in_with_a_password_alone(trio: Nodes) -> None:
    """test_credentials covers logging in with a username."""
    fill(trio, 0, range(100), 10)
    trio.configure({"requirepass": SECRET})
    trio.servers.password = SECRET
    try:
        file = layout(trio, "100-8191", "8192-16383", "0-99", auth={"password": SECRET})
        trio.up(file, "--rebalance", module="tests.servers.drivers.short_waits")
        assert trio.ok(2, "DBSIZE") == 10
    finally:
        trio.configure({"requirepass": ""})
        trio.servers.password = None


@pytest.mark.parametrize(
    ("bus", "listed", "port"), [("yes", 7001, 8001), ("no", 8001, 7001), ("no", 7001, 7001)]
)
def test_with_tls_the_source_dials_the_port_that_it_can_talk_to(bus: str, listed: int, port: int) -> None:
    """MIGRATE uses TLS if the bus does. The port that a node lists depends on the connection that asks."""
    world = World(Server("a"), Server("b", port=listed))
    world.join("a", "b")
    source = replace(world.view("a"), config={"tls-cluster": bus})
    target = world.view("b")
    target = replace(target, info=target.info | {"tcp_port": "7001"}, config={"tls-port": "8001"})
    assert migrate_address(cast(Asker, None), source, target) == (source.ip, port)


def step(nodes: Nodes, source: int, target: int, slots: str) -> MoveSlots:
    return MoveSlots(nodes.addresses[source], nodes.addresses[target], Slots.parse(slots))


def measured(nodes: Nodes, *steps: MoveSlots) -> tuple[PlannedMove, ...]:
    return with_views(nodes.addresses, lambda fleet, views: measure_moves(fleet, steps, views))


def refused(nodes: Nodes, *steps: MoveSlots) -> Problem:
    with pytest.raises(Refused) as ended:
        measured(nodes, *steps)
    [problem] = ended.value.problems
    return problem


def test_keys_are_counted_in_the_slots_that_move_and_nothing_is_changed(trio: Nodes) -> None:
    fill(trio, 0, range(100), 3)
    keys = fill(trio, 0, range(200, 300), 60)
    fill(trio, 1, range(9000, 9100), 5)
    steps = [step(trio, 0, 2, "0-99"), step(trio, 0, 1, "250-299"), step(trio, 1, 2, "9000-9099")]
    trio.reset_slowlog()
    transfers = measured(trio, *steps)
    assert trio.changes() == {}
    assert [transfer.keys for transfer in transfers] == [3, sum(slot_of(key) >= 250 for key in keys), 5]
    assert [transfer.step for transfer in transfers] == steps
    assert {transfer.method for transfer in transfers} == {
        "atomic" if trio.kind in (*NEW_REDIS, "valkey91") else "copy"
    }
    for key in ("", "a", "{a}b", "{}a", "a{b", "}{a}", "ü", "{a}{b}"):
        assert slot_of(key) == trio.ok(0, "CLUSTER", "KEYSLOT", key)


def test_a_target_with_too_little_memory_is_refused(trio: Nodes) -> None:
    for key in keys_in(range(8192), 300):
        trio.ok(0, "SET", key, "x" * 10_000)
    used = int(trio.info(2, "memory")["used_memory"])
    trio.ok(2, "CONFIG", "SET", "maxmemory", str(used + 1_500_000))
    problem = refused(trio, step(trio, 0, 2, "0-8100"))
    assert (problem.code, problem.node) == ("too-little-memory", trio.addresses[2])
    assert measured(trio, step(trio, 0, 2, "0-10"))


def test_slots_do_not_move_to_a_version_that_cannot_read_their_data(trio: Nodes) -> None:
    def look(fleet: Fleet, views: Views) -> Awaitable[object]:
        target = trio.addresses[2]
        older = Views({**views, target: replace(views[target], info={"redis_version": "4.0.14"})})
        return measure_moves(fleet, [step(trio, 0, 2, "0-99")], older)

    with pytest.raises(Refused) as ended:
        with_views(trio.addresses, look)
    assert ended.value.problems[0].code == "versions-cannot-move"


def test_a_target_with_fewer_databases_is_refused() -> None:
    class Target:
        async def ask(self, name: str, *commands: Command) -> list[Reply]:
            return [Rejected("ERR DB index is out of range") for _ in commands]

    view = fresh(topology("a")).view("a")
    source = replace(view, databases={0: 5, 7: 1})
    [problem] = asyncio.run(_databases(cast(Asker, Target()), source, view, 8))
    assert (problem.code, problem.exit) == ("too-few-databases", Exit.REFUSED)


def _library(name: str, value: str) -> str:
    return f"#!lua name={name}\nredis.register_function('f', function() return {value} end)\n"


def test_functions_that_the_target_lacks_are_copied_and_others_refused(trio: Nodes) -> None:
    if trio.kind == "redis62":
        pytest.skip("no functions before Redis 7.0")
    library, moving = _library("mine", "'ü'"), step(trio, 0, 2, "0-99")
    trio.ok(0, "FUNCTION", "LOAD", library)
    for other in (_library("mine", "2"), _library("yours", "'ü'")):
        trio.ok(2, "FUNCTION", "FLUSH")
        trio.ok(2, "FUNCTION", "LOAD", other)
        assert refused(trio, moving).code == "functions-differ"
    trio.ok(2, "FUNCTION", "FLUSH")
    assert measured(trio, moving)

    def copy(fleet: Fleet, views: Views) -> Awaitable[int]:
        source, _, target = views.values()
        return copy_functions(fleet, source, target)

    assert [with_views(trio.addresses, copy) for _ in range(2)] == [1, 0]
    assert trio.ok(2, "FUNCTION", "LIST", "WITHCODE") == trio.ok(0, "FUNCTION", "LIST", "WITHCODE")
    # Two sources with the same target must also agree.
    trio.ok(2, "FUNCTION", "FLUSH")
    trio.ok(1, "FUNCTION", "LOAD", _library("mine", "1"))
    problem = refused(trio, moving, step(trio, 1, 2, "9000-9099"))
    assert (problem.code, {problem.node, problem.peer}) == ("functions-differ", set(trio.addresses[:2]))


@on("redis70", "valkey91")
@pytest.mark.every_turn
def test_a_key_that_would_block_its_node_too_long_is_refused(
    trio: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only copying keys blocks the nodes. Atomic moves do not."""
    small, big = keys_in(range(100), 2)
    trio.ok(0, "SET", small, "x" * 1000)
    trio.ok(0, "SETRANGE", big, 12_000_000, "x")
    moving = step(trio, 0, 2, f"{slot_of(big)}")
    trio.configure({"cluster-node-timeout": "15000"})
    assert measured(trio, moving), "15 s are enough for 12 MB"
    trio.configure({"cluster-node-timeout": "200"})
    if trio.kind in (*NEW_REDIS, "valkey91"):
        assert measured(trio, moving)
        return
    problem = refused(trio, moving)
    assert problem.code == "key-too-big"
    assert repr(big) in problem.message
    assert measured(trio, step(trio, 0, 2, f"{slot_of(small)}"))
    # A slot with a very large number of keys is scanned.
    monkeypatch.setattr("clusterboot.core.keys.node_keys._MAX_LISTED_KEYS", 3)
    for number in range(10):
        trio.ok(0, "SET", f"{big}{number}", "x")
    assert refused(trio, moving).code == "key-too-big"


def _copied(nodes: Nodes, moving: MoveSlots, node_timeout: int) -> list[Problem]:
    """Copy without checking the keys first, as if they grew after the check. Return why slots are stuck."""

    async def move(fleet: Fleet, views: Views) -> list[Problem]:
        mover = Mover(fleet, lambda event: None)
        timeout = {"cluster-node-timeout": str(node_timeout)}
        views = Views({name: replace(view, config=view.config | timeout) for name, view in views.items()})
        await mover.run([PlannedMove(moving, {}, "copy")], views)
        return [*mover.stuck.values()]

    return with_views(nodes.addresses, move)


@contextmanager
def _late_replies_to_writes(nodes: Nodes, index: int) -> Iterator[None]:
    """Within the block, a node runs each write at once, but replies only after half a second."""
    nodes.ok(index, "CONFIG", "SET", "appendonly", "yes")
    try:
        nodes.until(lambda: nodes.info(index, "persistence")["aof_rewrite_in_progress"] == "0", "an AOF")
        nodes.ok(index, "DEBUG", "AOF-FLUSH-SLEEP", 500_000)
        yield
    finally:
        nodes.ok(index, "DEBUG", "AOF-FLUSH-SLEEP", 0)
        nodes.ok(index, "CONFIG", "SET", "appendonly", "no")


@on("redis70")
def test_a_set_with_many_small_members_moves_as_the_hint_says(trio: Nodes) -> None:
    """The target adds members one by one, which blocks both ends longer than a single value of that size."""
    if trio.kind in (*NEW_REDIS, "valkey91"):
        pytest.skip("atomic moves block nobody")
    [key], members = keys_in(range(100, 101), 1), 600_000
    add = "for i = 1, 5000 do redis.call('SADD', KEYS[1], 'm' .. (ARGV[1] + i)) end"
    for start in range(0, members, 5000):
        trio.ok(0, "EVAL", add, 1, key, start)
    moving = step(trio, 0, 2, "100")
    trio.configure({"cluster-node-timeout": "1000"})
    problem = refused(trio, moving)
    assert measured(trio, step(trio, 0, 2, "0-99,101-200")), "its slot can stay where it is"
    trio.configure({"cluster-node-timeout": "15000"})
    assert (problem.code, "600,000 members" in problem.message) == ("key-too-big", True)
    assert marks(trio, range(3)) == 0
    # If the set grows after the check, MIGRATE fails. It is not retried, not even by the next run.
    for _ in range(2):
        with _late_replies_to_writes(trio, 2):  # a fast machine would restore the set in time
            [repeated] = _copied(trio, moving, 600)
        assert (repeated.code, repeated.node) == (problem.code, problem.node)
        assert (trio.ok(0, "SCARD", key), trio.ok(2, "DBSIZE"), marks(trio, range(3))) == (members, 0, 2)
        assert len(trio.sent("MIGRATE")) == 1
    enough = re.search(r"cluster-node-timeout to (\d+) .*back to 1000 ", problem.hint or "")
    assert enough
    trio.configure({"cluster-node-timeout": enough[1]})
    file = layout(trio, "0-99,101-8191", "8192-16383", "100")
    trio.up(file, "--rebalance", module="tests.servers.drivers.short_waits")
    assert (trio.ok(2, "SCARD", key), marks(trio, range(3))) == (members, 0)


@pytest.mark.parametrize("server_kind", ["redis810"], indirect=True)
def test_arrays_are_weighed_and_compared(trio: Nodes) -> None:
    """Array elements use 8 bytes each, and the target adds them one by one."""
    [key] = keys_in(range(100, 101), 1)
    trio.ok(2, "CLUSTER", "SETSLOT", 100, "IMPORTING", trio.id(0))
    trio.ok(0, "ARINSERT", key, *range(10_000))
    send_asking(trio, 2, ("ARINSERT", key, *range(10_000)))

    async def look(fleet: Fleet, views: Views) -> None:
        source, _, target = views.values()
        weight = await measure_key(fleet, source.name, 0, key)
        assert weight.members == 10_000
        assert 0.002 < weight.seconds < 0.005
        assert await has_same_value(fleet, source, target, 0, key)
        trio.ok(0, "ARSET", key, 5, "x")
        assert not await has_same_value(fleet, source, target, 0, key)

    with_views(trio.addresses, look)


@on("redis70")
def test_a_key_that_is_too_big_for_its_target_moves_as_the_hint_says(trio: Nodes) -> None:
    """By default the limit is 512 MB after compression."""
    [key] = keys_in(range(100, 101), 1)
    for number in range(20):
        trio.ok(0, "RPUSH", key, random.Random(number).randbytes(100_000).hex())
    try:
        trio.ok(2, "CONFIG", "SET", "proto-max-bulk-len", 2**20)
        [problem] = _copied(trio, step(trio, 0, 2, "100"), 60_000)
        assert (problem.code, problem.peer) == ("key-too-big", trio.addresses[2])
        enough = re.search(r"proto-max-bulk-len to (\d+) .*back to 1048576 ", problem.hint or "")
        assert enough
        trio.ok(2, "CONFIG", "SET", "proto-max-bulk-len", enough[1])
        assert not _copied(trio, step(trio, 0, 2, "100"), 60_000)
        assert trio.ok(2, "LLEN", key) == 20
    finally:
        trio.ok(2, "CONFIG", "SET", "proto-max-bulk-len", 2**29)
