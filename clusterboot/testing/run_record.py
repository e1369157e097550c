"""What `run` leaves in its cluster's directory, so that the pytest fixtures can use that cluster or copy it.

CLUSTERBOOT_TOPOLOGY alone proves nothing: it may name production, and the fixtures delete all keys. They
trust it only if this record is next to the file, and if the guardian still runs the file's servers.
"""

from __future__ import annotations

import fcntl
import json
import os
from collections.abc import Iterable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path

from clusterboot import __version__
from clusterboot.base.addresses import is_loopback
from clusterboot.disk import topology_file
from clusterboot.errors import ClusterbootError
from clusterboot.local.binary import Binary
from clusterboot.local.certificates import Certificates
from clusterboot.local.guardian_client import throwaway_directory
from clusterboot.local.own_servers import own_servers
from clusterboot.local.settings import Setting
from clusterboot.testing.security import SecurityOptions
from clusterboot.testing.setups import Item, Setups
from clusterboot.testing.throwaway import PASSWORD_FILE, TOPOLOGY_FILE, ThrowawayCluster, directory_error
from clusterboot.topology import Topology

_RECORD = "run.json"


@dataclass(frozen=True, repr=False)  # no repr, because the settings may contain a passphrase
class RunRecord:
    """The cluster of a live `run`. `setups` are the settings and users that its servers start with."""

    directory: Path
    topology: Topology
    binary: Binary
    settings: tuple[Setting, ...]
    server_settings: Sequence[tuple[Setting, ...]]
    timeout: float | None
    setups: Setups

    def new_cluster(self, timeout: float | None) -> ThrowawayCluster:
        """Return a cluster with the same server, settings, shape, password and certificates, not started."""
        has_password = any(node.auth for node in self.topology.nodes)
        password_file = self.directory / PASSWORD_FILE if has_password else None
        security = SecurityOptions(password_file=password_file)
        if self.topology.tls:
            ca, cert, key = Certificates.inside(self.directory)
            security = SecurityOptions(password_file=password_file, tls_ca=ca, tls_cert=cert, tls_key=key)
        return ThrowawayCluster(
            self.topology, self.binary, self.settings, security=security, timeout=timeout or self.timeout
        )

    def running_cluster(self, timeout: float | None) -> ThrowawayCluster:
        """Return the cluster of `run` itself."""
        cluster = self.new_cluster(timeout)
        cluster.attach(self.directory, self.server_settings)
        return cluster

    def has_node_of(self, file: Path) -> bool:
        """Whether a topology file lists one of this cluster's nodes. With fixed ports, any file can."""
        if not file.is_file():  # a pipe can be read only once
            return False
        ports = {node.port for node in self.topology.nodes}
        try:
            nodes = topology_file.read(file).nodes
        except ClusterbootError:  # the fixtures report that when they read the file
            return False
        return any(is_loopback(node.host) and node.port in ports for node in nodes)

    def claim(self, claims: ExitStack, *, shared: bool) -> bool:
        """Reserve the cluster until `claims` closes or this process dies. Return False if it is taken.

        Processes that take turns on the cluster can hold `shared` claims together.
        """
        mode = fcntl.LOCK_SH if shared else fcntl.LOCK_EX
        try:
            record = claims.enter_context((self.directory / _RECORD).open("r+b"))
            fcntl.flock(record, mode | fcntl.LOCK_NB)
        except OSError:
            return False
        return True


def write_record(cluster: ThrowawayCluster, setups: Setups) -> None:
    """Describe the formed cluster of `run`. Raises UsageError."""
    document = {
        "format": __version__,
        "addresses": cluster.addresses,
        "binary": cluster.binary,
        "settings": cluster.settings,
        "server_settings": cluster.server_settings,
        "timeout": cluster.timeout,
        "setups": {name: list(setup.items()) for name, setup in setups.items()},
    }
    file = cluster.directory / _RECORD
    try:
        file.touch(0o600)
        file.write_text(json.dumps(document))
    except OSError as error:
        raise directory_error(error) from None


def find_record(file: Path) -> RunRecord | None:
    """Return the record if `file` is the topology of this user's live `run`. Connects to nothing.

    `run` and pytest may come from different installations, so a record from another version is ignored.
    """
    with suppress(OSError, ValueError, TypeError, KeyError, ClusterbootError):
        directory = throwaway_directory(file)
        if directory is None or directory.stat().st_uid != os.getuid():
            return None
        if not file.samefile(directory / TOPOLOGY_FILE):
            return None
        document = json.loads((directory / _RECORD).read_bytes())
        topology = topology_file.read(directory / TOPOLOGY_FILE)
        addresses = [node.address for node in topology.nodes]
        if document["format"] != __version__ or document["addresses"] != addresses:
            return None
        no_logins = dict.fromkeys(topology.names, (None, None))
        own_servers(file, topology, no_logins)  # raises unless the guardian is running
        return RunRecord(
            directory=directory,
            topology=topology,
            binary=Binary(*document["binary"]),
            settings=_as_settings(document["settings"]),
            server_settings=[_as_settings(pairs) for pairs in document["server_settings"]],
            timeout=document["timeout"],
            setups={
                name: {Item(*item): value for item, value in setup}
                for name, setup in document["setups"].items()
            },
        )
    return None


def _as_settings(pairs: Iterable[Sequence[str]]) -> tuple[Setting, ...]:
    return tuple((name, value) for name, value in pairs)
