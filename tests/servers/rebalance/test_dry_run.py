"""A dry run announces the cluster that the real run produces, and the redundancy that it gives up."""

from __future__ import annotations

import pytest

from tests.clients.load import Data
from tests.servers.grow_and_shrink import FilledCluster


@pytest.mark.about("clusterboot")
def test_retiring_one_of_three_primaries_is_announced_and_the_hints_restore_redundancy(nodes):
    cluster = FilledCluster(nodes(6), Data(100))
    first, *others = entries = [cluster.entry(index) for index in range(6)]
    cluster.form(entries, replicas=1)

    def hints(listed, **keys):
        file = cluster.file(listed, **keys)
        dry, real = cluster.rebalance(file, "--dry-run").json(), cluster.rebalance(file).json()
        fields = ("name", "role", "primary", "slots")
        assert dry["after"] == [{field: node[field] for field in fields} for node in real["nodes"]]
        announced, reported = (
            [warning["hint"] for warning in document["warnings"] if "this change" in warning["message"]]
            for document in (dry, real)
        )
        assert announced == reported
        return " ".join(announced)

    assert "set 'primaries: 3' and 'replicas: 0'" in hints(others, replicas=1, retire=[cluster.addresses[0]])
    assert "list 1 more node" in hints(others, primaries=3, replicas=0)
    assert not hints([*others, first], primaries=3, replicas=0)
