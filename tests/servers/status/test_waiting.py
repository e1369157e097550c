"""`status --wait` while another program forms a cluster, or while its members change."""

from __future__ import annotations

import subprocess

import pytest

from tests.harness.cli import launch
from tests.servers.conftest import Start
from tests.servers.pool import finish, read_until, run

THIRDS = [(0, 5460), (5461, 10922), (10923, 16383)]


def assign_slots(nodes):
    for index, (first, last) in enumerate(THIRDS):
        nodes.ok(index, "CLUSTER", "ADDSLOTS", *range(first, last + 1))


def assert_ready(process, count):
    outcome = finish(process)
    assert outcome.exit == 0, outcome
    assert (outcome.json()["ready"], len(outcome.json()["nodes"])) == (True, count)


def test_it_waits_for_redis_cli_by_file_and_by_any_address(start: Start, redis_cli: str) -> None:
    six = start(6, node_timeout=3000, extra=["--repl-diskless-sync-delay", "0"])
    flags = ("--wait", "120", "-o", "json")
    with (
        launch("status", six.file(replicas=1), *flags) as by_file,
        launch("status", six.addresses[0], *flags) as by_primary,
        launch("status", six.addresses[5], *flags) as by_replica,
    ):
        read_until(by_file, by_file.stderr, "waiting: the nodes form 6 groups")
        for process in (by_primary, by_replica):
            read_until(process, process.stderr, "is not part of a cluster")
        create = [
            redis_cli,
            "--cluster",
            "create",
            *six.addresses,
            "--cluster-replicas",
            "1",
            "--cluster-yes",
        ]
        subprocess.run(create, check=True, capture_output=True, timeout=120)
        for process in (by_file, by_primary, by_replica):
            assert_ready(process, 6)


def test_members_that_meet_after_the_slots_were_assigned_are_found(start: Start) -> None:
    three = start(3, node_timeout=2000)
    assign_slots(three)
    with launch("status", three.addresses[0], "--wait", "120", "-o", "json") as process:
        read_until(process, process.stderr, "waiting: no node serves")
        three.join([0, 1, 2])
        assert_ready(process, 3)


def test_a_mesh_without_slots_does_not_end_the_wait(start: Start) -> None:
    three = start(3, node_timeout=2000)
    three.join([0, 1, 2])
    with launch("status", three.addresses[0], "--wait", "120", "-o", "json") as process:
        read_until(process, process.stderr, "is not part of a cluster that has slots")
        assign_slots(three)
        assert_ready(process, 3)


def test_a_member_that_comes_back_at_another_address_is_found(start: Start, free_ports) -> None:
    four = start(4, node_timeout=2000)
    four.ready_up(four.file(nodes=four.entries(role=[None, None, None, "replica"])))
    old_home = four.servers.home(3)
    four.servers.kill(3)
    with launch("status", four.addresses[0], "--wait", "120", "-o", "json") as process:
        read_until(process, process.stderr, f"waiting: {four.addresses[3]} cannot be reached")
        [four.servers.ports[3]] = free_ports(1)
        old_home.rename(four.servers.home(3))
        four.servers.restart(3)
        assert_ready(process, 4)


def test_if_the_given_node_dies_during_the_wait_it_is_reported_as_a_member(start: Start) -> None:
    three = start(3, node_timeout=2000)
    three.join([0, 1, 2], THIRDS[:2])
    with launch("status", three.addresses[0], "--wait", "6", "-o", "json") as process:
        read_until(process, process.stderr, "waiting: no node serves")
        three.servers.kill(0)
        outcome = finish(process)
    assert (outcome.exit, len(outcome.json()["nodes"])) == (5, 3), outcome
    assert ("connection-refused", three.addresses[0], None) in outcome.named("reasons")


@pytest.mark.parametrize(
    ("by_address", "status", "kind", "code"),
    [(True, 5, "errors", "no-cluster"), (False, 4, "reasons", "not-met")],
)
def test_if_no_cluster_forms_the_result_is_the_same_as_without_waiting(
    start: Start, by_address: bool, status: int, kind: str, code: str
) -> None:
    two = start(2)
    outcome = run(
        "status", two.addresses[0] if by_address else two.file(), "--wait", "3", "-o", "json", exit=status
    )
    assert outcome.codes(kind)[0] == code
    assert "waiting: " in outcome.err


def test_a_wrong_password_ends_the_wait(start: Start) -> None:
    node = start(1, password="right")
    words = ("status", node.addresses[0], "--password-env", "PW", "--wait", "3600", "-o", "json")
    assert run(*words, env={"PW": "wrong"}, exit=5).codes() == ["wrong-password"]


def test_by_address_a_mesh_without_slots_is_not_ready_until_the_hint_is_followed(start: Start) -> None:
    three = start(3, node_timeout=2000)
    run("up", three.file("mesh.yaml"), "--meet-only")
    address = three.addresses[0]
    [reason] = run("status", address, "--wait", "1", "-o", "json", exit=4).json()["reasons"]
    assert (reason["code"], reason["commands"]) == ("slots-missing", [])
    assert reason["hint"] == (
        "delete 'slots: none' from TOPOLOGY, set 'replicas' there if you want any, and run "
        "'clusterboot up TOPOLOGY', which assigns the slots. If you want only a mesh, keep 'slots: none' and "
        "run 'clusterboot status TOPOLOGY'"
    )
    assert run("status", address, "--check", exit=2).out.startswith("CRITICAL: 16,384 slots not served")
    assert "slots: none" not in run("status", three.file(), exit=4).out, "this file has no such line"

    file = three.folder / "found.yaml"
    run("init", file, "--from", address)
    run("status", file, "--strict")
    file.write_text(file.read_text().replace("slots: none\n", ""))
    run("up", file)
    run("status", address, "--strict")
