"""Picks the high cluster-node-timeout that large or busy clusters get while they form. Pure.

A new cluster opens all its links within seconds, and two cores manage about 6,000 links per second. A node
drops and reopens any link that has no pong after half its timeout. If the timeout is too low for the number
of nodes, the nodes spend all their time reconnecting. So here a run may raise a node's timeout above its
original value. All timeouts are in milliseconds.
"""

from __future__ import annotations

# Every timeout that a run sets ends in these digits, to distinguish it from one that a user has set since.
# The digits alone prove nothing, because a user's timeout may end in them too.
TIMEOUT_SUFFIX = 37
# Setting this timeout for a moment makes a node ping all other nodes.
NUDGE_TIMEOUT_MS = 1000 + TIMEOUT_SUFFIX
# How long a node keeps NUDGE_TIMEOUT_MS. A node decides every 100 ms which nodes to ping (clusterCron).
NUDGE_SECONDS = 0.15

# A cluster of up to this many nodes opens its links fast enough for a low timeout, unless the nodes are busy.
_FEW_NODES = 80
# How fast two cores open links.
_LINKS_PER_MS = 6
# The range of a high timeout.
_MIN_TIMEOUT_MS = 14_000
_MAX_TIMEOUT_MS = 60_000
# The shortest lifetime of a handshake, in seconds.
_MIN_HANDSHAKE_SECONDS = 1.0
# How many links a node can open in the time that the run needs to lower its timers (measured).
_LINKS_PER_LOWERING = 8


def high_timeout(node_count: int) -> int:
    """Return the initial timeout for `node_count` nodes; 0 if there are few enough for a low timeout."""
    if node_count <= _FEW_NODES:
        return 0
    links = node_count**2
    # Allow twice the time that opening all links takes, because they must be open within half of the timeout.
    return _clamp_with_suffix(2 * links // _LINKS_PER_MS)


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
    """Clamp `timeout` to the range of a high timeout, round down to seconds, and add `TIMEOUT_SUFFIX`."""
    clamped = min(max(timeout, _MIN_TIMEOUT_MS), _MAX_TIMEOUT_MS)
    whole_seconds = clamped // 1000
    return whole_seconds * 1000 + TIMEOUT_SUFFIX


def relaxed_timeout(timeout: int) -> int:
    """Return four times a low `timeout`, for nodes that are too busy for it.

    Unlike the result of `raised_timeout`, this one is not clamped to the range of a high timeout.
    """
    without_suffix = timeout - timeout % 100  # the suffix is the last two digits
    return 4 * without_suffix + TIMEOUT_SUFFIX
