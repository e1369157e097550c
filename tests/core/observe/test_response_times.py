"""How response times are measured, on a virtual clock: what is sent, what is found, and how long it takes."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest

from clusterboot.core.diagnosis.slow_nodes import Timing, slow_node_warnings
from clusterboot.core.nodes.views import View, Views
from clusterboot.core.observe.look import Look
from clusterboot.core.observe.response_times import time_nodes
from clusterboot.errors import NodeFailed
from clusterboot.topology import Node, Topology
from clusterboot.wire.ask import now
from clusterboot.wire.replies import Command, Rejected, Reply
from tests.models import virtual_clock

ROUND_TRIP = 0.0002
CLOCK = 1_800_000_000


class Trio:
    """Nodes b and c answer immediately. `delay` maps the seconds since the start to a's response time."""

    def __init__(self, delay: Callable[[float], float] = lambda at: 0, log: Reply = None) -> None:
        self.delay, self.log = delay, log
        self.sent: Counter[str] = Counter()
        self.start = self.seconds = 0.0

    async def ask(self, name: str, command: Command) -> list[Reply]:
        self.sent[name] += 1
        await asyncio.sleep(ROUND_TRIP + (self.delay(now() - self.start) if name == "a" else 0))
        return [self.log if name == "a" and command[0] == "SLOWLOG" else []]

    def timings(self, within: float = 60) -> dict[str, Timing]:
        topology = Topology(tuple(Node(name, name, 6379) for name in "abc"))
        info = {"server_time_usec": f"{CLOCK}000000"}
        look = Look(Views({name: View(name, "", (), info) for name in "abc"}), {})

        async def measure() -> dict[str, Timing]:
            self.start = now()
            fleet: Any = self
            timings = await time_nodes(fleet, topology, look, now() + within)
            self.seconds = now() - self.start
            return timings

        return virtual_clock.run(measure())

    def slow(self) -> list[str | None]:
        return [warning.node for warning in slow_node_warnings(self.timings())]


def logged(ago: int, milliseconds: int) -> Reply:
    return [[7, CLOCK - ago, 1000 * milliseconds, ["KEYS", "*"], "10.0.0.9:50000", ""]]


@pytest.mark.parametrize(
    "log", [[], logged(60, 300), logged(0, 20), Rejected("NOPERM"), [["odd"], 3, [1, "x", None]]]
)
def test_a_healthy_cluster_costs_two_round_trips_per_node(log: Reply) -> None:
    trio = Trio(log=log)
    assert [timing.response for timing in trio.timings().values()] == [pytest.approx(ROUND_TRIP)] * 3
    assert trio.sent == dict.fromkeys("abc", 2)
    assert trio.seconds == pytest.approx(6 * ROUND_TRIP)


@pytest.mark.parametrize("phase", [0.0, 0.2, 0.4, 0.6, 0.8])
def test_a_node_that_is_blocked_once_a_second_is_found_whenever_the_look_comes(phase: float) -> None:
    trio = Trio(lambda at: max(0, 0.15 - (at + phase) % 1), logged(1, 150))
    assert trio.slow() == ["a"]
    assert (trio.sent["b"], trio.sent["c"]) == (2, 2)


def test_a_node_that_is_always_slow_is_found_without_its_slow_log() -> None:
    trio = Trio(lambda at: 0.1, Rejected("NOPERM"))
    assert trio.slow() == ["a"]
    assert trio.sent["a"] == 4


def test_a_single_hiccup_is_neither_a_warning_nor_the_response_time() -> None:
    trio = Trio(lambda at: 0.8 if 0 < at < 0.1 else 0)
    assert trio.timings()["a"].response == pytest.approx(ROUND_TRIP)
    assert trio.sent["a"] > 10


def test_time_in_which_clusterboot_does_not_run_is_not_blamed_on_the_node() -> None:
    def pause(_: float) -> float:
        loop: Any = asyncio.get_running_loop()
        loop.call_soon(loop._advance, 0.2)
        return 0

    assert Trio(pause).slow() == []


def test_a_node_that_stops_answering_has_no_response_time() -> None:
    def fail(_: float) -> float:
        raise NodeFailed.of("connection-lost", "a is gone.")

    assert [*Trio(fail).timings()] == ["b", "c"]
    silent = Trio(lambda at: 100)
    assert [*silent.timings(within=2)] == ["b", "c"]
    assert silent.seconds == pytest.approx(2)
