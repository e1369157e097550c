"""Follows all primaries of a migration's source, in rounds that each copy the latest changes."""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

from clusterboot.base.wording import quoted_key
from clusterboot.core.keys.differences import TTL_DIFFERS, UNCOMPARABLE
from clusterboot.core.keys.functions import Libraries, Library, read_libraries
from clusterboot.core.nodes.views import to_int
from clusterboot.data.compare.sides import Side
from clusterboot.data.counts import with_fresh_info
from clusterboot.data.migrate.cutover_timing import CatchUp, slow_round_problem
from clusterboot.data.migrate.follower import Follower
from clusterboot.data.migrate.refusals import UNCOMPARED_WARNING, cross_slot_warnings
from clusterboot.data.restore.libraries import plan_libraries
from clusterboot.data.session import Session, run_all, task_group
from clusterboot.errors import OutOfTime
from clusterboot.events import FollowProgress, Note
from clusterboot.wire.ask import ask_or_raise, now
from clusterboot.wire.replies import raise_errors

# Wait this long between two rounds. A key that is written several times during the wait is copied only once.
_SECONDS_BETWEEN_ROUNDS = 0.02
# The write rate is measured over this many rounds.
_RATE_ROUNDS = 50
_REPORT_SECONDS = 0.25


class Following:
    """The followers of all shards. `libraries` are the function libraries already copied to the target."""

    def __init__(
        self,
        session: Session,
        source: Side,
        target: Side,
        followers: Sequence[Follower],
        libraries: Libraries,
    ) -> None:
        self._session = session
        self._source = source
        self._target = target
        self.followers = followers
        self._libraries = libraries
        # The libraries were read before the feeds began, so the first `apply` has to read them again.
        self._functions_unchecked = True
        self._watched: list[set[bytes]] = []  # the keys of each batch that is being compared
        # Wait on this event to wait for a whole new call to `collect`. A call that is already running does
        # not set it.
        self._next_collection = asyncio.Event()
        # Each entry has a time, and the total number of writes that were followed up to that time.
        self._write_totals = deque([(now(), 0)], maxlen=_RATE_ROUNDS)
        self._synced_at = now()  # the target has all writes from before this time
        self._warned_commands: set[str] = set()

    @property
    def writes(self) -> int:
        """How many writes were followed."""
        return sum(follower.backlog.writes for follower in self.followers)

    def progress(self) -> FollowProgress:
        """Return the recent write rate, and the lag."""
        first_at, first_writes = self._write_totals[0]
        last_at, last_writes = self._write_totals[-1]
        seconds = max(last_at - first_at, _SECONDS_BETWEEN_ROUNDS)
        return FollowProgress(rate=(last_writes - first_writes) / seconds, lag=now() - self._synced_at)

    async def report_progress(self) -> None:
        """Show the lag, also during the copy and during a long round. Never returns."""
        while True:
            await asyncio.sleep(_REPORT_SECONDS)
            self._session.report(self.progress())

    def warn_of_cross_slot_commands(self) -> bool:
        """Warn about cross-slot commands, which the target would have rejected.

        Each command gets only one warning. Return whether this call has warned about any command.
        """
        counts: Counter[str] = Counter()
        for follower in self.followers:
            counts += follower.backlog.cross_slot
        new_commands = counts.keys() - self._warned_commands
        new_counts = {name: counts[name] for name in new_commands}
        self._session.warn(cross_slot_warnings(new_counts))  # no warning if there are none
        self._warned_commands.update(new_counts)
        return bool(new_counts)

    def slow_keys(self) -> dict[bytes, float]:
        """Return the huge keys that have yet to be copied, with the seconds that each needs."""
        seconds: dict[bytes, float] = {}
        for follower in self.followers:
            seconds |= follower.backlog.slow_keys()
        return seconds

    async def collect(self) -> None:
        """Find out what has changed up to now."""
        this_collection = self._next_collection
        self._next_collection = asyncio.Event()
        await run_all(follower.collect() for follower in self.followers)
        for keys in self._watched:
            self._drop_changing(keys)
        this_collection.set()
        self._write_totals.append((now(), self.writes))

    async def apply(self, *, paused: bool = False) -> None:
        """Copy what has changed. While writes are `paused`, leave nothing for later."""
        await run_all(follower.apply(paused=paused) for follower in self.followers)
        backlogs = [follower.backlog for follower in self.followers]
        changed_in_feed = any(backlog.functions_changed for backlog in backlogs)
        if self._functions_unchecked or changed_in_feed:
            self._functions_unchecked = False
            for backlog in backlogs:
                backlog.functions_changed = False
            await self._copy_functions()

    async def _round(self) -> float:
        """Run one round, and return how long it took."""
        start = now()
        await self.collect()
        await self.apply()
        self._synced_at = start
        self._session.deadline.note_progress()
        return now() - start

    async def catch_up(self, max_pause: float) -> None:
        """Follow until the remaining work fits in a pause. Raises OutOfTime if it stops shrinking."""
        attempt = CatchUp(max_pause, now())
        while True:
            seconds = await self._round()
            slow_keys = self.slow_keys()
            attempt.record_round(seconds, slow_keys, now())
            if attempt.is_ready:
                break
            if attempt.is_hopeless(now()):
                raise OutOfTime(slow_round_problem(seconds, slow_keys, max_pause))
            slow_key = next(iter(slow_keys), None)
            note = f"waiting for the key {quoted_key(slow_key)} to be quiet" if slow_key else ""
            self._session.report(Note(note))
            await asyncio.sleep(_SECONDS_BETWEEN_ROUNDS)
        self._session.report(Note(""))  # clear the note

    @asynccontextmanager
    async def in_background(self, *, only_collect: bool = False) -> AsyncIterator[None]:
        """Keep following during the block. If the block ends normally, wait for the current round to finish.

        With `only_collect`, the changes are added to the backlogs, but are not applied.
        """
        done = asyncio.Event()

        async def follow() -> None:
            while not done.is_set():
                if only_collect:
                    await self.collect()
                else:
                    await self._round()
                await asyncio.sleep(_SECONDS_BETWEEN_ROUNDS)

        async with task_group() as group:
            group.create_task(follow())
            yield
            done.set()

    @asynccontextmanager
    async def only_stable(self, keys: set[bytes], differing: dict[bytes, str]) -> AsyncIterator[None]:
        """Limit a comparison to the keys that do not change while it runs.

        The block compares `keys`, and records each difference in `differing`. A key is removed from both, in
        place, if it changes during the block, is still waiting for its copy, or is being replayed.

        Two kinds of difference are also removed from `differing`: a key with a different TTL is copied again,
        and a key that cannot be compared gets only a warning.
        """
        self._drop_changing(keys)
        self._watched.append(keys)
        yield
        if differing:  # wait for one more collection, which may bring the write that explains a difference
            await self._next_collection.wait()
        self._watched = [other for other in self._watched if other is not keys]
        for key, kind in list(differing.items()):
            if key not in keys:  # it has changed during the comparison
                del differing[key]
            elif kind == TTL_DIFFERS:
                # Copy the key again instead of reporting it. Redis 6.2 tells only the remaining TTL, so a
                # slow reply makes the TTL on the target too long.
                for follower in self.followers:  # only the follower that has the key's slot will copy it
                    follower.backlog.copy_again([key])
                del differing[key]
            elif kind == UNCOMPARABLE:
                self._session.warn([UNCOMPARED_WARNING])
                del differing[key]

    def _drop_changing(self, keys: set[bytes]) -> None:
        for follower in self.followers:
            backlog = follower.backlog
            # Subtract only the intersections, because the backlog may be huge. An intersection takes only as
            # long as its smaller side.
            keys -= backlog.changed & keys
            keys -= backlog.waiting.keys() & keys
            keys -= backlog.replayed.keys() & keys
            keys -= follower.copying & keys

    async def _copy_functions(self) -> None:
        session = self._session
        source = self._source
        libraries: dict[str, Library] = {}
        with source.session.rewording_errors():
            # Go backward, so that the first shard's version of a library wins, as it does in a restore.
            for view in reversed(source.owners):
                latest = await with_fresh_info(source.session.fleet, view)
                count = latest.info.get("number_of_libraries")
                may_have_libraries = count is None or to_int(count) != 0
                if may_have_libraries:  # a source without libraries needs no FUNCTION permission
                    libraries |= await read_libraries(source.session.fleet, view)
        if libraries == self._libraries:
            return
        for view in self._target.views.primaries:
            for deleted_library in self._libraries.keys() - libraries.keys():
                replies = await session.fleet.ask(view.name, ("FUNCTION", "DELETE", deleted_library))
                raise_errors(view.name, *replies, ignore="not found")
        loads_by_node = await plan_libraries(session, self._target.views, libraries, policy="replace")
        for node, loads in loads_by_node.items():
            await ask_or_raise(session.fleet, node, *loads)
        self._libraries = libraries
