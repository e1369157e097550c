"""A live source is read completely, even while its slots move, or the restore says that it was not."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.data.model import (
    DENIED,
    HIGH,
    HIGH_KEYS,
    KEYS,
    LOW,
    LOW_KEY,
    LOW_KEYS,
    KeyServer,
    KeyWorld,
    Value,
    after,
)
from tests.data.outcomes import code_of, error_of, warning_codes
from tests.models.world import slots

MOVED = slots("0-6000")


@pytest.mark.parametrize("source", ["x y", "y"])
async def test_all_primaries_are_read_even_if_they_are_not_listed(world: KeyWorld, source: str) -> None:
    result = await world.restore(source)
    assert (world.cluster_keys(), result.shards) == (KEYS, 2)
    assert world.written_to() == {"a", "b"}


async def test_a_stale_key_in_a_slot_of_another_primary_is_left_out(world: KeyWorld) -> None:
    world["x"].store(dict.fromkeys(HIGH_KEYS, Value("stale")))
    await world.restore("x y")
    assert world.cluster_keys() == KEYS


@pytest.mark.parametrize("skip", [0, 3, 8])
@pytest.mark.parametrize("command", ["SCAN", "DUMP"])
async def test_each_key_is_copied_once_if_slots_move_during_the_scan(
    world: KeyWorld, command: str, skip: int
) -> None:
    world["x"].before(command, lambda: world.move("x", "y", MOVED), skip=skip)
    result = await world.restore("x y")
    assert world["x"].slots == LOW - MOVED
    assert (world.cluster_keys(), result.keys, result.kept, result.expired) == (KEYS, len(KEYS), 0, 0)


async def test_a_slot_that_moves_after_the_last_scan_call_is_read_again(world: KeyWorld) -> None:
    world["x"].databases[0] = {LOW_KEY: KEYS[LOW_KEY]}
    world["x"].before("DUMP", lambda: world.move("x", "y", LOW))
    await world.restore("x y")
    assert world["a"].data == {LOW_KEY: KEYS[LOW_KEY]}


async def test_slots_that_move_to_a_primary_that_was_already_read_are_not_missed(world: KeyWorld) -> None:
    world["x"].before("DUMP", lambda: world.move("y", "x", HIGH), skip=len(LOW_KEYS) - 1)
    await world.restore("x y")
    assert world.cluster_keys() == KEYS


async def test_a_slot_that_opens_during_the_scan_is_read_after_its_move(world: KeyWorld) -> None:
    world["x"].before("SCAN", lambda: world.begin_move("x", "y", LOW_KEY))
    after(1, lambda: world.move("x", "y", LOW))
    await world.restore("x y")
    assert world.cluster_keys() == KEYS


async def test_a_slot_that_stays_open_is_refused(world: KeyWorld) -> None:
    world.begin_move("x", "y", LOW_KEY)
    assert await code_of(world.restore("x y")) == "slots-open"
    assert not world.written_to()


async def test_a_primary_may_stop_once_it_has_handed_over_its_slots(world: KeyWorld) -> None:
    def retire() -> None:
        world.move("x", "y", LOW)
        world["x"].stop()

    world["x"].before("SCAN", retire, skip=3)
    await world.restore("x y")
    assert world.cluster_keys() == KEYS


FAILURES: dict[str, tuple[Callable[[KeyServer], object], str]] = {
    "restart": (KeyServer.restart, "primary-changed"),
    "loading": (lambda server: server.errors.update(SCAN="LOADING the dataset"), "loading"),
    "DUMP denied": (lambda server: server.errors.update(DUMP=DENIED), "no-permission"),
}


@pytest.mark.parametrize("source", ["old", "x"])
@pytest.mark.parametrize(("change", "code"), FAILURES.values(), ids=FAILURES)
async def test_a_source_that_fails_halfway_fails_the_restore_and_is_named(
    world: KeyWorld, source: str, change: Callable[[KeyServer], object], code: str
) -> None:
    world[source].before("SCAN", lambda: change(world[source]), skip=3)
    [problem] = (await error_of(world.restore(source))).problems
    assert (problem.code, problem.source) == (code, source)


async def test_status_is_sent_to_a_running_member_with_the_same_login(world: KeyWorld) -> None:
    replica = world["older"]
    replica.primary, replica.databases = "x", world["x"].databases
    world.join("x", "y", "older")
    world["x"].before("SCAN", world["x"].stop, skip=3)
    problems = (await error_of(world.restore("x", login=" --password-env OLD"))).problems
    [command] = problems[0].commands
    assert command.split()[2] not in ("x", "TOPOLOGY")
    assert command.endswith(" --password-env OLD")


async def test_all_members_are_listed_before_status_looks_at_a_stopped_source(world: KeyWorld) -> None:
    """Otherwise `status` may suggest retiring the members that the source's file does not list."""
    replica = world["older"]
    replica.primary, replica.databases = "x", world["x"].databases
    world.join("x", "y", "older")
    world["x"].before("SCAN", world["x"].stop, skip=3)
    problems = (await error_of(world.restore("x older"))).problems
    [stopped] = [problem for problem in problems if "do not start it yet" in problem.advice]
    assert stopped.advice.startswith("1. add the other members to 'nodes'")


async def test_all_connections_have_to_reach_the_same_server(world: KeyWorld) -> None:
    world["old"].before("INFO", lambda: world["old"].info.update(run_id="behind-the-same-proxy"))
    world["old"].before("INFO", world["old"].info.clear)
    assert await code_of(world.restore("old")) == "primary-changed"


async def test_a_source_that_is_still_loading_is_not_taken_for_empty(world: KeyWorld) -> None:
    world["older"].info["loading"] = "1"
    assert await code_of(world.restore("older")) == "loading"


async def test_a_replica_out_of_sync_is_refused_if_empty_and_otherwise_causes_a_warning(
    world: KeyWorld,
) -> None:
    world["older"].info.update(role="slave", master_link_status="down")
    assert await code_of(world.restore("older")) == "replica-behind"
    world["older"].store(KEYS)
    assert warning_codes(await world.restore("older")) == ["replica-behind"]


async def test_evictions_in_the_source_cause_a_warning(world: KeyWorld) -> None:
    world["old"].before("SCAN", lambda: world["old"].info.update(evicted_keys="1"))
    assert warning_codes(await world.restore("old")) == ["source-evicts"]


@pytest.mark.parametrize("source", ["old", "old older"])
@pytest.mark.parametrize("mode", ["redis_mode", "server_mode"])
async def test_a_sentinel_names_its_primary(world: KeyWorld, mode: str, source: str) -> None:
    for name in source.split():
        world[name].info |= {mode: "sentinel", "master0": "name=shop,status=ok,address=::1:6379,slaves=0"}
        world[name].errors["CLUSTER"] = "ERR unknown command"
    problem = (await error_of(world.restore(source))).problems[0]
    assert (problem.code, problem.advice) == ("is-sentinel", "use its primary instead: '[::1]:6379' (shop)")
