"""Checks whether a cluster can accept a restore: its existing keys, its state and its databases."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from shlex import quote

from clusterboot.base.command_lines import STATUS
from clusterboot.base.wording import count_of
from clusterboot.core.keys.node_keys import select_rejection
from clusterboot.core.nodes.memory import is_full
from clusterboot.core.nodes.views import View, Views, to_int
from clusterboot.core.nodes.writes import takes_no_writes
from clusterboot.core.safety.preflight import describe_databases
from clusterboot.data.restore.standalone_advice import EXISTING_KEYS_HINT, fenced_target_refusal
from clusterboot.data.selection import ALL_KEYS, Selection
from clusterboot.data.shards import replicas_of, slot_owners
from clusterboot.data.sources.batches import Origin
from clusterboot.errors import Problem, node_problem, raise_problems, refusal
from clusterboot.wire.ask import Asker
from clusterboot.wire.permissions import missing_permissions
from clusterboot.wire.replies import parse_config

# The settings that limit a command's size, with their defaults.
SIZE_DEFAULTS = {"proto-max-bulk-len": 2**29, "client-query-buffer-limit": 2**30}
SizeLimits = dict[str, dict[str, int]]  # their values, by node
CommandWith = Callable[..., str]  # returns the user's command line with these words added


def receivers(views: Views) -> list[View]:
    """Return the nodes that receive keys. Replicas count, because they run the same RESTORE commands."""
    nodes = []
    for primary in slot_owners(views):
        nodes += [primary, *replicas_of(primary, views)]
    return nodes


def existing_keys_refusals(
    views: Views, source: Sequence[Origin], selection: Selection = ALL_KEYS
) -> Iterator[Problem]:
    """Yield a refusal if the cluster has keys.

    `source` only affects the hint. If the restore's only source is live, pass that source's servers.
    Otherwise, pass none.
    """
    nonempty = [view for view in slot_owners(views) if view.key_count]
    if not nonempty:
        return
    key_count = sum(view.key_count for view in nonempty)
    example_node = nonempty[0].name
    # The message ends with "1 key, on NODE" or with "5 keys, some on NODE".
    keys_phrase = "key, on" if key_count == 1 else "keys, some on"
    message = f"the target already has {key_count:,} {keys_phrase} {example_node}."
    hint = "check that the target is the right cluster. Then add '--existing keep' to restore only the "
    hint += "keys that it lacks, or '--existing replace' to overwrite keys with the same name"
    if nonempty[0].is_standalone:
        hint = EXISTING_KEYS_HINT
    problem = refusal("target-has-keys", message, example_node, hint=hint)
    source_may_have_keys = not source or any(origin.view.key_count for origin in source)
    if source_may_have_keys:
        yield problem
        return
    source_name = source[0].source
    ends_with_port = re.search(r":\d+$", source_name)
    if ends_with_port:  # the target is never given as an address, so the arguments cannot be swapped
        yield problem.with_hint("the source has no keys, so check that its address is the right one")
    else:
        hint = "the source has no keys, so the arguments may be swapped. Try the other direction:"
        swapped = f"clusterboot restore TOPOLOGY {quote(source_name)}{selection.flags} --dry-run"
        yield problem.with_hint(hint, extra_lines=(swapped,))


def unwritable_problems(views: Views) -> Iterator[Problem]:
    """Yield a problem for each node that would not take the restored keys."""
    if fenced := fenced_target_refusal(views):
        yield fenced
        return
    for view in receivers(views):
        if is_full(view) or (view.me.is_replica and not view.writable):
            continue  # the checks of memory and of disks say more
        is_down = bool(view.me.slots) and not view.state_ok
        if is_down or takes_no_writes(view):
            message = f"{view.name} is currently rejecting writes."
            hint = f"run '{STATUS}' to see why"
            yield node_problem("target-not-writable", message, view.name, hint=hint, commands=(STATUS,))


def same_server_refusal(origin: Origin, others: Mapping[str, Iterable[View]]) -> Problem | None:
    """Return a refusal if a live server is one of the `others`, or is a replica of one.

    Copying a cluster onto itself would overwrite new values with those read a moment earlier.
    """
    # The same server has the same run ID, and its replicas have the same replication ID.
    ids = {origin.view.run_id, origin.view.info.get("master_replid", "")}
    ids.discard("")  # otherwise two servers whose IDs are both unknown would match
    for other, views in others.items():
        if any(ids & {view.run_id, view.info.get("master_replid")} for view in views):
            message = f"{origin.source} and {other} are the same server or cluster."
            hint = "list each source only once, and the target last; one member stands for its whole cluster"
            return refusal("named-twice", message, origin.view.name, hint=hint)
    return None


async def missing_databases(
    fleet: Asker, views: Views, used: Collection[int]
) -> tuple[str, list[int]] | None:
    """Return a node that lacks some of the `used` databases, and those databases. Raises NodeFailed."""
    extra_databases = sorted(set(used) - {0})
    if not extra_databases:
        return None
    needed = [(view.name, ("SELECT",)) for view in receivers(views)]
    raise_problems(await missing_permissions(fleet, needed))
    for view in receivers(views):
        # A node that has the highest database has all of them.
        highest_rejection = await select_rejection(fleet, view.name, extra_databases[-1])
        if highest_rejection is None:
            continue
        lacking = []
        for number in extra_databases:
            rejection = await select_rejection(fleet, view.name, number)
            if rejection:
                lacking.append(number)
        return view.name, lacking
    return None


def database_refusal(
    source: str, keys: Mapping[int, int], node: View, needed: int, command_with: CommandWith
) -> Problem:
    """Return the refusal for a source with keys in databases that `node` does not have.

    `keys` has the number of keys by database. `needed` is the number of databases that the cluster needs.
    """
    key_count = sum(keys.values())
    message = f"{source} has {count_of(key_count, 'key')} in {describe_databases(list(keys))}, "
    message += f"which {node.name} does not have."
    if node.is_standalone:
        hint = f"restart it with 'databases {needed}'. "
    else:
        hint = f"all databases fit only in Valkey 9 or later with 'cluster-databases {needed}'. "
    hint += "Or copy just one into database 0, with '--database 0' or:"
    fullest_database = max(keys, key=lambda database: keys[database])
    line = command_with("--database", str(fullest_database))
    return refusal("other-databases", message, node.name, hint=hint, extra_lines=(line,))


def nothing_selected_refusal(selection: Selection, used: Collection[int]) -> Problem:
    """Return the refusal for a selection without keys. The sources have keys in the `used` databases."""
    hint = "check the pattern: it has to match the whole name, as in --match 'tenant:42:*'"
    if not used:
        hint = "the source has no keys at all, so check that it is the right one"
    elif selection.database is not None and selection.database not in used:
        hint = f"check --database: the source has keys in {describe_databases(sorted(used))}"
    return refusal("nothing-selected", "there are no such keys, or they have expired.", hint=hint)


async def size_limits(fleet: Asker, views: Views) -> SizeLimits:
    """Return the limits of the nodes that receive keys. Assumes the defaults if CONFIG is denied."""
    queries = [("CONFIG", "GET", setting) for setting in SIZE_DEFAULTS]
    names = [view.name for view in receivers(views)]
    replies_by_node = await asyncio.gather(*(fleet.ask(name, *queries) for name in names))
    limits: SizeLimits = {}
    for name, replies in zip(names, replies_by_node, strict=True):
        config = parse_config(*replies)
        limits[name] = {}
        for setting, default in SIZE_DEFAULTS.items():
            limits[name][setting] = to_int(config.get(setting, "")) or default
    return limits
