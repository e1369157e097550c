"""Lists, cancels and reports a cluster's migration jobs, on either Redis or Valkey. Most clusters have none.

`running_jobs` asks the nodes for the atomic moves in progress. `View.moves` shows, without an extra query,
whether there may be any. Neither detects key-by-key moves, which appear as open slots in CLUSTER NODES
(`plan/open_slots`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator

from clusterboot.base.command_lines import REBALANCE
from clusterboot.base.slots import Slots
from clusterboot.base.wording import join_words
from clusterboot.errors import Problem, Refused, warning
from clusterboot.moves import redis_jobs, valkey_jobs
from clusterboot.moves.job import Job, JobPace, Window, shown, slots_moving
from clusterboot.nodes.views import View, Views, grouped
from clusterboot.wire.ask import Asker
from clusterboot.wire.replies import Rejected


def window(fleet: Asker, source: View, target: View, slots: Slots) -> Window:
    """Return the window that moves `slots` with the right kind of job for the source."""
    kind = valkey_jobs.JobWindow if source.kind == "valkey" else redis_jobs.TaskWindow
    return kind(fleet, source, target, slots)


def pace(source: View) -> JobPace:
    """Return the pace for a source's jobs."""
    return valkey_jobs.Pace(source) if source.kind == "valkey" else redis_jobs.Pace(source)


async def running_jobs(fleet: Asker, views: Views) -> list[Job]:
    """Return the unfinished jobs that the primaries in `views` list.

    Both the source and the target list a job. Raises NodeFailed if a node does not answer, and Refused if a
    node has jobs but rejects the command that lists them.
    """
    primaries = [view for view in views.primaries if view.moves is not None]
    listed = await asyncio.gather(*(_listed(fleet, view) for view in primaries))
    return [job for jobs in listed for job in jobs if not job.ended]


async def _listed(fleet: Asker, view: View) -> list[Job]:
    command, parse = (
        (valkey_jobs.JOBS, valkey_jobs.parse)
        if view.kind == "valkey"
        else (redis_jobs.TASKS, redis_jobs.parse)
    )
    [reply] = await fleet.ask(view.name, command)
    if isinstance(reply, Rejected) and view.moves:
        raise Refused(slots_moving(view.name, f"'{' '.join(command)}' shows the details."))
    return parse(view.name, reply)


async def cancel(fleet: Asker, jobs: Iterable[Job], views: Views) -> None:
    """Cancel jobs; `jobs` contains the entries from both the source and the target."""
    for ends in grouped((job.id, job) for job in jobs).values():
        await (valkey_jobs if views[ends[0].node].kind == "valkey" else redis_jobs).cancel(fleet, ends)


def foreign_job_refusals(jobs: Iterable[Job], views: Views) -> list[Problem]:
    """Return a refusal for each of `jobs`, which this run did not start."""
    problems = []
    for target, what, cancelling in _described(jobs, views):
        hint = f", or {cancelling} (a failed task never stops on its own)" if cancelling else ""
        problems.append(slots_moving(target, f"{what}.", f"wait for that move to finish{hint}"))
    return problems


def cancelled_job_warnings(jobs: Iterable[Job], views: Views) -> list[Problem]:
    """Return a warning for each job that was canceled because it kept failing."""
    hint = "if another operator is moving slots, let them know"
    return _warnings(jobs, views, "{} was receiving {}. The move was stuck and has been canceled.", hint)


def running_job_warnings(jobs: Iterable[Job], views: Views) -> list[Problem]:
    """Return a warning for each job."""
    hint = f"wait for the move to finish; if it keeps failing, '{REBALANCE}' cancels it"
    return _warnings(jobs, views, "{} is receiving {}.", hint)


def _warnings(jobs: Iterable[Job], views: Views, message: str, hint: str) -> list[Problem]:
    return [
        warning("slots-moving", message.format(target, what), target, hint=hint)
        for target, what, _ in _described(jobs, views)
    ]


def _described(jobs: Iterable[Job], views: Views) -> Iterator[tuple[str, str, str]]:
    """Yield each job's target, what it moves and, on Redis, how to cancel it (on the target first)."""
    by_target = sorted(jobs, key=lambda job: job.exports)
    for job_id, ends in grouped((job.id, job) for job in by_target).items():
        job = ends[0]
        source, target = views.names.get(job.source, job.source), views.names.get(job.target, job.target)
        kind = "task" if views[job.node].kind == "redis" else "job"
        why = f": {job.message}" if job.message and not job.ended else ""
        what = f"slots {shown(job.slots)} from {source} in {kind} {job_id} ({job.state}{why})"
        nodes = join_words([end.node for end in ends])
        yield target, what, f"run 'CLUSTER MIGRATION CANCEL ID {job_id}' on {nodes}" if kind == "task" else ""
