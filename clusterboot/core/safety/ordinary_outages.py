"""Short advice for nodes that do not answer, when the other nodes show no sign of a disaster. Pure.

The advice begins with the likely remedy. Some rare cases cannot be detected from the nodes' replies, and
`clusterboot explain` has the steps for those.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from clusterboot.base.command_lines import REBALANCE, RERUN_STATUS, UP
from clusterboot.base.slots import ALL_SLOTS, union
from clusterboot.base.wording import inflect, it_or_them, join_few, join_words
from clusterboot.core.nodes.away import AwayNode
from clusterboot.core.nodes.failovers import last_copy_reason
from clusterboot.core.nodes.versions import missing_modules
from clusterboot.core.nodes.views import Views, group_pairs
from clusterboot.core.safety import held_syncs
from clusterboot.errors import SKIP_REST, Kind, Remedy, join_steps

# A rule returns one remedy for a group of nodes that need the same advice.
_Rule = Callable[[Sequence[AwayNode], Views], Remedy]


def ordinary_remedies(nodes: Sequence[AwayNode], views: Views, *, has_retire: bool) -> dict[str, Remedy]:
    """Return a remedy for each node in `nodes` that may be stopped. Returns {} if keys could be in danger."""
    stopped = [node for node in nodes if node.maybe_stopped or node.standalone]
    former_primary_ids = [node.id for node in stopped if node.was_replaced(views)]
    has_hold = bool(held_syncs.release_lines(views))
    # A hold shows that a recovery is under way, so the outage is not an ordinary one. The exception is an
    # ordinary failover, which proves that the recovery is over.
    if has_hold:
        all_stopped = len(stopped) == len(nodes)
        had_failover = bool(former_primary_ids)
        recovery_is_over = had_failover and all_stopped and not any(held_syncs.reasons_to_hold(views))
        if not recovery_is_over:
            return {}
    if former_primary_ids and last_copy_reason(former_primary_ids, views):
        return {}
    rejoin = partial(_rejoin, has_retire=has_retire)
    # A running member that has no view may mean that an address in the topology is mistyped. But it is
    # accounted for if it could be under `retire`, or could be one of `nodes`.
    accounted_for = has_retire or any(node.lines for node in nodes)
    start_or_fix_address = partial(_start_or_fix_address, may_be_typo=not accounted_for)

    def rule_for(node: AwayNode) -> _Rule | None:
        """Return the function that advises on `node`, or None if its outage is not an ordinary one."""
        if node.standalone or node.replicas_at_risk(views):
            return None
        seen_by_peers = node.lines and all(line.healthy for line in node.lines)
        if seen_by_peers and not has_hold:
            return _check_access
        primary_replaced = node.lines and all(line.primary_id in former_primary_ids for line in node.lines)
        if node.id in former_primary_ids or primary_replaced or node.is_outdated(views):
            return _resume if node.paused and not has_hold else rejoin
        if has_hold:  # during a hold, `rejoin` is the only ordinary advice
            return None
        if not node.lines:
            return start_or_fix_address if _is_intact(views) else None
        if node.is_only_copy(views):
            return _resume if node.paused else _start_only_copy
        return None

    groups = group_pairs((rule_for(node), node) for node in stopped)
    if None in groups:  # some node's outage is not an ordinary one
        return {}
    # `rejoin` comes last, because it may replace a node, and that needs all other nodes to be running.
    rules: Sequence[_Rule] = (_start_only_copy, _resume, _check_access, start_or_fix_address, rejoin)
    remedies: dict[str, Remedy] = {}
    for rule in rules:
        if group := groups.get(rule):
            remedy = rule(group, views)
            remedies |= {node.name: remedy for node in group}
    return remedies


def retire_remedy(members: Sequence[str], *, append: bool = False, command: str = REBALANCE) -> Remedy:
    """Return the remedy that removes `members` from the cluster. Its last step is to run `command`.

    `append` means that the topology already has a `retire` list, so a second one would be an error.
    """
    quoted = [f'"{member}"' for member in members]
    entries = ", ".join(quoted)
    if append:
        edit = f"add '{entries}' to 'retire' in the topology"
    else:
        edit = f"add 'retire: [{entries}]' to the topology"
    hint = f"{edit}, then run '{command}'"
    return {"hint": hint, "retire": tuple(members), "commands": (command,)}


def resume_step(names: Sequence[str]) -> str:
    """Return the step for servers that accept connections but do not answer."""
    subject = inflect("it is", names)
    return f"resume {join_words(names)} if {subject} paused, or wait if {subject} busy, and {SKIP_REST}"


def _names(nodes: Sequence[AwayNode]) -> list[str]:
    return [node.name for node in nodes]


def _is_intact(views: Views) -> bool:
    """Whether running nodes own all slots, and no replica with keys is looking for its primary."""
    owned = union(line.slots for line in views.lines if line.healthy)
    return owned == ALL_SLOTS and all(view.in_sync or not view.key_count for view in views.values())


def new_server_remedy(nodes: Sequence[AwayNode]) -> Remedy:
    """Return the advice for servers that no node knows of.

    They are probably new. But such a server could also be a stopped replica with the last copy of a shard,
    which would sync from an empty node once started. So the advice includes a caution about old data.
    """
    if len(nodes) == 1:
        step = f"start {nodes[0].name}, or fix its address in the topology"
    else:
        step = "start the servers, or fix their addresses in the topology"
    step += f". {_old_data_caution(nodes)}"
    if all(node.problem.kind is Kind.SPAWNABLE for node in nodes):
        step += f". For new, empty test servers, run '{UP} --spawn'"
    else:
        step += f". If {inflect('it is', nodes)} running, check the 'bind' setting"
    return {"server_steps": step}


def _start_or_fix_address(nodes: Sequence[AwayNode], views: Views, *, may_be_typo: bool) -> Remedy:
    """Return the advice for addresses at which a working cluster has no member."""
    running: set[str] = set()  # the addresses of healthy members that have no view
    for lines in views.outside_lines.values():
        if all(line.healthy for line in lines.values()):
            running.update(line.address for line in lines.values())
    # A typo is likely if there are as many of those members as there are addresses that do not answer.
    is_likely_typo = may_be_typo and len(running) == len(nodes)
    if not is_likely_typo:
        return new_server_remedy(nodes)
    return {
        "server_steps": f"fix the address of {join_words(_names(nodes))} in the topology: the other nodes "
        f"know {join_few(sorted(running))} instead. Otherwise, start {it_or_them(nodes)}. "
        f"{_old_data_caution(nodes)}"
    }


def _old_data_caution(nodes: Sequence[AwayNode]) -> str:
    explain = "clusterboot explain connection-refused"
    return f"If {inflect('it', nodes)} ever held cluster data, read '{explain}' first"


def _check_access(nodes: Sequence[AwayNode], views: Views) -> Remedy:
    """Return the advice for members that refuse only clusterboot's connections."""
    return {
        "hint": f"check 'bind', the firewall and any published port of {join_words(_names(nodes))}, because "
        f"the other nodes still reach {it_or_them(nodes)}. Then {RERUN_STATUS}"
    }


def _resume(nodes: Sequence[AwayNode], views: Views) -> Remedy:
    """Return the advice for paused nodes: resume them, and kill them only as a last resort."""
    kill = f"only if the process stays stuck, kill {join_words(_names(nodes))} with 'kill -9'"
    if any(node.unserved_slots(views) for node in nodes):
        kill += ". Data not yet on disk is lost"
    steps = join_steps(resume_step(_names(nodes)), kill)
    return {"server_steps": steps, "hint": RERUN_STATUS}


def _start_step(nodes: Sequence[AwayNode], views: Views) -> str:
    modules = missing_modules(view=None, others=views.values())
    start = f"start {join_words(_names(nodes))} with {inflect('its', nodes)} data"
    if modules:
        start += f" and the {modules} (loadmodule)"
    if not all(node.down for node in nodes):
        start += f", or repair the network to {it_or_them(nodes)}"
    return f"{start}, and {SKIP_REST}"


def _read_log_remark(nodes: Sequence[AwayNode]) -> str:
    """Return a sentence for servers that may have been started already, and have exited again."""
    if not all(node.down for node in nodes):
        return ""
    return ". If it exits, check its log" if len(nodes) == 1 else ". If one exits, check its log"


def replace_address_step(nodes: Sequence[AwayNode]) -> str:
    """Return the edit that puts empty servers in the places of `nodes`, with their shards and slots."""
    if len(nodes) == 1:
        return "swap in an empty server's address throughout the topology"
    return "swap in the addresses of empty servers throughout the topology"


def _start_only_copy(nodes: Sequence[AwayNode], views: Views) -> Remedy:
    caution = "Without an AOF, unsaved writes are lost, and deleted keys may come back"
    if_lost = f"only if {' or '.join(_names(nodes))} has lost its data, start an empty server in its place"
    steps = join_steps(f"{_start_step(nodes, views)}. {caution}{_read_log_remark(nodes)}", if_lost)
    hint = RERUN_STATUS
    if not all(node.down for node in nodes):
        hint += ". List a lost machine under 'retire' instead of 'nodes'"
    return {"server_steps": steps, "hint": hint}


def _rejoin(nodes: Sequence[AwayNode], views: Views, *, has_retire: bool) -> Remedy:
    """Return the advice for nodes whose data is outdated: start them or, if they are gone, replace them."""
    former = [node.name for node in nodes if node.was_replaced(views)]
    paused = [node.name for node in nodes if node.paused]
    steps = []
    # Release any hold first. Otherwise the next look would compare the keys, and mistake keys that clients
    # have deleted for lost writes.
    if lines := held_syncs.release_lines(views):
        release = "".join(f"\n  {line}" for line in lines)
        steps.append(f"release the hold on full syncs, which is no longer needed:{release}")
    if paused:
        steps.append(resume_step(paused))
    start = _start_step(nodes, views)
    if former:
        all_former = len(former) == len(nodes)
        whose = inflect("its", nodes) if all_former else f"{join_words(former)}'s"
        start += f". Copy {whose} files first if unreplicated writes matter"
    steps.append(start + _read_log_remark(nodes))
    remedy = retire_remedy([node.id for node in nodes], append=has_retire)
    hint = f"if {inflect('it is', nodes)} gone, {replace_address_step(nodes)}, {remedy['hint']}"
    return {**remedy, "server_steps": join_steps(*steps), "hint": hint}
