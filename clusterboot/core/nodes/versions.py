"""Which Redis and Valkey versions can share a cluster, replicate each other and exchange slots. Pure.

A full sync sends an RDB file, and MIGRATE sends each key in the same format. The format has a number
(RDB_VERSION in rdb.h), and a server rejects formats newer than its own: "Can't handle RDB format version".
Valkey and Redis diverge after format 11. Valkey rejects formats 12 to 79 as foreign. Since version 9.0, it
writes format 80 or higher.

Valkey 9.0 and Redis 8.4 move slots atomically. In such a move, Valkey sends keys as commands, while Redis
sends most of them in the MIGRATE format.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import permutations
from typing import Literal

from clusterboot.base.command_lines import DOWN
from clusterboot.base.wording import join_few, join_words, with_verb
from clusterboot.core.nodes.known_bugs import BUS_EXTENSIONS
from clusterboot.core.nodes.untested import is_untested
from clusterboot.core.nodes.views import View, Views, group_pairs
from clusterboot.errors import Kind, Lasting, Problem, not_ready, refusal, warning

# The number of the format that a server writes; None if its version is unknown.
RdbFormat = int | None
# Each node's format, by name. Empty if all nodes have the same format.
RdbFormats = Mapping[str, RdbFormat]
MoveMethod = Literal["atomic", "copy"]

# Maps the first version that writes a format to that format's number, newest first. A preview release counts
# as the next version. Its minor version is odd, or is 9 before a major release: 7.0-rc1 calls itself
# 6.9.240.
_REDIS_FORMATS = {
    (8, 11): 17,
    (8, 9): 15,
    (8, 7): 14,
    (8, 5): 13,
    (7, 3): 12,
    (7, 1): 11,
    (6, 9): 10,
    (4, 9): 9,
    (3, 9): 8,
    (3, 1): 7,
    (3, 0): 6,
}
_VALKEY_FORMATS = {(10, 0): 82, (9, 2): 81, (9, 0): 80, (7, 2): 11}
# Each Redis version after this one is assumed to have a newer format, because Redis changes its format in
# nearly every version.
_LAST_KNOWN_REDIS = (8, 12)
# The last format that Redis and Valkey share.
COMMON_FORMAT = 11
# The formats that only Valkey uses.
_VALKEY_ONLY = range(80, 100)
# From this version on, Valkey sends the common format to replicas that cannot read its own, as long as no
# hash field has a TTL (replicaRdbVersion in replication.c).
_FALLS_BACK_SINCE = (9, 1)
# The first versions with atomic slot migration. Valkey refuses it if a module does not declare support.
_ATOMIC_SINCE = {"valkey": (9, 0), "redis": (8, 4)}
_ATOMIC_MOVE_FLAG = "handle-atomic-slot-migration"
# Older servers drop bus messages that have extensions.
_READS_EXTENSIONS_SINCE = (7, 0)
# Redis puts a cluster secret into its bus messages where Valkey expects the client address:
# CLUSTERMSG_EXT_TYPE_INTERNALSECRET and CLUSTERMSG_EXT_TYPE_CLIENT_IPV4 are both 4.
_SENDS_SECRET_SINCE = (7, 9)  # Redis
_READS_CLIENT_ADDRESS_SINCE = (8, 0)  # Valkey

# The names of a replica and of its primary.
_Pair = tuple[str, str]

FINISH_UPGRADE_HINT = "finish the upgrade soon with 'clusterboot roll', which skips the upgraded nodes"
_HINT_PLANNED = (
    "make the older node the primary (role and replica_of in the topology), upgrade it, or put it in a "
    "separate cluster"
)
_HINT_NOT_MET = "upgrade one of them, or put them in separate clusters"
_HINT_MEMBERS = "remove the nodes of one version soon: list them under 'retire' and run 'up --rebalance'"


def rdb_format_of(view: View) -> RdbFormat:
    """Return the number of the RDB format that a server writes; None if its version is unknown."""
    version = view.version[:2]
    if view.kind == "redis" and version > _LAST_KNOWN_REDIS:
        major, minor = version
        released_minor = minor + minor % 2  # a preview counts as the next version
        return 100 * major + released_minor  # higher than any real Redis or Valkey format
    formats = _VALKEY_FORMATS if view.kind == "valkey" else _REDIS_FORMATS
    for since, number in formats.items():
        if version >= since:
            return number
    return None


def rdb_readable(sent: RdbFormat, reader: RdbFormat) -> bool:
    """Return whether a server whose own format is `reader` can read the format `sent`.

    Returns True if either format is unknown.
    """
    if sent is None or reader is None:
        return True
    is_valkey_format = sent in _VALKEY_ONLY
    reads_valkey_formats = reader in _VALKEY_ONLY
    foreign = sent > COMMON_FORMAT and is_valkey_format != reads_valkey_formats
    return sent <= reader and not foreign


def may_load_file(written: RdbFormat, reader: View) -> bool:
    """Return whether a server may be able to load a file in this format.

    An untested server's format number is a guess. So let such a Redis try any file from Redis, and such a
    Valkey any file from Valkey.
    """
    is_same_kind = (written in _VALKEY_ONLY) == (reader.kind == "valkey")
    return (is_untested(reader) and is_same_kind) or rdb_readable(written, rdb_format_of(reader))


def readable_if_relaxed(sent: RdbFormat, reader: View) -> bool:
    """Return whether `sent` is a Redis format, and 'rdb-version-check relaxed' makes `reader` accept it."""
    # The reader's own format serves as a version check: it must be Valkey 9.0 or later.
    return sent not in _VALKEY_ONLY and rdb_format_of(reader) in _VALKEY_ONLY


def server_title(view: View) -> str:
    """Return a node's server name and version in the official spelling: "Valkey 9.1.2"."""
    return _release(view).capitalize()


def can_replicate(primary: View, replica: View) -> bool:
    """Return whether the server versions let `replica` replicate `primary`, regardless of the data."""
    return rdb_readable(rdb_format_of(primary), rdb_format_of(replica))


def can_replicate_for_now(primary: View, replica: View) -> bool:
    """Return whether an incompatible replica can still replicate as long as no hash field has a TTL."""
    falls_back = primary.kind == "valkey" and primary.version[:2] >= _FALLS_BACK_SINCE
    if not falls_back:
        return False
    replica_format = rdb_format_of(replica)
    return replica_format is not None and replica_format >= COMMON_FORMAT


def mixed_formats(views: Views) -> dict[str, RdbFormat]:
    """Return each node's format, by name; empty if all are the same."""
    formats = {name: rdb_format_of(view) for name, view in views.items()}
    known_formats = set(formats.values()) - {None}
    return formats if len(known_formats) > 1 else {}


def bus_incompatibility(reader: View, sender: View) -> str:
    """Return a verb phrase for how `reader` mishandles bus messages from `sender`, or "" if it does not."""
    is_reader_unknown = reader.version.major == 0
    if sender.kind != "redis" or is_reader_unknown:
        return ""
    # The sender is Redis. The first branch is for a Redis reader, and the second for a Valkey reader.
    if reader.kind == "redis":
        if BUS_EXTENSIONS.affects(sender) and reader.version[:2] < _READS_EXTENSIONS_SINCE:
            return "drops"
    elif sender.version[:2] >= _SENDS_SECRET_SINCE and reader.version[:2] >= _READS_CLIENT_ADDRESS_SINCE:
        return "redirects clients to wrong addresses because it misreads"
    return ""


def bus_version_problems(views: Views, *, members: bool = False) -> Iterator[Problem]:
    """Yield a problem if two of the versions cannot share a cluster, whatever their roles.

    By default, this checks the nodes that have yet to meet, and yields a refusal. With `members`, it checks
    the nodes that have already met instead, and yields a warning.
    """
    servers = {view.id: view for view in views.values()}  # a server may be listed twice
    by_version = group_pairs((_release(view), view) for view in servers.values())
    for reader_version, sender_version in permutations(by_version, 2):
        readers = by_version[reader_version]
        senders = by_version[sender_version]
        mishandles = bus_incompatibility(readers[0], senders[0])  # a verb phrase, such as "drops"
        if not mishandles:
            continue
        for reader in readers:
            known = {peer.id for peer in reader.peers}
            if members:  # the senders that it has already met
                misread = [view for view in senders if view.id in known]
            else:  # the senders that it has yet to meet
                misread = [view for view in senders if view.id not in known]
            if not misread:
                continue
            sender = min(misread, key=lambda view: view.id).name
            reason = f"{reader_version} {mishandles} bus messages from {sender_version}"
            message = f"{reader.name} and {sender} cannot be in the same cluster: {reason}."
            if members:
                yield warning("versions-cannot-meet", message, reader.name, sender, hint=_HINT_MEMBERS)
            else:
                yield refusal("versions-cannot-meet", message, reader.name, sender, hint=_HINT_NOT_MET)
            return  # only the first pair is reported


def replica_version_refusals(primary_of: Mapping[str, str], views: Views) -> Iterator[Problem]:
    """Yield the problems of replicas whose versions cannot read what their primaries will send.

    A replica is skipped if its link to that primary is up or has been up. Such a replica keeps working, and
    only a new full sync would fail.
    """
    planned: list[_Pair] = []  # replicas that have yet to be attached to that primary
    running: list[_Pair] = []  # replicas that are attached, but whose link has never been up
    for name, primary in primary_of.items():
        replica = views[name]
        if can_replicate(views[primary], replica):
            continue
        never_connected = replica.info.get("master_link_down_since_seconds") == "-1"
        if replica.me.primary_id != views[primary].id:
            planned.append((name, primary))
        elif not replica.in_sync and never_connected:
            running.append((name, primary))
    for group in _group_by_versions(planned, views):
        yield _replica_version_refusal(group, views, _HINT_PLANNED)
    for group in _group_by_versions(running, views):
        replicas = [replica for replica, _ in group]
        yield _replica_version_refusal(group, views, _upgrade_hint(replicas, views))


def _upgrade_hint(replicas: Sequence[str], views: Views) -> str:
    """Return the hint for replicas that are attached to primaries which they cannot read."""
    hint = f"upgrade {join_words(replicas)}, or add newer nodes and list the old ones under 'retire' "
    hint += "('up --rebalance')"
    if any(view.key_count for view in views.values()):
        return hint
    hint += f". If the nodes have no data yet, run '{DOWN} --reset --yes' and then 'up', which makes the "
    return hint + "older nodes the primaries"


def _replica_version_refusal(pairs: Sequence[_Pair], views: Views, hint: str) -> Problem:
    """Return the refusal for (replica, primary) `pairs` that all have the same two versions."""
    name, primary = pairs[0]
    if len(pairs) == 1:
        what = f"{name} cannot replicate {primary}"
        details = ""
    else:
        what = f"{len(pairs)} nodes cannot replicate their primaries"
        pairings = [f"{replica} with primary {source}" for replica, source in pairs]
        details = f" ({join_few(pairings)})"
    reason = _incompatibility(sender=views[primary], reader=views[name])
    message = f"{what}: {reason}{details}."
    return refusal("versions-cannot-replicate", message, name, primary, hint=hint, kind=Kind.CANNOT_SYNC)


def failover_warnings(primary_of: Mapping[str, str], views: Views) -> Iterator[Problem]:
    """Yield warnings for shards whose versions allow replication in only one direction.

    An older replica of a newer primary keeps working after a failover, until it needs a full sync.
    """
    with_newer_replica: list[_Pair] = []
    with_older_replica: list[_Pair] = []
    # Throughout this function, `name` is the name of a replica and `source` is the name of its primary.
    for name, source in primary_of.items():
        replica = views[name]
        primary = views[source]
        if not can_replicate(primary, replica):
            if _shard_id(replica) == _shard_id(primary) and replica.in_sync:
                with_older_replica.append((name, source))
        elif not can_replicate(primary=replica, replica=primary):  # the roles after a failover
            with_newer_replica.append((name, source))
    for group in _group_by_versions(with_newer_replica, views):
        name, source = group[0]
        sources = list(dict.fromkeys(source for _, source in group))  # without repeats, in order
        successors = name if len(group) == 1 else "the newer replicas"
        what = f"{join_few(sources)} cannot replicate {successors}"
        reason = _incompatibility(sender=views[name], reader=views[source])
        message = f"after a failover {what}: {reason}."
        yield warning("failover-not-followed", message, node=source, peer=name, hint=FINISH_UPGRADE_HINT)
    for group in _group_by_versions(with_older_replica, views):
        name, source = group[0]
        names = [replica for replica, _ in group]
        primaries = source if len(group) == 1 else "their newer primaries"
        what = f"{with_verb(names, 'replicates')} {primaries}"
        reason = _incompatibility(sender=views[source], reader=views[name])
        message = f"{what} only until the next full sync: {reason}."
        yield warning("failover-not-followed", message, node=name, peer=source, hint=FINISH_UPGRADE_HINT)


def _shard_id(view: View) -> str:
    """Return the ID of a node's primary, or its own ID if it has none."""
    return view.me.primary_id or view.id


def version_problem(replica: View, primary: View | None, views: Views) -> Problem | None:
    """Return the problem of a replica whose version keeps it out of sync, or None."""
    if primary is None or can_replicate(primary, replica):
        return None
    if can_replicate_for_now(primary, replica) and replica.is_receiving_sync:
        return None  # the running sync may still succeed, in the common format
    name = replica.name
    peer = primary.name
    hint = _upgrade_hint([name], views)
    message = f"{name} is not in sync with {peer}: {_incompatibility(primary, replica)}."
    return not_ready("versions-cannot-replicate", message, name, peer, hint=hint, lasting=Lasting.UNTIL_FIXED)


def missing_modules(view: View | None, others: Iterable[View]) -> str:
    """Return a phrase such as "module ft" for the modules that a node is missing, or "" if there are none.

    A module is missing if one of the `others` has it, and the node lacks it or has an older version. If
    `view` is None, all modules count as missing. This matters because a server exits when it loads data of a
    missing module, or data that its version of the module cannot read (rdbLoadObject).
    """
    own = view.modules if view else {}
    missing = set()
    for other in others:
        for name, version in other.modules.items():
            if name not in own:
                missing.add(name)
            elif own[name] < version:
                missing.add(f"{name} version {version}")
    if not missing:
        return ""
    noun = "modules" if len(missing) > 1 else "module"
    return f"{noun} {join_words(sorted(missing))}"


def non_atomic_reason(source: View, target: View, members: Iterable[View] = ()) -> str:
    """Return why slots must be copied from `source` to `target`, or "" if they can move atomically.

    On Redis, replicas must also understand atomic moves, so all `members` need to support them.
    """
    if source.kind != target.kind:
        return "atomic moves do not work between Redis and Valkey"
    involved = [source, target]
    if source.kind == "redis":
        involved.extend(members)
    for view in involved:
        if view.version[:2] < _ATOMIC_SINCE[view.kind]:
            is_bystander = view not in (source, target)
            if is_bystander:
                return f"{view.name} runs {_release(view)}, and atomic moves need Redis 8.4 on all members"
            is_version_known = view.version.major != 0
            subject = _release(view) if is_version_known else view.name
            return f"{subject} cannot move slots atomically"
        modules = view.info.get("module", "").splitlines()
        if view.kind == "valkey" and not all(_ATOMIC_MOVE_FLAG in module for module in modules):
            return f"a module on {view.name} does not support atomic moves"
    return ""


def move_version_refusal(source: View, target: View, method: MoveMethod) -> Problem | None:
    """Return why slots cannot move from `source` to `target`; None if they can or a version is unknown."""
    by_commands = method == "atomic" and source.kind == "valkey"
    if by_commands or rdb_readable(rdb_format_of(source), rdb_format_of(target)):
        return None
    message = f"slots cannot move from {source.name} to {target.name}: {_format_mismatch(source, target)}."
    hint = f"upgrade {target.name} first, or leave the slots on {source.name}"
    return refusal("versions-cannot-move", message, node=source.name, peer=target.name, hint=hint)


def _group_by_versions(pairs: Sequence[_Pair], views: Views) -> Iterable[list[_Pair]]:
    """Return the `pairs` of nodes, grouped by their two versions."""
    groups: dict[tuple[str, str], list[_Pair]] = {}
    for replica, primary in pairs:
        releases = (_release(views[replica]), _release(views[primary]))
        groups.setdefault(releases, []).append((replica, primary))
    return groups.values()


def _incompatibility(sender: View, reader: View) -> str:
    if can_replicate_for_now(sender, reader):
        until = "as long as no hash field has a TTL"
        return f"{_release(reader)} can read data from {_release(sender)} only {until}"
    return _format_mismatch(sender, reader)


def _format_mismatch(sender: View, reader: View) -> str:
    if is_untested(sender):
        return f"{_release(reader)} is not known to read the data format of {_release(sender)}"
    return f"{_release(reader)} cannot read the data format of {_release(sender)}"


def _release(view: View) -> str:
    return f"{view.kind} {view.version}"


def needs_unprotected_bus(view: View) -> bool:
    """Return whether this version requires BUS_PROTECTED_MODE to be "no" when the bus does not use TLS."""
    return view.kind == "redis" and view.version[:2] >= (8, 12)
