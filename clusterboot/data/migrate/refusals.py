"""What forbids a migration at its start, what stops it later, and what the application will notice. Pure."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
from shlex import quote
from typing import NamedTuple

from clusterboot.base.wording import count_of, join_few, with_verb
from clusterboot.core.goal.standalone import HASH_TAG_HINT
from clusterboot.core.nodes.replication_history import was_demoted
from clusterboot.core.nodes.versions import rdb_format_of, rdb_readable, server_title
from clusterboot.core.nodes.views import Version, View, Views, to_int
from clusterboot.core.safety.fence import FENCE_SETTING
from clusterboot.core.safety.preflight import describe_databases
from clusterboot.data.migrate.writes import SWEEPING
from clusterboot.errors import Kind, Problem, node_problem, refusal, warning

# The name of a connection that reads a source's writes starts with this. The rest identifies the run.
FEED_NAME = "clusterboot-migrate"
# The name of the connection that lists a source's clients.
ASKER_NAME = "clusterboot-check"
MAX_LAG_SETTING = "min-replicas-max-lag"
# Earlier versions either cannot pause writes without also pausing reads, or let scripts get past the fence.
_OLDEST_SOURCE = Version(6, 2, 7)
# Max characters of a command's name in a message.
_MAX_SHOWN_COMMAND = 50

# This advice is for accidents on the source. The target may then have the last copy of the keys, and starting
# the migration over would delete that copy.
CHECK_SOURCE = "make sure that the source still has its keys"
# `commands/migrate` adds the line that runs `restore`.
needs_restore = partial(
    refusal,
    kind=Kind.NEEDS_RESTORE,
    hint="stop the writers, and copy the keys with:",
)


class SourceNode(NamedTuple):
    """A node of the source.

    `clients` has the fields of each line of CLIENT LIST. `module_writes` names the write commands of modules
    that the node has run.
    """

    view: View
    clients: Sequence[Mapping[str, str]]
    module_writes: Sequence[str] = ()


def source_refusals(nodes: Sequence[SourceNode], own_feed_name: str) -> Iterator[Problem]:
    """Yield what makes the source unsafe to follow or to fence.

    A node may list several feeds of this run, because it can take a minute to notice a broken connection.
    """
    for rule in (_too_old, _fence_disabled, _module_writes, _other_databases):
        for node in nodes:
            if problem := rule(node):
                yield problem
                break  # report each rule for only one node
    for node in nodes:
        view = node.view
        other_names = {client.get("name", "") for client in node.clients} - {own_feed_name}
        if any(name.startswith(FEED_NAME) for name in other_names):
            message = f"another 'migrate' is following {view.name}."
            yield refusal("cannot-follow", message, view.name, hint="wait for that run, or stop it")
            return


def _too_old(node: SourceNode) -> Problem | None:
    view = node.view
    if view.version >= _OLDEST_SOURCE:
        return None
    message = f"{view.name} runs version {view.version}, and only {_OLDEST_SOURCE} or later can be fenced."
    return needs_restore("cannot-fence", message, view.name)


def _fence_disabled(node: SourceNode) -> Problem | None:
    view = node.view
    if FENCE_SETTING not in view.config:
        return needs_restore("cannot-fence", f"{view.name} hides its {FENCE_SETTING} setting.", view.name)
    if view.config.get(MAX_LAG_SETTING) != "0":
        return None
    message = f"{view.name} has {MAX_LAG_SETTING} 0, so it would keep accepting writes after the cutover."
    hint = f"on each source node, run 'CONFIG SET {FENCE_SETTING} 0' and 'CONFIG SET {MAX_LAG_SETTING} 10'"
    return refusal("cannot-fence", message, view.name, hint=hint)


def _module_writes(node: SourceNode) -> Problem | None:
    return _unfollowable(node.view.name, node.module_writes) if node.module_writes else None


def _unfollowable(name: str, commands: Sequence[str]) -> Problem:
    message = f"clients have sent {join_few(commands)} to {name}, which may change keys without naming them."
    return needs_restore("cannot-follow", message, name)


def _other_databases(node: SourceNode) -> Problem | None:
    view = node.view
    used = [number for number, keys in view.databases.items() if keys]
    if problem := database_refusal(view.name, used):
        return problem
    # Check the clients too, because a database that holds a queue is often empty although it is in use.
    # Skip subscribers, because their database does not matter.
    for client in application_clients([node]):
        database = to_int(client.get("db", ""))
        is_subscriber = "P" in client.get("flags", "")
        if database != 0 and not is_subscriber:
            occupant = f"the client {client.get('addr')}"
            return _other_databases_problem(view.name, [database], occupant, database_to_copy=0)
    return None


def database_refusal(name: str, used: Collection[int]) -> Problem | None:
    """Return a refusal if any of the `used` databases is not database 0."""
    others = sorted(set(used) - {0})
    if not others:
        return None
    lowest_used = min(used)  # this may be database 0
    return _other_databases_problem(name, others, occupant="keys", database_to_copy=lowest_used)


def _other_databases_problem(
    name: str, others: list[int], occupant: str, *, database_to_copy: int
) -> Problem:
    databases = describe_databases(others)
    message = f"{name} has {occupant} in {databases}, whose writes the cutover would stop too."
    hint = "keep only database 0 on this server. Or stop the writers, and copy only one database:"
    options = ("--database", str(database_to_copy))
    return needs_restore("other-databases", message, name, hint=hint, restore_options=options)


def application_clients(nodes: Iterable[SourceNode]) -> Iterator[Mapping[str, str]]:
    """Yield the application's lines of CLIENT LIST.

    This leaves out replication links, Sentinels, and clusterboot's own connection (ASKER_NAME).
    """
    for node in nodes:
        for client in node.clients:
            flags = client.get("flags", "")
            is_replication = "M" in flags or "S" in flags
            is_tool = client.get("name", "").startswith(("sentinel-", ASKER_NAME))
            if not is_replication and not is_tool:
                yield client


def obstacle_problem(name: str, command: bytes, database: int) -> Problem:
    """Return the problem for a command in a node's replication stream that cannot be followed."""
    shown = command.decode(errors="replace")[:_MAX_SHOWN_COMMAND]
    if command in SWEEPING:
        message = f"{name} ran {shown} during the migration."
        return node_problem("source-changed", message, name, hint=CHECK_SOURCE)
    if database != 0:
        return _other_databases_problem(name, [database], occupant="keys", database_to_copy=0)
    return _unfollowable(name, [shown])


def replica_refusal(view: View) -> Problem | None:
    """Return a refusal if a standalone source is a replica."""
    if view.info.get("role") != "slave" or view.info.get("cluster_enabled") == "1":
        return None
    message = f"{view.name} is a replica, and only a primary can be followed and fenced."
    hint = f"name its primary, {quote(str(view.sync_source))}"
    return refusal("cannot-follow", message, view.name, hint=hint)


def unreached_problem(failure: Problem, *, is_source: bool) -> Problem:
    """Return the refusal for a member that does not answer. `failure` says why it does not.

    Such a member forbids a migration, because it could be promoted unnoticed.
    """
    code = "cannot-fence" if is_source else "replica-behind"
    side = "source" if is_source else "target"
    message = f"a replica in the {side} could take over unnoticed: {failure.message}"
    hint = f"make it reachable with the same login, and let it sync; or remove it from the {side}"
    return refusal(code, message, failure.node, hint=hint)


def vanished_replica_problem(failure: Problem, *, is_source: bool) -> Problem:
    """Like `unreached_problem`, for a replica that its standalone primary no longer lists.

    Nothing shows whether it was removed or promoted, so a run cannot do without it.
    """
    hint = "bring it back as a replica at the same address; only a new run can do without it"
    return unreached_problem(failure, is_source=is_source).with_hint(hint)


def still_fenced_warning(failure: Problem) -> Problem:
    """Return the warning for a member of the source that `undo` cannot ask."""
    message = f"a member may still be fenced: {failure.message}"
    return warning(
        "source-fenced", message, failure.node, hint="restart it, or rerun the same command once it answers"
    )


def saved_fence_warnings(calls: Mapping[str, Collection[str]]) -> Iterator[Problem]:
    """Yield a warning if a fence may be in a config file. `calls` has the commands that each node has run."""
    # SLAVEOF also counts as a sign of a rewrite. Redis 6.2 has no statistics for subcommands such as CONFIG
    # REWRITE, but Sentinel sends SLAVEOF along with each CONFIG REWRITE.
    names = [name for name, used in calls.items() if "config|rewrite" in used or "slaveof" in used]
    if names:
        message = f"a restart may bring the fence back, if CONFIG REWRITE has saved it on {join_few(names)}."
        yield warning("source-fenced", message, names[0], hint="run CONFIG REWRITE again on these nodes")


def target_keys_refusal(source: Iterable[View], target: Iterable[View], *, discard: bool) -> Problem | None:
    """Return a refusal if the target has keys, unless `discard` allows them.

    If the source is empty, even `discard` does not allow them, because the arguments may be swapped.
    """
    keys = sum(view.key_count for view in target)
    source_is_empty = not any(view.key_count for view in source)
    may_discard = discard and not source_is_empty
    if not keys or may_discard:
        return None
    noun = "key" if keys == 1 else "keys"
    message = f"the target already has {keys:,} {noun}"
    if source_is_empty:
        hint = "name the source first, and the target last"
        return refusal("target-has-keys", f"{message}, and the source has none.", hint=hint)
    hint = "use an empty target. If these keys are outdated, as after an earlier 'migrate', add '--existing "
    hint += "discard', which overwrites or deletes all of them"
    return refusal("target-has-keys", f"{message}.", hint=hint)


def shared_target_refusal(view: View) -> Problem | None:
    """Return a refusal if a standalone target has keys outside database 0, as another application may."""
    others = [number for number, keys in sorted(view.databases.items()) if number != 0 and keys]
    if not others:
        return None
    message = (
        f"the target {view.name} has keys in {describe_databases(others)}, which 'migrate' never discards."
    )
    hint = "use a server that no other application uses, or move these keys to another server first"
    return refusal("target-has-keys", message, view.name, hint=hint)


def waiting_workers_refusal(view: View) -> Problem | None:
    """Return a refusal if clients wait on a primary of the target, as they may on the way back.

    The copy would hand them jobs that the source's workers get too.
    """
    blocked = to_int(view.info.get("blocked_clients", ""))
    if not blocked:
        return None
    clients_wait = count_of(blocked, "client waits", "clients wait")
    message = f"{clients_wait} on the target {view.name}, as in BLPOP, so copied jobs could run twice."
    hint = "stop these workers until the cutover. CLIENT LIST on that node shows them with flags=b"
    return refusal("target-in-use", message, view.name, hint=hint)


def busy_target_refusal(before: Views, after: Views) -> Problem | None:
    """Return a refusal if clients have written to the target between the views `before` and `after`."""

    def write_count(view: View) -> int:
        changes = to_int(view.info.get("rdb_changes_since_last_save", ""))
        # The server counts each expired hash field as a change too, although no client has written it.
        expired_fields = to_int(view.info.get("expired_fields", ""))
        return changes - expired_fields

    busy = [name for name, view in after.items() if write_count(view) > write_count(before[name])]
    return written_target_refusal(busy[0]) if busy else None


def written_target_refusal(name: str) -> Problem:
    """Return the refusal to discard the keys of a node that clients write to."""
    message = (
        f"clients are writing to {name} in the target, and '--existing discard' would delete their keys."
    )
    hint = "check the order of the arguments, and whether the clients have already switched"
    return refusal("target-has-keys", message, name, hint=hint)


def role_changes(before: Views, after: Views, *, is_source: bool) -> Iterator[Problem]:
    """Yield a problem for each primary that has restarted, failed over or changed slots, or is new.

    Such a node may have lost writes, or may have accepted writes that were not followed.
    """
    code = "source-changed" if is_source else "primary-changed"
    side = "source" if is_source else "target"
    hint = CHECK_SOURCE if is_source else None
    for name, view in after.items():
        if change := _role_change(before.get(name), view):
            yield node_problem(code, f"in the {side}, {name} {change} during the migration.", name, hint=hint)


def _role_change(before: View | None, after: View) -> str:
    """Return what happened to a node, such as "restarted", or "" if nothing did."""
    if before is None or not before.me.slots:  # it was unknown, or served no slots
        return "became a primary" if after.me.slots else ""
    if before.run_id != after.run_id:
        return "restarted"
    if after.me.is_replica or was_demoted(before, after):
        return "failed over"
    is_moving = after.me.has_open_slots or after.in_atomic_move
    if is_moving or before.me.slots != after.me.slots:
        return "gained or lost slots"
    return ""


def _lasting_keys(views: Iterable[View]) -> tuple[int, int]:
    """Return how many keys have no TTL, and how many hashes may vanish with their last field."""
    text = ",".join(view.info.get("db0", "") for view in views)
    fields = re.findall(r"\b(\w+)=(\d{1,19})", text)  # as in "keys=7,expires=2"

    def total(*names: str) -> int:
        return sum(int(count) for name, count in fields if name in names)

    without_ttl = total("keys") - total("expires")
    volatile_hashes = total("subexpiry", "keys_with_volatile_items")  # Redis's field, and Valkey's
    return without_ttl, volatile_hashes


def count_problem(
    source_before: Sequence[View], source_after: Sequence[View], target: Sequence[View], unserved: int
) -> Problem | None:
    """Return a problem if the target and the fenced source have different numbers of keys without a TTL.

    That happens if somebody wrote to the target after the comparison. The source is counted before and
    after the last copy, because it may still evict keys. `unserved` is the number of keys that a node holds
    in another node's slots. The counts may differ by that many.
    """
    on_source_before, source_volatile_hashes = _lasting_keys(source_before)
    on_source_after, _ = _lasting_keys(source_after)
    on_target, target_volatile_hashes = _lasting_keys(target)
    # A hash whose fields all expire vanishes, although it is counted as a key without a TTL.
    slack = source_volatile_hashes + target_volatile_hashes + unserved
    if on_source_after - slack <= on_target <= on_source_before + slack:
        return None
    return differing_problem(
        f"the target has {on_target:,} keys without a TTL, but the source has {on_source_after:,}."
    )


def differing_problem(message: str) -> Problem:
    """Return the problem for a target that differs from the source even after all writes were applied."""
    return node_problem(
        "keys-differ",
        message,
        hint="stop any client that writes to the target, and save its keys if they matter",
    )


def quorum_warnings(views: Iterable[View]) -> Iterator[Problem]:
    """Yield a warning if the source accepts writes only while it has enough replicas.

    The source counts the feed as a replica, which weakens that protection.
    """
    owners = [view for view in views if view.me.slots]
    # FENCE_SETTING is min-replicas-to-write. There is no fence yet, so this is the operator's own value.
    names = [view.name for view in owners if to_int(view.config.get(FENCE_SETTING, "")) > 0]
    if names:
        message = f"{with_verb(names, 'counts')} clusterboot as a replica, which weakens {FENCE_SETTING}."
        hint = "do not stop a replica of the source during the migration"
        yield warning("counts-as-replica", message, names[0], hint=hint)


def no_way_back(source: Views, target_owners: Iterable[View]) -> str:
    """Return a sentence that says why the source could not take the target's keys back, or "" if it could."""
    for owner in target_owners:
        for view in source.values():
            if not rdb_readable(rdb_format_of(owner), rdb_format_of(view)):
                old, new = server_title(view), server_title(owner)
                return f"there is no way back: {old} cannot read what {new} writes"
    return ""


def cross_slot_warnings(counts: Mapping[str, int]) -> Iterator[Problem]:
    """Yield a warning about the commands that the source has accepted, but that a cluster rejects."""
    if counts:
        calls = [f"{name} ({count_of(count, 'call')})" for name, count in sorted(counts.items())]
        message = f"clients send {join_few(calls)} with keys in different slots. The target will reject them."
        yield warning("commands-limited", message, hint=HASH_TAG_HINT)


def uncompared_warnings(count: int) -> Iterator[Problem]:
    """Yield a warning if the comparison had no answer for some keys."""
    if count:
        message = f"{count:,} of the copied keys cannot be compared, because the dumps of their type vary."
        yield warning("not-compared", message, hint="check some of them with the commands for that type")
