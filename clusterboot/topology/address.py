"""Addresses in a topology file: hosts, and the short form host:port, with ranges, with a bus port.

127.0.0.1:7001-7006   redis-{0..5}.redis.svc:6379   [::1]:7001@17001   h:7001-7006@17101-17106

The address column of CLUSTER NODES and nodes.conf is a short form too: ::1:7001@17001,redis-1,tls-port=0
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from itertools import product
from math import prod
from typing import TYPE_CHECKING

from clusterboot.addresses import Endpoint
from clusterboot.topology.excerpts import may_hold_secret, quoted

if TYPE_CHECKING:
    from ipaddress import IPv6Address

MAX_PORT = 65535
EXAMPLES = "127.0.0.1:7001, 127.0.0.1:7001-7006 or redis-{0..5}.svc:6379"
"""Nodes in short form, for messages."""

HOSTNAME = r"(?![0-9-]{1,11}(?![\w.-]))[\w.-]+"
"""A pattern for the name that a node announces. Not a port or a range of ports, as in a:1@2,7002."""

MAX_LENGTH = 1000
_AUTH = "user name and password go under 'auth'"
_PORTS = re.compile(r"([0-9]{1,5})(?:-([0-9]{1,5}))?")
# A whole range of ports, or of bus ports, in the notation of a shell.
_BRACED_PORTS = re.compile(r"(?<=[:@])\{([0-9]+)\.\.([0-9]+)\}(?=@|$)")
_BRACES = re.compile(r"\{([^{}]*)\}")
_NUMBERS = re.compile(r"([0-9]{1,9})\.\.([0-9]{1,9})")
_LABEL = re.compile(r"(?!-)[A-Za-z0-9_-]{1,63}(?<!-)")
_DOTTED = re.compile(r"[0-9.]+")
# The column of CLUSTER NODES, alone or in a list with commas: ip:port@bus[,[hostname][,aux=value…]]
_COLUMN = re.compile(
    rf"(?<![^,\s])([^,\s@/]*):([0-9]+@[0-9]+)(?:,(?:{HOSTNAME})?(?:,[\w-]+=[^,\s@]*)*)?(?=\s*(?:,|\Z))"
)
_HOST_RANGE = re.compile(r"((?:[0-9]+\.){3})([0-9]+)-(?:[0-9]+\.){0,3}([0-9]+)")
# Patterns that no name and no address matches, and the message; {} is the host. The first match counts.
_NOT_IN_A_HOST = {
    "[@＠﹫]": "a host holds no '@'; user name and password go under 'auth'",
    r"^\Z": "the host is empty; a host is a name or an IP address",
    "/": "a host is a name or an IP address, without scheme or path, not {}",
    "[{}]": "{} is a range, which needs the short form, as in redis-{{0..5}}.svc:6379",
    r"[\[\]]": "a host comes without brackets and without a port, not {}",
}


class AddressError(ValueError):
    """An address that cannot be used; the text is a sentence for the user."""


@dataclass(frozen=True, slots=True)
class Pattern:
    """What a short form stands for: every host with every port, bus ports in step with ports.

    `host` has {} in place of each of `numbers`: a range, and the number of digits to pad to (0: none).
    """

    host: str
    numbers: tuple[tuple[range, int], ...]
    ports: range
    bus_ports: range | None

    @property
    def count(self) -> int:
        """How many addresses this stands for, computed without making them."""
        return prod(len(numbers) for numbers, _ in self.numbers) * len(self.ports)

    def addresses(self) -> Iterator[tuple[str, int, int | None]]:
        """Yield host, port and bus port (or None), host by host; AddressError at the first invalid one."""
        spelled = [[str(number).zfill(digits) for number in numbers] for numbers, digits in self.numbers]
        bus_ports = self.bus_ports or [None] * len(self.ports)
        for numbers in product(*spelled):
            host = check_host(self.host.format(*numbers))
            for port, bus_port in zip(self.ports, bus_ports, strict=True):
                yield host, port, bus_port


def parse(text: str) -> Pattern:
    """Return the pattern of a short form; raises AddressError."""
    if len(text) > MAX_LENGTH:
        raise AddressError(f"an address is at most {MAX_LENGTH} characters long")
    text = _without_hostnames(text)
    _refuse_list(text)
    if "://" in text:
        if may_hold_secret(text):
            raise AddressError(f"a node is host:port without a scheme or credentials; {_AUTH}")
        raise AddressError(f"a node is host:port, without {quoted(text.partition('://')[0] + '://')}")
    front, at, bus = _BRACED_PORTS.sub(r"\1-\2", text).rpartition("@")
    if not at:
        front = bus
    elif may_hold_secret(front) or ":" not in front or not _PORTS.fullmatch(bus):
        # The text before the @ may be a password: it is not repeated.
        raise AddressError(f"only a bus port may follow '@', as in 10.0.0.1:7001@17001; {_AUTH}")
    host, port = _split(front)
    ports = _ports(port, "port")
    bus_ports = _ports(bus, "bus port") if at else None
    if bus_ports is not None and len(bus_ports) != len(ports):
        raise AddressError(_different_lengths(ports, bus_ports))
    pieces = _BRACES.split(host)  # text and ranges in turn
    if any("{" in text or "}" in text for text in pieces[::2]):
        raise AddressError(f"{quoted(host)} has a brace without its partner; a range is {{0..5}}")
    template, numbers = "{}".join(pieces[::2]), tuple(map(_numbers, pieces[1::2]))
    for end in (0, -1):  # an invalid host is usually at one end of a range
        check_host(template.format(*(str(values[end]).zfill(digits) for values, digits in numbers)))
    return Pattern(template, numbers, ports, bus_ports)


def _refuse_list(text: str) -> None:
    """Raise AddressError for a comma after a port or a bus port."""
    if re.search(r":[0-9]+\s*,", text):
        raise AddressError("each node is an entry of its own, on a line or between the commas of [ ]")
    if re.search(r":[0-9]+@[0-9]+\s*,", text):
        example = "as in 10.0.0.1:7001@17001,redis-1; each node is an entry of its own"
        raise AddressError(f"only a host name may follow the bus port, {example}")


def split_list(text: str) -> list[str]:
    """Return the addresses in a list with commas. The comma in front of a host name does not separate two.

    If any entries have credentials, returns only these, which `parse` refuses.
    """
    entries = [entry.strip() for entry in _without_hostnames(text).split(",") if entry.strip()]
    # In user:pass,word@host:port the first piece is part of a password, which its error would repeat.
    return [entry for entry in entries if may_hold_secret(entry.rpartition(":")[0])] or entries


def client_address(text: str) -> str:
    """Return host:port of an address that has a bus port; other text, such as a name or an id, as it is."""
    return _without_hostnames(text).partition("@")[0] if _COLUMN.fullmatch(text) else text


def _without_hostnames(text: str) -> str:
    """Return `text` with host:port@bus in place of each column of CLUSTER NODES.

    Servers write IPv6 without brackets. That is clear only here, where a port must come before the '@'.
    """

    def short_form(column: re.Match[str]) -> str:
        host, ports = column.groups()
        return f"[{host}]:{ports}" if ":" in host and _ipv6(host) else f"{host}:{ports}"

    return _COLUMN.sub(short_form, text)


def endpoint(host: str, port: int) -> Endpoint:
    """Return an address in the form that is equal for all its spellings."""
    return Endpoint(host.lower(), port)


def endpoint_in(text: str) -> Endpoint | None:
    """Return the one address that `text` stands for, in that form; None if it is not one address."""
    with suppress(AddressError):
        pattern = parse(text)
        return endpoint(*next(pattern.addresses())[:2]) if pattern.count == 1 else None
    return None


def _split(front: str) -> tuple[str, str]:
    """Split host:port or [host]:port, without the brackets."""
    if front.startswith("["):
        host, closed, rest = front[1:].partition("]")
        if not closed or not rest.startswith(":"):
            raise AddressError(f"{quoted(front)} has no port; an IPv6 address is written [::1]:7001")
        if ":" not in host:
            raise AddressError(f"brackets are for IPv6 addresses, as in [::1]:7001; {quoted(host)} is none")
        return host, rest[1:]
    host, colon, port = front.rpartition(":")
    if not colon:
        example = f"{front}:6379" if re.fullmatch(r"(\d+\.){3}\d+|[A-Za-z][\w.-]{,60}", front) else EXAMPLES
        raise AddressError(f"{quoted(front)} has no port; a node is host:port, as in {example}")
    if ":" in host:
        if _ipv6(front) or _ipv6(host):
            raise AddressError(f"{quoted(front)} needs brackets around the IPv6 address, as in [::1]:7001")
        raise AddressError(f"{quoted(front)} has more than one ':'; a node is host:port, as in {EXAMPLES}")
    return host, port


def _ports(text: str, what: str) -> range:
    match = _PORTS.fullmatch(text)
    if match is None:
        if _BRACES.search(text):
            raise AddressError(f"a range of ports is 7001-7006 or {{7001..7006}}, not {quoted(text)}")
        wanted = f"a number from 1 to {MAX_PORT} or a range such as 7001-7006"
        raise AddressError(f"the {what} must be {wanted}, not {quoted(text)}")
    low, high = int(match[1]), int(match[2] or match[1])
    for spelled in filter(None, match.groups()):
        if spelled.startswith("0") and spelled != "0":
            raise AddressError(f"the {what} {quoted(spelled)} has a leading zero; write {int(spelled)}")
        if not 1 <= int(spelled) <= MAX_PORT:
            raise AddressError(f"the {what} must be from 1 to {MAX_PORT}, not {spelled}")
    if low > high:
        raise AddressError(f"the {what} range {text} runs backwards")
    return range(low, high + 1)


def _different_lengths(ports: range, bus_ports: range) -> str:
    if len(ports) == 1:
        return f"one port needs one bus port, not {len(bus_ports)}"
    last = bus_ports[0] + len(ports) - 1
    example = f", as in @{bus_ports[0]}-{last}" if last <= MAX_PORT else ""
    return f"{len(ports)} ports need a range of as many bus ports{example}, not {len(bus_ports)}"


def _numbers(piece: str) -> tuple[range, int]:
    match = _NUMBERS.fullmatch(piece)
    if match is None:
        wanted = "a range of numbers such as {0..5} or {00..11}"
        raise AddressError(f"braces hold {wanted}, not {quoted(piece)}")
    low, high = int(match[1]), int(match[2])
    if low > high:
        raise AddressError(f"the range {{{piece}}} runs backwards; write {{{match[2]}..{match[1]}}}")
    padded = any(len(end) > 1 and end.startswith("0") for end in match.groups())
    return range(low, high + 1), max(map(len, match.groups())) if padded else 0


@lru_cache(maxsize=4096)
def check_host(host: str) -> str:
    """Return `host` as a topology keeps it: IPv6 in its shortest form, everything else as written.

    Raises AddressError for all but host names (RFC 1123, underscores allowed) and IP addresses of one node.
    """
    if _DOTTED.fullmatch(host):
        return _check_ipv4(host)
    hosts, labels = _HOST_RANGE.fullmatch(host), host.removesuffix(".").split(".")
    if not hosts and len(host) <= 253 and all(map(_LABEL.fullmatch, labels)):
        return host
    for pattern, message in _NOT_IN_A_HOST.items():
        if re.search(pattern, host):
            raise AddressError(message.format(quoted(host)))
    if ":" in host:
        return _check_ipv6(host)
    if hosts:
        written = f"{hosts[1]}{{{hosts[2]}..{hosts[3]}}}"
        raise AddressError(f"{quoted(host)} is no host; a range of hosts is written {written}")
    if not host.isascii():
        raise AddressError(f"write the host {quoted(host)} in its ASCII form, which starts with xn--")
    rule = "between dots are 1 to 63 letters, digits, '-' or '_' and do not start or end with '-'"
    raise AddressError(f"{quoted(host)} is not a host name: {rule}; 253 characters in all")


def _check_ipv4(host: str) -> str:
    if host.isdecimal():
        example = f"127.0.0.1:{host}" if len(host) < 6 else EXAMPLES
        raise AddressError(f"{quoted(host)} is no host; a node is host:port, as in {example}")
    octets = host.split(".")
    if len(octets) != 4 or not all(octets):
        raise AddressError(f"{quoted(host)} is not an IPv4 address, which has four numbers")
    for octet in octets:
        if len(octet) > 1 and octet.startswith("0"):
            # inet_aton reads such numbers as octal, other parsers as decimal.
            wrong = f"has a leading zero in {quoted(octet)}, which programs read differently"
            raise AddressError(f"{quoted(host)} {wrong}")
        if len(octet) > 3 or int(octet) > 255:
            raise AddressError(f"{quoted(host)} is not an IPv4 address: {quoted(octet)} is above 255")
    if {*octets} in ({"0"}, {"255"}) or 224 <= int(octets[0]) < 240:  # any address, broadcast, multicast
        raise AddressError(f"{quoted(host)} is not the address of one node")
    return host


def _check_ipv6(host: str) -> str:
    front, _, back = host.rpartition(":")
    if back.isdecimal() and ":" not in front and front.isprintable():
        raise AddressError(f"a host comes without a port, not {quoted(host)}")
    if "%" in host:
        message = "has a scope after '%', which CLUSTER MEET refuses; use an address without one"
        raise AddressError(f"{quoted(host)} {message}")
    address = _ipv6(host)
    if address is None:
        raise AddressError(f"{quoted(host)} is not an IPv6 address")
    if address.is_unspecified or address.is_multicast:
        raise AddressError(f"{quoted(host)} is not the address of one node")
    return address.compressed


def _ipv6(text: str) -> IPv6Address | None:
    from ipaddress import AddressValueError, IPv6Address

    with suppress(AddressValueError):
        return IPv6Address(text)
    return None
