"""Chooses between the migration jobs of Valkey and the tasks of Redis, by the kind of server."""

from __future__ import annotations

from collections.abc import Iterable

from clusterboot.base.slots import Slots
from clusterboot.core.acceptance import Acceptance
from clusterboot.core.nodes.views import View, Views, group_pairs
from clusterboot.core.observe.running_jobs import Job
from clusterboot.resize.moves import redis_jobs, valkey_jobs
from clusterboot.resize.moves.job import JobPace, Window
from clusterboot.wire.ask import Asker


def job_window(fleet: Asker, source: View, target: View, slots: Slots, acceptance: Acceptance) -> Window:
    """Return the window that moves `slots` with the right kind of job for the source."""
    if source.kind == "valkey":
        return valkey_jobs.JobWindow(fleet, source, target, slots, acceptance)
    return redis_jobs.TaskWindow(fleet, source, target, slots, acceptance)


def pace_for(source: View) -> JobPace:
    """Return the pace for a source's jobs."""
    return valkey_jobs.ValkeyPace(source) if source.kind == "valkey" else redis_jobs.RedisPace(source)


async def cancel_jobs(fleet: Asker, jobs: Iterable[Job], views: Views) -> None:
    """Cancel jobs. A job can be in `jobs` twice: as its source lists it, and as its target lists it."""
    entries_by_id = group_pairs((job.id, job) for job in jobs)
    for entries in entries_by_id.values():
        node = views[entries[0].node]  # the source or the target
        if node.kind == "valkey":
            await valkey_jobs.cancel(fleet, entries)
        else:
            await redis_jobs.cancel(fleet, entries)
