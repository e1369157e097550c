"""Breaks a test cluster on purpose, or heals it. Each fault returns once its effect is complete."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import closing, contextmanager
from pathlib import Path
from typing import NamedTuple

from clusterboot.base.causes import Cause
from clusterboot.base.command_lines import HEAL, STATUS
from clusterboot.base.deadline import Deadline
from clusterboot.base.slots import slot_of
from clusterboot.base.wording import duration, os_error_text
from clusterboot.core.goal.examine import examine
from clusterboot.core.nodes.borrowed import lowered_nodes
from clusterboot.core.nodes.views import Views
from clusterboot.core.nodes.writes import takes_no_writes
from clusterboot.core.plan.open_slots import half_moved_slots
from clusterboot.core.results import FaultResult
from clusterboot.core.up.up import UpRequest, up
from clusterboot.errors import (
    ClusterbootError,
    Interrupted,
    NodeFailed,
    OutOfTime,
    UsageError,
    not_ready,
    raise_problems,
)
from clusterboot.local.own_servers import FaultLock, OwnServer, own_servers, server_states
from clusterboot.testing.faults import outages, roles, slots
from clusterboot.testing.faults.cluster import LocalCluster
from clusterboot.topology import Credential, Topology
from clusterboot.wire.ask import Asker, ask_all


class Fault(NamedTuple):
    """One fault. `verb` is a key of `FAULTS`, and `subject` is the Redis key or the node that it applies to.

    `to` is the target node of a move.
    """

    verb: str
    subject: str = ""
    to: str | None = None


# A function that applies a fault. It returns the name of the node that the fault concerns, or None.
_Apply = Callable[[LocalCluster, Fault, Deadline], Awaitable[str | None]]


def _on_server(work: Callable[[LocalCluster, OwnServer], Awaitable[None]]) -> _Apply:
    """Return an `_Apply` function that finds the server named in the fault and calls `work` with it."""

    async def apply(cluster: LocalCluster, fault: Fault, _: Deadline) -> str:
        server = cluster.find_server(fault.subject)
        await work(cluster, server)
        return server.name

    return apply


async def _heal(cluster: LocalCluster, _: Fault, deadline: Deadline) -> None:
    """Bring back every server, close all open slots, and return once the cluster is Ready."""
    fleet = cluster.fleet
    servers = cluster.servers
    states = server_states(servers)
    look = await cluster.look([name for name in servers if states[name] == "running"])
    if look.away:  # a signal that the test has just sent may have taken effect only now
        states = server_states(servers)
    paused = [servers[name] for name in servers if states[name] == "paused"]
    stopped = [servers[name] for name in servers if states[name] == "stopped"]
    for server in stopped:
        server.check_ports()
    for name, problem in look.away.items():
        if problem.cause is Cause.BUSY:
            await fleet.ask(name, ("SCRIPT", "KILL"), ("FUNCTION", "KILL"))
    await ask_all(look.views, lambda name: fleet.ask(name, roles.UNPAUSE))
    for name in look.views:
        # Clear any record that a running server's RDB file has all keys. Such a record remains if a fault
        # saved and paused the server, and the test then resumed it with a signal.
        servers[name].note_saved(None)
    views = look.views
    if paused or stopped or look.away:
        await outages.revive(cluster, paused=paused, stopped=stopped)
        views = await cluster.settle()
    _check_all_running(cluster, views)
    # Close open slots after any change too, even if no slot looks half moved. A failover in the middle of a
    # move leaves keys on a node that does not know of the move.
    if half_moved_slots(views) or cluster.changed:
        await slots.close_open_slots(cluster, views)
        views = await cluster.settle()
        _check_all_running(cluster, views)
    if not _is_ready(cluster.topology, views):
        # Let `up` repair the rest. This is needed if the test has changed the cluster with its own commands,
        # or if the process that applied an earlier fault was killed.
        cluster.changed = True
        cluster.waiting_for = "the cluster is not Ready"
        request = UpRequest(
            topology=cluster.topology,
            fleet=fleet,
            report=lambda _: None,
            deadline=Deadline(deadline.remaining() - 1),  # so that `up` ends first, and reports its reasons
        )
        result = await up(request)
        raise_problems(result.verdict.reasons)


def _check_all_running(cluster: LocalCluster, views: Views) -> None:
    """Raise NodeFailed if a server has no view, which means that it was not running."""
    for name, server in cluster.servers.items():
        if name not in views:
            message = f"{name} exited or was paused while the cluster was being healed."
            hint = f"heal it again: '{HEAL}'. If this repeats, see the log in {server.directory}"
            raise NodeFailed.of("stopped-during-heal", message, node=name, hint=hint)


def _is_ready(topology: Topology, views: Views) -> bool:
    """Return whether `up` would find nothing to do. Unlike `status`, this does not count keys."""
    goal = examine(topology, views)
    if goal.refusals or goal.plan.steps or lowered_nodes(views):
        return False
    return goal.judge.verdict(views).ready and not any(map(takes_no_writes, views.values()))


FAULTS: Mapping[str, _Apply] = {
    "primary-of": lambda cluster, fault, _: roles.primary_of(cluster, slot_of(fault.subject)),
    "failover": lambda cluster, fault, _: roles.failover(cluster, slot_of(fault.subject)),
    "move": lambda cluster, fault, _: slots.move(cluster, slot_of(fault.subject), fault.to),
    "half-move": lambda cluster, fault, _: slots.half_move(cluster, fault.subject, fault.to),
    "kill": _on_server(outages.kill),
    "restart": _on_server(outages.restart),
    "pause": _on_server(outages.pause),
    "resume": _on_server(outages.resume),
    "heal": _heal,
}


async def apply_fault(
    fault: Fault,
    file: Path,
    topology: Topology,
    credentials: Mapping[str, Credential],
    fleet: Asker,
    deadline: Deadline,
) -> FaultResult:
    """Apply a fault to the cluster of a topology `file`, once no other fault is being applied.

    Raises Refused if the fault is not possible, or if the cluster has a server that clusterboot did not
    start. Raises UsageError for an unknown node, NodeFailed if a server cannot start, and OutOfTime at the
    deadline.
    """
    cluster = LocalCluster(topology, fleet, own_servers(file, topology, credentials))

    async def try_lock(lock: FaultLock) -> str | None:
        """Take the lock, or return the reason to keep waiting for it."""
        acquired = lock.try_acquire()
        return None if acquired else "another fault is still being applied"

    with _explain_errors(cluster, fault, deadline), closing(FaultLock(cluster.servers)) as lock:
        async with deadline.enforced():
            await cluster.wait(lambda: try_lock(lock))
            # Look up the servers again, because the fault that held the lock may have restarted a server.
            cluster.servers = own_servers(file, topology, credentials)
            name = await FAULTS[fault.verb](cluster, fault, deadline)
    return _result(cluster, fault, name, deadline)


@contextmanager
def _explain_errors(cluster: LocalCluster, fault: Fault, deadline: Deadline) -> Iterator[None]:
    """Turn a timeout or an OSError into a ClusterbootError. Add the result so far to any ClusterbootError."""
    try:  # nested, so that the errors raised by the inner handlers get the result too
        try:
            yield
        except (TimeoutError, Interrupted) as error:
            # A timeout arrives as Interrupted if settings could not be reverted afterward. The error then
            # carries the problems of that revert. Before the deadline, Interrupted is not a timeout.
            if isinstance(error, Interrupted) and not deadline.expired:
                raise
            limit = duration(deadline.seconds)
            message = f"'{fault.verb}' did not finish within {limit}: {cluster.waiting_for}."
            hint = "allow more time with --timeout, or see what is wrong:"
            timeout_problem = not_ready("out-of-time", message, hint=hint, commands=(STATUS,))
            revert_problems = error.problems if isinstance(error, Interrupted) else ()
            raise OutOfTime(timeout_problem, *revert_problems) from None
        except OSError as error:
            message = f"the servers' directory cannot be used: {os_error_text(error)}."
            raise UsageError.of("state-folder", message, hint="free up space, then retry") from None
    except ClusterbootError as error:
        error.partial_result = _result(cluster, fault, name=None, deadline=deadline)
        raise


def _result(cluster: LocalCluster, fault: Fault, name: str | None, deadline: Deadline) -> FaultResult:
    address = next((node.address for node in cluster.topology.nodes if node.name == name), None)
    return FaultResult(
        verb=fault.verb,
        node=name,
        address=address,
        changed=cluster.changed,
        seconds=deadline.elapsed,
        warnings=tuple(cluster.warnings),
    )
