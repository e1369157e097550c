"""Lowered timers on scripted nodes."""

from __future__ import annotations

from clusterboot.core.control.boost import Boost
from clusterboot.core.nodes.borrowed import (
    NODE_TIMEOUT,
)
from clusterboot.core.nodes.views import Views
from clusterboot.core.observe.look import look_at
from tests.core.up.model import Fleet, Helper


async def new_boost(fleet: Fleet, helper: Helper | None = None) -> tuple[Boost, Views]:
    """A boost of all nodes, and a look at them."""
    return Boost(fleet, fleet.nodes, helper), (await look_at(fleet, fleet.nodes)).views


async def boosted(fleet: Fleet, helper: Helper | None = None) -> Boost:
    """A boost that has lowered all nodes."""
    boost, views = await new_boost(fleet, helper)
    await boost.lower(views)
    return boost


def timeouts(fleet: Fleet, name: str) -> list[str]:
    """The timeouts that a node was given, in order."""
    return [value for _, node, key, value in fleet.settings if (node, key) == (name, NODE_TIMEOUT)]
