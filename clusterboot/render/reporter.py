"""Tracks a run's state from its events, and prints plain progress lines and --verbose output.

Plain lines are for logs and for terminals that cannot move their cursor. `live` shows the same state on a
live screen.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple, Self

from rich.cells import cell_len, set_cell_size
from rich.color import ColorSystem
from rich.console import Console

from clusterboot.base.wording import beginning
from clusterboot.diagnosis.verdict import Verdict
from clusterboot.errors import Problem
from clusterboot.events import Copied, Done, Event, Looked, Moved, Note, Phase, PhaseName, Planned, Warned
from clusterboot.plan.placement import Placement
from clusterboot.render import problems, words
from clusterboot.render.page import DIM, WARN, Page
from clusterboot.render.words import clean

if TYPE_CHECKING:
    from clusterboot.wire.traffic import Exchange

# The rate is measured over this many recent seconds, because a move adapts its pace to the nodes' capacity.
_WINDOW = 30.0
# A rate measured over fewer seconds than this is meaningless.
_LEAST_SECONDS = 0.5


class Speed(NamedTuple):
    """How fast slots move or keys are copied.

    `events` holds the events of the last `_WINDOW` seconds, and the last event before that period.
    """

    events: tuple[Moved | Copied, ...] = ()

    def after(self, event: Moved | Copied) -> Speed:
        """Return the speed with `event` added. If its time is before the last event's, a new move begins."""
        if self.events and event.seconds < self.events[-1].seconds:
            return Speed((event,))
        since = event.seconds - _WINDOW
        start = max((index for index, old in enumerate(self.events) if old.seconds <= since), default=0)
        return Speed((*self.events[start:], event))

    @property
    def last(self) -> Moved | Copied | None:
        """The last event, or None when nothing has moved yet."""
        return self.events[-1] if self.events else None

    def rate(self, field: str) -> float:
        """Return how much an event field grows per second, or 0 while that is unknown."""
        points = [(event.seconds, getattr(event, field)) for event in self.events] or [(0.0, 0)]
        end, last = points[-1]
        for start, first in (points[0], (0.0, 0)):
            if end - start >= _LEAST_SECONDS:
                return float((last - first) / (end - start))
        return 0.0

    def seconds_left(self) -> float | None:
        """Return the estimated seconds left, based on slots or keys, or None if unknown."""
        last = self.last
        left = {} if last is None else {"keys": last.all_keys - last.keys}
        left |= {"slots": last.all_slots - last.slots} if isinstance(last, Moved) else {}
        pairs = ((number, self.rate(field)) for field, number in left.items())
        return max((number / rate for number, rate in pairs if number > 0 and rate > 0), default=None)

    @property
    def share(self) -> tuple[int, int, str]:
        """The number done, the total, and their unit: "slots" or "keys"."""
        last = self.events[-1]
        return (
            (last.slots, last.all_slots, "slots")
            if isinstance(last, Moved)
            else (last.keys, last.all_keys, "keys")
        )

    def parts(self) -> Iterator[str]:
        """Yield the parts of a progress line: the `share`, keys or bytes, the rate and the time left."""
        last = self.last
        if last is None:
            return
        number, total, noun = self.share
        yield f"{number:,} of {total:,} {noun}"
        done = number >= total
        if isinstance(last, Copied):
            rate = self.rate("size")
            yield words.size(last.size) + (f" ({words.size(int(rate))}/s)" if rate else "")
        elif last.keys or last.all_keys:
            about = "" if done else f" of about {max(last.keys, last.all_keys):,}"
            yield f"{last.keys:,}{about} keys"
        if last.all_keys and (keys := self.rate("keys")):
            yield f"{keys:,.0f} keys/s"
        elif rate := self.rate(noun):
            yield f"{rate:,.0f} {noun}/s"
        seconds = self.seconds_left()
        if seconds is not None and not done:
            yield f"about {_rounded(seconds)} left"


def _rounded(seconds: float) -> str:
    """Return an estimate: "5 s", "12 min", "3 h 5 min"."""
    if seconds < 120:
        return f"{max(1, round(seconds))} s"
    hours, minutes = divmod(round(seconds / 60), 60)
    return f"{hours} h {minutes} min" if hours else f"{minutes} min"


Clock = Callable[[], float]

INTERVAL = 5.0  # seconds between progress lines during a long phase
_SHORTEST = 0.05  # seconds; anything less would be shown as 0.0 s
_LABELS: dict[PhaseName, str] = {
    "look": "poll",
    "lower": "lower timers",
    "mesh": "wait for mesh",
    "ready": "wait for Ready",
    "restore": "restore timers",
    "move": "rebalance",
}
_STAGES = frozenset({"move", "retire", "roll", "check"})

# The exceptions that a closed pipe or stream raises. rich turns a broken pipe into SystemExit, which must not
# stop a run that still has timers to restore.
GONE = (OSError, ValueError, SystemExit)


class RunReporter:
    """A `Reporter` that shows nothing, and the base class of reporters that do.

    It is a context manager, so that a screen is always cleaned up. `warned` holds the warnings. Times are
    seconds, as returned by `clock`. Attributes are replaced rather than mutated, so that another thread can
    read them.
    """

    def __init__(self, clock: Clock) -> None:
        self.warned: list[Problem] = []
        self.phase: Phase | None = None
        self.target: Placement | None = None
        self.verdict: Verdict | None = None
        self.ready = self.most_ready = 0  # how many nodes are ready, and the highest number so far
        self.away: tuple[str, ...] = ()
        self.note = ""
        self.clock = clock
        self.started = self._since = clock()
        self._spent: dict[PhaseName, float] = {}
        self._looked = False
        self.speed = Speed()
        self._done: list[Done] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        self._end_phase()

    def __call__(self, event: Event, /) -> None:
        """Handle one event, quickly and without raising. Repeating the current phase updates its detail."""
        match event:
            case Phase():
                if self.begins(event):
                    self._end_phase()
                    self._done, self._looked = [], False
                    self.note, self.speed = "", Speed()
                self.phase = event
            case Planned():
                self.target = event.target
            case Done():
                self._done.append(event)
            case Looked():
                self.verdict, self.away, self._looked = event.verdict, event.away, True
                self.ready = [*words.states(event.verdict.nodes).values()].count("ready")
                self.most_ready = max(self.most_ready, self.ready)
            case Moved() | Copied():
                self.speed = self.speed.after(event)
            case Note():
                self.note = clean(event.text, 400)
            case Warned():
                self.warned.append(event.problem)

    def begins(self, event: Event) -> bool:
        """Return whether an event begins a new phase. Each stage of `--rebalance` counts as a phase."""
        if not isinstance(event, Phase) or self.phase is None:
            return isinstance(event, Phase)
        return event.name != self.phase.name or (event.name in _STAGES and event != self.phase)

    def _end_phase(self) -> None:
        now = self.clock()
        if self.phase is not None:
            name = self.phase.name
            self._spent[name] = self._spent.get(name, 0.0) + now - self._since
        self._since = now

    def title(self) -> str:
        """Return the phase and its detail: "meet: 5 MEETs, star around a"."""
        if self.phase is None:
            return "start"
        label = _LABELS.get(self.phase.name, self.phase.name)
        return f"{label}: {clean(self.phase.detail, 400)}" if self.phase.detail else label

    def progress(self) -> str:
        """Return what was done and seen in this phase, which may be empty."""
        parts = [*self.speed.parts(), *words.count_done(self._done)]
        if self._looked and self.verdict is not None:
            parts.append(f"{self.verdict.links} of {self.verdict.total} links")
            parts.append(f"{self.ready} of {words.count(self.size, 'node')} ready")
        if self.away:
            parts.append(f"not answering: {words.names(self.away, 5)}")
        return ", ".join(parts)

    @property
    def size(self) -> int:
        """How many nodes there are, as far as that is known."""
        if self.target is not None:
            return len(self.target.spots)
        return len(self.verdict.nodes) + len(self.away) if self.verdict is not None else 0

    def spent(self) -> str:
        """Return the duration of each phase that took measurable time: "poll 0.1s · mesh 0.4s"."""
        return " · ".join(
            f"{_LABELS.get(name, name).removeprefix('wait for ')} {words.seconds(took).replace(' ', '')}"
            for name, took in self._spent.items()
            if took >= _SHORTEST
        )


class Lines(RunReporter):
    """Prints plain log lines: each phase, its outcome, and its progress every `INTERVAL` seconds.

    With `groups`, each phase is a collapsible group in the GitHub Actions log.
    """

    def __init__(self, console: Console, clock: Clock, *, groups: bool = False) -> None:
        super().__init__(clock)
        self._console = console
        self._groups = groups
        self._last_progress = ""
        self._written_at = clock()
        self._notes: set[str] = set()

    def __exit__(self, *exc: object) -> None:
        super().__exit__(*exc)
        self._end()

    def __call__(self, event: Event, /) -> None:
        """Handle one event."""
        begins = self.begins(event)
        if begins:
            self._end()
        super().__call__(event)
        if begins:
            self._command("group", self.title())
            self._line(self.title())
        elif isinstance(event, Warned) and self._groups:
            if not words.is_routine(event.problem):
                self._command("warning", event.problem.message, title=event.problem.code)
        elif isinstance(event, Warned):
            warn(self._console, event.problem)
        elif isinstance(event, Planned):
            self._line(f"plan: {words.count_steps(event.plan.steps) or 'nothing is missing'}")
        elif isinstance(event, Note):
            # A run repeats its notes in every round, but a log needs each one only once.
            if self.note and self.note not in self._notes:
                self._notes.add(self.note)
                self._line(f"  {self.note}")
        elif not isinstance(event, Phase) and self.clock() - self._written_at >= INTERVAL:
            self._write_progress()

    def _end(self) -> None:
        self._write_progress()
        self._last_progress = ""
        if self.phase is not None:
            self._command("endgroup")

    def _command(self, name: str, message: str = "", **properties: object) -> None:
        """Write a GitHub workflow command directly, because `words.Defused` would disable it."""
        if self._groups:
            from clusterboot.render import github

            stream = getattr(self._console.file, "raw", self._console.file)
            with suppress(*GONE):
                stream.write(f"{github.command(name, message, **properties)}\n")
                stream.flush()

    def _write_progress(self) -> None:
        progress = self.progress()
        if progress and progress != self._last_progress:
            self._last_progress = progress
            self._line(f"  {progress}")

    def _line(self, text: str) -> None:
        self._written_at = self.clock()
        page = Page(self._console)
        page.line(f"{words.seconds(self._written_at - self.started):>8}  {text}", hang=12)
        with suppress(*GONE):
            page.print()


def warn(console: Console, problem: Problem) -> None:
    """Print a warning that needs action. A closed stream does not stop the run."""
    if not words.is_routine(problem):
        with suppress(*GONE):
            problems.warnings(console, [problem])


# The most characters of a reply that --verbose shows when the output is not a terminal. --log records more.
MAX_REPLY = 1_000
_LINE_ENDS = re.compile(r"[\r\n]+")


def printer(console: Console) -> Callable[[Exchange], None]:
    """Return a function that prints a command and its reply (--verbose). On a terminal, they fit one line."""
    page = Page(console)
    colors = ColorSystem.STANDARD if console.color_system else None

    def safe(text: str) -> str:
        return page.text(text).plain

    def cut(text: str, width: int) -> str:
        return text if cell_len(text) <= width else set_cell_size(text, width - len(ellipsis)) + ellipsis

    arrow, ellipsis = safe(" → "), safe("…")

    def show(exchange: Exchange) -> None:
        node, sent = safe(f"{exchange.node} "), safe(exchange.command)
        reply = safe(_LINE_ENDS.sub(" | ", beginning(exchange.reply.strip(), MAX_REPLY)))
        if console.is_terminal:
            room = max(12, console.width - cell_len(node + arrow))
            # A short reply always stays visible.
            sent = cut(sent, max(room * 2 // 3, room - cell_len(reply)))
            reply = cut(reply, room - cell_len(sent))
        style = console.get_style(WARN if exchange.failed else DIM)
        with suppress(*GONE):
            # This is ten times as fast as `console.print`, and a run may send thousands of commands.
            console.file.write(style.render(node + sent + arrow + reply, color_system=colors) + "\n")
            console.file.flush()

    return show
