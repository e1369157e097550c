"""What has to be done first where keys are in danger, or where no replica takes over for a primary. Pure.

No command here deletes the last copy of a key, in whatever order and however slowly they are typed. Where a
server may still have newer data on its disk, `unless` asks for that first.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
from shlex import quote
from typing import NamedTuple

from clusterboot.addresses import Endpoint
from clusterboot.command_lines import REBALANCE, TAKEOVER, call, send
from clusterboot.errors import Cause, Lasting, Problem, Remedy, Urgency, refusal
from clusterboot.nodes.borrowed import DELAY
from clusterboot.nodes.lost_primaries import (
    LostPrimary,
    electable,
    find_lost_primaries,
    heir_of,
    majority,
    silent_seconds,
)
from clusterboot.nodes.ports import dials, may_dial, port
from clusterboot.nodes.versions import missing_modules
from clusterboot.nodes.views import Peer, View, Views, number
from clusterboot.safety.held_copies import SYNC, hold, old_settings, part, shut_down, take_over
from clusterboot.slots import Slots
from clusterboot.wording import agree, clause, count, duration, it_or_them, join_words, shortened

# How others list a node that they have lost; a minority never agrees on 'fail'.
LOST = frozenset({"fail", "fail?", "noaddr"})


_danger = partial(refusal, urgency=Urgency.KEYS_IN_DANGER, replaces=frozenset())
# Waiting for these problems to pass costs keys.
_costs_keys = partial(_danger, lasting=Lasting.COSTS_KEYS)


def urgent_problems(views: Views, names: Mapping[str, str]) -> tuple[Problem, ...]:
    """Return the most urgent kind of problem; `names` are those of nodes without a view, by their ids."""
    kinds = (emptied_primaries(views), _given_away(views), _half_promoted(views), _no_election(views, names))
    return next(filter(None, map(tuple, kinds)), ())


def merged_clusters(
    ours: Views, others: Views, losing: Sequence[str], *, away: bool = False
) -> Iterator[Problem]:
    """Yield a problem if nodes are `losing` their keys to another cluster, after a CLUSTER MEET between both.

    Of two primaries with the same slots, one becomes a replica of the other, and copies it. Where some of our
    nodes are `away`, only the others are stopped: there is no time to wait for them.
    """
    if not losing:
        return
    primaries = [view for view in others.values() if view.me.primary not in others.names]
    outside = {f"redis-cli -h {view.ip} -p {port(view, tls=False)}": view for view in primaries}
    hold_ours = send({name: hold(view) for name, view in ours.items()}, everyone=not away)
    yield _costs_keys(
        "clusters-merged",
        "two clusters were merged by a CLUSTER MEET, and copy each other's nodes: "
        f"{clause(losing, 'loses its')} keys in seconds.",
        losing[0],
        next(iter(others)),
        f"hold the copies{old_settings([*primaries, *ours.values()])}, stop the nodes of this topology with "
        "their data (by systemctl or kubectl, if these would start them), and start them again without "
        "nodes.conf:",
        commands=(
            *(f"{client} {command}" for client, view in outside.items() for command in hold(view)),
            " && ".join((*hold_ours, call(ours if away else (), shut_down(ours.values())))),
            # A node that is still a primary may become a replica in the meantime.
            *(f"{client} {TAKEOVER}" for client, view in outside.items() if view.keys),
        ),
    )


def merge_unchecked(why: Problem) -> Problem:
    """Return the problem that nobody can tell whether nodes copy those of another cluster."""
    return _danger(
        "merge-unchecked",
        "members that the topology does not list may be of another cluster, and nodes may lose their keys to "
        f"them: this could not be checked. {why.message}",
        why.node,
        **why.remedy,
    )


def emptied_primaries(views: Views) -> Iterator[Problem]:
    """Yield a problem if replicas with keys are about to copy servers without them.

    Such a server has just started without its data, or is at the address of a primary that is gone: replicas
    connect to an address.
    """
    heirs: dict[str, View] = {}
    waiting = [replica for replica in views.values() if replica.shard_keys and not replica.in_sync]
    for name, view in views.items():
        copying = [replica for replica in waiting if dials(replica, view)]
        if copying and (heir := heir_of(copying[0].me.primary or "", views)):
            heirs[name] = heir
    if not heirs:
        return
    emptied, replicas = list(heirs), [heir.name for heir in heirs.values()]
    keys = sum(heir.shard_keys for heir in heirs.values())
    # The delay counts only for syncs without a disk: the default since Redis 7.0.
    delayed = all(views[name].config.get(SYNC) == "yes" for name in emptied)
    delay = number(views[emptied[0]].config.get(DELAY, ""))
    yield _costs_keys(
        "primary-emptied",
        f"{clause(emptied, 'has started without its')} data, and {shortened(replicas)}, which still "
        f"{agree('has', replicas)} {count(keys, 'key')}, will copy {it_or_them(emptied)} "
        f"{f'within {duration(delay)}' if delayed else 'now'}.",
        emptied[0],
        replicas[0],
        f"hold the copy{old_settings(views[name] for name in emptied)} and let {join_words(replicas)} take "
        "over at once, then look again:",
        commands=take_over(replicas, views.only(heirs)),
    )


def _given_away(views: Views) -> Iterator[Problem]:
    """Yield a problem if only replicas have keys of slots that were given to others.

    `redis-cli --cluster fix --cluster-fix-with-unreachable-masters` does that. These replicas then follow the
    new owners, and soon copy them. A TAKEOVER would cost the keys of the new owners.
    """
    replicas = [view for view in views.values() if view.given_away and not view.in_sync]
    if not replicas:
        return
    names = [replica.name for replica in replicas]
    keys = count(sum(replica.given_away for replica in replicas), "key")
    owners = {name: view for name, view in views.items() if any(dials(replica, view) for replica in replicas)}
    yield _costs_keys(
        "keys-given-away",
        f"only {clause(names, 'has')} {keys} of slots that others got without them, and "
        f"{agree('loses', names)} them in seconds.",
        names[0],
        hint=f"hold the copy{old_settings(owners.values())}, {part(names)}:",
        commands=(
            *send({name: hold(view) for name, view in owners.items()}),
            call(names, shut_down(views.values())),
        ),
    )


def _half_promoted(views: Views) -> Iterator[Problem]:
    """Yield a problem for each primary that still replicates another node, and would copy an empty one.

    Redis 8 makes such nodes of two that replicated each other. During a failover a new primary briefly looks
    the same.
    """
    for name, view in views.items():
        seconds = silent_seconds(view)
        lasting = seconds is None or seconds > 3 * view.node_timeout
        if view.keys and not (view.me.replica or view.in_sync) and lasting:
            yield _danger(
                "still-replicates",
                f"{name} is a primary for the cluster (CLUSTER NODES), and still looks for one of its own "
                "(INFO replication).",
                name,
                hint=f"stop {name} with its data, and start it again:",
                commands=(call([name], shut_down([view])),),
            )


def all_lost(lines: Collection[Peer]) -> bool:
    """Whether all nodes that list a node have found out that it does not answer."""
    return bool(lines) and all(line.flags & LOST for line in lines)


def _no_election(views: Views, names: Mapping[str, str]) -> Iterator[Problem]:
    """Yield one problem for the primaries that are gone while replicas have their keys."""
    gone = [primary for primary in find_lost_primaries(views) if all_lost(views.outside[primary.id].values())]
    gone.sort(key=lambda primary: primary.slots.ranges)
    heirs = {primary.id: primary.heir for primary in gone if primary.heir}
    if not heirs:
        return
    can_elect = majority(views, len(gone))
    stuck = [
        primary
        for primary in gone
        if (heir := heirs.get(primary.id))
        # Without an address a node is never called failed.
        if not can_elect or not electable(heir) or "noaddr" in primary.line.flags
    ]
    if not stuck:
        followed = [_name_of(primary, names) for primary in gone if primary.id in heirs]
        yield _failover_pending(followed, list(heirs.values()))
        return
    first = next(iter(heirs.values()))
    if can_elect:
        seconds = silent_seconds(first)
        since = "since its own start" if seconds is None else f"for {duration(seconds)}"
        why = f"{first.name} is not elected in its place, having heard nothing {since}"
    else:
        # All of them have to be off permanently: one that is alive still serves elsewhere.
        stuck = gone
        total = len(gone) + sum(bool(view.me.slots) for view in views.primaries)
        why = f"{len(gone)} of {count(total, 'primary', 'primaries')} cannot vote, so nobody is elected"
    dead = [_name_of(primary, names) for primary in stuck]
    copies = [f"{heir.name} ({count(heir.shard_keys, 'key')})" for heir in heirs.values()]
    options = "".join(f" --take-over {quote(names.get(primary.id, primary.id))}" for primary in stuck)
    message = f"{clause(dead, 'is')} gone: {why}."
    hint = f"let {join_words(copies)} take over:"
    unless = (
        f"start {join_words(dead)} again with {agree('its', dead)} data, and never without: replicas copy "
        f"that. If the data is lost, make sure that {agree('it is', dead)} off for good, and not only cut off"
    )
    commands = (f"{REBALANCE}{options}",)
    yield _danger("no-election", message, dead[0], first.name, hint, unless=unless, commands=commands)


def _failover_pending(gone: Sequence[str], heirs: Sequence[View]) -> Problem:
    names, wait = [heir.name for heir in heirs], duration(2 * heirs[0].node_timeout + 2)
    message = f"{clause(gone, 'is')} gone, and {clause(names, 'takes')} over within about {wait}."
    hint = "look again then: nothing has to be done"
    return _danger("failover-pending", message, gone[0], names[0], hint, passes=True)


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


class _Away(NamedTuple):
    """A node that does not answer, and why; its id, and how the others list it."""

    name: str
    problem: Problem
    id: str
    lines: Collection[Peer]

    @property
    def down(self) -> bool:
        """Whether nothing listens at its address."""
        return self.problem.cause in Cause.NOT_LISTENING

    @property
    def may_lack_modules(self) -> bool:
        """Whether it may be a replica that has exited at its first sync."""
        return self.down and bool(self.lines) and not any(line.slots for line in self.lines)

    def may_return(self, views: Views) -> bool:
        """Whether it may be alive, or living replicas have its keys and are to take over."""
        has_replicas = any(
            view.me.primary == self.id
            or (not view.in_sync and any(may_dial(view, line) for line in self.lines))
            for view in views.values()
            if view.keys
        )
        return has_replicas or not all_lost(self.lines)


def with_way_out(away: Mapping[str, Problem], ids: Mapping[str, str], views: Views) -> dict[str, Problem]:
    """Return the problems in `away`, with a way out for members that the others have lost."""
    nodes = [_Away(name, why, ids[name], views.lines_about(ids[name]).values()) for name, why in away.items()]
    modules = missing_modules(None, views.values())
    gone = [
        node
        for node in nodes
        if node.problem.cause not in Cause.LOADING
        if not (modules and node.may_lack_modules) and not node.may_return(views)
    ]
    slots = {primary.id: primary.slots for primary in find_lost_primaries(views)}
    # The last rule that applies to a node makes its problem.
    return {
        **away,
        **{node.name: _new_or_moved(node) for node in nodes if node.down and not node.lines and views.served},
        **{node.name: _not_running(node, modules) for node in nodes if node.down and node.lines},
        **_replaced([node for node in gone if node.id not in slots]),
        **{node.name: _keys_on_disk(node, slots, nodes, views) for node in gone if node.id in slots},
    }


def _new_or_moved(node: _Away) -> Problem:
    """Return the problem of a node that no other looks for at its address."""
    data = f"start {node.name} with its data; if it has none, start an empty server in its place"
    return node.problem.with_hint("look again", unless=data)


def _not_running(node: _Away, modules: str) -> Problem:
    """Return the problem of a member that may start again: an empty server would be another node."""
    problem = node.problem.with_hint("start the server again, with its data")
    needs = (
        f"it needs the {modules} of the other nodes (loadmodule)" if modules and node.may_lack_modules else ""
    )
    return problem.with_remarks(*node.problem.remarks, needs)


def _replaced(nodes: Sequence[_Away]) -> dict[str, Problem]:
    """Return the problems of members that are gone, and whose slots others serve: they leave together."""
    names, ids = [node.name for node in nodes], tuple(node.id for node in nodes)
    primaries = [node for node in nodes if not any(line.replica for line in node.lines)]
    # With nodes.conf a former primary copies its successor.
    keep = f", without nodes.conf if {agree('it', primaries)} may have late writes" if primaries else ""
    entries, place = '", "'.join(ids), "its place" if len(names) == 1 else "the place of each"
    return {
        node.name: node.problem.with_hint(
            f"write 'retire: [\"{entries}\"]' into the topology, and run '{REBALANCE}'",
            unless=f"start {join_words(names)} again with {agree('its', names)} data{keep}; if the data is "
            f"lost, start an empty server in {place}",
            retire=ids,
            commands=(REBALANCE,),
        )
        for node in nodes
    }


def _keys_on_disk(node: _Away, slots: Mapping[str, Slots], away: Iterable[_Away], views: Views) -> Problem:
    """Return the problem of a primary that is gone, and of whose keys only disks may have a copy."""
    # Whatever keeps its replicas away, they may have the keys.
    replicas = [other.name for other in away if any(line.primary == node.id for line in other.lines)]
    shard = [node.name, *replicas]
    message = f"{node.problem.message.removesuffix('.')}, and no living node has the keys of its slots"
    return node.problem._replace(message=f"{message} {slots[node.id].short}.").with_hint(
        unless=f"start {join_words(shard)} again with {agree('its', shard)} data, or another node with a "
        f"backup, and repair the network if {agree('it runs', shard)}; only if all of "
        "that is impossible, start an empty server in its place",
        **give_up(node.id, views),
    )
