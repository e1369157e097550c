"""Long work counts as progress, and a stuck job does not.

These tests count requests instead of seconds. Each request stands for one round trip on a slow network.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from clusterboot.base.deadline import Deadline, note_progress
from clusterboot.base.slots import Slots, slot_of
from clusterboot.core.keys import modules
from clusterboot.core.keys.big_keys import measure_keys
from clusterboot.core.keys.compare_values import has_same_value
from clusterboot.core.keys.node_keys import count_keys
from clusterboot.core.nodes.versions import MoveMethod
from clusterboot.core.nodes.views import Views
from clusterboot.core.plan.steps import MoveSlots
from clusterboot.core.results import PlannedMove
from clusterboot.core.up.up import UpRequest, up
from clusterboot.events import Event, MoveProgress
from clusterboot.resize.moves import half_moved_slots, move
from clusterboot.resize.moves.slot_owners import send_setslot
from clusterboot.resize.rebalance.rebalance import Rebalance
from clusterboot.resize.rebalance.slot_survey import read_contents
from clusterboot.topology import load
from clusterboot.wire.client import Fleet
from clusterboot.wire.node_commands import command_name
from clusterboot.wire.raw import encode_command
from clusterboot.wire.replies import Command, Reply
from tests.harness.asking import fleet_of, views_of
from tests.harness.resp import Connection
from tests.servers.conftest import Start
from tests.servers.pool import Nodes
from tests.servers.rebalance.moves.atomic_cluster import SOURCE, Cluster, on_both
from tests.servers.rebalance.moves.leftovers import left_over
from tests.servers.trio import keys_in, layout, marks, send_asking

pytestmark = pytest.mark.about("clusterboot copying")

# These only poll, so their number depends on the machine's speed.
_POLLS = {"INFO", "CLUSTER INFO", "CLUSTER NODES", "CONFIG GET", "CLIENT GETNAME", "CLUSTER LINKS"}
_MOST_REQUESTS = 12


class Counting(Deadline):
    """A deadline that records the most requests that were sent between two reports of progress."""

    def __init__(self) -> None:
        super().__init__(60, bounded=False)
        self.requests = self.longest = self.advances = 0

    def _reschedule(self) -> None:
        self.requests, self.advances = 0, self.advances + 1
        super()._reschedule()

    def watch(self, fleet: Fleet) -> Fleet:
        async def counting(ask: Any, name: str, *commands: Command, **options: Any) -> list[Reply]:
            self.requests += bool({*map(command_name, commands)} - _POLLS)
            self.longest = max(self.longest, self.requests)
            return await ask(name, *commands, **options)

        fleet.ask = partial(counting, fleet.ask)
        fleet.ask_raw = partial(counting, fleet.ask_raw)
        return fleet


def counted(nodes: Nodes, work: Callable[..., Awaitable[object]]) -> Counting:
    """Run `work` with a fleet and each node's view."""

    async def run() -> Counting:
        deadline, fleet = Counting(), fleet_of(nodes.addresses)
        try:
            views = await views_of(fleet, nodes.addresses)
            async with deadline.enforced():
                await work(deadline.watch(fleet), *views.values())
        finally:
            await fleet.close()
        return deadline

    return asyncio.run(run())


def set_keys(nodes: Nodes, index: int, keys: list[str]) -> None:
    nodes.configure({"slowlog-log-slower-than": "-1"})
    with Connection(nodes.addresses[index]) as connection:
        assert {*connection.call_all([("SET", key, 1) for key in keys])} == {"OK"}


@pytest.mark.parametrize("slots", [range(2000), range(1)], ids=["many slots", "one crowded slot"])
def test_checks_that_read_all_keys_count(trio: Nodes, slots: range) -> None:
    set_keys(trio, 0, keys_in(slots, 21_000))

    async def check(fleet: Fleet, source: Any, *_: object) -> None:
        own = source.me.slots
        await measure_keys(fleet, source, own, await count_keys(fleet, source, own), 0.05)
        await modules._find_module_type(fleet, source, own)
        note_progress()  # otherwise reading the same slots again is a mere repeat
        await read_contents(fleet, [source], "keys")

    assert counted(trio, check).longest <= _MOST_REQUESTS


def test_comparing_a_long_value_counts(trio: Nodes) -> None:
    trio.ok(2, "CLUSTER", "SETSLOT", slot_of("{0}"), "IMPORTING", trio.id(1))
    trio.ok(1, "RPUSH", "{0}", *range(60_000))
    send_asking(trio, 2, ("RPUSH", "{0}", *range(60_000)))

    async def compare(fleet: Fleet, _: Any, source: Any, target: Any) -> None:
        assert await has_same_value(fleet, source, target, 0, "{0}")

    assert counted(trio, compare).longest <= _MOST_REQUESTS


def test_marking_many_slots_counts(trio: Nodes) -> None:
    async def mark(fleet: Fleet, view: Any, *_: object) -> None:
        await send_setslot(fleet, view, range(1000), "STABLE")

    assert counted(trio, mark).longest <= _MOST_REQUESTS


@pytest.mark.parametrize(("number", "copies"), [(150, False), (3000, True)], ids=["saved", "copies"])
def test_removing_the_leftovers_of_one_slot_counts(
    trio: Nodes, number: int, copies: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(half_moved_slots, "WATCH_SECONDS", 0)
    keys = keys_in(range(1), number)
    set_keys(trio, 0, keys if copies else keys[:1])
    trio.ok(2, "CLUSTER", "BUMPEPOCH")  # a node without an epoch counts as new, and its keys are served
    left_over(trio, 2, range(1), *(("SET", key, 1) for key in keys))
    deadline = rebalanced(layout(trio, "0-8191", "8192-16383", "none"))
    assert (trio.ok(2, "DBSIZE"), marks(trio, range(3))) == (0, 0)
    assert deadline.longest <= 40  # includes the checks at the start of the run


def rebalanced(file: Path) -> Counting:
    topology = load(file.read_text(), file.name)

    async def run() -> Counting:
        deadline, fleet = Counting(), Fleet(topology, lambda node: (None, None))
        try:
            watched = deadline.watch(fleet)
            await up(UpRequest(topology, watched, lambda event: None, deadline, save_value=str), Rebalance)
        finally:
            await fleet.close()
        return deadline

    return asyncio.run(run())


def test_the_bytes_of_one_big_key_count(trio: Nodes) -> None:
    value, advances = random.Random(0).randbytes(5 * 2**20), []
    for command in (encode_command(b"SET", b"{3}", value), encode_command(b"DUMP", b"{3}")):

        async def transfer(fleet: Fleet, view: Any, *_: object, command: bytes = command) -> None:
            async with fleet.raw(view.name) as connection:
                await connection.ask("x", command, 1)

        advances.append(counted(trio, transfer).advances)
    assert min(advances) >= 5


def move_slot(
    trio: Nodes, method: MoveMethod, report: Callable[[Event], None] = lambda event: None
) -> Counting:
    """Move one slot from the first node to the second."""

    async def run(fleet: Fleet, *views: Any) -> None:
        step = MoveSlots(*trio.addresses[:2], Slots.parse("0"))
        mover = move.Mover(fleet, report)
        await mover.run([PlannedMove(step, {0: 10}, method)], Views({view.name: view for view in views}))

    return counted(trio, run)


def test_copying_counts_whatever_total_was_reported_before(trio: Nodes) -> None:
    """Copying starts from zero after a job has failed."""
    set_keys(trio, 0, keys_in(range(1), 10_000))
    assert move_slot(trio, "copy").longest <= _MOST_REQUESTS


@on_both
def test_waiting_for_a_save_counts_while_it_advances(trio: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    """The save takes at least 2.5 s, and reports how far it has come once a second."""
    saved: list[float] = []
    monkeypatch.setattr(move, "_PROGRESS_SECONDS", 0.05)
    monkeypatch.setattr(Counting, "note_progress", lambda self, *numbers, key: saved.extend(numbers))
    set_keys(trio, SOURCE, keys_in(range(500), 5000))
    trio.ok(SOURCE, "CONFIG", "SET", "rdb-key-save-delay", 500)
    trio.ok(SOURCE, "BGSAVE")
    trio.ok(SOURCE, "CONFIG", "SET", "rdb-key-save-delay", 0)  # the running save keeps the delay
    move_slot(trio, "atomic")
    assert max(saved, default=0) > 1000


@on_both
@pytest.mark.every_turn
def test_keys_that_clients_add_do_not_keep_a_stuck_job_alive(
    trio: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(move, "_PROGRESS_SECONDS", 0.02)
    monkeypatch.setattr("clusterboot.resize.moves.valkey_jobs.STARVED_SECONDS", 60)
    cluster, numbers, reported = Cluster(trio.servers, 3, trio.folder), count(), []
    set_keys(trio, SOURCE, keys_in(range(1), 10))

    def write_more(event: Event) -> None:
        if isinstance(event, MoveProgress) and len(reported) < 20:
            reported.append(event.keys)
            # Redis shows only the target's total, and Valkey the keys in the moving slots.
            index, slots = (SOURCE, range(1)) if cluster.valkey else (1, range(9000, 9001))
            set_keys(trio, index, [f"{key}-{next(numbers)}" for key in keys_in(slots, 5)])
            if len(reported) == 20:
                cluster.hold(on=False)

    cluster.hold(on=True)
    try:
        move_slot(trio, "atomic", write_more)
    finally:
        cluster.hold(on=False)
    assert max(reported) == 10


def test_a_new_replica_waits_for_a_slow_save_that_advances(start: Start) -> None:
    """The save takes longer than the limit, and nothing is sent until it is done."""
    nodes = start(2, extra=("--repl-diskless-sync", "no", "--rdb-key-save-delay", "400"))
    nodes.up(nodes.file(nodes=nodes.addresses[:1]))
    set_keys(nodes, 0, keys_in(range(100), 25_000))
    topology = load(nodes.file(replicas=1).read_text(), "topology.yaml")

    async def add_replica() -> bool:
        fleet = fleet_of(nodes.addresses)
        try:
            deadline = Deadline(8, bounded=False)
            return (await up(UpRequest(topology, fleet, lambda event: None, deadline), Rebalance)).ready
        finally:
            await fleet.close()

    assert asyncio.run(add_replica())
