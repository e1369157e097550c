"""Deletes all keys of a test cluster, and waits until its replicas have deleted them too."""

from __future__ import annotations

from collections.abc import Iterable

from clusterboot.base.command_lines import STATUS
from clusterboot.base.slots import ALL_SLOTS, Slots, union
from clusterboot.core.nodes.parsing import parse_fields, read_peers
from clusterboot.errors import NodeFailed, node_problem
from clusterboot.wire.ask import CLUSTER_NODES, INFO_REPLICATION, Asker, as_text, ask_all, ask_or_raise

_FLUSH_SECONDS = 600.0
_WAIT_MILLISECONDS = "5000"


async def flush(fleet: Asker, names: Iterable[str]) -> None:
    """Run FLUSHALL on the current primaries among `names`. Raises NodeFailed unless that covers all slots."""

    async def flush_node(name: str) -> Slots:
        """Flush a node if it is a primary, and return its slots. A replica has none."""
        nodes, replication = await ask_or_raise(fleet, name, CLUSTER_NODES, INFO_REPLICATION)
        own = next(peer for peer in read_peers(name, as_text(nodes), fleet.peer_cache) if peer.myself)
        if not own.is_replica:
            # Send WAIT together with FLUSHALL, because WAIT covers only the writes of its own connection.
            replica_count = parse_fields(replication).get("connected_slaves", "0")
            wait = ("WAIT", replica_count, _WAIT_MILLISECONDS)
            await ask_or_raise(fleet, name, ("FLUSHALL",), wait, timeout=_FLUSH_SECONDS)
        return own.slots

    flushed_slots, failed = await ask_all(names, flush_node)
    missed = ALL_SLOTS - union(flushed_slots.values())
    if not missed:
        return  # all slots were flushed, so any node that failed does not matter
    if failed:
        raise NodeFailed(*failed.values())
    message = f"the keys of {missed.phrase} were not deleted, because no running node owns them."
    raise NodeFailed(node_problem("not-flushed", message, hint=f"run '{STATUS}' for the next step"))
