"""Chooses between the migration jobs of Valkey and the tasks of Redis, by the kind of server."""

from __future__ import annotations

from collections.abc import Iterable

from clusterboot.base.slots import Slots
from clusterboot.core.nodes.views import View, Views, group_pairs
from clusterboot.core.observe.running_jobs import (
    Job,
)
from clusterboot.resize.moves import redis_jobs, valkey_jobs
from clusterboot.resize.moves.job import JobPace, Window
from clusterboot.wire.ask import Asker


def job_window(fleet: Asker, source: View, target: View, slots: Slots) -> Window:
    """Return the window that moves `slots` with the right kind of job for the source."""
    kind = valkey_jobs.JobWindow if source.kind == "valkey" else redis_jobs.TaskWindow
    return kind(fleet, source, target, slots)


def pace_for(source: View) -> JobPace:
    """Return the pace for a source's jobs."""
    return valkey_jobs.ValkeyPace(source) if source.kind == "valkey" else redis_jobs.RedisPace(source)


async def cancel_jobs(fleet: Asker, jobs: Iterable[Job], views: Views) -> None:
    """Cancel jobs; `jobs` contains the entries from both the source and the target."""
    for entries in group_pairs((job.id, job) for job in jobs).values():
        await (valkey_jobs if views[entries[0].node].kind == "valkey" else redis_jobs).cancel(fleet, entries)
