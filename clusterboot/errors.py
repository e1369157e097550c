"""Problems that are reported, and the exceptions that carry them. Pure.

An exception ends a command; the worst of its problems decides the exit status (docs/json.md lists them all).
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from enum import Enum, Flag, IntEnum, auto
from functools import partial
from typing import ClassVar, NamedTuple, Self, TypedDict


class Exit(IntEnum):
    """The exit statuses of all commands; `run` returns the status of its command instead.

    MISSING is no failure: `up --dry-run --exit-code` was asked for it.
    """

    DONE = 0
    DEFECT = 1
    USAGE = 2
    REFUSED = 3
    NOT_READY = 4
    NODE = 5
    MISSING = 6
    SIGHUP = 129
    SIGINT = 130
    SIGQUIT = 131
    SIGUSR1 = 138
    SIGTERM = 143


SIGNALS = (Exit.SIGINT, Exit.SIGTERM, Exit.SIGHUP, Exit.SIGQUIT, Exit.SIGUSR1)
RESUME = "continue with:"


class Cause(Flag):
    """Why a node cannot be used or has refused a command, as far as a run reacts to it."""

    OTHER = auto()
    NOT_LISTENING = auto()
    HUNG_UP = auto()
    UNRESOLVED = auto()
    TIMED_OUT = auto()
    NO_ROUTE = auto()
    # It takes connections and answers nobody, as a process that is stopped or stuck.
    SILENT = auto()
    NO_TLS = auto()
    TOO_MANY_CLIENTS = auto()
    BUSY = auto()
    LOADING = auto()
    NO_CLUSTER_NODE = auto()
    # Something else than Redis or Valkey listens there.
    NO_SERVER = auto()
    WRONG_LOGIN = auto()
    NO_PERMISSION = auto()
    NO_COMMAND = auto()
    OUT_OF_MEMORY = auto()
    CLUSTER_DOWN = auto()
    REFUSED = auto()

    UNREACHED = NOT_LISTENING | HUNG_UP | UNRESOLVED | TIMED_OUT | NO_ROUTE
    # Any other cause comes from a server that is alive.
    MAYBE_DEAD = UNREACHED | SILENT
    # Worth waiting for. Some can have a lasting cause too, such as a wrong port, and look the same.
    MAY_PASS = MAYBE_DEAD | NO_TLS | TOO_MANY_CLIENTS | BUSY | LOADING
    FORBIDDEN = NO_PERMISSION | NO_COMMAND


_CAUSES = {
    "connection-refused": Cause.NOT_LISTENING,
    "connection-lost": Cause.HUNG_UP,
    "name-not-resolved": Cause.UNRESOLVED,
    "connect-timeout": Cause.TIMED_OUT,
    "unreachable": Cause.NO_ROUTE,
    "not-answering": Cause.SILENT,
    "answers-slowly": Cause.SILENT,
    "tls-not-spoken": Cause.NO_TLS,
    "max-clients": Cause.TOO_MANY_CLIENTS,
    "busy": Cause.BUSY,
    "loading": Cause.LOADING,
    "cluster-disabled": Cause.NO_CLUSTER_NODE,
    "not-redis": Cause.NO_SERVER,
    "auth-required": Cause.WRONG_LOGIN,
    "wrong-password": Cause.WRONG_LOGIN,
    "password-not-set": Cause.WRONG_LOGIN,
    "no-permission": Cause.NO_PERMISSION,
    "command-unavailable": Cause.NO_COMMAND,
    "out-of-memory": Cause.OUT_OF_MEMORY,
    "cluster-down": Cause.CLUSTER_DOWN,
    "refused": Cause.REFUSED,
}


class Kind(Enum):
    """What a run or the output does about a problem beside showing it."""

    OTHER = auto()
    FAILOVER = auto()
    # Only `up --rebalance` does this.
    FOR_REBALANCE = auto()
    # `up` has something to do, though no step is missing.
    SETTINGS_LOWERED = auto()
    LOAD_UNKNOWN = auto()
    # Reported at once: no later look finds it again.
    KEYS_AT_RISK = auto()
    # In spite of it nodes can join, move slots and restart.
    MEMORY_FULL = auto()
    # A primary without slots may be about to get some.
    NO_SLOTS = auto()
    # By its settings or its version a replica cannot begin to copy its primary.
    CANNOT_ATTACH = auto()
    # A member that the topology does not list, living or lost.
    STRANGER = auto()
    # Its commands let held copies begin.
    ENDS_HOLD = auto()
    SETSLOT_REFUSED = auto()
    SETSLOT_AT_REPLICA = auto()
    NOT_RESTORED = auto()
    SAME_PROCESS = auto()
    PORT_TAKEN = auto()


class Urgency(IntEnum):
    """What is shown first: the first problem says what to do, and it must not cost a key."""

    KEYS_IN_DANGER = 0
    # Two servers have one id, or a node has another id than before: whatever is done now may be undone.
    CLONE = 1
    # `up` gets nowhere until a person has started a server, or let its copies begin.
    SERVER_STEP = 2
    REFUSAL = 3
    CAUSE = 4
    # It may only follow from another problem, which then replaces it.
    SYMPTOM = 5
    WARNING = 6


class Lasting(Enum):
    """How long a problem stays if nobody does anything: whether it makes sense to wait."""

    # A sync ends, gossip arrives, a node comes back.
    MAY_PASS = auto()
    # Only `up` corrects it.
    FOR_UP = auto()
    # The rules for new containers may come some seconds after them.
    NETWORK = auto()
    # Nodes do not change their settings, and a disk stays full.
    SETTING = auto()
    COSTS_KEYS = auto()


class Remedy(TypedDict, total=False):
    """What to do about a problem, as fields of `Problem`."""

    hint: str | None
    unless: str | None
    extra_lines: tuple[str, ...]
    commands: tuple[str, ...]
    retire: tuple[str, ...]


class Problem(NamedTuple):
    """One thing that is wrong: a reason in a verdict, a warning, or part of an exception.

    `code` is stable, for scripts. `message` is one sentence that names the node; `hint` is the next step.
    `node` and `peer` are names in the topology, or addresses without one. `exit` is the exit status for this
    problem alone. `file`, `line` and `column` (from 1) are its place in a topology file. `lasting` says how
    long it stays, unless this one is known to end on its own (`passes`). If it is about a live `source` of
    `restore`, its advice names that in place of TOPOLOGY.

    `commands` are lines for a shell that do what the hint says, in order; with TOPOLOGY for the file. What a
    person has to do on a server or make sure of before them is `unless`, one step per line (`steps`): it is
    shown before the hint, and is not part of it.
    `retire` are ids to write under that key of the file. `extra_lines` are shown below the hint, but are not
    for scripts: a line for redis-cli, or more steps. A hint is never edited: a caller that knows more adds
    `remarks`, which are shown after it, or gives the problem another one (`with_hint`).

    `kind` says what a run does about the problem, `urgency` what is shown first. Less urgent problems that it
    `replaces` are left out: all of a code or of an exit status, or those of a code about one node, as (code,
    node). By default that is `state-fail`: the cluster is down because of whatever else is wrong.
    """

    code: str
    message: str
    node: str | None = None
    peer: str | None = None
    hint: str | None = None
    exit: Exit = Exit.DEFECT
    file: str | None = None
    line: int | None = None
    column: int | None = None
    passes: bool = False
    commands: tuple[str, ...] = ()
    unless: str | None = None
    retire: tuple[str, ...] = ()
    extra_lines: tuple[str, ...] = ()
    remarks: tuple[str, ...] = ()
    kind: Kind = Kind.OTHER
    urgency: Urgency = Urgency.CAUSE
    replaces: frozenset[str | Exit | tuple[str, str]] = frozenset({"state-fail"})
    lasting: Lasting = Lasting.MAY_PASS
    source: str | None = None

    @property
    def cause(self) -> Cause:
        """What a run can do about the failure of a node, whatever is said of it."""
        return _CAUSES.get(self.code, Cause.OTHER)

    @property
    def remedy(self) -> Remedy:
        """What to do about it, for a problem that follows from this one."""
        return Remedy(
            hint=self.hint,
            unless=self.unless,
            extra_lines=self.extra_lines,
            commands=self.commands,
            retire=self.retire,
        )

    @property
    def advice(self) -> str:
        """What a person has to do, as text; `render` adds the commands and fills in the file."""
        todo = [step for step in (*re.split(r"\n(?! )", self.unless or ""), self.hint) if step]
        todo[-1:] = filter(None, ["; ".join((*todo[-1:], *self.remarks))])
        if len(todo) > 1:
            todo = [f"{number}. {step}".replace("\n", "\n ") for number, step in enumerate(todo, 1)]
        return "\n".join((*todo, *self.extra_lines))

    @property
    def commands_below(self) -> tuple[str, ...]:
        """The commands that the advice does not name: they are shown below it."""
        return tuple(command for command in self.commands if command not in self.advice)

    def with_hint(
        self,
        hint: str | None = None,
        *,
        unless: str | None = None,
        commands: tuple[str, ...] = (),
        retire: tuple[str, ...] = (),
        extra_lines: tuple[str, ...] = (),
    ) -> Problem:
        """Return the problem with this advice in place of all that it had."""
        return self._replace(
            hint=hint, unless=unless, commands=commands, retire=retire, extra_lines=extra_lines, remarks=()
        )

    def with_other_case(self, unless: str, otherwise: str) -> Problem:
        """Return the problem with steps for another case first; its hint is the step `otherwise`."""
        return self._replace(unless=steps(unless, f"{otherwise}, {self.hint}"), hint=None)

    def as_server_step(self) -> Problem:
        """Return the problem with its hint in `unless`, where scripts look for steps on a server."""
        return self._replace(unless=self.hint, hint=None)

    def resumed_with(self, command: str) -> Problem:
        """Return the problem of a run that has stopped halfway, with the `command` that continues it."""
        if self.exit in SIGNALS or not self.advice:
            return self.with_hint(RESUME, extra_lines=(command,))
        # Other lines to paste may save keys: nothing comes between them and their hint.
        if self.extra_lines or self.commands_below:
            return self
        return self.with_remarks(f"then {RESUME}")._replace(extra_lines=(command,))

    def with_remarks(self, *remarks: str) -> Problem:
        """Return the problem with more to say after its hint."""
        return self._replace(remarks=(*self.remarks, *filter(None, remarks)))


def steps(*lines: str) -> str:
    """Return the lines that are not empty as `unless`. A step may have an indented line to paste below it."""
    return "\n".join(filter(None, lines))


warning = partial(Problem, exit=Exit.DONE)
# Whatever forbids a change says more of members outside the file than that a node lists them.
refusal = partial(
    Problem,
    exit=Exit.REFUSED,
    urgency=Urgency.REFUSAL,
    lasting=Lasting.SETTING,
    replaces=frozenset({"stranger"}),
)
not_ready = partial(Problem, exit=Exit.NOT_READY)
node_problem = partial(Problem, exit=Exit.NODE)


class ClusterbootError(Exception):
    """Ends a command without success; takes the problems that were found together, in order.

    A run of `up` adds its `warnings`, and as `outcome` the `results.UpResult` so far.
    """

    exit_status: ClassVar[Exit] = Exit.DEFECT

    @classmethod
    def of(cls, code: str, message: str, *, node: str | None = None, hint: str | None = None) -> Self:
        """Return the error for one problem, with the exit status of this class."""
        return cls(Problem(code, message, node=node, hint=hint, exit=cls.exit_status))

    def __init__(self, *problems: Problem) -> None:
        super().__init__("; ".join(problem.message for problem in problems))
        self.problems = problems
        self.warnings: tuple[Problem, ...] = ()
        self.outcome: object = None

    @property
    def exit(self) -> Exit:
        """The exit status: that of the worst problem."""
        return worst(problem.exit for problem in self.problems)


class UsageError(ClusterbootError):
    """Flags or arguments that do not fit (exit status 2)."""

    exit_status = Exit.USAGE


def usage_error(message: str, hint: str) -> UsageError:
    """Return the error for flags or arguments that do not fit."""
    return UsageError.of("usage", message, hint=hint)


class TopologyError(ClusterbootError):
    """A topology file that cannot be used (2); `problems` has every problem of the file."""


class Refused(ClusterbootError):
    """Going on would be unsafe (3); nothing was changed."""

    exit_status = Exit.REFUSED


class OutOfTime(ClusterbootError):
    """The deadline came before the goal (4)."""

    exit_status = Exit.NOT_READY


class NodeFailed(ClusterbootError):
    """A node cannot be reached, authenticated or used as a cluster node, or refused a step (5)."""

    exit_status = Exit.NODE


class Interrupted(ClusterbootError):
    """Signal n ended the run (128 + n); settings that it could not restore are among the problems.

    `waiting` is what the run did then: "waiting for b: loading data".
    """

    waiting = ""


def worst(exits: Iterable[Exit]) -> Exit:
    """Return the status for all `exits` together, the first in the order below; DONE for none."""
    statuses = set(exits)
    order = (Exit.DEFECT, *SIGNALS, Exit.USAGE, Exit.NODE, Exit.REFUSED, Exit.NOT_READY)
    return next((status for status in order if status in statuses), Exit.DONE)


def from_problems(problems: Iterable[Problem]) -> ClusterbootError:
    """Return the exception whose class fits the worst of `problems`."""
    problems = tuple(problems)
    status = worst(problem.exit for problem in problems)
    if status in SIGNALS:
        return Interrupted(*problems)
    kinds = {kind.exit_status: kind for kind in (UsageError, Refused, OutOfTime, NodeFailed)}
    return kinds.get(status, ClusterbootError)(*problems)
