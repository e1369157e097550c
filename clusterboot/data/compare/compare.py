"""`compare`: find out whether two servers or clusters have the same keys. It only reads."""

from __future__ import annotations

from clusterboot.data.compare.comparison import Comparison, look_at_side
from clusterboot.data.results import CompareResult
from clusterboot.data.session import Session
from clusterboot.data.sources.live_session import LiveSession
from clusterboot.errors import Refused, refusal


async def compare(session: Session, source: LiveSession, target: LiveSession) -> CompareResult:
    """Compare all keys in all databases, and return the differences."""
    async with session.running():
        session.begin_phase("look", f"{source.name} and {target.name}", "checking the nodes")
        sides = [await look_at_side(live) for live in (source, target)]
        source_ids, target_ids = ({view.run_id for view in side.owners} for side in sides)
        if source_ids & target_ids:
            message = f"{source.name} and {target.name} are the same server or cluster."
            raise Refused(refusal("named-twice", message, hint="name two different ones"))
        for side in sides:
            await side.keys.origins()
            await side.refuse_unreadable()
        session.begin_phase("compare", f"{source.name} with {target.name}", "comparing the keys")
        comparison = Comparison(sides[0], sides[1])
        await comparison.run()
    named, warnings = tuple(comparison.named), tuple(session.warnings)
    return CompareResult(comparison.compared, comparison.counts, named, session.deadline.elapsed, warnings)
