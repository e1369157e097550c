"""Atomic slot migration with Valkey's jobs and Redis's tasks."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator

import pytest

from clusterboot.base.slots import Slots, slot_of
from clusterboot.core.nodes.versions import MoveMethod
from clusterboot.core.nodes.views import Views
from clusterboot.core.plan.steps import MoveSlots
from clusterboot.core.results import PlannedMove
from clusterboot.errors import NodeFailed, Refused
from clusterboot.resize.moves import job, valkey_jobs
from clusterboot.resize.moves.half_moved_slots import wait_for_jobs
from clusterboot.resize.moves.job import JobPace
from clusterboot.resize.moves.move import Mover
from clusterboot.wire.client import Fleet
from tests.harness import by_jobs, shards
from tests.harness.asking import with_views
from tests.harness.cli import run
from tests.harness.resp import Connection
from tests.resize.moves.sources import source_with
from tests.servers.pool import Nodes, problems
from tests.servers.rebalance.moves.atomic_cluster import SOURCE, TARGET, THIRD, Cluster, on_both
from tests.servers.trio import fill, keys_in, with_databases

on_valkey = pytest.mark.parametrize("server_kind", ["valkey91"], indirect=True)


@pytest.fixture
def cluster(trio: Nodes, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    monkeypatch.setattr(valkey_jobs, "_RETRY_SECONDS", 0.01)
    monkeypatch.setattr("clusterboot.resize.moves.half_moved_slots.WATCH_SECONDS", 0.5)
    monkeypatch.setattr(valkey_jobs, "STARVED_SECONDS", 1.0)
    cluster = Cluster(trio.servers, 3, trio.folder)
    yield cluster
    cluster.cancel()
    cluster.hold(on=False)
    cluster.until(lambda: not any(map(cluster.running, range(3))), "no job runs")


def move(
    cluster: Cluster,
    slots: str,
    *,
    until: Callable[[], object] = lambda: True,
    then: Callable[[asyncio.Task[int]], object] = lambda moving: None,
    pace: JobPace | None = None,
) -> int:
    """Move slots from the first node with jobs. Call `then` as soon as `until` is true."""

    async def run(fleet: Fleet, views: Views) -> int:
        source, target = (views[cluster.addresses[index]] for index in (SOURCE, TARGET))
        async with asyncio.timeout(20):
            moving = asyncio.create_task(by_jobs.move(fleet, source, target, Slots.parse(slots), pace))
            while not until() and not moving.done():
                await asyncio.wait([moving], timeout=0.01)
            then(moving)
            return await moving

    return with_views(cluster.addresses, run)


def mover(cluster: Cluster, method: MoveMethod, target: int, *moves: tuple[int, str]) -> None:
    """Move slots the way a rebalance does. Each move is a (source, slots) pair."""
    names = cluster.addresses
    steps = [MoveSlots(names[source], names[target], Slots.parse(slots)) for source, slots in moves]

    transfers = [PlannedMove(step, {}, method) for step in steps]
    with_views(names, lambda fleet, views: Mover(fleet, lambda event: None).run(transfers, views))


def refused(run: Callable[[], object]) -> str:
    """Return the reason why the slots are not moved."""
    with pytest.raises(Refused) as caught:
        run()
    assert caught.value.problems[0].code == "slots-moving"
    return caught.value.problems[0].message


@on_both
@pytest.mark.parametrize("by_jobs", [True, False], ids=["jobs", "copy"])
@pytest.mark.smoke("valkey91")
@with_databases
def test_slots_and_keys_of_all_databases_arrive(cluster: Cluster, by_jobs: bool) -> None:
    keys = keys_in(range(12), 20)
    moving = {key for key in keys if not 5 <= slot_of(key) < 8}

    def replies(index: int, database: int, command: str, *words: str) -> set[object]:
        with Connection(cluster.addresses[index]) as connection:
            assert connection.call("SELECT", database) == "OK"
            return {connection.call(command, key, *words) for key in keys}

    databases = (0, 3) if cluster.valkey else (0,)
    for database in databases:
        assert replies(SOURCE, database, "SET", f"{database}") == {"OK"}
    if by_jobs:
        assert move(cluster, "0-4,8-11,5000") == len(databases) * len(moving)
    else:
        mover(cluster, "copy", TARGET, (SOURCE, "0-4,8-11,5000"))
    for database in databases:
        values = {reply for reply in replies(TARGET, database, "GET") if not str(reply).startswith("MOVED")}
        assert values == {f"{database}"}
    assert [cluster.ok(index, "DBSIZE") for index in (SOURCE, TARGET)] == [20 - len(moving), len(moving)]


@on_both
def test_slots_that_somebody_else_moves_are_refused(cluster: Cluster) -> None:
    cluster.ok(SOURCE, "CLUSTER", "SETSLOT", 100, "MIGRATING", cluster.id(THIRD))
    refused(lambda: move(cluster, "0-9"))
    cluster.ok(SOURCE, "CLUSTER", "SETSLOT", 100, "STABLE")
    cluster.hold(on=True)
    cluster.start(THIRD, 5, 6)
    assert (
        "already migrating slot 5" in (why := refused(lambda: move(cluster, "0-9"))) or "in progress" in why
    )
    assert cluster.running(SOURCE), "the job of somebody else goes on"


@on_both
def test_a_job_that_runs_already_is_followed(cluster: Cluster) -> None:
    """A killed run or a lost reply leaves such a job behind."""
    cluster.start(TARGET, 0, 9)
    before = len(cluster.jobs(SOURCE))
    move(cluster, "0-9")
    assert cluster.owner(0) == TARGET
    assert len(cluster.jobs(SOURCE)) == before


@on_valkey
def test_a_job_that_cannot_pause_is_split(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(valkey_jobs, "STARVED_SECONDS", 0.2)
    cluster.hold(on=True)
    pace = valkey_jobs.ValkeyPace(source_with(0))
    move(cluster, "0-7", until=lambda: pace.slots <= 4, then=lambda moving: cluster.hold(on=False), pace=pace)
    assert pace.slots <= 4
    assert {cluster.owner(number) for number in range(8)} == {TARGET}
    cluster.hold(on=True)
    with pytest.raises(NodeFailed) as failed:
        move(cluster, "8")
    assert "slot-migration-max-failover-repl-bytes" in str(failed.value.problems[0].hint)
    assert (cluster.running(SOURCE), cluster.owner(8)) == ([], SOURCE)


@on_valkey
def test_what_jobs_cannot_move_is_copied(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """The other source has jobs for the same target. They do not start while the target has open slots."""
    keys = [*fill(cluster, SOURCE, range(16), 10), *fill(cluster, TARGET, range(9000, 9500), 100)]
    monkeypatch.setattr(valkey_jobs, "STARVED_SECONDS", 0.3)
    cluster.hold(on=True)
    mover(cluster, "atomic", THIRD, (SOURCE, "0-15"), (TARGET, "9000-9499"))
    assert [cluster.ok(THIRD, "GET", key) for key in keys] == [f"value of {key}" for key in keys]
    assert shards.open_slots(cluster.addresses) == []
    done = [job for job in cluster.jobs(THIRD) if job.source == cluster.id(TARGET)]
    assert {job.state for job in done} == {"success"}


@on_both
@pytest.mark.every_turn
def test_a_snapshot_waits_for_the_child_that_saves_and_needs_no_log_of_its_end(cluster: Cluster) -> None:
    fill(cluster, SOURCE, range(200, 300), 25)
    setting, least, most = (
        ("cluster-slot-migration-log-max-len", "0", "1000")
        if cluster.valkey
        else ("cluster-slot-migration-max-archived-tasks", "1", "32")
    )
    cluster.configure({setting: least, "rdb-key-save-delay": "20000"})
    try:
        cluster.ok(SOURCE, "BGSAVE")
        assert move(cluster, "0-9") == 0
    finally:
        cluster.configure({setting: most, "rdb-key-save-delay": "0"})
    assert cluster.owner(0) == TARGET


@pytest.mark.parametrize(
    ("server_kind", "held", "foreign_job", "running", "owner"),
    [
        *((kind, True, False, 0, SOURCE) for kind in ("valkey91", "redis810")),
        ("valkey91", True, True, 2, SOURCE),  # a Redis node runs one at a time
        *((kind, False, False, 0, TARGET) for kind in ("valkey91", "redis810")),
    ],
    indirect=["server_kind"],
)
def test_a_cancelled_run_cancels_only_its_own_job(
    cluster: Cluster, held: bool, foreign_job: bool, running: int, owner: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    if held:
        monkeypatch.setattr(job, "_GRACE_SECONDS", 0.3)
        monkeypatch.setattr(job, "_CANCEL_SECONDS", 1.0)
    else:
        fill(cluster, SOURCE, range(8), 10)
        cluster.ok(SOURCE, "CONFIG", "SET", "rdb-key-save-delay", 20_000)
    cluster.hold(on=held)
    if foreign_job:
        cluster.start(THIRD, 100, 101)
    with pytest.raises(asyncio.CancelledError):
        move(
            cluster,
            "0-7",
            until=lambda: any(job.slots == "0-7" for job in cluster.running(SOURCE)),
            then=asyncio.Task.cancel,
        )
    cluster.ok(SOURCE, "CONFIG", "SET", "rdb-key-save-delay", 0)
    assert (len(cluster.running(SOURCE)), cluster.owner(0)) == (running, owner)


def settle(cluster: Cluster, during: Callable[[], None]) -> bool:
    """Settle jobs, and call `during` while that is in progress. Return whether there were any jobs."""

    async def run(fleet: Fleet, views: Views) -> bool:
        settling = asyncio.create_task(wait_for_jobs(fleet, views))
        await asyncio.sleep(0.2)
        during()
        return await settling

    return with_views(cluster.addresses, run)


@on_both
@pytest.mark.every_turn
def test_jobs_of_a_killed_run_are_waited_for_unless_they_make_no_progress(cluster: Cluster) -> None:
    for slots, going_on in (((0, 9), True), ((10, 19), False)):
        cluster.hold(on=True)
        cluster.start(TARGET, *slots)
        if not (going_on or cluster.valkey):
            # The task fails, and its target restarts it every second.
            cluster.ok(TARGET, "DEBUG", "ASM-FAILPOINT", "import-main-channel", "auth-reply")
            cluster.ok(SOURCE, "CLUSTER", "MIGRATION", "CANCEL", "ALL")
        assert settle(cluster, lambda held=not going_on: cluster.hold(on=held))
        assert cluster.owner(slots[0]) == (TARGET if going_on else SOURCE)
        assert not any(map(cluster.running, range(3)))
    cluster.call(TARGET, "DEBUG", "ASM-FAILPOINT", "", "")
    cluster.start(TARGET, 10, 19)
    refused(lambda: settle(cluster, lambda: cluster.start(THIRD, 100, 101)))
    assert any(map(cluster.running, range(3)))


@on_both
@pytest.mark.every_turn
def test_status_names_the_slots_that_move(cluster: Cluster) -> None:
    cluster.hold(on=True)
    cluster.start(TARGET, 100, 119)
    if cluster.valkey:  # INFO only shows a job once its snapshot starts, up to 100 ms later
        idle = "mem_cluster_slot_export:0\r\n"
        cluster.until(lambda: idle not in cluster.ok(SOURCE, "INFO", "memory"), "the source shows the job")
    outcome = run("status", cluster.file(), "-o", "json")
    [warning] = problems(outcome, "warnings", "slots-moving")
    source, target = cluster.addresses[SOURCE], cluster.addresses[TARGET]
    assert warning["node"] == target
    assert f"{target} is receiving slots 100-119 from {source}" in warning["message"]
