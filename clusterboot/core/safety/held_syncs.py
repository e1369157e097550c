"""Advice on putting full syncs on hold while a sync could delete the last copy of a key. Pure.

A "hold" is a set of settings that make a node wait an hour before it starts a full sync. Advice to set a hold
never includes a step that relies on the hold. The operator runs `status` in between, which verifies it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence

from clusterboot.base.command_lines import RERUN_STATUS, call_line, call_lines, config_set_lines
from clusterboot.base.wording import inflect, it_or_them, join_few, join_words, with_verb
from clusterboot.core.nodes.borrowed import DEFAULTS, SYNC_DELAY, original_settings
from clusterboot.core.nodes.views import View, Views, to_int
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
from clusterboot.errors import Exit, Kind, Problem, Remedy, Urgency, join_steps, warning

# With all of these settings, a primary starts no full sync for an hour. Redis 6.2 has only the first two, and
# needs one command for each. The order matters there: a sync that is requested between the two commands still
# waits for the old delay.
_HOLD_SETTINGS = {DISKLESS_SYNC: "yes", SYNC_DELAY: "3600", SYNC_MAX_REPLICAS: "0"}
# Every hint that leads to a merge, or to serving an older copy, has this sentence.
OLD_KEYS_CAUTION = "Deleted keys and older values may come back"


def hold_commands(view: View) -> tuple[str, ...]:
    """Return the commands that put a node's full syncs on hold, whatever its current settings."""
    settings = [f"{setting} {value}" for setting, value in _HOLD_SETTINGS.items()]
    if 0 < view.version.major < 7:
        return tuple(f"CONFIG SET {setting}" for setting in settings[:2])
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
    """Return a hint's note on the current values that a hold overwrites. They are not saved anywhere else."""
    names: dict[str, list[str]] = {}
    for view in views:
        changed = (key for key, held in _HOLD_SETTINGS.items() if view.config.get(key, held) != held)
        old = [f"{key} {original_settings(view.config)[key]}" for key in changed]
        names.setdefault(join_words(old), []).append(view.name)
    same = len(names) == 1
    settings = [f"{old}{'' if same else f' on {join_words(nodes)}'}" for old, nodes in names.items() if old]
    return f" (original settings, to restore later: {'; '.join(settings)})" if settings else ""


def start_held_step(names: Sequence[str], views: Iterable[View], *extra_options: str) -> str:
    """Return the step that starts servers with full syncs on hold; `views` supply the server version."""
    majors = {view.version.major for view in views}
    options = [f"--{setting} {value}" for setting, value in _HOLD_SETTINGS.items()]
    # Redis 6.2 refuses to start with the last option.
    remark = "" if majors else " (on Redis 6.2, omit the last one)"
    options = options[:2] if 6 in majors else options
    return (
        f"start {join_words(names)} with {inflect('its', names)} data and these extra options{remark}, which "
        f"keep replicas from syncing with {it_or_them(names)}:\n  {' '.join((*extra_options, *options))}"
    )


def repair_network_steps(names: Sequence[str], views: Views) -> str:
    """Return the steps for servers that may be running but unreachable.

    Their full syncs go on hold before the network is repaired, in case they have restarted with less data.
    """
    if not names:
        return ""
    running = f"if {join_words(names)} {inflect('is', names)} still running but unreachable"
    hosts = "its own host" if len(names) == 1 else "each node's own host"
    commands = "".join(f"\n  {command}" for view in [*views.values()][:1] for command in hold_commands(view))
    hold = f"{running}, run this with redis-cli on {hosts}:{commands}"
    return join_steps(hold, f"{running}, repair the network now and stop here")


def save_and_stop_step(names: Sequence[str], views: Iterable[View]) -> str:
    """Return the step that saves the servers' data to disk and stops them."""
    pronoun = it_or_them(names)
    note = (
        f"if systemd or Kubernetes would restart {pronoun}, run SAVE and stop {pronoun} through that system"
    )
    command = call_line(names, shutdown_command(views))
    return f"save and stop {join_words(names)} ({note} instead):\n  {command}"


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
    return f"SHUTDOWN SAVE{' NOW' if supports_now else ''}"


def hold_warnings(views: Views) -> Iterator[Problem]:
    """Yield a warning if nodes have full syncs on hold, with how to release the hold once that is safe."""
    names = [name for name, view in views.items() if has_hold_delay(view)]
    if not names:
        return
    delay = views[names[0]].config[SYNC_DELAY]
    message = f"{with_verb(names, 'has')} full syncs on hold ({SYNC_DELAY} {delay})."
    if reason := next(reasons_to_hold(views), None):
        yield warning("copies-held", message, names[0], hint=f"do not release the hold yet, because {reason}")
        return
    # A primary's extra keys may be new writes, or deletions that it lost in a restart.
    extra_keys = any(view.difference and view.difference.source_only for view in views.values())
    risk = " Deleted keys may come back if a primary has restarted from an older file." if extra_keys else ""
    waiting = waiting_replicas(views).items()
    if former := [view.name for name, group in waiting for view in group if is_superseded(view, views[name])]:
        risk += f" As after any failover, unreplicated writes on {join_words(former)} are dropped."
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
    """Yield the advice to release a hold as an urgent problem, if that is safe and `up` would be blocked."""
    joining = any(len(view.peers) == 1 for view in views.values()) and len(views) > 1
    waited_for = any(has_hold_delay(views[name]) for name in waiting_replicas(views))
    for problem in hold_warnings(views) if joining or waited_for else ():
        if problem.kind is Kind.RELEASES_HOLD and not views.fresh:
            hides = frozenset({"copies-held", "replica-waits"})
            yield problem._replace(exit=Exit.NOT_READY, urgency=Urgency.SERVER_STEP, hides=hides)


def reasons_to_hold(views: Views) -> Iterator[str]:
    """Yield the reasons why a full sync could still delete a key."""
    waiting = waiting_replicas(views)
    for name, view in views.items():
        replicas = waiting.get(name, [])
        for replica in replicas:
            if not any(
                is_safe(replica, view) for is_safe in (is_contained_in, is_superseded, is_sync_lossless)
            ):
                yield f"{replica.name} may have newer data than {name}"
        in_sync = sum(other.me.primary_id == view.id and other.in_sync for other in views.values())
        if has_hold_delay(view) and to_int(view.info.get("connected_slaves", "")) > len(replicas) + in_sync:
            yield f"a server outside the topology is waiting to sync from {name} (INFO replication)"
    # A former primary becomes a replica as soon as it learns that another node has replaced it.
    if unaware := [name for name, view in views.items() if _has_missed_failover(view, views)]:
        yield f"{join_few(unaware)} may still have to switch to another primary"


def _has_missed_failover(view: View, views: Views) -> bool:
    """Whether a node with keys has yet to learn that another member owns its shard's slots."""
    primary = view.line_for(view.me.primary_id or "") or view.me
    rivals = (other for other in views.primaries if other.id != primary.id and view.line_for(other.id))
    # A claim with a lower epoch never wins a slot (clusterUpdateSlotsConfigWith).
    claims = (other.me.slots for other in rivals if other.me.epoch >= primary.epoch)
    return bool(view.key_count) and any(slots & primary.slots for slots in claims)
