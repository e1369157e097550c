"""The functions of the API. Modules are imported late, so that a throwaway cluster's servers start first."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from math import inf
from pathlib import Path
from typing import TYPE_CHECKING

from clusterboot import render
from clusterboot.api.cluster import RedisCluster
from clusterboot.api.results import StatusResult, UpResult, from_document, hints_for
from clusterboot.base.passwords import mask_password
from clusterboot.base.wording import join_words
from clusterboot.errors import OutOfTime, usage_error
from clusterboot.runner.access import TimeLimits, load_access
from clusterboot.topology import REPEATABLE_SETTINGS

if TYPE_CHECKING:
    from clusterboot.local.settings import Setting

SettingValue = str | int | float | bool | os.PathLike[str]


def up(
    topology: str | os.PathLike[str],
    *,
    rebalance: bool = False,
    dry_run: bool = False,
    wait: float = 0,
    timeout: float | None = None,
) -> UpResult:
    """Make the nodes of a topology file into a Ready cluster, like `clusterboot up`.

    Raises ClusterbootError if the cluster does not become Ready.
    """
    from clusterboot.api.blocking import run_blocking
    from clusterboot.runner.up import check_rebalance, new_job, run_up

    file = _as_file(topology)
    with hints_for(file):
        limits = _time_limits(wait=wait, timeout=timeout)
        check = check_rebalance if rebalance else None
        access = load_access(file, limits, check=check)
        job = new_job(access, limits, rebalance=rebalance, dry_run=dry_run)
        result = run_blocking(run_up(job))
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
        limits = _time_limits(wait=wait, timeout=timeout)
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


def _time_limits(wait: object, timeout: object) -> TimeLimits:
    if not (isinstance(wait, int | float) and 0 <= wait < inf):
        raise usage_error("wait must be a number of seconds, 0 or more.", "use a number such as 30")
    if timeout is None:
        return TimeLimits(wait=wait)
    if not (isinstance(timeout, int | float) and 0 < timeout < inf):
        raise usage_error("timeout must be a number of seconds above 0.", "use a number such as 60, or None")
    return TimeLimits(timeout=timeout, wait=wait)


def throwaway_cluster(
    primaries: int = 3,
    replicas: int = 1,
    server: str | os.PathLike[str] | None = None,
    settings: Mapping[str, SettingValue | Sequence[SettingValue]] | None = None,
    tls: bool = False,
    auth: bool = False,
    port: int | None = None,
) -> AbstractContextManager[RedisCluster]:
    """Return a context manager that starts a Ready cluster on this machine, and removes it afterward.

    `replicas` is the number of replicas per primary. `server` is the server binary, as a path or a name on
    PATH. `settings` maps redis.conf settings to their values; give a list of values to repeat a setting.
    `tls` turns on TLS with new certificates, and `auth` sets a random password. If `port` is given, the nodes
    use consecutive ports that start there. Otherwise they use any free ports. Raises ClusterbootError.
    """
    with hints_for(None):
        numbers = {"primaries": primaries, "replicas": replicas}
        if port is not None:
            numbers["port"] = port
        for name, number in numbers.items():
            if type(number) is not int:  # `isinstance` would accept a bool
                raise usage_error(f"{name} must be a whole number.", "pass an int")
        if tls not in (True, False) or auth not in (True, False):
            hint = "pass True; the password and the certificates are then in .environment"
            raise usage_error("tls and auth must be True or False.", hint)
        setting_lines = [] if settings is None else list(_setting_lines(settings))
    server_text = None if server is None else os.fspath(server)
    return start_cluster(
        primaries=primaries,
        replicas=replicas,
        server=server_text,
        settings=setting_lines,
        tls=tls,
        auth=auth,
        port=port,
        option="server=PATH",  # only for hints
    )


def _setting_lines(settings: object) -> Iterator[Setting]:
    if not isinstance(settings, Mapping):
        raise usage_error("settings must be a mapping.", "use a form such as {'maxmemory': '64mb'}")
    for name, given in settings.items():
        values = given if isinstance(given, list | tuple) else [given]
        if len(values) > 1 and str(name).lower() not in REPEATABLE_SETTINGS:
            hint = f"give one string; only {join_words(REPEATABLE_SETTINGS)} can be lists"
            raise usage_error(f"the setting {mask_password(str(name))} cannot be repeated.", hint)
        for value in values:
            yield str(name), _setting_text(value)


def _setting_text(value: object) -> str:
    if isinstance(value, bool):
        return "yes" if value else "no"
    return str(value)


@contextmanager
def start_cluster(
    primaries: int,
    replicas: int,
    server: str | None,
    settings: Iterable[Setting],
    *,
    tls: bool,
    auth: bool,
    port: int | None = None,
    option: str,
) -> Iterator[RedisCluster]:
    """Do the work of `throwaway_cluster`. Hints tell the user to choose a server binary with `option`."""
    from clusterboot.local.binary import find_server
    from clusterboot.local.settings import with_module_paths
    from clusterboot.testing.throwaway import ThrowawayCluster, new_topology, server_settings

    with ExitStack() as stack:
        with hints_for(None):
            planned_topology = new_topology(primaries, replicas)  # its ports are only placeholders
            checked_settings = server_settings(defaults=(), overrides=settings)
            binary = find_server(server, option=option)
            working_directory = Path()
            resolved_settings = with_module_paths(checked_settings, [working_directory])
            servers = ThrowawayCluster(
                topology=planned_topology,
                binary=binary,
                settings=resolved_settings,
                tls=tls,
                auth=auth,
                first_port=port,
            )
            stack.enter_context(servers)
            node_count = len(planned_topology.nodes)
            timeout = max(60.0, node_count)  # one second per node, but at least a minute
            servers.wait(timeout)
            # Import this only after the servers have started, so that the import does not delay them.
            from clusterboot.api.blocking import run_blocking

            try:
                up_result = run_blocking(servers.form(timeout))
            except OutOfTime as error:
                headline, *reasons = error.problems
                headline = headline.with_hint("check the settings, or use fewer nodes")
                raise OutOfTime(headline, *reasons) from None
        topology = up_result.topology  # with the real ports
        credential = (None, servers.password)  # no username
        credentials = dict.fromkeys(topology.names, credential)
        cluster = RedisCluster(
            servers.file, topology, credentials, url=servers.url, environment=servers.environment
        )
        with closing(cluster):
            yield cluster
