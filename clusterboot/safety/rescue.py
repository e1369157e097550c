"""What to do first when keys are in danger, or when no replica takes over from a lost primary. Pure.

No command here deletes the last copy of a key, in whatever order and however slowly the commands are run. A
server may still have newer data on disk. The steps that recover it come first (`Problem.unless`).
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from shlex import quote
from types import MappingProxyType

from clusterboot.base.addresses import Endpoint
from clusterboot.base.command_lines import LOOK_AGAIN, REBALANCE, TAKEOVER, call, send
from clusterboot.base.wording import agree, clause, count, duration, it_or_them, join_words, shortened
from clusterboot.errors import Cause, Lasting, Problem, Remedy, steps
from clusterboot.nodes.borrowed import BARRIER
from clusterboot.nodes.history import created_aof
from clusterboot.nodes.lost_primaries import (
    LostPrimary,
    all_lost,
    electable,
    find_lost_primaries,
    forgotten_by,
    majority,
    silent_seconds,
)
from clusterboot.nodes.ports import port, redis_cli
from clusterboot.nodes.views import View, Views, number
from clusterboot.safety.absent_nodes import HOLD_BEFORE_START, READ_LOG, STOP_IF_STARTED
from clusterboot.safety.held_copies import (
    KEYS_COME_BACK,
    delete_nodes_conf,
    hold,
    hold_first,
    not_held,
    old_settings,
    repair_network,
    start_held,
    stop_with_data,
)
from clusterboot.safety.newer_replicas import costs_keys, danger, replicas_in_danger
from clusterboot.topology import Auth

# The cluster-migration-barrier that keeps replicas in their shards: a replica migrates only if its primary
# keeps this many other replicas. A run cannot save and restore a higher barrier (see `nodes/borrowed`).
_NO_MIGRATION = 7


def urgent_problems(
    views: Views, ids: Mapping[str, str], away: Mapping[str, Problem] | None = None
) -> tuple[Problem, ...]:
    """Return the problems of the most urgent kind; `ids` maps the names of the `away` nodes to their IDs."""
    names = {node_id: name for name, node_id in ids.items()}
    # A server that answers is not dead, whatever else is wrong with it.
    alive = {ids[name] for name, why in (away or {}).items() if why.cause not in Cause.MAYBE_DEAD}
    stopped = (ids[name] for name, why in (away or {}).items() if why.cause is Cause.NOT_LISTENING)
    kinds = (
        replicas_in_danger(views),
        _rdb_ignored(views),
        _half_promoted(views),
        # Suggest no --take-over until the other nodes have noticed every stopped primary. Before that, the
        # suggested command would omit a primary that has just stopped.
        () if any(_unnoticed(node_id, views) for node_id in stopped) else _no_election(views, names, alive),
    )
    return next(filter(None, map(tuple, kinds)), ())


def merged_clusters(
    ours: Views,
    others: Views,
    losing: Sequence[str],
    *,
    away: Mapping[str, str] = MappingProxyType({}),
    auth: Auth | None = None,
    homes: Mapping[str, str] | None = None,
) -> Iterator[Problem]:
    """Yield a problem if the nodes in `losing` will lose their keys because a MEET joined two clusters.

    When two primaries own the same slots, one becomes a replica of the other and syncs from it.

    `away` has the IDs of our nodes that do not answer, by name. Their nodes.conf must also be deleted, or
    they would merge the clusters again.

    Some replicas in the other cluster may have changed shards, and `homes` has their original primaries. They
    must replicate those primaries again first, because a Valkey 9.1 node deletes its keys if it is promoted
    in a different shard.
    """
    if not losing:
        return
    clients = {name: redis_cli(view.ip, port(view, tls=False), auth) for name, view in others.items()}
    unheld, unheld_others = not_held(ours.values()), not_held(others.values())
    remedy: Remedy
    mobile = _may_migrate(others)
    if unheld or unheld_others or mobile:
        settings = old_settings([*unheld, *unheld_others])
        if mobile:
            barriers = join_words(sorted({view.config[BARRIER] for view in mobile}))
            settings += f". The commands also raise {BARRIER} to keep replicas in their shards; set it back "
            settings += f"to {barriers} later"
        ours_held = send(
            {view.name: hold(view) for view in unheld}, everyone=not away and len(unheld) == len(ours)
        )
        lines = (f"{clients[view.name]} {command}" for view in unheld_others for command in hold(view))
        pinned = (f"{clients[view.name]} CONFIG SET {BARRIER} {_NO_MIGRATION}" for view in mobile)
        hint = f"put full syncs on hold in both clusters immediately{settings}. Run this, then {LOOK_AGAIN}:"
        remedy = {"hint": hint, "commands": (*ours_held, *lines, *pinned)}
    else:
        off = f"make sure that {join_words([*away])} {agree('is', away)} stopped as well" if away else ""
        # Until they are promoted, the other cluster's nodes would sync from any server at our addresses.
        hint = (
            "leave those nodes stopped. The commands below promote the other cluster's nodes and make them "
            f"forget the stopped nodes (ignore errors about replicas). Run them, then {LOOK_AGAIN}:"
        )
        remedy = {
            "unless": steps(stop_with_data([*ours], ours.values()), off, delete_nodes_conf([*ours, *away])),
            "hint": hint,
            "commands": tuple(_separate(others, clients, [*ours.names, *away.values()], homes or {})),
        }
    when = "in seconds" if unheld or unheld_others else "once the hold is released"
    message = (
        "a CLUSTER MEET has merged two clusters, and their nodes now replicate each other. "
        f"{clause(losing, 'loses its')} keys {when}."
    )
    yield costs_keys("clusters-merged", message, losing[0], next(iter(others)), **remedy)


def _may_migrate(others: Views) -> list[View]:
    """Return the replicas that could migrate to an orphaned primary before the operator promotes them.

    A Valkey node that is promoted in its new shard deletes its keys, because they belong to the old shard.
    """
    barriers = ((view, view.config.get(BARRIER)) for view in others.values() if view.kind == "valkey")
    return [view for view, barrier in barriers if view.keys and barrier and number(barrier) < _NO_MIGRATION]


def _separate(
    others: Views, clients: Mapping[str, str], ids: Sequence[str], homes: Mapping[str, str]
) -> Iterator[str]:
    """Yield the command lines that make the other cluster reclaim its slots and forget our nodes (`ids`)."""
    yield from (f"{clients[name]} CLUSTER REPLICATE {home}" for name, home in homes.items())
    for name, view in others.items():
        # A node that is still a primary may become a replica in the meantime.
        if view.keys and view.me.primary not in others.names:
            yield f"{clients[name]} {TAKEOVER}"
    for name, view in others.items():
        # Valkey sends a MEET to any server at the address of a node that has been missing for a long time.
        if known := [node_id for node_id in ids if view.knows(node_id)]:
            yield " && ".join(f"{clients[name]} CLUSTER FORGET {node_id}" for node_id in known)


def merge_unchecked(why: Problem) -> Problem:
    """Return the problem to report if the check for merged clusters failed; `why` is the failure."""
    return danger(
        "merge-unchecked",
        "some members are not in the topology and may belong to another cluster. Nodes that sync from those "
        f"members may lose their keys. This could not be checked: {why.message}",
        why.node,
        **why.remedy,
    )


def _rdb_ignored(views: Views) -> Iterator[Problem]:
    """Yield a problem if primaries restarted with `appendonly yes` and therefore ignored dump.rdb."""
    primaries = [view for view in views.primaries if view.me.slots and created_aof(view)]
    if not primaries:
        return
    names = [view.name for view in primaries]
    message = (
        f"{clause(names, 'has')} restarted with 'appendonly yes' and found no AOF. Any "
        "dump.rdb was ignored, and the next save or SHUTDOWN will overwrite it."
    )
    # Replicas that are waiting for their first sync still have their own dump.rdb, which may be newer.
    ids = {view.id for view in primaries}
    names += [name for name, view in views.items() if view.me.primary in ids and created_aof(view)]
    if unheld := not_held(views.values()):
        remedy = hold_first(
            unheld, "copy dump.rdb from these nodes to a safe place now, then put all full syncs on hold"
        )
        yield danger("rdb-ignored", message, names[0], **remedy)
        return
    nodes = join_words(names)
    unless = steps(
        f"if {nodes} {agree('has', names)} no dump.rdb, or did not log 'Creating AOF base file' at the last "
        f"start, run this and stop here:\n  {call(names, 'BGREWRITEAOF')}",
        f"kill {nodes} with 'kill -9'. Do not use SHUTDOWN or 'systemctl stop', which overwrite dump.rdb",
        f"move appendonlydir on {nodes} to a safe place. It contains the writes since the restart, and the "
        f"cluster will not have them. {KEYS_COME_BACK}",
        start_held(names, views.values(), "--appendonly no"),
    )
    hint, commands = "turn the AOF back on:", (call(names, "CONFIG SET appendonly yes"),)
    yield danger("rdb-ignored", message, names[0], hint=hint, unless=unless, commands=commands)


def _half_promoted(views: Views) -> Iterator[Problem]:
    """Yield a problem for each node that is a primary in the cluster but still tries to replicate a server.

    If that server came back empty, the node would sync from it and lose its keys. Redis 8 leaves nodes in
    this state after two of them have replicated each other. During a failover, a new primary briefly looks
    the same.
    """
    for name, view in views.items():
        seconds = silent_seconds(view)
        lasting = seconds is None or seconds > 3 * view.node_timeout
        if view.keys and not (view.me.replica or view.in_sync) and lasting:
            yield danger(
                "still-replicates",
                f"{name} is a primary in the cluster (CLUSTER NODES), but is still trying to replicate "
                "another node (INFO replication).",
                name,
                hint=LOOK_AGAIN,
                unless=steps(stop_with_data([name], [view]), start_held([name], [view])),
            )


def _unnoticed(node_id: str, views: Views) -> bool:
    """Whether a stopped node owns slots and some members have not yet noticed that it is gone."""
    lines = views.lines_about(node_id).values()
    return any(line.slots for line in lines) and not all_lost(lines)


def _no_election(views: Views, names: Mapping[str, str], alive: Collection[str]) -> Iterator[Problem]:
    """Yield one problem that covers every lost primary whose keys survive on a replica."""
    gone = [primary for primary in find_lost_primaries(views) if all_lost(views.outside[primary.id].values())]
    gone.sort(key=lambda primary: primary.slots.ranges)
    heirs = {primary.id: primary.heir for primary in gone if primary.heir}
    if not heirs or any(primary.id in alive and primary.line.ip for primary in gone):
        return
    can_elect = majority(views, len(gone))
    stuck = [
        primary
        for primary in gone
        if (heir := heirs.get(primary.id))
        # A node without an address is never marked as failed.
        if not can_elect or not electable(heir, views) or "noaddr" in primary.line.flags
    ]
    if not stuck:
        followed = [_name_of(primary, names) for primary in gone if primary.id in heirs]
        yield _failover_pending(followed, list(heirs.values()))
        return
    first = next(iter(heirs.values()))
    if can_elect:
        first = heirs[stuck[0].id]
        why = f"{first.name} cannot be elected as its replacement, because {_why_not_elected(first, views)}"
    else:
        # The operator must make sure that every missing primary stays stopped. A primary that is only cut
        # off from these nodes may still be serving clients.
        stuck = gone
        total = len(gone) + sum(bool(view.me.slots) for view in views.primaries)
        why = f"{len(gone)} of {count(total, 'primary', 'primaries')} cannot vote, so no replica is elected"
    dead = [_name_of(primary, names) for primary in stuck]
    message = f"{clause(dead, 'is')} gone. {why}."
    yield danger("no-election", message, dead[0], first.name, **_replace_or_start(stuck, views, names))


def _why_not_elected(heir: View, views: Views) -> str:
    if heir.config.get("cluster-replica-no-failover") == "yes":
        return "it has 'cluster-replica-no-failover yes'"
    if forgotten_by(heir, views):
        return "other members have forgotten it"
    if electable(heir, views):
        return "the other nodes have no address for its primary"
    seconds = silent_seconds(heir)
    since = "since it started" if seconds is None else f"for {duration(seconds)}"
    return f"it has not heard from its primary {since}"


def _replace_or_start(gone: Sequence[LostPrimary], views: Views, names: Mapping[str, str]) -> Remedy:
    """Return the remedy if no replica is elected: promote the replicas, or start the lost primaries.

    A replica that was in sync when its primary died has newer data than the primary's RDB file, so the advice
    is to promote the replica. In two cases, the advice is to start the primary instead:
    - With an AOF, the primary's data is as recent as the replica's.
    - A replica that has restarted may have older data than the primary.
    """
    ids, dead = {primary.id for primary in gone}, [_name_of(primary, names) for primary in gone]
    replicas = [view for view in views.values() if view.me.primary in ids]
    current = all(
        silent_seconds(view) is not None and view.info.get("aof_enabled") != "1" for view in replicas
    )
    heirs = [
        f"{primary.heir.name} ({count(primary.heir.shard_keys, 'key')})" for primary in gone if primary.heir
    ]
    options = "".join(f" --take-over {quote(names.get(primary.id, primary.id))}" for primary in gone)
    nodes, pronoun = join_words(dead), it_or_them(dead)
    network = repair_network(dead, views)
    off = f"make sure that {nodes} {agree('is', dead)} stopped, and that nothing restarts {pronoun}"
    # If other nodes list a primary without an address, another server has taken that address.
    startable = [name for name, primary in zip(dead, gone, strict=True) if primary.line.ip]
    if current and len(heirs) == len(gone):
        unless = steps(network, f"{off}. A primary with an older RDB file would overwrite its replicas")
    elif unheld := not_held(views.values()):
        return hold_first(unheld, HOLD_BEFORE_START)
    elif startable:
        start = start_held(startable, views.values())
        unless = steps(network, start, READ_LOG, STOP_IF_STARTED, off)
    else:
        unless = off
    hint = f"promote {join_words(heirs)}:"
    return {"unless": unless, "hint": hint, "commands": (f"{REBALANCE}{options}",)}


def _failover_pending(gone: Sequence[str], heirs: Sequence[View]) -> Problem:
    names, wait = [heir.name for heir in heirs], duration(2 * heirs[0].node_timeout + 2)
    message = f"{clause(gone, 'is')} gone, and {shortened(names)} should take over within about {wait}."
    hint = f"do not start any server yet. Wait for the failover, then {LOOK_AGAIN}"
    return danger("failover-pending", message, gone[0], names[0], hint, lasting=Lasting.PASSES)


def _name_of(gone: LostPrimary, names: Mapping[str, str]) -> str:
    """Return a lost primary's name. Fall back to its address or, if no node knows that, to its ID."""
    place = gone.heir.source if gone.heir else Endpoint("", 0)
    address = gone.line.address if gone.line.ip else str(place) if all(place) else f"node {gone.id[:8]}…"
    return names.get(gone.id) or address


def give_up(node_id: str, views: Views, hint: str = "give up the keys in its slots:") -> Remedy:
    """Return the remedy that gives up a lost node's keys and reassigns its slots to other nodes."""
    # A replica cannot forget its own primary. So if the lost node has a replica, even one without keys, that
    # replica takes over the slots instead.
    followers = [view.name for view in views.values() if view.me.primary == node_id]
    shard = {peer.id for peer in views.lines if node_id in (peer.id, peer.primary)}
    gone = sorted(shard - views.names.keys())
    forget = (call(views.lines_about(lost_id), f"CLUSTER FORGET {lost_id}") for lost_id in gone)
    commands = (*((call(followers[:1], TAKEOVER),) if followers else forget), REBALANCE)
    return {"hint": hint, "commands": commands}
