"""Handles a run that stops early: reverts node settings within a grace period, and reports what was done."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager

from clusterboot.core.control.boost import Boost
from clusterboot.errors import ClusterbootError, Exit, Interrupted
from clusterboot.wire.ask import finish_tasks, with_distance

# Max seconds for reverting settings on nearby nodes when a run stops early. After that, the helper process
# takes over.
GRACE_SECONDS = 1.6
# Max seconds of the grace period to wait for a stable cluster before the timeouts are reverted.
_STABLE_WAIT_SECONDS = 1.0


@contextmanager
def on_early_exit(add_outcome: Callable[[ClusterbootError], None]) -> Iterator[None]:
    """Let `add_outcome` add the partial result to the block's error. A cancellation becomes Interrupted."""
    try:
        yield
    except (ClusterbootError, asyncio.CancelledError) as raised:
        error = raised if isinstance(raised, ClusterbootError) else Interrupted()
        add_outcome(error)
        # Chain to the original cause and not to `raised`, because `error` may be `raised` itself.
        raise error from raised.__cause__


async def _same_error(error: BaseException) -> BaseException:
    return error


@asynccontextmanager
async def revert_on_failure(
    boost: Boost,
    explain_error: Callable[[BaseException], Awaitable[BaseException]] = _same_error,
    adopt_lowered: Callable[[], Awaitable[None]] | None = None,
) -> AsyncIterator[None]:
    """If the block fails or is canceled, spend up to GRACE_SECONDS on reverting the settings in `boost`.

    `adopt_lowered` runs first, and tells `boost` about the nodes that a killed run left lowered. While the
    settings are being reverted, `explain_error` turns the block's error into the error to raise.
    """

    async def revert() -> None:
        try:
            if adopt_lowered is not None:
                await adopt_lowered()
        finally:
            await revert_within_grace(boost)

    try:
        yield
    except BaseException as error:
        final_error = error
        reverting = asyncio.ensure_future(revert())  # runs while the error is being explained
        try:
            final_error = await explain_error(error)
        except asyncio.CancelledError as interruption:
            final_error = interruption  # reverting still runs to completion
        try:
            await reverting
        except (asyncio.CancelledError, Interrupted) as interruption:
            final_error = interruption  # by now, reverting has done all that it can
        # Chain to the original cause and not to `error`, because this may raise `error` itself.
        raise with_revert_problem(boost, final_error) from error.__cause__


async def revert_within_grace(boost: Boost) -> None:
    """Revert as much as possible within GRACE_SECONDS, even if canceled.

    If any settings could not be reverted, `boost.revert_problem` reports them afterward.
    """
    has_already_failed = boost.revert_problem is not None
    if has_already_failed:
        return  # an earlier revert has failed, and its problem is the one to report
    if not boost.must_revert:
        boost.stop_idle_helper()  # the helper may be running, because it starts before anything is lowered
        return
    reverter = boost.reverter()
    reverting = asyncio.ensure_future(reverter.run(stable_wait=_STABLE_WAIT_SECONDS))
    cancellation = await finish_tasks([reverting], with_distance(boost.fleet, GRACE_SECONDS))
    boost.finish_revert(reverter)
    if cancellation is not None:
        raise with_revert_problem(boost, cancellation)


def with_revert_problem(boost: Boost, error: BaseException) -> BaseException:
    """Return the exception to raise instead of `error`, so that unreverted settings are always reported.

    Only a cancellation is replaced. Any other error is returned as it is. If that error does not report the
    settings, a warning about them is added to `boost.warnings`.
    """
    problem = boost.revert_problem
    reported_problems = getattr(error, "problems", ())  # only a ClusterbootError has any
    if problem is None or problem in reported_problems:
        return error
    if isinstance(error, asyncio.CancelledError):
        return Interrupted(problem)
    # The error keeps its own exit status, so the problem becomes a warning.
    boost.warnings.append(problem._replace(exit=Exit.DONE))
    return error
