"""After a run has failed on a closed bus port, the same command finishes the cluster."""

from __future__ import annotations

import pytest

from tests.conftest import need
from tests.harness.marked import wait_until
from tests.harness.netns import Hosts


@pytest.mark.parametrize("kind", ["redis62", "redis810"])
def test_a_key_that_was_written_to_the_half_formed_cluster_is_kept(kind):
    with Hosts(need(kind), 6, node_timeout=2000) as hosts:
        file = hosts.file(replicas=1)
        hosts.drop(0, "tcp dport 16379")
        hosts.clusterboot("up", file, "--timeout=4", exit=4)
        wait_until(lambda: "cluster_state:ok" in hosts.call(0, "CLUSTER", "INFO"), "the hub takes writes")
        assert hosts.call(0, "SET", "b", "1") == "OK"

        def have_given_up():
            return all("handshake" not in hosts.call(index, "CLUSTER", "NODES") for index in range(6))

        wait_until(have_given_up, "the other nodes no longer try to reach the hub")
        hosts.mend(0)
        assert hosts.ips[0] not in hosts.call(1, "CLUSTER", "NODES")
        hosts.clusterboot("up", file)
        assert hosts.why_not_ready() is None
        assert hosts.call(0, "GET", "b") == "1"
        assert sorted(hosts.call(index, "DBSIZE") for index in range(6)) == [0, 0, 0, 0, 1, 1]
