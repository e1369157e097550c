"""Lists and reports a cluster's migration jobs, on either Redis or Valkey. Most clusters have none.

`running_jobs` asks the nodes for the atomic moves in progress. `View.in_atomic_move` shows, without an extra
query, whether there may be any. Neither detects key-by-key moves, which appear as open slots in CLUSTER NODES
(`plan/open_slots`).
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from clusterboot.base.command_lines import REBALANCE
from clusterboot.base.slots import Slots
from clusterboot.base.wording import join_words
from clusterboot.core.nodes.views import View, Views, group_pairs, to_int
from clusterboot.errors import Problem, Refused, refusal, warning
from clusterboot.wire.ask import Asker
from clusterboot.wire.replies import Command, Rejected, Reply, as_list

LIST_JOBS: Command = ("CLUSTER", "GETSLOTMIGRATIONS")
# Before a job pauses its source, it waits indefinitely for a moment with no unsent writes, checking every
# 100 ms.
WAITING_TO_PAUSE = "waiting-to-pause"
_FINAL_JOB_STATES = frozenset({"success", "failed", "cancelled"})
LIST_TASKS: Command = ("CLUSTER", "MIGRATION", "STATUS", "ALL")
_FINAL_TASK_STATES = frozenset({"completed", "canceled"})
# The state of a task that has not started yet.
TASK_NOT_STARTED = "none"
TASK_FAILED = "failed"
# How many times a target may retry a task.
MAX_TASK_RETRIES = 2


class Job(NamedTuple):
    """A running or finished job, as listed by `node`, which is either its source or its target.

    `source` and `target` are node IDs. `stuck` means that the job may wait forever. `paused` is how many
    seconds the source blocked writes, as far as is known. `retries` is how often a server restarted the job.
    """

    id: str
    node: str
    exports: bool
    slots: str
    source: str
    target: str
    state: str
    message: str = ""
    ended: bool = False
    moved: bool = False
    stuck: bool = False
    paused: float = 0.0
    retries: int = 0


def job_fields(reply: Reply) -> Iterator[Mapping[str, str]]:
    """Yield the fields of each job in a reply; a missing field is empty."""
    for entry in as_list(reply):
        fields = [str(word).strip() for word in as_list(entry)]
        yield defaultdict(str, zip(fields[::2], fields[1::2], strict=False))


def format_ranges(ranges: str) -> str:
    """Format a job's slots for a message; the server lists them as "0-5 7-7"."""
    try:
        return Slots.parse(ranges.replace(" ", ",")).summary
    except ValueError:
        return ranges


def slots_moving_refusal(node: str, detail: str, hint: str = "wait for that move to finish") -> Problem:
    """Return the refusal for a move that is already running. `detail` describes it or quotes the node."""
    message = f"{node} is already part of a slot move: {detail}"
    return refusal("slots-moving", message, node, hint=f"{hint}, then rerun the same command")


def parse_jobs(node: str, reply: Reply) -> list[Job]:
    """Return the jobs that a node lists, newest first; malformed entries are skipped."""
    return [
        Job(
            *(fields["name"], node, fields["operation"] == "EXPORT", fields["slot_ranges"]),
            *(fields["source_node"], fields["target_node"], fields["state"], fields["message"]),
            ended=fields["state"] in _FINAL_JOB_STATES,
            moved=fields["state"] == "success",
            stuck=fields["state"] == WAITING_TO_PAUSE and fields["operation"] == "EXPORT",
        )
        for fields in job_fields(reply)
        if fields["name"]
    ]


def parse_tasks(node: str, reply: Reply) -> list[Job]:
    """Return the tasks that a node lists, running tasks first; malformed entries are skipped."""
    return [
        Job(
            *(fields["id"], node, fields["operation"] == "migrate", fields["slots"]),
            *(fields["source"], fields["dest"], fields["state"], fields["last_error"]),
            ended=fields["state"] in _FINAL_TASK_STATES,
            moved=fields["state"] == "completed",
            stuck=fields["state"] in (TASK_NOT_STARTED, TASK_FAILED)
            or to_int(fields["retries"]) > MAX_TASK_RETRIES,
            paused=to_int(fields["write_pause_ms"]) / 1000,
            retries=to_int(fields["retries"]),
        )
        for fields in job_fields(reply)
        if fields["id"]
    ]


async def running_jobs(fleet: Asker, views: Views) -> list[Job]:
    """Return the unfinished jobs that the primaries in `views` list.

    Both the source and the target list a job. Raises NodeFailed if a node does not answer, and Refused if a
    node has jobs but rejects the command that lists them.
    """
    primaries = [view for view in views.primaries if view.in_atomic_move is not None]
    listed = await asyncio.gather(*(_list_jobs(fleet, view) for view in primaries))
    return [job for jobs in listed for job in jobs if not job.ended]


async def _list_jobs(fleet: Asker, view: View) -> list[Job]:
    parse = parse_jobs if view.kind == "valkey" else parse_tasks
    command = LIST_JOBS if view.kind == "valkey" else LIST_TASKS
    [reply] = await fleet.ask(view.name, command)
    if isinstance(reply, Rejected) and view.in_atomic_move:
        raise Refused(slots_moving_refusal(view.name, f"'{' '.join(command)}' shows the details."))
    return parse(view.name, reply)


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
