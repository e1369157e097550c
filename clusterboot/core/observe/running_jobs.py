"""Lists and reports a cluster's migration jobs, on either Redis or Valkey. Most clusters have none.

The function `running_jobs` asks the nodes for the atomic moves in progress. `View.in_atomic_move` needs no
extra query, but shows only whether there may be such a move. Neither detects key-by-key moves, which appear
as open slots in CLUSTER NODES (`plan/open_slots`).
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from clusterboot.base.command_lines import REBALANCE, quote_argument
from clusterboot.base.slots import Slots
from clusterboot.base.wording import join_words
from clusterboot.core.nodes.views import View, Views, group_pairs, to_int
from clusterboot.errors import Problem, Refused, odd_reply_error, refusal, warning
from clusterboot.wire.ask import Asker
from clusterboot.wire.replies import Command, Rejected, Reply, as_list

# Valkey calls an atomic move a job.
LIST_JOBS: Command = ("CLUSTER", "GETSLOTMIGRATIONS")
# In this state, a job waits for a moment with no unsent writes, so that it can pause its source. The job
# checks every 100 ms, and has no time limit.
WAITING_TO_PAUSE = "waiting-to-pause"
_FINAL_JOB_STATES = frozenset({"success", "failed", "cancelled"})

# Redis calls an atomic move a task.
LIST_TASKS: Command = ("CLUSTER", "MIGRATION", "STATUS", "ALL")
_FINAL_TASK_STATES = frozenset({"completed", "canceled"})
# The state of a task that has not started yet.
TASK_NOT_STARTED = "none"
# For a task, unlike for a job, this state is not final: the target retries the task.
TASK_FAILED = "failed"
# How many times a target may retry a task.
MAX_TASK_RETRIES = 2


class Job(NamedTuple):
    """A running or finished job, as listed by `node`. That node is the job's source or its target.

    `exports` is true if `node` is the source. `source` and `target` are node IDs. `moved` means that the job
    has succeeded, and `stuck` means that the job may wait forever. `paused` is how many seconds the source
    blocked writes, as far as is known. `retries` is how many times a server has restarted the job.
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


async def running_jobs(fleet: Asker, views: Views) -> list[Job]:
    """Return the unfinished jobs that the primaries in `views` list.

    Both the source and the target list a job. Raises NodeFailed if a node does not answer, and Refused if a
    node has jobs but rejects the command that lists them.
    """
    # `in_atomic_move` is None on servers that have no atomic moves.
    primaries = [view for view in views.primaries if view.in_atomic_move is not None]
    listed = await asyncio.gather(*(_list_jobs(fleet, view) for view in primaries))
    running = []
    for jobs in listed:
        running += [job for job in jobs if not job.ended]
    return running


async def _list_jobs(fleet: Asker, view: View) -> list[Job]:
    if view.kind == "valkey":
        command, parse = LIST_JOBS, parse_jobs
    else:
        command, parse = LIST_TASKS, parse_tasks
    [reply] = await fleet.ask(view.name, command)
    if isinstance(reply, Rejected) and view.in_atomic_move:
        command_line = " ".join(command)
        raise Refused(slots_moving_refusal(view.name, f"'{command_line}' shows the details."))
    return parse(view.name, reply)  # an error reply gives an empty list


def parse_jobs(node: str, reply: Reply) -> list[Job]:
    """Return the jobs that a Valkey node lists, newest first; malformed entries are skipped."""
    jobs = []
    for fields in job_fields(reply):
        if not fields["name"]:
            continue
        state = fields["state"]
        exports = fields["operation"] == "EXPORT"
        job = Job(
            id=fields["name"],
            node=node,
            exports=exports,
            slots=fields["slot_ranges"],
            source=fields["source_node"],
            target=fields["target_node"],
            state=state,
            message=fields["message"],
            ended=state in _FINAL_JOB_STATES,
            moved=state == "success",
            stuck=exports and state == WAITING_TO_PAUSE,
        )
        jobs.append(job)
    return jobs


def parse_tasks(node: str, reply: Reply) -> list[Job]:
    """Return the tasks that a Redis node lists, running tasks first; malformed entries are skipped."""
    tasks = []
    for fields in job_fields(reply):
        if not fields["id"]:
            continue
        state = fields["state"]
        retries = to_int(fields["retries"])
        task = Job(
            id=fields["id"],
            node=node,
            exports=fields["operation"] == "migrate",
            slots=fields["slots"],
            source=fields["source"],
            target=fields["dest"],
            state=state,
            message=fields["last_error"],
            ended=state in _FINAL_TASK_STATES,
            moved=state == "completed",
            stuck=state in (TASK_NOT_STARTED, TASK_FAILED) or retries > MAX_TASK_RETRIES,
            paused=to_int(fields["write_pause_ms"]) / 1000,
            retries=retries,
        )
        tasks.append(task)
    return tasks


def job_fields(reply: Reply) -> Iterator[Mapping[str, str]]:
    """Yield the fields of each job in a reply; a missing field is empty."""
    for entry in as_list(reply):
        words = [str(word).strip() for word in as_list(entry)]  # names and values alternate
        names = words[::2]
        values = words[1::2]
        yield defaultdict(str, zip(names, values, strict=False))


def slots_moving_refusal(node: str, detail: str, hint: str = "wait for that move to finish") -> Problem:
    """Return the refusal for a move that is already running. `detail` describes it or quotes the node."""
    message = f"{node} is already part of a slot move: {detail}"
    return refusal("slots-moving", message, node, hint=f"{hint}, then rerun the same command")


def foreign_job_refusals(jobs: Iterable[Job], views: Views) -> list[Problem]:
    """Return a refusal for each of `jobs`. They are foreign, which means that this run did not start them."""
    problems = []
    for target, detail, cancel_hint in _describe_jobs(jobs, views):
        hint = "wait for that move to finish"
        if cancel_hint:
            hint += f", or {cancel_hint} (a failed task never stops on its own)"
        problems.append(slots_moving_refusal(target, f"{detail}.", hint))
    return problems


def cancelled_job_warnings(jobs: Iterable[Job], views: Views) -> list[Problem]:
    """Return a warning for each job that was canceled because it kept failing."""
    hint = "if another operator is moving slots, let them know"
    problems = []
    for target, detail, _cancel_hint in _describe_jobs(jobs, views):
        message = f"{target} was receiving {detail}. The move was stuck and has been canceled."
        problems.append(warning("slots-moving", message, target, hint=hint))
    return problems


def running_job_warnings(jobs: Iterable[Job], views: Views) -> list[Problem]:
    """Return a warning for each job."""
    hint = f"wait for the move to finish; if it keeps failing, '{REBALANCE}' cancels it"
    return [
        warning("slots-moving", f"{target} is receiving {detail}.", target, hint=hint)
        for target, detail, _cancel_hint in _describe_jobs(jobs, views)
    ]


def _describe_jobs(jobs: Iterable[Job], views: Views) -> Iterator[tuple[str, str, str]]:
    """Yield three strings for each job: its target, a description, and a hint on how to cancel the job.

    The hint names the target before the source. It is empty on Valkey.
    """
    on_targets = []
    on_sources = []
    for job in jobs:
        if job.exports:
            on_sources.append(job)
        else:
            on_targets.append(job)
    # A job has an entry from each node that lists it. The target's entry, if any, describes the job.
    entries_by_id = group_pairs((job.id, job) for job in on_targets + on_sources)
    for job_id, entries in entries_by_id.items():
        job = entries[0]
        source = views.name_by_id.get(job.source, job.source)
        target = views.name_by_id.get(job.target, job.target)
        is_redis = views[job.node].kind == "redis"
        kind = "task" if is_redis else "job"
        reason = ""
        if job.message and not job.ended:
            reason = f": {job.message}"
        detail = f"slots {format_ranges(job.slots)} from {source} in {kind} {job_id} ({job.state}{reason})"
        cancel_hint = ""
        if is_redis:
            nodes = join_words([entry.node for entry in entries])
            cancel_hint = f"run 'CLUSTER MIGRATION CANCEL ID {quote_argument(job_id)}' on {nodes}"
        yield target, detail, cancel_hint


def slots_of_job(job: Job) -> Slots:
    """Return the slots that a job moves. Raises NodeFailed."""
    try:
        return Slots.parse(job.slots.replace(" ", ","))
    except ValueError as error:
        raise odd_reply_error(job.node, "the slots of a migration have an unknown form") from error


def format_ranges(ranges: str) -> str:
    """Format a job's slots for a message; the server lists them as "0-5 7-7"."""
    try:
        return Slots.parse(ranges.replace(" ", ",")).summary
    except ValueError:
        return ranges
