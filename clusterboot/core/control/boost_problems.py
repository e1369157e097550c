"""The warnings and errors about settings that a run borrows or reverts."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from clusterboot.base.command_lines import STATUS, UP
from clusterboot.base.wording import count_of, join_few
from clusterboot.core.nodes.borrowed import JOB_LOG, NODE_TIMEOUT, SERVE_STALE, Settings
from clusterboot.core.nodes.leftover_settings import describe_borrowed
from clusterboot.errors import Kind, Problem, node_problem, warning


def no_helper_warning(reason: str) -> Problem:
    """Return the warning that nothing reverts the settings if this run is killed."""
    message = f"this run temporarily changes node settings without a safeguard: {reason}."
    return warning("no-helper", message, hint=f"if this run is killed, run '{UP}' to restore the settings")


def not_borrowed_warning(name: str, reason: str, slot_stats: str, options: Mapping[str, bool]) -> Problem:
    """Return the warning that a node rejected the settings that `Boost.borrow` asked for."""
    action = _describe_borrowing(slot_stats, options)
    hint = f"after this run, check the cluster with '{STATUS}'"
    if options["stale_reads"]:
        hint = f"until it has synced, it tells READONLY clients that keys are missing; {hint}"
    return warning("not-held", f"could not temporarily {action} on {name}: {reason}.", node=name, hint=hint)


def unknown_value_warning(name: str, setting: str, value: str) -> Problem:
    """Return the warning that a setting was left alone, because its value could not have been restored."""
    message = (
        f"could not temporarily change {setting} on {name}: clusterboot does not know the value {value}."
    )
    return warning("not-held", message, node=name, hint=f"after this run, check the cluster with '{STATUS}'")


def _describe_borrowing(slot_stats: str, options: Mapping[str, bool]) -> str:
    """Return a verb phrase for the most important change that `Boost.borrow` asked for."""
    if options["stale_reads"] and options["elections"]:
        return f"turn off elections and {SERVE_STALE}"
    if options["stale_reads"]:
        return f"turn off {SERVE_STALE}"
    if slot_stats:
        return "track load"
    if options["job_log"]:
        return f"lower {JOB_LOG}"
    if options["elections"]:
        return "turn off elections"
    return "turn off replica migration"


def reverted_for_others_warning(names: Sequence[str]) -> Problem:
    """Return the warning that this run has reverted another run's settings."""
    message = f"{count_of(len(names), 'node')} had temporary settings from another run (active or "
    message += f"interrupted). Restored the original values on {join_few(names)}."
    return warning("lowered-timers-found", message, node=names[0], kind=Kind.SETTINGS_LOWERED)


def not_reverted_problem(
    reasons: Mapping[str, str], originals: Mapping[str, Settings], *, helper_retries: bool
) -> Problem:
    """Return the problem for nodes that were not reverted; `reasons` says why, by node."""
    if helper_retries:
        hint = f"wait while a helper process retries; if '{STATUS}' still reports the problem afterward, "
        hint += f"run '{UP}' to restore the settings"
    else:
        hint = f"run '{UP}' to restore the settings"
    name, reason = next(iter(reasons.items()))  # the first node's reason and settings stand for all nodes
    # If the node is not in `originals`, its timers were lowered. An empty value is enough for that case,
    # because `describe_borrowed` needs only the setting's name.
    original = originals.get(name, {NODE_TIMEOUT: ""})
    leftovers = describe_borrowed(original)
    message = f"{join_few(list(reasons))} may still have {leftovers}: {reason}."
    return node_problem("not-given-back", message, node=name, hint=hint, kind=Kind.NOT_REVERTED)
