"""The table of nodes says 'ok' only about a node that does its job."""

from __future__ import annotations

from dataclasses import replace

import pytest

from clusterboot.core.diagnosis.verdict import Judge
from clusterboot.core.goal.node_rows import node_rows
from clusterboot.core.nodes.views import Views
from clusterboot.core.plan.placement import place_nodes
from tests.core.safety.disasters import held
from tests.models.world import build, sketch

DOWN = {"role": "slave", "master_link_status": "down"}


@pytest.mark.parametrize(
    ("name", "changes", "on_hold", "trouble"),
    [
        ("a", {}, False, None),
        ("b", {}, True, None),
        (
            "a",
            {"info": {"used_memory": "9", "maxmemory": "8", "maxmemory_policy": "noeviction"}},
            False,
            "no writes",
        ),
        ("a", {"info": {"min_slaves_good_slaves": "0"}}, False, "no writes"),
        ("a", {"misconf": "MISCONF"}, False, "no writes"),
        ("b", {"misconf": "MISCONF"}, False, "cannot save"),
        ("b", {"info": DOWN}, False, "not in sync"),
        ("b", {"info": DOWN}, True, "sync on hold"),
        ("b", {"info": DOWN | {"master_sync_in_progress": "1"}}, True, "not in sync"),
    ],
)
def test_a_row_says_why_its_node_does_not_do_its_job(name, changes, on_hold, trouble):
    topology = sketch("a b>a")
    views = build(topology, "a:0-16383 b>a").views()
    views = Views({**views, name: replace(views[name], **changes)})
    views = held(views) if on_hold else views
    verdict = Judge(place_nodes(topology), views.id_by_name).verdict(views)
    rows = {row.name: row for row in node_rows(topology, views, verdict, views.id_by_name)}
    assert rows[name].trouble == trouble
