"""What forbids a restore into a cluster: its keys, its state, its versions, databases and modules."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator, Mapping, Sequence

from clusterboot.command_lines import STATUS
from clusterboot.disk.rdb_files import RdbFile
from clusterboot.errors import Problem, UsageError, node_problem, refusal
from clusterboot.local.binary import Binary
from clusterboot.loop.refuse import missing_permissions
from clusterboot.nodes.versions import format_of, missing_modules, reads, server_title
from clusterboot.nodes.views import View, Views, number
from clusterboot.safety.preflight import databases_needed
from clusterboot.transfer.batches import Origin
from clusterboot.transfer.shards import owners, replicas_of
from clusterboot.transfer.source import Source
from clusterboot.wire.ask import Asker
from clusterboot.wire.replies import Rejected, settings
from clusterboot.wording import count, join_words

# The limits on the size of a command, with their defaults.
SIZE_LIMITS = {"proto-max-bulk-len": 2**29, "client-query-buffer-limit": 2**30}
_SAME_SERVER = "restore into a cluster with the same server as the source, in the same version or a newer one"


def receivers(views: Views) -> list[View]:
    """Return the nodes that get keys: a replica runs the same RESTORE commands as its primary."""
    return [view for primary in owners(views) for view in (primary, *replicas_of(primary, views))]


def has_keys(views: Views) -> Iterator[Problem]:
    """Yield a refusal if the cluster has keys."""
    if holders := [view for view in owners(views) if view.keys]:
        keys, first = sum(view.keys for view in holders), holders[0].name
        message = f"the cluster already has {keys:,} {'key' if keys == 1 else 'keys'}, some on {first}."
        hint = (
            "check that this is the right cluster. Then add '--existing keep' to restore only the keys that "
        )
        hint += "it lacks, or '--existing replace' to overwrite keys of the same name"
        yield refusal("target-has-keys", message, first, hint=hint)


def takes_no_writes(views: Views) -> Iterator[Problem]:
    """Yield a problem for each primary that refuses the writes of clients."""
    for view in owners(views):
        if not (view.state_ok and view.writable) or view.lacks_replicas:
            message, hint = f"{view.name} does not accept writes now.", f"run '{STATUS}' for the reason"
            yield node_problem("target-not-writable", message, view.name, hint=hint, commands=(STATUS,))


def too_old(files: Sequence[RdbFile], views: Views) -> Iterator[Problem]:
    """Yield a refusal if a node cannot read the format of a file."""
    pairs = ((file, view) for file in files for view in receivers(views))
    if pair := next(((file, view) for file, view in pairs if not reads(file.format, format_of(view))), None):
        file, view = pair
        origin = f" of {file.shard.server}" if file.shard else ""
        message = f"{view.name} runs {server_title(view)}, which cannot read {file.path} "
        message += f"(RDB format {file.format}{origin})."
        yield refusal("versions-cannot-load", message, view.name, hint=_SAME_SERVER)


def choose_server(binaries: Iterable[Binary], files: Sequence[RdbFile], views: Views) -> Binary:
    """Return the first server that reads all files, and whose DUMP all nodes read; raises UsageError."""
    oldest = min(receivers(views), key=lambda view: format_of(view) or 0)
    reasons = []
    for binary in binaries:
        # A view of the program, as if it had answered INFO.
        own = format_of(View("", "", (), {f"{binary.kind.lower()}_version": binary.version}))
        if unread := next((file for file in files if not reads(file.format, own)), None):
            reasons.append(f"{binary.title} cannot load {unread.path}")
        elif node := next((view for view in receivers(views) if not reads(own, format_of(view))), None):
            reasons.append(f"{binary.title} writes a format that {server_title(node)} cannot read")
        else:
            return binary
    message = f"there is no suitable server on this machine to read the files: {join_words(reasons)}."
    hint = f"install {server_title(oldest)}, which the cluster has, and name its program with --server PATH"
    raise UsageError.of("server-not-found", message, hint=hint)


def too_new(origin: Origin, views: Views) -> Problem | None:
    """Return a refusal if a node cannot read the DUMP of a live server."""
    written = format_of(origin.view)
    for view in receivers(views):
        if not reads(written, format_of(view)):
            message = f"{view.name} runs {server_title(view)}, which cannot read {origin.source} "
            message += f"(RDB format {written} of {server_title(origin.view)})."
            return refusal("versions-cannot-load", message, view.name, hint=_SAME_SERVER)
    return None


def named_twice(origin: Origin, others: Mapping[str, Iterable[View]]) -> Problem | None:
    """Return a refusal if a live server belongs to one of the `others`, or replicates it.

    Copying a cluster onto itself would overwrite new values with the ones that were read just before.
    """
    ids = {origin.view.run_id, origin.view.info.get("master_replid", "")} - {""}
    for other, views in others.items():
        if any(ids & {view.run_id, view.info.get("master_replid")} for view in views):
            message = f"{origin.source} and {other} are the same server or cluster."
            hint = "name each source once, and the target last: one member stands for its whole cluster"
            return refusal("named-twice", message, origin.view.name, hint=hint)
    return None


async def lacks_databases(
    fleet: Asker, views: Views, origins: Sequence[Origin], later: Iterable[Source]
) -> list[Problem]:
    """Return a refusal if a source has keys in a database that a node does not have.

    Its hint is enough for the `later` sources too, which are read only in this case.
    """
    last = max(origin.view.last_database for origin in origins)
    if not last:
        return []
    if lacking := await missing_permissions(fleet, [(view.name, ("SELECT",)) for view in receivers(views)]):
        return lacking
    for view in receivers(views):
        reply, _ = await fleet.ask(view.name, ("SELECT", str(last)), ("SELECT", "0"))
        if isinstance(reply, Rejected):
            keys = count(sum(origin.view.databases.get(last, 0) for origin in origins), "key")
            message = f"{origins[0].source} has {keys} in database {last}, which {view.name} does not have."
            others = [origin for source in later for origin in await source.origins()]
            needed = databases_needed([*views.values(), *(origin.view for origin in (*origins, *others))])
            hint = f"restore into Valkey 9 or later, with 'cluster-databases {needed}' on all nodes. "
            hint += "Valkey cannot read keys of Redis 7.4 or later: move those to database 0 instead"
            return [refusal("other-databases", message, view.name, hint=hint)]
    return []


def lacking_modules(views: Views, origins: Sequence[Origin]) -> dict[str, str]:
    """Return by node the modules of a source that it lacks."""
    sources = [origin.view for origin in origins]
    return {view.name: lacks for view in receivers(views) if (lacks := missing_modules(view, sources))}


def module_missing(source: str, kind: str, name: str, lacks: str) -> Problem:
    """Return the refusal of a source with keys of a module, for a node that `lacks` modules."""
    message = f"{source} has keys of the type {kind}, and {name} lacks the {lacks}."
    hint = "load the same modules on all nodes (loadmodule in their configuration), and restart them"
    return refusal("module-missing", message, name, hint=hint).as_server_step()


async def max_value_size(fleet: Asker, views: Views) -> int:
    """Return the most bytes that all primaries take in one command; the default where CONFIG is refused."""
    questions = [("CONFIG", "GET", setting) for setting in SIZE_LIMITS]
    answers = await asyncio.gather(*(fleet.ask(view.name, *questions) for view in owners(views)))
    configs = [settings(*replies) for replies in answers]
    return min(
        number(config.get(name, "")) or default for config in configs for name, default in SIZE_LIMITS.items()
    )
