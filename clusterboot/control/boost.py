"""Changes ("borrows") node settings for the duration of a run, and restores them at the end.

The boost lowers timers while a cluster forms. In a live cluster, a run holds (overrides) settings on single
nodes instead, for example to turn off elections (`nodes.borrowed`). Each node keeps its original values in a
number, the mark, so any later run can `restore` them. A helper process does so if this process is killed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from math import inf
from statistics import median
from typing import Protocol

from clusterboot.base.command_lines import STATUS, UP
from clusterboot.base.wording import count, shortened
from clusterboot.control.revert import Configurator, Restoring
from clusterboot.errors import Kind, NodeFailed, Problem, node_problem, warning
from clusterboot.nodes import borrowed, timeouts
from clusterboot.nodes.borrowed import BARRIER, DELAY, JOB_LOG, LOAD, TIMEOUT, Settings, decode_mark
from clusterboot.nodes.views import View, Views, number
from clusterboot.results import BoostReport
from clusterboot.wire.ask import CLUSTER_INFO, SHORT_PAUSE, Asker, now, poll_while, text

# Max seconds for restoring settings that an interrupted run left lowered in a live cluster.
_SKIPPED_SECONDS = 5.0
# Max seconds for one more change to a node's timeout, and (_REJOINS) for a new primary to keep its low one.
_SET_AGAIN_SECONDS, _REJOINS = 5.0, 0.3


class Helper(Protocol):
    """A process that restores settings if this process dies first (`helper_client.HelperClient`)."""

    async def start(self) -> None:
        """Start the helper if necessary, and wait until it is ready. Raises OSError if it cannot start."""

    def dismiss(self) -> None:
        """Stop the helper, because nothing is left to restore."""


class Boost:
    """Changes settings on nodes, and tracks the changes until they are restored.

    `warnings` report settings that were restored on behalf of another run, or could not be held or restored.
    `not_restored` is the problem for settings that could not be restored.
    """

    def __init__(self, fleet: Asker, names: Iterable[str], helper: Helper | None = None) -> None:
        """Without a `helper`, settings that a killed run leaves lowered are restored by the next run."""
        self._fleet = fleet
        self._names = tuple(names)
        self._helper = helper
        self._configure = Configurator(fleet)
        # Original values by node. `_lowered` has the nodes with lowered timers, `_held` the live nodes with
        # overridden settings, and `_given_back` the nodes that were lowered and have been restored.
        self._lowered: dict[str, Settings] = {}
        self._held: dict[str, Settings] = {}
        self._given_back: dict[str, Settings] = {}
        # Nodes that another run left lowered, and whether they may still be lowered.
        self._left_lowered: dict[str, bool] = {}
        self._restored: set[str] = set()
        self._low_values: dict[str, str] = {}  # the values of the lowered timers
        self.high = 0  # the timeout in ms for large or busy clusters, even if a node's original is lower
        self._too_low: set[str] = set()  # nodes whose timeout may be below `high`
        self._in_force: dict[str, str] = {}  # the timeout last set on each node
        self._reason: str | None = None  # why a node was not lowered
        self.warnings: list[Problem] = []
        self.not_restored: Problem | None = None

    def find_lowered(self, views: Views) -> None:
        """Record the nodes that another run left lowered, so that this run restores them."""
        self._left_lowered |= dict.fromkeys(borrowed.lowered_nodes(views), True)

    @property
    def must_restore(self) -> bool:
        """Whether there is something to restore."""
        return bool(self._lowered or self._held) or any(self._left_lowered.values())

    def handshake_seconds(self, least: float) -> float:
        """Return the lifetime of a handshake: `least` seconds, or longer once timeouts have been raised."""
        return max(least, borrowed.handshake_seconds(self.high / 1000))

    async def _start_helper(self) -> str | None:
        """Start the helper, if there is one. Return the reason if it cannot start, otherwise None."""
        try:
            if self._helper is not None:
                await self._helper.start()
        except OSError as failed:
            return f"cannot start the helper process: {failed.strerror or failed}"
        return None

    async def lower(self, views: Mapping[str, View], *, linking: bool = True) -> float:
        """Lower the timers on all nodes; return the node timeout now in effect, in seconds.

        A node that rejects the change keeps its original values and is named in the report. `linking` means
        that the nodes are about to open links to each other, the only case that may need a high timeout.
        """
        if why := await self._start_helper():
            self._reason = why
            return max(view.node_timeout for view in views.values())
        linked = len(views) if linking else 0
        self._low_values, self.high = borrowed.lowered(linked), timeouts.high_timeout(linked)
        timeout = int(self._low_values[TIMEOUT])
        start = now()

        async def lower_node(view: View) -> tuple[float, float]:
            return await self._lower(view, self._lowered, timeout), now() - start

        in_force, seconds = zip(*await asyncio.gather(*map(lower_node, views.values())), strict=True)
        # Raise the timeout now. Once nodes flag each other as failing, raising it only prolongs the flags.
        await self.keep_up(timeouts.expected_answer_seconds(linked, median(seconds)), ())
        if not any(LOAD in own for own in self._lowered.values()):
            del self._low_values[LOAD]
        return max(*in_force, self.high / 1000)

    async def lower_again(self, views: Iterable[View]) -> None:
        """Lower the timers on nodes that have restarted; do nothing if no node was lowered."""
        if self._lowered:
            timeout = int(self._low_values[TIMEOUT])
            await asyncio.gather(*(self._lower(view, self._lowered, timeout) for view in views))

    async def _lower(self, view: View, owns: dict[str, Settings], most: float) -> float:
        try:
            # Read all values in one command and set them in one, because another run may be changing them.
            current, _ = await self._configure.read(view.name)
            own = borrowed.own_values(view, current)
            wanted = borrowed.to_lower(own, most, self.high)
            if wanted is None:
                key = borrowed.too_large(own) or TIMEOUT
                self._reason = f"{view.name} has {key} {own.get(key, 'hidden')}, which a run cannot restore"
                return view.node_timeout
            self._in_force[view.name] = wanted[TIMEOUT]
            refused = await self._borrow(owns, view.name, own, wanted)
        except NodeFailed as failed:
            self._reason = failed.problems[0].message
            return view.node_timeout
        self._reason = refused or self._reason
        return int(wanted[TIMEOUT]) / 1000 if view.name in owns else view.node_timeout

    async def _borrow(
        self, owns: dict[str, Settings], name: str, own: Settings, wanted: Settings
    ) -> str | None:
        """Set `wanted` on a node and save its original values, `own`, in `owns`; return any error text."""
        # Record the values before sending, because the reply may be lost.
        owns[name] = own
        current, refused = await self._configure.put(name, wanted)
        # If the error only means that another client just changed one value, the rest still need restoring.
        if refused is not None and borrowed.is_restored(own, current):
            del owns[name]
        return refused

    async def keep_up(self, answer_seconds: float, away: Iterable[str]) -> None:
        """Raise the timeouts if they are too low for nodes that take `answer_seconds` to answer.

        Also updates nodes that missed an earlier raise or still have a nudge's timeout, unless `away`.
        """
        if not self._lowered:
            return
        if high := timeouts.raised(int(self._low_values[TIMEOUT]), answer_seconds):
            self._too_low |= self._lowered.keys() if high > self.high else set()
            self.high, self._low_values[TIMEOUT] = high, str(high)
        await self._set_timeouts(self._too_low.intersection(self._lowered).difference(away), self.high)

    async def nudge(self, names: Collection[str]) -> float | None:
        """Make nodes with the high timeout ping all their peers; return the seconds taken (None: no pings).

        Pings spread roles. But a node pings a peer only if it has had no sign of life from that peer for half
        its timeout, and gossip from other nodes counts as one (clusterProcessGossipSection renews
        pong_received). With a constantly low timeout, all nodes keep vouching for each other this way, and a
        view can stay stale for minutes. Lowering the timeout for only a moment does make the node send pings.
        """
        names = [name for name in names if name in self._lowered]
        if not (names and self.high):
            return None
        await self._set_timeouts(names, timeouts.NUDGE)
        self._too_low.update(names)
        start = now()
        await asyncio.sleep(timeouts.NUDGE_SECONDS)
        await self._set_timeouts(names, self.high)
        return now() - start

    async def ease(self) -> float | None:
        """Quadruple the low timeouts, because nodes that are short of CPU lose their links with them.

        Returns the resulting node timeout in seconds, or None if no timeout was low.
        """
        usual = int(self._low_values.get(TIMEOUT, "0"))
        timeout = borrowed.eased(usual)
        low = [name for name, own in self._lowered.items() if number(own[TIMEOUT]) > usual and not self.high]
        in_force = await self._set_timeouts(low, timeout)
        if not any(in_force):
            return None
        self._low_values[TIMEOUT] = str(timeout)
        return max(in_force) / 1000

    async def _set_timeouts(self, names: Collection[str], timeout: int) -> list[int]:
        """Call `_set_again` for several nodes; return the results from those that answered."""
        in_force = await asyncio.gather(*(self._set_again(name, timeout) for name in names))
        answered = {name: ms for name, ms in zip(names, in_force, strict=True) if ms is not None}
        self._too_low -= answered.keys()
        return [*answered.values()]

    async def lower_newcomers(self, views: Iterable[View]) -> list[str]:
        """Lower all timers but the timeout on a live cluster's new primaries; return those that accepted.

        This prepares for `serve_now`. These nodes are tracked and restored like those passed to `hold`.
        """
        views, reason = tuple(views), self._reason
        if views and await self._start_helper() is None:
            await asyncio.gather(*(self._lower(view, self._held, inf) for view in views))
        self._reason = reason  # the report still has to say why the boost itself was skipped
        return [view.name for view in views if view.name in self._held]

    async def serve_now(self, name: str) -> bool:
        """Briefly lower a new primary's timeout, so that it serves clients at its next check (every 100 ms).

        Returns whether the node is back on its original timeout (see `forming/new_primaries`).
        """
        own = number(self._held[name][TIMEOUT])
        lowered = await self._set_again(name, borrowed.REJOIN)

        async def down() -> bool:
            [reply] = await self._fleet.ask(name, CLUSTER_INFO, timeout=_REJOINS)
            return "cluster_state:ok" not in text(reply)

        with suppress(NodeFailed):
            await poll_while(down, _REJOINS, SHORT_PAUSE)
        return await self._set_again(name, own) == own and lowered != 0

    async def _set_again(self, name: str, timeout: int) -> int | None:
        """Set a new timeout and return it: 0 if it was rejected or left unchanged, None if there is no reply.

        The timeout is changed only if a run set the current one. Otherwise another run may have restored the
        node, and that must not be undone.
        """
        own = self._lowered.get(name) or self._held[name]
        wanted = borrowed.to_lower(own, timeout, self.high)
        assert wanted is not None, "it was lowered before"
        # Skip the delay: it is already low, or the user has put full syncs on hold (`safety/held_copies`).
        wanted.pop(DELAY, None)
        with suppress(NodeFailed, TimeoutError):
            async with asyncio.timeout(_SET_AGAIN_SECONDS):
                current, _ = await self._configure.read(name)
                present = current.get(TIMEOUT, "")
                expected = borrowed.is_low(present) or present == self._in_force[name]
                if decode_mark(current) is None or not expected:
                    return 0
                self._in_force[name] = wanted[TIMEOUT]
                _, refused = await self._configure.put(name, wanted)
                return 0 if refused else int(wanted[TIMEOUT])
        return None

    async def skip(self, reason: str, views: Mapping[str, View]) -> float:
        """Skip the boost for `reason`; return the node timeout now in effect, in seconds.

        If any node holds keys, the cluster is in use, so settings that another run left lowered are restored
        now instead of at the end of this run.
        """
        self._reason = reason
        in_force = [view.node_timeout for view in views.values()]
        if self._left_lowered and any(view.keys for view in views.values()):
            restoring = self.restoring()
            with suppress(TimeoutError):  # retried at the end of the run
                async with asyncio.timeout(_SKIPPED_SECONDS):
                    await restoring.run()
            self._note_restored(restoring)
            owns = [decode_mark(views[name].config) or {} for name in restoring.restored]
            in_force += [number(own.get(TIMEOUT, "")) / 1000 for own in owns]
        return max(in_force)

    async def hold(
        self,
        names: Iterable[str],
        *,
        elections: bool = False,
        migration: bool = False,
        counting: str = "",
        job_log: bool = False,
    ) -> None:
        """Temporarily turn off elections or replica migration on live nodes (`nodes.borrowed` explains why).

        `counting` ("yes" or "cpu") turns on per-slot CPU statistics. `job_log` shortens the migration log.

        `release` or `restore` undoes this. Nodes that lack the setting or already have it off are skipped. If
        a setting cannot be changed, `warnings` says why. Raises NodeFailed if a node does not answer.
        """
        names = tuple(names)
        if not names:
            return
        if why := await self._start_helper():
            hint = f"if this run is killed, run '{UP}' to restore the settings"
            message = f"this run temporarily changes node settings without a safeguard: {why}."
            self.warnings.append(warning("no-helper", message, hint=hint))
        asked = {"elections": elections, "migration": migration, "job_log": job_log}
        await asyncio.gather(*(self._hold(name, counting, asked) for name in names))

    async def _hold(self, name: str, counting: str, asked: Mapping[str, bool]) -> None:
        current, _ = await self._configure.read(name)
        own = borrowed.own_to_hold(current, counting=bool(counting), **asked)
        if current and not own:
            return
        wanted = borrowed.to_hold(own, current, counting)
        if not current:
            refused: str | None = "it does not answer CONFIG GET"
        elif wanted is None:
            refused = f"it has {BARRIER} {own[BARRIER]}, which is too high to save and restore"
        else:
            before = self._held.get(name)
            refused = await self._borrow(self._held, name, own, wanted)
            if refused is not None and before is not None and name in self._held:
                self._held[name] = before
        if refused is not None:
            what = "elections" if asked["elections"] else "replica migration"
            what = (
                "track load" if counting else f"lower {JOB_LOG}" if asked["job_log"] else f"turn off {what}"
            )
            message = f"could not temporarily {what} on {name}: {refused}."
            self.warnings.append(warning("not-held", message, name))

    async def release(self, names: Iterable[str]) -> None:
        """Undo `hold` on the nodes in `names`. A node's elections are turned back on once it is in sync.

        Raises NodeFailed if a node does not accept its original values.
        """
        if held := {name: self._held[name] for name in names if name in self._held}:
            await self._restore(Restoring(self._fleet, held, held))

    async def restore(self) -> bool:
        """Restore everything, waiting for nodes that do not answer. The caller sets the time limit.

        Returns True if there was no need to wait for a failing, silent or syncing node. Otherwise the cluster
        may no longer be Ready. Raises NodeFailed if a node rejects its original values and so stays lowered.
        """
        restoring = self.restoring()
        await self._restore(restoring, linger=inf)
        return not restoring.waited

    async def _restore(self, restoring: Restoring, linger: float = 0.0) -> None:
        await restoring.run(linger=linger)
        self.conclude(restoring)
        if self.not_restored is not None:
            raise NodeFailed(self.not_restored)

    def restoring(self) -> Restoring:
        """Return a `Restoring` for all nodes that may need it, including members not in the topology."""
        everyone = dict.fromkeys((*self._names, *self._held, *self._left_lowered))
        return Restoring(self._fleet, everyone, {**self._lowered, **self._held})

    def conclude(self, restoring: Restoring) -> None:
        """Record which nodes are restored and which are not; dismiss the helper once all are."""
        self._note_restored(restoring)
        if restoring.not_restored:
            self.not_restored = self._problem(restoring.not_restored)
            return
        self._left_lowered |= dict.fromkeys(self._left_lowered.keys() & set(restoring.names), False)
        if not self.must_restore:
            self.not_restored = None  # the nodes that were away are back
        if self._helper is not None and not (self._lowered or self._held):
            self._helper.dismiss()

    def _note_restored(self, restoring: Restoring) -> None:
        ours = {*self._lowered, *self._held, *self._given_back}
        others = [name for name in restoring.restored if name in self._left_lowered and name not in ours]
        if others:
            message = f"{count(len(others), 'node')} had temporary settings from another run (active or "
            message += f"interrupted). Restored the original values on {shortened(others)}."
            problem = warning("lowered-timers-found", message, others[0], kind=Kind.SETTINGS_LOWERED)
            self.warnings.append(problem)
        self._restored |= set(restoring.restored)
        # The same run may lower or hold them again.
        for name in restoring.restored:
            self._held.pop(name, None)
            if name in self._lowered:
                self._given_back[name] = self._lowered.pop(name)
        if not self._lowered:
            self.high = 0

    def _problem(self, reasons: Mapping[str, str]) -> Problem:
        """Return the problem for nodes that were not restored; `reasons` says why, by node."""
        name, self._reason = next(iter(reasons.items()))
        hint = f"run '{UP}' to restore the settings"
        if self._helper is not None and (self._lowered or self._held):
            wait = f"wait while a helper process retries; if '{STATUS}' still reports the problem afterward"
            hint = f"{wait}, {hint}"
        what = borrowed.what_is_borrowed(self._held.get(name, {TIMEOUT: ""}))
        message = f"{shortened(list(reasons))} may still have {what}: {self._reason}."
        return node_problem("not-given-back", message, name, hint=hint, kind=Kind.NOT_RESTORED)

    def report(self) -> BoostReport:
        """Return a report of what has been lowered and restored so far."""
        lowered = {**self._given_back, **self._lowered}
        nodes = set(lowered or self._left_lowered)
        settings = {}
        if marks := {borrowed.encode_mark(own) for own in lowered.values()} - {None}:
            mark = str(marks.pop()) if len(marks) == 1 else "different on each node"
            settings = {**self._low_values, BARRIER: mark}
        restored = len(self._restored & nodes)
        return BoostReport(bool(lowered), settings, len(nodes), restored, self._reason)
