"""A terminating signal stops a command whenever it arrives, and a second one leaves the cleanup alone."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from textwrap import dedent

import pytest

from tests.harness.cli import clusterboot, environment
from tests.harness.servers import Servers, any_kind, binary

# Each test has a process of its own, because a process that has caught a signal ignores all later ones.
SCRIPT = """
import asyncio, signal, sys
from clusterboot.cli import process
from clusterboot.errors import Interrupted
{work}
process.catch_signals()
try:
    process.run_async(work())
    print("continued")
except Interrupted as error:
    signal.raise_signal(signal.SIGINT)  # as if during the cleanup outside the loop
    print(int(error.exit))
"""
MOMENTS = {
    "in the last step": """
        async def work():
            signal.raise_signal(signal.SIGTERM)
        """,
    "while the loop cancels the other tasks": """
        async def background():
            try:
                await asyncio.Event().wait()
            finally:
                signal.raise_signal(signal.SIGTERM)
        async def work():
            work.task = asyncio.create_task(background())
            await asyncio.sleep(0)
        """,
    "once the loop is closed": """
        async def work():
            loop = asyncio.get_running_loop()
            close = loop.close
            loop.close = lambda: (close(), signal.raise_signal(signal.SIGTERM))
        """,
    "in work that swallows its cancellation": """
        async def work():
            signal.raise_signal(signal.SIGTERM)
            try:
                await asyncio.Event().wait()
            except asyncio.CancelledError:
                pass
        """,
    "in another thread, while the loop is idle": """
        async def work():
            await asyncio.to_thread(signal.raise_signal, signal.SIGTERM)
            await asyncio.Event().wait()
        """,
}


def output_of(work: str) -> list[str]:
    """Return the lines that SCRIPT prints for this definition of `work`."""
    argv = [sys.executable, "-W", "error", "-c", SCRIPT.format(work=dedent(work))]
    done = subprocess.run(argv, capture_output=True, text=True, timeout=60, env=environment())
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout.splitlines()


@pytest.mark.parametrize("moment", MOMENTS)
def test_a_signal_is_never_lost(moment: str) -> None:
    assert output_of(MOMENTS[moment]) == ["143"]


def test_further_signals_do_not_cancel_the_cleanup() -> None:
    work = """
        async def work():
            signal.raise_signal(signal.SIGTERM)
            try:
                await asyncio.Event().wait()
            finally:
                for signum in process.stop_signals():
                    signal.raise_signal(signum)
                    for _ in range(5):  # a signal needs two turns of the loop to cancel a task
                        await asyncio.sleep(0)
                print("cleaned up")
        """
    assert output_of(work) == ["cleaned up", "143"]


def test_ctrl_c_while_the_user_s_command_is_being_started_stops_only_clusterboot() -> None:
    work = """
        import os, subprocess
        from clusterboot.resize.user_command import run_command
        start = subprocess.Popen
        def start_and_interrupt(*arguments, **options):
            child = start(*arguments, **options)
            for pid in (child.pid, os.getpid()):
                os.kill(pid, signal.SIGINT)
            return child
        subprocess.Popen = start_and_interrupt
        import warnings; warnings.simplefilter("ignore", ResourceWarning)  # the command outlives its Popen
        os.dup2(1, 2)  # the command writes to stderr
        async def work():
            await run_command(["sh", "-c", "kill -INT $$; echo survived"])
        """
    assert sorted(output_of(work)) == ["130", "survived"]


def signalled_after_its_loop(*arguments: str | Path) -> subprocess.CompletedProcess[str]:
    """Run clusterboot, which gets SIGTERM when its first event loop has just ended."""
    script = """
        import asyncio, signal
        from clusterboot.__main__ import main
        run = asyncio.run
        asyncio.run = lambda work: (run(work), signal.raise_signal(signal.SIGTERM))[0]
        main()
        """
    argv = [sys.executable, "-c", dedent(script), *arguments]
    return subprocess.run(argv, capture_output=True, text=True, timeout=120, env=environment())


@pytest.mark.server
def test_run_does_not_start_its_command_after_a_late_signal() -> None:
    shape = ("--primaries", "1", "--replicas", "0")
    done = signalled_after_its_loop("run", "--server", binary(any_kind()), *shape, "--", "echo", "started")
    assert (done.returncode, done.stdout) == (143, "")
    assert "stopped by SIGTERM before the command started" in done.stderr


@pytest.mark.server
def test_backup_does_not_deny_its_files_after_a_late_signal(tmp_path: Path) -> None:
    with Servers(any_kind(), 1) as servers:
        file = tmp_path / "topology.yaml"
        file.write_text(servers.topology())
        assert clusterboot("up", file).exit == 0
        done = signalled_after_its_loop("backup", file, tmp_path / "saved")
    assert done.returncode == 143
    assert "is complete" in " ".join(done.stderr.split())
    assert list((tmp_path / "saved").glob("*.rdb"))
