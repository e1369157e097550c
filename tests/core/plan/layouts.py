"""Regular layouts of zones and hosts, and what an operator counts in their shards."""

from __future__ import annotations

import random
from collections import Counter
from itertools import product

from clusterboot.topology import Node, Topology

# The number of hosts in each zone.
ZONES = [
    (1, 1),
    (2, 2),
    (1, 2),
    (1, 1, 1),
    (2, 2, 2),
    (3, 3, 3),
    (2, 1, 1),
    (3, 2, 2),
    (6, 6, 6),
    (2, 2, 2, 2),
]
ORDERS = ("by host", "by port", "zones in turn", "shuffled")


def on_hosts(zones, per_host, order="by host", **keys):
    """A topology with `per_host` servers on each host. If `zones` is a number, the hosts have no zone."""
    if isinstance(zones, int):
        hosts = [(None, number) for number in range(zones)]
    else:
        hosts = [(zone, number) for zone, count in enumerate(zones) for number in range(count)]
    servers = [(zone, number, port) for zone, number in hosts for port in range(7000, 7000 + per_host)]
    if order == "by port":
        servers.sort(key=lambda server: server[2])
    if order == "zones in turn":
        servers.sort(key=lambda server: server[1])
    if order == "shuffled":
        random.Random(len(servers)).shuffle(servers)
    nodes = []
    for zone, number, port in servers:
        host = f"10.0.{zone or 0}.{number + 1}"
        nodes.append(Node(f"{host}:{port}", host, port, zone=None if zone is None else "abcd"[zone]))
    return Topology(tuple(nodes), **keys)


def regular_layouts(replicas, most_nodes):
    """Yield the layouts that have at least two shards, each with a label."""
    for zones, per_host, order in product([*range(2, 8), *ZONES], (1, 2, 3, 4, 6), ORDERS):
        top = on_hosts(zones, per_host, order, replicas=replicas)
        if 2 * (1 + replicas) <= len(top.nodes) <= most_nodes:
            yield f"hosts {zones}, {per_host} servers each, {order}", top


def shards_of(top, primary_of):
    """The nodes of each shard."""
    shards = {}
    for node in top.nodes:
        shards.setdefault(primary_of.get(node.name) or node.name, []).append(node)
    return list(shards.values())


def unevenly_shared(shards):
    """The zones and hosts in which one shard has at least two more nodes than another."""
    counts = [
        Counter(place for node in shard for place in (node.zone, node.host) if place) for shard in shards
    ]
    uneven = set()
    for place in set().union(*counts):
        in_place = [count[place] for count in counts]
        if max(in_place) - min(in_place) > 1:
            uneven.add(place)
    return uneven


def needlessly_in_one_place(shards):
    """How many more shards than necessary have all their nodes in one zone or, without zones, host."""
    places = [[node.zone or node.host for node in shard] for shard in shards]
    everywhere = Counter(place for shard in places for place in shard)
    needless = 0
    for place, count in everywhere.items():
        confined = sum(set(shard) == {place} for shard in places)
        nodes_elsewhere = everywhere.total() - count
        needless += confined - max(0, len(shards) - nodes_elsewhere)
    return needless
