"""Reads who issued a certificate and what it is for (RFC 5280), which the ssl module does not show. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

_VERSION_TAG, _EXTENSIONS_TAG = 0xA0, 0xA3
# Object identifiers in their DER form.
_AUTHORITY_KEY, _EXTENDED_USAGE = bytes.fromhex("551d23"), bytes.fromhex("551d25")
_CLIENT_AUTH = bytes.fromhex("2b06010505070302")


class Certificate(NamedTuple):
    """`issuer` identifies the CA, and is only for comparing. `server_only`: a TLS client cannot use it."""

    issuer: bytes
    server_only: bool = False


def parse_certificate(der: bytes) -> Certificate:
    """Return the facts of a certificate in DER form. Raises ValueError if it is malformed."""
    [certificate] = _values(der)
    body, *_ = _values(certificate)
    _, _, (_, issuer), *fields = (field for field in _elements(body) if field[0] != _VERSION_TAG)
    entries = _values(b"".join(_values(dict(fields).get(_EXTENSIONS_TAG, b""))))
    extensions = {identifier: value for identifier, *_, value in map(_values, entries)}
    # A script that is run once per host creates CAs with the same name, which only their keys tell apart.
    issuer += extensions.get(_AUTHORITY_KEY, b"")
    usages = _values(extensions.get(_EXTENDED_USAGE, b""))
    return Certificate(issuer, any(_CLIENT_AUTH not in _values(sequence) for sequence in usages))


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
