"""When a node comes back empty, following the hints verbatim makes the cluster Ready again."""

from __future__ import annotations

import re

import pytest

from tests.harness.cli import launch
from tests.servers.conftest import Start
from tests.servers.pool import finish, problems, run

pytestmark = pytest.mark.about("clusterboot")

A, B, C, D = range(4)


@pytest.mark.every_version
def test_the_hints_repair_a_cluster_whose_primary_lost_its_disk(start: Start, server_kind: str) -> None:
    four = start(4, kind=server_kind, extra=("--repl-diskless-sync-delay", "0"))
    file = four.file(nodes=four.entries(), replicas=1)
    four.ready_up(file)
    old = four.id(B)
    four.servers.wipe(B)
    # With two primaries, no replica is elected, not even on Valkey, which notices immediately that b is gone.
    four.until(lambda: all("noaddr" in four.ok(i, "CLUSTER", "NODES") for i in (A, C, D)), "all miss b")
    # A replica syncs from any server that answers at its primary's address.
    four.until(lambda: "master_link_status:up" in four.ok(D, "INFO", "replication"), "d follows the new b")
    for command, kind in (("status", "reasons"), ("up", "errors")):
        outcome = run(command, file, "-o", "json", exit=None)
        assert outcome.named(kind)[0] == ("ghost", "a", "b"), outcome
        ghost, *others = problems(outcome, kind)
        # No other hint mentions the replica's passwords or suggests `up`, which would be refused.
        assert not any(re.search("masterauth|^run ", problem["hint"] or "") for problem in others)
    assert str(ghost["unless"]).startswith("if you have a backup of its data")
    four.follow(file)
    assert four.why_not_ready() is None
    assert old not in four.ok(A, "CLUSTER", "NODES")


@pytest.mark.soak
def test_the_hints_repair_a_cluster_whose_primary_is_replaced_during_a_run(
    start: Start, server_kind: str
) -> None:
    # The first sync waits five seconds, so that the run does not finish before b is replaced.
    four = start(4, kind=server_kind, node_timeout=1000, extra=("--repl-diskless-sync", "yes"))
    file = four.file(nodes=four.entries(), replicas=1)
    with launch("up", file, "-o", "json", "--no-boost", "--timeout", "30") as process:
        four.until(lambda: f"slave {four.id(B)}" in four.ok(D, "CLUSTER", "NODES"), "d replicates b")
        four.until(lambda: four.why_not_ready(mesh_only=True) is None, "all know each other")
        old = four.id(B)
        four.servers.wipe(B)
        ended = finish(process)
    assert ended.named() == [("node-replaced", "b", None)], ended
    [error] = problems(ended)
    change = f"{four.addresses[B]} now answers with node ID {four.id(B)} instead of {old}."
    assert error["message"] == f"b was replaced during this run. {change}"
    assert error["retire"] == [old]
    four.obey(file, error)
    four.follow(file)
