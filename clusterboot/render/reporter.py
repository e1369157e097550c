"""A run while it works: its state, folded from its events, the plain lines of logs, and those of --verbose.

Plain lines are also for terminals that cannot move their cursor; `live` shows the same state on a screen.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple, Self

from rich.cells import cell_len, set_cell_size
from rich.color import ColorSystem
from rich.console import Console

from clusterboot.diagnosis.verdict import Verdict
from clusterboot.errors import Problem
from clusterboot.events import Copied, Done, Event, Looked, Moved, Note, Phase, PhaseName, Planned, Warned
from clusterboot.plan.placement import Placement
from clusterboot.render import problems, words
from clusterboot.render.page import DIM, WARN, Page
from clusterboot.render.words import clean
from clusterboot.wording import beginning

if TYPE_CHECKING:
    from clusterboot.wire.traffic import Exchange

# Seconds of the past that the rate is taken from: moving adapts to what the nodes bear.
_WINDOW = 30.0
# A rate over fewer seconds means nothing.
_LEAST_SECONDS = 0.5


class Speed(NamedTuple):
    """How fast slots move or keys are copied: the `events` of the last `_WINDOW` seconds, and one more."""

    events: tuple[Moved | Copied, ...] = ()

    def after(self, event: Moved | Copied) -> Speed:
        """Return the speed with one more event; if its time is earlier, another move has started."""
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
        """Return by how much a field of the events grows per second; 0 as long as that is unknown."""
        points = [(event.seconds, getattr(event, field)) for event in self.events] or [(0.0, 0)]
        end, last = points[-1]
        for start, first in (points[0], (0.0, 0)):
            if end - start >= _LEAST_SECONDS:
                return float((last - first) / (end - start))
        return 0.0

    def seconds_left(self) -> float | None:
        """Return about how many seconds it still takes, by slots or keys; None if not known."""
        last = self.last
        left = {} if last is None else {"keys": last.all_keys - last.keys}
        left |= {"slots": last.all_slots - last.slots} if isinstance(last, Moved) else {}
        pairs = ((number, self.rate(field)) for field, number in left.items())
        return max((number / rate for number, rate in pairs if number > 0 and rate > 0), default=None)

    @property
    def share(self) -> tuple[int, int, str]:
        """How much is done of how much, and of what: "slots" or "keys"."""
        last = self.events[-1]
        return (
            (last.slots, last.all_slots, "slots")
            if isinstance(last, Moved)
            else (last.keys, last.all_keys, "keys")
        )

    def parts(self) -> Iterator[str]:
        """Yield what a line says: the `share`, keys or bytes, the rate and the time left."""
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

INTERVAL = 5.0  # seconds between two lines about a phase that takes long
_SHORTEST = 0.05  # seconds; less is shown as 0.0 s
_LABELS: dict[PhaseName, str] = {
    "lower": "lower timers",
    "mesh": "wait for mesh",
    "ready": "wait for Ready",
    "restore": "restore timers",
    "move": "rebalance",
}
_STAGES = frozenset({"move", "retire", "roll", "check"})

# What a closed pipe or stream raises; rich turns a broken pipe into SystemExit, which must not end a run
# that still has timers to restore.
GONE = (OSError, ValueError, SystemExit)


class RunReporter:
    """A `Reporter` that shows nothing; the base of those that do.

    A context manager, so that a screen is left clean. `warned` are the warnings. Times are seconds of
    `clock`. Attributes are replaced, never changed, so that another thread may read them.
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
        """Take one event, quickly and without raising. A phase that is already on gets its new detail."""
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
        """Return whether an event begins another phase; each stage of `--rebalance` is one."""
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
        """Return the phase and its detail: "meet: 5 MEETs around a"."""
        if self.phase is None:
            return "start"
        label = _LABELS.get(self.phase.name, self.phase.name)
        return f"{label}: {clean(self.phase.detail, 400)}" if self.phase.detail else label

    def progress(self) -> str:
        """Return what was done and seen in this phase; empty when nothing."""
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
        """Return the time of each phase that took any: "look 0.1s · mesh 0.4s"."""
        return " · ".join(
            f"{_LABELS.get(name, name).removeprefix('wait for ')} {words.seconds(took).replace(' ', '')}"
            for name, took in self._spent.items()
            if took >= _SHORTEST
        )


class Lines(RunReporter):
    """Plain lines for logs: each phase, its outcome, one every `INTERVAL`; in `groups` GitHub folds them."""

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
        """Take one event."""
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
            # A run notes the same in every round; a log needs it once.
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
        """Write a command to GitHub, past the stream that makes commands harmless."""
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
    """Print a warning that asks for something; a stream that is gone does not end the run."""
    if not words.is_routine(problem):
        with suppress(*GONE):
            problems.warnings(console, [problem])


# Max characters of a reply where lines are not cut to a width; the file of --log has more.
MAX_REPLY = 1_000
_LINE_ENDS = re.compile(r"[\r\n]+")


def printer(console: Console) -> Callable[[Exchange], None]:
    """Return what prints exchanges on `console`: on a terminal cut to its width, elsewhere whole."""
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
            # A short reply is always seen.
            sent = cut(sent, max(room * 2 // 3, room - cell_len(reply)))
            reply = cut(reply, room - cell_len(sent))
        style = console.get_style(WARN if exchange.failed else DIM)
        with suppress(*GONE):
            # Ten times as fast as `console.print`: a run may send thousands of commands.
            console.file.write(style.render(node + sent + arrow + reply, color_system=colors) + "\n")
            console.file.flush()

    return show
