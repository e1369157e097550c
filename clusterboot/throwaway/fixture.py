"""The cluster of the pytest fixture: a throwaway one, or the running one of a topology file.

At a running one, tests in several processes take turns: they would delete each other's keys.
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

from clusterboot.background import within
from clusterboot.errors import from_problems, not_ready, usage_error

if TYPE_CHECKING:
    from ssl import SSLContext

    from clusterboot.results import StatusResult
    from clusterboot.topology import Credential, Tls, Topology

T = TypeVar("T")
# Addresses of all nodes, the URL of one primary, more options for a client of redis-py, and the turns at a
# running cluster.
ClusterAddress = tuple[tuple[str, ...], str, Mapping[str, Any], "Turns | None"]

_LOOK_SECONDS = 20.0
# After these seconds the user is told what a test waits for: another test may be paused in a debugger.
_PATIENCE = 3.0


@contextmanager
def cluster(
    primaries: str | None, replicas: str | None, server: str | None, topology: str | None
) -> Iterator[ClusterAddress]:
    """Yield a Ready cluster: of a `topology` file or throwaway; or ClusterbootError."""
    if topology is not None:
        if primaries or replicas or server:
            hint = "leave out primaries, replicas and server"
            raise usage_error("the nodes of a topology are not started here.", hint)
        running = _running(Path(topology))
        with running[-1]:
            yield running
        return
    from clusterboot.local.binary import find_server
    from clusterboot.throwaway.cluster import Throwaway, new_topology

    shape = new_topology(_number("primaries", primaries or "3"), _number("replicas", replicas or "1"))
    with Throwaway(shape, find_server(server, option="--redis-cluster-server PATH")) as throwaway:
        timeout = max(60.0, len(shape.nodes))
        throwaway.wait(timeout)
        _in_a_thread(throwaway.form(timeout))
        yield throwaway.addresses, throwaway.url, {}, None


def _running(file: Path) -> tuple[tuple[str, ...], str, Mapping[str, Any], Turns]:
    """Return the cluster of a topology. Raises ClusterbootError with every reason why it is not Ready."""
    from clusterboot.disk.topology_file import read, read_passwords

    topology = read(file)
    credentials = read_passwords(topology)
    try:
        result, context = _in_a_thread(_look(topology, credentials))
    except TimeoutError:
        message = f"the cluster has not answered within {_LOOK_SECONDS:g} s."
        raise usage_error(message, f"run 'clusterboot status {file}'") from None
    if not result.ready:
        hint = f"run 'clusterboot status {shlex.quote(str(file))}' for the next step"
        head = not_ready("not-ready", "the cluster of the topology is not Ready.", hint=hint)
        # Their advice has commands to paste, which only the command line shows.
        raise from_problems((head, *(reason.with_hint() for reason in result.verdict.reasons)))
    first = next(row.address for row in result.nodes if row.role == "primary")
    username, password = credentials[topology.nodes[0].name]
    options: dict[str, Any] = {"username": username, "password": password} if password else {}
    if topology.tls is not None:
        options |= _tls(topology.tls, context)
    scheme = "redis" if topology.tls is None else "rediss"
    # By id: other files and other runs may have other names for the same nodes.
    turns = Turns(min(row.id for row in result.nodes if row.id))
    return tuple(node.address for node in topology.nodes), f"{scheme}://{first}", options, turns


async def _look(
    topology: Topology, credentials: Mapping[str, Credential]
) -> tuple[StatusResult, SSLContext | None]:
    from clusterboot.loop.status import status
    from clusterboot.wire.client import Fleet

    fleet = Fleet(topology, lambda node: credentials[node.name])
    try:
        async with asyncio.timeout(_LOOK_SECONDS):
            return await status(topology, fleet), fleet.tls_context
    finally:
        await fleet.close()


def _tls(tls: Tls, context: SSLContext | None) -> dict[str, Any]:
    # redis-py verifies certificates only for the address, and its cluster client ignores the version. Since
    # Python 3.13 its context also refuses what `up` accepts, such as a CA without keyUsage.
    options: dict[str, Any] = {"tls": (context, tls.server_name)}
    if tls.server_name is None and tls.min_version is None:
        # For clients with other options for TLS, such as the certificate of another user.
        options["ssl_options"] = {
            "ssl": True,
            "ssl_ca_certs": str(tls.ca) if tls.ca else None,
            "ssl_certfile": str(tls.cert) if tls.cert else None,
            "ssl_keyfile": str(tls.key) if tls.key else None,
            "ssl_cert_reqs": "required" if tls.verify else "none",
            "ssl_check_hostname": tls.verify,
        }
    return options


def _in_a_thread(work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine in a new thread, because this one may already run an event loop."""
    return within(inf, partial(asyncio.run, work))


def _number(name: str, text: str) -> int:
    try:
        return int(text)
    except ValueError:
        message = f"redis-cluster-{name} must be a number, not {text!r}."
        raise usage_error(message, "give a number such as 3") from None


class Turns:
    """The turns of this process at one cluster. If the process is killed, the system ends its turn."""

    def __init__(self, cluster_id: str) -> None:
        """Open the files that all processes of this user lock: the cluster, and the queue for it."""
        flags = os.O_CREAT | os.O_RDWR | os.O_NOFOLLOW
        try:
            path = f"{tempfile.gettempdir()}/clusterboot-pytest-{os.getuid()}-{cluster_id}"
            self._cluster, self._queue = (os.open(path + end, flags, 0o600) for end in ("", "-next"))
        except OSError as error:
            hint = "set TMPDIR to a folder of your own, for all tests of this cluster"
            raise usage_error(f"tests cannot take turns at a running cluster: {error}.", hint) from None
        self._lock: int | None = None

    def begin(self, *, alone: bool, tell: Callable[[str], None] | None = None) -> None:
        """Wait until this process may use the cluster, `alone` or with others; `tell` if that is long."""
        lock = fcntl.LOCK_EX if alone else fcntl.LOCK_SH
        if self._lock in (lock, fcntl.LOCK_EX):
            return
        self.end()  # the first one in the queue may wait for it
        with _after_a_while(tell) if tell else nullcontext():
            # Without a queue, one that wants to be alone would wait as long as others come and go.
            fcntl.flock(self._queue, fcntl.LOCK_EX)
            try:
                fcntl.flock(self._cluster, lock)
                self._lock = lock
            finally:
                fcntl.flock(self._queue, fcntl.LOCK_UN)

    def end(self) -> None:
        """Let the others use the cluster."""
        fcntl.flock(self._cluster, fcntl.LOCK_UN)
        self._lock = None

    def __enter__(self) -> Turns:
        return self

    def __exit__(self, *exc: object) -> None:
        """Close the files, which ends a turn too."""
        os.close(self._cluster)
        os.close(self._queue)


@contextmanager
def _after_a_while(tell: Callable[[str], None]) -> Iterator[None]:
    line = "waiting for a test of another pytest run, which uses the same cluster"
    notice = threading.Timer(_PATIENCE, tell, [line])
    notice.daemon = True
    notice.start()
    try:
        yield
    finally:
        notice.cancel()
        notice.join()  # tests may fork
