"""Finds a cluster's members: the nodes in its topology, plus retiring nodes."""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from clusterboot.core.nodes.leftover_settings import is_barred
from clusterboot.core.nodes.views import Views
from clusterboot.core.observe.look import look_at
from clusterboot.core.safety.leaving import Leaving, find_leaving, retiring_nodes
from clusterboot.topology import Topology
from clusterboot.topology.machines import Machines, with_machines
from clusterboot.wire.ask import Asker


class Members(NamedTuple):
    """A cluster's nodes. `listed` has the nodes in the topology file; `topology` adds the retiring members.

    Retiring members take part in a run until they are removed. `away` has the `retire` entries that do not
    answer.
    """

    listed: Topology
    topology: Topology
    leaving: Leaving = Leaving()
    away: frozenset[str] = frozenset()

    def on_machines(self, machines: Machines) -> Members:
        """Return the members on these machines. `find_members` keeps those of `listed`."""
        listed = with_machines(self.listed, machines)
        return self._replace(listed=listed, topology=with_machines(self.topology, machines))


async def find_members(
    fleet: Asker,
    topology: Topology,
    views: Views,
    *,
    away: Collection[str] = (),
    gone: Collection[str] = (),
    until: float | None = None,
) -> tuple[Members, Views]:
    """Query the nodes under `retire`. Returns the members, and `views` plus the retiring members' views.

    `views` has the views of the topology's `nodes`. The `retire` entries in `away` are known not to answer,
    so they are skipped. `gone` has the IDs of nodes that the user declared permanently lost. Changes nothing
    and never raises.
    """
    barred = frozenset(name for name, view in views.items() if is_barred(view))
    listed = topology._replace(barred=barred)
    if not listed.retire:  # no retiring members to add, so both topologies are the same
        return Members(listed=listed, topology=listed), views
    to_query = [node for node in retiring_nodes(listed, views) if node.name not in away]
    for node in to_query:
        fleet.add(node)
    look = await look_at(fleet, [node.name for node in to_query], until=until)
    all_away = frozenset(away).union(look.away)
    # Members list a node by its IP address, so an entry with a hostname needs that in every look.
    away_ips = {name: fleet.ip(name) for name in all_away}
    leaving = find_leaving(listed, views, retiring=look.views, addresses=away_ips, away=look.away, gone=gone)
    extended = leaving.extend(listed)
    members = Members(listed=listed, topology=extended, leaving=leaving, away=all_away)
    retiring_views = look.views.only(extended.leaving)
    return members, views.with_views(retiring_views)
