"""Progress output: a small live screen on a terminal, plain lines elsewhere, and nothing when quiet.

rich redraws the screen from its own thread, so the clock keeps running while a node is silent. Events only
change what the next frame shows.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Self

from rich.console import Console

from clusterboot.base.wording import duration
from clusterboot.core.results import StatusResult
from clusterboot.errors import ClusterbootError, Problem
from clusterboot.events import MoveProgress
from clusterboot.render import problems, text, words
from clusterboot.render.page import BAD, DIM, GOOD, HEADING, OPTIONAL, WARN, Column, Page, Part
from clusterboot.render.reporter import CLOSED_STREAM_ERRORS, Clock, LogReporter, RunReporter
from clusterboot.render.words import join_names, sanitize

if TYPE_CHECKING:
    from rich.live import Live

    from clusterboot.core.diagnosis.verdict import NodeHealth

FRAMES_PER_SECOND = 10  # per second
MAX_ROWS = 16  # up to this many nodes get a line each; beyond that, only nodes that are not ready are named
_MAX_NAMES = 5
_LINES_BESIDE_TABLE = 8  # the lines of the terminal that the rest of the screen needs
_STATE_STYLES = {"ready": GOOD, "away": BAD}


def reporter(
    console: Console, *, quiet: bool = False, groups: bool = False, clock: Clock = time.monotonic
) -> RunReporter:
    """Return the right reporter for the stderr `console`. `groups` folds each phase in GitHub Actions."""
    if quiet:
        return RunReporter(clock)
    on_github = groups and words.on_github()
    if can_redraw(console) and not on_github:
        return LiveReporter(console, clock)
    return LogReporter(console, clock, groups=on_github)


def can_redraw(console: Console) -> bool:
    """Return whether the console is a real terminal that can move its cursor. FORCE_COLOR is not enough."""
    return console.is_interactive and console.file.isatty()


class LiveReporter(RunReporter):
    """A few lines that are redrawn in place, and erased when the run ends. Warnings remain."""

    def __init__(self, console: Console, clock: Clock) -> None:
        super().__init__(clock)
        self.live: Live | None = None
        self._console = console
        self._finished = False

    def __enter__(self) -> Self:
        with suppress(*CLOSED_STREAM_ERRORS):
            self.live = _start_live(self._console, self._frame_renderer(), transient=True)
        return self

    def __exit__(self, *exc: object) -> None:
        super().__exit__(*exc)
        self._finished = True
        with suppress(*CLOSED_STREAM_ERRORS):
            if self.live is not None:
                self.live.stop()
            page = Page(self._console)
            # A failed run reports how much it moved in its result, but an interrupted run has no result.
            moved = self.speed.last
            _, error, _ = exc
            interrupted = error is not None and not isinstance(error, ClusterbootError)
            if interrupted and isinstance(moved, MoveProgress):
                page.line(f"{moved.slots:,} of {moved.total_slots:,} slots moved")
            page.print()

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Erase the screen during the block."""
        self.__exit__(None, None, None)
        yield
        self._finished = False
        self.__enter__()

    def _show_warnings(self, warnings: Sequence[Problem]) -> None:
        problems.print_warnings(self._console, warnings)

    def _frame_renderer(self) -> Callable[[], Page]:
        """Return a function that draws the current frame. rich calls it from its own thread."""
        from rich.progress import BarColumn, MofNCompleteColumn, Progress, SpinnerColumn, TextColumn
        from rich.table import Column as RichColumn

        console = self._console
        spinner = SpinnerColumn("line" if console.options.ascii_only else "dots")
        name = TextColumn("{task.description}", style=HEADING, markup=False, table_column=RichColumn())
        elapsed = TextColumn(" {task.elapsed:.1f} s", style=DIM)
        title = Progress(spinner, name, elapsed, console=console, get_time=self.clock)
        phase = title.add_task("", total=None)
        label = TextColumn("  {task.description}")
        share = MofNCompleteColumn(" of ")
        # rich's default pink looks like an error, and on a light terminal its dark track looks full.
        filled = BarColumn(style="grey50", complete_style="cyan", finished_style=GOOD, pulse_style="cyan")
        bars = Progress(label, filled, share, console=console, get_time=self.clock)
        links = bars.add_task("links")
        nodes = bars.add_task("nodes")
        moved = TextColumn("{task.completed:,} of {task.total:,}")
        moves = Progress(label, filled, moved, console=console, get_time=self.clock)
        bar = moves.add_task("")

        def draw() -> Page:
            page = Page(console)
            if self._finished:
                page.line()  # end on one empty line, because rich cannot erase lines that have scrolled away
                return page
            title.update(phase, description=page.text(self.title()).plain)
            page.parts.append(title)
            verdict = self.verdict
            speed = self.speed  # read once, because a new phase may replace it while this thread draws
            is_moving = speed.last is not None
            if is_moving:
                completed, total, noun = speed.completion
                moves.update(bar, completed=completed, total=total, description=noun)
                page.parts.append(moves)
                _, *details = speed.progress_parts()  # the bar already shows the first part
                page.line(f"  {', '.join(details)}", hang=2)
            elif verdict is not None:
                bars.update(links, completed=verdict.links, total=verdict.total_links)
                bars.update(nodes, completed=self.peak_ready_count, total=self.node_count)
                page.parts.append(bars)
            _add_nodes(page, self, is_moving=is_moving)
            is_retiring = self.phase is not None and self.phase.name == "retire"
            done = self.progress() if is_retiring else ""
            if done:
                page.line((f"  {done}", DIM), hang=4)
            if self.following:
                page.line(f"  {self.following}", hang=4)
            if self.note:
                page.line((f"  {self.note}", DIM), hang=4)
            return page

        return draw


def _add_nodes(page: Page, run: RunReporter, *, is_moving: bool) -> None:
    """Add a line for each node or, if there are too many, the names of the nodes that are not ready."""
    target = run.target
    verdict = run.verdict
    if target is None or verdict is None:
        if run.away:
            page.line((f"  not answering: {join_names(run.away, _MAX_NAMES)}", WARN), hang=4)
        return
    healths = {name: None if name in run.away else verdict.nodes.get(name) for name in target.places}
    states = words.node_states(healths)
    max_rows = min(MAX_ROWS, page.console.height - _LINES_BESIDE_TABLE)
    # While slots move, only nodes that are not ready are of interest.
    if not is_moving and len(states) <= max_rows:
        sees = [_sees_cell(name, health, others=len(states) - 1) for name, health in healths.items()]
        shown: list[Part] = [(state, _STATE_STYLES.get(state, WARN)) for state in states.values()]
        page.line()
        page.table(
            Column("", [sanitize(name) for name in states], min_width=16),
            Column("", [spot.role for spot in target.places.values()], drop_rank=OPTIONAL),
            Column("", sees, drop_rank=1),
            Column("", shown),
        )
        return
    names_by_state: dict[str, list[str]] = {}
    for name, state in states.items():
        if state != "ready":
            names_by_state.setdefault(state, []).append(name)
    for state, names in names_by_state.items():
        style = _STATE_STYLES.get(state, WARN)
        page.line((f"  {state}: ", style), join_names(names, _MAX_NAMES), hang=4)


def _sees_cell(name: str, health: NodeHealth | None, others: int) -> str:
    if health is None:
        return ""
    missed = set(health.unseen) - {name}
    return f"sees {others - len(missed)}/{others}"


@contextmanager
def watch(
    console: Console,
    interval: float,
    clock: Clock = time.monotonic,
    time_of_day: Callable[[], str] = lambda: time.strftime("%H:%M:%S"),
) -> Iterator[Callable[[StatusResult], None]]:
    """Yield a function that shows a status. A terminal is redrawn in place; elsewhere, changes are printed.

    Both forms start with the time of the last poll. A terminal also shows `interval`, the seconds between
    polls, and the age of the last poll if the next one is late.
    """
    shown = Page(console)
    printed = ""
    look_time = clock()
    look_label = ""  # until the first poll has finished

    def draw() -> Page:
        page = Page(console)
        seconds = int(clock() - look_time)
        since = duration(seconds)
        is_late = seconds > interval + 1
        if not look_label:
            look = f"first check running for {since}"
        elif is_late:
            look = f"last check {look_label}, {since} ago"
        else:
            look = f"last check {look_label}"
        page.line((f"every {duration(interval)}, {look}", DIM))
        page.parts += shown.parts
        return page

    def show(result: StatusResult) -> None:
        nonlocal shown, printed, look_time, look_label
        page = Page(console)
        text.status(page, result, watched=True)
        now = clock()
        now_label = time_of_day()
        # Replace the page and its time as a whole, because rich's thread may draw a frame at any time.
        shown = page
        look_time = now
        look_label = now_label
        if live is None:
            state = _text_without_activity(console, result)
            if state != printed:
                if printed:
                    console.print()
                console.print(look_label)
                shown.print()
            printed = state

    live = _start_live(console, draw, transient=False) if can_redraw(console) else None
    try:
        yield show
    finally:
        if live is not None:
            live.stop()


def _text_without_activity(console: Console, result: StatusResult) -> str:
    """Return a status as text for detecting changes. It names slow nodes, but omits ops/s and latencies."""
    page = Page(console)
    text.status(page, result)
    slow_nodes = [warning.node or "" for warning in words.slow_node_warnings(result.warnings)]
    page.line(*slow_nodes)
    with console.capture() as capture:
        page.print()
    return capture.get()


def _start_live(console: Console, draw: Callable[[], Page], *, transient: bool) -> Live:
    """Start a live screen that redraws itself; it stops redrawing when its stream is gone."""
    from rich.control import Control
    from rich.live import Live
    from rich.segment import ControlType

    class Display(Live):
        page = Page(console)  # as it was last drawn
        width = console.width

        def get_renderable(self) -> Page:
            self.page = draw()
            return self.page

        def refresh(self) -> None:
            old_width = self.width
            self.width = console.width
            try:
                if self.width < old_width:
                    self._erase_wrapped_rows(old_width)
                super().refresh()
            except CLOSED_STREAM_ERRORS:
                return

        def _erase_wrapped_rows(self, old_width: int) -> None:
            # Narrowing the window wraps what was drawn, and rich does not know about those rows.
            extra_rows = 0
            for line in self.page.drawn_lines:
                length = sum(segment.cell_length for segment in line)
                drawn_length = min(length, old_width)
                if drawn_length > self.width:
                    rows = math.ceil(drawn_length / self.width)
                    extra_rows += rows - 1
            erase_row = (ControlType.ERASE_IN_LINE, 2)  # 2 means the whole row
            codes = [erase_row]
            for _ in range(extra_rows):
                codes += [(ControlType.CURSOR_UP, 1), erase_row]
            console.control(Control(*codes))

    live = Display(
        console=console,
        refresh_per_second=FRAMES_PER_SECOND,
        transient=transient,
        redirect_stdout=False,
        redirect_stderr=False,
        vertical_overflow="crop",
    )
    live.start(refresh=True)
    return live
