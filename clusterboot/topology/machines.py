"""Decides which machine each node is on, for placement and for the warnings about hosts. Pure.

A node is on the host that the topology lists, unless one of the rules here knows better. Each rule has a
condition on the nodes that stay. Retiring nodes are left out of it, so that removing them changes nothing.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from types import MappingProxyType

from clusterboot.base.addresses import is_loopback
from clusterboot.topology.model import Node, Topology

Machines = Mapping[str, str]
"""Each node's machine, as a hostname or an IP address, by node name."""


def find_machines(
    topology: Topology,
    peer_hosts: Mapping[str, str] = MappingProxyType({}),
    addresses: Mapping[str, Sequence[str]] = MappingProxyType({}),
) -> Machines:
    """Return the machine of every node, including the retiring ones.

    Only a run that has reached the nodes knows the other two arguments. `peer_hosts` has the host at which
    the other nodes reach each node. `addresses` has the IP addresses of each listed host that resolves.
    """
    peer_hosts = {**peer_hosts, **_announced_hosts(topology.all_nodes)}
    machines = {node.name: node.host for node in topology.all_nodes}
    machines |= _behind_one_address(topology)
    machines |= _behind_tunnels(topology, peer_hosts)
    address_by_host = _single_addresses(topology, peer_hosts, addresses)
    # A name that is alone on its machine stays, because users know the machine by it.
    name_counts = Counter(address_by_host.get(host, host) for host in set(machines.values()))
    shared = {host: address for host, address in address_by_host.items() if name_counts[address] > 1}
    return {name: shared.get(host, host) for name, host in machines.items()}


def with_machines(topology: Topology, machines: Machines) -> Topology:
    """Return the topology with its nodes on these machines."""

    def locate(node: Node) -> Node:
        machine = machines.get(node.name, node.machine)
        return node._replace(real_host=None if machine == node.host else machine)

    retire = (entry._replace(node=locate(entry.node)) if entry.node else entry for entry in topology.retire)
    return topology._replace(nodes=tuple(map(locate, topology.nodes)), retire=tuple(retire))


def with_machines_from_file(topology: Topology) -> Topology:
    """Return the topology with the machines that its names and `announce` show, without any lookup."""
    return with_machines(topology, find_machines(topology))


def _announced_hosts(nodes: Sequence[Node]) -> dict[str, str]:
    return {node.name: node.announce.host for node in nodes if node.announce}


def _behind_one_address(topology: Topology) -> Machines:
    """If all nodes have the same address, it may be that of a NAT, and `announce` tells the machines apart.

    A server's own setting does not count here, because containers on one machine announce their own IPs.
    """
    host, *other_hosts = {node.host for node in topology.without_leaving.nodes}
    if other_hosts or is_loopback(host):
        return {}
    return _announced_hosts([node for node in topology.all_nodes if node.host == host])


def _behind_tunnels(topology: Topology, peer_hosts: Mapping[str, str]) -> Machines:
    """Nodes on loopback may be forwarded ports. They are then on the hosts where their peers reach them.

    If that puts all nodes on one host, they are more likely local servers that containers are to reach.
    """
    on_loopback = (node.name for node in topology.all_nodes if is_loopback(node.host))
    machines = {name: peer_hosts[name] for name in on_loopback if name in peer_hosts}
    staying = topology.without_leaving.nodes
    hosts = {machines[node.name] for node in staying if node.name in machines}
    hosts |= {node.host for node in staying if not is_loopback(node.host)}
    return machines if len(hosts) > 1 else {}


def _single_addresses(
    topology: Topology, peer_hosts: Mapping[str, str], addresses: Mapping[str, Sequence[str]]
) -> dict[str, str]:
    """Return the address of each listed host that has only one, if the peers reach its nodes there too.

    An address at which clusterboot reaches all nodes is likely that of an ingress, and names no machine.
    """
    staying_hosts = {node.host for node in topology.without_leaving.nodes}
    resolved = [set(ips) for host, ips in addresses.items() if host in staying_hosts]
    if not resolved or set.intersection(*resolved):
        return {}
    single = {host: ips[0] for host, ips in addresses.items() if len(ips) == 1}
    peer_addresses: dict[str, set[str]] = {}
    for node in topology.all_nodes:
        if peer_host := peer_hosts.get(node.name):
            peer_addresses.setdefault(node.host, set()).add(single.get(peer_host, peer_host))
    return {host: address for host, address in single.items() if peer_addresses.get(host) == {address}}
