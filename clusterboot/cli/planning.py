"""Plans how fresh nodes would form a topology's cluster, without connecting. For `plan` and `validate`."""

from __future__ import annotations

from pathlib import Path

from clusterboot.cli.connect import set_hint_file
from clusterboot.core.plan.crowding import with_crowding_warnings
from clusterboot.core.plan.placement import place_nodes
from clusterboot.core.plan.steps import plan_steps
from clusterboot.core.results import ValidateResult
from clusterboot.disk.topology_file import read, security_warnings
from clusterboot.topology import Strategy


def plan_fresh(file: Path, strategy: Strategy | None = None) -> ValidateResult:
    """Read a topology file and plan it for fresh nodes."""
    set_hint_file(file)
    topology = read(file).with_strategy(strategy)
    placement = with_crowding_warnings(topology, place_nodes(topology))
    warnings = (*topology.warnings, *placement.warnings, *security_warnings(topology, file))
    plan = plan_steps(topology, placement)
    return ValidateResult(topology, placement, plan, warnings)
