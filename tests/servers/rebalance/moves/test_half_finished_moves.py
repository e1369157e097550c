"""Moves that only some nodes have finished: `up --rebalance` finishes them, and no key is lost."""

from __future__ import annotations

import pytest

from tests.servers.conftest import Take
from tests.servers.pool import Nodes
from tests.servers.trio import begin_moves, fill, layout, marks, migrate, on, send_asking

QUICK = "tests.servers.drivers.short_waits"

_SLOTS = range(8000, 8007)
_EMPTY, _TO_SOURCE, _TO_TARGET, _TO_NOBODY, _TO_ANOTHER, _UNMARKED, _BOTH = _SLOTS


@on("redis70", "redis810", "valkey80-tls")
@pytest.mark.every_turn
def test_half_finished_moves_end_with_each_slot_where_its_keys_are(trio: Nodes) -> None:
    """All keys have moved from node 0 to node 2, and SETSLOT NODE has reached only some nodes."""
    keys = fill(trio, 0, range(_TO_SOURCE, _SLOTS[-1] + 1), 70)
    begin_moves(trio, 0, 2, _SLOTS)
    migrate(trio, 0, 2, keys)
    # Redis 7.0.15 may lose a slot that the target takes over while the source still claims it
    # (`known_bugs.LOSES_NEW_SLOTS`).
    informed = {_TO_TARGET: 0 if trio.kind == "redis70" else 2, _TO_NOBODY: None, _TO_ANOTHER: 1}
    for slot in _SLOTS:
        if (node := informed.get(slot, 0)) is not None:
            trio.ok(node, "CLUSTER", "SETSLOT", slot, "NODE", trio.id(2))
    trio.ok(2, "CLUSTER", "SETSLOT", _UNMARKED, "STABLE")
    shared_keys = [key for key in keys if trio.ok(0, "CLUSTER", "KEYSLOT", key) == _BOTH]
    only = f"{shared_keys[0]}only"
    if trio.kind.startswith("redis"):  # a Valkey target may take over the slot on its own
        # A source that failed over during the move has old keys, and possibly new ones.
        trio.ok(0, "CLUSTER", "SETSLOT", _BOTH, "IMPORTING", trio.id(1))
        send_asking(trio, 0, *(("SET", key, f"value of {key}") for key in (shared_keys[0], only)))
        trio.ok(0, "CLUSTER", "SETSLOT", _BOTH, "STABLE")
        keys.append(only)
    file = layout(trio, "0-7999", "8192-16383", "8000-8191")
    outcome = trio.ready_up(file, "--rebalance", "-o", "json", module=QUICK)
    assert outcome.json()["warnings"] == []
    assert [trio.ok(2, "GET", key) for key in keys] == [f"value of {key}" for key in keys]
    assert [trio.ok(index, "DBSIZE") for index in range(3)] == [0, 0, len(keys)]
    assert marks(trio, range(3)) == 0


@pytest.mark.parametrize("server_kind", ["valkey91"], indirect=True)
def test_half_finished_moves_end_where_clients_use_another_port_than_nodes(nodes: Take) -> None:
    """This is the case when clients connect through a proxy."""
    three = nodes(3)
    for index, port in enumerate(three.ports):
        three.ok(index, "CONFIG", "SET", "cluster-announce-client-port", port + 1)
    file = layout(three, "0-5460", "5461-10922", "10923-16383")
    three.ready_up(file)
    keys = fill(three, 0, range(8), 40)
    begin_moves(three, 0, 1, range(8))
    migrate(three, 0, 1, keys[:20])
    three.ready_up(file, "--rebalance", module=QUICK)
    assert sorted(three.ok(index, "DBSIZE") for index in range(3)) == [0, 0, len(keys)]
    assert marks(three, range(3)) == 0
