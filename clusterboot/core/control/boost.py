"""Changes ("borrows") node settings for the duration of a run, and reverts them at the end.

The boost lowers timers while a cluster forms. In a live cluster, a run instead overrides ("pins") settings on
single nodes, for example to turn off elections (`nodes.borrowed`). Each node stores its original values in a
number, the mark, so any later run can `revert` the settings. If this process is killed, a helper process
reverts them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from math import inf
from statistics import median
from typing import Protocol

from clusterboot.core.control.boost_problems import (
    no_helper_warning,
    not_borrowed_warning,
    not_reverted_problem,
    reverted_for_others_warning,
    unknown_value_warning,
)
from clusterboot.core.control.revert import Configurator, Reverter
from clusterboot.core.nodes import borrowed, timeouts
from clusterboot.core.nodes.borrowed import BARRIER, DISKLESS_LOAD, NODE_TIMEOUT, Settings, decode_mark
from clusterboot.core.nodes.views import View, Views, to_int
from clusterboot.core.results import BoostReport
from clusterboot.errors import NodeFailed, Problem
from clusterboot.wire.ask import (
    ANSWER_SECONDS,
    CLUSTER_INFO,
    FAST_POLL_SECONDS,
    Asker,
    as_text,
    now,
    poll_while,
    with_distance,
)

# Max seconds for `skip` to revert settings in a live cluster, if an interrupted run left them lowered.
_EARLY_REVERT_SECONDS = 5.0
# Max seconds for `_set_timeout` to change the timeout of a node that is already lowered.
_SET_TIMEOUT_SECONDS = 5.0
# Max seconds for a new primary to keep its low timeout.
_REJOIN_WAIT_SECONDS = 0.3
# `_set_timeout` returns this if the node rejected the timeout, or if the node had to be left unchanged.
_TIMEOUT_NOT_SET = 0


class Helper(Protocol):
    """A process that reverts settings if this process dies first (`helper_client.HelperClient`)."""

    async def start(self) -> None:
        """Start the helper if necessary, and wait until it is ready. Raises OSError if it cannot start."""

    def stop(self) -> None:
        """Stop the helper, because nothing is left to revert."""


class Boost:
    """Changes settings on nodes, and tracks the changes until they are reverted.

    `warnings` reports the settings that were reverted on behalf of another run, and the settings that could
    not be borrowed or reverted. `revert_problem` is set if any settings could not be reverted.
    """

    def __init__(self, fleet: Asker, names: Iterable[str], helper: Helper | None = None) -> None:
        """Without a `helper`, the settings stay lowered if this run is killed, until the next run."""
        self.fleet = fleet
        self._names = tuple(names)
        self._helper = helper
        self._configurator = Configurator(fleet)
        # The next three dicts hold original values, by node. `_lowered` has the nodes with lowered timers.
        # `_borrowed` has the live nodes with pinned settings. `_once_lowered` has the nodes that were lowered
        # and have since been reverted.
        self._lowered: dict[str, Settings] = {}
        self._borrowed: dict[str, Settings] = {}
        self._once_lowered: dict[str, Settings] = {}
        # The nodes that another run left lowered. The value is true while the node may still be lowered.
        self._left_lowered: dict[str, bool] = {}
        self._reverted: set[str] = set()
        self._low_values: dict[str, str] = {}  # the values of the lowered timers
        # The high timeout for large, busy or TLS clusters, or 0 if none is in use. A node gets this timeout
        # even if its original timeout is lower.
        self.high_timeout_ms = 0
        self._too_low: set[str] = set()  # nodes whose timeout may be below `high_timeout_ms`
        self._last_timeout: dict[str, str] = {}  # the timeout last set on each node
        self._reason: str | None = None  # for the report: why a node was not lowered, or not reverted
        self.warnings: list[Problem] = []
        self.revert_problem: Problem | None = None

    def adopt_lowered(self, views: Views) -> None:
        """Record the nodes that another run left lowered, so that this run reverts them."""
        for name in borrowed.lowered_nodes(views):
            self._left_lowered[name] = True

    @property
    def must_revert(self) -> bool:
        """Whether there is something to revert."""
        return self._has_own_changes() or any(self._left_lowered.values())

    def _has_own_changes(self) -> bool:
        """Whether this run has changed settings that it has not reverted yet."""
        return bool(self._lowered or self._borrowed)

    def handshake_seconds(self, minimum: float) -> float:
        """Return the lifetime of a handshake: `minimum` seconds, or longer once timeouts have been raised."""
        high_timeout_seconds = self.high_timeout_ms / 1000
        return max(minimum, borrowed.handshake_seconds(high_timeout_seconds))

    async def _start_helper(self) -> str | None:
        """Start the helper, if there is one. Return the reason if it cannot start, otherwise None."""
        try:
            if self._helper is not None:
                await self._helper.start()
        except OSError as error:
            return f"cannot start the helper process: {error.strerror or error}"
        return None

    async def lower(
        self, views: Mapping[str, View], *, linking: bool = True, tls_link_seconds: float = 0.0
    ) -> float:
        """Lower the timers on all nodes; return the node timeout now in effect, in seconds.

        A node that rejects the change keeps its original values and is named in the report. `linking` means
        that the nodes are about to open links to each other. Only then may they need a high timeout.
        For `tls_link_seconds`, see `timeouts.first_timeout`.
        """
        reason = await self._start_helper()
        if reason:
            self._reason = reason
            return max(view.node_timeout for view in views.values())
        linking_count = len(views) if linking else 0
        no_clients = all(view.no_clients for view in views.values())
        self._low_values = borrowed.boost_settings(linking_count, tls_link_seconds, no_clients=no_clients)
        timeout_for_links = int(self._low_values[NODE_TIMEOUT])
        timeout_ms = max(timeout_for_links, timeouts.timeout_for_distance(self.fleet.distance))
        self._low_values[NODE_TIMEOUT] = str(timeout_ms)
        # Distance alone never calls for nudges, which would set a timeout that is too low for it.
        self.high_timeout_ms = timeout_ms if timeouts.is_high(timeout_for_links) else 0
        start = now()

        async def lower_node(view: View) -> tuple[float, float]:
            node_timeout = await self._lower(view, self._lowered, timeout_ms)
            duration = now() - start
            return node_timeout, duration

        outcomes = await asyncio.gather(*(lower_node(view) for view in views.values()))
        in_effect = [node_timeout for node_timeout, _ in outcomes]
        durations = [duration for _, duration in outcomes]
        # If the nodes are slow, raise the timeout now, before they flag each other as failing. After that, a
        # higher timeout would only make the flags last longer.
        answer_seconds = timeouts.expected_answer_seconds(linking_count, median(durations))
        await self.adapt_timeouts(answer_seconds, away=())
        if not any(DISKLESS_LOAD in original for original in self._lowered.values()):
            del self._low_values[DISKLESS_LOAD]  # the report lists only what was changed
        # `in_effect` is from before `adapt_timeouts`, which may have raised the timeout.
        return max(*in_effect, self.high_timeout_ms / 1000)

    async def lower_again(self, views: Iterable[View]) -> None:
        """Lower the timers on nodes that have restarted; do nothing if no node was lowered."""
        if self._lowered:
            timeout_ms = int(self._low_values[NODE_TIMEOUT])
            await asyncio.gather(*(self._lower(view, self._lowered, timeout_ms) for view in views))

    async def _lower(self, view: View, originals: dict[str, Settings], timeout_ms: float) -> float:
        """Lower one node and record it in `originals`; return its node timeout now in effect, in seconds.

        `originals` is either `self._lowered` or `self._borrowed`.
        """
        try:
            # Read all values in one command and set them in one, because another run may be changing them.
            current, _ = await self._configurator.read(view.name)
            original = borrowed.original_timers(view, current)
            wanted = borrowed.lowered_values(original, timeout_ms, high=self.high_timeout_ms)
            if wanted is None:
                # Either a value does not fit into the mark, or the node does not show its timeout.
                key = borrowed.oversized_setting(original) or NODE_TIMEOUT
                value = original.get(key, "hidden")
                self._reason = f"{view.name} has {key} {value}, which a run cannot restore"
                return view.node_timeout
            self._last_timeout[view.name] = wanted[NODE_TIMEOUT]
            # Revert any pinned settings in the same command, because the new mark does not store them.
            wanted = borrowed.pins_to_revert(current) | wanted
            refused = await self._override(originals, view.name, original=original, wanted=wanted)
        except NodeFailed as error:
            self._reason = error.problems[0].message
            return view.node_timeout
        if refused:
            self._reason = refused
        is_lowered = view.name in originals  # `_override` removes a node on which nothing took effect
        if not is_lowered:
            return view.node_timeout
        return int(wanted[NODE_TIMEOUT]) / 1000

    async def _override(
        self, originals: dict[str, Settings], name: str, original: Settings, wanted: Settings
    ) -> str | None:
        """Set `wanted` on a node and save its `original` values in `originals`; return any error text."""
        # Record the values before sending, because the reply may be lost.
        originals[name] = original
        current, refused = await self._configurator.write(name, wanted)
        # Forget the node after an error only if nothing on it needs reverting. The error may only mean that
        # another client has just changed one value, and then the other values did take effect.
        if refused is not None and borrowed.is_reverted(original, current):
            del originals[name]
        return refused

    async def adapt_timeouts(self, answer_seconds: float, away: Iterable[str]) -> None:
        """Raise the timeouts if they are too low for nodes that take `answer_seconds` to answer.

        This also gives the high timeout to nodes that missed an earlier raise, and to nodes that still have
        the low timeout from `nudge`. The nodes in `away` are skipped.
        """
        if not self._lowered:
            return
        current_ms = int(self._low_values[NODE_TIMEOUT])
        raised_ms = timeouts.raised_timeout(current_ms, answer_seconds)
        if raised_ms:
            if raised_ms > self.high_timeout_ms:
                self._too_low |= self._lowered.keys()
            self.high_timeout_ms = raised_ms
            self._low_values[NODE_TIMEOUT] = str(raised_ms)
        due = self._too_low.intersection(self._lowered).difference(away)
        await self._set_timeouts(due, self.high_timeout_ms)

    async def nudge(self, names: Collection[str]) -> float | None:
        """Make nodes that have the high timeout ping all their peers, by lowering that timeout for a moment.

        Returns the seconds that this took, or None if no node was nudged.

        Pings spread the news of each node's role. But a node pings a peer only after half its timeout has
        passed without a sign of life from that peer. Gossip from other nodes counts as a sign of life
        (clusterProcessGossipSection renews pong_received). If the timeout is always low, all nodes keep
        vouching for each other this way, and a view can stay stale for minutes. A timeout that is low for
        only a moment does make the node send pings.
        """
        lowered = [name for name in names if name in self._lowered]
        if not lowered or not self.high_timeout_ms:
            return None
        # The lowering counts too: the first nodes already ping, and that slows down the lowering of the rest.
        start = now()
        await self._set_timeouts(lowered, timeouts.NUDGE_TIMEOUT_MS)
        self._too_low.update(lowered)  # so that `adapt_timeouts` retries a node that misses the raise below
        await asyncio.sleep(timeouts.NUDGE_SECONDS)
        await self._set_timeouts(lowered, self.high_timeout_ms)
        return now() - start

    async def relax_timeouts(self) -> float | None:
        """Quadruple the low timeouts, because a low timeout makes nodes lose links if they are short of CPU.

        Returns the resulting node timeout in seconds, or None if no timeout was raised.
        """
        if self.high_timeout_ms >= timeouts.BUSY_TIMEOUT_MS:
            return None
        if self.high_timeout_ms:  # it was chosen for the cost of TLS, and has turned out to be too low
            await self.adapt_timeouts(answer_seconds=inf, away=())
            return self.high_timeout_ms / 1000
        current_ms = int(self._low_values.get(NODE_TIMEOUT, "0"))
        relaxed_ms = timeouts.relaxed_timeout(current_ms)
        below_original = []
        for name, original in self._lowered.items():
            if to_int(original[NODE_TIMEOUT]) > current_ms:
                below_original.append(name)
        in_effect = await self._set_timeouts(below_original, relaxed_ms)
        if all(ms == _TIMEOUT_NOT_SET for ms in in_effect):  # also if no node was asked, or none answered
            return None
        self._low_values[NODE_TIMEOUT] = str(relaxed_ms)
        return max(in_effect) / 1000

    async def _set_timeouts(self, names: Collection[str], timeout_ms: int) -> list[int]:
        """Call `_set_timeout` for several nodes; return the results from those that answered."""
        in_effect = await asyncio.gather(*(self._set_timeout(name, timeout_ms) for name in names))
        answered = {name: ms for name, ms in zip(names, in_effect, strict=True) if ms is not None}
        self._too_low -= answered.keys()  # a node that answered is not retried, even if it was left unchanged
        return list(answered.values())

    async def lower_new_primaries(self, views: Iterable[View]) -> list[str]:
        """Lower all timers except the timeout on a live cluster's new primaries; return the lowered nodes.

        This prepares for `end_rejoin_delay`. These nodes are tracked and reverted like the nodes of `borrow`.
        """
        primaries = tuple(views)
        if not primaries:
            return []
        # `_lower` may overwrite `_reason`, but the report has to say why the boost itself was skipped.
        skip_reason = self._reason
        helper_error = await self._start_helper()
        if helper_error is None:
            # `inf` leaves the timeout at its original value, because `_lower` caps the timeout at that value.
            await asyncio.gather(*(self._lower(view, self._borrowed, timeout_ms=inf) for view in primaries))
        self._reason = skip_reason
        return [view.name for view in primaries if view.name in self._borrowed]

    async def end_rejoin_delay(self, name: str) -> bool:
        """Briefly lower a new primary's timeout, so that the node starts serving clients at its next check.

        The node checks every 100 ms (see `up/new_primaries`). Returns whether the timeout was lowered and
        then reverted.
        """
        original_ms = to_int(self._borrowed[name][NODE_TIMEOUT])
        lowered_ms = await self._set_timeout(name, borrowed.REJOIN_TIMEOUT_MS)
        reply_seconds = with_distance(self.fleet, _REJOIN_WAIT_SECONDS)

        async def is_down() -> bool:
            [reply] = await self.fleet.ask(name, CLUSTER_INFO, timeout=reply_seconds)
            return "cluster_state:ok" not in as_text(reply)

        with suppress(NodeFailed):
            await poll_while(is_down, seconds=_REJOIN_WAIT_SECONDS, pause=FAST_POLL_SECONDS)
        reverted_ms = await self._set_timeout(name, original_ms)
        # A missing reply (None) is not a rejection, because the node may well have set the low timeout.
        was_rejected = lowered_ms == _TIMEOUT_NOT_SET
        return reverted_ms == original_ms and not was_rejected

    async def _set_timeout(self, name: str, timeout_ms: int) -> int | None:
        """Set a node's timeout. Return the new timeout, `_TIMEOUT_NOT_SET`, or None if there is no reply.

        The node is changed only if its current timeout was set by a run. If it was not, another run may have
        reverted the node, and this run must not undo that.
        """
        original = self._lowered.get(name) or self._borrowed[name]
        wanted = borrowed.lowered_values(original, timeout_ms, high=self.high_timeout_ms)
        assert wanted is not None, "it was lowered before"
        # Leave the sync delay unchanged. Either it is already low, or the user has raised it to put full
        # syncs on hold (`safety/held_syncs`).
        wanted.pop(borrowed.SYNC_DELAY, None)
        with suppress(NodeFailed, TimeoutError):
            async with asyncio.timeout(_SET_TIMEOUT_SECONDS):
                current, _ = await self._configurator.read(name)
                current_ms = current.get(NODE_TIMEOUT, "")  # as text, like the values in `_last_timeout`
                set_by_a_run = borrowed.is_boost_timeout(current_ms) or current_ms == self._last_timeout[name]
                if decode_mark(current) is None or not set_by_a_run:
                    return _TIMEOUT_NOT_SET
                self._last_timeout[name] = wanted[NODE_TIMEOUT]
                _, refused = await self._configurator.write(name, wanted)
                return _TIMEOUT_NOT_SET if refused else int(wanted[NODE_TIMEOUT])
        return None  # the node did not reply

    async def skip(self, reason: str, views: Mapping[str, View]) -> float:
        """Skip the boost for `reason`; return the node timeout now in effect, in seconds.

        If another run left settings lowered, this run normally reverts them at its end. But if any node holds
        keys, the cluster is in use, so this method reverts those settings now.
        """
        self._reason = reason
        in_effect = [view.node_timeout for view in views.values()]
        if self._left_lowered and any(view.key_count for view in views.values()):
            reverter = self.reverter()
            with suppress(TimeoutError):  # retried at the end of the run
                async with asyncio.timeout(_EARLY_REVERT_SECONDS):
                    await reverter.run()
            self._record_reverted(reverter)
            # `views` predate the revert. A reverted node now has the original timeout that its mark held.
            for name in reverter.reverted:
                original = decode_mark(views[name].config) or {}
                original_ms = to_int(original.get(NODE_TIMEOUT, ""))
                in_effect.append(original_ms / 1000)
        return max(in_effect)

    async def borrow(
        self,
        names: Iterable[str],
        *,
        elections: bool = False,
        migration: bool = False,
        slot_stats: str = "",
        job_log: bool = False,
        stale_reads: bool = False,
        sync_delay: bool = False,
    ) -> None:
        """Turn off elections, replica migration, stale reads or the sync delay (`nodes.borrowed` says why).

        Each of those four features is turned off by passing True for it. `slot_stats` ("yes" or "cpu") turns
        on per-slot CPU statistics. `job_log` shortens the migration log.

        `revert_borrowed` or `revert` undoes these changes. A node is skipped if it lacks the setting or
        already has it off. If a setting cannot be changed, `warnings` says why. Raises NodeFailed if a node
        does not answer.
        """
        names = tuple(names)
        if not names:
            return
        reason = await self._start_helper()
        if reason:
            self.warnings.append(no_helper_warning(reason))
        options = {
            "elections": elections,
            "migration": migration,
            "job_log": job_log,
            "stale_reads": stale_reads,
            "sync_delay": sync_delay,
        }
        await asyncio.gather(*(self._borrow(name, slot_stats, options) for name in names))

    async def _borrow(self, name: str, slot_stats: str, options: Mapping[str, bool]) -> None:
        current, _ = await self._configurator.read(name)  # empty if the node does not show its settings
        original = borrowed.originals_to_pin(current, slot_stats=bool(slot_stats), **options)
        for setting, value in borrowed.unknown_pins(current, **options).items():
            self.warnings.append(unknown_value_warning(name, setting, value))
        if current and not original:
            return  # there is nothing to override
        wanted = borrowed.pinned_values(original, current, slot_stats)
        if not current:
            refusal_reason: str | None = "it does not answer CONFIG GET"
        elif wanted is None:
            refusal_reason = f"it has {BARRIER} {original[BARRIER]}, which is too high to save and restore"
        else:
            earlier_original = self._borrowed.get(name)
            refusal_reason = await self._override(self._borrowed, name, original=original, wanted=wanted)
            refused_while_pinned = refusal_reason is not None and name in self._borrowed
            if refused_while_pinned and earlier_original is not None:
                self._borrowed[name] = earlier_original  # the earlier pins are still the ones to revert
        # Do not warn if the sync delay was to be turned off, because keeping the delay only costs time.
        if refusal_reason is not None and not options["sync_delay"]:
            self.warnings.append(not_borrowed_warning(name, refusal_reason, slot_stats, options))

    async def revert_borrowed(self, names: Iterable[str], *, after_sync: bool = True) -> None:
        """Undo `borrow` on the nodes in `names`. For `after_sync`, see `Reverter`.

        Raises NodeFailed if a node does not accept its original values.
        """
        originals = {name: self._borrowed[name] for name in names if name in self._borrowed}
        if originals:
            reverter = Reverter(self.fleet, names=originals.keys(), lowered=originals, after_sync=after_sync)
            await self._revert(reverter, retry_seconds=ANSWER_SECONDS)

    async def revert(self) -> bool:
        """Revert everything, waiting for nodes that do not answer. The caller sets the time limit.

        Returns False if it had to wait for a failing, silent or syncing node, or if a node rejects clients.
        In that case, the cluster may no longer be Ready. Raises NodeFailed if a node rejects its original
        values and so stays lowered.
        """
        reverter = self.reverter()
        await self._revert(reverter, retry_seconds=inf)
        return not reverter.waited and not reverter.any_down

    async def _revert(self, reverter: Reverter, retry_seconds: float) -> None:
        await reverter.run(retry_seconds=retry_seconds)
        self.finish_revert(reverter)
        if self.revert_problem is not None:
            raise NodeFailed(self.revert_problem)

    def reverter(self) -> Reverter:
        """Return a `Reverter` for all nodes that may need reverting, even those outside the topology."""
        names = [*self._names, *self._borrowed, *self._left_lowered]
        unique_names = dict.fromkeys(names)  # unlike a set, this keeps the order
        return Reverter(self.fleet, unique_names, lowered=self._lowered | self._borrowed)

    def finish_revert(self, reverter: Reverter) -> None:
        """Record which nodes are reverted and which are not. Stop the helper once all nodes are reverted."""
        self._record_reverted(reverter)
        reasons = reverter.not_reverted
        if reasons:
            self._reason = next(iter(reasons.values()))
            helper_retries = self._helper is not None and self._has_own_changes()
            self.revert_problem = not_reverted_problem(reasons, self._borrowed, helper_retries=helper_retries)
            return
        # None of the reverter's nodes is lowered any longer. They stay in `_left_lowered` for `report`.
        for name in reverter.names:
            if name in self._left_lowered:
                self._left_lowered[name] = False
        if not self.must_revert:
            self.revert_problem = None  # the nodes that were away are back
        self.stop_idle_helper()

    def stop_idle_helper(self) -> None:
        """Stop the helper, unless this run still has changes to revert."""
        if self._helper is not None and not self._has_own_changes():
            self._helper.stop()

    def _record_reverted(self, reverter: Reverter) -> None:
        changed_by_this_run = {*self._lowered, *self._borrowed, *self._once_lowered}
        left_by_other_runs = self._left_lowered.keys() - changed_by_this_run
        reverted_for_others = [name for name in reverter.reverted if name in left_by_other_runs]
        if reverted_for_others:
            self.warnings.append(reverted_for_others_warning(reverted_for_others))
        self._reverted |= set(reverter.reverted)
        # Stop tracking the reverted nodes as changed, because this run may lower or borrow from them again.
        for name in reverter.reverted:
            self._borrowed.pop(name, None)
            if name in self._lowered:
                self._once_lowered[name] = self._lowered.pop(name)
        if not self._lowered:
            self.high_timeout_ms = 0

    def report(self) -> BoostReport:
        """Return a report of what has been lowered and reverted so far."""
        lowered = {**self._once_lowered, **self._lowered}
        # A run that has lowered nothing reports on the nodes that another run left lowered.
        nodes = set(lowered) if lowered else set(self._left_lowered)
        settings = {}
        marks = {borrowed.encode_mark(original) for original in lowered.values()}
        marks.discard(None)  # `encode_mark` returns None if the values do not fit into a mark
        if marks:
            mark = str(marks.pop()) if len(marks) == 1 else "different on each node"
            settings = {**self._low_values, BARRIER: mark}
        return BoostReport(
            used=bool(lowered),
            settings=settings,
            nodes=len(nodes),
            restored=len(self._reverted & nodes),
            reason=self._reason,
        )
