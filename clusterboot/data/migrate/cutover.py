"""Hands the writes over from the source of a migration to its target: pause, fence, and prove.

During the pause, the clients' writes wait while the last changes are copied. The pause only spares clients
from errors. It does not make the cutover safe, because it may run out at any moment. Safety comes from the
fence, which makes the source reject writes. Once the fence is up, the source's offsets are read again.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator
from contextlib import suppress

from clusterboot.base.wording import duration, join_few
from clusterboot.core.control.replica_wait import catches_up_within
from clusterboot.core.nodes.memory import is_full
from clusterboot.core.nodes.views import View, Views
from clusterboot.core.safety.fence import fenced_problem, is_fenced
from clusterboot.data.compare.sides import Side
from clusterboot.data.counts import count_flushes, increase
from clusterboot.data.migrate import refusals
from clusterboot.data.migrate.cutover_timing import PAUSES_PER_MINUTE, ROUND_SHARE, Pauses, slow_round_problem
from clusterboot.data.migrate.fence import Fence, pause_writes, resume_writes
from clusterboot.data.migrate.following import Following
from clusterboot.data.migrate.members import read_roles, read_source_nodes, with_fence_settings
from clusterboot.data.migrate.writes import CommandTable
from clusterboot.data.restore.losses import confirm_replicas
from clusterboot.data.restore.memory_guard import full_problem
from clusterboot.data.restore.target_checks import unwritable_problems
from clusterboot.data.session import Session, run_all
from clusterboot.data.shards import replicas_of, slot_owners
from clusterboot.errors import NodeFailed, OutOfTime, Problem, node_problem, not_ready, raise_problems
from clusterboot.events import Note
from clusterboot.wire.ask import INFO_REPLICATION, ask_all, finish_tasks, now, poll_while
from clusterboot.wire.outages import NO_TROUBLE

# Fencing and the rest of the cutover may take the max pause plus this many seconds. The limit is short
# because clients get errors once the fence is up.
_FENCED_SECONDS = 5.0
# Max seconds for lifting the fence and resuming writes after a failure.
_LIFT_SECONDS = 5.0
# Before the cutover, wait this long for a member that is away or out of sync. The member may be restarting.
_MEMBER_SECONDS = 30.0
_WATCH_SECONDS = 1.0


class Cutover:
    """Checks both sides of a migration, and performs the cutover.

    The views in `source` and `target` are from the start of the migration, and include all members.
    `pause_seconds` is how long writes had to wait. It is None until the cutover has succeeded. `feed_name` is
    the client name for this run's feeds.
    """

    def __init__(
        self, session: Session, source: Side, target: Side, commands: CommandTable, fence: Fence
    ) -> None:
        self._session = session
        self._source = source
        self._target = target
        self._commands = commands
        self._fence = fence
        # A standalone server's replica is never removed from these views, because a promoted replica is no
        # longer listed by its old primary and would otherwise be missed.
        self._latest_source_views = source.views
        self._latest_target_views = target.views
        self._flushes_at_start: dict[str, int] = {}
        self._pauses = Pauses()
        self.pause_seconds: float | None = None
        self.feed_name = f"{refusals.FEED_NAME}-{os.urandom(4).hex()}"

    async def check_source(self) -> list[refusals.SourceNode]:
        """Return the source's nodes. Raises if they cannot be followed or fenced."""
        nodes = await self._read_source_nodes()
        raise_problems(refusals.source_refusals(nodes, self.feed_name))
        return nodes

    async def check_source_primaries(self) -> None:
        """Like `check_source`, but without the replicas, which may be away until the cutover."""
        owners = self._latest_source_views.only(self._source_owner_names)
        nodes = await self._read_unfenced(await with_fence_settings(self._source.session, owners))
        raise_problems(refusals.source_refusals(nodes, self.feed_name))

    async def _read_source_nodes(self) -> list[refusals.SourceNode]:
        """Return all of the source's nodes, and keep their settings for the fence."""
        self._latest_source_views = await with_fence_settings(self._source.session, self._latest_source_views)
        return await self._read_unfenced(self._latest_source_views)

    async def _read_unfenced(self, views: Views) -> list[refusals.SourceNode]:
        """Return these nodes of the source. Raises Refused if any is fenced."""
        fenced = [name for name, view in views.items() if is_fenced(view)]
        if fenced:
            raise_problems([fenced_problem(fenced)])
        return await read_source_nodes(self._source.session, views, self._commands)

    @property
    def target_views(self) -> Views:
        """The target's members at the last check."""
        return self._latest_target_views

    @property
    def target_keys(self) -> int:
        """How many keys the target had at the last check."""
        return sum(view.databases.get(0, 0) for view in slot_owners(self._latest_target_views))

    async def begin(self) -> None:
        """Record how often the target's primaries have been flushed. Call this before the first write."""
        self._flushes_at_start = await count_flushes(self._session.fleet, self._target.owners)

    async def watch(self) -> None:
        """Raise as soon as a primary on either side changes, instead of hours later. Never returns."""
        while True:
            await asyncio.sleep(_WATCH_SECONDS)
            raise_problems(await self.primary_changes())

    async def primary_changes(self) -> list[Problem]:
        """Return a problem for each harmful change to the primaries of either side.

        A side is skipped if any of its primaries does not answer.
        """
        problems: list[Problem] = []
        for side in (self._source, self._target):
            with suppress(NodeFailed):
                owners = side.views.only({view.name for view in side.owners})
                views = await read_roles(side.session, owners)
                problems += self._changes(side, views)
        return problems

    def _changes(self, side: Side, latest: Views) -> Iterator[Problem]:
        """Yield a problem for each harmful change in the `latest` views since the start of the migration."""
        is_source = side is self._source
        yield from refusals.role_changes(side.views, latest, is_source=is_source)
        known = latest.only(side.views)  # a member that has joined since has nothing to compare with
        for view in slot_owners(known):
            if is_source:
                used_databases = [number for number, key_count in view.databases.items() if key_count]
                if problem := refusals.database_refusal(view.name, used_databases):
                    yield problem
            else:
                at_start = side.views[view.name]
                evicted_keys = increase(at_start, view, "evicted_keys")
                if evicted_keys:
                    yield full_problem(view.name, evicted_keys)

    def _refuse_changes(self) -> None:
        problems = list(self._changes(self._source, self._latest_source_views))
        problems += self._changes(self._target, self._latest_target_views)
        raise_problems(problems)

    async def _read_members(self) -> None:
        """Update the views of all known members. Raises NodeFailed unless they all answer."""
        self._latest_source_views, self._latest_target_views = await asyncio.gather(
            read_roles(self._source.session, self._latest_source_views),
            read_roles(self._target.session, self._latest_target_views),
        )

    async def _find_absent_members(self) -> list[Problem]:
        """Update the views of both sides, and return a problem for each member that is away."""
        try:
            sources, source_away = await self._find_members(self._source, self._latest_source_views)
            targets, target_away = await self._find_members(self._target, self._latest_target_views)
            self._latest_source_views = sources
            self._latest_target_views = targets
            problems = source_away + target_away
            if not problems:
                await self._read_members()
        except NodeFailed as failed:
            problems = list(failed.problems)
        self._refuse_changes()
        note = f"waiting for {problems[0].node}" if problems else ""  # "" clears the note
        self._session.report(Note(note))
        return problems

    async def _find_members(self, side: Side, known: Views) -> tuple[Views, list[Problem]]:
        """Return a side's `known` and new members, and a problem for each that is away. Raises NodeFailed."""
        is_source = side is self._source
        views, failures = await side.keys.members()
        forgotten = set()
        if side.is_cluster:  # a replica that all members have forgotten cannot take over
            listed_ids = {line.id for line in views.lines}
            earlier = side.views.with_views(known)
            forgotten = {
                name for name, view in earlier.items() if not view.me.slots and view.id not in listed_ids
            }
        problems = [
            refusals.unreached_problem(failure, is_source=is_source)
            for failure in failures
            if failure.node not in forgotten
        ]
        if not side.is_cluster and not problems:
            unlisted = known.keys() - views.keys()
            _, silent = await ask_all(unlisted, lambda name: side.session.fleet.ask(name, INFO_REPLICATION))
            problems = [
                refusals.vanished_replica_problem(failure, is_source=is_source) for failure in silent.values()
            ]
        remembered = known.only(known.keys() - forgotten)
        return remembered.with_views(views), problems

    async def _find_obstacles(self) -> list[Problem]:
        """Return what prevents a cutover for now. Raises if the copy can no longer be trusted."""
        absent = await poll_while(self._find_absent_members, _MEMBER_SECONDS, pause=_WATCH_SECONDS)
        if absent:
            return absent
        targets = self._latest_target_views
        if unwritable := list(unwritable_problems(targets)):
            return unwritable
        if full := [full_problem(name) for name, view in targets.items() if is_full(view)]:
            return full
        try:
            await self._wait_for_replicas(_MEMBER_SECONDS)
            await confirm_replicas(self._session, self._target.views, targets)  # only for its warnings
            nodes = await self._read_source_nodes()
        except NodeFailed as failed:
            return list(failed.problems)
        return list(refusals.source_refusals(nodes, self.feed_name))

    async def _wait_for_replicas(self, seconds: float) -> None:
        """Raise NodeFailed unless the target's replicas catch up within `seconds`.

        A replica has caught up once it has all the writes that its primary had at the last read.
        """
        views = self._latest_target_views
        behind = []

        async def record_if_behind(owner: View, replica: View) -> None:
            caught_up = await catches_up_within(self._session.fleet, owner, replica, seconds)
            if not caught_up:
                behind.append(replica.name)

        pairs = [(owner, replica) for owner in slot_owners(views) for replica in replicas_of(owner, views)]
        await run_all(record_if_behind(owner, replica) for owner, replica in pairs)
        if behind:
            message = (
                f"a failover in the target would lose keys, because {join_few(behind)} did not catch up."
            )
            hint = "wait until 'clusterboot status TOPOLOGY' reports Ready"
            raise NodeFailed(node_problem("replica-behind", message, behind[0], hint=hint))

    async def attempt(self, following: Following, max_pause: float) -> list[Problem]:
        """Try to cut over, and return what has prevented it. Another attempt may then follow.

        On success, the source is fenced and still paused. If this raises, the run must end. The source then
        serves clients as before, except on the nodes that stay in `Fence.nodes`.
        """
        pauses_left = PAUSES_PER_MINUTE
        while True:
            async with following.in_background():
                if delay := self._pauses.seconds_until_next(now()):
                    self._session.report(Note("waiting before writes are paused again"))
                    await asyncio.sleep(delay)
                obstacles = await self._find_obstacles()
            if obstacles:
                return obstacles
            if behind := await following.catch_up(max_pause):
                return [behind]
            if not await self._connections_work(following):
                continue
            async with self._session.waiting_out(NO_TROUBLE):  # the source's clients would wait too
                too_slow = await self._pause_and_fence(following, max_pause)
            if not too_slow:
                return []
            pauses_left -= 1
            if not pauses_left:
                return [too_slow]

    async def _connections_work(self, following: Following) -> bool:
        """Use the connections that the cutover needs, because one that has broken while idle would end it."""
        await following.check_connections()
        try:
            await self._read_members()
        except NodeFailed:  # `_find_obstacles` will reconnect, or report the member
            return False
        return True

    async def _pause_and_fence(self, following: Following, max_pause: float) -> Problem | None:
        """Cut over. If the pause is too short for the remaining work, end it instead, and return why."""
        paused_at = now()
        try:
            with self._source.session.rewording_errors():
                await pause_writes(self._source.session.fleet, self._source_owner_names, max_pause)
            await following.collect()
            # Look for slow keys only now, because a huge key may have changed just before the pause.
            slow_keys = following.slow_keys()
            in_time = await _apply_in_time(following, slow_keys, paused_at, max_pause)
            if in_time:
                await self._fence_and_finish(following, max_pause + _FENCED_SECONDS)
                self.pause_seconds = now() - paused_at
                return None
        except BaseException:
            # Run `_give_back` as a separate task, so that it finishes even if the run is canceled.
            giving_back = asyncio.ensure_future(self._give_back())
            await finish_tasks([giving_back], _LIFT_SECONDS)
            raise
        paused_seconds = now() - paused_at
        await self.resume_writes()
        self._pauses.record_end(now())
        return slow_round_problem(paused_seconds, slow_keys, max_pause)

    @property
    def _source_owner_names(self) -> list[str]:
        return [view.name for view in self._source.owners]

    async def resume_writes(self) -> None:
        """End the pause, if it has not run out."""
        await resume_writes(self._source.session.fleet, self._source_owner_names)

    async def _give_back(self) -> None:
        """Let the source accept writes again after a failed cutover."""
        # Lift the fence before ending the pause. Otherwise the fence would reject the paused writes.
        await self._fence.lift()  # the nodes that fail stay in `Fence.nodes`, which the result reports
        await self.resume_writes()

    async def _fence_and_finish(self, following: Following, seconds: float) -> None:
        try:
            async with asyncio.timeout(seconds):
                with self._source.session.rewording_errors():
                    await self._fence.put_up(self._latest_source_views)
                owners = self._latest_source_views.only(self._source_owner_names)
                owners_at_fence = await read_roles(self._source.session, owners)
                await following.collect()
                await following.apply(everything=True)
                await run_all(follower.finish() for follower in following.followers)
                await self._prove(owners_at_fence)
        except TimeoutError:
            message = f"the cutover was not finished within {duration(seconds)}."
            hint = "check that all nodes on both sides answer"
            raise OutOfTime(not_ready("out-of-time", message, hint=hint)) from None

    async def _prove(self, owners_at_fence: Views) -> None:
        """Raise unless the target and its replicas have all writes, and the source is still fenced."""
        await self._read_members()
        self._refuse_changes()
        for view in self._latest_source_views.values():
            # INFO has this field only while the fence's setting, min-replicas-to-write, is in effect.
            if "min_slaves_good_slaves" not in view.info:
                message = f"in the source, {view.name} lost its fence during the migration."
                raise NodeFailed(node_problem("source-changed", message, view.name))
        flushes = await count_flushes(self._session.fleet, self._target.owners)
        flushed = [name for name, count in flushes.items() if count > self._flushes_at_start[name]]
        if flushed:
            raise NodeFailed(refusals.differing_problem(f"in the target, {flushed[0]} was flushed."))
        problem = refusals.count_problem(
            source_before=slot_owners(owners_at_fence),
            source_after=slot_owners(self._latest_source_views),
            target=slot_owners(self._latest_target_views),
            unserved=self._source.keys.skipped + self._target.keys.skipped,
        )
        raise_problems([problem])  # does nothing if `problem` is None
        await self._wait_for_replicas(_FENCED_SECONDS / 2)


async def _apply_in_time(
    following: Following, slow_keys: dict[bytes, float], paused_at: float, max_pause: float
) -> bool:
    """Apply the changes during a pause, and return whether enough of the pause is left for the fence.

    If the `slow_keys` alone would take longer than a round may, this applies nothing and returns False.
    """
    round_limit = ROUND_SHARE * max_pause
    slow_keys_fit = sum(slow_keys.values()) <= round_limit
    if not slow_keys_fit:
        return False
    await following.apply(everything=True)
    paused_for = now() - paused_at
    return paused_for <= 2 * round_limit  # the rest of the pause is reserved for the fence and the checks
