"""Finds out whether clients can connect: the addresses that nodes give them, and the nodes' certificates."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress

from clusterboot.base.x509 import Certificate
from clusterboot.core.application import addresses, announced_ports, hostnames
from clusterboot.core.application.certificates import client_expiry_warnings, expiry_warnings
from clusterboot.core.application.families import mixed_family_warnings
from clusterboot.core.application.planned_addresses import Meets, joining_nodes, views_after_meeting
from clusterboot.core.control.other_run import with_many_clients
from clusterboot.core.nodes.views import Views, to_int
from clusterboot.core.observe.local_addresses import reached_directly, read_local_addresses, taken_by_others
from clusterboot.core.observe.look import look_at
from clusterboot.core.observe.reachable import MAX_PROBES, PROBE_SECONDS, reachable_among, unresolved_among
from clusterboot.errors import Kind, Problem, warning
from clusterboot.topology import Topology
from clusterboot.topology.address import MAX_PORT
from clusterboot.wire.ask import CLUSTER_INFO, Asker, ask_all
from clusterboot.wire.tls import certificates_in_file, read_certificate, unverified_context

# Each node's certificate chain, by name. A chain starts with the node's own certificate.
Chains = Mapping[str, Sequence[Certificate]]


async def access_warnings(
    fleet: Asker, topology: Topology, views: Views, until: float, planned_meets: Meets = ()
) -> list[Problem]:
    """Return the warnings about addresses and certificates. Never raises.

    The checks end at `until`, a time on the event loop's clock. They cover the addresses that the nodes will
    give out after the `planned_meets`.
    """
    tls = topology.tls
    try:
        async with asyncio.timeout_at(until):
            if tls:
                chains = await _session_chains(fleet, views)
            else:
                chains = await _tls_port_chains(views)
            warnings = await _address_warnings(fleet, topology, views, chains, planned_meets)
            warnings += await _hostname_warnings(topology, views, chains)
    except TimeoutError:
        message = "could not check addresses and certificates within the timeout."
        return [warning("not-compared", message, kind=Kind.NOTE)]
    if tls and tls.cert:
        own_chain = certificates_in_file(tls.cert)
        warnings += client_expiry_warnings(str(tls.cert), own_chain, time.time())
    return [*warnings, *expiry_warnings(chains, time.time())]


async def _address_warnings(
    fleet: Asker, topology: Topology, views: Views, chains: Chains, meets: Meets
) -> list[Problem]:
    joining = joining_nodes(views, meets)
    probed_later = set()
    if joining:
        # `planned_port_warnings` tries these ports, because its warning also names the setting.
        probed_later = {other.address for other in announced_ports.ports_to_probe(topology, views, {})}
        views = views_after_meeting(topology, views, meets, await read_local_addresses(fleet, joining))
    redirects = addresses.find_redirects(topology, views)
    if not joining and any(redirect.is_suspect for redirect in redirects):
        # Query the nodes again before warning. When the views were taken, new nodes may not have known their
        # own address yet.
        again = await look_at(fleet, views)
        redirects = addresses.find_redirects(topology, again.views)
    tls_warnings: list[Problem] = []
    if topology.tls:
        resolved = {redirect.node.name: fleet.addresses(redirect.node.name) for redirect in redirects}
        tls_warnings += addresses.tls_address_warnings(redirects, _verified(topology, chains), resolved)
        # `tls_address_warnings` has covered the redirects to plaintext ports.
        redirects = [redirect for redirect in redirects if not redirect.is_plaintext]
    else:
        tls_warnings += announced_ports.tls_port_warnings(topology, views)
    reachable = await reachable_among(list(addresses.addresses_to_probe(redirects) - probed_later))
    dialed = {redirect.node.name: redirect.reached for redirect in redirects if redirect.is_suspect}
    direct = await reached_directly(fleet, dialed)
    former = addresses.former_addresses(redirects, direct)
    spared = with_many_clients(views)
    in_doubt = {name: former[name] for name in former if former[name] in reachable and name not in spared}
    taken = await taken_by_others(fleet, in_doubt)
    hosts = [(redirect.node.name, redirect.address.host) for redirect in redirects]
    return [
        *addresses.address_warnings(redirects, reachable | probed_later, direct, taken),
        *mixed_family_warnings(hosts, views),
        *tls_warnings,
    ]


async def _hostname_warnings(topology: Topology, views: Views, chains: Chains) -> list[Problem]:
    redirects = hostnames.redirects_to_names(topology, views)
    unresolved = await unresolved_among({redirect.address.host for redirect in redirects})
    return list(hostnames.hostname_warnings(redirects, unresolved, _verified(topology, chains)))


def _verified(topology: Topology, chains: Chains) -> dict[str, Certificate]:
    """Return each node's certificate, if clients check that it covers the address to which they are sent."""
    tls = topology.tls
    if tls is None or not tls.verify or tls.server_name:
        return {}
    return {name: chain[0] for name, chain in chains.items() if chain}


async def planned_port_warnings(
    topology: Topology, views: Views, primary_of: Mapping[str, str]
) -> list[Problem]:
    """Try the ports that nodes will announce once they have joined. `primary_of` has the planned replicas."""
    doubtful = announced_ports.ports_to_probe(topology, views, primary_of)
    reachable = await reachable_among([other.address for other in doubtful])
    return list(announced_ports.closed_port_warnings(doubtful, reachable, topology.nodes, views))


async def _session_chains(fleet: Asker, views: Views) -> Chains:
    """Return the nodes' certificates from clusterboot's existing connections, which saves a handshake."""
    chains = {name: fleet.certificates(name) for name in views}
    has_expiry_warning = any(expiry_warnings(chains, time.time()))
    if not has_expiry_warning:
        return chains
    # Confirm the warning over new connections, because a node may have loaded a new certificate. An existing
    # connection keeps the old certificate, and --watch keeps its connections open.
    with fleet.separate_connections() as fresh:
        # Any command opens a connection. For a node that does not answer, keep the earlier certificates.
        answered, _away = await ask_all(views, lambda name: fresh.ask(name, CLUSTER_INFO))
        return chains | {name: fresh.certificates(name) for name in answered}


async def _tls_port_chains(views: Views) -> Chains:
    """Return the certificates of the nodes that have a TLS port, when clusterboot does not use TLS."""
    ports = {name: to_int(view.config.get("tls-port", "")) for name, view in views.items()}
    names = [name for name, port in ports.items() if 0 < port <= MAX_PORT]
    if not names:
        return {}
    chains = {}  # filled as the nodes answer, so that a timeout keeps the certificates read so far
    context = unverified_context()
    gate = asyncio.Semaphore(MAX_PROBES)

    async def record_chain(name: str) -> None:
        async with gate:
            certificate = await read_certificate(context, views[name].ip, ports[name])
            if certificate:
                chains[name] = [certificate]

    with suppress(TimeoutError):
        async with asyncio.timeout(PROBE_SECONDS):
            await asyncio.gather(*(record_chain(name) for name in names))
    return {name: chains[name] for name in names if name in chains}  # in the order of `views`
