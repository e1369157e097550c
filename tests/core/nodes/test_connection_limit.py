"""The check warns before a node turns away new clients."""

from __future__ import annotations

import pytest

from clusterboot.core.nodes.connection_limit import connection_limit_warnings
from tests.core.goal.live_clusters import running


@pytest.mark.parametrize(
    ("info", "usage"),
    [
        ({"connected_clients": "904"}, None),
        ({"connected_clients": "906"}, "p1-1 (91%)"),
        ({"connected_clients": "895", "connected_slaves": "1", "cluster_connections": "10"}, "p1-1 (91%)"),
        ({"connected_clients": "990", "maxclients": ""}, None),
    ],
)
def test_a_node_is_reported_above_nine_tenths_of_maxclients(info, usage):
    world = running(3, 1)
    world["p1-1"].info = {"maxclients": "1000"} | info
    messages = [problem.message for problem in connection_limit_warnings(world.views())]
    assert messages == ([f"{usage} will reject new connections at maxclients."] if usage else [])
