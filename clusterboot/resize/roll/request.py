"""The input for a run of `roll`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field

from clusterboot.core.acceptance import Acceptance
from clusterboot.core.control.boost import Helper
from clusterboot.core.control.lock import Lock
from clusterboot.core.results import RecordAddedKeys, SaveValue
from clusterboot.events import Reporter
from clusterboot.resize.roll.restart_order import Group
from clusterboot.topology import Topology
from clusterboot.wire.ask import Asker


@dataclass(frozen=True)
class RollRequest:
    """The input for a run of `roll`.

    `all_groups` has a group for each distinct command. `before_step` is called before each change.
    `restart` runs the user's command for a group and returns the exit status. `restart` also takes file
    descriptors, which stay open as long as the command runs, even if this run is killed.

    `seconds` is how long any wait may last without progress. Nodes that started after `since` count as done.
    `time` returns the current time. Both `since` and `time` use Unix timestamps. If `nodes` is not empty,
    only those nodes have to restart. With `ephemeral_disks`, no node keeps its files across a restart.

    `helper` is a separate process that reverts settings if this process is killed while slots are moving.
    `save_value`, `record_added` and `acceptance` are as for `up`. `lock` is set once this run has the lock.
    """

    topology: Topology
    fleet: Asker
    report: Reporter
    all_groups: tuple[Group, ...]
    before_step: Callable[[], None]
    restart: Callable[[Group, Sequence[int]], Awaitable[int]]
    seconds: float
    time: Callable[[], float]
    since: float | None = None
    nodes: tuple[str, ...] = ()
    dry_run: bool = False
    ephemeral_disks: bool = False
    helper: Helper | None = None
    save_value: SaveValue | None = None
    record_added: RecordAddedKeys | None = None
    lock: Lock | None = None
    acceptance: Acceptance = field(default_factory=Acceptance)

    @property
    def groups(self) -> list[Group]:
        """The groups of the nodes that have to restart."""
        chosen = set(self.nodes or self.topology.names)
        return [group for group in self.all_groups if chosen.intersection(group)]

    @property
    def affected(self) -> frozenset[str]:
        """The nodes that the user's command may restart."""
        return frozenset(name for group in self.groups for name in group)
