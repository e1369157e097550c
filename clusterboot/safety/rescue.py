"""What has to be done first where keys are in danger, or where no replica takes over for a primary. Pure.

No command here deletes the last copy of a key, in whatever order and however slowly they are typed. Where a
server may still have newer data on its disk, `unless` asks for that first.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from shlex import quote
from types import MappingProxyType

from clusterboot.addresses import Endpoint
from clusterboot.command_lines import LOOK_AGAIN, REBALANCE, TAKEOVER, call, send
from clusterboot.errors import Cause, Problem, Remedy, steps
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
from clusterboot.wording import agree, clause, count, duration, it_or_them, join_words

# A replica migrates only from a primary that keeps this many others. It is the most that a mark can keep.
_NO_MIGRATION = 7


def urgent_problems(
    views: Views, ids: Mapping[str, str], away: Mapping[str, Problem] | None = None
) -> tuple[Problem, ...]:
    """Return the most urgent kind of problem; `ids` are those of the nodes that are `away`, by name."""
    names = {node_id: name for name, node_id in ids.items()}
    # Whatever else is wrong with a server that answers, it is not dead.
    alive = {ids[name] for name, why in (away or {}).items() if why.cause not in Cause.MAYBE_DEAD}
    stopped = (ids[name] for name, why in (away or {}).items() if why.cause is Cause.NOT_LISTENING)
    kinds = (
        replicas_in_danger(views),
        _rdb_ignored(views),
        _half_promoted(views),
        # Until the others have missed a primary that has just stopped, a takeover would leave it out.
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
    """Yield a problem if nodes are `losing` their keys to another cluster, after a CLUSTER MEET between both.

    Of two primaries with the same slots, one becomes a replica of the other, and copies it. Our nodes that
    are `away` (ids by name) lose their nodes.conf too: with it they would merge the clusters again.

    `homes` has the primaries to which nodes of the other cluster return first: when Valkey 9.1 is promoted,
    it deletes the keys of other shards.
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
            settings += f", and keep replicas in their shards (restore {BARRIER} {barriers} later too)"
        ours_held = send(
            {view.name: hold(view) for view in unheld}, everyone=not away and len(unheld) == len(ours)
        )
        lines = (f"{clients[view.name]} {command}" for view in unheld_others for command in hold(view))
        pinned = (f"{clients[view.name]} CONFIG SET {BARRIER} {_NO_MIGRATION}" for view in mobile)
        hint = f"hold the copies in both clusters at once{settings}. Run this, then {LOOK_AGAIN}:"
        remedy = {"hint": hint, "commands": (*ours_held, *lines, *pinned)}
    else:
        off = f"make sure that {join_words([*away])} {agree('is', away)} off too" if away else ""
        # Until they are promoted, the other cluster's nodes would copy whatever starts at our addresses.
        hint = (
            "leave them off, and let the nodes of the other cluster take over and forget them (ignore errors "
            f"about replicas). Run this, then {LOOK_AGAIN}:"
        )
        remedy = {
            "unless": steps(stop_with_data([*ours], ours.values()), off, delete_nodes_conf([*ours, *away])),
            "hint": hint,
            "commands": tuple(_separate(others, clients, [*ours.names, *away.values()], homes or {})),
        }
    when = "in seconds" if unheld or unheld_others else "once the copies are no longer held"
    message = (
        "two clusters were merged by a CLUSTER MEET, and copy each other's nodes: "
        f"{clause(losing, 'loses its')} keys {when}."
    )
    yield costs_keys("clusters-merged", message, losing[0], next(iter(others)), **remedy)


def _may_migrate(others: Views) -> list[View]:
    """Return the nodes that may move to a primary without replicas before a person promotes them.

    Valkey would delete their keys then, as keys of another shard.
    """
    barriers = ((view, view.config.get(BARRIER)) for view in others.values() if view.kind == "valkey")
    return [view for view, barrier in barriers if view.keys and barrier and number(barrier) < _NO_MIGRATION]


def _separate(
    others: Views, clients: Mapping[str, str], ids: Sequence[str], homes: Mapping[str, str]
) -> Iterator[str]:
    """Yield the lines with which the other cluster takes its slots back, and forgets our nodes (`ids`)."""
    yield from (f"{clients[name]} CLUSTER REPLICATE {home}" for name, home in homes.items())
    for name, view in others.items():
        # A node that is still a primary may become a replica in the meantime.
        if view.keys and view.me.primary not in others.names:
            yield f"{clients[name]} {TAKEOVER}"
    for name, view in others.items():
        # Valkey sends a MEET to whatever answers at the address of a node that it has missed for long.
        if known := [node_id for node_id in ids if view.knows(node_id)]:
            yield " && ".join(f"{clients[name]} CLUSTER FORGET {node_id}" for node_id in known)


def merge_unchecked(why: Problem) -> Problem:
    """Return the problem that nobody can tell whether nodes copy those of another cluster."""
    return danger(
        "merge-unchecked",
        "members that the topology does not list may be of another cluster, and nodes may lose their keys to "
        f"them: this could not be checked. {why.message}",
        why.node,
        **why.remedy,
    )


def _rdb_ignored(views: Views) -> Iterator[Problem]:
    """Yield a problem if primaries have restarted with `appendonly yes`, and so have ignored dump.rdb."""
    primaries = [view for view in views.primaries if view.me.slots and created_aof(view)]
    if not primaries:
        return
    names = [view.name for view in primaries]
    message = (
        f"{clause(names, 'has')} restarted with 'appendonly yes' and found no AOF: any "
        "dump.rdb was ignored, and the next save or SHUTDOWN overwrites it."
    )
    # Replicas that wait for their first copy still have their own dump.rdb, which may be newer.
    ids = {view.id for view in primaries}
    names += [name for name, view in views.items() if view.me.primary in ids and created_aof(view)]
    if unheld := not_held(views.values()):
        remedy = hold_first(unheld, "copy dump.rdb of these nodes to a safe place now, and hold all copies")
        yield danger("rdb-ignored", message, names[0], **remedy)
        return
    nodes, data = join_words(names), it_or_them(names)
    unless = steps(
        f"if {nodes} {agree('has', names)} no dump.rdb, skip to the last step",
        f"kill {nodes} with 'kill -9': SHUTDOWN and 'systemctl stop' would overwrite dump.rdb",
        f"move appendonlydir of {nodes} to a safe place: it has the writes since the restart",
        start_held(names, views.values(), "--appendonly no"),
        f"turn the AOF on again, and stop here:\n  {call(names, 'CONFIG SET appendonly yes')}",
    )
    hint = f"only if there is no dump.rdb, keep {data} without the old keys:"
    commands = (call(names, "BGREWRITEAOF"),)
    yield danger("rdb-ignored", message, names[0], hint=hint, unless=unless, commands=commands)


def _half_promoted(views: Views) -> Iterator[Problem]:
    """Yield a problem for each primary that still replicates another node, and would copy an empty one.

    Redis 8 makes such nodes of two that replicated each other. During a failover a new primary briefly looks
    the same.
    """
    for name, view in views.items():
        seconds = silent_seconds(view)
        lasting = seconds is None or seconds > 3 * view.node_timeout
        if view.keys and not (view.me.replica or view.in_sync) and lasting:
            yield danger(
                "still-replicates",
                f"{name} is a primary for the cluster (CLUSTER NODES), and still looks for one of its own "
                "(INFO replication).",
                name,
                hint=LOOK_AGAIN,
                unless=steps(stop_with_data([name], [view]), start_held([name], [view])),
            )


def _unnoticed(node_id: str, views: Views) -> bool:
    """Whether a stopped node has slots, and some members have not found out yet that it is gone."""
    lines = views.lines_about(node_id).values()
    return any(line.slots for line in lines) and not all_lost(lines)


def _no_election(views: Views, names: Mapping[str, str], alive: Collection[str]) -> Iterator[Problem]:
    """Yield one problem for the primaries that are gone while replicas have their keys."""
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
        # Without an address a node is never called failed.
        if not can_elect or not electable(heir, views) or "noaddr" in primary.line.flags
    ]
    if not stuck:
        followed = [_name_of(primary, names) for primary in gone if primary.id in heirs]
        yield _failover_pending(followed, list(heirs.values()))
        return
    first = next(iter(heirs.values()))
    if can_elect:
        first = heirs[stuck[0].id]
        why = f"{first.name} is not elected in its place, because {_why_not_elected(first, views)}"
    else:
        # All of them have to be off permanently: one that is alive still serves elsewhere.
        stuck = gone
        total = len(gone) + sum(bool(view.me.slots) for view in views.primaries)
        why = f"{len(gone)} of {count(total, 'primary', 'primaries')} cannot vote, so nobody is elected"
    dead = [_name_of(primary, names) for primary in stuck]
    message = f"{clause(dead, 'is')} gone: {why}."
    yield danger("no-election", message, dead[0], first.name, **_replace_or_start(stuck, views, names))


def _why_not_elected(heir: View, views: Views) -> str:
    if heir.config.get("cluster-replica-no-failover") == "yes":
        return "it has 'cluster-replica-no-failover yes'"
    if forgotten_by(heir, views):
        return "other members have forgotten it"
    if electable(heir, views):
        return "the others have no address for its primary"
    seconds = silent_seconds(heir)
    return f"it has heard nothing {'since its own start' if seconds is None else f'for {duration(seconds)}'}"


def _replace_or_start(gone: Sequence[LostPrimary], views: Views, names: Mapping[str, str]) -> Remedy:
    """Return how primaries that nobody is elected for come back, or how their replicas take over.

    A replica that followed its primary to the end is newer than the primary's RDB file, and takes over. An
    AOF is as new as the replica, and a replica that has restarted may be older: then the primary starts.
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
    off = f"make sure that {nodes} {agree('is', dead)} off, and that nothing starts {pronoun} again"
    # Another server has the address of a primary that the others list without one.
    startable = [name for name, primary in zip(dead, gone, strict=True) if primary.line.ip]
    if current and len(heirs) == len(gone):
        unless = steps(network, f"{off}: with an older RDB file, a primary overwrites its replicas")
    elif unheld := not_held(views.values()):
        return hold_first(unheld, HOLD_BEFORE_START)
    elif startable:
        start = start_held(startable, views.values())
        unless = steps(network, start, READ_LOG, STOP_IF_STARTED, off)
    else:
        unless = off
    hint = f"let {join_words(heirs)} take over:"
    return {"unless": unless, "hint": hint, "commands": (f"{REBALANCE}{options}",)}


def _failover_pending(gone: Sequence[str], heirs: Sequence[View]) -> Problem:
    names, wait = [heir.name for heir in heirs], duration(2 * heirs[0].node_timeout + 2)
    message = f"{clause(gone, 'is')} gone, and {clause(names, 'takes')} over within about {wait}."
    hint = f"do not start any server yet: wait for that, then {LOOK_AGAIN}"
    return danger("failover-pending", message, gone[0], names[0], hint, passes=True)


def _name_of(gone: LostPrimary, names: Mapping[str, str]) -> str:
    """Return the name of a primary, or else its address: the others may not have it any more."""
    place = gone.heir.source if gone.heir else Endpoint("", 0)
    address = gone.line.address if gone.line.ip else str(place) if all(place) else f"node {gone.id[:8]}…"
    return names.get(gone.id) or address


def give_up(node_id: str, views: Views, hint: str = "give up the keys of its slots:") -> Remedy:
    """Return how other nodes get the slots of a node that is gone, without its keys."""
    # A replica cannot forget its primary. Without keys it takes the slots as empty as they are.
    followers = [view.name for view in views.values() if view.me.primary == node_id]
    shard = {peer.id for peer in views.lines if node_id in (peer.id, peer.primary)}
    gone = sorted(shard - views.names.keys())
    forget = (call(views.lines_about(lost_id), f"CLUSTER FORGET {lost_id}") for lost_id in gone)
    commands = (*((call(followers[:1], TAKEOVER),) if followers else forget), REBALANCE)
    return {"hint": hint, "commands": commands}
