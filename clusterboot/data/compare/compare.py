"""`compare`: find out whether two servers or clusters have the same keys. It only reads."""

from __future__ import annotations

from clusterboot.data.compare.comparison import Comparison
from clusterboot.data.compare.sides import look_at_side
from clusterboot.data.results import CompareResult
from clusterboot.data.session import Session
from clusterboot.data.sources.live_session import LiveSession
from clusterboot.errors import Refused, refusal


async def compare(session: Session, source: LiveSession, target: LiveSession) -> CompareResult:
    """Compare all keys in all databases, and return the differences."""
    async with session.running(source, target, has_own_nodes=False):
        session.begin_phase("look", f"{source.name} and {target.name}", "checking the nodes")
        source_side = await look_at_side(source)
        target_side = await look_at_side(target)
        source_ids = {view.run_id for view in source_side.owners}
        target_ids = {view.run_id for view in target_side.owners}
        shared_ids = source_ids & target_ids
        if shared_ids:
            message = f"{source.name} and {target.name} are the same server or cluster."
            raise Refused(refusal("named-twice", message, hint="name two different ones"))
        for side in (source_side, target_side):
            await side.keys.origins()  # the result is unused; this raises if the keys cannot be read
            await side.refuse_unreadable()
        session.begin_phase("compare", f"{source.name} with {target.name}", "comparing the keys")
        comparison = Comparison(source=source_side, target=target_side)
        await comparison.run()
    return CompareResult(
        keys=comparison.compared,
        counts=comparison.counts,
        differences=tuple(comparison.named),
        seconds=session.deadline.elapsed,
        warnings=tuple(session.warnings),
    )
