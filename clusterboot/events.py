"""The events that a run reports while it works. Pure.

As in `results`, other rooms are imported only for type checking.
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
    """A new phase has begun; `detail` is, for example, "6 nodes" or "5 MEETs, star around a"."""

    name: PhaseName
    detail: str = ""


class Planned(NamedTuple):
    """The target and the missing steps, known after the first look at all nodes."""

    target: Placement
    plan: Plan


class Done(NamedTuple):
    """A node accepted a step; `again` marks a lost step that was resent, `extra` a step outside the plan."""

    step: Step
    again: bool = False
    extra: bool = False


class Looked(NamedTuple):
    """All nodes were polled again; `away` lists the nodes that did not answer."""

    verdict: Verdict
    away: tuple[str, ...] = ()


class Moved(NamedTuple):
    """The progress of a move: `slots` of `all_slots` and `keys` of about `all_keys`, after `seconds`."""

    slots: int
    all_slots: int
    keys: int
    all_keys: int
    seconds: float


class Copied(NamedTuple):
    """The progress of a backup or restore: `keys` of about `all_keys`, and `size` bytes, after `seconds`."""

    keys: int
    all_keys: int
    size: int
    seconds: float


class Warned(NamedTuple):
    """A problem that does not stop the run."""

    problem: Problem


class Note(NamedTuple):
    """A one-line note for the user, such as "waiting for b: loading data"."""

    text: str


Event = Phase | Planned | Done | Looked | Moved | Copied | Warned | Note


Reporter = Callable[[Event], None]
"""Shows a run to the user, one event at a time. It must return quickly and never raise."""
