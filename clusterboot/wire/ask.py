"""The interface through which all code queries nodes, and the commands that many modules send."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from math import inf
from typing import Any, NamedTuple, Protocol, TypeVar

from clusterboot.base.x509 import Certificate
from clusterboot.errors import NodeFailed, Problem
from clusterboot.topology import Node, Tls
from clusterboot.wire.outages import Outages
from clusterboot.wire.raw import RawConnection
from clusterboot.wire.replies import Command, Rejected, Reply, raise_errors, with_command

CLUSTER_INFO: Command = ("CLUSTER", "INFO")
CLUSTER_NODES: Command = ("CLUSTER", "NODES")
FIRST_QUERIES: tuple[Command, ...] = (("INFO",), CLUSTER_INFO)  # a run sends these to each node first
CLUSTER_LINKS: Command = ("CLUSTER", "LINKS")  # since Redis 7.0
INFO_REPLICATION: Command = ("INFO", "replication")
COMMAND_STATS: Command = ("INFO", "commandstats")  # since Redis 7.0, the reply also lists subcommands
INFO_PERSISTENCE: Command = ("INFO", "persistence")  # shows whether a node is loading or saving its data
# ROLE and DBSIZE provide the most important INFO fields when INFO is renamed or forbidden.
ROLE: Command = ("ROLE",)
DBSIZE: Command = ("DBSIZE",)
# PING also tests whether a node accepts writes. A node that rejects all writes because it cannot save its
# data rejects PING too (see processCommand in the server's source).
PING: Command = ("PING",)

# Seconds between two polls.
POLL_SECONDS = 0.05
# Seconds between two polls while clients are blocked.
FAST_POLL_SECONDS = 0.005
# Seconds to wait for a node's reply.
ANSWER_SECONDS = 5.0
# A short wait may need this many round trips: four to connect with TLS and log in, and four for its queries.
_ROUND_TRIPS_PER_WAIT = 8

T = TypeVar("T")


class Pacing(NamedTuple):
    """Splits a pipeline into packets, so that the node serves other clients in between.

    `commands` is the number of commands per packet. At most `depth` packets are in flight. Packets are sent
    at least `interval` seconds apart. After an error reply, no more packets are sent, so their commands get
    no reply.
    """

    commands: int
    depth: int = 2
    interval: float = 0.0


class Asker(Protocol):
    """The part of `client.Fleet` that is needed to query and change nodes.

    `parsing.parse_nodes` uses `peer_cache` so that equal lines of CLUSTER NODES share one parsed object.
    """

    peer_cache: dict[tuple[str, ...], Any]
    tls: Tls | None
    outages: Outages

    @property
    def distance(self) -> float:
        """The round-trip time to the farthest node that has answered, in seconds."""

    async def ask(
        self, name: str, *commands: Command, timeout: float | None = ..., pacing: Pacing | None = ...
    ) -> list[Reply]:
        """Send commands to a node and return the replies. Raises NodeFailed if it does not answer.

        Without a `timeout`, the limit is ANSWER_SECONDS, or as long as `outages` waits for this node.
        """

    async def ask_raw(
        self, name: str, *commands: Command, timeout: float | None = ..., pacing: Pacing | None = ...
    ) -> list[Reply]:
        """Like `ask`, but faster, for commands or replies that name thousands of keys or slots."""

    async def ask_or_withdraw(self, name: str, command: Command) -> Reply:
        """Like `ask`, but this machine stops resending the command once the caller has given up."""

    async def ask_parallel(self, name: str, *commands: Command, timeout: float = ...) -> list[Reply]:
        """Like `ask`, but over several connections in parallel, for commands that block their client."""

    def descriptors(self) -> list[int]:
        """Return the file descriptors of the open connections."""

    def node(self, name: str) -> Node:
        """Return the node that has this name."""

    def ip(self, name: str) -> str:
        """Return the numeric address at which the node answered."""

    def addresses(self, name: str) -> Sequence[str]:
        """Return all numeric addresses of the node's host from the last lookup that worked, if any."""

    def timeout_problem(self, name: str, seconds: float) -> Problem:
        """Return the problem for a node whose queries the caller has canceled after `seconds`."""

    def silent_seconds(self, name: str) -> float:
        """Return the longest time that a request has gone unanswered since the node's last reply."""

    def use_address(self, name: str, ip: str) -> None:
        """Close the connection to a node that has answered, and try `ip` first among its host's addresses."""

    def certificates(self, name: str) -> list[Certificate]:
        """Return the TLS certificates of a connected node: its own, then those of its CAs."""

    def add(self, node: Node) -> None:
        """Add a node, unless its name is already known."""

    def separate_connections(self) -> AbstractContextManager[Asker]:
        """Yield an asker with separate connections to the same nodes, and close them when the block ends."""

    def without_login(self) -> AbstractContextManager[Asker]:
        """Like `separate_connections`, but the connections do not log in."""

    def raw(self, name: str) -> AbstractAsyncContextManager[RawConnection]:
        """Yield a separate connection to a node for raw bytes, and close it when the block ends."""


async def ask_atomically(fleet: Asker, name: str, *commands: Command, raw: bool = False) -> list[Reply]:
    """Send commands to a node in one transaction, so that no other client's command runs in between.

    The commands run without a transaction in two cases: the user may not run MULTI, or the node has no memory
    to queue the commands. `raw` selects `Asker.ask_raw`.
    """
    ask = fleet.ask_raw if raw else fleet.ask
    # In a transaction, `replies` only say QUEUED, and the reply to EXEC lists the results.
    _, *replies, results = await ask(name, ("MULTI",), *commands, ("EXEC",))
    is_out_of_memory = any(isinstance(reply, Rejected) and reply.startswith("OOM") for reply in replies)
    if is_out_of_memory:  # the node has discarded the transaction, so send the commands without one
        return await ask(name, *commands)
    if not isinstance(results, list):
        # The transaction has not run. If the node rejected MULTI, it ran the commands one by one, and
        # `replies` has their real results. If it refused to queue a command, `replies` has that error.
        return replies
    return [with_command(command, reply) for command, reply in zip(commands, results, strict=False)]


def now() -> float:
    """Return the event loop's time in seconds. All deadlines use this clock."""
    return asyncio.get_running_loop().time()


def with_distance(fleet: Asker, seconds: float) -> float:
    """Return a time limit that leaves distant nodes as much time to answer as `seconds` leaves nearby ones.

    Use this for every limit of a second or two. A request that is canceled also loses its connection, so a
    limit that is too short for the distance would expire again at every retry.
    """
    return seconds + _ROUND_TRIPS_PER_WAIT * fleet.distance


async def round_trip_seconds(fleet: Asker, name: str, command: Command = PING) -> float:
    """Return the round-trip time of a cheap command to a node.

    This takes the fastest of three tries, to leave out the delays that a busy machine adds.
    """
    best = inf
    for _ in range(3):
        start = now()
        await fleet.ask(name, command)
        best = min(best, now() - start)
    return best


def as_text(reply: Reply) -> str:
    """Return the reply if it is a string, otherwise an empty string."""
    return reply if isinstance(reply, str) else ""


async def ask_or_raise(
    fleet: Asker, name: str, *commands: Command, timeout: float | None = None, raw: bool = False
) -> list[Reply]:
    """Send commands to a node and return the replies. Raises NodeFailed on an error reply or no reply.

    `raw` selects `Asker.ask_raw`.
    """
    ask = fleet.ask_raw if raw else fleet.ask
    replies = await ask(name, *commands, timeout=timeout)
    raise_errors(name, *replies)
    return replies


async def ask_all(
    names: Iterable[str], ask: Callable[[str], Awaitable[T]]
) -> tuple[dict[str, T], dict[str, Problem]]:
    """Call `ask` for all nodes concurrently. Return the results, and the problems of nodes that failed."""

    async def attempt(name: str) -> T | Problem:
        try:
            return await ask(name)
        except NodeFailed as error:
            return error.problems[0]

    asked = tuple(names)
    attempts = [attempt(name) for name in asked]
    outcomes = await asyncio.gather(*attempts)
    outcome_by_name = dict(zip(asked, outcomes, strict=True))
    results: dict[str, T] = {}
    problems: dict[str, Problem] = {}
    for name, outcome in outcome_by_name.items():
        if isinstance(outcome, Problem):
            problems[name] = outcome
        else:
            results[name] = outcome
    return results, problems


async def ask_each(fleet: Asker, names: Iterable[str], command: Command) -> dict[str, Reply]:
    """Return each node's reply to one command. Raises NodeFailed if a node does not answer."""
    unique_names = dict.fromkeys(names)  # unlike a set, this keeps the order
    replies, problems = await ask_all(unique_names, lambda name: fleet.ask(name, command))
    if problems:
        raise NodeFailed(*problems.values())
    reply_by_name = {}
    for name, node_replies in replies.items():
        [only_reply] = node_replies
        reply_by_name[name] = only_reply
    return reply_by_name


async def poll_while(
    why_wait: Callable[[], Awaitable[T]], seconds: float = inf, pause: float = POLL_SECONDS
) -> T:
    """Call `why_wait` repeatedly while it returns a reason (any true value), and return its last result.

    Gives up after `seconds`. The pause between two calls is normally `pause` seconds. A slow call suggests
    that the nodes are busy, so the next pause lasts as long as that call did, up to ten times `pause`.
    """
    end = now() + seconds
    while True:
        start = now()
        reason = await why_wait()
        if not reason or now() >= end:
            return reason
        call_seconds = now() - start
        pause_after_slow_call = min(10 * pause, call_seconds)
        await asyncio.sleep(max(pause, pause_after_slow_call))


async def finish_tasks(tasks: Iterable[asyncio.Task[None]], seconds: float) -> asyncio.CancelledError | None:
    """Wait for all tasks to finish, even if this coroutine is canceled. Cancel the tasks after `seconds`.

    If this coroutine was canceled while it waited, it returns the last CancelledError. The caller must raise
    that error.
    """
    end = now() + seconds
    last_cancellation = None
    while True:
        running = [task for task in tasks if not task.done()]
        if not running:
            return last_cancellation
        timeout: float | None
        seconds_left = end - now()
        if seconds_left > 0:
            timeout = seconds_left
        else:
            timeout = None  # wait until the canceled tasks have ended
            for task in running:
                task.cancel()
        try:
            await asyncio.wait(running, timeout=timeout)
        except asyncio.CancelledError as cancellation:
            last_cancellation = cancellation
