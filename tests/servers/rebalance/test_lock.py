"""Only one run at a time moves slots or restarts nodes, even if its connections are closed."""

from __future__ import annotations

import asyncio
import re
from contextlib import ExitStack

import pytest

from clusterboot.core.control.lock import cluster_lock
from tests.harness.asking import asking
from tests.harness.resp import Connection
from tests.servers.pool import Nodes, problems, run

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

    async def hold_lock() -> None:
        async with asking(trio.addresses) as (fleet, views), cluster_lock(fleet, views):
            await asyncio.to_thread(beside)

    asyncio.run(hold_lock())
    trio.until(lambda: not lock_connections(), "others may go on")


def test_unfinished_work_is_put_down_to_the_run_that_is_doing_it(trio: Nodes) -> None:
    def warnings(command: str) -> list[str]:
        shown = problems(run(command, trio.file(), "-o", "json"), "warnings")
        assert "slots-open" in [problem["code"] for problem in shown], "scripts may wait for it to clear"
        return [problem["code"] for problem in shown if problem["hint"]]

    def beside() -> None:
        assert warnings("status") == warnings("up") == ["rebalance-running"]
        for command, *rest in (("up", "--rebalance"), ("roll", "--", "echo", "{port}")):
            refused = run(command, trio.file(), "--dry-run", "-o", "json", *rest, exit=3)
            assert (refused.codes(), problems(refused, "warnings")) == (["rebalance-running"], [])

    async def hold_lock() -> None:
        async with asking(trio.addresses) as (fleet, views), cluster_lock(fleet, views):
            await asyncio.to_thread(beside)

    trio.ok(1, "CLUSTER", "SETSLOT", "0", "IMPORTING", str(trio.ok(0, "CLUSTER", "MYID")))
    asyncio.run(hold_lock())
    assert "slots-open" in warnings("status")


def test_a_run_is_refused_while_a_node_has_too_many_clients_to_list(trio: Nodes) -> None:
    with ExitStack() as clients:
        for _ in range(110):  # with their long names, they fill the list like 200,000 ordinary clients
            client = clients.enter_context(Connection(trio.addresses[0]))
            assert client.call("CLIENT", "SETNAME", "x" * 1_000_000) == "OK"
        [problem] = problems(trio.up(trio.file(), "--rebalance", "-o", "json", exit=5))
        assert (problem["code"], problem["node"]) == ("reply-too-long", trio.addresses[0])
        assert problem["hint"].startswith("disconnect some of its clients")
        trio.up(trio.file())  # it moves nothing, and so needs no lock
    trio.up(trio.file(), "--rebalance")
