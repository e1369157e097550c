"""Many nodes and many keys on real servers. For timings, run `python -m benchmarks forming millions`."""

from __future__ import annotations

import pytest

from clusterboot.base.slots import Slots
from clusterboot.core.observe.running_jobs import LIST_JOBS
from clusterboot.resize.moves import valkey_jobs
from tests.clients.load import tag
from tests.clients.writer import writing
from tests.harness import shards
from tests.harness.cli import launch
from tests.harness.ready import why_not_ready
from tests.harness.resp import Connection
from tests.servers.conftest import Start
from tests.servers.pool import Nodes

JOB_LOG, BARRIER = "cluster-slot-migration-log-max-len", "cluster-migration-barrier"
KEYS = 800_000


@pytest.mark.soak
@pytest.mark.parametrize("kind", ["redis70", "valkey91"])
def test_two_hundred_nodes_with_a_low_timeout_of_their_own_become_ready(start: Start, kind: str) -> None:
    nodes = start(200, kind=kind, node_timeout=10_000, slowlog=False)
    nodes.up(nodes.file(replicas=1), timeout=220)
    assert why_not_ready(nodes.addresses, timeout=30) is None
    assert {nodes.timers(index)["cluster-node-timeout"] for index in range(200)} == {"10000"}


@pytest.fixture
def full_source(start: Start) -> Nodes:
    """Two Valkey primaries. The first has all slots and keys."""
    nodes = start(2, kind="valkey91", node_timeout=2000, slowlog=False)
    nodes.up(nodes.file(nodes=nodes.addresses[:1], replicas=0))
    nodes.servers.call(0, "DEBUG", "POPULATE", KEYS, "key", 30, timeout=60)
    return nodes


def job_log(nodes: Nodes, index: int) -> tuple[str, str]:
    settings = nodes.settings(index)
    return settings[JOB_LOG], settings[BARRIER]


def test_many_keys_move_in_large_jobs_and_the_source_gets_its_job_log_back(full_source: Nodes) -> None:
    nodes, file = full_source, full_source.file(replicas=0)
    with writing(nodes.addresses, ["redis"]) as writers:
        nodes.up(file, "--rebalance")
    assert writers.problems() == []
    assert shards.off_shares(nodes.addresses[0], dict.fromkeys(nodes.addresses, 1)) == []
    assert KEYS <= nodes.ok(0, "DBSIZE") + nodes.ok(1, "DBSIZE") <= KEYS + 2000
    assert [job_log(nodes, index) for index in range(2)] == [("1000", "1")] * 2
    # The first job has one slot, and the second has about 25,000 keys. Later jobs depend on the machine's
    # load.
    second = nodes.ok(1, "CLUSTER", "GETSLOTMIGRATIONS")[-2]
    assert 400 < len(Slots.parse(second[second.index("slot_ranges") + 1].replace(" ", ","))) < 600


def test_a_job_log_that_a_killed_run_has_left_short_is_reported_and_restored(full_source: Nodes) -> None:
    nodes, file = full_source, full_source.file(replicas=0)
    nodes.ok(0, "DEBUG", "SLOTMIGRATION", "PREVENT-PAUSE", 1)
    with launch("up", file, "--rebalance") as process:
        nodes.until(lambda: job_log(nodes, 0)[0] == "10", "the log of the source is short")
        assert job_log(nodes, 1) == ("1000", "1")
        process.kill()
    nodes.until(lambda: job_log(nodes, 0) == ("1000", "1"), "the helper has restored it")
    nodes.call(0, *valkey_jobs.CANCEL_JOBS)  # an error if the run has not started its first job
    # Simulate the state that remains if the helper is also killed.
    nodes.ok(0, "CONFIG", "SET", JOB_LOG, 10, BARRIER, 620_000_004)
    warnings = nodes.up(file, "--dry-run", "-o", "json").json()["warnings"]
    assert any(f"1 node has a lowered {JOB_LOG}, set by a run" in warning["message"] for warning in warnings)
    nodes.up(file)
    assert job_log(nodes, 0) == ("1000", "1")


def test_a_large_move_ends_well_if_its_source_fails_over_and_returns(start: Start) -> None:
    nodes = start(
        4, kind="valkey91", node_timeout=2000, slowlog=False, extra=["--repl-diskless-sync-delay", "0"]
    )
    slots = ["0-16381", "16382", "16383", None]
    entries = nodes.entries(slots=slots, replica_of=[None, None, None, "a"])
    nodes.up(nodes.file(nodes=entries))
    fill = "for i = 1, 40 do redis.call('SET', KEYS[1] .. i, i) end"
    with Connection(nodes.addresses[0]) as source:
        for slot in range(16382):
            source.send("EVAL", fill, 1, f"{{{tag(slot).decode()}}}")
        assert [source.read() for _ in range(16382)] == [None] * 16382
    nodes.wait_replicated(0)
    nodes.ok(0, "DEBUG", "SLOTMIGRATION", "PREVENT-PAUSE", 1)
    file = nodes.file(nodes=[{key: entry[key] for key in entry if key != "slots"} for entry in entries])
    with launch("up", file, "--rebalance") as process:
        nodes.until(lambda: job_log(nodes, 0)[0] == "10" and nodes.ok(0, *LIST_JOBS), "the move has begun")
        nodes.servers.kill(0)
        nodes.until(lambda: nodes.info(3, "replication")["role"] == "master", "its replica serves")
        nodes.servers.restart(0)
        _, errors = process.communicate(timeout=900)  # a stuck run stops on its own
    assert process.returncode == 0, errors
    assert sum(nodes.ok(index, "DBSIZE") for index in (1, 2, 3)) == 16382 * 40
    assert [job_log(nodes, index) for index in range(4)] == [("1000", "1")] * 4
