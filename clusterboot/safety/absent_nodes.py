"""Advice on bringing back nodes that do not answer, without losing a key. Pure.

There is no way to tell whether a stopped server's disk has older or newer data than the running nodes. So the
advice starts a server only while all full syncs are on hold (see `held_copies`). There are two exceptions, in
which the disk is known to be outdated: a replica whose primary has kept running since the replica stopped,
and a former primary after an ordinary failover (`nodes/failovers`).

After any other failover, the former primary starts last, and only once its data directory has been copied.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from clusterboot.base.command_lines import LOOK_AGAIN, REBALANCE, STATUS
from clusterboot.base.wording import agree, clause, duration, it_or_them, join_words
from clusterboot.errors import Cause, Problem, Remedy, Urgency, steps
from clusterboot.nodes.borrowed import DELAY
from clusterboot.nodes.failovers import why_last_copy
from clusterboot.nodes.lost_primaries import all_lost, electable, find_lost_primaries, majority
from clusterboot.nodes.ports import may_dial
from clusterboot.nodes.versions import missing_modules
from clusterboot.nodes.views import Peer, View, Views, number
from clusterboot.safety.held_copies import (
    KEYS_COME_BACK,
    delete_nodes_conf,
    detach,
    hold_first,
    hold_lines,
    not_held,
    reasons_to_hold,
    release_lines,
    repair_network,
    start_held,
    stop_with_data,
)

# After a downgrade, Valkey's log also suggests --fix for the newer version's AOF. That would truncate it.
READ_LOG = (
    "if a server exits right after it starts, check its log. The server may have been downgraded, or may "
    "lack a module. For a 'corrupted cluster config file', delete nodes.conf and nothing else. Never repair "
    "the AOF after a downgrade. For any other damaged AOF, copy the data directory, then run redis-check-aof "
    "or valkey-check-aof with --fix on the .aof file named in the log. Once the cause is fixed, start the "
    "server again with its data and the same options"
)
STOP_IF_STARTED = f"if any of these servers is now running, stop here and {LOOK_AGAIN}"
HOLD_BEFORE_START = (
    "do not start any server yet, because a server with older data would overwrite newer keys. If a server "
    "exited right after it started, check its log. If the cause is a corrupted nodes.conf, delete that file "
    "when a later step tells you to start the server. First, put all full syncs on hold"
)
# Once its primary's sync delay has passed, a replica needs at most this many seconds to get its sync.
_SYNCED_SECONDS = 5


class _Away(NamedTuple):
    """A node that does not answer: the reason, its ID, and the other nodes' CLUSTER NODES lines about it."""

    name: str
    problem: Problem
    id: str
    lines: Collection[Peer]

    @property
    def down(self) -> bool:
        """Whether nothing is listening at its address."""
        return self.problem.cause in Cause.NOT_LISTENING

    @property
    def standalone(self) -> bool:
        """Whether it is a member that is running without cluster support."""
        return self.problem.cause is Cause.NO_CLUSTER_NODE and bool(self.lines)

    @property
    def stopped(self) -> bool:
        """Whether it may be stopped, rather than just unreachable from this machine."""
        unseen = bool(self.lines) and not any(line.seen for line in self.lines)
        return self.down or (self.problem.cause in Cause.MAYBE_DEAD and unseen)

    def former_primary(self, views: Views) -> bool:
        """Whether it was a primary whose slots now belong to other nodes."""
        owns = any(line.replica or line.slots - views.served for line in self.lines)
        return all_lost(self.lines) and not owns and bool(views.served)

    def followers(self, views: Views) -> list[View]:
        """Return the replicas with keys that would sync from any server started at this node's address."""
        return [
            view
            for view in views.values()
            if view.keys and not view.in_sync
            if view.me.primary == self.id or any(may_dial(view, line) for line in self.lines)
        ]

    def stranded(self, views: Views) -> list[str]:
        """Return this node's replicas that have keys, but would get no slots if they were promoted.

        They list no slots under this node. Such a replica is a former primary. It was cut off
        from the cluster, and learned that this node had replaced it only after this node had died.
        """
        owns = any(line.slots - views.served for line in self.lines) and all_lost(self.lines)
        lines = ((view.name, view.knows(self.id)) for view in self.followers(views))
        return [name for name, line in lines if owns and line and not line.slots]

    def outdated(self, views: Views) -> bool:
        """Whether it is a replica that was in sync when it stopped, and its primary has kept running."""
        primaries = {views.names.get(line.primary or "") for line in self.lines}
        if len(primaries) != 1 or (name := primaries.pop()) is None or not views[name].me.slots:
            return False
        delay = number(views[name].config.get(DELAY, ""))
        return views[name].last_heard.get(self.id, 0) > delay + _SYNCED_SECONDS


def retire(members: Sequence[str], *, more: bool = False, then: str = REBALANCE) -> Remedy:
    """Return the remedy that removes `members` from the cluster, which ends with the command `then`.

    `more` means that the topology already has a `retire` list, so a second one would be an error.
    """
    entries = '", "'.join(members)
    line = f"""add '"{entries}"' to 'retire' in""" if more else f"""add 'retire: ["{entries}"]' to"""
    return {"hint": f"{line} the topology, then run '{then}'", "retire": tuple(members), "commands": (then,)}


def with_way_out(
    away: Mapping[str, Problem], ids: Mapping[str, str], views: Views, *, retiring: bool = False
) -> dict[str, Problem]:
    """Return the problems in `away`. Servers that may be stopped come first, with advice on starting them.

    `retiring` means that the topology already lists members under `retire`.
    """
    nodes = [_Away(name, why, ids[name], views.lines_about(ids[name]).values()) for name, why in away.items()]
    stopped = [node for node in nodes if node.stopped or node.standalone]
    if not stopped:
        return dict(away)
    if not (views.served or any(peer.slots for peer in views.lines)):
        return {**away, **_maybe_new(stopped, views)}
    former = [node for node in stopped if node.former_primary(views) and not node.standalone]
    last_copy = why_last_copy([node.id for node in former], views) if former else None
    if former and not last_copy and _all_outdated(nodes if release_lines(views) else stopped, former, views):
        remedy, hidden = _start_as_replicas(stopped, former, views, retiring=retiring), {"copies-held"}
        advised = {node.name: _advised(node, remedy, views) for node in stopped}
        problems = {name: why._replace(replaces=why.replaces | hidden) for name, why in advised.items()}
    else:
        first = [node for node in stopped if node not in former] or former
        first = [node for node in first if node.standalone] or first
        before = _next_steps(first, stopped, views)
        remedy = before or _start_former(first, last_copy, views, retiring=retiring)
        problems = {node.name: _advised(node, remedy, views) for node in first}
        for node in (node for node in stopped if node not in first):
            copy = f"{_copy_first([node], last_copy)}. Then " if last_copy and node in former else ""
            later = f"{copy}leave it alone for now, and follow the steps above first"
            problems[node.name] = _advised(node, {"hint": later}, views)
    return problems | {name: problem for name, problem in away.items() if name not in problems}


def _all_outdated(nodes: Sequence[_Away], former: Sequence[_Away], views: Views) -> bool:
    """Whether `nodes` can simply start, given that the failovers of the `former` primaries were ordinary."""
    ids = {node.id for node in former}

    def outdated(node: _Away) -> bool:
        in_shard = node.id in ids or (bool(node.lines) and all(line.primary in ids for line in node.lines))
        return node.stopped and (in_shard or node.outdated(views)) and not node.followers(views)

    must_hold = release_lines(views) and any(reasons_to_hold(views))
    return all(map(outdated, nodes)) and not must_hold


def _start_as_replicas(
    nodes: Sequence[_Away], former: Sequence[_Away], views: Views, *, retiring: bool
) -> Remedy:
    """Return the advice after an ordinary failover: start the servers or, if they are gone, replace them."""
    names, primaries = [node.name for node in nodes], [node.name for node in former]
    release = "".join(f"\n  {line}" for line in release_lines(views))
    running = [node.name for node in nodes if not node.down]
    whose = agree("its", names) if primaries == names else f"{join_words(primaries)}'s"
    unless = steps(
        # With the hold, the next look would compare the keys, and take the deleted ones for lost writes.
        release and f"release the hold on full syncs, which is no longer needed:{release}",
        f"if {clause(running, 'is')} only paused or cut off, resume {it_or_them(running)} or repair the "
        "network, and stop here"
        if running
        else "",
        f"start {join_words(names)} with {agree('its', names)} data, and stop here: "
        f"{agree('it becomes', names)} {'a replica' if len(names) == 1 else 'replicas'}. Copy {whose} data "
        "directory first if the last unreplicated writes matter",
    )
    remedy = retire([node.id for node in nodes], more=retiring)
    empty = "an empty server" if len(names) == 1 else "empty servers"
    hint = f"if {agree('it is', names)} gone, list {empty} under 'nodes' instead, {remedy['hint']}"
    return {**remedy, "unless": unless, "hint": hint}


def look_before_start(problem: Problem, views: Views, *, writes_keys: bool = False) -> Problem:
    """Return the problem of a member that stopped during a run, without the usual advice to start it.

    `views` were taken before the member stopped, so only a new look can show how to start it safely.
    `writes_keys` means that the run writes keys, so replicas that were empty in `views` may have some by now.
    """
    stopped = problem.cause in Cause.NOT_LISTENING | Cause.HUNG_UP and problem.node in views
    advised = problem.unless or problem.urgency is Urgency.SERVER_STEP
    copied = any(view.me.replica and (view.keys or writes_keys) for view in views.values())
    if not (stopped and copied) or advised:
        return problem
    hint = "do not start it yet: if its data is older, it would overwrite newer keys. For the next step, run:"
    return problem.with_hint(hint, commands=(STATUS,))


def _advised(node: _Away, remedy: Remedy, views: Views) -> Problem:
    problem = node.problem
    for primary in find_lost_primaries(views) if node.stopped else ():
        if primary.id == node.id and not node.followers(views):
            lost = f"no surviving node has the keys in its slots {primary.slots.short}"
            problem = problem._replace(message=f"{problem.message.removesuffix('.')}, and {lost}.")
    return problem.with_hint(**remedy).with_remarks(*problem.remarks)._replace(urgency=Urgency.SERVER_STEP)


def _maybe_new(nodes: Sequence[_Away], views: Views) -> dict[str, Problem]:
    """Return the problems if no node knows of any slots, which means a new cluster or a power outage."""
    names = [node.name for node in nodes]
    if len(nodes) + len(views) < 2:
        return {node.name: node.problem.as_server_step() for node in nodes}
    # If a stopped node is a replica, it would sync from an empty server at its primary's address.
    holds = "".join(f"\n  {line}" for line in hold_lines(not_held(views.values())))
    protect = "it could lose that data by syncing from an empty node. First put full syncs on hold"
    has_data = f"if {'this node has' if len(names) == 1 else 'these nodes have'} data from a cluster"
    unless = steps(
        f"if {clause(names, 'has')} data from a cluster, {protect}:{holds}" if holds else "",
        f"{'then' if holds else f'{has_data},'} {start_held(names, views.values())}",
        READ_LOG,
        STOP_IF_STARTED,
    )
    return {node.name: node.problem.with_other_case(unless, "if a node has no data") for node in nodes}


def _next_steps(nodes: Sequence[_Away], stopped: Sequence[_Away], views: Views) -> Remedy | None:
    """Return what to do about `nodes`, which must come back before the rest of the `stopped` nodes.

    Returns None for former primaries that need nothing else done first.
    """
    if all(node.outdated(views) and node.stopped for node in stopped):
        return _start(nodes, views, held=False)
    former = all(node.former_primary(views) and not node.standalone for node in nodes)
    if wait := _failover_first(nodes, views):
        return wait
    if (unheld := not_held(views.values())) and not (former and all(node.down for node in nodes)):
        return hold_first(unheld, HOLD_BEFORE_START)
    if stranded := [name for node in nodes for name in node.stranded(views)]:
        return detach(stranded, views)
    if nodes[0].standalone:
        names = [node.name for node in nodes]
        enable = f"set 'cluster-enabled yes' in the config file of {join_words(names)}"
        unless = steps(
            enable, stop_with_data(names, views.values()), start_held(names, views.values()), READ_LOG
        )
        return {"unless": unless, "hint": LOOK_AGAIN}
    return None if former else _start(nodes, views)


def _failover_first(nodes: Sequence[_Away], views: Views) -> Remedy | None:
    """Return advice to wait if replicas are about to be elected, or None.

    Their data is newer than the RDB file that their primary would load if it were started.
    """
    lost = [primary for primary in find_lost_primaries(views) if primary.id in {node.id for node in nodes}]
    heirs = [primary.heir for primary in lost if primary.heir and electable(primary.heir, views)]
    undecided = [primary for primary in lost if not all_lost(views.outside[primary.id].values())]
    if not undecided or len(heirs) < len(lost) or not majority(views, len(lost)):
        return None
    if any(heir.info.get("aof_enabled") != "0" for heir in heirs):
        return None
    names, wait = join_words([heir.name for heir in heirs]), duration(2 * heirs[0].node_timeout + 2)
    return {
        "hint": f"do not start any server yet. Wait up to {wait} for {names} to take over, then {LOOK_AGAIN}"
    }


def _if_running(nodes: Sequence[_Away], views: Views) -> str:
    """Return the steps for servers that may still be running, but are stuck or unreachable."""
    silent = join_words([node.name for node in nodes if node.problem.cause is Cause.SILENT])
    return steps(
        silent
        and f"if {silent} may just be paused or overloaded, resume the process or wait for it, and stop here",
        silent
        and f"only if the process stays stuck, kill {silent} with 'kill -9'. Data not yet on disk is lost",
        repair_network([node.name for node in nodes if not node.down], views),
    )


def _start(nodes: Sequence[_Away], views: Views, *, held: bool = True) -> Remedy:
    """Return the steps to start members with their nodes.conf, or to replace members whose data is lost."""
    names = [node.name for node in nodes]
    start = f"start {join_words(names)} with {agree('its', names)} data"
    modules = missing_modules(None, views.values())
    needs = (
        f"load the {modules} on {join_words(names)}, as on the other nodes (loadmodule)" if modules else ""
    )
    uncertain = held and not all(view.config for view in views.values())
    backup = "back up the data directories first, because some nodes reject CONFIG and cannot hold full syncs"
    # An empty server must not replace a node whose replicas have keys, because they would sync from it.
    replaceable = [node.name for node in nodes if not node.followers(views)]
    empty = f"only if {' or '.join(replaceable)} has lost its data, start an empty server in its place"
    unless = steps(
        _if_running(nodes, views),
        backup if uncertain else "",
        needs,
        start_held(names, views.values()) if held else start,
        READ_LOG,
        f"{empty}{', with the same options' if held else ''}" if replaceable else "",
    )
    gone = f". If the machine of {' or '.join(replaceable)} is gone, first move it from 'nodes' to 'retire'"
    return {"unless": unless, "hint": f"{LOOK_AGAIN}{gone if replaceable else ''}"}


def _copy_first(nodes: Sequence[_Away], why: str | None) -> str:
    """Return the step that saves the disks of former primaries before anything can overwrite them."""
    copy = f"copy the data directory of {join_words([node.name for node in nodes])} to a safe place"
    return f"{copy}. It may have the last copy of its keys, because {why}" if why else copy


def _start_former(nodes: Sequence[_Away], last_copy: str | None, views: Views, *, retiring: bool) -> Remedy:
    """Return the steps for former primaries whose keys may be needed; `last_copy` is the reason, if known.

    Only the operator can tell whether keys are missing. If so, the servers start as new nodes, because with
    nodes.conf they would delete their keys as soon as they learn of the slots' new owners.
    """
    names = [node.name for node in nodes]
    if followers := [*{view.name: view for node in nodes for view in node.followers(views)}.values()]:
        if any(not line.flags & {"fail"} for node in nodes for line in node.lines):
            hint = f"leave it stopped while a replica still connects to its address, and {LOOK_AGAIN}"
            return {"hint": hint}
        return detach([view.name for view in followers], views)
    start = f"start {join_words(names)} with {agree('its', names)} data"
    unless = steps(
        _copy_first(nodes, last_copy),
        _if_running(nodes, views),
        f"if the cluster lacks no keys, {start}, and stop here. A former primary becomes a replica",
        f"{delete_nodes_conf(names)}, so that {agree('its', names)} keys are merged. {KEYS_COME_BACK}",
        start,
        READ_LOG,
        f"only if {' or '.join(names)} has lost its data, start an empty server in its place. If the machine "
        "is gone, list another one under 'nodes' instead",
    )
    then = STATUS if release_lines(views) else REBALANCE  # `up` would wait for a sync that is on hold
    return {**retire([node.id for node in nodes], more=retiring, then=then), "unless": unless}
