"""The commands that each member's ACL user needs for a rebalance, checked before the first change.

All members need the same permissions, because any member may replace another in a failover. docs/security.md
has the ACL rules. Each command is tested with a "probe", a harmless form of the command that a server in any
state either rejects or runs without changing anything.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain

from clusterboot.forming.run import Run
from clusterboot.goal.examine import Goal
from clusterboot.goal.stages import by_contents
from clusterboot.nodes.borrowed import counts_load
from clusterboot.nodes.versions import why_copied
from clusterboot.plan.open_slots import needs_settling
from clusterboot.plan.steps import Detach, Failover, MoveSlots, Replicate
from clusterboot.wire.node_commands import probes
from clusterboot.wire.replies import Command

_FAILOVER = probes("CLUSTER FAILOVER", "CLUSTER REPLICATE")
_LEAVE = probes("CLUSTER FORGET", "CLUSTER RESET", "CLUSTER MYID")
_JOIN = probes("CLUSTER MEET")
_COUNT = probes("CLUSTER COUNTKEYSINSLOT")  # for keys that clients cannot reach
_MOVE = probes("FUNCTION LIST", "FUNCTION LOAD")
_READ = probes("CLUSTER GETKEYSINSLOT", "MEMORY USAGE", "SCAN")
_COUNT_LOAD = probes("CLUSTER SLOT-STATS", "CONFIG SET")
_JOBS = probes("CLUSTER MIGRATESLOTS", "CLUSTER GETSLOTMIGRATIONS")
_COPY = probes(
    *("CLUSTER SETSLOT", "CLUSTER GETKEYSINSLOT", "MIGRATE"),
    *("SELECT", "RESTORE-ASKING"),  # MIGRATE sends these two to the target
    # For keys with conflicting values, and in case a source or target dies.
    *("CLIENT PAUSE", "DEL", "WATCH", "MULTI", "EXEC", "ASKING"),
    *("TYPE", "EXISTS", "PTTL", "DUMP", "STRLEN", "LLEN", "ZCARD", "HLEN", "GETRANGE", "LRANGE", "ZRANGE"),
    *("HSCAN", "HGET", "SSCAN", "SISMEMBER", "SCARD", "MEMORY USAGE", "SCAN"),
)


def needed_rights(run: Run, goal: Goal, *, unserved: bool) -> Iterator[tuple[str, Command]]:
    """Yield (node, probe) for each command needed. `unserved` means that clients cannot reach some keys."""
    stages, views = goal.stages, goal.views
    kinds = {type(step) for stage in stages for step in stage}
    detaches = [step for stage in stages for step in stage if isinstance(step, Detach)]
    measured = by_contents(run.topology, views)
    # Keys in open slots and unreachable keys are always copied, even if the servers can migrate atomically.
    copies = needs_settling(views) or unserved
    # If replicas change primaries in the last stage, slots may have to move afterward.
    replicates_last = bool(stages) and isinstance(stages[-1][0], Replicate)
    moves = measured or copies or replicates_last or MoveSlots in kinds
    # Redis needs no job permissions: if the user may not start migration tasks, slots are copied instead.
    jobs = {name for name, view in views.items() if view.kind == "valkey" and not why_copied(view, view)}
    common = (
        ((("INFO",),), any(view.me.replica for view in views.values())),
        (_COUNT, any(view.keys for view in views.values())),
        (_FAILOVER, measured or kinds & {Failover, Replicate, Detach}),
        (_LEAVE, run.members.leaving.leavers or any(step.changes_id for step in detaches)),
        (_JOIN, not all(step.stays_member for step in detaches)),
        (_MOVE, moves),
        (_READ, measured),
        (_COPY, copies or (moves and jobs != views.keys())),
        ((("SELECT", "x"),), any(view.databases.keys() - {0} for view in views.values())),
    )
    by_load = measured and run.topology.balance == "load"
    for name, view in views.items():
        own = (_JOBS, moves and name in jobs), (_COUNT_LOAD, by_load and not counts_load(view.config))
        commands = chain(*(commands for commands, needed in (*common, *own) if needed))
        yield from ((name, command) for command in commands)
