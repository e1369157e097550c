"""Advice on putting full syncs on hold while a sync could delete the last copy of a key. Pure.

A "hold" is a set of settings that make a node wait an hour before it starts a full sync. Advice to set a hold
never includes a step that relies on the hold. The operator first runs `status` again, which verifies the hold
and then shows that step.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence

from clusterboot.base.command_lines import RERUN_STATUS, call_line, call_lines, config_set_lines
from clusterboot.base.wording import inflect, it_or_them, join_few, join_words, with_verb
from clusterboot.core.nodes.borrowed import DEFAULTS, SYNC_DELAY, original_settings
from clusterboot.core.nodes.views import View, Views, group_pairs, to_int
from clusterboot.core.nodes.waiting_replicas import (
    DISKLESS_SYNC,
    SYNC_MAX_REPLICAS,
    has_hold_delay,
    has_syncs_on_hold,
    is_contained_in,
    is_superseded,
    is_sync_lossless,
    waiting_replicas,
)
from clusterboot.errors import SKIP_REST, Exit, Kind, Problem, Remedy, Urgency, join_steps, warning

# With all of these settings, a primary starts no full sync for an hour. Redis 6.2 has only the first two, and
# needs one command for each. Their order matters on Redis 6.2. With this order, a sync that is requested
# between the two commands still waits for the old delay.
_HOLD_SETTINGS = {DISKLESS_SYNC: "yes", SYNC_DELAY: "3600", SYNC_MAX_REPLICAS: "0"}
_SETTINGS_IN_REDIS_6 = 2
# A hint includes this sentence if following the hint merges keys or serves an older copy of the data.
OLD_KEYS_CAUTION = "Deleted keys and older values may come back"


def hold_commands(view: View) -> tuple[str, ...]:
    """Return the commands that put a node's full syncs on hold, whatever its current settings."""
    settings = [f"{setting} {value}" for setting, value in _HOLD_SETTINGS.items()]
    is_version_known = view.version.major > 0
    if is_version_known and view.version.major < 7:
        return tuple(f"CONFIG SET {setting}" for setting in settings[:_SETTINGS_IN_REDIS_6])
    return (f"CONFIG SET {' '.join(settings)}",)


def unheld_nodes(views: Iterable[View]) -> list[View]:
    """Return the nodes whose full syncs are not on hold, except those that reject CONFIG."""
    return [view for view in views if view.config and not has_syncs_on_hold(view)]


def hold_lines(views: Iterable[View]) -> tuple[str, ...]:
    """Return the command lines that put these nodes' full syncs on hold."""
    return call_lines({view.name: hold_commands(view) for view in views})


def hold_remedy(views: Collection[View], reason: str) -> Remedy:
    """Return advice to put these nodes' full syncs on hold, then rerun `status` for the next step."""
    hint = f"{reason}{old_settings_note(views)}. Run this, then {RERUN_STATUS} for the next step:"
    return {"hint": hint, "commands": hold_lines(views)}


def old_settings_note(views: Iterable[View]) -> str:
    """Return text for a hint. The text lists the values that a hold overwrites, which are saved nowhere."""
    names_by_settings = group_pairs((_overwritten_settings(view), view.name) for view in views)
    notes = []
    for settings, names in names_by_settings.items():
        if not settings:
            continue
        if len(names_by_settings) == 1:  # all nodes have the same values, so omit the names
            notes.append(settings)
        else:
            notes.append(f"{settings} on {join_words(names)}")
    if not notes:
        return ""
    return f" (original settings, to restore later: {'; '.join(notes)})"


def _overwritten_settings(view: View) -> str:
    """Return a node's original values of the settings that a hold would change, or "" if there are none."""
    settings = []
    for setting, held_value in _HOLD_SETTINGS.items():
        if setting in view.config and view.config[setting] != held_value:
            original = original_settings(view.config)[setting]
            settings.append(f"{setting} {original}")
    return join_words(settings)


def start_held_step(names: Sequence[str], views: Iterable[View], *extra_options: str) -> str:
    """Return the step that starts servers with full syncs on hold; `views` supply the server version."""
    majors = {view.version.major for view in views}
    options = [f"--{setting} {value}" for setting, value in _HOLD_SETTINGS.items()]
    remark = ""
    # Redis 6.2 refuses to start with the last option.
    if 6 in majors:
        options = options[:_SETTINGS_IN_REDIS_6]
    elif not majors:  # no node answers, so the version is unknown
        remark = " (on Redis 6.2, omit the last one)"
    all_options = " ".join([*extra_options, *options])
    return (
        f"start {join_words(names)} with {inflect('its', names)} data and these extra options{remark}, which "
        f"keep replicas from syncing with {it_or_them(names)}:\n  {all_options}"
    )


def repair_network_steps(names: Sequence[str], views: Views) -> str:
    """Return the steps for servers that may be running but unreachable.

    The steps put the servers' full syncs on hold before they repair the network, because the servers may have
    restarted with less data. Returns "" if there are no such servers.
    """
    if not names:
        return ""
    if_running = f"if {join_words(names)} {inflect('is', names)} still running but unreachable"
    hosts = "its own host" if len(names) == 1 else "each node's own host"
    commands = ""
    if views:
        # The version of an unreachable server is unknown, so assume that of a node that answers.
        first_view = next(iter(views.values()))
        commands = "".join(f"\n  {command}" for command in hold_commands(first_view))
    hold = f"{if_running}, run this with redis-cli on {hosts}:{commands}"
    return join_steps(hold, f"{if_running}, repair the network now and {SKIP_REST}")


def save_and_stop_step(names: Sequence[str], views: Iterable[View]) -> str:
    """Return the step that saves the servers' data to disk and stops them."""
    pronoun = it_or_them(names)
    command = call_line(names, shutdown_command(views))
    return (
        f"save and stop {join_words(names)} (if systemd or Kubernetes would restart {pronoun}, "
        f"run SAVE and stop {pronoun} through that system instead):\n  {command}"
    )


def delete_nodes_conf_step(names: Sequence[str]) -> str:
    """Return the step that makes servers start as new nodes but keep their keys."""
    return f"delete nodes.conf, and nothing else, from the data directory of {join_words(names)}"


def detach_remedy(names: Sequence[str], views: Views) -> Remedy:
    """Return the steps to detach replicas but keep their keys, which `up --rebalance` merges later."""
    start = start_held_step(names, views.values())
    server_steps = join_steps(save_and_stop_step(names, views.values()), delete_nodes_conf_step(names), start)
    hint = f"{RERUN_STATUS} for the next steps, which merge the keys. {OLD_KEYS_CAUTION}"
    return {"server_steps": server_steps, "hint": hint}


def shutdown_command(views: Iterable[View]) -> str:
    """Return the command that saves the nodes' data and stops them immediately."""
    supports_now = all(view.kind == "valkey" or view.version.major >= 7 for view in views)
    return "SHUTDOWN SAVE NOW" if supports_now else "SHUTDOWN SAVE"


def hold_warnings(views: Views) -> Iterator[Problem]:
    """Yield a warning if nodes have full syncs on hold. If releasing the hold is safe, the hint says how."""
    names = [name for name, view in views.items() if has_hold_delay(view)]
    if not names:
        return
    delay = views[names[0]].config[SYNC_DELAY]
    message = f"{with_verb(names, 'has')} full syncs on hold ({SYNC_DELAY} {delay})."
    if reason := next(reasons_to_hold(views), None):
        yield warning("copies-held", message, names[0], hint=f"do not release the hold yet, because {reason}")
        return
    # A key that only the primary has may be a new write. It may also be a deleted key that came back when the
    # primary restarted, so warn about that.
    differences = [view.difference for view in views.values() if view.difference]
    risk = ""
    if any(difference.source_only for difference in differences):
        risk += " Deleted keys may come back if a primary has restarted from an older file."
    former_primaries: list[str] = []
    for source, replicas in waiting_replicas(views).items():
        former_primaries += [replica.name for replica in replicas if is_superseded(replica, views[source])]
    if former_primaries:
        risk += f" As after any failover, unreplicated writes on {join_words(former_primaries)} are dropped."
    hint = (
        f"you can release the hold without losing a key.{risk} (Later, once the cluster is Ready, restore "
        "any original settings that you noted, and omit the extra options at the next start.) Run this now, "
        f"then {RERUN_STATUS}:"
    )
    commands = release_lines(views)
    yield warning("copies-held", message, names[0], hint=hint, commands=commands, kind=Kind.RELEASES_HOLD)


def release_lines(views: Views) -> tuple[str, ...]:
    """Return the command lines that release the hold on all nodes that have one."""
    held = (name for name, view in views.items() if has_hold_delay(view))
    return config_set_lines({name: {SYNC_DELAY: DEFAULTS[SYNC_DELAY]} for name in held})


def blocking_hold_problems(views: Views) -> Iterator[Problem]:
    """Yield urgent advice to release a hold, if the hold would block `up` and releasing it is safe."""
    has_lone_node = any(len(view.peers) == 1 for view in views.values())  # it lists only itself
    node_must_join = has_lone_node and len(views) > 1
    hold_delays_a_sync = any(has_hold_delay(views[source]) for source in waiting_replicas(views))
    if not (node_must_join or hold_delays_a_sync):
        return
    for problem in hold_warnings(views):
        if problem.kind is Kind.RELEASES_HOLD and not views.fresh:
            hides = frozenset({"copies-held", "replica-waits"})
            yield problem._replace(exit=Exit.NOT_READY, urgency=Urgency.SERVER_STEP, hides=hides)


def reasons_to_hold(views: Views) -> Iterator[str]:
    """Yield the reasons why a full sync could still delete a key."""
    waiting_by_source = waiting_replicas(views)
    for name, view in views.items():
        waiting = waiting_by_source.get(name, [])
        for replica in waiting:
            if not _may_sync(replica, source=view):
                yield f"{replica.name} may have newer data than {name}"
        in_sync = [other for other in views.values() if other.me.primary_id == view.id and other.in_sync]
        known_count = len(waiting) + len(in_sync)
        connected_count = to_int(view.info.get("connected_slaves", ""))
        if has_hold_delay(view) and connected_count > known_count:
            yield f"a server outside the topology is waiting to sync from {name} (INFO replication)"
    # A former primary becomes a replica as soon as it learns that another node has replaced it. The full sync
    # that follows could delete its keys.
    if unaware := [name for name, view in views.items() if _has_missed_failover(view, views)]:
        yield f"{join_few(unaware)} may still have to switch to another primary"


def _may_sync(replica: View, source: View) -> bool:
    """Whether a full sync from `source` is known to be safe for the replica's keys."""
    return (
        is_contained_in(replica, source)
        or is_superseded(replica, source)
        or is_sync_lossless(replica, source)
    )


def _has_missed_failover(view: View, views: Views) -> bool:
    """Whether a node with keys has yet to learn that another member owns its shard's slots."""
    # `primary` is the shard's primary as this node lists it, which may be outdated. `other.me` is what a
    # rival reports about itself. The rivals are the other primaries that this node knows.
    primary = view.line_for(view.me.primary_id or "")
    if primary is None:  # the node is a primary itself, or does not list its primary
        primary = view.me
    rivals = (other for other in views.primaries if other.id != primary.id and view.line_for(other.id))
    # Ignore rivals with a lower epoch, because they never win a slot (clusterUpdateSlotsConfigWith).
    claims = (other.me.slots for other in rivals if other.me.epoch >= primary.epoch)
    return bool(view.key_count) and any(slots & primary.slots for slots in claims)
