"""A network that breaks and recovers, and hosts that this machine cannot reach."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from tests.conftest import need
from tests.harness.cli import ROOT, launch
from tests.harness.marked import wait_until
from tests.harness.netns import Hosts


def flags(hosts: Hosts, index: int, peer: int) -> set[str]:
    """The flags that host `index` shows for host `peer`."""
    lines = [line.split(" ") for line in hosts.call(index, "CLUSTER", "NODES").splitlines()]
    return {
        flag for line in lines if line[1].startswith(f"{hosts.ips[peer]}:") for flag in line[2].split(",")
    }


def test_a_node_that_is_cut_off_during_a_run_joins_once_the_network_heals() -> None:
    with Hosts(need("redis70"), 3) as hosts:
        # Block the last host, so that the run cannot finish before the second host is cut off and flagged.
        hosts.drop(2, "tcp dport 16379")
        with hosts.inside():
            process = launch("up", hosts.file(), "-o", "json", "--timeout", "90")
        wait_until(lambda: "master" in flags(hosts, 0, 1), "a knows b")
        hosts.cut(1)
        wait_until(lambda: flags(hosts, 0, 1) & {"fail", "fail?"}, "a takes b for failing")
        hosts.mend(1)
        wait_until(lambda: sent(hosts) > 2, "the lost MEET is sent again")
        hosts.mend(2)
        out, err = process.communicate(timeout=90)
        assert (process.returncode, '"repaired": 0' in out) == (0, False), (out, err)
        assert hosts.why_not_ready() is None
        for index in range(3):
            assert hosts.call(index, "CONFIG", "GET", "cluster-node-timeout")[1] == "15000"


def sent(hosts: Hosts) -> int:
    """The number of MEET commands that the first host received."""
    return sum(command[:2] == ["CLUSTER", "MEET"] for command in hosts.changing(0))


def test_all_hosts_that_do_not_answer_are_named_together() -> None:
    # The last of several settings wins. A server in protected mode only refuses clients on other hosts.
    with Hosts(need("redis70"), 4, extra={2: ["--protected-mode", "yes"]}) as hosts:
        hosts.drop(1, "tcp dport 6379")
        hosts.drop(3, "tcp dport 6379", verdict="reject with tcp reset")
        outcome = hosts.clusterboot("up", hosts.file(), "-o", "json", exit=5, timeout=3 + 2 + 10)
        assert outcome.named() == [
            ("connect-timeout", "b", None),
            ("protected-mode", "c", None),
            ("connection-refused", "d", None),
        ]
        assert " 3 s." in outcome.json()["errors"][0]["message"]
        assert "cluster_known_nodes:1\r\n" in hosts.call(0, "CLUSTER", "INFO")


def test_a_silent_name_server_does_not_delay_the_end_of_a_run(tmp_path: Path) -> None:
    """The system resolver cannot be interrupted, and here it keeps trying for a minute or more."""
    file, resolver = tmp_path / "t.yaml", tmp_path / "resolv.conf"
    file.write_text("version: 1\nnodes: [a.example.test:6379, b.example.test:6379]\n")
    resolver.write_text("nameserver 10.99.0.53\noptions timeout:30\n")
    # Use a separate mount namespace, so that this machine's name server setting is unchanged.
    script = f'mount --bind {resolver} /etc/resolv.conf && exec "$@"'
    command = ["unshare", "--mount", "sh", "-c", script, "sh", sys.executable, "-m", "clusterboot"]
    with Hosts("", 0) as hosts, hosts.inside():
        ended = subprocess.run(
            [*command, "up", file, "--timeout", "3"],
            capture_output=True,
            text=True,
            timeout=30,
            env={**os.environ, "PYTHONPATH": str(ROOT), "COLUMNS": "200"},
        )
    assert ended.returncode == 5, ended
    for name in ("a", "b"):
        assert f"the name server lookup for {name}.example.test timed out." in ended.stderr, ended


def test_the_advice_for_a_primary_whose_host_has_just_died_starts_with_its_replica() -> None:
    with Hosts(need("redis70"), 6) as hosts:
        file = hosts.file(replicas=1)
        hosts.clusterboot("up", file)
        for index in range(6):  # so that no node notices the death during this test
            hosts.call(index, "CONFIG", "SET", "cluster-node-timeout", "600000")
        for out in (False, True):
            hosts.drop(0, "meta l4proto tcp", out=out)
        hosts.kill(0)
        [reason] = hosts.clusterboot("status", file, "-o", "json", exit=5).json()["reasons"]
        assert (reason["code"], reason["node"]) == ("connect-timeout", "a")
        assert reason["hint"].startswith("if it is down, its replica d should take over within about ")
