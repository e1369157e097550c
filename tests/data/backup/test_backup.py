"""A backup has every key that the cluster had when it began, or it leaves no files."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from clusterboot.base import manifest
from clusterboot.data.backup.new_backup import NewBackup
from clusterboot.data.sources.rdb_files import rdb_files, verify_checksum
from tests.data.model import (
    DENIED,
    HIGH,
    HIGH_KEYS,
    LOW,
    LOW_KEY,
    LOW_KEYS,
    Change,
    KeyWorld,
    after,
    keys_in,
)
from tests.data.outcomes import code_of, error_of, warning_codes
from tests.models.world import slots

BACKUP = Path("backup")


def leftovers() -> list[Path]:
    return [*BACKUP.parent.rglob("*")]


@pytest.fixture
def world() -> KeyWorld:
    world = KeyWorld()
    world["a"].store(LOW_KEYS)
    world["b"].store(HIGH_KEYS)
    return world


async def test_each_shard_is_saved_from_a_replica_if_it_has_one(world: KeyWorld) -> None:
    result = await world.back_up(BACKUP)
    files = rdb_files([BACKUP])
    assert [shard.node for shard in result.shards] == ["c", "b"]
    assert [(file.slots, keys_in(file.path)) for file in files] == [(LOW, LOW_KEYS), (HIGH, HIGH_KEYS)]
    assert [sum(verify_checksum(file)) for file in files] == [file.size for file in files]
    assert not world.written_to()


async def test_all_files_are_on_disk_before_any_is_renamed_and_the_manifest_is_last(
    world: KeyWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    synced: set[int] = set()
    renamed: list[str] = []

    def rename(path: Path, target: Path) -> None:
        assert {file.stat().st_ino for file in BACKUP.iterdir()} <= synced
        renamed.append(path.replace(target).name)

    monkeypatch.setattr(os, "fsync", lambda descriptor: synced.add(os.fstat(descriptor).st_ino))
    monkeypatch.setattr(Path, "rename", rename)
    await world.back_up(BACKUP)
    assert renamed == ["1.rdb", "2.rdb", manifest.TOPOLOGY_FILE, manifest.MANIFEST_FILE]


async def test_a_second_run_leaves_the_files_of_a_running_backup_alone(world: KeyWorld) -> None:
    with NewBackup(BACKUP) as running:
        file = running.create("1.rdb")
        assert await code_of(world.back_up(BACKUP)) == "backup-exists"
        assert file.partial_path.exists()


UNFIT_REPLICAS: dict[str, Change] = {
    "behind": lambda world: world["c"].info.update(slave_repl_offset="99"),
    "another history": lambda world: world["c"].info.update(master_replid="other"),
    "link down": lambda world: world["c"].info.update(master_link_status="down"),
    "fewer keys": lambda world: world["c"].info.update(db0="keys=1,"),
    "deleted keys": lambda world: world["c"].info.update(db0="keys=99,"),
    "no module": lambda world: world["a"].info.update(module="name=ReJSON,ver=1,"),
    "rejected a write": lambda world: world["c"].info.update(unexpected_error_replies="1"),
    "evicts before its fork": lambda world: world["c"].before(
        "PSYNC", lambda: world["c"].info.update(evicted_keys="1")
    ),
    "refuses to sync": lambda world: world["c"].errors.update(PSYNC="NOMASTERLINK Can't SYNC"),
}


@pytest.mark.parametrize("change", UNFIT_REPLICAS.values(), ids=UNFIT_REPLICAS)
async def test_the_primary_sends_the_file_if_its_replica_may_lack_writes(
    world: KeyWorld, change: Change
) -> None:
    change(world)
    assert (await world.back_up(BACKUP)).shards[0].node == "a"


async def test_a_replica_that_lacks_keys_causes_a_warning(world: KeyWorld) -> None:
    world["c"].info["db0"] = "keys=1,"
    [problem] = (await world.back_up(BACKUP)).warnings
    assert problem.message == "the replica c has only 1 of the 20 keys on a, so a failover would lose keys."


@pytest.mark.parametrize(
    ("info", "sender"), [({}, "c"), ({"db0": "keys=1,"}, "a"), ({"evicted_keys": "1"}, "a")]
)
async def test_counts_at_different_offsets_choose_the_sender_but_prove_nothing(world, info, sender) -> None:
    world["c"].info |= {"slave_repl_offset": "101", **info}
    result = await world.back_up(BACKUP)
    assert (result.shards[0].node, result.warnings) == (sender, ())


async def test_the_manifest_has_the_count_at_the_fork(world: KeyWorld) -> None:
    world["b"].before("PSYNC", world["b"].data.popitem)
    assert (await world.back_up(BACKUP)).shards[1].keys == len(keys_in(BACKUP / "2.rdb")) == 19


async def test_a_dead_replica_only_causes_a_warning(world: KeyWorld) -> None:
    world["c"].stop()
    assert warning_codes(await world.back_up(BACKUP)) == ["connection-refused"]
    assert keys_in(BACKUP / "1.rdb") == LOW_KEYS


async def test_a_file_from_before_the_backup_began_is_not_accepted(world: KeyWorld) -> None:
    world["b"].older_files = 2
    await world.back_up(BACKUP)
    assert keys_in(BACKUP / "2.rdb") == HIGH_KEYS


def restart_primary_empty(world: KeyWorld) -> None:
    world.move("a", "b", slots("1000-8191"))  # keys are counted slot by slot, which takes time
    world["a"].restart()
    world["a"].info.update(master_replid="new", master_repl_offset="0")
    world["c"].info.update(master_link_status="down")


FAILURES: dict[str, tuple[Change, str]] = {
    "dead primary": (lambda world: world["b"].stop(), "shard-unavailable"),
    "slots without owner": (lambda world: setattr(world["b"], "slots", slots("9000-16383")), "slots-missing"),
    "two owners": (lambda world: setattr(world["b"], "slots", slots("8000-16383")), "slots-disagree"),
    "primary restarted empty": (restart_primary_empty, "primary-emptied"),
    "PSYNC denied": (lambda world: world["c"].errors.update(PSYNC=DENIED), "no-permission"),
    "REPLCONF denied": (lambda world: world["b"].errors.update(REPLCONF=DENIED), "no-permission"),
    "only older files": (lambda world: setattr(world["b"], "older_files", 99), "primary-changed"),
    "no fork": (lambda world: setattr(world["b"], "fork_seconds", 3600), "out-of-time"),
    "half a file": (lambda world: setattr(world["c"], "in_transit", lambda rdb: rdb[:99]), "connection-lost"),
    "not an RDB file": (lambda world: setattr(world["b"], "in_transit", bytes.lower), "odd-reply"),
}


@pytest.mark.parametrize(("change", "code"), FAILURES.values(), ids=FAILURES)
async def test_a_backup_that_would_be_incomplete_leaves_no_files(
    world: KeyWorld, change: Change, code: str
) -> None:
    change(world)
    assert await code_of(world.back_up(BACKUP)) == code
    assert not leftovers()


async def test_a_topology_that_omits_a_primary_is_refused(world: KeyWorld) -> None:
    assert await code_of(world.back_up(BACKUP, "a c")) == "shard-unavailable"


async def test_no_node_forks_while_a_slot_is_open(world: KeyWorld) -> None:
    world.begin_move("a", "b", LOW_KEY)
    forked: list[str] = []
    world["b"].before("PSYNC", lambda: forked.append("b"))
    assert await code_of(world.back_up(BACKUP)) == "slots-open"
    assert not forked


MOVES: dict[str, Change] = {
    "finished": lambda world: world.move("a", "b", slots("0-4000")),
    "key by key": lambda world: world.begin_move("a", "b", LOW_KEY),
    "atomic": lambda world: world["a"].info.update(mem_cluster_slot_export="1000"),
}


@pytest.mark.parametrize("move", MOVES.values(), ids=MOVES)
async def test_a_move_between_two_forks_fails_the_backup(world: KeyWorld, move: Change) -> None:
    world["c"].fork_seconds = 2
    after(1, lambda: move(world))
    assert await code_of(world.back_up(BACKUP)) == "slots-open"
    assert not leftovers()


async def test_a_backlog_that_would_cause_the_first_evictions_is_refused(world: KeyWorld) -> None:
    world["b"].limit_memory(free=1000)
    world["b"].info.update(repl_backlog_size="2000", maxmemory_policy="allkeys-lru")
    assert await code_of(world.back_up(BACKUP)) == "backlog-too-big"
    world["b"].info.update(evicted_keys="1")
    assert warning_codes(await world.back_up(BACKUP)) == ["backlog-too-big"]


async def test_an_emptied_primary_is_refused_even_if_keys_cannot_be_counted(world: KeyWorld) -> None:
    restart_primary_empty(world)
    world["c"].errors["CLUSTER COUNTKEYSINSLOT"] = DENIED
    [problem] = (await error_of(world.back_up(BACKUP))).problems
    assert (problem.code, "an administrator's login" in problem.advice) == ("primary-emptied", True)


async def test_a_shard_that_moves_whole_before_its_fork_fails_the_backup(world: KeyWorld) -> None:
    world.join("a", "b", "c", "old")
    world["b"].before("PSYNC", lambda: world.move("b", "old", HIGH))
    assert await code_of(world.back_up(BACKUP, "a b c old")) == "slots-open"


async def test_a_failover_between_two_forks_is_not_a_move(world: KeyWorld) -> None:
    world["b"].fork_seconds = 2
    after(1, world.fail_over)
    await world.back_up(BACKUP)
    assert keys_in(BACKUP / "1.rdb") == LOW_KEYS
