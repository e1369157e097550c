"""Advice on bringing back nodes that do not answer, without losing a key. Pure.

There is no way to tell whether a stopped server's disk has older or newer data than the running nodes. So the
advice starts a server only while all full syncs are on hold (see `held_syncs`). `ordinary_outages` has the
exceptions. One is a replica whose primary has kept running. Another is a former primary after an ordinary
failover (`nodes/failovers`).

After any other failover, the former primary starts last, and only once its data directory has been copied.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from clusterboot.base.causes import Cause
from clusterboot.base.command_lines import REBALANCE, RERUN_STATUS, STATUS
from clusterboot.base.wording import count_of, duration, inflect, join_words
from clusterboot.core.nodes.away import AwayNode
from clusterboot.core.nodes.failovers import last_copy_reason
from clusterboot.core.nodes.lost_primaries import (
    LostPrimary,
    failover_seconds,
    find_lost_primaries,
    has_majority_without,
    is_electable,
    is_lost_to_all,
    link_down_seconds,
)
from clusterboot.core.nodes.versions import missing_modules
from clusterboot.core.nodes.views import View, Views
from clusterboot.core.safety import held_syncs
from clusterboot.core.safety.ordinary_outages import (
    new_server_remedy,
    ordinary_remedies,
    replace_address_step,
    resume_step,
    retire_remedy,
)
from clusterboot.errors import SKIP_REST, Problem, Remedy, Urgency, join_steps

# The step forbids --fix after a downgrade. Valkey's log suggests --fix even for an AOF that a newer version
# wrote, but --fix would truncate that AOF.
READ_LOG_STEP = (
    "if a server exits right after it starts, check its log. The server may have been downgraded, or may "
    "lack a module. For a 'corrupted cluster config file', delete nodes.conf and nothing else. Never repair "
    "the AOF after a downgrade. For any other damaged AOF, copy the data directory, then run redis-check-aof "
    "or valkey-check-aof with --fix on the .aof file named in the log. Once the cause is fixed, start the "
    "server again with its data and the same options"
)
STOP_IF_RUNNING_STEP = f"if any of these servers is now running, {SKIP_REST} and {RERUN_STATUS}"
HOLD_BEFORE_START_HINT = (
    "do not start any server yet, because a server with older data would overwrite newer keys. "
    "First, put all full syncs on hold"
)
# A dead host or pod fails in one of these ways. Each has what to check if the node turns out to be running.
_CHECK_IF_ALIVE = {
    Cause.TIMED_OUT: "check the address, and check for firewalls that drop packets",
    Cause.NO_ROUTE: "check the address, routes and firewalls",
    Cause.UNRESOLVED: "check the name and this machine's name server",
}


def with_start_advice(
    away: Mapping[str, Problem], ids: Mapping[str, str], views: Views, *, has_retire: bool = False
) -> dict[str, Problem]:
    """Return the problems in `away`. Servers that may be stopped come first, with advice on starting them.

    `has_retire` means that the topology already lists members under `retire`.
    """
    nodes = []
    for name, problem in away.items():
        lines = views.lines_about(ids[name]).values()
        nodes.append(AwayNode(name, problem, id=ids[name], lines=lines))
    maybe_dead = [node.id for node in nodes if node.problem.cause in Cause.MAYBE_DEAD]
    can_elect = has_majority_without(views, maybe_dead)
    if can_elect:
        with_outlook = dict(_failover_outlooks(nodes, views))
        others = {name: problem for name, problem in away.items() if name not in with_outlook}
        away = with_outlook | others
    # A standalone server is running, but counts as stopped, because it has to be restarted in cluster mode.
    stopped = [node for node in nodes if node.maybe_stopped or node.standalone]
    if not stopped:
        return dict(away)
    has_data = any(line.slots for line in views.lines) or any(view.key_count for view in views.values())
    if not has_data:
        down = [node for node in stopped if node.down]
        start_remedy = new_server_remedy(down)
        advised = {node.name: node.advised(start_remedy) for node in down}
        return dict(away) | advised
    ordinary = ordinary_remedies(nodes, views, has_retire=has_retire)
    remedies = ordinary or _recovery_remedies(stopped, views, has_retire=has_retire, can_elect=can_elect)
    by_name = {node.name: node for node in stopped}
    problems: dict[str, Problem] = {}
    for name, remedy in remedies.items():
        problem = _with_remedy(by_name[name], remedy, views)
        if ordinary:  # ordinary advice releases any hold, so hide the separate warning about the hold
            problem = problem._replace(hides=problem.hides | {"copies-held"})
        problems[name] = problem
    unadvised = {name: problem for name, problem in away.items() if name not in problems}
    return problems | unadvised


def _failover_outlooks(nodes: Sequence[AwayNode], views: Views) -> Iterator[tuple[str, Problem]]:
    """Yield the name and problem of each primary that may have just died and has an electable replica.

    Until its peers notice, a dead host looks the same as a host that only this machine cannot reach. So the
    hint covers both cases.
    """
    for node in nodes:
        check = _CHECK_IF_ALIVE.get(node.problem.cause)
        if check is None or node.maybe_stopped or not node.unserved_slots(views):
            continue
        replicas = [view for view in views.values() if view.me.primary_id == node.id]
        electable = [view for view in replicas if is_electable(view, views)]
        if not electable:
            continue
        any_replica = " or ".join(view.name for view in electable)
        how_long = duration(failover_seconds(electable[0]))
        hint = (
            f"if it is down, its replica {any_replica} should take over within about {how_long}. "
            f"Do not start any server yet. Wait, then {RERUN_STATUS}. If nothing changes, {check}"
        )
        yield node.name, node.advised({"hint": hint})


def _recovery_remedies(
    stopped: Sequence[AwayNode], views: Views, *, has_retire: bool, can_elect: bool
) -> dict[str, Remedy]:
    """Return the remedy for each node, beginning with the nodes that must come back first.

    `can_elect` means that enough primaries are left to elect a replica.
    """
    former = [node for node in stopped if node.was_replaced(views) and not node.standalone]
    copy_reason = None
    if former:
        copy_reason = last_copy_reason([node.id for node in former], views)
    due_now = _first_to_come_back(stopped, former=former)
    remedy = _next_remedy(due_now, stopped=stopped, views=views, can_elect=can_elect)
    if remedy is None:  # only former primaries are due, and no other step has to precede theirs
        remedy = _former_primary_remedy(due_now, copy_reason, views, has_retire=has_retire)
    remedies = {node.name: remedy for node in due_now}
    due_later = [node for node in stopped if node not in due_now]
    for node in due_later:
        hint = "leave it alone for now, and follow the steps above first"
        if copy_reason and node in former:
            hint = f"{_copy_disk_step([node], copy_reason)}. Then {hint}"
        remedies[node.name] = {"hint": hint}
    return remedies


def _first_to_come_back(stopped: Sequence[AwayNode], former: Sequence[AwayNode]) -> Sequence[AwayNode]:
    """Return the nodes to deal with now: standalone servers come first, and `former` primaries last."""
    if standalone := [node for node in stopped if node.standalone]:
        return standalone
    if others := [node for node in stopped if node not in former]:
        return others
    return former


def with_status_first_hint(problem: Problem, views: Views, *, writes_keys: bool = False) -> Problem:
    """Return the problem of a member that stopped during a run, without the usual advice to start it.

    `views` were taken before the member stopped, so only a new look can show how to start it safely.
    `writes_keys` means that the run writes keys, so replicas that were empty in `views` may have some by now.
    """
    stopped_causes = Cause.NOT_LISTENING | Cause.HUNG_UP
    stopped = problem.cause in stopped_causes and problem.node in views
    advised = problem.server_steps or problem.urgency is Urgency.SERVER_STEP
    replicated = any(view.me.is_replica and (view.key_count or writes_keys) for view in views.values())
    # Replace the hint only for a stopped member that has no steps yet, and only if replicas may have keys.
    needs_caution = stopped and not advised and replicated
    if not needs_caution:
        return problem
    hint = "do not start it yet: if its data is older, it would overwrite newer keys. "
    hint += "Get the next step from 'status':"
    return problem.with_hint(hint, commands=(STATUS,))


def _with_remedy(node: AwayNode, remedy: Remedy, views: Views) -> Problem:
    problem = node.advised(remedy)
    if consequence := _consequence(node, views):
        without_period = problem.message.removesuffix(".")
        problem = problem._replace(message=f"{without_period}{consequence}.")
    # If no node lists this node, an unlisted member may be this node at another address. So do not report
    # unlisted members.
    if not node.lines:
        problem = problem._replace(hides=problem.hides | {"stranger"})
    return problem._replace(urgency=Urgency.SERVER_STEP)


def _consequence(node: AwayNode, views: Views) -> str:
    """Return the end of the message about a lost primary. It says where the keys are, or is empty.

    The text takes the place of the message's final period, so it starts with its own punctuation.
    """
    primary = next((primary for primary in find_lost_primaries(views) if primary.id == node.id), None)
    if primary is None or not node.maybe_stopped:
        return ""
    if replica := _likely_successor(primary, views):
        return f". Its replica {replica.name} has {count_of(replica.key_count, 'key')}"
    if node.replicas_at_risk(views):
        return ""  # a replica still has keys, so neither text below applies
    if node.is_only_copy(views):
        return f", and it has no replica to serve its slots {primary.slots.summary}"
    adjective = "surviving" if node.down else "reachable"
    return f", and no {adjective} node has the keys in its slots {primary.slots.summary}"


def _likely_successor(primary: LostPrimary, views: Views) -> View | None:
    """Return the replica that will probably replace a lost primary, or None.

    That is the replica with the primary's keys. If no replica has received a write, it is any empty replica
    that has been connected to the primary.
    """
    empty = (view for view in views.values() if view.me.primary_id == primary.id and not view.key_count)
    once_connected = (view for view in empty if link_down_seconds(view) is not None)
    replica = primary.successor or next(once_connected, None)
    if replica is None:
        return None
    # A replica with the replication ID of another primary has just come from that primary's shard. It has
    # none of this shard's data, so it is no successor.
    history = replica.info.get("master_replid")
    other_histories = {view.info.get("master_replid") for view in views.primaries}
    if history is not None and history in other_histories:
        return None
    return replica


def _next_remedy(
    nodes: Sequence[AwayNode], stopped: Sequence[AwayNode], views: Views, *, can_elect: bool
) -> Remedy | None:
    """Return what to do about `nodes`, which must come back before the rest of the `stopped` nodes.

    Returns None if `nodes` are former primaries and no other step has to come before theirs.
    """
    # No hold is needed if all stopped nodes are replicas whose primaries have kept running.
    if all(node.is_outdated(views) and node.maybe_stopped for node in stopped):
        return _start_remedy(nodes, views, held=False)
    if can_elect and (wait_remedy := _await_failover_remedy(nodes, views)):
        return wait_remedy
    all_former = all(node.was_replaced(views) and not node.standalone for node in nodes)
    may_skip_hold = all_former and all(node.down for node in nodes)
    unheld = held_syncs.unheld_nodes(views.values())
    if unheld and not may_skip_hold:
        return held_syncs.hold_remedy(unheld, HOLD_BEFORE_START_HINT)
    stranded: list[str] = []
    for node in nodes:
        stranded += node.stranded_replicas(views)
    if stranded:
        return held_syncs.detach_remedy(stranded, views)
    if nodes[0].standalone:  # if one node is standalone, all are (see `_first_to_come_back`)
        names = [node.name for node in nodes]
        enable = f"set 'cluster-enabled yes' in the config file of {join_words(names)}"
        stop = held_syncs.save_and_stop_step(names, views.values())
        start = held_syncs.start_held_step(names, views.values())
        return {"server_steps": join_steps(enable, stop, start, READ_LOG_STEP), "hint": RERUN_STATUS}
    return None if all_former else _start_remedy(nodes, views)


def _await_failover_remedy(nodes: Sequence[AwayNode], views: Views) -> Remedy | None:
    """Return advice to wait if replicas are about to be elected, or None.

    The replicas have newer data than the RDB file that their primary would load if it were started.
    """
    ids = {node.id for node in nodes}
    lost = [primary for primary in find_lost_primaries(views) if primary.id in ids]
    successors: list[View] = []
    for primary in lost:
        successor = _likely_successor(primary, views)
        if successor is None or not is_electable(successor, views):
            return None
        successors.append(successor)
    if not lost:
        return None
    seconds = failover_seconds(successors[0])
    pairs = zip(lost, successors, strict=True)
    if all(_is_past_waiting(primary, successor, seconds, views) for primary, successor in pairs):
        return None
    names = join_words([view.name for view in successors])
    how_long = f"up to {duration(seconds)} for {names} to take over"
    if all(node.paused for node in nodes):
        resume = resume_step([node.name for node in nodes])
        return {"server_steps": resume, "hint": f"wait {how_long}, then {RERUN_STATUS}"}
    return {"hint": f"do not start any server yet. Wait {how_long}, then {RERUN_STATUS}"}


def _is_past_waiting(primary: LostPrimary, successor: View, max_seconds: float, views: Views) -> bool:
    """Whether it is too late to advise waiting for `successor` to take over."""
    if not is_lost_to_all(views.outside_lines[primary.id].values()):
        return False
    # All nodes have flagged the primary as lost. If it has a successor, `rescue` now reports on the election.
    # `rescue` does not cover a shard that has never had a write, so the elapsed time decides in that case.
    if primary.successor:
        return True
    down_seconds = link_down_seconds(successor) or 0  # None if it has not connected since it started
    return down_seconds > max_seconds


def _steps_if_running(nodes: Sequence[AwayNode], views: Views) -> str:
    """Return the steps for servers that may still be running, but are stuck or unreachable."""
    paused = [node.name for node in nodes if node.paused]
    maybe_unreachable = [node.name for node in nodes if not node.down]
    network = held_syncs.repair_network_steps(maybe_unreachable, views)
    if not paused:
        return network
    kill = f"only if the process stays stuck, kill {join_words(paused)} with 'kill -9'"
    return join_steps(resume_step(paused), f"{kill}. Data not yet on disk is lost", network)


def _start_remedy(nodes: Sequence[AwayNode], views: Views, *, held: bool = True) -> Remedy:
    """Return the steps to start members with their nodes.conf, or to replace members whose data is lost.

    `held` means that the servers must start with their full syncs on hold.
    """
    names = [node.name for node in nodes]
    steps = [_steps_if_running(nodes, views)]
    some_reject_config = any(not view.config for view in views.values())
    if held and some_reject_config:
        steps.append(
            "back up the data directories first, because some nodes reject CONFIG and cannot hold full syncs"
        )
    if modules := missing_modules(view=None, others=views.values()):
        steps.append(f"load the {modules} on {join_words(names)}, as on the other nodes (loadmodule)")
    if held:
        steps.append(held_syncs.start_held_step(names, views.values()))
    else:
        steps.append(f"start {join_words(names)} with {inflect('its', names)} data")
    steps.append(READ_LOG_STEP)
    hint = RERUN_STATUS
    # An empty server must not replace a node whose replicas have keys, because they would sync from it.
    replaceable = [node.name for node in nodes if not node.replicas_at_risk(views)]
    if replaceable:
        any_node = " or ".join(replaceable)
        options = ", with the same options" if held else ""
        steps.append(f"only if {any_node} has lost its data, start an empty server in its place{options}")
        hint += f". If the machine of {any_node} is gone, first move it from 'nodes' to 'retire'"
    return {"server_steps": join_steps(*steps), "hint": hint}


def _copy_disk_step(nodes: Sequence[AwayNode], reason: str | None) -> str:
    """Return the step that copies the former primaries' data directories before anything overwrites them."""
    copy = f"copy the data directory of {join_words([node.name for node in nodes])} to a safe place"
    return f"{copy}. It may have the last copy of its keys, because {reason}" if reason else copy


def _former_primary_remedy(
    nodes: Sequence[AwayNode], copy_reason: str | None, views: Views, *, has_retire: bool
) -> Remedy:
    """Return the steps for former primaries whose keys may be needed. `copy_reason` says why, if known.

    Only the operator can tell whether the cluster lacks keys. If it does, the servers start as new nodes,
    without nodes.conf. With nodes.conf, they would delete their keys as soon as they learned that their slots
    have new owners.
    """
    names = [node.name for node in nodes]
    replicas: list[str] = []
    for node in nodes:
        for view in node.replicas_at_risk(views):
            if view.name not in replicas:
                replicas.append(view.name)
    if replicas:
        lines = [line for node in nodes for line in node.lines]
        if all("fail" in line.flags for line in lines):  # all peers flag the former primaries as failed
            return held_syncs.detach_remedy(replicas, views)
        return {"hint": f"leave it stopped while a replica still connects to its address, and {RERUN_STATUS}"}
    # `start` appears in two steps: once with nodes.conf, and once after nodes.conf has been deleted.
    start = f"start {join_words(names)} with {inflect('its', names)} data"
    server_steps = join_steps(
        _copy_disk_step(nodes, copy_reason),
        _steps_if_running(nodes, views),
        f"if the cluster lacks no keys, {start}, and {SKIP_REST}. A former primary becomes a replica",
        (
            f"{held_syncs.delete_nodes_conf_step(names)}, so that {inflect('its', names)} keys are merged. "
            f"{held_syncs.OLD_KEYS_CAUTION}"
        ),
        start,
        READ_LOG_STEP,
        f"only if {' or '.join(names)} has lost its data, start an empty server in its place. If the machine "
        f"is gone, {replace_address_step(nodes)}",
    )
    has_hold = bool(held_syncs.release_lines(views))
    command = STATUS if has_hold else REBALANCE  # `up` would wait for a held sync
    retire = retire_remedy([node.id for node in nodes], append=has_retire, command=command)
    return {**retire, "server_steps": server_steps}
