"""Error replies of nodes, and late or missing ones, as problems with exit status 5. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from itertools import chain
from typing import Self, TypeAlias

from clusterboot.command_lines import STATUS, call
from clusterboot.errors import Cause, Kind, NodeFailed, Problem, Remedy, node_problem
from clusterboot.wire.node_commands import name_of, rules_of
from clusterboot.wording import shortened

Command = tuple[str, ...]
Reply: TypeAlias = "str | int | list[Reply] | Rejected | None"

MAX_SHOWN_LENGTH = 300
# Shorter passwords are not hidden in error replies: they would be found within other words.
_MIN_HIDDEN_LENGTH = 4

# Hints that are also part of longer ones.
CHECK_AUTH = "check auth of this node in the topology; each node may have its own"
CHECK_PROCESS = "check whether the process is stopped, stuck or overloaded"
ENABLE_CLUSTER = (
    "set 'cluster-enabled yes' in its configuration (Redis 8.12 and later also need "
    "cluster-bus-port-protected-mode no) and change nothing else there, run 'SHUTDOWN SAVE' on it, which "
    "keeps its keys, and start it again; 'clusterboot status HOST:PORT' says what else it needs"
)
# By code: the pattern at the start of the reply, message, hint. The first match counts. `or_kill` names the
# command that ends a script (SCRIPT KILL or FUNCTION KILL), if the reply does.
_KINDS = {
    "auth-required": (
        r"NOAUTH\b|ERR operation not permitted",
        "{node} asks for a password, and the topology gives none.",
        "add 'auth: {{password_env: REDIS_PASSWORD}}' to the topology, and export the password in this "
        "variable. Replicas need it too: if the servers have no masterauth yet, also run this, and set the "
        "same in their configuration:",
    ),
    "wrong-password": (
        r"WRONGPASS\b|ERR invalid password",
        "{node} does not accept the user name or password.",
        CHECK_AUTH,
    ),
    "password-not-set": (
        r"ERR .*AUTH.* without any password|ERR Client sent AUTH, but no password is set",
        "{node} has no password, but one was given.",
        "leave out --ask-pass, or auth of this node in the topology; or set requirepass on the server",
    ),
    "user-too-new": (
        r"ERR wrong number of arguments for 'auth'",
        "{node} does not know user names: they came with Redis 6.",
        "remove auth.username from this node in the topology",
    ),
    "protected-mode": (
        r"DENIED\b",
        "{node} is in protected mode and answers only clients on its own host.",
        "set a password there, or 'bind' and 'protected-mode no' on a private network",
    ),
    "max-clients": (
        r"ERR max number of clients",
        "{node} takes no more connections: its maxclients is reached.",
        "close clients or raise maxclients on it",
    ),
    "loading": (r"LOADING\b", "{node} is still loading its data.", "wait until it is done"),
    "cluster-disabled": (
        r"ERR .*cluster support disabled",
        "{node} is not a cluster node: cluster support is disabled.",
        ENABLE_CLUSTER,
    ),
    "command-unavailable": (
        r"(?i)ERR unknown (sub)?command",
        "{node} has no {command}: it was renamed or disabled, as on managed services.",
        "undo rename-command there; managed services form their clusters themselves",
    ),
    "out-of-memory": (
        r"OOM\b",
        "{node} takes no more data, because its maxmemory is reached: {text}",
        "raise maxmemory there, then run the same command again",
    ),
    "misconf": (
        r"MISCONF\b",
        "{node} takes no writes because it cannot save its data: {text}",
        "look at its log: the cause is mostly a full disk or missing permissions; then run BGSAVE on it, "
        "without which this may go on for an hour",
    ),
    "cluster-down": (
        r"CLUSTERDOWN\b",
        "{node} says that the cluster is down: {text}",
        f"run '{STATUS}' for the reasons",
    ),
    "busy": (r"BUSY\b", "{node} takes no other commands now: {text}", "wait for it{or_kill}"),
}
# Shown below the hint, but not a command for scripts: it would replace a masterauth that is set already.
_EXTRA_LINES = {"auth-required": (call((), 'CONFIG SET masterauth "${REDIS_PASSWORD:?}"'),)}
# EXEC says it so: "EXECABORT Transaction discarded because of: NOPERM …".
_DENIED = re.compile(r"(EXECABORT .*: )?NOPERM\b")
# The arguments of an unknown command may be a password, as in 'redis-cli -a x'. SHUTDOWN NOSAVE, which a busy
# server suggests, would lose keys, and users may follow the advice.
_HARMFUL = re.compile(
    r", with args.*| or (kill the server in a hard way using the )?SHUTDOWN NOSAVE( command)?", re.DOTALL
)
# What NOPERM can be about besides the command, and the ACL rule for all of it.
_ACCESS = re.compile(r"permissions to access .*?\b(key|channel|database)")
_ALL = {"key": ("~*",), "channel": ("&*",), "database": ("alldbs",)}

# Unknown node: it has not heard of it yet. Already busy or set: another run was first. LOADING: it restarted.
_TRANSIENT = re.compile(
    r"LOADING\b|(?i:ERR (unknown node"
    r"|slot \d+ is already busy"
    r"|the user can assign a config epoch only when the node does not know any other node"
    r"|node config epoch is already non-zero"
    r"|to set a master the node must be empty and without assigned slots"
    r"|can't replicate myself"
    r"|i can only replicate a (master|primary), not a replica))"
)

# The node is still deleting keys of slots that an atomic move took (clusterCommand of Redis 8.4), or has not
# heard yet that a replica was promoted.
_PASSING = ("pending trim job", "Target node is not a master")


class Login(str):
    """Stands in a command for AUTH with the credentials of the node of this name, which MIGRATE takes.

    `client.Fleet` fills them in when it sends the command, or leaves AUTH out if there are none. So commands
    have no secrets in them anywhere else.
    """

    __slots__ = ()


class Filtered(tuple[str, ...]):
    """A command whose reply may have any number of lines; only those that contain `wanted` are needed.

    Other lines of short replies may be returned too. CLIENT LIST of 20,000 clients is 10 MB.
    """

    wanted: str

    def __new__(cls, command: Command, wanted: str) -> Self:
        """Take the command, and the text by which the lines are found."""
        filtered = super().__new__(cls, command)
        filtered.wanted = wanted
        return filtered


class Rejected(str):
    """The text of an error reply, the name of the ACL user that got it, and that of the refused command."""

    __slots__ = ("command", "user")
    user: str
    command: str

    def __new__(cls, text: str, user: str = "default", command: str = "") -> Self:
        """Take the text, the user and the command, such as "CLUSTER MEET"."""
        rejected = super().__new__(cls, text)
        rejected.user, rejected.command = user, command
        return rejected

    @property
    def denied(self) -> bool:
        """Whether an ACL rule is missing."""
        return _DENIED.match(self) is not None

    @property
    def needs_login(self) -> bool:
        """Whether the node asks for a password."""
        return re.match(_KINDS["auth-required"][0], self) is not None

    @property
    def wrong_login(self) -> bool:
        """Whether the node does not accept the user name or password."""
        return re.match(_KINDS["wrong-password"][0], self) is not None

    @property
    def transient(self) -> bool:
        """Whether the next look shows if this matters: news still spread, or another run did the same."""
        return _TRANSIENT.match(self) is not None

    @property
    def passes(self) -> bool:
        """Whether the node takes the same command within seconds."""
        return any(words in self for words in _PASSING)

    @property
    def refuses_permission(self) -> bool:
        """Whether the user may not run the command, or the server does not have it."""
        return explain(self, "").cause in Cause.FORBIDDEN

    @property
    def denied_data(self) -> str:
        """What the user may not access, if NOPERM is about that: "key", "channel" or "database"."""
        access = _ACCESS.search(self)
        return access[1] if access else ""


def items(reply: Reply) -> list[Reply]:
    """Return a reply that is a list, else an empty one."""
    return reply if isinstance(reply, list) else []


def words(reply: Reply) -> list[str]:
    """Return the items of a reply that is a list, with an empty text for each one that is not text."""
    return [item if isinstance(item, str) else "" for item in items(reply)]


def settings(*replies: Reply) -> dict[str, str]:
    """Return the settings in replies to CONFIG GET."""
    pairs = (zip(texts[::2], texts[1::2], strict=False) for texts in map(words, replies))
    return dict(chain.from_iterable(pairs))


def with_command(command: Command, reply: Reply) -> Reply:
    """Return a reply; an error reply with the command that it refuses."""
    return Rejected(reply, reply.user, name_of(command)) if isinstance(reply, Rejected) else reply


def explain(reply: Rejected, node: str) -> Problem:
    """Return what an error reply of `node` means; an unknown one is quoted, with the command."""
    if reply.denied:
        return no_permission(node, [reply])
    shown = harmless(reply)
    shown = shown if len(shown) <= MAX_SHOWN_LENGTH else shown[:MAX_SHOWN_LENGTH] + "…"
    for code, (pattern, message, hint) in _KINDS.items():
        if re.match(pattern, reply):
            message = message.format(node=node, command=reply.command, text=shown)
            kill = re.search(r"\w+ KILL", reply)
            or_kill = (
                f", or run '{kill[0]}' there, which works as long as it has written nothing" if kill else ""
            )
            lines = _EXTRA_LINES.get(code, ())
            return node_problem(code, message, node, hint=hint.format(or_kill=or_kill), extra_lines=lines)
    hint = "correct this on the node, then run the same command again: it goes on from here"
    setslot = Kind.SETSLOT_AT_REPLICA if "SETSLOT only with" in reply else Kind.SETSLOT_REFUSED
    kind = setslot if reply.command == "CLUSTER SETSLOT" else Kind.OTHER
    message = f"{node} refused {reply.command}: {shown}"
    return node_problem("refused", message, node, hint=hint, kind=kind, passes=reply.passes)


def raise_errors(node: str, *replies: object) -> None:
    """Raise NodeFailed with the first error reply among `replies` of `node`, if there is one."""
    for reply in replies:
        if isinstance(reply, Rejected):
            raise NodeFailed(explain(reply, node))


def harmless(text: str) -> str:
    """Return an error reply without what must not be repeated."""
    return _HARMFUL.sub("", text)


def no_permission(node: str, refused: Sequence[Rejected], rules: Iterable[str] = ()) -> Problem:
    """Return what the user of `node` may not do; the hint has the line that allows it, or all of `rules`."""
    commands = dict.fromkeys(reply.command for reply in refused if not reply.denied_data)
    lacks = [f"run {shortened(list(commands))}"] if commands else []
    lacks += dict.fromkeys(f"access all {reply.denied_data}s" for reply in refused if reply.denied_data)
    user = refused[0].user
    message = f"{node} does not allow its user {user} to {' and to '.join(lacks)}."
    return node_problem("no-permission", message, node, **allow(user, rules or missing_rules(refused)))


def missing_rules(refused: Iterable[Rejected]) -> list[str]:
    """Return the ACL rules that allow what was refused."""
    rules = (_ALL.get(reply.denied_data) or rules_of(reply.command) for reply in refused)
    return list(dict.fromkeys(chain.from_iterable(rules)))


def allow(user: str, rules: Iterable[str]) -> Remedy:
    """Return how to add `rules` to a user, quoted so that a shell and redis-cli read the same."""
    line = " ".join(["ACL SETUSER", *map(_quoted, (user, *rules))])
    return {"hint": "run this as an administrator, on each node that lacks it:", "extra_lines": (line,)}


def _quoted(word: str) -> str:
    if re.fullmatch(r"[\w+@=:.,/-]+", word):
        return word
    return '"' + re.sub(r'(["\\$`])', r"\\\1", word) + '"'


def loading(node: str) -> Problem:
    """Return that a node is loading its data. Valkey 9.1 answers INFO and CLUSTER then; its bus is silent."""
    return explain(Rejected("LOADING"), node)


def too_long(node: str, command: str, size: str) -> Problem:
    """Return that a reply exceeds what clusterboot reads; `size` is "more than 8 MiB"."""
    message = f"{node} sent a reply to {command} that is too long for clusterboot: {size}."
    hint = f"run {command} on it with redis-cli to see what makes the reply so long"
    return node_problem("reply-too-long", message, node, hint=hint)


def slow(node: str) -> Problem:
    """Return that a node was reached but had not answered everything at the deadline."""
    message = f"{node} takes connections but did not answer everything in time."
    hint = "check the load of the process and its host, or allow more time with --timeout"
    return node_problem("answers-slowly", message, node, hint=hint)


def stopped(node: str) -> Problem:
    """Return that a node which answered during the run did not answer at its end."""
    message = f"{node} answered earlier in this run but did not at its end."
    hint = "check whether its process or host is stopped or cut off, or allow more time with --timeout"
    return node_problem("not-answering", message, node, hint=hint)


def hide(secrets: Iterable[str], text: str) -> str:
    """Return `text` with stars in place of each secret."""
    # The longest first: a shorter one may be part of it.
    for secret in sorted(secrets, key=len, reverse=True):
        if len(secret) >= _MIN_HIDDEN_LENGTH:
            text = text.replace(secret, "*****")
    return text
