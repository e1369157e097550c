"""Only one run at a time moves slots or restarts nodes, even if its connections are closed."""

from __future__ import annotations

import asyncio
import re

import pytest

from clusterboot.control.lock import cluster_lock
from tests.harness.asking import asking
from tests.servers.pool import Nodes, problems

pytestmark = pytest.mark.about("clusterboot")


@pytest.mark.smoke
def test_a_second_run_is_refused_until_the_first_has_ended(trio: Nodes) -> None:
    def lock_connections() -> list[tuple[int, str]]:
        """The connections whose name is the lock, as (node index, client ID)."""
        lists = [str(trio.ok(index, "CLIENT", "LIST")) for index in range(3)]
        connections = [re.findall(r"id=(\d+) .*name=clusterboot:moves", text) for text in lists]
        return [(index, id_) for index, ids in enumerate(connections) for id_ in ids]

    def beside() -> None:
        connections = lock_connections()
        assert len(connections) == 3
        [problem] = problems(trio.up(trio.file(), "--rebalance", "-o", "json", exit=3))
        assert problem["code"] == "rebalance-running"
        killed = re.findall(r"'CLIENT KILL ID (\d+)' on (127\.0\.0\.1:\d+)", problem["hint"])
        assert sorted(killed) == sorted((id_, trio.addresses[index]) for index, id_ in connections)
        for index, id_ in connections[:2]:
            trio.ok(index, "CLIENT", "KILL", "ID", id_)
        trio.until(lambda: len(lock_connections()) == 3, "the lost connections are named again")

    async def run() -> None:
        async with asking(trio.addresses) as (fleet, views), cluster_lock(fleet, views):
            await asyncio.to_thread(beside)

    asyncio.run(run())
    trio.until(lambda: not lock_connections(), "others may go on")
