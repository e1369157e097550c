"""Handles a run that stops early: restores node settings within a grace period, and reports what was done."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager

from clusterboot.control.boost import Boost
from clusterboot.errors import ClusterbootError, Exit, Interrupted
from clusterboot.wire.ask import finish

# Max seconds for restoring settings when a run stops early. After that, the helper process takes over.
GRACE = 1.6
_CALM_IN_GRACE = 1.0


@contextmanager
def on_early_exit(add_outcome: Callable[[ClusterbootError], None]) -> Iterator[None]:
    """Let `add_outcome` add the partial result to the block's error. A cancellation becomes Interrupted."""
    try:
        yield
    except (ClusterbootError, asyncio.CancelledError) as ended:
        error = ended if isinstance(ended, ClusterbootError) else Interrupted()
        add_outcome(error)
        raise error from ended.__cause__


@asynccontextmanager
async def borrowing(
    boost: Boost,
    why_ended: Callable[[BaseException], Awaitable[BaseException]],
    find_lowered: Callable[[], Awaitable[None]] | None = None,
) -> AsyncIterator[None]:
    """If the block fails or is canceled, restore all settings that `boost` knows of within GRACE seconds.

    `find_lowered` runs first, to tell `boost` which nodes a killed run left lowered. While the settings are
    being restored, `why_ended` turns the block's error into the error to raise.
    """

    async def restore() -> None:
        try:
            if find_lowered is not None:
                await find_lowered()
        finally:
            await restore_within_grace(boost)

    try:
        yield
    except BaseException as error:
        ended = error
        restoring = asyncio.ensure_future(restore())
        try:
            ended = await why_ended(error)
        except asyncio.CancelledError as signalled:
            ended = signalled  # restoring still runs to completion
        try:
            await restoring
        except (asyncio.CancelledError, Interrupted) as signalled:
            ended = signalled  # by now, restoring has done all that it can
        raise to_raise(boost, ended) from error.__cause__


async def restore_within_grace(boost: Boost) -> None:
    """Restore as much as possible within GRACE seconds, even if canceled.

    Afterward, `boost.not_restored` is the problem for any settings that could not be restored.
    """
    if boost.not_restored is not None or not boost.must_restore:
        return
    restoring = boost.restoring()
    cancelled = await finish([asyncio.ensure_future(restoring.run(calm=_CALM_IN_GRACE))], GRACE)
    boost.conclude(restoring)
    if cancelled is not None:
        raise to_raise(boost, cancelled)


def to_raise(boost: Boost, ended: BaseException) -> BaseException:
    """Return the exception to raise instead of `ended`, so that unrestored settings are always reported."""
    if (problem := boost.not_restored) is None or problem in getattr(ended, "problems", ()):
        return ended
    if isinstance(ended, asyncio.CancelledError):
        return Interrupted(problem)
    boost.warnings.append(problem._replace(exit=Exit.DONE))
    return ended
