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

FRAMES_PER_SECOND = 10
# Up to this many nodes get a line each. In a larger cluster, only the nodes that are not ready are named.
MAX_ROWS = 16
_MAX_NAMES = 5
_LINES_BESIDE_TABLE = 8  # terminal lines that are reserved for everything except the node table
_STATE_STYLES = {"ready": GOOD, "away": BAD}


def reporter(
    console: Console, *, quiet: bool = False, groups: bool = False, clock: Clock = time.monotonic
) -> RunReporter:
    """Return the right reporter for the stderr `console`.

    With `groups`, each phase becomes a collapsible group if the process runs under GitHub Actions.
    """
    if quiet:
        return RunReporter(clock)
    folds_phases = groups and words.on_github()
    if can_redraw(console) and not folds_phases:
        return LiveReporter(console, clock)
    return LogReporter(console, clock, groups=folds_phases)


def can_redraw(console: Console) -> bool:
    """Return whether the console is a real terminal that can move its cursor.

    Setting FORCE_COLOR does not make a console count as a real terminal.
    """
    return console.is_interactive and console.file.isatty()


class LiveReporter(RunReporter):
    """Shows a few lines that are redrawn in place and erased when the run ends. Warnings are not erased."""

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
        super().__exit__(*exc)  # shows the pending warnings
        self._finished = True
        with suppress(*CLOSED_STREAM_ERRORS):
            if self.live is not None:
                self.live.stop()
            page = Page(self._console)
            # If the run was interrupted, print how many slots it moved, because it has no result to print.
            # A run that failed reports that number in its result.
            progress = self.speed.last
            _, error, _ = exc
            interrupted = error is not None and not isinstance(error, ClusterbootError)
            if interrupted and isinstance(progress, MoveProgress):
                page.line(f"{progress.slots:,} of {progress.total_slots:,} slots moved")
            page.print()

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Erase the screen during the block."""
        self.__exit__(None, None, None)  # as if the run had ended without an error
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

        # The first line: a spinner, the phase and the elapsed time.
        spinner = SpinnerColumn("line" if console.options.ascii_only else "dots")
        phase_name = TextColumn("{task.description}", style=HEADING, markup=False, table_column=RichColumn())
        elapsed = TextColumn(" {task.elapsed:.1f} s", style=DIM)
        title_line = Progress(spinner, phase_name, elapsed, console=console, get_time=self.clock)
        title_task = title_line.add_task("", total=None)

        # Two bars for a cluster that is forming: one counts the links, and the other counts the ready nodes.
        label = TextColumn("  {task.description}")
        counts = MofNCompleteColumn(" of ")
        # Override rich's default colors. Its pink looks like an error, and on a light terminal its dark
        # track makes an empty bar look full.
        bar = BarColumn(style="grey50", complete_style="cyan", finished_style=GOOD, pulse_style="cyan")
        cluster_bars = Progress(label, bar, counts, console=console, get_time=self.clock)
        links_task = cluster_bars.add_task("links")
        nodes_task = cluster_bars.add_task("nodes")

        # While slots or keys move, this bar replaces the two bars above.
        move_counts = TextColumn("{task.completed:,} of {task.total:,}")
        move_bar = Progress(label, bar, move_counts, console=console, get_time=self.clock)
        move_task = move_bar.add_task("")

        def draw() -> Page:
            page = Page(console)
            if self._finished:
                # The last frame is one empty line, because rich cannot erase lines that have scrolled away.
                page.line()
                return page
            safe_title = page.text(self.title()).plain
            title_line.update(title_task, description=safe_title)
            page.parts.append(title_line)
            verdict = self.verdict
            speed = self.speed  # read once, because a new phase may replace it while this thread draws
            is_moving = speed.last is not None
            if is_moving:
                completed, total, noun = speed.completion
                move_bar.update(move_task, completed=completed, total=total, description=noun)
                page.parts.append(move_bar)
                _, *details = speed.progress_parts()  # the bar already shows the first part
                page.line(f"  {', '.join(details)}", hang=2)
            elif verdict is not None:
                cluster_bars.update(links_task, completed=verdict.links, total=verdict.total_links)
                # Show the peak count, so that this bar never moves backward.
                cluster_bars.update(nodes_task, completed=self.peak_ready_count, total=self.node_count)
                page.parts.append(cluster_bars)
            _add_nodes(page, self, is_moving=is_moving)
            is_retiring = self.phase is not None and self.phase.name == "retire"
            if is_retiring:
                progress = self.progress()
                if progress:
                    page.line((f"  {progress}", DIM), hang=4)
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
    health_by_name = {name: None if name in run.away else verdict.nodes.get(name) for name in target.places}
    state_by_name = words.node_states(health_by_name)
    max_rows = min(MAX_ROWS, page.console.height - _LINES_BESIDE_TABLE)
    is_table_short = len(state_by_name) <= max_rows
    # While slots or keys move, skip the table, because only the nodes that are not ready are of interest.
    if is_table_short and not is_moving:
        peer_count = len(state_by_name) - 1
        sees_cells = [_sees_cell(name, health, peer_count) for name, health in health_by_name.items()]
        state_cells: list[Part] = [
            (state, _STATE_STYLES.get(state, WARN)) for state in state_by_name.values()
        ]
        page.line()
        page.table(
            Column("", [sanitize(name) for name in state_by_name], min_width=16),
            Column("", [place.role for place in target.places.values()], drop_rank=OPTIONAL),
            Column("", sees_cells, drop_rank=1),
            Column("", state_cells),
        )
    else:
        _add_unready_nodes(page, state_by_name)


def _add_unready_nodes(page: Page, state_by_name: dict[str, str]) -> None:
    """Add a line for each state other than "ready", with the names of the nodes in that state."""
    names_by_state: dict[str, list[str]] = {}
    for name, state in state_by_name.items():
        if state != "ready":
            names_by_state.setdefault(state, []).append(name)
    for state, names in names_by_state.items():
        style = _STATE_STYLES.get(state, WARN)
        page.line((f"  {state}: ", style), join_names(names, _MAX_NAMES), hang=4)


def _sees_cell(name: str, health: NodeHealth | None, peer_count: int) -> str:
    if health is None:
        return ""
    unseen_peers = set(health.unseen) - {name}  # `unseen` may include the node itself
    return f"sees {peer_count - len(unseen_peers)}/{peer_count}"


@contextmanager
def watch(
    console: Console,
    interval: float,
    clock: Clock = time.monotonic,
    time_of_day: Callable[[], str] = lambda: time.strftime("%H:%M:%S"),
) -> Iterator[Callable[[StatusResult], None]]:
    """Yield a function that shows a status.

    On a terminal, the status is redrawn in place. Elsewhere, the status is printed each time it changes.

    Both forms start with the time of the last poll. A terminal also shows `interval`, the seconds between
    polls. If the next poll is late, a terminal shows the age of the last poll too.
    """
    # `show` updates these after each poll, and `draw` reads them for each frame.
    status_page = Page(console)
    poll_time = clock()
    poll_time_of_day = ""  # empty until the first poll has finished
    # Without a live screen, `show` compares each status with the previous one.
    previous_text = ""  # empty until a status has been printed

    def draw() -> Page:
        page = Page(console)
        age_seconds = int(clock() - poll_time)
        age = duration(age_seconds)
        is_late = age_seconds > interval + 1  # allow a second for the poll itself
        is_first_poll = not poll_time_of_day
        if is_first_poll:
            check_note = f"first check running for {age}"
        elif is_late:
            check_note = f"last check {poll_time_of_day}, {age} ago"
        else:
            check_note = f"last check {poll_time_of_day}"
        page.line((f"every {duration(interval)}, {check_note}", DIM))
        page.parts += status_page.parts
        return page

    def show(result: StatusResult) -> None:
        nonlocal status_page, poll_time, poll_time_of_day, previous_text
        page = Page(console)
        text.status(page, result, watched=True)
        now = clock()
        now_time_of_day = time_of_day()
        # Replace the page and its time only once both are complete, because rich's thread may draw a frame
        # at any moment.
        status_page = page
        poll_time = now
        poll_time_of_day = now_time_of_day
        if live is not None:
            return  # the next frame of the live screen, which is started below, shows the new page
        status_text = _text_without_activity(console, result)
        if status_text != previous_text:
            if previous_text:
                console.print()  # an empty line after the previous status
            console.print(poll_time_of_day)
            status_page.print()
        previous_text = status_text

    live = _start_live(console, draw, transient=False) if can_redraw(console) else None
    try:
        yield show
    finally:
        if live is not None:
            live.stop()


def _text_without_activity(console: Console, result: StatusResult) -> str:
    """Return a status as text that can be compared with an earlier status to detect a change.

    The text names the slow nodes, but omits ops/s and latencies.
    """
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
            # When the window narrows, the terminal wraps the lines that were drawn. Erase the extra rows
            # here, because rich does not know about them.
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
