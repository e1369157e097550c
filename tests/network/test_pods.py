"""Nodes as Kubernetes runs them, and how the CronJob handles each thing that can happen to pods.

clusterboot runs as it would in Kubernetes: without CONFIG, unprivileged, and on a read-only file system.
"""

from __future__ import annotations

import os
import subprocess

import pytest
import yaml

from tests.conftest import need
from tests.harness.cli import ROOT
from tests.harness.marked import wait_until
from tests.harness.pods import PASSWORD, Pods


def new(*pods: int, base: int) -> dict[int, str]:
    """Addresses that these pods have never had."""
    return {pod: f"10.213.0.{base + pod}" for pod in pods}


@pytest.mark.soak
@pytest.mark.parametrize("kind", ["redis70", pytest.param("valkey91", marks=pytest.mark.soak)])
def test_pods_that_restart_with_new_addresses_form_one_cluster_again(kind: str) -> None:
    with Pods(need(kind), 6, node_timeout=5000) as pods:
        file, everyone = pods.file(), range(6)
        pods.contained("up", file)
        primary_ip, replica_ip = pods.ips[1], pods.ips[4]
        for moved in (
            new(2, base=20),
            new(*everyone, base=40),
            {1: replica_ip, 4: primary_ip},  # a primary and its replica swap addresses
        ):
            pods.stop(*moved)
            pods.start(*moved, at=moved)
            status = pods.contained("status", file, exit=None)
            # After all pods restart, each node dials its peers' old addresses and reports them as connected.
            assert status.exit in ((0, 4) if len(moved) < 6 else (4,)), (moved, status)
            assert "firewall" not in status.out, (moved, status)
            steps = pods.contained("up", file, "--wait", "30", "-o", "json").json()["steps"]
            assert {step["kind"] for step in steps} <= {"meet", "replicate"}, moved
            pods.contained("status", file)


@pytest.mark.soak
def test_a_replica_that_dials_the_old_address_of_its_primary_is_repaired() -> None:
    """Redis keeps dialing the old address if it learned the new one from other nodes."""
    with Pods(need("redis70"), 6, node_timeout=1000) as pods:
        file = pods.file()
        pods.contained("up", file)
        pods.stop(0, 3)
        moved = new(0, 3, base=20)
        pods.start(3, at={3: moved[3]})
        pods.drop(3, f"ip saddr {moved[0]} tcp dport 16379")
        pods.start(0, at={0: moved[0]})
        reason = (
            "is not in sync with redis-0.redis:6379 "
            "because it still connects to the primary's old address, 10.213.0.1:6379"
        )
        wait_until(
            lambda: reason in pods.contained("status", file, exit=None).out, "it looks at the old address", 60
        )
        pods.mend(3)
        pods.contained("up", file)
        pods.contained("status", file)


@pytest.mark.usefixtures("redis_cli")
def test_before_a_primary_stops_its_replica_takes_over() -> None:
    """Runs the commands from the manifests inside the pods."""
    (node, *_) = yaml.safe_load_all((ROOT / "examples/kubernetes/redis.yaml").read_text())
    (container,) = node["spec"]["template"]["spec"]["containers"]
    with Pods(need("redis70"), 6) as pods:

        def does(command: list[str], pod: int) -> bool:
            with pods.inside(pod):
                done = subprocess.run(command, env={**os.environ, "REDISCLI_AUTH": PASSWORD}, timeout=30)
            return done.returncode == 0

        def ready(pod: int) -> bool:
            return does(container["readinessProbe"]["exec"]["command"], pod)

        pods.contained("up", pods.file())
        assert [ready(pod) for pod in range(6)] == [True] * 6
        assert does(container["lifecycle"]["preStop"]["exec"]["command"], 1)
        nodes = pods.contained("status", pods.file(), "-o", "json", exit=None).json()["nodes"]
        assert [node["role"] for node in nodes] == ["primary", "replica"] * 3
        pods.stop(4)
        wait_until(lambda: not ready(1), "its primary is away", 30)
