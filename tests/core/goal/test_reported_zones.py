"""The warning about shards whose servers all report the same zone."""

from __future__ import annotations

import pytest

from clusterboot.core.goal.reported_zones import reported_zone_warnings
from tests.core.application.clusters import SIX, configured, six
from tests.models.world import node, topology

PAIRS = {"d": "a", "e": "b", "f": "c"}


def warnings(zones, top=SIX, primary_of=PAIRS):
    """`zones` has a letter for each node, or a space if the node reports none."""
    reported = {name: {"availability_zone": zone.strip()} for name, zone in zip("abcdef", zones, strict=True)}
    return [*reported_zone_warnings(top, configured(six(), "info", **reported), primary_of)]


def test_the_warning_names_the_shards_and_shows_how_to_set_a_zone():
    [problem] = warnings("xyzxyx")
    assert problem.message == "2 shards have all their nodes in one availability_zone: a in x and b in y."
    assert problem.hint == (
        "set each node's 'zone' in the topology, as in {host: 10.0.0.1, port: 7001, zone: x}. "
        "If the cluster is already formed, then run 'clusterboot up TOPOLOGY --rebalance'"
    )


@pytest.mark.parametrize("zones", ["xyzyzx", "xxxxxx", "      ", "x  x  ", " xy yx"])
def test_separate_or_unknown_zones_and_a_single_zone_get_no_warning(zones):
    assert warnings(zones) == []


def test_only_whole_shards_with_replicas_count_and_only_if_the_topology_has_no_zones():
    assert warnings("xyzxyz", primary_of={}) == []
    assert warnings("xyzxyz", primary_of={"d": "a", "e": "a"}) == []
    assert warnings("xyzxyz", topology(node("a", zone="x"), *"bcdef")) == []
    assert warnings("xyzxzy", SIX._replace(leaving=frozenset("d"))) == []
