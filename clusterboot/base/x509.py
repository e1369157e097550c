"""Reads the facts of a certificate (RFC 5280) that the ssl module shows only in part or not at all. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from math import inf
from typing import NamedTuple

_VERSION_TAG, _EXTENSIONS_TAG, _IP_ADDRESS_TAG = 0xA0, 0xA3, 0x87
# Object identifiers in their DER form.
_AUTHORITY_KEY, _EXTENDED_USAGE = bytes.fromhex("551d23"), bytes.fromhex("551d25")
_ALTERNATIVE_NAMES, _CLIENT_AUTH = bytes.fromhex("551d11"), bytes.fromhex("2b06010505070302")


class Certificate(NamedTuple):
    """`issuer` identifies the CA, and is only for comparing. `server_only`: a TLS client cannot use it.

    `expires` is a Unix time, and `addresses` has the IP addresses that the certificate is valid for.
    """

    issuer: bytes
    server_only: bool = False
    expires: float = inf
    addresses: frozenset[str] = frozenset()


def parse_certificate(der: bytes) -> Certificate:
    """Return the facts of a certificate in DER form. Raises ValueError if it is malformed."""
    from ipaddress import ip_address

    [certificate] = _values(der)
    body, *_ = _values(certificate)
    _, _, (_, issuer), (_, validity), *fields = (item for item in _elements(body) if item[0] != _VERSION_TAG)
    entries = _values(b"".join(_values(dict(fields).get(_EXTENSIONS_TAG, b""))))
    extensions = {identifier: value for identifier, *_, value in map(_values, entries)}
    # A script that is run once per host creates CAs with the same name, which only their keys tell apart.
    issuer += extensions.get(_AUTHORITY_KEY, b"")
    usages = _values(extensions.get(_EXTENDED_USAGE, b""))
    server_only = any(_CLIENT_AUTH not in _values(sequence) for sequence in usages)
    names = _elements(b"".join(_values(extensions.get(_ALTERNATIVE_NAMES, b""))))
    addresses = frozenset(str(ip_address(name)) for tag, name in names if tag == _IP_ADDRESS_TAG)
    _, not_after = _values(validity)
    return Certificate(issuer, server_only, _unix_time(not_after.decode()), addresses)


def _unix_time(text: str) -> int:
    """Convert "YYYYMMDDhhmmssZ". For 1950 to 2049, the century is left out."""
    from calendar import timegm

    if len(text) == len("YYMMDDhhmmssZ"):
        text = ("20" if text < "50" else "19") + text
    return timegm((int(text[:4]), *(int(text[start : start + 2]) for start in range(4, 14, 2))))


def _values(der: bytes) -> list[bytes]:
    return [value for _, value in _elements(der)]


def _elements(der: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the tag and content of consecutive DER elements."""
    while der:
        tag, length = der[:2]
        start = 2
        if length & 0x80:  # the other bits count the bytes that hold the length
            start += length & 0x7F
            length = int.from_bytes(der[2:start])
        if start + length > len(der):
            raise ValueError("the certificate is truncated")
        yield tag, der[start : start + length]
        der = der[start + length :]
