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
from tests.servers.conftest import Take
from tests.servers.pool import Nodes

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
    def hear(fleet: Fleet, views: Views) -> Awaitable[None]:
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
