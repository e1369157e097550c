"""The parameters of an `up` run. Has no heavy imports, because commands build a Request before connecting."""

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
"""Writes a value to a file and returns the path. Raises ClusterbootError on failure."""


@dataclass(frozen=True)
class Request:
    """The parameters of an `up` run.

    The run waits up to `wait` seconds, but not past its `deadline`, for nodes that are not usable yet. The
    `helper` restores settings that a killed run leaves lowered; without a helper, the next run does.
    `take_over` names nodes that are permanently lost. `warnings` are reported first. `keep` saves conflicting
    values before they are deleted. A dry run warns about lowered nodes that an earlier version `recorded`
    (`borrowed.with_marks`). `lock` is set if the caller already holds the cluster's lock.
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
