"""The cluster behind the pytest fixture: a throwaway cluster, or the running cluster of a topology file.

On a running cluster, tests in different processes take turns, so that they do not delete each other's keys.
"""

from __future__ import annotations

import asyncio
import fcntl
import os
import tempfile
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, nullcontext, suppress
from math import inf
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from clusterboot.api.cluster import RedisCluster
from clusterboot.api.errors import hints_for
from clusterboot.api.functions import plan_cluster, start_cluster
from clusterboot.api.under_run import Choice, borrow_cluster
from clusterboot.base.command_lines import STATUS
from clusterboot.base.option_names import PYTEST
from clusterboot.errors import error_from, not_ready, usage_error
from clusterboot.local.settings import with_module_paths
from clusterboot.runner.access import Access, TimeLimits, load_access
from clusterboot.testing.security import SecurityOptions as SecurityOptions
from clusterboot.testing.throwaway import ThrowawayCluster, parse_settings

if TYPE_CHECKING:
    from clusterboot.core.results import StatusResult

_STATUS_TIMEOUT = 20.0
# A test that has waited this many seconds for its turn tells the user why it is waiting. The wait can be long
# if another test is in a debugger.
_NOTICE_SECONDS = 3.0


class FixtureOptions(NamedTuple):
    """The plugin's options, as the user wrote them. Modules in `config` are looked for in `directories`."""

    primaries: str | None = None
    replicas: str | None = None
    server: str | None = None
    topology: str | None = None
    config: Sequence[str] = ()
    security: SecurityOptions = SecurityOptions()
    timeout: str | None = None
    directories: Sequence[Path] = ()

    @property
    def server_options(self) -> list[str]:
        """The names of the given options that apply only to a throwaway cluster."""
        values = {name: getattr(self, name) for name in ("primaries", "replicas", "server", "config")}
        values |= vars(self.security)
        return [f"redis_cluster_{name}" for name, value in values.items() if value]


@contextmanager
def ready_cluster(
    options: FixtureOptions, choice: Choice, warn: Callable[[str], None]
) -> Iterator[tuple[RedisCluster, FixtureLock | None]]:
    """Yield a Ready cluster and its lock. Raises ClusterbootError.

    The cluster is that of `choice`, or else the running cluster of a topology file in the options, or else a
    new throwaway cluster. Only the cluster of a topology file has a lock.
    """
    if options.topology and options.server_options:
        hint = "remove the other redis_cluster options"
        raise usage_error("with a topology, the fixture does not start any servers.", hint)
    if options.topology is not None and not choice.record:
        file = Path(options.topology)
        with hints_for(file, PYTEST):
            cluster, lock = _running_cluster(file, _parse_timeout(options.timeout))
        with lock, closing(cluster):
            yield cluster, lock
        return
    with hints_for(None, PYTEST):
        timeout = _parse_timeout(options.timeout)
        if choice.record and choice.is_claimed:
            provider = borrow_cluster(choice.record, timeout, warn)
        else:
            servers = choice.record.new_cluster(timeout) if choice.record else _plan(options, timeout)
            provider = start_cluster(servers, PYTEST, keep_logs=choice.keep_logs)
    with provider as cluster:
        yield cluster, None


def _plan(options: FixtureOptions, timeout: float | None) -> ThrowawayCluster:
    primaries = _parse_int("primaries", options.primaries or "3")
    replicas = _parse_int("replicas", options.replicas or "1")
    parsed = parse_settings(options.config, option="redis_cluster_config")
    settings = with_module_paths(parsed, options.directories)
    return plan_cluster(primaries, replicas, options.server, settings, options.security, timeout)


def clean(cluster: RedisCluster) -> str | None:
    """Delete all keys, and repair a throwaway cluster. Return a notice if it had to be started again."""
    from clusterboot.api.cleaner import CLEANERS

    cleaner = CLEANERS.get(cluster.topology)
    if cleaner is None or not cluster.environment:  # only a throwaway cluster has an environment
        cluster.flush()
        return None
    with hints_for(cluster.topology, PYTEST):
        return cleaner.clean()


def _running_cluster(file: Path, timeout: float | None) -> tuple[RedisCluster, FixtureLock]:
    """Return a topology's running cluster. If it is not Ready, raise ClusterbootError with every reason."""
    from clusterboot.api.blocking import run_blocking

    access = load_access(file, TimeLimits(timeout))
    seconds = timeout or _STATUS_TIMEOUT
    try:
        result = run_blocking(_read_status(access, seconds))
    except TimeoutError:
        message = f"the cluster did not answer within {seconds:g} s."
        raise usage_error(message, f"run '{STATUS}'") from None
    if not result.ready:
        hint = f"run '{STATUS}' for the next step"
        headline = not_ready("not-ready", "the topology's cluster is not Ready.", hint=hint)
        # Drop the reasons' hints. They include commands to paste, which only the command line shows.
        reasons = [reason.with_hint(None) for reason in result.verdict.reasons]
        raise error_from([headline, *reasons])
    first_primary = next(row.address for row in result.nodes if row.role == "primary")
    scheme = "redis" if access.topology.tls is None else "rediss"
    # Identify the cluster by node ID, because other files and runs may use other names for the same nodes.
    lowest_node_id = min(row.id for row in result.nodes if row.id)
    lock = FixtureLock(cluster_id=lowest_node_id)
    url = f"{scheme}://{first_primary}"
    # The empty environment means that this is not a throwaway cluster, so faults are refused.
    cluster = RedisCluster(file, access.topology, access.credentials, url, environment={}, timeout=timeout)
    return cluster, lock


async def _read_status(access: Access, seconds: float) -> StatusResult:
    from clusterboot.core.status import status

    async with asyncio.timeout(seconds):
        return await access.with_fleet(lambda fleet: status(access.topology, fleet), on_exchange=None)


def _parse_int(name: str, text: str) -> int:
    try:
        return int(text)
    except ValueError:
        message = f"redis-cluster-{name} must be a whole number, not {text!r}."
        raise usage_error(message, "use a number such as 3") from None


def _parse_timeout(text: str | None) -> float | None:
    if text is None:
        return None
    with suppress(ValueError):
        if 0 < float(text) < inf:
            return float(text)
    message = f"redis-cluster-timeout must be a number of seconds above 0, not {text!r}."
    raise usage_error(message, "use a number such as 120")


class FixtureLock:
    """A lock that lets test processes take turns on a cluster. The system releases it if the process dies."""

    def __init__(self, cluster_id: str) -> None:
        """Open the lock files that this user's processes share: one for the cluster, one for its queue."""
        flags = os.O_CREAT | os.O_RDWR | os.O_NOFOLLOW
        try:
            path = f"{tempfile.gettempdir()}/clusterboot-pytest-{os.getuid()}-{cluster_id}"
            self._cluster_fd = os.open(path, flags, 0o600)
            self._queue_fd = os.open(f"{path}-next", flags, 0o600)
        except OSError as error:
            hint = "set TMPDIR to a directory that you own, the same for all tests that use this cluster"
            raise usage_error(f"tests cannot take turns on the running cluster: {error}.", hint) from None
        self._mode: int | None = None  # LOCK_SH or LOCK_EX while the lock is held

    def acquire(self, *, exclusive: bool, notify: Callable[[str], None] | None = None) -> None:
        """Wait until this process may use the cluster. With `exclusive`, wait for exclusive access.

        If the wait is long, `notify` is called with a note for the user.
        """
        mode = fcntl.LOCK_EX if exclusive else fcntl.LOCK_SH
        if self._mode in (mode, fcntl.LOCK_EX):  # an exclusive lock also serves as a shared one
            return
        # Release our lock before joining the queue. The first process in the queue may be waiting for that
        # lock, so keeping it could cause a deadlock.
        self.release()
        notice = _notify_if_slow(notify) if notify else nullcontext()
        with notice:
            # Without a queue, a steady stream of shared locks could starve a request for an exclusive lock.
            fcntl.flock(self._queue_fd, fcntl.LOCK_EX)
            try:
                fcntl.flock(self._cluster_fd, mode)
                self._mode = mode
            finally:
                fcntl.flock(self._queue_fd, fcntl.LOCK_UN)

    def release(self) -> None:
        """Let other processes use the cluster."""
        fcntl.flock(self._cluster_fd, fcntl.LOCK_UN)
        self._mode = None

    def __enter__(self) -> FixtureLock:
        return self

    def __exit__(self, *exc: object) -> None:
        """Close the files, which also ends the current turn."""
        os.close(self._cluster_fd)
        os.close(self._queue_fd)


@contextmanager
def _notify_if_slow(notify: Callable[[str], None]) -> Iterator[None]:
    line = "waiting for a test in another pytest run that uses the same cluster"
    timer = threading.Timer(_NOTICE_SECONDS, notify, args=[line])
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        timer.cancel()
        timer.join()  # leave no thread running, because tests may fork
