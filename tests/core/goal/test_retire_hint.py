"""If too few replicas would be left, the hint names an edit that gives a valid file and ends the refusal."""

from __future__ import annotations

import re

import pytest
import yaml

from clusterboot.topology import load
from tests.core.goal.live_clusters import assess, live, owners, running

PRIMARIES = ("p1", "p2", "p3", "p4", "p5")


def retiring_two_replicas(world, keys_by_node, **keys):
    """The content of a file that retires the replicas of p1 and p2."""
    entries = {
        name: {"name": name, "host": server.ip, "port": server.port} for name, server in world.servers.items()
    }
    retire = [entries.pop("p1-1"), entries.pop("p2-1")]
    nodes = [entry | keys_by_node.get(name, {}) for name, entry in entries.items()]
    return {"version": 1, "replicas": 1, "nodes": nodes, "retire": retire, **keys}


def loaded(content):
    return load(yaml.safe_dump(content), "topology.yaml")


def hint_for(world, content):
    refusals = assess(world, loaded(content))[0].refusals
    [hint] = [refusal.hint for refusal in refusals if refusal.code == "retire-too-few-left"]
    return hint


@pytest.mark.parametrize(
    ("keys_by_node", "keys", "unpinned"),
    [
        ({}, {}, []),
        ({}, {"primaries": 5}, []),
        ({name: {"role": "primary"} for name in PRIMARIES}, {"primaries": 5}, ["p1", "p2"]),
        ({name: {"role": "primary", "weight": 2} for name in PRIMARIES}, {"primaries": 5}, ["p1", "p2"]),
        ({"p3": {"shard": "a"}, "p3-1": {"shard": "a"}, "p1": {"shard": "b"}}, {}, []),
    ],
    ids=["plain", "primaries", "roles", "roles and weights", "some named shards"],
)
def test_following_the_hint_once_is_enough(keys_by_node, keys, unpinned):
    world = running(5, 1)
    content = retiring_two_replicas(world, keys_by_node, **keys)
    edit, _, _ = hint_for(world, content).partition(", so that")
    assert edit.startswith("set 'primaries: 4' in the topology")
    assert re.findall(r"\bp\d", edit) == unpinned
    content["primaries"] = 4
    for node in content["nodes"]:
        if node["name"] in unpinned:
            del node["role"]
    live(world, loaded(content))
    assert len(owners(world)) == 4


@pytest.mark.parametrize(
    "keys_by_node",
    [
        {name: {"shard": name} for name in PRIMARIES},
        # The loader counts p3 and the shard of its replica as two primaries.
        {"p1": {"shard": "a"}, "p2": {"shard": "b"}, "p3-1": {"shard": "c"}}
        | {name: {"role": "primary"} for name in ("p3", "p4")},
    ],
    ids=["all named", "a pinned primary leads a named shard"],
)
def test_no_edit_is_offered_that_would_dissolve_a_named_shard(keys_by_node):
    world = running(5, 1)
    assert hint_for(world, retiring_two_replicas(world, keys_by_node)).startswith("add nodes")
