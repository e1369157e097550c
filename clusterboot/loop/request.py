"""What a run of `up` is asked to do. Imports nothing heavy: commands create a Request before they connect."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from clusterboot.deadline import Deadline
    from clusterboot.errors import Problem
    from clusterboot.events import Reporter
    from clusterboot.loop.lock import Lock
    from clusterboot.nodes.borrowed import Settings
    from clusterboot.settings.boost import Helper
    from clusterboot.topology import Topology
    from clusterboot.wire.ask import Asker

Keep = Callable[[Mapping[str, object]], str]
"""Writes a value into a file and returns its path; ClusterbootError when that is not possible."""


@dataclass(frozen=True)
class Request:
    """What a run of `up` is asked to do.

    The run waits up to `wait` seconds, but not beyond its `deadline`, for nodes that cannot be used yet. The
    `helper` restores the settings that a killed run leaves lowered; without one the next run does.
    `take_over` names nodes that are permanently lost. `warnings` are reported first. `keep` saves conflicting
    values before they are deleted. A dry run warns of lowered nodes that an earlier version has `recorded`
    (`borrowed.with_marks`). `lock` is given if the caller holds the lock of the cluster.
    """

    topology: Topology
    fleet: Asker
    report: Reporter
    deadline: Deadline
    helper: Helper | None = None
    wait: float = 0.0
    mesh_only: bool = False
    boost: bool = True
    rebalance: bool = False
    take_over: tuple[str, ...] = ()
    warnings: tuple[Problem, ...] = ()
    keep: Keep | None = None
    recorded: Mapping[str, Settings] = field(default_factory=dict)
    lock: Lock | None = None
