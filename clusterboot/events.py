"""The events that a run reports while it works. Pure.

Like `core.results`, this module imports from other subpackages only for type checking.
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
    """A node accepted a step.

    `resent` is true if the step was lost and then sent again. `extra` is true if the step was not planned.
    """

    step: Step
    resent: bool = False
    extra: bool = False


class Looked(NamedTuple):
    """All nodes were polled again; `away` lists the nodes that did not answer."""

    verdict: Verdict
    away: tuple[str, ...] = ()


class MoveProgress(NamedTuple):
    """How many `slots` and `keys` have moved in the `seconds` since a move began.

    `total_slots` and `total_keys` are the totals for the whole move. `total_keys` is an estimate.
    """

    slots: int
    total_slots: int
    keys: int
    total_keys: int
    seconds: float


class CopyProgress(NamedTuple):
    """How many `keys` and bytes (`size`) have been copied in the `seconds` since a backup or restore began.

    `total_keys` is the estimated total.
    """

    keys: int
    total_keys: int
    size: int
    seconds: float


class FollowProgress(NamedTuple):
    """`rate` is the source's writes per second. `lag` is how many seconds the target is behind."""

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
    """The warnings of one run, in order.

    New warnings first pass through `revise`, which may change or drop them. For example, once a run has
    warned that another run is active, it drops the warnings that would be misleading.
    """

    def __init__(self, report: Reporter) -> None:
        self._report = report
        self._reported: dict[Problem, None] = {}  # a set that keeps its order
        # By default, this function changes nothing. A run may replace it.
        self.revise: Callable[[Iterable[Problem]], Iterable[Problem]] = lambda problems: problems

    def __iter__(self) -> Iterator[Problem]:
        return iter(self._reported)

    def add(self, problems: Iterable[Problem]) -> None:
        """Report each warning once, however often it is found."""
        for problem in self.revise(problems):
            if problem not in self._reported:
                self._reported[problem] = None
                self._report(Warned(problem))
