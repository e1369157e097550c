"""Finds the nodes that take no writes because they are full or paused. Pure.

`Judge` checks for neither, because `up` must not wait for them: it may have to move slots off a full node,
and a pause may last for hours. Once its work is done, `up` reports them.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from clusterboot.base.command_lines import REBALANCE, call_line
from clusterboot.base.wording import duration, with_verb
from clusterboot.core.diagnosis.verdict import Verdict
from clusterboot.core.nodes.memory import is_full
from clusterboot.core.nodes.views import Views
from clusterboot.errors import Kind, Lasting, Problem, not_ready


def blocked_write_problems(views: Views) -> Iterator[Problem]:
    """Yield a problem for the primaries whose memory is full, and one for the nodes that are left paused."""
    if full := [name for name, view in views.items() if is_full(view)]:
        yield _full_problem(full)
    yield from pause_problems(views)


def with_blocked_writes(verdict: Verdict, views: Views) -> Verdict:
    """Return the verdict, changed to not Ready if any primary is full or any node is left paused."""
    reasons = tuple(blocked_write_problems(views))
    is_still_ready = verdict.ready and not reasons
    return verdict._replace(ready=is_still_ready, reasons=(*verdict.reasons, *reasons))


def _full_problem(names: Sequence[str]) -> Problem:
    return not_ready(
        "writes-refused",
        f"{with_verb(names, 'rejects')} writes (OOM) because maxmemory has been reached and "
        "maxmemory-policy leaves nothing to evict.",
        names[0],
        hint="raise maxmemory with CONFIG SET and in the config file, also on the replicas. Otherwise "
        "delete keys, or move slots: add a node (or set "
        f"'balance: memory' if other nodes have room), then run '{REBALANCE}'",
        kind=Kind.MEMORY_FULL,
        lasting=Lasting.UNTIL_FIXED,
        hides=frozenset(),  # the default would hide "state-fail", which full memory does not cause
    )


def pause_problems(views: Views) -> Iterator[Problem]:
    """Yield one problem for the nodes that are left paused, if there are any."""
    paused = [view for view in views.values() if view.is_left_paused]
    if not paused:
        return
    names = [view.name for view in paused]
    longest = duration(max(view.seconds_paused for view in paused))
    message = f"{with_verb(names, 'has')} paused all writes for another {longest} (CLIENT PAUSE)."
    if any(view.me.is_replica for view in paused):
        message += " A paused replica applies no writes, and loses them if it is elected."
    yield not_ready(
        "writes-refused",
        message,
        names[0],
        hint="unless somebody still needs the pause, end it:",
        commands=(call_line(names, "CLIENT UNPAUSE"),),
        hides=frozenset(),
    )
