"""What a source's statistics say about its clients: how much they write, and with which commands. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from clusterboot.base.wording import MEGABYTE, join_words, megabytes
from clusterboot.core.goal.standalone import HASH_TAG_HINT, SAME_SLOT_LIMIT, with_call_count
from clusterboot.core.nodes.views import to_int
from clusterboot.data.migrate.writes import CommandTable
from clusterboot.data.results import BacklogCover, WriteRate
from clusterboot.errors import Problem, warning

# Above these rates, a migration on two cores has little time left to copy and compare.
_FOLLOWED = WriteRate(writes=20_000, size=25 * MEGABYTE)
# These pop from the first of several keys that is not empty. The feed shows only a pop from that one key.
_POPS_FROM_SEVERAL = frozenset(b"BLPOP BRPOP BZPOPMIN BZPOPMAX LMPOP BLMPOP ZMPOP BZMPOP".split())
# Redis 6.2 describes this command as if it could name several keys.
_SINGLE_KEY = frozenset([b"MEMORY"])
_SCRIPT_CALLS = ("eval", "evalsha", "fcall")


class Statistics(NamedTuple):
    """A primary's INFO `fields`, and the number of `calls` of each command."""

    fields: Mapping[str, str]
    calls: Mapping[str, int]


def _table_name(command: str) -> bytes:
    """Return the name in a `CommandTable` for a name in INFO."""
    return command.upper().encode(errors="replace")


def write_calls(before: Statistics, after: Statistics, table: CommandTable) -> int:
    """Return how many write commands a node has run between two readings."""
    total = 0
    for command, calls in after.calls.items():
        if _table_name(command) in table.writes:
            total += max(0, calls - before.calls.get(command, 0))
    return total


def write_rate(before: Statistics, after: Statistics, seconds: float, table: CommandTable) -> WriteRate:
    """Estimate what a primary has replicated between two readings, or would have if it had a replica."""

    def growth(field: str) -> int:
        return max(0, to_int(after.fields.get(field, "")) - to_int(before.fields.get(field, "")))

    writes = write_calls(before, after, table)
    # A call that changes nothing, such as a pop from an empty queue, is not replicated. The count of changes
    # shows that, unless a save has just reset it.
    if not growth("rdb_last_save_time"):
        writes = min(writes, growth("rdb_changes_since_last_save"))
    writes += growth("expired_keys") + growth("evicted_keys")
    if not writes:
        return WriteRate(writes=0, size=0)
    if before.fields.get("repl_backlog_active") == "1":
        size = growth("master_repl_offset")
        is_size_known = True
    else:
        # The offset stands still, so count all commands. Those that read are short. But a script replicates
        # the writes that it makes, which may be much longer than its call.
        size = growth("total_net_input_bytes")
        is_size_known = all(after.calls.get(name) == before.calls.get(name) for name in _SCRIPT_CALLS)
    return WriteRate(writes=round(writes / seconds), size=round(size / seconds), is_size_known=is_size_known)


def backlog_cover(primaries: Sequence[Statistics], rates: Sequence[WriteRate]) -> BacklogCover | None:
    """Return how long the primaries' replication backlogs last at these rates.

    Returns None if there are no writes, or if their size is unknown.
    """
    if not all(rate.is_size_known for rate in rates):
        return None
    seconds = [
        to_int(primary.fields.get("repl_backlog_size", "")) / rate.size
        for primary, rate in zip(primaries, rates, strict=True)
        if rate.size
    ]
    if not seconds:
        return None
    return BacklogCover(seconds=min(seconds), size_for_a_minute=60 * max(rate.size for rate in rates))


def rate_warnings(rate: WriteRate) -> Iterator[Problem]:
    """Yield a warning if the source gets more writes than clusterboot is known to follow."""
    if rate.writes > _FOLLOWED.writes:
        amount = f"{rate.writes:,} writes"
    elif rate.size > _FOLLOWED.size:
        amount = f"{megabytes(rate.size)} of writes"
    else:
        return
    message = f"the source gets {amount} a second, and clusterboot may not keep up."
    hint = "migrate at a quieter time, from an idle machine near the servers"
    yield warning("too-many-writes", message, hint=hint)


def multi_key_warnings(
    node: str, calls: Mapping[str, int], table: CommandTable, *, has_feed: bool
) -> Iterator[Problem]:
    """Yield a warning if the clients of a standalone server use commands that can name several keys.

    A feed shows whether the keys of a write really are in different slots. So with `has_feed`, this names
    only the commands that a feed hides.
    """
    limited = (table.multi_key | {b"MULTI"}) - _SINGLE_KEY
    if has_feed:
        limited &= table.reads | _POPS_FROM_SEVERAL
    used = [command for command in calls if _table_name(command) in limited]
    if used:
        # Name them all, because even the rarest may be a worker's main loop.
        used.sort(key=lambda command: -calls[command])
        listed = join_words([with_call_count(command, calls[command]) for command in used])
        message = f"clients use {listed}. In a cluster, {SAME_SLOT_LIMIT}."
        yield warning("commands-limited", message, node, hint=HASH_TAG_HINT)
