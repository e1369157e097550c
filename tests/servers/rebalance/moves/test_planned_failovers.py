"""An operator fails over a move's source or target while its keys are copied, and the same run continues."""

from __future__ import annotations

import signal
import subprocess
from pathlib import Path

import pytest

from tests.harness import shards
from tests.harness.cli import launch
from tests.servers.conftest import Start
from tests.servers.pool import Nodes, finish
from tests.servers.trio import fill

SOURCE, TARGET = 0, 1
# Without the second setting, a spare replica may move to the shard that has none.
SETTINGS = ("--repl-diskless-sync-delay", "0", "--cluster-allow-replica-migration", "no")


def two_shards(nodes: Nodes, border: int, with_replicas: int) -> Path:
    """Write a topology that pins no roles, so that the run keeps a failover."""
    slots = [f"0-{border - 1}", f"{border}-16383", None, None]
    names = [f"shard{index}" for index in (SOURCE, TARGET, with_replicas, with_replicas)]
    return nodes.file(nodes=nodes.entries(slots=slots, shard=names))


def is_suspended(pid: int) -> bool:
    return subprocess.check_output(["ps", "-o", "stat=", "-p", str(pid)], text=True).strip().startswith("T")


# Valkey 8 is the only server that copies slots and waits for its replicas in SETSLOT.
@pytest.mark.parametrize("server_kind", ["redis70", "valkey80"], indirect=True)
@pytest.mark.parametrize("replaced", [SOURCE, TARGET], ids=["source", "target"])
def test_the_run_does_not_block_the_new_primary(server_kind: str, start: Start, replaced: int) -> None:
    """The new primary has two replicas: the former primary, and the other replica of that shard."""
    nodes = start(4, kind=server_kind, node_timeout=5000, extra=SETTINGS)
    nodes.ready_up(two_shards(nodes, 8192, replaced))
    keys = fill(nodes, SOURCE, range(8182, 8192), 200)
    up = ("up", two_shards(nodes, 8182, replaced), "--rebalance")

    def has_new_replicas() -> bool:
        replication = nodes.info(2, "replication")
        return replication["role"] == "master" and str(replication).count("state=online") == 2

    with launch("MIGRATE", "SIGSTOP", *up, module="tests.servers.drivers.signalled_run") as run:
        try:
            nodes.until(lambda: is_suspended(run.pid), "the first keys have moved")
            nodes.ok(2, "CLUSTER", "FAILOVER")
            nodes.until(has_new_replicas, "the replica has taken over")
        finally:
            run.send_signal(signal.SIGCONT)
        outcome = finish(run, 120)
    assert outcome.exit == 0, outcome
    assert "errorstat_NOREPLICAS" not in nodes.info(2, "errorstats")
    assert shards.open_slots(nodes.addresses) == []
    owner = nodes.addresses.index(shards.owners(nodes.addresses[2])[8190])
    assert [nodes.ok(owner, "GET", key) for key in keys] == [f"value of {key}" for key in keys]
