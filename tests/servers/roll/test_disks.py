"""`roll` promotes and restarts a node only once the keys are on disk."""

from __future__ import annotations

import pytest

from tests.harness.servers import AOF, RDB
from tests.servers.conftest import Start
from tests.servers.disks import DISKLESS, QUICK, bgsaves, break_disk, keys_after_crash
from tests.servers.pool import Nodes, run
from tests.servers.roll.service_manager import Unit
from tests.servers.trio import fill, layout

KEYS = 40

pytestmark = pytest.mark.about("clusterboot copying")


def shard(start: Start, kind: str, *options: str) -> Nodes:
    nodes = start(2, kind=kind, extra=(*QUICK, *options))
    nodes.ready_up(layout(nodes, "0-16383", 0))
    fill(nodes, 0, range(10), KEYS)
    nodes.wait_replicated(0)
    return nodes


def roll(nodes: Nodes, unit: Unit, *flags: str, **options):
    with unit.working():
        return run("roll", nodes.folder / "layout.yaml", *flags, *unit.command, timeout=120, **options)


@pytest.mark.about("moving")
def test_a_replica_takes_over_only_with_a_complete_aof(start: Start, server_kind: str) -> None:
    nodes = shard(start, server_kind, *AOF, "--rdb-key-save-delay", "100000")
    unit, on_disk = Unit(nodes), []

    def restart(index: int) -> None:
        nodes.servers.crash(index)
        if index == 1:
            fill(nodes, 0, range(10, 20), KEYS)
        else:
            nodes.servers.crash(1)
            nodes.servers.restart(1)
            on_disk.append(nodes.ok(1, "DBSIZE"))
        nodes.servers.restart(index)

    unit.restart = restart
    roll(nodes, unit, exit=None)  # it notices that the new primary has restarted too
    assert on_disk == [2 * KEYS]


def test_a_run_ends_only_once_the_last_node_has_its_aof(start: Start, server_kind: str) -> None:
    nodes = shard(start, server_kind, *AOF, "--rdb-key-save-delay", "50000")
    unit = Unit(nodes)
    unit.restart = lambda index: (
        nodes.servers.crash(1),
        nodes.ok(0, "FLUSHALL"),
        fill(nodes, 0, range(5), 50),
        nodes.servers.restart(1),
    )
    roll(nodes, unit, "--node", "n1")
    assert keys_after_crash(nodes, [1]) == [50]


def test_a_replica_with_save_points_saves_before_it_takes_over(start: Start, server_kind: str) -> None:
    nodes = shard(start, server_kind, *RDB, *DISKLESS)
    roll(nodes, Unit(nodes))
    assert bgsaves(nodes)[1] == 1
    assert keys_after_crash(nodes, [1]) == [KEYS]


def test_a_replica_that_cannot_save_does_not_take_over(start: Start, server_kind: str) -> None:
    nodes = shard(start, server_kind, *RDB, "--stop-writes-on-bgsave-error", "no")
    break_disk(nodes, 1)
    unit = Unit(nodes)
    assert roll(nodes, unit, "--node", "n0", "-o", "json", exit=5).named() == [("save-failed", "n1", None)]
    assert (unit.restarted, nodes.ok(0, "ROLE")[0]) == ([], "master")


@pytest.mark.about("atomic")
def test_the_keys_of_a_primary_without_a_replica_are_on_a_disk_all_along(start, server_kind) -> None:
    nodes = start(2, kind=server_kind, extra=RDB)
    nodes.ready_up(layout(nodes, "0-8191", "8192-16383"))
    fill(nodes, 0, range(10), KEYS)
    nodes.ok(0, "SAVE")
    unit, saves = Unit(nodes), []
    unit.restart = lambda index: (saves.append(bgsaves(nodes)[1]), nodes.servers.restart(index))
    roll(nodes, unit, "--node", "n0")
    assert saves == [1]
    assert keys_after_crash(nodes, [0]) == [KEYS]


def test_a_slot_that_loses_its_owner_during_a_restart_is_not_assigned(start: Start, server_kind: str) -> None:
    nodes = shard(start, server_kind)
    unit = Unit(nodes)

    def restart(index: int) -> None:
        nodes.servers.restart(index)
        for member in range(2):
            nodes.ok(member, "CLUSTER", "DELSLOTS", 500)

    unit.restart = restart
    assert roll(nodes, unit, "--node", "n1", "-o", "json", exit=5).codes() == ["slots-ownerless"]
