"""A primary's host crashes and comes back, and its replica has not noticed."""

from __future__ import annotations

import pytest

from tests.conftest import need
from tests.harness.marked import wait_until
from tests.harness.netns import Hosts
from tests.harness.servers import AOF
from tests.servers.disks import QUICK


def field(hosts, index, name):
    return hosts.call(index, "INFO").partition(f"\n{name}:")[2].split()[0]


def crash_unnoticed(hosts):
    """Form one shard with a key, and restart its primary, whose resets never reach the replica."""
    file = hosts.file(replicas=1)
    hosts.clusterboot("up", file)
    assert hosts.call(0, "SET", "key", "x") == "OK"
    wait_until(lambda: hosts.call(1, "DBSIZE") == 1, "the replica has the key")
    hosts.drop(0, f"ip daddr {hosts.ips[1]} tcp sport 6379", out=True)
    hosts.crash(0)
    wait_until(lambda: int(field(hosts, 1, "master_last_io_seconds_ago")) > 2, "the host has booted")
    hosts.restart(0)
    wait_until(lambda: hosts.why_not_ready() is None, "every node says that all is well")
    return file


@pytest.mark.parametrize("kind", ["redis62", "valkey91"])
def test_the_replica_is_not_in_sync_and_up_waits_for_it(kind):
    with Hosts(need(kind), 2, extra={0: (*AOF, *QUICK)}) as hosts:
        file = crash_unnoticed(hosts)
        reason = "It has not noticed that its primary has restarted"
        assert reason in hosts.clusterboot("status", file, "--check", exit=1).out
        assert reason in hosts.clusterboot("up", file, "--timeout=3", exit=4).err
        hosts.mend(0)
        hosts.clusterboot("up", file)
        assert "state=online" in field(hosts, 0, "slave0")


def test_if_the_primary_is_empty_the_replica_is_known_to_have_the_last_copy():
    with Hosts(need("redis70"), 2, extra={0: QUICK}) as hosts:
        file = crash_unnoticed(hosts)
        assert "[primary-emptied]" in hosts.clusterboot("status", file, "--check", exit=2).out
        assert hosts.clusterboot("up", file, "-o", "json", exit=3).codes() == ["primary-emptied"]
