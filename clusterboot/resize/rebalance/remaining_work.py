"""Describes what the stages of `--rebalance` have left to do, for progress lines and errors."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from clusterboot.base.wording import join_few
from clusterboot.core.diagnosis.reasons import not_rebalanced_problem
from clusterboot.core.plan.steps import Detach, Failover, Forget, MoveSlots, Replicate, Reset, Step
from clusterboot.errors import Problem


def describe_stage(stage: Sequence[Step], moved: int = 0) -> str:
    """Describe what a stage has left to do. `moved` is the number of its slots that have already moved."""
    first = stage[0]
    nodes = []
    for step in stage:
        if isinstance(step, Forget | MoveSlots):
            nodes.append(step.peer)  # the node that is forgotten, or that gets the slots
        else:
            nodes.append(step.node)
    distinct_nodes = list(dict.fromkeys(nodes))
    names = join_few(distinct_nodes)
    if isinstance(first, MoveSlots):
        slots_left = slot_count(stage) - moved
        if slots_left == 0:
            return f"confirm the move to {names}"
        unit = "slots" if slots_left > 1 else "slot"
        return f"{slots_left:,} {unit} to {names}"
    if isinstance(first, Failover):
        return f"{first.node} takes over from {first.peer}"
    if isinstance(first, Replicate):
        return f"replica {first.node} to {first.primary}"
    if isinstance(first, Detach):
        return f"{names} from replica to primary"
    return names  # the nodes that a stage of Forget and Reset steps retires


def unfinished_problem(stages: Sequence[Sequence[Step]], moved: int = 0) -> Problem:
    """Return the problem that lists the remaining work. The first stage has already moved `moved` slots."""
    stages_left = []
    for index, stage in enumerate(stages):
        already_moved = moved if index == 0 else 0
        description = describe_stage(stage, moved=already_moved)
        if isinstance(stage[0], Forget | Reset):
            description = f"retire {description}"
        stages_left.append(description)
    return not_rebalanced_problem(", ".join(stages_left))


def slot_count(stage: Iterable[Step]) -> int:
    """Return how many slots a stage moves."""
    return sum(len(step.slots) for step in stage if isinstance(step, MoveSlots))
