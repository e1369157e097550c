"""The problems that clusterboot reports, and the exceptions that carry them. Pure.

An exception stops a command, and its worst problem decides the exit status (see docs/commands.md).
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from enum import Enum, IntEnum, auto
from functools import partial
from typing import ClassVar, NamedTuple, Self, TypedDict

from clusterboot.base.causes import CAUSE_BY_CODE, Cause


class Exit(IntEnum):
    """The exit statuses of all commands except `run`, which returns the status of the user's command.

    MISSING is not a failure. `up --dry-run --exit-code` and `status --strict` exit with it if there is work
    to do. `compare` exits with it if there are differences.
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
    SIGUSR1_BSD = 158  # on macOS and the BSDs, SIGUSR1 is signal 30 instead of 10


SIGNAL_EXITS = (Exit.SIGINT, Exit.SIGTERM, Exit.SIGHUP, Exit.SIGQUIT, Exit.SIGUSR1, Exit.SIGUSR1_BSD)
RESUME_HINT = "continue with:"
_RERUN = "rerun the same command"


class Kind(Enum):
    """Marks the problems that a run or the output treats specially, in addition to showing them."""

    OTHER = auto()
    # A failover has changed the roles. `roll` drops this warning, because it causes failovers itself.
    FAILOVER = auto()
    # The warning needs no action, and shows no fault in the cluster.
    NOTE = auto()
    # Only `up --rebalance` fixes this problem.
    NEEDS_REBALANCE = auto()
    # Clients cannot reach some keys. Both `up --rebalance` and `roll` rescue those keys.
    KEYS_UNSERVED = auto()
    # A backup or restore found this problem. The hint tells the user to run `status` for the next step.
    FOR_STATUS = auto()
    # A backup or restore found only fresh nodes. Each knows only itself, and has no slots or keys.
    NEVER_FORMED = auto()
    # Another run left settings lowered, so `up` has work to do even if no step is missing.
    SETTINGS_LOWERED = auto()
    # The load is unknown, so a dry run cannot tell whether slots would move.
    LOAD_UNKNOWN = auto()
    # Keys or writes may be lost, or deleted keys may come back. This is reported immediately, because a later
    # poll would not detect it again.
    KEYS_AT_RISK = auto()
    # A node's memory is full. That does not keep nodes from joining, moving slots or restarting.
    MEMORY_FULL = auto()
    # A primary has no slots. The warning is dropped if the run is about to give that primary slots.
    NO_SLOTS = auto()
    # There are too few primaries for a failover. If the run itself causes this, only the run's own warning
    # about it is shown.
    FEW_PRIMARIES = auto()
    # A replica's settings or version prevent it from starting to sync with its primary.
    CANNOT_SYNC = auto()
    # A member is not in the topology. The member may be running or lost.
    UNLISTED_MEMBER = auto()
    # The problem's commands release full syncs that the user has put on hold.
    RELEASES_HOLD = auto()
    # The topology lists one server at several addresses.
    LISTED_TWICE = auto()
    # `up --spawn` could start the server that is not running.
    SPAWNABLE = auto()
    # A check was skipped, because the node does not allow the check's command. `status --strict` ignores
    # such problems.
    NOT_PERMITTED = auto()
    # Separate nodes have keys in the same slots. The advice already says what a merge may bring back,
    # so no further caution is added.
    OVERLAPPING_KEYS = auto()
    # A node rejected CLUSTER SETSLOT, for a reason other than being a replica.
    SETSLOT_REFUSED = auto()
    # A node rejected CLUSTER SETSLOT because it is a replica.
    SETSLOT_AT_REPLICA = auto()
    # `migrate` cannot be safe, but `restore` would work if the writers were stopped.
    NEEDS_RESTORE = auto()
    # The source of `migrate` refuses writes.
    FENCED = auto()
    # A node may still have settings that the run changed temporarily.
    NOT_REVERTED = auto()
    # A server that `roll` should restart is still the same process.
    NOT_RESTARTED = auto()
    # A local server cannot start, because its port is in use.
    PORT_TAKEN = auto()


class Urgency(IntEnum):
    """The order in which problems are shown.

    The first problem tells the user what to do, so following its advice must never lose a key.
    """

    KEYS_IN_DANGER = 0
    # Two servers share an ID, or a node's ID has changed. Any change made now may be undone.
    CLONE = 1
    # `up` cannot make progress until the operator either starts a server or releases held full syncs.
    SERVER_STEP = 2
    REFUSAL = 3
    CAUSE = 4
    # This may be just a consequence of another problem. If so, only the other problem is shown.
    SYMPTOM = 5
    WARNING = 6


class Lasting(Enum):
    """How long a problem lasts without intervention. This decides whether a run waits for it to clear."""

    # It is known to be temporary, like a sync or a failover that is in progress.
    TRANSIENT = auto()
    # It may clear on its own, when a sync finishes, gossip arrives or a node comes back.
    MAY_CLEAR = auto()
    # Only `up` corrects it, or another program that forms the cluster.
    UNTIL_UP = auto()
    # It is probably permanent, but a run waits a while to be sure. For example, the network rules for new
    # containers may take effect a few seconds after the containers start.
    LIKELY_PERMANENT = auto()
    # It stays until the operator fixes it. Settings do not change on their own, and a full disk stays full.
    UNTIL_FIXED = auto()
    # It follows from a choice that may be deliberate, such as the number of hosts. Monitors ignore it.
    BY_DESIGN = auto()
    # Keys may be lost, so a run does not wait at all.
    RISKS_KEYS = auto()


class Location(NamedTuple):
    """A topology file, or a position in it (1-based)."""

    file: str
    line: int | None = None
    column: int | None = None

    def __str__(self) -> str:
        return ":".join(str(part) for part in self if part is not None)


class Remedy(TypedDict, total=False):
    """What to do about a problem, as fields of `Problem`."""

    hint: str | None
    server_steps: str | None
    extra_lines: tuple[str, ...]
    commands: tuple[str, ...]
    retire: tuple[str, ...]


class Problem(NamedTuple):
    """One thing that is wrong: a reason in a verdict, a warning, or part of an exception.

    What is wrong:
        code         a stable identifier for scripts
        message      one statement that names the node
        node, peer   names from the topology, or addresses for nodes without a name
        location     the position of the problem, if the problem is in a topology file

    What to do about it, in the order shown:
        server_steps what the operator must first do on a server, or must first verify. There is one step per
                     line (see `join_steps`). These steps are not part of the hint
        hint         the next step. A caller that knows more never edits the hint's text. The caller either
                     adds remarks (`with_remarks`) or replaces the whole hint (`with_hint`)
        remarks      additions to the hint
        extra_lines  further lines that are not meant for scripts, such as a redis-cli line or more steps
        commands     shell lines that carry out the hint, in order. TOPOLOGY stands for the topology file

    `retire` holds the node IDs to add under 'retire' in the topology. If the problem concerns a live source
    of `restore`, `source` holds the name of that source. The advice then shows that name in place of
    TOPOLOGY.

    A `message` may refer to the keys of a topology file. If the user has given command-line options instead
    of a file, `option_message` is shown in its place.

    A problem of `Kind.NEEDS_RESTORE` suggests a `restore` command. `restore_options` are added to that
    command.

    How it is handled:
        exit         the exit status for this problem alone
        kind         any special handling by a run
        urgency      the display order. Advice for KEYS_IN_DANGER is never followed by a resume command
        lasting      how long it persists
        hides        the less urgent problems that this problem hides. Each entry is a code, an exit status,
                     or a pair of a code and a node. The default is `state-fail`, because a cluster that is
                     down is only a consequence of whatever else is wrong
    """

    code: str
    message: str
    node: str | None = None
    peer: str | None = None
    hint: str | None = None
    exit: Exit = Exit.DEFECT
    location: Location | None = None
    commands: tuple[str, ...] = ()
    server_steps: str | None = None
    retire: tuple[str, ...] = ()
    extra_lines: tuple[str, ...] = ()
    remarks: tuple[str, ...] = ()
    kind: Kind = Kind.OTHER
    urgency: Urgency = Urgency.CAUSE
    hides: frozenset[str | Exit | tuple[str, str]] = frozenset({"state-fail"})
    lasting: Lasting = Lasting.MAY_CLEAR
    source: str | None = None
    option_message: str | None = None
    restore_options: tuple[str, ...] = ()

    @property
    def cause(self) -> Cause:
        """The cause of a node's failure, so that a run can react without reading the message."""
        return CAUSE_BY_CODE.get(self.code, Cause.OTHER)

    @property
    def transient(self) -> bool:
        """Whether the problem is known to clear on its own."""
        return self.lasting is Lasting.TRANSIENT

    @property
    def remedy(self) -> Remedy:
        """The advice fields except `remarks`, for reuse in a problem that follows from this one."""
        return Remedy(
            hint=self.hint,
            server_steps=self.server_steps,
            extra_lines=self.extra_lines,
            commands=self.commands,
            retire=self.retire,
        )

    @property
    def advice(self) -> str:
        """The operator's next steps as text; `render` adds the commands and fills in the file name."""
        # An indented line belongs to the step above it.
        before_unindented_line = r"\n(?! )"
        server_steps = re.split(before_unindented_line, self.server_steps or "")
        steps = [step for step in server_steps if step]
        if self.hint:
            steps.append(self.hint)
        if self.remarks:
            remarks = "; ".join(self.remarks)
            if steps:
                last_step = steps[-1].removesuffix(":")
                steps[-1] = f"{last_step}; {remarks}"
            else:
                steps.append(remarks)
        if len(steps) > 1:
            # Number the steps. The number shifts a step's first line, so indent its other lines further too.
            indented = [step.replace("\n", "\n ") for step in steps]
            steps = [f"{number}. {step}" for number, step in enumerate(indented, start=1)]
        return "\n".join([*steps, *self.extra_lines])

    @property
    def unmentioned_commands(self) -> tuple[str, ...]:
        """The commands that the advice does not mention. They are shown below the advice."""
        return tuple(command for command in self.commands if command not in self.advice)

    def suggests(self, command: str) -> bool:
        """Return whether the advice includes `command`, one of the lines in `base/command_lines`."""
        return any(command in line for line in (self.advice, *self.commands))

    def with_hint(
        self,
        hint: str | None = None,
        *,
        server_steps: str | None = None,
        commands: tuple[str, ...] = (),
        retire: tuple[str, ...] = (),
        extra_lines: tuple[str, ...] = (),
    ) -> Problem:
        """Return the problem with all of its advice replaced. Without arguments, the advice is removed."""
        return self._replace(
            hint=hint,
            remarks=(),
            extra_lines=extra_lines,
            server_steps=server_steps,
            commands=commands,
            retire=retire,
        )

    def with_command_replaced(self, old: str, new: str) -> Problem:
        """Return the problem with the command line `new` in place of `old`, in its hint and its commands."""
        commands = tuple(new if command == old else command for command in self.commands)
        hint = self.hint
        if hint:
            hint = hint.replace(old, new)
        return self._replace(hint=hint, commands=commands)

    def as_server_step(self) -> Problem:
        """Return the problem with its hint moved to `server_steps`, where scripts expect such steps."""
        return self._replace(server_steps=self.hint, hint=None)

    def with_resume_command(self, command: str | None, introduction: str = RESUME_HINT) -> Problem:
        """Like `with_next_run`, for a run that resumes one that stopped halfway."""
        if self.urgency is Urgency.KEYS_IN_DANGER:
            return self  # a rescue may take several rounds of `status`, and nothing may come between them
        return self.with_next_run(introduction, command)

    def with_next_run(self, introduction: str, command: str | None) -> Problem:
        """Return the problem with `command` as the next run, which also takes the place of a plain rerun.

        `introduction` is a phrase such as "continue with:". If the command must not be shown, `command` is
        None, and `introduction` alone says what to run.
        """
        shown = (command,) if command else ()
        if self.exit in SIGNAL_EXITS or not self.advice:  # after a signal, no other advice is needed
            return self.with_hint(introduction, extra_lines=shown)
        lines = (*self.extra_lines, *self.unmentioned_commands)
        if not lines:
            reworded = self.with_rerun_as("run the command below" if command else introduction)
            if reworded == self:  # no words lead to the command yet
                reworded = self.with_remarks(f"then {introduction}")
            return reworded._replace(extra_lines=shown)
        # Lines that follow the problem's `commands` set a setting back, which the next run still needs.
        starts_with_commands = bool(self.commands) and lines[: len(self.commands)] == self.commands
        position = len(self.commands) if starts_with_commands else len(lines)
        # The remarks go below the lines, because the hint may end in "run:".
        reworded = self.with_rerun_as("continue as shown below")
        lead_in = "; ".join((*reworded.remarks, f"then {introduction}"))
        lines = (*lines[:position], lead_in, *shown, *lines[position:])
        return reworded._replace(remarks=(), extra_lines=lines)

    def with_rerun_as(self, words: str) -> Problem:
        """Return the problem with `words` wherever its advice says to rerun the same command."""

        def reworded(text: str) -> str:
            return text.replace(_RERUN, words)

        return self._replace(
            server_steps=self.server_steps and reworded(self.server_steps),
            hint=self.hint and reworded(self.hint),
            remarks=tuple(map(reworded, self.remarks)),
        )

    def with_remarks(self, *remarks: str) -> Problem:
        """Return the problem with `remarks` added after its hint."""
        added = tuple(remark for remark in remarks if remark)
        return self._replace(remarks=(*self.remarks, *added))


# Ends a step that solves the problem, if the steps after it are only alternatives.
SKIP_REST = "skip the remaining steps"


def join_steps(*lines: str) -> str:
    """Join the non-empty lines into `server_steps`. A step may end with an indented line to paste."""
    return "\n".join(line for line in lines if line)


# These four create a `Problem`, each with its own defaults.
warning = partial(Problem, exit=Exit.DONE)  # a warning does not make the command fail
# A refusal hides `stranger` problems, which only report that a node knows an unlisted member. The refusal
# says more about such members.
refusal = partial(
    Problem,
    exit=Exit.REFUSED,
    urgency=Urgency.REFUSAL,
    lasting=Lasting.UNTIL_FIXED,
    hides=frozenset({"stranger"}),
)
not_ready = partial(Problem, exit=Exit.NOT_READY)
node_problem = partial(Problem, exit=Exit.NODE)


class ClusterbootError(Exception):
    """Makes a command fail. It holds the problems that were found together, in order.

    When a run of `up` fails, it stores its warnings in `warnings`, and its incomplete `results.UpResult` in
    `partial_result`.
    """

    # The usual status for this class. The actual status is `exit`, which depends on the problems.
    exit_status: ClassVar[Exit] = Exit.DEFECT

    @classmethod
    def of(cls, code: str, message: str, *, node: str | None = None, hint: str | None = None) -> Self:
        """Return the error for one problem, with the exit status of this class."""
        return cls(Problem(code, message, node=node, hint=hint, exit=cls.exit_status))

    def __init__(self, *problems: Problem) -> None:
        # The joined messages are what str(error) and tracebacks show.
        super().__init__("; ".join(problem.message for problem in problems))
        self.problems = problems
        self.warnings: tuple[Problem, ...] = ()
        self.partial_result: object = None

    @property
    def exit(self) -> Exit:
        """The exit status of the worst problem."""
        return worst_exit(problem.exit for problem in self.problems)


class UsageError(ClusterbootError):
    """Invalid options or arguments (exit status 2)."""

    exit_status = Exit.USAGE


def usage_error(message: str, hint: str) -> UsageError:
    """Return the error for invalid options or arguments."""
    return UsageError.of("usage", message, hint=hint)


class TopologyError(ClusterbootError):
    """A topology file is unusable (exit status 2); `problems` lists everything that is wrong with it."""

    exit_status = Exit.USAGE


class Refused(ClusterbootError):
    """Continuing would be unsafe, and nothing was changed (exit status 3)."""

    exit_status = Exit.REFUSED


class OutOfTime(ClusterbootError):
    """The run timed out before reaching its goal (exit status 4)."""

    exit_status = Exit.NOT_READY


class NodeFailed(ClusterbootError):
    """A node is unreachable, is not usable in a cluster, or rejected the login or a step (exit status 5)."""

    exit_status = Exit.NODE


class Interrupted(ClusterbootError):
    """Signal n stopped the run (exit status 128 + n).

    The problems include any settings that could not be reverted. `activity` is what the run was doing at the
    time, such as "waiting for b: loading data".
    """

    activity = ""


def worst_exit(exits: Iterable[Exit]) -> Exit:
    """Return the worst of `exits`, in the order below, or DONE if none is a failure (MISSING is not)."""
    statuses = set(exits)
    order = (Exit.DEFECT, *SIGNAL_EXITS, Exit.USAGE, Exit.NODE, Exit.REFUSED, Exit.NOT_READY)
    for status in order:
        if status in statuses:
            return status
    return Exit.DONE


def error_from(problems: Iterable[Problem]) -> ClusterbootError:
    """Return an exception of the class that matches the worst of `problems`."""
    problems = tuple(problems)
    status = worst_exit(problem.exit for problem in problems)
    if status in SIGNAL_EXITS:
        return Interrupted(*problems)
    for error_class in (UsageError, Refused, OutOfTime, NodeFailed):
        if error_class.exit_status == status:
            return error_class(*problems)
    return ClusterbootError(*problems)


def raise_problems(problems: Iterable[Problem | None]) -> None:
    """Raise the problems, if there are any. None stands for a check that has passed."""
    present = [problem for problem in problems if problem]
    if present:
        raise error_from(present)


def odd_reply_error(node: str, reason: str) -> NodeFailed:
    """Return the error for a reply that cannot be understood, so that nothing may be concluded from it."""
    message = f"{node} sent a reply that clusterboot does not understand: {reason}."
    hint = "check that the address points to the node itself, not to a proxy. If it does, upgrade clusterboot"
    return NodeFailed.of("odd-reply", message, node=node, hint=hint)
