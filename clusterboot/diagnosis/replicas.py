"""Why a replica is not in sync with its primary. Pure."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from itertools import chain
from typing import Any

from clusterboot.addresses import Endpoint
from clusterboot.command_lines import UP
from clusterboot.diagnosis.bus import Evidence
from clusterboot.diagnosis.reasons import Findings
from clusterboot.diagnosis.replica_buffer import earlier_overflows, overflow, raise_limit
from clusterboot.errors import Cause, Lasting, Problem, Urgency, not_ready, steps
from clusterboot.nodes.history import bytes_ahead
from clusterboot.nodes.masterauth import give_masterauth
from clusterboot.nodes.ports import dials_old_address, port, port_for
from clusterboot.nodes.versions import missing_modules, version_problem
from clusterboot.nodes.views import View, Views, number
from clusterboot.nodes.waiting_replicas import LONG_DELAY
from clusterboot.safety.held_copies import copies_held, stop_with_data
from clusterboot.topology import Node
from clusterboot.wording import duration

_LOAD = "load it on {0} as on the other nodes (loadmodule in its configuration), and start {0} again"
# Seconds for which a server runs that its supervisor starts again whenever a sync has ended it; at most.
_YOUNG = 10


def unsynced(findings: Findings, evidence: Evidence, nodes: Collection[Node]) -> Iterator[Problem]:
    """Yield a problem for every replica that is out of sync; `nodes` are those of the topology."""
    views = findings.there
    cloned = {problem.node for problem in findings.causes if problem.urgency is Urgency.CLONE}
    for name, primary in findings.out_of_sync():
        replica = _Replica(views[name], primary, views, evidence, nodes)
        problem = next(chain.from_iterable(rule(replica) for rule in _RULES))
        # No sync ends while another server has the id of the primary, and none begins while that cannot save.
        waits = primary in cloned or (replica.source is not None and not replica.source.writable)
        if problem.passes or not waits:
            yield problem


def ended(problem: Problem, views: Views) -> Problem:
    """Return why nothing listens any more at a node that has answered, where its first sync has ended it."""
    name = problem.node or ""
    view = views.get(name)
    down = problem.cause is Cause.NOT_LISTENING
    if not down or view is None or view.me.slots or (view.me.replica and view.in_sync):
        return problem
    message = f"{problem.message.removesuffix('.')}; most likely it has ended at its first sync"
    if modules := missing_modules(view, views.values()):
        message += f", since it lacks the {modules}."
        return problem._replace(message=message).with_hint(unless=_LOAD.format(name))
    if not view.me.replica:
        return problem
    cause = f"correct the cause that the log of {name} gives, such as too little memory"
    return problem._replace(message=f"{message}.").with_hint(unless=f"{cause}, and start {name} again")


class _Replica:
    """A replica that is out of sync, with all that the rules ask of it and of its primary."""

    def __init__(
        self, view: View, primary: str | None, views: Views, evidence: Evidence, nodes: Collection[Node]
    ) -> None:
        self.view, self.views, self.evidence, self.nodes = view, views, evidence, nodes
        self.name, self.peer, self.primary = view.name, primary, primary or "its primary"
        self.source = views.get(self.primary)  # the view of its primary
        self.info = {**view.info, **evidence.replication.get(view.name, {})}
        self.link = self.info.get("master_link_status", "unknown")  # to its primary: up, down, …
        where = Endpoint(self.info.get("master_host", ""), number(self.info.get("master_port", "")))
        self.to = str(where) if all(where) else self.primary  # where it looks for its primary
        of_primary = evidence.replication.get(self.primary, {})
        self.state = sync_state(view, of_primary, views)  # in which its primary lists it
        # A primary lists only replicas that it has let in: the one that it refuses is another.
        refused = self.link == "down" and not self.state
        self.denied = evidence.denied.get(self.primary, "") if refused else ""  # the error
        self.refused = f": its link to {self.to} is down (INFO replication), and {self.primary} has refused"
        # Whether full syncs begin again and again: several first ones at once, one a replica, are normal.
        replicas = number(of_primary.get("connected_slaves", ""))
        self.again = evidence.syncs.get(self.primary, 0) > max(1, replicas)
        self.buffers = evidence.buffers.get(self.primary)
        self.overflows = earlier_overflows(self.buffers[1], replicas) if self.buffers else ""  # a remark

    def problem(self, code: str, message: str, hint: str | None, **fields: Any) -> Problem:
        return not_ready(code, message, self.name, self.peer, hint, **fields)

    def because(self, code: str, why: str, hint: str | None, **fields: Any) -> Problem:
        message = f"{self.name} is not in sync with {self.primary}{why}."
        return self.problem(code, message, hint, **fields)

    def lags(self, why: str, hint: str | None, **fields: Any) -> Problem:
        return self.because("replica-out-of-sync", why, hint, lasting=Lasting.NETWORK, **fields)


def _versions_differ(replica: _Replica) -> Iterator[Problem]:
    if problem := version_problem(replica.view, replica.source):
        yield problem


def _takes_over(replica: _Replica) -> Iterator[Problem]:
    above = replica.view.knows(replica.view.me.primary or "")
    if above and above.id not in replica.views.names and above.ip and not above.seen:
        message = (
            f"{replica.name} has lost its primary, {above.address}, and is to take over once most primaries "
            "list that as fail (CLUSTER NODES)."
        )
        wait = duration(replica.view.node_timeout)
        hint = f"look again a little later than after {wait} (cluster-node-timeout)"
        replaces = frozenset({"state-fail", "slots-missing"})
        yield replica.problem("replica-waits", message, hint, replaces=replaces)


def _is_in_sync_now(replica: _Replica) -> Iterator[Problem]:
    if replica.link == "up" and replica.source:
        message = f"{replica.name} has just come into sync with {replica.primary} (INFO replication)."
        yield replica.problem("replica-waits", message, "look again: nothing has to be done for it")


def _has_old_address(replica: _Replica) -> Iterator[Problem]:
    view, source = replica.view, replica.source
    if source is not None and view.me.primary == source.id:
        # Valkey may list another address for clients.
        known = ("", None, source.ip, source.me.ip, source.config.get("cluster-announce-ip"))
        if replica.info.get("master_host") not in known or dials_old_address(view, source):
            why = f": it still looks for it at {replica.to}, its address before"
            yield replica.lags(why, f"run '{UP}': it shows {replica.name} the new one", commands=(UP,))


def _dials_port_for_other_protocol(replica: _Replica) -> Iterator[Problem]:
    """A change of tls-replication keeps the port, and Valkey 8.1 ignores a repeated CLUSTER REPLICATE."""
    name, source = replica.name, replica.source
    setting = replica.view.config.get("tls-replication")
    if source is None or setting is None or replica.view.kind != "valkey":
        return
    tls, dialled = setting == "yes", number(replica.info.get("master_port", ""))
    if port(source, tls=tls) != dialled == port(source, tls=not tls):
        unless = steps(
            f"write the TLS settings of {name} into its configuration file, with 'tls-replication {setting}'",
            stop_with_data([name], replica.views.values()),
            f"start {name} with its data",
        )
        yield replica.because(
            "replica-out-of-sync",
            f": its tls-replication was changed to {setting} without a restart, so it still connects to "
            f"{replica.to}, the port {'without' if tls else 'with'} TLS",
            replica.evidence.rerun.removeprefix("then "),
            unless=unless,
            lasting=Lasting.SETTING,
        )


def _lacks_module(replica: _Replica) -> Iterator[Problem]:
    evidence, primary = replica.evidence, replica.primary
    modules = missing_modules(replica.view, [replica.source] if replica.source else [])
    young = number(replica.info.get("uptime_in_seconds", "")) < _YOUNG + evidence.sync_delay.get(primary, 0)
    syncs = replica.link == "down" and not replica.denied and primary not in evidence.unsaved
    if modules and young and syncs:
        why = f": it lacks the {modules}, and a sync with data of such a module ends its server"
        yield replica.lags(why, None, unless=_LOAD.format(replica.name))


def _primary_cannot_save(replica: _Replica) -> Iterator[Problem]:
    primary, unsaved = replica.primary, replica.evidence.unsaved
    if primary in unsaved and replica.link == "down":
        why = (
            f": {primary} cannot save its data (rdb_last_bgsave_status:err in INFO persistence), so syncs "
            "fail"
        )
        hint = f"look at the log of {primary}: most likely its disk is full or it lacks rights"
        yield replica.lags(why, hint, passes=unsaved[primary] and not replica.again)


def _buffer_overflows(replica: _Replica) -> Iterator[Problem]:
    if replica.buffers and (problem := overflow(replica.name, *replica.buffers)):
        yield problem


def _syncs_fail(replica: _Replica) -> Iterator[Problem]:
    if not replica.again:
        return
    name, primary = replica.name, replica.primary
    why = f": full syncs start again and again and do not end (INFO stats of {primary}: sync_full grows)"
    log = f"look at the log of {name}: most likely its disk is full, or it cannot read what {primary} sends"
    problem = replica.lags(why, log)
    buffer = replica.buffers[1] if replica.buffers else None
    # Without the counter, only the log of the primary tells whether the limit is the cause.
    if buffer and buffer.disconnections is None and buffer.limit != 0:
        unless = (
            f"the client-output-buffer-limit of {primary} may be too small; if its log does not mention "
            f"'output buffer limits', {log}, and stop here"
        )
        problem = problem.with_hint(**raise_limit(buffer))._replace(unless=unless)
    yield problem


def _may_not_replicate(replica: _Replica) -> Iterator[Problem]:
    if replica.denied == "NOPERM":
        user = replica.evidence.masteruser.get(replica.name) or "default"
        yield replica.because(
            "replica-turned-away",
            f"{replica.refused} commands of replicas with NOPERM (INFO errorstats): most likely "
            f"{replica.name} logs in as the user {user}, which may not replicate",
            f"run 'ACL SETUSER {user} +psync +replconf +ping' on {replica.primary}, and on every node that "
            f"may become a primary; {replica.evidence.rerun}",
            lasting=Lasting.SETTING,
        )


def _cannot_log_in(replica: _Replica) -> Iterator[Problem]:
    if replica.denied:
        # On all nodes: a primary with an old password could not replicate after a failover.
        way_out = give_masterauth(replica.views, replica.nodes)
        if replica.evidence.masteruser.get(replica.name):
            way_out = {"hint": f"set masterauth and masteruser on {replica.name}; {replica.evidence.rerun}"}
        yield replica.because(
            "replica-turned-away",
            f"{replica.refused} logins with {replica.denied} (INFO errorstats): most likely masterauth or "
            f"masteruser of {replica.name} is not what {replica.primary} wants",
            **way_out,
            lasting=Lasting.SETTING,
        )


def _syncs_now(replica: _Replica) -> Iterator[Problem]:
    if replica.info.get("master_sync_in_progress") == "1":
        log = f"if it still waits then, look at the log of {replica.name}"
        hint = f"wait until it is done: --wait 60 does that; {log}"
        problem = replica.lags(" yet: a sync is in progress (INFO replication)", hint, passes=True)
        yield problem.with_remarks(replica.overflows)


def _waits_for_sync(replica: _Replica) -> Iterator[Problem]:
    if replica.state != "wait_bgsave":
        return
    name, primary, source = replica.name, replica.primary, replica.source
    # Without a delay it waits for another save.
    begins, sooner = "has not begun its sync, as while another save is under way", ""
    if delay := replica.evidence.sync_delay.get(primary, 0):
        begins = f"begins a sync {delay} s after it is asked for one (repl-diskless-sync-delay)"
        # A primary that came back with less makes its replica lose the rest.
        if source and bytes_ahead(replica.view, source) <= 0:
            sooner = f"; with CONFIG SET repl-diskless-sync-delay 0 on {primary} it begins at once"
    why = (
        f" yet: {primary} {begins}, and {name} waits for that (state=wait_bgsave in INFO replication of "
        f"{primary})"
    )
    log = f"if it still waits then, look at the log of {name}"
    problem = replica.because("replica-waits", why, f"wait for it: --wait 60 does that{sooner}; {log}")
    if source is not None and not source.config:
        problem = problem.with_remarks(
            f"{primary} refuses CONFIG, so a held copy does not show: if you have held it, back up the data "
            f"folder of {name}, then restart {primary} with 'SHUTDOWN SAVE' and without the extra options"
        )
    problem = problem.with_remarks(replica.overflows)
    # A delay of an hour is there on purpose.
    for held in copies_held(replica.views) if delay > LONG_DELAY else ():
        problem = replica.because(
            "replica-waits", why, **held.remedy, kind=held.kind, lasting=Lasting.SETTING
        )
    yield problem


def _connections_rejected(replica: _Replica) -> Iterator[Problem]:
    if (primary := replica.primary) in replica.evidence.rejecting:
        why = f"{replica.refused} connections (INFO stats: rejected_connections grows)"
        hint = f"raise maxclients on {primary}; if it has fewer clients than that, check its protected-mode"
        yield replica.lags(why, hint)


def _has_no_link(replica: _Replica) -> Iterator[Problem]:
    never = ", never was up" if replica.info.get("master_link_down_since_seconds") == "-1" else ""
    yield replica.lags(
        f": its link to {replica.to} is {replica.link}{never}, and no sync is in progress (INFO replication)",
        f"look at the log of {replica.name}; check its masterauth and tls-replication, maxclients of "
        f"{replica.primary}, and the way to {replica.to}",
    ).with_remarks(replica.overflows)


# Why a replica is out of sync: the first rule that applies tells it.
_RULES: tuple[Callable[[_Replica], Iterator[Problem]], ...] = (
    _versions_differ,
    _takes_over,
    _is_in_sync_now,
    _has_old_address,
    _dials_port_for_other_protocol,
    _lacks_module,
    # Before `_syncs_fail`: without save points a primary lets replicas begin, and their syncs fail again and
    # again because of it.
    _primary_cannot_save,
    _buffer_overflows,
    _syncs_fail,
    _may_not_replicate,
    _cannot_log_in,
    # After those that are refused: such a replica counts as one that syncs until it has read the error.
    _syncs_now,
    _waits_for_sync,
    _connections_rejected,
    _has_no_link,
)


def sync_state(view: View, of_primary: Mapping[str, str], views: Views) -> str:
    """Return the state in which a primary lists a replica that is out of sync, or an empty text.

    It may list it at another address, as behind NAT. Then any line that is not online will do, if there is
    one for each replica that is out of sync.
    """
    waiting = []
    for key, line in of_primary.items():
        if key.startswith("slave") and key[5:].isdigit():
            fields = dict(field.split("=", 1) for field in line.split(",") if "=" in field)
            state = fields.get("state", "")
            ports = view.me.port, port_for(view, view, "replication")
            if number(fields.get("port", "")) in ports and fields.get("ip") in (view.ip, view.me.ip):
                return state
            if state != "online":
                waiting.append(state)
    behind = sum(other.me.primary == view.me.primary and not other.in_sync for other in views.values())
    return waiting[0] if len(waiting) >= behind > 0 else ""
