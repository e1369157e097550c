"""Reads the facts of a certificate (RFC 5280) that the ssl module shows only in part or not at all. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterator
from math import inf
from typing import NamedTuple

_VERSION_TAG = 0xA0
_EXTENSIONS_TAG = 0xA3
_HOSTNAME_TAG = 0x82
_IP_ADDRESS_TAG = 0x87
# Object identifiers in their DER form.
_AUTHORITY_KEY = bytes.fromhex("551d23")
_EXTENDED_USAGE = bytes.fromhex("551d25")
_ALTERNATIVE_NAMES = bytes.fromhex("551d11")
_COMMON_NAME = bytes.fromhex("550403")
_CLIENT_AUTH = bytes.fromhex("2b06010505070302")
# OpenSSL accepts a wildcard only as the whole first label, in front of at least two others (valid_star in
# v3_utl.c). None of the labels may have an underscore, not even the one that the wildcard stands for.
_LABEL = r"[a-z0-9]([a-z0-9-]*[a-z0-9])?"
_FITS_WILDCARD = re.compile(rf"[a-z0-9-]+(?P<domain>(\.{_LABEL}){{2,}})")


class Certificate(NamedTuple):
    """The facts of a certificate.

    `issuer` identifies the CA, and is useful only for comparing with another certificate's issuer.
    `server_only` is true if a TLS client cannot use the certificate. `expires` is a Unix time. `addresses`
    and `hostnames` have the IP addresses and the names that the certificate is valid for.
    """

    issuer: bytes
    server_only: bool = False
    expires: float = inf
    addresses: frozenset[str] = frozenset()
    hostnames: tuple[str, ...] = ()

    def covers_name(self, hostname: str) -> bool:
        """Whether it is valid for `hostname`, as OpenSSL decides it. A final dot must match too."""
        name = hostname.lower()
        valid_names = [valid.lower() for valid in self.hostnames]
        fit = _FITS_WILDCARD.fullmatch(name)
        return name in valid_names or (fit is not None and f"*{fit['domain']}" in valid_names)


def parse_certificate(der: bytes) -> Certificate:
    """Return the facts of a certificate in DER form. Raises ValueError if it is malformed."""
    [certificate] = _values(der)
    body, *_signature = _values(certificate)
    # Drop the optional version, so that the next fields have fixed positions.
    fields = [(tag, content) for tag, content in _elements(body) if tag != _VERSION_TAG]
    _serial, _algorithm, issuer_field, validity_field, subject_field, *later_fields = fields
    _, issuer_name = issuer_field
    _, validity = validity_field
    _, subject = subject_field
    content_by_tag = dict(later_fields)
    extensions = _parse_extensions(content_by_tag.get(_EXTENSIONS_TAG, b""))
    # Identify the CA by its key as well as its name. A script that is run once per host creates several CAs
    # with the same name, and only their keys tell them apart.
    issuer = issuer_name + extensions.get(_AUTHORITY_KEY, b"")
    server_only = _forbids_client_use(extensions.get(_EXTENDED_USAGE, b""))
    alternative_names = extensions.get(_ALTERNATIVE_NAMES, b"")
    addresses = _ip_addresses(alternative_names)
    hostnames = _hostnames(alternative_names, subject)
    _not_before, not_after = _values(validity)
    expires = _unix_time(not_after.decode())
    return Certificate(
        issuer=issuer, server_only=server_only, expires=expires, addresses=addresses, hostnames=hostnames
    )


def _parse_extensions(der: bytes) -> dict[bytes, bytes]:
    """Return the value of each extension by its object identifier."""
    extensions = {}
    for entry in _values(_unwrap(der)):
        identifier, *_critical_flag, value = _values(entry)
        extensions[identifier] = value
    return extensions


def _forbids_client_use(extended_usage: bytes) -> bool:
    """Return whether the extension leaves out TLS clients. Without the extension, any use is allowed."""
    usage_lists = _values(extended_usage)  # one list, or none if the extension is absent
    return any(_CLIENT_AUTH not in _values(usages) for usages in usage_lists)


def _ip_addresses(alternative_names: bytes) -> frozenset[str]:
    """Return the IP addresses among a certificate's alternative names."""
    from ipaddress import ip_address

    names = _elements(_unwrap(alternative_names))
    return frozenset(str(ip_address(name)) for tag, name in names if tag == _IP_ADDRESS_TAG)


def _hostnames(alternative_names: bytes, subject: bytes) -> tuple[str, ...]:
    """Return the hostnames among the alternative names, or else the subject's common name (RFC 6125)."""
    names = [name for tag, name in _elements(_unwrap(alternative_names)) if tag == _HOSTNAME_TAG]
    if not names:
        attributes = [_values(attribute) for attribute in _values(_unwrap(subject))]
        names = [value for identifier, value in attributes if identifier == _COMMON_NAME]
    return tuple(name.decode(errors="replace") for name in names)


def _unix_time(text: str) -> int:
    """Convert "YYYYMMDDhhmmssZ" to a Unix time. For the years 1950 to 2049, `text` omits the century."""
    from calendar import timegm

    if len(text) == len("YYMMDDhhmmssZ"):
        century = "20" if text[:2] < "50" else "19"
        text = century + text
    year = int(text[:4])
    month = int(text[4:6])
    day = int(text[6:8])
    hour = int(text[8:10])
    minute = int(text[10:12])
    second = int(text[12:14])
    return timegm((year, month, day, hour, minute, second))


def _unwrap(der: bytes) -> bytes:
    """Return the content of a DER sequence, or nothing if `der` is empty."""
    return b"".join(_values(der))  # joins one value, or none


def _values(der: bytes) -> list[bytes]:
    """Return the contents of consecutive DER elements, without their tags."""
    return [content for _, content in _elements(der)]


def _elements(der: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the tag and content of consecutive DER elements."""
    while der:
        tag, length_byte = der[:2]
        start = 2  # where the content starts
        # If the top bit is set, the other seven bits tell how many of the next bytes hold the real length.
        has_long_length = length_byte & 0x80
        if has_long_length:
            extra_byte_count = length_byte & 0x7F
            start += extra_byte_count
            length = int.from_bytes(der[2:start])
        else:
            length = length_byte
        end = start + length
        if end > len(der):
            raise ValueError("the certificate is truncated")
        yield tag, der[start:end]
        der = der[end:]
