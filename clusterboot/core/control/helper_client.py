"""Starts the helper process (`helper`), and stops it once all settings are reverted."""

from __future__ import annotations

import asyncio
import marshal
import os
import pickle
import subprocess
import sys
from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING

from clusterboot.base.background import python_command
from clusterboot.core.control.helper import HEARTBEAT, READY
from clusterboot.topology import Credential, Topology

if TYPE_CHECKING:
    from clusterboot.wire.traffic import OnExchange


# Max seconds to wait for the helper to be ready, allowing for a busy machine.
_START_SECONDS = 10.0
# Max seconds between heartbeats.
_HEARTBEAT_SECONDS = 5.0


class HelperClient:
    """Controls a helper process that reverts lowered settings if this process dies."""

    def __init__(
        self,
        topology: Topology,
        credentials: Mapping[str, Credential],
        seconds: float,
        *,
        heartbeats: bool = False,
        on_exchange: OnExchange | None = None,
    ) -> None:
        """Store what the helper needs to reach the nodes.

        The helper treats this process as dead after `seconds`. With `heartbeats`, that countdown restarts
        as long as this process's event loop is running. A run can then take any amount of time, and the
        helper still notices if the run is suspended.

        The helper reports every command that it sends to the callback `on_exchange`, which must be picklable.
        """
        self._fleet_arguments = (topology, dict(credentials), on_exchange)
        self._max_silence_seconds = seconds
        self._heartbeats = heartbeats
        self._heartbeat_task: asyncio.Task[None] | None = None
        self._launched: subprocess.Popen[bytes] | None = None  # the helper, from `launch` until `start`
        self._process: subprocess.Popen[bytes] | None = None  # the same helper, once it is ready

    def launch(self) -> None:
        """Launch the helper early, so that it can start up while this process is still loading modules.

        Errors are ignored here: `start` tries again and reports them.
        """
        with suppress(OSError):
            self._launched = _popen()

    def kill_if_unused(self) -> None:
        """Kill the helper if it was launched but `start` was never called."""
        launched = self._launched
        self._launched = None
        _kill(launched)

    async def start(self) -> None:
        """Start the helper if necessary, and wait until it is ready. Raises OSError if it cannot start."""
        if self._process is not None:
            return
        process = self._launched or _popen()
        self._launched = None
        assert process.stdin is not None
        assert process.stdout is not None
        try:
            with process.stdout as output:
                await _wait_readable(output.fileno())
                answer = output.read(len(READY))
                if answer != READY:
                    raise OSError("it never became ready")
            # Send passwords only through the pipe, because other users can read arguments and environment.
            pickled = pickle.dumps(self._fleet_arguments)
            marshal.dump((sys.path, self._max_silence_seconds, pickled), process.stdin)
            process.stdin.flush()
        except BaseException:
            process.kill()
            process.wait()
            raise
        self._process = process
        if self._heartbeats:
            descriptor = process.stdin.fileno()
            self._heartbeat_task = asyncio.create_task(self._send_heartbeats(descriptor))

    async def _send_heartbeats(self, descriptor: int) -> None:
        """Send heartbeats to the helper until it exits."""
        with suppress(OSError):  # the write fails once the helper has exited
            while True:
                await asyncio.sleep(min(_HEARTBEAT_SECONDS, self._max_silence_seconds / 4))
                os.write(descriptor, HEARTBEAT)

    def stop(self) -> None:
        """Kill the helper. Call this once all settings are reverted.

        The helper is killed because a normal exit can take seconds on a busy machine.
        """
        if self._heartbeat_task is not None:
            self._heartbeat_task.cancel()
        process = self._process
        self._process = None
        _kill(process)


def _kill(process: subprocess.Popen[bytes] | None) -> None:
    if process is not None:
        with process:  # on exit, this closes the pipes and waits for the process
            process.kill()


def _popen() -> subprocess.Popen[bytes]:
    """Start the helper without using a thread, because no thread can start at the process limit."""
    argv, env = python_command("clusterboot.core.control.helper.main")
    pipe = subprocess.PIPE
    # The helper keeps our working directory, because certificate paths may be relative to it.
    return subprocess.Popen(
        argv, env=env, stdin=pipe, stdout=pipe, stderr=subprocess.DEVNULL, start_new_session=True
    )


async def _wait_readable(descriptor: int) -> None:
    """Wait until a descriptor is readable or its other end is closed."""
    # Use the event loop rather than select(), which cannot handle descriptors above 1,023. A large cluster
    # reaches that limit, because every node uses a descriptor.
    loop = asyncio.get_running_loop()
    readable = asyncio.Event()
    loop.add_reader(descriptor, readable.set)
    try:
        # Avoid wait_for: before Python 3.12 it can swallow the cancellation that a signal causes.
        async with asyncio.timeout(_START_SECONDS):
            await readable.wait()
    except TimeoutError:
        raise OSError("it never became ready") from None
    finally:
        loop.remove_reader(descriptor)
