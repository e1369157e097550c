"""Creates and settles what an interrupted move leaves behind."""

from __future__ import annotations

from collections.abc import Callable, Mapping

import pytest

from clusterboot.core.nodes.views import Views
from clusterboot.core.plan.open_slots import disputed_slots, open_slots
from clusterboot.resize.moves import half_moved_slots as module
from clusterboot.resize.moves.move import Mover
from clusterboot.wire.client import Fleet
from tests.harness.asking import views_of, with_views
from tests.servers.pool import Nodes
from tests.servers.trio import send_asking

Settle = Callable[..., bool]


@pytest.fixture
def settled(monkeypatch: pytest.MonkeyPatch) -> Settle:
    """Finish moving the open slots of some nodes, and return whether there were any.

    `saved` receives the values that were displaced. Without it, no value may be displaced.
    """
    monkeypatch.setattr(module, "WATCH_SECONDS", 1.0)
    monkeypatch.setattr(module, "_LOOK_SECONDS", 0.2)

    def settle(addresses: list[str], saved: list[Mapping[str, object]] | None = None) -> bool:
        def keep(value: Mapping[str, object]) -> str:
            assert saved is not None, value
            saved.append(value)
            return "/kept"

        async def settle(fleet: Fleet, views: Views) -> bool:
            mover = Mover(fleet, lambda event: None, keep)
            was_open = await module.settle_slots(fleet, addresses, views, mover)
            views = await views_of(fleet, addresses)
            assert not open_slots(views)
            assert not disputed_slots(views)
            return was_open

        return with_views(addresses, settle)

    return settle


QUICK = "tests.servers.drivers.short_waits"


def left_over(nodes: Nodes, holder: int, slots: range, *commands: tuple[object, ...]) -> None:
    """Put keys on node `holder` in slots that node 0 owns, without leaving the slots open."""
    for slot in slots:
        nodes.ok(holder, "CLUSTER", "SETSLOT", slot, "IMPORTING", nodes.id(0))
    send_asking(nodes, holder, *commands)
    for slot in slots:
        nodes.ok(holder, "CLUSTER", "SETSLOT", slot, "STABLE")
