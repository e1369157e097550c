"""The cluster object of `throwaway_cluster` and the pytest fixtures. It makes clients and injects faults."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar
from weakref import WeakSet

from clusterboot.api.arguments import time_limits
from clusterboot.api.clients import TrackedClient
from clusterboot.api.errors import hints_for
from clusterboot.base.deadline import Deadline
from clusterboot.base.option_names import CLUSTER_METHODS
from clusterboot.errors import ClusterbootError, Refused, usage_error
from clusterboot.runner.access import Access

if TYPE_CHECKING:
    from ssl import SSLContext

    from redis.cluster import RedisCluster as Client
    from redis.connection import ConnectionPool

    from clusterboot.topology import Credential, Tls, Topology
    from clusterboot.wire.ask import Asker

T = TypeVar("T")
Key = str | bytes


class RedisCluster:
    """A running cluster, with methods that inject faults, such as `kill` and `failover`.

    Each of these methods returns once its effect is complete, and raises ClusterbootError if it fails. Its
    `timeout` is in seconds, and defaults to that of the cluster.

    `nodes` lists the nodes as `host:port`, `url` is the URL of one node, and `topology` is the topology file.
    For a throwaway cluster, `environment` has the variables that `clusterboot run` sets. For any other
    cluster, `environment` is empty.
    """

    def __init__(
        self,
        file: Path,
        topology: Topology,
        credentials: Mapping[str, Credential],
        url: str,
        environment: Mapping[str, str],
        timeout: float | None = None,
    ) -> None:
        self.nodes = tuple(node.address for node in topology.nodes)
        self.url = url
        self.topology = file  # the public attribute is the path, and `_topology` is the parsed content
        self.environment = environment
        self._topology = topology
        self._credentials = credentials
        self._timeout = timeout
        self._clients: WeakSet[TrackedClient] = WeakSet()
        self._tls_context: SSLContext | None = None

    def __repr__(self) -> str:
        scheme, _, rest = self.url.partition("://")
        _, _, address = rest.rpartition("@")  # leave out the password
        return f"<RedisCluster {scheme}://{address} of {len(self.nodes)}>"

    def __reduce__(self) -> tuple[object, ...]:
        # Leave out the clients and the TLS context, which cannot be passed to another process.
        arguments = (
            self.topology,
            self._topology,
            self._credentials,
            self.url,
            self.environment,
            self._timeout,
        )
        return RedisCluster, arguments

    def client(self, **options: Any) -> Client:
        """Return a new redis-py client with these options; it is closed along with the cluster."""
        from redis import cluster

        username, password = self._credentials[self._topology.names[0]]
        defaults: dict[str, Any] = {}
        if password:
            defaults.update(username=username, password=password)
        running = self._running_names()
        nodes = [node for node in self._topology.nodes if node.name in running]
        if not nodes:  # let redis-py report that it cannot connect
            nodes = list(self._topology.nodes)
        if tls := self._topology.tls:
            with hints_for(self.topology):
                defaults.update(self._tls_options(tls, nodes[0].address, options))
        node_class: Any = cluster.ClusterNode  # redis-py leaves it untyped
        startup_nodes = [node_class(node.host, node.port) for node in nodes]
        create = partial(cluster.RedisCluster, startup_nodes=startup_nodes)
        tracked = TrackedClient(create, defaults | options)
        self._clients.add(tracked)
        client: Client = tracked.client
        return client

    def flush(self) -> None:
        """Delete all keys, including those on replicas."""
        from clusterboot.testing.flush import flush

        names = self._running_names()
        with hints_for(self.topology):
            self._run(lambda fleet, _deadline: flush(fleet, names))

    def close(self) -> None:
        """Close every client."""
        for tracked in list(self._clients):
            tracked.close()

    def primary_of(self, key: Key, *, timeout: float | None = None) -> str:
        """Return a key's primary. If it is down and the nodes will replace it, wait for the new primary."""
        return self._apply("primary-of", key, timeout=timeout)

    def failover(self, key: Key, *, timeout: float | None = None) -> str:
        """Make a replica take over a key's shard, and return that node. The old primary may be up or down."""
        return self._apply("failover", key, timeout=timeout)

    def move_slot(self, key: Key, to: str | None = None, *, timeout: float | None = None) -> str:
        """Move a key's slot to another primary, and return that node. Clients get MOVED."""
        return self._apply("move", key, to, timeout=timeout)

    @contextmanager
    def migrating(self, key: Key, to: str | None = None, *, timeout: float | None = None) -> Iterator[str]:
        """Keep a key's slot half moved, with this key on the target, which is yielded. Clients get ASK.

        The move is finished when the block ends. But if the block has brought a node down, the slot stays
        half moved until `heal` is called.
        """
        target = self._apply("half-move", key, to, timeout=timeout)
        pid = os.getpid()

        def finish_move() -> None:
            if os.getpid() == pid:  # a forked child leaves the block too when it exits
                self._apply("move", key, target, timeout=timeout)

        try:
            yield target
        except GeneratorExit:  # the block was abandoned: do not finish the move, as the cluster may be gone
            raise
        except BaseException:
            with suppress(ClusterbootError):  # the block's own error matters more
                finish_move()
            raise
        with suppress(Refused):  # raised if a node is down, which leaves the move to `heal`
            finish_move()

    def kill(self, node: str, *, timeout: float | None = None) -> None:
        """Kill a node's server."""
        self._apply("kill", node, timeout=timeout)

    def restart(self, node: str, *, timeout: float | None = None) -> None:
        """Start a node's server again. If the server is still running, kill it first."""
        self._apply("restart", node, timeout=timeout)

    def pause(self, node: str, *, timeout: float | None = None) -> None:
        """Suspend a node's server. Its connections stay open, and get no replies."""
        self._apply("pause", node, timeout=timeout)

    def resume(self, node: str, *, timeout: float | None = None) -> None:
        """Let a paused server continue."""
        self._apply("resume", node, timeout=timeout)

    def heal(self, *, timeout: float | None = None) -> None:
        """Return once every server runs, no slot is open, and the cluster is Ready."""
        self._apply("heal", subject="", timeout=timeout)  # healing applies to no particular key or node

    @property
    def _is_throwaway(self) -> bool:
        return bool(self.environment)  # only a throwaway cluster has an environment

    def _apply(
        self, verb: str, subject: object, to: str | None = None, *, timeout: float | None = None
    ) -> str:
        """Apply a fault to a key or node. Return the node address in its result, or "" if there is none."""
        from clusterboot.local.own_servers import own_servers
        from clusterboot.testing.faults.fault import Fault, apply_fault

        file = self.topology
        with hints_for(file, CLUSTER_METHODS):
            if not self._is_throwaway:
                message = "faults are refused on the cluster of redis_cluster_topology."
                hint = "remove that option, so that the fixtures start a cluster of their own"
                raise Refused.of("not-a-test-cluster", message, hint=hint)
            own_servers(file, self._topology, self._credentials)  # raises if the cluster was removed
            text = subject.decode(errors="surrogateescape") if isinstance(subject, bytes) else subject
            if not isinstance(text, str) or not isinstance(to, str | None):
                raise usage_error("a key or a node must be a string.", "for a node, use an entry of .nodes")
            fault = Fault(verb, subject=text, to=to)
            work = partial(apply_fault, fault, file, self._topology, self._credentials)
            result = self._run(work, timeout)
            return result.address or ""

    def _run(self, work: Callable[[Asker, Deadline], Awaitable[T]], timeout: float | None = None) -> T:
        from clusterboot.api.blocking import run_blocking

        limits = time_limits(self._timeout if timeout is None else timeout)
        deadline = Deadline(limits.seconds_for(self._topology))
        access = Access(self._topology, self._credentials, deadline)

        def work_with_deadline(fleet: Asker) -> Awaitable[T]:
            return work(fleet, deadline)

        return run_blocking(access.with_fleet(work_with_deadline, on_exchange=None))

    def _running_names(self) -> list[str]:
        """Return the names of the nodes that are not known to be stopped or paused.

        Paused nodes are left out because a new client would hang on them.
        """
        from clusterboot.local.own_servers import own_servers, running_names

        if not self._is_throwaway:  # the state of its servers is unknown
            return list(self._topology.names)
        file = self.topology
        with hints_for(file):
            servers = own_servers(file, self._topology, self._credentials)
        return running_names(servers)

    def _tls_options(self, tls: Tls, address: str, options: Mapping[str, Any]) -> dict[str, Any]:
        from clusterboot.wire.tls import tls_context

        caller_sets_tls_options = any(name.startswith("ssl") for name in options)
        # In a throwaway cluster, the server name is not the user's demand. It was read from the certificate.
        demands_name = tls.server_name is not None and not self._is_throwaway
        needs_our_context = demands_name or tls.min_version is not None
        if caller_sets_tls_options and not needs_our_context:
            # Use redis-py's own TLS options, so that the caller can override them, for example with another
            # user's certificate.
            return {
                "ssl": True,
                "ssl_ca_certs": str(tls.ca) if tls.ca else None,
                "ssl_certfile": str(tls.cert) if tls.cert else None,
                "ssl_keyfile": str(tls.key) if tls.key else None,
                "ssl_cert_reqs": "required" if tls.verify else "none",
                "ssl_check_hostname": tls.verify and tls.server_name is None,
            }
        # Use our own SSL context, because redis-py's options fall short. redis-py verifies certificates only
        # against the address, and its cluster client ignores the TLS version. Since Python 3.13, redis-py's
        # context also rejects some certificates that `up` accepts, such as a CA without keyUsage.
        self._tls_context = self._tls_context or tls_context(tls)
        # Pass a URL too, because redis-py ignores the connection pool class without a URL.
        pool_class = _tls_pool_class(self._tls_context, tls.server_name)
        return {"url": f"rediss://{address}", "connection_pool_class": pool_class}


def _tls_pool_class(context: SSLContext, server_name: str | None) -> type[ConnectionPool]:
    """Return a connection pool class that uses this TLS context and expects this name in certificates."""
    from redis import connection

    class Connection(connection.SSLConnection):
        # Overrides the method in which redis-py builds a context of its own.
        def _wrap_socket_with_ssl(self, sock: Any) -> Any:
            return context.wrap_socket(sock, server_hostname=server_name or self.host)

    class Pool(connection.ConnectionPool):
        def __init__(self, **options: Any) -> None:
            options["connection_class"] = Connection
            super().__init__(**options)

    return Pool
