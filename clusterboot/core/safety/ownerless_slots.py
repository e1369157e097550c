"""Stops a run in which slots have lost their owner. Assigning such slots could hide a loss of keys. Pure."""

from __future__ import annotations

from collections.abc import Iterable

from clusterboot.base.command_lines import REBALANCE
from clusterboot.base.slots import Slots, union
from clusterboot.base.wording import inflect, it_or_them
from clusterboot.core.plan.steps import AddSlots, Step
from clusterboot.errors import Problem, node_problem


def ownerless_slots_problem(steps: Iterable[Step], served: Slots) -> Problem | None:
    """Return a problem if `steps` assign any slots that were `served` earlier in the run."""
    slots = union(step.slots for step in steps if isinstance(step, AddSlots)) & served
    if not slots:
        return None
    pronoun = inflect("its", slots)
    message = f"{slots.phrase} lost {pronoun} owner during the run, so {pronoun} keys may be lost."
    step = "copy the data files of the former owner and its replicas now, which may still have the keys"
    hint = f"run '{REBALANCE}', which assigns {it_or_them(slots)} even if no node has the keys. Then restore "
    hint += "any missing keys"
    return node_problem("slots-ownerless", message, hint=hint, server_steps=step, commands=(REBALANCE,))
