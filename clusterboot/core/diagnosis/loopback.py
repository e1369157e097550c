"""Explains MEETs to loopback addresses that never arrive. Pure.

With one container per node, clusterboot reaches each node at a published port on 127.0.0.1, and uses that
address in its MEETs. But each container has its own 127.0.0.1. Servers that share one container, or one host
behind a tunnel, look the same from outside and do meet. So nothing is refused beforehand.

The advice names no address, because clusterboot cannot know at which address the nodes reach this machine.
"""

from __future__ import annotations

from collections.abc import Sequence

from clusterboot.base.addresses import is_ip_address, is_loopback, is_loopback_address
from clusterboot.core.diagnosis.bus import BusView, Evidence, Gap, bus_problem
from clusterboot.core.diagnosis.certificates import may_be_distrust
from clusterboot.core.diagnosis.gap_problems import is_established
from clusterboot.core.nodes.addressing import ANNOUNCE_IP, host_address_advice, loopback_cause
from clusterboot.core.nodes.views import View
from clusterboot.errors import Problem


def failed_loopback_meets(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> list[Gap]:
    """Return the gaps where a node dials a loopback address, and finds no peer there."""
    never_answered = (gap for gap in gaps if gap.kind in ("handshake", "met"))
    # If clusterboot reached the peer at a network address, other rules can advise that very address.
    local = (gap for gap in never_answered if is_loopback_address(bus.views[gap.peer].ip))
    at_loopback = [gap for gap in local if is_loopback_address(gap.address.host)]
    if not at_loopback:
        return []
    group_by_name = {name: group for group in bus.groups() for name in group}
    failed = []
    for gap in at_loopback:
        # Nodes of one group already meet over loopback, so a link between them is only late.
        shares_loopback = gap.peer in group_by_name[gap.node] or is_established(gap, evidence)
        in_containers = _in_separate_containers(gap, evidence)
        may_be_certificate = may_be_distrust(bus, gap, evidence) and not in_containers
        if not shares_loopback and not may_be_certificate:
            failed.append(gap)
    return failed


def _in_separate_containers(gap: Gap, evidence: Evidence) -> bool:
    """Whether clusterboot's connections to the two nodes arrived at different network addresses."""
    node_ip = evidence.local_ips.get(gap.node)
    peer_ip = evidence.local_ips.get(gap.peer)
    if node_ip is None or peer_ip is None:
        return False
    if is_loopback_address(node_ip) or is_loopback_address(peer_ip):
        return False
    return node_ip != peer_ip


def loopback_problem(bus: BusView, gap: Gap, evidence: Evidence) -> Problem:
    """Return the problem for all `failed_loopback_meets`, with `gap` as the example."""
    host = gap.address.host
    message = f"{gap.node} cannot meet {gap.peer} at {host}: {loopback_cause(host)}."
    view = bus.views[gap.peer]
    announced_name = _announced_name(view)
    is_mapped = any(bus.views[name].me.port != bus.nodes[name].port for name in bus.names)
    if announced_name and not is_mapped:
        entry = f"{{host: {host}, port: {bus.nodes[view.name].port}, announce: {{host: IP}}}}"
        advice = (
            f"set announce.host for each node in the topology, as in {entry}, where IP is the fixed address "
            f"of {announced_name} as the nodes resolve it. The bus ports must be published there, and "
            "clients must resolve that name"
        )
    else:
        advice = host_address_advice(view, other_ports=is_mapped)
    hint = f"{advice}; {evidence.rerun}"
    return bus_problem("loopback-unreachable", message, node=gap.peer, peer=gap.node, hint=hint)


def _announced_name(view: View) -> str:
    """Return the hostname that a node announces in place of an IP address, or "".

    MEET takes only IP addresses, so clusterboot falls back on loopback if it cannot resolve that name.
    """
    announced = view.config.get(ANNOUNCE_IP, view.me.ip)  # the node's own line, if CONFIG is refused
    return "" if is_ip_address(announced) or is_loopback(announced) else announced
