"""Big values, long key names and many functions do not stop a run: each reply here is above 8 MB."""

from __future__ import annotations

import json
import random
from base64 import b64decode
from pathlib import Path

import pytest

from clusterboot.base.slots import slot_of
from clusterboot.core.keys.compare_values import has_same_value, small_equal_keys
from clusterboot.core.keys.key_copies import with_copy_of
from clusterboot.core.nodes.views import Views
from clusterboot.wire.client import Fleet
from tests.harness.asking import with_views
from tests.harness.cli import run
from tests.harness.resp import Connection
from tests.servers.conftest import Take
from tests.servers.pool import Nodes
from tests.servers.rebalance.moves.leftovers import QUICK, left_over
from tests.servers.trio import fill, keys_in, layout, on, send_asking

pytestmark = pytest.mark.about("clusterboot copying")

_SLOT = range(1584, 1585)
_HALVES, _ELSEWHERE = ("0-8191", "8192-16383", "none"), ("0-1583,1585-8191", "8192-16383", "1584")


def noise(size: int) -> bytes:
    """Return a value that DUMP cannot compress."""
    return random.Random(size).randbytes(size)


def set_long_names(nodes: Nodes, index: int, slots: range, number: int, length: int) -> None:
    with Connection(nodes.addresses[index]) as connection:
        commands = [("SET", key.ljust(length, "x"), 1) for key in keys_in(slots, number)]
        assert {*connection.call_all(commands)} == {"OK"}


def own_all_slots(nodes: Nodes) -> None:
    """Make each node a cluster of its own."""
    for index in range(nodes.count):
        nodes.ok(index, "CLUSTER", "ADDSLOTS", *range(16384))
    nodes.wait_serving()


@on("redis70")
@pytest.mark.parametrize("sizes", [[3_000_000] * 3, [100, 9_000_000, 100]], ids=["together", "alone"])
def test_big_keys_of_a_joining_node_reach_their_owner(nodes: Take, sizes: list[int]) -> None:
    two = nodes(2)
    two.configure({"cluster-node-timeout": "2000"})
    own_all_slots(two)
    two.ok(0, "SET", "own", 1)
    values = dict(zip(keys_in(_SLOT, 3), map(noise, sizes), strict=True))
    for key, value in values.items():
        two.ok(1, "SET", key, value)
    two.ok(1, "CLUSTER", "DELSLOTS", *range(16384))
    outcome = two.ready_up(layout(two, "0-16383", "none"), "--rebalance", "-o", "json", module=QUICK)
    assert "keys-brought-back" in outcome.codes("warnings")
    with Connection(two.addresses[0], raw=True) as owner:
        assert all(owner.call("GET", key) == value for key, value in values.items())


def test_big_leftover_values_are_saved(trio: Nodes, state_folder: Path) -> None:
    """MEMORY USAGE samples only the start of a list, so it misses the big element."""
    keys, big = keys_in(_SLOT, 3), noise(9_000_000)
    trio.ok(0, "SET", keys[0], big)
    trio.ok(2, "CLUSTER", "BUMPEPOCH")  # a node without an epoch counts as new, and its keys are served
    uneven = ("RPUSH", keys[2], *[noise(9000)] * 10, big)
    left_over(trio, 2, _SLOT, ("SET", keys[0], "small"), ("SET", keys[1], big), uneven)
    trio.ready_up(layout(trio, *_HALVES), "--rebalance", module=QUICK)
    [file] = (state_folder / "kept").iterdir()
    saved = {line["key"]: b64decode(line["dump"]) for line in map(json.loads, file.read_text().splitlines())}
    assert [big in saved[key] for key in keys] == [False, True, True]
    assert [trio.ok(index, "DBSIZE") for index in range(3)] == [1, 0, 0]


def test_a_value_that_would_block_its_node_for_too_long_stays(trio: Nodes) -> None:
    [key] = keys_in(_SLOT, 1)
    left_over(trio, 2, _SLOT, ("SETRANGE", key, 50_000_000, "x"))
    outcome = trio.up(layout(trio, *_HALVES), "--rebalance", "-o", "json", module=QUICK, exit=3)
    assert outcome.codes() == ["key-differs"]
    assert trio.ok(2, "DBSIZE") == 1


def test_values_with_one_huge_element_or_in_one_block_are_compared(trio: Nodes) -> None:
    trio.ok(2, "CLUSTER", "SETSLOT", slot_of("{0}"), "IMPORTING", trio.id(1))
    # SSCAN returns such a set in one reply, whatever COUNT says.
    trio.configure({"set-max-intset-entries": "70000"})
    big = noise(9_000_000)
    commands = [("RPUSH", "{0}list", big), ("HSET", "{0}hash", "f", big), ("SADD", "{0}set", *range(61_000))]
    for command in commands:
        trio.ok(1, *command)
    send_asking(trio, 2, *commands)
    trio.configure({"set-max-intset-entries": "512"})

    async def compare(fleet: Fleet, views: Views) -> list[bool]:
        _, source, target = views.values()
        return [await has_same_value(fleet, source, target, 0, key) for _, key, *_ in commands]

    assert with_views(trio.addresses, compare) == [True] * 3


def test_a_value_that_is_big_on_either_node_is_not_dumped_with_the_small_ones(trio: Nodes) -> None:
    trio.ok(2, "CLUSTER", "SETSLOT", slot_of("{0}"), "IMPORTING", trio.id(1))
    trio.ok(1, "MSET", "{0}a", 1, "{0}b", 1)
    send_asking(trio, 2, ("SET", "{0}a", 1), ("SET", "{0}b", noise(100_000)))

    async def compare(fleet: Fleet, views: Views) -> frozenset[str]:
        _, source, target = views.values()
        return await small_equal_keys(fleet, source, target, 0, ["{0}a", "{0}b"])

    assert with_views(trio.addresses, compare) == {"{0}a"}
    assert trio.info(2, "commandstats")["cmdstat_dump"].startswith("calls=1,")


@pytest.mark.parametrize(
    ("slots", "number", "length"),
    [(_SLOT, 18_000, 500), (range(200), 6000, 1500)],
    ids=["in one slot", "in the sample"],
)
def test_keys_with_long_names_are_balanced(trio: Nodes, slots: range, number: int, length: int) -> None:
    trio.configure({"slowlog-log-slower-than": "-1"})
    set_long_names(trio, 0, slots, number, length)
    run("up", trio.file(balance="keys"), "--rebalance", "--dry-run")


def test_keys_with_long_names_are_moved_and_their_leftovers_deleted(trio: Nodes) -> None:
    set_long_names(trio, 0, _SLOT, 100, 100_000)
    left_over(trio, 1, _SLOT, *(("SET", key.ljust(100_000, "x"), 1) for key in keys_in(_SLOT, 100)))
    trio.ok(0, "SET", f"{keys_in(_SLOT, 1)[0]}{'y' * 9_000_000}", 1)
    trio.ready_up(layout(trio, *_ELSEWHERE), "--rebalance", module=QUICK)
    assert [trio.ok(index, "DBSIZE") for index in range(3)] == [0, 0, 101]


def test_nodes_with_the_same_long_key_names_are_recognized_as_copies(nodes: Take) -> None:
    two = nodes(2)
    own_all_slots(two)
    for index in range(2):
        set_long_names(two, index, range(1), 1000, 9000)
    views = with_views(two.addresses, with_copy_of)
    assert [view.name for view in views.values() if view.copy_of] == two.addresses[1:]


@on("redis70", "redis810")
@pytest.mark.parametrize(("functions", "padding"), [(1, 3_000_000), (3000, 0)], ids=["long", "many"])
def test_large_libraries_are_copied(trio: Nodes, functions: int, padding: int) -> None:
    if trio.kind == "redis62":
        pytest.skip("it has no functions")
    for name in "abc":
        register = f"redis.register_function('{name}' .. n, function() return 1 end)"
        code = f"#!lua name={name}\nfor n = 1, {functions} do {register} end\n--{'x' * padding}"
        trio.ok(0, "FUNCTION", "LOAD", code)
    [key] = fill(trio, 0, _SLOT, 1)
    trio.ready_up(layout(trio, *_ELSEWHERE), "--rebalance", module=QUICK)
    assert trio.ok(2, "FCALL", "c1", 1, key) == 1
