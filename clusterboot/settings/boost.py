"""Settings that a run borrows from nodes, and restores at its end.

While a cluster forms its timers are lowered (`nodes.borrowed`); on one that serves, elections or replica
migration of single nodes are held until a change is done (`nodes.borrowed`). The nodes keep their own values
in a mark, so any later run can restore them (`restore`); a helper process does it if this one is killed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from math import inf
from statistics import median
from typing import Protocol

from clusterboot.command_lines import STATUS, UP
from clusterboot.errors import Kind, NodeFailed, Problem, node_problem, warning
from clusterboot.nodes import borrowed, timeouts
from clusterboot.nodes.borrowed import BARRIER, DELAY, JOB_LOG, LOAD, TIMEOUT, Settings, decode_mark
from clusterboot.nodes.views import View, Views, number
from clusterboot.results import BoostReport
from clusterboot.settings.restore import Configurator, Restoring
from clusterboot.wire.ask import CLUSTER_INFO, SHORT_PAUSE, Asker, now, text, until
from clusterboot.wording import count, shortened

# Max seconds for restoring what an interrupted run left lowered in a cluster that serves.
_SKIPPED_SECONDS = 5.0
# Max seconds for changing the timeout of a node once more, and with the low one of a new primary.
_SET_AGAIN_SECONDS, _REJOINS = 5.0, 0.3


class Helper(Protocol):
    """A process that restores settings if this one dies before (`helper_client.HelperClient`)."""

    async def start(self) -> None:
        """Start it, once, and wait until it is ready; OSError when it cannot be started."""

    def dismiss(self) -> None:
        """End it: there is nothing to restore any more."""


class Boost:
    """What a run has lowered and holds.

    `warnings` are about settings that were restored for another run, or could not be held or restored;
    `not_restored` is the problem of the latter.
    """

    def __init__(self, fleet: Asker, names: Iterable[str], helper: Helper | None = None) -> None:
        """Without a `helper` the next run restores what a killed run leaves lowered."""
        self._fleet = fleet
        self._names = tuple(names)
        self._helper = helper
        self._configure = Configurator(fleet)
        # Own values by node: of nodes whose timers are lowered, of nodes that are held, and of nodes that
        # were lowered and have their own values again.
        self._lowered: dict[str, Settings] = {}
        self._held: dict[str, Settings] = {}
        self._given_back: dict[str, Settings] = {}
        # Nodes that another run has left lowered, and whether they may still be lowered.
        self._left_lowered: dict[str, bool] = {}
        self._restored: set[str] = set()
        self._low_values: dict[str, str] = {}  # the values of the lowered timers
        self.high = 0  # the timeout in ms of nodes that are many or busy, even if their own is lower
        self._too_low: set[str] = set()  # nodes that may have a lower timeout than that
        self._in_force: dict[str, str] = {}  # the timeout that each node was given last
        self._reason: str | None = None  # why a node was not lowered
        self.warnings: list[Problem] = []
        self.not_restored: Problem | None = None

    def find_lowered(self, views: Views) -> None:
        """Note the nodes that another run has left lowered, to restore them."""
        self._left_lowered |= dict.fromkeys(borrowed.lowered_nodes(views), True)

    @property
    def must_restore(self) -> bool:
        """Whether there is something to restore."""
        return bool(self._lowered or self._held) or any(self._left_lowered.values())

    def handshake_seconds(self, least: float) -> float:
        """Return how long a handshake lives: `least` seconds, or longer once timeouts were raised."""
        return max(least, borrowed.handshake_seconds(self.high / 1000))

    async def _start_helper(self) -> str | None:
        """Start the helper, if there is one; returns why it cannot be started, or None."""
        try:
            if self._helper is not None:
                await self._helper.start()
        except OSError as failed:
            return f"no helper process can be started: {failed.strerror or failed}"
        return None

    async def lower(self, views: Mapping[str, View], *, linking: bool = True) -> float:
        """Lower the timers of all nodes; returns the node timeout now in force, in seconds.

        A node that refuses it keeps its own values, and the report names it. Only nodes that are `linking`
        to each other may need a high timeout.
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
        # Once nodes have flagged each other as failing, a higher timeout only makes the flags last longer.
        await self.keep_up(timeouts.expected_answer_seconds(linked, median(seconds)), ())
        if not any(LOAD in own for own in self._lowered.values()):
            del self._low_values[LOAD]
        return max(*in_force, self.high / 1000)

    async def lower_again(self, views: Iterable[View]) -> None:
        """Lower the timers of nodes that have restarted with their own; nothing if none was lowered."""
        if self._lowered:
            timeout = int(self._low_values[TIMEOUT])
            await asyncio.gather(*(self._lower(view, self._lowered, timeout) for view in views))

    async def _lower(self, view: View, owns: dict[str, Settings], most: float) -> float:
        try:
            # One command reads all values, and one sets them: another run may change them at this moment.
            current, _ = await self._configure.read(view.name)
            own = borrowed.own_values(view, current)
            wanted = borrowed.to_lower(own, most, self.high)
            if wanted is None:
                key = borrowed.too_large(own) or TIMEOUT
                self._reason = f"{view.name} has {key} {own.get(key, 'hidden')}, which a mark cannot keep"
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
        """Set `wanted` on a node and note its `own` values in `owns`; returns what was refused, or None."""
        # Noted before it is sent: the reply may be lost.
        owns[name] = own
        current, refused = await self._configure.put(name, wanted)
        # If somebody has just set one of the values, the others are borrowed all the same.
        if refused is not None and borrowed.is_restored(own, current):
            del owns[name]
        return refused

    async def keep_up(self, answer_seconds: float, away: Iterable[str]) -> None:
        """Raise the timeouts if nodes that need `answer_seconds` for an answer are too busy for them.

        Nodes that have missed a raise or the end of a nudge get it now, unless they are `away`.
        """
        if not self._lowered:
            return
        if high := timeouts.raised(int(self._low_values[TIMEOUT]), answer_seconds):
            self._too_low |= self._lowered.keys() if high > self.high else set()
            self.high, self._low_values[TIMEOUT] = high, str(high)
        await self._set_timeouts(self._too_low.intersection(self._lowered).difference(away), self.high)

    async def nudge(self, names: Collection[str]) -> float | None:
        """Let nodes with the high timeout ping all others; returns how long that took, or None if none did.

        A ping carries roles. A node pings each node that no other has vouched for during half its timeout
        (clusterProcessGossipSection renews pong_received). With a constantly low timeout all vouch for all,
        and a view can stay stale for minutes. A timeout that is lowered for a fraction of a second makes the
        node ping.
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
        """Raise low timeouts fourfold: nodes without enough CPU lose their links.

        Returns the node timeout then in force, in seconds, or None if none was low.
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
        """Do `_set_again` on several nodes; returns the results of those that have answered."""
        in_force = await asyncio.gather(*(self._set_again(name, timeout) for name in names))
        answered = {name: ms for name, ms in zip(names, in_force, strict=True) if ms is not None}
        self._too_low -= answered.keys()
        return [*answered.values()]

    async def lower_newcomers(self, views: Iterable[View]) -> list[str]:
        """Lower all but the timeout of new primaries of a cluster that serves; returns which have taken it.

        For `serve_now`; restored like what is held.
        """
        views, reason = tuple(views), self._reason
        if views and await self._start_helper() is None:
            await asyncio.gather(*(self._lower(view, self._held, inf) for view in views))
        self._reason = reason  # why there is no boost, which this is not
        return [view.name for view in views if view.name in self._held]

    async def serve_now(self, name: str) -> bool:
        """Let a new primary answer clients: it looks every 100 ms whether it has waited for its timeout.

        Returns whether that is its own one again.
        """
        own = number(self._held[name][TIMEOUT])
        lowered = await self._set_again(name, borrowed.REJOIN)

        async def down() -> bool:
            [reply] = await self._fleet.ask(name, CLUSTER_INFO, timeout=_REJOINS)
            return "cluster_state:ok" not in text(reply)

        with suppress(NodeFailed):
            await until(down, _REJOINS, SHORT_PAUSE)
        return await self._set_again(name, own) == own and lowered != 0

    async def _set_again(self, name: str, timeout: int) -> int | None:
        """Set another timeout and return it; 0 if it is refused or not changed, None without an answer.

        It is changed only if a run has set it. Otherwise another run may have restored the node, which must
        stay so.
        """
        own = self._lowered.get(name) or self._held[name]
        wanted = borrowed.to_lower(own, timeout, self.high)
        assert wanted is not None, "it was lowered before"
        # It is low already, or somebody holds copies by now (`safety/held_copies`).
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
        """Lower nothing, for `reason`; returns the node timeout now in force, in seconds.

        If a node holds keys, the cluster is in use: what another run left lowered is restored now, not at the
        end of this run.
        """
        self._reason = reason
        in_force = [view.node_timeout for view in views.values()]
        if self._left_lowered and any(view.keys for view in views.values()):
            restoring = self.restoring()
            with suppress(TimeoutError):  # the end of the run tries again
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
        """Switch elections or replica migration off on nodes that serve (`nodes.borrowed` says what for).

        Or let them count load: `counting` is the value for that, "yes" or "cpu". Or shorten their `job_log`.

        `release` or `restore` restores the settings. A node without the setting, or with it off, is skipped.
        Where it cannot be held, `warnings` says why. Raises NodeFailed when a node does not answer.
        """
        names = tuple(names)
        if not names:
            return
        if why := await self._start_helper():
            hint = f"should this run be killed, run '{UP}': it restores them"
            message = f"settings of nodes are changed for a while without a helper: {why}."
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
            refused = f"it has {BARRIER} {own[BARRIER]}, which a mark cannot keep"
        else:
            before = self._held.get(name)
            refused = await self._borrow(self._held, name, own, wanted)
            if refused is not None and before is not None and name in self._held:
                self._held[name] = before
        if refused is not None:
            what = "elections" if asked["elections"] else "replica migration"
            what = (
                "count load" if counting else f"lower {JOB_LOG}" if asked["job_log"] else f"switch {what} off"
            )
            message = f"{name} cannot {what} for a while: {refused}."
            self.warnings.append(warning("not-held", message, name))

    async def release(self, names: Iterable[str]) -> None:
        """Restore the nodes of `names` that are held; elections when their node is in sync.

        Raises NodeFailed when a node does not take its own values again.
        """
        if held := {name: self._held[name] for name in names if name in self._held}:
            await self._restore(Restoring(self._fleet, held, held))

    async def restore(self) -> bool:
        """Restore everything, and wait for nodes that do not answer, without a limit of its own.

        Returns whether all was calm: if not, the cluster may not be Ready any more. Raises NodeFailed when a
        node refuses and so keeps lowered settings.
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
        """Return what restores all nodes that may need it, also members that are not in the topology."""
        everyone = dict.fromkeys((*self._names, *self._held, *self._left_lowered))
        return Restoring(self._fleet, everyone, {**self._lowered, **self._held})

    def conclude(self, restoring: Restoring) -> None:
        """Note which nodes are restored and which are not; once all are, dismiss the helper."""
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
            message = f"{count(len(others), 'node')} had settings of another run, active or interrupted; "
            message += f"they are restored on {shortened(others)}."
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
        """Return the problem that nodes are not restored, for `reasons`."""
        name, self._reason = next(iter(reasons.items()))
        hint = f"run '{UP}', which restores them"
        if self._helper is not None and (self._lowered or self._held):
            wait = f"wait for a helper process that still tries; if '{STATUS}' shows them then"
            hint = f"{wait}, {hint}"
        what = borrowed.what_is_borrowed(self._held.get(name, {TIMEOUT: ""}))
        message = f"{shortened(list(reasons))} may still have {what}: {self._reason}."
        return node_problem("not-given-back", message, name, hint=hint, kind=Kind.NOT_RESTORED)

    def report(self) -> BoostReport:
        """Return what was lowered and restored so far."""
        lowered = {**self._given_back, **self._lowered}
        nodes = set(lowered or self._left_lowered)
        settings = {}
        if marks := {borrowed.encode_mark(own) for own in lowered.values()} - {None}:
            mark = str(marks.pop()) if len(marks) == 1 else "another on each node"
            settings = {**self._low_values, BARRIER: mark}
        restored = len(self._restored & nodes)
        return BoostReport(bool(lowered), settings, len(nodes), restored, self._reason)
