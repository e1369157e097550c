"""Extra queries that find out why a cluster is not Ready, usually within a second.

- CLUSTER LINKS shows whether a node ever connected to a bus port. A TCP probe shows whether the port accepts
  connections from this machine. tls-cluster shows whether a node's bus uses TLS.
- A primary's errorstats and commandstats show whether it rejects replicas. INFO replication shows what the
  replicas are waiting for.
- A primary's stats and client-output-buffer-limit show whether syncs keep restarting, and whether that limit
  is the cause.
- The nodes' certificates and TLS settings show whether other nodes can accept them.
- CLIENT INFO shows whether nodes at loopback addresses are in separate containers.
- commandstats shows whether a node has run CLUSTER FORGET or CLUSTER MEET.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from ssl import SSLContext
from types import MappingProxyType
from typing import TypeVar

from clusterboot.base.addresses import Endpoint, is_ip_address, is_loopback_address
from clusterboot.base.causes import Cause
from clusterboot.base.command_lines import UP
from clusterboot.core.diagnosis.bus import BusView, Evidence, Handshakes
from clusterboot.core.diagnosis.bus_tls import possible_bus_addresses
from clusterboot.core.diagnosis.diagnose import diagnose
from clusterboot.core.diagnosis.failed_syncs import extra_syncs, failed_syncs_problem
from clusterboot.core.diagnosis.reasons import Findings
from clusterboot.core.diagnosis.replica_buffer import LIMIT_SETTING, BufferStats, has_overflowed
from clusterboot.core.diagnosis.replicas import sync_state, with_sync_crash_advice
from clusterboot.core.diagnosis.wrong_address import real_bus_addresses
from clusterboot.core.nodes.parsing import (
    has_succeeded,
    link_states,
    parse_fields,
    parse_nodes,
    rejected_calls,
    with_silent,
    with_unlinked,
)
from clusterboot.core.nodes.views import Views, handshake_addresses, shows_failure, to_int
from clusterboot.core.observe.last_check import find_away
from clusterboot.core.observe.local_addresses import read_local_addresses
from clusterboot.errors import NodeFailed, Problem, UsageError
from clusterboot.topology import Tls, Topology
from clusterboot.topology.address import MAX_PORT
from clusterboot.wire import ask
from clusterboot.wire.ask import Asker, as_text, now, poll_while, with_distance
from clusterboot.wire.replies import Command, parse_config
from clusterboot.wire.resolve import probe_port
from clusterboot.wire.tls import read_certificate, tls_context

T = TypeVar("T")

INVESTIGATION_SECONDS = 1.0
# Max ports to probe, and max nodes to query. A sample is enough, because a network outage has a single cause.
MAX_SAMPLE = 32
# Seconds between two polls of a node's links or replication state. A link is established within two ticks of
# the server's 100 ms cron, and a handshake within three.
_POLL_SECONDS = 0.15
# The INFO sections that count full syncs, rejected commands and errors since the server started.
_COUNTER_QUERIES = (("INFO", "stats"), ask.COMMAND_STATS, ("INFO", "errorstats"))
# Max seconds to wait for a replica's next attempt to reach its primary. A replica tries once a second
# (replicationCron), or less often on a busy host.
_RETRY_SECONDS = 1.3
# Extra seconds allowed for checking a primary that rejects replicas.
_REPLICA_SECONDS = 0.5
# A replica that leaves a query unanswered for this long counts as frozen.
_FROZEN_SECONDS = 0.3
# How many times to read each node's peer list, to catch the node dropping a peer. A forgotten peer appears
# and disappears about once a second.
_PEER_LIST_READS = 4
# The pause between those reads, as a fraction of the time limit.
_PAUSE_FRACTION = 0.29
# Extra seconds allowed for reading certificates.
_CERTIFICATE_SECONDS = 0.5
_TLS_QUERIES = (("CONFIG", "GET", "tls-*cert-file"), ("CONFIG", "GET", "tls-auth-clients"))


async def find_reasons(
    fleet: Asker,
    topology: Topology,
    findings: Findings,
    met: Iterable[tuple[str, str]] = (),
    handshakes: Handshakes = MappingProxyType({}),
    *,
    seconds: float = INVESTIGATION_SECONDS,
    in_run: bool = False,
    first_syncs: Mapping[str, int] = MappingProxyType({}),
) -> tuple[Problem, ...]:
    """Return every reason why the cluster is not Ready, causes first.

    Takes at most `seconds`, plus up to half a second each for replicas and for certificates. Distant nodes
    get more time. Changes nothing and never raises.

    `met` has the pairs of nodes whose MEET was accepted in this run. `handshakes` has the handshakes that the
    run has seen. `in_run` means that the caller is `up`, whose last look may be stale. `first_syncs` has each
    node's sync_full counter from the run's first look.
    """
    end = now() + seconds
    if in_run:
        evidence = Evidence(first_syncs=dict(first_syncs))
        findings = await _with_current_causes(fleet, findings, evidence, seconds)
    else:
        # `status` advises running `up` next, because nodes that lost each other need a MEET to reconnect.
        evidence = Evidence(rerun=f"then run '{UP}'")
    answering = findings.usable_views
    bus = BusView(topology, answering, met)
    unsynced = [name for name, _ in findings.unsynced_replicas()]
    suspects = _nodes_to_check_for_forget(findings, answering)
    investigation = _Investigation(fleet, bus, evidence, seconds=max(0.1, end - now()))
    for name, view in answering.items():
        seen_earlier = set(handshakes.get(name, ()))
        evidence.handshakes[name] = seen_earlier.union(handshake_addresses(view.peers))
    failing = _nodes_of_failing_links(bus, findings)
    if failing:
        # The other nodes probably have the same kind of certificate, and the hint should cover them too.
        failing_first = [*failing, *bus.names]
        reachable = [name for name in failing_first if name in answering and name in bus.nodes]
        sample = _sample(reachable)
        # Read the certificates before the other queries start. A node may count these connections as
        # rejected, and `_watch_primary` would mistake them for a replica's rejected connections.
        await _add_certificates(fleet, bus, sample, topology.tls, evidence)
    extra_seconds = _REPLICA_SECONDS if unsynced else 0.0
    with suppress(TimeoutError):
        async with asyncio.timeout(with_distance(fleet, investigation.seconds + extra_seconds)):
            await asyncio.gather(*investigation.queries(unsynced, suspects))
    return diagnose(bus, findings, evidence)


def _nodes_to_check_for_forget(findings: Findings, answering: Views) -> list[str]:
    """Return the nodes that may have run CLUSTER FORGET, or none if all `answering` nodes are healthy."""
    healths = findings.verdict.nodes.items()
    unhealthy = {name for name, health in healths if health.unseen or health.stale or health.handshakes}
    suspects = [name for name in answering if name in unhealthy]
    if not suspects:
        return []
    # Check the healthy nodes too, but last, because servers tell each other which nodes were forgotten.
    return suspects + [name for name in answering if name not in unhealthy]


def _nodes_of_failing_links(bus: BusView, findings: Findings) -> list[str]:
    """Return both ends of each missing link. Each out-of-sync replica and its primary follow."""
    names = []
    for node, peer in bus.gaps:
        names += [node, peer]
    for replica, primary in findings.unsynced_replicas():
        names.append(replica)
        if primary:
            names.append(primary)
    return names


async def _with_current_causes(
    fleet: Asker, findings: Findings, evidence: Evidence, seconds: float
) -> Findings:
    """Return `findings` with one more cause for each node that has not answered again since the look.

    If a replica is silent because its syncs keep failing, that cause replaces the silence.
    """
    views = findings.views
    silent = await find_away(fleet, findings.usable_views, seconds / 2)
    causes = [with_sync_crash_advice(problem, views) for problem in silent]
    causes += findings.causes
    checks = (_explain_silence(fleet, problem, views, evidence, seconds / 4) for problem in causes)
    explained = await asyncio.gather(*checks)
    return findings._replace(causes=tuple(explained))


async def _explain_silence(
    fleet: Asker, problem: Problem, views: Views, evidence: Evidence, seconds: float
) -> Problem:
    """If a replica is silent because its syncs keep failing, return that cause instead of `problem`."""
    view = views.get(problem.node or "")
    if problem.cause is not Cause.SILENT or view is None:
        return problem
    if view.in_sync:
        return problem
    primary = views.name_by_id.get(view.me.primary_id or "")
    if not primary:
        return problem
    with suppress(NodeFailed, TimeoutError):
        stats = await asyncio.wait_for(replica_buffer(fleet, primary), with_distance(fleet, seconds))
        extra = extra_syncs(stats, views, since=evidence.first_syncs.get(primary))
        if extra > 0 and not stats.may_overflow:
            return failed_syncs_problem(view.name, primary, evidence.rerun, lasts=extra > 1)
    return problem


async def _add_certificates(
    fleet: Asker, bus: BusView, names: Sequence[str], tls: Tls | None, evidence: Evidence
) -> None:
    """Add the certificates and TLS settings of `names` to `evidence`, if nodes use TLS with each other.

    `tls` is from the topology. Never raises.
    """

    def uses_tls_with_peers(name: str) -> bool:
        config = bus.views[name].config
        return config.get("tls-cluster") == "yes" or config.get("tls-replication") == "yes"

    async def read(name: str, context: SSLContext) -> None:
        view = bus.views[name]
        port = bus.nodes[name].port if tls else to_int(view.config.get("tls-port", ""))
        certificate = None
        if 0 < port <= MAX_PORT:
            certificate = await read_certificate(context, view.ip, port)
        with suppress(NodeFailed):
            config_replies = await fleet.ask(name, *_TLS_QUERIES)
            settings = parse_config(*config_replies)
            evidence.tls_settings[name] = settings
            if settings and certificate is not None:
                evidence.certificates[name] = certificate

    if not any(uses_tls_with_peers(name) for name in names):
        return
    # Do not verify the certificates, because the topology may have no CA. That is safe, because these
    # connections carry neither passwords nor commands.
    unverified = tls._replace(verify=False) if tls else Tls(verify=False)
    with suppress(TimeoutError, UsageError):  # the user may be replacing the TLS files right now
        context = tls_context(unverified)
        async with asyncio.timeout(with_distance(fleet, _CERTIFICATE_SECONDS)):
            await asyncio.gather(*(read(name, context) for name in names))


async def replica_buffer(fleet: Asker, primary: str) -> BufferStats:
    """Return the current state of a primary's output buffers for replicas. Raises NodeFailed."""
    limit, *stats = await fleet.ask(
        primary, ("CONFIG", "GET", LIMIT_SETTING), ("INFO", "stats"), ask.COMMAND_STATS
    )
    setting = parse_config(limit).get(LIMIT_SETTING, "")
    return BufferStats.parse(primary, parse_fields(*stats), setting)


class _Investigation:
    """Collects `evidence` about replicas, forgotten nodes, and the missing links (gaps) in `bus`."""

    def __init__(self, fleet: Asker, bus: BusView, evidence: Evidence, seconds: float) -> None:
        self._fleet = fleet
        self._bus = bus
        self._views = bus.views
        self._name_by_id = bus.views.name_by_id
        self.seconds = seconds
        self.evidence = evidence

    def queries(self, unsynced: Iterable[str], suspects: Sequence[str]) -> Iterator[Awaitable[None]]:
        """Yield the queries, to be run concurrently. None of them raises NodeFailed."""
        gaps = tuple(self._bus.gaps.values())
        endpoints = []
        for gap in gaps:
            endpoints.append(gap.address)
            if gap.address.host != self._views[gap.peer].ip:
                endpoints.append(self._bus.client_endpoint(gap))
        endpoints += [self._bus.bus_endpoint(peer) for _, peer in self._bus.one_sided_pairs()]
        endpoints += [*real_bus_addresses(self._bus), *possible_bus_addresses(self._bus)]
        valid = (endpoint for endpoint in endpoints if endpoint.port <= MAX_PORT)
        numeric = [endpoint for endpoint in valid if is_ip_address(endpoint.host)]
        for endpoint in _sample(numeric):
            yield self._probe(endpoint)
        gap_ends = []
        for gap in gaps:
            gap_ends += [gap.node, gap.peer]
        for name in _sample(gap_ends):
            yield self._wait_for_links(name)
        at_loopback = (name for name in gap_ends if is_loopback_address(self._views[name].ip))
        yield self._read_local_ips(_sample(at_loopback))
        primaries = []
        replicas = [name for name in unsynced if name in self._views]
        for replica in _sample(replicas):
            primary = self._name_by_id.get(self._views[replica].me.primary_id or "")
            if primary:
                primaries.append(primary)
            yield self._watch_replica(replica, primary)
        for primary in _sample(primaries):
            yield self._watch_primary(primary)
        yield self._check_for_forget(suspects[:MAX_SAMPLE])

    async def _probe(self, endpoint: Endpoint) -> None:
        seconds = self.seconds * 0.8 + self._fleet.distance  # a probe needs one round trip
        self.evidence.ports[endpoint] = await probe_port(endpoint.host, endpoint.port, seconds)

    async def _read_local_ips(self, names: Sequence[str]) -> None:
        for name, address in (await read_local_addresses(self._fleet, names)).items():
            self.evidence.local_ips[name] = address.host

    async def _wait_for_links(self, name: str) -> None:
        """Poll a node until its missing links are up or clearly stay down.

        A link may be missing only because it is still connecting.
        """
        gaps = [gap for gap in self._bus.gaps.values() if gap.node == name]

        async def lacks_links() -> bool:
            await self._read_links(name)
            # Wait only for the links to open ports. A port that refuses or ignores our connection is not
            # about to answer other nodes either. Until its probe has finished, a port counts as open.
            awaited = [gap for gap in gaps if self.evidence.ports.get(gap.address, "open") == "open"]
            return any((gap.node, gap.peer) not in self.evidence.healed for gap in awaited)

        await poll_while(lacks_links, self.seconds * 0.8, _POLL_SECONDS)

    async def _read_links(self, name: str) -> None:
        """Record a node's links and handshakes, and whether its bus uses TLS."""
        with suppress(NodeFailed, ValueError):
            queries = ask.CLUSTER_INFO, ask.CLUSTER_NODES, ask.CLUSTER_LINKS, ("CONFIG", "GET", "tls-cluster")
            info, nodes, links, tls = await self._fleet.ask(name, *queries)
            # A server built without TLS has no such setting and replies with an empty list.
            if isinstance(tls, list):
                has_setting = len(tls) == 2  # its name and its value
                self.evidence.tls[name] = has_setting and tls[1] == "yes"
            lines = parse_nodes(as_text(nodes))
            self.evidence.handshakes[name] |= handshake_addresses(lines)

            # First, record which peers answer. If the node has rejected CLUSTER LINKS, that can be guessed.
            if isinstance(links, list):
                lines = with_unlinked(lines, links)
            elif self._views[name].just_restarted or self._views[name].misdirected:
                lines = with_silent(lines, as_text(nodes), parse_fields(info))
            linked = {line.id for line in lines if line.healthy and line.id in self._name_by_id}
            self.evidence.healed.update((name, self._name_by_id[id_]) for id_ in linked)

            # Second, record the state of each dialed address. Only CLUSTER LINKS shows that.
            if isinstance(links, list):
                others = [line for line in lines if not line.myself]
                endpoints = {line.id: self._bus.dialed_address(name, line) for line in others}
                self.evidence.links[name] = _established_by_address(endpoints, links)

    async def _watch_replica(self, name: str, primary: str | None) -> None:
        """Poll a replica and its primary briefly, because a sync may be about to start.

        The polling ends as soon as a sync is running or queued, or the replica's link is up.
        """
        replication = self.evidence.replication

        async def is_idle() -> bool:
            queries = ("CONFIG", "GET", "masteruser"), ask.INFO_REPLICATION, ("INFO", "debug")
            asked_at = now()
            try:
                user_reply, *info = await self._fleet.ask(name, *queries)
            except asyncio.CancelledError:  # the investigation is over
                if now() - asked_at > _FROZEN_SECONDS + self._fleet.distance:
                    self.evidence.frozen.add(name)
                raise
            replication[name] = parse_fields(*info)
            if isinstance(user_reply, list) and len(user_reply) == 2:  # the setting's name and value
                self.evidence.masteruser[name] = str(user_reply[1])
            primary_fields = {}
            if primary is not None:
                primary_fields = await self._read_fields(primary, ask.INFO_REPLICATION)
                replication[primary] = primary_fields
            syncing = replication[name].get("master_sync_in_progress") == "1"
            queued = sync_state(self._views[name], primary_fields, self._views) != ""
            is_linked = replication[name].get("master_link_status") == "up"
            return not (syncing or queued or is_linked)

        with suppress(NodeFailed):
            await poll_while(is_idle, _RETRY_SECONDS, _POLL_SECONDS)

    async def _watch_primary(self, name: str) -> None:
        """Watch a primary to see how many syncs start, and whether it rejects its replicas' requests.

        This also records the primary's sync delay, and whether its last save has failed.
        """
        with suppress(NodeFailed):
            until = now() + _RETRY_SECONDS
            queries = ("CONFIG", "GET", "repl-diskless-sync-delay"), ask.INFO_PERSISTENCE, *_COUNTER_QUERIES
            delay_reply, persistence_reply, *counters = await self._fleet.ask(name, *queries)
            persistence = parse_fields(persistence_reply)
            if shows_failure(persistence, "rdb_last_bgsave_status"):
                is_retrying = persistence.get("rdb_bgsave_in_progress") == "1"
                self.evidence.failed_saves[name] = is_retrying
            if isinstance(delay_reply, list) and len(delay_reply) == 2:  # the setting's name and value
                self.evidence.sync_delay[name] = to_int(str(delay_reply[1]))
            before = parse_fields(*counters)
            await self._watch_syncs(name, until)
            later = await self._read_fields(name, *_COUNTER_QUERIES)
            # The cause of earlier rejections may have been fixed, so wait for a new one.
            while now() < until and _has_only_old_rejections(before, later):
                await asyncio.sleep(0.1)
                later = await self._read_fields(name, *_COUNTER_QUERIES)
            if _rejected_connections(later) > _rejected_connections(before):
                self.evidence.rejecting.add(name)
            if _rejected_commands(later) > _rejected_commands(before):
                may_run_config = isinstance(delay_reply, list)  # the CONFIG GET above was accepted
                self.evidence.denied[name] = _new_login_error(before, later, may_run_config=may_run_config)

    async def _read_fields(self, name: str, *queries: Command) -> dict[str, str]:
        sections = await self._fleet.ask(name, *queries)
        return parse_fields(*sections)

    async def _watch_syncs(self, name: str, until: float) -> None:
        """Count the syncs that start on a primary.

        Watching continues, at most until the time `until`, in two cases. If the primary has ever disconnected
        a client at its output buffer limit, this waits for a replica's buffer to overflow. If replicas have
        asked for more than one full sync, this waits for their next attempt.
        """
        first = await replica_buffer(self._fleet, name)
        await asyncio.sleep(self.seconds * 0.7)
        while True:
            last = await replica_buffer(self._fleet, name)
            self.evidence.buffers[name] = (first, last)
            self.evidence.syncs[name] = last.syncs - first.syncs
            # A replica's next attempt shows whether it gets as far as asking for a sync.
            awaits_attempt = first.attempts > 1 and last.attempts == first.attempts
            has_disconnected_clients = bool(last.disconnections)
            is_worth_watching = has_disconnected_clients or awaits_attempt
            if not is_worth_watching or has_overflowed(first, last) or now() >= until:
                return
            await asyncio.sleep(0.1)

    async def _check_for_forget(self, names: Sequence[str]) -> None:
        """Find the nodes that have run CLUSTER FORGET. If there are any, also record which peers vanish."""
        await asyncio.gather(*(self._read_command_stats(name) for name in names))
        if not self.evidence.ran_forget:
            return
        listed_ids_by_name = {}
        for name in names:
            listed_ids_by_name[name] = {peer.id for peer in self._views[name].peers}
        for _ in range(_PEER_LIST_READS):
            await asyncio.gather(*(self._record_dropped(name, listed_ids_by_name[name]) for name in names))
            await asyncio.sleep(self.seconds * _PAUSE_FRACTION)

    async def _read_command_stats(self, name: str) -> None:
        view = self._views[name]
        # Redis 6.2 has no statistics for subcommands. But it sends a MEET message only after CLUSTER MEET, so
        # that message's counter shows whether the command was run.
        if view.version.major == 6 and "cluster_stats_messages_meet_sent" in view.cluster:
            self.evidence.ran_meet.add(name)
        with suppress(NodeFailed):
            stats = await self._read_fields(name, ask.COMMAND_STATS)
            if has_succeeded(stats, "cluster|forget"):
                self.evidence.ran_forget.add(name)
            if has_succeeded(stats, "cluster|meet"):
                self.evidence.ran_meet.add(name)

    async def _record_dropped(self, name: str, listed: set[str]) -> None:
        """Record the peers that a node has dropped since the last look, and update `listed`."""
        with suppress(NodeFailed, ValueError):
            (nodes,) = await self._fleet.ask(name, ask.CLUSTER_NODES)
            current = {line.id for line in parse_nodes(as_text(nodes))}
            dropped = (listed - current) & self._name_by_id.keys()
            self.evidence.dropped.update((name, self._name_by_id[gone]) for gone in dropped)
            listed.clear()
            listed.update(current)


def _sample(values: Iterable[T]) -> list[T]:
    """Return the first few distinct values, in order."""
    distinct = list(dict.fromkeys(values))
    return distinct[:MAX_SAMPLE]


def _established_by_address(
    endpoints: Mapping[str, Endpoint], links: Iterable[object]
) -> dict[Endpoint, bool]:
    """Return whether a CLUSTER LINKS reply shows an established link to each of `endpoints` (by peer ID)."""
    established = dict.fromkeys(endpoints.values(), False)
    for id_, is_up in link_states(links):
        if id_ in endpoints:
            established[endpoints[id_]] = is_up
    return established


def _has_only_old_rejections(before: Mapping[str, str], later: Mapping[str, str]) -> bool:
    """Whether a primary's count of rejected commands, or of rejected connections, is nonzero but steady."""
    for rejections_in in (_rejected_commands, _rejected_connections):
        if rejections_in(before) > 0 and rejections_in(later) == rejections_in(before):
            return True
    return False


def _new_login_error(before: Mapping[str, str], later: Mapping[str, str], *, may_run_config: bool) -> str:
    """Return the login or permission error whose count has changed, or an empty string."""
    errors = ["WRONGPASS", "NOPERM", "NOAUTH"]
    if not may_run_config:
        errors.remove("NOPERM")  # clusterboot's own rejected CONFIG commands raise that count
    for error in errors:
        counter = f"errorstat_{error}"
        if before.get(counter) != later.get(counter):
            return error
    return ""


def _rejected_connections(counters: Mapping[str, str]) -> int:
    """Return how many connections a primary has rejected because of maxclients or protected-mode."""
    return to_int(counters.get("rejected_connections", ""))


def _rejected_commands(counters: Mapping[str, str]) -> int:
    """Return how many commands from replicas a primary has rejected.

    This reads commandstats, because the error counts alone are misleading. Every replica sends PING before it
    logs in, and the primary counts that as a NOAUTH error.
    """
    return sum(rejected_calls(counters, command) for command in ("replconf", "psync"))
