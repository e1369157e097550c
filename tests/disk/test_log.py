"""The --log file has complete JSON lines, is private, and never gets in the way of a run."""

from __future__ import annotations

import json
import os
import pickle
import resource
import stat
from pathlib import Path
from typing import Any

import pytest

from clusterboot.disk.log import MAX_REPLY_LENGTH, LogFile
from clusterboot.errors import UsageError
from clusterboot.wire.traffic import Exchange

PING = Exchange("a", "PING", "PONG\x1b\udcff", False, 0.25)


def read(path: Path) -> list[dict[str, Any]]:
    lines = [json.loads(line) for line in path.read_text("ascii").splitlines()]
    for line in lines:
        assert line.pop("time").endswith("+00:00")
    return lines


def test_runs_and_their_helpers_share_a_file_that_only_its_owner_can_read(tmp_path: Path) -> None:
    path = tmp_path / "log"
    first, second = LogFile(path, 1), LogFile(path, 2)
    first.log_start(["up", "--wait"])
    second(PING)
    pickle.loads(pickle.dumps(first))(Exchange("b", "INFO", "x" * (MAX_REPLY_LENGTH + 5), True, 1e-7))
    first.log_exit(5)
    start, ping, info, end = read(path)
    assert start.pop("clusterboot")
    assert start == {"run": 1, "arguments": ["up", "--wait"]}
    assert ping == {"run": 2, "node": "a", "command": "PING", "reply": "PONG\x1b\udcff", "seconds": 0.25}
    assert info.pop("error") == "x" * MAX_REPLY_LENGTH + "… (5 more characters)"
    assert info == {"run": 1, "node": "b", "command": "INFO", "seconds": 0.0}
    assert end == {"run": 1, "exit": 5}
    assert stat.S_IMODE(path.stat().st_mode) == 0o600


def test_a_file_that_cannot_be_written_is_wrong_usage(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "unread")
    for path in (tmp_path, tmp_path / "none" / "log", tmp_path / "unread"):
        with pytest.raises(UsageError, match="cannot be written"):
            LogFile(path, 1).log_start([])


def test_a_line_that_was_cut_short_ends_before_the_next(tmp_path: Path) -> None:
    """This also applies to a line from an earlier run, so a reader loses only that line."""
    path = tmp_path / "log"
    path.write_text('{"time": "2')
    log = LogFile(path, 1)
    log.log_start([])
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (path.stat().st_size + 20, hard))  # simulates a full disk
    try:
        log(PING)
        log(PING)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
    log(PING)
    log.log_exit(0)
    assert log.loss_reason() == f"{path} cannot be written: not enough space for a whole line"
    earlier, start, cut, ping, end = path.read_text().splitlines()
    assert (earlier, len(cut)) == ('{"time": "2', 20)
    assert "clusterboot" in json.loads(start)
    assert (json.loads(ping)["command"], json.loads(end)["exit"]) == ("PING", 0)
