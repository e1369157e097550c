"""Warns about TLS certificates that are about to expire. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from clusterboot.base.wording import count_of, join_few
from clusterboot.base.x509 import Certificate
from clusterboot.core.nodes.views import group_pairs
from clusterboot.errors import Problem, warning

_DAY = 86_400
_NOTICE_DAYS = 14


def expiry_warnings(chains: Mapping[str, Sequence[Certificate]], now: float) -> Iterator[Problem]:
    """Yield the warnings for each node's certificate and those of its CAs. `now` is a Unix time."""
    # A chain has the node's own certificate first, followed by those of its CAs.
    own = group_pairs((_expiry(chain[:1], now), name) for name, chain in chains.items())
    for expiry, names in own.items():
        if expiry:
            message = f"the TLS certificate of {join_few(names)} {expiry}."
            hint = "renew it, and load it without a restart: run CONFIG SET tls-cert-file with its path"
            yield warning("certificate-expiring", message, names[0], hint=hint)
    issuers = group_pairs((_expiry(chain[1:], now), name) for name, chain in chains.items())
    for expiry, names in issuers.items():
        if expiry:
            message = f"the CA certificate that clients need to verify {join_few(names)} {expiry}."
            hint = "renew it, and install it on the nodes and the clients"
            yield warning("certificate-expiring", message, names[0], hint=hint)


def client_expiry_warnings(path: str, chain: Sequence[Certificate], now: float) -> Iterator[Problem]:
    """Yield a warning for the certificate with which clusterboot itself connects."""
    if expiry := _expiry(chain, now):
        message = f"a certificate in tls.cert ({path}) {expiry}."
        yield warning("certificate-expiring", message, hint="renew it, and replace the file")


def _expiry(certificates: Sequence[Certificate], now: float) -> str:
    """Return when the first of `certificates` expires, or "" if that is far off."""
    if not certificates:
        return ""
    earliest = min(certificate.expires for certificate in certificates)
    days = (earliest - now) / _DAY
    if days > _NOTICE_DAYS:
        return ""
    if days < 1:
        return "expires within a day" if days > 0 else "has expired"
    return f"expires in {count_of(int(days), 'day')}"
