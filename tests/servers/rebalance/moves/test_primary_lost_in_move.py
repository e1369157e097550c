"""A primary dies while slots move and stays down. Its replica takes over, and the same run continues."""

from __future__ import annotations

import json
import signal

import pytest

from clusterboot.base.slots import SLOT_COUNT
from clusterboot.core.nodes.parsing import parse_fields
from clusterboot.core.observe.running_jobs import LIST_JOBS, LIST_TASKS, Job, parse_jobs, parse_tasks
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
_with_tasks = pytest.mark.parametrize("server_kind", ["redis810"], indirect=True)
_with_jobs = pytest.mark.parametrize("server_kind", ["valkey91"], indirect=True)


def _sends(nodes: Nodes, index: int) -> bool:
    """Whether a node has an atomic move in progress or has open slots."""
    fields = parse_fields(nodes.ok(index, "CLUSTER", "INFO")) | nodes.info(index, "memory")
    active = ("cluster_slot_migration_active_tasks", "mem_cluster_slot_export")
    return "[" in nodes.ok(index, "CLUSTER", "NODES") or any(fields.get(name, "0") != "0" for name in active)


def _tasks(nodes: Nodes, index: int) -> list[Job]:
    return parse_tasks(f"n{index}", nodes.ok(index, *LIST_TASKS))


def _prepare(start: Start, kind: str, node_timeout: int):
    """Return three shards, the keys that are going to move, and the command that moves them."""
    six = start(6, kind=kind, node_timeout=node_timeout, extra=["--repl-diskless-sync-delay", "0"])
    six.ready_up(layout(six, *_BEFORE, 0, 1, 2))
    keys = []
    for index in (0, 1):
        keys += fill(six, index, range(8000 * index, 8000 * index + 99), _KEYS)
        six.wait_replicated(index)
    six.configure({"rdb-key-save-delay": _DELAY})
    return six, keys, ("up", layout(six, *_AFTER, 0, 1, 2), "--rebalance", "-o", "json")


def _finish(six: Nodes, run, keys: list[str], victim: int) -> int:
    """Check that all slots and keys arrive, and return how many keys the run reports as moved."""
    target, final = six.addresses[2], SLOT_COUNT - 16000 + 2 * _GIVEN
    six.until(lambda: shards.counts(target)[target] == final or run.poll() is not None, "all arrive", 60)
    run.send_signal(signal.SIGINT)  # it would wait for the dead node
    out, err = run.communicate(timeout=30)
    moved = json.loads(out)["moved"]
    assert moved["slots"] == 2 * _GIVEN, err
    assert [six.ok(2, "GET", key) for key in keys] == [f"value of {key}" for key in keys]
    assert shards.open_slots(address for index, address in enumerate(six.addresses) if index != victim) == []
    return moved["keys"]


@pytest.mark.about("moving")
@pytest.mark.parametrize("victim", [0, pytest.param(1, marks=pytest.mark.soak)])
@pytest.mark.every_turn
def test_all_slots_arrive_although_a_source_dies(server_kind: str, start: Start, victim: int) -> None:
    six, keys, up = _prepare(start, server_kind, 1500)
    process = six.servers.processes[victim]
    # Moves that copy keys may finish before the test notices them, so in that case the run kills its source
    # at the 30th command.
    atomic = server_kind in (*NEW_REDIS, "valkey91")
    driven = ("30", f"kill:{process.pid}", *up)
    with launch(*up) if atomic else launch(*driven, module="tests.servers.drivers.signalled_run") as run:
        six.until(lambda: process.poll() is not None or (atomic and _sends(six, victim)), "it sends slots")
        six.servers.kill(victim)
        _finish(six, run, keys, victim)


def _exports(nodes: Nodes, index: int) -> list[Job]:
    return [job for job in parse_jobs("", nodes.ok(index, *LIST_JOBS)) if job.exports]


@_with_jobs
def test_no_job_starts_while_the_former_primary_may_come_back(server_kind, start) -> None:
    """If it restarted during the handover, both ends of the job would delete the keys."""
    six, keys, up = _prepare(start, server_kind, 1500)
    with launch(*up) as run:
        six.until(lambda: _sends(six, 0), "it sends slots")
        six.servers.kill(0)
        _finish(six, run, keys, 0)
    assert _exports(six, 3) == []


@_with_jobs
def test_slots_that_cannot_be_copied_wait_for_the_former_primary(server_kind, start) -> None:
    six, keys, up = _prepare(start, server_kind, 1500)
    six.ok(3, "ACL", "SETUSER", "default", "-migrate")
    with launch(*up) as run:
        six.until(lambda: _sends(six, 0), "it sends slots")
        six.ok(3, "ACL", "LOG", "RESET")
        six.servers.kill(0)
        six.until(lambda: "migrate" in str(six.ok(3, "ACL", "LOG")), "copying is refused", 60)
        assert _exports(six, 3) == []
        six.servers.restart(0)
        _, err = run.communicate(timeout=90)
    assert run.returncode == 0, err
    assert [six.ok(2, "GET", key) for key in keys] == [f"value of {key}" for key in keys]


def _replace_source(six: Nodes, retries: int) -> None:
    """Kill n0 during a task, and promote its replica once the target has failed that many retries."""

    def has_failed(task: Job) -> bool:
        return task.state in ("failed", "canceled") and task.retries >= retries

    six.until(lambda: _sends(six, 0), "it sends slots")
    six.servers.kill(0)
    six.until(lambda: any(map(has_failed, _tasks(six, 2))), "the task fails")
    six.ok(3, "CLUSTER", "FAILOVER", "FORCE")


@_with_tasks
@pytest.mark.parametrize("retries", [0, 2])
def test_no_task_is_canceled_while_the_promoted_replica_sends_it(server_kind, start, retries) -> None:
    """The replica may have paused its writes for the handoff, and would then wait ten seconds for it."""
    six, keys, up = _prepare(start, server_kind, 15000)
    with launch(*up) as run:
        _replace_source(six, retries)
        assert _finish(six, run, keys, 0) == len(keys)
    assert {task.state for task in _tasks(six, 3) if task.source == six.id(3)} == {"completed"}


@_with_tasks
def test_a_dead_source_does_not_hide_why_a_later_move_is_refused(server_kind, start) -> None:
    six, _, up = _prepare(start, server_kind, 15000)
    with launch(*up) as run:
        _replace_source(six, 0)
        six.ok(1, "CLUSTER", "SETSLOT", 15000, "MIGRATING", six.id(2))
        out, err = run.communicate(timeout=60)
    error = json.loads(out)["errors"][0]
    assert (error["code"], error["node"]) == ("slots-moving", "n1"), err
