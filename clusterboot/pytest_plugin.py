"""The pytest plugin: a real cluster for the session, and the same cluster emptied for each test.

    def test_orders(clean_redis_cluster):
        client = clean_redis_cluster.client(decode_responses=True)
        client.set("order:1", "tea")

The cluster starts with the first test that uses it. Each pytest-xdist worker gets its own cluster. But if a
topology file names a running cluster, the workers share it and take turns. Wherever clusterboot is installed,
pytest imports this module on every run, so the rest of the package is imported only inside the fixtures.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any, NamedTuple

import pytest

if TYPE_CHECKING:
    from ssl import SSLContext

    from redis.cluster import RedisCluster as Client
    from redis.connection import ConnectionPool

    from clusterboot.errors import Problem
    from clusterboot.throwaway.fixture import FixtureLock

_OPTIONS = {
    "primaries": ("N", "number of primaries in the throwaway cluster (default: 3)"),
    "replicas": ("N", "replicas per primary (default: 1)"),
    "server": ("PATH", "the server binary to start: a path, or a name on PATH"),
    "topology": ("FILE", "use the running cluster in this topology file instead of starting one"),
}


class RedisCluster:
    """A running cluster. `nodes` lists its nodes as `host:port`, and `url` is the URL of one primary."""

    def __init__(self, nodes: tuple[str, ...], url: str, options: Mapping[str, Any]) -> None:
        """Store the nodes, the URL, and the options that every client gets (credentials, TLS)."""
        self.nodes = nodes
        self.url = url
        self._options = options
        self._clients = ExitStack()

    def __repr__(self) -> str:
        return f"<RedisCluster {self.url} of {len(self.nodes)}>"

    def client(self, **options: Any) -> Client:
        """Return a new redis-py client with these options; it is closed when the session ends."""
        client = self._connect(options)
        self._clients.callback(client.close)
        return client

    def flush(self) -> None:
        """Delete all keys, including those on replicas."""
        # Use a new client, because a test may have caused a failover.
        with self._connect({}) as client:
            for node in client.get_primaries():
                # Use a single connection, because WAIT covers only the writes made on its own connection.
                with client.get_redis_connection(node).client() as primary:
                    primary.flushall()
                    replicas = primary.info("replication")["connected_slaves"]
                    primary.wait(replicas, 5000)

    def close(self) -> None:
        """Close every client."""
        self._clients.close()

    def _connect(self, options: Mapping[str, Any]) -> Client:
        from redis import cluster

        node_class: Any = cluster.ClusterNode  # redis-py leaves it untyped
        parts = (node.rpartition(":") for node in self.nodes)
        nodes = [node_class(host.strip("[]"), int(port)) for host, _, port in parts]
        merged = {**self._options, **options}
        tls, ssl_options = merged.pop("tls", None), merged.pop("ssl_options", None)
        if ssl_options is not None and any(name.startswith("ssl") for name in options):
            merged = {**ssl_options, **merged}
        elif tls is not None:
            # redis-py uses the connection pool class only with a URL.
            merged |= {"url": self.url, "connection_pool_class": _tls_pool_class(*tls)}
        return cluster.RedisCluster(startup_nodes=nodes, **merged)


def _tls_pool_class(context: SSLContext, server_name: str | None) -> type[ConnectionPool]:
    """Return a connection pool class that uses this TLS context and expects this name in certificates."""
    from redis import connection

    class Connection(connection.SSLConnection):
        def _wrap_socket_with_ssl(self, sock: Any) -> Any:
            return context.wrap_socket(sock, server_hostname=server_name or self.host)

    class Pool(connection.ConnectionPool):
        def __init__(self, **options: Any) -> None:
            super().__init__(**{**options, "connection_class": Connection})

    return Pool


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the plugin's command-line options and ini settings."""
    group = parser.getgroup("clusterboot", "a Redis or Valkey Cluster for tests")
    for name, (metavar, text) in _OPTIONS.items():
        group.addoption(f"--redis-cluster-{name}", metavar=metavar, default=None, help=text)
        parser.addini(f"redis_cluster_{name}", text, default=None)


class _Session(NamedTuple):
    """The session's cluster, or the `reason` why there is none. `lock` is the lock on a shared cluster."""

    cluster: RedisCluster | None
    reason: str
    lock: FixtureLock | None
    stack: ExitStack


_SESSION = pytest.StashKey[_Session]()


@pytest.hookimpl(hookwrapper=True, tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item) -> Iterator[None]:
    """Lock a shared cluster before the test starts, so that waiting does not use up the test's timeout."""
    names = getattr(item, "fixturenames", ())
    # A skipped test needs no cluster, and a missing cluster may be why it is skipped.
    skips = any(mark.name in ("skip", "skipif") for mark in item.iter_markers())
    if "redis_cluster" in names and not skips and _option(item.config, "topology"):
        _open_session(item.config)
    if lock := _session_lock(item.config):
        exclusive = "clean_redis_cluster" in names
        if exclusive or "redis_cluster" in names or "request" in names:  # `request` can fetch any fixture
            # pytest-xdist workers have no terminal.
            screen = item.config.pluginmanager.get_plugin("terminalreporter")
            lock.acquire(exclusive=exclusive, notify=screen and screen.write_line)
    yield
    if lock := _session_lock(item.config):
        lock.release()


@pytest.fixture(scope="session")
def redis_cluster(request: pytest.FixtureRequest) -> Iterator[RedisCluster]:
    """A real, Ready cluster for the whole session: .nodes, .url, .client()."""
    session = _open_session(request.config)
    with session.stack:
        if session.cluster is None:
            pytest.fail(f"no cluster is available for this test: {session.reason}", pytrace=False)
        if session.lock:
            session.lock.acquire(exclusive=False)
        yield session.cluster
        del request.config.stash[_SESSION]


@pytest.fixture
def clean_redis_cluster(redis_cluster: RedisCluster, request: pytest.FixtureRequest) -> RedisCluster:
    """The same cluster, emptied with FLUSHALL before each test that uses it."""
    if lock := _session_lock(request.config):
        lock.acquire(exclusive=True)
    redis_cluster.flush()
    return redis_cluster


def _open_session(config: pytest.Config) -> _Session:
    """Start or find the session's cluster. Later calls return the same one."""
    if _SESSION in config.stash:
        return config.stash[_SESSION]
    from clusterboot.errors import ClusterbootError
    from clusterboot.throwaway import fixture

    chosen = {name: _option(config, name) for name in _OPTIONS}
    chosen |= {name: _path_option(config, name) for name in ("server", "topology")}
    with ExitStack() as stack:
        try:
            nodes, url, options, lock = stack.enter_context(fixture.ready_cluster(**chosen))
            cluster = RedisCluster(nodes, url, options)
            stack.callback(cluster.close)
            config.stash[_SESSION] = _Session(cluster, "", lock, stack.pop_all())
        except ClusterbootError as error:
            reasons = map(_format_problem, error.problems)
            config.stash[_SESSION] = _Session(None, "\n".join(reasons), None, stack)
    return config.stash[_SESSION]


def _format_problem(problem: Problem) -> str:
    """Return a problem as text, with its file location and its hint."""
    message = f"{problem.location}: {problem.message}" if problem.location else problem.message
    return "\n  → ".join(filter(None, (message, problem.advice.replace("\n", "\n    "))))


def _session_lock(config: pytest.Config) -> FixtureLock | None:
    session = config.stash.get(_SESSION, None)
    return session.lock if session else None


def _option(config: pytest.Config, name: str) -> str | None:
    given = config.getoption(f"redis_cluster_{name}")
    return (config.getini(f"redis_cluster_{name}") if given is None else given) or None


def _path_option(config: pytest.Config, name: str) -> str | None:
    """Return an option's value as an absolute path, or as a bare name to look up on PATH.

    A relative path is resolved against the current directory, or against the ini file's directory if it comes
    from that file. If nothing exists there, pytest's root directory is tried next. The last place tried is
    whichever of the current directory and the ini file's directory has not been tried yet.
    """
    text = _option(config, name)
    if text is None or (name == "server" and os.sep not in text):
        return text
    current_dir, root = config.invocation_params.dir, config.rootpath
    ini_dir = config.inipath.parent if config.inipath else root
    given = config.getoption(f"redis_cluster_{name}")
    in_ini = given is None or any(given in word for word in config.getini("addopts"))
    directories = (ini_dir, root, current_dir) if in_ini else (current_dir, root, ini_dir)
    # Avoid Path.expanduser, which may raise.
    paths = [directory / os.path.expanduser(text) for directory in directories]  # noqa: PTH111
    path = next((path for path in paths if os.access(path, os.F_OK)), paths[0])
    return str(path.parent.resolve() / path.name)
