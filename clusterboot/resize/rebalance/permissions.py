"""The commands that each member's ACL user needs for a rebalance, checked before the first change.

All members need the same permissions, because any member may replace another in a failover. docs/acl.md
has the ACL rules. Each command is tested with a "probe", which is a harmless form of the command. Whatever
state a server is in, it either rejects the probe or runs it without changing anything.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import chain

from clusterboot.core.goal.stages import balances_by_contents
from clusterboot.core.nodes.borrowed import has_cpu_stats
from clusterboot.core.nodes.versions import non_atomic_reason
from clusterboot.core.nodes.views import Views
from clusterboot.core.plan.open_slots import needs_settling
from clusterboot.core.plan.steps import Detach, Failover, MoveSlots, Replicate, Step, TakeOver
from clusterboot.core.up.run import Run
from clusterboot.wire.node_commands import acl_probes
from clusterboot.wire.replies import Command

_FAILOVER = acl_probes("CLUSTER FAILOVER", "CLUSTER REPLICATE")
_LEAVE = acl_probes("CLUSTER FORGET", "CLUSTER RESET", "CLUSTER MYID")
_JOIN = acl_probes("CLUSTER MEET")
_COUNT_KEYS = acl_probes("CLUSTER COUNTKEYSINSLOT")  # for keys that clients cannot reach
_COPY_FUNCTIONS = acl_probes("FUNCTION LIST", "FUNCTION LOAD")
_MEASURE_SLOTS = acl_probes("CLUSTER GETKEYSINSLOT", "MEMORY USAGE", "SCAN")
_MEASURE_LOAD = acl_probes("CLUSTER SLOT-STATS", "CONFIG SET")
_RUN_JOBS = acl_probes("CLUSTER MIGRATESLOTS", "CLUSTER GETSLOTMIGRATIONS")
_COPY_KEYS = acl_probes(
    "CLUSTER SETSLOT",
    "CLUSTER GETKEYSINSLOT",
    "MIGRATE",
    # MIGRATE sends these two to the target.
    "SELECT",
    "RESTORE-ASKING",
    # For keys with conflicting values, and in case a source or target dies.
    "CLIENT PAUSE",
    "DEL",
    "WATCH",
    "MULTI",
    "EXEC",
    "ASKING",
    "TYPE",
    "EXISTS",
    "PTTL",
    "DUMP",
    "LLEN",
    "ZCARD",
    "HLEN",
    "GETRANGE",
    "LRANGE",
    "ZRANGE",
    "HSCAN",
    "SSCAN",
    "SCARD",
    "MEMORY USAGE",
    "SCAN",
)


def needed_permissions(
    run: Run, stages: Sequence[Sequence[Step]], views: Views, *, unserved: bool
) -> Iterator[tuple[str, Command]]:
    """Yield (node, probe) for each command needed. `unserved` means that clients cannot reach some keys."""
    steps = list(chain(*stages))
    step_types = {type(step) for step in steps}
    detaches = [step for step in steps if isinstance(step, Detach)]
    measures_slots = balances_by_contents(run.topology, views)
    # Keys in open slots and unreachable keys are always copied, even if the servers can migrate atomically.
    copies_keys = needs_settling(views) or unserved
    # If replicas change primaries in the last stage, slots may have to move afterward.
    ends_with_replicate = False
    if stages:
        last_stage = stages[-1]
        ends_with_replicate = isinstance(last_stage[0], Replicate)
    may_move_slots = measures_slots or copies_keys or ends_with_replicate or MoveSlots in step_types
    common: list[Command] = []
    if any(view.me.is_replica for view in views.values()):
        common.append(("INFO",))
    if any(view.key_count for view in views.values()):
        common += _COUNT_KEYS
    changes_roles = any(step_type in step_types for step_type in (Failover, Replicate, Detach))
    if measures_slots or changes_roles:
        common += _FAILOVER
    if run.members.leaving.leavers or TakeOver in step_types or any(step.changes_id for step in detaches):
        common += _LEAVE
    if any(not step.stays_member for step in detaches):
        common += _JOIN
    if may_move_slots:
        common += _COPY_FUNCTIONS
    if measures_slots:
        common += _MEASURE_SLOTS
    # Redis needs no job permissions: if the user may not start migration tasks, slots are copied instead.
    valkeys = (view for view in views.values() if view.kind == "valkey")
    # A node supports jobs if nothing would prevent an atomic move between two nodes just like it.
    job_nodes = {view.name for view in valkeys if not non_atomic_reason(source=view, target=view)}
    all_support_jobs = job_nodes == views.keys()
    moves_without_jobs = may_move_slots and not all_support_jobs
    if copies_keys or moves_without_jobs:
        common += _COPY_KEYS
    uses_other_databases = any(view.databases.keys() - {0} for view in views.values())
    if uses_other_databases:
        common.append(("SELECT", "x"))  # an invalid database, so that the probe selects nothing
    by_load = measures_slots and run.topology.balance == "load"
    for name, view in views.items():
        commands = list(common)
        if may_move_slots and name in job_nodes:
            commands += _RUN_JOBS
        if by_load and not has_cpu_stats(view.config):
            commands += _MEASURE_LOAD
        for command in commands:
            yield name, command
