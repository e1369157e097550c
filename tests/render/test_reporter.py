"""A run's progress in words, how fast slots move, the --verbose lines, and real consoles."""

from __future__ import annotations

import os
import pty
import re
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

import pytest

from clusterboot.events import CopyProgress, Looked, MoveProgress, Phase
from clusterboot.render.reporter import RunReporter, Speed, exchange_printer
from clusterboot.wire.traffic import Exchange
from tests.render.paper import console, local, screen, verdict, written


def test_one_node_is_not_counted_as_nodes() -> None:
    run = RunReporter(lambda: 0.0)
    run(Phase("mesh"))
    run(Looked(verdict(local(1))))
    assert run.progress() == "0 of 0 links, 1 of 1 node ready"


def speed(told: Sequence[MoveProgress]) -> Speed:
    moving = Speed()
    for event in told:
        moving = moving.with_event(event)
    return moving


def test_the_rate_is_that_of_the_last_half_minute() -> None:
    """A move that was fast at first reports its current rate."""
    fast = [
        MoveProgress(100 * second, 10_000, 1000 * second, 100_000, float(second)) for second in range(1, 41)
    ]
    slow = [
        MoveProgress(4000 + second, 10_000, 40_000 + 10 * second, 100_000, 40.0 + second)
        for second in range(1, 61)
    ]
    assert [speed(fast).rate(field) for field in ("slots", "keys")] == [100, 1000]
    assert [speed([*fast, *slow]).rate(field) for field in ("slots", "keys")] == [1, 10]
    assert len(speed([*fast, *slow]).events) == 31


def test_a_count_that_drops_gives_no_rate() -> None:
    failed_window = [MoveProgress(0, 1000, 30, 1500, 8.0), MoveProgress(0, 1000, 0, 1500, 11.0)]
    assert speed(failed_window).rate("keys") == 0


def test_the_time_left_is_that_of_what_takes_longer() -> None:
    assert speed([MoveProgress(500, 1000, 100, 1000, 10.0)]).seconds_left() == 90
    assert speed([MoveProgress(100, 1000, 500, 1000, 10.0)]).seconds_left() == 90
    assert speed([MoveProgress(500, 1000, 0, 0, 10.0)]).seconds_left() == 10


@pytest.mark.parametrize(
    "told",
    [
        [],
        [MoveProgress(0, 10, 0, 5, 0.0)],
        [MoveProgress(1, 10, 1, 5, 0.1)],
        [MoveProgress(0, 10, 0, 5, 9.0)],
    ],
)
def test_no_time_is_told_before_there_is_a_rate(told: list[MoveProgress]) -> None:
    moving = speed(told)
    assert moving.seconds_left() is None
    assert not any("left" in part or "/s" in part for part in moving.progress_parts())


@pytest.mark.parametrize(
    ("seconds", "shown"),
    [(0.2, "1 s"), (5, "5 s"), (119, "119 s"), (150, "2 min"), (3600, "1 h 0 min"), (90_000, "25 h 0 min")],
)
def test_an_estimate_is_rounded(seconds: float, shown: str) -> None:
    moving = speed([MoveProgress(1000, 1000 + round(1000 * seconds), 0, 0, 1.0)])
    assert list(moving.progress_parts())[-1] == f"about {shown} left"


MEET = Exchange("127.0.0.1:7001", "CLUSTER MEET 127.0.0.1 7002", "OK", False, 0.1)
INFO = Exchange("127.0.0.1:7001", "INFO", f"# Server\r\nversion:7\x1b[2J\r\n{'x' * 2000}", False, 0.1)


def test_on_a_terminal_a_command_has_one_line() -> None:
    for width, shown in (
        (80, "127.0.0.1:7001 CLUSTER MEET 127.0.0.1 7002 → OK\n"),
        (40, "127.0.0.1:7001 CLUSTER MEET 127.0.… → OK\n"),
    ):
        paper = console(width)
        exchange_printer(paper)(MEET)
        assert written(paper) == shown


@pytest.mark.parametrize("encoding", ["utf-8", "ascii"])
@pytest.mark.parametrize("width", [20, 40, 80])
def test_a_long_reply_fits_the_terminal(width: int, encoding: str) -> None:
    paper = console(width, encoding=encoding)
    exchange_printer(paper)(INFO)
    assert len(written(paper)) <= max(width, 31) + 1


def test_elsewhere_lines_are_whole_and_say_what_is_missing() -> None:
    paper = console(40, terminal=False)
    exchange_printer(paper)(MEET)
    exchange_printer(paper)(INFO)
    meet, info = written(paper).splitlines()
    assert meet == "127.0.0.1:7001 CLUSTER MEET 127.0.0.1 7002 → OK"
    assert info.startswith(r"127.0.0.1:7001 INFO → # Server | version:7\x1b[2J | xxx")
    assert info.endswith("xxx… (1,025 more characters)")


ROOT = Path(__file__).parents[2]

RUN = """
from clusterboot.errors import Problem
from clusterboot.render import live, problems, text
from clusterboot.render.page import console
from tests.render.test_live import story
err = console(stderr=True)
now = [0.0]
with live.reporter(err, clock=lambda: now[0]) as reporter:
    for seconds, event in story():
        now[0] += seconds
        reporter(event)
problems.print_errors(err, [Problem("x", "größer → kaputt.")])
"""


def on_terminal(env: Mapping[str, str]) -> str:
    """Run `RUN` with stderr on a pseudo-terminal of 80 columns; return what arrives there."""
    leader, follower = pty.openpty()
    subprocess.run(["stty", "cols", "80", "rows", "24"], stdin=follower, check=True)
    process = subprocess.Popen(
        [sys.executable, "-c", RUN],
        stdin=follower,
        stdout=subprocess.DEVNULL,
        stderr=follower,
        cwd=ROOT,
        env={**_clean_environment(), **env},
    )
    os.close(follower)
    output = b""
    try:
        while data := os.read(leader, 65536):
            output += data
    except OSError:
        pass  # Linux reports the end of a pseudo-terminal as an error.
    os.close(leader)
    assert process.wait(30) == 0
    return output.decode().replace("\r\n", "\n")


def _clean_environment() -> dict[str, str]:
    dropped = {"NO_COLOR", "FORCE_COLOR", "COLUMNS", "LINES", "TERM", "LC_ALL", "PYTHONIOENCODING"}
    kept = {name: value for name, value in os.environ.items() if name not in dropped}
    return {**kept, "PYTHONPATH": str(ROOT), "PYTHONUTF8": "1"}


@pytest.mark.slow
def test_a_terminal_is_left_clean_and_coloured() -> None:
    shown = on_terminal({"TERM": "xterm-256color"})
    lines, cursor = screen(shown, 80)
    assert lines == [
        "warning: only two primaries. [few]",
        "  → use three",
        "error: größer → kaputt. [x]",
    ]
    assert cursor
    assert "\x1b[1;31merror:" in shown


@pytest.mark.slow
def test_without_colour_the_screen_is_drawn_but_nothing_is_styled() -> None:
    shown = on_terminal({"TERM": "xterm-256color", "NO_COLOR": "1"})
    assert len(screen(shown, 80)[0]) == 3
    assert "\x1b[?25l" in shown
    assert not re.search(r"\x1b\[[\d;]*m", shown)


@pytest.mark.slow
def test_a_terminal_that_is_not_utf8_gets_ascii() -> None:
    shown = on_terminal({"TERM": "xterm", "PYTHONUTF8": "0", "PYTHONIOENCODING": "ascii"})
    lines, _ = screen(shown, 80)
    assert lines[-1] == r"error: gr\xf6\xdfer > kaputt. [x]"


def test_a_copy_shows_keys_bytes_rate_and_time_left() -> None:
    events = [CopyProgress(1000 * second, 10_000, second * 2**21, float(second)) for second in (1, 2, 3)]
    assert [*speed(events).progress_parts()] == [
        "3,000 of 10,000 keys",
        "6.0 MB (2.0 MB/s)",
        "1,000 keys/s",
        "about 7 s left",
    ]
