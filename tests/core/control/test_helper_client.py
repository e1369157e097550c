"""The helper process, from the side of the run that starts it."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import subprocess

import pytest

from clusterboot.core.control import helper_client
from clusterboot.core.control.helper_client import HelperClient
from clusterboot.topology import load

TOPOLOGY = load("version: 1\nnodes: [127.0.0.1:1]\n", "t.yaml")


def test_dismissing_ends_a_helper_even_if_it_is_stopped(monkeypatch: pytest.MonkeyPatch) -> None:
    started: list[subprocess.Popen[bytes]] = []
    popen = helper_client._popen

    def popen_and_note() -> subprocess.Popen[bytes]:
        started.append(popen())
        return started[-1]

    monkeypatch.setattr(helper_client, "_popen", popen_and_note)
    helper = HelperClient(TOPOLOGY, {"127.0.0.1:1": (None, None)}, 60.0)
    asyncio.run(helper.start())
    (process,) = started
    os.kill(process.pid, signal.SIGSTOP)
    helper.stop()
    assert process.returncode == -signal.SIGKILL
    helper.stop()  # a second call does nothing


def test_calling_off_ends_only_a_helper_that_has_not_started(monkeypatch: pytest.MonkeyPatch) -> None:
    started = [helper_client._popen(), helper_client._popen()]
    processes = iter(started)
    monkeypatch.setattr(helper_client, "_popen", lambda: next(processes))
    helper = HelperClient(TOPOLOGY, {"127.0.0.1:1": (None, None)}, 60.0)
    helper.launch()
    helper.kill_if_unused()
    assert started[0].returncode == -signal.SIGKILL
    helper.launch()
    asyncio.run(helper.start())
    helper.kill_if_unused()
    assert started[1].poll() is None
    helper.stop()


@pytest.mark.parametrize("beats", [True, False])
@pytest.mark.slow
def test_a_helper_waits_as_long_as_it_gets_beats(beats: bool) -> None:
    """A run that moves slots may take hours, but a run that is stopped midway is still noticed."""
    with socket.create_server(("127.0.0.1", 0)) as node:
        node.setblocking(False)
        port = node.getsockname()[1]
        topology = load(f"version: 1\nnodes: [127.0.0.1:{port}]\n", "t.yaml")

        async def held_up() -> None:
            helper = HelperClient(topology, {f"127.0.0.1:{port}": (None, None)}, 0.8, heartbeats=beats)
            await helper.start()
            try:
                loop = asyncio.get_running_loop()
                if beats:
                    with pytest.raises(TimeoutError):
                        await asyncio.wait_for(loop.sock_accept(node), 4)
                    # Block the event loop, as if this process were stopped.
                    node.settimeout(30)
                    node.accept()[0].close()
                else:
                    connected, _ = await asyncio.wait_for(loop.sock_accept(node), 30)
                    connected.close()
            finally:
                helper.stop()

        asyncio.run(held_up())
