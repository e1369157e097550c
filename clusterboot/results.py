"""What commands return. Pure.

All of it is frozen data, which only `clusterboot.render` makes into text or JSON. Other rooms are imported
for types alone: commands that look at no cluster start quickly.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Literal, NamedTuple

from clusterboot.errors import Exit, Kind, Problem
from clusterboot.slots import Slots

if TYPE_CHECKING:
    from clusterboot.diagnosis.verdict import Verdict
    from clusterboot.events import Done
    from clusterboot.manifest import Shard
    from clusterboot.nodes.views import Views
    from clusterboot.plan.contents import Balanced
    from clusterboot.plan.placement import Placement
    from clusterboot.plan.restart_order import Restart
    from clusterboot.plan.steps import Failover, MoveSlots, Plan
    from clusterboot.topology import Node, Role, Topology


class NodeRow(NamedTuple):
    """One node as results show it: `id`, `version` and `state` are None where it did not answer.

    `ip` is the numeric address that answered, to which a host name was resolved. `keys` are those of all
    databases. `memory` are the bytes that count towards `maxmemory`, which is None without a limit; all three
    are None where INFO does not tell them. `state` is "ok", "fail" or "away". `unseen` are the names of the
    nodes that it does not see, `unseen_by` of those that do not see it. Only `status` fills in
    `ops_per_second` and the `response` time, in seconds.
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
    response: float | None = None


class BoostReport(NamedTuple):
    """What the boost lowered during the run, and whether everything was restored.

    `settings` are the lowered values by name, `nodes` how many nodes took them, `restored` on how many
    the own values were read back; `reason` says why there was no boost, or why a node is not restored.
    """

    used: bool
    settings: Mapping[str, str]
    nodes: int = 0
    restored: int = 0
    reason: str | None = None


class MoveReport(NamedTuple):
    """How many slots and keys a run has moved, and the seconds that it took."""

    slots: int = 0
    keys: int = 0
    seconds: float = 0.0


class Transfer(NamedTuple):
    """A planned move of slots: how many keys each slot of the source holds, if any, and how they travel.

    `why_copied` is empty where they move atomically. `size` is about how many bytes they take, if that was
    measured.
    """

    step: MoveSlots
    keys_by_slot: Mapping[int, int]
    method: Literal["atomic", "copy"]
    why_copied: str = ""
    size: int | None = None

    @property
    def keys(self) -> int:
        """How many keys move."""
        return sum(self.keys_by_slot.get(slot, 0) for slot in self.step.slots)


class UpResult(NamedTuple):
    """What `up` did, and how the cluster stands.

    `plan` is what was missing at first, `steps` what was done, `started` how many local servers were started.
    `moved` and `retired` (names) are what `--rebalance` did, `transfers` what a dry run would move, and
    `half_moved` how many open slots it would finish before. `balanced` is there where it has measured what
    slots contain. `repaired`: it has finished open slots, or restored settings.
    """

    topology: Topology
    target: Placement
    plan: Plan
    verdict: Verdict
    nodes: tuple[NodeRow, ...]
    steps: tuple[Done, ...] = ()
    boost: BoostReport | None = None
    seconds: float = 0.0
    dry_run: bool = False
    mesh_only: bool = False
    warnings: tuple[Problem, ...] = ()
    started: int = 0
    moved: MoveReport = MoveReport()
    retired: tuple[str, ...] = ()
    transfers: tuple[Transfer, ...] = ()
    half_moved: int = 0
    balanced: Balanced | None = None
    repaired: bool = False

    @property
    def changed(self) -> bool:
        """Whether anything was changed, or in a dry run would be."""
        done = self.steps or self.started or self.moved.slots or self.retired or self.repaired
        return self.missing if self.dry_run else bool(done or (self.boost and self.boost.used))

    @property
    def missing(self) -> bool:
        """Whether there was anything to do at first, settings that another run has left lowered included.

        Also where a dry run cannot tell.
        """
        told = any(warning.kind in (Kind.SETTINGS_LOWERED, Kind.LOAD_UNKNOWN) for warning in self.warnings)
        return bool(self.plan.steps or self.transfers or self.half_moved or told)

    @property
    def ready(self) -> bool:
        """Whether the cluster is Ready; a full mesh is not, even if no more was wanted."""
        return self.verdict.ready and not (self.mesh_only or self.topology.slots == "none")


class StatusResult(NamedTuple):
    """The verdict over a cluster as it is; its reasons also name nodes that could not be judged."""

    topology: Topology
    verdict: Verdict
    nodes: tuple[NodeRow, ...]
    warnings: tuple[Problem, ...] = ()

    @property
    def ready(self) -> bool:
        """Whether the cluster is Ready; a full mesh is not, even if no more was wanted."""
        return self.verdict.ready and self.topology.slots != "none"

    @property
    def exit(self) -> Exit:
        """The exit status: 0 when Ready, 5 for a node that cannot be used, else 4."""
        if self.verdict.ready:
            return Exit.DONE
        away = any(reason.exit is Exit.NODE for reason in self.verdict.reasons)
        return Exit.NODE if away else Exit.NOT_READY


class StandaloneResult(NamedTuple):
    """A server that is no cluster node: the first of `reasons` has the steps in its hint, a line for each.

    The others say why it would not start as one, `warnings` what will not work afterwards.
    """

    topology: Topology
    nodes: tuple[NodeRow]
    reasons: tuple[Problem, ...]
    warnings: tuple[Problem, ...] = ()


def rows(topology: Topology, views: Views, verdict: Verdict, ids: Mapping[str, str]) -> tuple[NodeRow, ...]:
    """Return a row for each node of the topology, by what the nodes say about themselves."""
    from clusterboot.nodes.memory import memory
    from clusterboot.nodes.views import grouped

    names = {node_id: name for name, node_id in ids.items()}
    unseen_by = grouped((other, name) for name, health in verdict.nodes.items() for other in health.unseen)

    def row(node: Node) -> NodeRow:
        view = views.get(node.name)
        if view is None:
            return NodeRow(node.name, node.address, None, None, None, Slots(), state="away")
        me, (used, limit) = view.me, memory(view)
        return NodeRow(
            name=node.name,
            address=node.address,
            id=view.id,
            role="replica" if me.replica else "primary",
            primary=names.get(me.primary, me.primary) if me.primary else None,
            slots=me.slots,
            version=f"{view.kind} {view.version}",
            state="ok" if view.state_ok else "fail",
            unseen=verdict.nodes[node.name].unseen if node.name in verdict.nodes else (),
            unseen_by=tuple(unseen_by.get(node.name, ())),
            ip=view.ip or None,
            keys=None if view.hides_info else view.keys,
            memory=used,
            maxmemory=limit,
        )

    return tuple(map(row, topology.nodes))


class Validated(NamedTuple):
    """A valid topology file and the placement that it gives on fresh nodes."""

    topology: Topology
    placement: Placement
    plan: Plan
    warnings: tuple[Problem, ...]


class InitResult(NamedTuple):
    """A new topology: the `text` in `file` (None: on stdout), what it says, and the command to run `next`."""

    file: str | None
    text: str
    topology: Topology
    placement: Placement
    next: str
    warnings: tuple[Problem, ...] = ()


class RollResult(NamedTuple):
    """What `roll` did, or with `dry_run` would do, and the nodes as they are then.

    `left` are the nodes that were skipped: they had the new version, had started later, or were not named.
    """

    topology: Topology
    steps: tuple[Restart | Failover, ...]
    left: tuple[str, ...]
    nodes: tuple[NodeRow, ...]
    seconds: float = 0.0
    dry_run: bool = False
    warnings: tuple[Problem, ...] = ()


class Answer(NamedTuple):
    """What `nodes` have answered alike: text, a number, None, or a list of these."""

    nodes: tuple[str, ...]
    reply: object


class CallResult(NamedTuple):
    """The different answers to one command, why other nodes have none, and if it may have `changed` any."""

    answers: tuple[Answer, ...]
    errors: tuple[Problem, ...] = ()
    changed: bool = False


class BackupResult(NamedTuple):
    """A complete backup in `folder`."""

    folder: str
    shards: tuple[Shard, ...]
    seconds: float
    warnings: tuple[Problem, ...] = ()


Existing = Literal["keep", "replace"]
"""What `restore` does with a key that the cluster has already."""


class RestoreResult(NamedTuple):
    """What was restored from some `shards` into some `primaries`, or with `dry_run` would be.

    `keys` were written, with `size` bytes, and include those that `replaced` others. Left out were the
    `expired` keys, the `outdated` ones, whose slots are not those of their file, and those that the cluster
    has `kept`. `libraries` of functions were loaded. `memory` is about how many more bytes the primaries
    need, and `fullest` the highest percentage of its maxmemory that one of them reaches. `live`: a source
    was a running server or cluster.
    """

    shards: int = 0
    primaries: int = 0
    keys: int = 0
    size: int = 0
    expired: int = 0
    outdated: int = 0
    kept: int = 0
    replaced: int = 0
    libraries: int = 0
    memory: int = 0
    fullest: int | None = None
    seconds: float = 0.0
    live: bool = False
    dry_run: bool = False
    warnings: tuple[Problem, ...] = ()


class DownResult(NamedTuple):
    """What `down` did, by node name.

    `stopped` are spawned servers that it stopped, `gone` those that had already ended. `reset` are live
    nodes that are standalone and empty again, `left` those that it did not touch. With `kept`, the keys of
    spawned servers stay on disk.
    """

    stopped: tuple[str, ...] = ()
    gone: tuple[str, ...] = ()
    reset: tuple[str, ...] = ()
    left: tuple[str, ...] = ()
    kept: bool = False


class ServerRow(NamedTuple):
    """One spawned server, and the path of its `log`."""

    address: str
    pid: int | None
    running: bool
    log: str | None = None


class ClusterRow(NamedTuple):
    """One spawned cluster: its name, its topology file and its servers; `kept` if their keys are on disk.

    `logs` is a pattern that a shell expands to the logs of all its servers.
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
