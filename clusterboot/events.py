"""The events that a run reports while it works. Pure.

As in `results`, other subpackages are imported only for type checking.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Literal, NamedTuple

from clusterboot.errors import Problem

if TYPE_CHECKING:
    from clusterboot.core.diagnosis.verdict import Verdict
    from clusterboot.core.plan.placement import Placement
    from clusterboot.core.plan.steps import Plan, Step

PhaseName = Literal[
    "look",
    "lower",
    "meet",
    "mesh",
    "replicate",
    "ready",
    "restore",
    "move",
    "retire",
    "down",
    "roll",
    "backup",
    "check",
    "copy",
    "compare",
    "attach",
    "follow",
    "cutover",
    "save",
]


class Phase(NamedTuple):
    """A new phase has begun; `detail` is, for example, "6 nodes" or "5 MEETs, star around a"."""

    name: PhaseName
    detail: str = ""


class Planned(NamedTuple):
    """The target layout and the missing steps, which are known once all nodes have been polled."""

    target: Placement
    plan: Plan


class StepDone(NamedTuple):
    """A node accepted a step. `resent` is set if it was resent after being lost, `extra` if not planned."""

    step: Step
    resent: bool = False
    extra: bool = False


class Looked(NamedTuple):
    """All nodes were polled again; `away` lists the nodes that did not answer."""

    verdict: Verdict
    away: tuple[str, ...] = ()


class MoveProgress(NamedTuple):
    """The slots and keys moved in the first `seconds` of a move, and the totals (estimated for keys)."""

    slots: int
    total_slots: int
    keys: int
    total_keys: int
    seconds: float


class CopyProgress(NamedTuple):
    """The keys and bytes (`size`) copied in the first `seconds` of a backup or restore.

    `total_keys` is the estimated total.
    """

    keys: int
    total_keys: int
    size: int
    seconds: float


class FollowProgress(NamedTuple):
    """The `rate` of the source's writes per second, and the target's `lag` in seconds."""

    rate: float
    lag: float


class Warned(NamedTuple):
    """A problem that does not stop the run."""

    problem: Problem


class Note(NamedTuple):
    """A one-line note for the user, such as "waiting for b: loading data"."""

    text: str


Event = Phase | Planned | StepDone | Looked | MoveProgress | CopyProgress | FollowProgress | Warned | Note


Reporter = Callable[[Event], None]
"""Shows a run to the user, one event at a time. It must return quickly and never raise."""

Warn = Callable[[Iterable[Problem]], None]


class Warnings:
    """The warnings of one run, in order. `revise` adapts new ones to what an earlier one has explained."""

    def __init__(self, report: Reporter) -> None:
        self._report = report
        self._reported: dict[Problem, None] = {}  # a set that keeps its order
        # A run replaces this function, which by default changes nothing.
        self.revise: Callable[[Iterable[Problem]], Iterable[Problem]] = lambda problems: problems

    def __iter__(self) -> Iterator[Problem]:
        return iter(self._reported)

    def add(self, problems: Iterable[Problem]) -> None:
        """Report each warning once, however often it is found."""
        for problem in self.revise(problems):
            if problem not in self._reported:
                self._reported[problem] = None
                self._report(Warned(problem))
