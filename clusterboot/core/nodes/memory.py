"""How full the nodes' memory is, and whether balancing it would help. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from math import inf

from clusterboot.base.command_lines import REBALANCE
from clusterboot.core.nodes.views import View, Views, to_int
from clusterboot.errors import Problem, warning
from clusterboot.topology import Topology

# Both are shares of maxmemory. At NEARLY_FULL_PERCENT, there is still time to move slots, which itself needs
# some memory, before a server rejects writes or evicts keys. Balancing is suggested only if it would leave
# every primary at or below SAFE_PERCENT, with room to grow. Above that, only more memory helps.
NEARLY_FULL_PERCENT, SAFE_PERCENT = 90, 80
# A client's buffers and one write may use this many bytes, but at most this fraction of maxmemory.
_WRITE_BYTES, _WRITE_FRACTION = 1_000_000, 0.02
# Memory that a server uses besides its keys and their tables. `used_memory_dataset` also omits the tables.
_OVERHEAD_FIELDS = (
    *("used_memory_startup", "mem_replication_backlog", "mem_aof_buffer"),
    *("mem_clients_normal", "mem_clients_slaves"),
)


def memory_and_limit(view: View) -> tuple[int | None, int | None]:
    """Return a node's used memory and its maxmemory, in bytes.

    Used memory is the figure that the server compares with maxmemory (getMaxmemoryState). Both values are
    None if the node rejects INFO. The second is also None if there is no limit.
    """
    names = ("used_memory", "mem_not_counted_for_evict", "maxmemory")
    used, not_counted, limit = (to_int(view.info.get(name, "")) for name in names)
    return max(0, used - not_counted) or None, limit or None


def free_memory(view: View) -> float:
    """Return the bytes that a node has left below its maxmemory; infinite if there is no limit."""
    used, limit = memory_and_limit(view)
    return limit - (used or 0) if limit else inf


def write_margin(view: View) -> float:
    """Return the bytes below its maxmemory that a node needs for a client's buffers and one write."""
    return min(_WRITE_BYTES, _WRITE_FRACTION * (memory_and_limit(view)[1] or 0))


def is_full(view: View) -> bool:
    """Return whether a primary rejects writes (OOM) because it is over maxmemory and has nothing to evict.

    This mirrors performEvictions in evict.c. Replicas ignore their maxmemory. False if the node rejects INFO.
    """
    used, limit = memory_and_limit(view)
    # Once a rejected client disconnects and its buffers are freed, the node is just below its limit.
    margin = write_margin(view) if "errorstat_OOM" in view.info else 0
    if not (used and limit and used > limit - margin and view.me.slots):
        return False
    # After slots have moved away, Redis deletes their keys in the background, in one of two ways.
    lazy_free, active_trim = "lazyfree_pending_objects", "cluster_slot_migration_active_trim_running"
    if to_int(view.info.get(lazy_free, "")) or to_int(view.cluster.get(active_trim, "")):
        return False
    policy = view.info.get("maxmemory_policy", "")
    if policy.startswith("volatile-"):
        # A database line looks like "keys=3,expires=0,avg_ttl=0".
        databases = [line for name, line in view.info.items() if name.startswith("db")]
        return all(",expires=0," in line for line in databases)
    return policy == "noeviction" or (policy.startswith("allkeys-") and not view.key_count)


def data_size(info: Mapping[str, str]) -> int:
    """Return the bytes used by a node's keys and their tables, according to its INFO."""
    used, *others = (to_int(info.get(name, "")) for name in ("used_memory", *_OVERHEAD_FIELDS))
    return max(0, used - sum(others))


def without_keys(view: View) -> View:
    """Return the view as it will be once the node has deleted its keys."""
    used = to_int(view.info.get("used_memory", "")) - data_size(view.info)
    return replace(view, info={**view.info, "used_memory": str(used)}, databases={})


def has_backlog(view: View) -> bool:
    """Return whether a node keeps a replication backlog, as it does after its first full sync."""
    return view.info.get("repl_backlog_active") == "1"


def backlog_headroom(view: View) -> int:
    """Return how many bytes a node's replication backlog can still grow; they count toward maxmemory."""
    size = to_int(view.info.get("repl_backlog_size", ""))
    return max(0, size - to_int(view.info.get("mem_replication_backlog", "")))


def percent_full(used: float, limit: int) -> int:
    """Return how full a node is, in percent; 100 only if it has reached its limit."""
    return int(100 * used / limit)


def uneven_memory_warnings(topology: Topology, views: Views) -> Iterator[Problem]:
    """Yield a warning if a primary is nearly full, but would not be if memory were balanced by weight."""
    serving = {view.name: memory_and_limit(view) for view in views.primaries if view.me.slots}
    limited = {name: (used, limit) for name, (used, limit) in serving.items() if used and limit}
    # Retiring members give up their slots anyway.
    if topology.slots == "none" or topology.leaving or len(limited) < max(2, len(serving)):
        return
    full = {name: percent_full(used, limit) for name, (used, limit) in limited.items()}
    weights = {node.name: node.weight for node in topology.nodes if node.name in limited}
    share = sum(used for used, _ in limited.values()) / sum(weights.values())
    if_balanced = max(percent_full(share * weight, limited[name][1]) for name, weight in weights.items())
    *_, second, first = sorted(full, key=full.__getitem__)
    # A primary that already rejects writes is reported as not Ready instead, with the same hint.
    if full[first] < NEARLY_FULL_PERCENT or if_balanced > SAFE_PERCENT or is_full(views[first]):
        return
    hint = f"run '{REBALANCE}' to balance memory use"
    if topology.balance != "memory":
        explicit_slots = any(node.slots is not None for node in topology.nodes)
        without = ", remove 'slots' from its nodes" if explicit_slots else ""
        hint = f"set 'balance: memory' in the topology file{without}, then {hint}"
    usage = f"{first} uses {full[first]}% of its maxmemory"
    message = f"{usage}, but no other primary uses more than {full[second]}%."
    yield warning("memory-uneven", message, first, hint=hint)
