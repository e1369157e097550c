"""Keys that the target cannot read are named, and data that DUMP leaves out causes a warning."""

import pytest

from clusterboot.core.keys import dumps
from tests.data.model import (
    DENIED,
    KEYS,
    LOW_KEY,
    Value,
)
from tests.data.outcomes import code_of, error_of, warning_codes

TIME_SERIES = b"\x07\x81M \xc1\xf96\x0f\x10\x08"  # how RedisTimeSeries 1.12 starts a dump


def value(start, kind="string", rdb_format=12):
    return Value(dumps.with_footer(start, rdb_format).decode(errors="surrogateescape"), kind=kind)


def test_the_checksum_is_that_of_the_servers():
    assert dumps.with_footer(b"\x07\x81E\xe2R8\xdf\x91,\x03\x05\xc0\x01\x00", 12).endswith(
        b'",\xd4\x9b\x19$hG'
    )


@pytest.mark.parametrize(
    ("dump", "size"), [(b"\0\x01v", 3), (b"\0\xc3\x09\x43\xe8", 1000), (b"\0\xc3\x41\0\x80\0\x01\0\0", 2**16)]
)
def test_a_compressed_string_has_its_real_size(dump, size):
    assert dumps.max_memory(dump) == size


@pytest.fixture
def valkey(world):
    """A Valkey 9 target that is relaxed, and the Redis 7.4 source "older"."""
    for name in "abc":
        world[name].info["valkey_version"] = "9.1.2"
        world[name].config["rdb-version-check"] = "relaxed"
    world["older"].info["redis_version"] = "7.4.1"
    world["older"].store({"plain": value(b"\x10hash", "hash")})
    return world


async def test_keys_from_redis_arrive_in_a_format_that_a_strict_valkey_reads(valkey):
    await valkey.restore("older")
    assert valkey.cluster_keys() == {"plain": value(b"\x10hash", rdb_format=11)}


async def test_the_user_has_to_relax_every_primary(valkey):
    valkey["b"].config["rdb-version-check"] = "strict"
    [problem] = (await error_of(valkey.restore("older"))).problems
    assert problem.commands == ("clusterboot call TOPOLOGY -- CONFIG SET rdb-version-check relaxed",)
    assert not valkey.written_to()


async def test_valkey_8_is_not_told_to_relax(valkey):
    valkey["c"].info["valkey_version"] = "8.1.1"
    assert "relaxed" not in str((await error_of(valkey.restore("older"))).problems)


async def test_keys_that_valkey_cannot_read_are_named_before_the_first_write(valkey):
    valkey["older"].store({"cart": value(b"\x19", "hash"), "events": value(b"\x1a", "stream")})
    assert str(await error_of(valkey.restore("older"))) == (
        "Valkey cannot read the source's hashes that have or had field TTLs (1, such as 'cart') "
        "and streams from Redis 8.6 or later (1, such as 'events')."
    )
    assert await code_of(valkey.restore("older", dry_run=True)) == "versions-cannot-load"
    assert not valkey.written_to()
    assert (await valkey.restore("older", pattern="p*")).keys == 1


async def test_a_hash_that_gets_a_field_ttl_after_the_check_is_not_sent(valkey):
    valkey["older"].before("DUMP", lambda: valkey["older"].store({"plain": value(b"\x19", "hash")}), skip=1)
    assert await code_of(valkey.restore("older")) == "versions-cannot-load"
    assert not valkey.written_to()


async def test_a_dry_run_names_a_vector_set_that_the_target_cannot_read(world):
    world["old"].info["module"] = "name=vectorset,ver=1,"
    assert (await world.restore("old", dry_run=True)).keys == len(KEYS)
    world["old"].store({"points": Value("v", kind="vectorset")})
    assert "One such key is 'points'." in str(await error_of(world.restore("old", dry_run=True)))


async def test_a_key_needs_only_its_own_module(world):
    for name in ("a", "b", "c", "old"):
        world[name].info["module"] = "name=ReJSON,ver=1,"
    world["old"].info["module"] += "name=bf,ver=1,"
    world["old"].store({"document": Value("{}", kind="ReJSON-RL")})
    assert (await world.restore("old")).keys == len(KEYS) + 1


async def test_a_rejected_key_is_named(world):
    world["older"].store({LOW_KEY: Value("v")})
    world["a"].errors["RESTORE"] = "ERR Bad data format"
    assert (
        str(await error_of(world.restore("older")))
        == f"a refused RESTORE of the key '{LOW_KEY}': ERR Bad data format"
    )


@pytest.mark.parametrize("dry_run", [False, True])
@pytest.mark.parametrize(
    ("rules", "error", "warnings"), [([], "", 0), ([["hourly"]], "", 1), ([], DENIED, 1)]
)
async def test_compaction_rules_cause_one_warning(world, dry_run, rules, error, warnings):
    for name in ("a", "b", "c", "old"):
        world[name].info["module"] = "name=timeseries,ver=1,"
    world["old"].store(dict.fromkeys(KEYS, value(TIME_SERIES, "TSDB-TYPE")))
    world["old"].replies["TS.INFO"], world["old"].errors["TS.INFO"] = lambda key: ["rules", rules], error
    assert warning_codes(await world.restore("old", dry_run=dry_run)) == ["module-data-skipped"] * warnings


@pytest.mark.parametrize(
    ("indexes", "messages"),
    [(["shared"], []), (["shared", "own"], ["search indexes are not restored: own."])],
)
async def test_search_indexes_that_the_target_lacks_are_named(world, indexes, messages):
    for name in ("a", "old"):
        world[name].info["module"] = "name=search,ver=1,"
    world["a"].replies["FT._LIST"], world["old"].replies["FT._LIST"] = lambda: ["shared"], lambda: indexes
    assert [problem.message for problem in (await world.restore("old")).warnings] == messages


async def test_a_new_form_of_a_known_type_is_named_before_the_first_write(valkey):
    valkey["older"].info["redis_version"] = "8.12.0"  # not a real server's dump: 34 is a set with member TTLs
    valkey["older"].store({"tags": value(bytes([34]), "set")})
    assert "set values of the new RDB type 34" in str(await error_of(valkey.restore("older", dry_run=True)))
