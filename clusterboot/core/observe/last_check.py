"""Checks which nodes still answer, when a run is out of time or has stalled."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

from clusterboot.core.nodes.parsing import parse_fields
from clusterboot.errors import NodeFailed, Problem, not_ready
from clusterboot.wire import ask, replies
from clusterboot.wire.ask import ANSWER_SECONDS, Asker, with_distance
from clusterboot.wire.replies import Rejected, explain_reply

# Extra seconds after a run's deadline to find out which nodes do not answer.
AWAY_CHECK_SECONDS = 0.5
# Max nodes to check.
_MAX_CHECKS = 500
# If all other nodes answer, a node is silent once it has left a request unanswered for most of one check.
_SILENT_SECONDS = 0.4


async def find_away(fleet: Asker, names: Iterable[str], seconds: float = AWAY_CHECK_SECONDS) -> list[Problem]:
    """Check the first 500 nodes; return a problem for each that fails, is loading or does not answer."""
    reply_seconds = with_distance(fleet, seconds)
    timed_out: list[str] = []

    async def check(name: str) -> Problem | None:
        try:
            async with asyncio.timeout(reply_seconds):
                info, state = await fleet.ask(name, ask.INFO_PERSISTENCE, ask.CLUSTER_INFO)
        except NodeFailed as error:
            return error.problems[0]
        except TimeoutError:
            timed_out.append(name)
            return None
        if parse_fields(info).get("loading") == "1":
            return replies.loading_problem(name)
        return explain_reply(state, name) if isinstance(state, Rejected) else None

    checked = list(names)[:_MAX_CHECKS]
    answers = await asyncio.gather(*(check(name) for name in checked))
    problems = [problem for problem in answers if problem is not None]
    # If several nodes miss the check, the likely cause is a lack of CPU. The deadline has closed the
    # connections that were in use, and opening them again can keep replies unread for seconds. Then only a
    # request that has had its full time shows that a node is silent.
    min_silence = _SILENT_SECONDS if len(timed_out) == 1 else ANSWER_SECONDS
    silent = [name for name in timed_out if fleet.silent_seconds(name) >= min_silence]
    problems += [replies.went_silent_problem(name) for name in silent]
    problems += [_unchecked_problem(name) for name in timed_out if name not in silent]
    return problems


def _unchecked_problem(name: str) -> Problem:
    message = f"could not check {name} in the time that was left."
    hint = "allow more time with --timeout; this machine or the nodes may be short of CPU"
    return not_ready("not-checked", message, name, hint=hint)
