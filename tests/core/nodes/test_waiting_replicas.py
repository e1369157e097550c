"""A replica may report a link that ended when its primary's host crashed."""

from __future__ import annotations

import pytest

from clusterboot.core.nodes.lost_primaries import link_down_seconds
from clusterboot.core.nodes.waiting_replicas import with_dead_links_down
from tests.core.goal.live_clusters import running


@pytest.mark.parametrize(
    ("replica_id", "uptime", "is_dead"),
    [
        pytest.param("old", "5", True, id="the primary has started since its last packet"),
        pytest.param("old", "9", False, id="the primary was promoted a moment ago"),
        pytest.param("new", "5", False, id="the replica was read some seconds after its primary"),
    ],
)
def test_a_link_is_dead_if_it_has_been_silent_since_before_the_restart(replica_id, uptime, is_dead):
    world = running(1, 1)
    world["p1"].info = {"master_replid": "new", "uptime_in_seconds": uptime}
    world["p1-1"].info = {"master_replid": replica_id, "master_last_io_seconds_ago": "9"}
    replica = with_dead_links_down(world.views())["p1-1"]
    assert (replica.in_sync, link_down_seconds(replica)) == ((False, 9) if is_dead else (True, 0))
