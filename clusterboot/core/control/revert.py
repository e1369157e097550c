"""Reverts the settings that a run changed on nodes, both after a normal run and after a killed one.

The only input that this needs is each node's mark. The mark is a number that stores the node's original
values (`nodes.borrowed`).

The order matters: if elections came back on while timeouts are low, a replica would replace a primary that is
merely slow. So there are three steps:

1. Wait briefly until the cluster is stable, which means that no node reports failing slots.
2. Revert the timeouts.
3. Revert each node's other settings in one command. For a replica, first wait until no node reports its
   primary as failing. This wait is limited to twice the node timeout. A primary that is still failing after
   that time is dead and should fail over.

A run may also have turned off a live node's elections or stale reads until the node has its shard's data.
Step 3 then waits for that node's sync too. It waits up to twice the node timeout for the sync to start, and
keeps waiting while the data arrives.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from clusterboot.core.nodes import borrowed
from clusterboot.core.nodes.borrowed import NODE_TIMEOUT, Settings, decode_mark, mark_repair_values
from clusterboot.core.nodes.parsing import parse_fields, parse_nodes
from clusterboot.core.nodes.views import Peer, to_int
from clusterboot.errors import NodeFailed
from clusterboot.wire.ask import (
    CLUSTER_INFO,
    CLUSTER_NODES,
    INFO_REPLICATION,
    Asker,
    as_text,
    now,
    with_distance,
)
from clusterboot.wire.replies import Command, Rejected, Reply, as_list, parse_config

# Appears in the error reply of every server that accepts only one setting per command.
_ARITY_ERROR = "number of arguments"


class Configurator:
    """Reads and sets a node's `borrowed.SETTINGS` in one step, all or nothing.

    Redis 7.0 and later accept several settings in one CONFIG GET or CONFIG SET. Older servers accept only one
    setting per command, so the commands are wrapped in MULTI and EXEC to keep other clients out. If an older
    server rejects one setting, it still applies the others, and this class then rolls them back. If the ACL
    user is not allowed to run MULTI, the commands run one by one.
    """

    def __init__(self, fleet: Asker) -> None:
        self._fleet = fleet
        self._old_servers: set[str] = set()  # nodes that accept only one setting per command

    async def read(
        self, name: str, *more: Command, ahead: Sequence[Command] = ()
    ) -> tuple[dict[str, str], list[Reply]]:
        """Return a node's settings, and the replies to any extra commands. Raises like `Asker.ask`.

        The commands in `ahead` are sent before the settings are read, and those in `more` afterward.
        """
        is_old = name in self._old_servers
        gets: Sequence[Command]
        if is_old:
            gets = _in_transaction([("CONFIG", "GET", setting) for setting in borrowed.SETTINGS])
        else:
            gets = [("CONFIG", "GET", *borrowed.SETTINGS)]
        replies = await self._fleet.ask(name, *ahead, *gets, *more)
        gets_start = len(ahead)
        gets_end = gets_start + len(gets)
        get_replies = replies[gets_start:gets_end]
        extra_replies = replies[:gets_start] + replies[gets_end:]
        if not is_old and _is_arity_error(get_replies[0]):
            self._old_servers.add(name)
            return await self.read(name, *more)  # without `ahead`, which has been sent already
        return _parse_settings(get_replies), extra_replies

    async def write(self, name: str, settings: Mapping[str, str]) -> tuple[dict[str, str], str | None]:
        """Set `settings`; return all current values, and the reason if the change failed (otherwise None).

        Until `read` shows otherwise, a node is assumed to run Redis 7.0 or later. Raises like `Asker.ask`.
        """
        before: Mapping[str, str] = {}  # stays empty for newer servers, which never need a rollback
        sets: Sequence[Command]
        if name in self._old_servers:
            before, _ = await self.read(name)
            sets = _set_commands(settings)
        else:
            words = []
            for key, value in settings.items():
                words += [key, value]
            sets = [("CONFIG", "SET", *words)]
        # Send the CONFIG SETs and read the settings back. Only those values show whether it worked.
        # `replies` has the replies to the CONFIG SETs, and only adds detail to the reason for a failure.
        current, replies = await self.read(name, ahead=sets)
        wrong = next((key for key, value in settings.items() if current.get(key) != value), None)
        if wrong is None:
            return current, None
        # Find the values that this call changed. Leave alone any that a user set at the same moment.
        applied = []
        for key, value in settings.items():
            was_different = key in before and before[key] != value
            if was_different and current.get(key) == value:
                applied.append(key)
        if applied:
            # An older server applied only some of the settings. Roll them back in reverse order, so that the
            # mark is rolled back last.
            rollback = {key: before[key] for key in reversed(applied)}
            current, _ = await self.read(name, ahead=_set_commands(rollback))
        reason = f"{name} rejected CONFIG SET {wrong}"
        error_reply = next((reply for reply in replies if isinstance(reply, Rejected)), None)
        if error_reply:
            reason += f": {error_reply}"
        return current, reason


def _is_arity_error(reply: Reply) -> bool:
    return isinstance(reply, Rejected) and _ARITY_ERROR in reply.lower()


def _set_commands(settings: Mapping[str, str]) -> tuple[Command, ...]:
    return _in_transaction([("CONFIG", "SET", key, value) for key, value in settings.items()])


def _in_transaction(commands: Sequence[Command]) -> tuple[Command, ...]:
    return (("MULTI",), *commands, ("EXEC",))


def _parse_settings(replies: Sequence[Reply]) -> dict[str, str]:
    """Return the settings in CONFIG GET replies, including replies nested in an EXEC reply."""
    answers: list[Reply] = []
    for reply in replies:
        answers.append(reply)
        answers.extend(as_list(reply))
    config = parse_config(*answers)
    return {key: value for key, value in config.items() if key in borrowed.SETTINGS}


# Max seconds to wait for the cluster to be stable while timers are low.
STABLE_WAIT_SECONDS = 1.5
# The shortest pause between two polls of the nodes.
_MIN_POLL_SECONDS = 0.1
# The longest pause between queries to silent nodes.
_MAX_POLL_SECONDS = 1.0
# Seconds to wait for a reply in a small cluster. See `_ANSWERS_PER_SECOND` for a large one.
_ANSWER_SECONDS = 1.0
# Seconds to wait for a node that did not answer last time, while other nodes are waiting to be reverted.
_SILENT_SECONDS = 0.3
# The reply timeout grows with the cluster, by one second for this many nodes. A busy machine receives about
# this many replies per second.
_ANSWERS_PER_SECOND = 200
# The pause between polls grows too, by one second for this many nodes.
_NODES_PER_PAUSE_SECOND = 500
# Max seconds to wait for a sync that has started.
_MAX_SYNC_SECONDS = 3600.0
_FAIL_FLAGS = frozenset({"fail", "fail?"})


class _NodeState(NamedTuple):
    """What a node reported when it was last polled.

    `synced` is true if the node's link to its primary is up. It is also true for a primary, and for a node
    that does not report the link. `receiving` means that the node's full sync has started. `stable` means
    that the node sees no failing slots. `down` means that it knows of slots, but rejects clients. `peers` is
    empty unless the poll included CLUSTER NODES.
    """

    settings: Settings
    synced: bool
    receiving: bool
    stable: bool
    down: bool
    peers: tuple[Peer, ...]

    @property
    def saved_values(self) -> Settings | None:
        return decode_mark(self.settings)

    @property
    def me(self) -> Peer | None:
        return next((peer for peer in self.peers if peer.myself), None)


class Reverter:
    """One attempt to revert the settings on all nodes that have a mark.

    `reverted` lists the nodes that have their original values again. `not_reverted` has the other nodes, each
    with the reason. Both are valid at any time, even after `run` is canceled. `waited` is true if `run` had
    to wait for a node, for example because the cluster was not stable.
    """

    def __init__(
        self,
        fleet: Asker,
        names: Iterable[str],
        lowered: Mapping[str, Settings] | None = None,
        *,
        after_sync: bool = True,
    ) -> None:
        """Prepare to revert the nodes in `names`.

        `lowered` has the original values of each node that this run has lowered. They are needed if a node
        loses its mark. If `after_sync` is false, nodes are reverted without waiting for their syncs.
        """
        self._after_sync = after_sync
        self._lowered = dict(lowered or {})
        self._fleet = fleet
        self._config = Configurator(fleet)
        self.names = tuple(names)
        self._reply_seconds = max(_ANSWER_SECONDS, len(self.names) / _ANSWERS_PER_SECOND)
        self._pause_seconds = max(_MIN_POLL_SECONDS, len(self.names) / _NODES_PER_PAUSE_SECOND)
        self._states: dict[str, _NodeState] = {}
        self._unreachable: dict[str, str] = {}  # the reason, by node
        self._timed_out: set[str] = set()
        self._rejections: dict[str, str] = {}  # why a CONFIG SET failed, by node
        self._has_polled = False
        self.waited = False
        self.reverted: list[str] = []

    @property
    def not_reverted(self) -> dict[str, str]:
        """The nodes that are not known to be reverted, with the reason."""
        if not self._has_polled:
            # The first poll was cut short, so report all nodes as not reverted. Start with the nodes that are
            # known to be lowered.
            pending_first = [*self._pending(), *self.names]
            return dict.fromkeys(pending_first, "time ran out")
        unsynced = self._unsynced_nodes()
        reasons = {}
        for name in self._pending():
            if name in self._rejections:
                reasons[name] = self._rejections[name]
            elif name in unsynced:
                reasons[name] = f"{name} has not finished its sync"
            else:
                reasons[name] = "a primary is failing or was failing a moment ago"
        return reasons | self._unreachable

    @property
    def any_down(self) -> bool:
        """Whether a node rejected clients in the last poll.

        With a low timeout, a short stall of its peers puts a primary in the minority. It then rejects clients
        for up to five seconds, although nothing is flagged as failing any longer.
        """
        return any(state.down for state in self._states.values())

    async def run(self, *, stable_wait: float = STABLE_WAIT_SECONDS, retry_seconds: float = 0.0) -> None:
        """Revert all marked nodes; return when none are left or when waiting longer would not help.

        Waits up to `stable_wait` seconds for a stable cluster before reverting timeouts. Then keeps trying
        for twice the longest node timeout. If a node does not answer, keeps trying for at least
        `retry_seconds`. Never raises.
        """
        start = now()
        await self._poll(self.names)
        await self._wait_for_any_answer(until=start + retry_seconds)
        await self._wait_until_stable(start, max_seconds=stable_wait)
        dead_at = None  # from this time on, a primary that is still failing counts as dead
        pause = self._pause_seconds
        while self._pending() or self._unreachable:
            await self._revert(self.names, borrowed.timeout_to_revert)
            if dead_at is None:  # the first round: the time counts from when the timeouts were reverted
                # Servers clear a live primary's fail flag after twice the node timeout
                # (clearNodeFailureIfNeeded). So a primary that keeps the flag for longer is dead.
                dead_at = now() + 2 * self._longest_timeout() + 1.0
            # Any poll or revert may change what is pending, so `_pending` is called again each time.
            if self._pending():
                # `_safe_nodes` needs the peers only in an unstable cluster, to find the failing primaries.
                await self._poll(self.names, with_peers=not self._is_stable())
            safe = self.names if now() >= dead_at else self._safe_nodes()
            may_wait_for_syncs = now() < start + _MAX_SYNC_SECONDS
            receiving = self._receiving_nodes() if may_wait_for_syncs else set()
            due = [name for name in safe if name not in receiving]
            await self._revert(due, borrowed.values_to_revert)
            if now() >= dead_at and not receiving:
                should_retry_silent_nodes = bool(self._unreachable) and now() < start + retry_seconds
                if not should_retry_silent_nodes:
                    return
            if self._pending():
                pause = self._pause_seconds
                to_poll = self.names
            elif self._unreachable:
                # Once only silent nodes are left, query only those, at growing intervals.
                pause = min(1.5 * pause, _MAX_POLL_SECONDS)
                to_poll = tuple(self._unreachable)
            else:
                return
            self.waited = True
            await asyncio.sleep(pause)
            await self._poll(to_poll)

    async def _wait_for_any_answer(self, until: float) -> None:
        """Poll until a node answers. Only the nodes know their timeouts, on which all later waits depend."""
        pause = self._pause_seconds
        while self._unreachable and not self._states and now() < until:
            self.waited = True
            await asyncio.sleep(pause)
            pause = min(1.5 * pause, _MAX_POLL_SECONDS)
            await self._poll(self.names)

    async def _wait_until_stable(self, start: float, max_seconds: float) -> None:
        """Poll until the cluster is stable or nothing is left to revert, up to `max_seconds` from `start`."""
        while self._pending() and not self._is_stable():
            if now() - start >= max_seconds:
                return
            self.waited = True
            await asyncio.sleep(self._pause_seconds)
            await self._poll(self.names)

    def _pending(self) -> list[str]:
        """The nodes that answer and still have something to revert."""
        still_lowered = self._lowered.keys() - set(self.reverted)
        pending = []
        for name, state in self._states.items():
            has_mark = state.saved_values is not None
            if has_mark or name in still_lowered:
                pending.append(name)
        return pending

    def _longest_timeout(self) -> float:
        """The longest original timeout of any marked node, in seconds."""
        timeouts = []
        for state in self._states.values():
            saved = state.saved_values
            if saved is not None:
                original = {**state.settings, **saved}
                timeouts.append(to_int(original.get(NODE_TIMEOUT, "")) / 1000)
        return max(timeouts, default=0.0)

    def _is_stable(self) -> bool:
        return not self._unreachable and all(state.stable for state in self._states.values())

    def _safe_nodes(self) -> Collection[str]:
        """The nodes whose elections can be turned back on.

        Such a node is not waiting for its shard's data, and is not the replica of a failing primary.
        """
        unsynced = self._unsynced_nodes()
        # Unlike `_is_stable`, this considers only the nodes that answer.
        if all(state.stable for state in self._states.values()):
            return [name for name in self.names if name not in unsynced]
        failing = set()
        for state in self._states.values():
            for peer in state.peers:
                if peer.flags & _FAIL_FLAGS:
                    failing.add(peer.id)
        safe = []
        for name, state in self._states.items():
            me = state.me  # None if the node's peers are unknown, and then it does not count as safe
            if name in unsynced or me is None:
                continue
            has_failing_primary = me.is_replica and me.primary_id in failing
            if not has_failing_primary:
                safe.append(name)
        return safe

    def _unsynced_nodes(self) -> set[str]:
        """The nodes whose elections or stale reads must stay off, because their sync has not finished."""
        if not self._after_sync:
            return set()
        unsynced = set()
        for name, state in self._states.items():
            if not state.synced and borrowed.is_pinned_until_synced(state.settings):
                unsynced.add(name)
        return unsynced

    def _receiving_nodes(self) -> set[str]:
        return {name for name in self._unsynced_nodes() if self._states[name].receiving}

    async def _poll(self, names: Iterable[str], *, with_peers: bool = False) -> None:
        """Query the nodes' settings and whether anything is failing, and then repair any lost marks.

        `with_peers` adds CLUSTER NODES to the query.
        """
        more: list[Command] = [INFO_REPLICATION, CLUSTER_INFO]
        if with_peers:
            more.append(CLUSTER_NODES)

        async def ask(name: str) -> None:
            try:
                async with asyncio.timeout(self._time_limit(name)):
                    settings, replies = await self._config.read(name, *more)
                self._states[name] = _parse_state(settings, *replies)
                self._unreachable.pop(name, None)
            except NodeFailed as error:
                reason = error.problems[0].message.removesuffix(".")
                self._record_silent(name, reason)
            except TimeoutError:
                self._timed_out.add(name)
                self._record_silent(name, f"{name} does not answer")

        await asyncio.gather(*(ask(name) for name in names))
        self._has_polled = True
        await self._repair_marks()

    def _time_limit(self, name: str) -> float | None:
        """Return the seconds that a request to a node may take, or None for the usual limits of `Asker.ask`.

        The limits are short, so that a stopped node does not hold up the others. But a node that is merely
        slow would never meet them, so it gets the usual time once it has timed out.
        """
        if name in self._unreachable and self._pending():
            return with_distance(self._fleet, _SILENT_SECONDS)
        if name in self._timed_out:
            return None
        return with_distance(self._fleet, self._reply_seconds)

    async def _repair_marks(self) -> None:
        """Repair the mark of each node that this run has lowered, if that mark is no longer valid."""
        remaining = self._states.keys() - set(self.reverted)
        unmarked = {}  # the original values of each node that has lost its mark
        repairs = {}  # the values to set on each such node
        for name in self._lowered.keys() & remaining:
            state = self._states[name]
            if state.saved_values is None:
                unmarked[name] = self._lowered[name]
                repairs[name] = mark_repair_values(self._lowered[name], state.settings)
        await self._write(repairs)
        # Count a node as reverted if it has no lowered values left, for example because it has restarted.
        for name, original in unmarked.items():
            if name not in self.reverted and borrowed.is_reverted(original, self._states[name].settings):
                self.reverted.append(name)

    def _record_silent(self, name: str, reason: str) -> None:
        self._unreachable[name] = reason
        # Discard the node's last state, because it may have been restarted.
        self._states.pop(name, None)

    async def _revert(self, names: Iterable[str], select: Callable[[Settings], Settings]) -> None:
        """On each node that answers, set the values that `select` returns for its current settings."""
        wanted = {name: select(self._states[name].settings) for name in names if name in self._states}
        await self._write(wanted)

    async def _write(self, wanted: Mapping[str, Settings]) -> None:
        """Set each node's wanted values, if it has any, and record the outcome."""

        async def write(name: str, values: Settings) -> None:
            try:
                async with asyncio.timeout(self._time_limit(name)):
                    settings, rejection = await self._config.write(name, values)
            except (NodeFailed, TimeoutError):
                return  # the next poll shows which values were set
            if rejection is not None:
                self._rejections[name] = rejection
            self._states[name] = self._states[name]._replace(settings=settings)
            # The node is reverted once its mark is gone.
            if decode_mark(settings) is None and rejection is None:
                self.reverted.append(name)

        writes = [write(name, values) for name, values in wanted.items() if values]
        await asyncio.gather(*writes)


def _parse_state(settings: Settings, replication: Reply, cluster: Reply, nodes: Reply = "") -> _NodeState:
    """Return a node's state from its replies. An unknown cluster state does not count as stable."""
    fields = parse_fields(replication, cluster)
    synced = fields.get("master_link_status", "up") == "up"
    receiving = fields.get("master_sync_in_progress") == "1"
    failing = fields.get("cluster_slots_pfail", "0") != "0" or fields.get("cluster_slots_fail", "0") != "0"
    stable = "cluster_state" in fields and not failing
    down = fields.get("cluster_state") == "fail" and to_int(fields.get("cluster_slots_assigned", "")) > 0
    try:
        peers = parse_nodes(as_text(nodes))
    except ValueError:
        peers = ()
    return _NodeState(
        settings=settings, synced=synced, receiving=receiving, stable=stable, down=down, peers=peers
    )
