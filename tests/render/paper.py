"""Shared helpers for the render tests: fixed-size consoles, sample results, a clock, and a small terminal."""

from __future__ import annotations

import io
import os
import re
from collections.abc import Callable, Sequence
from pathlib import Path

from rich.console import Console

from clusterboot.base.slots import ALL_SLOTS, NO_SLOTS
from clusterboot.core.diagnosis.verdict import NodeHealth, Verdict
from clusterboot.core.plan.placement import place_nodes
from clusterboot.core.plan.steps import plan_steps
from clusterboot.core.results import BoostReport, NodeRow, StatusResult, UpResult, ValidateResult
from clusterboot.errors import Exit, Problem
from clusterboot.events import StepDone
from clusterboot.render.page import Page
from clusterboot.topology import Announce, Node, Topology

GOLDEN = Path(__file__).parent / "golden"


def golden(name: str, text: str) -> None:
    """Compare with a golden file. CLUSTERBOOT_GOLDEN=write rewrites the file, so review the diff."""
    path = GOLDEN / f"{name}.txt"
    if os.environ.get("CLUSTERBOOT_GOLDEN") == "write":
        path.write_text(text, encoding="utf-8")
    assert text == path.read_text(encoding="utf-8")


class Stream(io.StringIO):
    """A text stream that reports whatever properties a test gives it."""

    def __init__(self, *, terminal: bool, encoding: str) -> None:
        super().__init__()
        self._terminal = terminal
        self._encoding = encoding

    def isatty(self) -> bool:
        return self._terminal

    @property
    def encoding(self) -> str:  # type: ignore[override]
        return self._encoding

    def write(self, text: str) -> int:
        # As in a real stream, a character outside the encoding is an error.
        text.encode(self._encoding)
        return super().write(text)


def console(
    width: int = 80,
    *,
    terminal: bool = True,
    color: bool = False,
    encoding: str = "utf-8",
    height: int = 25,
    term: str = "xterm",
) -> Console:
    """Return a console whose output `written` returns."""
    return Console(
        file=Stream(terminal=terminal, encoding=encoding),
        width=width,
        height=height,
        force_terminal=terminal,
        color_system="standard" if color else None,
        legacy_windows=False,
        _environ={"TERM": term},
    )


def draw(add: Callable[[Page], None], to: Console) -> None:
    """Print the page that `add` fills."""
    page = Page(to)
    add(page)
    page.print()


def written(of: Console) -> str:
    file = of.file
    assert isinstance(file, Stream)
    return file.getvalue()


class Clock:
    """A clock that stands still until it is advanced."""

    def __init__(self) -> None:
        self.now = 100.0

    def __call__(self) -> float:
        return self.now


def local(count: int, **options: object) -> Topology:
    nodes = tuple(Node(f"127.0.0.1:{7001 + index}", "127.0.0.1", 7001 + index) for index in range(count))
    return Topology(nodes, **options)  # type: ignore[arg-type]


def named() -> Topology:
    """Three named nodes in zones: a hostname, a bus port, an announced address, IPv6."""
    return Topology(
        (
            Node("a", "redis-0.redis.svc", 6379, None, "eu-1a"),
            Node("b", "10.0.0.2", 6379, 17000, "eu-1b"),
            Node("c", "::1", 6379, None, "eu-1c", announce=Announce("203.0.113.7", 30001, 40001)),
        )
    )


def valid(topology: Topology) -> ValidateResult:
    placement = place_nodes(topology)
    warnings = (*topology.warnings, *placement.warnings)
    return ValidateResult(topology, placement, plan_steps(topology, placement), warnings)


def node_rows(topology: Topology, missing: dict[str, Sequence[str]] | None = None) -> tuple[NodeRow, ...]:
    """Rows as planned. `missing` lists the nodes that a node does not see. One that misses itself is down."""
    missing = missing or {}
    spots = place_nodes(topology).places
    rows = []
    for node in topology.nodes:
        name, spot = node.name, spots[node.name]
        unseen = tuple(missing.get(name, ()))
        by = tuple(other for other, unseen in missing.items() if name in unseen and other != name)
        if name in unseen:
            rows.append(NodeRow(name, node.address, None, None, None, NO_SLOTS, None, "away", (), by))
            continue
        rows.append(
            NodeRow(
                name,
                node.address,
                f"{len(rows):040x}",
                spot.role,
                spot.primary,
                spot.slots,
                "valkey 9.1.2",
                "fail" if unseen else "ok",
                unseen,
                by,
            )
        )
    return tuple(rows)


def verdict(
    topology: Topology, missing: dict[str, Sequence[str]] | None = None, reasons: Sequence[Problem] = ()
) -> Verdict:
    missing = missing or {}
    count = len(topology.nodes)
    nodes = {
        node.name: NodeHealth(unseen=tuple(missing.get(node.name, ())), serves=not missing.get(node.name))
        for node in topology.nodes
        if node.name not in missing.get(node.name, ())
    }
    links = sum(count - 1 - len(health.unseen) for health in nodes.values())
    ready = not missing
    return Verdict(ready, ready, nodes, links, count * (count - 1), ALL_SLOTS, tuple(reasons))


NOT_SEEN = {
    "127.0.0.1:7001": ("127.0.0.1:7003", "127.0.0.1:7005"),
    "127.0.0.1:7002": ("127.0.0.1:7003",),
    "127.0.0.1:7003": ("127.0.0.1:7003",),
}
REASONS = (
    Problem(
        "unreachable",
        "127.0.0.1:7003 cannot be reached: connection refused.",
        node="127.0.0.1:7003",
        hint="start it, or start local servers with --spawn",
        exit=Exit.NODE,
    ),
    Problem(
        "not-seen",
        "127.0.0.1:7001 does not see 127.0.0.1:7003, 127.0.0.1:7005.",
        node="127.0.0.1:7001",
        exit=Exit.NOT_READY,
    ),
)


def broken() -> StatusResult:
    topology = local(6, replicas=1)
    return StatusResult(topology, verdict(topology, NOT_SEEN, REASONS), node_rows(topology, NOT_SEEN))


def formed(topology: Topology | None = None) -> UpResult:
    """A run that formed the cluster, with one MEET repaired, two extra ones, and a boost."""
    topology = topology or local(6, replicas=1)
    result = valid(topology)
    steps = [StepDone(step) for step in result.plan.steps]
    steps += [StepDone(result.plan.meets[0], resent=True)]
    steps += [StepDone(meet, extra=True) for meet in result.plan.meets[1:3]]
    return UpResult(
        topology,
        result.placement,
        result.plan,
        verdict(topology),
        node_rows(topology),
        tuple(steps),
        BoostReport(True, {"cluster-node-timeout": "700", "repl-diskless-sync-delay": "0"}, 6, 6),
        0.84,
    )


class Terminal:
    """Understands what rich's Live writes: carriage return, line feed, cursor up, erase line, show, hide."""

    def __init__(self, width: int, height: int) -> None:
        self.width, self.height = width, height
        self.rows: list[list[str]] = [[]]
        self.x = self.y = 0
        self.cursor = True

    def write(self, token: str) -> None:
        if token == "\n":
            self.x, self.y = 0, self.y + 1
        elif token == "\r":
            self.x = 0
        elif token.startswith("\x1b"):
            self.obey(token[-1], token[2:-1])
        else:
            self.put(token)
        self.add_rows()

    def add_rows(self) -> None:
        self.rows += [[] for _ in range(len(self.rows), self.y + 1)]

    def obey(self, kind: str, number: str) -> None:
        if kind == "A":
            self.y = max(0, len(self.rows) - self.height, self.y - int(number or 1))
        elif kind == "K":
            self.rows[self.y] = []
        elif number == "?25":
            self.cursor = kind == "h"
        else:
            assert kind == "m", f"an unexpected sequence {number}{kind}"

    def put(self, character: str) -> None:
        if self.x == self.width:
            self.x, self.y = 0, self.y + 1
            self.add_rows()
        row = self.rows[self.y]
        row += [" "] * (self.x + 1 - len(row))
        row[self.x] = character
        self.x += 1


def screen(output: str, width: int, height: int = 25) -> tuple[list[str], bool]:
    """Return the lines that a terminal shows after `output`, scrolled-off ones included, and its cursor."""
    terminal = Terminal(width, height)
    for token in re.findall(r"\x1b\[[?\d;]*[A-Za-z]|[^\x1b]", output):
        terminal.write(token)
    lines = ["".join(row).rstrip() for row in terminal.rows]
    while lines and not lines[-1]:
        lines.pop()
    return lines, terminal.cursor
