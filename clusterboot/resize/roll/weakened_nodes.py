"""The reasons to stop because a restart has weakened a node. Each fault has its own code. Pure.

    user-open             it has an open user that it used to keep out (`safety/fitness`)
    too-little-memory     its maxmemory has dropped below the data of its shard
    weaker-after-restart  it has lost its AOF, or all persistence

The usual cause is a setting that was made only at runtime.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from clusterboot.base.command_lines import call_line, quote_argument
from clusterboot.core.acceptance import Risk
from clusterboot.core.application.settings import persistence_of
from clusterboot.core.nodes.views import View, to_int
from clusterboot.core.safety.fitness import (
    NodeSetup,
    full_sync_repair,
    memory_shortage,
    open_phrase,
    open_user_risk,
    opened_users,
)
from clusterboot.errors import node_problem
from clusterboot.topology import Topology


def weakened_risks(before: NodeSetup, after: NodeSetup, primary: View, topology: Topology) -> Iterator[Risk]:
    """Yield the ways in which a node is weaker `after` its restart. `primary` is the primary of its shard."""
    yield from opened_risks(after, [before], primary, topology)
    yield from shrunk_risks(after.view, primary, before.view)
    yield from lost_persistence_risks(after, before)


def opened_risks(
    node: NodeSetup, models: Sequence[NodeSetup], primary: View, topology: Topology
) -> Iterator[Risk]:
    """Yield a risk for each user that is open on `node`, but on none of the `models`."""
    name = node.view.name
    for user in opened_users(node, models, topology):
        # Name no command. One that dropped only the password would leave the other nodes' rules open.
        hint = f"restore that user's password and rules in the config or ACL files, and restart {name} again"
        problem = node_problem(
            "user-open", f"since its restart, {name} {open_phrase(user)}.", name, hint=hint
        )
        yield open_user_risk(problem, user, future_replica=primary if node.view.me.is_replica else None)


def shrunk_risks(node: View, primary: View, *former: View) -> Iterator[Risk]:
    """Yield a risk if `node` cannot hold the data of its shard, unless its `former` view is as small."""
    shortage = memory_shortage(node, [primary, *former])
    if shortage is None:
        return
    if node.me.is_replica and to_int(node.info.get("evicted_keys", "")):  # since its restart, so as a replica
        repair = full_sync_repair(shortage.primary_limit)
    else:
        repair = _set_again(node.name, f"maxmemory {shortage.primary_limit}")
    message = f"since its restart, {node.name} {shortage.phrase}."
    yield Risk(node_problem("too-little-memory", message, node.name, hint=repair), shortage.cost)


def lost_persistence_risks(node: NodeSetup, model: NodeSetup) -> Iterator[Risk]:
    """Yield a risk if `node` is known to persist less than `model`."""
    name = node.view.name
    had_aof = persistence_of(model.known_settings) == "appendonly"
    may_have_save_points = "save" not in node.known_settings  # it rejects CONFIG
    if node.durability >= model.durability or (may_have_save_points and not had_aof):
        return
    if had_aof:
        phrase = "has no AOF (appendonly)"
        repair = _set_again(name, "appendonly yes")
    else:
        phrase = "has no save points (save)"
        repair = _set_again(name, f"save {quote_argument(model.known_settings['save'])}")
    lost = "the writes since the last save" if node.durability else "all keys"
    problem = node_problem("weaker-after-restart", f"since its restart, {name} {phrase}.", name, hint=repair)
    yield Risk(problem, f"a power cut can lose {lost}")


def _set_again(name: str, setting: str) -> str:
    # A node that gets appendonly only from its config file starts from an old AOF, or empty.
    return f"run '{call_line([name], f'CONFIG SET {setting}')}', and only then add that to the config files"
