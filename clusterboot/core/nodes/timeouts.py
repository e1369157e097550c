"""Picks the cluster-node-timeout that nodes get while they form a cluster. Pure.

A node pings every other node once per half timeout, so a low timeout spreads role changes faster. But a node
also drops and reopens any link that has no pong after half its timeout, and a new cluster opens all its links
within seconds. Two cores manage about 6,000 links per second, but only about 100 with TLS. If the timeout is
too low for that work, the nodes spend all their time reconnecting.

So large, busy or TLS clusters get a high timeout instead, which may be above a node's original value. That
timeout is lowered only briefly, to trigger a round of pings (`up/nudges`). All timeouts are in milliseconds.
"""

from __future__ import annotations

from math import ceil

# Every timeout that a run sets ends in these digits, to distinguish it from one that a user has set since.
# The digits alone prove nothing, because a user's timeout may end in them too.
TIMEOUT_SUFFIX = 37
# Setting this timeout for a moment makes a node ping all other nodes.
NUDGE_TIMEOUT_MS = 1000 + TIMEOUT_SUFFIX
# How long a node keeps NUDGE_TIMEOUT_MS. A node decides every 100 ms which nodes to ping (clusterCron).
NUDGE_SECONDS = 0.15

# Without TLS, up to this many nodes open their links fast enough for a low timeout, unless they are busy.
FEW_NODES = 80
# Up to this many new nodes on one machine can afford this timeout, with which they ping at every tick.
_TINY_CLUSTER = 16
_TINY_CLUSTER_TIMEOUT_MS = 100 + TIMEOUT_SUFFIX
# How fast two cores open links.
_LINKS_PER_MS = 6
# Large or busy clusters get at least this timeout. Only the cost of TLS leads to a high timeout below it.
BUSY_TIMEOUT_MS = 14_000
_MAX_TIMEOUT_MS = 60_000
# The shortest lifetime of a handshake, in seconds.
_MIN_HANDSHAKE_SECONDS = 1.0
# How many links a node can open in the time that the run needs to lower its timers (measured).
_LINKS_PER_LOWERING = 8
# Opening a link and getting a pong takes two round trips, which must fit into half of the timeout. The fifth
# is for the servers' tick.
_ROUND_TRIPS_PER_TIMEOUT = 5
# The seconds that a run allows for each TLS link by default: five times what two idle cores need.
_ALLOWED_SECONDS_PER_TLS_LINK = 0.04


def first_timeout(node_count: int, tls_link_seconds: float = 0.0, *, no_clients: bool = False) -> int:
    """Return the timeout with which `node_count` nodes start.

    `tls_link_seconds` is the time that one core needs for a link, or 0 if the cluster bus does not use TLS.
    `no_clients` is `UpRequest.no_clients`.
    """
    if no_clients and not tls_link_seconds and node_count <= _TINY_CLUSTER:
        return _TINY_CLUSTER_TIMEOUT_MS
    # Allow twice the time that opening all links takes, because they must be open within half of the timeout.
    # Assume that the nodes share two cores. On separate hosts, the higher timeout costs only a few nudges.
    tls_ms = int(1000 * tls_link_seconds * _link_count(node_count))
    if node_count > FEW_NODES:
        plain_ms = 2 * node_count**2 // _LINKS_PER_MS
        return _clamp_with_suffix(max(plain_ms, tls_ms))
    if tls_ms and node_count > 16:
        # This many links take seconds, in which other load may start. The nodes are nudged in any case, so a
        # wider margin costs no time.
        return _clamp_with_suffix(3 * tls_ms)
    if not is_high(tls_ms):
        # So few links need no margin, because gossip reveals them over several ticks anyway. And a timeout
        # above 0.5 s would delay the moment at which the primaries serve clients.
        tls_ms //= 2
    low_ms = 300 if node_count <= 16 else 900
    needed_ms = min(max(low_ms, tls_ms), _MAX_TIMEOUT_MS)
    return needed_ms // 100 * 100 + TIMEOUT_SUFFIX


def timeout_for_distance(round_trip_seconds: float) -> int:
    """Return the lowest timeout with which nodes that are this far apart keep their links."""
    needed_ms = _ROUND_TRIPS_PER_TIMEOUT * 1000 * round_trip_seconds
    hundreds = ceil((needed_ms - TIMEOUT_SUFFIX) / 100)
    return hundreds * 100 + TIMEOUT_SUFFIX


def is_high(timeout: int) -> bool:
    """Whether nodes with this timeout ping each other so rarely that they need nudges."""
    return timeout > NUDGE_TIMEOUT_MS


def tls_forming_seconds(node_count: int) -> float:
    """Return the time to allow by default for `node_count` nodes to open their TLS links."""
    return float(round(_ALLOWED_SECONDS_PER_TLS_LINK * _link_count(node_count)))


def _link_count(node_count: int) -> int:
    return node_count * (node_count - 1)  # each node opens its own link to every other


def raised_timeout(timeout: int, answer_seconds: float) -> int | None:
    """Return a higher timeout if the nodes' replies are too slow for `timeout`, otherwise None."""
    # A node drops a link after half its timeout without a pong. But a reply that is fast enough for the
    # shortest handshake never counts as too slow.
    half_timeout_seconds = timeout / 2 / 1000
    if answer_seconds > max(half_timeout_seconds, _MIN_HANDSHAKE_SECONDS):
        return _clamp_with_suffix(4 * timeout)
    return None


def expected_answer_seconds(node_count: int, lowering_seconds: float) -> float:
    """Return how long `node_count` nodes will take to reply while they open their links.

    `lowering_seconds` is how long it took to lower a typical node's timers. The estimate is valid if the
    nodes share one host.
    """
    return node_count * lowering_seconds / _LINKS_PER_LOWERING


def _clamp_with_suffix(timeout: int) -> int:
    """Clamp `timeout` to the range for busy nodes, round down to seconds, and add `TIMEOUT_SUFFIX`."""
    clamped = min(max(timeout, BUSY_TIMEOUT_MS), _MAX_TIMEOUT_MS)
    whole_seconds = clamped // 1000
    return whole_seconds * 1000 + TIMEOUT_SUFFIX


def relaxed_timeout(timeout: int) -> int:
    """Return four times a low `timeout`, for nodes that are too busy for it.

    Unlike the result of `raised_timeout`, this one is not clamped to the range for busy nodes.
    """
    without_suffix = timeout - timeout % 100  # the suffix is the last two digits
    return 4 * without_suffix + TIMEOUT_SUFFIX
