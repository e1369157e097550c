"""Kills, pauses, restarts and resumes servers, without losing a write that a server has acknowledged.

Clients see a crash or a hang. But first the server stops taking writes, lets its replicas catch up, and saves
its keys. So a test's outcome does not depend on timing, and even a primary without a replica comes back with
all its keys.

A server that has died without such a fault may come back empty. If it was a primary, a replica is promoted
before the server starts. Otherwise the replica would sync from the empty primary and lose its keys.
"""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial

from clusterboot.base.causes import Cause
from clusterboot.core.control.replica_wait import wait_for_replicas
from clusterboot.core.nodes.views import View, Views, to_int
from clusterboot.errors import NodeFailed, Problem, warning
from clusterboot.local.own_servers import OwnServer, Saved
from clusterboot.local.server import is_listening, unsaved_problem
from clusterboot.testing.faults import shards
from clusterboot.testing.faults.cluster import POLL_SECONDS, LocalCluster, impossible
from clusterboot.testing.faults.roles import PAUSE_WRITES, UNPAUSE, take_over
from clusterboot.wire.ask import ask_all, ask_or_raise, poll_while
from clusterboot.wire.replies import Reply

# A server that does not answer within this many seconds counts as stuck.
_ANSWER_SECONDS = 2.0
# The time limit for one SAVE, and also for waiting until another save has finished.
_SAVE_SECONDS = 30.0


async def kill(cluster: LocalCluster, server: OwnServer) -> None:
    """Kill a server, and return once its port is closed."""
    if server.state == "stopped":
        return
    await _save_and_signal(cluster, server, signal.SIGKILL)
    await _wait_for_exit(cluster, server)


async def _wait_for_exit(cluster: LocalCluster, server: OwnServer) -> None:
    endpoint = server.server.endpoint

    async def why_wait() -> str | None:
        has_exited = server.state == "stopped" and not is_listening(*endpoint)
        return None if has_exited else f"{server.name} has not exited"

    await cluster.wait(why_wait)


async def pause(cluster: LocalCluster, server: OwnServer) -> None:
    """Suspend a server's process. Its connections stay open, and get no replies."""
    if server.state == "stopped":
        raise impossible(f"{server.name} is stopped, so it cannot be paused.", "restart it first")
    await _save_and_signal(cluster, server, signal.SIGSTOP)

    async def why_wait() -> str | None:
        return f"{server.name} is still running" if server.state == "running" else None

    await cluster.wait(why_wait)


async def _save_and_signal(cluster: LocalCluster, server: OwnServer, signum: int) -> None:
    """Save a server's keys if it is running, then signal it. Raises NodeFailed if a kill would lose keys."""
    try:
        if server.state == "running":
            server.note_saved(None)  # the server may have taken writes since any earlier save
            save_problem = None  # stays None if the server is stuck
            with _unless_stuck():
                save_problem = await _save_keys(cluster, server)
            if save_problem and signum == signal.SIGKILL:
                raise NodeFailed(save_problem)
    except BaseException:
        await _unpause_writes(cluster, [server.name])
        raise
    cluster.changed = True
    server.signal(signum)


@contextmanager
def _unless_stuck() -> Iterator[None]:
    """Skip the rest of the block if a server is busy or silent, so that a stuck server can be stopped."""
    try:
        yield
    except TimeoutError:
        pass
    except NodeFailed as error:
        if any(problem.cause not in Cause.MAY_CLEAR for problem in error.problems):
            raise


async def _save_keys(cluster: LocalCluster, server: OwnServer) -> Problem | None:
    """Pause a server's writes and save its keys. Return a problem if the keys still exist only in memory."""
    name = server.name
    async with asyncio.timeout(_ANSWER_SECONDS):
        # Pause writes even on a replica, because the replica may be promoted at any moment.
        await ask_or_raise(cluster.fleet, name, PAUSE_WRITES)
    look = await cluster.look([name])
    view = look.all_views[name]
    has_copy = await _wait_for_copy(cluster, view)
    reply = await _send_save(cluster, name)
    if reply == "OK":
        history = view.info.get("master_replid", "0")
        offset = to_int(view.info.get("master_repl_offset", "0"))
        server.note_saved(Saved(history=history, offset=offset))
    is_on_disk = server.saved_offset is not None or server.server.keeps_data
    if is_on_disk or has_copy or not view.key_count:
        return None
    hint = f"free up space in {server.directory}, or allow SAVE; to lose the keys, kill the process yourself"
    return unsaved_problem(name, "saving failed and no replica has them, so it was not killed", hint=hint)


async def _wait_for_copy(cluster: LocalCluster, view: View) -> bool:
    """Let a server's replicas catch up. Return whether another running server is known to have its keys."""
    with suppress(NodeFailed, TimeoutError):
        async with asyncio.timeout(_ANSWER_SECONDS):
            views = (await cluster.look()).views
        if not view.me.is_replica:
            await wait_for_replicas(cluster.fleet, view, views)
        has_running_primary = view.me.primary_id in views.name_by_id
        has_synced_replica = any(other.in_sync and other.me.primary_id == view.id for other in views.values())
        return has_running_primary or has_synced_replica
    return False


async def _send_save(cluster: LocalCluster, name: str) -> Reply:
    """Send SAVE, and repeat it for a limited time while another save is running. Return the last reply."""
    reply: Reply = None

    async def is_blocked_by_other_save() -> bool:
        """Send SAVE once, and return whether the server rejected it because a save is running."""
        nonlocal reply
        [reply] = await cluster.fleet.ask(name, ("SAVE",), timeout=_SAVE_SECONDS)
        return "in progress" in str(reply)

    await poll_while(is_blocked_by_other_save, seconds=_SAVE_SECONDS, pause=POLL_SECONDS)
    return reply


async def _unpause_writes(cluster: LocalCluster, names: Collection[str]) -> None:
    await ask_all(names, lambda name: cluster.fleet.ask(name, UNPAUSE))


async def resume(cluster: LocalCluster, server: OwnServer) -> None:
    """Let a paused server continue, and return once it has rejoined."""
    if server.state == "stopped":
        raise impossible(f"{server.name} is stopped, so it cannot be resumed.", "restart it instead")
    if server.saved_offset is not None:  # only then may `revive` restart the server instead of resuming it
        look = await cluster.look()
        _check_shard(cluster, server, look.views)
    await revive(cluster, paused=[server])


async def restart(cluster: LocalCluster, server: OwnServer) -> None:
    """Start a server, after killing it if necessary, and return once it has rejoined."""
    if server.state == "running":
        await kill(cluster, server)
    if server.state == "stopped":
        server.check_ports()
    look = await cluster.look()
    _check_shard(cluster, server, look.views)
    # Kill a paused server only after the check above has shown that the server may start again. If the server
    # is already stopped, `kill` does nothing.
    await kill(cluster, server)
    await revive(cluster, stopped=[server])


def _check_shard(cluster: LocalCluster, server: OwnServer, views: Views) -> None:
    """Raise Refused if bringing back `server` would lose keys that a paused or stopped server may have."""
    own_line = cluster.saved_line(server.name)
    if own_line is None:
        return
    for name in cluster.names_in("paused", "stopped"):
        other = cluster.servers[name]
        other_line = cluster.saved_line(name)
        if other_line is None or other is server:
            continue
        has_keys = other.state == "paused" or other.has_keys_on_disk
        is_replica_with_keys = other_line.primary_id == own_line.id and has_keys
        if is_replica_with_keys and server.saved_offset is None:
            message = f"{server.name} stopped without saving, and its replica {name}, which is "
            message += f"{other.state}, would lose its keys by copying it."
            raise impossible(message)
        # Refuse if `other` has replaced `server` and no running node knows that. No node could then tell
        # `server` about its successor, so `server` would serve its old keys.
        if shards.replaces(other_line, own_line) and not shards.knows_claim(views, other_line):
            raise impossible(
                f"{server.name} has older keys than {name}, which replaced it and is {other.state}."
            )


async def revive(
    cluster: LocalCluster, *, paused: Sequence[OwnServer] = (), stopped: Sequence[OwnServer] = ()
) -> None:
    """Resume the `paused` servers and start the `stopped` ones, and return once all have rejoined."""
    try:
        async with cluster.quick_syncs() as extend_quick_syncs:
            if paused:
                killed = await _resume(cluster, paused)
                stopped = [*stopped, *killed]  # from here on, every server that has to be started
                await extend_quick_syncs()
            line_by_name = {server.name: cluster.saved_line(server.name) for server in stopped}
            unsaved = {server.name for server in stopped if server.saved_offset is None}
            for names in shards.start_order(line_by_name, unsaved):
                servers = [cluster.servers[name] for name in names]
                await _start(cluster, servers, extend_quick_syncs)
            await cluster.settle_for_clients()
    finally:
        # Clear the record of saved keys only at the end, and only for servers that are still running. A
        # server may answer and then exit, for example on a full disk.
        for server in stopped:
            if server.state == "running":
                server.note_saved(None)
    for server in (*paused, *stopped):
        if server.state == "running":
            server.discard_old_keys()


async def _resume(cluster: LocalCluster, servers: Sequence[OwnServer]) -> list[OwnServer]:
    """Resume servers. Return the servers that had to be killed instead, which the caller must start.

    A server is killed if it has missed too much, or if it hangs after it is resumed. A restart is safer,
    because a restarted server gets only current bus messages and cannot be elected until it has synced. A
    resumed server reads the bus messages that queued up during its pause. Redis 8.10 can loop forever on
    those messages if another shard has failed over twice in that time.
    """
    views = (await cluster.look()).views
    killed = [server for server in servers if _is_outdated(cluster, server, views)]
    for server in killed:
        await kill(cluster, server)

    async def kill_if_hung(problem: Problem) -> None:
        """Kill a resumed server that stays silent and has saved its keys, and add it to `killed`."""
        server = cluster.servers[problem.node or ""]
        is_hung = problem.cause is Cause.SILENT and server in servers
        # A kill loses nothing here. The server's writes are still paused, so its saved keys are current.
        if is_hung and server.saved_offset is not None:
            server.signal(signal.SIGKILL)
            await _wait_for_exit(cluster, server)
            killed.append(server)

    line_by_name = {
        server.name: cluster.saved_line(server.name) for server in servers if server not in killed
    }
    try:
        # No server counts as unsaved here, because a paused server still has its keys in memory.
        for names in shards.start_order(line_by_name, unsaved=()):
            for name in names:
                server = cluster.servers[name]
                if server.state == "paused":
                    cluster.changed = True
                server.signal(signal.SIGCONT)
            # Let the nodes agree before writes are unpaused. A primary that was replaced must learn that it
            # is now a replica before it runs the writes that have queued up.
            await cluster.settle(shards.disagreement, on_away=kill_if_hung)
    finally:
        running = [server for server in servers if server.state == "running"]
        for server in running:
            server.note_saved(None)
        await _unpause_writes(cluster, [server.name for server in running])
    return killed


def _is_outdated(cluster: LocalCluster, server: OwnServer, views: Views) -> bool:
    """Return whether a paused server has missed too much to resume safely."""
    own_line = cluster.saved_line(server.name)
    saved = server.saved
    if own_line is None or saved is None or server.state != "paused":
        return False
    # The server is outdated if its shard has failed over twice. The server would first follow the wrong node,
    # and Redis 8 would then treat that node as a primary.
    successors = (view for view in views.primaries if shards.replaces(view.me, own_line))
    # master_replid2 is the replication ID that a node had before it was promoted.
    if any(view.info.get("master_replid2") != saved.history for view in successors):
        return True
    # The server is also outdated if it lacks writes that exist only on a paused or stopped server. Without
    # those writes, it must not serve clients or be elected.
    for name in cluster.names_in("paused", "stopped"):
        other_line = cluster.saved_line(name)
        other_offset = cluster.servers[name].saved_offset
        if other_line is None or other_offset is None or shards.was_replaced(views, other_line):
            continue
        is_primary_ahead = other_line.id == own_line.primary_id and other_offset > saved.offset
        if shards.replaces(other_line, own_line) or is_primary_ahead:
            return True
    return False


async def _start(
    cluster: LocalCluster, servers: Sequence[OwnServer], extend_quick_syncs: Callable[[], Awaitable[None]]
) -> None:
    """Start servers. If a server is still a primary and a replica has its keys, promote the replica first."""
    views = await cluster.settle(shards.disagreement)
    for server in servers:
        replaced = await _replace_if_needed(cluster, server, views)
        if replaced:
            # Wait until the nodes agree, because the next takeover needs to know the epoch of this one.
            views = await cluster.settle(partial(_unreplaced_reason, cluster, server))
    cluster.changed = True
    for server in servers:
        server.start()

    async def why_wait() -> str | None:
        silent = [server.name for server in servers if server.is_starting()]
        return f"{silent[0]} does not answer" if silent else None

    await cluster.wait(why_wait)
    await extend_quick_syncs()


async def _replace_if_needed(cluster: LocalCluster, server: OwnServer, views: Views) -> bool:
    """Promote a stopped server's replica if that is needed or saves time. Return whether one was promoted."""
    line = cluster.saved_line(server.name)
    if line is None or not line.slots or shards.was_replaced(views, line):
        return False
    # Even a saved primary is normally replaced, because a server that starts as a primary rejects commands
    # for 2 s. The exception is a saved primary with half-moved slots, because only it knows of those slots.
    if line.has_open_slots and server.saved_offset is not None:
        return False
    replica = shards.successor(views, line.id, server.saved_offset, has_files=server.has_keys_on_disk)
    if replica:
        await take_over(cluster, replica)
    replica_is_current = replica is not None and shards.has_followed(replica)
    if not server.has_all_keys_on_disk and not replica_is_current:
        _warn_of_unsaved_keys(cluster, server, replica)
    return replica is not None


def _warn_of_unsaved_keys(cluster: LocalCluster, server: OwnServer, promoted: View | None) -> None:
    if promoted:
        outcome = f"its replica {promoted.name} may have old values and deleted keys"
    elif server.has_keys_on_disk:
        outcome = "its last snapshot may have old values and deleted keys"
    else:
        outcome = "no replica had them"
    message = f"{server.name} had stopped without saving its keys, and {outcome}."
    hint = "stop a server with the fault 'kill', which saves its keys first"
    cluster.warnings.append(warning("started-without-keys", message, server.name, hint=hint))


def _unreplaced_reason(cluster: LocalCluster, server: OwnServer, views: Views) -> str | None:
    """Return why the takeover from the stopped `server` is not complete yet, or None."""
    line = cluster.saved_line(server.name)
    followers = shards.replicas_of(views, line.id) if line else []
    if followers:
        return f"{followers[0].name} still follows {server.name}"
    return shards.disagreement(views)
