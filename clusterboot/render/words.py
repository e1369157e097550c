"""The wording that all output formats share: counts, durations, names, steps, states and hints.

Terminals obey escape sequences, and invisible or right-to-left text misleads readers (Boucher and Anderson,
"Trojan Source", 2021). So `sanitize` escapes all but plain, printable characters: ESC becomes \\x1b.
CI runners treat certain output as commands: `::` at the start of a line and `##[` anywhere (GitHub), `##vso[`
(Azure) and `##teamcity[`. `CiSafeStream` disables these sequences.
"""

from __future__ import annotations

import os
import re
import shlex
import unicodedata
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, TextIO

from clusterboot.base.option_names import OptionNames, rename_options
from clusterboot.base.slots import ALL_SLOTS
from clusterboot.base.wording import MEGABYTE, count_of, join_words, milliseconds
from clusterboot.errors import Kind, Lasting, Problem

if TYPE_CHECKING:
    from clusterboot.core.diagnosis.verdict import NodeHealth
    from clusterboot.core.plan.placement import Placement
    from clusterboot.core.plan.steps import Step
    from clusterboot.core.results import UpResult
    from clusterboot.data.results import CompareResult
    from clusterboot.events import FollowProgress, StepDone
    from clusterboot.topology import Topology

MAX_MESSAGE = 4000
MAX_NAME = 256
MAX_HINT = 2000 * MAX_NAME  # long enough for a hint that names every node of the largest topology
_MAX_COMBINING = 2  # the most combining marks in a row that are shown unescaped
_MAX_LISTED = 10  # the most retired nodes, stopped nodes or takeovers that one line names
_NODE_ID = re.compile("[0-9a-f]{40}")
_RUNNER_COMMAND = re.compile(
    r"^([ \t]*):(?=:)"  # the first of two leading colons: ::error::text
    r"|##(?=\w*\[)",  # or two hashes before a bracket: ##[error], ##vso[task.complete]
    re.MULTILINE,
)
# Matches a clusterboot command that contains TOPOLOGY, the `command_lines` placeholder for the topology file.
_PLACEHOLDER_COMMAND = re.compile(r"clusterboot (\w+|(?:restore|fault) \S+) TOPOLOGY\b")
# The topology file that this process was given, quoted for a shell. The dict avoids a global statement.
_hint_file = {"file": "TOPOLOGY"}
# The topology file that the current API call was given. It takes precedence over `_hint_file`.
_call_file: ContextVar[str | None] = ContextVar("call_file", default=None)
# What the caller of the current API call knows the options as.
_call_options: ContextVar[OptionNames] = ContextVar("call_options")
# The files that hints have named so far. It includes "TOPOLOGY" if a hint kept the placeholder.
_files_shown: set[str] = set()
# Step names by kind, in the order in which the steps are sent.
STEP_NAMES = {
    "take-over": "takeover",
    "epoch-bump": "epoch bump",
    "epoch": "config epoch",
    "slots-drop": "duplicate",
    "slots": "slot range",
    "meet": "MEET",
    "replicate": "REPLICATE",
    "failover": "FAILOVER",
    "detach": "promotion",
    "slots-move": "slot move",
    "forget": "FORGET",
    "reset": "RESET",
}
# Warnings that need no action, by code. Failovers and moved replicas are normal in a cluster. clusterboot
# leaves them alone until the user asks for the roles that the topology declares.
_ROUTINE_WARNINGS = {"failed-over": "failover", "replica-moved": "moved replica"}


def sanitize(text: str, limit: int = MAX_NAME) -> str:
    """Return `text` as one line of at most `limit` characters, with unsafe characters escaped.

    Unsafe characters are control and format characters (bidi overrides, zero-width characters), surrogates,
    private and unassigned code points, every space but the plain one, and stacked combining marks. If the
    text is too long, an ellipsis replaces its middle.
    """
    if len(text) > 2 * limit:  # do not spend time escaping a middle that will be cut
        text = f"{text[:limit]}{text[-limit:]}"
    text = escape(text)
    if len(text) <= limit:
        return text
    head_length = (limit - 1) // 2
    tail_length = limit - 1 - head_length
    tail_start = len(text) - tail_length
    return text[:head_length] + "…" + text[tail_start:]


def escape(text: str) -> str:
    """Return `text` with unsafe characters (see `sanitize`) escaped as in a Python string."""
    if text.isascii() and text.isprintable():
        return text
    shown: list[str] = []
    marks_in_a_row = 0
    for char in text:
        if unicodedata.category(char) in ("Mn", "Me"):  # marks that combine with the character before them
            marks_in_a_row += 1
        else:
            marks_in_a_row = 0
        if char.isprintable() and marks_in_a_row <= _MAX_COMBINING:
            shown.append(char)
        else:
            shown.append(char.encode("unicode_escape", "surrogatepass").decode("ascii"))
    return "".join(shown)


def on_github() -> bool:
    """Return whether this process runs under GitHub Actions."""
    return os.environ.get("GITHUB_ACTIONS") == "true"


def under_ci_runner() -> bool:
    """Return whether this process runs under a CI runner that looks for commands in its output."""
    return on_github() or "TF_BUILD" in os.environ or "TEAMCITY_VERSION" in os.environ


class CiSafeStream:
    """A text stream whose output a CI runner never reads as a command. `raw` is the underlying stream."""

    def __init__(self, raw: TextIO) -> None:
        self.raw = raw

    def write(self, text: str) -> int:
        """Write text, inserting a space into anything that would be a command."""
        safe_text = _RUNNER_COMMAND.sub(lambda match: f"{match.group()} ", text)
        return self.raw.write(safe_text)

    def __getattr__(self, name: str) -> object:
        return getattr(self.raw, name)


def large_count(number: int, noun: str) -> str:
    """Return a number that may be large with its noun: "4,096 slots"."""
    ending = "" if number == 1 else "s"
    return f"{number:,} {noun}{ending}"


def format_size(byte_count: int) -> str:
    """Return a number of bytes in the units of maxmemory, in which 1 GB is 1024 MB: "1.2 GB", "340 MB"."""
    value = byte_count / MEGABYTE
    if 0 < value < 0.1:
        return f"{max(1, round(byte_count / 1024))} kB"
    unit = "MB"
    for larger_unit in ("GB", "TB"):
        if abs(value) >= 1024:
            value /= 1024
            unit = larger_unit
    decimals = 1 if value < 10 else 0
    return f"{value:.{decimals}f} {unit}"


def format_seconds(value: float) -> str:
    """Return a duration with one decimal: "0.8 s", or "2 min 5.0 s" for two minutes or more."""
    value = max(0.0, value)
    if round(value, 1) < 120:
        return f"{value:.1f} s"
    minutes, rest = divmod(round(value, 1), 60)
    return f"{minutes:.0f} min {rest:.1f} s"


def differing_keys(result: CompareResult) -> str:
    """Return "3 keys differ"."""
    from clusterboot.core.keys.differences import UNCOMPARABLE

    total = sum(result.counts.values())
    if set(result.counts) == {UNCOMPARABLE}:
        return f"{large_count(total, 'key')} may differ"
    return "1 key differs" if total == 1 else f"{total:,} keys differ"


def following(progress: FollowProgress) -> str:
    """Return "lag 12 ms, 3,000 writes/s"."""
    return f"lag {milliseconds(progress.lag)}, {progress.rate:,.0f} writes/s"


def join_names(words: Sequence[str], limit: int) -> str:
    """Return up to `limit` names, and how many more there are."""
    shown = ", ".join(sanitize(word) for word in words[:limit])
    return f"{shown} and {len(words) - limit} more" if len(words) > limit else shown


def node_label(name: str) -> str:
    """Return a node's name for display. If the name is just a node ID, only the first 8 digits are kept."""
    return f"{name[:8]}…" if _NODE_ID.fullmatch(name) else name


def server_label(version: str | None) -> str | None:
    """Return a server and its version in the form that nodes report: "Redis 7.0.15" gives "redis 7.0.15"."""
    if version is None:
        return None
    kind, space, number = version.partition(" ")
    if space and kind in ("Redis", "Valkey"):
        return f"{kind.lower()} {number}"
    return version


def slot_percent(slot_count: int) -> str:
    """Return a number of slots as a percentage of all slots: "25.0"."""
    return f"{100 * slot_count / len(ALL_SLOTS):.1f}"


def count_steps(steps: Iterable[Step]) -> str:
    """Return how many steps of each kind there are: "3 config epochs, 3 slot ranges, 5 MEETs"."""
    count_by_kind = Counter(step.kind for step in steps)
    counts = [
        count_of(count_by_kind[kind], name) for kind, name in STEP_NAMES.items() if kind in count_by_kind
    ]
    return ", ".join(counts)


def count_done(steps: Sequence[StepDone]) -> list[str]:
    """Return phrases that count the steps done: the planned steps, the resent MEETs and the extra MEETs."""
    planned = count_steps(done.step for done in steps if not (done.resent or done.extra))
    resent = [done for done in steps if done.resent]
    extra = [done for done in steps if done.extra]
    parts = []
    if planned:
        parts.append(planned)
    if resent:
        parts.append(f"{count_of(len(resent), 'MEET')} sent again")
    if extra:
        parts.append(count_of(len(extra), "extra MEET"))
    return parts


def cluster_shape(topology: Topology, target: Placement, *, meet_only: bool = False) -> str:
    """Return "6 nodes, 3 primaries, 3 replicas". With `meet_only`, the roles are omitted."""
    total = count_of(len(topology.nodes), "node")
    if topology.slots == "none":
        return f"{total}, a mesh without slots"
    if meet_only:
        return total
    roles = [place.role for place in target.places.values()]
    replica_count = roles.count("replica")
    primary_count = len(roles) - replica_count
    parts = [total, count_of(primary_count, "primary", "primaries")]
    if replica_count:
        parts.append(count_of(replica_count, "replica"))
    if topology.leaving:
        parts.append(f"{len(topology.leaving)} of them retiring")
    return ", ".join(parts)


def rebalance_lines(result: UpResult) -> Iterator[str]:
    """Yield one line each for takeovers, moved slots and retired nodes, if there were any."""
    from clusterboot.core.diagnosis.verdict import served_suffix
    from clusterboot.core.plan.steps import TakeOver

    moved = result.moved
    takeovers = [done.step for done in result.steps if isinstance(done.step, TakeOver)]
    if takeovers:
        phrases = [f"{step.node} took over from {step.peer}" for step in takeovers]
        yield f"{join_names(phrases, _MAX_LISTED)}{served_suffix(result.verdict.served)}"
    if moved.slots:
        keys = f" with {large_count(moved.keys, 'key')}" if moved.keys else ""
        yield f"{large_count(moved.slots, 'slot')}{keys} moved in {format_seconds(moved.seconds)}"
    stops = result.stops
    # If exactly the retired nodes were stopped, one line says both.
    shares_one_line = set(stops.stopped) == set(result.retired)
    if result.retired:
        retired = join_names([node_label(name) for name in result.retired], _MAX_LISTED)
        # Advise deleting only the entries that have a line in the file. --take-over also removes nodes that
        # the file does not list under 'retire'.
        listed = [entry for entry in result.topology.retire if entry.line and entry.name in result.retired]
        entries = "its entry" if len(listed) == 1 else "their entries"
        advice = f"; you can now delete {entries} under 'retire'" if listed and not stops.due else ""
        outcome = "retired and stopped" if shares_one_line else "retired"
        yield f"{retired} {outcome}{advice}"
    if stops.stopped and not shares_one_line:
        yield f"{join_names(stops.stopped, _MAX_LISTED)} stopped"


def stop_advice(result: UpResult) -> str:
    """Return advice to stop the retired servers that still run and have no stop command, or "" if none do."""
    names = [name for name in result.stops.running if name not in result.stops.due]
    if not names:
        return ""
    servers = "this server" if len(names) == 1 else "these servers"
    reason = "While a retired server runs, its clients get CLUSTERDOWN and its subscribers get no messages"
    return f"stop {servers} now: {join_names(names, limit=len(names))}. {reason}"


def is_routine(warning: Problem) -> bool:
    """Return whether a warning needs no action. `routine_summary` summarizes such warnings."""
    return warning.code in _ROUTINE_WARNINGS


def is_note(warning: Problem) -> bool:
    """Return whether a warning is shown as a note, because it reports nothing wrong with the cluster."""
    return is_routine(warning) or warning.kind is Kind.NOTE or warning.code == "not-compared"


def slow_node_warnings(warnings: Iterable[Problem]) -> list[Problem]:
    """Return the warnings about slow nodes, which `status --watch` shows."""
    return [warning for warning in warnings if warning.code == "node-slow"]


def routine_warnings(warnings: Sequence[Problem]) -> list[Problem]:
    """Return the warnings to summarize. Failovers that have put the majority at risk do need action."""
    at_risk = (warning for warning in warnings if warning.code == "majority-at-risk")
    if any(warning.lasting is not Lasting.BY_DESIGN for warning in at_risk):
        return []
    return [warning for warning in warnings if is_routine(warning)]


def routine_summary(warnings: Sequence[Problem]) -> str:
    """Return "3 failovers, no action needed […]", or an empty string if none of `warnings` is routine."""
    codes = Counter(warning.code for warning in routine_warnings(warnings))
    phrases = [count_of(number, _ROUTINE_WARNINGS[code]) for code, number in codes.items()]
    summary = join_words(phrases)
    return f"{summary}, no action needed [{', '.join(codes)}]" if codes else ""


def node_states(healths: Mapping[str, NodeHealth | None]) -> dict[str, str]:
    """Return a short state for each node. The state names the first thing that the node lacks, or is "ready".

    A node that does not answer is "away". A node that is isolated (see `isolated_nodes`) or that lacks its
    planned role is not ready. The other nodes are not blamed for that node, so they can still be "ready".
    """
    answering = {name: health for name, health in healths.items() if health is not None}
    isolated = isolated_nodes({name: health.unseen for name, health in answering.items()})
    without_own_role = {name for name, health in answering.items() if name in health.stale}
    unsettled = isolated | without_own_role
    return {
        name: _node_state(name, health, isolated=isolated, unsettled=unsettled)
        for name, health in healths.items()
    }


def isolated_nodes(unseen: Mapping[str, Sequence[str]]) -> set[str]:
    """Return the nodes that no other node sees. `unseen` maps each node to the nodes that it does not see.

    A node is connected if it sees all nodes except the isolated ones. The result is empty unless most nodes
    are connected. So no node is singled out while a cluster is only starting to form.
    """
    isolated = set(unseen)
    # Every node starts as a candidate. Visit the nodes that see the most first, because they rule out the
    # most candidates.
    for name in sorted(unseen, key=lambda name: len(unseen[name])):
        isolated &= {name, *unseen[name]}  # a node that `name` sees is not isolated
        # If even the best-connected node misses more than half of the nodes, no majority can be connected.
        # Only the first pass can find that, because later passes only remove candidates.
        missed_count = len(isolated) - 1  # without the node itself
        if not isolated or missed_count > len(unseen) / 2:
            return set()
    connected_count = 0
    for name, missed in unseen.items():
        if name not in isolated and isolated.issuperset(missed):
            connected_count += 1
    most_are_connected = 2 * connected_count > len(unseen)
    return isolated if most_are_connected else set()


def _node_state(name: str, health: NodeHealth | None, isolated: set[str], unsettled: set[str]) -> str:
    if health is None:
        return "away"
    misses_other_than_isolated = not isolated.issuperset(health.unseen)
    if name in isolated or misses_other_than_isolated:
        return "joining"
    if health.unlisted:
        return "sees unlisted nodes"
    is_wrong_about_settled_node = not unsettled.issuperset(health.stale)
    if name in unsettled or is_wrong_about_settled_node:
        return "learning roles"
    if not health.in_sync:
        return "syncing"
    return "ready" if health.serves else "not serving yet"


def set_hint_file(file: str | os.PathLike[str]) -> None:
    """Set the topology file to show in this command's hints."""
    _hint_file["file"] = _quoted_file(os.fspath(file))


@contextmanager
def api_call(file: os.PathLike[str] | None, options: OptionNames) -> Iterator[None]:
    """Make hints show this topology file and these options during the block, in this thread only."""
    name = "-" if file is None else os.fspath(file)  # a topology without a file is treated like stdin
    file_token = _call_file.set(name)
    options_token = _call_options.set(options)
    try:
        yield
    finally:
        _call_options.reset(options_token)
        _call_file.reset(file_token)


def with_option_names(text: str) -> str:
    """Return `text` with the options named as the caller of the API knows them."""
    return rename_options(text, _call_options.get({}))


def _quoted_file(file: str) -> str:
    return "TOPOLOGY" if file == "-" else shlex.quote(file)  # stdin has no name


def with_file(hint: str, source: str | None = None) -> str:
    """Return `hint` with the topology file in place of TOPOLOGY, so that users can copy its commands.

    If `source` is given, it is used instead of the current topology file.
    """
    unquoted_file = source or _call_file.get()
    file = _quoted_file(unquoted_file) if unquoted_file else _hint_file["file"]

    def fill_in(match: re.Match[str]) -> str:
        _files_shown.add(file)  # for `placeholder_was_shown`
        subcommand = match[1]
        return f"clusterboot {subcommand} {file}"

    return _PLACEHOLDER_COMMAND.sub(fill_in, hint)


def placeholder_was_shown() -> bool:
    """Return whether a hint has shown the placeholder TOPOLOGY, because no topology file was given."""
    return "TOPOLOGY" in _files_shown


def plain_problem(message: str, hint: str | None) -> str:
    """Return a message with its hint below it, as plain text."""
    text = _escape_and_indent(message)
    if hint:
        text += f"\n  → {_escape_and_indent(hint)}"
    return text


def _escape_and_indent(text: str) -> str:
    return "\n    ".join(escape(line) for line in text.split("\n"))


def format_advice(problem: Problem) -> str:
    """Return a problem's advice, plus a line for each of the problem's commands that the advice omits."""
    lines = [line for line in (problem.advice, *problem.unmentioned_commands) if line]
    advice = with_option_names("\n".join(lines))
    return with_file(advice, problem.source)
