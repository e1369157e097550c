"""How a run detects other runs, without servers."""

from __future__ import annotations

import asyncio

import pytest

from clusterboot.core.control.lock import cluster_lock, find_other_run
from clusterboot.errors import NodeFailed, Refused
from tests.harness.asking import asking
from tests.models.fake_node import Fake, bulk

CLIENTS = "id=9 addr=10.0.0.9:50000 name=production/orders-api age=7 idle=0 flags=N db=0 cmd=get\n" * 100_000
OTHER = "id=4 addr=10.0.0.4:40000 name=clusterboot:{}:beef age=7 idle=0 flags=N db=0 cmd=client\n"


@pytest.mark.parametrize("state", ["wants", "moves", None])
@pytest.mark.slow
def test_another_run_is_seen_among_200_000_clients(state: str | None) -> None:
    async def run(address: str) -> None:
        async with asking([address]) as (fleet, views), cluster_lock(fleet, views):
            pass

    other = "" if state is None else OTHER.format(state)
    with Fake({("CLIENT", "LIST"): bulk(CLIENTS + other + CLIENTS)}) as fake:
        if state != "moves":
            asyncio.run(run(fake.address))
            return
        with pytest.raises(Refused, match=r"is running from 10\.0\.0\.4:40000"):
            asyncio.run(run(fake.address))


def test_a_list_of_clients_that_is_too_long_does_not_count_as_no_other_run():
    async def run(address):
        async with asking([address]) as (fleet, views):
            with pytest.raises(NodeFailed, match=r"CLIENT LIST that is too long.* 100 MB"):
                await find_other_run(fleet, views)
            with pytest.raises(NodeFailed, match="CLIENT LIST that is too long"):
                async with cluster_lock(fleet, views):
                    pytest.fail("the lock was taken")

    with Fake({("CLIENT", "LIST"): b"$200000000\r\n"}) as fake:
        asyncio.run(run(fake.address))
