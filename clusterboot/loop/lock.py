"""At most one run moves slots or restarts nodes of a cluster at a time, without writing anything.

Runs see each other by the names of their connections: each run sets its own with CLIENT SETNAME, and CLIENT
LIST shows those of all runs. A run says that it wants to move slots, looks at the list, says that it moves
them, and looks again. It continues only if no other run comes first. Of two runs, the one that connected
first sets its second name after the other one has looked, and so sees that the other one moves. A name lasts
as long as its connection, so a killed run leaves none.

A server closes connections that are idle for its `timeout`, and forgets all names when it restarts. So a run
checks its name all the time and sets it again where it is missing. Its name on a single node is enough to
exclude all other runs.
"""

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Literal, NamedTuple

from clusterboot.errors import Cause, NodeFailed, Problem, Refused, refusal, warning
from clusterboot.nodes.views import Views, number
from clusterboot.wire.ask import Asker, ask_or_raise, text
from clusterboot.wire.replies import Command, Filtered
from clusterboot.wording import join_words

# The members with the lowest ids decide: more than one, since one may restart or leave in the middle.
_ARBITERS = 3
# How often a run looks again while it sees another one, which may be giving up, and the seconds in between.
_LOOKS, _PAUSE = 3, 0.1
# Seconds between two questions for the name. Servers count idle time in whole seconds, from 1 on.
_BEAT = 0.5

_PREFIX = "clusterboot"
_LIST = Filtered(("CLIENT", "LIST"), f" name={_PREFIX}:")
State = Literal["wants", "moves"]
Warn = Callable[[Iterable[Problem]], None]


class Client(NamedTuple):
    """A connection of a run, with the `state` and `token` in its name; `age` and `idle` are in seconds."""

    id: int
    address: str
    state: str
    token: str
    age: int
    idle: int


def parse_clients(reply: str) -> tuple[Client, ...]:
    """Return the connections of runs of clusterboot among those of CLIENT LIST."""
    clients = []
    for line in reply.splitlines():
        fields = dict(field.split("=", 1) for field in line.split(" ") if "=" in field)
        if named := re.fullmatch(rf"{_PREFIX}:(wants|moves):(.*)", fields.get("name", "")):
            id_, age, idle = (number(fields.get(key, "")) for key in ("id", "age", "idle"))
            clients.append(Client(id_, fields.get("addr", "?"), named[1], named[2], age, idle))
    return tuple(clients)


def rivals(clients: Sequence[Client], token: str, state: State) -> list[Client]:
    """Return the clients that come first: those that connected earlier, and in `wants` all that move slots.

    Ids grow with every connection, so two runs never give way to each other in the same look.
    """
    first = min((client.id for client in clients if client.token == token), default=0)
    others = [client for client in clients if client.token != token]
    return [client for client in others if client.id < first or (state, client.state) == ("wants", "moves")]


class Lock:
    """Excludes other runs. `waited`: it had to wait for another run, which may have moved slots."""

    def __init__(self, fleet: Asker, views: Views, warn: Warn, leaving: Collection[str] = ()) -> None:
        self._fleet = fleet
        self._warn = warn
        self.token = os.urandom(4).hex()
        self.nodes = _arbiters(views, leaving)
        self._taking = asyncio.Lock()
        self.waited = False

    async def acquire(self) -> None:
        """Exclude other runs; raises Refused if one is at work, NodeFailed when a node is away."""
        for node in self.nodes:
            if not await self._acquire(node):
                # The nodes before it have the name: other runs see this one, if not the other way round.
                self.nodes = self.nodes[: self.nodes.index(node)]
                break
        # While the name was missing on one node and set again, it may have been lost on the others.
        if (running := await _who_moves(self._fleet, self.nodes, self.token)) is not None:
            raise Refused(running)

    async def keep(self) -> None:
        """Set the name again where it is missing; raises Refused if another run is at work by now."""
        async with self._taking:
            nodes = self.nodes
            named = dict(zip(nodes, await asyncio.gather(*map(self._is_named, nodes)), strict=True))
            if not any(named.values()):
                await self.acquire()
                return
            # Another run that has started in the meantime is refused by the nodes that still have the name.
            for node in (node for node, is_named in named.items() if not is_named):
                with suppress(NodeFailed):  # it may be restarting
                    await self._fleet.ask(node, self._name("moves"))

    def descriptors(self) -> list[int]:
        """Return those of the named connections: a name lasts while any process has its connection open."""
        return self._fleet.descriptors()

    async def beat(self, node: str) -> None:
        """Keep the name on a node until cancelled; raises Refused if another run is at work by now."""
        while True:
            await asyncio.sleep(_BEAT)
            if not await self._is_named(node):
                with suppress(NodeFailed):  # no node can tell at this moment
                    await self.keep()

    async def _is_named(self, node: str) -> bool:
        try:
            [name] = await self._fleet.ask(node, ("CLIENT", "GETNAME"))
        except NodeFailed:
            return False
        return name == self._name("moves")[-1]

    async def _acquire(self, node: str) -> bool:
        """Set the name on one node; returns False, after a warning, if its user may not list connections."""
        for state in ("wants", "moves"):
            for look in range(_LOOKS):
                clients = await self._set_name(node, state)
                if clients is None:
                    return False
                others = rivals(clients, self.token, state)
                if not others:
                    break
                if state == "moves" or look == _LOOKS - 1:
                    raise Refused(await self._running(node, others[0]))
                self.waited = True
                await asyncio.sleep(_PAUSE)
        return True

    async def _running(self, node: str, rival: Client) -> Problem:
        """Return the refusal for the run of `rival`, which mostly has connections to all these nodes."""
        clients = {node: rival}
        with suppress(NodeFailed):
            for name, client in await _connected(self._fleet, self.nodes):
                if client.token == rival.token:
                    clients.setdefault(name, client)
        return _refusal(clients)

    async def _set_name(self, node: str, state: State) -> tuple[Client, ...] | None:
        """Set the name on a node; returns the clients of all runs there, None after a warning if hidden."""
        try:
            _, listed = await ask_or_raise(self._fleet, node, self._name(state), _LIST)
        except NodeFailed as failed:
            [problem] = failed.problems
            if problem.cause not in Cause.FORBIDDEN:
                raise
            message = (
                f"another 'clusterboot up --rebalance' on this cluster would not be seen: {problem.message}"
            )
            self._warn([warning("rebalance-unseen", message, problem.node, **problem.remedy)])
            return None
        return parse_clients(text(listed))

    def _name(self, state: State) -> Command:
        return ("CLIENT", "SETNAME", f"{_PREFIX}:{state}:{self.token}")


@asynccontextmanager
async def hold(
    fleet: Asker, views: Views, warn: Warn = lambda problems: None, leaving: Collection[str] = ()
) -> AsyncIterator[Lock]:
    """Exclude other runs that move slots or restart nodes of the cluster within the block.

    `leaving` are the names of the members that this run retires. Raises Refused (`rebalance-running`) if
    another run is at work; if one appears later, the block is cancelled too. Where a user may not list
    connections, the run continues after a warning.
    """
    # Separate connections: one that is given up in the middle of an answer is closed, and loses its name.
    with fleet.apart() as apart:
        lock = Lock(apart, views, warn, leaving)
        await lock.acquire()
        async with _beating(lock):
            yield lock


@asynccontextmanager
async def _beating(lock: Lock) -> AsyncIterator[None]:
    """Keep the name on all nodes within the block, which is cancelled when another run has taken over."""
    block = asyncio.current_task()
    lost: list[Refused] = []
    assert block is not None, "this is part of a task"

    async def beat(node: str) -> None:
        try:
            await lock.beat(node)
        except Refused as refused:
            if not lost:
                block.cancel()
            lost.append(refused)

    beats = [asyncio.ensure_future(beat(node)) for node in lock.nodes]
    try:
        yield
    except BaseException as ended:
        # A signal may have come as well: then the block was cancelled twice.
        if lost and not block.uncancel():
            # The block may have left settings that it could not restore.
            raise Refused(*lost[0].problems, *getattr(ended, "problems", ())) from None
        raise
    finally:
        for task in beats:
            task.cancel()


async def find_other_run(fleet: Asker, views: Views, own: Lock | None = None) -> Problem | None:
    """Return the refusal if a run other than `own` moves slots or restarts nodes; None if none is seen.

    The settings that such a run holds, and its jobs, are not leftovers.
    """
    return await _who_moves(fleet, _arbiters(views), "" if own is None else own.token)


async def _who_moves(fleet: Asker, nodes: Sequence[str], token: str) -> Problem | None:
    """Return the refusal if any of `nodes` lists a run that moves, other than the one of `token`."""
    others = [(name, client) for name, client in await _connected(fleet, nodes) if client.token != token]
    moving = next((client.token for _, client in others if client.state == "moves"), None)
    return _refusal({name: client for name, client in others if client.token == moving}) if moving else None


async def _connected(fleet: Asker, nodes: Sequence[str]) -> list[tuple[str, Client]]:
    """Return the connections of all runs to `nodes`, each with the name of its node."""
    replies = await asyncio.gather(*(fleet.ask(name, _LIST) for name in nodes))
    lists = zip(nodes, replies, strict=True)
    return [(name, client) for name, [reply] in lists for client in parse_clients(text(reply))]


def _arbiters(views: Views, leaving: Collection[str] = ()) -> list[str]:
    """Return the nodes on which runs exclude each other, in the order in which every run takes them.

    Some of the lowest ids may belong to new nodes, which other runs know only once they have joined, or to
    leaving ones, which other runs do not know once they are forgotten. So the lowest ids of the members and
    of the staying nodes count too.
    """
    nodes = sorted(views, key=lambda name: views[name].id)
    members = [name for name in nodes if len(views[name].peers) > 1]
    staying = [name for name in nodes if name not in leaving]
    deciding = {*nodes[:_ARBITERS], *members[:_ARBITERS], *staying[:_ARBITERS]}
    return [name for name in nodes if name in deciding]


def _refusal(clients: Mapping[str, Client]) -> Problem:
    """Return the refusal for another run at work, by its connection to each node."""
    node, client = next(iter(clients.items()))
    kill = join_words([f"'CLIENT KILL ID {rival.id}' on {name}" for name, rival in clients.items()])
    seen = f"from {client.address}, connected to {node} for {client.age} s, last heard of {client.idle} s ago"
    message = f"another 'clusterboot up --rebalance' or 'roll' is at work: {seen}."
    hint = f"let it end first; if its machine is gone, run {kill}"
    return refusal("rebalance-running", message, node, hint=hint)
