"""Nodes behind one address may be on different hosts."""

from __future__ import annotations

import pytest

from clusterboot.core.plan.shared_domains import shared_domain_warnings
from clusterboot.topology import Announce
from tests.models.world import node, topology


@pytest.mark.parametrize(("announced", "codes"), [("12", []), ("11", ["replica-same-host"])])
def test_nodes_behind_one_address_are_on_the_hosts_that_they_announce(announced, codes):
    nodes = [
        node(name, announce=Announce(f"10.1.0.{host}")) for name, host in zip("ab", announced, strict=True)
    ]
    warnings = shared_domain_warnings(topology(*nodes), {"b": "a"}, formats={})
    assert [warning.code for warning in warnings.values()] == codes
