"""The pytest plugin: a real cluster for the session, and the same cluster emptied for each test.

    def test_orders(clean_redis_cluster):
        client = clean_redis_cluster.client(decode_responses=True)
        client.set("order:1", "tea")

The cluster starts with the first test that uses it. Each pytest-xdist worker gets its own cluster. But if a
topology file names a running cluster, the workers share that cluster and take turns. For the cluster of
`clusterboot run`, see `api/under_run`.

This module imports the rest of the package only inside its functions. The reason is that pytest imports this
module on every run, wherever clusterboot is installed.
"""

from __future__ import annotations

import os
import sys
import warnings
from collections.abc import Generator, Iterator, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from importlib.machinery import ModuleSpec, PathFinder
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import pytest

if TYPE_CHECKING:
    from clusterboot.api.cluster import RedisCluster
    from clusterboot.api.fixture import FixtureLock, FixtureOptions
    from clusterboot.api.server_logs import Recording

# Each option's metavar and help text, by name.
_OPTIONS = {
    "primaries": ("N", "number of primaries in the throwaway cluster (default: 3)"),
    "replicas": ("N", "replicas per primary (default: 1)"),
    "server": ("PATH", "the server binary to start: a path, or a name on PATH"),
    "topology": ("FILE", "use the running cluster in this topology file instead of starting one"),
    "password_env": ("NAME", "require the password in this environment variable"),
    "password_file": ("FILE", "require the password in this file"),
    "tls_ca": ("FILE", "use TLS, with your own CA"),
    "tls_cert": ("FILE", "the servers' certificate, from that CA"),
    "tls_key": ("FILE", "the private key of that certificate"),
    "timeout": ("SECONDS", "timeout for starting the cluster, and for each fault (default: 60)"),
}
_FLAGS = {"tls": "use TLS, with new certificates", "auth": "require a random password"}
_CONFIG_HELP = "a setting for all servers, as NAME=VALUE; can be repeated"
# `run` sets these, and so do jobs that pass on the outputs of the GitHub Action.
_CLUSTER_VARIABLES = ("CLUSTERBOOT_TOPOLOGY", "CLUSTERBOOT_NODES", "CLUSTERBOOT_URL", "REDIS_CLUSTER_NODES")
# What `getini` raises for a value of the wrong type. UsageError has replaced the others in pytest 9.2.
_WRONG_TYPE = (TypeError, ValueError, pytest.UsageError)
# A section's title is "Captured", this key and the phase. It begins with "log", so that --show-capture and
# junit_logging treat the section like Python's logging.
_LOG_SECTION = "log of cluster"


class _PlainFinder:
    """Imports clusterboot's modules in the usual way, from the bytecode that pip has written.

    pytest rewrites the asserts of any package that has a plugin. In a new environment, it would spend seconds
    on compiling our modules again.
    """

    @staticmethod
    def find_spec(name: str, path: Sequence[str] | None, target: object = None) -> ModuleSpec | None:
        # Check the directory too, because with --import-mode=importlib, the user's tests may have such names.
        if name.startswith("clusterboot.") and path and Path(path[0]).is_relative_to(Path(__file__).parent):
            return PathFinder.find_spec(name, path)
        return None


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the plugin's command-line options and ini settings, and put `_PlainFinder` before pytest's finder.

    This is the only hook that is certain to run before a conftest.py imports clusterboot.
    """
    if _PlainFinder in sys.meta_path:  # from an earlier run in this process
        sys.meta_path.remove(_PlainFinder)
    sys.meta_path.insert(0, _PlainFinder)
    group = parser.getgroup("clusterboot", "a Redis or Valkey Cluster for tests")
    for name, (metavar, text) in _OPTIONS.items():
        option = f"--redis-cluster-{name}".replace("_", "-")
        group.addoption(option, metavar=metavar, default=None, help=text)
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
_ENVIRONMENT = pytest.StashKey[dict[str, str]]()
_NOTE = pytest.StashKey[str]()
_RECORDING: pytest.StashKey[Recording] = pytest.StashKey()
_LAST_CLEANED = pytest.StashKey["RedisCluster"]()
# The ID of the last finished test that asked for the cluster.
_LAST_USER = pytest.StashKey[str]()
# Whether the running test asks for a clean cluster, which has not been cleaned yet.
_AWAITS_CLEANING = pytest.StashKey[bool]()


def pytest_configure(config: pytest.Config) -> None:
    """Read the variables that name a cluster, before a test can change them.

    Unlike the hooks of a session, this also runs if a test module loads the plugin.
    """
    variables = {name: os.environ[name] for name in _CLUSTER_VARIABLES if os.environ.get(name)}
    config.stash[_ENVIRONMENT] = variables


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, Any, None]:
    """Add the note about the chosen cluster to a report, and the servers' logs to that of a failure."""
    outcome = yield
    report = outcome.get_result()
    if note := item.config.stash.get(_NOTE, ""):
        report.clusterboot_note = note  # only reports leave an xdist worker
    if recording := item.config.stash.get(_RECORDING, None):
        recording.end_phase(report.when)
        if report.failed:
            for phase, text in recording.take_sections().items():
                report.sections.append((f"Captured {_LOG_SECTION} {phase}", text))
                # Later reports need it too, because JUnit XML takes its output from that of the teardown.
                item.add_report_section(phase, _LOG_SECTION, text)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Say so if tests have used the fixtures, but not the cluster that the environment names."""
    reports = chain.from_iterable(terminalreporter.stats.values())
    for note in sorted({getattr(report, "clusterboot_note", "") for report in reports} - {""}):
        terminalreporter.write_line(note)


@pytest.hookimpl(hookwrapper=True, tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item) -> Iterator[None]:
    """Take turns on a shared cluster, record the servers' logs, and disconnect the test's clients."""
    from clusterboot.api import clients, server_logs

    fixture_names = getattr(item, "fixturenames", ())
    item.config.stash[_AWAITS_CLEANING] = "clean_redis_cluster" in fixture_names
    _wait_for_turn(item)
    test = clients.Owner()
    with clients.owned_by(test), server_logs.recording() as recording:
        item.config.stash[_RECORDING] = recording
        yield  # the test runs here, and may open the session itself
    test.finish()
    clients.disconnect_finished()
    if "redis_cluster" in fixture_names:
        item.config.stash[_LAST_USER] = item.nodeid
    if lock := _session_lock(item.config):
        lock.release()


@pytest.hookimpl(hookwrapper=True)
def pytest_fixture_setup(request: pytest.FixtureRequest) -> Iterator[None]:
    """Give a fixture that outlives the test a working cluster, and let it keep its clients connected."""
    from clusterboot.api import clients

    if request.scope == "function":
        yield
        return
    _clean_early(request.config)
    fixture = clients.Owner()
    request.addfinalizer(fixture.finish)
    with clients.owned_by(fixture):
        yield


def _wait_for_turn(item: pytest.Item) -> None:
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
    from clusterboot.errors import ClusterbootError

    if lock := _session_lock(request.config):
        lock.acquire(exclusive=True)
    try:
        _clean(redis_cluster, request.config)
    except ClusterbootError as error:
        raise pytest.fail.Exception(
            f"the cluster cannot be cleaned for this test: {error}", pytrace=False
        ) from None
    return redis_cluster


def _clean_early(config: pytest.Config) -> None:
    """Clean a throwaway cluster for the wider fixtures, which pytest sets up before `clean_redis_cluster`.

    If such a fixture failed on a broken cluster, so would all tests that use it.
    """
    session = config.stash.get(_SESSION, None)
    # There is no session if the suite has replaced the fixture `redis_cluster`.
    cluster = session.cluster if session else config.stash.get(_LAST_CLEANED, None)
    if cluster is None or not cluster.environment or not config.stash.get(_AWAITS_CLEANING, False):
        return
    from clusterboot.errors import ClusterbootError

    with suppress(ClusterbootError):  # `clean_redis_cluster` reports it
        _clean(cluster, config)


def _clean(cluster: RedisCluster, config: pytest.Config) -> None:
    from clusterboot.api.fixture import clean

    config.stash[_AWAITS_CLEANING] = False
    config.stash[_LAST_CLEANED] = cluster
    if notice := clean(cluster):
        _warn(config, "clean_redis_cluster", notice)


def _warn(config: pytest.Config, fixture: str, notice: str) -> None:
    # Record a warning without raising it, so that "-W error" does not fail an innocent test. pytest prints
    # equal warnings once, even if they come from several workers, below the names of their tests.
    warning = warnings.WarningMessage(UserWarning(notice), UserWarning, fixture, lineno=0)
    test_id = config.stash.get(_LAST_USER, "")
    arguments = {"warning_message": warning, "when": "runtest", "nodeid": test_id, "location": None}
    config.hook.pytest_warning_recorded.call_historic(kwargs=arguments)


def _open_session(config: pytest.Config) -> _Session:
    """Start or find the session's cluster. Later calls return the same one."""
    if _SESSION in config.stash:
        return config.stash[_SESSION]
    from clusterboot.api.fixture import ready_cluster
    from clusterboot.api.under_run import choose
    from clusterboot.errors import ClusterbootError

    with ExitStack() as stack:
        try:
            options = _read_options(config)
            environment = config.stash[_ENVIRONMENT]
            is_worker = hasattr(config, "workerinput")  # set by pytest-xdist
            choice = choose(environment, options.server_options, options.topology, stack, is_worker=is_worker)
            config.stash[_NOTE] = choice.note
            warn = partial(_warn, config, "redis_cluster")
            cluster, lock = stack.enter_context(ready_cluster(options, choice, warn))
            session_stack = stack.pop_all()  # so that the cluster outlives this block
            config.stash[_SESSION] = _Session(cluster=cluster, reason="", lock=lock, stack=session_stack)
        except ClusterbootError as error:
            # Store the failure too, so that later calls do not try again.
            config.stash[_SESSION] = _Session(cluster=None, reason=str(error), lock=None, stack=stack)
    return config.stash[_SESSION]


def _read_options(config: pytest.Config) -> FixtureOptions:
    from clusterboot.api.fixture import FixtureOptions, SecurityOptions
    from clusterboot.errors import usage_error

    try:
        tls = config.getoption("redis_cluster_tls") or config.getini("redis_cluster_tls")
        auth = config.getoption("redis_cluster_auth") or config.getini("redis_cluster_auth")
    except _WRONG_TYPE:
        message = "redis_cluster_tls and redis_cluster_auth must be true or false."
        raise usage_error(message, "correct the setting") from None
    try:
        settings = config.getini("redis_cluster_config")
    except _WRONG_TYPE:
        message = "redis_cluster_config must be a list of strings."
        raise usage_error(message, 'use a form such as ["maxmemory=64mb"]') from None
    security = SecurityOptions(
        tls=tls,
        auth=auth,
        password_env=_option(config, "password_env"),
        password_file=_file_option(config, "password_file"),
        tls_ca=_file_option(config, "tls_ca"),
        tls_cert=_file_option(config, "tls_cert"),
        tls_key=_file_option(config, "tls_key"),
    )
    return FixtureOptions(
        primaries=_option(config, "primaries"),
        replicas=_option(config, "replicas"),
        server=_path_option(config, "server"),
        topology=_path_option(config, "topology"),
        config=(*settings, *config.getoption("redis_cluster_config")),
        security=security,
        timeout=_option(config, "timeout"),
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
        value = _setting_text(config, f"redis_cluster_{name}")
    return value or None


def _setting_text(config: pytest.Config, name: str) -> str | None:
    """Return a setting as text, even if it is a number in one of pytest 9's tables with TOML types.

    Before 9.2, pytest cannot declare a setting that takes both 3 and "3".
    """
    try:
        text: str | None = config.getini(name)
    except _WRONG_TYPE:
        import tomllib

        assert config.inipath is not None, "only a file has types"
        document = tomllib.loads(config.inipath.read_text(encoding="utf-8"))
        table = document.get("pytest") or document["tool"]["pytest"]  # in pytest.toml, or in pyproject.toml
        return str(table[name])
    return text


def _file_option(config: pytest.Config, name: str) -> Path | None:
    path = _path_option(config, name)
    return None if path is None else Path(path)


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
