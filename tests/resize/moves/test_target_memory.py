"""Whether a target has room for the keys that it would get, based on its sources' memory use."""

from __future__ import annotations

from dataclasses import replace

import pytest

from clusterboot.base.slots import ALL_SLOTS, Slots
from clusterboot.core.nodes.views import Views
from clusterboot.core.plan.steps import MoveSlots
from clusterboot.core.results import PlannedMove
from clusterboot.resize.moves.target_memory import memory_refusals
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
    assert [problem.code for problem in memory_refusals(moves, views)] == (
        [] if fits else ["too-little-memory"]
    )
