"""The grace period in which a run that stops early restores borrowed settings and reports any it cannot."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

from clusterboot.errors import Exit, Interrupted
from clusterboot.settings.boost import Boost
from clusterboot.wire.ask import finish

# Max seconds for restoring settings when a run stops early. After that, the helper takes over.
GRACE = 1.6
_CALM_IN_GRACE = 1.0


@asynccontextmanager
async def borrowing(
    boost: Boost,
    why_ended: Callable[[BaseException], Awaitable[BaseException]],
    find_lowered: Callable[[], Awaitable[None]] | None = None,
) -> AsyncIterator[None]:
    """If the block fails or is canceled, restore all settings that `boost` knows of within GRACE seconds.

    `find_lowered` runs first, to tell `boost` which nodes a killed run left lowered. Concurrently,
    `why_ended` determines what to raise in place of the block's own error.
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
            ended = signalled  # by now, everything that could be restored has been
        raise to_raise(boost, ended) from error.__cause__


async def restore_within_grace(boost: Boost) -> None:
    """Restore as much as possible within GRACE seconds, even if canceled; `not_restored` reports the rest."""
    if boost.not_restored is not None or not boost.must_restore:
        return
    restoring = boost.restoring()
    cancelled = await finish([asyncio.ensure_future(restoring.run(calm=_CALM_IN_GRACE))], GRACE)
    boost.conclude(restoring)
    if cancelled is not None:
        raise to_raise(boost, cancelled)


def to_raise(boost: Boost, ended: BaseException) -> BaseException:
    """Return the exception to raise for `ended`, making sure that `not_restored` is always reported."""
    if (problem := boost.not_restored) is None or problem in getattr(ended, "problems", ()):
        return ended
    if isinstance(ended, asyncio.CancelledError):
        return Interrupted(problem)
    boost.warnings.append(problem._replace(exit=Exit.DONE))
    return ended
