"""Checks that the target can read the sources' RDB formats, and chooses the server that loads the files."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import count

from clusterboot.base.command_lines import call_line
from clusterboot.base.slots import slot_of
from clusterboot.base.wording import join_words
from clusterboot.core.keys import dumps
from clusterboot.core.nodes.untested import is_untested
from clusterboot.core.nodes.versions import (
    COMMON_FORMAT,
    RdbFormat,
    may_load_file,
    rdb_format_of,
    rdb_readable,
    readable_if_relaxed,
    server_title,
)
from clusterboot.core.nodes.views import View, Views, view_of_version
from clusterboot.data.restore.encodings import loader_settings
from clusterboot.data.restore.target_checks import receivers
from clusterboot.data.shards import slot_owners
from clusterboot.data.sources.batches import Origin
from clusterboot.data.sources.rdb_files import RdbFile
from clusterboot.data.sources.rdb_server import VERSION_CHECK, Loader
from clusterboot.errors import Problem, UsageError, refusal
from clusterboot.local.binary import Binary
from clusterboot.wire.ask import Asker, as_text, ask_or_raise
from clusterboot.wire.replies import Rejected, parse_config, raise_errors

# A probe: a dump in the format of Redis 7.4, with a type that does not exist. RESTORE always rejects it, and
# the error shows whether the server objects to the format or only to the type.
_FOREIGN_BYTES = dumps.with_footer(value=b"\xff", rdb_format=COMMON_FORMAT + 1)
_FOREIGN_DUMP = _FOREIGN_BYTES.decode(errors="surrogateescape")
_FORMAT_ERROR = "payload version"
_FORMAT_OR_TYPE_ERROR = "payload version|data format|RDB type"


async def file_format_refusal(fleet: Asker, file: RdbFile, views: Views) -> Problem | None:
    """Return a refusal if a node cannot read a file's RDB format."""
    from_server = f" from {file.shard.server}" if file.shard else ""
    source = f"{file.path} (RDB format {file.format}{from_server})"
    return await _format_refusal(fleet, file.format, source, _non_loaders(file.format, views), views)


async def dump_format_refusal(fleet: Asker, origin: Origin, views: Views) -> Problem | None:
    """Return a refusal if a node cannot read a live server's DUMP format."""
    written = rdb_format_of(origin.view)
    source = f"{origin.source} (RDB format {written} from {server_title(origin.view)})"
    if is_untested(origin.view):  # the number is only assumed
        source = f"{origin.source} (the RDB format of {server_title(origin.view)})"
    return await _format_refusal(fleet, written, source, non_readers(written, views), views)


async def _format_refusal(
    fleet: Asker, written: RdbFormat, source: str, unable_by_default: Sequence[View], views: Views
) -> Problem | None:
    if not unable_by_default:
        return None
    unable_even_if_relaxed = [view for view in unable_by_default if not readable_if_relaxed(written, view)]
    if unable_even_if_relaxed:
        view = unable_even_if_relaxed[0]
        message = f"{view.name} runs {server_title(view)}, which cannot read {source}."
        hint = (
            "restore into a cluster that runs the same server as the source, in the same or a newer version"
        )
        return refusal("versions-cannot-load", message, view.name, hint=hint)
    # The target can read the format, but only if its version check is relaxed.
    for view in slot_owners(views):
        is_strict = await _is_strict(fleet, view)
        if is_strict:
            message = f"{view.name} runs {server_title(view)}, which reads {source} only with "
            message += f"'{VERSION_CHECK} relaxed'."
            line = call_line(names=(), command=f"CONFIG SET {VERSION_CHECK} relaxed")  # for all nodes
            hint = "set that for the restore, and back to 'strict' afterward:"
            return refusal("versions-cannot-load", message, view.name, hint=hint, commands=(line,))
    return None


def non_readers(written: RdbFormat, views: Views) -> list[View]:
    """Return the nodes that would receive keys, but do not read the format `written` by default."""
    return [view for view in receivers(views) if not rdb_readable(written, rdb_format_of(view))]


def _non_loaders(written: RdbFormat, views: Views) -> list[View]:
    """Like `non_readers`, but for the format that a file states."""
    return [view for view in receivers(views) if not may_load_file(written, view)]


async def _is_strict(fleet: Asker, owner: View) -> bool:
    """Return whether a primary rejects Redis's formats. This writes nothing, and works without CONFIG."""
    keys = (f"clusterboot-probe-{number}" for number in count())
    key = next(key for key in keys if slot_of(key) in owner.me.slots)
    [reply] = await fleet.ask(owner.name, ("RESTORE", key, "0", _FOREIGN_DUMP))
    if isinstance(reply, Rejected) and reply.denied:  # a dry run may have a read-only user
        replies = await ask_or_raise(fleet, owner.name, ("CONFIG", "GET", VERSION_CHECK))
        return parse_config(*replies).get(VERSION_CHECK) != "relaxed"
    raise_errors(owner.name, reply, ignore=_FORMAT_OR_TYPE_ERROR)
    return _FORMAT_ERROR in as_text(reply)


def choose_loader(
    binaries: Iterable[Binary], files: Sequence[RdbFile], views: Views, encodings: Mapping[str, int]
) -> Loader:
    """Return the first local server that can load all files, and whose dumps all target nodes can read.

    A server that loads the files only with a relaxed version check is the last choice. So for files from
    Redis and a Valkey target, Redis is preferred, because it can name the keys that Valkey cannot read.
    `encodings` has the target's settings from `read_encodings`. Raises UsageError.
    """
    formats = {str(file.path): file.format for file in files}
    reasons = []
    fallback = None
    for binary in binaries:
        obstacle = loader_obstacle(binary, formats, views)
        if obstacle:
            reasons.append(obstacle)
            continue
        local = view_of_version(binary.kind, binary.version)
        settings = loader_settings(encodings, local)
        if all(may_load_file(file.format, local) for file in files):
            return Loader(binary, settings)
        if fallback is None:
            fallback = Loader(binary, {**settings, VERSION_CHECK: "relaxed"})
    if fallback:
        return fallback
    # A node whose format is unknown counts as the oldest.
    oldest = min(receivers(views), key=lambda view: rdb_format_of(view) or 0)
    message = f"no server on this machine is suitable for reading the files: {join_words(reasons)}."
    hint = f"install {server_title(oldest)}, which the cluster runs, and pass its binary with --server PATH"
    raise UsageError.of("server-not-found", message, hint=hint)


def loader_obstacle(binary: Binary, formats: Mapping[str, RdbFormat], views: Views) -> str | None:
    """Return why a local server cannot carry files to the target, or None. `formats` is keyed by file."""
    local = view_of_version(binary.kind, binary.version)
    local_format = rdb_format_of(local)
    for path, written in formats.items():
        if not may_load_file(written, local) and not readable_if_relaxed(written, local):
            return f"the local {binary.title} cannot load {path}"
    unable = non_readers(local_format, views)  # the target nodes that cannot read this server's dumps
    # If the target does not read some file's format by default, its version check must be relaxed.
    # Otherwise, `file_format_refusal` would already have refused that file.
    if any(_non_loaders(written, views) for written in formats.values()):
        unable = [view for view in unable if not readable_if_relaxed(local_format, view)]
    if unable:
        return f"the local {binary.title} writes a format that {server_title(unable[0])} cannot read"
    return None
