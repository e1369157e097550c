"""A lock that lets only one run at a time move slots or restart nodes in a cluster. It writes no data.

Runs detect each other through connection names: each run sets its name with CLIENT SETNAME, and CLIENT LIST
shows the names of all runs. The name includes the run's state. To take the lock, a run:

1. sets its state to `wants`, and checks that no other run connected earlier or is in state `moves`;
2. sets its state to `moves`, and checks again that no other run connected earlier.

The check for `moves` in step 1 covers this race: run A connects before run B, but sets its name only after B
has finished both checks. A then sees that B is already in state `moves`, and backs off.

A name lasts only as long as its connection, so a killed run leaves nothing behind. But a live run can lose
its name too: a server closes connections that are idle for longer than its `timeout`, and forgets all names
on restart. So a run keeps checking its name, and sets the name again wherever it is missing. As long as one
node still has the name, all other runs are locked out.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Literal, NamedTuple

from clusterboot.base.causes import Cause
from clusterboot.base.wording import join_few, join_words
from clusterboot.core.nodes.views import Views, to_int
from clusterboot.errors import NodeFailed, Problem, Refused, refusal, warning
from clusterboot.events import Warn
from clusterboot.wire.ask import Asker, as_text, ask_all, ask_each, ask_or_raise
from clusterboot.wire.open_files import raise_nofile_limit
from clusterboot.wire.replies import Command, Rejected, Reply, parse_config

# How many nodes carry the lock. They are called arbiters, and are the members with the lowest IDs. A single
# arbiter would not be enough, because it may restart or leave the cluster during the run.
_ARBITER_COUNT = 3
# How many times to check for a competing run before giving up. That run may be about to back off.
_ATTEMPTS = 3
# Seconds between those checks.
_RETRY_SECONDS = 0.1
# Seconds between checks of the name. The checks also keep the connection from being closed as idle, because
# a server's `timeout` is at least one second.
_KEEP_ALIVE_SECONDS = 0.5

_PREFIX = "clusterboot"
_CHANNEL = "clusterboot:lock"
_LIST_RUNS = ("CLIENT", "LIST")
State = Literal["wants", "moves"]


class Client(NamedTuple):
    """A run's connection in CLIENT LIST.

    `state` and `token` are parts of the connection's name. The token is a random string that identifies the
    run. `age` and `idle` are in seconds.
    """

    id: int
    address: str
    state: str
    token: str
    age: int
    idle: int


def parse_clients(reply: str) -> tuple[Client, ...]:
    """Return the connections in a CLIENT LIST reply that belong to clusterboot runs."""
    clients = []
    for line in reply.splitlines():
        if _PREFIX not in line:  # a shortcut, because there may be 100,000 other clients
            continue
        assignments = [word for word in line.split(" ") if "=" in word]
        fields = dict(assignment.split("=", maxsplit=1) for assignment in assignments)
        name = fields.get("name", "")
        belongs_to_run = name.startswith((f"{_PREFIX}:wants:", f"{_PREFIX}:moves:"))
        if not belongs_to_run:
            continue
        _prefix, state, token = name.split(":", maxsplit=2)
        client = Client(
            id=to_int(fields.get("id", "")),
            address=fields.get("addr", "?"),
            state=state,
            token=token,
            age=to_int(fields.get("age", "")),
            idle=to_int(fields.get("idle", "")),
        )
        clients.append(client)
    return tuple(clients)


def clients_with_priority(clients: Sequence[Client], token: str, state: State) -> list[Client]:
    """Return the clients that have priority over this run, which has the given `token` and `state`.

    A client has priority if it connected earlier. While this run is in state `wants`, any client in state
    `moves` also has priority. Client IDs increase with every connection, so two runs always agree on which
    connected first, and never yield to each other in the same check.
    """
    own_ids = [client.id for client in clients if client.token == token]
    own_first_id = min(own_ids, default=None)  # None if this run is not listed
    rivals = []
    for client in clients:
        if client.token == token:
            continue
        connected_earlier = own_first_id is not None and client.id < own_first_id
        is_ahead = state == "wants" and client.state == "moves"
        if connected_earlier or is_ahead:
            rivals.append(client)
    return rivals


class Lock:
    """Locks out other runs.

    `waited` is true if this run had to wait for another run. That run may have moved slots during the wait.
    """

    def __init__(
        self,
        fleet: Asker,
        views: Views,
        warn: Warn,
        leaving: Collection[str] = (),
        *,
        on_all_nodes: bool = False,
    ) -> None:
        self._fleet = fleet
        self._warn = warn
        self.token = os.urandom(4).hex()
        self.nodes = _by_id(views) if on_all_nodes else _arbiters(views, leaving)
        self._renewing = asyncio.Lock()  # lets only one task of this run into `renew` at a time
        self.waited = False

    async def acquire(self) -> None:
        """Take the lock. Raises Refused if another run is active, and NodeFailed if a node is away."""
        for node in self.nodes:
            may_list_connections = await self._acquire_on(node)
            if not may_list_connections:
                # Keep only the earlier nodes as arbiters. The name is already set on those nodes, so other
                # runs can still see this run.
                position = self.nodes.index(node)
                self.nodes = self.nodes[:position]
                break
        # Check all nodes once more. While this run was setting its name on one node, it may have lost the
        # name on the other nodes, and another run may have taken the lock.
        other_run = await _find_active_run(self._fleet, self.nodes, self.token)
        if other_run is not None:
            raise Refused(other_run)

    async def renew(self) -> None:
        """Set the name again wherever it is missing. Raises Refused if another run has become active."""
        async with self._renewing:
            nodes = self.nodes
            named = await asyncio.gather(*(self._is_named(node) for node in nodes))
            if not any(named):
                await self.acquire()
                return
            # Some nodes still have the name, so no other run can have taken the lock.
            for node, is_named in zip(nodes, named, strict=True):
                if is_named:
                    continue
                with suppress(NodeFailed):  # it may be restarting
                    await self._fleet.ask(node, self._setname_command("moves"))

    @asynccontextmanager
    async def for_another_process(self) -> AsyncIterator[list[int]]:
        """Yield file descriptors that hold the lock for as long as any process has them open.

        That process sends nothing, so a server with a `timeout` would close them. Such a server gets one more
        connection, which subscribes to an unused channel, because subscribers are never closed as idle.
        """
        with self._fleet.separate_connections() as subscribers:

            async def subscribe(node: str) -> None:
                if await _may_close_idle_connections(self._fleet, node):
                    await subscribers.ask(node, self._setname_command("moves"), ("SUBSCRIBE", _CHANNEL))

            await ask_all(self.nodes, subscribe)  # a node that is away cannot hold the lock anyway
            yield self._fleet.descriptors() + subscribers.descriptors()

    async def keep_alive(self, node: str) -> None:
        """Keep the name on a node until canceled. Raises Refused if another run has become active."""
        while True:
            await asyncio.sleep(_KEEP_ALIVE_SECONDS)
            is_named = await self._is_named(node)
            if not is_named:
                with suppress(NodeFailed):  # the nodes cannot be checked right now
                    await self.renew()

    async def _is_named(self, node: str) -> bool:
        try:
            [name] = await self._fleet.ask(node, ("CLIENT", "GETNAME"))
        except NodeFailed:
            return False
        return name == self._connection_name("moves")

    async def _acquire_on(self, node: str) -> bool:
        """Take the lock on one node and return True. Raises Refused if another run has priority.

        If the ACL user cannot list connections, warn and return False.
        """
        if not await self._enter_state(node, "wants", attempts=_ATTEMPTS):
            return False
        return await self._enter_state(node, "moves", attempts=1)

    async def _enter_state(self, node: str, state: State, attempts: int) -> bool:
        """Set `state` on a node and check for rivals, up to `attempts` times.

        Returns and raises like `_acquire_on`.
        """
        attempts_left = attempts
        while True:
            clients = await self._set_name_and_list_runs(node, state)
            if clients is None:
                return False
            rivals = clients_with_priority(clients, self.token, state)
            if not rivals:
                return True
            attempts_left -= 1
            if attempts_left == 0:
                problem = await self._rival_refusal(node, rivals[0])
                raise Refused(problem)
            self.waited = True
            await asyncio.sleep(_RETRY_SECONDS)

    async def _rival_refusal(self, node: str, rival: Client) -> Problem:
        """Return the refusal that describes `rival`'s run.

        That run is usually connected to all arbiters, so the refusal lists every connection that is found.
        """
        connections = [(node, rival)]
        with suppress(NodeFailed):
            for arbiter, client in await _list_clients(self._fleet, self.nodes):
                if client.token == rival.token and (arbiter, client.id) != (node, rival.id):
                    connections.append((arbiter, client))
        return _other_run_refusal(connections)

    async def _set_name_and_list_runs(self, node: str, state: State) -> tuple[Client, ...] | None:
        """Set the name on a node and return all runs' clients. If that is forbidden, warn and return None."""
        try:
            _, listed = await ask_or_raise(self._fleet, node, self._setname_command(state), _LIST_RUNS)
        except NodeFailed as error:
            [problem] = error.problems
            if problem.cause not in Cause.FORBIDDEN:
                raise
            message = f"cannot detect another 'up --rebalance' or 'roll' on this cluster: {problem.message}"
            self._warn([warning("rebalance-unseen", message, problem.node, **problem.remedy)])
            return None
        return parse_clients(as_text(listed))

    def _setname_command(self, state: State) -> Command:
        return ("CLIENT", "SETNAME", self._connection_name(state))

    def _connection_name(self, state: State) -> str:
        return f"{_PREFIX}:{state}:{self.token}"


@asynccontextmanager
async def cluster_lock(
    fleet: Asker,
    views: Views,
    warn: Warn = lambda problems: None,
    leaving: Collection[str] = (),
    *,
    on_all_nodes: bool = False,
) -> AsyncIterator[Lock]:
    """Prevent other runs from moving slots or restarting nodes in the cluster while the block runs.

    `leaving` names the members that this run retires. Raises Refused (`rebalance-running`) if another run is
    active. If one appears later, the block is canceled with the same error. If the ACL user is not allowed to
    list connections, the run continues with a warning. With `on_all_nodes`, every node is an arbiter.
    """
    if on_all_nodes:
        raise_nofile_limit(3 * len(views))  # the run's connections, the lock's, and its subscribers
    # The lock gets its own connections. A shared connection would be closed if a query on it were abandoned
    # mid-reply, and the name would be lost.
    with fleet.separate_connections() as lock_fleet:
        lock = Lock(lock_fleet, views, warn, leaving, on_all_nodes=on_all_nodes)
        await lock.acquire()
        async with _guard_block(lock):
            yield lock


@asynccontextmanager
async def _guard_block(lock: Lock) -> AsyncIterator[None]:
    """Keep the name on all nodes while the block runs, and cancel the block if another run takes over."""
    block_task = asyncio.current_task()
    refusals: list[Refused] = []  # from the tasks that have noticed another run
    assert block_task is not None, "this is part of a task"

    async def cancel_block_on_takeover(node: str) -> None:
        try:
            await lock.keep_alive(node)
        except Refused as refused:
            if not refusals:  # only the first task cancels the block
                block_task.cancel()
            refusals.append(refused)

    tasks = [asyncio.ensure_future(cancel_block_on_takeover(node)) for node in lock.nodes]
    try:
        yield
    except BaseException as error:
        if not refusals:
            raise
        # Take back the cancellation from above, and raise the refusal in its place.
        other_cancellations = block_task.uncancel()
        if other_cancellations:  # a signal also arrived, so the block was canceled twice
            raise
        # Keep the block's own problems too, such as settings that it could not revert.
        own_problems = getattr(error, "problems", ())
        raise Refused(*refusals[0].problems, *own_problems) from None
    finally:
        for task in tasks:
            task.cancel()


async def expiry_warnings(fleet: Asker, nodes: Collection[str]) -> list[Problem]:
    """Return a warning if `Lock.for_another_process` cannot keep its connections to `nodes` open."""
    closing = [node for node in nodes if await _may_close_idle_connections(fleet, node)]
    with fleet.separate_connections() as subscribers:
        replies = await ask_each(subscribers, closing, ("SUBSCRIBE", _CHANNEL))
    refusing = [node for node, reply in replies.items() if isinstance(reply, Rejected)]
    if not refusing:
        return []
    message = f"SUBSCRIBE is refused on {join_few(refusing)}, so an interrupted 'roll' may lose its lock "
    message += "while your command still runs."
    hint = f"allow SUBSCRIBE on the channel {_CHANNEL}, both at runtime and in the config or ACL files. "
    hint += "Until then, starting another run before your command exits can lose keys"
    return [warning("lock-may-expire", message, refusing[0], hint=hint)]


async def _may_close_idle_connections(fleet: Asker, node: str) -> bool:
    config = parse_config(*await fleet.ask(node, ("CONFIG", "GET", "timeout")))
    return config.get("timeout") != "0"


async def find_other_run(fleet: Asker, views: Views, own: Lock | None = None) -> Problem | None:
    """Return the refusal if a run other than `own` is moving slots or restarting nodes, otherwise None.

    While another run is active, its temporary settings and migration jobs are in use. They must not be
    cleaned up as if a killed run had left them.
    """
    own_token = "" if own is None else own.token  # no run has an empty token, so every run counts as another
    return await _find_active_run(fleet, _arbiters(views), own_token)


async def spot_other_run(
    fleet: Asker, views: Views, seconds: float, spared: Collection[str]
) -> Problem | None:
    """Like `find_other_run`, but skip the nodes in `spared`, and those that do not answer in `seconds`.

    So None proves nothing. The other run may be restarting one of the arbiters right now.
    """
    arbiters = [name for name in _arbiters(views) if name not in spared]
    replies, _ = await ask_all(arbiters, lambda node: fleet.ask(node, _LIST_RUNS, timeout=seconds))
    return _active_run(_connections_in(replies))


async def _find_active_run(fleet: Asker, nodes: Sequence[str], own_token: str) -> Problem | None:
    """Return the refusal if any of `nodes` lists a run in state `moves` whose token is not `own_token`."""
    connections = await _list_clients(fleet, nodes)
    return _active_run([(node, client) for node, client in connections if client.token != own_token])


def _active_run(connections: Sequence[tuple[str, Client]]) -> Problem | None:
    """Return the refusal if one of the connections belongs to a run in state `moves`."""
    token = next((client.token for _, client in connections if client.state == "moves"), None)
    if not token:
        return None
    return _other_run_refusal([(node, client) for node, client in connections if client.token == token])


async def _list_clients(fleet: Asker, nodes: Sequence[str]) -> list[tuple[str, Client]]:
    """Return all runs' connections to `nodes`, each with the name of its node."""
    replies = await asyncio.gather(*(fleet.ask(node, _LIST_RUNS) for node in nodes))
    return _connections_in(dict(zip(nodes, replies, strict=True)))


def _connections_in(replies: Mapping[str, list[Reply]]) -> list[tuple[str, Client]]:
    connections = []
    for node, [reply] in replies.items():
        for client in parse_clients(as_text(reply)):
            connections.append((node, client))
    return connections


def _by_id(views: Views) -> list[str]:
    return sorted(views, key=lambda name: views[name].id)


def _arbiters(views: Views, leaving: Collection[str] = ()) -> list[str]:
    """Return the nodes that carry the lock, in the order in which every run acquires them.

    Two runs can see each other only if they share an arbiter. But other runs may not know the nodes with the
    lowest IDs: a new node may not have joined yet, and a retiring node may already be forgotten. So the
    lowest IDs are picked three times: among all nodes, among the nodes that have joined, and among the nodes
    that are not retiring. Every node that is picked at least once is an arbiter.
    """
    nodes = _by_id(views)
    # A node that has not joined lists only itself.
    joined = [name for name in nodes if len(views[name].peers) > 1]
    staying = [name for name in nodes if name not in leaving]
    chosen = {*nodes[:_ARBITER_COUNT], *joined[:_ARBITER_COUNT], *staying[:_ARBITER_COUNT]}
    return [name for name in nodes if name in chosen]


def _other_run_refusal(connections: Sequence[tuple[str, Client]]) -> Problem:
    """Return the refusal for another active run, given its connections with the names of their nodes."""
    node, client = connections[0]  # the message describes only the first connection
    kill_commands = [f"'CLIENT KILL ID {rival.id}' on {arbiter}" for arbiter, rival in connections]
    kill_phrase = join_words(kill_commands)
    origin = f"from {client.address} (connected to {node} for {client.age} s, idle for {client.idle} s)"
    message = f"another 'clusterboot up --rebalance' or 'roll' is running {origin}."
    hint = f"wait for it to finish; if its machine is gone, run {kill_phrase}"
    return refusal("rebalance-running", message, node, hint=hint)
