"""The functions of the API. Modules are imported late, so that a throwaway cluster's servers start first."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from clusterboot import render
from clusterboot.api import server_logs
from clusterboot.api.arguments import optional_path, setting_lines, time_limits
from clusterboot.api.cluster import RedisCluster
from clusterboot.api.errors import hints_for
from clusterboot.api.results import StatusResult, UpResult, from_document
from clusterboot.base.option_names import PYTHON, OptionNames
from clusterboot.errors import usage_error
from clusterboot.runner.access import load_access

if TYPE_CHECKING:
    from clusterboot.api.cleaner import Cleaner
    from clusterboot.local.settings import Setting
    from clusterboot.testing.security import SecurityOptions
    from clusterboot.testing.throwaway import ThrowawayCluster

SettingValue = str | int | float | bool | os.PathLike[str]


def up(
    topology: str | os.PathLike[str],
    *,
    rebalance: bool = False,
    dry_run: bool = False,
    accept: str | Iterable[str] | None = None,
    wait: float = 0,
    timeout: float | None = None,
) -> UpResult:
    """Make the nodes of a topology file into a Ready cluster, like `clusterboot up`.

    Raises ClusterbootError if the cluster does not become Ready.
    """
    from clusterboot.api.blocking import run_blocking
    from clusterboot.runner.accepted_codes import checked_codes
    from clusterboot.runner.up import check_rebalance, new_job, run_up

    file = _as_file(topology)
    with hints_for(file):
        limits = time_limits(wait=wait, timeout=timeout)
        is_one_code = isinstance(accept, str) or not isinstance(accept, Iterable | None)
        codes = checked_codes([str(accept)] if is_one_code else [str(code) for code in accept or ()])
        check = check_rebalance if rebalance else None
        access = load_access(file, limits, check=check)
        job = new_job(access, limits, rebalance=rebalance, dry_run=dry_run)
        result = run_blocking(run_up(job._replace(accepted_codes=codes)))
        return from_document(UpResult, render.json.up(result))


def status(
    topology: str | os.PathLike[str], *, wait: float = 0, timeout: float | None = None
) -> StatusResult:
    """Report whether the cluster of a topology file is Ready and, if not, why, like `clusterboot status`.

    Changes nothing. Raises ClusterbootError only if the file, a password or a certificate is unusable.
    """
    from clusterboot.api.blocking import run_blocking
    from clusterboot.runner.status import StatusReader

    file = _as_file(topology)
    with hints_for(file):
        limits = time_limits(wait=wait, timeout=timeout)
        access = load_access(file, limits)
        reader = StatusReader(access)
        seconds = access.deadline.remaining()
        result = run_blocking(reader.connect_and_look(seconds, wait=wait))
        return from_document(StatusResult, render.json.status(result))


def _as_file(topology: object) -> Path:
    with hints_for(None):
        if not isinstance(topology, str | os.PathLike):
            raise usage_error(
                "topology must be the path of a file.", "for a test cluster, pass its .topology"
            )
    return Path(topology)


def throwaway_cluster(
    primaries: int = 3,
    replicas: int = 1,
    server: str | os.PathLike[str] | None = None,
    settings: Mapping[str, SettingValue | Sequence[SettingValue]] | None = None,
    tls: bool = False,
    auth: bool = False,
    port: int | None = None,
    *,
    password_env: str | None = None,
    password_file: str | os.PathLike[str] | None = None,
    tls_ca: str | os.PathLike[str] | None = None,
    tls_cert: str | os.PathLike[str] | None = None,
    tls_key: str | os.PathLike[str] | None = None,
    timeout: float | None = None,
) -> AbstractContextManager[RedisCluster]:
    """Return a context manager that starts a Ready cluster on this machine, and removes it afterward.

    `replicas` is the number of replicas per primary. `server` is the server binary, as a path or a name on
    PATH. `settings` maps redis.conf settings to their values; give a list of values to repeat a setting.
    `tls` turns on TLS with new certificates, and `auth` sets a random password. If `port` is given, the nodes
    use consecutive ports that start there. Otherwise they use any free ports.

    For a password of your own, name its variable in `password_env` or its file in `password_file`. For your
    own certificates, give `tls_ca`, `tls_cert` and `tls_key`. `timeout` is the limit in seconds for starting
    the cluster, and the default for each fault. Raises ClusterbootError.
    """
    from clusterboot.testing.security import SecurityOptions

    with hints_for(None):
        numbers = {"primaries": primaries, "replicas": replicas}
        if port is not None:
            numbers["port"] = port
        for name, number in numbers.items():
            if type(number) is not int:  # `isinstance` would accept a bool
                raise usage_error(f"{name} must be a whole number.", "pass an int")
        if tls not in (True, False) or auth not in (True, False):
            hint = "pass True for new ones; for your own, use password_env, or tls_ca, tls_cert and tls_key"
            raise usage_error("tls and auth must be True or False.", hint)
        lines = [] if settings is None else list(setting_lines(settings))
        limits = time_limits(timeout)
        optional_path("server", server)  # only to check it, because a Path would lose a leading "./"
        security = SecurityOptions(
            tls=tls,
            auth=auth,
            password_env=None if password_env is None else str(password_env),
            password_file=optional_path("password_file", password_file),
            tls_ca=optional_path("tls_ca", tls_ca),
            tls_cert=optional_path("tls_cert", tls_cert),
            tls_key=optional_path("tls_key", tls_key),
        )
    server_text = None if server is None else os.fspath(server)

    @contextmanager
    def running() -> Iterator[RedisCluster]:
        with hints_for(None):
            servers = plan_cluster(primaries, replicas, server_text, lines, security, limits.timeout, port)
        with start_cluster(servers, PYTHON) as cluster:
            yield cluster

    return running()


def plan_cluster(
    primaries: int,
    replicas: int,
    server: str | None,
    settings: Iterable[Setting],
    security: SecurityOptions,
    timeout: float | None,
    port: int | None = None,
) -> ThrowawayCluster:
    """Return the cluster for the arguments of `throwaway_cluster`, without starting it."""
    from clusterboot.local.binary import find_server
    from clusterboot.local.settings import with_module_paths
    from clusterboot.testing.throwaway import ThrowawayCluster, new_topology, server_settings

    topology = new_topology(primaries, replicas)  # its ports are only placeholders
    checked_settings = server_settings(defaults=(), overrides=settings)
    working_directory = Path()
    return ThrowawayCluster(
        topology=topology,
        binary=find_server(server, option="--server PATH"),
        settings=with_module_paths(checked_settings, [working_directory]),
        security=security,
        timeout=timeout,
        first_port=port,
    )


@contextmanager
def start_cluster(
    servers: ThrowawayCluster,
    options: OptionNames,
    keep_logs: Callable[[ThrowawayCluster], None] = lambda servers: None,
) -> Iterator[RedisCluster]:
    """Yield the cluster once it is Ready, and remove it afterward. Hints name the caller's `options`.

    `keep_logs` is called once the cluster is Ready, and before it is removed, even if it never was Ready.
    """
    stack = ExitStack()
    try:
        with hints_for(None, options):
            stack.enter_context(servers)
            stack.callback(keep_logs, servers)
            cleaner = _form(servers)
            keep_logs(servers)
        with open_cluster(servers, cleaner) as cluster:
            yield cluster
    finally:
        with hints_for(None, options):
            stack.close()


def _form(servers: ThrowawayCluster) -> Cleaner:
    """Form the cluster of servers that are starting, and return its cleaner."""
    try:
        servers.wait()
        # Import these only after the servers have started, so that the imports do not delay them.
        from clusterboot.api.blocking import run_blocking
        from clusterboot.api.cleaner import Cleaner

        run_blocking(servers.form())
        return Cleaner(servers)
    except BaseException:  # pytest-timeout does not raise an Exception
        server_logs.record_failed_start(servers.servers)
        raise


@contextmanager
def open_cluster(servers: ThrowawayCluster, cleaner: Cleaner) -> Iterator[RedisCluster]:
    """Yield the public object for a formed throwaway cluster, and close its clients afterward."""
    from clusterboot.api.cleaner import CLEANERS

    cluster = RedisCluster(
        servers.file,
        servers.real_topology,
        servers.credentials,
        url=servers.url,
        environment=servers.environment,
        timeout=servers.timeout,
    )
    CLEANERS[servers.file] = cleaner
    try:
        with server_logs.followed(servers.servers), closing(cluster):
            yield cluster
    finally:
        del CLEANERS[servers.file]
