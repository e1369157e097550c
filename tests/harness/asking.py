"""The real client and views of real servers, for tests that call clusterboot's functions directly."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import pytest

from clusterboot.base.deadline import Deadline
from clusterboot.core.nodes.views import Views
from clusterboot.core.observe.look import look_at
from clusterboot.core.up.up import UpRequest, up
from clusterboot.errors import ClusterbootError
from clusterboot.resize.rebalance.rebalance import Rebalance
from clusterboot.topology import load
from clusterboot.wire.client import Fleet

T = TypeVar("T")
E = TypeVar("E", bound=ClusterbootError)


def fleet_of(addresses: Sequence[str], *, username: str | None = None, password: str | None = None) -> Fleet:
    """The client for the nodes at `addresses`, which also serve as their names."""
    topology = load(f"version: 1\nnodes: {json.dumps(list(addresses))}\n", "topology.yaml")
    return Fleet(topology, lambda node: (username, password))


async def views_of(fleet: Fleet, addresses: Sequence[str]) -> Views:
    """One look at all nodes. Fails if any node does not answer."""
    look = await look_at(fleet, addresses)
    assert not look.away, look.away
    return look.views


def with_views(addresses: Sequence[str], work: Callable[[Fleet, Views], Awaitable[T]], **login: str) -> T:
    """Run `work` with a client and a look at all nodes."""

    async def run() -> T:
        async with asking(addresses, **login) as (fleet, views):
            return await work(fleet, views)

    return asyncio.run(run())


def failing_rebalance(file: Path, error: type[E], on_event: Callable[..., object], **options: Any) -> E:
    """Rebalance until `error` is raised, and return it. `on_event` receives each event and the task."""
    topology = load(file.read_text(), file.name)

    async def run() -> E:
        fleet = Fleet(topology, lambda node: (None, None))
        emit = partial(on_event, task=asyncio.current_task())
        try:
            with pytest.raises(error) as failed:
                await up(UpRequest(topology, fleet, emit, Deadline(60), **options), Rebalance)
            return failed.value
        finally:
            await fleet.close()

    return asyncio.run(run())


@asynccontextmanager
async def asking(addresses: Sequence[str], **login: str) -> AsyncIterator[tuple[Fleet, Views]]:
    """Connect to nodes, look once, and close the connections afterward."""
    fleet = fleet_of(addresses, **login)
    try:
        yield fleet, await views_of(fleet, addresses)
    finally:
        await fleet.close()
