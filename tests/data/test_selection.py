"""--database and --match restore part of a source, and the other keys do not count."""

import shlex

import pytest

from tests.data.model import (
    DENIED,
    KEYS,
    LOW_KEY,
    LOW_KEYS,
    Value,
)
from tests.data.outcomes import error_of
from tests.harness.cli import run

TENANT = {key: value for key, value in KEYS.items() if key.startswith("key1")}


async def test_one_database_arrives_in_database_0(world):
    world["old"].databases[10][LOW_KEY] = Value("tenth")
    [problem] = (await error_of(world.restore("old"))).problems
    assert problem.advice.endswith(" --database 10")
    assert not (await world.restore("old", database=10)).warnings
    assert world.cluster_keys() == {LOW_KEY: Value("tenth")}


async def test_database_0_needs_no_permission_to_select(world):
    world["old"].databases[10][LOW_KEY] = Value("tenth")
    world["old"].errors["SELECT"] = DENIED
    await world.restore("old", database=0)
    assert world.cluster_keys() == KEYS


@pytest.mark.parametrize("source", ["old", "x y"])
async def test_a_pattern_restores_neither_other_keys_nor_functions(world, source):
    world["old"].libraries["shop"] = world["x"].libraries["shop"] = "shop buy"
    result = await world.restore(source, pattern="key1*")
    assert (world.cluster_keys(), world["a"].libraries, result.warnings) == (TENANT, {}, ())


async def test_the_checks_ignore_keys_that_do_not_match(world):
    world["old"].info["module"] = "name=ReJSON,ver=1,"
    world["old"].store({"big": Value("x" * 500_000), "document": Value("{}", kind="ReJSON-RL")})
    world["old"].databases[3]["other"] = world["older"].data["key2"] = Value("v")
    world["a"].limit_memory(free=50_000)
    await world.restore("old", "older", pattern="key1*")
    assert world.cluster_keys() == TENANT


@pytest.mark.parametrize(
    ("selection", "advice"),
    [({"pattern": "key"}, "the whole name"), ({"database": 1}, "has keys in database 0")],
)
async def test_a_selection_without_keys_is_refused(world, selection, advice):
    [problem] = (await error_of(world.restore("old", **selection))).problems
    assert problem.code == "nothing-selected"
    assert advice in problem.advice


async def test_the_hint_for_the_other_direction_repeats_the_selection(world):
    world["a"].store(LOW_KEYS)
    [problem] = (await error_of(world.restore("older", database=0, pattern="a*"))).problems
    assert problem.advice.endswith(" --database 0 --match 'a*' --dry-run")


@pytest.mark.parametrize("paths", ["dump.rdb", "t.yaml dump.rdb.gz", "t.yaml 127.0.0.1:1"])
def test_a_corrected_command_repeats_the_selection(paths):
    flags = "--database 0 --match 'a b:*'"
    assert flags in run("restore", *shlex.split(f"{paths} {flags}"), exit=2).err


@pytest.mark.parametrize(
    "flags",
    ["--match ''", "--match 'a\tb'", "--match a --match b", "--database 1 --database 2", "--database -1"],
)
def test_an_unclear_selection_is_a_usage_error(flags):
    assert run("restore", "dump.rdb", "t.yaml", *shlex.split(flags), "-o", "json", exit=2).codes() == [
        "usage"
    ]


@pytest.mark.parametrize("source", ["old", "x y"])
async def test_database_0_is_read_even_if_info_counts_no_keys(world, source):
    """Kvrocks counts its keys only on request."""
    for name in source.split():
        world[name].info["db0"] = "keys=0,expires=0"
    result = await world.restore(source)
    assert (world.cluster_keys(), result.keys) == (KEYS, len(KEYS))
