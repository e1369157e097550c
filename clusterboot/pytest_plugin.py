"""The pytest plugin: a real cluster for the session, and the same cluster emptied for each test.

    def test_orders(clean_redis_cluster):
        client = clean_redis_cluster.client(decode_responses=True)
        client.set("order:1", "tea")

The cluster starts with the first test that uses it. Each pytest-xdist worker gets its own cluster. But if a
topology file names a running cluster, the workers share that cluster and take turns.

This module imports the rest of the package only inside its functions. The reason is that pytest imports this
module on every run, wherever clusterboot is installed.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import ExitStack
from typing import TYPE_CHECKING, NamedTuple

import pytest

if TYPE_CHECKING:
    from pathlib import Path

    from clusterboot.api.cluster import RedisCluster as RedisCluster
    from clusterboot.api.fixture import FixtureLock, FixtureOptions

# Each option's metavar and help text, by name.
_OPTIONS = {
    "primaries": ("N", "number of primaries in the throwaway cluster (default: 3)"),
    "replicas": ("N", "replicas per primary (default: 1)"),
    "server": ("PATH", "the server binary to start: a path, or a name on PATH"),
    "topology": ("FILE", "use the running cluster in this topology file instead of starting one"),
}
_FLAGS = {"tls": "use TLS, with new certificates", "auth": "require a random password"}
_CONFIG_HELP = "a setting for all servers, as NAME=VALUE; can be repeated"


def __getattr__(name: str) -> object:
    """Import `RedisCluster`, the type of the fixtures, only when a test asks for it."""
    if name != "RedisCluster":
        raise AttributeError(name)
    from clusterboot.api.cluster import RedisCluster

    return RedisCluster


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the plugin's command-line options and ini settings."""
    group = parser.getgroup("clusterboot", "a Redis or Valkey Cluster for tests")
    for name, (metavar, text) in _OPTIONS.items():
        group.addoption(f"--redis-cluster-{name}", metavar=metavar, default=None, help=text)
        parser.addini(f"redis_cluster_{name}", text, default=None)
    for name, text in _FLAGS.items():
        group.addoption(f"--redis-cluster-{name}", action="store_true", help=text)
        parser.addini(f"redis_cluster_{name}", text, type="bool", default=False)
    group.addoption("--redis-cluster-config", metavar="K=V", action="append", default=[], help=_CONFIG_HELP)
    parser.addini("redis_cluster_config", _CONFIG_HELP, type="linelist")


class _Session(NamedTuple):
    """The session's cluster, or the `reason` why there is none.

    `lock` is the lock on a shared cluster. Closing `stack` stops a throwaway cluster, or disconnects from a
    shared one.
    """

    cluster: RedisCluster | None
    reason: str
    lock: FixtureLock | None
    stack: ExitStack


_SESSION = pytest.StashKey[_Session]()


@pytest.hookimpl(hookwrapper=True, tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item) -> Iterator[None]:
    """Lock a shared cluster before the test starts, so that waiting does not use up the test's timeout."""
    fixture_names = getattr(item, "fixturenames", ())
    # Do not open the session for a test with a skip mark. A skipped test needs no cluster, and it may be
    # skipped because the cluster is missing.
    has_skip_mark = any(mark.name in ("skip", "skipif") for mark in item.iter_markers())
    needs_cluster = "redis_cluster" in fixture_names and not has_skip_mark
    if needs_cluster and _option(item.config, "topology"):  # only a cluster from a topology file is shared
        _open_session(item.config)
    if lock := _session_lock(item.config):
        empties_cluster = "clean_redis_cluster" in fixture_names
        # A test that takes `request` may use the cluster too, because `request` can fetch any fixture.
        may_use_cluster = "redis_cluster" in fixture_names or "request" in fixture_names
        if empties_cluster or may_use_cluster:
            # pytest-xdist workers have no terminal, so they wait for the lock without a notice.
            terminal = item.config.pluginmanager.get_plugin("terminalreporter")
            notify = terminal.write_line if terminal else None
            lock.acquire(exclusive=empties_cluster, notify=notify)
    yield  # the test runs here, and may open the session itself
    if lock := _session_lock(item.config):
        lock.release()


@pytest.fixture(scope="session")
def redis_cluster(request: pytest.FixtureRequest) -> Iterator[RedisCluster]:
    """A real, Ready cluster for the whole session: .nodes, .url, .client(), .failover() and more."""
    session = _open_session(request.config)
    with session.stack:
        if session.cluster is None:
            pytest.fail(f"no cluster is available for this test: {session.reason}", pytrace=False)
        if session.lock:  # usually, `pytest_runtest_protocol` has already acquired it
            session.lock.acquire(exclusive=False)
        yield session.cluster
        del request.config.stash[_SESSION]  # so that no hook uses the session once its stack is closed


@pytest.fixture
def clean_redis_cluster(redis_cluster: RedisCluster, request: pytest.FixtureRequest) -> RedisCluster:
    """The same cluster, healed and emptied with FLUSHALL before each test that uses it."""
    from clusterboot.api.fixture import clean
    from clusterboot.errors import ClusterbootError

    if lock := _session_lock(request.config):
        lock.acquire(exclusive=True)
    try:
        clean(redis_cluster)
    except ClusterbootError as error:
        raise pytest.fail.Exception(
            f"the cluster cannot be cleaned for this test: {error}", pytrace=False
        ) from None
    return redis_cluster


def _open_session(config: pytest.Config) -> _Session:
    """Start or find the session's cluster. Later calls return the same one."""
    if _SESSION in config.stash:
        return config.stash[_SESSION]
    from clusterboot.api.fixture import ready_cluster
    from clusterboot.errors import ClusterbootError

    with ExitStack() as stack:
        try:
            options = _read_options(config)
            cluster, lock = stack.enter_context(ready_cluster(options))
            session_stack = stack.pop_all()  # so that the cluster outlives this block
            config.stash[_SESSION] = _Session(cluster=cluster, reason="", lock=lock, stack=session_stack)
        except ClusterbootError as error:
            # Store the failure too, so that later calls do not try again. `stack` is empty here.
            config.stash[_SESSION] = _Session(cluster=None, reason=str(error), lock=None, stack=stack)
    return config.stash[_SESSION]


def _read_options(config: pytest.Config) -> FixtureOptions:
    from clusterboot.api.fixture import FixtureOptions
    from clusterboot.errors import usage_error

    try:
        tls = config.getoption("redis_cluster_tls") or config.getini("redis_cluster_tls")
        auth = config.getoption("redis_cluster_auth") or config.getini("redis_cluster_auth")
    except (ValueError, TypeError):
        message = "redis_cluster_tls and redis_cluster_auth must be true or false."
        raise usage_error(message, "correct the setting") from None
    return FixtureOptions(
        primaries=_option(config, "primaries"),
        replicas=_option(config, "replicas"),
        server=_path_option(config, "server"),
        topology=_path_option(config, "topology"),
        config=(*config.getini("redis_cluster_config"), *config.getoption("redis_cluster_config")),
        tls=tls,
        auth=auth,
        directories=(_ini_directory(config), config.invocation_params.dir),
    )


def _ini_directory(config: pytest.Config) -> Path:
    return config.inipath.parent if config.inipath else config.rootpath


def _session_lock(config: pytest.Config) -> FixtureLock | None:
    session = config.stash.get(_SESSION, None)
    return session.lock if session else None


def _option(config: pytest.Config, name: str) -> str | None:
    """Return an option from the command line or else the ini file, or None if it is unset or empty."""
    value = config.getoption(f"redis_cluster_{name}")
    if value is None:
        value = config.getini(f"redis_cluster_{name}")
    return value or None


def _path_option(config: pytest.Config, name: str) -> str | None:
    """Return an option's value as an absolute path, or as a bare name to look up on PATH.

    A relative path is looked up in three directories, and the first match is used. For an option on the
    command line, the order is the current directory, pytest's root directory, and the ini file's directory.
    For an option in the ini file, the order is reversed. If the path exists in none of these directories, it
    is resolved against the first.
    """
    text = _option(config, name)
    if text is None:
        return None
    is_name_on_path = name == "server" and os.sep not in text
    if is_name_on_path:
        return text
    current_dir = config.invocation_params.dir
    root = config.rootpath
    ini_dir = _ini_directory(config)
    value = config.getoption(f"redis_cluster_{name}")
    # pytest reports the ini file's `addopts` as if they were on the command line. So look for the value there
    # too, as a part of a word such as --option=value.
    is_from_ini = value is None or any(value in word for word in config.getini("addopts"))
    directories = (ini_dir, root, current_dir) if is_from_ini else (current_dir, root, ini_dir)
    # Avoid Path.expanduser, which may raise.
    paths = [directory / os.path.expanduser(text) for directory in directories]  # noqa: PTH111
    existing = [path for path in paths if os.access(path, os.F_OK)]
    path = existing[0] if existing else paths[0]
    # Resolve only the directory, so that a file that is a symlink keeps its own name.
    return str(path.parent.resolve() / path.name)
