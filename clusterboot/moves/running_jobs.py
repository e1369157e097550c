"""Lists, cancels and reports a cluster's migration jobs, on either Redis or Valkey. Most clusters have none.

`running_jobs` asks the nodes for the atomic moves in progress. `View.in_atomic_move` shows, without an extra
query, whether there may be any. Neither detects key-by-key moves, which appear as open slots in CLUSTER NODES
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
from clusterboot.moves.job import Job, JobPace, Window, format_ranges, slots_moving_refusal
from clusterboot.nodes.views import View, Views, group_pairs
from clusterboot.wire.ask import Asker
from clusterboot.wire.replies import Rejected


def job_window(fleet: Asker, source: View, target: View, slots: Slots) -> Window:
    """Return the window that moves `slots` with the right kind of job for the source."""
    kind = valkey_jobs.JobWindow if source.kind == "valkey" else redis_jobs.TaskWindow
    return kind(fleet, source, target, slots)


def pace_for(source: View) -> JobPace:
    """Return the pace for a source's jobs."""
    return valkey_jobs.ValkeyPace(source) if source.kind == "valkey" else redis_jobs.RedisPace(source)


async def running_jobs(fleet: Asker, views: Views) -> list[Job]:
    """Return the unfinished jobs that the primaries in `views` list.

    Both the source and the target list a job. Raises NodeFailed if a node does not answer, and Refused if a
    node has jobs but rejects the command that lists them.
    """
    primaries = [view for view in views.primaries if view.in_atomic_move is not None]
    listed = await asyncio.gather(*(_list_jobs(fleet, view) for view in primaries))
    return [job for jobs in listed for job in jobs if not job.ended]


async def _list_jobs(fleet: Asker, view: View) -> list[Job]:
    parse = valkey_jobs.parse if view.kind == "valkey" else redis_jobs.parse
    command = valkey_jobs.LIST_JOBS if view.kind == "valkey" else redis_jobs.LIST_TASKS
    [reply] = await fleet.ask(view.name, command)
    if isinstance(reply, Rejected) and view.in_atomic_move:
        raise Refused(slots_moving_refusal(view.name, f"'{' '.join(command)}' shows the details."))
    return parse(view.name, reply)


async def cancel_jobs(fleet: Asker, jobs: Iterable[Job], views: Views) -> None:
    """Cancel jobs; `jobs` contains the entries from both the source and the target."""
    for entries in group_pairs((job.id, job) for job in jobs).values():
        await (valkey_jobs if views[entries[0].node].kind == "valkey" else redis_jobs).cancel(fleet, entries)


def foreign_job_refusals(jobs: Iterable[Job], views: Views) -> list[Problem]:
    """Return a refusal for each of `jobs`, which this run did not start."""
    problems = []
    for target, detail, cancel_hint in _describe_jobs(jobs, views):
        hint = f", or {cancel_hint} (a failed task never stops on its own)" if cancel_hint else ""
        problems.append(slots_moving_refusal(target, f"{detail}.", f"wait for that move to finish{hint}"))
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
        warning("slots-moving", message.format(target, detail), target, hint=hint)
        for target, detail, _ in _describe_jobs(jobs, views)
    ]


def _describe_jobs(jobs: Iterable[Job], views: Views) -> Iterator[tuple[str, str, str]]:
    """Yield each job's target, what it moves and, on Redis, how to cancel it (on the target first)."""
    by_target = sorted(jobs, key=lambda job: job.exports)
    for job_id, entries in group_pairs((job.id, job) for job in by_target).items():
        job = entries[0]
        source, target = (views.name_by_id.get(node_id, node_id) for node_id in (job.source, job.target))
        kind = "task" if views[job.node].kind == "redis" else "job"
        reason = f": {job.message}" if job.message and not job.ended else ""
        detail = f"slots {format_ranges(job.slots)} from {source} in {kind} {job_id} ({job.state}{reason})"
        nodes = join_words([entry.node for entry in entries])
        cancel_hint = f"run 'CLUSTER MIGRATION CANCEL ID {job_id}' on {nodes}" if kind == "task" else ""
        yield target, detail, cancel_hint
