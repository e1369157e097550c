"""Reading given keys without a scan, as `migrate` does for the keys that have changed."""

import asyncio
from contextlib import AsyncExitStack

from clusterboot.base.slots import ALL_SLOTS, slots_of
from clusterboot.core.nodes.views import View
from clusterboot.data.counts import with_fresh_info
from clusterboot.data.sources import batches
from clusterboot.data.sources.batches import KeyReader, Origin
from tests.data.model import DENIED, Value
from tests.data.outcomes import code_of


async def read(world, *requests):
    """Return the values for each list of keys. The model's connections close after each use."""
    view = await with_fresh_info(world.fleet, View("old", "", ()))
    async with AsyncExitStack() as stack:
        reader = KeyReader(Origin("old", world.fleet, view, ALL_SLOTS), 0, stack)
        return [await reader.values(keys, slots_of(keys)) for keys in requests]


async def test_a_missing_key_is_left_out(world):
    world["old"].store({"here": Value("value")})
    [values] = await read(world, [b"gone", b"here"])
    assert (values.keys, values.dumps) == ([b"here"], [b"value"])


async def test_a_key_that_is_refused_is_not_taken_for_deleted(world):
    world["old"].store({"here": Value("value")})
    world["old"].errors["DUMP"] = DENIED
    assert await code_of(read(world, [b"here"])) == "no-permission"


async def test_big_values_are_also_read_over_a_later_connection(world, monkeypatch):
    monkeypatch.setattr(batches, "_BIG_VALUE_BYTES", 2**20)
    world["old"].store({"big": Value("x" * 3_000_000)})
    first, second = await asyncio.wait_for(read(world, [b"big"], [b"big"]), 10)
    assert first.keys == second.keys == [b"big"]
