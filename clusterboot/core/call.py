"""Sends a user's command to many nodes concurrently."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from clusterboot.base.causes import Cause
from clusterboot.base.wording import inflect, join_few
from clusterboot.core.results import Answer, CallResult
from clusterboot.errors import NodeFailed, Problem, node_problem
from clusterboot.wire import replies
from clusterboot.wire.ask import ROLE, Asker, ask_all, ask_or_raise
from clusterboot.wire.node_commands import command_name, is_read_only
from clusterboot.wire.replies import PROCESS_HINT, Command, Rejected, Reply, as_list

# These commands are not supported, because a server sends either no reply to them or more than one.
UNSUPPORTED_COMMANDS = (
    "MONITOR",
    "SUBSCRIBE",
    "PSUBSCRIBE",
    "SSUBSCRIBE",
    "SYNC",
    "PSYNC",
    "HELLO",
    "CLUSTER SYNCSLOTS",
    "CLIENT REPLY OFF",
    "CLIENT REPLY SKIP",
    "REPLCONF ACK",
    "REPLCONF GETACK",
)
# When a server carries out these commands, it closes the connection instead of replying.
SHUTDOWN_COMMANDS = (
    "SHUTDOWN",
    "DEBUG SEGFAULT",
    "DEBUG PANIC",
    "DEBUG ASSERT",
    "DEBUG OOM",
    "DEBUG RESTART",
    "DEBUG CRASH-AND-RECOVER",
)
# A server builds its replies to these commands from hash tables, whose order differs in every process.
_UNORDERED_PAIRS = ("CONFIG GET",)
_UNORDERED_ITEMS = (
    "ACL CAT",
    "COMMAND LIST",
    "FT._LIST",
    "KEYS",
    "MODULE LIST",
    "PUBSUB CHANNELS",
    "PUBSUB SHARDCHANNELS",
)
# How the reply to ROLE names each role.
_ROLE_WORDS = {"primary": "master", "replica": "slave"}


def match_command(command: Sequence[str], names: Iterable[str]) -> str | None:
    """Return the entry in `names` that the command starts with, or None."""
    line = " ".join(command).upper()
    for name in names:
        if line == name or line.startswith(f"{name} "):
            return name
    return None


async def nodes_with_role(fleet: Asker, names: Sequence[str], role: str) -> tuple[list[str], list[Problem]]:
    """Return the nodes that report this role, and a problem for each node that does not answer."""
    role_word = _ROLE_WORDS[role]
    by_node, problems = await ask_all(names, lambda name: ask_or_raise(fleet, name, ROLE))
    nodes = []
    for name, [reply] in by_node.items():
        fields = as_list(reply)
        if fields and fields[0] == role_word:
            nodes.append(name)
    return nodes, list(problems.values())


def _rejection_problems(nodes: Sequence[str], command: Command, reply: Rejected) -> Iterable[Problem]:
    """Return one problem for all `nodes`, or one for each node if the error is about access."""
    if reply.needs_login or reply.denied:
        return [replies.explain_reply(reply, node) for node in nodes]
    reason = replies.sanitize_error(reply)
    message = f"{join_few(nodes)} {inflect('rejects', nodes)} {command_name(command)}: {reason}"
    explained = replies.explain_reply(reply, nodes[0])
    is_temporary = explained.cause in (Cause.BUSY | Cause.LOADING)
    remedy = explained.remedy if is_temporary else {}
    return [node_problem("call-refused", message, node=nodes[0], **remedy)]


async def _ask(fleet: Asker, name: str, command: Command, seconds: float) -> Reply:
    """Return a node's reply, or None if the command stopped the node."""
    stops_server = match_command(command, SHUTDOWN_COMMANDS) is not None
    if stops_server:
        # A closed connection will count as success below, so first check that the node answers at all.
        await fleet.ask(name, ("PING",), timeout=seconds)
    try:
        [reply] = await fleet.ask(name, command, timeout=seconds)
    except NodeFailed as error:
        [problem] = error.problems
        if stops_server and problem.cause is Cause.HUNG_UP:
            return None
        if problem.cause is Cause.SILENT:
            hint = f"if {command_name(command)} needs more time, raise --timeout; otherwise {PROCESS_HINT}"
            raise NodeFailed(problem.with_hint(hint)) from error
        raise
    return in_fixed_order(command, reply)


def in_fixed_order(command: Command, reply: Reply) -> Reply:
    """Return the reply sorted if its order has no meaning, so that equal nodes give equal replies."""
    if not isinstance(reply, list):
        return reply
    if match_command(command, _UNORDERED_PAIRS):
        pairs = [reply[start : start + 2] for start in range(0, len(reply), 2)]
        return [item for pair in sorted(pairs, key=str) for item in pair]
    if match_command(command, _UNORDERED_ITEMS):
        return sorted(reply, key=str)
    if match_command(command, ["FUNCTION LIST"]):
        return sorted((_with_sorted_functions(library) for library in reply), key=str)
    return reply


def _with_sorted_functions(library: Reply) -> Reply:
    """Return an entry of FUNCTION LIST with its functions sorted. They are its only field that is a list."""
    if not isinstance(library, list):
        return library
    return [sorted(field, key=str) if isinstance(field, list) else field for field in library]


async def call(fleet: Asker, names: Sequence[str], command: Command, seconds: float) -> CallResult:
    """Send a command to nodes and return their replies, grouping nodes with the same reply or error."""
    ungrouped, failures = await ask_all(names, lambda name: _ask(fleet, name, command, seconds))
    problems = list(failures.values())
    answers: list[Answer] = []
    while ungrouped:  # each round groups the first remaining reply with all equal replies
        first = next(iter(ungrouped.values()))
        # Compare the types too, because an error (`Rejected`) equals a string with the same text.
        nodes = [name for name, reply in ungrouped.items() if reply == first and type(reply) is type(first)]
        if isinstance(first, Rejected):
            problems += _rejection_problems(nodes, command, first)
        else:
            answers.append(Answer(nodes=tuple(nodes), reply=first))
        ungrouped = {name: reply for name, reply in ungrouped.items() if name not in nodes}
    # A node that did not answer may still have run the command.
    is_reply_lost = any(problem.cause in (Cause.SILENT | Cause.HUNG_UP) for problem in failures.values())
    may_have_run = bool(answers) or is_reply_lost
    changed = may_have_run and not is_read_only(command)
    return CallResult(answers=tuple(answers), errors=tuple(problems), changed=changed)
