"""Queries, counts and lists a node's keys in each of its databases.

Valkey 9 supports several databases in a cluster, and every command sees only the selected one.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from typing import TypeVar

from clusterboot.base.deadline import progress_counter
from clusterboot.base.slots import NO_SLOTS, Slots, leading_slots, slot_of
from clusterboot.core.nodes.parsing import parse_info
from clusterboot.core.nodes.views import View
from clusterboot.errors import NodeFailed, odd_reply_error
from clusterboot.wire.ask import Asker, Pacing, as_text, ask_atomically, ask_or_raise
from clusterboot.wire.replies import Command, Rejected, Reply, as_strings, raise_errors

ASKING: Command = ("ASKING",)
KEYSPACE: Command = ("INFO", "keyspace")
# The timeout for canceling a WATCH. It is short, so that a silent node cannot hold up a run that is stopping.
_UNWATCH_SECONDS = 1.0
_Item = TypeVar("_Item")


async def read_keyspace(fleet: Asker, view: View) -> dict[int, int]:
    """Return a node's current key count by database, or the counts in `view` if the node rejects INFO."""
    [reply] = await fleet.ask(view.name, KEYSPACE)
    return parse_keyspace(reply, view)


def parse_keyspace(reply: Reply, view: View) -> dict[int, int]:
    """Return the key count by database in a reply to KEYSPACE, or the counts in `view` for an error reply."""
    if isinstance(reply, Rejected):
        return dict(view.databases)
    _, keys_by_database = parse_info(reply)
    return keys_by_database


async def ask_in_db(
    fleet: Asker,
    name: str,
    database: int,
    *commands: Command,
    asking: bool = False,
    timeout: float | None = None,
    pacing: Pacing | None = None,
    tolerated: str = "",
    raw: bool = False,
) -> list[Reply]:
    """Run commands in one of a node's databases, then select 0 again.

    With `asking`, the node also answers for keys in slots that it is importing. If a key has just moved away
    during a slot move, the reply for that key is None. `raw` selects `Asker.ask_raw`.

    Raises NodeFailed if the node rejects a command. Two kinds of errors are returned among the replies
    instead: errors from MIGRATE or RESTORE-ASKING, and errors that match the pattern `tolerated`.
    """
    sent: Sequence[Command] = commands
    if asking:
        with_asking: list[Command] = []
        for command in commands:
            with_asking += (ASKING, command)
        sent = with_asking
    ask = fleet.ask_raw if raw else fleet.ask
    replies = await ask(name, *in_database(database, *sent), timeout=timeout, pacing=pacing)
    for index, reply in enumerate(replies):
        if isinstance(reply, Rejected) and reply.command not in ("MIGRATE", "RESTORE-ASKING"):
            # A source answers ASK for keys that it does not have (getNodeByQuery in cluster.c).
            if reply.startswith("ASK "):
                replies[index] = None
            else:
                raise_errors(name, reply, ignore=tolerated)  # a tolerated error stays among the replies
    if database != 0:
        replies = replies[1:-1]  # without the replies to SELECT
    if asking:
        replies = replies[1::2]  # without the replies to ASKING
    return replies


async def ask_per_key(
    fleet: Asker, name: str, database: int, command: str, keys: Iterable[str], *, asking: bool = True
) -> list[Reply]:
    """Like `ask_in_db`, but run a command such as "MEMORY USAGE" for each of `keys`."""
    words = tuple(command.split())
    commands = [(*words, key) for key in keys]
    return await ask_in_db(fleet, name, database, *commands, asking=asking, raw=True)


@asynccontextmanager
async def unwatch_on_exit(fleet: Asker, name: str) -> AsyncIterator[None]:
    """Cancel the block's WATCH on a node, however the block exits.

    The connection is shared, so a key that stayed watched would abort a later transaction. This sends an
    empty transaction, which has the same effect as UNWATCH. The documented ACL rules do not allow UNWATCH.
    """
    try:
        yield
    finally:
        with suppress(NodeFailed):  # a failure closes the connection, which also cancels WATCH
            await fleet.ask(name, ("MULTI",), ("EXEC",), timeout=_UNWATCH_SECONDS)


# Keys per pipeline. This limits the size of replies and how long other clients wait.
_BATCH_KEYS = 500
# Max keys to list with GETKEYSINSLOT, which has no cursor. A slot with more keys is listed with SCAN.
_MAX_LISTED_KEYS = 20_000
# One pipeline lists several slots, with up to this many keys in total. A round trip for each slot would take
# minutes.
_KEYS_PER_LISTING = 2000
# Max slots per pipeline.
_BATCH_SLOTS = 500


async def count_keys(fleet: Asker, view: View, slots: Slots) -> dict[int, int]:
    """Return the number of keys in each non-empty slot of `slots`, in the databases where `view` has keys.

    This changes nothing, so it misses the keys that some servers hide in slots that they do not own. Raises
    NodeFailed if the node does not answer or rejects a command.
    """
    totals: Counter[int] = Counter()
    note_progress = progress_counter("count", view.name, *view.databases)
    for database in used_databases(view):
        for batch in batches(list(slots), _BATCH_SLOTS):
            replies = await ask_in_db(fleet, view.name, database, *count_commands(batch), raw=True)
            totals.update(_keys_by_slot(batch, replies))
            note_progress()
    return dict(totals)


async def count_with_hidden_keys(fleet: Asker, view: View, slots: Slots) -> dict[int, int]:
    """Like `count_keys`, but also count hidden keys, by briefly setting their slots to importing.

    That changes the node, so only a run that holds the cluster's lock may call this.
    """
    hidden = slots - view.accessible_slots if view.hides_unowned_keys else NO_SLOTS
    totals = await count_keys(fleet, view, slots - hidden)
    note_progress = progress_counter("count hidden", view.name, *view.databases)
    # The node must import the slots from another primary, and any primary will do. If it knows no other
    # primary, skip these slots, because no other node owns them.
    other_primary_ids = [peer.id for peer in view.peers if not (peer.myself or peer.is_replica)]
    if view.key_count and other_primary_ids:
        for batch in batches(list(hidden), _BATCH_SLOTS):
            replies = await _count_hidden(fleet, view.name, batch, source_id=other_primary_ids[0])
            totals |= _keys_by_slot(batch, replies)
            note_progress()
    return totals


def _keys_by_slot(slots: Iterable[int], replies: Iterable[Reply]) -> dict[int, int]:
    counts = zip(slots, replies, strict=True)
    return {slot: keys for slot, keys in counts if isinstance(keys, int) and keys}


async def count_keys_by_db(fleet: Asker, view: View, slots: Slots) -> dict[int, dict[int, int]]:
    """Return the number of keys in each non-empty slot of `slots`, by database."""
    counts = {}
    for database, keys in view.databases.items():
        with_one_database = replace(view, databases={database: keys})
        counts[database] = await count_keys(fleet, with_one_database, slots)
    return counts


def in_database(database: int, *commands: Command) -> tuple[Command, ...]:
    """Wrap `commands` so that they run in `database` and leave the connection in database 0."""
    if database == 0:
        return commands  # avoid SELECT, which needs an extra permission
    return (("SELECT", str(database)), *commands, ("SELECT", "0"))


async def visible_counts(fleet: Asker, view: View, slots: Iterable[int]) -> list[int]:
    """Like `count_keys`, but in one request, and with a count for every slot, in order."""
    commands = count_commands(slots)
    totals = [0] * len(commands)
    for database in used_databases(view):
        replies = await ask_or_raise(fleet, view.name, *in_database(database, *commands), raw=True)
        counts = [reply for reply in replies if isinstance(reply, int)]  # drops the "OK" of each SELECT
        totals = [total + count for total, count in zip(totals, counts, strict=True)]
    return totals


async def select_rejection(fleet: Asker, name: str, database: int) -> Rejected | None:
    """Try to SELECT `database`, which must not be 0. Return the node's error, or None if it succeeds."""
    reply, _ = await fleet.ask(name, *in_database(database))  # SELECT it, and 0 again
    return reply if isinstance(reply, Rejected) else None


def used_databases(view: View) -> list[int]:
    """Return the databases in which a node has keys."""
    return sorted(database for database, keys in view.databases.items() if keys)


def batches(items: Sequence[_Item], size: int) -> Iterator[Sequence[_Item]]:
    """Yield `items` in order, at most `size` at a time."""
    return (items[start : start + size] for start in range(0, len(items), size))


def count_commands(slots: Iterable[int]) -> list[Command]:
    """Return the commands that count the keys in each of `slots`."""
    return [("CLUSTER", "COUNTKEYSINSLOT", str(slot)) for slot in slots]


def getkeys_commands(slots: Iterable[int], max_keys: int) -> list[Command]:
    """Return the commands that list at most `max_keys` keys of each of `slots`."""
    return [("CLUSTER", "GETKEYSINSLOT", str(slot), str(max_keys)) for slot in slots]


def setslot_commands(slots: Iterable[int], *arguments: str) -> list[Command]:
    """Return a `CLUSTER SETSLOT` command for each of `slots`, with `arguments` as the remaining arguments."""
    return [("CLUSTER", "SETSLOT", str(slot), *arguments) for slot in slots]


async def _count_hidden(fleet: Asker, name: str, slots: Iterable[int], source_id: str) -> list[Reply]:
    """Count the keys in slots that a node hides, by setting the slots to importing and back to stable.

    All of this runs in one transaction, so that a crash cannot leave a slot in importing state. A node with
    such a slot would reject all its clients as soon as the slot's owner failed over.
    """
    opening = setslot_commands(slots, "IMPORTING", source_id)
    closing = setslot_commands(slots, "STABLE")
    replies = await ask_atomically(fleet, name, *opening, *count_commands(slots), *closing, raw=True)
    # Ignore errors about slots that are in an atomic move. The keys that such a move has delivered so far
    # need not be counted, because they are deleted if the move fails.
    raise_errors(name, *replies, ignore="atomic slot migration")
    return replies[len(opening) : -len(closing)]  # only the counts


async def scan(fleet: Asker, name: str, database: int, count: int) -> AsyncIterator[list[str]]:
    """Yield all keys of one database, about `count` at a time."""
    cursor = "0"
    while True:
        [reply] = await ask_in_db(fleet, name, database, ("SCAN", cursor, "COUNT", str(count)), raw=True)
        if not (isinstance(reply, list) and len(reply) >= 2):
            raise odd_reply_error(name, "SCAN returned no cursor and keys")
        next_cursor, keys, *_ = reply
        yield as_strings(keys)
        cursor = as_text(next_cursor)
        if cursor in ("0", ""):
            return


async def iter_keys(
    fleet: Asker, name: str, database: int, slots: Slots, keys: Mapping[int, int], size: int = _BATCH_KEYS
) -> AsyncIterator[list[str]]:
    """Yield the keys in `slots` of one database, about `size` at a time; `keys` is the key count per slot.

    Each batch is reported as progress to the run's deadline.
    """
    note_progress = progress_counter("list", name, database, slots)
    crowded = {slot for slot in slots if keys.get(slot, 0) > _MAX_LISTED_KEYS}
    # First use GETKEYSINSLOT for the slots that are not crowded, one group of slots per pipeline.
    remaining = [slot for slot in slots if keys.get(slot) and slot not in crowded]
    keys_per_group = max(size, _KEYS_PER_LISTING)
    while remaining:
        group = leading_slots(remaining[:_BATCH_SLOTS], keys, limit=keys_per_group)
        del remaining[: len(group)]
        commands = getkeys_commands(group, max_keys=_MAX_LISTED_KEYS)
        replies = await ask_in_db(fleet, name, database, *commands, raw=True)
        note_progress()
        listed: list[str] = []
        for reply in replies:
            listed += as_strings(reply)
        for part in batches(listed, size):
            yield list(part)
            note_progress()
    # Then scan the whole database for the keys in the crowded slots.
    if crowded:
        async for batch in scan(fleet, name, database, count=min(size, _KEYS_PER_LISTING)):
            note_progress()
            yield [key for key in batch if slot_of(key) in crowded]


def restore_ttl(pttl: Reply) -> int:
    """Convert a reply to PTTL into the TTL that RESTORE takes, for which 0 means no TTL."""
    if not isinstance(pttl, int) or pttl < 0:
        return 0
    return max(1, pttl)  # PTTL replies 0 in a key's last millisecond


async def add_missing_keys(
    fleet: Asker, name: str, database: int, keys: Sequence[str], values: Sequence[Reply]
) -> frozenset[str]:
    """Write `keys` to a node without overwriting existing keys, and return the keys that were written.

    `values` has two replies for each key: the reply to PTTL, then the reply to DUMP. Raises NodeFailed if the
    node rejects a key, unless the reason is that the key already exists.
    """
    sent_keys = []
    commands = []
    ttls = values[::2]
    dumps = values[1::2]
    for key, ttl, dump in zip(keys, ttls, dumps, strict=True):
        if dump is None:
            continue  # the key has expired
        sent_keys.append(key)
        commands.append(("RESTORE-ASKING", key, str(restore_ttl(ttl)), as_text(dump)))
    replies = await ask_in_db(fleet, name, database, *commands)
    raise_errors(name, *replies, ignore="^BUSYKEY")
    return frozenset(key for key, reply in zip(sent_keys, replies, strict=True) if reply == "OK")
