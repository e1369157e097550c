"""On a terminal, a run draws a small screen and leaves one line. Elsewhere it prints a few plain lines."""

from __future__ import annotations

import re
import time
from collections.abc import Sequence
from contextlib import suppress

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from rich.console import Console

from clusterboot.base.slots import ALL_SLOTS
from clusterboot.core.diagnosis.verdict import NodeHealth, Verdict
from clusterboot.errors import NodeFailed, Problem
from clusterboot.events import Event, Looked, MoveProgress, Note, Phase, Planned, StepDone, Warned
from clusterboot.render import live
from clusterboot.render.reporter import RunReporter, Speed
from clusterboot.topology import Topology
from tests.render.moving import moving
from tests.render.paper import (
    NOT_SEEN,
    REASONS,
    Clock,
    Stream,
    broken,
    console,
    golden,
    local,
    screen,
    valid,
    verdict,
    written,
)

SIX = local(6, replicas=1)
WARNING = Problem("few", "only two primaries.", hint="use three")


def partly(topology: Topology, seen: int) -> Verdict:
    """Every node sees the first `seen` of its peers."""
    names = [node.name for node in topology.nodes]
    nodes = {}
    for name in names:
        unseen = tuple(other for other in names if other != name)[seen:]
        nodes[name] = NodeHealth(unseen=unseen, serves=not unseen)
    total = len(names) * (len(names) - 1)
    return Verdict(False, False, nodes, len(names) * seen, total, ALL_SLOTS, ())


def story(topology: Topology = SIX) -> list[tuple[float, Event]]:
    """Events with the seconds since the previous one, for a run with a repair, a note and two warnings."""
    result = valid(topology)
    steps = result.plan.steps
    return [
        (0.0, Phase("look", f"{len(topology.nodes)} nodes")),
        (0.1, Planned(result.placement, result.plan)),
        (0.0, Warned(WARNING)),
        (0.0, Warned(WARNING._replace(code="failed-over"))),  # needs no action, so it is not shown
        (0.0, Phase("meet", "5 MEETs, star around 127.0.0.1:7001")),
        *((0.0, StepDone(step)) for step in steps if step.kind != "replicate"),
        (0.2, Phase("mesh")),
        (0.2, Looked(partly(topology, 1))),
        (0.2, Looked(partly(topology, 2), ("127.0.0.1:7003",))),
        (0.0, Note("waiting for 127.0.0.1:7003: loading data")),
        (0.2, Note("waiting for 127.0.0.1:7003: loading data")),
        (0.2, StepDone(result.plan.meets[0], resent=True)),
        (0.2, Looked(partly(topology, 5))),
        (0.1, Phase("replicate")),
        *((0.0, StepDone(step)) for step in steps if step.kind == "replicate"),
        (0.1, Phase("ready")),
        (0.4, Looked(verdict(topology))),
    ]


def tell(to: Console, events: Sequence[tuple[float, Event]], *, quiet: bool = False) -> RunReporter:
    clock = Clock()
    with live.reporter(to, quiet=quiet, clock=clock) as reporter:
        for seconds, event in events:
            clock.now += seconds
            reporter(event)
    return reporter


POLLS = [(0.125, Looked(partly(SIX, 1 + index // 48))) for index in range(96)]


@pytest.mark.parametrize(
    ("name", "events"),
    [("run", story()), ("move", moving(12)), ("long-phase", [(0.0, Phase("mesh")), *POLLS])],
)
def test_without_a_terminal_a_run_prints_plain_lines(name: str, events: list[tuple[float, Event]]) -> None:
    to = console(terminal=False)
    tell(to, events)
    golden(f"lines-{name}", written(to))


def test_a_dumb_terminal_gets_the_same_lines() -> None:
    dumb, pipe = console(term="dumb"), console(terminal=False)
    tell(dumb, story())
    tell(pipe, story())
    assert written(dumb) == written(pipe)


def test_forced_colour_in_a_pipe_makes_no_screen() -> None:
    stream = Stream(terminal=False, encoding="utf-8")
    to = Console(file=stream, _environ={"TERM": "xterm", "FORCE_COLOR": "1"})
    tell(to, story())
    assert "\x1b[?25l" not in stream.getvalue()
    assert "poll: 6 nodes" in stream.getvalue()


def test_quiet_says_nothing() -> None:
    for terminal in (True, False):
        to = console(terminal=terminal)
        tell(to, story(), quiet=True)
        assert written(to) == ""


def test_every_stage_of_a_rebalance_has_its_line() -> None:
    to = console(terminal=False)
    stages = [Phase("move", "b takes over from a"), Phase("move", "10 slots to c"), Phase("mesh", "x")]
    tell(to, [(1.0, stages[0]), (1.0, stages[1]), (2.0, stages[2]), (1.0, Phase("mesh", "y"))])
    lines = [line[10:] for line in written(to).splitlines()]
    assert lines == ["rebalance: b takes over from a", "rebalance: 10 slots to c", "wait for mesh: x"]


def frame(
    width: int, events: Sequence[tuple[float, Event]], height: int = 25, **options: bool | str
) -> list[str]:
    """Return what the terminal shows after `events`."""
    to = console(width, height=height, **options)  # type: ignore[arg-type]
    clock = Clock()
    with live.LiveReporter(to, clock) as reporter:
        for seconds, event in events:
            clock.now += seconds
            reporter(event)
        assert reporter.live is not None
        reporter.live.refresh()
        return screen(written(to), width, height)[0]


def events_until(kind: type) -> int:
    return max(index for index, (_, event) in enumerate(story()) if isinstance(event, kind)) + 1


NOTED = events_until(Note)
AWAY = Looked(verdict(local(8)), ("127.0.0.1:7003",))
FRAMES = {
    "run": (80, story()[: NOTED + 2], {}),
    "run-40": (40, story()[: NOTED - 2], {"encoding": "ascii"}),
    "move": (80, moving()[:12], {}),
    "move-in-colour": (80, moving()[:12], {"color": True}),
    "move-40": (40, [*moving(400, keys=0)[:104], (0.0, AWAY)], {"encoding": "ascii"}),
}


@pytest.mark.parametrize("name", FRAMES)
def test_the_screen_in_the_middle_of_a_run_is_the_golden_one(name: str) -> None:
    """The first character of the phase is a spinner."""
    width, events, options = FRAMES[name]
    shown = "\n".join(frame(width, events, **options))
    golden(f"screen-{name}", re.sub(r"^\S( wait| rebalance)", r"*\1", shown, flags=re.MULTILINE) + "\n")


def test_a_frame_survives_a_phase_that_begins_while_it_is_drawn(monkeypatch: pytest.MonkeyPatch) -> None:
    """rich draws in its own thread, which an exception would end."""
    to = console(80)
    reporter = live.LiveReporter(to, Clock())
    for _, event in moving()[:12]:
        reporter(event)
    completion = Speed.completion.fget

    def reset_speed_first(speed: Speed) -> tuple[int, int, str]:
        reporter.speed = Speed()
        return completion(speed)

    monkeypatch.setattr(Speed, "completion", property(reset_speed_first))
    reporter._frame_renderer()().print()
    assert "keys/s" in written(to)


@pytest.mark.parametrize(
    ("events", "colours"),
    [(story()[:NOTED], {"36", "37"}), (moving()[:12], {"36", "37"}), (story(), {"32"})],
    ids=["forming", "moving", "finished"],
)
def test_bars_are_cyan_on_grey_and_green_when_full(
    events: list[tuple[float, Event]], colours: set[str]
) -> None:
    to = console(80, color=True)
    with live.LiveReporter(to, Clock()) as reporter:
        for _, event in events:
            reporter(event)
        assert reporter.live is not None
        before = len(written(to))
        reporter.live.refresh()
    assert set(re.findall(r"\x1b\[([\d;]+)m━", written(to)[before:])) == colours


def test_an_interrupted_move_tells_how_far_it_got() -> None:
    for error, told in ((KeyboardInterrupt(), True), (NodeFailed.of("x", "no."), False)):
        to, clock = console(80), Clock()
        with suppress(KeyboardInterrupt, NodeFailed), live.reporter(to, clock=clock) as reporter:
            for seconds, event in moving()[:12]:
                clock.now += seconds
                reporter(event)
            raise error
        lines = screen(written(to), 80)[0]
        assert lines == ["2,048 of 4,096 slots moved"] * told


def test_the_bar_of_nodes_does_not_go_back() -> None:
    nodes = {node.name: NodeHealth() for node in SIX.nodes}
    worse = Verdict(False, False, dict.fromkeys(nodes, NodeHealth(stale=("a",))), 30, 30, ALL_SLOTS, ())
    better = Verdict(True, True, nodes, 30, 30, ALL_SLOTS, ())
    shown = frame(80, [*story()[:2], (0.1, Looked(better)), (0.1, Looked(worse))])
    assert shown[2].endswith(" 6 of 6")
    assert [line.split()[-2:] for line in shown[4:]] == [["learning", "roles"]] * 6


@pytest.mark.parametrize(("count", "height"), [(17, 25), (6, 12)])
def test_without_room_for_all_nodes_those_that_are_not_ready_are_named(count: int, height: int) -> None:
    topology = local(count)
    first, *_, last = (node.name for node in topology.nodes)
    two_unseen = verdict(topology, {first: [last], last: [last]})
    events = [*story(topology)[:2], (0.1, Looked(two_unseen, (last,)))]
    shown = frame(80, events, height)
    assert shown[2].endswith(f" {count - 2} of {count}")
    assert shown[3:] == [f"  joining: {first}", f"  away: {last}"]


def test_the_clock_goes_on_while_no_event_comes() -> None:
    to = console(80)
    clock = Clock()
    with live.LiveReporter(to, clock) as reporter:
        reporter(Phase("look"))
        clock.now += 42.0
        deadline = time.monotonic() + 30
        while "42.0 s" not in written(to):
            assert time.monotonic() < deadline
            time.sleep(0.01)


def test_a_narrower_window_erases_the_rows_that_it_wrapped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(live, "FRAMES_PER_SECOND", 0.001)  # so that rich's thread draws no frame in between
    to = console(80)
    clock = Clock()
    with live.LiveReporter(to, clock) as reporter:
        for _, event in story()[: events_until(Note)]:
            reporter(event)
        assert reporter.live is not None
        reporter.live.refresh()
        drawn = screen(written(to), 80)[0][2:]
        before = written(to)
        to.width = 30
        reporter.live.refresh()
    lines = sum(-(-len(line) // 30) or 1 for line in drawn)
    # Up from the last row to the first one, wrapped rows included.
    redrawn = written(to)[len(before) :].partition("wait for mesh")[0]
    assert redrawn.count("\x1b[1A") == lines - 1


@pytest.mark.parametrize(("width", "color"), [(80, True), (40, False)])
def test_a_finished_run_leaves_only_its_warnings(width: int, color: bool) -> None:
    to = console(width, color=color)
    reporter = tell(to, story())
    lines, cursor = screen(written(to), width)
    assert lines == ["warning: only two primaries. [few]", "  → use three"]
    assert cursor
    assert reporter.warnings[0] == WARNING


@pytest.mark.slow
@pytest.mark.parametrize("height", [5, 25])
def test_an_interrupted_run_leaves_a_clean_screen(height: int) -> None:
    for end in range(len(story()) + 1):
        to = console(80, height=height)
        clock = Clock()
        with suppress(KeyboardInterrupt), live.reporter(to, clock=clock) as reporter:
            for seconds, event in story()[:end]:
                clock.now += seconds
                reporter(event)
            raise KeyboardInterrupt
        lines, cursor = screen(written(to), 80, height)
        assert cursor
        assert not [line for line in lines if "wait for" in line or line.startswith(("  links", "  127"))]


class Closed(Stream):
    """A stream whose reader has gone."""

    error: type[Exception]

    def write(self, text: str) -> int:
        raise self.error


@pytest.mark.parametrize("terminal", [True, False])
@pytest.mark.parametrize("error", [OSError, ValueError])
def test_a_stream_that_is_gone_does_not_end_the_run(terminal: bool, error: type[Exception]) -> None:
    stream = Closed(terminal=terminal, encoding="utf-8")
    stream.error = error
    to = Console(file=stream, force_terminal=terminal, width=80, height=25, _environ={"TERM": "xterm"})
    tell(to, story())


ODD = "x\x1b[31m\ud800\nerror: forged"
events = [
    *(event for _, event in (*story(), *moving(1))),
    *(Planned(result.placement, result.plan) for result in (valid(local(40)), valid(local(1)))),
    *(Phase(name, ODD) for name in ("retire", "new")),
    *(
        MoveProgress(1, 0, 9, 0, 0.0),
        MoveProgress(9, 1, 0, 9, 1e6),
        Note(ODD),
        Warned(Problem(ODD, ODD, hint=ODD)),
    ),
    Looked(Verdict(False, False, {ODD: NodeHealth((ODD,), (ODD,))}, 9, 0, ALL_SLOTS, ()), (ODD,)),
]


@pytest.mark.slow
@given(
    st.lists(st.tuples(st.floats(0, 20), st.sampled_from(events)), max_size=25),
    st.sampled_from([80, 40, 10, 1]),
    st.booleans(),
    st.sampled_from(["utf-8", "ascii", "cp1252"]),
)
@settings(max_examples=60, derandomize=True, deadline=None)
def test_events_in_any_order_are_shown(
    told: list[tuple[float, Event]], width: int, terminal: bool, encoding: str
) -> None:
    to = console(width, terminal=terminal, encoding=encoding)
    tell(to, told)
    assert "\x1b[31m" not in written(to)
    assert "\nerror: forged" not in written(to)


@pytest.mark.parametrize(
    ("late", "first"), [(1, "every 1 s, last check 14:02:31"), (7, "every 1 s, last check 14:02:31, 7 s ago")]
)
def test_watch_redraws_in_place_on_a_terminal(late: int, first: str) -> None:
    to = console(80, height=40)
    result = broken()
    good = result._replace(verdict=verdict(SIX), nodes=tuple(row._replace(unseen=()) for row in result.nodes))
    clock = Clock()
    with live.watch(to, 1.0, clock, lambda: "14:02:31") as show:
        show(good)
        show(result)
        show(good)
        clock.now += late
    lines, cursor = screen(written(to), 80, 40)
    assert lines[0] == first
    assert lines[1].startswith("● Ready")
    assert sum("Ready" in line for line in lines) == 1
    assert cursor


def test_watch_shows_that_the_first_look_takes_its_time() -> None:
    to, clock = console(80, height=40), Clock()
    with live.watch(to, 1.0, clock):
        clock.now += 4
    assert screen(written(to), 80, 40)[0][0] == "every 1 s, first check running for 4 s"


def test_watch_prints_the_verdict_first_where_it_cannot_redraw(monkeypatch: pytest.MonkeyPatch) -> None:
    """This includes a terminal that is too short for all of it. The time of the look is shown above."""
    monkeypatch.setattr(live, "can_redraw", lambda _: False)
    to = console(80, height=4)
    with live.watch(to, 1.0, time_of_day=lambda: "14:02:31") as show:
        show(broken())
    assert written(to).splitlines()[0].endswith("14:02:31")
    assert "Not Ready" in written(to).splitlines()[1]


def test_watch_prints_only_what_changed_elsewhere() -> None:
    to = console(terminal=False)
    result = broken()
    times = iter(["14:02:31", "14:02:32", "14:02:33", "14:02:34"])
    with live.watch(to, 1.0, time_of_day=lambda: next(times)) as show:
        for _ in range(3):
            show(result)
        show(result._replace(verdict=verdict(SIX, NOT_SEEN, REASONS[:1])))
    assert written(to).count("Not Ready") == 2
    assert [line for line in written(to).splitlines() if line.startswith("14:")] == ["14:02:31", "14:02:34"]


def test_watch_prints_again_when_a_node_becomes_slow_but_not_for_other_figures() -> None:
    to = console(terminal=False)
    slow = Problem("node-slow", "a is slow.", node="a")
    with live.watch(to, 1.0) as show:
        for ops, warnings in ((1111, ()), (2222, ()), (3333, (slow,)), (4444, (slow,))):
            rows = tuple(
                row._replace(ops_per_second=ops, response_seconds=ops / 1e6) for row in broken().nodes
            )
            show(broken()._replace(nodes=rows, warnings=warnings))
    assert set(re.findall(r"\d,\d{3}", written(to))) == {"1,111", "3,333"}
    assert written(to).count("warning: a is slow.") == 1
