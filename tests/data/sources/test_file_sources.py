"""Keys are restored from RDB files only if the files are intact and a local server has really loaded them."""

from __future__ import annotations

import gzip
import shutil
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from clusterboot.base.slots import slot_of
from clusterboot.data.sources import rdb_server
from clusterboot.local.binary import Binary
from clusterboot.local.guardian_client import GuardianClient
from clusterboot.local.server import CONFIG, LOG
from clusterboot.topology import Topology
from clusterboot.wire.client import Fleet
from tests.data.model import (
    HIGH,
    HIGH_KEYS,
    KEYS,
    LOW_KEY,
    RDB_HEADER,
    SERVER_TIME,
    KeyFleet,
    KeyServer,
    KeyWorld,
    Value,
    keys_in,
    rdb_with,
)
from tests.data.outcomes import code_of, error_of, warning_codes
from tests.models.world import slots

BACKUP, DUMP = Path("backup"), Path("dump.rdb")


def write_dump(keys: dict[str, Value], header: bytes = RDB_HEADER) -> None:
    DUMP.write_bytes(rdb_with(keys).replace(RDB_HEADER, header))


class FakeGuardian(GuardianClient):
    """Loads each file into a server of the model, instead of starting a process."""

    def __init__(self, world: KeyWorld, directory: Path) -> None:
        self.directory, self.pids, self.server_exits = directory, {}, {}
        self.server_log = "DB loaded from disk"
        self.server_exit: int | None = None
        self.after_load: Callable[[], object] = lambda: None
        self._world = world
        self.verbs: list[str] = []
        self.errors: dict[str, str] = {}
        self.saved_memory: int | None = None
        self.spare_memory: int | None = None

    def send(self, verb: str, number: int) -> None:
        self.verbs.append(verb)
        if verb == "start":
            directory = self.directory / str(number)
            # All have port 0, which the model's fleet resolves to the newest server.
            self._world.add(server := KeyServer(f"local{number}", port=0, errors=self.errors))
            server.info["used_memory_overhead"] = str(server.used_memory())
            server.store(keys_in(directory / "dump.rdb"))
            (directory / LOG).write_text(self.server_log)
            self.after_load()
        if verb == "stop" or self.server_exit is not None:
            self.server_exits[number] = self.server_exit or 0

    def poll(self) -> None:
        """Do nothing, because `send` takes effect immediately."""

    def close(self) -> None:
        """Do nothing, because there is no process."""


@pytest.fixture(autouse=True)
def guardian(world: KeyWorld, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeGuardian:
    def connect(topology: Topology, *login: object, **options: object) -> KeyFleet:
        world.fleet.add(*topology.nodes)
        return world.fleet

    guardian = FakeGuardian(world, tmp_path)
    monkeypatch.setattr(rdb_server, GuardianClient.__name__, lambda path: guardian)
    monkeypatch.setattr(rdb_server, Fleet.__name__, connect)
    monkeypatch.setattr(rdb_server, "memory_when_saved", lambda file: guardian.saved_memory)
    monkeypatch.setattr(rdb_server, "spare_memory", lambda: guardian.spare_memory)
    return guardian


async def test_a_backup_is_restored_into_a_cluster_with_other_slots(world: KeyWorld) -> None:
    await world.back_up(BACKUP, "x y")
    world.move("a", "b", slots("0-4000"))
    result = await world.restore(BACKUP)
    assert (world.cluster_keys(), result.keys, result.shards) == (KEYS, len(KEYS), 2)


async def test_keys_outside_the_slots_of_their_shard_are_left_out(world: KeyWorld) -> None:
    world["y"].store({LOW_KEY: Value("stale")})
    await world.back_up(BACKUP, "x y")
    assert (await world.restore(BACKUP)).outdated == 1
    assert world.cluster_keys() == KEYS


async def test_keys_that_expired_in_the_file_are_counted(world: KeyWorld, guardian: FakeGuardian) -> None:
    write_dump(KEYS)
    guardian.server_log += f"\nDone loading RDB, keys loaded: {len(KEYS)}, keys expired: 2."
    result = await world.restore(DUMP)
    assert (result.keys, result.expired) == (len(KEYS), 2)


async def test_one_damaged_file_stops_the_restore_before_the_first_write(world: KeyWorld) -> None:
    await world.back_up(BACKUP, "x y")
    (BACKUP / "2.rdb").write_bytes(rdb_with(HIGH_KEYS).replace(b"value", b"valve", 1))
    assert await code_of(world.restore(BACKUP)) == "backup-damaged"
    assert not world.written_to()


async def test_a_file_that_changes_during_the_run_is_refused(world: KeyWorld, guardian: FakeGuardian) -> None:
    write_dump(KEYS)
    guardian.after_load = lambda: write_dump({})
    assert await code_of(world.restore(DUMP)) == "backup-damaged"


@pytest.mark.parametrize(
    ("log", "status", "code"),
    [
        ("Ready to accept connections", None, "backup-not-loaded"),
        ("Wrong RDB checksum", 1, "backup-damaged"),
        ("The RDB file contains module data I can't load", 1, "backup-not-loaded"),
        ("", -9, "backup-not-loaded"),
    ],
)
async def test_a_file_that_the_server_did_not_load_fails_the_restore(
    world: KeyWorld, guardian: FakeGuardian, log: str, status: int | None, code: str
) -> None:
    write_dump(KEYS)
    guardian.server_log, guardian.server_exit = log, status
    assert await code_of(world.restore(DUMP)) == code


@pytest.mark.parametrize(
    ("header", "local_version", "code"),
    [
        (b"REDIS0011", "7.2.4", "versions-cannot-load"),
        (b"REDIS0010", "6.2.14", "server-not-found"),
        (b"REDIS0010", "7.2.4", "server-not-found"),
    ],
)
async def test_the_file_and_the_local_server_have_to_suit_the_version_of_the_target(
    world: KeyWorld, header: bytes, local_version: str, code: str
) -> None:
    write_dump(KEYS, header)
    world.binaries = [Binary("redis-server", "Redis", local_version)]
    assert await code_of(world.restore(DUMP)) == code


async def test_a_file_that_shares_a_key_with_a_backup_is_refused(world: KeyWorld) -> None:
    await world.back_up(BACKUP, "x y")
    write_dump({LOW_KEY: Value("other")})
    assert await code_of(world.restore(BACKUP, DUMP)) == "backup-overlaps"


async def test_the_check_finds_a_value_that_is_too_big_for_the_target(world: KeyWorld) -> None:
    write_dump({LOW_KEY: Value("x" * 1_100_000)})
    world["a"].config["proto-max-bulk-len"] = "1048576"
    assert await code_of(world.restore(DUMP, dry_run=True)) == "key-too-big"


async def test_the_check_warns_about_a_value_that_may_cause_a_failover(world: KeyWorld) -> None:
    write_dump({LOW_KEY: Value("x" * 1_100_000)})
    world["a"].config["cluster-node-timeout"] = "10"
    assert warning_codes(await world.restore(DUMP, dry_run=True)) == ["key-too-big"]


async def test_that_warning_comes_before_the_first_write(world: KeyWorld, guardian: FakeGuardian) -> None:
    write_dump({LOW_KEY: Value("x" * 1_100_000)})
    world["a"].config["cluster-node-timeout"] = "10"
    guardian.errors["DUMP"] = "ERR stop before the first key"
    assert warning_codes((await error_of(world.restore(DUMP))).partial_result) == ["key-too-big"]


async def back_up_thousands(world: KeyWorld) -> dict[str, Value]:
    """Back up two shards with about 20,000 bytes each, and return their keys."""
    for name in "xy":
        world[name].store(dict.fromkeys(world[name].data, Value("\0" * 1000)))
    await world.back_up(BACKUP, "x y")
    return world["x"].data | world["y"].data


async def test_keys_are_not_measured_if_each_primary_has_ample_memory_for_its_files(
    world: KeyWorld, guardian: FakeGuardian
) -> None:
    keys = await back_up_thousands(world)
    for name in "ab":
        world[name].limit_memory(free=100_000)
    guardian.errors["MEMORY"] = "ERR a key was measured"
    await world.restore(BACKUP)
    assert world.cluster_keys() == keys


@pytest.mark.parametrize("dry_run", [False, True])
async def test_files_that_fit_only_one_by_one_are_refused(world: KeyWorld, dry_run: bool) -> None:
    world["x"].store({LOW_KEY: Value("x" * 20_000)})
    world["y"].store({min(HIGH_KEYS): Value("x" * 80_000)})
    await world.back_up(BACKUP, "x y")
    world.move("b", "a", HIGH)
    world["a"].limit_memory(free=100_000)
    assert await code_of(world.restore(BACKUP, dry_run=dry_run)) == "too-little-memory"
    assert not world.written_to()


@pytest.mark.parametrize("fits", [False, True])
async def test_keys_are_measured_if_memory_gets_tight_during_the_check(
    world: KeyWorld, guardian: FakeGuardian, fits: bool
) -> None:
    keys = await back_up_thousands(world)
    guardian.after_load = lambda: world["a"].limit_memory(free=70_000 if fits else 10_000)
    if fits:
        assert (await world.restore(BACKUP)).keys == len(keys)
    else:
        assert await code_of(world.restore(BACKUP)) == "too-little-memory"
        assert not world.written_to()


async def test_a_value_that_is_too_big_is_refused_before_any_file_is_restored(world: KeyWorld) -> None:
    world["x"].store({LOW_KEY: Value("x" * 1_100_000)})
    await world.back_up(BACKUP, "x y")
    world["a"].config["proto-max-bulk-len"] = "1048576"
    assert await code_of(world.restore(BACKUP)) == "key-too-big"
    assert not world.written_to()


@pytest.mark.parametrize(
    ("saved", "spare", "verbs"),
    [
        pytest.param(10**6, 10**9, "start start stop stop", id="ample memory"),
        pytest.param(10**8, 10**9, "start stop " * 3, id="large files"),
        pytest.param(None, 10**9, "start stop " * 3, id="unknown size"),
        pytest.param(10**6, None, "start stop " * 3, id="unknown memory"),
        pytest.param(10**6, 0, "start stop " * 3, id="no free memory"),
        pytest.param(1, 9 * 10**7, "start start stop stop " + "start stop " * 3, id="larger than expected"),
    ],
)
async def test_files_stay_loaded_only_if_this_machine_has_ample_memory(
    world: KeyWorld, guardian: FakeGuardian, saved: int | None, spare: int | None, verbs: str
) -> None:
    guardian.saved_memory, guardian.spare_memory = saved, spare
    await world.back_up(BACKUP, "x y")
    await world.restore(BACKUP)
    assert (guardian.verbs, world.cluster_keys()) == (verbs.split(), KEYS)


async def test_a_server_that_cannot_run_twice_loads_one_file_at_a_time(
    world: KeyWorld, guardian: FakeGuardian
) -> None:
    guardian.saved_memory, guardian.spare_memory = 10**6, 10**9
    guardian.server_exits[2] = 1
    await world.back_up(BACKUP, "x y")
    await world.restore(BACKUP)
    assert world.cluster_keys() == KEYS


async def test_a_file_that_is_emptied_before_its_second_load_is_refused(world: KeyWorld) -> None:
    await world.back_up(BACKUP, "x y")
    world["b"].before("RESTORE", lambda: (BACKUP / "1.rdb").write_bytes(rdb_with({})))
    assert await code_of(world.restore(BACKUP)) == "backup-damaged"


async def test_a_file_with_fewer_keys_than_its_manifest_causes_a_warning(world: KeyWorld) -> None:
    world["y"].info["current_save_keys_total"] = "20000"
    await world.back_up(BACKUP, "x y")
    [problem] = (await world.restore(BACKUP, dry_run=True)).warnings
    assert problem.message == "backup/2.rdb has only 20 of the 20,000 keys that its manifest lists."


async def test_gzipped_files_of_a_backup_keep_their_slots_and_checksums(world, guardian) -> None:
    world["y"].store({LOW_KEY: Value("stale")})
    await world.back_up(BACKUP, "x y")
    data, packed = (BACKUP / "2.rdb").read_bytes(), BACKUP / "2.rdb.gz"
    (BACKUP / "2.rdb").unlink()
    packed.write_bytes(gzip.compress(data.replace(b"stale", b"stalk")))
    assert await code_of(world.restore(packed)) == "backup-damaged"
    shutil.rmtree(guardian.directory / "1")
    packed.write_bytes(gzip.compress(data))
    await world.restore(BACKUP)
    assert world.cluster_keys() == KEYS
    assert not [*guardian.directory.glob("*/dump.rdb")]


@pytest.mark.parametrize("dry_run", [False, True])
@pytest.mark.parametrize(("last_slot", "codes"), [(16383, []), (10922, ["slots-without-keys"])])
async def test_a_loose_file_that_leaves_out_a_shard_causes_a_warning(
    world, dry_run, last_slot, codes
) -> None:
    write_dump({key: Value("v") for key in map(str, range(200)) if slot_of(key) <= last_slot})
    assert warning_codes(await world.restore(DUMP, dry_run=dry_run)) == codes


async def test_the_local_server_stores_keys_as_the_target_does(world, guardian) -> None:
    write_dump(KEYS)
    world["a"].config |= {"hash-max-ziplist-entries": "2000", "set-max-listpack-entries": "9"}
    world["b"].config["hash-max-ziplist-entries"] = "1000"
    await world.restore(DUMP)
    assert (
        (guardian.directory / "1" / CONFIG)
        .read_text()
        .endswith("databases 1024\nhash-max-ziplist-entries 1000\n")
    )


async def test_a_local_server_that_may_evict_is_not_used(world: KeyWorld, guardian: FakeGuardian) -> None:
    write_dump(KEYS)
    guardian.after_load = lambda: world["local1"].info.update(maxmemory="9", maxmemory_policy="allkeys-lru")
    assert await code_of(world.restore(DUMP)) == "backup-not-loaded"


async def test_other_keys_of_a_file_do_not_count_as_expired(world: KeyWorld) -> None:
    write_dump(KEYS)
    result = await world.restore(DUMP, pattern="key1?")
    assert (result.keys, result.expired) == (10, 0)


async def test_keys_that_a_fast_clock_would_drop_do_not_count_as_restored(
    world, guardian, monkeypatch
) -> None:
    monkeypatch.setattr(time, "time", lambda: SERVER_TIME / 1000)
    lasting = {"day": Value("v", SERVER_TIME + 86_400_000), "forever": Value("v")}
    write_dump({"minute": Value("v", SERVER_TIME + 60_000), **lasting})
    guardian.after_load = lambda: world["local1"].info.update(db0="keys=3,expires=2")
    for name in "ab":
        world[name].info["server_time_usec"] = str(1000 * (SERVER_TIME + 600_000))
    result = await world.restore(DUMP)
    assert (result.keys, result.expired, warning_codes(result)) == (2, 1, ["clocks-differ"])
    assert world.cluster_keys() == lasting
