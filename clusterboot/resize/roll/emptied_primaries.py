"""Explains that a primary which `roll` empties can turn into a replica. Pure.

A server makes a primary that loses its last slot a replica of the new owner. `up` turns that off during the
move, which takes CONFIG. `roll` does not make the node a primary again, because that could bring deleted
keys back. That is left to `up --rebalance`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from clusterboot.base.command_lines import REBALANCE
from clusterboot.base.wording import join_few
from clusterboot.core.goal.primaries import primaries_value
from clusterboot.core.nodes.borrowed import ALLOW_MIGRATION
from clusterboot.core.nodes.views import Views
from clusterboot.errors import Problem, node_problem, warning
from clusterboot.topology import Topology

_PREVENTION = f"allow CONFIG, or run the servers with '{ALLOW_MIGRATION} no' in their config files"


def unknown_migration_warnings(emptied: Iterable[str], views: Views) -> Iterator[Problem]:
    """Yield a warning if it is unknown whether the primaries in `emptied` stay primaries without slots."""
    if names := [name for name in emptied if ALLOW_MIGRATION not in views[name].config]:
        message = f"the run may stop halfway, because {ALLOW_MIGRATION} cannot be read on {join_few(names)}. "
        message += "Unless it is 'no', a primary becomes a replica once its slots have moved away."
        yield warning("becomes-replica", message, names[0], hint=_PREVENTION)


def became_replica_problem(name: str, topology: Topology, before: Views) -> Problem:
    """Return the problem of an emptied primary that is now a replica. `before` shows it as a primary."""
    count = primaries_value(topology, len(before.primaries))
    message = f"{name} was not restarted, because the server made it a replica once its slots had moved away."
    hint = f"to get its shard back, set 'primaries: {count}' in the topology, and run '{REBALANCE}'. "
    hint += f"To roll, {_PREVENTION}"
    return node_problem("becomes-replica", message, name, hint=hint, commands=(REBALANCE,))
