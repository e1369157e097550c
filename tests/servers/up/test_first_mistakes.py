"""Common first mistakes get one answer, and following it word for word is enough."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
from pathlib import Path

from tests.harness.cli import ROOT, environment, program
from tests.harness.servers import binary
from tests.servers.conftest import Start, Take
from tests.servers.pool import problems, run


def test_addresses_in_place_of_a_file(any_nodes: Take) -> None:
    six = any_nodes(6)
    refused = run("up", *six.addresses, "--cluster-replicas", "2", "--cluster-yes", exit=2)
    assert six.changes() == {}
    init, up = re.findall(r"(?m)^ +clusterboot (.*)", refused.err)
    run(*shlex.split(init))
    assert "6 nodes, 2 primaries, 4 replicas" in run(*shlex.split(up)).out


def test_replicas_that_are_added_after_forming(any_nodes: Take) -> None:
    six = any_nodes(6)
    six.ready_up(six.file())
    warnings = problems(six.up(six.file(replicas=1), "-o", "json"), "warnings")
    assert [warning["code"] for warning in warnings] == ["primaries-differ", "replicas-fewer"]
    [hint] = {warning["hint"] for warning in warnings}
    assert hint.startswith("set 'primaries: 3' in the topology, and run ")
    file = six.file(replicas=1, primaries=3)
    run(*shlex.split(hint.split("'")[3])[1:])
    assert "3 primaries, 3 replicas" in run("status", file, "--strict").out


def test_servers_that_were_created_zone_by_zone(start: Start) -> None:
    zones = ["a", "b", "c"] * 2
    six = start(6, kind="valkey91", extra=lambda index: ["--availability-zone", zones[index]])
    file = six.file(nodes=six.entries(), replicas=1)
    for flags in (["--dry-run"], []):
        assert six.up(file, "-o", "json", *flags).named("warnings") == [("replica-same-zone", "a", None)]
    run("status", file, "--strict")
    file = six.file(nodes=six.entries(zone=zones), replicas=1)
    six.ready_up(file, "--rebalance")
    assert six.up(file, "-o", "json").codes("warnings") == []
    for index in range(3, 6):
        primary = six.ports.index(int(six.info(index, "replication")["master_port"]))
        assert zones[primary] != zones[index]


def test_the_demo_leaves_a_cluster_on_its_ports_alone(any_nodes: Take, tmp_path: Path) -> None:
    mine = any_nodes(3)
    mine.ready_up(mine.file())
    mine.reset_slowlog()
    file = mine.file("demo.yaml", nodes=[*mine.addresses, "127.0.0.1:7004-7006"], replicas=1)
    program(tmp_path / "bin/clusterboot", f'exec "{sys.executable}" -m clusterboot "$@"')
    program(tmp_path / "bin/valkey-server", f'exec {binary(mine.kind)} "$@"')
    env = environment()
    env["PATH"] = f"{tmp_path}/bin:{env['PATH']}:{Path(sys.executable).parent}"
    command = ["sh", ROOT / "examples/demo.sh", "bin/clusterboot", file.name]
    demo = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=180)
    assert demo.returncode == 0, demo
    assert "6 spawned servers stopped" in demo.stdout
    assert (mine.changes(), mine.why_not_ready()) == ({}, None)
