"""How a run detects other runs, without servers."""

from __future__ import annotations

import asyncio

import pytest

from clusterboot.core.control.lock import cluster_lock
from clusterboot.errors import Refused
from tests.harness.asking import asking
from tests.models.fake_node import Fake, bulk

CLIENTS = "id=9 addr=10.0.0.9:50000 name=production/orders-api age=7 idle=0 flags=N db=0 cmd=get\n" * 100_000
OTHER = "id=4 addr=10.0.0.4:40000 name=clusterboot:{}:beef age=7 idle=0 flags=N db=0 cmd=client\n"


@pytest.mark.parametrize("state", ["wants", "moves", None])
@pytest.mark.slow
def test_another_run_is_seen_among_any_number_of_clients(state: str | None) -> None:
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
