"""Finds keys that clients cannot reach, because they are in slots that their node neither owns nor imports.

A failover in the middle of a move leaves such keys, and so does DELSLOTS. Newer servers delete them
(`View.deletes_unowned_keys`). Redis 8.4 and later also hide them from COUNTKEYSINSLOT, GETKEYSINSLOT and
SCAN. INFO keyspace still includes them in its total. So this module takes that total and subtracts the keys
in the slots that the node owns or imports.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Iterator, Mapping

from clusterboot.base.causes import Cause
from clusterboot.base.command_lines import REBALANCE
from clusterboot.base.slots import ALL_SLOTS
from clusterboot.base.wording import count_of
from clusterboot.core.keys import node_keys
from clusterboot.core.nodes.memory import memory_and_limit
from clusterboot.core.nodes.parsing import parse_fields, parse_info, parse_slot_stats
from clusterboot.core.nodes.views import View, Views, to_int
from clusterboot.core.plan.steps import AddSlots, Step
from clusterboot.core.safety.held_syncs import OLD_KEYS_CAUTION
from clusterboot.errors import Kind, NodeFailed, Problem, refusal, warning
from clusterboot.wire.ask import CLUSTER_INFO, DBSIZE, Asker, ask_atomically
from clusterboot.wire.replies import Command, Rejected, explain_reply, raise_errors

# Count twice and use the lower number. A single count can be too high, because slots may move and replies may
# be delayed.
_COUNT_ROUNDS = 2
# The bytes of server memory to allow for the queued commands of a transaction that counts keys in all slots.
_TRANSACTION_BYTES = 5_000_000
# A node reports only the slots that it owns. It counts their keys even without cluster-slot-stats-enabled.
_OWN_SLOT_STATS: Command = ("CLUSTER", "SLOT-STATS", "SLOTSRANGE", "0", "16383")


async def count_unserved_keys(fleet: Asker, views: Iterable[View]) -> dict[str, int]:
    """Return the number of unreachable keys on each primary that has any.

    A primary is skipped while an atomic move is adding or deleting its keys. Changes nothing. Raises
    NodeFailed if a node does not answer or rejects a command.
    """
    primaries = [view for view in views if view.key_count and not view.me.is_replica]
    totals = await asyncio.gather(*(_count_on_node(fleet, view) for view in primaries))
    return {view.name: keys for view, keys in zip(primaries, totals, strict=True) if keys}


async def primaries_in_doubt(fleet: Asker, views: Iterable[View]) -> list[View]:
    """Return the primaries for which `count_unserved_keys` may find keys. Raises NodeFailed.

    That function sends each node thousands of commands, which is too many for a check that runs all day. This
    one sends four, and clears a healthy node that has CLUSTER SLOT-STATS (Redis 8.2, Valkey 8.0).
    """
    primaries = [view for view in views if view.key_count and not view.me.is_replica]
    cleared = await asyncio.gather(*(_owns_all_keys(fleet, view.name) for view in primaries))
    return [view for view, is_cleared in zip(primaries, cleared, strict=True) if not is_cleared]


async def _owns_all_keys(fleet: Asker, name: str) -> bool:
    """Whether the keys in a node's own slots add up to its total. False if it rejects a command."""
    keyspace, stats = await ask_atomically(fleet, name, node_keys.KEYSPACE, _OWN_SLOT_STATS, raw=True)
    if isinstance(keyspace, Rejected) or not isinstance(stats, list):
        return False
    _, keys_by_database = parse_info(keyspace)
    owned_keys = sum(fields.get("key-count", 0) for fields in parse_slot_stats(stats).values())
    return owned_keys == sum(keys_by_database.values())


async def _count_on_node(fleet: Asker, view: View) -> int:
    """Return the number of unreachable keys on a node. Any count may be too high, so the lowest is used."""
    upper_bound = view.key_count
    used, limit = memory_and_limit(view)
    nearly_full = used and limit and used + _TRANSACTION_BYTES > limit
    other_slots = ALL_SLOTS - view.accessible_slots
    if nearly_full and view.hides_unowned_keys and await _owns_all_keys(fleet, view.name):
        return 0  # the transaction in `_count_once` would make this node evict keys
    has_most_slots = len(view.accessible_slots) > len(other_slots)
    if (nearly_full or has_most_slots) and not view.hides_unowned_keys:
        # The transaction in `_count_once` would make this node evict keys, or would block it for
        # milliseconds. So first count the keys in `other_slots` without a transaction. If there are none,
        # `_count_once` is skipped.
        upper_bound = sum(await node_keys.visible_counts(fleet, view, other_slots))
    for _ in range(_COUNT_ROUNDS):
        if upper_bound == 0:
            break
        count = await _count_once(fleet, view)
        upper_bound = min(upper_bound, count)
    return upper_bound


async def _count_once(fleet: Asker, view: View) -> int:
    """Count a node's unreachable keys, with one transaction per database; 0 during an atomic move."""
    count_commands = node_keys.count_commands(view.accessible_slots)
    size_command = DBSIZE if view.hides_info else node_keys.KEYSPACE
    unserved = 0
    for database in node_keys.used_databases(view):
        commands = node_keys.in_database(database, size_command, *count_commands)
        state, *replies = await ask_atomically(fleet, view.name, CLUSTER_INFO, *commands, raw=True)
        raise_errors(view.name, state, *replies)
        if _is_migrating(parse_fields(state)):
            return 0
        if database != 0:
            replies = replies[1:-1]  # without the replies to SELECT
        size_reply, *count_replies = replies
        if isinstance(size_reply, int):  # the reply to DBSIZE
            total_keys = size_reply
        else:
            _, keys_by_database = parse_info(size_reply)
            total_keys = keys_by_database.get(database, 0)
        accessible_keys = sum(reply for reply in count_replies if isinstance(reply, int))
        unserved += max(0, total_keys - accessible_keys)
    return unserved


def _is_migrating(state: Mapping[str, str]) -> bool:
    """Whether an atomic move on Redis is importing keys into unowned slots, or is deleting the moved keys."""
    fields = ("active_tasks", "active_trim_running")
    return any(to_int(state.get(f"cluster_slot_migration_{field}", "")) for field in fields)


def unserved_warnings(views: Views, unserved_keys: Mapping[str, int]) -> Iterator[Problem]:
    """Yield a warning for each node that has unreachable keys."""
    hint = f"run '{REBALANCE}' with this topology to recover or save these keys"
    for name, total in unserved_keys.items():
        keys_phrase = f"{count_of(total, 'key')} that clients cannot reach, in slots that it does not own"
        deletion_note = ""
        if views[name].deletes_unowned_keys:
            deletion_note = ". It may delete such keys the next time it starts"
        caution = "" if views[name].me.slots else f". {OLD_KEYS_CAUTION}"
        message = f"{name} has {keys_phrase}{deletion_note}."
        yield warning("keys-unserved", message, name, hint=f"{hint}{caution}", kind=Kind.KEYS_UNSERVED)


def unchecked_warnings(failed: NodeFailed) -> Iterator[Problem]:
    """Yield a warning for each node that could not be checked for unreachable keys."""
    for problem in failed.problems:
        message = f"{problem.node} may have keys in slots that it does not own: {problem.message}"
        kind = Kind.NOT_PERMITTED if problem.cause in Cause.FORBIDDEN else Kind.OTHER
        yield warning("keys-unchecked", message, problem.node, kind=kind, **problem.remedy)


# Max slots per pipeline when keys are counted.
_BATCH_SLOTS = 1000


async def keys_elsewhere_problems(
    fleet: Asker, steps: Iterable[Step], nodes: Collection[str], unserved_keys: Mapping[str, int]
) -> list[Problem]:
    """Return a problem for each of `nodes` that has keys in a slot that `steps` would give to another node.

    This happens after DELSLOTS on a node with keys. Clients would no longer find those keys.

    `unserved_keys` is the result of `count_unserved_keys`: for each node, the number of keys in slots that
    the node does not own. It is needed because some servers hide those keys from COUNTKEYSINSLOT.
    """
    additions = [step for step in steps if isinstance(step, AddSlots)]

    async def check_node(node: str) -> list[Problem]:
        foreign_slots: list[tuple[int, str]] = []  # with their new owners
        for step in additions:
            if step.node != node:
                foreign_slots += [(slot, step.node) for slot in step.slots]
        for batch in node_keys.batches(foreign_slots, _BATCH_SLOTS):
            commands = node_keys.count_commands(slot for slot, _ in batch)
            replies = await fleet.ask_raw(node, *commands)
            for (slot, new_owner), reply in zip(batch, replies, strict=True):
                if isinstance(reply, Rejected):
                    return [explain_reply(reply, node)]
                if reply:  # the number of keys in the slot
                    keys_phrase = f"keys in slot {slot}, which is unassigned and would go to {new_owner}"
                    remedy = "assign the slot to the node that has its keys"
                    consequence = "would no longer find them"
                    return [_elsewhere_refusal(node, new_owner, keys_phrase, consequence, remedy)]
        if not foreign_slots or not unserved_keys.get(node):
            return []
        # The node shows no keys in these slots, but it may be hiding some. Their slots are unknown, so the
        # message names the first of the new owners.
        _, new_owner = foreign_slots[0]
        keys_phrase = f"{count_of(unserved_keys[node], 'key')} in slots that it does not own, "
        keys_phrase += f"and unassigned slots would go to {new_owner}"
        remedy = "find the keys' slots and preserve the keys"
        consequence = "might no longer find these keys"
        return [_elsewhere_refusal(node, new_owner, keys_phrase, consequence, remedy)]

    problems_by_node = await asyncio.gather(*(check_node(node) for node in nodes))
    return [problem for problems in problems_by_node for problem in problems]


def _elsewhere_refusal(node: str, new_owner: str, keys_phrase: str, consequence: str, remedy: str) -> Problem:
    hint = f"run '{REBALANCE}' with this topology to {remedy}"
    message = f"{node} holds {keys_phrase}. Clients {consequence}."
    return refusal("keys-elsewhere", message, node=node, peer=new_owner, hint=hint, commands=(REBALANCE,))
