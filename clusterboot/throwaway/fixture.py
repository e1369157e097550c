"""The cluster behind the pytest fixture: a throwaway cluster, or the running cluster of a topology file.

On a running cluster, tests in different processes take turns, so that they do not delete each other's keys.
"""

from __future__ import annotations

import asyncio
import fcntl
import os
import shlex
import tempfile
import threading
from collections.abc import Callable, Coroutine, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from functools import partial
from math import inf
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

from clusterboot.base.background import call_with_timeout
from clusterboot.errors import error_from, not_ready, usage_error

if TYPE_CHECKING:
    from ssl import SSLContext

    from clusterboot.results import StatusResult
    from clusterboot.topology import Credential, Tls, Topology

T = TypeVar("T")
# The addresses of all nodes, the URL of one primary, extra options for a redis-py client, and the
# `FixtureLock` for a running cluster.
ClusterAddress = tuple[tuple[str, ...], str, Mapping[str, Any], "FixtureLock | None"]

_LOOK_SECONDS = 20.0
# Seconds before a waiting test tells the user why. The wait can be long if another test is in a debugger.
_NOTICE_SECONDS = 3.0


@contextmanager
def ready_cluster(
    primaries: str | None, replicas: str | None, server: str | None, topology: str | None
) -> Iterator[ClusterAddress]:
    """Yield a Ready cluster: the running cluster in the `topology` file, or else a new throwaway cluster.

    Raises ClusterbootError.
    """
    if topology is not None:
        if primaries or replicas or server:
            hint = "remove the primaries, replicas and server options"
            raise usage_error("with a topology, the fixture does not start any servers.", hint)
        running = _running_cluster(Path(topology))
        with running[-1]:
            yield running
        return
    from clusterboot.local.binary import find_server
    from clusterboot.throwaway.cluster import ThrowawayCluster, new_topology

    shape = new_topology(_parse_int("primaries", primaries or "3"), _parse_int("replicas", replicas or "1"))
    with ThrowawayCluster(shape, find_server(server, option="--redis-cluster-server PATH")) as throwaway:
        timeout = max(60.0, len(shape.nodes))
        throwaway.wait(timeout)
        _run_in_thread(throwaway.form(timeout))
        yield throwaway.addresses, throwaway.url, {}, None


def _running_cluster(file: Path) -> tuple[tuple[str, ...], str, Mapping[str, Any], FixtureLock]:
    """Return a topology's running cluster. If it is not Ready, raise ClusterbootError with every reason."""
    from clusterboot.disk.topology_file import read, read_passwords

    topology = read(file)
    credentials = read_passwords(topology)
    try:
        result, context = _run_in_thread(_read_status(topology, credentials))
    except TimeoutError:
        message = f"the cluster did not answer within {_LOOK_SECONDS:g} s."
        raise usage_error(message, f"run 'clusterboot status {file}'") from None
    if not result.ready:
        hint = f"run 'clusterboot status {shlex.quote(str(file))}' for the next step"
        head = not_ready("not-ready", "the topology's cluster is not Ready.", hint=hint)
        # Drop the reasons' hints. They include commands to paste, which only the command line shows.
        raise error_from((head, *(reason.with_hint() for reason in result.verdict.reasons)))
    first = next(row.address for row in result.nodes if row.role == "primary")
    username, password = credentials[topology.nodes[0].name]
    options: dict[str, Any] = {"username": username, "password": password} if password else {}
    if topology.tls is not None:
        options |= _tls_options(topology.tls, context)
    scheme = "redis" if topology.tls is None else "rediss"
    # Identify the cluster by node ID, because other files and runs may use other names for the same nodes.
    lock = FixtureLock(min(row.id for row in result.nodes if row.id))
    return tuple(node.address for node in topology.nodes), f"{scheme}://{first}", options, lock


async def _read_status(
    topology: Topology, credentials: Mapping[str, Credential]
) -> tuple[StatusResult, SSLContext | None]:
    from clusterboot.operations.status import status
    from clusterboot.wire.client import Fleet

    fleet = Fleet(topology, lambda node: credentials[node.name])
    try:
        async with asyncio.timeout(_LOOK_SECONDS):
            return await status(topology, fleet), fleet.tls_context
    finally:
        await fleet.close()


def _tls_options(tls: Tls, context: SSLContext | None) -> dict[str, Any]:
    # Pass our own SSL context, because redis-py's options fall short. It verifies certificates only against
    # the address, and its cluster client ignores the TLS version. Since Python 3.13, its context also rejects
    # certificates that `up` accepts, such as a CA without keyUsage.
    options: dict[str, Any] = {"tls": (context, tls.server_name)}
    if tls.server_name is None and tls.min_version is None:
        # For clients that need different TLS options, such as another user's certificate.
        options["ssl_options"] = {
            "ssl": True,
            "ssl_ca_certs": str(tls.ca) if tls.ca else None,
            "ssl_certfile": str(tls.cert) if tls.cert else None,
            "ssl_keyfile": str(tls.key) if tls.key else None,
            "ssl_cert_reqs": "required" if tls.verify else "none",
            "ssl_check_hostname": tls.verify,
        }
    return options


def _run_in_thread(work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine in a new thread, because the current thread may already be running an event loop."""
    return call_with_timeout(inf, partial(asyncio.run, work))


def _parse_int(name: str, text: str) -> int:
    try:
        return int(text)
    except ValueError:
        message = f"redis-cluster-{name} must be a number, not {text!r}."
        raise usage_error(message, "use a number such as 3") from None


class FixtureLock:
    """A lock that lets test processes take turns on a cluster. The system releases it if the process dies."""

    def __init__(self, cluster_id: str) -> None:
        """Open the lock files that this user's processes share: one for the cluster, one for its queue."""
        flags = os.O_CREAT | os.O_RDWR | os.O_NOFOLLOW
        try:
            path = f"{tempfile.gettempdir()}/clusterboot-pytest-{os.getuid()}-{cluster_id}"
            self._cluster_fd, self._queue_fd = (os.open(path + end, flags, 0o600) for end in ("", "-next"))
        except OSError as error:
            hint = "set TMPDIR to a directory that you own, the same for all tests that use this cluster"
            raise usage_error(f"tests cannot take turns on the running cluster: {error}.", hint) from None
        self._mode: int | None = None

    def acquire(self, *, exclusive: bool, notify: Callable[[str], None] | None = None) -> None:
        """Wait until this process may use the cluster. With `exclusive`, wait for exclusive access.

        If the wait is long, `notify` is called with a note for the user.
        """
        mode = fcntl.LOCK_EX if exclusive else fcntl.LOCK_SH
        if self._mode in (mode, fcntl.LOCK_EX):
            return
        self.release()  # avoid a deadlock, since the first process in the queue may be waiting for our lock
        with _notify_if_slow(notify) if notify else nullcontext():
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
    notice = threading.Timer(_NOTICE_SECONDS, notify, [line])
    notice.daemon = True
    notice.start()
    try:
        yield
    finally:
        notice.cancel()
        notice.join()  # leave no thread running, because tests may fork
