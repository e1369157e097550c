"""Advice on bringing back nodes that do not answer, without losing a key. Pure.

There is no way to tell whether a stopped server's disk has older or newer data than the running nodes. So the
advice starts a server only while all full syncs are on hold (see `held_syncs`). There are two exceptions, in
which the disk is known to be outdated: a replica whose primary has kept running since the replica stopped,
and a former primary after an ordinary failover (`nodes/failovers`).

After any other failover, the former primary starts last, and only once its data directory has been copied.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from clusterboot.base.command_lines import REBALANCE, RERUN_STATUS, STATUS
from clusterboot.base.wording import duration, inflect, it_or_them, join_words, with_verb
from clusterboot.errors import Cause, Problem, Remedy, Urgency, join_steps
from clusterboot.nodes.borrowed import SYNC_DELAY
from clusterboot.nodes.failovers import last_copy_reason
from clusterboot.nodes.lost_primaries import find_lost_primaries, has_majority, is_electable, is_lost_to_all
from clusterboot.nodes.ports import may_dial
from clusterboot.nodes.versions import missing_modules
from clusterboot.nodes.views import Peer, View, Views, to_int
from clusterboot.safety import held_syncs

# After a downgrade, Valkey's log also suggests --fix for the newer version's AOF. That would truncate it.
READ_LOG_STEP = (
    "if a server exits right after it starts, check its log. The server may have been downgraded, or may "
    "lack a module. For a 'corrupted cluster config file', delete nodes.conf and nothing else. Never repair "
    "the AOF after a downgrade. For any other damaged AOF, copy the data directory, then run redis-check-aof "
    "or valkey-check-aof with --fix on the .aof file named in the log. Once the cause is fixed, start the "
    "server again with its data and the same options"
)
STOP_IF_RUNNING_STEP = f"if any of these servers is now running, stop here and {RERUN_STATUS}"
HOLD_BEFORE_START_HINT = (
    "do not start any server yet, because a server with older data would overwrite newer keys. If a server "
    "exited right after it started, check its log. If the cause is a corrupted nodes.conf, delete that file "
    "when a later step tells you to start the server. First, put all full syncs on hold"
)
# Once its primary's sync delay has passed, a replica needs at most this many seconds to get its sync.
_MAX_SYNC_SECONDS = 5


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
        return self.problem.cause is Cause.CLUSTER_DISABLED and bool(self.lines)

    @property
    def maybe_stopped(self) -> bool:
        """Whether it may be stopped, rather than just unreachable from this machine."""
        unseen = bool(self.lines) and not any(line.healthy for line in self.lines)
        return self.down or (self.problem.cause in Cause.MAYBE_DEAD and unseen)

    def was_replaced(self, views: Views) -> bool:
        """Whether it was a primary whose slots now belong to other nodes."""
        owns = any(line.is_replica or line.slots - views.served_slots for line in self.lines)
        return is_lost_to_all(self.lines) and not owns and bool(views.served_slots)

    def replicas_at_risk(self, views: Views) -> list[View]:
        """Return the replicas with keys that would sync from any server started at this node's address."""
        return [
            view
            for view in views.values()
            if view.key_count and not view.in_sync
            if view.me.primary_id == self.id or any(may_dial(view, line) for line in self.lines)
        ]

    def stranded_replicas(self, views: Views) -> list[str]:
        """Return this node's replicas that have keys, but would get no slots if they were promoted.

        They list no slots under this node. Such a replica is a former primary. It was cut off
        from the cluster, and learned that this node had replaced it only after this node had died.
        """
        owns = any(line.slots - views.served_slots for line in self.lines) and is_lost_to_all(self.lines)
        lines = ((view.name, view.line_for(self.id)) for view in self.replicas_at_risk(views))
        return [name for name, line in lines if owns and line and not line.slots]

    def is_outdated(self, views: Views) -> bool:
        """Whether it is a replica that was in sync when it stopped, and its primary has kept running."""
        primaries = {views.name_by_id.get(line.primary_id or "") for line in self.lines}
        if len(primaries) != 1 or (name := primaries.pop()) is None or not views[name].me.slots:
            return False
        delay = to_int(views[name].config.get(SYNC_DELAY, ""))
        return views[name].last_heard.get(self.id, 0) > delay + _MAX_SYNC_SECONDS


def retire_remedy(members: Sequence[str], *, append: bool = False, command: str = REBALANCE) -> Remedy:
    """Return the remedy that removes `members` from the cluster, which ends with `command`.

    `append` means that the topology already has a `retire` list, so a second one would be an error.
    """
    entries = '", "'.join(members)
    line = f"""add '"{entries}"' to 'retire' in""" if append else f"""add 'retire: ["{entries}"]' to"""
    hint = f"{line} the topology, then run '{command}'"
    return {"hint": hint, "retire": tuple(members), "commands": (command,)}


def with_start_advice(
    away: Mapping[str, Problem], ids: Mapping[str, str], views: Views, *, has_retire: bool = False
) -> dict[str, Problem]:
    """Return the problems in `away`. Servers that may be stopped come first, with advice on starting them.

    `has_retire` means that the topology already lists members under `retire`.
    """
    nodes = [_Away(name, away[name], ids[name], views.lines_about(ids[name]).values()) for name in away]
    stopped = [node for node in nodes if node.maybe_stopped or node.standalone]
    if not stopped:
        return dict(away)
    if not (views.served_slots or any(peer.slots for peer in views.lines)):
        return {**away, **_no_slots_problems(stopped, views)}
    former = [node for node in stopped if node.was_replaced(views) and not node.standalone]
    copy_reason = last_copy_reason([node.id for node in former], views) if former else None
    relevant = nodes if held_syncs.release_lines(views) else stopped
    if former and not copy_reason and _all_outdated(relevant, former, views):
        remedy, hidden = _rejoin_remedy(stopped, former, views, has_retire=has_retire), {"copies-held"}
        advised = {node.name: _with_remedy(node, remedy, views) for node in stopped}
        problems = {name: problem._replace(hides=problem.hides | hidden) for name, problem in advised.items()}
    else:
        first = [node for node in stopped if node not in former] or former
        first = [node for node in first if node.standalone] or first
        next_remedy = _next_remedy(first, stopped, views)
        remedy = next_remedy or _former_primary_remedy(first, copy_reason, views, has_retire=has_retire)
        problems = {node.name: _with_remedy(node, remedy, views) for node in first}
        for node in (node for node in stopped if node not in first):
            copy = f"{_copy_disk_step([node], copy_reason)}. Then " if copy_reason and node in former else ""
            later = f"{copy}leave it alone for now, and follow the steps above first"
            problems[node.name] = _with_remedy(node, {"hint": later}, views)
    return problems | {name: problem for name, problem in away.items() if name not in problems}


def _all_outdated(nodes: Sequence[_Away], former: Sequence[_Away], views: Views) -> bool:
    """Whether `nodes` can simply start, given that the failovers of the `former` primaries were ordinary."""
    ids = {node.id for node in former}

    def is_outdated(node: _Away) -> bool:
        in_shard = node.id in ids or (bool(node.lines) and all(line.primary_id in ids for line in node.lines))
        outdated = in_shard or node.is_outdated(views)
        return node.maybe_stopped and outdated and not node.replicas_at_risk(views)

    must_hold = held_syncs.release_lines(views) and any(held_syncs.reasons_to_hold(views))
    return all(map(is_outdated, nodes)) and not must_hold


def _rejoin_remedy(
    nodes: Sequence[_Away], former: Sequence[_Away], views: Views, *, has_retire: bool
) -> Remedy:
    """Return the advice after an ordinary failover: start the servers or, if they are gone, replace them."""
    names, primaries = [node.name for node in nodes], [node.name for node in former]
    release = "".join(f"\n  {line}" for line in held_syncs.release_lines(views))
    running = [node.name for node in nodes if not node.down]
    whose = inflect("its", names) if primaries == names else f"{join_words(primaries)}'s"
    resume = f"resume {it_or_them(running)} or repair the network, and stop here"
    server_steps = join_steps(
        # With the hold, the next look would compare the keys, and take the deleted ones for lost writes.
        release and f"release the hold on full syncs, which is no longer needed:{release}",
        f"if {with_verb(running, 'is')} only paused or cut off, {resume}" if running else "",
        f"start {join_words(names)} with {inflect('its', names)} data, and stop here: "
        f"{inflect('it becomes', names)} {'a replica' if len(names) == 1 else 'replicas'}. Copy {whose} data "
        "directory first if the last unreplicated writes matter",
    )
    remedy = retire_remedy([node.id for node in nodes], append=has_retire)
    empty = "an empty server" if len(names) == 1 else "empty servers"
    hint = f"if {inflect('it is', names)} gone, list {empty} under 'nodes' instead, {remedy['hint']}"
    return {**remedy, "server_steps": server_steps, "hint": hint}


def with_status_first_hint(problem: Problem, views: Views, *, writes_keys: bool = False) -> Problem:
    """Return the problem of a member that stopped during a run, without the usual advice to start it.

    `views` were taken before the member stopped, so only a new look can show how to start it safely.
    `writes_keys` means that the run writes keys, so replicas that were empty in `views` may have some by now.
    """
    stopped = problem.cause in Cause.NOT_LISTENING | Cause.HUNG_UP and problem.node in views
    advised = problem.server_steps or problem.urgency is Urgency.SERVER_STEP
    replicated = any(view.me.is_replica and (view.key_count or writes_keys) for view in views.values())
    if not (stopped and replicated) or advised:
        return problem
    hint = "do not start it yet: if its data is older, it would overwrite newer keys. For the next step, run:"
    return problem.with_hint(hint, commands=(STATUS,))


def _with_remedy(node: _Away, remedy: Remedy, views: Views) -> Problem:
    problem = node.problem
    for primary in find_lost_primaries(views) if node.maybe_stopped else ():
        if primary.id == node.id and not node.replicas_at_risk(views):
            lost = f"no surviving node has the keys in its slots {primary.slots.summary}"
            problem = problem._replace(message=f"{problem.message.removesuffix('.')}, and {lost}.")
    return problem.with_hint(**remedy).with_remarks(*problem.remarks)._replace(urgency=Urgency.SERVER_STEP)


def _no_slots_problems(nodes: Sequence[_Away], views: Views) -> dict[str, Problem]:
    """Return the problems if no node knows of any slots, which means a new cluster or a power outage."""
    names = [node.name for node in nodes]
    if len(nodes) + len(views) < 2:
        return {node.name: node.problem.as_server_step() for node in nodes}
    # If a stopped node is a replica, it would sync from an empty server at its primary's address.
    unheld = held_syncs.unheld_nodes(views.values())
    holds = "".join(f"\n  {line}" for line in held_syncs.hold_lines(unheld))
    protect = "it could lose that data by syncing from an empty node. First put full syncs on hold"
    has_data = f"if {'this node has' if len(names) == 1 else 'these nodes have'} data from a cluster"
    hold = f"if {with_verb(names, 'has')} data from a cluster, {protect}:{holds}" if holds else ""
    start = f"{'then' if holds else f'{has_data},'} {held_syncs.start_held_step(names, views.values())}"
    steps = join_steps(hold, start, READ_LOG_STEP, STOP_IF_RUNNING_STEP)
    return {node.name: node.problem.with_hint_as_fallback(steps, "if a node has no data") for node in nodes}


def _next_remedy(nodes: Sequence[_Away], stopped: Sequence[_Away], views: Views) -> Remedy | None:
    """Return what to do about `nodes`, which must come back before the rest of the `stopped` nodes.

    Returns None for former primaries that need nothing else done first.
    """
    if all(node.is_outdated(views) and node.maybe_stopped for node in stopped):
        return _start_remedy(nodes, views, held=False)
    former = all(node.was_replaced(views) and not node.standalone for node in nodes)
    if wait := _await_failover_remedy(nodes, views):
        return wait
    unheld = held_syncs.unheld_nodes(views.values())
    if unheld and not (former and all(node.down for node in nodes)):
        return held_syncs.hold_remedy(unheld, HOLD_BEFORE_START_HINT)
    if stranded := [name for node in nodes for name in node.stranded_replicas(views)]:
        return held_syncs.detach_remedy(stranded, views)
    if nodes[0].standalone:
        names = [node.name for node in nodes]
        enable = f"set 'cluster-enabled yes' in the config file of {join_words(names)}"
        stop = held_syncs.save_and_stop_step(names, views.values())
        start = held_syncs.start_held_step(names, views.values())
        return {"server_steps": join_steps(enable, stop, start, READ_LOG_STEP), "hint": RERUN_STATUS}
    return None if former else _start_remedy(nodes, views)


def _await_failover_remedy(nodes: Sequence[_Away], views: Views) -> Remedy | None:
    """Return advice to wait if replicas are about to be elected, or None.

    Their data is newer than the RDB file that their primary would load if it were started.
    """
    lost = [primary for primary in find_lost_primaries(views) if primary.id in {node.id for node in nodes}]
    successors = [view for primary in lost if (view := primary.successor) and is_electable(view, views)]
    undecided = [primary for primary in lost if not is_lost_to_all(views.outside_lines[primary.id].values())]
    if not undecided or len(successors) < len(lost) or not has_majority(views, len(lost)):
        return None
    if any(successor.info.get("aof_enabled") != "0" for successor in successors):
        return None
    names = join_words([view.name for view in successors])
    wait = f"Wait up to {duration(2 * successors[0].node_timeout + 2)} for {names} to take over"
    return {"hint": f"do not start any server yet. {wait}, then {RERUN_STATUS}"}


def _steps_if_running(nodes: Sequence[_Away], views: Views) -> str:
    """Return the steps for servers that may still be running, but are stuck or unreachable."""
    silent = join_words([node.name for node in nodes if node.problem.cause is Cause.SILENT])
    resume = f"if {silent} may just be paused or overloaded, resume the process or wait for it, and stop here"
    kill = f"only if the process stays stuck, kill {silent} with 'kill -9'. Data not yet on disk is lost"
    network = held_syncs.repair_network_steps([node.name for node in nodes if not node.down], views)
    return join_steps(resume, kill, network) if silent else network


def _start_remedy(nodes: Sequence[_Away], views: Views, *, held: bool = True) -> Remedy:
    """Return the steps to start members with their nodes.conf, or to replace members whose data is lost."""
    names = [node.name for node in nodes]
    start = f"start {join_words(names)} with {inflect('its', names)} data"
    modules = missing_modules(None, views.values())
    uncertain = held and not all(view.config for view in views.values())
    backup = "back up the data directories first, because some nodes reject CONFIG and cannot hold full syncs"
    # An empty server must not replace a node whose replicas have keys, because they would sync from it.
    replaceable = [node.name for node in nodes if not node.replicas_at_risk(views)]
    empty = f"only if {' or '.join(replaceable)} has lost its data, start an empty server in its place"
    server_steps = join_steps(
        _steps_if_running(nodes, views),
        backup if uncertain else "",
        f"load the {modules} on {join_words(names)}, as on the other nodes (loadmodule)" if modules else "",
        held_syncs.start_held_step(names, views.values()) if held else start,
        READ_LOG_STEP,
        f"{empty}{', with the same options' if held else ''}" if replaceable else "",
    )
    gone = f". If the machine of {' or '.join(replaceable)} is gone, first move it from 'nodes' to 'retire'"
    return {"server_steps": server_steps, "hint": f"{RERUN_STATUS}{gone if replaceable else ''}"}


def _copy_disk_step(nodes: Sequence[_Away], reason: str | None) -> str:
    """Return the step that saves the disks of former primaries before anything can overwrite them."""
    copy = f"copy the data directory of {join_words([node.name for node in nodes])} to a safe place"
    return f"{copy}. It may have the last copy of its keys, because {reason}" if reason else copy


def _former_primary_remedy(
    nodes: Sequence[_Away], copy_reason: str | None, views: Views, *, has_retire: bool
) -> Remedy:
    """Return the steps for former primaries whose keys may be needed; `copy_reason` is the reason, if known.

    Only the operator can tell whether keys are missing. If so, the servers start as new nodes, because with
    nodes.conf they would delete their keys as soon as they learn of the slots' new owners.
    """
    names = [node.name for node in nodes]
    if replicas := [*dict.fromkeys(view.name for node in nodes for view in node.replicas_at_risk(views))]:
        if any(not line.flags & {"fail"} for node in nodes for line in node.lines):
            hint = f"leave it stopped while a replica still connects to its address, and {RERUN_STATUS}"
            return {"hint": hint}
        return held_syncs.detach_remedy(replicas, views)
    start = f"start {join_words(names)} with {inflect('its', names)} data"
    server_steps = join_steps(
        _copy_disk_step(nodes, copy_reason),
        _steps_if_running(nodes, views),
        f"if the cluster lacks no keys, {start}, and stop here. A former primary becomes a replica",
        f"{held_syncs.delete_nodes_conf_step(names)}, so that {inflect('its', names)} keys are merged. "
        f"{held_syncs.OLD_KEYS_CAUTION}",
        start,
        READ_LOG_STEP,
        f"only if {' or '.join(names)} has lost its data, start an empty server in its place. If the machine "
        "is gone, list another one under 'nodes' instead",
    )
    command = STATUS if held_syncs.release_lines(views) else REBALANCE  # `up` would wait for a held sync
    retire = retire_remedy([node.id for node in nodes], append=has_retire, command=command)
    return {**retire, "server_steps": server_steps}
