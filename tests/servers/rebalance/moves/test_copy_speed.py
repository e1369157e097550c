"""What makes copying fast, counted in calls and round trips rather than seconds."""

from __future__ import annotations

import re
from dataclasses import replace

import pytest

from clusterboot.base.slots import Slots
from clusterboot.core.nodes.views import Views
from clusterboot.core.plan.steps import MoveSlots
from clusterboot.resize.moves.key_sender import KeySender
from clusterboot.resize.moves.measure import measure_moves
from clusterboot.resize.moves.move import Mover
from tests.harness.asking import with_views
from tests.harness.distance import Distance
from tests.harness.resp import Connection
from tests.servers.trio import keys_in, layout, marks

pytestmark = pytest.mark.parametrize("server_kind", ["redis70"], indirect=True)


def write(nodes, keys, size=1):
    nodes.configure({"slowlog-log-slower-than": "-1", "cluster-node-timeout": "15000"})
    with Connection(nodes.addresses[0]) as connection:
        assert {*connection.call_all([("SET", key, "x" * size) for key in keys])} == {"OK"}
    nodes.ok(0, "CONFIG", "RESETSTAT")


def move(addresses, slots, config=None, after_measuring=lambda: None, **login):
    async def run(fleet, views):
        moves = await measure_moves(fleet, [MoveSlots(*addresses[:2], Slots.parse(slots))], views)
        after_measuring()
        views = {name: replace(view, config=view.config | (config or {})) for name, view in views.items()}
        await Mover(fleet, lambda event: None).run(moves, Views(views))

    with_views(addresses, run, **login)


def migrates(nodes):
    return int(re.search(r"cmdstat_migrate:calls=(\d+)", nodes.ok(0, "INFO", "commandstats"))[1])


def test_small_keys_move_together_and_large_ones_alone(trio):
    write(trio, keys_in(range(1), 20_000))
    write(trio, keys_in(range(1, 2), 20), 300_000)
    move(trio.addresses, "1")
    assert migrates(trio) == 20
    move(trio.addresses, "0")
    assert migrates(trio) < 20 + 150
    assert trio.ok(1, "DBSIZE") == 20_020


def test_large_keys_that_appear_after_the_check_move_alone(trio):
    move(trio.addresses, "0", after_measuring=lambda: write(trio, keys_in(range(1), 40), 300_000))
    assert (migrates(trio), trio.ok(1, "DBSIZE")) == (40, 40)


def test_a_cluster_that_is_down_is_repaired_although_its_keys_cannot_be_measured(trio):
    write(trio, keys_in(range(1), 20), 300_000)
    for index in range(3):
        trio.ok(index, "CLUSTER", "DELSLOTS", 5000)
    trio.up(layout(trio, "1-8191", "0,8192-16383", "none"), "--rebalance")
    assert trio.ok(1, "DBSIZE") == 20


def test_a_small_dataset_moves_even_if_its_keys_cannot_be_measured(trio):
    write(trio, keys_in(range(1), 20), 300_000)
    move(trio.addresses, "0", **trio.user("~*", "+@all", "-memory"))
    assert (migrates(trio), trio.ok(1, "DBSIZE")) == (20, 20)


def test_a_slot_costs_less_than_one_round_trip(trio):
    """Windows are smaller on a busy machine."""
    write(trio, keys_in(range(512), 25_000), 200)
    with Distance(trio.addresses, 0.03) as far:
        move(far.addresses, "0-511")
    assert 0 < far.round_trips < 512
    assert (migrates(trio), trio.ok(1, "DBSIZE"), marks(trio, range(3))) == (512, 25_000, 0)


def test_no_key_is_lost_if_all_calls_in_flight_time_out(trio, monkeypatch):
    write(trio, keys_in(range(10), 50))
    send_calls, timeouts = KeySender._send_calls, []

    async def stall_once(sender, *arguments):
        if timeouts:
            return await send_calls(sender, *arguments)
        trio.ok(1, "CLIENT", "PAUSE", 60_000, "WRITE")
        try:
            timeouts.extend(await send_calls(sender, *arguments))
        finally:
            trio.ok(1, "CLIENT", "UNPAUSE")
        return timeouts

    monkeypatch.setattr(KeySender, "_send_calls", stall_once)
    with Distance(trio.addresses, 0.01) as far:
        move(far.addresses, "0-9", {"cluster-node-timeout": "7500"})
    assert [reply[:5] for reply in timeouts] == ["IOERR"] * 3
    assert (trio.ok(0, "DBSIZE"), trio.ok(1, "DBSIZE"), marks(trio, range(3))) == (0, 50, 0)
