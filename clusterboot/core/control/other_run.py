"""Reports another `up --rebalance` or `roll` that is active, which explains why a cluster is half changed."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Iterator

from clusterboot.core.control.lock import find_other_run
from clusterboot.core.diagnosis.priority import is_hidden
from clusterboot.core.nodes.views import Views
from clusterboot.errors import Exit, NodeFailed, Problem, Urgency
from clusterboot.wire.ask import Asker, now

# Max seconds to look for another run. The limit is short, because the cluster's problems are worth showing
# even without this explanation.
_QUERY_SECONDS = 1.0
# Warnings that are false while another run is active, because that run is still using the keys and settings
# that they report.
_MISLEADING = {"keys-unserved", "lowered-timers-found"}
# Warnings that describe the other run's unfinished work. They are still shown, because scripts may wait for
# them to clear.
_UNFINISHED = {
    "primary-without-slots",
    "shares-differ",
    "slots-moving",
    "slots-open",
    "failed-over",
    "failover-not-followed",
    "majority-at-risk",
    "mixed-versions",
    "primaries-differ",
    "replica-moved",
    "replicas-fewer",
    "retire-pending",
    "settings-differ",
}


def beside_other_run(warnings: Iterable[Problem]) -> Iterator[Problem]:
    """Yield the warnings that are still true while another run is active.

    Warnings about that run's unfinished work lose their hints, because following a hint would interfere with
    the run.
    """
    # The caller adds the "rebalance-running" warning from `other_run_warning`, so drop any earlier one.
    dropped = _MISLEADING | {"rebalance-running"}
    for warning in warnings:
        if _has_code_in(warning, dropped):
            continue
        if _has_code_in(warning, _UNFINISHED):
            yield warning.with_hint(None)
        else:
            yield warning


def _has_code_in(problem: Problem, codes: set[str]) -> bool:
    # Only the `priority` module hides problems by their code, so use its test. Given a set of codes,
    # `is_hidden` is true exactly if the problem's code is in the set.
    return is_hidden(codes, problem)


async def other_run_warning(
    fleet: Asker, views: Views, problems: Collection[Problem], until: float
) -> Problem | None:
    """Return a warning if another run is active and may have caused `problems`.

    Nodes are queried only if there is something to explain, because CLIENT LIST is slow with many clients.
    """
    errors = [problem for problem in problems if problem.exit is not Exit.DONE]
    if views.fresh:
        return None  # there is no cluster yet that another run could be changing
    # If keys are in danger, do not look for another run. The query would delay the advice that saves the
    # keys, and a hint to wait would contradict that advice.
    if any(error.urgency is Urgency.KEYS_IN_DANGER for error in errors):
        return None
    if errors:
        hint = "check that run's output before you act: it may be restarting a node or changing roles"
    elif any(_has_code_in(problem, _MISLEADING | _UNFINISHED) for problem in problems):
        hint = "wait for it to finish"
    else:
        return None
    give_up_at = min(until, now() + _QUERY_SECONDS)
    try:
        async with asyncio.timeout_at(give_up_at):
            refusal = await find_other_run(fleet, views)
    except (NodeFailed, TimeoutError):
        return None
    if refusal is None:
        return None
    return refusal.with_hint(hint)._replace(exit=Exit.DONE)  # as a warning
