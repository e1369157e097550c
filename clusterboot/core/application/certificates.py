"""Warns about TLS certificates that are about to expire. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from clusterboot.base.wording import count_of, join_few
from clusterboot.base.x509 import Certificate
from clusterboot.core.nodes.views import group_pairs
from clusterboot.errors import Problem, warning

_SECONDS_PER_DAY = 86_400
_NOTICE_DAYS = 14


def expiry_warnings(chains: Mapping[str, Sequence[Certificate]], now: float) -> Iterator[Problem]:
    """Yield warnings for node certificates and CA certificates that expire soon. `now` is a Unix time."""
    # A chain starts with the node's own certificate. The CA certificates follow.
    by_own_expiry = group_pairs((_describe_expiry(chain[:1], now), name) for name, chain in chains.items())
    for expiry, names in by_own_expiry.items():
        if expiry is not None:
            message = f"the TLS certificate of {join_few(names)} {expiry}."
            hint = "renew it, and load it without a restart: run CONFIG SET tls-cert-file with its path"
            yield warning("certificate-expiring", message, node=names[0], hint=hint)
    by_ca_expiry = group_pairs((_describe_expiry(chain[1:], now), name) for name, chain in chains.items())
    for expiry, names in by_ca_expiry.items():
        if expiry is not None:
            message = f"the CA certificate that clients need to verify {join_few(names)} {expiry}."
            hint = "renew it, and install it on the nodes and the clients"
            yield warning("certificate-expiring", message, node=names[0], hint=hint)


def client_expiry_warnings(path: str, chain: Sequence[Certificate], now: float) -> Iterator[Problem]:
    """Yield a warning if clusterboot's own client certificate expires soon."""
    expiry = _describe_expiry(chain, now)
    if expiry is not None:
        message = f"a certificate in tls.cert ({path}) {expiry}."
        yield warning("certificate-expiring", message, hint="renew it, and replace the file")


def _describe_expiry(certificates: Sequence[Certificate], now: float) -> str | None:
    """Return a phrase for the earliest expiry, such as "expires in 3 days", or None if none is near."""
    if not certificates:
        return None
    earliest = min(certificate.expires for certificate in certificates)
    days_left = (earliest - now) / _SECONDS_PER_DAY
    if days_left > _NOTICE_DAYS:
        return None
    if days_left < 1:
        return "expires within a day" if days_left > 0 else "has expired"
    return f"expires in {count_of(int(days_left), 'day')}"
