"""Reads the certificates and TLS settings of nodes that use TLS with each other."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from ssl import SSLContext

from clusterboot.core.diagnosis.bus import BusView, Evidence
from clusterboot.core.nodes.views import to_int
from clusterboot.errors import NodeFailed, UsageError
from clusterboot.topology import Tls
from clusterboot.wire.ask import Asker
from clusterboot.wire.replies import parse_config
from clusterboot.wire.tls import read_certificate, tls_context

_MAX_SECONDS = 0.5
_QUERIES = (("CONFIG", "GET", "tls-*cert-file"), ("CONFIG", "GET", "tls-auth-clients"))


async def add_certificates(
    fleet: Asker, bus: BusView, names: Sequence[str], tls: Tls | None, evidence: Evidence
) -> None:
    """Add what can be read from `names` to `evidence`. `tls` is from the topology. Never raises."""

    async def read(name: str, context: SSLContext) -> None:
        view = bus.views[name]
        port = bus.nodes[name].port if tls else to_int(view.config.get("tls-port", ""))
        certificate = await read_certificate(context, view.ip, port) if 0 < port < 2**16 else None
        with suppress(NodeFailed):
            settings = evidence.tls_settings[name] = parse_config(*await fleet.ask(name, *_QUERIES))
            if settings and certificate is not None:
                evidence.certificates[name] = certificate

    configs = (bus.views[name].config for name in names)
    if any("yes" in (config.get("tls-cluster"), config.get("tls-replication")) for config in configs):
        with suppress(TimeoutError, UsageError):  # the user may be replacing the TLS files right now
            # The topology may have no CA, and these connections carry neither passwords nor commands.
            context = tls_context((tls or Tls())._replace(verify=False))
            async with asyncio.timeout(_MAX_SECONDS):
                await asyncio.gather(*(read(name, context) for name in names))
