"""The stand-in for a service manager."""

from __future__ import annotations

import subprocess

from tests.harness.cli import HANG_SECONDS
from tests.servers.conftest import Start
from tests.servers.roll.service_manager import Unit


def test_commands_that_run_at_the_same_time_all_get_their_status(start: Start) -> None:
    four = start(4)
    unit = Unit(four)
    unit.restart = lambda index: None
    _, *command = unit.command
    argvs = [[word.replace("{port}", str(port)) for word in command] for port in four.ports]
    with unit.working():
        for _ in range(20):
            processes = [subprocess.Popen(argv) for argv in argvs]
            assert [process.wait(HANG_SECONDS) for process in processes] == [0, 0, 0, 0]
    assert sorted(unit.restarted) == sorted(four.addresses * 20)
