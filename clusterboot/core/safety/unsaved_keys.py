"""The problems of nodes whose keys are in memory, but not yet on disk. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from clusterboot.base.command_lines import call_line
from clusterboot.base.wording import inflect, join_few, join_words, with_verb
from clusterboot.core.nodes.data_files import STOP_WRITES, Persistence, with_admin_commands
from clusterboot.core.nodes.replication_history import was_promoted
from clusterboot.core.nodes.views import View, Views, to_int
from clusterboot.errors import Exit, Kind, Lasting, Problem, node_problem, warning
from clusterboot.topology import Tls


def failed_save_problem(disk: Persistence) -> Problem:
    """Return the problem for a node whose BGSAVE has just failed."""
    # `effect` completes the sentence "NAME could not save its keys, …".
    if disk.config.get(STOP_WRITES) == "no":
        effect = "so a crash would lose some"
    elif not disk.view.me.is_replica:
        effect = "and rejects all writes until it has"
    elif disk.view.version.major >= 7:
        effect = "and may exit at the next write"  # see processCommand in the server's source
    else:
        effect = "and would reject all writes after a failover"
    return _save_problem(disk.view.name, f"{disk.view.name} could not save its keys, {effect}.")


def failed_save_refusal(disk: Persistence) -> Problem:
    """Return the refusal for a node that would receive keys, although its last save has failed."""
    name = disk.view.name
    message = f"{name} would have to save the keys it receives, but its last save failed."
    problem = _save_problem(name, message)
    return problem._replace(exit=Exit.REFUSED)


def _save_problem(name: str, message: str) -> Problem:
    line = call_line([name], "BGSAVE SCHEDULE")
    hint = f"fix the cause in its log, usually a full disk or too little memory. Run '{line}', "
    hint += "and let it finish"
    return node_problem(
        "save-failed", message, name, hint=hint, commands=(line,), lasting=Lasting.UNTIL_FIXED
    )


def failed_aof_problem(name: str) -> Problem:
    """Return the problem for a node that cannot write its AOF. The server keeps trying."""
    message = f"{name} cannot write its AOF, so a crash would lose keys."
    hint = "fix the cause in its log, usually a full disk or too little memory"
    return node_problem("save-failed", message, name, hint=hint, lasting=Lasting.UNTIL_FIXED)


def interruption_problem(before: View, info: Mapping[str, str]) -> Problem | None:
    """Return a problem if a node may have lost the keys in its memory while it was saving them.

    `before` is an earlier view of the node, and `info` has its current INFO fields.
    """
    if info.get("run_id", "") != before.run_id:
        event = "restarted"
    elif info.get("role") == "slave" and info.get("master_link_status") != "up":
        event = "lost the link to its primary"
    else:
        return None
    message = f"{before.name} {event} before its keys were on disk."
    return node_problem("save-interrupted", message, before.name, hint="check its log")


def rejected_save_warning(disks: Sequence[Persistence], tls: Tls | None) -> Problem:
    """Return the warning for nodes on which this user may not run BGSAVE."""
    return _unsaved_warning(disks, "BGSAVE was rejected", tls)


def unknown_persistence_warning(disks: Sequence[Persistence], tls: Tls | None) -> Problem:
    """Return the warning for nodes that do not tell whether they have save points."""
    return _unsaved_warning(disks, "this user cannot check for save points (CONFIG GET, INFO)", tls)


def _unsaved_warning(disks: Sequence[Persistence], reason: str, tls: Tls | None) -> Problem:
    names = [disk.view.name for disk in disks]
    message = f"a crash of {join_few(names)} may lose keys or bring back old ones, because {reason}."
    problem = warning("disk-outdated", message, names[0], kind=Kind.KEYS_AT_RISK)
    return with_admin_commands(problem, "to save the keys", disks, tls)


def stopped_early_warning(names: Sequence[str]) -> Problem:
    """Return the warning for nodes that have received keys in a run that stops before they have saved."""
    message = f"{with_verb(names, 'has')} not saved the keys that {inflect('it', names)} received, "
    message += "so a crash would lose them."
    lines = tuple(call_line([name], "BGSAVE SCHEDULE") for name in names)
    hint = "save them now, on one node per host at a time:"
    return warning("disk-outdated", message, names[0], hint=hint, commands=lines, kind=Kind.KEYS_AT_RISK)


def unchecked_disks_warning(names: Sequence[str]) -> Problem:
    """Like `stopped_early_warning`, if the run has stopped before it knew which nodes have save points."""
    problem = stopped_early_warning(names)
    hint = "save those that have save points (CONFIG GET save), on one node per host at a time:"
    return problem.with_hint(hint, commands=problem.commands)


def unsaved_source_warning(names: Sequence[str]) -> Problem:
    """Return the warning for nodes whose files still have keys that they have sent, because a save failed."""
    message = f"a crash of {join_few(names)} may bring back keys that have moved away, because a save failed."
    lines = tuple(call_line([name], "BGSAVE SCHEDULE") for name in names)
    hint = "fix the cause in the log, usually a full disk. Then save, on one node per host at a time:"
    return warning("disk-outdated", message, names[0], hint=hint, commands=lines, kind=Kind.KEYS_AT_RISK)


def restarted_from_dump(before: View, views: Views) -> bool:
    """Return whether a node has restarted without an AOF since `before`, and serves the data it had saved."""
    after = views.get(before.name)
    return after is not None and after.run_id != before.run_id and serves_its_dump(after, views)


def serves_its_dump(view: View, views: Views) -> bool:
    """Return whether a node's shard has only the data of the node's dump.rdb, if the node has restarted."""
    if view.info.get("aof_enabled") == "1":
        return False
    if view.me.is_replica or was_promoted(view):
        return False
    # If a replica has taken over, the node will soon notice, and sync from the new primary.
    others = (other for other in views.primaries if other is not view)
    replaced = any(other.me.slots & view.me.slots for other in others)
    return not replaced


def started_since_save(view: View, source: View) -> bool:
    """Return whether a node has started since `source` last saved or started. Their clocks may differ."""
    clock = to_int(source.info.get("server_time_usec", "")) // 10**6
    age_of_file = clock - to_int(source.info.get("rdb_last_save_time", ""))
    return 0 <= view.uptime <= age_of_file + 1  # allow one second for rounding


def moved_keys_lost_problem(name: str, sources: Sequence[str]) -> Problem:
    """Return the problem for a target that restarted before it saved the keys it received from `sources`."""
    message = f"{name} restarted before it had saved the moved keys, so they may be lost."
    step = f"copy any dump.rdb of {join_words(sources)} now, before a save overwrites it"
    hint = "rerun the same command. Then run 'clusterboot restore COPY TOPOLOGY --existing keep', "
    hint += "which also brings back keys deleted since that file was saved"
    return node_problem("moved-keys-lost", message, name, hint=hint, server_steps=step)
