"""Tracks a run's state from its events, and prints plain progress lines and --verbose output.

Plain lines are for logs and for terminals that cannot move their cursor. `live` shows the same state on a
live screen.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, NamedTuple, Self

from rich.cells import cell_len, set_cell_size
from rich.color import ColorSystem
from rich.console import Console

from clusterboot import events
from clusterboot.base.wording import count_of, truncate_with_note
from clusterboot.core.diagnosis.verdict import Verdict
from clusterboot.core.plan.placement import Placement
from clusterboot.errors import Problem
from clusterboot.events import CopyProgress, Event, MoveProgress, Phase, PhaseName
from clusterboot.render import problems, words
from clusterboot.render.grouping import group_problems
from clusterboot.render.page import DIM, WARN, Page
from clusterboot.render.words import format_seconds, format_size, join_names, sanitize

if TYPE_CHECKING:
    from clusterboot.wire.traffic import Exchange

# The rate covers only this many recent seconds, because a move keeps adapting its pace to the nodes.
_RATE_WINDOW_SECONDS = 30.0
# A rate measured over fewer seconds than this is meaningless.
_MIN_RATE_SECONDS = 0.5


class Speed(NamedTuple):
    """How fast slots move or keys are copied.

    `events` holds the events of the last `_RATE_WINDOW_SECONDS`, and the last event before that period.
    """

    events: tuple[MoveProgress | CopyProgress, ...] = ()

    def with_event(self, event: MoveProgress | CopyProgress) -> Speed:
        """Return the speed with `event` added.

        If `event` has an earlier time than the last event, a new move has begun. The old events are dropped.
        """
        if self.events and event.seconds < self.events[-1].seconds:
            return Speed((event,))
        window_start = event.seconds - _RATE_WINDOW_SECONDS
        first_kept = 0  # becomes the index of the last event before the window
        for index, old in enumerate(self.events):
            if old.seconds <= window_start:
                first_kept = index
        return Speed((*self.events[first_kept:], event))

    @property
    def last(self) -> MoveProgress | CopyProgress | None:
        """The last event, or None when nothing has moved yet."""
        return self.events[-1] if self.events else None

    def rate(self, field: str) -> float:
        """Return how much an event field grows per second, or 0 while that is unknown."""
        if not self.events:
            return 0.0
        first = self.events[0]
        last = self.events[-1]
        last_amount: int = getattr(last, field)
        window_seconds = last.seconds - first.seconds
        if window_seconds >= _MIN_RATE_SECONDS:
            first_amount: int = getattr(first, field)
            growth = max(0, last_amount - first_amount)  # the count drops when a window fails
            return growth / window_seconds
        # The events are too close together, so measure from the start of the move or the copy.
        if last.seconds >= _MIN_RATE_SECONDS:
            return last_amount / last.seconds
        return 0.0

    def seconds_left(self) -> float | None:
        """Return the estimated seconds left, based on slots or keys, or None if unknown."""
        last = self.last
        if last is None:
            return None
        left_by_field = {"keys": last.total_keys - last.keys}
        if isinstance(last, MoveProgress):
            left_by_field["slots"] = last.total_slots - last.slots
        estimates = []
        for field, amount in left_by_field.items():
            rate = self.rate(field)
            if amount > 0 and rate > 0:
                estimates.append(amount / rate)
        return max(estimates, default=None)

    @property
    def completion(self) -> tuple[int, int, str]:
        """The number done, the total, and their unit: "slots" or "keys"."""
        last = self.events[-1]
        if isinstance(last, MoveProgress):
            return last.slots, last.total_slots, "slots"
        return last.keys, last.total_keys, "keys"

    def progress_parts(self) -> Iterator[str]:
        """Yield the parts of a progress line: the `completion`, keys or bytes, the rate and the time left."""
        last = self.last
        if last is None:
            return
        completed, total, noun = self.completion
        yield f"{completed:,} of {total:,} {noun}"
        is_done = completed >= total
        if isinstance(last, CopyProgress):
            size = format_size(last.size)
            if byte_rate := self.rate("size"):
                size += f" ({format_size(int(byte_rate))}/s)"
            if last.size:  # a pass over the key names reads no values
                yield size
        elif last.keys or last.total_keys:
            if is_done:
                yield f"{last.keys:,} keys"
            else:
                estimated_total = max(last.keys, last.total_keys)
                yield f"{last.keys:,} of about {estimated_total:,} keys"
        # Prefer the rate in keys. Without one, use the unit of `completion`, which is slots for a move.
        key_rate = self.rate("keys")
        if last.total_keys and key_rate:
            yield f"{key_rate:,.0f} keys/s"
        elif rate := self.rate(field=noun):  # "slots" and "keys" are also the names of event fields
            yield f"{rate:,.0f} {noun}/s"
        seconds_left = self.seconds_left()
        if seconds_left is not None and not is_done:
            yield f"about {_format_estimate(seconds_left)} left"


def _format_estimate(seconds: float) -> str:
    """Return an estimate: "5 s", "12 min", "3 h 5 min"."""
    if seconds < 120:
        return f"{max(1, round(seconds))} s"
    hours, minutes = divmod(round(seconds / 60), 60)
    return f"{hours} h {minutes} min" if hours else f"{minutes} min"


Clock = Callable[[], float]

PROGRESS_SECONDS = 5.0  # seconds between progress lines during a long phase
_PHASE_LABELS: dict[PhaseName, str] = {
    "look": "poll",
    "lower": "lower timers",
    "mesh": "wait for mesh",
    "ready": "wait for Ready",
    "restore": "restore timers",
    "move": "rebalance",
}
# In these phases, each change of the detail begins a new stage.
_STAGED_PHASES = frozenset({"move", "retire", "roll", "check", "compare", "follow"})

# The exceptions that writing to a closed pipe or stream raises. SystemExit is included because rich turns a
# broken pipe into SystemExit. A closed stream must not stop a run that still has timers to revert.
CLOSED_STREAM_ERRORS = (OSError, ValueError, SystemExit)


class RunReporter:
    """A `Reporter` that shows nothing, and the base class of reporters that do.

    It is a context manager, so that a screen is always cleaned up. `warnings` collects the run's warnings.
    Times are seconds, as returned by `clock`. Except for the lists, attributes are replaced rather than
    mutated, so that another thread can read them.
    """

    def __init__(self, clock: Clock) -> None:
        self.warnings: list[Problem] = []
        self.phase: Phase | None = None
        self.target: Placement | None = None
        self.verdict: Verdict | None = None
        self.ready_count = 0  # the number of nodes that were ready at the last poll
        self.peak_ready_count = 0
        self.away: tuple[str, ...] = ()
        self.note = ""
        self.clock = clock
        self.started = clock()
        self._unshown_warnings: list[Problem] = []
        self._has_looked_in_phase = False
        self.speed = Speed()
        self.following = ""  # the progress line of a migration, once it follows the source's writes
        self._is_paused = False
        self._steps_done: list[events.StepDone] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        self._flush_warnings()

    def __call__(self, event: Event, /) -> None:
        """Handle one event, quickly and without raising. A repeated `Phase` event updates the detail."""
        match event:
            case Phase():
                if self.is_new_phase(event):
                    self._steps_done = []
                    self._has_looked_in_phase = False
                    self.note = ""
                    self.speed = Speed()
                self.phase = event
            case events.Planned():
                self.target = event.target
            case events.StepDone():
                self._steps_done.append(event)
            case events.Looked():
                self.verdict = event.verdict
                self.away = event.away
                self._has_looked_in_phase = True
                states = words.node_states(event.verdict.nodes)
                self.ready_count = list(states.values()).count("ready")
                self.peak_ready_count = max(self.peak_ready_count, self.ready_count)
            case MoveProgress() | CopyProgress():
                self.speed = self.speed.with_event(event)
            case events.FollowProgress():
                self.following = words.following(event)
            case events.Note():
                self.note = sanitize(event.text, limit=400)
            case events.Warned():
                self._add_warning(event.problem)

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Show no progress during the block, so that the block can use the terminal."""
        self._flush_warnings()
        self._is_paused = True
        yield
        self._is_paused = False

    def is_new_phase(self, event: Event) -> bool:
        """Return whether an event begins a new phase. In `_STAGED_PHASES`, each stage counts as a phase."""
        if not isinstance(event, Phase):
            return False
        if self.phase is None or event.name != self.phase.name:
            return True
        return event.name in _STAGED_PHASES and event != self.phase

    def _add_warning(self, problem: Problem) -> None:
        """Record a warning and, unless it is routine, show it as soon as the run next waits.

        The delay allows warnings that are found together to be grouped.
        """
        self.warnings.append(problem)
        if words.is_routine(problem):
            return
        self._unshown_warnings.append(problem)
        try:
            asyncio.get_running_loop().call_soon(self._flush_warnings)
        except RuntimeError:  # no event loop is running
            self._flush_warnings()

    def _flush_warnings(self) -> None:
        warnings = self._unshown_warnings
        self._unshown_warnings = []
        if warnings:
            with suppress(*CLOSED_STREAM_ERRORS):
                self._show_warnings(warnings)

    def _show_warnings(self, warnings: Sequence[Problem]) -> None:
        """Show warnings that need action. The base class shows nothing."""

    def title(self) -> str:
        """Return the phase and its detail: "meet: 5 MEETs, star around a"."""
        if self.phase is None:
            return "start"
        label = _PHASE_LABELS.get(self.phase.name, self.phase.name)
        detail = sanitize(self.phase.detail, limit=400)
        return f"{label}: {detail}" if detail else label

    def progress(self) -> str:
        """Return a line on what was done and seen in this phase. The line may be empty."""
        parts = list(self.speed.progress_parts())
        parts += words.count_done(self._steps_done)
        if self.following:
            parts.append(self.following)
        if self._has_looked_in_phase and self.verdict is not None:
            parts.append(f"{self.verdict.links} of {self.verdict.total_links} links")
            parts.append(f"{self.ready_count} of {count_of(self.node_count, 'node')} ready")
        if self.away:
            parts.append(f"not answering: {join_names(self.away, limit=5)}")
        return ", ".join(parts)

    @property
    def node_count(self) -> int:
        """How many nodes there are, as far as that is known."""
        if self.target is not None:
            return len(self.target.places)
        if self.verdict is not None:
            return len(self.verdict.nodes) + len(self.away)
        return 0


class LogReporter(RunReporter):
    """Prints plain log lines: each phase, its outcome, and its progress every `PROGRESS_SECONDS`.

    With `groups`, each phase is a collapsible group in the GitHub Actions log.
    """

    def __init__(self, console: Console, clock: Clock, *, groups: bool = False) -> None:
        super().__init__(clock)
        self._console = console
        self._groups = groups
        self._last_progress = ""
        self._written_at = clock()
        self._written_notes: set[str] = set()

    def __exit__(self, *exc: object) -> None:
        super().__exit__(*exc)  # shows the pending warnings
        self._write_phase_end()

    def __call__(self, event: Event, /) -> None:
        """Handle one event."""
        if isinstance(event, events.Warned):
            super().__call__(event)  # queues the warning
            return
        self._flush_warnings()  # keep the log in order
        starts_phase = self.is_new_phase(event)
        if starts_phase:
            self._write_phase_end()  # needs the old phase's state, which the next line replaces
        super().__call__(event)
        if starts_phase:
            self._write_command_if_grouping("group", self.title())
            self._write_line(self.title())
        elif isinstance(event, events.Planned):
            # Do not log an empty plan, because the run may still plan moves once it has measured the slots.
            if event.plan.steps:
                self._write_line(f"plan: {words.count_steps(event.plan.steps)}")
        elif isinstance(event, events.Note):
            # A run repeats its notes in every round, but a log needs each one only once.
            if self.note and self.note not in self._written_notes:
                self._written_notes.add(self.note)
                self._write_line(f"  {self.note}")
        elif isinstance(event, Phase):
            pass  # the same phase with a new detail needs no line
        else:
            silent_seconds = self.clock() - self._written_at
            if silent_seconds >= PROGRESS_SECONDS:
                self._write_progress_if_new()

    def _show_warnings(self, warnings: Sequence[Problem]) -> None:
        printed = warnings
        if self._groups:
            # Under GitHub Actions, real warnings become annotations, and only the notes are printed.
            annotated = [problem for problem in warnings if not words.is_note(problem)]
            for group in group_problems(annotated):
                self._write_command_if_grouping("warning", group.text, title=group.problem.code)
            printed = [problem for problem in warnings if words.is_note(problem)]
        if printed:
            problems.print_warnings(self._console, printed)

    def _write_phase_end(self) -> None:
        self._write_progress_if_new()
        self._last_progress = ""
        if self.phase is not None:
            self._write_command_if_grouping("endgroup")

    def _write_command_if_grouping(self, name: str, message: str = "", **properties: object) -> None:
        """Write a GitHub workflow command, if phases are shown as groups.

        The command goes to the raw stream, because `words.CiSafeStream` would disable the command.
        """
        if self._groups:
            from clusterboot.render import github

            stream = getattr(self._console.file, "raw", self._console.file)
            with suppress(*CLOSED_STREAM_ERRORS):
                stream.write(f"{github.workflow_command(name, message, **properties)}\n")
                stream.flush()

    def _write_progress_if_new(self) -> None:
        progress = self.progress()
        is_news = progress != "" and progress != self._last_progress
        if is_news and not self._is_paused:
            self._last_progress = progress
            self._write_line(f"  {progress}")

    def _write_line(self, text: str) -> None:
        self._written_at = self.clock()
        page = Page(self._console)
        elapsed = format_seconds(self._written_at - self.started)
        page.line(f"{elapsed:>8}  {text}", hang=12)
        with suppress(*CLOSED_STREAM_ERRORS):
            page.print()


# --verbose shows at most this many characters of a reply, or fewer to fit a terminal. --log records more.
MAX_REPLY_LENGTH = 1_000
_LINE_ENDS = re.compile(r"[\r\n]+")


def exchange_printer(console: Console) -> Callable[[Exchange], None]:
    """Return a function that prints a command and its reply, for --verbose.

    On a terminal, the command and the reply are truncated to fit on one line.
    """
    page = Page(console)
    colors = ColorSystem.STANDARD if console.color_system else None

    def escape(text: str) -> str:
        return page.text(text).plain

    arrow = escape(" → ")
    ellipsis = escape("…")

    def truncate(text: str, width: int) -> str:
        if cell_len(text) <= width:
            return text
        return set_cell_size(text, width - len(ellipsis)) + ellipsis

    def show(exchange: Exchange) -> None:
        node = escape(f"{exchange.node} ")
        command = escape(exchange.command)
        multiline_reply = truncate_with_note(exchange.reply.strip(), MAX_REPLY_LENGTH)
        reply = escape(_LINE_ENDS.sub(" | ", multiline_reply))
        if console.is_terminal:
            available = max(12, console.width - cell_len(node + arrow))
            # The command may take two thirds of the room, or more if the reply does not need the rest. So a
            # short reply always stays visible.
            two_thirds = available * 2 // 3
            room_beside_reply = available - cell_len(reply)
            command_width = max(two_thirds, room_beside_reply)
            command = truncate(command, command_width)
            reply = truncate(reply, available - cell_len(command))
        style = console.get_style(WARN if exchange.failed else DIM)
        with suppress(*CLOSED_STREAM_ERRORS):
            # Write to the file directly. That is ten times as fast as `console.print`, and a run may send
            # thousands of commands.
            line = style.render(node + command + arrow + reply, color_system=colors)
            console.file.write(line + "\n")
            console.file.flush()

    return show
