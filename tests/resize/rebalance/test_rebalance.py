"""The stages on scripted nodes: a cluster with nothing to do, and runs that stop during a stage."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from clusterboot.errors import Interrupted, Kind, NodeFailed, OutOfTime, Problem
from clusterboot.events import MoveProgress
from clusterboot.resize.rebalance.rebalance import Rebalance
from clusterboot.topology import Node, Topology
from clusterboot.wire.replies import Command, Reply
from tests.core.up.model import Fleet, Run, up

Do = Callable[[Callable[..., Awaitable[None]]], None]


def serving() -> Fleet:
    """Return two primaries that share the slots equally."""
    fleet = Fleet("ab")
    for index, node in enumerate(fleet.nodes.values()):
        node.slots, node.epoch, node.knows = {*range(index * 8192, (index + 1) * 8192)}, index + 1, {"a", "b"}
    return fleet


def rebalance(fleet: Fleet, weight: float = 3, **options: Any) -> Run:
    """Run `up --rebalance` with a file in which b has this weight."""
    nodes = (Node("a", fleet.ip("a"), 6379), Node("b", fleet.ip("b"), 6379, weight=weight))
    return up(fleet, Topology(nodes), **{"timeout": 20, "bounded": False, "rebalance": True, **options})


@pytest.fixture
def do(monkeypatch: pytest.MonkeyPatch) -> Do:
    """Accepts a stand-in for a stage's work. Client and key checks are skipped, as the script has neither."""

    async def nothing(*args: object) -> bool:
        return False

    for name in (
        "core.control.lock.Lock.acquire",
        "core.control.lock.Lock.keep_alive",
        "resize.rebalance.rebalance.settle_slots",
    ):
        monkeypatch.setattr(f"clusterboot.{name}", nothing)

    async def unmeasured(stages: object, goal: object) -> object:
        return goal

    monkeypatch.setattr("clusterboot.resize.rebalance.rebalance.Rebalance.measure", unmeasured)
    return lambda stage: monkeypatch.setattr(
        "clusterboot.resize.rebalance.rebalance.Rebalance._run_steps", stage
    )


def test_a_cluster_with_nothing_to_do_costs_one_more_query_than_without_the_flag() -> None:
    fleets = serving(), serving()
    for fleet, wanted in zip(fleets, (False, True), strict=True):
        assert rebalance(fleet, 1, rebalance=wanted).result
    plain, rebalanced = ([(sent.node, sent.command) for sent in fleet.sent] for fleet in fleets)
    assert rebalanced == [*plain, *((name, ("INFO", "commandstats")) for name in "ab")]


@pytest.mark.parametrize(
    ("moved", "left"), [(0, "4,096 slots to b"), (4095, "1 slot to b"), (4096, "confirm the move to b")]
)
@pytest.mark.parametrize("lost", [False, True], ids=["cancelled", "a node is lost"])
def test_a_run_that_ends_in_a_stage_lists_the_remaining_steps(
    moved: int, left: str, lost: bool, do: Do, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def forever(*args: object) -> None:
        await asyncio.sleep(1e9)

    async def stage(self: Rebalance, *args: object) -> None:
        self._mover._moved |= {*range(moved)}
        if lost:
            monkeypatch.setattr("clusterboot.resize.rebalance.rebalance.look_again", forever)
            raise NodeFailed.of("connection-lost", "b closed the connection.")
        await forever()

    do(stage)
    ended = rebalance(serving(), cancelled=None if lost else 5).ended
    assert isinstance(ended, OutOfTime if lost else Interrupted)
    [message] = [problem.message for problem in ended.problems if problem.code == "not-rebalanced"]
    assert message.endswith(f" Still to do: {left}.")


@pytest.mark.parametrize(
    ("every", "bounded", "ready"),
    [(5, False, True), (5, True, False), (40, False, False)],
    ids=["progress", "progress, but a deadline", "no progress"],
)
def test_a_stage_may_last_longer_than_the_limit_while_it_makes_progress(
    every: int, bounded: bool, ready: bool, do: Do
) -> None:
    """Thirty-five seconds with a limit of twenty."""
    fleet = serving()

    async def slowly(self: Rebalance, *args: object) -> None:
        for second in range(1, 36):
            await asyncio.sleep(1)
            if second % every == 0:
                self._run.report(MoveProgress(second, 35, 0, 0, second))
        a, b = fleet.nodes.values()
        a.slots, b.slots = {*range(4096)}, {*range(4096, 16384)}

    do(slowly)
    run = rebalance(fleet, bounded=bounded)
    assert run.result if ready else isinstance(run.ended, OutOfTime)
    assert ready or {"out-of-time", "not-rebalanced"} & {*run.codes}


@pytest.mark.parametrize(
    ("restarts", "kind", "tries"),
    [
        (False, Kind.OTHER, 1),
        (True, Kind.OTHER, 6),
        (False, Kind.SETSLOT_REFUSED, 6),
        (False, Kind.SETSLOT_AT_REPLICA, 6),
    ],
    ids=["nothing has changed", "it restarts every time", "somebody moves the slots", "it is a replica"],
)
def test_a_stage_that_fails_again_and_again_ends_the_run(
    restarts: bool, kind: str, tries: int, do: Do
) -> None:
    fleet, tried = serving(), []

    async def fails(*args: object) -> None:
        tried.append(args)
        fleet.nodes["a"].restarts += restarts
        raise NodeFailed(Problem("move-failed", "it did not work.", kind=kind))

    do(fails)
    assert (rebalance(fleet).codes[0], len(tried)) == ("move-failed", tries)


def test_a_refused_run_does_not_restore_settings_that_another_run_may_hold() -> None:
    """A killed run left them. The other run starts after our first look, and may be holding settings."""
    fleet, names = serving(), list[Command]()

    def instead(name: str, command: Command) -> Reply:
        if command[:2] == ("CLIENT", "SETNAME"):
            names.append(command)
            return "OK"
        if command[:2] == ("CLIENT", "LIST"):
            return "id=1 addr=x:5 name=clusterboot:moves:beef age=1 idle=0\n" if names else ""
        return None

    fleet.low()
    fleet.instead = instead
    assert rebalance(fleet).codes == ["rebalance-running"]
    assert fleet.lowered == ["a", "b"]


@pytest.mark.slow
def test_repeated_meets_are_not_progress(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each MEET is resent after the lifetime of a handshake, and none counts as progress."""
    monkeypatch.setattr(Fleet, "_join", lambda *nodes: None)
    fleet = Fleet("ab")
    run = rebalance(fleet, timeout=5, rebalance=False)
    assert run.ended.problems[0].message.startswith("no progress for 5 s")
    assert run.seconds < 60
    assert sum(request.command[:2] == ("CLUSTER", "MEET") for request in fleet.sent) > 2
