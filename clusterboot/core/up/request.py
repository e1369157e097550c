"""The request for an `up` run. Has no heavy imports, because commands build one before connecting."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from clusterboot.base.slots import NO_SLOTS, Slots
from clusterboot.core.acceptance import Acceptance
from clusterboot.core.results import RecordAddedKeys, SaveValue

if TYPE_CHECKING:
    from clusterboot.base.deadline import Deadline
    from clusterboot.core.control.boost import Helper
    from clusterboot.core.control.lock import Lock
    from clusterboot.core.nodes.borrowed import Settings
    from clusterboot.errors import Problem
    from clusterboot.events import Reporter
    from clusterboot.topology import Node, Topology
    from clusterboot.wire.ask import Asker


class StopCommand(NamedTuple):
    """The user's command that stops a retired server.

    `argv` returns the command's arguments for a node. `shown` returns the same command as one line, without
    passwords. `run` takes the arguments and a time limit in seconds, and runs the command. It returns the
    exit status, or None if the time ran out.
    """

    argv: Callable[[Node], Sequence[str]]
    shown: Callable[[Node], str]
    run: Callable[[Sequence[str], float], Awaitable[int | None]]


@dataclass(frozen=True)
class UpRequest:
    """The parameters of an `up` run.

    `wait`: max seconds to wait for nodes that are not usable yet. The wait never extends past `deadline`.
    `waits_out_refusals`: `wait` also covers the refusals that may clear, such as a member's fail flag.
    `helper`: the process that reverts settings if this run is killed. Without it, the next run reverts them.
    `local`: clusterboot runs the servers itself. The run then waits longer for CLUSTER SLOTS to list the
        replicas.
    `no_clients`: the caller has just created the servers, and no client can know of them yet. They do not
        count as live, even if their state is ok.
    `take_over`: the nodes that the user declared permanently lost.
    `warnings`: warnings to report before anything else.
    `save_value`: saves a key's conflicting value to a file before the value is deleted.
    `record_added`: lists keys in a file before a merge adds them to the cluster.
    `recorded_settings`: the original settings of nodes that an earlier version of clusterboot left lowered
        (`borrowed.with_marks`). A dry run warns about these nodes.
    `lock`: the cluster's lock, if the caller has already acquired it.
    `served`: the slots that had an owner when the caller looked. If such a slot has lost its owner, the run
        fails instead of assigning the slot.
    `needs_permissions`: even a dry run fails if an ACL rule is missing, because a real run will follow.
    `acceptance`: the refusals that the user has overruled.
    """

    topology: Topology
    fleet: Asker
    report: Reporter
    deadline: Deadline
    helper: Helper | None = None
    wait: float = 0.0
    waits_out_refusals: bool = False
    mesh_only: bool = False
    boost: bool = True
    local: bool = False
    no_clients: bool = False
    take_over: tuple[str, ...] = ()
    warnings: tuple[Problem, ...] = ()
    save_value: SaveValue | None = None
    record_added: RecordAddedKeys | None = None
    recorded_settings: Mapping[str, Settings] = field(default_factory=dict)
    lock: Lock | None = None
    stop: StopCommand | None = None
    served: Slots = NO_SLOTS
    needs_permissions: bool = False
    acceptance: Acceptance = field(default_factory=Acceptance)
