"""Finds clones: servers outside the cluster that have the same ID as one of its nodes. Changes nothing.

The search asks a few nodes, the observers, at which address they list each ID. In a healthy cluster, the
search asks only once. If a link to a node is new, or a node is listed at an unexpected address, the search
polls for up to a second. A restart or a MEET causes the same symptoms as a clone, but those symptoms clear
within that second. If a node keeps reconnecting after that, the search polls for up to ten more seconds to
find the clone's address.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress

from clusterboot.base.addresses import Endpoint
from clusterboot.base.causes import Cause
from clusterboot.core.nodes.clones import (
    has_overflowed_links,
    listed_addresses,
    same_id_refusal,
    stable_link_ids,
)
from clusterboot.core.nodes.parsing import parse_fields, parse_links, parse_nodes
from clusterboot.core.nodes.views import Peer, View, Views
from clusterboot.core.observe.look import look_at
from clusterboot.errors import NodeFailed, Problem
from clusterboot.topology import Node, Topology
from clusterboot.wire.ask import CLUSTER_LINKS, CLUSTER_NODES, Asker, as_text, now, poll_while, with_distance
from clusterboot.wire.replies import Command, as_list

# How many observers to query. Two are not enough, because both may have clones. Each observer may then stay
# connected to just one server with the other observer's ID. Only a third observer reveals such clones.
_OBSERVERS = 3
# How many observers to query if a node has an unexpected address or keeps reconnecting.
_MORE_OBSERVERS = 8
_LINK_QUERIES: tuple[Command, ...] = (CLUSTER_LINKS, ("INFO", "server"))
# Max seconds to poll while there is any doubt. The final look at the suspects has the same limit.
_SEARCH_SECONDS = 1.0
# Max further seconds while a node keeps reconnecting.
_LONG_SEARCH_SECONDS = 10.0
# A node that connects to an observer more often than this "keeps reconnecting". A node that restarts connects
# once. A node that has a clone connects ten times a second.
_MAX_CONNECTIONS = 3
# Seconds between looks. A node and its clone each connect to their peers every 100 ms. If the second server
# always connects right after the first, the first server's address is listed for only a few ms. Polling more
# slowly, or in step with those connections, might never show that address.
_POLL_SECONDS = 0.007
# Max addresses to query. The limit is needed because, after a restart of the whole cluster, every node may be
# listed at an old address.
_MAX_ADDRESSES = 32
# Causes that prove that no cluster node answers at an address.
_NO_NODE_CAUSES = Cause.NOT_LISTENING | Cause.CLUSTER_DISABLED | Cause.NOT_REDIS


async def find_clones(fleet: Asker, topology: Topology, views: Views) -> tuple[Problem, ...]:
    """Return a problem for each node in `views` whose ID is also used by a server outside the cluster.

    A server at a second address is a clone if it answers with the node's ID but a different run_id. A silent
    server counts as a clone if the cluster keeps switching between its address and the node's address.
    The search takes up to a second if there is any doubt, and longer only if a node keeps reconnecting.
    """
    answering = (node.name for node in topology.nodes if node.name in views)
    # Leave out the nodes that list only themselves.
    members = Views({name: views[name] for name in answering if len(views[name].peers) > 1})
    if not members:
        return ()
    search = _Search(fleet, topology, members)
    try:
        await poll_while(search.suspects_clones, _SEARCH_SECONDS, _POLL_SECONDS)
        await poll_while(search.suspects_clones_from_reconnects, _LONG_SEARCH_SECONDS, _POLL_SECONDS)
        return await search.problems()
    finally:
        search.stop()


class _Search:
    """Collects the addresses that a few nodes list for each ID, and the servers that answer at them."""

    def __init__(self, fleet: Asker, topology: Topology, views: Views) -> None:
        self._fleet = fleet
        self._views = views
        self._view_by_id = {view.id: view for view in views.values()}
        nodes = {node.name: node for node in topology.nodes}
        self._tls = topology.tls
        self._auth_by_name = {name: node.auth for name, node in nodes.items()}
        # For each ID, the addresses that are known to belong to the node itself.
        self._own_addresses = {
            view.id: set(listed_addresses(nodes[name], view)) for name, view in views.items()
        }
        # The cluster node at each queried address, or None if there is none.
        self._view_at: dict[Endpoint, View | None] = {
            Endpoint(view.ip, nodes[name].port): view for name, view in views.items()
        }
        self._queries: dict[Endpoint, asyncio.Task[None]] = {}
        # For each observer and ID, the sequence of addresses at which the observer has listed that ID.
        self._history: defaultdict[tuple[str, str], list[Endpoint]] = defaultdict(list)
        # For each observer and ID, the times at which the observer has accepted a connection from that ID.
        self._connections: defaultdict[tuple[str, str], set[str]] = defaultdict(set)
        self._observers = self._first_observers()
        # The CLUSTER NODES lines in `views` are recent enough for the first poll of each observer.
        self._first_lines = {name: views[name].peers for name in self._observers}

    def _first_observers(self) -> list[str]:
        """Return the nodes to query, starting with those that list a node at an unexpected address."""
        views = self._views
        # Equal lines share one object, so they can be compared by `id()`, which is not the node ID.
        unexpected = {id(peer) for peer in views.lines if self._has_other_address(peer)}
        if not unexpected:
            return list(views)[:_OBSERVERS]
        witnesses = []
        for name, view in views.items():
            line_identities = set(map(id, view.peers))
            if line_identities & unexpected:
                witnesses.append(name)
        return self._with_more_observers(witnesses)

    def _with_more_observers(self, observers: list[str]) -> list[str]:
        """Return `observers` followed by other nodes, up to `_MORE_OBSERVERS` nodes in all."""
        chosen = set(observers)
        others = [name for name in self._views if name not in chosen]
        return (observers + others)[:_MORE_OBSERVERS]

    def _has_other_address(self, line: Peer) -> bool:
        """Whether a CLUSTER NODES line lists a node at an address that is not known to be the node's own."""
        if line.id not in self._own_addresses or not line.ip:
            return False
        return _address(line) not in self._own_addresses[line.id]

    def _record_addresses(self, observer: str, lines: Iterable[Peer]) -> None:
        for line in lines:
            listed = self._history[observer, line.id]
            is_peer = line.id in self._own_addresses and not line.myself
            if is_peer and line.ip:
                address = _address(line)
                if not listed or listed[-1] != address:
                    listed.append(address)

    async def suspects_clones(self) -> bool:
        """Look once more; return whether any node may still have a clone."""
        suspicions = await asyncio.gather(*(self._poll_observer(name) for name in self._observers))
        return any(suspicions)

    async def suspects_clones_from_reconnects(self) -> bool:
        """If a node keeps reconnecting for no known reason, run `suspects_clones` with more observers.

        Returns the result of that look, or False if there is no such node.

        If a node and its clone connect at the same instant, observers list only the address of the server
        that came second. The two servers' timers drift apart within seconds, and then both addresses appear.
        """
        # The IDs of the nodes that have a known reason to reconnect.
        explained = {id_ for id_, addresses in self._silent_clones().items() if addresses}
        explained |= self._answering_clones().keys()
        explained |= {id_ for id_, view in self._view_by_id.items() if has_overflowed_links(view)}
        reconnecting = [pair for pair, times in self._connections.items() if len(times) > _MAX_CONNECTIONS]
        for observer, peer_id in reconnecting:
            ends_of_link = {peer_id, self._views[observer].id}
            if explained.isdisjoint(ends_of_link):
                self._observers = self._with_more_observers(self._observers)
                return await self.suspects_clones()
        return False

    async def _poll_observer(self, observer: str) -> bool:
        """Poll an observer, and return whether its reply suggests a clone.

        This also records what the observer lists, and starts to query the suspect addresses.
        """
        lines = self._first_lines.pop(observer, ())  # empty after the first poll, and for added observers
        try:
            if lines:
                links, info = await self._fleet.ask(observer, *_LINK_QUERIES)
            else:
                links, info, nodes = await self._fleet.ask(observer, *_LINK_QUERIES, CLUSTER_NODES)
                lines = parse_nodes(as_text(nodes))
        except (NodeFailed, ValueError):
            return False
        self._record_addresses(observer, lines)
        for link in parse_links(as_list(links), "from"):
            if link.get("node") in self._view_by_id:
                self._connections[observer, link["node"]].add(link.get("create-time", ""))
        linked_ids = None
        if isinstance(links, list):  # otherwise, the observer has rejected CLUSTER LINKS
            linked_ids = stable_link_ids(links, parse_fields(info))
        suspects = [line.id for line in lines if self._suggests_clone(observer, line, linked_ids)]
        for id_ in suspects:
            for at in self._history[observer, id_]:
                self._query_if_new(at)
        return bool(suspects)

    def _suggests_clone(self, observer: str, line: Peer, linked_ids: frozenset[str] | None) -> bool:
        """Whether a CLUSTER NODES line suggests that a node has a clone.

        `linked_ids` has the nodes to which the observer has a stable link. It is None if they are unknown.
        """
        listed = self._history.get((observer, line.id))
        if not listed:
            return False
        other_addresses = set(listed) - self._own_addresses[line.id]
        has_suspect_address = any(self._may_have_id(at, line.id) for at in other_addresses)
        if linked_ids is None:
            return has_suspect_address
        if line.id not in linked_ids:
            return self._may_have_id(listed[-1], line.id)
        # The observer has a stable link to this ID, but that link may lead to a clone. This is possible if
        # the node has no healthy link back to the observer, or lists the observer at an unexpected address.
        observer_id = self._views[observer].id
        link_back = self._view_by_id[line.id].line_for(observer_id)
        if link_back is None or not link_back.healthy:
            return has_suspect_address
        return has_suspect_address and self._has_other_address(link_back)

    def _may_have_id(self, at: Endpoint, id_: str) -> bool:
        """Whether the server at an address has the ID `id_`, or is still unknown."""
        if at not in self._view_at:
            return True
        view = self._view_at[at]
        return view is not None and view.id == id_

    def _query_if_new(self, at: Endpoint) -> None:
        """Start querying a new address in the background, unless `_MAX_ADDRESSES` is reached."""
        is_new = at not in self._view_at and at not in self._queries
        if is_new and len(self._queries) < _MAX_ADDRESSES:
            self._queries[at] = asyncio.ensure_future(self._query(at))

    async def _query(self, at: Endpoint) -> None:
        node = Node(name=str(at), host=at.host, port=at.port)
        with suppress(NodeFailed):  # raised if clusterboot has too many open files
            self._fleet.add(node)
            look = await look_at(self._fleet, [node.name])
            view = look.views.get(node.name)
            if view is None:
                if look.away[node.name].cause in _NO_NODE_CAUSES:
                    self._view_at[at] = None
                return
            self._view_at[at] = view
            member_run_ids = {member.run_id for member in self._views.values()}
            if view.run_id and view.run_id in member_run_ids:  # a member at a second address
                self._own_addresses.setdefault(view.id, set()).add(at)

    def _answering_clones(self) -> defaultdict[str, dict[Endpoint, View]]:
        """Return the servers that are not members but answer with a member's ID, by ID and then address."""
        clones: defaultdict[str, dict[Endpoint, View]] = defaultdict(dict)
        # A server counts only once, even if it answers at several addresses.
        seen_run_ids = {view.run_id for view in self._views.values()}
        for at, view in self._view_at.items():
            if view is None or not view.run_id:
                continue
            if view.id in self._view_by_id and view.run_id not in seen_run_ids:
                seen_run_ids.add(view.run_id)
                clones[view.id][at] = view
        return clones

    def _silent_clones(self) -> defaultdict[str, set[Endpoint]]:
        """Return, for each ID, the silent addresses that the ID keeps switching to.

        An address counts as silent if no cluster node has answered there.
        """
        silent: defaultdict[str, set[Endpoint]] = defaultdict(set)
        for (_, id_), listed in self._history.items():
            # Require more than two entries. A node that has merely moved has two, because it is never listed
            # at its former address again.
            if len(listed) > 2:
                other_addresses = set(listed) - self._own_addresses[id_]
                silent[id_] |= {at for at in other_addresses if not self._view_at.get(at)}
        return silent

    async def problems(self) -> tuple[Problem, ...]:
        """Return a problem for each node with a clone."""
        clones = self._answering_clones()
        silent = self._silent_clones()
        names = [view.name for id_, view in self._view_by_id.items() if clones[id_] or silent[id_]]
        # Read each node's run_id again. A node that has restarted during the search has a new run_id. If it
        # answers at both addresses, it would otherwise look like its own clone.
        look = await look_at(self._fleet, names, until=now() + with_distance(self._fleet, _SEARCH_SECONDS))
        problems = []
        for view in look.views.values():
            confirmed = {at: clone for at, clone in clones[view.id].items() if clone.run_id != view.run_id}
            if confirmed or silent[view.id]:
                auth = self._auth_by_name[view.name]
                problem = same_id_refusal(view, confirmed, hidden=silent[view.id], auth=auth, tls=self._tls)
                problems.append(problem)
        return tuple(problems)

    def stop(self) -> None:
        """Cancel the queries that are still pending."""
        for task in self._queries.values():
            task.cancel()


def _address(line: Peer) -> Endpoint:
    return Endpoint(line.ip, line.port)
