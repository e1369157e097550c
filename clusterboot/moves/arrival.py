"""Detects whether the target of a move is losing keys, by watching the counters in its INFO stats."""

from __future__ import annotations

from collections import defaultdict

from clusterboot.base.slots import Slots
from clusterboot.errors import Problem, node_problem
from clusterboot.nodes.parsing import parse_fields
from clusterboot.nodes.views import View, number
from clusterboot.wire.replies import Command, Reply

STATS: Command = ("INFO", "stats")
# Redis 7.0 and later accept both sections in one command.
STATS_AND_MEMORY: Command = (*STATS, "memory")
# The first counts error replies to move sources, primaries and replicas, but not to ordinary clients
# (afterErrorReply in networking.c).
_ERRORS, _EVICTED = "unexpected_error_replies", "evicted_keys"


class Arrival:
    """Counts the commands that `target` has rejected and the keys it has evicted since the first INFO."""

    def __init__(self, source: View, target: View, slots: Slots) -> None:
        self._source = source
        self._target = target
        self._slots = slots
        self._last: dict[str, int] = {}
        self._refused = 0
        self._evicted = 0
        self._full = False

    def count(self, info: Reply) -> None:
        """Update the counts from an INFO reply."""
        fields = defaultdict(str, parse_fields(info))
        now = {name: number(fields[name]) for name in (_ERRORS, _EVICTED)}
        before, self._last = self._last or now, now
        # CONFIG RESETSTAT resets the counters to 0.
        more = {name: count - before[name] if count >= before[name] else count for name, count in now.items()}
        self._refused += more[_ERRORS]
        self._evicted += more[_EVICTED]
        used = number(fields["used_memory"]) - number(fields["mem_not_counted_for_evict"])
        self._full |= 0 < number(fields["maxmemory"]) < used

    @property
    def too_much(self) -> Problem | None:
        """The problem to report if the target has filled up, although it was expected to have enough room.

        A Redis task ignores the target's maxmemory, so the target evicts keys afterward. If the source has
        also evicted keys, the cluster is used as a cache in which eviction is normal, and this is None.
        """
        if not (self._full or self._evicted) or number(self._source.info.get(_EVICTED, "")):
            return None
        source, target = self._source.name, self._target.name
        evicted = f" and evicted {self._evicted:,} of its keys" if self._evicted else ""
        came = f"while receiving {self._slots.named} from {source}"
        message = f"{target} reached its maxmemory{evicted} {came}. No more slots will be moved."
        hint = f"raise maxmemory on {target} or give it fewer slots ('weight' in the topology)"
        hint += ", then rerun the same command"
        return node_problem("too-little-memory", message, target, source, hint)

    def refuses(self, *, moved: bool) -> Problem | None:
        """Return the problem for a target that rejected some of the commands from a Redis task.

        The source never learns of these errors. If the task has completed (`moved`), the source has deleted
        its copies of the keys, so the rejected keys are lost.
        """
        if not self._refused:
            return None
        source, target = self._source.name, self._target.name
        what = f"{target} rejected {self._refused:,} of the commands that moved {self._slots.named} from"
        hint = f"search the log of {target} for CRITICAL to find the error, and fix its cause"
        if moved:
            what += f" {source}. The keys are lost because {source} has already deleted them."
            hint += f". The last RDB file of {source} may contain the keys: copy it before {source} "
            hint += "saves again"
        else:
            what += f" {source}. The move was canceled in time, so {source} still has all its keys."
            hint += ", then rerun the same command"
        return node_problem("keys-refused", what, target, source, hint)
