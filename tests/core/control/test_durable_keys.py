"""What `Saver` does in moments that real servers pass through too quickly to test."""

from __future__ import annotations

import asyncio

import pytest

from clusterboot.core.control.durable_keys import Saver
from clusterboot.errors import NodeFailed
from clusterboot.wire.ask import now
from clusterboot.wire.replies import Rejected
from tests.core.goal.live_clusters import running


class Disks:
    """Primaries with save points, whose saves take ten seconds. `outcomes` say how the first ones end."""

    tls = None

    def __init__(self, *outcomes):
        self._outcomes, self._start = [*outcomes], now()
        self.saves = []  # the node, the second in which it began, and the outcome

    async def ask(self, name, *commands):
        await asyncio.sleep(0.001)
        return [self._reply(name, command) for command in commands]

    def _reply(self, name, command):
        seconds = now() - self._start
        if command[0] == "CONFIG":
            return ["save", "3600 1"] if command[2] == "save" else []
        if command == ("BGSAVE",):
            outcome = self._outcomes.pop(0) if self._outcomes else "ok"
            if isinstance(outcome, Rejected):
                return outcome
            self.saves.append((name, int(seconds), outcome))
            return "Background saving started"
        _, began, outcome = next((save for save in reversed(self.saves) if save[0] == name), (name, -99, ""))
        ended = seconds >= began + 10
        fields = {
            "run_id": "new" if ended and outcome == "restart" else f"run-{name}",
            "aof_enabled": 0,
            "server_time_usec": int((1000 + seconds) * 10**6),
            "rdb_bgsave_in_progress": int(not ended),
            "rdb_last_bgsave_status": "err" if ended and outcome == "err" else "ok",
            "rdb_last_save_time": 1010 + began if ended and outcome in ("ok", "restart") else 900,
        }
        return "".join(f"{field}:{value}\r\n" for field, value in fields.items())


async def save(disks: Disks, *hosts: str) -> None:
    world = running(len(hosts), 0)
    for server, host in zip(world.servers.values(), hosts, strict=True):
        server.ip = host
    saver, views = Saver(disks, lambda event: None, pytest.fail), world.views()
    await saver.save(await saver.read_disks(views.values()), views)


async def test_hosts_save_at_the_same_time_and_their_nodes_in_turn() -> None:
    await save(disks := Disks(), "10.0.0.1", "10.0.0.1", "10.0.0.2")
    assert sorted(disks.saves) == [("p1", 0, "ok"), ("p2", 10, "ok"), ("p3", 0, "ok")]


@pytest.mark.parametrize("first", ["canceled", Rejected("ERR Background save already in progress")])
async def test_a_save_that_wrote_nothing_is_repeated(first) -> None:
    await save(disks := Disks(first), "10.0.0.1")
    assert disks.saves[-1][2] == "ok"


@pytest.mark.parametrize(
    ("first", "code"),
    [("err", "save-failed"), (Rejected("ERR"), "save-failed"), ("restart", "save-interrupted")],
    ids=["it fails", "it cannot fork", "it restarts"],
)
async def test_a_failure_stops_the_other_saves_on_its_host(first, code: str) -> None:
    disks = Disks(first)
    with pytest.raises(NodeFailed) as failed:
        await save(disks, "10.0.0.1", "10.0.0.1")
    assert [(problem.code, problem.node) for problem in failed.value.problems] == [(code, "p1")]
    assert "p2" not in [name for name, _, _ in disks.saves]
