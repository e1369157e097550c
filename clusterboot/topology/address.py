"""Parse the addresses in a topology file: hosts, and the short form host:port with ranges and a bus port.

127.0.0.1:7001-7006   redis-{0..5}.redis.svc:6379   [::1]:7001@17001   h:7001-7006@17101-17106

The address column of CLUSTER NODES and nodes.conf is also accepted: ::1:7001@17001,redis-1,tls-port=0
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

from clusterboot.base.addresses import Endpoint
from clusterboot.topology.excerpts import excerpt, may_have_password

if TYPE_CHECKING:
    from ipaddress import IPv6Address

MAX_PORT = 65535
EXAMPLES = "127.0.0.1:7001, 127.0.0.1:7001-7006 or redis-{0..5}.svc:6379"
"""Examples of the short form, for messages."""

HOSTNAME = r"(?![0-9-]{1,11}(?![\w.-]))[\w.-]+"
"""Matches the hostname that a node announces, but not a port or a port range, as in a:1@2,7002."""

MAX_LENGTH = 1000  # the most characters in an address
_PORTS = re.compile(r"([0-9]{1,5})(?:-([0-9]{1,5}))?")
# A range of ports or bus ports in shell notation, such as {7001..7006}.
_BRACED_PORTS = re.compile(r"(?<=[:@])\{([0-9]+)\.\.([0-9]+)\}(?=@|$)")
_BRACES = re.compile(r"\{([^{}]*)\}")
_NUMBER_RANGE = re.compile(r"([0-9]{1,9})\.\.([0-9]{1,9})")
_DNS_LABEL = re.compile(r"(?!-)[A-Za-z0-9_-]{1,63}(?<!-)")
_DIGITS_AND_DOTS = re.compile(r"[0-9.]+")
# The CLUSTER NODES address column, alone or in a comma-separated list: ip:port@bus[,[hostname][,aux=value…]]
_ADDRESS_COLUMN = re.compile(
    r"(?<![^,\s])"  # the start of an entry
    r"([^,\s@/]*):([0-9]+@[0-9]+)"  # 10.0.0.1:7001@17001
    rf"(?:,(?:{HOSTNAME})?(?:,[\w-]+=[^,\s@]*)*)?"  # ,redis-1,tls-port=0
    r"(?=\s*(?:,|\Z))"  # the end of the entry
)
_HOST_RANGE = re.compile(
    r"((?:[0-9]+\.){3})([0-9]+)"  # 10.0.0.1
    r"-(?:[0-9]+\.){0,3}([0-9]+)"  # -6, or -10.0.0.6
)
# Patterns that never occur in a valid host, and their messages. The first match wins. In a message, {} stands
# for the host.
_NOT_IN_A_HOST = {
    r"^\Z": "the host is empty; it must be a hostname or an IP address",
    "/": "the host must be a hostname or an IP address without a scheme or path, not {}",
    "[{}]": "{} is a range, which only works in the short form, as in redis-{{0..5}}.svc:6379",
    r"[\[\]]": "the host {} must not include brackets or a port",
}


class AddressError(ValueError):
    """An invalid address. The text of the exception is a message for the user."""

    option_message: str | None = None  # the message for a user who gave options, not a file; see `Problem`


class LoginInAddressError(AddressError):
    """An address that seems to contain a username or a password."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"{reason}; put the username and password under 'auth'")
        self.option_message = f"{reason}; use --username and --password-env"


@dataclass(frozen=True, slots=True)
class AddressPattern:
    """A parsed short form: every host combined with every port, and each port paired with its bus port.

    `host` has a {} placeholder for each entry in `host_ranges`. Each entry is a pair: a range of numbers, and
    a width. The numbers are padded with zeros to that width. A width of 0 means no padding.
    """

    host: str
    host_ranges: tuple[tuple[range, int], ...]
    ports: range
    bus_ports: range | None

    @property
    def count(self) -> int:
        """The number of addresses, computed without generating them."""
        host_count = prod(len(host_range) for host_range, _width in self.host_ranges)
        return host_count * len(self.ports)

    def addresses(self) -> Iterator[tuple[str, int, int | None]]:
        """Yield host, port and bus port (or None), host by host. Raises AddressError at an invalid host."""
        padded_ranges = []
        for host_range, width in self.host_ranges:
            padded_ranges.append([str(number).zfill(width) for number in host_range])
        no_bus_ports = [None] * len(self.ports)
        bus_ports = self.bus_ports or no_bus_ports
        for numbers in product(*padded_ranges):
            host = check_host(self.host.format(*numbers))
            for port, bus_port in zip(self.ports, bus_ports, strict=True):
                yield host, port, bus_port


def parse(text: str) -> AddressPattern:
    """Parse an address in short form. Raises AddressError."""
    if len(text) > MAX_LENGTH:
        raise AddressError(f"an address must not be longer than {MAX_LENGTH} characters")
    text = _without_hostnames(text)
    _refuse_list(text)
    if "://" in text:
        if may_have_password(text):
            raise LoginInAddressError("an address must be host:port, without a scheme or credentials")
        scheme = text.partition("://")[0] + "://"
        raise AddressError(f"an address must be host:port, without {excerpt(scheme)}")
    text = _BRACED_PORTS.sub(r"\1-\2", text)  # {7001..7006} becomes 7001-7006
    address, bus_text = _split_bus_port(text)
    host, port_text = _split_host_port(address)
    ports = _parse_ports(port_text, noun="port")
    bus_ports = _parse_ports(bus_text, noun="bus port") if bus_text else None
    if bus_ports is not None and len(bus_ports) != len(ports):
        raise AddressError(_port_count_message(ports, bus_ports))
    template, host_ranges = _parse_host(host)
    return AddressPattern(host=template, host_ranges=host_ranges, ports=ports, bus_ports=bus_ports)


def _split_bus_port(text: str) -> tuple[str, str]:
    """Split host:port@bus into the address and the bus port, which is empty if there is none."""
    if "@" not in text:
        # The text may still be user:password@host, with a lookalike for the @: its fullwidth or small form.
        if re.search(":.*[＠﹫]", text):
            raise LoginInAddressError("a host cannot contain '@'")
        return text, ""
    address, _, bus = text.rpartition("@")
    looks_like_address = ":" in address and not may_have_password(address)
    if not looks_like_address or not _PORTS.fullmatch(bus):
        # Do not quote the text before the @, because it may be a password.
        raise LoginInAddressError("only a bus port may follow '@', as in 10.0.0.1:7001@17001")
    return address, bus


def _parse_host(host: str) -> tuple[str, tuple[tuple[range, int], ...]]:
    """Return the `host` and the `host_ranges` of an `AddressPattern`."""
    pieces = _BRACES.split(host)  # alternates between text and ranges
    texts = pieces[::2]
    range_texts = pieces[1::2]
    if any("{" in text or "}" in text for text in texts):
        raise AddressError(f"{excerpt(host)} has an unmatched brace; a range looks like {{0..5}}")
    template = "{}".join(texts)
    host_ranges = tuple(_parse_range(piece) for piece in range_texts)
    # Check only the first and the last host here, because an invalid host is usually at one end of a range.
    for end in (0, -1):
        numbers = [str(host_range[end]).zfill(width) for host_range, width in host_ranges]
        check_host(template.format(*numbers))  # raises if it is invalid
    return template, host_ranges


def _refuse_list(text: str) -> None:
    """Raise AddressError if a comma follows a port or a bus port."""
    if re.search(r":[0-9]+\s*,", text):
        raise AddressError("each node needs its own entry, on a separate line or separated by commas in [ ]")
    if re.search(r":[0-9]+@[0-9]+\s*,", text):
        rule = "only a hostname may follow the bus port, as in 10.0.0.1:7001@17001,redis-1"
        raise AddressError(f"{rule}; each node needs its own entry")


def split_list(text: str) -> list[str]:
    """Split a comma-separated list of addresses. The comma before an announced hostname is not a separator.

    If any entries contain credentials, return only those entries, which `parse` then rejects.
    """
    pieces = _without_hostnames(text).split(",")
    entries = [piece.strip() for piece in pieces if piece.strip()]
    # A comma in a password (user:pass,word@host:port) splits the entry. Keep only the piece with the @. The
    # error for the first piece (user:pass) would print a part of the password.
    with_credentials = []
    for entry in entries:
        before_port = entry.rpartition(":")[0]  # an @ after the port only starts the bus port
        if may_have_password(before_port):
            with_credentials.append(entry)
    return with_credentials or entries


def client_address(text: str) -> str:
    """Return host:port if `text` is an address with a bus port. Other text, such as an ID, is unchanged."""
    if not _ADDRESS_COLUMN.fullmatch(text):
        return text
    address, _, _bus_port = _without_hostnames(text).partition("@")
    return address


def _without_hostnames(text: str) -> str:
    """Replace each CLUSTER NODES address column in `text` with host:port@bus.

    Servers print IPv6 addresses without brackets, so this function adds them. An IPv6 address without
    brackets is unambiguous only in this column, because the number before the '@' is always the port.
    """

    def short_form(column: re.Match[str]) -> str:
        host, ports = column.groups()
        if ":" in host and _parse_ipv6(host):
            return f"[{host}]:{ports}"
        return f"{host}:{ports}"

    return _ADDRESS_COLUMN.sub(short_form, text)


def endpoint_of(host: str, port: int) -> Endpoint:
    """Return the canonical form of an address, so that all its spellings compare equal."""
    return Endpoint(host.lower(), port)


def parse_endpoint(text: str) -> Endpoint | None:
    """Return the canonical form of the address in `text`, or None unless it is exactly one address."""
    with suppress(AddressError):
        pattern = parse(text)
        if pattern.count == 1:
            host, port, _bus_port = next(pattern.addresses())
            return endpoint_of(host, port)
    return None


def _split_host_port(address: str) -> tuple[str, str]:
    """Split host:port or [host]:port into host and port, dropping the brackets."""
    if address.startswith("["):
        host, closing_bracket, rest = address[1:].partition("]")
        has_port = closing_bracket and rest.startswith(":")
        if not has_port:
            raise AddressError(f"{excerpt(address)} has no port; an IPv6 address looks like [::1]:7001")
        if ":" not in host:
            rule = "only an IPv6 address goes in brackets, as in [::1]:7001"
            raise AddressError(f"{rule}, not {excerpt(host)}")
        return host, rest.removeprefix(":")
    host, colon, port = address.rpartition(":")
    if not colon:
        is_ipv4_or_hostname = re.fullmatch(r"(\d+\.){3}\d+|[A-Za-z][\w.-]{,60}", address)
        example = f"{address}:6379" if is_ipv4_or_hostname else EXAMPLES
        raise AddressError(f"{excerpt(address)} has no port; use host:port, as in {example}")
    if ":" in host:
        if _parse_ipv6(address) or _parse_ipv6(host):  # an IPv6 address alone, or followed by a port
            raise AddressError(f"{excerpt(address)} needs brackets around the IPv6 address, as in [::1]:7001")
        raise AddressError(f"{excerpt(address)} has more than one ':'; use host:port, as in {EXAMPLES}")
    return host, port


def _parse_ports(text: str, noun: str) -> range:
    match = _PORTS.fullmatch(text)
    if match is None:
        rule = f"the {noun} must be a number from 1 to {MAX_PORT} or a range such as 7001-7006"
        if _BRACES.search(text):
            rule = "a port range must look like 7001-7006 or {7001..7006}"
        raise AddressError(f"{rule}, not {excerpt(text)}")
    for digits in match.groups():
        if digits is None:  # a single port has no second number
            continue
        if digits.startswith("0") and digits != "0":
            raise AddressError(f"the {noun} {excerpt(digits)} has a leading zero; use {int(digits)}")
        if not 1 <= int(digits) <= MAX_PORT:
            raise AddressError(f"the {noun} must be from 1 to {MAX_PORT}, not {digits}")
    low = int(match[1])
    high = int(match[2]) if match[2] else low
    if low > high:
        raise AddressError(f"the {noun} range {text} is reversed")
    return range(low, high + 1)


def _port_count_message(ports: range, bus_ports: range) -> str:
    if len(ports) == 1:
        return f"one port needs one bus port, not {len(bus_ports)}"
    last = bus_ports[0] + len(ports) - 1
    example = f", as in @{bus_ports[0]}-{last}" if last <= MAX_PORT else ""
    return f"{len(ports)} ports need the same number of bus ports{example}, not {len(bus_ports)}"


def _parse_range(piece: str) -> tuple[range, int]:
    """Return the numbers of a range such as 00..11, and their padded width. The width is 0 if not padded."""
    match = _NUMBER_RANGE.fullmatch(piece)
    if match is None:
        wanted = "a range of numbers such as {0..5} or {00..11}"
        raise AddressError(f"braces must contain {wanted}, not {excerpt(piece)}")
    first, last = match.groups()
    if int(first) > int(last):
        given = _braced_range(first, last)
        suggestion = _braced_range(last, first)  # the same ends, swapped
        raise AddressError(f"the range {given} is reversed; use {suggestion}")
    is_padded = any(len(end) > 1 and end.startswith("0") for end in (first, last))
    width = max(len(first), len(last)) if is_padded else 0
    return range(int(first), int(last) + 1), width


def _braced_range(first: str, last: str) -> str:
    return "{" + first + ".." + last + "}"


@lru_cache(maxsize=4096)
def check_host(host: str) -> str:
    """Return `host` as a topology stores it: IPv6 in its shortest form, everything else as written.

    Raises AddressError unless it is a hostname (RFC 1123, underscores allowed) or a single node's IP address.
    """
    if _DIGITS_AND_DOTS.fullmatch(host):
        return _check_ipv4(host)
    ip_range = _HOST_RANGE.fullmatch(host)
    labels = host.removesuffix(".").split(".")
    is_hostname = len(host) <= 253 and all(map(_DNS_LABEL.fullmatch, labels))
    if is_hostname and not ip_range:  # a range such as 10.0.0.1-6 also has valid labels
        return host
    # Only an IPv6 address can still be valid. The other checks below only choose the error message.
    if re.search("[@＠﹫]", host):  # '@', or its fullwidth or small form
        raise LoginInAddressError("a host cannot contain '@'")
    for pattern, message in _NOT_IN_A_HOST.items():
        if re.search(pattern, host):
            raise AddressError(message.format(excerpt(host)))
    if ":" in host:
        return _check_ipv6(host)
    if ip_range:
        network, first, last = ip_range.groups()
        suggestion = network + _braced_range(first, last)
        raise AddressError(f"{excerpt(host)} is not a valid host; for a range of hosts, use {suggestion}")
    if not host.isascii():
        raise AddressError(f"the host {excerpt(host)} must be in its ASCII form, which starts with xn--")
    rule = "each part between dots must be 1 to 63 letters, digits, '-' or '_' and not start or end with '-'"
    raise AddressError(f"{excerpt(host)} is not a valid hostname (253 characters at most); {rule}")


def _check_ipv4(host: str) -> str:
    if host.isdecimal():
        may_be_port = len(host) <= len(str(MAX_PORT))
        example = f"127.0.0.1:{host}" if may_be_port else EXAMPLES
        raise AddressError(f"{excerpt(host)} is not a valid host; use host:port, as in {example}")
    octets = host.split(".")
    if len(octets) != 4 or not all(octets):
        raise AddressError(f"{excerpt(host)} is not a valid IPv4 address; it needs exactly four numbers")
    for octet in octets:
        if len(octet) > 1 and octet.startswith("0"):
            # Reject such a number, because inet_aton reads it as octal and other parsers read it as decimal.
            reason = f"has a leading zero in {excerpt(octet)}, which different programs interpret differently"
            raise AddressError(f"{excerpt(host)} {reason}")
        if len(octet) > 3 or int(octet) > 255:
            raise AddressError(f"{excerpt(host)} is not a valid IPv4 address: {excerpt(octet)} is above 255")
    is_any_or_broadcast = host in ("0.0.0.0", "255.255.255.255")  # noqa: S104 - nothing binds to it
    is_multicast = 224 <= int(octets[0]) < 240
    if is_any_or_broadcast or is_multicast:
        raise AddressError(f"{excerpt(host)} is not the address of a single node")
    return host


def _check_ipv6(host: str) -> str:
    head, _, tail = host.rpartition(":")
    is_host_and_port = ":" not in head and tail.isdecimal()
    if is_host_and_port and head.isprintable():
        raise AddressError(f"the host {excerpt(host)} must not include a port")
    if "%" in host:
        message = "has a scope after '%', which CLUSTER MEET rejects; use an address without one"
        raise AddressError(f"{excerpt(host)} {message}")
    address = _parse_ipv6(host)
    if address is None:
        raise AddressError(f"{excerpt(host)} is not a valid IPv6 address")
    if address.is_unspecified or address.is_multicast:
        raise AddressError(f"{excerpt(host)} is not the address of a single node")
    return address.compressed


def _parse_ipv6(text: str) -> IPv6Address | None:
    from ipaddress import AddressValueError, IPv6Address

    with suppress(AddressValueError):
        return IPv6Address(text)
    return None
