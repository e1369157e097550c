"""When time has run out, a node is blamed only if it has had the time to answer."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

from clusterboot.core.observe.last_check import find_away
from clusterboot.errors import Exit
from clusterboot.wire.ask import PING, ask_all, ask_each, with_distance
from tests.harness.asking import with_views
from tests.harness.distance import Distance
from tests.servers.conftest import Start

PASSWORD = "pw"  # so that opening a connection needs a reply, as it does with TLS


async def give_up_on(fleet, names, seconds):
    """Cancel a request to each node, as the deadline does. That closes the connections."""
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await ask_all(names, lambda name: fleet.ask(name, PING))


@pytest.mark.parametrize("count", [1, 3])
def test_healthy_nodes_that_cannot_be_reconnected_in_time_are_not_blamed(start: Start, count: int) -> None:
    three = start(3, password=PASSWORD)
    with Distance(three.addresses[:count], 0.0) as link:
        names = [*link.addresses, *three.addresses[count:]]

        async def check(fleet, views):
            for name in link.addresses:
                fleet.use_address(name, "127.0.0.1")  # closes the connection
            link.stall(with_distance(fleet, 2.0))
            problems = await find_away(fleet, names)
            assert set((await ask_each(fleet, names, PING)).values()) == {"PONG"}
            return problems

        problems = with_views(names, check, password=PASSWORD)
    assert [(problem.code, problem.exit) for problem in problems] == [("not-checked", Exit.NOT_READY)] * count
    assert problems[0].message == f"could not check {names[0]} in the time that was left."


@pytest.mark.parametrize(
    ("frozen", "unanswered_seconds", "code"),
    [
        ([1], 0, "not-answering"),
        ([1], 1, "not-answering"),
        ([0, 1, 2], 1, "not-checked"),  # replies can stay unread that long if clusterboot is short of CPU
        ([0, 1, 2], 30, "not-answering"),  # the requests time out before that
    ],
)
def test_frozen_nodes_are_named(start: Start, frozen: list[int], unanswered_seconds: int, code: str) -> None:
    three = start(3, password=PASSWORD)
    names = [three.addresses[index] for index in frozen]

    async def check(fleet, views):
        for index in frozen:
            three.servers.stop(index)
        if unanswered_seconds:
            await give_up_on(fleet, names, unanswered_seconds)
        return await find_away(fleet, three.addresses)

    problems = with_views(three.addresses, check, password=PASSWORD)
    assert {problem.node: problem.code for problem in problems} == dict.fromkeys(names, code)
