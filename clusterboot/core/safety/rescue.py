"""What to do first when keys are in danger, or when no replica takes over from a lost primary. Pure.

No command here deletes the last copy of a key, in whatever order and however slowly the commands are run. A
server may still have newer data on disk, so the steps that recover that data come first
(`Problem.server_steps`).
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from shlex import quote
from types import MappingProxyType

from clusterboot.base.causes import Cause
from clusterboot.base.command_lines import REBALANCE, RERUN_STATUS, TAKEOVER, call_line, call_lines
from clusterboot.base.wording import count_of, duration, inflect, it_or_them, join_few, join_words, with_verb
from clusterboot.core.nodes.borrowed import BARRIER, NO_FAILOVER
from clusterboot.core.nodes.leftover_settings import stands_for_election
from clusterboot.core.nodes.lost_primaries import (
    LostPrimary,
    failover_seconds,
    find_lost_primaries,
    has_majority,
    has_majority_without,
    is_electable,
    is_lost_to_all,
    link_down_seconds,
    members_unaware_of,
)
from clusterboot.core.nodes.ports import peer_port, redis_cli_line
from clusterboot.core.nodes.replication_history import started_without_aof
from clusterboot.core.nodes.views import View, Views, to_int
from clusterboot.core.safety import held_syncs
from clusterboot.core.safety.absent_nodes import HOLD_BEFORE_START_HINT, READ_LOG_STEP, STOP_IF_RUNNING_STEP
from clusterboot.core.safety.newer_replicas import key_loss_problem, newer_replica_problems, urgent_problem
from clusterboot.core.safety.ordinary_outages import resume_step
from clusterboot.errors import SKIP_REST, Lasting, Problem, Remedy, join_steps
from clusterboot.topology import Auth, Tls

# This value of cluster-migration-barrier keeps replicas in their shards. A replica migrates only if its
# primary would still have this many other replicas. 7 is the highest barrier that a run can save and revert
# (see `nodes/borrowed`).
_NO_MIGRATION = 7


def urgent_problems(
    views: Views, ids: Mapping[str, str], away: Mapping[str, Problem] | None = None
) -> tuple[Problem, ...]:
    """Return the problems of the most urgent kind; `ids` maps the names of the `away` nodes to their IDs."""
    away = away or {}
    name_by_id = {node_id: name for name, node_id in ids.items()}
    # A server that answers is not dead, whatever else is wrong with it.
    alive_ids = {ids[name] for name, failure in away.items() if failure.cause not in Cause.MAYBE_DEAD}
    stopped_ids = (ids[name] for name, failure in away.items() if failure.cause is Cause.NOT_LISTENING)
    paused_names = {name for name, failure in away.items() if failure.cause is Cause.SILENT}
    # These are generators, so a check runs only if the more urgent ones have found nothing.
    checks = [
        newer_replica_problems(views),
        _rdb_ignored(views),
        _primaries_still_replicating(views),
    ]
    # Suggest no --take-over until the other nodes have noticed every stopped primary. Before that, the
    # suggested command would omit a primary that has just stopped.
    if not any(_is_unnoticed(node_id, views) for node_id in stopped_ids):
        checks.append(_election_problems(views, name_by_id, alive_ids=alive_ids, paused_names=paused_names))
    for check in checks:
        if problems := tuple(check):
            return problems
    return ()


def merged_cluster_problems(
    ours: Views,
    others: Views,
    at_risk: Sequence[str],
    *,
    away: Mapping[str, str] = MappingProxyType({}),
    auth: Auth | None = None,
    tls: Tls | None = None,
    old_primaries: Mapping[str, str] | None = None,
) -> Iterator[Problem]:
    """Yield a problem if the nodes in `at_risk` will lose their keys because a MEET joined two clusters.

    When two primaries own the same slots, one becomes a replica of the other and syncs from it.

    `away` has the IDs of our nodes that do not answer, by name. Their nodes.conf must also be deleted, or
    they would merge the clusters again.

    Some replicas in the other cluster may have changed shards. `old_primaries` has their original primaries.
    Before any promotion, these replicas must return to their original primaries, because a Valkey 9.1 node
    deletes its keys if it is promoted in a different shard.
    """
    if not at_risk:
        return
    cli = {}  # the start of a redis-cli line for each node of the other cluster
    for name, view in others.items():
        port = peer_port(view, tls=tls is not None)
        cli[name] = redis_cli_line(view.ip, port, auth, tls)
    unheld_ours = held_syncs.unheld_nodes(ours.values())
    unheld_others = held_syncs.unheld_nodes(others.values())
    needs_hold = bool(unheld_ours or unheld_others)
    migratable = _migratable_replicas(others)
    remedy: Remedy
    if needs_hold or migratable:
        settings_note = held_syncs.old_settings_note([*unheld_ours, *unheld_others])
        if migratable:
            barriers = join_words(sorted({view.config[BARRIER] for view in migratable}))
            settings_note += f". The commands also raise {BARRIER} to keep replicas in their shards; "
            settings_note += f"set it back to {barriers} later"
        holds = {view.name: held_syncs.hold_commands(view) for view in unheld_ours}
        all_ours_need_hold = not away and len(unheld_ours) == len(ours)
        lines = list(call_lines(holds, all_nodes=all_ours_need_hold))
        for view in unheld_others:
            lines += [f"{cli[view.name]} {command}" for command in held_syncs.hold_commands(view)]
        lines += [f"{cli[view.name]} CONFIG SET {BARRIER} {_NO_MIGRATION}" for view in migratable]
        hint = f"put full syncs on hold in both clusters immediately{settings_note}"
        remedy = {"hint": f"{hint}. Run this, then {RERUN_STATUS}:", "commands": tuple(lines)}
    else:
        steps = [held_syncs.save_and_stop_step(list(ours), ours.values())]
        if away:
            steps.append(f"make sure that {join_words(list(away))} {inflect('is', away)} stopped as well")
        steps.append(held_syncs.delete_nodes_conf_step([*ours, *away]))
        # Our nodes must stay stopped. Until the other cluster's nodes are promoted, they would sync from any
        # server at our addresses.
        hint = (
            "leave those nodes stopped. The commands below promote the other cluster's nodes and make them "
            f"forget the stopped nodes (ignore errors about replicas). Run them, then {RERUN_STATUS}:"
        )
        our_ids = [*ours.name_by_id, *away.values()]
        commands = _separation_lines(others, cli, our_ids, old_primaries or {})
        remedy = {"server_steps": join_steps(*steps), "hint": hint, "commands": tuple(commands)}
    when = "in seconds" if needs_hold else "once the hold is released"
    message = (
        "a CLUSTER MEET has merged two clusters, and their nodes now replicate each other. "
        f"{with_verb(at_risk, 'loses its')} keys {when}."
    )
    peer = next(iter(others))
    yield key_loss_problem("clusters-merged", message, node=at_risk[0], peer=peer, **remedy)


def _migratable_replicas(others: Views) -> list[View]:
    """Return the replicas that could migrate to an orphaned primary before the operator promotes them.

    A Valkey node that is promoted in its new shard deletes its keys, because they belong to the old shard.
    A node that is still a primary is included too, because the merge may yet make it a replica.
    """
    migratable = []
    for view in others.values():
        barrier = view.config.get(BARRIER)
        may_migrate = barrier and to_int(barrier) < _NO_MIGRATION
        if view.kind == "valkey" and view.key_count and may_migrate:
            migratable.append(view)
    return migratable


def _separation_lines(
    others: Views, cli: Mapping[str, str], ids: Sequence[str], old_primaries: Mapping[str, str]
) -> Iterator[str]:
    """Yield the command lines that make the other cluster reclaim its slots and forget our nodes (`ids`)."""
    for name, primary in old_primaries.items():
        yield f"{cli[name]} CLUSTER REPLICATE {primary}"
    for name, view in others.items():
        # Promote each node that has keys, unless it replicates a node of its own cluster. That includes a
        # node that is still a primary, because it may become a replica before the line is run.
        if view.key_count and view.me.primary_id not in others.name_by_id:
            yield f"{cli[name]} {TAKEOVER}"
    for name, view in others.items():
        # Our nodes must be forgotten. Once a node has been missing for a long time, Valkey sends a MEET to
        # any server at that node's address.
        if known := [node_id for node_id in ids if view.line_for(node_id)]:
            yield " && ".join(f"{cli[name]} CLUSTER FORGET {node_id}" for node_id in known)


def merge_unchecked_problem(failure: Problem) -> Problem:
    """Return the problem to report if the check for merged clusters ended in `failure`."""
    return urgent_problem(
        "merge-unchecked",
        "some members are not in the topology and may belong to another cluster. Nodes that sync from those "
        f"members may lose their keys. This could not be checked: {failure.message}",
        failure.node,
        **failure.remedy,
    )


def _rdb_ignored(views: Views) -> Iterator[Problem]:
    """Yield a problem if primaries restarted with `appendonly yes` and therefore ignored dump.rdb."""
    primaries = [view for view in views.primaries if view.me.slots and started_without_aof(view)]
    if not primaries:
        return
    primary_names = [view.name for view in primaries]
    message = (
        f"{with_verb(primary_names, 'has')} restarted with 'appendonly yes' and found no AOF. Any "
        "dump.rdb was ignored, and the next save or SHUTDOWN will overwrite it."
    )
    # Include the replicas that are waiting for their first sync. Their own dump.rdb may be newer.
    ids = {view.id for view in primaries}
    replicas = {name: view for name, view in views.items() if view.me.primary_id in ids}
    names = primary_names + [name for name, view in replicas.items() if started_without_aof(view)]
    if unheld := held_syncs.unheld_nodes(views.values()):
        advice = "copy dump.rdb from these nodes to a safe place now, then put all full syncs on hold"
        yield urgent_problem("rdb-ignored", message, names[0], **held_syncs.hold_remedy(unheld, advice))
        return
    nodes = join_words(names)
    steps = join_steps(
        f"if {nodes} {inflect('has', names)} no dump.rdb, or did not log 'Creating AOF base file' at the "
        f"last start, run this and {SKIP_REST}:\n  {call_line(names, 'BGREWRITEAOF')}",
        f"kill {nodes} with 'kill -9'. Do not use SHUTDOWN or 'systemctl stop', which overwrite dump.rdb",
        f"move appendonlydir on {nodes} to a safe place. It contains the writes since the restart, and the "
        f"cluster will not have them. {held_syncs.OLD_KEYS_CAUTION}",
        held_syncs.start_held_step(names, views.values(), "--appendonly no"),
    )
    hint = "turn the AOF back on:"
    commands = (call_line(names, "CONFIG SET appendonly yes"),)
    yield urgent_problem("rdb-ignored", message, names[0], hint=hint, server_steps=steps, commands=commands)


def _primaries_still_replicating(views: Views) -> Iterator[Problem]:
    """Yield a problem for each node that is a primary in the cluster but still tries to replicate a server.

    If that server came back empty, the node would sync from it and lose its keys. Redis 8 leaves nodes in
    this state after two nodes have replicated each other. During a failover, a new primary briefly looks the
    same, so a node is not reported if its link went down only recently.
    """
    for name, view in views.items():
        down_seconds = link_down_seconds(view)  # None if it has not connected since it started
        outlasts_failover = down_seconds is None or down_seconds > 3 * view.node_timeout
        replicates_as_primary = not view.me.is_replica and not view.in_sync
        if view.key_count and replicates_as_primary and outlasts_failover:
            message = (
                f"{name} is a primary in the cluster (CLUSTER NODES), but is still trying to replicate "
                "another node (INFO replication)."
            )
            stop = held_syncs.save_and_stop_step([name], [view])
            steps = join_steps(stop, held_syncs.start_held_step([name], [view]))
            yield urgent_problem("still-replicates", message, name, hint=RERUN_STATUS, server_steps=steps)


def _is_unnoticed(node_id: str, views: Views) -> bool:
    """Whether a stopped node owns slots and some members have not yet noticed that it is gone."""
    lines = views.lines_about(node_id).values()
    return any(line.slots for line in lines) and not is_lost_to_all(lines)


def _election_problems(
    views: Views, name_by_id: Mapping[str, str], alive_ids: Collection[str], paused_names: Collection[str]
) -> Iterator[Problem]:
    """Yield one problem that covers every lost primary whose keys survive on a replica."""
    lost = sorted(find_lost_primaries(views), key=lambda primary: primary.slots.ranges)
    # A lost primary counts as gone once every node that lists it has flagged it.
    gone = [primary for primary in lost if is_lost_to_all(views.outside_lines[primary.id].values())]
    successors = {primary.id: primary.successor for primary in gone if primary.successor}
    still_answers = any(primary.id in alive_ids and primary.line.ip for primary in gone)
    if not successors or still_answers:
        return
    has_quorum = has_majority(views, gone=len(gone))
    stuck = []  # the gone primaries that have a successor, but will not fail over
    for primary in gone:
        if primary.successor is None:
            continue
        # A node without an address is never flagged as failed.
        can_be_flagged = "noaddr" not in primary.line.flags
        will_fail_over = has_quorum and can_be_flagged and is_electable(primary.successor, views)
        if not will_fail_over:
            stuck.append(primary)
    if not stuck:
        replaceable = [_name_of(primary, name_by_id) for primary in gone if primary.id in successors]
        # Promise no election that needs the vote of a primary that may have died unnoticed.
        if has_majority_without(views, name_by_id.keys() - alive_ids):
            yield _failover_pending_problem(replaceable, list(successors.values()))
        return
    first_successor = successors[stuck[0].id]
    if has_quorum:
        to_replace = stuck
        obstacle = _election_obstacle(first_successor, views)
        reason = f"{first_successor.name} cannot be elected as its replacement, because {obstacle}"
    else:
        # The operator must make sure that every missing primary stays stopped. A primary that is only cut
        # off from these nodes may still be serving clients.
        to_replace = gone
        voters = [view for view in views.primaries if view.me.slots]
        all_primaries = count_of(len(gone) + len(voters), "primary", "primaries")
        reason = f"{len(gone)} of {all_primaries} cannot vote, so no replica is elected"
    names = [_name_of(primary, name_by_id) for primary in to_replace]
    message = f"{with_verb(names, 'is')} not responding. {reason}."
    remedy = _promote_or_start_remedy(to_replace, views, name_by_id)
    if all(name in paused_names for name in names):  # a paused process still has all its keys
        resume = resume_step(names)
        later_steps = remedy.get("server_steps") or ""
        remedy["server_steps"] = join_steps(resume, later_steps)
    yield urgent_problem("no-election", message, node=names[0], peer=first_successor.name, **remedy)


def _election_obstacle(successor: View, views: Views) -> str:
    """Return why `successor` is not elected, although the primaries have a majority."""
    if not stands_for_election(successor):
        return f"it has '{NO_FAILOVER} {successor.config[NO_FAILOVER]}'"
    if members_unaware_of(successor, views):
        return "other members have forgotten it"
    if is_electable(successor, views):  # nothing is wrong with the replica, so the obstacle is its primary
        return "the other nodes have no address for its primary"
    seconds = link_down_seconds(successor)
    since = "since it started" if seconds is None else f"for {duration(seconds)}"
    return f"it has not heard from its primary {since}"


def _promote_or_start_remedy(
    gone: Sequence[LostPrimary], views: Views, name_by_id: Mapping[str, str]
) -> Remedy:
    """Return the remedy if no replica is elected: promote the replicas, or start the lost primaries.

    A replica that was in sync when its primary died has newer data than the primary's RDB file, so the advice
    is to promote the replica. In two cases, the advice is to start the primary instead:
    - With an AOF, the primary's data is as recent as the replica's.
    - A replica that has restarted may have older data than the primary.
    """
    ids = {primary.id for primary in gone}
    names = [_name_of(primary, name_by_id) for primary in gone]
    replicas = [view for view in views.values() if view.me.primary_id in ids]
    # A replica has no link-down time if it has not heard from its primary since it restarted.
    replicas_are_newer = all(
        link_down_seconds(view) is not None and view.info.get("aof_enabled") != "1" for view in replicas
    )
    successors = [primary.successor for primary in gone if primary.successor]
    nodes = join_words(names)
    pronoun = it_or_them(names)
    network = held_syncs.repair_network_steps(names, views)
    stop = f"make sure that {nodes} {inflect('is', names)} stopped, and that nothing restarts {pronoun}"
    # A primary that is listed without an address cannot be started, because another server has its address.
    startable = [_name_of(primary, name_by_id) for primary in gone if primary.line.ip]
    all_have_successors = len(successors) == len(gone)
    if replicas_are_newer and all_have_successors:
        # Nothing has to be started. The primaries only have to stay stopped.
        steps = join_steps(network, f"{stop}. A primary with an older RDB file would overwrite its replicas")
    elif unheld := held_syncs.unheld_nodes(views.values()):
        # A primary may have the newer data, but it must not start until all full syncs are on hold.
        return held_syncs.hold_remedy(unheld, HOLD_BEFORE_START_HINT)
    elif startable:
        # Try the primaries first. The operator goes as far as `stop` and the promotion only if that fails.
        start = held_syncs.start_held_step(startable, views.values())
        steps = join_steps(network, start, READ_LOG_STEP, STOP_IF_RUNNING_STEP, stop)
    else:
        steps = stop
    with_key_counts = [f"{view.name} ({count_of(view.shard_keys, 'key')})" for view in successors]
    promoted = join_words(with_key_counts)
    names_or_ids = [name_by_id.get(primary.id, primary.id) for primary in gone]
    take_over_options = "".join(f" --take-over {quote(name)}" for name in names_or_ids)
    return {
        "server_steps": steps,
        "hint": f"promote {promoted}:",
        "commands": (f"{REBALANCE}{take_over_options}",),
    }


def _failover_pending_problem(gone: Sequence[str], successors: Sequence[View]) -> Problem:
    names = [successor.name for successor in successors]
    failover_time = duration(failover_seconds(successors[0]))
    message = f"{with_verb(gone, 'is')} not responding, "
    message += f"and {join_few(names)} should take over within about {failover_time}."
    hint = f"do not start any server yet. Wait for the failover, then {RERUN_STATUS}"
    return urgent_problem(
        "failover-pending", message, node=gone[0], peer=names[0], hint=hint, lasting=Lasting.TRANSIENT
    )


def _name_of(primary: LostPrimary, name_by_id: Mapping[str, str]) -> str:
    """Return a lost primary's name, or else its address. If no node knows the address, return its ID."""
    if name := name_by_id.get(primary.id):
        return name
    if primary.line.ip:
        return primary.line.address
    if primary.successor:
        source = primary.successor.sync_source
        if source.host and source.port:
            return str(source)
    return f"node {primary.id[:8]}…"


def give_up_keys_remedy(node_id: str, views: Views, hint: str = "give up the keys in its slots:") -> Remedy:
    """Return the remedy that gives up a lost node's keys and reassigns its slots to other nodes."""
    # A replica cannot forget its own primary. So if the lost node has a replica, even one without keys, that
    # replica takes over the slots instead.
    replicas = [view.name for view in views.values() if view.me.primary_id == node_id]
    if replicas:
        commands = [call_line([replicas[0]], TAKEOVER)]
    else:
        shard_ids = {peer.id for peer in views.lines if node_id in (peer.id, peer.primary_id)}
        lost_ids = sorted(shard_ids - views.name_by_id.keys())
        commands = []
        for lost_id in lost_ids:
            reporters = views.lines_about(lost_id)  # keyed by the names of the members that list this ID
            commands.append(call_line(reporters, f"CLUSTER FORGET {lost_id}"))
    return {"hint": hint, "commands": (*commands, REBALANCE)}
