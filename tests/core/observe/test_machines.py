"""What the nodes' replies show about their machines, and what the plans make of it."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace

import pytest

from clusterboot.core.goal.adopt import adopt_cluster
from clusterboot.core.nodes.views import Views
from clusterboot.core.observe.machines import seen_machines
from clusterboot.core.plan.placement import place_nodes
from clusterboot.core.plan.steps import plan_steps
from clusterboot.topology import Node, Topology
from clusterboot.topology.machines import with_machines
from tests.core.goal.live_clusters import live
from tests.harness.problem_cases import codes_of
from tests.models.world import Server, World

LOCAL = "127.0.0.1"
IPS = ["10.0.0.1", "10.0.0.1", "10.0.0.2", "10.0.0.2", "10.0.0.3", "10.0.0.3"]
NAMES = [f"{name}.test" for name in "abcdef"]


def six_servers(*, joined):
    world = World(*(Server(name, ip, 7000 + ord(name)) for name, ip in zip("abcdef", IPS, strict=True)))
    if joined:
        world.join(*world.servers)
    return world


def listed_at(hosts):
    return Topology(
        tuple(Node(name, host, 7000 + ord(name)) for name, host in zip("abcdef", hosts, strict=True)),
        replicas=1,
    )


def found(hosts, world, reached=IPS, config=lambda server: {}, away=""):
    """Return the machines, if the `hosts` of the topology resolve to the addresses in `reached`."""
    ip_by_name = dict(zip("abcdef", reached, strict=True))
    views = Views()
    for name, view in world.views().items():
        if name not in away:
            views[name] = replace(view, ip=ip_by_name[name], config=config(world[name]))
    fleet = SimpleNamespace(addresses=lambda name: [ip_by_name[name]])
    away_ids = {name: world[name].id for name in away}
    return list(seen_machines(fleet, listed_at(hosts), views, away_ids).values())


def announcing(server):
    return {"cluster-announce-ip": server.ip}


def silent(server):
    return {"cluster-announce-ip": ""}


def refusing_config(server):
    return {}


@pytest.mark.parametrize("joined", [False, True])
@pytest.mark.parametrize("config", [announcing, silent, refusing_config])
def test_fresh_nodes_and_members_are_on_the_same_machines(joined, config):
    world = six_servers(joined=joined)
    assert found(NAMES, world, config=config) == IPS
    assert found([LOCAL] * 6, world, reached=[LOCAL] * 6, config=config) == IPS


@pytest.mark.parametrize("config", [announcing, silent, refusing_config])
def test_members_behind_two_ingresses_keep_their_names(config):
    ingresses = ["10.9.0.1"] * 3 + ["10.9.0.2"] * 3
    assert found(NAMES, six_servers(joined=True), reached=ingresses, config=config) == NAMES


def test_an_address_for_clients_does_not_show_where_peers_reach_a_node():
    def for_clients(server):
        return {"cluster-announce-ip": "", "cluster-announce-client-ipv4": server.ip}

    assert found(NAMES, six_servers(joined=True), config=for_clients) == NAMES


def test_a_node_that_is_away_stays_on_its_machine():
    assert found(NAMES, six_servers(joined=True), away="bcd") == IPS


def test_local_servers_stay_on_loopback_although_some_announce_an_address():
    def for_containers(server):
        return {"cluster-announce-ip": "172.17.0.1" if server.name < "d" else ""}

    world = six_servers(joined=True)
    for server in world.servers.values():
        server.ip = LOCAL
    assert found([LOCAL] * 6, world, reached=[LOCAL] * 6, config=for_containers) == [LOCAL] * 6


def test_a_cluster_that_was_formed_by_its_names_has_had_no_failover_and_a_rebalance_spreads_it():
    world = six_servers(joined=False)
    by_name = listed_at(NAMES)
    world.do(*plan_steps(by_name, place_nodes(by_name), world.views()).steps)
    located = with_machines(by_name, dict(zip("abcdef", IPS, strict=True)))
    adopted = adopt_cluster(located, world.views())
    assert plan_steps(located, adopted.target, world.views()).steps == ()
    assert codes_of(adopted.target.warnings) == ["majority-at-risk"]
    live(world, located)
    assert sorted(server.ip for server in world.servers.values() if server.slots) == IPS[::2]
