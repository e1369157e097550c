"""Advice on putting full syncs on hold while a sync could delete the last copy of a key. Pure.

A "hold" is a set of settings that make a node wait an hour before it starts a full sync. Advice to set a hold
never includes a step that relies on the hold. The operator runs `status` in between, which verifies it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence

from clusterboot.base.command_lines import LOOK_AGAIN, call, configure, send
from clusterboot.base.wording import agree, clause, it_or_them, join_words, shortened
from clusterboot.errors import Exit, Kind, Problem, Remedy, Urgency, steps, warning
from clusterboot.nodes.borrowed import DEFAULTS, DELAY
from clusterboot.nodes.views import View, Views, number
from clusterboot.nodes.waiting_replicas import (
    MAX_REPLICAS,
    SYNC,
    contained,
    delays_copies,
    is_held,
    loses_nothing,
    superseded,
    waiting_replicas,
)

# With all of these settings, a primary starts no full sync for an hour. Redis 6.2 has only the first two, and
# needs one command for each. The order matters there: a sync that is requested between the two commands still
# waits for the old delay.
_HELD = {SYNC: "yes", DELAY: "3600", MAX_REPLICAS: "0"}
# Every hint that leads to a merge, or to serving an older copy, has this sentence.
KEYS_COME_BACK = "Deleted keys and older values may come back"


def hold(view: View) -> tuple[str, ...]:
    """Return the commands that put a node's full syncs on hold, whatever its current settings."""
    settings = [f"{setting} {value}" for setting, value in _HELD.items()]
    if 0 < view.version.major < 7:
        return tuple(f"CONFIG SET {setting}" for setting in settings[:2])
    return (f"CONFIG SET {' '.join(settings)}",)


def not_held(views: Iterable[View]) -> list[View]:
    """Return the nodes whose full syncs are not on hold, except those that reject CONFIG."""
    return [view for view in views if view.config and not is_held(view)]


def hold_lines(views: Iterable[View]) -> tuple[str, ...]:
    """Return the command lines that put these nodes' full syncs on hold."""
    return send({view.name: hold(view) for view in views})


def hold_first(views: Collection[View], why: str) -> Remedy:
    """Return advice to put these nodes' full syncs on hold, then rerun `status` for the next step."""
    hint = f"{why}{old_settings(views)}. Run this, then {LOOK_AGAIN} for the next step:"
    return {"hint": hint, "commands": hold_lines(views)}


def old_settings(views: Iterable[View]) -> str:
    """Return a hint's note on the current values that a hold overwrites. They are not saved anywhere else."""
    names: dict[str, list[str]] = {}
    for view in views:
        config = view.config
        old = [f"{key} {config[key]}" for key, held in _HELD.items() if config.get(key, held) != held]
        names.setdefault(join_words(old), []).append(view.name)
    same = len(names) == 1
    settings = [f"{old}{'' if same else f' on {join_words(nodes)}'}" for old, nodes in names.items() if old]
    return f" (original settings, to restore later: {'; '.join(settings)})" if settings else ""


def start_held(names: Sequence[str], views: Iterable[View], *more: str) -> str:
    """Return the step that starts servers with full syncs on hold; `views` supply the server version."""
    majors = {view.version.major for view in views}
    options = [f"--{setting} {value}" for setting, value in _HELD.items()]
    # Redis 6.2 refuses to start with the last option.
    remark = "" if majors else " (on Redis 6.2, omit the last one)"
    options = options[:2] if 6 in majors else options
    return (
        f"start {join_words(names)} with {agree('its', names)} data and these extra options{remark}, which "
        f"keep replicas from syncing with {it_or_them(names)}:\n  {' '.join((*more, *options))}"
    )


def repair_network(names: Sequence[str], views: Views) -> str:
    """Return the steps for servers that may be running but unreachable.

    Their full syncs go on hold before the network is repaired, in case they have restarted with less data.
    """
    if not names:
        return ""
    running = f"if {join_words(names)} {agree('is', names)} still running but unreachable"
    hosts = "its own host" if len(names) == 1 else "each node's own host"
    commands = "".join(f"\n  {command}" for view in [*views.values()][:1] for command in hold(view))
    return steps(
        f"{running}, run this with redis-cli on {hosts}:{commands}",
        f"{running}, repair the network now and stop here",
    )


def stop_with_data(names: Sequence[str], views: Iterable[View]) -> str:
    """Return the step that saves the servers' data to disk and stops them."""
    return (
        f"save and stop {join_words(names)} (if systemd or Kubernetes would restart {it_or_them(names)}, run "
        f"SAVE and stop {it_or_them(names)} through that system instead):\n  {call(names, shut_down(views))}"
    )


def delete_nodes_conf(names: Sequence[str]) -> str:
    """Return the step that makes servers start as new nodes but keep their keys."""
    return f"delete nodes.conf, and nothing else, from the data directory of {join_words(names)}"


def detach(names: Sequence[str], views: Views) -> Remedy:
    """Return the steps to detach replicas but keep their keys, which `up --rebalance` merges later."""
    start = start_held(names, views.values())
    unless = steps(stop_with_data(names, views.values()), delete_nodes_conf(names), start)
    hint = f"{LOOK_AGAIN} for the next steps, which merge the keys. {KEYS_COME_BACK}"
    return {"unless": unless, "hint": hint}


def shut_down(views: Iterable[View]) -> str:
    """Return the command that saves the nodes' data and stops them immediately."""
    now = all(view.kind == "valkey" or view.version.major >= 7 for view in views)
    return f"SHUTDOWN SAVE{' NOW' if now else ''}"


def copies_held(views: Views) -> Iterator[Problem]:
    """Yield a warning if nodes have full syncs on hold, with how to release the hold once that is safe."""
    names = [name for name, view in views.items() if delays_copies(view)]
    if not names:
        return
    delay = views[names[0]].config[DELAY]
    message = f"{clause(names, 'has')} full syncs on hold ({DELAY} {delay})."
    if why := next(reasons_to_hold(views), None):
        yield warning("copies-held", message, names[0], hint=f"do not release the hold yet, because {why}")
        return
    # A primary's extra keys may be new writes, or deletions that it lost in a restart.
    extra_keys = any(view.difference and view.difference.others for view in views.values())
    risk = " Deleted keys may come back if a primary has restarted from an older file." if extra_keys else ""
    waiting = waiting_replicas(views).items()
    if former := [
        replica.name for name, group in waiting for replica in group if superseded(replica, views[name])
    ]:
        risk += f" As after any failover, unreplicated writes on {join_words(former)} are dropped."
    hint = (
        f"you can release the hold without losing a key.{risk} (Later, once the cluster is Ready, restore "
        "any original settings that you noted, and omit the extra options at the next start.) Run this now, "
        f"then {LOOK_AGAIN}:"
    )
    commands = release_lines(views)
    yield warning("copies-held", message, names[0], hint=hint, commands=commands, kind=Kind.ENDS_HOLD)


def release_lines(views: Views) -> tuple[str, ...]:
    """Return the command lines that release the hold on all nodes that have one."""
    return configure({name: {DELAY: DEFAULTS[DELAY]} for name, view in views.items() if delays_copies(view)})


def release_first(views: Views) -> Iterator[Problem]:
    """Yield the advice to release a hold as an urgent problem, if that is safe and `up` would be blocked."""
    joining = any(len(view.peers) == 1 for view in views.values()) and len(views) > 1
    waited_for = any(delays_copies(views[name]) for name in waiting_replicas(views))
    for problem in copies_held(views) if joining or waited_for else ():
        if problem.kind is Kind.ENDS_HOLD and not views.fresh:
            replaces = frozenset({"copies-held", "replica-waits"})
            yield problem._replace(exit=Exit.NOT_READY, urgency=Urgency.SERVER_STEP, replaces=replaces)


def reasons_to_hold(views: Views) -> Iterator[str]:
    """Yield the reasons why a full sync could still delete a key."""
    waiting = waiting_replicas(views)
    for name, view in views.items():
        replicas = waiting.get(name, [])
        for replica in replicas:
            if not (contained(replica, view) or superseded(replica, view) or loses_nothing(replica, view)):
                yield f"{replica.name} may have newer data than {name}"
        members = len(replicas) + sum(
            other.me.primary == view.id and other.in_sync for other in views.values()
        )
        if delays_copies(view) and number(view.info.get("connected_slaves", "")) > members:
            yield f"a server outside the topology is waiting to sync from {name} (INFO replication)"
    # A former primary becomes a replica as soon as it learns that another node has replaced it.
    if apart := [name for name, view in views.items() if _misses_primaries(view, views)]:
        yield f"{shortened(apart)} may still have to switch to another primary"


def _misses_primaries(view: View, views: Views) -> bool:
    """Whether a node with keys has yet to learn that another member owns its shard's slots."""
    primary = view.knows(view.me.primary or "") or view.me
    rivals = (other for other in views.primaries if other.id != primary.id and view.knows(other.id))
    # A claim with a lower epoch never wins a slot (clusterUpdateSlotsConfigWith).
    claims = (other.me.slots for other in rivals if other.me.epoch >= primary.epoch)
    return bool(view.keys) and any(slots & primary.slots for slots in claims)
