"""Reports another `up --rebalance` or `roll` that is active, which explains why a cluster is half changed."""

from __future__ import annotations

from collections.abc import Collection

from clusterboot.core.control.lock import spot_other_run
from clusterboot.core.nodes.views import Views, to_int
from clusterboot.errors import Exit, Problem, Urgency
from clusterboot.wire.ask import Asker

# Max seconds to look for another run. The limit is short, because the cluster's problems are worth showing
# even without this explanation.
_QUERY_SECONDS = 1.0
# A node serves no client while it builds CLIENT LIST. That takes about 2 ms for this many.
_MANY_CLIENTS = 1000


def with_many_clients(views: Views) -> list[str]:
    """Return the nodes for which CLIENT LIST is too slow to send without a reason."""
    counts = {name: to_int(view.info.get("connected_clients", "")) for name, view in views.items()}
    return [name for name, count in counts.items() if count > _MANY_CLIENTS]


async def other_run_warning(
    fleet: Asker, views: Views, problems: Collection[Problem], spared: Collection[str] = ()
) -> Problem | None:
    """Return a warning if another run is active. Its hint depends on the cluster's `problems`.

    This sends CLIENT LIST to a few nodes, but not to those in `spared`.
    """
    if views.fresh:
        return None  # there is no cluster yet that another run could be changing
    refusal = await spot_other_run(fleet, views, _QUERY_SECONDS, spared)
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
