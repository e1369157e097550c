"""Servers that use TLS for everything: for clients, for replication and on the cluster bus."""

from __future__ import annotations

import re
import ssl
from collections.abc import Sequence
from pathlib import Path

from tests.harness.servers import Servers

# At log level 'verbose', a server logs each connection, from a client or on the bus.
_CONNECTION = re.compile(r" Accepted \S+:\d+|Accepting cluster node connection")


class TlsServers(Servers):
    """`call` and `addresses` use a plain port, which nothing else needs."""

    def __init__(self, kind: str, count: int, *, password: str | None = None, extra: Sequence[str] = ()):
        options = ("--tls-cluster", "yes", "--tls-replication", "yes", "--loglevel", "verbose", *extra)
        super().__init__(f"{kind}-tls", count, slowlog=False, password=password, extra=options)

    @property
    def tls_addresses(self) -> list[str]:
        return [f"{self.host}:{self.tls_ports[port]}" for port in self.ports]

    @property
    def ca(self) -> Path:
        return self.folder / "ca.pem"

    def client_context(self) -> ssl.SSLContext:
        context = ssl.create_default_context(cafile=self.ca)
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # since Python 3.13, it rejects simple certificates
        return context

    def close_plain_ports(self) -> None:
        """Leave only TLS. A node that learns of a peer's plain port reopens its link to that peer."""
        for index in range(len(self)):
            assert self.call(index, "CONFIG", "SET", "port", "0") == "OK"

    def connections(self) -> int:
        """Return how many connections all servers have accepted so far, of any kind."""
        return sum(len(_CONNECTION.findall(self.log(index))) for index in range(len(self)))

    def file(self, through: Sequence[str] = (), *, count: int | None = None, **keys: object) -> Path:
        """Write a topology of the first nodes. `through` has the addresses of proxies for the TLS ports."""
        nodes = []
        for own, reached in zip(self.tls_addresses, through or self.tls_addresses, strict=True):
            announce = {"host": self.host, "port": int(own.rpartition(":")[2])}
            node = {"host": self.host, "port": int(reached.rpartition(":")[2])}
            nodes.append(node | {"announce": announce} if through else node)
        if self.password:
            password_file = self.folder / "password"
            password_file.touch(mode=0o600)
            password_file.write_text(self.password)
            keys["auth"] = {"password_file": str(password_file)}
        file = self.folder / "topology.yaml"
        file.write_text(self.topology(nodes=nodes[:count], tls={"ca": str(self.ca)}, **keys))
        return file
