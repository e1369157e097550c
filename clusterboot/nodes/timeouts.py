"""The high cluster-node-timeout that nodes get while they form a cluster, if they are many or busy. Pure.

All links of a new cluster are made within seconds of each other, and two cores make some 6,000 in a second. A
node drops a link that has no pong after half its timeout, and makes it again. With a timeout that is too low
for their number, nodes spend all their time reconnecting. So the high timeout is set even where a node's own
one is lower. All timeouts are in milliseconds.
"""

from __future__ import annotations

# The last digits of every timeout that a run sets: they distinguish it from one that a user has set since
# then. Alone they prove nothing, since a user may have such a timeout.
ENDING = 37
# The timeout with which a node pings all others, and for how many seconds it has that timeout in place of the
# high one: it decides every 100 ms which nodes to ping (clusterCron).
NUDGE, NUDGE_SECONDS = 1000 + ENDING, 0.15

# Up to this many nodes make their links fast enough for a low timeout, unless they are busy.
_FEW_NODES = 80
_LEAST, _MOST = 14_000, 60_000
# The shortest lifetime of a handshake, in seconds.
_HANDSHAKE = 1.0
# Lowering the timers of a node takes this many times as long as making a link, as measured.
_LINKS_PER_LOWERING = 8


def high_timeout(count: int) -> int:
    """Return the timeout that `count` nodes start with; 0 if they are few, and get a low one."""
    return _bounded(count**2 // 3) if count > _FEW_NODES else 0


def raised(timeout: int, answer_seconds: float) -> int | None:
    """Return a high timeout for nodes whose answers come too late for `timeout`; None if they do not."""
    return _bounded(4 * timeout) if answer_seconds > max(timeout / 2000, _HANDSHAKE) else None


def expected_answer_seconds(count: int, lowering_seconds: float) -> float:
    """Return how long `count` nodes will need for an answer while they make their links.

    That is an estimate from how long it took to lower their timers, which holds if they share one machine.
    """
    return count * lowering_seconds / _LINKS_PER_LOWERING


def _bounded(timeout: int) -> int:
    return min(max(timeout, _LEAST), _MOST) // 1000 * 1000 + ENDING
