"""Replicas take over, and members are removed, in live clusters.

See test_grow_and_shrink for replicas that change shards, and tests/core/safety/test_leaving for members that
must not be removed.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from dataclasses import replace
from itertools import cycle, repeat
from typing import cast

import pytest

from clusterboot.core.control.act import Actor
from clusterboot.core.nodes.views import View, Views
from clusterboot.core.plan.steps import Failover, Replicate
from clusterboot.errors import NodeFailed
from clusterboot.resize import redirects
from clusterboot.resize.rebalance import role_changes as module
from clusterboot.wire.ask import Asker
from clusterboot.wire.client import Fleet
from tests.clients.load import tag
from tests.clients.writer import writing
from tests.harness import shards
from tests.harness.asking import with_views
from tests.models import virtual_clock
from tests.models.world import fresh, topology
from tests.servers.conftest import Start, Take
from tests.servers.pool import TIMERS, Nodes, problems, up_with_signal
from tests.servers.trio import layout

pytestmark = pytest.mark.about("clusterboot copying")


def fail_over(nodes: Nodes, *pairs: tuple[int, int], first: Callable[[], None] = lambda: None) -> list[str]:
    """Have replicas take over from their primaries, and return what the run waited for.

    `first` is called after the look at all nodes.
    """
    waited: list[str] = []

    async def run(fleet: Fleet, views: Views) -> None:
        first()
        for pair in pairs:
            step = Failover(*(nodes.addresses[index] for index in pair))
            await module.fail_over(fleet, Actor(fleet, lambda event: None), step, views, waited.append)

    with_views(nodes.addresses, run)
    return waited


def test_a_replica_takes_over_only_where_that_can_work(nodes: Take, monkeypatch: pytest.MonkeyPatch) -> None:
    six = nodes(6)
    six.ready_up(layout(six, "0-8000", "8001-16379", "16380-16383", 0, 1, 2))
    # Redis waits four times this long between two elections of the same node.
    six.configure({"cluster-node-timeout": "1000"})
    with monkeypatch.context() as patch:
        patch.setattr(module, "_LAG_SECONDS", 0.5)
        # The primary does not have this user, so the replica cannot reconnect.
        six.ok(5, "CONFIG", "SET", "masteruser", "nobody")
        six.ok(5, "CONFIG", "SET", "masterauth", "nobody")
        six.ok(2, "CLIENT", "KILL", "TYPE", "replica")
        six.until(lambda: "master_link_status:down" in six.ok(5, "INFO", "replication"), "its link is down")
        six.reset_slowlog()
        with pytest.raises(NodeFailed, match="is not in sync with"):
            fail_over(six, (5, 2))
        assert six.sent("CLUSTER") == []
        six.configure({"masteruser": "", "masterauth": ""})

        # There is no failover without the other primaries' votes.
        patch.setattr(module, "_failover_timeout", lambda view: 0.3)
        six.configure({"cluster-node-timeout": "15000"})
        try:
            with pytest.raises(NodeFailed) as failed:
                fail_over(six, (4, 1), first=lambda: [six.servers.stop(index) for index in (0, 2)])
        finally:
            for index in (0, 2):
                six.servers.cont(index)
        [problem] = failed.value.problems
        assert problem.code == "failover-dropped"
        assert str(problem.hint).startswith("rerun the same command in 60 s, ")

    six.configure({"cluster-node-timeout": "1000"})
    six.until(lambda: six.why_not_ready() is None, "the cluster is Ready again")
    monkeypatch.setattr(redirects, "_RECONNECT_SECONDS", 0)  # that wait would outlast the election's
    with writing(six.addresses, ["redis"]) as writers:
        waited = fail_over(six, (3, 0), (0, 3), (3, 0))
    assert writers.problems() == []
    # Redis delays a replica's second election. Valkey 8.1 and later does not.
    waited_for_election = any(f"until {six.addresses[3]} can be elected again" in why for why in waited)
    assert waited_for_election == (six.kind not in ("valkey81", "valkey91"))
    assert six.why_not_ready() is None
    assert {shards.owners(address)[0] for address in six.addresses} == {six.addresses[3]}


@pytest.mark.parametrize(
    ("received", "steps"), [(repeat(0), 1), (cycle([0, 500, 1000]), 3)], ids=["nothing", "over and over"]
)
def test_a_sync_without_progress_is_given_up(
    received: Iterator[int], steps: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The primary's sync delay is added to the limit. The start of the sync also counts as progress."""

    async def sync(fleet: Asker, step: Replicate, primary: View) -> tuple[str, str, list[int]]:
        return "the replication link is not up", "started", [next(received)]

    monkeypatch.setattr(module, "_sync_state", sync)
    primary = replace(fresh(topology("a")).view("a"), config={"repl-diskless-sync-delay": "120"})
    progress: list[None] = []
    with pytest.raises(NodeFailed) as failed:
        virtual_clock.run(
            module._wait_for_sync(
                cast(Asker, None), Replicate("b", "a"), primary, lambda: progress.append(None)
            )
        )
    assert "there has been no progress for 180 s" in failed.value.problems[0].message
    assert len(progress) == steps


@pytest.mark.parametrize(
    ("key_microseconds", "finishes"), [(10**9, False), pytest.param(400, True, marks=pytest.mark.soak)]
)
def test_a_sync_waits_for_slow_saves_but_not_for_a_stuck_one(
    key_microseconds: int, finishes: bool, start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The primary is already saving, and then saves again for the replica."""
    two = start(2, extra=["--repl-diskless-sync", "no", "--repl-diskless-sync-delay", "0"])
    two.up(two.file(nodes=two.entries(slots=("0-16383", "none"))))
    two.ok(0, "EVAL", "for n = 1, 20000 do redis.call('SET', '{a}' .. n, n) end", 1, "a")
    two.ok(0, "CONFIG", "SET", "rdb-key-save-delay", key_microseconds)
    two.ok(0, "BGSAVE")
    two.ok(1, "CLUSTER", "REPLICATE", two.id(0))
    monkeypatch.setattr(module, "_STALL_SECONDS", 5.0 if finishes else 1.5)
    primary, replica = two.addresses

    async def wait(fleet: Fleet, views: Views) -> None:
        synced = module._wait_for_sync(fleet, Replicate(replica, primary), views[primary], lambda: None)
        await asyncio.wait_for(synced, 60)

    with nullcontext() if finishes else pytest.raises(NodeFailed, match="there has been no progress"):
        with_views(two.addresses, wait)


def test_a_failover_gets_as_long_as_the_server_gives_it() -> None:
    """Valkey 8.1 and later makes the limit configurable."""
    view = fresh(topology("a")).view("a")
    limits = [{}, {"cluster-manual-failover-timeout": "100"}]
    assert [module._failover_timeout(replace(view, config=config)) for config in limits] == [6, 1.1]


_MIGRATION = "cluster-allow-replica-migration"


def _full_syncs(nodes: Nodes) -> list[str]:
    """The number of full syncs that the remaining primaries have served."""
    return [nodes.info(index, "stats")["sync_full"] for index in (0, 1)]


@pytest.mark.about("leaving", "ports")
@pytest.mark.every_version
def test_a_shard_leaves_without_a_full_sync_and_tells_its_clients_where_to_go(nodes: Take) -> None:
    """The shard's replica must know that the last slot has moved before replica migration is re-enabled."""
    six = nodes(6)
    six.ready_up(layout(six, "0-8000", "8001-16379", "16380-16383", 0, 1, 2))
    syncs = _full_syncs(six)
    six.reset_slowlog()
    answers: list[str] = []

    def ask() -> None:
        """Query a retiring node every 5 ms, until it has redirected the client 20 times."""
        while answers.count("MOVED") < 20 and "CLUSTERDOWN" not in answers:
            answers.append(str(six.call(2, "GET", f"{{{tag(16380).decode()}}}")).split()[0])
            time.sleep(0.005)

    asking = threading.Thread(target=ask)
    asking.start()
    stay, leave = ([six.addresses[index] for index in indexes] for indexes in ((0, 1, 3, 4), (2, 5)))
    document = six.up(six.file(nodes=stay, replicas=1, retire=leave), "--rebalance", "-o", "json").json()
    asking.join()
    assert {*answers} <= {"None", "MOVED", "ASK"}, "of a reset node they would hear CLUSTERDOWN"
    assert sorted(document["retired"]) == sorted(leave)
    assert _full_syncs(six) == syncs
    assert [six.ok(index, "CONFIG", "GET", _MIGRATION)[1] for index in range(6)] == ["yes"] * 6
    assert six.all_timers() == [TIMERS] * 6
    assert ["CONFIG", "SET"] not in [c[:2] for index in (0, 1, 3, 4) for c in six.changes().get(index, [])]


@pytest.mark.about("leaving")
def test_a_member_that_some_nodes_have_forgotten_leaves_with_the_next_run(nodes: Take) -> None:
    three = nodes(3)
    three.up(three.file(nodes=three.entries(slots=("0-8191", "8192-16383", "none"))))
    file = three.file(nodes=three.addresses[:2], retire=three.addresses[2:])
    old_id = three.id(2)
    up_with_signal(file, 1, "answered", "--rebalance")
    three.up(file, "--rebalance")
    assert three.id(2) != old_id
    assert [three.ok(index, "CLUSTER", "NODES").count("\n") for index in range(3)] == [2, 2, 1]


@pytest.mark.parametrize("server_kind", ["redis70"], indirect=True)
def test_a_swap_of_required_replicas_warns_and_its_hint_keeps_writes_working(start, server_kind) -> None:
    nodes = start(4, kind=server_kind, extra=("--repl-diskless-sync-delay", "0"))
    nodes.ready_up(layout(nodes, "0-8191", "8192-16383", 0, 1))
    nodes.configure({"min-replicas-to-write": "1"})
    swapped = layout(nodes, "0-8191", "8192-16383", 1, 0)
    preview = nodes.up(swapped, "--rebalance", "--dry-run", "-o", "json")
    [warning] = problems(preview, "warnings", "writes-stop-during-sync")
    assert nodes.up(swapped, "--rebalance", "-o", "json").codes("warnings").count(warning["code"]) == 1

    back = layout(nodes, "0-8191", "8192-16383", 0, 1)
    [warning] = problems(
        nodes.up(back, "--rebalance", "--dry-run", "-o", "json"), "warnings", warning["code"]
    )
    nodes.obey(back, warning)
    assert warning["code"] not in nodes.up(back, "--rebalance", "--dry-run", "-o", "json").codes("warnings")
