"""Holding the copies that replicas ask for, while they may delete the last copy of a key. Pure.

A hold is never in the same advice as a step that relies on it: the next look checks that it is in force.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence

from clusterboot.command_lines import LOOK_AGAIN, call, configure, send
from clusterboot.errors import Exit, Kind, Problem, Remedy, Urgency, steps, warning
from clusterboot.nodes.borrowed import DEFAULTS, DELAY
from clusterboot.nodes.views import View, Views, number
from clusterboot.nodes.waiting_replicas import (
    MAX_REPLICAS,
    SYNC,
    contained,
    delays_copies,
    is_held,
    waiting_replicas,
)
from clusterboot.wording import agree, clause, it_or_them, join_words, shortened

# With all of these a primary begins no copy for an hour. Redis 6.2 has only the first two, and takes one at a
# time: in this order, a copy that is asked for between them waits for the old delay.
_HELD = {SYNC: "yes", DELAY: "3600", MAX_REPLICAS: "0"}


def hold(view: View) -> tuple[str, ...]:
    """Return the commands with which a node begins no copy, whatever its settings were."""
    settings = [f"{setting} {value}" for setting, value in _HELD.items()]
    if 0 < view.version.major < 7:
        return tuple(f"CONFIG SET {setting}" for setting in settings[:2])
    return (f"CONFIG SET {' '.join(settings)}",)


def not_held(views: Iterable[View]) -> list[View]:
    """Return the nodes that would begin a copy, except those that refuse CONFIG and cannot be held."""
    return [view for view in views if view.config and not is_held(view)]


def hold_lines(views: Iterable[View]) -> tuple[str, ...]:
    """Return the lines that hold the copies of these nodes."""
    return send({view.name: hold(view) for view in views})


def hold_first(views: Collection[View], why: str) -> Remedy:
    """Return the advice to hold the copies of these nodes, and to look again for the next step."""
    hint = f"{why}{old_settings(views)}. Run this, then {LOOK_AGAIN} for the next step:"
    return {"hint": hint, "commands": hold_lines(views)}


def old_settings(views: Iterable[View]) -> str:
    """Return, for a hint, the present values of the settings that hold copies: later nobody knows them."""
    names: dict[str, list[str]] = {}
    for view in views:
        config = view.config
        old = [f"{key} {config[key]}" for key, held in _HELD.items() if config.get(key, held) != held]
        names.setdefault(join_words(old), []).append(view.name)
    same = len(names) == 1
    settings = [f"{old}{'' if same else f' on {join_words(nodes)}'}" for old, nodes in names.items() if old]
    return f" (old settings, to restore later: {'; '.join(settings)})" if settings else ""


def start_held(names: Sequence[str], views: Iterable[View], *more: str) -> str:
    """Return the step that starts servers with their copies held; `views` tell the version."""
    majors = {view.version.major for view in views}
    options = [f"--{setting} {value}" for setting, value in _HELD.items()]
    # Redis 6.2 does not start with the last option.
    remark = "" if majors else " (on Redis 6.2 without the last one)"
    options = options[:2] if 6 in majors else options
    return (
        f"start {join_words(names)} with {agree('its', names)} data and these extra options{remark}, which "
        f"keep replicas from copying {it_or_them(names)}:\n  {' '.join((*more, *options))}"
    )


def repair_network(names: Sequence[str], views: Views) -> str:
    """Return the steps for servers that may only be cut off: they may have restarted with less data."""
    if not names:
        return ""
    running = f"if {join_words(names)} {agree('is', names)} running and only cut off"
    commands = "".join(f"\n  {command}" for view in [*views.values()][:1] for command in hold(view))
    return steps(
        f"{running}, send this with redis-cli on {agree('its', names)} own host:{commands}",
        f"{running}, repair the network now, and stop here",
    )


def stop_with_data(names: Sequence[str], views: Iterable[View]) -> str:
    """Return the step that stops servers with their data on disk."""
    return (
        f"save and stop {join_words(names)} (if systemd or Kubernetes would restart {it_or_them(names)}, run "
        f"SAVE and stop {it_or_them(names)} there instead):\n  {call(names, shut_down(views))}"
    )


def delete_nodes_conf(names: Sequence[str]) -> str:
    """Return the step after which servers start as new nodes, and keep their keys."""
    return f"delete nodes.conf, and nothing else, in the data folder of {join_words(names)}"


def detach(names: Sequence[str], views: Views) -> Remedy:
    """Return how replicas leave their primary and keep their keys, which `up --rebalance` then merges."""
    start = start_held(names, views.values())
    unless = steps(stop_with_data(names, views.values()), delete_nodes_conf(names), start)
    return {"unless": unless, "hint": f"{LOOK_AGAIN}: the next steps merge the keys"}


def shut_down(views: Iterable[View]) -> str:
    """Return the command that stops nodes at once, with their data on disk."""
    now = all(view.kind == "valkey" or view.version.major >= 7 for view in views)
    return f"SHUTDOWN SAVE{' NOW' if now else ''}"


def copies_held(views: Views) -> Iterator[Problem]:
    """Yield a warning if nodes put off syncs for a long time, and let them begin once that is safe."""
    names = [name for name, view in views.items() if delays_copies(view)]
    if not names:
        return
    delay = views[names[0]].config[DELAY]
    message = f"{clause(names, 'holds')} back the copies that replicas ask for ({DELAY} {delay})."
    if why := next(_reasons_to_hold(views), None):
        yield warning("copies-held", message, names[0], hint=f"keep them held for now: {why}")
        return
    hint = (
        "the copies can begin now without costing a key (later, once the cluster is Ready, restore any old "
        "settings that you have noted, and leave the extra options out at the next start). Run this now, "
        f"then {LOOK_AGAIN}:"
    )
    commands = configure({name: {DELAY: DEFAULTS[DELAY]} for name in names})
    yield warning("copies-held", message, names[0], hint=hint, commands=commands, kind=Kind.ENDS_HOLD)


def release_first(views: Views) -> Iterator[Problem]:
    """Yield the held copies as the first reason if `up` would wait for one of them, and they may begin."""
    joining = any(len(view.peers) == 1 for view in views.values()) and len(views) > 1
    waited_for = any(delays_copies(views[name]) for name in waiting_replicas(views))
    for problem in copies_held(views) if joining or waited_for else ():
        if problem.kind is Kind.ENDS_HOLD and not views.fresh:
            replaces = frozenset({"copies-held", "replica-waits"})
            yield problem._replace(exit=Exit.NOT_READY, urgency=Urgency.SERVER_STEP, replaces=replaces)


def _reasons_to_hold(views: Views) -> Iterator[str]:
    """Yield why a copy could still delete a key."""
    waiting = waiting_replicas(views)
    for name, view in views.items():
        replicas = waiting.get(name, [])
        for replica in replicas:
            if not (contained(replica, view) or (replica.difference and replica.difference.harmless)):
                yield f"{replica.name} may have newer data than {name}"
        members = len(replicas) + sum(
            other.me.primary == view.id and other.in_sync for other in views.values()
        )
        if delays_copies(view) and number(view.info.get("connected_slaves", "")) > members:
            yield f"a server outside the topology waits to copy {name} (INFO replication)"
    # Former primaries turn into replicas as soon as they hear of their successors.
    if apart := [name for name, view in views.items() if _misses_primaries(view, views)]:
        yield f"{shortened(apart)} may still have to follow another primary"


def _misses_primaries(view: View, views: Views) -> bool:
    """Whether a node with keys has yet to hear that another member has the slots of its shard."""
    primary = view.knows(view.me.primary or "") or view.me
    rivals = (other for other in views.primaries if other.id != primary.id and view.knows(other.id))
    # A claim with a lower epoch takes no slot from anybody (clusterUpdateSlotsConfigWith).
    claims = (other.me.slots for other in rivals if other.me.epoch >= primary.epoch)
    return bool(view.keys) and any(slots & primary.slots for slots in claims)
