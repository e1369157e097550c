"""The commands and problems derived from the replies of three real servers in known situations.

recorded/<server>/<situation>/ holds `topology.yaml`, `facts.json` (recorded from real servers) and
`expected.json`, which is checked and edited by hand. That file writes a slot range as "0..5460".
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from clusterboot.core.control.act import command_for
from clusterboot.core.diagnosis.verdict import Judge
from clusterboot.core.goal.adopt import adopt_cluster
from clusterboot.core.nodes.parsing import parse_fields, parse_info, parse_nodes
from clusterboot.core.nodes.views import View, Views
from clusterboot.core.plan.steps import plan_steps
from clusterboot.core.safety import preflight
from clusterboot.topology import load
from tests.harness.problem_cases import brief
from tests.models.world import judged

DATA = Path(__file__).resolve().with_name("recorded")
SITUATIONS = sorted(path.parent.relative_to(DATA).as_posix() for path in DATA.glob("*/*/facts.json"))


def recorded(situation: str) -> Views:
    """The views that follow from recorded facts."""
    facts = json.loads((DATA / situation / "facts.json").read_text())
    views = {}
    for name, replies in facts.items():
        info, keys = parse_info("\r\n".join(replies["INFO"]))
        cluster = parse_fields("\r\n".join(replies["CLUSTER INFO"]))
        peers = parse_nodes("\n".join(replies["CLUSTER NODES"]) + "\n")
        views[name] = View(name, replies["ip"], peers, info, cluster, replies["CONFIG GET"], keys)
    return Views(views)


def outcome(situation: str) -> dict[str, Any]:
    """Everything derived from a situation, in the format of expected.json.

    The tests of preflight, adopt and the verdict cover the messages.
    """
    topology = load((DATA / situation / "topology.yaml").read_text(), "topology.yaml")
    views = recorded(situation)
    adopted = adopt_cluster(topology, views)
    missing = plan_steps(topology, adopted.target, views)
    verdict = judged(Judge(adopted.target, views.id_by_name), views)
    refusals = (*preflight.node_refusals(topology, views), *adopted.refusals)
    return {
        "refusals": brief(refusals),
        "warnings": brief(
            (*preflight.node_warnings(views, adopted.target.primary_of), *adopted.target.warnings)
        ),
        "groups": missing.groups,
        "commands": [
            " ".join([step.node + ":", *_shortened(command_for(step, views))])
            for step in missing.steps
            if not refusals
        ],
        "ready": verdict.ready,
        "reasons": brief(verdict.reasons),
        "unseen": {name: " ".join(health.unseen) for name, health in verdict.nodes.items() if health.unseen},
    }


def _shortened(words: tuple[str, ...]) -> Iterator[str]:
    """Shorten the thousands of slots of an ADDSLOTS to "first..last"."""
    if words[1] != "ADDSLOTS":
        yield from words
        return
    yield from words[:2]
    slots = [*map(int, words[2:])]
    assert slots == [*range(slots[0], slots[-1] + 1)]
    yield f"{slots[0]}..{slots[-1]}"


@pytest.mark.parametrize("situation", SITUATIONS)
def test_recorded_facts_lead_to_the_expected_commands_and_problems(situation: str) -> None:
    assert outcome(situation) == json.loads((DATA / situation / "expected.json").read_text())
