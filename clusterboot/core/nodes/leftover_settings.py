"""Warnings about temporary settings (see `borrowed`) that another run or a user has left on nodes. Pure."""

from __future__ import annotations

from collections.abc import Iterator

from clusterboot.base.command_lines import UP
from clusterboot.base.wording import count_of, inflect, join_few, join_words, with_verb
from clusterboot.core.nodes import borrowed
from clusterboot.core.nodes.borrowed import BARRIER, DEFAULTS, NO_FAILOVER, NODE_TIMEOUT, decode_mark, is_mark
from clusterboot.core.nodes.views import View, Views
from clusterboot.errors import Kind, Problem, warning


def is_barred(view: View) -> bool:
    """Return whether the user has barred a node from elections. Servers still allow a manual failover."""
    no_failover = borrowed.original_settings(view.config).get(NO_FAILOVER)
    if no_failover:
        return no_failover == "yes"
    # If CONFIG is not allowed, use the flag in the node's own CLUSTER NODES line (since Redis 5.0).
    return "nofailover" in view.me.flags


def stands_for_election(view: View) -> bool:
    """Return whether a replica's current setting is known to allow an election, even if a run has set it."""
    no_failover = view.config.get(NO_FAILOVER, "no")
    if no_failover == borrowed.IF_EMPTY:
        return view.repl_offset > 0
    return no_failover == "no"


def barred_promotion_warning(name: str) -> Problem:
    """Return a warning, without a hint, that a barred replica is promoted because no other is eligible."""
    message = f"{name} is promoted despite {NO_FAILOVER} yes, because no other replica is eligible."
    return warning("barred-promoted", message, name)


def describe_borrowed(original: borrowed.Settings) -> str:
    """Return a phrase for the most important change that a run has made, given the `original` values."""
    if NODE_TIMEOUT in original:
        return "lowered settings, with elections off"
    if borrowed.SERVE_STALE in original:
        if NO_FAILOVER in original:
            return f"{borrowed.SERVE_STALE} no and elections off"
        return f"{borrowed.SERVE_STALE} no"
    if borrowed.SYNC_DELAY in original:
        return f"{borrowed.SYNC_DELAY} 0"
    if NO_FAILOVER in original or borrowed.ALLOW_MIGRATION in original:
        return "elections or replica migration turned off"
    if borrowed.SLOT_STATS in original:
        return "per-slot load statistics turned on"
    return f"a lowered {borrowed.JOB_LOG}"


def borrowed_setting_warnings(views: Views) -> Iterator[Problem]:
    """Yield a warning for each kind of change (lowered or pinned settings) that another run has left."""
    names_by_change: dict[str, list[str]] = {}
    for name, view in views.items():
        original = decode_mark(view.config)
        if original:
            names_by_change.setdefault(describe_borrowed(original), []).append(name)
    for change, names in names_by_change.items():
        yield warning(
            "lowered-timers-found",
            f"{count_of(len(names), 'node has', 'nodes have')} {change}, set by a run that is still active "
            f"or was interrupted: {join_few(names)}.",
            names[0],
            hint=f"if no other run is active, '{UP}' restores the original values",
            kind=Kind.SETTINGS_LOWERED,
        )


def unmarked_setting_warnings(views: Views) -> Iterator[Problem]:
    """Yield warnings about unmarked nodes with elections off, or with a barrier that looks like a mark."""
    unmarked = {name: view for name, view in views.items() if decode_mark(view.config) is None}
    lowered = [name for name, view in unmarked.items() if borrowed.is_lowered_without_mark(view.config)]
    if lowered:
        config = views[lowered[0]].config
        default_commands = [f"CONFIG SET {key} {value}" for key, value in DEFAULTS.items() if key in config]
        yield warning(
            "lowered-timers-found",
            f"{with_verb(lowered, 'has')} {NODE_TIMEOUT} {config[NODE_TIMEOUT]} and elections off, left by "
            "an interrupted run of an earlier version. This machine has no record of the original values.",
            lowered[0],
            hint=f"if no run is active, set your own values on {join_words(lowered)}. For the defaults, use: "
            f"{', '.join(default_commands)}",
            kind=Kind.SETTINGS_LOWERED,
        )
    not_lowered = {name: view for name, view in unmarked.items() if name not in lowered}
    barred = [name for name, view in not_lowered.items() if is_barred(view)]
    if barred:
        # The message for one node: "a has ... yes, so it does not take over when its primary fails."
        primary_fails = "primary fails" if len(barred) == 1 else "primaries fail"
        yield warning(
            "elections-off",
            f"{with_verb(barred, 'has')} {NO_FAILOVER} yes, so "
            f"{inflect('it does not take over when its', barred)} {primary_fails}.",
            barred[0],
            hint=f"if this is unintended, run CONFIG SET {NO_FAILOVER} no on {join_words(barred)}, and make "
            "the same change in the config file",
        )
    # A barrier can look like a mark without being a valid one. Either a user reverted the other settings
    # after an interrupted run, or the barrier is the user's own value.
    mark_like = [name for name, view in not_lowered.items() if is_mark(view.config.get(BARRIER, ""))]
    if mark_like:
        barrier = views[mark_like[0]].config[BARRIER]
        yield warning(
            "migration-off",
            f"{with_verb(mark_like, 'has')} {BARRIER} {barrier}, which prevents replica migration. "
            "An interrupted run may have left this value.",
            mark_like[0],
            hint=f"if this is unintended, run CONFIG SET {BARRIER} 1 (the server default) on "
            f"{join_words(mark_like)}",
        )
