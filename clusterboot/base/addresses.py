"""Network addresses: host and port pairs, the default bus port, and loopback checks. Pure."""

from __future__ import annotations

import re
from typing import Literal, NamedTuple

Family = Literal["IPv4", "IPv6"]

BUS_OFFSET = 10000
"""By default, a server's bus port is its client port + 10000 (CLUSTER_PORT_INCR)."""

BUS_PROTECTED_MODE = "cluster-bus-port-protected-mode"
"""If this setting is yes (the default), Redis 8.12+ will not start in cluster mode without tls-cluster."""

_IPV4_LOOPBACK = re.compile(r"127(\.[0-9]{1,3}){3}")


class Endpoint(NamedTuple):
    """A host and a client or bus port. Prints as "host:port", with IPv6 addresses in brackets."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def is_ip_address(host: str) -> bool:
    """Return whether `host` is an IP address rather than a hostname."""
    from ipaddress import ip_address

    without_scope = host.partition("%")[0]  # as in fe80::1%eth0
    try:
        ip_address(without_scope)  # raises if it is not an IP address
    except ValueError:
        return False
    return True


def family_of(ip: str) -> Family:
    """Return the family of a numeric address."""
    return "IPv6" if ":" in ip else "IPv4"


def is_loopback_address(ip: str) -> bool:
    """Return whether the numeric address `ip` (IPv6 in its shortest form) is in 127.0.0.0/8 or is ::1."""
    is_ipv6_loopback = ip.partition("%")[0] == "::1"  # only IPv6 can have a scope, as in ::1%lo
    return is_ipv6_loopback or _IPV4_LOOPBACK.fullmatch(ip) is not None


def is_loopback(host: str) -> bool:
    """Return whether `host`, a hostname or an address, always refers to the machine that connects to it."""
    return host.lower().removesuffix(".") == "localhost" or is_loopback_address(host)


def is_unix_socket(host: str) -> bool:
    """Return whether `host` is a Unix socket path. Only servers that clusterboot started have such a host."""
    return host.startswith("/")
