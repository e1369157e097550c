"""The guardian survives servers that exit at the same moment."""

import os
from unittest.mock import Mock

from clusterboot.local.guardian import Guardian


def test_a_second_sigchld_may_interrupt_the_handler_of_the_first(monkeypatch):
    guardian, exits, lines = object.__new__(Guardian), iter([(10, 0), (20, 0)]), []

    def compare_and_interrupt(_, pid):
        guardian._reap()
        return pid == 10

    monkeypatch.setattr(os, "waitpid", lambda *_: next(exits, (0, 0)))
    guardian._server_pids = {1: Mock(__eq__=compare_and_interrupt), 2: 20}
    guardian._command_pid, guardian._report_server = 0, lambda *line: lines.append(line)
    guardian._reap()
    assert sorted(lines) == [("ended", 1, 0), ("ended", 2, 0)]
