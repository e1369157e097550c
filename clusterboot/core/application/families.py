"""Tells whether a cluster uses IPv4 or IPv6, and warns if it gives clients both. Pure.

Nodes know each other by the addresses at which they met, and send clients to these addresses. Many clients,
such as those in a Docker network, have only one address family.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from clusterboot.base.addresses import Family, family_of, is_ip_address
from clusterboot.base.wording import it_or_them, join_few
from clusterboot.core.nodes.addressing import ANNOUNCE_IP, MUST_BE_FIXED
from clusterboot.core.nodes.views import Views
from clusterboot.errors import Problem, warning


def cluster_family(views: Views) -> Family:
    """Return the family by which most members are known.

    Nodes that have not met yet use IPv6 only if all of them were reached that way, and none announces IPv4.
    """
    lines = (line for line in views.lines if not line.myself and not line.handshake)
    members = {(line.id, family_of(line.ip)) for line in lines if is_ip_address(line.ip)}
    if members:
        families = [family for _id, family in members]
        uses_ipv6 = families.count("IPv6") > families.count("IPv4")
    else:
        ips = [view.ip for view in views.values()]
        announced = (view.config.get(ANNOUNCE_IP, "") for view in views.values())
        ips += filter(is_ip_address, announced)
        uses_ipv6 = all(family_of(ip) == "IPv6" for ip in ips)
    return "IPv6" if uses_ipv6 else "IPv4"


def mixed_family_warnings(hosts: Iterable[tuple[str, str]], views: Views) -> Iterator[Problem]:
    """Yield a warning if `hosts` has both families. It pairs a node's name with a host that clients get."""
    families = [(name, family_of(host)) for name, host in hosts if is_ip_address(host)]
    if len({family for _name, family in families}) < 2:
        return
    usual = cluster_family(views)
    odd_family_by_name = {name: family for name, family in families if family != usual}
    names = list(odd_family_by_name)
    odd = odd_family_by_name[names[0]]
    message = (
        f"clients get {odd} addresses for {join_few(names)} in an {usual} cluster, so clients without {odd} "
        f"cannot reach {it_or_them(names)}."
    )
    hint = f"set {ANNOUNCE_IP} to each node's own {usual} address, with CONFIG SET and in its config file"
    hint += f" ({MUST_BE_FIXED})"
    yield warning("address-families-mixed", message, names[0], hint=hint)
