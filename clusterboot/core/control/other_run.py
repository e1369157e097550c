"""Reports another `up --rebalance` or `roll` that is active, which explains why a cluster is half changed."""

from __future__ import annotations

from collections.abc import Collection

from clusterboot.core.control.lock import spot_other_run
from clusterboot.core.nodes.views import Views
from clusterboot.errors import Exit, Problem, Urgency
from clusterboot.wire.ask import Asker

# Max seconds to look for another run. The limit is short, because the cluster's problems are worth showing
# even without this explanation.
_QUERY_SECONDS = 1.0


async def other_run_warning(fleet: Asker, views: Views, problems: Collection[Problem]) -> Problem | None:
    """Return a warning if another run is active. Its hint depends on the cluster's `problems`.

    This sends CLIENT LIST, which is slow with many clients.
    """
    if views.fresh:
        return None  # there is no cluster yet that another run could be changing
    refusal = await spot_other_run(fleet, views, _QUERY_SECONDS)
    if refusal is None:
        return None
    return refusal.with_hint(_hint_beside(problems))._replace(exit=Exit.DONE)  # as a warning


def _hint_beside(problems: Collection[Problem]) -> str | None:
    errors = [problem for problem in problems if problem.exit is not Exit.DONE]
    if any(error.urgency is Urgency.KEYS_IN_DANGER for error in errors):
        return None  # the advice that saves the keys must not wait
    if errors:
        return "check that run's output before you act: it may be restarting a node or changing roles"
    return "wait for it to finish"
