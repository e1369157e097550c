"""Start cluster-enabled servers on loopback, all at once, and wait until each answers; or tell why not."""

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

from clusterboot.addresses import BUS_MODE, Endpoint
from clusterboot.errors import Exit, NodeFailed, OutOfTime, Problem
from clusterboot.local import process
from clusterboot.local.binary import Binary
from clusterboot.local.server import CONFIG, LOG, Server, answers, check_able, check_ports, in_use, prepare
from clusterboot.topology.excerpts import system_reason
from clusterboot.wording import beginning

_POLL = 0.01
# Python warns of a running child that nobody holds.
_children: list[subprocess.Popen[bytes]] = []
_MAX_LINES = 3
# Redis 8.12 explains a missing setting in one line of 580.
_MAX_CHARACTERS = 600
_ALMOST_FULL = 1 << 20

# "4711:M 21 Nov 2026 01:16:00.123 # Server initialized": the level, which some errors lack, and the text
_LINE = re.compile(r"(?:\d+:\w \d+ \w+ \d{4} [\d:.]+ (\S) )?\s*(.*)")
# Lines that never say why a server exited: levels below a warning, advice for this machine, and a heading.
_LOW_LEVELS = ("*", "-", ".")
_ASIDES = ("WARNING", "***")
# 6.2: "Could not create server TCP listening socket 127.0.0.1:7001: bind: Address already in use"
# 7.0 and later: the same after "Warning:", for the bus port too
_IN_USE = re.compile(r":(\d+): bind: Address already in use")

# A process that becomes the server once it gets a line, and exits if clusterboot dies before. Its pid and
# its start stay the same, so they can be on record before there is a server.
_WHEN_RECORDED = ("/bin/sh", "-c", 'read -r line && exec "$0" "$@" </dev/null')


def exited(server: Server, status: int, offset: int = 0) -> Problem:
    """Return why a server exited (`status`, or minus a signal): a port in use, or the end of its log."""
    log = _log(server, offset)
    if (taken := _IN_USE.search(log)) is not None:
        return in_use(server, int(taken[1]))
    how = f"exit status {status}" if status >= 0 else f"killed by signal {-status}"
    lines = last_lines(log)
    output = f": {lines}" if lines else " with no output"
    # Servers write only "can't update cluster config file", or nothing at all.
    hint = "correct servers.config or --set, or choose another server"
    if shutil.disk_usage(server.folder.parents[1]).free < _ALMOST_FULL:
        hint = f"make room: the disk with {server.folder.parents[1]} is full"
    return server.problem("server-died", f"the server exited immediately ({how}){output}.", hint=hint)


def with_open_bus(server: Server, offset: int = 0) -> Server | None:
    """Return a server that exited with the setting that it asked for, or None if that was not the reason.

    Redis 8.12 refuses to start where its bus has no TLS, unless this setting allows it
    (clusterBusPortProtectionUnmet in config.c). Other versions refuse to start with it, so only a server that
    asks for it gets it.
    """
    own = {name.lower() for name, _ in server.settings}
    if BUS_MODE in own or f"{BUS_MODE} is enabled but" not in _log(server, offset):
        return None
    return replace(server, settings=(*server.settings, (BUS_MODE, "no")))


def not_answering(server: Server, timeout: float) -> Problem:
    """Return the problem of a server that runs and has not answered within `timeout` seconds."""
    lines = last_lines(_log(server, 0))
    log = f"; its log ends with: {lines}" if lines else ""
    message = f"the server runs but does not answer on port {server.port} after {round(timeout, 1):g} s{log}."
    hint = "check servers.config or --set (bind, unixsocket), or give it more time with --timeout"
    return server.problem("server-mute", message, hint=hint, exit=Exit.NOT_READY)


def _log(server: Server, offset: int) -> str:
    """Return a log from `offset` bytes on, without the password: a server prints a line that it refuses."""
    text = ""
    with suppress(FileNotFoundError), (server.folder / LOG).open("rb") as file:
        file.seek(offset)
        text = file.read().decode(errors="replace")
    for secret in server.secrets:
        text = text.replace(secret, "*****")
    return text


def last_lines(log: str) -> str:
    """Return the last lines of a log as one line without control characters and final full stop.

    If there are errors, only these: the lines before them report progress, or give advice for this machine.
    """
    lines = [line.groups() for line in map(_LINE.fullmatch, log.splitlines()) if line and line[2]]
    errors = [text for level, text in lines if level not in _LOW_LEVELS and not text.startswith(_ASIDES)]
    last = (errors or [text for _, text in lines])[-_MAX_LINES:]
    text = " / ".join(beginning(line.rstrip(), _MAX_CHARACTERS) for line in last)
    return "".join(letter if letter.isprintable() else "�" for letter in text).rstrip(".")


# Gets the processes, in the order of their servers; None for one that has died already.
OnStart = Callable[[Sequence[process.Process | None]], None]


class _Started(NamedTuple):
    server: Server
    child: subprocess.Popen[bytes]
    gate: IO[bytes]
    process: process.Process | None
    log_offset: int  # the length of its log before the start


def start(binary: Binary, servers: Sequence[Server], *, timeout: float, record: OnStart) -> None:
    """Start `servers` together and wait until every one answers.

    They outlive this process. `record` is called with their processes, in order, before any of them runs the
    server: if this process is killed earlier, they end. On any error all are stopped and the folders created
    here are removed.

    Raises NodeFailed when a port is taken or a server dies, UsageError when the server does not support a
    setting, OutOfTime when one does not answer within `timeout` seconds.
    """
    check_able(binary, servers)
    check_ports(servers)
    end = time.monotonic() + timeout
    created = [server.folder for server in servers if not server.folder.exists()]
    started: dict[Endpoint, _Started] = {}

    def launch(batch: Sequence[Server]) -> None:
        for server in batch:
            prepare(server)
        with process.uninterrupted():
            for server in batch:
                started[server.endpoint] = _launch(binary, server)
            record([child.process for child in started.values()])
            for server in batch:
                # If it has died, `_wait` tells why.
                with suppress(BrokenPipeError), started[server.endpoint].gate as gate:
                    gate.write(b"\n")

    try:
        launch(servers)
        _wait(started, end, timeout, launch)
    except BaseException:
        with process.uninterrupted():
            process.end([child.process for child in started.values() if child.process])
            for folder in created:
                shutil.rmtree(folder, ignore_errors=True)
        raise


def _launch(binary: Binary, server: Server) -> _Started:
    """Start a process that becomes the server once its gate gets a line."""
    log = os.open(server.folder / LOG, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_NOFOLLOW, 0o600)
    try:
        offset = os.fstat(log).st_size
        child = subprocess.Popen(
            # The port is in the file too; here it tells the servers apart in the list of processes.
            [*_WHEN_RECORDED, binary.path, CONFIG, "--port", str(server.port)],
            cwd=server.folder,
            # The server outlives this shell and reads its password from the configuration file.
            env={name: value for name, value in os.environ.items() if value != server.password},
            stdin=subprocess.PIPE,
            stdout=log,
            stderr=log,
            umask=0o077,
            # Ctrl-C and the end of the terminal must not reach the server.
            start_new_session=True,
        )
    except OSError as error:
        message = f"{binary.path} cannot be run: {system_reason(error)}."
        problem = server.problem("server-not-started", message, hint="give the path of another server")
        raise NodeFailed(problem) from error
    finally:
        os.close(log)
    _children.append(child)
    assert child.stdin is not None, "it is a pipe"
    return _Started(server, child, child.stdin, process.identify(child.pid, server.folder), offset)


def _wait(
    started: dict[Endpoint, _Started], end: float, timeout: float, launch: Callable[[Sequence[Server]], None]
) -> None:
    """Wait until all answer; `launch` starts a server again, with the setting that it asks for."""
    silent = list(started)
    while silent:
        dead: list[Problem] = []
        for place in silent[:]:
            server, child, _, _, offset = started[place]
            status = child.poll()
            if status is not None and (changed := with_open_bus(server, offset)):
                launch([changed])
            elif status is not None:
                dead.append(exited(server, status, offset))
            elif answers(server):
                silent.remove(place)
        if dead:
            raise NodeFailed(*dead)
        if silent and time.monotonic() > end:
            raise OutOfTime(*(not_answering(started[place].server, timeout) for place in silent))
        if silent:
            time.sleep(_POLL)
