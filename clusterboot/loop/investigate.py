"""What nodes are asked once more to find out why a cluster is not Ready, mostly within a second.

- CLUSTER LINKS: whether a node ever made a connection to a bus port. A TCP connection from here: whether the
  port takes connections from this machine. tls-cluster: whether the bus of a node speaks TLS.
- errorstats and commandstats of a primary: whether it refuses replicas. INFO replication: what they wait for.
- stats and client-output-buffer-limit of a primary: whether syncs start over, and whether that limit is why.
- commandstats: whether a node has run CLUSTER FORGET or CLUSTER MEET.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from types import MappingProxyType
from typing import TypeVar

from clusterboot.addresses import Endpoint, is_numeric
from clusterboot.command_lines import UP
from clusterboot.diagnosis.bus import BusView, Evidence, Handshakes
from clusterboot.diagnosis.bus_tls import possible_bus_ends
from clusterboot.diagnosis.diagnose import diagnose
from clusterboot.diagnosis.reasons import Findings
from clusterboot.diagnosis.replica_buffer import LIMIT, Buffer, overflowed
from clusterboot.diagnosis.replicas import ended, sync_state
from clusterboot.diagnosis.wrong_address import bus_ends
from clusterboot.errors import NodeFailed, Problem
from clusterboot.nodes.parsing import link_states, mark_silent, mark_unlinked, parse_fields, parse_nodes
from clusterboot.nodes.views import handshake_addresses, number
from clusterboot.topology import Topology
from clusterboot.wire.ask import (
    CLUSTER_INFO,
    CLUSTER_LINKS,
    CLUSTER_NODES,
    PERSISTENCE,
    REPLICATION,
    Asker,
    now,
    text,
    until,
)
from clusterboot.wire.replies import Rejected, Reply, explain, loading, settings, stopped
from clusterboot.wire.resolve import probe

T = TypeVar("T")

SECONDS = 1.0
# Max ports probed and nodes asked: a cluster that lost its network has one cause.
MAX_ASKED = 32
# Max nodes asked whether they still answer.
_MAX_SILENT = 500
# A link is made within two ticks of the servers' own 100 ms cron, a handshake within three.
_LINK_SECONDS = 0.15
# Full syncs, refused commands and their errors, all since the server has started.
_COUNTERS = (("INFO", "stats"), ("INFO", "commandstats"), ("INFO", "errorstats"))
# A replica tries to reach its primary once a second (replicationCron), on a busy machine less often.
_RETRY_SECONDS = 1.3
# So much longer than all other answers that of a primary may take which refuses replicas.
_REPLICA_SECONDS = 0.5
# Looks at what each node lists, and the pause between them as a share of the time: a forgotten node comes and
# goes about once a second.
_LOOKS, _PAUSE = 4, 0.29


async def why(
    fleet: Asker,
    topology: Topology,
    findings: Findings,
    met: Iterable[tuple[str, str]] = (),
    handshakes: Handshakes = MappingProxyType({}),
    *,
    seconds: float = SECONDS,
    in_run: bool = False,
) -> tuple[Problem, ...]:
    """Return every reason why the cluster is not Ready, the causes first.

    Takes `seconds` at most, and up to half a second more where a primary has refused replicas. `met` are the
    pairs for which a MEET was accepted in this run, `handshakes` those that it has seen. `in_run`: they are
    reasons of `up`, whose last look may be old. Changes nothing and raises nothing.
    """
    end = now() + seconds
    if in_run:
        views = findings.views
        silent = await find_away(fleet, findings.there, seconds / 2)
        causes = (*(ended(problem, views) for problem in silent), *findings.causes)
        findings = findings._replace(causes=causes)
    here = findings.there
    bus = BusView(topology, here, met)
    unsynced = [name for name, _ in findings.out_of_sync()]
    nodes = findings.verdict.nodes.items()
    lacking = {name for name, health in nodes if health.unseen or health.stale or health.handshakes}
    # The others come last: servers tell each other which nodes were forgotten.
    doubtful = sorted(here, key=lambda name: name not in lacking) if lacking & here.keys() else []
    # Another `status` repairs nothing: nodes that have lost each other need a MEET.
    evidence = Evidence() if in_run else Evidence(rerun=f"then run '{UP}'")
    inquiry = _Inquiry(fleet, bus, evidence, max(0.1, end - now()))
    for name, view in here.items():
        evidence.handshakes[name] = {*handshakes.get(name, ()), *handshake_addresses(view.peers)}
    limit = inquiry.seconds + (_REPLICA_SECONDS if unsynced else 0.0)
    with suppress(TimeoutError):
        async with asyncio.timeout(limit):
            await asyncio.gather(*inquiry.questions(unsynced, doubtful))
    return diagnose(bus, findings, evidence)


async def find_away(fleet: Asker, names: Iterable[str], seconds: float) -> list[Problem]:
    """Return a problem for each of the first 500 nodes that does not answer any more or is loading data."""

    async def ask(name: str) -> Problem | None:
        try:
            async with asyncio.timeout(seconds):
                info, state = await fleet.ask(name, PERSISTENCE, CLUSTER_INFO)
        except NodeFailed as failed:
            return failed.problems[0]
        except TimeoutError:
            return stopped(name)
        if parse_fields(text(info)).get("loading") == "1":
            return loading(name)
        return explain(state, name) if isinstance(state, Rejected) else None

    answers = await asyncio.gather(*map(ask, [*names][:_MAX_SILENT]))
    return [problem for problem in answers if problem is not None]


async def replica_buffer(fleet: Asker, primary: str) -> Buffer:
    """Return what a primary says now about the buffers for its replicas; raises NodeFailed."""
    limit, stats = await fleet.ask(primary, ("CONFIG", "GET", LIMIT), ("INFO", "stats"))
    return Buffer.of(primary, _fields([stats]), settings(limit).get(LIMIT, ""))


class _Inquiry:
    """Collects `evidence`: about the gaps of `bus`, about replicas, about forgotten nodes."""

    def __init__(self, fleet: Asker, bus: BusView, evidence: Evidence, seconds: float) -> None:
        self._fleet = fleet
        self._bus = bus
        self._views = bus.views
        self._names = {view.id: name for name, view in bus.views.items()}
        self.seconds = seconds
        self.evidence = evidence

    def questions(self, unsynced: Iterable[str], doubtful: Sequence[str]) -> Iterator[Awaitable[None]]:
        """Yield what is to be asked, all at the same time; none of it raises NodeFailed."""
        gaps = tuple(self._bus.gaps.values())
        ends = [gap.at for gap in gaps] + [self._bus.endpoint(peer) for _, peer in self._bus.unlisted()]
        ends += [*bus_ends(self._bus), *possible_bus_ends(self._bus)]
        yield from map(self._probe, _first(end for end in ends if is_numeric(end.host)))
        yield from map(self._wait_for_links, _first(name for gap in gaps for name in (gap.node, gap.peer)))
        replicas = _first(name for name in unsynced if name in self._views)
        primaries = [self._names.get(self._views[name].me.primary or "") for name in replicas]
        yield from map(self._replica, replicas, primaries)
        yield from map(self._primary, filter(None, _first(primaries)))
        yield self._find_forgotten(doubtful[:MAX_ASKED])

    async def _probe(self, end: Endpoint) -> None:
        self.evidence.ports[end] = await probe(*end, self.seconds * 0.8)

    async def _wait_for_links(self, name: str) -> None:
        """Ask a node until all its gaps are closed or have lasted: a link may just be in the making."""
        gaps = [gap for gap in self._bus.gaps.values() if gap.node == name]

        async def missing() -> bool:
            await self._links(name)
            # A port that refuses us or does not answer us will not answer other nodes soon either.
            left = [gap for gap in gaps if self.evidence.ports.get(gap.at, "open") == "open"]
            return any((gap.node, gap.peer) not in self.evidence.closed for gap in left)

        await until(missing, self.seconds * 0.8, _LINK_SECONDS)

    async def _links(self, name: str) -> None:
        with suppress(NodeFailed, ValueError):
            info, nodes, links, tls = await self._fleet.ask(
                name, CLUSTER_INFO, CLUSTER_NODES, CLUSTER_LINKS, ("CONFIG", "GET", "tls-cluster")
            )
            # A server that was built without TLS has no such setting, and replies with an empty list.
            if isinstance(tls, list):
                self.evidence.tls[name] = len(tls) == 2 and tls[1] == "yes"
            lines = parse_nodes(text(nodes))
            self.evidence.handshakes[name] |= handshake_addresses(lines)
            if isinstance(links, list):
                lines = mark_unlinked(lines, links)
            elif self._views[name].restarted:
                lines = mark_silent(lines, text(nodes), parse_fields(text(info)))
            self.evidence.closed.update(
                (name, self._names[line.id]) for line in lines if line.seen and line.id in self._names
            )
            if not isinstance(links, list):
                return
            others = [line for line in lines if not line.myself]
            where = {line.id: self._bus.dialled(name, line) for line in others}
            made = dict.fromkeys(where.values(), False)
            made |= {where[id_]: stands for id_, stands in link_states(links) if id_ in where}
            self.evidence.links[name] = made

    async def _replica(self, name: str, primary: str | None) -> None:
        """Ask a replica and its primary until it syncs or waits for that: it may be about to ask for it."""
        replication = self.evidence.replication

        async def idle() -> bool:
            info, user = await self._fleet.ask(name, REPLICATION, ("CONFIG", "GET", "masteruser"))
            replication[name] = parse_fields(text(info))
            if isinstance(user, list) and len(user) == 2:
                self.evidence.masteruser[name] = str(user[1])
            if primary is not None:
                replication[primary] = parse_fields(text((await self._fleet.ask(primary, REPLICATION))[0]))
            syncs = replication[name].get("master_sync_in_progress") == "1"
            waits = sync_state(self._views[name], replication.get(primary or "", {}), self._views)
            return not (syncs or waits or replication[name].get("master_link_status") == "up")

        with suppress(NodeFailed):
            await until(idle, _RETRY_SECONDS, _LINK_SECONDS)

    async def _primary(self, name: str) -> None:
        """Ask a primary about its replicas, and what it refuses them and which syncs begin meanwhile."""
        with suppress(NodeFailed):
            until = now() + _RETRY_SECONDS
            delay, saves, *counters = await self._fleet.ask(
                name, ("CONFIG", "GET", "repl-diskless-sync-delay"), PERSISTENCE, *_COUNTERS
            )
            persistence = parse_fields(text(saves))
            if persistence.get("rdb_last_bgsave_status") == "err":
                self.evidence.unsaved[name] = persistence.get("rdb_bgsave_in_progress") == "1"
            if isinstance(delay, list) and len(delay) == 2:
                self.evidence.sync_delay[name] = number(str(delay[1]))
            before = _fields(counters)
            await self._watch_syncs(name, until)
            later = _fields(await self._fleet.ask(name, *_COUNTERS))
            # What was refused before may be corrected by now.
            while now() < until and any(0 != of(before) == of(later) for of in (_refused, _rejected)):
                await asyncio.sleep(0.1)
                later = _fields(await self._fleet.ask(name, *_COUNTERS))
            if _rejected(later) > _rejected(before):
                self.evidence.rejecting.add(name)
            if _refused(later) > _refused(before):
                # Where CONFIG is refused to clusterboot, NOPERM counts that.
                kinds = ("WRONGPASS", *(["NOPERM"] if isinstance(delay, list) else []), "NOAUTH")
                errors = {kind: f"errorstat_{kind}" for kind in kinds}
                grown = (kind for kind, error in errors.items() if before.get(error) != later.get(error))
                self.evidence.denied[name] = next(grown, "")

    async def _watch_syncs(self, name: str, end: float) -> None:
        """Count the syncs that begin at a primary; until `end` if a buffer there has ever overflowed."""
        first, pause = await replica_buffer(self._fleet, name), self.seconds * 0.7
        while True:
            await asyncio.sleep(pause)
            last, pause = await replica_buffer(self._fleet, name), 0.1
            self.evidence.buffers[name] = first, last
            self.evidence.syncs[name] = last.syncs - first.syncs
            if not last.disconnections or overflowed(first, last) or now() >= end:
                return

    async def _find_forgotten(self, names: Sequence[str]) -> None:
        """Find out which nodes have run a CLUSTER FORGET, and if any, which are listed and dropped again."""
        await asyncio.gather(*map(self._forgot, names))
        if not self.evidence.forgot:
            return
        listed = {name: {peer.id for peer in self._views[name].peers} for name in names}
        for _ in range(_LOOKS):
            await asyncio.gather(*(self._dropped(name, listed[name]) for name in names))
            await asyncio.sleep(self.seconds * _PAUSE)

    async def _forgot(self, name: str) -> None:
        view = self._views[name]
        # Redis 6.2 does not count subcommands, but it sends a MEET only when it is told to.
        if view.version.major == 6 and "cluster_stats_messages_meet_sent" in view.cluster:
            self.evidence.met.add(name)
        with suppress(NodeFailed):
            (stats,) = await self._fleet.ask(name, ("INFO", "commandstats"))
            for command, nodes in (("forget", self.evidence.forgot), ("meet", self.evidence.met)):
                fields = parse_fields(text(stats)).get(f"cmdstat_cluster|{command}", "")
                counts = dict(field.split("=", 1) for field in fields.split(",") if "=" in field)
                if number(counts.get("calls", "")) > number(counts.get("failed_calls", "")):
                    nodes.add(name)

    async def _dropped(self, name: str, listed: set[str]) -> None:
        """Note which nodes a node has dropped since the last look; `listed` becomes what it lists now."""
        with suppress(NodeFailed, ValueError):
            (nodes,) = await self._fleet.ask(name, CLUSTER_NODES)
            current = {line.id for line in parse_nodes(text(nodes))}
            dropped = (listed - current) & self._names.keys()
            self.evidence.dropped.update((name, self._names[gone]) for gone in dropped)
            listed.clear()
            listed.update(current)


def _first(values: Iterable[T]) -> list[T]:
    return list(dict.fromkeys(values))[:MAX_ASKED]


def _fields(replies: Iterable[Reply]) -> dict[str, str]:
    """Return the fields of several sections of INFO."""
    return parse_fields("\n".join(map(text, replies)))


def _rejected(counters: Mapping[str, str]) -> int:
    """Return how many connections a primary has rejected, because of maxclients or protected-mode."""
    return number(counters.get("rejected_connections", ""))


def _refused(counters: Mapping[str, str]) -> int:
    """Return how many commands of replicas a primary has refused.

    Errors alone do not tell: each replica sends PING before it logs in, which counts as NOAUTH.
    """
    calls = (counters.get(f"cmdstat_{command}", "") for command in ("replconf", "psync"))
    return sum(number(line.partition("rejected_calls=")[2].partition(",")[0]) for line in calls)
