"""Standalone servers that each load one RDB file, so that its keys can be read with DUMP.

They listen only on Unix sockets in a private directory, and never save. The guardian stops them and removes
that directory, no matter how clusterboot exits.
"""

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from math import inf
from pathlib import Path
from typing import NamedTuple

from clusterboot.base.deadline import Deadline, note_progress
from clusterboot.base.wording import os_error_text
from clusterboot.core.nodes.parsing import parse_fields, parse_info
from clusterboot.core.nodes.untested import is_untested_format
from clusterboot.core.nodes.views import View, to_int
from clusterboot.data.session import run_all
from clusterboot.data.sources.load_errors import load_refusal
from clusterboot.data.sources.local_memory import spare_memory
from clusterboot.data.sources.rdb_files import RdbFile, damage_refusal, memory_when_saved, read_verified
from clusterboot.errors import ClusterbootError, Exit, NodeFailed, Problem, Refused, UsageError, refusal
from clusterboot.local.binary import Binary
from clusterboot.local.guardian_client import GuardianClient
from clusterboot.local.launch import last_lines
from clusterboot.local.server import CONFIG, LOG
from clusterboot.topology import Node, Topology
from clusterboot.wire.ask import Asker, poll_while
from clusterboot.wire.client import Fleet
from clusterboot.wire.traffic import OnExchange

# With "relaxed", Valkey 9 and later read the RDB formats of Redis.
VERSION_CHECK = "rdb-version-check"
_SOCKET = "socket"
_RDB = "dump.rdb"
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
# Poll a loading server often, because more samples give `max_key_bytes` a tighter bound.
_POLL_SECONDS = 0.01
# Seconds to wait for the guardian to report that a server has exited.
_EXIT_SECONDS = 1.0
# Matches the counts in log lines such as "… keys loaded: 7, keys expired: 2, all fields expired hashes: 1."
# The counts are read from the log, because INFO lacks some of them.
_LOG_KEY_COUNTS = re.compile(r"(?:keys loaded|keys expired|keys skipped|expired hashes): (\d+)")
_LOG_LOADED = "DB loaded from disk"
_LOG_DAMAGE = re.compile(
    r"(?i)short read|checksum|CRC error|corrupt|RDB (reading|error)|unknown RDB|signature|lpValidateNext"
)
_LOG_FOREIGN_TYPE = re.compile(r"(?i)foreign type|unknown (RDB encoding )?type")
_LOG_NO_MODULE = re.compile(r"(?i)The RDB file contains .*module.*")
# Several files stay loaded at once only if they fit in this share of the free memory. The rest is left to
# other processes, which may include the target's primaries and replicas.
_MEMORY_SHARE = 0.2
# Max servers that run at one time.
_MAX_SERVERS = 32
# Max servers that load at one time.
_MAX_LOADING = 4
# The memory that a server needs besides `used_memory`.
_PROCESS_BYTES = 8 * 2**20


class _OverBudget(Exception):
    """The files that are loading need too much memory to stay loaded together."""


class Loader(NamedTuple):
    """The server that loads the files, and the settings that it gets."""

    binary: Binary
    settings: Mapping[str, int | str]


class LoadedFile(NamedTuple):
    """A loaded RDB file. `fleet` queries its server. `keys` counts all keys in the file, even if expired."""

    fleet: Asker
    view: View
    keys: int
    max_key_bytes: int


def max_key_bytes(samples: Iterable[tuple[int, int]]) -> int:
    """Return an upper bound on the size of the biggest key in a file.

    Each sample has a server's key count and its data size in bytes. The samples were taken while the server
    loaded the file, except that the last sample is from after the load.

    Keys load one by one. So the server builds key N+1 after the last sample with fewer than N keys, and
    before the first sample with more than N keys. That key cannot be larger than the growth in size between
    those two samples. Fewer samples only make the bound larger.
    """
    max_growth = 0
    base_size = 0  # the lowest size since just before the server began to build the current key
    last_keys = 0
    last_size = 0
    for keys, size in samples:
        max_growth = max(max_growth, size - base_size)
        base_size = min(base_size, size)
        if keys > last_keys:  # the next key may have begun right after the previous sample
            max_growth = max(max_growth, size - last_size)
            base_size = min(last_size, size)
        last_keys = keys
        last_size = size
    # Double the result as a margin. A sample may include a buffer or an expired key. When the server frees
    # that memory, the drop hides the same amount of growth.
    return 2 * max_growth


def _no_credential(node: Node) -> tuple[None, None]:
    """Return no username and no password, because the local servers need neither."""
    return None, None


class RdbServer:
    """Runs a server on one RDB file. `number` identifies the server to the guardian, in place of a port."""

    def __init__(self, file: RdbFile, number: int, loader: Loader, guardian: GuardianClient) -> None:
        self._file = file
        self._number = number
        self._binary = loader.binary
        self._settings = loader.settings
        self._guardian = guardian
        self._directory = guardian.directory / str(number)
        self._fleet: Fleet | None = None
        self.name = f"the server for {file.path}"
        self.loaded: LoadedFile | None = None
        self.used_memory = 0

    async def load(
        self, stack: ExitStack, on_exchange: OnExchange | None, progress: Callable[[int], object]
    ) -> LoadedFile:
        """Start the server and wait for its keys. `progress` is called with the bytes read so far."""
        file = self._file
        await self._prepare_directory()
        socket_path = self._start(stack)
        node = Node(name=self.name, host=socket_path, port=0)
        topology = Topology(nodes=(node,))
        fleet = Fleet(topology, credential=_no_credential, on_exchange=on_exchange)
        self._fleet = fleet
        samples = []
        has_loaded = False
        while not has_loaded:
            await asyncio.sleep(_POLL_SECONDS)
            is_running = await self._is_running()
            if not is_running:
                raise self.exit_error()
            with suppress(NodeFailed):  # it is not listening yet, or is busy with a big key
                [reply] = await fleet.ask(self.name, ("INFO",))
                fields = parse_fields(reply)  # all of INFO, whereas `info` keeps only some fields
                has_loaded = fields.get("loading") == "0"
                info, databases = parse_info(reply)
                self.used_memory = to_int(fields.get("used_memory", ""))
                # Subtract the overhead, because it includes the hash table of all keys. That table is
                # allocated in one piece, so it would look like a big key.
                data_bytes = self.used_memory - to_int(fields.get("used_memory_overhead", ""))
                keys_so_far = sum(databases.values())
                samples.append((keys_so_far, data_bytes))
                loaded_bytes = to_int(fields.get("loading_loaded_bytes", ""))
                progress(loaded_bytes)
        # `info` and `databases` come from the last reply, which shows the server after the load.
        view = View(name=self.name, ip="", peers=(), info=info, databases=databases)
        log = self._read_log()
        (self._directory / _RDB).unlink(missing_ok=True)  # only a symlink or an unpacked copy
        if not file.is_unchanged:
            raise Refused(damage_refusal(file.path, "it was changed or removed during this run"))
        if _LOG_LOADED not in log:
            hint = "make sure that your --server script does not change the server's files, log or "
            hint += "'appendonly'"
            raise self._load_error("it started without loading the file", hint)
        has_memory_limit = to_int(info.get("maxmemory", "")) != 0
        if has_memory_limit and info.get("maxmemory_policy") != "noeviction":
            raise self._load_error("it may evict keys", "remove 'maxmemory' from your --server script")
        keys_in_log = sum(int(count) for count in _LOG_KEY_COUNTS.findall(log))
        keys = max(view.key_count, keys_in_log)
        self.loaded = LoadedFile(fleet=fleet, view=view, keys=keys, max_key_bytes=max_key_bytes(samples))
        return self.loaded

    async def _prepare_directory(self) -> None:
        settings = "".join(f"{name} {value}\n" for name, value in self._settings.items())
        # Resolve the path, because a path such as /dev/stdin names a different file in the server.
        path = self._file.path.resolve()
        with _explain_tmpdir_errors():
            self._directory.mkdir(mode=0o700)
            (self._directory / CONFIG).write_text(_CONFIGURATION + settings)
            if not self._file.gzipped:
                (self._directory / _RDB).symlink_to(path)
                return
            with (self._directory / _RDB).open("wb") as unpacked:
                for chunk in read_verified(self._file):
                    unpacked.write(chunk)
                    note_progress()
                    await asyncio.sleep(0)  # let signals and the deadline interrupt

    def _start(self, stack: ExitStack) -> str:
        """Start a server with the file, and return the path of its socket."""
        self._guardian.send("start", self._number)
        path = self._directory / _SOCKET
        if len(os.fsencode(path)) <= _MAX_PATH_BYTES:
            return str(path)
        # The path is too long, so reach the directory through a descriptor.
        descriptor = os.open(self._directory, os.O_RDONLY | os.O_DIRECTORY)
        stack.callback(os.close, descriptor)
        return f"/proc/self/fd/{descriptor}/{_SOCKET}"

    async def _is_running(self) -> bool:
        """Return whether the server is starting or running. Also set its OOM score, if its pid is known."""
        self._guardian.poll()
        if pid := self._guardian.pids.get(self._number):
            _raise_oom_score(pid)
        return self._number not in self._guardian.server_exits

    async def stop(self) -> None:
        """Stop the server, and wait until its memory is free."""
        if self._fleet is not None:
            await self._fleet.close()
            self._guardian.send("stop", self._number)
            await poll_while(self._is_running, pause=_POLL_SECONDS)
        self._fleet = None
        self.loaded = None

    async def has_exited(self) -> bool:
        """Return whether the server has exited. Call this after it has failed to answer."""
        still_running = await poll_while(self._is_running, seconds=_EXIT_SECONDS)
        return not still_running

    def exit_error(self) -> ClusterbootError:
        """Return an error that explains why the server exited."""
        status = self._guardian.server_exits[self._number]
        log = self._read_log()
        path = self._file.path
        if VERSION_CHECK in self._settings and _LOG_FOREIGN_TYPE.search(log):
            message = f"{path} has data that Valkey cannot read, such as compact hashes or field TTLs."
            hint = "to see which keys, set --server to the Redis version that wrote the file"
            return Refused(refusal("versions-cannot-load", message, hint=hint))
        if missing_module := _LOG_NO_MODULE.search(log):
            reason = last_lines(missing_module.group())
            hint = "set --server to a script that starts the server with that module"
            return self._load_error(reason, hint)
        if is_untested_format(self._file.format) and _LOG_FOREIGN_TYPE.search(log):
            hint = "set --server to the version that wrote the file"
            return self._load_error("the file has a data type that this version does not know", hint)
        damage_lines = [line for line in log.splitlines() if _LOG_DAMAGE.search(line)]
        exited_while_loading = self.loaded is None
        if damage_lines and exited_while_loading:
            return Refused(load_refusal(self._file, self._binary, last_lines(damage_lines[0]), log))
        if status < 0:
            reason = f"it was killed by signal {-status}"
            hint = "this machine may be out of memory; free some, or run the command on another machine"
            return self._load_error(reason, hint)
        reason = last_lines(log) or f"it exited with status {status}"
        hint = "choose another server with --server"
        return self._load_error(reason, hint)

    def _load_error(self, reason: str, hint: str) -> UsageError:
        message = f"{self._binary.title} cannot read {self._file.path}: {reason}."
        return UsageError(Problem("backup-not-loaded", message, hint=hint, exit=Exit.USAGE))

    def _read_log(self) -> str:
        with suppress(OSError):
            return (self._directory / LOG).read_text(errors="replace")
        return ""


class RdbServers:
    """The `running` servers: one for each file if memory is ample, otherwise one at a time."""

    def __init__(
        self, loader: Loader, deadline: Deadline, on_exchange: OnExchange | None, stack: ExitStack
    ) -> None:
        with _explain_tmpdir_errors():
            self._guardian = GuardianClient(loader.binary.path)
        stack.callback(self._guardian.close)
        self._loader = loader
        self._deadline = deadline
        self._on_exchange = on_exchange
        self._stack = stack
        self._start_count = 0
        self.running: dict[RdbFile, RdbServer] = {}

    async def preload(self, files: Sequence[RdbFile]) -> None:
        """Load all files in parallel if they easily fit in memory, so that no file is loaded twice."""
        spare = spare_memory()
        if spare is None:
            return
        budget = _MEMORY_SHARE * spare - len(files) * _PROCESS_BYTES
        # A file that does not say how much memory it needs may need any amount.
        expected_bytes = sum(memory_when_saved(file) or inf for file in files)
        if expected_bytes > budget or len(files) < 2 or len(files) > _MAX_SERVERS:
            return
        distinct_files = dict.fromkeys(files)  # a file may have been named twice
        waiting = iter(distinct_files)  # shared, so that each file goes to one worker

        async def worker() -> None:
            for file in waiting:
                await self._load(file, budget)

        try:
            await run_all(worker() for _ in range(_MAX_LOADING))
        except (_OverBudget, UsageError):
            # Loading one file at a time may still work. If it does not, `load` raises the error later.
            await self.stop()

    async def load(self, file: RdbFile) -> LoadedFile:
        """Return a loaded file. If the file is not loaded yet, stop all running servers and then load it."""
        server = self.running.get(file)
        if server and server.loaded:
            return server.loaded
        await self.stop()
        return await self._load(file, budget=inf)

    async def _load(self, file: RdbFile, budget: float) -> LoadedFile:
        self._start_count += 1
        server = RdbServer(file, number=self._start_count, loader=self._loader, guardian=self._guardian)
        self.running[file] = server

        def note_progress_and_check_budget(loaded_bytes: int) -> None:
            self._deadline.note_progress(loaded_bytes, key=server)
            # Check the real memory use too. Keys may need more memory here than on the server that saved
            # them, because a server's settings decide how it encodes values.
            total_memory = sum(started.used_memory for started in self.running.values())
            if total_memory > budget:
                raise _OverBudget

        return await server.load(self._stack, self._on_exchange, progress=note_progress_and_check_budget)

    async def stop(self) -> None:
        """Stop all servers, and wait until their memory is free."""
        await run_all(server.stop() for server in self.running.values())
        self.running.clear()


def _raise_oom_score(pid: int) -> None:
    """Make Linux kill process `pid` first if memory runs out, rather than a cluster node on this machine."""
    with suppress(OSError):
        Path(f"/proc/{pid}/oom_score_adj").write_text("1000")


@asynccontextmanager
async def rdb_servers(
    loader: Loader, deadline: Deadline, on_exchange: OnExchange | None
) -> AsyncIterator[RdbServers]:
    """Yield the servers, with no file loaded yet.

    If the block fails because a server has exited, raise an error that explains why the server exited.
    """
    with ExitStack() as stack:
        servers = RdbServers(loader, deadline, on_exchange, stack)
        try:
            yield servers
        except NodeFailed as failed:
            for server in servers.running.values():
                if server.name != failed.problems[0].node:
                    continue
                has_exited = await server.has_exited()
                if has_exited:
                    raise server.exit_error() from failed
            raise
        await servers.stop()  # after an error, `stack` closes the guardian, which stops the servers


@contextmanager
def _explain_tmpdir_errors() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        message = f"cannot write {error.filename or 'a temporary file'}: {os_error_text(error)}."
        hint = "set TMPDIR to a directory with free space"
        raise UsageError.of("file-unwritable", message, hint=hint) from None
