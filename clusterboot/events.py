"""The events that a run reports while it works. Pure.

Other rooms are imported for types alone, as in `results`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Literal, NamedTuple

from clusterboot.errors import Problem

if TYPE_CHECKING:
    from clusterboot.diagnosis.verdict import Verdict
    from clusterboot.plan.placement import Placement
    from clusterboot.plan.steps import Plan, Step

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
]


class Phase(NamedTuple):
    """A new phase has begun; `detail` is "6 nodes" or "5 MEETs around a", for example."""

    name: PhaseName
    detail: str = ""


class Planned(NamedTuple):
    """The target and the missing steps, known after the first look at all nodes."""

    target: Placement
    plan: Plan


class Done(NamedTuple):
    """A node accepted a step; `again` when a lost one is repeated, `extra` when not in the plan."""

    step: Step
    again: bool = False
    extra: bool = False


class Looked(NamedTuple):
    """All nodes were asked once more; `away` are the nodes that did not answer."""

    verdict: Verdict
    away: tuple[str, ...] = ()


class Moved(NamedTuple):
    """How far moving slots has got: `slots` of `all_slots` and `keys` of about `all_keys`, in `seconds`."""

    slots: int
    all_slots: int
    keys: int
    all_keys: int
    seconds: float


class Copied(NamedTuple):
    """How far a backup or a restore has got: `keys` of about `all_keys`, with `size` bytes, in `seconds`."""

    keys: int
    all_keys: int
    size: int
    seconds: float


class Warned(NamedTuple):
    """A problem that does not stop the run."""

    problem: Problem


class Note(NamedTuple):
    """One sentence for the user, as in "waiting for b: loading data"."""

    text: str


Event = Phase | Planned | Done | Looked | Moved | Copied | Warned | Note


Reporter = Callable[[Event], None]
"""Shows a run to the user: takes one event, quickly and without raising."""
