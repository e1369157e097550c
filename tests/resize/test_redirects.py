"""Which connections count as clients, and how long a node redirects them."""

from __future__ import annotations

import pytest

from clusterboot.events import Event, Note
from clusterboot.resize.redirects import read_usage, wait_until_unused
from clusterboot.wire.ask import now
from clusterboot.wire.replies import Command, Rejected, Reply
from tests.models import virtual_clock


class Server:
    """Lists `clients`, keeps running `command`, and redirects for the first `moved` seconds."""

    def __init__(self, clients: str = "", command: str = "info", moved: float = 0, count: int = 2) -> None:
        self.clients, self.command, self.moved, self.count = clients, command, moved, count
        self.start = now()

    async def ask(self, name: str, command: Command) -> list[Reply]:
        elapsed = now() - self.start
        replies = {
            "LIST": self.clients,
            "clients": f"connected_clients:{self.count}",
            "commandstats": f"cmdstat_{self.command}:calls={int(100 * elapsed)}",
            "errorstats": f"errorstat_MOVED:count={int(100 * min(elapsed, self.moved))}",
        }
        return [replies[command[1]]]


@pytest.mark.parametrize(
    ("facts", "seconds"),
    [
        ({"clients": "flags=N cmd=client|list\nflags=N cmd=client|getname\nflags=N cmd=client"}, 0),
        ({"clients": "flags=M cmd=set\nflags=S cmd=replconf\nflags=N cmd=restore-asking"}, 0),
        ({"clients": "flags=N cmd=info lib-name=redis-py\nflags=N cmd=ping lib-name="}, 0),
        ({"clients": "idle=900 flags=N cmd=get"}, 5),
        ({"clients": "flags=P cmd=ping"}, 5),
        ({"clients": "flags=N cmd=client|setinfo"}, 5),
        ({"clients": "flags=N cmd=ping lib-name=node-redis"}, 5),
        ({"clients": Rejected("NOPERM")}, 5),
        ({"count": 20_000}, 5),
        ({"command": "get"}, 5),
        ({"command": "migrate"}, 0),
        ({"moved": 2}, 7),
        ({"moved": 99}, 10),
    ],
    ids=str,
)
def test_the_wait_depends_on_the_clients(facts: dict, seconds: int) -> None:
    events: list[Event] = []

    async def wait() -> tuple[bool, int]:
        server = Server(**facts)
        usage = await read_usage(server, "a")
        waited = await wait_until_unused(
            server, "a", quiet_seconds=5, max_seconds=10, earlier=usage, report=events.append
        )
        return waited, round(now() - server.start)

    assert virtual_clock.run(wait()) == (seconds > 0, seconds)
    assert events == [Note("waiting up to 10 s for clients to leave a")] * (seconds > 0)
