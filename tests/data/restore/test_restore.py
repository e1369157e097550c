"""`restore` refuses before its first write, and reports success only if the cluster still has the keys."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from clusterboot.data.restore.target_checks import existing_keys_refusals
from clusterboot.errors import Interrupted
from tests.core.goal.live_clusters import running
from tests.data.model import DENIED, HIGH_KEYS, KEYS, LOW_KEY, LOW_KEYS, Change, KeyWorld, Value, after
from tests.data.outcomes import code_of, error_of, warning_codes


@pytest.fixture
def world() -> KeyWorld:
    world = KeyWorld()
    world["old"].store(KEYS)
    world["old"].libraries["shop"] = "shop buy"
    return world


async def test_keys_go_to_their_owners_and_the_source_is_only_read(world: KeyWorld) -> None:
    result = await world.restore("old")
    assert (world["a"].data, world["b"].data) == (LOW_KEYS, HIGH_KEYS)
    assert (result.keys, result.libraries, result.warnings) == (len(KEYS), 1, ())
    assert world.written_to() == {"a", "b"}


async def test_a_dry_run_counts_and_writes_nothing(world: KeyWorld) -> None:
    world["a"].store({LOW_KEY: Value("newer")})
    result = await world.restore("old", existing="keep", dry_run=True)
    assert (result.keys, result.kept, result.libraries) == (len(KEYS) - 1, 1, 1)
    assert not world.written_to()


def store_module_key(world: KeyWorld) -> None:
    world["old"].info["module"] = "name=ReJSON,ver=20000,api=1"
    world["old"].store({"document": Value("{}", kind="ReJSON-RL")})


REFUSALS: dict[str, tuple[Change, str]] = {
    "has keys": (lambda world: world["a"].store(LOW_KEYS), "target-has-keys"),
    "dead primary": (lambda world: world["b"].stop(), "shard-unavailable"),
    "open slot": (lambda world: world.begin_move("a", "b", LOW_KEY), "slots-open"),
    "few replicas": (lambda world: world["b"].info.update(min_slaves_good_slaves="0"), "target-not-writable"),
    "RESTORE denied": (lambda world: world["b"].errors.update(RESTORE=DENIED), "no-permission"),
    "DUMP denied": (lambda world: world["old"].errors.update(DUMP=DENIED), "no-permission"),
    "older primary": (lambda world: world["b"].info.update(redis_version="6.2.14"), "versions-cannot-load"),
    "older replica": (lambda world: world["c"].info.update(redis_version="6.2.14"), "versions-cannot-load"),
    "little memory": (lambda world: world["b"].limit_memory(free=100), "too-little-memory"),
    "missing database": (lambda world: world["old"].databases[3].update(KEYS), "other-databases"),
    "missing module": (store_module_key, "module-missing"),
    "replica of target": (lambda world: setattr(world["old"], "primary", "a"), "named-twice"),
}


@pytest.mark.parametrize(("change", "code"), REFUSALS.values(), ids=REFUSALS)
async def test_a_refusal_comes_before_the_first_write(world: KeyWorld, change: Change, code: str) -> None:
    change(world)
    assert await code_of(world.restore("old")) == code
    assert not world.written_to()


@pytest.mark.parametrize("sources", [["a b c"], ["c"], ["old", "old"]])
async def test_no_server_is_used_twice(world: KeyWorld, sources: list[str]) -> None:
    world["a"].store(LOW_KEYS)
    assert await code_of(world.restore(*sources, existing="replace")) == "named-twice"
    assert await code_of(world.restore(*sources)) == "named-twice"
    assert not world.written_to()


async def test_an_empty_source_and_a_full_target_suggest_swapped_arguments(world: KeyWorld) -> None:
    world["a"].store(LOW_KEYS)
    [problem] = (await error_of(world.restore("older"))).problems
    assert problem.advice.endswith("\nclusterboot restore TOPOLOGY older --dry-run")
    assert "--existing" not in problem.advice


def test_an_address_is_never_suggested_as_the_target() -> None:
    cluster = running(2, 0)
    cluster["p1"].keys = 1
    views = cluster.views()
    origin = SimpleNamespace(source="127.0.0.1:7100", view=views["p2"])
    [problem] = existing_keys_refusals(views, [origin])
    assert problem.advice == "the source has no keys, so check that its address is the right one"


async def test_all_missing_databases_are_named(world: KeyWorld) -> None:
    for database in (2, 5):
        world["old"].databases[database][LOW_KEY] = Value("other")
    [problem] = (await error_of(world.restore("old"))).problems
    assert problem.message.startswith("old has 2 keys in databases 2 and 5, which")


async def test_several_sources_are_merged_unless_they_share_a_key(world: KeyWorld) -> None:
    world["older"].store({LOW_KEY: Value("other"), "extra": Value("extra")})
    assert await code_of(world.restore("old", "older")) == "backup-overlaps"
    assert not world.written_to()
    del world["older"].data[LOW_KEY]
    await world.restore("old", "older")
    assert world.cluster_keys() == KEYS | {"extra": Value("extra")}


async def test_the_target_is_checked_again_after_the_sources_were_read(world: KeyWorld) -> None:
    world["old"].before("SCAN", lambda: world["a"].store(LOW_KEYS))
    assert await code_of(world.restore("old", "older")) == "target-has-keys"


def replace_dead_primary(world: KeyWorld) -> None:
    world.fail_over()
    world["a"].stop()


LOSSES: dict[str, tuple[Change, str]] = {
    "restart": (lambda world: world["a"].restart(), "primary-changed"),
    "failover": (KeyWorld.fail_over, "primary-changed"),
    "crash and failover": (replace_dead_primary, "primary-changed"),
    "eviction": (lambda world: world["a"].info.update(evicted_keys="1"), "too-little-memory"),
}


@pytest.mark.parametrize(("change", "code"), LOSSES.values(), ids=LOSSES)
async def test_it_fails_if_a_primary_may_have_lost_accepted_keys(
    world: KeyWorld, change: Change, code: str
) -> None:
    world["old"].databases[0] = {LOW_KEY: Value("only")}
    world["a"].before("RESTORE", lambda: after(0, lambda: change(world)))
    error = await error_of(world.restore("old"))
    assert (error.problems[0].code, error.partial_result.keys) == (code, 1)


@pytest.mark.slow
async def test_it_warns_about_a_replica_that_does_not_catch_up(world: KeyWorld) -> None:
    world["a"].offset += 1
    assert warning_codes(await world.restore("old")) == ["replica-behind"]


async def test_an_interrupted_run_reports_its_keys_and_the_next_run_completes_it(world: KeyWorld) -> None:
    run = asyncio.create_task(world.restore("old"))
    world["a"].before("RESTORE", run.cancel, skip=10)
    error = await error_of(run)
    assert isinstance(error, Interrupted)
    assert 0 < error.partial_result.keys <= len(world.cluster_keys()) < len(KEYS)
    await world.restore("old", existing="keep")
    assert world.cluster_keys() == KEYS
