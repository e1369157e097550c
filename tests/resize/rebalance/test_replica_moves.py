"""Which settings are borrowed while replicas change shards, or sync after a restart."""

from __future__ import annotations

from dataclasses import replace
from unittest.mock import AsyncMock

import pytest

from clusterboot.base.slots import Slots
from clusterboot.core.nodes.borrowed import ALLOW_MIGRATION, SERVE_STALE, SYNC_DELAY
from clusterboot.core.plan.steps import Replicate
from clusterboot.resize.rebalance import role_changes
from clusterboot.wire.ask import now
from tests.core.control.boosts import new_boost
from tests.core.up.model import Fleet
from tests.models.scripted import DEFAULT_SETTINGS

OWN = DEFAULT_SETTINGS | {SERVE_STALE: "yes", ALLOW_MIGRATION: "yes"}


def cluster() -> Fleet:
    """Three shards, with the replicas in capitals. The primary c is drained."""
    fleet = Fleet("abcABC")
    for name, node in fleet.nodes.items():
        node.config, node.knows = dict(OWN), {*fleet.nodes}
        node.primary = name.lower() if name.isupper() else None
    fleet.nodes["a"].slots, fleet.nodes["b"].slots = Slots.parse("0"), Slots.parse("1-16383")
    return fleet


def changed(fleet: Fleet, setting: str) -> str:
    return "".join(name for name, node in fleet.nodes.items() if node.config[setting] != OWN[setting])


@pytest.mark.parametrize(
    ("moves", "expected"),
    [
        (["Ab", "Ba"], [("A", "b", "bAB"), ("B", "a", "aAB")]),
        (["ca", "Cb"], [("cC", "", ""), ("C", "b", "b")]),
        (["Ca", "ca"], [("cC", "", "")]),
    ],
)
async def test_nodes_are_pinned_before_they_can_change_shards(
    moves: list[str], expected: list[tuple[str, ...]], monkeypatch: pytest.MonkeyPatch
) -> None:
    fleet, seen = cluster(), []

    async def send(*_: object) -> None:
        seen.append(tuple(changed(fleet, setting) for setting in (SERVE_STALE, SYNC_DELAY, ALLOW_MIGRATION)))

    monkeypatch.setattr(role_changes, "send_or_fail", send)
    monkeypatch.setattr(role_changes, "_wait_for_sync", AsyncMock())
    boost, views = await new_boost(fleet)
    steps = [Replicate(*move) for move in moves]
    await role_changes.move_replicas(fleet, AsyncMock(), boost, steps, views, lambda: None, skip_delay=True)
    assert seen == expected
    await boost.revert()
    assert all(node.config == OWN for node in fleet.nodes.values())


async def test_a_restarted_replica_rejects_reads_only_while_roll_waits(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    fleet, seen, start = cluster(), [], now()

    async def stalled(*_: object) -> tuple[str, str, list[int]]:
        seen.append(changed(fleet, SERVE_STALE))
        return "the replication link is not up", "waiting", [0]

    monkeypatch.setattr(role_changes, "_sync_state", stalled)
    _, views = await new_boost(fleet)
    await role_changes.wait_for_resync(
        fleet, [replace(views["A"], databases={0: 1})], views, lambda event: None
    )
    assert {*seen[1:]} == {"A"}
    assert fleet.nodes["A"].config == OWN
    assert now() - start < 12
