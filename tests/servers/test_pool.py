"""The pool itself. Whatever it fails to reset breaks a later test, and only in some orders of the tests."""

from __future__ import annotations

from tests.conftest import need
from tests.harness.cli import run


def test_a_fresh_node_has_no_replica_left_from_a_cluster_of_two_kinds(pool, tmp_path):
    primary, replica = pool.take([need("redis70"), need("valkey91")], 1, tmp_path)
    run("up", primary.file(nodes=[*primary.addresses, *replica.addresses], replicas=1))
    assert primary.info(0, "replication")["connected_slaves"] == "1"

    [fresh] = pool.take(["redis70"], 1, tmp_path)
    assert fresh.addresses == primary.addresses
    assert fresh.info(0, "replication")["connected_slaves"] == "0"
