"""What slots contain, as nodes report it. A sample stands for all keys, and any unexplained rest is read."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from clusterboot.base.deadline import Deadline
from clusterboot.core.nodes.parsing import parse_nodes
from clusterboot.core.nodes.views import View
from clusterboot.core.plan.contents import SlotUsage
from clusterboot.errors import Problem, Refused
from clusterboot.resize.rebalance import balance
from clusterboot.resize.rebalance.slot_survey import describe_top_key, read_contents
from clusterboot.topology.model import Balance
from clusterboot.wire.replies import Command, Rejected, Reply
from tests.clients.load import tag
from tests.models import virtual_clock

_LINE = f"{1:040x} 192.0.2.1:6379@16379 myself,master - 0 0 1 connected 0-9"


class Nodes:
    """Nodes with keys by name, each with its size. `used` is their total size according to INFO."""

    def __init__(
        self, keys: Mapping[int, Mapping[str, int]], used: int = 0, exact: Mapping[int, int] | None = None
    ) -> None:
        self.keys = {
            slot: {f"{{{tag(slot).decode()}}}{key}": size for key, size in sizes.items()}
            for slot, sizes in keys.items()
        }
        self.used, self.exact = used, exact
        self.sent: list[Command] = []
        self.gone: set[str] = set()
        self.hot: list[Reply] = []

    def view(self) -> View:
        info = {"role": "master", "redis_version": "7.0.15"}
        number = sum(map(len, self.keys.values()))
        return View("a", "192.0.2.1", parse_nodes(_LINE), info, databases={0: number})

    async def ask_raw(self, name, *commands, **options):
        return await self.ask(name, *commands, **options)

    async def ask(self, name: str, *commands: Command, **options: object) -> list[Reply]:
        self.sent += commands
        return [self._do(command) for command in commands]

    def _do(self, command: Command) -> Reply:
        match command:
            case ("CLUSTER", "COUNTKEYSINSLOT", slot):
                return len(self.keys.get(int(slot), ()))
            case ("CLUSTER", "GETKEYSINSLOT", slot, most):
                return [*self.keys.get(int(slot), ())][: int(most)]
            case ("MEMORY", "USAGE", key, *_):
                if key in self.gone:
                    return Rejected("ASK 5 192.0.2.2:6379")
                return next((sizes[key] for sizes in self.keys.values() if key in sizes), None)
            case ("SCAN", *_):
                return ["0", [key for sizes in self.keys.values() for key in sizes]]
            case ("CLUSTER", "SLOT-STATS", *_) if self.exact:
                return [[slot, ["key-count", 1, "memory-bytes", size]] for slot, size in self.exact.items()]
            case ("INFO", "memory") if self.used:
                return f"used_memory:{self.used}\r\nused_memory_startup:0\r\n"
            case ("HOTKEYS", _, *_) if self.hot:
                return self.hot.pop(0)
        return Rejected("ERR unknown command")


def read(nodes: Nodes) -> dict[int, int]:
    contents = asyncio.run(read_contents(nodes, [nodes.view()], "memory"))
    assert contents.keys == {slot: len(sizes) for slot, sizes in nodes.keys.items()}
    return {slot: size for slot, size in contents.memory.items() if size}


def small(number: int, **more: int) -> dict[str, int]:
    return {**more, **{str(key): 100 for key in range(number)}}


def test_a_sample_of_keys_stands_for_all_keys_of_a_slot() -> None:
    nodes = Nodes({1: small(1000), 2: small(3)}, used=100_300)
    assert read(nodes) == {1: 100_000, 2: 300}
    assert len(nodes.sent) < 100


def test_a_big_key_in_the_sample_counts_for_itself_alone() -> None:
    assert read(Nodes({1: small(999, big=50_000)}, used=149_900)) == {1: 149_900}


def test_a_big_key_outside_the_sample_is_found_by_the_memory_of_the_node() -> None:
    keys = {**small(999), "big": 5_000_000}
    assert read(Nodes({1: keys, 2: small(10)}, used=5_100_900)) == {1: 5_099_900, 2: 1000}


def test_the_overhead_of_keys_is_spread_evenly_and_limited() -> None:
    assert read(Nodes({1: small(100), 2: small(300)}, used=60_000)) == {1: 15_000, 2: 45_000}
    # If INFO is refused, nothing indicates that anything is missing.
    nodes = Nodes({1: small(1000)})
    assert read(nodes) == {1: 100_000}
    assert ("SCAN",) not in {command[:1] for command in nodes.sent}


def read_all(**nodes: Nodes) -> Mapping[int, int]:
    """The combined contents of several nodes."""

    class All:
        async def ask_raw(self, name, *commands, **options):
            return await self.ask(name, *commands, **options)

        async def ask(self, name: str, *commands: Command, **options: object) -> list[Reply]:
            return await nodes[name].ask(name, *commands)

    views = [replace(node.view(), name=name) for name, node in nodes.items()]
    return asyncio.run(read_contents(All(), views, "memory")).memory


def test_memory_that_a_node_has_not_freed_yet_does_not_count() -> None:
    calm, busy = Nodes({1: small(1000)}, used=110_000), Nodes({2: small(1000)}, used=190_000)
    assert read_all(a=calm, b=busy) == {1: 110_000, 2: 110_000}


def test_a_big_key_is_found_among_very_many_small_ones() -> None:
    """Spread over them, it is within the overhead allowed for small keys, but other nodes' keys use less."""
    usual = Nodes({1: small(10_000)}, used=1_200_000)
    loaded = Nodes({2: {**small(9_999), "big": 800_000}}, used=1_999_900)
    assert read_all(a=usual, b=loaded) == {1: 1_200_000, 2: 1_999_900}


def test_a_sample_that_is_unlike_the_other_keys_is_not_used() -> None:
    usual = Nodes({1: small(1000)}, used=140_000)
    mixed = Nodes({2: {**{f"new{number}": 10 for number in range(30)}, **small(970)}}, used=137_300)
    assert read_all(a=usual, b=mixed) == {1: 140_000, 2: 137_300}


def test_keys_that_are_deleted_while_they_are_read_are_left_out() -> None:
    nodes = Nodes({1: small(10), 2: small(10)})
    nodes.gone = {*nodes.keys[1]}
    assert read(nodes) == {2: 1000}


def test_the_memory_that_servers_count_for_each_slot_is_used() -> None:
    assert read(Nodes({1: small(1000)}, used=999, exact={1: 123_456})) == {1: 123_456}


@pytest.mark.parametrize(
    ("by", "hot", "only_look", "told"),
    [
        ("memory", [], False, "its biggest key is '{1}big' (4.8 MB)"),
        ("keys", [], False, "one of its keys is '{1}big'"),
        (
            "load",
            [None, "OK", [["x", 1, "by-cpu-time-us", ["hot", 9]]], "OK", "OK"],
            False,
            "its hottest key is 'hot'",
        ),
        ("load", [None], True, "one of its keys is '{1}big'"),
        # A user has searched for hot keys and has not read the result.
        ("load", [[["x", 1]]], False, "one of its keys is '{1}big'"),
    ],
)
def test_the_most_telling_key_of_a_slot_is_named(
    by: Balance, hot: list[Reply], only_look: bool, told: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("clusterboot.resize.rebalance.slot_survey._HOTKEYS_SECONDS", 0)
    nodes = Nodes({1: small(10, big=5_000_000)})
    nodes.hot = hot
    contents = SlotUsage(by, {1: 11}, {1: 5_001_000})
    told_key = asyncio.run(describe_top_key(nodes, nodes.view(), 1, contents, read_only=only_look))
    assert told_key == told.replace("{1}", f"{{{tag(1).decode()}}}")
    assert asyncio.run(describe_top_key(Nodes({}), Nodes({}).view(), 1, contents, read_only=True)) == ""


@pytest.mark.parametrize("fails", [False, True])
def test_load_is_counted_again_if_a_node_restarts(monkeypatch: pytest.MonkeyPatch, fails: bool) -> None:
    """It has counted only part of its load, and would receive other nodes' slots."""
    view = Nodes({1: small(1)}).view()
    looks = [replace(view, info={**view.info, "run_id": run_id}) for run_id in "abbb"]
    goals = [SimpleNamespace(views=SimpleNamespace(primaries=[owner])) for owner in looks]
    counted = []

    async def count(run: Any, owners: Sequence[View], why: str) -> dict[int, int]:
        counted.append(owners[0].run_id)
        if fails and len(counted) == 1:
            raise Refused(Problem("load-not-counted", "it has just begun."))
        return {1: len(counted)}

    async def look(run: Any) -> Any:
        return goals.pop(0)

    async def nothing(*_: Any) -> Any:
        return SlotUsage("load", {1: 1})

    monkeypatch.setattr(balance, "_count_load", count)
    monkeypatch.setattr(balance, "poll_goal", look)
    monkeypatch.setattr(balance, "read_contents", nothing)
    monkeypatch.setattr(balance, "_oversized_warnings", nothing)
    run = SimpleNamespace(
        topology=SimpleNamespace(balance="load"),
        dry_run=False,
        rebalance=SimpleNamespace(contents=None),
        fleet=None,
        report=lambda _: None,
        warn=lambda _: None,
    )
    asyncio.run(balance.measure_slots(run, goals.pop(0)))  # type: ignore[arg-type]
    assert counted == ["a", "b"]
    assert run.rebalance.contents.load == {1: 2}


def test_measuring_load_over_and_over_is_not_progress(monkeypatch: pytest.MonkeyPatch) -> None:
    """A node restarts during every measurement."""

    async def count_load(fleet: Any, owners: Any, minute: Any) -> dict[int, int]:
        await minute()
        return {1: 1}

    async def nothing(*_: Any) -> None:
        pass

    async def main() -> float:
        deadline = Deadline(60, bounded=False)
        boost = SimpleNamespace(revert_borrowed=nothing)
        run: Any = SimpleNamespace(fleet=None, report=lambda _: None, boost=boost, deadline=deadline)
        run.warn = lambda _: None
        with suppress(TimeoutError):
            async with deadline.enforced():
                for why in ("", *[" again"] * 10):
                    await balance._count_load(run, [], why)
        return deadline.elapsed

    monkeypatch.setattr(balance, "measure_load", count_load)
    assert 120 < virtual_clock.run(main()) < 180


@pytest.mark.parametrize(
    ("counted", "in_scripts", "codes"), [(100, 0, []), (100, 150, []), (100, 250, ["load-incomplete"])]
)
def test_a_warning_says_if_scripts_cause_most_of_the_load_uncounted(counted, in_scripts, codes):
    assert [problem.code for problem in balance._check_load(counted, in_scripts)] == codes


@pytest.mark.parametrize(("in_scripts", "words"), [(0, "there is no load"), (5, "Lua scripts")])
def test_without_counted_load_the_refusal_says_whether_scripts_ran(in_scripts, words):
    with pytest.raises(Refused, match=words):
        balance._check_load(counted=0, in_scripts=in_scripts)
