"""Start cluster-enabled servers on loopback in parallel, wait until they answer, and explain any failure."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import IO, NamedTuple

from clusterboot.base.addresses import BUS_PROTECTED_MODE, Endpoint
from clusterboot.base.deadline import Deadline
from clusterboot.base.option_names import SETTINGS
from clusterboot.base.wording import os_error_text, truncate_with_note
from clusterboot.errors import Exit, NodeFailed, OutOfTime, Problem, error_from
from clusterboot.local import ipv6, process
from clusterboot.local.binary import Binary
from clusterboot.local.environment import with_usable_locale
from clusterboot.local.server import (
    CONFIG,
    Server,
    check_ports,
    check_supported,
    is_answering,
    without_secrets,
)

_POLL_SECONDS = 0.01
# Keep a reference to every child process, because Python warns if it discards one that is still running.
_children: list[subprocess.Popen[bytes]] = []
# A message quotes at most this many lines of a server's log.
_MAX_LINES = 3
# Longer log lines are truncated. The limit fits the 580 characters in which Redis 8.12 explains a missing
# setting.
_MAX_CHARACTERS = 600
# A disk with less free space than this counts as full.
_MIN_FREE_BYTES = 1 << 20

# A log line looks like "4711:M 21 Nov 2026 01:16:00.123 # Server initialized", where # is the level. Some
# errors are logged as text alone, without this prefix.
_LOG_LINE = re.compile(
    r"(?:\d+:\w "  # PID and role
    r"\d+ \w+ \d{4} [\d:.]+ "  # date and time
    r"(?P<level>\S) )?"
    r"\s*(?P<text>.*)"
)
# A line never explains an exit if it has one of these levels, or if its text has one of these prefixes.
_LOW_LEVELS = ("*", "-", ".")  # the levels below warning
_NOISE = ("WARNING", "***")  # advice on tuning the system, and a heading
# 6.2: "Could not create server TCP listening socket 127.0.0.1:7001: bind: Address already in use"
# 7.0 and later: the same text after "Warning:", and also for the bus port
_PORT_IN_USE = re.compile(r"(?P<host>\S+):(?P<port>\d+): bind: Address already in use")
# A server that was built without TLS logs one of these two messages. The wording changed in Redis 7.2.
_NO_TLS = re.compile(r"Failed finding TLS support|>>> 'tls-(port|ca-cert-file) .*\nBad directive")

# A shell that waits for a line on stdin and then execs the server. If clusterboot dies first, the shell
# exits. The server keeps the shell's PID and start time, so both can be recorded before the server exists.
_GATED_EXEC = ("/bin/sh", "-c", 'read -r line && exec "$0" "$@" </dev/null')


def exited_problem(server: Server, status: int, offset: int = 0) -> Problem:
    """Return the problem for a server that has exited: either a port conflict, or the last lines of its log.

    A negative `status` is the signal that killed it. The log is read from byte `offset`.
    """
    log = read_log(server, offset)
    if match := _PORT_IN_USE.search(log):
        host_by_wildcard = {"*": server.host, "::*": "::1"}  # the user's `bind` may have these
        host = host_by_wildcard.get(match["host"], match["host"])
        return server.port_in_use_problem(host, int(match["port"]))
    if server.tls and _NO_TLS.search(log):
        message = "this server was built without TLS, like the one that clusterboot[embedded] installs."
        hint = "put a server with TLS on PATH: 'apt install redis-server' or 'brew install valkey'. "
        hint += "If you chose the server yourself, choose another"
        return Problem("server-without-tls", message, hint=hint, exit=Exit.USAGE)
    how = f"exit status {status}" if status >= 0 else f"killed by signal {-status}"
    lines = last_lines(log)
    output = f": {lines}" if lines else " with no output"
    # Check for a full disk here, because the log does not name that cause. A server then logs only "can't
    # update cluster config file", or nothing at all.
    outer_directory = server.directory.parent.parent  # the one that holds the cluster's directory
    if shutil.disk_usage(outer_directory).free < _MIN_FREE_BYTES:
        hint = f"free up space, because the disk that holds {outer_directory} is full"
    else:
        hint = f"fix {SETTINGS}, or choose another server"
    return server.problem("server-died", f"the server exited immediately ({how}){output}.", hint=hint)


def with_unprotected_bus(server: Server, offset: int = 0) -> Server | None:
    """If `BUS_PROTECTED_MODE` made `server` exit, return the server with that setting off, or else None.

    Redis 8.12 starts without TLS on its bus only if this setting is off (clusterBusPortProtectionUnmet in
    config.c). Other versions do not start if the setting is present. The setting is therefore added only
    after a server has asked for it in its log.
    """
    setting_names = {name.lower() for name, _ in server.settings}
    if BUS_PROTECTED_MODE in setting_names:
        return None
    if f"{BUS_PROTECTED_MODE} is enabled but" not in read_log(server, offset):
        return None
    return replace(server, settings=(*server.settings, (BUS_PROTECTED_MODE, "no")))


def no_answer_problem(server: Server, timeout: float) -> Problem:
    """Return the problem for a running server that has not answered within `timeout` seconds."""
    lines = last_lines(read_log(server, offset=0))
    ending = f"; its log ends with: {lines}" if lines else ""
    seconds = round(timeout, 1)
    message = f"the server started but did not answer on port {server.port} in {seconds:g} s{ending}."
    hint = f"check bind and unixsocket in {SETTINGS}, or increase --timeout"
    return server.problem("server-mute", message, hint=hint, exit=Exit.NOT_READY)


def read_log(server: Server, offset: int) -> str:
    """Return the log from byte `offset`, without passwords."""
    with suppress(FileNotFoundError), server.log.open("rb") as file:
        file.seek(offset)
        return without_secrets(file.read(), server.secrets)
    return ""


def last_lines(log: str) -> str:
    """Return the last lines of a log as a single line, without control characters or a final period.

    If the log has errors, only those are returned, because the other lines are progress or tuning advice.
    """
    texts = []
    errors = []
    for line in log.splitlines():
        match = _LOG_LINE.fullmatch(line)
        if match is None:
            continue
        level, text = match.groups()
        if not text:
            continue
        texts.append(text)
        if level not in _LOW_LEVELS and not text.startswith(_NOISE):
            errors.append(text)
    relevant = errors or texts
    shortened = [truncate_with_note(text.rstrip(), _MAX_CHARACTERS) for text in relevant[-_MAX_LINES:]]
    joined = " / ".join(shortened)
    printable = "".join(letter if letter.isprintable() else "�" for letter in joined)
    return printable.rstrip(".")


# A callback that receives the new processes, in the order of their servers. A process that has already died
# is None.
OnStart = Callable[[Sequence[process.Process | None]], None]


class _StartedServer(NamedTuple):
    server: Server
    child: subprocess.Popen[bytes]
    gate: IO[bytes]  # the child's stdin; writing a line to it starts the server
    process: process.Process | None
    log_offset: int  # the length of its log before the start


def start(binary: Binary, servers: Sequence[Server], *, timeout: float, record: OnStart) -> None:
    """Start `servers` together and wait until every one answers.

    The servers outlive this process. Each new process waits until `record` has been called with all of the
    processes, and only then becomes a server. If clusterboot is killed before that, the waiting processes
    exit. On any error, all servers are stopped and the directories created here are removed.

    Raises NodeFailed if a port is taken or a server dies, UsageError if the server does not support a
    setting, and OutOfTime if a server does not answer within `timeout` seconds.
    """
    check_supported(binary, servers)
    check_ports(servers)
    deadline = Deadline(timeout)
    # List these before `Server.write_config` creates them, so that they can be removed after an error.
    new_directories = [server.directory for server in servers if not server.directory.exists()]
    started: dict[Endpoint, _StartedServer] = {}

    def start_batch(batch: Sequence[Server]) -> None:
        """Add the servers to `started`, record all processes so far, and only then let the new ones run."""
        for server in batch:
            server.write_config()
            ipv6.choose_bind(server)
        with process.defer_signals():
            for server in batch:
                started[server.endpoint] = _launch(binary, server)
            record([launched.process for launched in started.values()])
            for server in batch:
                # If the child has already died, `check` reports why.
                with suppress(BrokenPipeError), started[server.endpoint].gate as gate:
                    gate.write(b"\n")

    def check(server: Server) -> Server | Problem | None:
        """Return None if `server` answers, a problem if it has died, and otherwise the server to wait for."""
        launched = started[server.endpoint]
        status = launched.child.poll()
        if status is None:
            return None if is_answering(server) else server
        if replacement := with_unprotected_bus(server, launched.log_offset):
            start_batch([replacement])
            return replacement
        return exited_problem(server, status, launched.log_offset)

    try:
        start_batch(servers)
        wait_for_servers(servers, check, deadline)
    except BaseException:
        with process.defer_signals():
            processes = [launched.process for launched in started.values() if launched.process]
            process.terminate(processes)
            for directory in new_directories:
                shutil.rmtree(directory, ignore_errors=True)
        raise


def relaunch(binary: Binary, server: Server, record: OnStart) -> subprocess.Popen[bytes]:
    """Restart a server with its existing config file, and do not wait for an answer. See also `start`."""
    launched = _launch(binary, server)
    with suppress(BrokenPipeError), launched.gate as gate:
        record([launched.process])
        gate.write(b"\n")
    return launched.child


def _launch(binary: Binary, server: Server) -> _StartedServer:
    """Start a process that becomes the server once a line is written to its stdin (see `_GATED_EXEC`)."""
    log_fd = os.open(server.log, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_NOFOLLOW, 0o600)
    # Keep the password out of the environment, because the server outlives the user's shell. The server reads
    # the password from its config file.
    env = {name: value for name, value in os.environ.items() if value != server.password}
    try:
        log_offset = os.fstat(log_fd).st_size
        port_option = "--tls-port" if server.tls else "--port"
        child = subprocess.Popen(
            # The port is also in the config file. Here it distinguishes the servers in the process list.
            [*_GATED_EXEC, binary.path, CONFIG, port_option, str(server.port)],
            cwd=server.directory,
            env=with_usable_locale(env),
            stdin=subprocess.PIPE,
            stdout=log_fd,
            stderr=log_fd,
            umask=0o077,
            # Keep Ctrl-C and a terminal hangup from reaching the server.
            start_new_session=True,
        )
    except OSError as error:
        message = f"{binary.path} cannot be run: {os_error_text(error)}."
        problem = server.problem("server-not-started", message, hint="give the path to another server")
        raise NodeFailed(problem) from error
    finally:
        os.close(log_fd)
    _children.append(child)
    assert child.stdin is not None, "it is a pipe"
    identity = process.identify(child.pid, server.directory)
    return _StartedServer(
        server=server, child=child, gate=child.stdin, process=identity, log_offset=log_offset
    )


def wait_for_servers(
    silent: Sequence[Server], check: Callable[[Server], Server | Problem | None], deadline: Deadline
) -> None:
    """Wait until all servers answer. Raises NodeFailed if any has died, and OutOfTime at the deadline.

    `check` returns None if a server answers, and a problem if the server has died. Otherwise, it returns the
    server to wait for. That is either the same server or a replacement that `check` has started.
    """
    while True:
        outcomes = [check(server) for server in silent]
        problems = [outcome for outcome in outcomes if isinstance(outcome, Problem)]
        if problems:
            raise error_from(dict.fromkeys(problems))  # without duplicates, in order
        # The servers that have answered drop out here, because their outcome is None.
        silent = [outcome for outcome in outcomes if isinstance(outcome, Server)]
        if not silent:
            return
        if deadline.expired:
            raise OutOfTime(*(no_answer_problem(server, deadline.seconds) for server in silent))
        time.sleep(_POLL_SECONDS)
