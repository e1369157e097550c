"""Explains connections between nodes that fail because of a certificate. Pure.

A node that dials another presents its tls-cert-file as a client certificate, unless tls-client-cert-file is
set. The bus always requires a client certificate, whatever tls-auth-clients says (clusterAcceptHandler).
No command shows which CAs a node trusts, or why a handshake failed.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from clusterboot.base.command_lines import config_set_lines
from clusterboot.base.wording import inflect, join_few, with_verb
from clusterboot.core.diagnosis.bus import BusView, Evidence, Gap, bus_problem, peers_of, ports_of
from clusterboot.core.diagnosis.gap_problems import cannot_reach_phrase, open_ports_step, uses_tls
from clusterboot.errors import Lasting, Problem, Remedy

_CERT_FILE = "tls-cert-file"
_CA_FILE = "tls-ca-cert-file"


def server_only_nodes(evidence: Evidence) -> list[str]:
    """Return the nodes that present a server-only certificate when they dial other nodes."""
    names = (name for name, certificate in evidence.certificates.items() if certificate.server_only)
    return sorted(name for name in names if not evidence.tls_settings[name].get("tls-client-cert-file"))


def server_only_problem(evidence: Evidence) -> Problem:
    """Return the problem for all `server_only_nodes`, including those that have not dialed a peer yet."""
    names = server_only_nodes(evidence)
    message = (
        f"{with_verb(names, 'has')} a certificate that is valid only for servers, but nodes also present it "
        "as a client certificate when they connect to each other."
    )
    step = (
        f"replace {inflect('its', names)} {_CERT_FILE} with a certificate that has "
        "'extendedKeyUsage=serverAuth,clientAuth'"
    )
    remedy = _reload_remedy(step, setting=_CERT_FILE, names=names, evidence=evidence)
    return bus_problem("node-certificate", message, names[0], **remedy, lasting=Lasting.UNTIL_FIXED)


def issuers_differ(node: str, peer: str, evidence: Evidence) -> bool:
    """Whether two nodes are known to have certificates from different CAs."""
    first = evidence.certificates.get(node)
    second = evidence.certificates.get(peer)
    return first is not None and second is not None and first.issuer != second.issuer


def issuers_problem(node: str, peer: str, evidence: Evidence) -> Problem:
    """Return the problem for two nodes with different CAs that cannot connect."""
    message = (
        f"{node} cannot connect to {peer} over TLS. Their certificates are from different CAs, so most "
        "likely one node does not trust the other's CA."
    )
    otherwise = f"if they already trust each other, check firewalls, maxclients and the log of {peer}"
    problem = bus_problem("node-certificate", message, node=node, peer=peer, **_trust_remedy(evidence))
    return problem.with_remarks(otherwise)


def may_be_distrust(bus: BusView, gap: Gap, evidence: Evidence) -> bool:
    """Whether two nodes have never completed a TLS handshake, although the bus port is open."""
    # Both ends of a link verify the other's certificate. So if the peer has a link to the node, the two trust
    # each other, and distrust is ruled out.
    never_linked = gap.kind in ("handshake", "met") and gap.node not in bus.peers_seen_by(gap.peer)
    return never_linked and uses_tls([gap], evidence) and evidence.ports.get(gap.address) == "open"


def distrust_problem(bus: BusView, gaps: Sequence[Gap], evidence: Evidence) -> Problem:
    """Return the problem for gaps for which `may_be_distrust` is true."""
    for gap in gaps:
        if issuers_differ(gap.node, gap.peer, evidence):
            return issuers_problem(gap.node, gap.peer, evidence)
    peers = peers_of(gaps)
    ports = join_few(ports_of(gaps))
    message = (
        f"{cannot_reach_phrase(bus, gaps)} {join_few(peers)} over TLS on bus port {ports}, although this "
        "machine can connect. Either a node rejects a certificate, or a firewall is between the nodes."
    )
    remedy = _trust_remedy(evidence)
    firewall = f"If the certificates are fine, {open_ports_step(bus)}"
    remedy["server_steps"] = f"{remedy['server_steps']}. {firewall}"
    # The problem is about the node that cannot be reached, which is the gap's peer.
    return bus_problem("bus-unreachable", message, node=gaps[0].peer, peer=gaps[0].node, **remedy)


def _trust_remedy(evidence: Evidence) -> Remedy:
    step = f"put the CA certificates of all nodes into each node's {_CA_FILE}"
    return _reload_remedy(step, setting=_CA_FILE, names=sorted(evidence.tls_settings), evidence=evidence)


def _reload_remedy(step: str, setting: str, names: Iterable[str], evidence: Evidence) -> Remedy:
    """Return the remedy for a `step` that changes a TLS file on the servers.

    The remedy's commands set `setting` to the path that it already has, which makes a server reread the file.
    """
    paths = {name: evidence.tls_settings[name].get(setting) for name in names}
    commands = config_set_lines({name: {setting: path} for name, path in paths.items() if path})
    return {"server_steps": f"{step}, and reload it with CONFIG SET; {evidence.rerun}", "commands": commands}
