"""A restore causes no evictions, even if keys grow on arrival or one database has all the big ones."""

import pytest

from clusterboot.base.slots import ALL_SLOTS
from clusterboot.core.nodes.views import View
from clusterboot.data.sources import batches, local_memory
from clusterboot.data.sources.batches import BatchSize, Origin
from tests.data.model import (
    KEYS,
    LOW_KEY,
    LOW_KEYS,
    Value,
)
from tests.data.outcomes import code_of, error_of

INTSET = Value("\x0b\x43\x70" + "x" * 880, kind="set")


@pytest.mark.parametrize("free", [40_000, 150_000])
async def test_keys_that_grow_fill_a_primary_without_exceeding_its_limit(world, free):
    world["old"].databases[0] = dict.fromkeys(LOW_KEYS, INTSET)
    world["a"].expansion = 30
    world["a"].limit_memory(free=free)
    assert await code_of(world.restore("old")) == "too-little-memory"
    assert 0 < int(world["a"].info["maxmemory"]) - world["a"].used_memory() < 52_000


async def test_keys_that_do_not_grow_all_arrive_in_the_same_memory(world):
    world["old"].store(dict.fromkeys(KEYS, INTSET))
    world["a"].limit_memory(free=100_000)
    assert (await world.restore("old")).keys == len(KEYS)
    assert world.cluster_keys().keys() == KEYS.keys()


async def test_a_key_that_is_kept_needs_no_room_for_a_second_value(world):
    world["a"].data[LOW_KEY] = world["older"].data[LOW_KEY] = Value("x" * 100_000)
    world["a"].limit_memory(free=50_000)
    assert (await world.restore("older", existing="keep")).kept == 1


@pytest.mark.parametrize("members", [128, 129])
async def test_known_lower_limits_are_checked_before_the_first_write(world, members):
    world["old"].store(dict.fromkeys(KEYS, INTSET))
    world["old"].replies |= {"OBJECT": lambda *words: "intset", "SCARD": lambda key: members}
    world["old"].config["set-max-intset-entries"], world["a"].config["set-max-intset-entries"] = "512", "128"
    world["a"].limit_memory(free=100_000)
    if members == 128:
        assert (await world.restore("old")).keys == len(KEYS)
    else:
        assert await code_of(world.restore("old")) == "too-little-memory"
        assert not world.written_to()


def batch_size(memory, databases):
    view = View("old", "", (), {"used_memory": str(memory)}, databases=databases)
    return BatchSize(Origin("old", None, view, ALL_SLOTS), databases[1], 2000)


@pytest.mark.parametrize(("key_bytes", "final_keys"), [(100_000, 10), (50, 2000)])
def test_batches_of_a_small_database_grow_only_if_its_keys_are_small(key_bytes, final_keys):
    size = batch_size(100_000_000, {0: 300_000, 1: 1000})
    for _ in range(40):
        assert size.keys * key_bytes <= 2**20
        size.record(size.keys, size.keys * key_bytes)
    assert size.keys == final_keys


def test_huge_keys_are_read_one_at_a_time():
    size = batch_size(3 * 10**9, {1: 10})
    assert (size.keys, size.in_flight) == (1, 1)


async def test_a_dry_run_refuses_a_key_that_this_machine_cannot_hold(world, monkeypatch):
    monkeypatch.setattr(batches, "_BIG_VALUE_BYTES", 2**20)
    monkeypatch.setattr(local_memory, "_available", lambda: 5_000_000)
    world["old"].store({"big": Value("x" * 3_000_000)})
    error = await error_of(world.restore("old", dry_run=True))
    assert "reading the key 'big' needs at least 6 MB of memory on this machine" in str(error)
