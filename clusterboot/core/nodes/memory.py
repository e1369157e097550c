"""How full the nodes' memory is, whether writes will fail, and whether balancing it would help. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import replace
from math import inf

from clusterboot.base.command_lines import REBALANCE
from clusterboot.base.wording import inflect, join_few
from clusterboot.core.nodes.parsing import parse_assignments
from clusterboot.core.nodes.views import View, Views, to_int
from clusterboot.errors import Kind, Problem, warning
from clusterboot.topology import Topology

# A server is nearly full at this percentage of maxmemory. There is then still time to move slots before the
# server rejects writes or evicts keys. The move itself needs some memory.
NEARLY_FULL_PERCENT = 90
# Balancing is suggested only if it would leave every primary at or below this percentage of maxmemory, with
# room to grow. If a primary would stay above it, only more memory helps.
SAFE_PERCENT = 80
# With a volatile- policy, a node runs out of keys to evict gradually. Once fewer of its keys than this
# have a TTL, the other keys alone make it nearly full.
_MIN_EVICTABLE_PERCENT = 100 - NEARLY_FULL_PERCENT
# A full cache evicts keys all day. So another node may take its place with this share of the room.
_CACHE_SHARE = 0.95
# To give up that room and stay clear of rejecting writes, it must be able to evict this share of the data.
_MIN_CACHED_SHARE = 0.15
# Any other keys need this many times their size, because hash tables grow and clients keep writing.
_RESERVE_FACTOR = 1.1
# A client's buffers and one write may use this many bytes.
_WRITE_BYTES = 1_000_000
# On a small node, the buffers and the write are assumed to use at most this fraction of maxmemory.
_WRITE_FRACTION = 0.02
# Memory that a server uses besides its keys and their hash tables. `data_size` subtracts these fields instead
# of reading `used_memory_dataset`, because that field leaves out the hash tables.
_OVERHEAD_FIELDS = (
    "used_memory_startup",
    "mem_replication_backlog",
    "mem_aof_buffer",
    "mem_clients_normal",
    "mem_clients_slaves",
)


def memory_and_limit(view: View) -> tuple[int | None, int | None]:
    """Return a node's used memory and its maxmemory, in bytes.

    Used memory is the figure that the server compares with maxmemory (getMaxmemoryState). Both values are
    None if the node rejects INFO. The maxmemory is also None if there is no limit.
    """
    total = to_int(view.info.get("used_memory", ""))
    not_counted = to_int(view.info.get("mem_not_counted_for_evict", ""))
    used = max(0, total - not_counted)
    limit = to_int(view.info.get("maxmemory", ""))
    return used or None, limit or None


def free_memory(view: View) -> float:
    """Return the bytes that a node has left below its maxmemory; infinite if there is no limit."""
    used, limit = memory_and_limit(view)
    if not limit:
        return inf
    return limit - (used or 0)


def write_margin(view: View) -> float:
    """Return how many free bytes a node needs below its maxmemory for a client's buffers and one write."""
    _, limit = memory_and_limit(view)
    return min(_WRITE_BYTES, _WRITE_FRACTION * (limit or 0))


def is_full(view: View) -> bool:
    """Return whether a primary rejects writes (OOM) because it is over maxmemory and has nothing to evict.

    This mirrors performEvictions in evict.c. Replicas ignore their maxmemory. False if the node rejects INFO.
    """
    used, limit = memory_and_limit(view)
    if not used or not limit:
        return False
    # A full node drops just below its limit when a rejected client disconnects and its buffers are freed. So
    # a node that has rejected writes before has room only if it is a margin below its limit.
    margin = write_margin(view) if "errorstat_OOM" in view.info else 0
    has_room = used <= limit - margin
    if has_room or not view.me.slots:
        return False
    # A node that is still freeing memory is not reported as full. After slots have moved away, Redis deletes
    # their keys in the background, either by lazy freeing or by trimming.
    pending_frees = to_int(view.info.get("lazyfree_pending_objects", ""))
    running_trims = to_int(view.cluster.get("cluster_slot_migration_active_trim_running", ""))
    if pending_frees or running_trims:
        return False
    return evictable_keys(view, on=view) == 0


def evictable_keys(view: View, on: View) -> int | None:
    """Return how many of a node's keys the maxmemory-policy of `on` may evict; None if it is unknown."""
    policy = on.info.get("maxmemory_policy", "")
    if policy.startswith("volatile-"):
        # Only keys with a TTL can be evicted. A database line looks like "keys=3,expires=0,avg_ttl=0".
        databases = [line.split(",") for name, line in view.info.items() if name.startswith("db")]
        return sum(to_int(parse_assignments(fields).get("expires", "")) for fields in databases)
    if policy.startswith("allkeys-"):
        return view.key_count
    return 0 if policy == "noeviction" else None


def can_make_room(view: View, on: View) -> bool:
    """Return whether `on` could evict enough of a node's keys to keep accepting writes once it is full."""
    evictable = evictable_keys(view, on)
    if not evictable:
        return False
    return 100 * evictable >= _MIN_EVICTABLE_PERCENT * view.key_count


def may_evict(view: View) -> bool:
    """Return whether a node has a maxmemory, and a policy that evicts keys there."""
    _, limit = memory_and_limit(view)
    return bool(limit) and view.info.get("maxmemory_policy", "noeviction") != "noeviction"


def is_full_cache(view: View) -> bool:
    """Return whether a node is at or near its maxmemory, and stays there by evicting keys.

    Its evicted_keys would not tell, because that is 0 after a failover, a restart or CONFIG RESETSTAT.
    """
    used, limit = memory_and_limit(view)
    is_nearly_full = bool(used and limit and percent_full(used, limit) >= NEARLY_FULL_PERCENT)
    return is_nearly_full and can_make_room(view, on=view)


def stays_a_cache(source: View, target: View) -> bool:
    """Return whether `source` is a full cache, and `target` can evict enough of its data to be one too."""
    return is_full_cache(source) and _evictable_share(source, on=target) >= _MIN_CACHED_SHARE


def _evictable_share(view: View, on: View) -> float:
    """Return the share of a node's data, in bytes, that `on` is known to be able to evict."""
    evictable = evictable_keys(view, on)
    if not evictable:
        return 0.0
    if evictable >= view.key_count:
        return 1.0
    return min(1.0, view.expiring_bytes / max(1, data_size(view.info)))


def room_needed(size: float, source: View, target: View) -> float:
    """Return the bytes that `target` must have free for `size` bytes of the keys of `source`."""
    return size * (_CACHE_SHARE if stays_a_cache(source, target) else _RESERVE_FACTOR)


def holds_as_much(node: View, other: View) -> bool:
    """Return whether a node's maxmemory is at least that of `other`, or nearly so for a full cache."""
    return _limit(node) >= _limit(other) or (stays_a_cache(other, node) and has_similar_limit(node, other))


def has_similar_limit(node: View, other: View) -> bool:
    """Return whether a node's maxmemory is at most a few percent below that of `other`."""
    return _limit(node) >= _CACHE_SHARE * _limit(other)


def _limit(view: View) -> float:
    _, limit = memory_and_limit(view)
    return limit or inf


def are_similar_caches(views: Collection[View]) -> bool:
    """Return whether all these nodes evict keys when they are full, and have nearly the same maxmemory."""
    if not all(may_evict(view) and (not view.key_count or can_make_room(view, on=view)) for view in views):
        return False
    return has_similar_limit(min(views, key=_limit), max(views, key=_limit))


def keys_to_evict(node: View, used: float, holdings: Iterable[tuple[View, float]]) -> float | None:
    """Return how many keys a node would evict if it `used` that many bytes; None if it would reject writes.

    `holdings` has each node whose keys it would hold, with the bytes of those keys.
    """
    evictable_bytes = 0.0
    keys = 0.0
    for source, size in holdings:
        if size:
            evictable_bytes += size * _evictable_share(source, on=node)
            keys += (evictable_keys(source, on=node) or 0) * size / max(data_size(source.info), size)
    _, limit = memory_and_limit(node)
    assert limit, "a node without maxmemory has room for everything"
    if not evictable_bytes or percent_full(used - evictable_bytes, limit) >= NEARLY_FULL_PERCENT:
        return None
    return max(0, used - limit) / evictable_bytes * keys


def eviction_cost(keys: float | None) -> str:
    """Return a result of `keys_to_evict` as the cost of a `Risk`."""
    if keys is None:
        return ""
    if keys < 2:
        return "some keys may be evicted"
    rounded = float(f"{keys:.2g}")  # it is an estimate, so two digits are enough
    return f"about {rounded:,.0f} keys would be evicted"


def data_size(info: Mapping[str, str]) -> int:
    """Return the bytes used by a node's keys and their tables, according to its INFO."""
    used = to_int(info.get("used_memory", ""))
    overhead = sum(to_int(info.get(name, "")) for name in _OVERHEAD_FIELDS)
    return max(0, used - overhead)


def without_keys(view: View) -> View:
    """Return the view as it will be once the node has deleted its keys."""
    used = to_int(view.info.get("used_memory", "")) - data_size(view.info)
    return replace(view, info={**view.info, "used_memory": str(used)}, databases={})


def has_backlog(view: View) -> bool:
    """Return whether a node keeps a replication backlog, as it does after its first full sync."""
    return view.info.get("repl_backlog_active") == "1"


def backlog_headroom(view: View) -> int:
    """Return by how many bytes a node's replication backlog can still grow. It counts toward maxmemory."""
    size = to_int(view.info.get("repl_backlog_size", ""))
    return max(0, size - to_int(view.info.get("mem_replication_backlog", "")))


def percent_full(used: float, limit: int) -> int:
    """Return how full a node is, in percent; 100 only if it has reached its limit."""
    return int(100 * used / limit)


def memory_warnings(topology: Topology, views: Views) -> Iterator[Problem]:
    """Yield the warnings about primaries that are nearly full. Each primary is named in at most one."""
    uneven = list(uneven_memory_warnings(topology, views))
    yield from uneven
    already_named = {problem.node for problem in uneven}
    yield from _low_memory_warnings(view for view in views.primaries if view.name not in already_named)


def _low_memory_warnings(primaries: Iterable[View]) -> Iterator[Problem]:
    """Yield a warning if primaries are nearly full, and will reject writes instead of evicting keys."""
    percent_by_name = {}
    for view in primaries:
        used, limit = memory_and_limit(view)
        if not (used and limit and view.me.slots) or can_make_room(view, on=view):
            continue
        # A primary that already rejects writes is reported as not Ready instead.
        if percent_full(used, limit) >= NEARLY_FULL_PERCENT and not is_full(view):
            percent_by_name[view.name] = percent_full(used, limit)
    if not percent_by_name:
        return
    names = sorted(percent_by_name, key=lambda name: -percent_by_name[name])
    usage = join_few([f"{name} ({percent_by_name[name]}%)" for name in names])
    message = (
        f"{usage} will reject writes at maxmemory, because {inflect('its', names)} maxmemory-policy leaves "
        "little or nothing to evict."
    )
    hint = (
        "raise maxmemory with CONFIG SET and in the config file, also on the replicas. Otherwise delete "
        f"keys, or add a shard and run '{REBALANCE}'"
    )
    yield warning("memory-low", message, names[0], hint=hint)


def uneven_memory_warnings(topology: Topology, views: Views) -> Iterator[Problem]:
    """Yield a warning if a primary is nearly full, but would not be if memory were balanced by weight."""
    serving = [view for view in views.primaries if view.me.slots]
    if topology.slots == "none" or len(serving) < 2:
        return
    if topology.leaving:
        return  # retiring members give up their slots anyway
    total_used = 0
    limits = {}
    percent_by_name = {}
    for view in serving:
        used, limit = memory_and_limit(view)
        if not used or not limit:
            return  # without the figures of every primary, the balance is unknown
        total_used += used
        limits[view.name] = limit
        percent_by_name[view.name] = percent_full(used, limit)
    weights = {node.name: node.weight for node in topology.nodes if node.name in limits}
    used_per_weight = total_used / sum(weights.values())
    balanced_percents = [percent_full(used_per_weight * weights[name], limits[name]) for name in weights]
    balancing_helps = max(balanced_percents) <= SAFE_PERCENT
    emptiest_first = sorted(percent_by_name, key=lambda name: percent_by_name[name])
    fullest = emptiest_first[-1]
    runner_up = emptiest_first[-2]
    if percent_by_name[fullest] < NEARLY_FULL_PERCENT or not balancing_helps:
        return
    if is_full(views[fullest]):
        return  # a primary that already rejects writes is reported as not Ready instead, with the same hint
    hint = f"run '{REBALANCE}' to balance memory use"
    if topology.balance != "memory":
        explicit_slots = any(node.slots is not None for node in topology.nodes)
        extra_step = ", remove 'slots' from its nodes" if explicit_slots else ""
        hint = f"set 'balance: memory' in the topology file{extra_step}, then {hint}"
    usage = f"{fullest} uses {percent_by_name[fullest]}% of its maxmemory"
    message = f"{usage}, but no other primary uses more than {percent_by_name[runner_up]}%."
    kind = Kind.NOTE if is_full_cache(views[fullest]) else Kind.OTHER  # a full cache that evicts is healthy
    yield warning("memory-uneven", message, fullest, hint=hint, kind=kind)
