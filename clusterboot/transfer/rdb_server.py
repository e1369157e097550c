"""A standalone server that loads RDB files, one at a time, so that their keys can be read with DUMP.

It listens only on a Unix socket in a private directory, and never saves. The guardian stops it and removes
that directory, no matter how clusterboot exits.
"""

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from clusterboot.base.wording import megabytes, os_error_text
from clusterboot.errors import ClusterbootError, Exit, NodeFailed, Problem, Refused, UsageError, refusal
from clusterboot.local.binary import Binary
from clusterboot.local.guardian_client import GuardianClient
from clusterboot.local.launch import last_lines
from clusterboot.local.server import CONFIG, LOG
from clusterboot.nodes.parsing import parse_fields, parse_info
from clusterboot.nodes.views import View, to_int
from clusterboot.topology import Node, Topology
from clusterboot.transfer.rdb_files import RdbFile, damage_refusal
from clusterboot.wire.ask import INFO_PERSISTENCE, Asker, poll_while
from clusterboot.wire.client import Fleet
from clusterboot.wire.traffic import OnExchange

_SOCKET, _RDB = "socket", "dump.rdb"
# Use 1,024 databases, because a server rejects a file that uses a database it does not have.
_CONFIGURATION = f"""port 0
unixsocket {_SOCKET}
unixsocketperm 600
save ""
dbfilename {_RDB}
databases 1024
"""
# A socket path is limited to 103 bytes on macOS, and to 107 on Linux.
_MAX_PATH_BYTES = 103
_POLL_SECONDS, _MAX_POLL_SECONDS = 0.01, 0.5
# Seconds to wait for the guardian to report that a server has exited.
_EXIT_SECONDS = 1.0
# Matches the counts in log lines such as "… keys loaded: 7, keys expired: 2, all fields expired hashes: 1."
# They are read from the log because INFO lacks some of them.
_LOG_KEY_COUNTS = re.compile(r"(?:keys loaded|keys expired|keys skipped|expired hashes): (\d+)")
_LOG_LOADED = "DB loaded from disk"
_LOG_DAMAGE = re.compile(
    r"(?i)short read|checksum|CRC error|corrupt|RDB (reading|error)|unknown RDB|signature"
)
_LOG_NO_MODULE = re.compile(r"(?i)The RDB file contains .*module.*")
# Once loaded, the keys use at least this many times the size of the RDB file in memory.
_MEMORY_PER_FILE_BYTE = 1.5


class LoadedFile(NamedTuple):
    """A loaded RDB file. `fleet` queries its server. `keys` counts all keys in the file, even if expired."""

    file: RdbFile
    fleet: Asker
    view: View
    keys: int


class RdbServer:
    """Runs `binary` on one RDB file after another."""

    def __init__(
        self, binary: Binary, guardian: GuardianClient, on_exchange: OnExchange | None, stack: ExitStack
    ) -> None:
        self._binary = binary
        self._guardian = guardian
        self._on_exchange = on_exchange
        self._stack = stack
        self._server_number = 0  # also identifies the current server to the guardian, in place of a port
        self._loaded: LoadedFile | None = None
        self._fleet: Fleet | None = None
        self._path = Path()
        self.name = ""

    @property
    def _directory(self) -> Path:
        return self._guardian.directory / str(self._server_number)

    async def load(self, file: RdbFile, progress: Callable[[int], object]) -> LoadedFile:
        """Load a file in place of the previous one. `progress` is called with the bytes read so far."""
        if self._loaded is not None and self._loaded.file == file:
            return self._loaded
        await self.stop()
        self._path, self.name = file.path, f"the server for {file.path}"
        topology = Topology((Node(self.name, self._start(), 0),))  # it needs no user or password
        fleet = self._fleet = Fleet(topology, lambda node: (None, None), on_exchange=self._on_exchange)
        fields: dict[str, str] = {}
        pause = _POLL_SECONDS
        while fields.get("loading") != "0":
            await asyncio.sleep(pause := min(1.2 * pause, _MAX_POLL_SECONDS))
            if not await self._is_running():
                raise self.exit_error()
            with suppress(NodeFailed):  # it is not listening yet, or is busy with a big key
                fields = parse_fields(*await fleet.ask(self.name, INFO_PERSISTENCE))
                progress(to_int(fields.get("loading_loaded_bytes", "")))
        info, databases = parse_info(*await fleet.ask(self.name, ("INFO",)))
        view = View(self.name, "", (), info, databases=databases)
        log = self._read_log()
        if not file.is_unchanged:
            raise Refused(damage_refusal(file.path, "it was changed or removed during this run"))
        if _LOG_LOADED not in log:
            hint = "make sure that your --server script does not change the server's files, log or "
            hint += "'appendonly'"
            raise self._load_error("it started without loading the file", hint)
        in_file = sum(map(int, _LOG_KEY_COUNTS.findall(log)))
        self._loaded = LoadedFile(file, fleet, view, max(view.key_count, in_file))
        return self._loaded

    def _start(self) -> str:
        """Start a server with the file, and return the path of its socket."""
        self._server_number += 1
        with _explain_tmpdir_errors():
            self._directory.mkdir(0o700)
            (self._directory / CONFIG).write_text(_CONFIGURATION)
            (self._directory / _RDB).symlink_to(self._path.absolute())
        self._guardian.send("start", self._server_number)
        if len(os.fsencode(path := self._directory / _SOCKET)) <= _MAX_PATH_BYTES:
            return str(path)
        descriptor = os.open(self._directory, os.O_RDONLY | os.O_DIRECTORY)
        self._stack.callback(os.close, descriptor)
        return f"/proc/self/fd/{descriptor}/{_SOCKET}"

    async def _is_running(self) -> bool:
        self._guardian.poll()
        if pid := self._guardian.pids.get(self._server_number):
            _raise_oom_score(pid)
        return self._server_number not in self._guardian.server_exits

    async def stop(self) -> None:
        """Stop the server, and wait until its memory is free."""
        if self._fleet is not None:
            await self._fleet.close()
            self._guardian.send("stop", self._server_number)
            await poll_while(self._is_running, pause=_POLL_SECONDS)
        self._fleet = self._loaded = None

    async def has_exited(self) -> bool:
        """Return whether the server has exited. Call this after it has failed to answer."""
        return not await poll_while(self._is_running, _EXIT_SECONDS)

    def exit_error(self) -> ClusterbootError:
        """Return an error that explains why the server exited."""
        status, log, path = self._guardian.server_exits[self._server_number], self._read_log(), self._path
        reason = last_lines(log) or f"it exited with status {status}"
        hint = "choose another server with --server"
        if module := _LOG_NO_MODULE.search(log):
            reason = last_lines(module[0])
            hint = "set --server to a script that starts the server with that module"
        elif self._loaded is None and (damage := next(filter(_LOG_DAMAGE.search, log.splitlines()), None)):
            return Refused(damage_refusal(path, f'{self._binary.title} reports "{last_lines(damage)}"'))
        elif status < 0:
            reason = f"it was killed by signal {-status}"
            hint = "this machine may be out of memory; free some, or run the command on another machine"
        return self._load_error(reason, hint)

    def _load_error(self, reason: str, hint: str) -> UsageError:
        message = f"{self._binary.title} cannot read {self._path}: {reason}."
        return UsageError(Problem("backup-not-loaded", message, hint=hint, exit=Exit.USAGE))

    def _read_log(self) -> str:
        with suppress(OSError):
            return (self._directory / LOG).read_text(errors="replace")
        return ""


def _raise_oom_score(pid: int) -> None:
    """Make Linux kill this process first if memory runs out, rather than a cluster node on this machine."""
    with suppress(OSError):
        Path(f"/proc/{pid}/oom_score_adj").write_text("1000")


@asynccontextmanager
async def rdb_server(binary: Binary, on_exchange: OnExchange | None) -> AsyncIterator[RdbServer]:
    """Yield a server with no file loaded. If the block fails because the server exited, explain the exit."""
    with ExitStack() as stack:
        with _explain_tmpdir_errors():
            guardian = GuardianClient(binary.path)
        stack.callback(guardian.close)
        server = RdbServer(binary, guardian, on_exchange, stack)
        try:
            yield server
        except NodeFailed as failed:
            if failed.problems[0].node == server.name and await server.has_exited():
                raise server.exit_error() from failed
            raise
        await server.stop()


def local_memory_refusal(file: RdbFile) -> Problem | None:
    """Return a refusal if this machine clearly has too little free memory to load a file (Linux only)."""
    with suppress(OSError):
        fields = parse_fields(Path("/proc/meminfo").read_text())
        available = 1024 * to_int(fields.get("MemAvailable", "").strip(" kB"))
        if 0 < available < (needed := _MEMORY_PER_FILE_BYTE * file.size):
            message = f"reading {file.path} needs at least {megabytes(needed)} of memory on this machine, "
            message += f"but only {megabytes(available)} is free."
            return refusal("too-little-memory", message, hint="run the command on a machine with more memory")
    return None


@contextmanager
def _explain_tmpdir_errors() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        message = f"cannot write {error.filename or 'a temporary file'}: {os_error_text(error)}."
        hint = "set TMPDIR to a directory with free space"
        raise UsageError.of("file-unwritable", message, hint=hint) from None
