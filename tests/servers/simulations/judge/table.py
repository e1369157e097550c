"""What the check must say about each finding of the client, and where the servers do not allow that."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from math import inf
from typing import Any, NamedTuple

from tests.servers.simulations.judge.client import Finding, Queue
from tests.servers.simulations.judge.cluster import MANY_SESSIONS, Cluster

# A waiting replica has keys that its primary lacks.
_LAST_COPY_CODES = {"primary-emptied", "replica-newer", "keys-given-away"}
_LOSS_CODES = {"shard-emptied", "shard-rolled-back", "rdb-ignored", *_LAST_COPY_CODES}
# The check reports only these while they apply, because keys can still be saved.
_URGENT_CODES = {"rdb-ignored", *_LAST_COPY_CODES}
# What a new cluster of some shapes is rightly warned about.
SHAPE_CODES = {"few-primaries", "replica-same-host", "two-hosts", "settings-differ"}
# The check does not count the first two. On a busy machine, a node may really be slow.
_HARMLESS_CODES = {"failed-over", "replica-moved", "node-slow"}
# The client writes 40 keys a second to a shard, so a failover that loses more has another cause.
_MAX_WRITES_IN_FLIGHT = 6


class Answer:
    """What a check has said."""

    def __init__(self, exit_status: int, document: dict[str, Any]) -> None:
        self.level = ("OK", "WARNING", "CRITICAL", "UNKNOWN")[exit_status]
        problems = [*document["errors"], *document.get("reasons", ()), *document["warnings"]]
        self.problems = [problem for problem in problems if problem["code"] not in _HARMLESS_CODES]
        self.codes = {problem["code"] for problem in self.problems}

    def __str__(self) -> str:
        messages = {f"[{problem['code']}] {problem['message']}": None for problem in self.problems}
        return "\n            ".join([self.level, *messages])


class Shard:
    """What the simulation knows about a shard, and the check may not."""

    def __init__(self, number: int, moment: Moment) -> None:
        self.queue = moment.queues[number]
        self.is_empty = not self.queue.length
        self.has_lost_writes = number in moment.finding.lost
        finding = moment.finding
        cluster = moment.cluster
        members = set(self.queue.members)
        self.primary = min(members & finding.primaries, default=None)
        self.started_from = cluster.started_from.get(self.primary)
        self.has_crashed = self.primary in cluster.crashed
        self.has_failed_over = self.primary is not None and self.primary not in moment.first_primaries
        waiting = members & finding.out_of_sync
        self.has_waiting_replica = bool(waiting)
        self.has_intact_replica = bool(waiting - cluster.started_from.keys())
        self.had_replica_behind = bool(members & set(moment.cut_off))
        in_sync = members - finding.primaries - finding.down - finding.out_of_sync
        self.has_many_sessions = not self.is_empty and cluster.shape.sessions == MANY_SESSIONS
        self.has_witness = bool(in_sync - cluster.started_from.keys())
        addresses = [cluster.addresses[node] for node in members]
        self.loss_codes = set()
        for problem in moment.answer.problems:
            if problem["code"] in _LOSS_CODES and any(address in problem["message"] for address in addresses):
                self.loss_codes.add(problem["code"])


@dataclass(frozen=True)
class Moment:
    """A finding, and the check's answer. `shape_codes` are those that the cluster had from the start."""

    cluster: Cluster
    queues: Sequence[Queue]
    finding: Finding
    answer: Answer
    shape_codes: set[str]
    first_primaries: Collection[int]
    is_routine: bool
    cut_off: Collection[int]
    began: float

    @property
    def new_codes(self) -> set[str]:
        """A past failover may leave too many primaries on one host."""
        return self.answer.codes - self.shape_codes - {"majority-at-risk"}

    @property
    def shards(self) -> list[Shard]:
        return [Shard(number, self) for number in range(len(self.queues))]


class Verdict(NamedTuple):
    """The outcome is "right", WRONG, or the name of an exception."""

    row: str
    outcome: str


WRONG = "WRONG"


def _outage(moment: Moment) -> str | None:
    finding = moment.finding
    if finding.all_work:
        return None
    failing = [shard for shard, state in zip(moment.shards, finding.states, strict=True) if state != "works"]
    cannot_query = all(shard.primary is None and finding.down & {*shard.queue.members} for shard in failing)
    if moment.answer.level == "CRITICAL" or (moment.answer.level == "UNKNOWN" and cannot_query):
        return "right"
    is_nearly_full = set(finding.states) <= {"works", "refuses big values"}
    if is_nearly_full and moment.answer.codes & {"memory-low", "memory-uneven"}:
        return "missed: only big values are refused, and the check warns about memory"
    if all(_has_just_moved(shard, moment) for shard in failing):
        return "missed: an old address, until the pongs are overdue"
    return WRONG


def _has_just_moved(shard: Shard, moment: Moment) -> bool:
    cluster = moment.cluster
    if shard.primary is None:
        return False
    moved_at = cluster.moved_at.get(cluster.host_of(shard.primary), -inf)
    # A peer sends its next ping within half a node timeout, and then has to wait for a whole one.
    return moment.began - moved_at < 1.5 * cluster.node_timeout


def _loss(moment: Moment) -> str | None:
    shards = [shard for shard in moment.shards if shard.has_lost_writes]
    if not shards:
        return None
    unreported = [shard for shard in shards if not shard.loss_codes or moment.answer.level == "OK"]
    is_urgent = moment.answer.level == "CRITICAL" and any(
        shard.loss_codes & _URGENT_CODES for shard in shards
    )
    if not unreported or is_urgent:
        return "right"
    return _worst([_why_missed(shard, moment) for shard in unreported])


def _why_missed(shard: Shard, moment: Moment) -> str:
    if shard.started_from and shard.has_intact_replica:
        return WRONG  # that replica still has the keys
    is_old_version = moment.cluster.kind == "redis62"
    if shard.started_from == "rdb" and is_old_version:
        return "missed: an old RDB file on Redis 6.2"
    if shard.started_from == "rdb" and not shard.has_witness:
        return "missed: an old RDB file without a witness"
    if shard.started_from == "nothing":
        if is_old_version and moment.cluster.call(shard.primary, "DBSIZE"):
            return "missed: an emptied shard with new keys on Redis 6.2"
        if is_old_version and "_meet_" in moment.cluster.call(shard.primary, "CLUSTER", "INFO"):
            return "missed: an emptied shard after a MEET on Redis 6.2"
        others = [other for other in moment.shards if other.started_from != "nothing"]
        if not shard.has_witness and all(other.is_empty for other in others):
            return "missed: an emptied shard without a witness, and no other has keys"
    if shard.has_failed_over and shard.queue.wrong + shard.queue.vanished <= _MAX_WRITES_IN_FLIGHT:
        return "missed: asynchronous loss in a failover"
    return WRONG


def _lost_redundancy(moment: Moment) -> str | None:
    if not moment.finding.down and not moment.finding.out_of_sync:
        return None
    return "right" if moment.answer.level != "OK" and moment.new_codes else WRONG


def _all_well(moment: Moment) -> str | None:
    """The primaries have every acknowledged write, so no replica has the only copy of one."""
    if not moment.finding.all_work or moment.finding.lost:
        return None
    suspected = [shard for shard in moment.shards if shard.loss_codes]
    if moment.answer.level == "CRITICAL":
        if "writes-refused" in moment.answer.codes:
            is_nearly_full = any(map(moment.cluster.is_nearly_full, moment.finding.primaries))
            return "needless CRITICAL: a full primary has only just made room" if is_nearly_full else WRONG
        return _worst([_why_critical(shard, moment) for shard in suspected])
    if moment.answer.level == "UNKNOWN":
        return WRONG
    return _worst([_why_warned(shard) for shard in suspected]) if suspected else "right"


def _why_critical(shard: Shard, moment: Moment) -> str:
    file_may_be_older = shard.started_from == "rdb" and (
        shard.has_crashed or moment.cluster.kind == "redis62"
    )
    is_in_doubt = shard.started_from == "nothing" or file_may_be_older or shard.had_replica_behind
    if (
        shard.loss_codes <= _LAST_COPY_CODES
        and shard.has_waiting_replica
        and shard.started_from
        and is_in_doubt
    ):
        return "needless CRITICAL: a replica waits for a full sync from a restarted primary"
    empty_count = sum(other.is_empty for other in moment.shards)
    if shard.started_from and shard.is_empty and empty_count == 1:
        return "needless CRITICAL: the only empty shard restarts"
    return WRONG


def _why_warned(shard: Shard) -> str:
    if shard.started_from and shard.is_empty:
        return "needless WARNING: an empty shard restarts"
    if shard.has_crashed and shard.started_from == "rdb":
        return "needless WARNING: a crash loses nothing"
    if shard.started_from and shard.had_replica_behind:
        return "needless WARNING: a replica was behind at a clean restart"
    if shard.started_from == "rdb" and shard.has_many_sessions:
        return "needless WARNING: many keys expire during a clean restart"
    return WRONG


def _routine(moment: Moment) -> str | None:
    finding = moment.finding
    if not (moment.is_routine and finding.is_settled and finding.all_work and not finding.lost):
        return None
    if not moment.new_codes:
        return "right"
    exception = _all_well(moment)
    return exception if moment.new_codes <= _LOSS_CODES and exception != "right" else WRONG


def _worst(outcomes: Sequence[str]) -> str:
    """Each shard needs an exception. The first one is counted."""
    return WRONG if not outcomes or WRONG in outcomes else outcomes[0]


# Each rule returns None if the finding is not its row's.
ROWS: dict[str, Callable[[Moment], str | None]] = {
    "a shard cannot be reached, or refuses writes: CRITICAL": _outage,
    "acknowledged writes are lost: a code about that loss": _loss,
    "a node is down or out of sync: not OK": _lost_redundancy,
    "all works, and nothing is lost: not CRITICAL": _all_well,
    "the same after routine work or a clean restart: no new code": _routine,
}


def verdicts_on(moment: Moment) -> Iterator[Verdict]:
    for row, rule in ROWS.items():
        if outcome := rule(moment):
            yield Verdict(row, outcome)
