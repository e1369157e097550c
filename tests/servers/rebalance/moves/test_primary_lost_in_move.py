"""A primary dies while slots move and stays down. Its replica takes over, and the same run continues."""

from __future__ import annotations

import json
import signal

import pytest

from clusterboot.base.slots import SLOT_COUNT
from clusterboot.nodes.parsing import parse_fields
from tests.harness import shards
from tests.harness.cli import launch
from tests.harness.servers import NEW_REDIS
from tests.servers.conftest import Start
from tests.servers.pool import Nodes
from tests.servers.trio import fill, layout

# The number of slots that each of two sources gives up, and the keys in them. Their snapshot takes a second.
_GIVEN, _KEYS, _DELAY = 200, 100, "10000"
_BEFORE = ("0-7999", "8000-15999", "16000-16383")
_AFTER = ("200-7999", "8200-15999", "0-199,8000-8199,16000-16383")


def _sends(nodes: Nodes, index: int) -> bool:
    """Whether a node has an atomic move in progress or has open slots."""
    fields = parse_fields(nodes.ok(index, "CLUSTER", "INFO")) | nodes.info(index, "memory")
    active = ("cluster_slot_migration_active_tasks", "mem_cluster_slot_export")
    return "[" in nodes.ok(index, "CLUSTER", "NODES") or any(fields.get(name, "0") != "0" for name in active)


@pytest.mark.about("moving")
@pytest.mark.parametrize("victim", [0, pytest.param(1, marks=pytest.mark.soak)])
def test_all_slots_arrive_although_a_source_dies(server_kind: str, start: Start, victim: int) -> None:
    six = start(6, kind=server_kind, node_timeout=1500, extra=["--repl-diskless-sync-delay", "0"])
    six.ready_up(layout(six, *_BEFORE, 0, 1, 2))
    keys = [
        key for index in (0, 1) for key in fill(six, index, range(8000 * index, 8000 * index + 99), _KEYS)
    ]
    for index in (0, 1):
        six.ok(index, "CONFIG", "SET", "rdb-key-save-delay", _DELAY)
    target = six.addresses[2]
    up = ("up", layout(six, *_AFTER, 0, 1, 2), "--rebalance", "-o", "json")
    process = six.servers.processes[victim]
    # Moves that copy keys may finish before the test notices them, so in that case the run kills its source
    # at the 30th command.
    atomic = server_kind in (*NEW_REDIS, "valkey91")
    driven = ("30", f"kill:{process.pid}", *up)
    with launch(*up) if atomic else launch(*driven, module="tests.servers.drivers.signalled_run") as run:
        six.until(lambda: process.poll() is not None or (atomic and _sends(six, victim)), "it sends slots")
        six.servers.kill(victim)
        final = SLOT_COUNT - 16000 + 2 * _GIVEN
        six.until(lambda: shards.counts(target)[target] == final or run.poll() is not None, "all arrive", 60)
        run.send_signal(signal.SIGINT)
        out, err = run.communicate(timeout=30)
    assert json.loads(out)["moved"]["slots"] == 2 * _GIVEN, err
    assert [six.ok(2, "GET", key) for key in keys] == [f"value of {key}" for key in keys]
    assert shards.open_slots(address for index, address in enumerate(six.addresses) if index != victim) == []
