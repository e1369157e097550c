"""Views of nodes that do not all see each other, and their diagnosis."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from typing import Any

from clusterboot.base.addresses import Endpoint
from clusterboot.core.diagnosis.bus import BusView, Evidence
from clusterboot.core.diagnosis.diagnose import diagnose
from clusterboot.core.diagnosis.reasons import Findings
from clusterboot.core.diagnosis.verdict import Judge
from clusterboot.core.nodes.parsing import parse_nodes
from clusterboot.core.nodes.views import Peer, View, Views
from clusterboot.core.plan.placement import place_nodes
from clusterboot.errors import Exit, Problem
from clusterboot.topology import Topology, load
from tests.harness.problem_cases import sections

NAMES = "abcdefghijkl"


def topology(count: int) -> Topology:
    nodes = "".join(f"  - {{name: {NAMES[i]}, host: 10.0.0.{i + 1}, port: 6379}}\n" for i in range(count))
    return load(f"version: 1\nslots: none\nnodes:\n{nodes}", "t.yaml")


def line(name: str, flags: str, link: str = "connected", *, shaking: bool = False) -> str:
    index = NAMES.index(name)
    node_id = f"{index + 1 + 1000 * shaking:040x}"
    return f"{node_id} 10.0.0.{index + 1}:6379@16379 {flags} - 0 0 0 {link}\n"


def views(count: int, **lists: Mapping[str, str]) -> Views:
    """Views of `count` nodes. `a={"b": "fail?"}` sets how a lists b. By default a node sees all others.

    "" means that b is not listed, "handshake" a handshake with its address, "down" a link that is down, and
    "back" a link that is up again while b is still flagged as failed.
    """
    nodes = {}
    for name in NAMES[:count]:
        text = line(name, "myself,master")
        for other in NAMES[:count].replace(name, ""):
            state = lists.get(name, {}).get(other, "master")
            if state == "handshake":
                text += line(other, "handshake", shaking=True)
            elif state == "down":
                text += line(other, "master", "disconnected")
            elif state == "back":
                text += line(other, "master,fail")
            elif state == "master":
                text += line(other, "master")
            elif state:
                text += line(other, f"master,{state}", "disconnected")
        nodes[name] = View(name, f"10.0.0.{NAMES.index(name) + 1}", parse_nodes(text), {"role": "master"})
    return Views(nodes)


def problems_of(
    views: Views, evidence: Evidence | None = None, met: Iterable[tuple[str, str]] = ()
) -> tuple[Problem, ...]:
    """The reasons why the nodes are no mesh; `met` are the nodes that were told to meet."""
    top = topology(len(views))
    judge = Judge(place_nodes(top), views.id_by_name, mesh_only=True)
    findings = Findings(judge.verdict(views), judge, views)
    problems = diagnose(BusView(top, views, met), findings, evidence or Evidence())
    assert all(problem.exit is Exit.NOT_READY for problem in problems)
    return problems


def diagnosed(
    views: Views, evidence: Evidence | None = None, met: Iterable[tuple[str, str]] = ()
) -> list[tuple[str, str]]:
    """The code and the message of each problem."""
    return [(problem.code, problem.message) for problem in problems_of(views, evidence, met)]


def compare(name: str, problems: list[tuple[str, str]]) -> None:
    """Compare `problems` with a section of tests/harness/cases/diagnosis.txt."""
    assert "\n".join(map(": ".join, problems)) == sections("diagnosis.txt")[name]


def with_own_line(view: View, **changes: Any) -> View:
    """The view with `changes` applied to the node's own line."""
    peers = (peer._replace(**changes) if peer.myself else peer for peer in view.peers)
    return replace(view, peers=tuple(peers))


def missing_all(name: str, count: int, state: str = "") -> dict[str, str]:
    """How `name` lists the others if all of them are in this state."""
    return dict.fromkeys(NAMES[:count].replace(name, ""), state)


A, B, C, D = (Endpoint(f"10.0.0.{number}", 16379) for number in (1, 2, 3, 4))
NO_LINK = {"a": {B: False, C: False, D: False}}


def relist(view: View, concerned: Callable[[Peer], bool], **changes: object) -> View:
    """The view with `changes` applied to the matching lines."""
    peers = (peer._replace(**changes) if concerned(peer) else peer for peer in view.peers)  # type: ignore[arg-type]
    return replace(view, peers=tuple(peers))
