"""Checks that the application can use a node before the node gets slots, by a move or by a failover."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from itertools import chain

from clusterboot.base.deadline import progress_counter
from clusterboot.base.wording import join_few
from clusterboot.core.acceptance import Acceptance
from clusterboot.core.application.users import (
    active_users,
    declared_users,
    locked_out,
    missing_user_risk,
    replica_users,
    unverified_user_warning,
    unverified_users,
)
from clusterboot.core.nodes.masterauth import primary_by_replica
from clusterboot.core.nodes.views import View, Views, group_pairs
from clusterboot.core.observe.setups import ACL_LIST, rejection_notes, users_by_node
from clusterboot.core.plan.steps import Failover, MoveSlots
from clusterboot.errors import Exit, Problem, raise_problems, warning
from clusterboot.events import Warn
from clusterboot.topology import Topology
from clusterboot.wire.ask import Asker, as_text, ask_each, poll_while
from clusterboot.wire.replies import Rejected, Reply, as_strings

# CLIENT LIST is sampled for up to this many seconds. One sample could miss a user, because the reply shows
# only the last command of each open connection.
_SAMPLE_SECONDS = 1.0
# The module name of RediSearch 2 and later, and of valkey-search.
_SEARCH = "search"
# The module name of RediSearch 1, which Debian ships.
_OLD_SEARCH = "ft"


async def check_users(
    fleet: Asker,
    topology: Topology,
    views: Views,
    steps: Iterable[object],
    warn: Warn,
    acceptance: Acceptance,
    *,
    acted: bool,
) -> None:
    """Raise Refused if `steps` would send clients to a node that rejects their login.

    `acted` means that the run has already changed something. In that case, NodeFailed is raised instead,
    because a refusal promises that nothing changed.
    """
    pairs = _handovers(steps, views)
    sources_and_targets = chain.from_iterable(pairs)
    acl_lists = await ask_each(fleet, sources_and_targets, ACL_LIST)
    users = users_by_node(acl_lists)
    node_by_name = {node.name: node for node in topology.nodes}
    # First find the users that a target would lock out. Then refuse only for the users that are in use.
    lockouts = []
    locked_out_by_source: dict[str, list[str]] = {}
    for source, target in pairs:
        if source not in users or target not in users:
            continue  # one of the nodes did not list its users, which `setup_warnings` reports
        if unverified := unverified_users(users[source], users[target]):
            warn([unverified_user_warning(target, unverified)])
        for user, fault in locked_out(users[source], users[target]).items():
            users_allowed_to_differ = declared_users((node_by_name[source], node_by_name[target]))
            if user not in users_allowed_to_differ:
                lockouts.append((source, target, user, fault))
                locked_out_by_source.setdefault(source, []).append(user)
    in_use = await users_in_use(fleet, locked_out_by_source, warn)
    risks = []
    for source, target, user, fault in lockouts:
        # After a failover, the source replicates the target, so the source's masteruser must work there too.
        is_failover = views[target].me.primary_id == views[source].id
        replicates = is_failover and user in await replication_users(fleet, views[source])
        # Without a masteruser, each node may have the right masterauth for another node's default user.
        is_used_by_source = replicates and views[source].config.get("masteruser") != ""
        if user in in_use[source] or is_used_by_source:
            risks.append(missing_user_risk(target, source, user, fault, replicates=replicates))
    problems = acceptance.refusals(risks)
    if acted:
        problems = [problem._replace(exit=Exit.NODE) for problem in problems]
    raise_problems(problems)


async def replication_users(fleet: Asker, primary: View) -> set[str]:
    """Return the users that the nodes of a shard log in to each other as. Raises NodeFailed."""
    masteruser = primary.config.get("masteruser")
    if masteruser:
        return {masteruser}
    # They use the default user or a certificate, or the node rejects CONFIG.
    [reply] = await fleet.ask(primary.name, ("CLIENT", "LIST"))
    return set() if isinstance(reply, Rejected) else replica_users(as_text(reply))


async def users_in_use(
    fleet: Asker, wanted: Mapping[str, Collection[str]], warn: Warn, seconds: float = _SAMPLE_SECONDS
) -> dict[str, set[str]]:
    """Return, for each node, which of its `wanted` users are running data commands. Raises NodeFailed.

    Sampling ends as soon as any such user is seen, or after `seconds`.
    """
    in_use: dict[str, set[str]] = {name: set() for name in wanted}

    async def take_sample() -> bool:
        """Update `in_use`, and return whether another sample is needed."""
        replies = await ask_each(fleet, wanted, ("CLIENT", "LIST"))
        warn(rejection_notes({name: [reply] for name, reply in replies.items()}))
        client_lists = {
            name: as_text(reply) for name, reply in replies.items() if not isinstance(reply, Rejected)
        }
        for name, client_list in client_lists.items():
            in_use[name] = active_users(client_list).intersection(wanted[name])
        if not client_lists:
            return False  # no node shows its clients, so more samples would not help
        return not any(in_use.values())

    await poll_while(take_sample, seconds)
    return in_use


async def index_warnings(fleet: Asker, views: Views, steps: Iterable[object]) -> list[Problem]:
    """Return a warning for each move target that lacks a search index of its sources. Raises NodeFailed."""
    moves = _handovers((step for step in steps if isinstance(step, MoveSlots)), views)
    search_nodes = {name for name, view in views.items() if view.modules.keys() & {_SEARCH, _OLD_SEARCH}}
    search_moves = [(source, target) for source, target in moves if source in search_nodes]
    sources_and_targets = chain.from_iterable(search_moves)
    names = sorted(search_nodes.intersection(sources_and_targets))
    replies = {name: await _list_indexes(fleet, views[name]) for name in names}
    warnings = list(rejection_notes({name: [reply] for name, reply in replies.items()}))
    sources_by_target = group_pairs((target, source) for source, target in search_moves)
    for target, sources in sources_by_target.items():
        needed: set[str] = set()
        for source in sources:
            needed.update(as_strings(replies[source]))  # an error reply adds nothing
        target_reply = replies.get(target)  # None if the target has no search module
        if isinstance(target_reply, Rejected):
            continue  # the target's indexes are unknown
        missing = sorted(needed.difference(as_strings(target_reply)))
        if not missing:
            continue
        noun = "indexes" if len(missing) > 1 else "index"
        indexes = f"{noun} {join_few(missing)}"
        message = f"{target} lacks the search {indexes}, so searches may miss the keys that move to it."
        hint = "run the application's FT.CREATE on it once it has slots, which also indexes existing keys"
        if _OLD_SEARCH in views[sources[0]].modules:
            hint = "with RediSearch 1, build a new index whose name and documents share a {hash tag}. "
            hint += "Do not run FT.DROP on the old one, because that deletes its documents"
        warnings.append(warning("search-index-left-behind", message, node=target, peer=sources[0], hint=hint))
    return warnings


async def _list_indexes(fleet: Asker, view: View) -> Reply:
    """Return the names of a node's search indexes, or the node's error reply.

    The names come from FT._LIST. RediSearch 1 lacks that command, so its index keys are scanned instead.
    """
    if _SEARCH in view.modules:
        [reply] = await fleet.ask(view.name, ("FT._LIST",))
        return reply
    indexes: list[Reply] = []
    note_progress = progress_counter("indexes", view.name, view.me.slots)
    cursor = "0"
    while True:
        [reply] = await fleet.ask(view.name, ("SCAN", cursor, "COUNT", "1000", "TYPE", "ft_index0"))
        match reply:
            case [str(next_cursor), keys]:
                # Skip an index that has a hash tag in its name, because all of its keys move together.
                indexes += [key.removeprefix("idx:") for key in as_strings(keys) if "{" not in key]
            case _:
                return reply  # an error
        note_progress()
        if next_cursor == "0":
            return indexes
        cursor = next_cursor


def _handovers(steps: Iterable[object], views: Views) -> list[tuple[str, str]]:
    """Return a (source, target) pair for each handover of clients in `steps`.

    The source serves the clients now, and the target will serve them after the step.
    """
    primary_of = primary_by_replica(views)
    pairs = []
    for step in steps:
        if isinstance(step, Failover):
            old_primary = step.peer
            pairs.append((old_primary, step.node))
        elif isinstance(step, MoveSlots):
            # The step's node may still be a replica that takes over before the slots move. In that case, its
            # current primary serves the clients now.
            serving_node = primary_of.get(step.node, step.node)
            pairs.append((serving_node, step.peer))
    return list(dict.fromkeys(pairs))  # without duplicates
