"""Explains why a replica is not in sync with its primary. Pure."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import replace
from typing import Any

from clusterboot.base.addresses import Endpoint
from clusterboot.base.causes import Cause
from clusterboot.base.command_lines import UP, quote_argument
from clusterboot.base.wording import duration
from clusterboot.core.application.announced_ports import OtherPort, port_for_replica, port_remedy
from clusterboot.core.diagnosis import failed_syncs, replica_tls
from clusterboot.core.diagnosis.bus import Evidence
from clusterboot.core.diagnosis.reasons import Findings
from clusterboot.core.diagnosis.replica_buffer import (
    BufferStats,
    overflow_problem,
    overflow_remark,
    raise_limit_remedy,
)
from clusterboot.core.nodes.masterauth import REPLICATION_RULES, masterauth_remedy
from clusterboot.core.nodes.ports import dialed_port, dials_old_address
from clusterboot.core.nodes.replication_history import bytes_ahead
from clusterboot.core.nodes.versions import missing_modules, version_problem
from clusterboot.core.nodes.views import View, Views, to_int
from clusterboot.core.nodes.waiting_replicas import HOLD_MIN_SECONDS, has_dead_link
from clusterboot.core.safety.held_syncs import hold_warnings
from clusterboot.errors import Kind, Lasting, Problem, Urgency, join_steps, not_ready
from clusterboot.topology import Node

_LOAD_STEP = (
    "make {name} load the same modules as the other nodes (loadmodule in its config), and start it again"
)
_UNCOMPARED_STEP = (
    "the sync may delete keys that only {name} has, so run SAVE on it and copy its data directory now"
)
# In a crash loop, a replica crashes on every sync, and its supervisor restarts it. A crash loop is possible
# if the replica's uptime is below the sum of this many seconds and its primary's sync delay.
_CRASH_LOOP_SECONDS = 10


def sync_problems(findings: Findings, evidence: Evidence, nodes: Collection[Node]) -> Iterator[Problem]:
    """Yield a problem for every replica that is out of sync. `nodes` are the nodes in the topology."""
    views = findings.usable_views
    cloned = {problem.node for problem in findings.causes if problem.urgency is Urgency.CLONE}
    for name, primary in findings.unsynced_replicas():
        replica = _Replica(views[name], primary, views, evidence, nodes)
        problem = _first_problem(replica)
        primary_view = replica.primary_view
        has_more_keys = primary_view is not None and views[name].key_count > primary_view.key_count
        if has_more_keys and views[name].compare_error:
            # The replica may have keys that the primary lacks, so advise a backup first. All other advice
            # leads to a sync, which would delete those keys.
            steps = join_steps(_UNCOMPARED_STEP.format(name=name), problem.server_steps or "")
            problem = problem._replace(server_steps=steps)
        # A sync cannot finish while another server has the primary's ID, and cannot start while the primary
        # is unable to save. Both are reported as problems of the primary, so the replica's problem is then
        # shown only if it is transient.
        blocked = primary in cloned or (primary_view is not None and not primary_view.writable)
        if problem.transient or not blocked:
            yield problem


def with_sync_crash_advice(problem: Problem, views: Views) -> Problem:
    """Extend the problem of a node that stopped listening, if the node probably crashed in its first sync."""
    name = problem.node or ""
    view = views.get(name)
    if problem.cause is not Cause.NOT_LISTENING or view is None:
        return problem
    has_synced = view.me.is_replica and view.in_sync
    if view.me.slots or has_synced:
        return problem
    message = f"{problem.message.removesuffix('.')}. Most likely it exited during its first sync"
    if modules := missing_modules(view, views.values()):
        message += f" because it lacks the {modules}."
        return problem._replace(message=message).with_hint(server_steps=_LOAD_STEP.format(name=name))
    if not view.me.is_replica:
        return problem
    fix = f"fix the cause shown in the log of {name}, such as too little memory"
    return problem._replace(message=f"{message}.").with_hint(server_steps=f"{fix}, and start {name} again")


class _Replica:
    """An out-of-sync replica, with everything that the rules need to know about it and its primary."""

    def __init__(
        self, view: View, primary: str | None, views: Views, evidence: Evidence, nodes: Collection[Node]
    ) -> None:
        self.view = view
        self.views = views
        self.evidence = evidence
        self.nodes = nodes
        self.name = view.name
        self.known_primary = primary  # its primary's name, or None if unknown
        # The same, for messages and lookups. Nothing is stored under "its primary", so that finds nothing.
        self.primary = primary or "its primary"
        self.primary_view = views.get(primary) if primary else None
        # The replica's INFO, updated with the newer INFO replication from the extra queries.
        self.info = {**view.info, **evidence.replication.get(view.name, {})}
        self.link = self.info.get("master_link_status", "unknown")  # the link to its primary: up, down, …
        address = Endpoint(self.info.get("master_host", ""), to_int(self.info.get("master_port", "")))
        # The address that the replica dials, or the primary's name if that address is unknown.
        self.dialed = str(address) if address.host and address.port else self.primary
        primary_info = evidence.replication.get(self.primary, {})
        # The replica's state in the primary's INFO replication, or "" if the replica is not listed there.
        self.state = sync_state(view, primary_info, views)
        is_listed = bool(self.state)
        # Blame the primary's login errors on this replica only if the primary does not list it. A primary
        # lists only the replicas that it has accepted, so a listed replica did not cause those errors.
        refused = self.link == "down" and not is_listed
        self.auth_error = evidence.denied.get(self.primary, "") if refused else ""
        # The start of the `detail` text for `sync_problem`. The rule appends what the primary has rejected.
        self.rejected_prefix = (
            f". Its link to {self.dialed} is down (INFO replication), and {self.primary} has rejected"
        )
        # Syncs count as restarting only if there were more syncs than replicas. One initial sync per replica
        # is normal, even if they all start at once.
        replica_count = to_int(primary_info.get("connected_slaves", ""))
        self.syncs_keep_restarting = evidence.syncs.get(self.primary, 0) > max(1, replica_count)
        self.buffers = evidence.buffers.get(self.primary)
        asked_for_sync = False
        self.overflow_remark = ""
        if self.buffers:
            earlier, later = self.buffers
            asked_for_sync = later.attempts > earlier.attempts
            self.overflow_remark = overflow_remark(later, replica_count)
        self.accepted = is_listed or asked_for_sync  # whether the replica gets past the login

    @property
    def latest_buffer(self) -> BufferStats | None:
        """The later reading of its primary's buffer limit and counters, if there is one."""
        if self.buffers is None:
            return None
        _earlier, later = self.buffers
        return later

    @property
    def other_port(self) -> OtherPort | None:
        """The port that the replica cannot connect to, if its primary announces it but does not listen."""
        node = next((node for node in self.nodes if node.name == self.primary), None)
        if node is None or self.primary_view is None or self.accepted:
            return None
        other = port_for_replica(self.view, node, self.primary_view)
        return other if other and self.info.get("master_port") == str(other.port) else None

    def problem(self, code: str, message: str, hint: str | None, **fields: Any) -> Problem:
        """Return a problem about this replica and its primary."""
        return not_ready(code, message, node=self.name, peer=self.known_primary, hint=hint, **fields)

    def sync_problem(self, code: str, detail: str, hint: str | None, **fields: Any) -> Problem:
        """Return a problem that says "A is not in sync with B", directly followed by `detail`."""
        message = f"{self.name} is not in sync with {self.primary}{detail}."
        return self.problem(code, message, hint, **fields)

    def lag_problem(
        self, detail: str, hint: str | None, *, transient: bool = False, **fields: Any
    ) -> Problem:
        """Return a `sync_problem` with the general code "replica-out-of-sync"."""
        lasting = Lasting.TRANSIENT if transient else Lasting.LIKELY_PERMANENT
        return self.sync_problem("replica-out-of-sync", detail, hint, lasting=lasting, **fields)


def _first_problem(replica: _Replica) -> Problem:
    """Return the problem from the first rule that applies. The last rule always does."""
    problems = (problem for rule in _RULES for problem in rule(replica))
    return next(problems)  # the later rules do not run


def _versions_differ(replica: _Replica) -> Iterator[Problem]:
    if problem := version_problem(replica.view, replica.primary_view, replica.views):
        yield problem


def _primary_lost(replica: _Replica) -> Iterator[Problem]:
    line = replica.view.line_for(replica.view.me.primary_id or "")  # the replica's line for its primary
    if line is None or line.id in replica.views.name_by_id:
        return
    if line.ip and not line.healthy:
        message = (
            f"{replica.name} has lost its primary, {line.address}, and should take over once a majority "
            "of the primaries list that node as fail (CLUSTER NODES)."
        )
        wait = duration(replica.view.node_timeout)
        hint = f"check again in a little over {wait} (cluster-node-timeout)"
        hides = frozenset({"state-fail", "slots-missing"})
        yield replica.problem("replica-waits", message, hint, hides=hides)


def _missed_restart(replica: _Replica) -> Iterator[Problem]:
    if replica.primary_view and has_dead_link(replica.info, replica.primary_view):
        detail = " yet. It has not noticed that its primary has restarted (INFO replication)"
        hint = "check again in a minute; it reconnects on its own, at the latest after repl-timeout"
        yield replica.sync_problem("replica-waits", detail, hint)


def _just_synced(replica: _Replica) -> Iterator[Problem]:
    if replica.link == "up" and replica.primary_view:
        message = f"{replica.name} has just finished syncing with {replica.primary} (INFO replication)."
        yield replica.problem("replica-waits", message, "check again; this replica needs no action")


def _old_primary_address(replica: _Replica) -> Iterator[Problem]:
    view = replica.view
    primary_view = replica.primary_view
    if primary_view is None or view.me.primary_id != primary_view.id:
        return
    # The primary may have several current hosts, because Valkey may list a different address for clients.
    current_hosts = (primary_view.ip, primary_view.me.ip, primary_view.config.get("cluster-announce-ip"))
    host = replica.info.get("master_host")
    dials_old_host = host and host not in current_hosts
    if dials_old_host or dials_old_address(view, primary_view):
        detail = f" because it still connects to the primary's old address, {replica.dialed}"
        hint = f"run '{UP}' to give {replica.name} the new address"
        yield replica.lag_problem(detail, hint, commands=(UP,))


def _tls_port_announced(replica: _Replica) -> Iterator[Problem]:
    other = replica.other_port
    if other and other.is_tls_port:
        yield _other_port_problem(replica, other)._replace(lasting=Lasting.UNTIL_FIXED)


def _other_port_announced(replica: _Replica) -> Iterator[Problem]:
    if other := replica.other_port:
        yield _other_port_problem(replica, other)


def _other_port_problem(replica: _Replica, other: OtherPort) -> Problem:
    detail = f". Its link to {replica.dialed} is {replica.link} (INFO replication). {other.fact}"
    remedy = port_remedy(other, replica.nodes, replica.views)
    return replica.lag_problem(detail, hint=None).with_hint(**remedy)


def _tls_settings(replica: _Replica) -> Iterator[Problem]:
    if primary_view := replica.primary_view:
        view = replace(replica.view, info=replica.info)  # `replica.info` is newer than the view's INFO
        yield from replica_tls.setting_problems(view, primary_view, replica.views, replica.evidence)


def _certificate_rejected(replica: _Replica) -> Iterator[Problem]:
    if replica.primary_view and not replica.accepted:
        yield from replica_tls.certificate_problems(replica.view, replica.primary_view, replica.evidence)


def _lacks_module(replica: _Replica) -> Iterator[Problem]:
    if replica.primary_view is None:
        return
    evidence = replica.evidence
    primary = replica.primary
    modules = missing_modules(replica.view, [replica.primary_view])
    uptime = to_int(replica.info.get("uptime_in_seconds", ""))
    restarted = uptime < _CRASH_LOOP_SECONDS + evidence.sync_delay.get(primary, 0)
    has_other_cause = bool(replica.auth_error) or primary in evidence.failed_saves
    if modules and restarted and replica.link == "down" and not has_other_cause:
        detail = f". It lacks the {modules}, and it exits whenever a sync includes data from such a module"
        yield replica.lag_problem(detail, hint=None, server_steps=_LOAD_STEP.format(name=replica.name))


def _primary_cannot_save(replica: _Replica) -> Iterator[Problem]:
    primary = replica.primary
    failed_saves = replica.evidence.failed_saves  # a value says whether that primary is retrying its save
    if primary in failed_saves and replica.link == "down":
        symptom = "rdb_last_bgsave_status:err in INFO persistence"
        detail = f". Syncs fail because {primary} cannot save its data ({symptom})"
        hint = f"{failed_syncs.disk_advice(primary)}; {replica.evidence.rerun}"
        is_retrying = failed_saves[primary]
        may_recover = is_retrying and not replica.syncs_keep_restarting
        yield replica.lag_problem(detail, hint, transient=may_recover)


def _buffer_overflows(replica: _Replica) -> Iterator[Problem]:
    if replica.buffers is None:
        return
    earlier, later = replica.buffers
    if problem := overflow_problem(replica.name, earlier, later):
        yield problem


def _syncs_fail(replica: _Replica) -> Iterator[Problem]:
    """Detect syncs that kept starting over while the evidence was collected."""
    if not replica.syncs_keep_restarting:
        return
    name = replica.name
    primary = replica.primary
    buffer = replica.latest_buffer
    # If the primary has no counter for disconnections, only its log shows whether the buffer limit is the
    # cause. So point the user to that log.
    if buffer and buffer.disconnections is None and buffer.may_overflow:
        detail = ". Full syncs keep starting over and never finish (sync_full in INFO stats)"
        server_steps = (
            f"the client-output-buffer-limit on {primary} may be too small. If its log does not mention "
            f"'output buffer limits', check the disk and log of {name} instead"
        )
        remedy = raise_limit_remedy(buffer)
        problem = replica.lag_problem(detail, hint=None).with_hint(**remedy)
        yield problem._replace(server_steps=server_steps)
    else:
        yield failed_syncs.failed_syncs_problem(name, primary, replica.evidence.rerun)


def _syncs_have_failed(replica: _Replica) -> Iterator[Problem]:
    """Detect syncs that start over, but too rarely for the rule `_syncs_fail` to notice."""
    evidence = replica.evidence
    primary = replica.primary
    info = replica.info
    buffer = replica.latest_buffer
    delay = evidence.sync_delay.get(primary, 0)
    logs_in = replica.accepted and not replica.auth_error
    is_on_hold = delay > HOLD_MIN_SECONDS
    if buffer is None or not logs_in or is_on_hold:
        return
    is_waiting = info.get("master_sync_in_progress") != "1"
    extra_in_run = failed_syncs.extra_syncs(buffer, replica.views, since=evidence.first_syncs.get(primary))
    extra_in_total = failed_syncs.extra_syncs(buffer, replica.views)
    repeated_in_run = extra_in_run > 1
    # One extra sync is not unusual. It counts as a failure only if the replica also shows signs of freezing.
    is_retrying = is_waiting and extra_in_total > 0
    was_seen_frozen = replica.name in evidence.frozen
    retries_after_freeze = is_retrying and (was_seen_frozen or failed_syncs.has_frozen(info, delay))
    # Require more than two extra syncs, because a connection that breaks once or twice leaves the same trace
    # as a full disk.
    dropped_data = is_waiting and extra_in_total > 2 and failed_syncs.has_dropped_data(info)
    keeps_failing = (repeated_in_run or dropped_data) and not buffer.may_overflow
    if retries_after_freeze or keeps_failing:
        lasts = repeated_in_run and is_waiting
        yield failed_syncs.failed_syncs_problem(replica.name, primary, evidence.rerun, lasts=lasts)


def _lacks_permission(replica: _Replica) -> Iterator[Problem]:
    if replica.auth_error == "NOPERM":
        user = replica.evidence.masteruser.get(replica.name) or "default"
        detail = (
            f"{replica.rejected_prefix} replication commands with NOPERM (INFO errorstats). Most likely "
            f"{replica.name} logs in as the user {user}, which is not allowed to replicate"
        )
        hint = (
            f"run 'ACL SETUSER {quote_argument(user)} {REPLICATION_RULES}' on {replica.primary} "
            "and on every node that "
            f"could become a primary; {replica.evidence.rerun}"
        )
        yield replica.sync_problem("replica-turned-away", detail, hint, lasting=Lasting.UNTIL_FIXED)


def _cannot_log_in(replica: _Replica) -> Iterator[Problem]:
    if replica.auth_error:
        # Advise setting masterauth on all nodes, because a primary with an old value could not replicate
        # after a failover. That remedy is for the default user, so a replica with masteruser gets a hint.
        remedy = masterauth_remedy(replica.views, replica.nodes)
        if replica.evidence.masteruser.get(replica.name):
            remedy = {"hint": f"set masterauth and masteruser on {replica.name}; {replica.evidence.rerun}"}
        yield replica.sync_problem(
            "replica-turned-away",
            f"{replica.rejected_prefix} logins with {replica.auth_error} (INFO errorstats). Most likely "
            f"masterauth or masteruser on {replica.name} does not match what {replica.primary} expects",
            **remedy,
            lasting=Lasting.UNTIL_FIXED,
        )


def _sync_in_progress(replica: _Replica) -> Iterator[Problem]:
    if replica.info.get("master_sync_in_progress") == "1":
        log = f"If it is still not in sync after that, check the log of {replica.name}"
        hint = f"wait for the sync to finish, for example with --wait 60. {log}"
        problem = replica.lag_problem(" yet. A sync is in progress (INFO replication)", hint, transient=True)
        yield problem.with_remarks(replica.overflow_remark)


def _waits_for_sync(replica: _Replica) -> Iterator[Problem]:
    if replica.state != "wait_bgsave":
        return
    name = replica.name
    primary = replica.primary
    primary_view = replica.primary_view
    rejects_config = primary_view is not None and not primary_view.config
    delay = replica.evidence.sync_delay.get(primary, 0)
    sooner = ""
    if delay:
        cause = f"delays each sync by {delay} s (repl-diskless-sync-delay)"
        # Do not suggest an earlier sync if the replica is ahead of its primary. The primary may have come
        # back with less data, and the sync would delete the replica's newer writes.
        if primary_view and bytes_ahead(replica.view, primary_view) <= 0:
            sooner = f", or start it immediately with CONFIG SET repl-diskless-sync-delay 0 on {primary}"
    elif rejects_config:
        cause = "has not started the sync"  # without CONFIG, the delay is unknown
    else:
        # If there is no delay, the primary is waiting for another save to finish.
        cause = "has not started the sync, which happens while another save is running"
    symptom = f"state=wait_bgsave in INFO replication on {primary}"
    detail = f" yet. It is waiting ({symptom}) because {primary} {cause}"
    log = f"If it is still waiting after that, check the disk and log of {name}"
    hint = f"wait for the sync, for example with --wait 60{sooner}. {log}"
    problem = replica.sync_problem("replica-waits", detail, hint)
    if rejects_config:
        problem = problem.with_remarks(
            f"{primary} rejects CONFIG, so a held sync cannot be detected. If you put the sync on hold, back "
            f"up the data directory of {name}, then stop {primary} with 'SHUTDOWN SAVE' and start it without "
            "the extra options"
        )
    problem = problem.with_remarks(replica.overflow_remark)
    is_on_hold = delay > HOLD_MIN_SECONDS  # the user puts full syncs on hold by setting a very long delay
    if is_on_hold:
        problem = _with_hold_advice(problem, replica.views)
    yield problem


def _with_hold_advice(problem: Problem, views: Views) -> Problem:
    """Return the problem with its advice replaced by the advice from `hold_warnings`, if there is any."""
    held = next(hold_warnings(views), None)
    if held is None:
        return problem
    problem = problem.with_hint(**held.remedy)
    problem = problem._replace(kind=held.kind, lasting=Lasting.UNTIL_FIXED)
    # If the hold cannot be released yet, rank this problem as a symptom, so that other problems are fixed
    # first. The keys of replicas and primaries are compared once the cluster is up.
    if held.kind is not Kind.RELEASES_HOLD:
        problem = problem._replace(urgency=Urgency.SYMPTOM)
    return problem


def _connections_rejected(replica: _Replica) -> Iterator[Problem]:
    primary = replica.primary
    if primary in replica.evidence.rejecting:
        detail = f"{replica.rejected_prefix} connections (rejected_connections is rising in INFO stats)"
        hint = f"raise maxclients on {primary} or, if it is below that limit, check its protected-mode"
        if replica.view.config.get("tls-replication") == "yes":
            hint = f"check the log of {replica.name} for a TLS error. If there is none, {hint}"
        yield replica.lag_problem(detail, hint)


def _link_down(replica: _Replica) -> Iterator[Problem]:
    # Once the link is up, INFO omits this field, so the value from the earlier look is still here.
    was_never_up = replica.link != "up" and replica.info.get("master_link_down_since_seconds") == "-1"
    never = " and has never been up" if was_never_up else ""
    link = f"Its link to {replica.dialed} is {replica.link}{never}"
    detail = f". {link}, and no sync is in progress (INFO replication)"
    hint = f"check that {replica.name} can connect to {replica.dialed}; if it can, its log shows the cause"
    yield replica.lag_problem(detail, hint).with_remarks(replica.overflow_remark)


# The first rule that applies explains why a replica is out of sync.
_RULES: tuple[Callable[[_Replica], Iterator[Problem]], ...] = (
    _versions_differ,
    _primary_lost,
    _missed_restart,
    _just_synced,
    _tls_port_announced,  # must precede `_tls_settings`, which would blame the replica
    _tls_settings,
    _old_primary_address,
    _lacks_module,
    # Must precede `_syncs_fail`. A primary without save points lets syncs start even though it cannot save.
    # Those syncs keep failing, and `_syncs_fail` would report them without naming the cause.
    _primary_cannot_save,
    _buffer_overflows,
    _syncs_fail,
    _syncs_have_failed,
    _lacks_permission,
    _cannot_log_in,
    # Must follow the two rules above. A rejected replica reports a sync in progress until it has read the
    # primary's error reply.
    _sync_in_progress,
    _waits_for_sync,
    # Must precede `_connections_rejected`, because a failed TLS handshake may count as a rejected connection.
    _certificate_rejected,
    _connections_rejected,
    # Must follow the other causes, because such a port is also common behind NAT, where it works.
    _other_port_announced,
    _link_down,
)


def sync_state(view: View, primary_info: Mapping[str, str], views: Views) -> str:
    """Return the state that a primary reports for an out-of-sync replica, or an empty string.

    `primary_info` is the primary's INFO replication. The primary may list the replica at a different address,
    as happens behind NAT. The result is then the first state in `primary_info` that is not "online". This
    guess is made only if there are at least as many such states as the primary has out-of-sync replicas.
    """
    waiting_states = []
    for key, line in primary_info.items():
        is_replica_line = key.startswith("slave") and key.removeprefix("slave").isdigit()
        if not is_replica_line:
            continue
        # The line looks like "ip=10.0.0.2,port=6379,state=online".
        assignments = [field for field in line.split(",") if "=" in field]
        fields = dict(assignment.split("=", maxsplit=1) for assignment in assignments)
        state = fields.get("state", "")
        # A replica reports its TLS port if it replicates over TLS, and otherwise its plaintext port. That is
        # the port that it would dial to replicate from itself.
        reported_port = dialed_port(caller=view, node=view, link="replication")
        same_port = to_int(fields.get("port", "")) in (view.me.port, reported_port)
        same_host = fields.get("ip") in (view.ip, view.me.ip)
        if same_port and same_host:
            return state
        if state != "online":
            waiting_states.append(state)
    siblings = (other for other in views.values() if other.me.primary_id == view.me.primary_id)
    unsynced = [other for other in siblings if not other.in_sync]
    if unsynced and len(waiting_states) >= len(unsynced):
        return waiting_states[0]
    return ""
