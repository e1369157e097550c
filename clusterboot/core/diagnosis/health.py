"""Tells an outage from lost redundancy, for monitors. Pure.

Ready says whether the cluster matches its topology. Health says how much the application is affected:

    ok          Ready, and no warning shows a fault; a shape that the user has chosen is none
    warning     clients are served, but something is wrong; for example, a replica is down
    critical    slots are not served, writes are refused, or keys are at risk
    unknown     clusterboot cannot query a node that may be serving slots
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Literal, NamedTuple

from clusterboot.base.causes import Cause
from clusterboot.base.slots import ALL_SLOTS, NO_SLOTS, Slots, union
from clusterboot.base.wording import count_of, inflect, join_words, with_verb
from clusterboot.core.nodes.views import Views
from clusterboot.core.nodes.writes import takes_no_writes
from clusterboot.errors import Kind, Lasting, Problem, Urgency

Level = Literal["ok", "warning", "critical", "unknown"]

# These warnings show no fault: a past change that needs no action, or a check that could not run.
_NO_FAULT = (Kind.FAILOVER, Kind.NOTE, Kind.NOT_PERMITTED)
# A server that fails for one of these causes cannot serve any client, even if other nodes still see it.
_NOT_SERVING = Cause.SILENT | Cause.LOADING | Cause.BUSY | Cause.CLUSTER_DISABLED
# What one node does, and what several do.
_SYMPTOMS = {
    Cause.NOT_LISTENING: ("refuses connections", "refuse connections"),
    Cause.HUNG_UP: ("closes connections", "close connections"),
    Cause.TIMED_OUT: ("does not answer", "do not answer"),
    Cause.SILENT: ("does not answer", "do not answer"),
    Cause.NO_ROUTE: ("is unreachable", "are unreachable"),
    Cause.UNRESOLVED: ("does not resolve", "do not resolve"),
    Cause.LOADING: ("is loading data", "are loading data"),
    Cause.TOO_MANY_CLIENTS: ("has too many clients", "have too many clients"),
    Cause.WRONG_LOGIN: ("rejects the login", "reject the login"),
}
_OTHER_SYMPTOM = ("gives an error", "give an error")


class Service(NamedTuple):
    """What clients get from a cluster: a level, a few words about it, and the nodes that are to blame."""

    level: Level
    summary: str
    nodes: Collection[str] = ()


class Health(NamedTuple):
    """A level, a few words about it, and the problems behind it. The first problem is the most relevant."""

    level: Level
    summary: str
    problems: tuple[Problem, ...] = ()


def service_of(
    views: Views,
    away: Mapping[str, Problem],
    ids: Mapping[str, str],
    handed_over: Slots = NO_SLOTS,
    *,
    mesh_only: bool,
) -> Service:
    """Return what clients get. `away` has the nodes that do not answer, and `ids` has each node's ID.

    The slots in `handed_over` are served, although no view shows that.
    """
    if not views:
        return Service("unknown", f"no node can be queried{_what_all_did(away)}")
    if mesh_only:
        return Service("ok", "a mesh without slots")
    misdirected = {node_id for view in views.values() for node_id in view.misdirected}
    serving = [view for view in views.primaries if view.state_ok and view.id not in misdirected]
    served = union(view.me.slots for view in serving)
    missing = served.complement() - handed_over
    cause_by_id = {ids[name]: problem.cause for name, problem in away.items()}
    unserved = missing - _maybe_served(views, cause_by_id)
    if unserved:
        noun = "slot" if len(unserved) == 1 else "slots"
        summary = f"{len(unserved):,} {noun} not served"
        return Service("critical", summary, nodes=_owners(unserved, views, ids))
    refusing = [view.name for view in serving if takes_no_writes(view)]
    if refusing:
        return Service("critical", f"{with_verb(refusing, 'refuses')} writes", nodes=refusing)
    if missing:
        summary = f"cannot tell whether {len(missing):,} of the slots {inflect('is', missing)} served"
        return Service("unknown", summary, nodes=_owners(missing, views, ids))
    return Service("ok", "all slots served")


def _what_all_did(away: Mapping[str, Problem]) -> str:
    """Return a clause such as ": all 6 refuse connections", which tells an outage from a monitor's fault."""
    if len(away) < 2:
        return ""  # its own problem says it
    counts = Counter(_SYMPTOMS.get(problem.cause, _OTHER_SYMPTOM) for problem in away.values())
    phrases = [count_of(count, *symptom) for symptom, count in counts.most_common()]
    all_did_the_same = len(phrases) == 1 and len(away) > 2
    return f": all {phrases[0]}" if all_did_the_same else f": {join_words(phrases)}"


def _maybe_served(views: Views, cause_by_id: Mapping[str, Cause]) -> Slots:
    """Return the slots that nodes without a view may be serving."""
    only_new_nodes_answer = not any(line.slots for line in views.lines)
    others_run = any(cause not in Cause.MAYBE_DEAD | _NOT_SERVING for cause in cause_by_id.values())
    if only_new_nodes_answer and others_run:
        return ALL_SLOTS
    maybe_served = []
    for node_id, lines_by_node in views.outside_lines.items():
        lines = lines_by_node.values()
        cause = cause_by_id.get(node_id)  # None for a member that is not in the topology
        if cause is not None and cause in _NOT_SERVING:
            continue
        if cause is None or cause in Cause.UNREACHABLE:
            may_serve = all(line.healthy for line in lines)
        else:  # it runs, but has rejected clusterboot
            may_serve = not any("fail" in line.flags for line in lines)
        if may_serve:
            maybe_served += [line.slots for line in lines]
    return union(maybe_served)


def _owners(slots: Slots, views: Views, ids: Mapping[str, str]) -> list[str]:
    """Return the nodes that own any of `slots`, according to any view."""
    owner_ids = {line.id for line in views.lines if line.slots & slots}
    return [name for name, node_id in ids.items() if node_id in owner_ids]


def faults_among(warnings: Iterable[Problem]) -> list[Problem]:
    """Return the warnings that show a fault in the cluster."""
    return [problem for problem in warnings if problem.kind not in _NO_FAULT]


def faults_for_monitors(warnings: Iterable[Problem]) -> list[Problem]:
    """Like `faults_among`, but without the warnings about what the user may have chosen."""
    return [problem for problem in faults_among(warnings) if problem.lasting is not Lasting.BY_DESIGN]


def health_of(
    service: Service,
    reasons: Sequence[Problem],
    warnings: Sequence[Problem],
    other_run: Problem | None = None,
) -> Health:
    """Return the health, given the reasons why the cluster is not Ready and the warnings about it.

    `other_run` is the warning about an active `roll` or `up --rebalance`, and is also among the `warnings`.
    """
    health = _health_with(service, reasons, problems=(*reasons, *faults_for_monitors(warnings)))
    if other_run and health.problems[0] != other_run:
        # The line has room for only one problem, but must always say that the run is active.
        return health._replace(summary=f"{health.summary}, a 'roll' or 'up --rebalance' is running")
    return health


def _health_with(service: Service, reasons: Sequence[Problem], problems: tuple[Problem, ...]) -> Health:
    if mistakes := [problem for problem in reasons if problem.kind is Kind.LISTED_TWICE]:
        return Health("unknown", "the topology is wrong", _with_first(mistakes, problems))
    risks = [problem for problem in problems if _risks_keys(problem)]
    if risks:
        summary = "keys at risk"
        if service.level == "critical":
            summary = f"{service.summary}, {summary}"
        return Health("critical", summary, _with_first(risks, problems))
    if service.level != "ok":
        causes = [problem for problem in reasons if problem.node in service.nodes]
        return Health(service.level, service.summary, _with_first(causes, problems))
    if problems:
        return Health("warning", service.summary, problems)
    return Health("ok", service.summary)


def _risks_keys(problem: Problem) -> bool:
    """Whether keys are lost, out of the clients' reach, or about to be overwritten."""
    if problem.transient:
        return False  # a pending failover is urgent, but keeps the keys
    return (
        problem.urgency in (Urgency.KEYS_IN_DANGER, Urgency.CLONE)
        or problem.lasting is Lasting.RISKS_KEYS
        or problem.kind in (Kind.KEYS_AT_RISK, Kind.KEYS_UNSERVED)
    )


def _with_first(first: Sequence[Problem], problems: Sequence[Problem]) -> tuple[Problem, ...]:
    others = [problem for problem in problems if problem not in first]
    return (*first, *others)
