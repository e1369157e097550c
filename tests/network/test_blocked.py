"""If bus ports, client ports or addresses are unreachable, the run stops in time and names the hosts.

Every case forms four nodes, a to d. tests/core/diagnosis checks the wording against synthetic views. Here,
real servers and probes must supply the facts for those messages. The cases spend most of their time waiting
for timeouts, so they run concurrently, each on its own hosts.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import NamedTuple

import pytest

from tests.conftest import need
from tests.harness.cli import Outcome
from tests.harness.netns import Hosts

TIMEOUT = 4
# How a node shows a peer that it cannot reach, and the result of connecting from this machine.
LINKS, HANDSHAKE, FAIL = "CLUSTER LINKS", "handshake", "fail?"
SILENT, OPEN = " not answer ", " connections, so "
BUS = "tcp dport 16379"
A, B, C, D = (f"10.213.0.{host}:16379" for host in (1, 2, 3, 4))


class Case(NamedTuple):
    """The packets that hosts drop, and the only problem that `up` must report besides 'out of time'.

    `shown` lists words that the message must contain: bus addresses and observations. `options` are passed to
    the server of node b.
    """

    drops: Mapping[int, str]
    problem: tuple[str, str, str | None]
    shown: Sequence[str]
    kind: str = "redis70"
    options: Sequence[str] = ()


_B = ("bus-unreachable", "b", "a")
CASES = {
    "the bus port of b": Case({1: BUS}, _B, (B, LINKS, SILENT)),
    "the same before CLUSTER LINKS": Case({1: BUS}, _B, (B, HANDSHAKE, SILENT), "redis62"),
    "the hub reaches no node": Case(
        {0: f"out {BUS}"}, ("bus-outgoing-blocked", "a", None), (B, C, D, LINKS, OPEN)
    ),
    "one pair both ways": Case(
        {1: f"ip saddr 10.213.0.3 {BUS}", 2: f"ip saddr 10.213.0.2 {BUS}"},
        ("bus-unreachable", "b", "c"),
        (B, C, FAIL, OPEN),
    ),
    "an announced address that leads nowhere": Case(
        {},
        ("announced-unreachable", "b", None),
        ("10.99.0.9:16379", "10.213.0.2:6379", LINKS, SILENT),
        options=("--cluster-announce-ip", "10.99.0.9"),
    ),
}


@pytest.fixture(scope="module")
def outcomes(request: pytest.FixtureRequest) -> Iterator[Mapping[str, Future[Outcome]]]:
    """Start every selected case in the background."""
    names = [
        item.callspec.params["name"]
        for item in request.session.items
        if isinstance(item, pytest.Function) and item.path == request.path
    ]
    with ThreadPoolExecutor(4) as pool:
        runs = {name: pool.submit(_form, CASES[name]) for name in names}
        yield runs
        for future in runs.values():
            future.cancel()


def _form(case: Case) -> Outcome:
    with Hosts(need(case.kind), 4, extra={1: case.options}) as hosts:
        for index, match in case.drops.items():
            hosts.drop(index, match.removeprefix("out "), out=match.startswith("out "))
        # With the servers' original timeout, a handshake outlives the run, so it is still visible at the end.
        flags = [] if FAIL in case.shown else ["--no-boost"]
        words = ("up", hosts.file(), "-o", "json", f"--timeout={TIMEOUT}", *flags)
        # Allow ten extra seconds for a busy machine.
        return hosts.clusterboot(*words, exit=4, timeout=TIMEOUT + 2 + 10)


@pytest.mark.parametrize("name", CASES)
def test_the_run_stops_in_time_and_names_the_blocked_connection(
    name: str, outcomes: Mapping[str, Future[Outcome]]
) -> None:
    case, outcome = CASES[name], outcomes[name].result()
    assert outcome.named() == [("out-of-time", None, None), case.problem]
    document = outcome.json()
    problem = document["errors"][1]
    assert [words for words in case.shown if words not in problem["message"]] == [], outcome
    assert problem["hint"]
    assert document["seconds"] <= TIMEOUT + 2
