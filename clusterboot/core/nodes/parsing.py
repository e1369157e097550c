"""Parses node replies into the parts of a view. Pure.

Replies are not trusted. Text that cannot be parsed raises ValueError with a readable message, and unknown
fields are ignored. The size of a result is at most proportional to the size of the reply.

A CLUSTER NODES line looks like this (cluster_legacy.c, representClusterNodeFlags and
clusterGenNodeDescription; redis.io/commands/cluster-nodes):

    id ip:port@bus[,hostname[,aux=value…]] flags primary|- ping pong epoch link slot… [slot->-id]
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Mapping

from clusterboot.base.slots import Slots, union
from clusterboot.core.nodes.views import Peer, View, to_int
from clusterboot.errors import odd_reply_error

_ID = re.compile(r"[0-9a-f]{40}", re.ASCII)
_NAMED_FIELD = re.compile(r"[A-Za-z][\w-]*=")
_OPEN_SLOT = re.compile(r"\[\d+-[<>]-\w+\]")
# The start of a CLUSTER NODES line, such as "07c3… 10.0.0.1:6379@16379 master - 0 1700000000000 ".
_PING_PONG = re.compile(
    r"^(?P<id>\w+) "
    r"\S+ \S+ \S+ "  # address, flags, primary
    r"(?P<ping_sent>\d{1,15}) "
    r"(?P<pong_received>\d{1,15}) ",
    re.ASCII | re.MULTILINE,
)
# The same line if the ping is unanswered. Skipping the other lines is much faster in a large cluster.
_UNANSWERED_PING = re.compile(r"\n(?P<id>\w+) \S+ \S+ \S+ (?P<ping_sent>[1-9]\d{0,14}) ", re.ASCII)
# Max lines in one CLUSTER NODES reply.
_MAX_LINES = 20_000
# Milliseconds allowed for a pong: a node that is busy with a slow command answers late.
_MAX_PONG_MS = 2000
# A `LineCache` is emptied once it has more lines than this.
_MAX_CACHED_LINES = 100_000
# The fields of INFO that clusterboot uses.
_INFO_FIELDS = {
    # Server
    "redis_version",
    "valkey_version",
    "run_id",
    "process_id",
    "tcp_port",
    "uptime_in_seconds",
    "server_time_usec",
    "cluster_enabled",
    "availability_zone",
    "module",
    # Replication
    "role",
    "master_host",
    "master_port",
    "master_link_status",
    "master_last_io_seconds_ago",
    "master_link_down_since_seconds",
    "master_sync_in_progress",
    "master_sync_read_bytes",
    "master_replid",
    "master_replid2",
    "master_repl_offset",
    "second_repl_offset",
    "slave_repl_offset",
    "connected_slaves",
    "min_slaves_good_slaves",
    "repl_backlog_active",
    "repl_backlog_size",
    # Memory
    "used_memory",
    "used_memory_dataset",
    "used_memory_startup",
    "maxmemory",
    "maxmemory_policy",
    "lazyfree_pending_objects",
    "mem_replication_backlog",
    "mem_aof_buffer",
    "mem_clients_normal",
    "mem_clients_slaves",
    "mem_not_counted_for_evict",
    "mem_cluster_slot_export",
    "number_of_libraries",
    # Persistence
    "loading",
    "rdb_bgsave_in_progress",
    "rdb_changes_since_last_save",
    "rdb_last_bgsave_status",
    "rdb_last_load_keys_expired",
    "rdb_last_load_keys_loaded",
    "rdb_last_save_time",
    "current_save_keys_total",
    "aof_enabled",
    "aof_base_size",
    "aof_current_size",
    "aof_last_bgrewrite_status",
    "aof_last_write_status",
    "aof_rewrite_in_progress",
    "aof_rewrite_scheduled",
    "aof_rewrites",
    # Clients
    "blocked_clients",
    "cluster_connections",
    "connected_clients",
    "maxclients",
    "paused_reason",
    "paused_timeout_milliseconds",
    # Statistics
    "blessed_keys",
    "instantaneous_ops_per_sec",
    "total_net_repl_input_bytes",
    "sync_full",
    "evicted_keys",
    "expired_keys",
    "expired_subkeys",
    "expired_fields",
    "errorstat_OOM",
    "unexpected_error_replies",
}

# A cache of lines, keyed by all fields except the ping and pong times, which differ in every reply.
LineCache = dict[tuple[str, ...], Peer]


def parse_nodes(text: str, cache: LineCache | None = None) -> tuple[Peer, ...]:
    """Return the lines of a CLUSTER NODES reply in the order given.

    Every line is added to `cache`, so that equal lines share one `Peer`: the N² lines of an N-node mesh cost
    about N objects. Raises ValueError with a readable message if a line cannot be parsed, if two lines have
    the same ID, or if there is not exactly one line for the node itself.
    """
    cache = {} if cache is None else cache
    if len(cache) > _MAX_CACHED_LINES:
        # Limits memory use when lines change in every reply.
        cache.clear()
    peers: list[Peer] = []
    for line in text.split("\n"):
        # The parts are: id, address, flags, primary, ping, pong, and the rest of the line.
        fields = line.split(" ", 6)
        key = (*fields[:4], *fields[6:])  # all but ping and pong
        peer = cache.get(key)
        if peer is None:
            if not line.strip():
                continue
            peer = _parse_peer(line.rstrip("\r").split(" "))
            cache[key] = peer
        peers.append(peer)
        if len(peers) > _MAX_LINES:
            raise ValueError(f"CLUSTER NODES has more than {_MAX_LINES} lines")
    own_lines = [peer for peer in peers if "myself" in peer.flags]
    if len(own_lines) != 1:
        raise ValueError(f"CLUSTER NODES has {len(own_lines)} lines with the flag myself instead of one")
    if len({peer.id for peer in peers}) != len(peers):
        raise ValueError("CLUSTER NODES has two lines with the same node ID")
    return tuple(peers)


def read_peers(node: str, text: str, cache: LineCache | None = None) -> tuple[Peer, ...]:
    """Like `parse_nodes`, but raise NodeFailed. `node` has sent the reply."""
    try:
        return parse_nodes(text, cache)
    except ValueError as error:
        raise odd_reply_error(node, str(error)) from error


def with_unlinked(peers: tuple[Peer, ...], links: Iterable[object]) -> tuple[Peer, ...]:
    """Return `peers`, and flag a peer as disconnected if CLUSTER LINKS shows no established link to it."""
    linked = {id_ for id_, established in link_states(links) if established}
    return with_disconnected(peers, {peer.id for peer in peers} - linked)


def link_states(links: Iterable[object]) -> Iterator[tuple[str, bool]]:
    """Yield the peer ID of each of a node's outbound links, and whether the link is established."""
    for link in parse_links(links, direction="to"):
        # An established link waits to read ("r"). One that is still connecting waits for no event.
        is_established = "r" in link.get("events", "")
        yield link.get("node", ""), is_established


def parse_links(links: Iterable[object], direction: str) -> Iterator[dict[str, str]]:
    """Yield the fields of each link "to" or "from" a peer in a node's CLUSTER LINKS reply."""
    for link in links:
        if not isinstance(link, list):
            continue
        words = [str(word) for word in link]  # names and values alternate
        fields = dict(zip(words[::2], words[1::2], strict=False))
        if fields.get("direction") == direction:
            yield fields


def with_silent(peers: tuple[Peer, ...], reply: str, cluster: Mapping[str, str]) -> tuple[Peer, ...]:
    """Return `peers`, and flag a peer as disconnected if it seems not to answer.

    This is a guess, for callers that have no CLUSTER LINKS reply. A peer that was dialed but has never
    answered is detected only after a few seconds.

    `reply` is the CLUSTER NODES reply that `peers` came from, and `cluster` has the CLUSTER INFO fields.
    """
    isolated = cluster.get("cluster_stats_messages_received") == "0"
    if isolated:
        return with_disconnected(peers, {peer.id for peer in peers})
    return with_disconnected(peers, silent_ids(reply))


def silent_ids(reply: str) -> set[str]:
    """Return the IDs of the nodes whose pong is overdue by more than a slow command would explain.

    `reply` is a reply to CLUSTER NODES.
    """
    cutoff_ms = _server_time(reply) - _MAX_PONG_MS
    return {id_ for id_, ping_ms in unanswered_pings(reply).items() if ping_ms < cutoff_ms}


def unanswered_pings(reply: str) -> dict[str, int]:
    """Return the time of each ping that awaits its pong, by the peer's ID, according to CLUSTER NODES."""
    return {id_: int(ping_ms) for id_, ping_ms, _ in _PING_PONG.findall(reply) if int(ping_ms)}


def recently_heard_ids(reply: str) -> set[str]:
    """Return the IDs of the nodes that have just sent a pong, according to CLUSTER NODES."""
    cutoff_ms = _server_time(reply) - _MAX_PONG_MS
    return {id_ for id_, _, pong_ms in _PING_PONG.findall(reply) if int(pong_ms) >= cutoff_ms}


def _server_time(reply: str) -> int:
    """Estimate the server's clock, in milliseconds, as the latest ping or pong time in CLUSTER NODES.

    The estimate is close, because a server pings some node every second.
    """
    times = []
    for _, ping_ms, pong_ms in _PING_PONG.findall(reply):
        times += [int(ping_ms), int(pong_ms)]
    return max(times, default=0)


def overdue_pong_ids(reply: str, view: View) -> frozenset[str]:
    """Return the IDs of the peers whose pong a node has awaited for longer than its node timeout.

    `reply` is the node's CLUSTER NODES reply. Only the node's own clock counts, which `view` has from INFO.
    """
    now_ms = to_int(view.info.get("server_time_usec", "")) // 1000
    cutoff_ms = now_ms - 1000 * view.node_timeout
    pings = _UNANSWERED_PING.findall(f"\n{reply}")
    return frozenset(id_ for id_, ping_ms in pings if int(ping_ms) < cutoff_ms)


def never_answered_ids(reply: str) -> set[str]:
    """Return the IDs of the nodes that were pinged but have never sent a pong, according to CLUSTER NODES."""
    return {id_ for id_, ping_ms, pong_ms in _PING_PONG.findall(reply) if int(ping_ms) and not int(pong_ms)}


def last_pong_times(reply: str, view: View) -> dict[str, float]:
    """Return when a node last heard from each unhealthy peer, in seconds since the node's own start.

    `reply` is the node's CLUSTER NODES reply. A server initializes every last-pong time to its start time, so
    the result is near 0 for a peer that has not answered since then. Each result is up to a second too high,
    because the server computes its uptime from two times in whole seconds.
    """
    lost = {peer.id for peer in view.peers if not peer.healthy}
    now_seconds = to_int(view.info.get("server_time_usec", "")) / 10**6  # 0 if INFO does not show it
    if not lost or not now_seconds:
        return {}
    started_at = int(now_seconds) - view.uptime
    pong_times = {}
    for id_, _, pong_ms in _PING_PONG.findall(reply):
        if id_ in lost:
            pong_times[id_] = int(pong_ms) / 1000 - started_at
    return pong_times


def with_disconnected(peers: tuple[Peer, ...], lost: Collection[str]) -> tuple[Peer, ...]:
    """Return `peers`, and flag a peer as disconnected if its ID is in `lost`, unless it is `myself`."""
    flagged = []
    for peer in peers:
        is_newly_lost = peer.connected and peer.id in lost
        if is_newly_lost and not peer.myself:
            flagged.append(peer._replace(connected=False))
        else:
            flagged.append(peer)
    return tuple(flagged)


def _parse_peer(fields: list[str]) -> Peer:
    if len(fields) < 8:
        raise ValueError(f"a line of CLUSTER NODES has {len(fields)} fields instead of 8")
    node_id, address_field, flag_text, primary, _ping, _pong, epoch, link, *other_fields = fields
    if not _ID.fullmatch(node_id):
        raise ValueError("a line of CLUSTER NODES does not start with a node ID")
    # The address field is ip:port@bus[,hostname[,aux=value…]].
    ip_and_ports, _, extras = address_field.partition(",")
    hostname, _, _ = extras.partition(",")
    ip_and_client_port, _, bus = ip_and_ports.partition("@")
    ip, _, port = ip_and_client_port.rpartition(":")
    flags = frozenset(flag_text.split(","))
    if "myself" in flags and flags.isdisjoint(("master", "slave")):
        raise ValueError("its own line of CLUSTER NODES has no known role")
    slot_fields = [field for field in other_fields if not _NAMED_FIELD.match(field)]
    if any(field.startswith("[") and not _OPEN_SLOT.fullmatch(field) for field in slot_fields):
        raise ValueError("CLUSTER NODES shows a slot in an unknown state")
    return Peer(
        id=node_id,
        ip=ip.strip("[]"),
        port=to_int(port),
        bus_port=to_int(bus),
        flags=flags,
        primary_id=primary if _ID.fullmatch(primary) else None,
        epoch=to_int(epoch),
        connected=link == "connected" or "myself" in flags,
        slots=union(Slots.parse(field) for field in slot_fields if not field.startswith("[")),
        migrating=_open_slots(slot_fields, "->-"),
        importing=_open_slots(slot_fields, "-<-"),
        hostname=hostname,
    )


def _open_slots(fields: list[str], arrow: str) -> tuple[tuple[int, str], ...]:
    """Return the slot and the other node's ID for every open slot, such as `[93->-ID]`."""
    open_slots = []
    for field in fields:
        if field.startswith("["):
            slot, has_arrow, other_id = field.strip("[]").partition(arrow)
            if has_arrow:
                open_slots.append((to_int(slot), other_id))
    return tuple(open_slots)


def _lines(replies: Iterable[object]) -> list[str]:
    return "\n".join(reply for reply in replies if isinstance(reply, str)).splitlines()


def parse_fields(*replies: object) -> dict[str, str]:
    """Return the `name:value` lines of INFO or CLUSTER INFO, skipping headings and malformed lines."""
    split_lines = (line.partition(":") for line in _lines(replies))
    return {name: value for name, colon, value in split_lines if colon}


def successful_calls(stats: Mapping[str, str], command: str) -> int:
    """Return how many calls of `command` did not fail, according to the fields of INFO commandstats."""
    line = stats.get(f"cmdstat_{command}", "")
    counts = parse_assignments(line.split(","))
    return max(0, to_int(counts.get("calls", "")) - to_int(counts.get("failed_calls", "")))


def rejected_calls(stats: Mapping[str, str], command: str) -> int:
    """Return how many calls of `command` were rejected without running, according to INFO commandstats."""
    line = stats.get(f"cmdstat_{command}", "")
    return to_int(parse_assignments(line.split(",")).get("rejected_calls", ""))


def has_succeeded(stats: Mapping[str, str], command: str) -> bool:
    """Return whether the fields of INFO commandstats show a call of `command` that did not fail."""
    return successful_calls(stats, command) > 0


def parse_client(line: str) -> dict[str, str]:
    """Return the fields in a line of CLIENT LIST."""
    return parse_assignments(line.split(" "))


def parse_assignments(assignments: Iterable[str]) -> dict[str, str]:
    """Return the values in `name=value` texts, by name."""
    values = {}
    for assignment in assignments:
        name, _, value = assignment.partition("=")
        values[name] = value
    return values


def parse_info(*replies: object) -> tuple[dict[str, str], dict[int, int]]:
    """Return the fields of INFO that clusterboot uses, and the number of keys by database.

    Key counts come from the keyspace section (`db0:keys=1,expires=0,…`), because DBSIZE counts only the
    selected database. The keyspace lines are also returned among the fields.

    `module` is the only field that INFO repeats, once per module. So its value here has all the module lines.
    """
    fields = parse_fields(*replies)
    if "module" in fields:
        fields["module"] = "\n".join(line for line in _lines(replies) if line.startswith("module:"))
    used_fields = {name: value for name, value in fields.items() if name in _INFO_FIELDS}
    key_counts = {}
    for name, value in fields.items():
        if not name.startswith("db"):
            continue
        database = name.removeprefix("db")
        counts = parse_assignments(value.split(","))
        if database.isdigit() and "keys" in counts:
            key_counts[to_int(database)] = to_int(counts["keys"])
            used_fields[name] = value
    return used_fields, key_counts


def parse_slot_stats(reply: object) -> dict[int, dict[str, int]]:
    """Return the statistics of each slot in a reply to CLUSTER SLOT-STATS, or {} for an error reply."""
    if not isinstance(reply, list):
        return {}
    stats = {}
    for entry in reply:
        match entry:
            case [int() as slot, list() as fields, *_]:
                pairs = zip(fields[::2], fields[1::2], strict=False)  # names and values alternate
                stats[slot] = {str(name): value for name, value in pairs if isinstance(value, int)}
    return stats
