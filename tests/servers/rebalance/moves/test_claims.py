"""Redis 7.0.13 to 7.0.15 can lose slots that a target has just taken over. clusterboot prevents this."""

from __future__ import annotations

from collections.abc import Awaitable
from contextlib import nullcontext
from itertools import count

import pytest

from clusterboot.core.nodes.known_bugs import LOSES_NEW_SLOTS
from clusterboot.core.nodes.views import Views
from clusterboot.resize.moves.claims import clear_stale_flags
from clusterboot.wire.client import Fleet
from tests.harness import shards
from tests.harness.asking import with_views
from tests.harness.distance import Distance
from tests.servers.conftest import Start, Take
from tests.servers.pool import Nodes, problems, run, up_with_signal
from tests.servers.trio import fill, layout

SLOT = 16_000


def _lists(nodes: Nodes, index: int, owner: int) -> bool:
    """Whether node `index` lists node `owner`, which may be itself, as the slot's owner."""
    return shards.owners(nodes.addresses[index]).get(SLOT) == nodes.addresses[owner]


def _speaks(nodes: Nodes, index: int, peer: int) -> None:
    """Make a node send its slot claims to a peer immediately."""
    nodes.ok(index, "CLUSTER", "MEET", "127.0.0.1", nodes.ports[peer])
    _heard(nodes, index)


def _heard(nodes: Nodes, *senders: int) -> None:
    """Wait until the handshakes that follow a MEET have finished."""
    for index in senders:
        nodes.until(
            lambda index=index: len(nodes.ok(index, "CLUSTER", "NODES").splitlines()) == nodes.count,
            "no handshake is left",
        )


def _own(nodes: Nodes, index: int, owner: int) -> None:
    nodes.ok(index, "CLUSTER", "SETSLOT", SLOT, "NODE", nodes.id(owner))


def _taken_and_kept(nodes: Nodes, *, guarded: bool) -> bool:
    """Whether node 1 keeps a slot that it takes over from node 0, after learning of that owner too early."""
    nodes.ok(2, "CLUSTER", "SETSLOT", SLOT, "STABLE")
    nodes.ok(2, "CLUSTER", "BUMPEPOCH")
    for index in (2, 0, 1):
        _own(nodes, index, 2)
    _speaks(nodes, 2, 0)
    _own(nodes, 1, 0)
    _speaks(nodes, 0, 1)
    nodes.ok(0, "CLUSTER", "SETSLOT", SLOT, "IMPORTING", nodes.id(2))
    _own(nodes, 0, 0)
    _own(nodes, 2, 0)
    nodes.until(lambda: all(_lists(nodes, index, 0) for index in range(3)), "all know that node 0 has it")
    if guarded:
        _guard(nodes)
        _heard(nodes, 0, 2)  # later messages would disturb the test
        assert _lists(nodes, 1, 0)
    nodes.ok(1, "CLUSTER", "BUMPEPOCH")
    _own(nodes, 1, 1)
    _speaks(nodes, 0, 1)
    return _lists(nodes, 1, 1)


def _guard(nodes: Nodes) -> None:
    def hear(fleet: Fleet, views: Views) -> Awaitable[bool]:
        source, target, _ = views.values()
        assert LOSES_NEW_SLOTS.affects(target)
        return clear_stale_flags(fleet, source, target, views, lambda name: nullcontext())

    with_views(nodes.addresses, hear)


@pytest.mark.parametrize("server_kind", ["redis70"], indirect=True)
def test_a_target_keeps_what_it_takes_and_its_source_keeps_its_keys(nodes: Take) -> None:
    three = nodes(3)
    three.ready_up(three.file())
    # The slot is not lost in every round, because node 2 may send a message in between.
    assert not all(_taken_and_kept(three, guarded=False) for _ in range(10)), "the server has no such defect"
    assert all(_taken_and_kept(three, guarded=True) for _ in range(3))

    key = next(key for key in count() if three.ok(0, "CLUSTER", "KEYSLOT", key) == 0)
    three.ok(0, "SET", key, "value")
    for _ in range(3):
        three.ok(0, "CLUSTER", "BUMPEPOCH")
        _speaks(three, 0, 2)
        _speaks(three, 0, 1)
        # Node 0 does not know the third node's latest epoch, unless that node has just sent a message.
        three.ok(2, "CLUSTER", "BUMPEPOCH")
        _speaks(three, 2, 1)
        _guard(three)
        assert three.ok(0, "GET", key) == "value"


@pytest.mark.long
def test_with_two_primaries_and_a_slow_bus_a_slot_can_move_back_and_forth(start: Start) -> None:
    two = start(2, kind="redis70", node_timeout=3000)
    with Distance([f"127.0.0.1:{port + 10_000}" for port in two.ports], seconds=0.6) as slow_bus:
        for index, address in enumerate(slow_bus.addresses):
            two.ok(index, "CONFIG", "SET", "cluster-announce-bus-port", address.rpartition(":")[2])
        two.up(layout(two, "0-8191", "8192-16383"), "--no-boost")
        fill(two, 0, range(8191, 8192), 50)
        for last in (8190, 8191) * 5:
            two.up(layout(two, f"0-{last}", f"{last + 1}-16383"), "--rebalance")
            assert [two.ok(index, "DBSIZE") for index in range(2)] == ([50, 0] if last == 8191 else [0, 50])


def test_with_two_primaries_an_empty_slot_goes_first(start: Start) -> None:
    two = start(2, kind="redis70")
    two.up(layout(two, "0-9", "10-16383"))
    fill(two, 0, range(6, 10), 20)
    two.reset_slowlog()
    two.up(layout(two, "0-4", "5-16383"), "--rebalance")
    sent = [command[1:4] for command in two.changes()[0] if command[0] == "CLUSTER"]
    assert sent[:2] == [["SETSLOT", "5", "MIGRATING"], ["SETSLOT", "5", "NODE"]]
    assert sent[2][0] == "MEET"


@pytest.mark.parametrize("keys", [0, 10])
def test_a_run_that_is_killed_after_the_source_has_given_up_its_slot_is_finished(
    start: Start, keys: int
) -> None:
    two = start(2, kind="redis70")
    two.up(layout(two, "0-9", "10-16383"))
    fill(two, 0, range(9, 10), keys)
    file = layout(two, "0-8", "9-16383")
    assert up_with_signal(file, "CLUSTER MEET", "answered", "--rebalance").exit < 0
    assert two.why_not_ready() is not None
    assert run("status", file, "--check", exit=2).out.startswith("CRITICAL: 1 slot not served;")
    [refusal] = problems(two.up(file, "-o", "json", exit=3))
    two.obey(file, refusal)
    assert (two.why_not_ready(), two.ok(1, "DBSIZE")) == (None, keys)
