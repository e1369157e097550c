"""A test cluster during one fault: looks at the servers that are running, and waits for them to agree."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextlib import asynccontextmanager, nullcontext, suppress
from math import inf

from clusterboot.base.causes import Cause
from clusterboot.base.command_lines import HEAL
from clusterboot.base.passwords import mask_node
from clusterboot.base.wording import join_few
from clusterboot.core.control.boost import Boost
from clusterboot.core.control.grace import revert_on_failure
from clusterboot.core.nodes.parsing import parse_nodes
from clusterboot.core.nodes.views import Peer, Views
from clusterboot.core.observe.look import Look, look_with
from clusterboot.core.observe.survey import survey
from clusterboot.errors import NodeFailed, Problem, Refused, usage_error
from clusterboot.local.own_servers import OwnServer, server_states
from clusterboot.resize.moves.claims import send_meet
from clusterboot.testing.faults import shards
from clusterboot.topology import Topology
from clusterboot.wire.ask import Asker, ask_all, now, poll_while
from clusterboot.wire.replies import Reply, as_list

POLL_SECONDS = 0.01
# Min seconds between two MEETs for one pair of nodes. A node sends a MEET on its next tick, within 0.1 s.
_MEET_SECONDS = 0.25
_WAITING_FOR_REPLY = "it was waiting for a node's reply"

FindReason = Callable[[Views], str | None]
OnAway = Callable[[Problem], Awaitable[None]]


class LocalCluster:
    """The nodes of a cluster whose servers clusterboot has started.

    `waiting_for` is the reason for the current wait, and explains a timeout. `changed` is set once a fault
    has touched a server.
    """

    def __init__(self, topology: Topology, fleet: Asker, servers: Mapping[str, OwnServer]) -> None:
        self.topology = topology
        self.fleet = fleet
        self.servers = servers
        self.waiting_for = _WAITING_FOR_REPLY
        self.changed = False
        self.warnings: list[Problem] = []
        self._last_meet_by_pair: dict[tuple[str, str], float] = {}

    def find_server(self, word: str) -> OwnServer:
        """Return the server with this name or address. Raises UsageError if there is none."""
        for node in self.topology.nodes:
            if word in (node.name, node.address, *self.servers[node.name].addresses):
                return self.servers[node.name]
        hint = f"use one of its nodes: {join_few(self.topology.names)}"
        raise usage_error(f"this cluster has no node {mask_node(word)}.", hint)

    def names_in(self, *states: str) -> list[str]:
        """Return the names of the servers that are in one of these states."""
        return [name for name, state in server_states(self.servers).items() if state in states]

    def saved_line(self, name: str) -> Peer | None:
        """Return a server's own line in its nodes.conf. The line shows the last role of a stopped server."""
        with suppress(ValueError):
            return next(peer for peer in parse_nodes(self.servers[name].cluster_config) if peer.myself)
        return None

    def owner_name(self, views: Views, slot: int) -> str:
        """Return the name of a slot's primary, running or not. Raises Refused if no node owns the slot."""
        # By name, each server's line about itself: from its view if it answers, or else from its nodes.conf.
        own_lines = {name: view.me for name, view in views.items()}
        for name in self.servers.keys() - views.keys():
            if saved_line := self.saved_line(name):
                own_lines[name] = saved_line
        all_lines = (*views.lines, *own_lines.values())
        claims = [line for line in all_lines if slot in line.slots]
        if claims:
            newest_claim = max(claims, key=lambda line: line.epoch)
            for name, line in own_lines.items():
                if line.id == newest_claim.id:
                    return name
        raise impossible(f"no node of this cluster owns slot {slot}.")

    async def look(self, names: Iterable[str] | None = None) -> Look:
        """Poll the servers in `names`, by default all that are running."""
        if names is None:
            names = self.names_in("running")
        return await look_with(names, lambda name: survey(self.fleet, name, nullcontext()))

    async def wait(self, find_reason: Callable[[], Awaitable[str | None]]) -> None:
        """Poll until `find_reason` returns None. The caller sets the time limit."""

        async def keep_waiting() -> bool:
            reason = await find_reason()
            self.waiting_for = reason or _WAITING_FOR_REPLY
            return reason is not None

        await poll_while(keep_waiting, pause=POLL_SECONDS)

    async def settle(
        self, find_reason: FindReason = shards.unsettled_reason, on_away: OnAway | None = None
    ) -> Views:
        """Wait until all running servers answer and `find_reason` returns None, and return their views.

        `on_away` gets the problem of each server that does not answer. Raises NodeFailed if such a problem
        does not clear on its own.
        """
        views = Views()

        async def check() -> str | None:
            nonlocal views
            look = await self.look()
            views = look.views
            away = look.away
            lasting = [problem for problem in away.values() if problem.cause not in Cause.MAY_CLEAR]
            if lasting:
                raise NodeFailed(*lasting)
            if on_away:
                await asyncio.gather(*map(on_away, away.values()))
            if away:
                problem = next(iter(away.values()))
                return problem.message.removesuffix(".")
            reason = find_reason(views)
            if reason:  # help the servers to agree sooner
                await self._spread_news(shards.stale_lines(views))
                for name, command in shards.corrections(views):
                    with suppress(NodeFailed):  # the next look shows whether the correction has worked
                        await self.fleet.ask(name, command)
            return reason

        await self.wait(check)
        return views

    async def settle_for_clients(self) -> Views:
        """Like `settle`, but also wait until CLUSTER SLOTS lists every replica that is in sync.

        A node omits a replica from CLUSTER SLOTS if the replica's last ping reported an offset of 0. The
        offset is 0 during a full sync.
        """

        async def find_omission(views: Views) -> str | None:
            """Describe the first omitted replica, if any, and help the nodes to list all omitted replicas."""
            replies, _ = await ask_all(views, lambda name: self.fleet.ask(name, ("CLUSTER", "SLOTS")))
            omitted = []
            for name, [reply] in replies.items():
                if not isinstance(reply, list):
                    continue  # an error reply
                listed_ids = _listed_ids(reply)
                for replica in shards.listable_replicas(views):
                    if replica.id not in listed_ids:
                        omitted.append(shards.Stale(lister=views[name], subject=replica))
            await self._spread_news(omitted)
            if not omitted:
                return None
            first_omission = omitted[0]
            return f"{first_omission.lister.name} does not list {first_omission.subject.name}"

        while True:
            views = await self.settle()
            reason = await find_omission(views)
            if reason is None:
                return views
            self.waiting_for = reason

    async def _spread_news(self, stale: Iterable[shards.Stale]) -> None:
        """Have each `subject` send a MEET to its `lister`, whose line about the subject is out of date.

        Otherwise the lister would have to wait for the next ping, and pings can be 7.5 s apart. A MEET
        carries the same header as a ping, and it can be sent to a node that is already known.
        """
        for lister, subject in stale:
            line = lister.line_for(subject.id)
            # Skip the pair if its link is down. The two nodes exchange pings as soon as the link is back.
            if line is None or not line.healthy:
                continue
            pair = (lister.name, subject.name)
            last_met = self._last_meet_by_pair.get(pair, -inf)
            if now() >= last_met + _MEET_SECONDS:
                self._last_meet_by_pair[pair] = now()
                with suppress(NodeFailed):  # the next look reports a node that has failed
                    await send_meet(self.fleet, sender=subject, receiver=lister)

    @asynccontextmanager
    async def quick_syncs(self) -> AsyncIterator[Callable[[], Awaitable[None]]]:
        """Turn off the 5 s wait before a full sync on all running servers.

        Yields a function that turns the wait off again. Call it after a server has restarted.
        """
        boost = Boost(self.fleet, self.servers)

        async def turn_off_wait() -> None:
            await ask_all(self.names_in("running"), lambda name: boost.borrow([name], sync_delay=True))

        async def same_error(error: BaseException) -> BaseException:
            """Leave the error as it is, because there is no result to add to it."""
            return error

        async with revert_on_failure(boost, same_error):
            await turn_off_wait()
            yield turn_off_wait
            await boost.revert_borrowed(self.names_in("running"), after_sync=False)


def _listed_ids(slot_ranges: Iterable[Reply]) -> set[str]:
    """Return the IDs of all nodes in a reply to CLUSTER SLOTS."""
    ids = set()
    for slot_range in slot_ranges:
        for element in as_list(slot_range):
            match element:
                case [_host, _port, str(node_id), *_]:
                    ids.add(node_id)
    return ids


def impossible(message: str, hint: str = f"heal the cluster first: '{HEAL}'") -> Refused:
    """Return the error for a fault that cannot be applied to the cluster as it is."""
    return Refused.of("fault-impossible", message, hint=hint)
