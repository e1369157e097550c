"""The count at the end: proof of a loss fails a restore, and an unexplained gap causes a warning."""

import time

import pytest

from clusterboot.base.slots import Slots, slot_of
from clusterboot.core.plan.steps import MoveSlots
from tests.data.model import (
    HIGH_KEYS,
    KEYS,
    LOW_KEY,
    LOW_KEYS,
    SERVER_TIME,
    Value,
    after,
)
from tests.data.outcomes import code_of, error_of, warning_codes

FLUSHED = {"cmdstat_flushall": "calls=1,usec=5"}


def lose_a_key(world, **info):
    world["a"].before("RESTORE", lambda: (world["a"].data.popitem(), world["a"].info.update(info)), skip=10)


async def test_a_flush_fails_the_restore(world):
    lose_a_key(world, **FLUSHED)
    [problem] = (await error_of(world.restore("old"))).problems
    assert problem.message == "a was flushed during the restore, so keys may be missing."


async def test_a_flush_that_is_still_freeing_memory_fails_the_restore(world):
    lose_a_key(world, lazyfree_pending_objects="9", blocked_clients="1")
    after(1, lambda: world["a"].info.update(FLUSHED, blocked_clients="0"))
    assert await code_of(world.restore("old")) == "keys-missing"


async def test_a_flush_without_a_gap_is_only_a_warning(world):
    world["a"].before("RESTORE", lambda: world["a"].info.update(FLUSHED))
    assert warning_codes(await world.restore("old")) == ["keys-missing"]


async def test_a_gap_without_proof_is_a_warning(world):
    world["a"].info |= FLUSHED  # before the run
    lose_a_key(world)
    [problem] = (await world.restore("old")).warnings
    assert problem.message == "the target's key count is 1 lower than it should be after the restore."


@pytest.mark.parametrize("counter", ["expired_keys", "expired_subkeys", "expired_fields"])
async def test_expiry_explains_a_gap(world, counter):
    lose_a_key(world, **{counter: "1"})
    assert not (await world.restore("old")).warnings


async def test_a_key_that_expires_on_its_way_explains_a_gap(world):
    world["old"].store({LOW_KEY: Value("v", SERVER_TIME + 1)})
    lose_a_key(world)
    assert not (await world.restore("old")).warnings


@pytest.mark.parametrize("existing", ["keep", "replace"])
async def test_existing_and_new_keys_of_clients_leave_no_gap(world, existing):
    world["a"].store(LOW_KEYS)
    world["b"].before("RESTORE", lambda: world["b"].store({"new": Value("v")}))
    assert not (await world.restore("old", existing=existing)).warnings


async def test_a_failover_and_back_fails_the_restore(world):
    lose_a_key(world, master_replid2="f00d")
    assert await code_of(world.restore("old")) == "primary-changed"


async def restore_one_key_and_then(world, change):
    world["older"].store({LOW_KEY: Value("v")})
    world["a"].before("RESTORE", lambda: after(0, lambda: change(Slots.from_numbers([slot_of(LOW_KEY)]))))
    return await world.restore("older")


async def test_a_slot_may_move_with_its_keys(world):
    assert not (await restore_one_key_and_then(world, lambda slot: world.move("a", "b", slot))).warnings


async def test_a_slot_that_changes_owner_without_its_keys_causes_a_warning(world):
    [problem] = (
        await restore_one_key_and_then(world, lambda slot: world.do(MoveSlots("a", "b", slot)))
    ).warnings
    assert problem.message.startswith(f"restored keys are missing in slot {slot_of(LOW_KEY)}")


async def test_a_node_that_got_the_keys_by_a_move_is_checked_too(world):
    restoring = restore_one_key_and_then(
        world, lambda slot: (world.move("a", "b", slot), world["b"].restart())
    )
    assert await code_of(restoring) == "primary-changed"


@pytest.mark.parametrize("info", [{"unexpected_error_replies": "1"}, {"db0": "keys=3,"}])
async def test_a_replica_that_drops_keys_causes_a_warning(world, info):
    world["a"].before("RESTORE", lambda: world["c"].info.update(info))
    assert warning_codes(await world.restore("old")) == ["replica-lacks-keys"]


async def test_a_run_that_fails_for_another_reason_reports_evictions(world):
    world["b"].before("RESTORE", lambda: (world["b"].stop(), world["a"].info.update(evicted_keys="7")))
    first, second = (await error_of(world.restore("old"))).problems
    assert first.code == "connection-lost"
    assert second.message == "a reached its maxmemory and evicted 7 keys during the copy."


@pytest.mark.parametrize("pattern", [None, "key*"])
@pytest.mark.parametrize(("source", "read", "flushed"), [("old", "old", "old"), ("x y", "x", "y")])
async def test_a_source_that_is_emptied_causes_a_warning(world, source, read, flushed, pattern):
    world[read].before("DUMP", world[flushed].data.clear)
    assert warning_codes(await world.restore(source, pattern=pattern)) == ["keys-missing"]


@pytest.mark.parametrize("pattern", [None, "key*"])
async def test_a_source_that_is_flushed_before_its_turn_fails_the_restore(world, pattern):
    world["older"].store({"key": Value("v")})
    world["older"].before("DUMP", lambda: (world["old"].data.clear(), world["old"].info.update(FLUSHED)))
    error = await error_of(world.restore("old", "older", pattern=pattern))
    assert str(error).startswith("the source old was flushed")


async def test_keys_that_expire_in_the_source_cause_no_warning(world):
    world["old"].before(
        "DUMP", lambda: (world["old"].data.clear(), world["old"].info.update(expired_keys="40"))
    )
    assert not (await world.restore("old")).warnings


@pytest.mark.parametrize(("ahead", "shift"), [(600_000, 600_000), (-600_000, -600_000), (900, 0)])
async def test_keys_keep_their_ttl_if_the_clocks_differ(world, monkeypatch, ahead, shift):
    monkeypatch.setattr(time, "time", lambda: 0)
    sessions = dict.fromkeys((LOW_KEY, min(HIGH_KEYS)), Value("v", SERVER_TIME + 5000))
    world["old"].store(sessions)
    world["old"].info["db0"] = "keys=40,expires=2"
    world["a"].info["server_time_usec"] = str(1000 * (SERVER_TIME + ahead))
    assert warning_codes(await world.restore("old")) == ["clocks-differ"] * bool(shift)
    assert world.cluster_keys() == KEYS | sessions | {LOW_KEY: Value("v", SERVER_TIME + 5000 + shift)}
