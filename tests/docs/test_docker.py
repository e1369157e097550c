"""The Docker files are consistent, and their services form one cluster; tested without a Docker engine."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import yaml

from clusterboot.disk import topology_file
from tests.conftest import need
from tests.docs.images import Containers, container
from tests.harness.cli import ROOT, environment

SERVICES: dict[str, dict[str, Any]] = yaml.safe_load((ROOT / "docker-compose.yml").read_text())["services"]
NETWORK, STARTER = SERVICES.pop("network"), SERVICES.pop("clusterboot")
# Compose reads $$ as $.
ENTRYPOINT = [word.replace("$$", "$") for word in SERVICES["redis-1"]["entrypoint"]]
TOPOLOGY = ROOT / "topologies/compose.yaml"
NODES = topology_file.read(TOPOLOGY).nodes


def test_the_services_are_the_nodes_of_the_topology_in_one_network() -> None:
    image = {"image": "${IMAGE:-redis:8.10}", "restart": "unless-stopped"}
    inside = {"network_mode": "service:network"}
    assert NETWORK.items() >= {**image, "ports": ["127.0.0.1:7001-7006:7001-7006"]}.items(), "this host only"
    healthy = {name: {"condition": "service_healthy"} for name in SERVICES}
    assert (
        STARTER.items()
        >= {**inside, "depends_on": healthy, "command": ["up", "/topologies/compose.yaml"]}.items()
    )
    # `docker compose restart` ignores other dependencies (restart.go).
    after = {"depends_on": {"network": {"condition": "service_started", "restart": True}}}
    for (name, service), node, port in zip(SERVICES.items(), NODES, range(7001, 7007), strict=True):
        assert (node.name, node.host, node.port, node.bus_port) == (name, "127.0.0.1", port, None)
        options = f"--port {port} --cluster-enabled yes --cluster-announce-ip 127.0.0.1 --protected-mode no"
        check = f"(redis-cli -p {port} ping || valkey-cli -p {port} ping) | grep -qE 'PONG|MASTERDOWN'"
        assert service["command"] == f"{options} --appendonly yes"
        assert service["healthcheck"]["test"][1] == check
        entrypoint = {"entrypoint": SERVICES["redis-1"]["entrypoint"]}
        assert service.items() >= {**image, **inside, **after, **entrypoint}.items()


@pytest.mark.about("starting")
def test_a_service_starts_with_each_image(server_kind: str, tmp_path: Path) -> None:
    def arguments(index: int) -> list[str]:
        return shlex.split(SERVICES["redis-1"]["command"].replace("7001", str(server.ports[index])))

    server = Containers(server_kind, 1, ENTRYPOINT, arguments, tmp_path / "tools")
    with server:
        assert "cluster_enabled:1" in server.call(0, "INFO", "cluster")
        assert server.terminate(0) == 0


def test_the_image_runs_as_an_unprivileged_user() -> None:
    text = (ROOT / "Dockerfile").read_text()
    assert re.search(r'^USER 10001\nENTRYPOINT \["clusterboot"\]$', text.rpartition("FROM ")[2], re.MULTILINE)
    copied = re.findall(r"^COPY (?!--from)(.*) \S+$", text, re.MULTILINE)
    sent = {line[1:] for line in (ROOT / ".dockerignore").read_text().splitlines() if line.startswith("!")}
    assert {name for names in copied for name in names.split()} == sent
    assert all((ROOT / name).exists() for name in sent)


@pytest.mark.server
@pytest.mark.network
def test_the_services_become_one_cluster_in_a_network_of_their_own(tmp_path: Path, redis_cli: str) -> None:
    """The commands of the services, run in one network namespace, as with `network_mode`."""
    # In a PID namespace, all processes are killed when the first one exits.
    alone = ["unshare", "--net", "--pid", "--fork", "--kill-child", "sh", "-ec"]
    if not shutil.which("unshare") or subprocess.run([*alone, "ip link set lo up"], check=False).returncode:
        assert os.environ.get("CLUSTERBOOT_REQUIRE_NETNS") != "1"
        pytest.skip("this machine makes no network namespaces")
    today = container(need("redis812"), ENTRYPOINT, tmp_path / "tools")
    lines = ["ip link set lo up"]
    for name, service in SERVICES.items():
        (tmp_path / name).mkdir()
        lines.append(f"(cd {name} && exec {today} {service['command']} >log 2>&1) &")
    for service in SERVICES.values():
        check = service["healthcheck"]["test"][1].replace("redis-cli", redis_cli)
        lines.append(f"until {check}; do sleep 0.05; done >&2")
    up = f"{sys.executable} -m clusterboot -o json up {TOPOLOGY}"
    done = subprocess.run(
        [*alone, "\n".join([*lines, up, "echo ---", up])],
        capture_output=True, text=True, cwd=tmp_path, env=environment(), timeout=180, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done
    first, second = map(json.loads, done.stdout.split("---\n"))
    assert [node["name"] for node in first["nodes"]] == list(SERVICES)
    assert [node["role"] for node in first["nodes"]].count("primary") == 3
    assert (first["ready"], second["ready"], second["steps"]) == (True, True, [])
