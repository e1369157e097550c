"""`compare`: find out whether two servers or clusters have the same keys. It only reads."""

from __future__ import annotations

from clusterboot.core.keys.differences import ONLY_IN_SOURCE, ONLY_IN_TARGET
from clusterboot.core.nodes.views import to_int
from clusterboot.data.compare.comparison import Comparison
from clusterboot.data.compare.sides import Side, look_at_side
from clusterboot.data.newer_servers import newer_server_warnings
from clusterboot.data.results import CompareResult
from clusterboot.data.session import Session
from clusterboot.data.sources.live_session import LiveSession
from clusterboot.errors import Refused, refusal, warning
from clusterboot.wire.outages import STALLS_AND_RESETS


async def compare(session: Session, source: LiveSession, target: LiveSession) -> CompareResult:
    """Compare all keys in all databases, and return the differences."""
    async with session.running(source, target, has_own_nodes=False), session.waiting_out(STALLS_AND_RESETS):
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
        session.warn(newer_server_warnings(source_side.owners, target_side.owners, "compared"))
        session.begin_phase("compare", f"{source.name} with {target.name}", "comparing the keys")
        comparison = Comparison(source=source_side, target=target_side)
        await comparison.run()
        await _warn_of_evictions(source_side, missing=comparison.counts[ONLY_IN_TARGET])
        await _warn_of_evictions(target_side, missing=comparison.counts[ONLY_IN_SOURCE])
    return CompareResult(
        keys=comparison.compared,
        counts=comparison.counts,
        differences=tuple(comparison.named),
        seconds=session.deadline.elapsed,
        warnings=tuple(session.warnings),
    )


async def _warn_of_evictions(side: Side, missing: int) -> None:
    """Warn if evictions can explain the keys that a side lacks."""
    if not missing:
        return
    session = side.session
    evicted_by_node = {}
    for view in side.owners:
        with session.rewording_errors():
            latest = await session.with_info(view)  # on a full cache, even reads cause evictions
        if count := to_int(latest.info.get("evicted_keys", "")):
            evicted_by_node[view.name] = count
    evicted = sum(evicted_by_node.values())
    if evicted:
        message = f"evictions can explain {min(evicted, missing):,} of the {missing:,} keys missing in "
        message += f"{session.name}, which has evicted {evicted:,} since it started."
        hint = "this is normal for a full cache; otherwise, raise its maxmemory"
        session.run.warn([warning("keys-evicted", message, next(iter(evicted_by_node)), hint=hint)])
