"""Explains a half-changed cluster by the `up --rebalance` or `roll` that is changing it right now."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress

from clusterboot.core.control.lock import find_other_run
from clusterboot.core.diagnosis.priority import is_hidden
from clusterboot.core.nodes.views import Views
from clusterboot.errors import Exit, NodeFailed, Problem, Urgency
from clusterboot.wire.ask import Asker, now

# Max seconds for the query. The problems are worth showing even without their explanation.
_QUERY_SECONDS = 1.0
# Warnings that are false during another run, which is still using these keys and settings.
_MISLEADING = {"keys-unserved", "lowered-timers-found"}
# Warnings that describe its unfinished work. Scripts may wait for them to clear.
_UNFINISHED = {
    "primary-without-slots",
    "shares-differ",
    "slots-moving",
    "slots-open",
    "failed-over",
    "primaries-differ",
    "replica-moved",
    "replicas-fewer",
    "retire-pending",
    "settings-differ",
}


def beside_other_run(warnings: Iterable[Problem]) -> Iterator[Problem]:
    """Yield the warnings that are true while another run is active, without hints that compete with it."""
    dropped = _MISLEADING | {"rebalance-running"}
    for warning in warnings:
        if _has_code_in(warning, dropped):
            continue
        if _has_code_in(warning, _UNFINISHED):
            yield warning.with_hint(None)
        else:
            yield warning


def _has_code_in(problem: Problem, codes: set[str]) -> bool:
    # Comparing codes is left to `priority`. A set of codes hides exactly the problems that have one of them.
    return is_hidden(codes, problem)


async def other_run_warning(
    fleet: Asker, views: Views, problems: Collection[Problem], until: float
) -> Problem | None:
    """Return a warning if another run is active and may have caused `problems`.

    Nodes are queried only if there is something to explain, because CLIENT LIST is slow with many clients.
    """
    errors = [problem for problem in problems if problem.exit is not Exit.DONE]
    # Advice that saves keys must not be delayed, or contradicted by advice to wait.
    if views.fresh or any(error.urgency is Urgency.KEYS_IN_DANGER for error in errors):
        return None
    if errors:
        hint = "check that run's output before you act: it may be restarting a node or changing roles"
    elif any(_has_code_in(problem, _MISLEADING | _UNFINISHED) for problem in problems):
        hint = "wait for it to finish"
    else:
        return None
    with suppress(NodeFailed, TimeoutError):
        give_up_at = min(until, now() + _QUERY_SECONDS)
        async with asyncio.timeout_at(give_up_at):
            refusal = await find_other_run(fleet, views)
            if refusal:
                return refusal.with_hint(hint)._replace(exit=Exit.DONE)  # as a warning
    return None
