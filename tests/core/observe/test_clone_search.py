"""Which servers count as clones of a node, and how long they are searched for."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

import pytest

from clusterboot.core.observe import closer_look
from clusterboot.core.observe.clone_search import find_clones
from clusterboot.core.observe.look import look_at
from clusterboot.errors import Exit, NodeFailed, Problem
from clusterboot.topology import Node, Topology
from clusterboot.wire.replies import Command, Rejected, Reply
from tests.core.up import model
from tests.core.up.model import Fleet, up

IDS = {"a": "a" * 40, "b": "b" * 40, "c": "c" * 40}
OWN, OTHER = "10.0.0.1:6379", "10.9.9.9:6379"
TOPOLOGY = Topology((Node("a", "10.0.0.1", 6379), Node("b", "10.0.0.2", 6379)))


class Pair:
    """Two nodes, a and b. Node b lists a at the addresses in `listed`, cycling to the next on each look.

    Node b has had its link to a since `linked` (loop time). With "new" the link is always new, and with None
    no link is shown. `other` holds the ID and run_id of the server at OTHER, or why it cannot be queried.
    """

    def __init__(
        self, listed: Sequence[str], linked: float | str | None, other: tuple[str, str] | str
    ) -> None:
        self.peer_cache: dict[tuple[str, ...], Any] = {}
        self.distance = 0.0
        self.listed = listed
        self.linked = linked
        self.other = other
        self.looks = 0
        self.sees = "connected"

    def add(self, node: Node) -> None:
        assert node.address == OTHER

    def ip(self, name: str) -> str:
        return {"a": "10.0.0.1", "b": "10.0.0.2"}.get(name, "10.9.9.9")

    async def ask(self, name: str, *commands: Command, **_: object) -> list[Reply]:
        await asyncio.sleep(0.001)
        if name == OTHER and isinstance(self.other, str):
            await asyncio.sleep(0 if self.other == "connection-refused" else 3)
            raise NodeFailed(Problem(self.other, "no.", name, exit=Exit.NODE))
        return [self.reply(name, command) for command in commands]

    def reply(self, name: str, command: Command) -> Reply:
        id_, run_id = self.other if name == OTHER else (name, f"run-{name}")
        time = asyncio.get_running_loop().time()
        match command:
            case ("INFO", *_):
                clock = f"server_time_usec:{time * 1e6:.0f}\r\nuptime_in_seconds:7500"
                return f"redis_version:7.4.1\r\nrun_id:{run_id}\r\n{clock}\r\nrole:master"
            case ("CLUSTER", "INFO"):
                return "cluster_state:ok"
            case ("CLUSTER", "LINKS") if self.linked is None:
                return Rejected("ERR unknown subcommand 'LINKS'")
            case ("CLUSTER", "LINKS"):
                made = 0 if name == "a" else time if isinstance(self.linked, str) else self.linked
                peer = IDS["a" if name == "b" else "b"]
                return [["direction", "to", "node", peer, "create-time", int(made * 1000), "events", "r"]]
            case ("CLUSTER", "NODES"):
                where = {"a": OWN, "b": "10.0.0.2:6379", "c": OTHER}
                if name == "b":
                    where["a"] = self.listed[self.looks % len(self.listed)]
                    self.looks += 1
                shown = ("a", "b") if id_ != "c" else ("c",)
                flags = {node: "myself,master" if node == id_ else "master" for node in shown}
                link = {node: self.sees if (id_, node) == ("a", "b") else "connected" for node in shown}
                return "".join(f"{IDS[n]} {where[n]}@1 {flags[n]} - 0 0 1 {link[n]}\n" for n in shown)
        return []


async def search(pair: Any) -> tuple[list[Problem], float]:
    """Return the clones, and how many seconds the search took."""
    views = (await look_at(pair, ["a", "b"])).all_views
    start = asyncio.get_running_loop().time()
    clones = await find_clones(pair, TOPOLOGY, views)
    return list(clones), asyncio.get_running_loop().time() - start


@pytest.mark.parametrize(
    ("listed", "linked", "other", "seconds"),
    [
        pytest.param([OWN], 0, "", 0, id="a healthy cluster"),
        pytest.param([OWN], 999.8, "", 0.3, id="formed a moment ago"),
        pytest.param([OWN], None, "", 0, id="before Redis 7.0"),
        pytest.param([OTHER], "new", "connection-refused", 0, id="restarted at another address"),
        pytest.param([OTHER], None, "connection-refused", 0, id="the same before Redis 7.0"),
        pytest.param([OTHER], "new", ("c", "run-c"), 0, id="another node has its former address"),
        pytest.param([OTHER], 0, ("a", "run-a"), 0, id="NAT"),
        pytest.param([OTHER], None, ("a", "run-a"), 0, id="NAT before Redis 7.0"),
        pytest.param([OTHER], "new", "connect-timeout", 1, id="a former address that is silent"),
        pytest.param([OTHER, *[OWN] * 400], "new", "connect-timeout", 1, id="found at its new address"),
        pytest.param([OWN], "new", "", 1, id="a link that does not last"),
    ],
)
async def test_there_is_no_clone(listed: list[str], linked: Any, other: Any, seconds: float) -> None:
    clones, took = await search(Pair(listed, linked, other))
    assert clones == []
    assert took == pytest.approx(seconds, abs=0.07)


@pytest.mark.parametrize(
    ("listed", "linked"),
    [([OWN, OTHER], "new"), ([OWN, OWN, OWN, OTHER], "new"), ([OTHER], None), ([OTHER, OWN], None)],
)
async def test_another_process_with_its_id_is_a_clone(listed: list[str], linked: Any) -> None:
    [problem], took = await search(Pair(listed, linked, ("a", "run-2")))
    assert took < 1.1
    assert (problem.code, problem.node, problem.peer, problem.exit) == ("same-id", "a", OTHER, Exit.REFUSED)
    assert f"a (up for 2 hours, 0 keys) and {OTHER} (up for 2 hours, 0 keys)" in problem.message
    # Clients wrote to both.
    assert problem.commands == (f"redis-cli -h {OTHER.replace(':', ' -p ')} SHUTDOWN SAVE",)
    assert str(problem.server_steps).startswith("make sure that the command below stops the copy")


@pytest.mark.parametrize("after", range(0, 100, 7))
async def test_a_clone_is_seen_even_if_it_is_listed_only_for_moments(after: int) -> None:
    class Brief(Pair):
        """The clone connects `after` ms into every 100 ms, and node a connects 5 ms later."""

        def reply(self, name: str, command: Command) -> Reply:
            ms = asyncio.get_running_loop().time() * 1000
            self.listed = [OTHER if (ms - after) % 100 < 5 else OWN]
            return super().reply(name, command)

    [problem], _ = await search(Brief([], "new", ("a", "run-2")))
    assert problem.peer == OTHER


@pytest.mark.parametrize(
    ("hidden_seconds", "overflows", "count", "seconds"),
    [(0, 0, 1, 1), (3, 0, 1, 3), (60, 0, 0, 11), pytest.param(60, 5, 0, 1, id="full send buffers")],
)
@pytest.mark.slow
async def test_the_search_continues_while_a_node_keeps_reconnecting(
    hidden_seconds: int, overflows: int, count: int, seconds: int
) -> None:
    shows_at = asyncio.get_running_loop().time() + hidden_seconds

    class InStep(Pair):
        """Node a and its clone connect at the same instant at first, so b lists only a's address."""

        def reply(self, name: str, command: Command) -> Reply:
            time = asyncio.get_running_loop().time()
            self.listed = [OWN, OTHER] if time >= shows_at else [OWN]
            reply = super().reply(name, command)
            if command == ("CLUSTER", "LINKS"):
                peer = IDS["a" if name == "b" else "b"]
                reply.append(["direction", "from", "node", peer, "create-time", int(time * 10) * 100])
            if (name, command) == ("a", ("CLUSTER", "INFO")):
                reply += f"\r\ntotal_cluster_links_buffer_limit_exceeded:{overflows}"
            return reply

    clones, took = await search(InStep([], "new", ("a", "run-2")))
    assert [clone.peer for clone in clones] == [OTHER] * count
    assert took == pytest.approx(seconds, abs=0.1)


@pytest.mark.parametrize("why", ["connect-timeout", "connection-refused", "wrong-password"])
async def test_a_clone_out_of_reach_shows_by_an_address_that_goes_back_and_forth(why: str) -> None:
    [problem], _ = await search(Pair([OWN, OTHER], "new", why))
    assert f"{OTHER} (does not answer clusterboot)" in problem.message


def test_nothing_is_sent_to_a_cluster_with_a_clone(monkeypatch: pytest.MonkeyPatch) -> None:
    async def a_clone(*_: object) -> tuple[Problem, ...]:
        return (Problem("same-id", "a and x have the same node ID.", "a", exit=Exit.REFUSED),)

    fleet = Fleet()
    assert up(fleet, model.TOPOLOGY).result
    fleet.sent.clear()
    monkeypatch.setattr(closer_look, "find_clones", a_clone)
    run = up(fleet, model.TOPOLOGY)
    assert (run.codes, fleet.changes) == (["same-id"], [])


async def test_a_clone_may_have_taken_the_place_of_a_node_without_links() -> None:
    pair = Pair([OTHER], 0, ("a", "run-2"))
    pair.sees = "disconnected"
    [problem], _ = await search(pair)
    assert problem.peer == OTHER
