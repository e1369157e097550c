"""Detects whether the target of a move is losing keys, by watching the counters in its INFO stats."""

from __future__ import annotations

from collections import defaultdict

from clusterboot.base.slots import Slots
from clusterboot.core.acceptance import Acceptance, Risk
from clusterboot.core.nodes.memory import can_make_room, has_similar_limit, is_full_cache
from clusterboot.core.nodes.parsing import parse_fields
from clusterboot.core.nodes.views import View, to_int
from clusterboot.errors import Problem, node_problem
from clusterboot.wire.replies import Command, Reply

STATS: Command = ("INFO", "stats")
# Redis 7.0 and later accept both sections in one command.
STATS_AND_MEMORY: Command = (*STATS, "memory")
# Counts the error replies that a node has sent to primaries, to replicas and to the sources of moves.
# Errors to ordinary clients are not counted (afterErrorReply in networking.c).
_ERRORS = "unexpected_error_replies"
_EVICTED = "evicted_keys"


class TargetLosses:
    """Counts the commands that `target` has rejected and the keys it has evicted since the first INFO."""

    def __init__(self, source: View, target: View, slots: Slots, acceptance: Acceptance) -> None:
        self._source = source
        self._target = target
        self._slots = slots
        self._acceptance = acceptance
        self._last_counts: dict[str, int] = {}
        self._rejected = 0
        self._evicted = 0
        self._exceeded_maxmemory = False

    def update(self, info: Reply) -> None:
        """Update the counts from an INFO reply."""
        fields = defaultdict(str, parse_fields(info))
        counts = {name: to_int(fields[name]) for name in (_ERRORS, _EVICTED)}
        is_first_info = not self._last_counts
        previous = counts if is_first_info else self._last_counts  # the first INFO only sets the baseline
        self._last_counts = counts
        delta = {}
        for name, count in counts.items():
            if count >= previous[name]:
                delta[name] = count - previous[name]
            else:
                delta[name] = count  # CONFIG RESETSTAT has reset the counter to 0
        self._rejected += delta[_ERRORS]
        self._evicted += delta[_EVICTED]
        used = to_int(fields["used_memory"]) - to_int(fields["mem_not_counted_for_evict"])
        limit = to_int(fields["maxmemory"])  # 0 means no limit
        if limit > 0 and used > limit:
            self._exceeded_maxmemory = True

    def memory_problems(self) -> list[Problem]:
        """Return the problem if the target has filled up, although it was expected to have enough room.

        A Redis task ignores the target's maxmemory, so the target evicts keys afterward. In a cache,
        that is no problem, because clients fill any room that it has.
        """
        has_filled_up = self._exceeded_maxmemory or self._evicted > 0
        can_evict = can_make_room(self._source, on=self._target)
        if not has_filled_up or (can_evict and self._is_eviction_normal()):
            return []
        source = self._source.name
        target = self._target.name
        eviction_remark = f" and evicted {self._evicted:,} of its keys" if self._evicted else ""
        message = f"{target} reached its maxmemory{eviction_remark} while receiving {self._slots.phrase} "
        message += f"from {source}."
        hint = f"raise maxmemory on {target} or give it fewer slots ('weight' in the topology)"
        hint += ", then rerun the same command"
        problem = node_problem("too-little-memory", message, node=target, peer=source, hint=hint)
        cost = "more keys would be evicted" if can_evict else ""
        return self._acceptance.refusals([Risk(problem, cost)])

    def _is_eviction_normal(self) -> bool:
        """Whether the source evicts keys too, or is a full cache that has no more room than the target."""
        if to_int(self._source.info.get(_EVICTED, "")):
            return True
        return is_full_cache(self._source) and has_similar_limit(self._target, self._source)

    def rejection_problem(self, *, moved: bool) -> Problem | None:
        """Return the problem for a target that rejected some of the commands from a Redis task.

        The source never learns of these errors. If the task has completed (`moved`), the source has deleted
        its copies of the keys, so the rejected keys are lost.
        """
        if not self._rejected:
            return None
        source = self._source.name
        target = self._target.name
        message = f"{target} rejected {self._rejected:,} of the commands that moved {self._slots.phrase} "
        message += f"from {source}. "
        hint = f"search the log of {target} for CRITICAL to find the error, and fix its cause"
        if moved:
            message += f"The keys are lost because {source} has already deleted them."
            hint += f". The last RDB file of {source} may contain the keys: copy it before {source} "
            hint += "saves again"
        else:
            message += f"The move was canceled in time, so {source} still has all its keys."
            hint += ", then rerun the same command"
        return node_problem("keys-refused", message, node=target, peer=source, hint=hint)
