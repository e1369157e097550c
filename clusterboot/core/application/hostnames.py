"""Checks the hostnames that nodes give to clients, or will give once they have joined. Pure.

Such a name may be meant for clients in another network, so monitors do not count these warnings.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence

from clusterboot.base.addresses import Endpoint, is_ip_address
from clusterboot.base.x509 import Certificate
from clusterboot.core.application.addresses import Redirect, unusable_address_warning
from clusterboot.core.nodes.addressing import ANNOUNCE_HOSTNAME, ANNOUNCE_IP, ENDPOINT_TYPE
from clusterboot.core.nodes.views import Views
from clusterboot.errors import Lasting, Problem, Remedy
from clusterboot.topology import Topology


def redirects_to_names(topology: Topology, views: Views) -> list[Redirect]:
    """Return the addresses with a hostname, other than the one by which clusterboot reached the node."""
    endpoint_types = {view.config.get(ENDPOINT_TYPE, "ip") for view in views.values()}
    redirects = []
    for node in topology.without_leaving.nodes:
        if node.name not in views:
            continue
        view = views[node.name]
        # Despite its name, cluster-announce-ip may be a hostname too.
        host_by_type = {"hostname": view.me.hostname, "ip": view.me.ip}
        for endpoint_type, host in host_by_type.items():
            is_given_out = endpoint_type in endpoint_types
            if host and is_given_out and not is_ip_address(host) and host.lower() != node.host.lower():
                redirects.append(Redirect(node, view, Endpoint(host, view.me.port)))
    return redirects


def hostname_warnings(
    redirects: Sequence[Redirect], unresolved: Collection[str], verified: Mapping[str, Certificate]
) -> Iterator[Problem]:
    """Yield the warnings for `redirects_to_names`. For `verified`, see `addresses.tls_address_warnings`."""
    if unknown := [redirect for redirect in redirects if redirect.address.host in unresolved]:
        yield _warning(unknown, "which this machine cannot resolve", fix="add the name to DNS")
    uncovered = []
    for redirect in redirects:
        certificate = verified.get(redirect.node.name)
        if certificate and not certificate.covers_name(redirect.address.host):
            uncovered.append(redirect)
    if uncovered:
        yield _warning(uncovered, "which its TLS certificate does not cover", fix="add the name to it")


def _warning(group: Sequence[Redirect], fault: str, fix: str) -> Problem:
    first = group[0]
    setting = ANNOUNCE_HOSTNAME if first.address.host == first.view.me.hostname else ANNOUNCE_IP
    hint = f"{fix}, or correct {setting}. If the name is meant for clients in another network, ignore this"
    return unusable_address_warning(group, fault, Remedy(hint=hint))._replace(lasting=Lasting.BY_DESIGN)
