"""Whether a target has room for the keys that it would get, based on its sources' memory use."""

from __future__ import annotations

from dataclasses import replace

import pytest

from clusterboot.base.slots import ALL_SLOTS, Slots
from clusterboot.core.nodes.views import Views
from clusterboot.core.plan.steps import MoveSlots
from clusterboot.core.results import PlannedMove
from clusterboot.resize.moves.target_memory import memory_risks
from tests.models.world import Server, World

# 100 MB in total, of which 60 MB are keys with their tables, and 20 MB what the server calls the dataset.
USED = {
    "used_memory": "100000000",
    "used_memory_dataset": "20000000",
    "used_memory_startup": "1000000",
    "mem_replication_backlog": "10000000",
    "mem_clients_normal": "4000000",
    "mem_clients_slaves": "20000000",
    "mem_aof_buffer": "5000000",
}


@pytest.mark.parametrize(
    ("slots", "keys", "maxmemory", "fits"),
    [
        ("0-8191", 500, 34_100_000, True),  # half of it, and a tenth more
        ("0-8191", 500, 33_900_000, False),
        ("0-99", 500, 33_900_000, False),  # half of the keys, in few slots
        ("0-8191", 5, 33_900_000, False),  # half of the slots, possibly with large keys
        ("0-16383", 1000, 67_100_000, True),
        ("0-16383", 1000, 0, True),
    ],
)
def test_keys_need_room_for_their_tables_and_a_reserve(
    slots: str, keys: int, maxmemory: int, fits: bool
) -> None:
    world = World(Server("a", slots=ALL_SLOTS), Server("b"))
    world.join("a", "b")
    views = Views(
        {
            "a": replace(world.view("a"), info=USED, databases={0: 1000}),
            "b": replace(world.view("b"), info={"used_memory": "1000000", "maxmemory": f"{maxmemory}"}),
        }
    )
    moves = [PlannedMove(MoveSlots("a", "b", Slots.parse(slots)), {0: keys}, "atomic")]
    assert [risk.problem.code for risk in memory_risks(moves, views)] == (
        [] if fits else ["too-little-memory"]
    )


def resize(before, after, used=100, policy="allkeys-lru", new_policy=None, expires=0, new_limit=100):
    """Return the risks of going from `before` to `after` shards. Each has 100,000 keys and 100 MB."""
    share = 16384 // max(before, after)
    owned = 16384 // before
    ranges = [Slots.parse(f"{index * owned}-{(index + 1) * owned - 1}") for index in range(before)]
    world = World(*(Server(f"n{index}", slots=slots) for index, slots in enumerate(ranges)), Server("new"))
    info = {"used_memory": f"{used}000000", "used_memory_startup": "1000000", "maxmemory": "100000000"}
    info |= {"maxmemory_policy": policy, "db0": f"keys=100000,expires={expires}"}
    fields = {"info": info, "databases": {0: 100_000}, "expiring_bytes": expires * 990}
    views = {name: replace(world.view(name), **fields) for name in world.servers}
    empty = {"used_memory": "1000000", "used_memory_startup": "1000000", "maxmemory": f"{new_limit}000000"}
    views["new"] = replace(world.view("new"), info=empty | {"maxmemory_policy": new_policy or policy})
    if after > before:
        steps = [
            MoveSlots(f"n{index}", "new", ranges[index].take(owned - share)[0]) for index in range(before)
        ]
    else:
        steps = []
        left = ranges[-1]
        for index in range(after):
            slots, left = left.take(-(-len(left) // (after - index)))
            steps.append(MoveSlots(f"n{after}", f"n{index}", slots))
    moves = [PlannedMove(step, {0: 100_000 * len(step.slots) // owned}, "copy") for step in steps]
    return memory_risks(moves, Views(views))


@pytest.mark.parametrize("shards", [1, 3, 11, 63])
def test_a_full_cache_grows_without_a_risk(shards):
    assert resize(shards, shards + 1) == []
    assert resize(shards, shards + 1, policy="volatile-lru", expires=90_000, new_limit=97) == []


@pytest.mark.parametrize("policies", [{"policy": "noeviction"}, {"new_policy": "noeviction"}])
def test_other_keys_keep_their_reserve(policies):
    [risk] = resize(11, 12, **policies)
    assert (risk.problem.node, risk.cost) == ("new", "")
    assert risk.problem.hint.endswith("or give it fewer slots ('weight' in the topology)")


@pytest.mark.parametrize(("shards", "evicted"), [(4, "33,000"), (32, "3,300")])
def test_a_full_cache_shrinks_only_by_evicting_keys(shards, evicted):
    risks = resize(shards, shards - 1)
    assert len(risks) == shards - 1
    assert risks[0].cost == f"about {evicted} keys would be evicted"
    assert risks[0].problem.hint == "raise maxmemory on n0 and any replicas"


@pytest.mark.parametrize(
    ("options", "cost"),
    [
        ({"policy": "volatile-lru", "expires": 50_000}, "about 33,000 keys would be evicted"),
        ({"policy": "volatile-lru", "expires": 20_000}, ""),
        ({"policy": "noeviction"}, ""),
        ({"used": 74}, "some keys may be evicted"),  # only the reserve does not fit
        ({"used": 74, "policy": "noeviction"}, ""),
    ],
)
def test_evictions_can_be_accepted_only_if_they_make_enough_room(options, cost):
    assert resize(4, 3, **options)[0].cost == cost
