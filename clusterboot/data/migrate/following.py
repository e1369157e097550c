"""Follows all primaries of a migration's source, in rounds that each copy the latest changes.

Following comes first: the source drops a reader that falls behind, but a copy or a comparison can wait.
A round that is canceled forgets its work, so the run cannot continue after that.
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager
from math import inf

from clusterboot.base.wording import quoted_key
from clusterboot.core.keys.differences import TTL_DIFFERS, UNCOMPARABLE
from clusterboot.core.keys.functions import Libraries, Library, read_libraries
from clusterboot.core.nodes.views import to_int
from clusterboot.data.compare.sides import Side
from clusterboot.data.counts import with_fresh_info
from clusterboot.data.migrate.cutover_timing import OVERLOAD_WARNING, CatchUp, slow_round_problem
from clusterboot.data.migrate.follower import Follower
from clusterboot.data.migrate.refusals import cross_slot_warnings
from clusterboot.data.restore.libraries import change_libraries, plan_libraries
from clusterboot.data.session import Session, run_all, task_group
from clusterboot.errors import Problem
from clusterboot.events import FollowProgress, Note
from clusterboot.wire.ask import now

# Wait this long between two rounds. A key that is written several times during the wait is copied only once.
_SECONDS_BETWEEN_ROUNDS = 0.02
# The write rate is measured over this many rounds.
_RATE_ROUNDS = 50
_REPORT_SECONDS = 0.25
# Once a round has taken this long, the copy or the comparison waits for it to end.
_SHARED_SECONDS = 0.25
# They then hardly advance if this many rounds in a row each take this long.
_OVERLOAD_ROUNDS = 5
_OVERLOAD_SECONDS = 10 * _SHARED_SECONDS
# During the initial copy, changed keys wait until there are this many, because most will change again.
_MAX_WAITING_KEYS = 200_000
# The huge keys that prevent the cutover are timed again at most this often, because that blocks the source.
_RETIMING_SECONDS = 60.0


class Following:
    """The followers of all shards. `libraries` are the function libraries already copied to the target.

    `uncomparable` counts the keys whose comparison gave no answer.
    """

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
        self._staying_keys = 0  # the changed keys that have to wait until the initial copy is done
        self._long_rounds = 0
        self._retimed_at = -inf
        self._skipped_big_keys: set[bytes] = set()
        self.uncomparable = 0

    @property
    def writes(self) -> int:
        """How many writes were followed."""
        return sum(follower.backlog.writes for follower in self.followers)

    @property
    def replayed_count(self) -> int:
        """How many keys are being replayed."""
        return sum(len(follower.backlog.replayed) for follower in self.followers)

    @property
    def skipped_replayed_count(self) -> int:
        """How many of the replayed keys `only_stable` has kept from being compared."""
        return sum(
            len(follower.backlog.replayed.keys() & self._skipped_big_keys) for follower in self.followers
        )

    @property
    def _changed_count(self) -> int:
        return sum(len(follower.backlog.changed) for follower in self.followers)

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

    async def apply(self, *, everything: bool = False) -> None:
        """Copy what has changed. With `everything`, no key is left for later."""
        await run_all(follower.apply(everything=everything) for follower in self.followers)
        backlogs = [follower.backlog for follower in self.followers]
        changed_in_feed = any(backlog.functions_changed for backlog in backlogs)
        if self._functions_unchecked or changed_in_feed:
            self._functions_unchecked = False
            for backlog in backlogs:
                backlog.functions_changed = False
            await self._copy_functions()

    async def check_connections(self) -> None:
        """Return once the connections to the target work. No round may be running."""
        await run_all(follower.check_connections() for follower in self.followers)

    async def _sync(self) -> None:
        start = now()
        await self.collect()
        await self.apply()
        self._synced_at = start

    async def _round(self) -> None:
        await self._sync()
        self._session.deadline.note_progress()

    async def _round_during_copy(self) -> None:
        gate = self._session.scan_gate
        with self._ahead_of_scans():
            await self.collect()
            if self._changed_count - self._staying_keys < _MAX_WAITING_KEYS:
                return
            # Take turns with the copy. Otherwise, a value that it has read earlier could arrive later.
            gate.close()
            while gate.in_flight:
                await asyncio.sleep(_SECONDS_BETWEEN_ROUNDS)
                await self.collect()
            taken = [follower.backlog.take_plain_copies() for follower in self.followers]
            self._staying_keys = self._changed_count
            pairs = zip(self.followers, taken, strict=True)
            await run_all(follower.copy_unmeasured(keys) for follower, keys in pairs)

    async def _round_during_comparison(self) -> None:
        with self._ahead_of_scans():
            await self._sync()

    @contextmanager
    def _ahead_of_scans(self) -> Iterator[None]:
        """Give a round priority over the running scan, and warn if the scan hardly gets a turn."""
        start = now()
        with self._session.scan_gate.closing_after(_SHARED_SECONDS):
            yield
        if now() - start < _OVERLOAD_SECONDS:
            self._long_rounds = 0
            return
        self._long_rounds += 1
        if self._long_rounds >= _OVERLOAD_ROUNDS:
            self._replay_medium_keys()
            self._session.warn([OVERLOAD_WARNING])

    def _replay_medium_keys(self) -> None:
        for follower in self.followers:
            follower.replays_medium_keys = True

    async def catch_up(self, max_pause: float) -> Problem | None:
        """Follow until the remaining work fits in a pause. If it stops shrinking, return the reason."""
        attempt = CatchUp(max_pause, now())
        problem = None
        while True:
            start = now()
            await self._round()
            seconds = now() - start
            slow_keys = self.slow_keys()
            attempt.record_round(seconds, slow_keys, now())
            if attempt.is_ready:
                break
            if attempt.is_hopeless(now()):
                problem = slow_round_problem(seconds, slow_keys, max_pause)
                break
            if attempt.rounds_stay_too_long:
                self._replay_medium_keys()
            if attempt.waits_for_slow_keys and now() - self._retimed_at >= _RETIMING_SECONDS:
                # Their last copies may have been slow only because the comparison was running.
                await self.apply(everything=True)
                self._retimed_at = now()
            slow_key = next(iter(slow_keys), None)
            note = f"waiting for the key {quoted_key(slow_key)} to be quiet" if slow_key else ""
            self._session.report(Note(note))
            await asyncio.sleep(_SECONDS_BETWEEN_ROUNDS)
        self._session.report(Note(""))  # clear the note
        return problem

    def during_copy(self) -> AbstractAsyncContextManager[None]:
        """Keep following during a block whose scans write to the target."""
        return _repeating(self._round_during_copy)

    def during_comparison(self) -> AbstractAsyncContextManager[None]:
        """Keep following during a block whose scans only read."""
        return _repeating(self._round_during_comparison)

    def in_background(self) -> AbstractAsyncContextManager[None]:
        """Keep following during a block that only waits. The rounds count as the run's progress."""
        return _repeating(self._round)

    @asynccontextmanager
    async def only_stable(self, keys: set[bytes], differing: dict[bytes, str]) -> AsyncIterator[None]:
        """Limit a comparison to the keys that do not change while it runs.

        The block compares `keys`, and records each difference in `differing`. A key is removed from both, in
        place, if it changes during the block, is still waiting for its copy, or is being replayed.

        Two kinds of difference are also removed from `differing`: a key with a different TTL is copied again,
        and a key that cannot be compared is only counted.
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
                self.uncomparable += 1
                del differing[key]

    def _drop_changing(self, keys: set[bytes]) -> None:
        for follower in self.followers:
            backlog = follower.backlog
            # Subtract only the intersections, because the backlog may be huge. An intersection takes only as
            # long as its smaller side.
            changing = backlog.changed & keys
            changing |= backlog.waiting.keys() & keys
            changing |= backlog.replayed.keys() & keys
            changing |= follower.copying & keys
            keys -= changing
            self._skipped_big_keys |= backlog.may_be_replayed(changing)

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
        views = self._target.views
        if deleted := self._libraries.keys() - libraries.keys():
            deletions = [("FUNCTION", "DELETE", name) for name in deleted]
            for view in views.primaries:
                await change_libraries(session.fleet, view, deletions, ignore="not found")
        loads_by_node = await plan_libraries(session, views, libraries, policy="replace")
        for node, loads in loads_by_node.items():
            await change_libraries(session.fleet, views[node], loads)
        self._libraries = libraries


@asynccontextmanager
async def _repeating(run_round: Callable[[], Awaitable[None]]) -> AsyncIterator[None]:
    """Run rounds during the block. If the block ends normally, wait for the current round to finish."""
    done = asyncio.Event()

    async def follow() -> None:
        while not done.is_set():
            await run_round()
            await asyncio.sleep(_SECONDS_BETWEEN_ROUNDS)

    async with task_group() as group:
        group.create_task(follow())
        yield
        done.set()
