"""Checks key counts: whether all keys of a server were read, and whether a replica has its primary's keys."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import replace

from clusterboot.base.wording import with_verb
from clusterboot.core.nodes.parsing import parse_fields, parse_info
from clusterboot.core.nodes.views import View, to_int
from clusterboot.data.session import Session
from clusterboot.errors import NodeFailed, Problem, node_problem, warning
from clusterboot.wire.ask import (
    COMMAND_STATS,
    Asker,
    as_text,
    ask_each,
    ask_or_raise,
    poll_while,
)

# Expired fields count too, because a hash is deleted when its last field expires. Redis and Valkey have
# different names for the counter of expired fields.
EXPIRY_COUNTERS = ("expired_keys", "expired_subkeys", "expired_fields")
# These counters grow when a replica evicts a key or rejects a command from its primary. The replica's offset
# does not show such drift, because the offset still advances.
DRIFT_COUNTERS = ("evicted_keys", "unexpected_error_replies")
_EXPIRING = re.compile(r"(?:expires|subexpiry|keys_with_volatile_items)=(\d{1,19})")
_FLUSH_CALLS = re.compile(r"cmdstat_(?:flushall|flushdb|sflush|cluster\|flushslot):(?:.*,)?calls=(\d{1,19})")
# While a flush is freeing memory, both of these INFO fields are above 0.
_FLUSHING_FIELDS = ("lazyfree_pending_objects", "blocked_clients")
# Max seconds to wait for such a flush.
_FLUSH_SECONDS = 5.0
# Max attempts to compare a replica's key count with its primary's.
_MAX_COMPARISONS = 20


def increase(before: View, after: View, *counters: str) -> int:
    """Return the total growth of these INFO counters.

    If a counter has dropped, CONFIG RESETSTAT has restarted it at 0, so its new value counts as its growth.
    """
    total = 0
    for name in counters:
        old = to_int(before.info.get(name, ""))
        new = to_int(after.info.get(name, ""))
        was_reset = new < old
        total += new if was_reset else new - old
    return total


def expiring_keys(view: View) -> int:
    """Return an upper bound on how many of a server's keys have a TTL or contain a field with a TTL."""
    keyspace_text = " ".join(view.info.get(f"db{number}", "") for number in view.databases)
    return sum(int(count) for count in _EXPIRING.findall(keyspace_text))


def is_wide_gap(missing: int, total: int) -> bool:
    """Return whether more keys are missing than ordinary writes between two counts would explain."""
    # Allow 1% of the keys. Among few keys, a few writes are already more than that, so allow at least 100
    # keys, or half of all keys if that is less.
    min_allowance = min(100, total / 2)
    allowance = max(total / 100, min_allowance)
    return missing > allowance


async def with_fresh_info(fleet: Asker, view: View, timeout: float | None = None) -> View:
    """Return the view with the server's current INFO and key counts. Raises NodeFailed."""
    [reply] = await ask_or_raise(fleet, view.name, ("INFO",), timeout=timeout)
    info, databases = parse_info(reply)
    return replace(view, info=info, databases=databases)


async def count_flushes(fleet: Asker, views: Iterable[View]) -> dict[str, int]:
    """Return how often each server has been flushed. Raises NodeFailed."""
    names = [view.name for view in views]

    async def is_flushing() -> bool:
        # Since Redis 7.4, a flush blocks its client while the memory is freed. The server counts the flush
        # only afterward, so wait for a running flush before reading the counts.
        replies = await ask_each(fleet, names, ("INFO",))
        for reply in replies.values():
            info = parse_fields(reply)
            if all(to_int(info.get(field, "")) for field in _FLUSHING_FIELDS):
                return True
        return False

    await poll_while(is_flushing, _FLUSH_SECONDS)
    stats = await ask_each(fleet, names, COMMAND_STATS)
    flushes = {}
    for name, reply in stats.items():
        calls_per_command = _FLUSH_CALLS.findall(as_text(reply))
        flushes[name] = sum(int(calls) for calls in calls_per_command)
    return flushes


async def check_replica_keys(session: Session, primary: View, replica: View) -> bool:
    """Return whether a replica is known to have as many keys as its primary. Warn if it has fewer.

    Two key counts can be compared exactly only if they were read at the same replication offset. While
    clients write, that may never happen. So the primary is read both before and after the replica. The
    replica also passes if its count lies within the range of the primary's counts, and it has never evicted a
    key.
    """
    fleet = session.fleet
    with suppress(NodeFailed):
        primary_samples = [await with_fresh_info(fleet, primary)]
        for _ in range(_MAX_COMPARISONS):
            replica = await with_fresh_info(fleet, replica)
            primary_samples.append(await with_fresh_info(fleet, primary))
            if not replica.in_sync:
                return False
            primary_keys_by_offset = _key_counts_by_offset(primary_samples)
            # This is the primary's count at the replica's offset, if a sample was taken at that offset.
            exact = primary_keys_by_offset.get(replica.repl_offset)
            if exact is not None:
                if replica.key_count < exact:
                    finding = f"the replica {replica.name} has only {replica.key_count:,} of the {exact:,} "
                    finding += f"keys on {primary.name}"
                    session.warn([drift_warning(finding, replica)])
                return replica.key_count == exact
            primary_counts = primary_keys_by_offset.values()
            in_range = min(primary_counts) <= replica.key_count <= max(primary_counts)
            evicted_keys = to_int(replica.info.get("evicted_keys", ""))
            if in_range and not evicted_keys:
                return True
    return False  # a node has failed, or no comparison was conclusive


def _key_counts_by_offset(primary_samples: Iterable[View]) -> dict[int, int]:
    counts = {}
    for sample in primary_samples:
        offset = to_int(sample.info.get("master_repl_offset", ""))
        counts[offset] = sample.key_count
    return counts


def drift_warning(finding: str, replica: View) -> Problem:
    """Return the warning about a replica that is in sync, but lacks keys."""
    hint = "check its log; it needs its primary's modules and commands, and 'replica-ignore-maxmemory yes'. "
    hint += "Then force a full sync, as 'clusterboot explain replica-lacks-keys' shows"
    return warning(
        "replica-lacks-keys", f"{finding}, so a failover would lose keys.", replica.name, hint=hint
    )


def flush_problem(names: Sequence[str]) -> Problem:
    """Return the problem for servers that were flushed during a restore."""
    message = f"{with_verb(names, 'was')} flushed during the restore, so keys may be missing."
    return node_problem("keys-missing", message, names[0], hint="find out who sent FLUSHALL or FLUSHDB")
