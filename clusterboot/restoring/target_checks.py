"""Checks whether a cluster can accept a restore: its existing keys, state, versions, databases, modules."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import product
from shlex import quote

from clusterboot.base.command_lines import STATUS
from clusterboot.base.wording import count_of, join_words
from clusterboot.errors import Problem, UsageError, node_problem, refusal
from clusterboot.keys.node_keys import select_rejection, used_databases
from clusterboot.local.binary import Binary
from clusterboot.nodes.versions import missing_modules, rdb_format_of, rdb_readable, server_title
from clusterboot.nodes.views import View, Views, to_int
from clusterboot.safety.preflight import databases_needed
from clusterboot.transfer.batches import Origin
from clusterboot.transfer.rdb_files import RdbFile
from clusterboot.transfer.shards import replicas_of, slot_owners
from clusterboot.transfer.source import Source
from clusterboot.wire.ask import Asker
from clusterboot.wire.permissions import missing_permissions
from clusterboot.wire.replies import parse_config

# The settings that limit a command's size, with their defaults.
SIZE_DEFAULTS = {"proto-max-bulk-len": 2**29, "client-query-buffer-limit": 2**30}
SizeLimits = dict[str, dict[str, int]]  # their values, by node
_SAME_SERVER_HINT = (
    "restore into a cluster that runs the same server as the source, in the same or a newer version"
)


def receivers(views: Views) -> list[View]:
    """Return the nodes that receive keys. Replicas count, because they run the same RESTORE commands."""
    return [view for primary in slot_owners(views) for view in (primary, *replicas_of(primary, views))]


def existing_keys_refusals(views: Views, source: Sequence[Origin]) -> Iterator[Problem]:
    """Yield a refusal if the cluster has keys. `source` has the servers of the only source, if it is live."""
    if nonempty := [view for view in slot_owners(views) if view.key_count]:
        keys, first = sum(view.key_count for view in nonempty), nonempty[0].name
        message = f"the target already has {keys:,} {'key, on' if keys == 1 else 'keys, some on'} {first}."
        hint = "check that the target is the right cluster. Then add '--existing keep' to restore only the "
        hint += "keys that it lacks, or '--existing replace' to overwrite keys with the same name"
        problem = refusal("target-has-keys", message, first, hint=hint)
        if not source or any(origin.view.key_count for origin in source):
            yield problem
        elif re.search(r":\d+$", source[0].source):  # an address cannot be the target
            yield problem.with_hint("the source has no keys, so check that its address is the right one")
        else:
            hint = "the source has no keys, so the arguments may be swapped. Try the other direction:"
            swapped = f"clusterboot restore TOPOLOGY {quote(source[0].source)} --dry-run"
            yield problem.with_hint(hint, extra_lines=(swapped,))


def unwritable_problems(views: Views) -> Iterator[Problem]:
    """Yield a problem for each primary that rejects writes from clients."""
    for view in slot_owners(views):
        if not (view.state_ok and view.writable) or view.lacks_replicas:
            message, hint = f"{view.name} is currently rejecting writes.", f"run '{STATUS}' to see why"
            yield node_problem("target-not-writable", message, view.name, hint=hint, commands=(STATUS,))


def file_format_refusals(files: Sequence[RdbFile], views: Views) -> Iterator[Problem]:
    """Yield a refusal if a node cannot read a file's RDB format."""
    pairs = product(files, receivers(views))
    unreadable = [(file, view) for file, view in pairs if not rdb_readable(file.format, rdb_format_of(view))]
    if unreadable:
        file, view = unreadable[0]
        origin = f" from {file.shard.server}" if file.shard else ""
        message = f"{view.name} runs {server_title(view)}, which cannot read {file.path} "
        message += f"(RDB format {file.format}{origin})."
        yield refusal("versions-cannot-load", message, view.name, hint=_SAME_SERVER_HINT)


def choose_server(binaries: Iterable[Binary], files: Sequence[RdbFile], views: Views) -> Binary:
    """Return the first server that loads all files and whose DUMP all nodes can read. Raises UsageError."""
    oldest = min(receivers(views), key=lambda view: rdb_format_of(view) or 0)
    reasons = []
    for binary in binaries:
        # `rdb_format_of` needs a view, so build one with only the binary's version.
        version = rdb_format_of(View("", "", (), {f"{binary.kind.lower()}_version": binary.version}))
        if too_recent := next((file for file in files if not rdb_readable(file.format, version)), None):
            reasons.append(f"{binary.title} cannot load {too_recent.path}")
        elif node := next(
            (view for view in receivers(views) if not rdb_readable(version, rdb_format_of(view))), None
        ):
            reasons.append(f"{binary.title} writes a format that {server_title(node)} cannot read")
        else:
            return binary
    message = f"no server on this machine is suitable for reading the files: {join_words(reasons)}."
    hint = f"install {server_title(oldest)}, which the cluster runs, and pass its binary with --server PATH"
    raise UsageError.of("server-not-found", message, hint=hint)


def dump_format_refusal(origin: Origin, views: Views) -> Problem | None:
    """Return a refusal if a node cannot read a live server's DUMP format."""
    written = rdb_format_of(origin.view)
    for view in receivers(views):
        if not rdb_readable(written, rdb_format_of(view)):
            message = f"{view.name} runs {server_title(view)}, which cannot read {origin.source} "
            message += f"(RDB format {written} from {server_title(origin.view)})."
            return refusal("versions-cannot-load", message, view.name, hint=_SAME_SERVER_HINT)
    return None


def same_server_refusal(origin: Origin, others: Mapping[str, Iterable[View]]) -> Problem | None:
    """Return a refusal if a live server belongs to one of the `others`, or replicates it.

    Copying a cluster onto itself would overwrite new values with those read a moment earlier.
    """
    ids = {origin.view.run_id, origin.view.info.get("master_replid", "")} - {""}
    for other, views in others.items():
        if any(ids & {view.run_id, view.info.get("master_replid")} for view in views):
            message = f"{origin.source} and {other} are the same server or cluster."
            hint = "list each source only once, and the target last; one member stands for its whole cluster"
            return refusal("named-twice", message, origin.view.name, hint=hint)
    return None


async def database_refusals(
    fleet: Asker, views: Views, origins: Sequence[Origin], later: Iterable[Source]
) -> list[Problem]:
    """Return a refusal if a source has keys in a database that a node does not have.

    The hint also covers the databases of the `later` sources, which are queried only if there is a refusal.
    """
    last = max(origin.view.highest_database for origin in origins)
    if not last:
        return []
    if lacking := await missing_permissions(fleet, [(view.name, ("SELECT",)) for view in receivers(views)]):
        return lacking
    for view in receivers(views):
        if await select_rejection(fleet, view.name, last) is not None:
            used = sorted(
                {number for origin in origins for number in used_databases(origin.view)} - {0, last}
            )
            missing = [
                number for number in used if await select_rejection(fleet, view.name, number) is not None
            ]
            missing.append(last)
            keys = sum(origin.view.databases.get(number, 0) for origin in origins for number in missing)
            where = f"{'databases' if missing[1:] else 'database'} {join_words([*map(str, missing)])}"
            message = f"{origins[0].source} has {count_of(keys, 'key')} in {where}, "
            message += f"which {view.name} does not have."
            others = [origin for source in later for origin in await source.origins()]
            needed = databases_needed([*views.values(), *(origin.view for origin in (*origins, *others))])
            hint = f"restore into Valkey 9 or later, with 'cluster-databases {needed}' on all nodes. "
            hint += "Valkey cannot read keys from Redis 7.4 or later; move such keys to database 0 instead"
            return [refusal("other-databases", message, view.name, hint=hint)]
    return []


def lacking_modules(views: Views, origins: Sequence[Origin]) -> dict[str, str]:
    """Return, for each node, the source's modules that it lacks."""
    sources = [origin.view for origin in origins]
    return {view.name: missing for view in receivers(views) if (missing := missing_modules(view, sources))}


def missing_module_refusal(source: str, kind: str, name: str, missing: str) -> Problem:
    """Return the refusal for a source with keys of module type `kind`. Node `name` lacks the modules."""
    message = f"{source} has keys of type {kind}, but {name} lacks the {missing}."
    hint = "load the same modules on all nodes (loadmodule in their config files), and restart them"
    return refusal("module-missing", message, name, hint=hint).as_server_step()


async def size_limits(fleet: Asker, views: Views) -> SizeLimits:
    """Return the limits of the nodes that receive keys. Assumes the defaults if CONFIG is denied."""

    async def read(name: str) -> tuple[str, dict[str, int]]:
        config = parse_config(*await fleet.ask(name, *(("CONFIG", "GET", key) for key in SIZE_DEFAULTS)))
        return name, {key: to_int(config.get(key, "")) or default for key, default in SIZE_DEFAULTS.items()}

    return dict(await asyncio.gather(*(read(view.name) for view in receivers(views))))
