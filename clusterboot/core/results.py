"""The results that commands return. The commands that copy keys have their results in `data/results`. Pure.

Results are frozen data, and only `clusterboot.render` turns them into text or JSON. Other subpackages are
imported only for type checking, so that commands that do not contact a cluster start quickly.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Literal, NamedTuple

from clusterboot.base.slots import Slots
from clusterboot.errors import Exit, Kind, Problem

if TYPE_CHECKING:
    from clusterboot.core.diagnosis.health import Health, Service
    from clusterboot.core.diagnosis.verdict import Verdict
    from clusterboot.core.plan.contents import BalanceTotals
    from clusterboot.core.plan.placement import Place, Placement, Places
    from clusterboot.core.plan.steps import Failover, MoveSlots, Plan, Restart, Step
    from clusterboot.events import StepDone
    from clusterboot.topology import Role, Topology


class NodeRow(NamedTuple):
    """One node as shown in results. `id`, `version` and `state` are None if the node was not queried.

    `ip` is the numeric address that answered, after resolving any hostname. `keys` counts all databases.
    `memory` is the number of bytes that count toward `maxmemory`. `keys`, `memory` and `maxmemory` are None
    if INFO does not report them, and `maxmemory` is also None if there is no limit.

    `state` is "ok", "fail", or "away" if the node did not answer. A node may be "ok" and still not do its
    job. `trouble` then says why, in a few words.

    `unseen` names the nodes that this node does not see. `unseen_by` names the nodes that do not see this
    node. Only `status` fills in `ops_per_second` and `response_seconds` (the response time).

    For a node that is away, `last_place` is what the other nodes know about it. If it was a primary and has
    been replaced, the `primary` in that place is its probable successor.
    """

    name: str
    address: str
    id: str | None
    role: Role | None
    primary: str | None
    slots: Slots
    version: str | None = None
    state: str | None = None
    unseen: tuple[str, ...] = ()
    unseen_by: tuple[str, ...] = ()
    ip: str | None = None
    keys: int | None = None
    memory: int | None = None
    maxmemory: int | None = None
    ops_per_second: int | None = None
    response_seconds: float | None = None
    last_place: Place | None = None
    trouble: str | None = None


class BoostReport(NamedTuple):
    """Which settings a run lowered temporarily to save time (the "boost"), and whether all were reverted.

    `settings` maps setting names to their lowered values. `nodes` counts the nodes that accepted those
    values. `restored` counts the nodes that were confirmed to have their original values again. `reason` says
    why there was no boost, or why a node was not reverted.
    """

    used: bool
    settings: Mapping[str, str]
    nodes: int = 0
    restored: int = 0
    reason: str | None = None


class PlannedSettings(NamedTuple):
    """The `names` of the settings that a run may change temporarily. --no-boost leaves `without_boost`."""

    names: tuple[str, ...] = ()
    without_boost: tuple[str, ...] = ()


class MoveReport(NamedTuple):
    """How many slots and keys a run moved, and how many seconds that took."""

    slots: int = 0
    keys: int = 0
    seconds: float = 0.0


class PlannedMove(NamedTuple):
    """A planned move of slots, and the `method` that will move them.

    `keys_by_slot` has the key count of each non-empty slot on the source. `why_copied` says why the slots
    cannot move atomically, and is empty if they can. `size` is the slots' approximate size in bytes, if it
    was measured. `key_bytes` has the average size of a key by slot (see `CopyPace`). `warning` is set if a
    known bug puts an atomic move at risk, and the slots cannot be copied.
    """

    step: MoveSlots
    keys_by_slot: Mapping[int, int]
    method: Literal["atomic", "copy"]
    why_copied: str = ""
    size: int | None = None
    key_bytes: Mapping[int, float] = {}
    warning: Problem | None = None

    @property
    def keys(self) -> int:
        """How many keys move."""
        return sum(self.keys_by_slot.get(slot, 0) for slot in self.step.slots)


class Forecast(NamedTuple):
    """The members of a cluster `before` and `after` a run. The members in `down` have failed.

    `steps` are the steps that change the roles and slots of members. If `slots_known` is false, the slots in
    `after` are only an estimate. `more_steps` means that the run's first plan does not lead all the way to
    `after`. `unlisted` names the members that the topology omits. If there are any, the run stops after its
    takeovers.
    """

    before: Places
    after: Places
    down: frozenset[str] = frozenset()
    steps: tuple[Step, ...] = ()
    slots_known: bool = True
    more_steps: bool = False
    unlisted: tuple[str, ...] = ()

    @property
    def changes_roles(self) -> bool:
        """Whether any node joins, leaves, or gets another role or primary."""
        if self.before.keys() != self.after.keys():
            return True
        # Only a replica has a `primary`, so this also detects a change of role.
        return any(self.before[name].primary != place.primary for name, place in self.after.items())


class StopReport(NamedTuple):
    """The servers of retired nodes. The stop command has `stopped` some, and others are still `running`.

    `due` has the stop command's line for each server that has yet to be stopped.
    """

    stopped: tuple[str, ...] = ()
    running: tuple[str, ...] = ()
    due: Mapping[str, str] = {}


class UpResult(NamedTuple):
    """What `up` did, and the state of the cluster.

    `plan` is what was missing at the start, and `steps` is what was done. `started` counts the local servers
    that were started. `moved` and `retired` (node names) are the work of `--rebalance`. `balanced` is set if
    the slots' contents were measured. `cleaned_up` is true if the run finished open slots or reverted
    settings. `given_up` repeats the `warnings` that say which redundancy the run gives up.

    In a dry run, `planned_moves` is what would move, and `open_slots` counts the open slots that would be
    finished first. With `mesh_only`, a dry run sets `joined` to the number of nodes that are already members.
    Any other dry run has a `forecast`. Only a dry run has `planned_settings`, and sets `more_meets` if the
    run may send MEETs that are not in the plan.
    """

    topology: Topology
    target: Placement
    plan: Plan
    verdict: Verdict
    nodes: tuple[NodeRow, ...]
    steps: tuple[StepDone, ...] = ()
    boost: BoostReport | None = None
    seconds: float = 0.0
    dry_run: bool = False
    mesh_only: bool = False
    warnings: tuple[Problem, ...] = ()
    started: int = 0
    moved: MoveReport = MoveReport()
    retired: tuple[str, ...] = ()
    planned_moves: tuple[PlannedMove, ...] = ()
    open_slots: int = 0
    balanced: BalanceTotals | None = None
    cleaned_up: bool = False
    forecast: Forecast | None = None
    joined: int | None = None
    given_up: tuple[Problem, ...] = ()
    stops: StopReport = StopReport()
    planned_settings: PlannedSettings = PlannedSettings()
    more_meets: bool = False

    @property
    def changed(self) -> bool:
        """Whether anything was changed, or in a dry run would be."""
        if self.dry_run:
            return self.had_work
        changed_cluster = self.steps or self.moved.slots or self.retired or self.cleaned_up
        changed_servers = self.started or self.stops.stopped
        boosted = self.boost is not None and self.boost.used
        return bool(changed_cluster or changed_servers or boosted)

    @property
    def had_work(self) -> bool:
        """Whether there was anything to do at the start, including settings that another run left lowered.

        This is also true if a dry run does not know the load, and so cannot tell whether slots would move.
        """
        kinds_with_work = (Kind.SETTINGS_LOWERED, Kind.LOAD_UNKNOWN)
        warns_of_work = any(warning.kind in kinds_with_work for warning in self.warnings)
        planned = self.plan.steps or self.planned_moves or self.open_slots or self.stops.due
        return bool(planned or warns_of_work)

    @property
    def has_drift(self) -> bool:
        """Whether there was work other than spreading the primaries, which the topology does not ask for."""
        return self._replace(plan=self.plan.without_spreading).had_work

    @property
    def ready(self) -> bool:
        """Whether the cluster is Ready. A full mesh alone is not, even if that was the goal."""
        is_mesh = self.mesh_only or self.topology.slots == "none"
        return self.verdict.ready and not is_mesh


class StatusResult(NamedTuple):
    """The verdict on a cluster's current state. Its reasons also name nodes that could not be assessed."""

    topology: Topology
    verdict: Verdict
    nodes: tuple[NodeRow, ...]
    warnings: tuple[Problem, ...] = ()
    service: Service | None = None  # None if the slots were not checked
    other_run: Problem | None = None  # the warning about an active `roll` or `up --rebalance`

    @property
    def health(self) -> Health:
        """How much the application is affected."""
        from clusterboot.core.diagnosis.health import Service, health_of

        service = self.service or Service("unknown", "the slots were not checked")
        return health_of(service, self.verdict.reasons, self.warnings, self.other_run)

    @property
    def ready(self) -> bool:
        """Whether the cluster is Ready. A full mesh alone is not, even if that was the goal."""
        return self.verdict.ready and self.topology.slots != "none"

    @property
    def exit(self) -> Exit:
        """The exit status: 0 when Ready, 5 if a node is unusable, otherwise 4."""
        if self.verdict.ready:  # unlike our own `ready`, this includes a full mesh if that was the goal
            return Exit.DONE
        has_unusable_node = any(reason.exit is Exit.NODE for reason in self.verdict.reasons)
        return Exit.NODE if has_unusable_node else Exit.NOT_READY


class StandaloneResult(NamedTuple):
    """A report on a server that is not a cluster node.

    The first of the `reasons` has a hint that lists the steps to convert the server, one per line. The other
    reasons say why the server would not start as a cluster node. `warnings` say what will stop working in a
    cluster.
    """

    topology: Topology
    nodes: tuple[NodeRow]  # exactly one row, for this server
    reasons: tuple[Problem, ...]
    warnings: tuple[Problem, ...] = ()


class ValidateResult(NamedTuple):
    """A valid topology file, and the placement that it produces on fresh nodes."""

    topology: Topology
    placement: Placement
    plan: Plan
    warnings: tuple[Problem, ...]


class InitResult(NamedTuple):
    """A new topology. `text` was written to `file` (None means stdout); the user runs `next_command`."""

    file: str | None
    text: str
    topology: Topology
    placement: Placement
    next_command: str
    warnings: tuple[Problem, ...] = ()


class RollResult(NamedTuple):
    """What `roll` did (or would do, with `dry_run`), and the state of the nodes afterward.

    `left` lists the skipped nodes. They already had the new version, had started after --since, or were not
    selected with --node. `changes` has a pair for each user or setting that a restart changed: the node's
    name, and the change.
    """

    topology: Topology
    steps: tuple[Restart | Failover, ...]
    left: tuple[str, ...]
    nodes: tuple[NodeRow, ...]
    seconds: float = 0.0
    dry_run: bool = False
    warnings: tuple[Problem, ...] = ()
    changes: tuple[tuple[str, str], ...] = ()


class Answer(NamedTuple):
    """A reply that all of `nodes` gave: text, a number, None, or a list of these."""

    nodes: tuple[str, ...]
    reply: object


class CallResult(NamedTuple):
    """The distinct replies to a command, and the errors of the nodes that gave no reply.

    `changed` is true if the command may have changed a node.
    """

    answers: tuple[Answer, ...]
    errors: tuple[Problem, ...] = ()
    changed: bool = False


class DownResult(NamedTuple):
    """What `down` did, by node name.

    `stopped` lists the spawned servers that `down` stopped. `gone` lists those that had already exited.
    `reset` lists the live nodes that are fresh again. `left` lists the nodes that `down` did not touch.
    `kept` is true if the spawned servers' keys stay on disk.
    """

    stopped: tuple[str, ...] = ()
    gone: tuple[str, ...] = ()
    reset: tuple[str, ...] = ()
    left: tuple[str, ...] = ()
    kept: bool = False


class FaultResult(NamedTuple):
    """A fault that was applied. `node` and `address` identify the node concerned, if there is one.

    Depending on the fault, that is the node that the user named, the primary that has the key afterward, or
    the target of `half-move`.
    """

    verb: str
    node: str | None
    address: str | None
    changed: bool
    seconds: float
    warnings: tuple[Problem, ...] = ()


class ServerRow(NamedTuple):
    """One spawned server, and the path of its `log`."""

    address: str
    pid: int | None
    running: bool
    log: str | None = None


class ClusterRow(NamedTuple):
    """One spawned cluster: its name, topology file and servers. `kept` means that its keys are on disk.

    `logs` is a shell pattern that matches the logs of all its servers.
    """

    name: str
    file: str | None
    version: str | None
    servers: tuple[ServerRow, ...]
    kept: bool = False
    logs: str = ""


class LsResult(NamedTuple):
    """The spawned clusters."""

    clusters: tuple[ClusterRow, ...]
    warnings: tuple[Problem, ...] = ()


SaveValue = Callable[[Mapping[str, object]], str]
"""Writes a value to a file and returns the path. Raises ClusterbootError on failure."""

RecordAddedKeys = Callable[[str, Sequence[Mapping[str, object]]], str | None]
"""Appends keys to a node's list of added keys, given the node's ID.

Returns the path of the list, or None if there is no list. Raises ClusterbootError on failure.
"""
