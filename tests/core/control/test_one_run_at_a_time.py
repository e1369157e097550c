"""At most one `--rebalance` at a time, in every order in which runs can name themselves and look."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Coroutine, Generator, Iterator, Sequence
from contextlib import contextmanager, suppress

import pytest

from clusterboot.core.control import lock as module
from clusterboot.core.control.lock import Lock, cluster_lock
from clusterboot.core.nodes.parsing import parse_nodes
from clusterboot.core.nodes.views import View, Views
from clusterboot.errors import Interrupted, NodeFailed, Problem, Refused
from clusterboot.wire.replies import Command, Rejected, Reply, with_command
from tests.models import virtual_clock

_NODE = "{id:040x} 192.0.2.1:7001@17001 myself,master - 0 0 1 connected 0-99"
Names = dict[int, str]
"""The names of the connections of one node, by client id."""


def views(names: str) -> Views:
    return Views({name: View(name, "", parse_nodes(_NODE.format(id=id_))) for id_, name in enumerate(names)})


class Step(Awaitable[None]):
    """A point at which other runs can go first."""

    def __await__(self) -> Generator[None, None, None]:
        yield


class Fleet:
    """One run's connections, with the same client ID on every node."""

    def __init__(self, nodes: dict[str, Names], client: int, forbidden: str = "") -> None:
        self.nodes, self.client, self.forbidden = nodes, client, forbidden
        self.heard: list[Reply] = []
        self.over = self.silent = False

    @contextmanager
    def separate_connections(self) -> Iterator[Fleet]:
        try:
            yield self
        finally:
            for names in self.nodes.values():
                names.pop(self.client, None)

    async def ask(self, name: str, *commands: Command, **options: object) -> list[Reply]:
        replies = []
        for command in commands:
            if self.over:
                raise NodeFailed  # this world is no longer in use
            await Step()
            if self.silent:
                await asyncio.sleep(1e9)
            replies.append(with_command(command, self._answer(self.nodes[name], command)))
        self.heard += replies
        return replies

    def _answer(self, names: Names, command: Command) -> Reply:
        if command[1] == self.forbidden:
            return Rejected(f"NOPERM this user has no permissions to run 'client|{command[1].lower()}'")
        if command[1] == "SETNAME":
            names[self.client] = command[2]
        if command[1] == "GETNAME":
            return names.get(self.client) or None
        return "".join(f"id={id_} addr=192.0.2.9:5 name={names[id_]} age=7 idle=1 db=0\n" for id_ in names)


class World:
    """Some runs and one restart of the first node, each at the step that `path` has reached."""

    def __init__(self, runs: int, nodes: str, path: Sequence[int]) -> None:
        self.nodes: dict[str, Names] = {name: {} for name in nodes}
        self.fleets = [Fleet(self.nodes, number) for number in range(1, runs + 1)]
        self.inside = self.refused = 0
        self.left = dict(enumerate(map(self._run, self.fleets)))
        if len(nodes) > 1:
            self.left[runs] = self._restart()
        for number in path:
            try:
                self.left[number].send(None)
            except StopIteration:
                del self.left[number]

    async def _run(self, fleet: Fleet) -> None:
        with fleet.separate_connections():
            lock = Lock(fleet, views("".join(self.nodes)), lambda problems: None)
            lock.token = f"run{fleet.client}"
            try:
                await lock.acquire()
                self.inside += 1
                assert self.inside == 1, "two at once"
                await lock.renew()
                self.inside -= 1
            except Refused:
                self.refused += 1

    async def _restart(self) -> None:
        next(iter(self.nodes.values())).clear()

    def close(self) -> None:
        for fleet in self.fleets:
            fleet.over = True
        for run in self.left.values():
            with suppress(NodeFailed):
                run.close()


@pytest.mark.parametrize(
    ("runs", "nodes", "looks"), [(2, "a", 3), (2, "ab", 1), pytest.param(3, "a", 1, marks=pytest.mark.soak)]
)
@pytest.mark.slow
def test_two_runs_never_hold_a_cluster_at_once(
    runs: int, nodes: str, looks: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Identical states are explored only once."""

    async def pause(seconds: float) -> None:
        await Step()

    async def in_turn(*asked: Coroutine[None, None, bool]) -> list[bool]:
        try:
            return [await coroutine for coroutine in asked]
        finally:
            for coroutine in asked:
                coroutine.close()

    async def running(lock: Lock, node: str, rival: module.Client) -> Problem:
        return Problem("rebalance-running", node)  # its queries for the hint cannot change the outcome

    monkeypatch.setattr(Lock, "_rival_refusal", running)
    monkeypatch.setattr(module.asyncio, "sleep", pause)
    monkeypatch.setattr(module.asyncio, "gather", in_turn)
    monkeypatch.setattr(module, "_ATTEMPTS", looks)
    seen, refused, todo = set(), set(), [()]
    while todo:
        path: tuple[int, ...] = todo.pop()
        world = World(runs, nodes, path)
        # A run's position between two replies also counts, so include the length of each part of the path.
        places = [path.count(number) for number in range(runs + 1)]
        state = repr((world.nodes, [fleet.heard for fleet in world.fleets], places))
        if state not in seen:
            seen.add(state)
            todo += [(*path, number) for number in world.left]
            if not world.left:
                refused.add(world.refused)
        world.close()
    assert {0, runs - 1} <= refused


def test_a_delayed_run_notices_that_another_run_has_taken_its_place() -> None:
    """The first run loses its name on one node after another, as it does when it restarts them."""
    nodes: dict[str, Names] = {"a": {}, "b": {}}
    first, second = (Lock(Fleet(nodes, number), views("ab"), lambda problems: None) for number in (1, 2))

    async def run() -> None:
        await first.acquire()
        nodes["a"].clear()
        taking = asyncio.ensure_future(second.acquire())
        while "moves" not in nodes["a"].get(2, ""):  # noqa: ASYNC110
            await asyncio.sleep(0)
        await first.renew()
        nodes["b"].clear()
        await taking

    with pytest.raises(Refused):
        virtual_clock.run(run())


def test_the_refusal_names_the_run_that_holds_the_cluster() -> None:
    names = {3: "clusterboot:moves:other", 4: "clusterboot:odd", 5: "app"}

    async def run() -> None:
        async with cluster_lock(Fleet(dict.fromkeys("abc", names), 9), views("abc")):
            raise AssertionError

    with pytest.raises(Refused) as refused:
        virtual_clock.run(run())
    [problem] = refused.value.problems
    assert problem.code == "rebalance-running"
    assert "from 192.0.2.9:5 (connected to a for 7 s, idle for 1 s)" in problem.message
    kill = "'CLIENT KILL ID 3' on a, 'CLIENT KILL ID 3' on b and 'CLIENT KILL ID 3' on c"
    assert str(problem.hint).endswith(f"if its machine is gone, run {kill}")
    assert 9 not in names, "it gives way"


def test_a_run_keeps_its_name_at_three_nodes_until_another_run_has_taken_it() -> None:
    nodes: dict[str, Names] = {name: {} for name in "abcd"}
    ended = []

    async def run() -> None:
        async with cluster_lock(Fleet(nodes, 1), views("dcba")) as lock:
            assert [list(nodes[name]) for name in "abcd"] == [[], [1], [1], [1]]
            nodes["b"].clear()  # it has restarted
            nodes["c"] = {2: "clusterboot:moves:other"}  # which is refused at d
            await asyncio.sleep(1)
            assert {nodes[name][1] for name in "bcd"} == {f"clusterboot:moves:{lock.token}"}
            for name in "bcd":
                nodes[name] = {2: "clusterboot:moves:other"}  # this process was stopped
            try:
                await asyncio.sleep(1e9)
            finally:
                ended.append(asyncio.get_running_loop().time())

    with pytest.raises(Refused):
        virtual_clock.run(run())
    assert ended[0] < 1003
    assert [nodes[name].get(1) for name in "bcd"] == [None] * 3


def test_a_run_that_knows_only_the_staying_members_is_refused_too() -> None:
    """The three nodes with the lowest IDs leave, and are forgotten before the run finishes."""
    nodes: dict[str, Names] = {name: {} for name in "abcde"}
    before = views("abcde")

    async def run() -> None:
        async with cluster_lock(Fleet(nodes, 1), before, leaving="abc"):
            with pytest.raises(Refused):
                async with cluster_lock(Fleet(nodes, 2), Views({name: before[name] for name in "de"})):
                    raise AssertionError

    virtual_clock.run(run())


def test_silent_nodes_do_not_hold_up_the_end() -> None:
    async def run() -> None:
        fleet = Fleet({name: {} for name in "abc"}, 1)
        async with cluster_lock(fleet, views("abc")):
            fleet.silent = True
            await asyncio.sleep(5)
            before = asyncio.get_running_loop().time()
        assert asyncio.get_running_loop().time() == before

    virtual_clock.run(run())


def test_a_signal_is_not_replaced_by_the_loss_of_the_name() -> None:
    nodes: dict[str, Names] = {"a": {}}

    async def run() -> None:
        async with cluster_lock(Fleet(nodes, 1), views("a")):
            nodes["a"] = {2: "clusterboot:moves:other"}
            try:
                await asyncio.sleep(1e9)
            finally:
                asyncio.current_task().cancel()
                await asyncio.sleep(0)

    with pytest.raises(asyncio.CancelledError):
        virtual_clock.run(run())


def test_the_loss_of_the_name_is_reported_with_the_problems_of_the_run() -> None:
    nodes: dict[str, Names] = {"a": {}}

    async def run() -> None:
        async with cluster_lock(Fleet(nodes, 1), views("a")):
            nodes["a"] = {2: "clusterboot:moves:other"}
            try:
                await asyncio.sleep(1e9)
            except asyncio.CancelledError:
                raise Interrupted(Problem("not-given-back", "a has lowered settings.")) from None

    with pytest.raises(Refused) as refused:
        virtual_clock.run(run())
    assert [problem.code for problem in refused.value.problems] == ["rebalance-running", "not-given-back"]


@pytest.mark.parametrize("forbidden", ["SETNAME", "LIST"])
def test_a_user_that_may_not_see_connections_is_warned(forbidden: str) -> None:
    warned: list[Problem] = []

    async def run() -> None:
        async with cluster_lock(Fleet({"a": {}}, 1, forbidden), views("a"), warned.extend):
            await asyncio.sleep(5)

    virtual_clock.run(run())
    assert [problem.code for problem in warned] == ["rebalance-unseen"]
    assert f"CLIENT {forbidden}" in warned[0].message
