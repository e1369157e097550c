"""Explains why TLS keeps a replica from connecting to its primary. Pure."""

from __future__ import annotations

from collections.abc import Iterator

from clusterboot.base.addresses import Endpoint
from clusterboot.base.command_lines import call_line
from clusterboot.core.diagnosis import certificates
from clusterboot.core.diagnosis.bus import Evidence
from clusterboot.core.diagnosis.bus_tls import enable_tls_remedy
from clusterboot.core.nodes.ports import bus_has_tls, peer_port, syncs_by_tls_cluster
from clusterboot.core.nodes.views import View, Views, to_int
from clusterboot.core.safety.held_syncs import save_and_stop_step
from clusterboot.errors import Lasting, Problem, Remedy, join_steps, not_ready


def setting_problems(replica: View, primary: View, views: Views, evidence: Evidence) -> Iterator[Problem]:
    """Yield a problem if a replica's tls-replication does not match the port that it dials."""
    name = replica.name
    setting = replica.config.get("tls-replication")
    if setting is None or "master_port" not in replica.info:
        return
    uses_tls = setting == "yes"
    dialed_port = to_int(replica.info["master_port"])
    primary_has_tls_port = to_int(primary.config.get("tls-port", "")) > 0
    # Of the primary's two ports, the right port is the one that matches the replica's tls-replication.
    right_port = peer_port(primary, tls=uses_tls)
    wrong_port = peer_port(primary, tls=not uses_tls)
    dials_wrong_port = dialed_port == wrong_port and dialed_port != right_port
    if dials_wrong_port and _has_not_heard_of_port(replica, primary, dialed_port):
        return
    # A replica dials port 0 if it wants the plaintext port of a primary that has only a TLS port.
    dials_absent_plaintext_port = primary_has_tls_port and dialed_port == 0
    port_is_stale = dials_wrong_port or (uses_tls and dials_absent_plaintext_port)
    bus_chooses_plaintext = syncs_by_tls_cluster(replica) and not bus_has_tls(replica)
    remedy: Remedy
    if replica.kind == "valkey" and port_is_stale:
        address = Endpoint(replica.sync_source.host, dialed_port)
        port_kind = "without TLS" if uses_tls else "with TLS"
        detail = (
            f"Its tls-replication was changed to {setting} without a restart, so it still connects to "
            f"{address}, the port {port_kind}"
        )
        edit = f"add the TLS settings of {name} to its config file, including 'tls-replication {setting}'"
        remedy = _restart_remedy(name, edit, views, evidence)
    elif not uses_tls and primary_has_tls_port and dialed_port in (0, wrong_port):
        # The replica dials either the absent plaintext port (0) or the TLS port.
        detail = f"It has 'tls-replication no', but {primary.name} expects TLS"
        # Primaries need the setting too, because a failover turns them into replicas.
        edit = "add 'tls-replication yes' to all config files"
        command = call_line((), "CONFIG SET tls-replication yes")  # on all nodes
        if replica.kind == "valkey":
            remedy = _restart_remedy(name, edit, views, evidence)
            remedy["hint"] = f"set it at runtime too; {evidence.rerun}"
            remedy["commands"] = (command,)
        else:
            remedy = {"hint": f"{edit}, and set it at runtime; {evidence.rerun}", "commands": (command,)}
    elif uses_tls and bus_chooses_plaintext and dials_wrong_port:
        detail = "It uses TLS on the plaintext port, because before Redis 7.2 tls-cluster chooses the port"
        remedy = enable_tls_remedy(views, old={}, evidence=evidence)
    else:
        return
    message = f"{name} is not in sync with {primary.name}. {detail}."
    yield not_ready("replica-out-of-sync", message, name, primary.name, **remedy, lasting=Lasting.UNTIL_FIXED)


def _has_not_heard_of_port(replica: View, primary: View, dialed_port: int) -> bool:
    """Whether a replica still lists a port that its primary no longer announces. The next ping ends that."""
    if syncs_by_tls_cluster(replica) or syncs_by_tls_cluster(primary):
        return False  # before Redis 7.2, a node and its peers may list different ports in any case
    line = replica.line_for(primary.id)
    return line is not None and line.port == dialed_port and line.port != primary.me.port


def _restart_remedy(name: str, edit: str, views: Views, evidence: Evidence) -> Remedy:
    """Return the remedy that makes the config change `edit` and then restarts a Valkey replica.

    Only a restart makes Valkey dial another port, because Valkey ignores a repeated CLUSTER REPLICATE.
    """
    steps = join_steps(edit, save_and_stop_step([name], views.values()), f"start {name} with its data")
    return {"server_steps": steps, "hint": evidence.rerun.removeprefix("then ")}


def certificate_problems(replica: View, primary: View, evidence: Evidence) -> Iterator[Problem]:
    """Yield a problem if the certificates explain why a replica fails before it can log in to its primary."""
    if replica.config.get("tls-replication") != "yes":
        return
    primary_settings = evidence.tls_settings.get(primary.name, {})
    verifies_clients = primary_settings.get("tls-auth-clients") in ("yes", "optional")
    line = replica.line_for(primary.id)
    tls_works_on_bus = bus_has_tls(replica) and line is not None and line.healthy
    if verifies_clients and replica.name in certificates.server_only_nodes(evidence):
        yield certificates.server_only_problem(evidence)
    elif not tls_works_on_bus and certificates.issuers_differ(replica.name, primary.name, evidence):
        yield certificates.issuers_problem(replica.name, primary.name, evidence)
