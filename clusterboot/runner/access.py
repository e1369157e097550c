"""Turns a topology file into connections: nodes, passwords, and one time limit that covers everything."""

from __future__ import annotations

import contextlib
import math
import sys
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple, TypeVar

from clusterboot.base.command_lines import HEAL
from clusterboot.base.deadline import Deadline
from clusterboot.errors import Exit, Problem
from clusterboot.runner.file_or_address import refuse_address

if TYPE_CHECKING:
    from clusterboot.core.control.helper_client import HelperClient
    from clusterboot.disk.log import LogFile
    from clusterboot.topology import Credential, Node, Strategy, Topology
    from clusterboot.wire.client import Fleet
    from clusterboot.wire.traffic import OnExchange

T = TypeVar("T")
# The helper process (`control/helper`) reverts node settings if a command is killed. The helper also reverts
# them this many seconds after the command's time limit, in case the command is suspended (SIGSTOP).
_HELPER_GRACE_SECONDS = 10.0
# Seconds allowed for connecting if clusterboot's startup used up all the time.
_MIN_CONNECT_SECONDS = 0.25
# The time limit without --timeout, except for big clusters.
_DEFAULT_SECONDS = 60.0
# Connections time out a little earlier than the run. The margin is `_MARGIN_SHARE` of the run's time, but no
# more than `_MAX_MARGIN_SECONDS`.
_MARGIN_SHARE = 0.1
_MAX_MARGIN_SECONDS = 3.0


class TimeLimits(NamedTuple):
    """The user's limits in seconds: `timeout` for the whole run, `wait` for temporary problems to clear."""

    timeout: float | None = None
    wait: float = 0.0

    def seconds_for(self, topology: Topology) -> float:
        """Return the time limit: `timeout` if given, or one second per node (at least 60) plus `wait`."""
        if self.timeout is not None:
            return self.timeout
        one_second_per_node = len(topology.all_nodes)
        return max(_DEFAULT_SECONDS, one_second_per_node) + self.wait


class Access(NamedTuple):
    """Everything a command needs to connect. `warnings` concern exposed passwords and certificates."""

    topology: Topology
    credentials: Mapping[str, Credential]
    deadline: Deadline
    warnings: tuple[Problem, ...] = ()
    file: Path | None = None

    @property
    def needs_healing(self) -> bool:
        """Whether this is a test cluster with a server that only `fault heal` should bring back."""
        from clusterboot.local.own_servers import needs_healing

        return self.file is not None and needs_healing(self.file, self.topology, self.credentials)

    @property
    def passwords(self) -> set[str]:
        """Every password that is used for a node."""
        return {password for _, password in self.credentials.values() if password}

    def with_heal_advice(self, problems: tuple[Problem, ...]) -> tuple[Problem, ...]:
        """Return `problems`. If a fault has caused them, replace their advice with a hint to heal."""
        node_has_failed = any(problem.exit is Exit.NODE for problem in problems)
        if node_has_failed and self.needs_healing:
            return tuple(problem.with_hint(f"run '{HEAL}'", commands=(HEAL,)) for problem in problems)
        return problems

    def credential(self, node: Node) -> Credential:
        """Return a node's credential. A node known only by its ID gets the credential that most nodes use."""
        if node.name in self.credentials:
            return self.credentials[node.name]
        names = (member.name for member in self.topology.nodes if member.name in self.credentials)
        counts = Counter(self.credentials[name] for name in names)
        [(most_common, _)] = counts.most_common(1)
        return most_common

    def helper(self, time_limit: float, log: LogFile | None, *, heartbeats: bool = False) -> HelperClient:
        """Return a client for the helper process. `time_limit` is the command's time limit in seconds."""
        from clusterboot.core.control.helper_client import HelperClient

        seconds = time_limit + _HELPER_GRACE_SECONDS
        return HelperClient(self.topology, self.credentials, seconds, heartbeats=heartbeats, on_exchange=log)

    async def with_fleet(self, work: Callable[[Fleet], Awaitable[T]], *, on_exchange: OnExchange | None) -> T:
        """Connect, run `work` in the remaining time, and return its result."""
        async with open_fleet(self, self.deadline.remaining(), on_exchange=on_exchange) as fleet:
            return await work(fleet)


def load_access(
    file: Path,
    limits: TimeLimits,
    *,
    strategy: Strategy | None = None,
    check: Callable[[Topology], object] | None = None,
    on_start: Callable[[Deadline], None] | None = None,
    ask_password: Callable[[], str] | None = None,
) -> Access:
    """Read a topology file and its nodes' passwords. A `strategy` overrides the one in the file.

    `check` raises UsageError if an option conflicts with the topology. If that check passes, `ask_password`
    supplies the password for nodes that have none. `on_start` is as for `read_with_deadline`.
    """
    from clusterboot.disk.topology_file import read_passwords, security_warnings

    topology, deadline = read_with_deadline(file, limits, on_start)
    topology = topology.with_strategy(strategy)
    if check is not None:
        check(topology)
    typed_password = None
    if ask_password is not None:
        typed_password = ask_password()
        deadline.restart()  # the time spent typing does not count toward the limit
    credentials = read_passwords(topology, typed_password, time_left=deadline.remaining)
    warnings = security_warnings(topology, file)
    return Access(topology=topology, credentials=credentials, deadline=deadline, warnings=warnings, file=file)


def read_with_deadline(
    file: Path, limits: TimeLimits, on_start: Callable[[Deadline], None] | None = None
) -> tuple[Topology, Deadline]:
    """Read a topology, and return it with the run's deadline.

    `on_start` is called with the deadline before the topology is read. Without a timeout, the clock starts
    only after the topology has been read, because the topology may come from a slow program.
    """
    from clusterboot.disk.topology_file import STDIN, read

    refuse_address(file)
    deadline = Deadline(math.inf if limits.timeout is None else limits.timeout)
    if on_start is not None:
        on_start(deadline)
    typed_by_hand = str(file) == STDIN and sys.stdin.isatty()
    reading_seconds = None if typed_by_hand else deadline.remaining()
    topology = read(file, reading_seconds)
    deadline.seconds = limits.seconds_for(topology)
    if limits.timeout is None or typed_by_hand:  # the time spent typing never counts toward the limit
        deadline.restart()
    return topology, deadline


@contextlib.asynccontextmanager
async def open_fleet(
    access: Access, seconds: float | None, on_exchange: OnExchange | None
) -> AsyncIterator[Fleet]:
    """Yield a `Fleet` (the connections to all nodes), then close it.

    `seconds` limits the time spent on connecting and on waiting for nodes that do not answer.
    """
    import asyncio

    # Note the time before the import, so that the import counts toward `seconds`. Importing redis-py takes
    # seconds on a busy machine.
    clock = asyncio.get_running_loop().time
    start = clock()
    from clusterboot.wire.client import Fleet

    deadline = None
    if seconds is not None:
        # Expire before the run's deadline, so that the run can still name the nodes that did not answer.
        margin = min(_MARGIN_SHARE * seconds, _MAX_MARGIN_SECONDS)
        connect_seconds = seconds - margin
        # Even if the import has used up all that time, allow a moment for connecting.
        guaranteed_seconds = min(connect_seconds, _MIN_CONNECT_SECONDS)
        deadline = max(start + connect_seconds, clock() + guaranteed_seconds)
    fleet = Fleet(access.topology, access.credential, deadline, on_exchange)
    try:
        yield fleet
    finally:
        await fleet.close()
