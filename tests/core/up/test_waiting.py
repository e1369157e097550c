"""`--wait`: which nodes a run waits for, how often it asks them, and how much time remains after that."""

from __future__ import annotations

import asyncio
import sys
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import pairwise
from types import ModuleType

import pytest

from clusterboot.base.deadline import Deadline
from clusterboot.core.observe.last_check import find_away
from clusterboot.core.observe.look import look_at
from clusterboot.core.reset import reset
from clusterboot.core.results import UpResult
from clusterboot.core.safety import rescue
from clusterboot.core.status import status
from clusterboot.core.up import up as up_operation
from clusterboot.errors import Exit, Lasting, NodeFailed, Problem, not_ready, refusal
from clusterboot.events import Event, Note
from clusterboot.runner.access import Access, TimeLimits, open_fleet
from clusterboot.topology import Topology
from clusterboot.wire import client
from clusterboot.wire.ask import now
from clusterboot.wire.replies import Command, Reply
from tests.core.up.model import NAMES, TOPOLOGY, Fleet, Run, play, up
from tests.models.scripted import Act, ScriptedFleet

REFUSED, SILENT, LOADING, PASSWORD = "connection-refused", "not-answering", "loading", "wrong-password"
FOREVER = 1e9


class Late(Fleet):
    """Each node in `away` first has these problems, each until the given second after the start.

    An empty code means no problem. A silent node fails only after five seconds.
    """

    def __init__(self, away: Mapping[str, Sequence[tuple[float, str]]], names: Iterable[str] = NAMES) -> None:
        super().__init__(names)
        self.away = away
        self.asked = defaultdict[str, list[float]](list)

    async def ask(self, name: str, *commands: Command, **options: float | None) -> list[Reply]:
        """Answer as the model, or raise the problem that the node has now."""
        moment = now() - 1000  # where the virtual clock starts
        self.asked[name].append(moment)
        code = next((code for until, code in self.away.get(name, ()) if moment < until), None)
        if not code:
            return await super().ask(name, *commands, **options)
        await asyncio.sleep(5.0 if code == SILENT else 0.001)
        raise NodeFailed(Problem(code, f"{name}: {code}.", node=name, hint="do it", exit=Exit.NODE))


def run(fleet: Late, wait: float, *, timeout: float | None = None, command: str = "up") -> Run:
    """Run a command that waits up to `wait` seconds for nodes."""
    seconds = TimeLimits(timeout, wait=wait).seconds_for(TOPOLOGY)
    if command == "up":
        return up(fleet, timeout=seconds, wait=wait)
    return play(lambda report: status(TOPOLOGY, fleet, seconds, wait=wait, report=report))


def errors(ended: Run) -> list[tuple[str, str | None, tuple[str, ...]]]:
    return [(problem.code, problem.node, problem.remarks) for problem in ended.ended.problems]


def test_a_run_waits_for_nodes_that_start_one_by_one() -> None:
    fleet = Late({"b": [(4, REFUSED), (8, LOADING)], "c": [(6, "name-not-resolved")], "d": [(12, REFUSED)]})
    ended = run(fleet, 30)
    assert ended.result
    assert 12 < ended.seconds < 16
    assert ended.notes == [
        "waiting for b and d: connection refused; c: hostname does not resolve",
        "waiting for b: loading data; c: hostname does not resolve; d: connection refused",
        "waiting for b: loading data; d: connection refused",
        "waiting for d: connection refused",
    ]
    # A node that answers is asked again only when another one has arrived.
    assert {round(moment) for moment in fleet.asked["a"] if 1 < moment < 12} == {7, 9}


def test_without_wait_a_node_that_is_away_ends_the_run_at_once() -> None:
    ended = run(Late({"b": [(1, REFUSED)]}), 0)
    assert errors(ended) == [(REFUSED, "b", ())]
    assert (round(ended.seconds), ended.notes) == (0, [])


def test_after_the_wait_times_out_every_missing_node_is_named_with_its_last_problem() -> None:
    ended = run(Late({"b": [(9, REFUSED), (FOREVER, SILENT)], "d": [(FOREVER, REFUSED)]}), 20)
    assert errors(ended) == [(SILENT, "b", ()), (REFUSED, "d", ())]
    assert all(problem.message.endswith(" (waited 20 s).") for problem in ended.ended.problems)
    assert ended.ended.exit is Exit.NODE
    assert 20 <= ended.seconds < 21


@pytest.mark.parametrize("command", ["up", "status"])
def test_a_problem_that_does_not_pass_ends_the_waiting_at_once_and_comes_first(command: str) -> None:
    """This holds even while another node is silent."""
    fleet = Late({"a": [(FOREVER, REFUSED)], "b": [(FOREVER, SILENT)], "c": [(9, REFUSED), (99, PASSWORD)]})
    ended = run(fleet, 60, command=command)
    problems = ended.ended.problems if command == "up" else ended.ended.verdict.reasons
    told = [(problem.code, problem.remarks) for problem in problems if problem.node in ("a", "b", "c")]
    assert sorted(told[:3]) == [(REFUSED, ()), (SILENT, ()), (PASSWORD, ())]
    assert command == "status" or told[0][0] == PASSWORD
    assert 9 < ended.seconds < 11


@pytest.mark.slow
@pytest.mark.parametrize(
    ("away", "wait", "least", "most"),
    [
        ({"a": [(8, ""), (14, REFUSED)], "b": [(10, REFUSED)]}, 30, 14, 18),
        # The run waits until the timeout for a node that is loading its data, as it does without --wait.
        ({"b": [(599, REFUSED), (640, LOADING)]}, 600, 640, 660),
    ],
    ids=["one goes away meanwhile", "after a long wait a run still has its time"],
)
def test_a_run_that_waited_for_nodes_is_ready_after_they_came(
    away: dict[str, list[tuple[float, str]]], wait: int, least: int, most: int
) -> None:
    ended = run(Late(away), wait)
    assert ended.result
    assert least < ended.seconds < most


def test_a_time_limit_bounds_the_wait_and_leaves_time_to_name_the_nodes() -> None:
    ended = run(Late({"b": [(FOREVER, REFUSED)]}), 60, timeout=10)
    assert errors(ended) == [(REFUSED, "b", ())]
    assert ended.ended.problems[0].message.endswith(" (waited 8.3 s).")
    assert ended.seconds < 10


@pytest.mark.parametrize("wait", [5.0, 600.0, 6000.0])
async def test_connections_outlast_wait_but_not_the_run(wait: float, monkeypatch: pytest.MonkeyPatch) -> None:
    """Their clock also runs while redis-py is imported, which takes four seconds here."""
    deadlines: list[float] = []

    class Slow(ModuleType):
        def __getattr__(self, name: str) -> object:
            if name != "Fleet":
                raise AttributeError(name)
            asyncio.get_running_loop()._now += 4.0  # type: ignore[attr-defined]
            return lambda *given: deadlines.append(given[2]) or Fleet()

    monkeypatch.setitem(sys.modules, client.__name__, Slow(client.__name__))
    seconds = TimeLimits(wait=wait).seconds_for(TOPOLOGY)
    async with open_fleet(Access(TOPOLOGY, {}, Deadline(seconds)), seconds, on_exchange=None):
        assert wait + client.CONNECT_SECONDS < deadlines[0] - 1000 < seconds


def test_a_start_that_takes_all_the_time_does_not_blame_the_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    """No name server answers here, so clusterboot does not know yet whether a node accepts connections."""

    async def resolve(host: str, port: int) -> tuple[str, ...]:
        await asyncio.Event().wait()
        raise AssertionError

    named = TOPOLOGY._replace(nodes=tuple(node._replace(host=node.name) for node in TOPOLOGY.nodes))

    async def work(report: Callable[[Event], None]) -> object:
        access = Access(named, dict.fromkeys(NAMES, (None, None)), Deadline(2.0))
        await asyncio.sleep(5)
        async with open_fleet(access, 0.1, on_exchange=None) as fleet:
            return await up_operation.up(up_operation.UpRequest(named, fleet, report, access.deadline))

    monkeypatch.setattr(client, "resolve", resolve)
    assert play(work).codes == ["name-not-resolved"] * 4


def test_status_waits_for_nodes_and_then_for_another_program_to_join_them() -> None:
    ended = run(Late({"b": [(2, REFUSED)]}), 8, command="status")
    assert ended.ended.exit is Exit.NOT_READY
    alone = "waiting: the nodes form 4 groups that do not know each other: a | b | c | d"
    assert ended.notes == ["waiting for b: connection refused", alone]
    assert 7 < ended.seconds < 10


async def test_waiting_for_a_node_stops_while_keys_are_being_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    emptied = refusal("primary-emptied", "a has no data.", "a", lasting=Lasting.RISKS_KEYS)
    monkeypatch.setattr(rescue, "urgent_problems", lambda views, ids: (emptied,))
    fleet = Late({"b": [(20, REFUSED)]})
    look = await look_at(fleet, NAMES, wait=60, until=FOREVER)
    assert [*look.away] == ["b"]


@pytest.mark.parametrize(
    ("lasting", "least", "most"),
    [(Lasting.UNTIL_FIXED, 5, 9), (Lasting.RISKS_KEYS, 0, 1)],
    ids=["a refusal may be due to the missing node", "keys are being lost"],
)
def test_status_by_address_waits_for_a_member_as_long_as_with_a_file(
    lasting: Lasting, least: int, most: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    urgent = refusal("primary-emptied", "a has no data.", "a", lasting=lasting)
    monkeypatch.setattr(rescue, "urgent_problems", lambda *views, **ids: (urgent,))

    async def rediscover(fleet: object) -> Topology:
        return TOPOLOGY

    for options in ({}, {"rediscover": rediscover}):
        fleet = Late({"b": [(4, REFUSED)]})
        ended = play(lambda report, f=fleet, o=options: status(TOPOLOGY, f, 90, wait=30, report=report, **o))
        assert least <= ended.seconds < most


@pytest.mark.slow
async def test_many_nodes_are_asked_a_hundred_times_a_second_at_most() -> None:
    names = [f"n{index}" for index in range(300)]
    fleet = Late({name: [(20, REFUSED)] for name in names[1:]}, names)
    notes: list[Event] = []
    look = await look_at(fleet, names, report=notes.append, wait=60, until=FOREVER)
    assert not look.away
    assert notes[0] == Note("waiting for n1, n2, n3, n4, n5 and 294 more: connection refused")
    assert all(later - earlier >= 2.99 for earlier, later in pairwise(fleet.asked["n7"][:7]))


@pytest.mark.parametrize("command", ["up", "status", "reset"])
def test_nodes_that_answer_only_after_seconds_are_named_at_the_deadline(command: str) -> None:
    """A look is two queries. The first reply arrives in time and the second does not."""
    fleet = Fleet()
    for name in "bcd":
        fleet.then(name, *[Act(after=1.3)] * 99)
    works = {
        "up": lambda report: up_operation.up(up_operation.UpRequest(TOPOLOGY, fleet, report, Deadline(2.0))),
        "status": lambda report: status(TOPOLOGY, fleet, 2.0, report=report),
        "reset": lambda report: reset(TOPOLOGY, fleet, report, None, flush=False, timeout=2.0),
    }
    ended = play(works[command])
    problems = ended.ended.verdict.reasons if command == "status" else ended.ended.problems
    assert [(problem.code, problem.node) for problem in problems] == [
        ("answers-slowly", name) for name in "bcd"
    ]
    assert (fleet.changes, ended.seconds < 4) == ([], True)


@pytest.mark.parametrize("advances", [True, False])
def test_loading_counts_as_progress_while_it_advances(advances: bool) -> None:
    fleet = Fleet()

    def load(name: str, command: Command) -> Reply:
        seconds = int(now() - 1000)
        if name == "b" and command == ("INFO",) and seconds < 9:
            return f"redis_version:7.0.15\r\nloading:1\r\nloading_loaded_bytes:{seconds if advances else 1}"
        return None

    fleet.instead = load
    ended = up(fleet, timeout=4, bounded=False)
    if advances:
        assert ended.result
    else:
        assert LOADING in [problem.code for problem in ended.ended.problems]


async def test_a_node_that_answers_while_it_loads_is_named_at_the_beginning_and_at_the_end() -> None:
    """Valkey 9.1 behaves this way."""
    fleet = Fleet("a")
    fleet.instead = lambda name, command: "redis_version:7.2.4\r\nvalkey_version:9.1.0\r\nloading:1\r\n"
    look = await look_at(fleet, "a")
    assert not look.views
    ended = await find_away(fleet, ["a"], 5)
    assert ended == [look.away["a"]]
    assert (ended[0].code, ended[0].message) == ("loading", "a is still loading its data.")


_STAYS, _PASSES, _BROKEN = "replica-turned-away", "replica-waits", "replica-out-of-sync"
_LASTING = {_STAYS: Lasting.UNTIL_FIXED, _PASSES: Lasting.MAY_CLEAR, _BROKEN: Lasting.LIKELY_PERMANENT}


def not_in_sync(code: str) -> Problem:
    return not_ready(code, "d: no.", "d", lasting=_LASTING[code])


@pytest.mark.parametrize(
    ("codes", "wait", "head"),
    [
        ([_STAYS], 0, "not Ready after 3 s, all slots served. This will not clear on its own."),
        # A reason may be temporary, or with --wait the user may be fixing it.
        ([_STAYS, _PASSES], 0, "not Ready within 5 s, all slots served."),
        ([_STAYS], 3, "not Ready within 5 s, all slots served."),
    ],
)
@pytest.mark.slow
def test_up_stops_some_seconds_after_the_last_change_if_the_reason_lasts(
    codes: list[str], wait: int, head: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def why(*views: object, **options: object) -> list[Problem]:
        await asyncio.sleep(1)
        return [*map(not_in_sync, codes)]

    monkeypatch.setattr("clusterboot.core.up.standstill.find_reasons", why)
    fleet = Fleet()
    # No replica is ever in sync.
    fleet.instead = lambda name, command: (
        str(ScriptedFleet._do(fleet, name, command)).replace("status:up", "status:down")
        if command[0] == "INFO"
        else None
    )
    ended = up(fleet, timeout=5.0, wait=float(wait))
    assert ended.codes == ["out-of-time", *codes]
    assert ended.ended.problems[0].message == head
    # `roll` always waits, and has no such option.
    assert (ended.ended.problems[0].hint is None) == (codes == [_STAYS] and not wait)
    assert not fleet.lowered


@pytest.mark.parametrize("command", ["up", "status"])
@pytest.mark.parametrize(
    ("reasons", "away", "stopped"),
    [
        ([(10, _PASSES), (13, _BROKEN), (99, _PASSES)], (), 0),
        ([(99, _BROKEN)], [(4, ""), (15, REFUSED)], 0),
        ([(99, _BROKEN)], (), 12),
    ],
    ids=["a sync breaks after ten seconds", "a node was away", "the machine was stopped"],
)
@pytest.mark.slow
def test_a_run_continues_while_something_has_changed_a_moment_ago(
    reasons: list[tuple[float, str]],
    away: Sequence[tuple[float, str]],
    stopped: int,
    command: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def why(*views: object, **options: object) -> list[Problem]:
        code = next(code for until, code in reasons if now() < 1000 + until)
        await asyncio.sleep(1)
        return [not_in_sync(code)]

    monkeypatch.setattr("clusterboot.core.up.standstill.find_reasons", why)
    monkeypatch.setattr("clusterboot.core.status.find_reasons", why)
    fleet = Late({})
    if command == "status":
        assert up(fleet).result
    fleet.away = {"d": away}
    stops = [stopped]

    def instead(name: str, command: Command) -> Reply:
        if now() > 1003 and stops:
            asyncio.get_running_loop()._now += stops.pop()  # type: ignore[attr-defined]
        if command[0] == "INFO" and now() < 1018:
            return str(ScriptedFleet._do(fleet, name, command)).replace("status:up", "status:down")
        return None

    fleet.instead = instead
    ended = run(fleet, 50, command="status") if command == "status" else up(fleet, timeout=60.0)
    assert isinstance(ended.ended, UpResult) or ended.ended.verdict.ready, ended.ended
