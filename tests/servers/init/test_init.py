"""`clusterboot init --from` a running cluster writes a topology that leaves nothing to do."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from clusterboot.topology import load
from tests.harness.certs import Pki
from tests.harness.servers import free_ports
from tests.servers.conftest import Start, Take
from tests.servers.pool import run


def describes(folder: Path, address: str, *options: str | Path) -> str:
    """Write a cluster's topology file, and return its text.

    The topology must be valid and the cluster Ready, with no command to send and no slot to move.
    """
    file = folder / "found.yaml"
    written = run("init", file, "--from", address, *options)
    assert (written.err != "") == ("slots: none}" in file.read_text())
    assert run("validate", file).err == ""
    assert run("up", file, "-o", "json").json()["steps"] == []
    dry = run("up", file, "--dry-run", "--rebalance", "-o", "json").json()
    assert (dry["ready"], dry["plan"]["steps"], dry["transfers"]) == (True, [], [])
    return file.read_text()


@pytest.mark.about("clusterboot")
@pytest.mark.smoke
def test_init_describes_a_cluster_with_uneven_slots_and_an_empty_primary(nodes: Take, tmp_path: Path) -> None:
    five = nodes(5)
    a, b, c, d, e = five.addresses
    refused = run("init", tmp_path / "t.yaml", "--from", a, "-o", "json", exit=5)
    assert (refused.named(), (tmp_path / "t.yaml").exists()) == ([("no-cluster", a, None)], False)

    slots, heads = ("8000-16383", "0-7999", "none", None, None), (None, None, None, "a", "b")
    five.ready_up(five.file(nodes=five.entries(slots=slots, replica_of=heads)))
    five.reset_slowlog()
    listed = load(describes(tmp_path, e), "found.yaml").nodes
    assert [(node.address, node.shard, str(node.slots or "")) for node in listed] == [
        (b, "s1", "0-7999"),
        (e, "s1", "0-7999"),
        (a, "s2", "8000-16383"),
        (d, "s2", "8000-16383"),
        (c, None, ""),
    ]
    assert five.changes() == {}


def test_init_describes_a_cluster_with_tls_and_other_bus_ports(start: Start, tmp_path: Path) -> None:
    """The certificate is only valid for a hostname, so all members are reached at the given host."""
    pki = Pki(tmp_path / "pki")
    pki.issue("node", names=["localhost"])
    ports = free_ports(9)
    plain, secure, bus = (ports[start::3] for start in range(3))
    common = [*pki.server_options, "--tls-cluster", "yes", "--tls-auth-clients", "no"]

    def options(index: int) -> list[str]:
        return [*common, "--tls-port", str(secure[index]), "--cluster-port", str(bus[index])]

    start(3, kind="redis70", ports=plain, extra=options)
    file = tmp_path / "made.yaml"
    made = {"version": 1, "nodes": [f"localhost:{port}" for port in secure], "tls": {"ca": "pki/ca.pem"}}
    file.write_text(json.dumps(made))
    run("up", file)
    nodes = load(describes(tmp_path, f"localhost:{secure[1]}", "--tls-ca", pki.ca), "found.yaml").nodes
    assert {(node.host, node.port, node.bus_port) for node in nodes} == {
        ("localhost", *ports) for ports in zip(secure, bus, strict=True)
    }


@pytest.mark.about("growing")
def test_an_empty_primary_gets_its_share_by_following_the_note(nodes: Take, tmp_path: Path) -> None:
    two = nodes(2)
    owner, empty = two.addresses
    two.ready_up(two.file(nodes=two.entries(slots=("0-16383", "none"))))
    file = tmp_path / "found.yaml"
    assert f"note: {empty} has no slots" in run("status", owner).err
    assert "primary-without-slots" not in run("status", owner, "--check", exit=None).out
    advice = run("init", file, "--from", owner).err
    assert "delete 'slots: none'" in advice
    assert f"clusterboot up {file} --rebalance" in advice
    assert "primary-without-slots" not in run("status", file).err
    file.write_text(file.read_text().replace(", slots: none", ""))
    assert run("up", file, "--rebalance", "-o", "json").json()["moved"]["slots"] == 8192
