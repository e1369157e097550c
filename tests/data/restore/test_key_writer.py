"""Each key arrives with its value, expiry and database, or the restore fails."""

from __future__ import annotations

import time

import pytest

from clusterboot.base.slots import Slots, slot_of
from clusterboot.data.results import OnExisting
from tests.data.model import KEYS, LOW_KEY, LOW_KEYS, SERVER_TIME, KeyWorld, Value, after
from tests.data.outcomes import code_of, error_of


async def test_binary_names_and_values_and_expiry_times_arrive_unchanged(world: KeyWorld) -> None:
    unusual = {
        "": Value("empty"),
        "\udcff\r\n": Value("\0\r\n$1\udcfe"),
        "{tag}": Value("v", SERVER_TIME + 5),
    }
    world["old"].store(unusual)
    await world.restore("old")
    assert world.cluster_keys() == KEYS | unusual


async def test_a_ttl_from_redis_6_counts_from_the_clock_of_the_source(
    world: KeyWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(time, "time", lambda: SERVER_TIME / 1000 + 3600)
    world["old"].info["redis_version"] = "6.2.14"
    world["old"].errors["PEXPIRETIME"] = "ERR unknown command"
    world["old"].store({"session": Value("v", SERVER_TIME + 5000)})
    await world.restore("old")
    assert world.cluster_keys() == world["old"].data


async def test_keys_stay_in_their_databases(world: KeyWorld) -> None:
    for name in "abc":
        world[name].database_count = 4
    world["old"].databases[3][LOW_KEY] = Value("third")
    await world.restore("old")
    assert world["a"].databases == {0: LOW_KEYS, 3: {LOW_KEY: Value("third")}}


@pytest.mark.parametrize("command", ["DUMP", "PEXPIRETIME"])
async def test_a_key_that_expires_while_it_is_read_is_left_out(world: KeyWorld, command: str) -> None:
    world["older"].store({"session": Value("v")})
    world["older"].before(command, world["older"].data.clear)
    result = await world.restore("older")
    assert (result.keys, result.expired, world.cluster_keys()) == (0, 1, {})


@pytest.mark.parametrize(
    ("existing", "value", "kept", "replaced"),
    [("keep", Value("own"), 1, 0), ("replace", KEYS[LOW_KEY], 0, 1)],
)
async def test_an_existing_key_is_overwritten_only_on_request(
    world: KeyWorld, existing: OnExisting, value: Value, kept: int, replaced: int
) -> None:
    world["a"].store({LOW_KEY: Value("own")})
    result = await world.restore("old", existing=existing)
    assert world.cluster_keys() == KEYS | {LOW_KEY: value}
    assert (result.keys, result.kept, result.replaced) == (len(KEYS) - kept, kept, replaced)


async def test_a_key_that_a_client_writes_during_the_restore_is_kept(world: KeyWorld) -> None:
    world["a"].before("RESTORE", lambda: world["a"].store({LOW_KEY: Value("newer")}))
    assert (await world.restore("old")).kept == 1
    assert world["a"].data[LOW_KEY] == Value("newer")


@pytest.mark.parametrize(
    ("reply", "code"),
    [
        ("ERR Bad data format", "refused"),
        ("OOM command not allowed", "out-of-memory"),
        ("BUSY Redis is busy running a script", "busy"),
        ("CLUSTERDOWN The cluster is down", "out-of-time"),
    ],
)
async def test_a_rejected_key_fails_the_restore(world: KeyWorld, reply: str, code: str) -> None:
    world["older"].store({LOW_KEY: Value("v")})
    world["a"].errors["RESTORE"] = reply
    assert await code_of(world.restore("older")) == code


async def test_a_primary_that_dies_fails_the_restore(world: KeyWorld) -> None:
    world["b"].before("RESTORE", world["b"].stop, skip=15)
    [problem] = (await error_of(world.restore("x y"))).problems
    assert (problem.code, problem.node) == ("connection-lost", "b")
    assert not problem.source


async def test_keys_follow_a_slot_that_moves_in_the_target(world: KeyWorld) -> None:
    world["a"].before("RESTORE", lambda: world.begin_move("a", "b", LOW_KEY))
    after(0.5, lambda: world.move("a", "b", Slots.from_numbers([slot_of(LOW_KEY)])))
    assert (await world.restore("old")).keys == len(KEYS)
    assert world.cluster_keys() == KEYS
    assert LOW_KEY in world["b"].data


async def test_no_key_is_sent_to_a_primary_that_clients_have_filled_up(world: KeyWorld) -> None:
    world["a"].limit_memory(free=100_000)
    world["old"].before("SCAN", lambda: world["a"].store({LOW_KEY: Value("x" * 99_990)}))
    assert await code_of(world.restore("old")) == "too-little-memory"
    assert not world["a"].writes


async def test_evictions_from_before_the_restore_do_not_count(world: KeyWorld) -> None:
    world["a"].info["evicted_keys"] = "7"
    assert (await world.restore("old")).keys == len(KEYS)


async def test_the_hint_for_a_big_value_lowers_no_limit(world: KeyWorld) -> None:
    world["a"].config |= {"proto-max-bulk-len": "1000", "client-query-buffer-limit": str(2**32)}
    world["old"].store({LOW_KEY: Value("x" * 1001)})
    [problem] = (await error_of(world.restore("old"))).problems
    line = "clusterboot call TOPOLOGY --node a -- CONFIG SET proto-max-bulk-len"
    assert problem.commands == (f"{line} {2**29}",)
    assert problem.advice.endswith(f"{line} 1000")


async def test_a_value_that_a_primary_would_not_accept_is_not_sent(world: KeyWorld) -> None:
    world["a"].config["proto-max-bulk-len"] = "1000"
    world["old"].store({LOW_KEY: Value("x" * 1001)})
    assert await code_of(world.restore("old")) == "key-too-big"
    assert LOW_KEY not in world["a"].data
