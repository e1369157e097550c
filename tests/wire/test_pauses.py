"""A pause of clusterboot itself, such as Ctrl-Z, is not held against a node."""

from __future__ import annotations

import asyncio
import threading
import time
from itertools import count
from math import inf

import pytest

from clusterboot.errors import NodeFailed
from clusterboot.topology import Tls
from clusterboot.wire.ask import PING, now
from clusterboot.wire.client import Fleet
from clusterboot.wire.pauses import timeout_without_pauses
from tests.models import virtual_clock
from tests.models.fake_node import Fake
from tests.models.world import node, topology
from tests.wire.echo import at

HOUR = 3600


class PausedLoop(asyncio.SelectorEventLoop):
    """A loop whose clock jumps by an hour after one of its rounds, as it does when the process is stopped."""

    def __init__(self, paused_round):
        super().__init__()
        self.paused_round, self.rounds = paused_round, 0

    def time(self):
        return time.monotonic() + (HOUR if self.rounds > self.paused_round else 0)

    def _run_once(self):
        super()._run_once()
        self.rounds += 1


async def ping(member, *, password=None, deadline=None, **keys):
    fleet = Fleet(topology(member, **keys), lambda _: (None, password), deadline and now() + deadline)
    try:
        return await fleet.ask(member.name, PING)
    finally:
        await fleet.close()


@pytest.mark.parametrize("server_kind", ["redis70", "valkey80-tls"], indirect=True)
def test_a_pause_at_any_moment_of_connecting_and_asking_is_not_a_failure(server_kind, servers, monkeypatch):
    server = servers(server_kind, 1, password="secret")
    [port] = server.tls_ports.values() or server.ports
    tls = Tls(verify=False) if server.tls else None

    async def two_addresses(*_):
        await asyncio.sleep(0)
        return "127.0.0.2", "127.0.0.1"  # nothing listens at the first

    monkeypatch.setattr("clusterboot.wire.client.resolve", two_addresses)
    member = node("a", host="a.example", port=port)
    for paused_round in count():
        loop = PausedLoop(paused_round)
        with asyncio.Runner(loop_factory=lambda loop=loop: loop) as runner:
            assert runner.run(ping(member, password="secret", tls=tls)) == ["PONG"]
            if loop.rounds <= paused_round:
                break
    assert paused_round > 10


def test_a_node_that_has_never_answered_gets_no_time_after_the_deadline():
    async def main():
        asking = asyncio.ensure_future(ping(at(fake.port), deadline=60))
        await asyncio.to_thread(asked.wait)
        loop.paused_round = loop.rounds
        await asyncio.sleep(0)
        await asyncio.sleep(0.001)  # overdue timers run first
        for _ in range(5):
            await asyncio.sleep(0)
        assert isinstance(asking.exception(), NodeFailed)

    asked, loop = threading.Event(), PausedLoop(inf)
    with Fake({PING: lambda _: asked.set()}) as fake, asyncio.Runner(loop_factory=lambda: loop) as runner:
        runner.run(main())


@pytest.mark.parametrize(
    ("pause", "latest", "ends"),
    [(0, inf, 3), (0.7, inf, 3), (100, inf, 102.75), (100, 102, 102), (1.5, 2, 3), (100, 50, 101.25)],
    ids=["no pause", "only busy", "pause", "latest", "never shortened", "latest is over"],
)
def test_a_time_limit_is_extended_by_a_pause(pause, latest, ends):
    async def block():
        async with timeout_without_pauses(3, latest=now() + latest):
            await asyncio.sleep(1.25)
            asyncio.get_running_loop()._now += pause
            await asyncio.sleep(HOUR)

    async def main():
        start = now()
        with pytest.raises(TimeoutError):
            await block()
        return now() - start

    assert virtual_clock.run(main()) == pytest.approx(ends)
