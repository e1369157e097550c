"""Turns error replies, late replies and missing replies into problems with exit status 5. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Self, TypeAlias

from clusterboot.base.acl_lines import setuser_line
from clusterboot.base.causes import Cause
from clusterboot.base.command_lines import STATUS, call_line
from clusterboot.base.wording import join_few
from clusterboot.errors import Kind, Lasting, NodeFailed, Problem, Remedy, node_problem
from clusterboot.wire.node_commands import acl_rules_for, command_name

Command = tuple[str, ...]
Reply: TypeAlias = "str | int | list[Reply] | Rejected | None"

# Keys are binary. This error handler decodes bytes that are not valid UTF-8 as lone surrogates, so that they
# can be sent back unchanged. `render/words` and `render/json` escape the surrogates.
KEEP_BYTES = "surrogateescape"

MAX_SHOWN_LENGTH = 300
# Shorter passwords are not hidden in error replies, because they would also match inside other words.
_MIN_HIDDEN_LENGTH = 4

# Hints that are also used inside longer hints.
AUTH_HINT = "check the password, and 'auth' in the topology (each node can have its own)"
PROCESS_HINT = "check whether the process is stopped, stuck or overloaded"
REQUIRE_LOGIN_HINT = (
    "set requirepass and masterauth on the server. If it has an aclfile, that overrides requirepass, so make "
    "'user default on >PASSWORD ~* &* +@all' the file's only line for default, and run ACL LOAD"
)
ENABLE_CLUSTER = (
    "set {} in its config file, and change nothing else in that file. Stop it with 'SHUTDOWN SAVE', which "
    "keeps its keys, and start it again. 'clusterboot status HOST:PORT' shows what else it needs"
)
# These messages replace the usual ones if the user has given options instead of a topology file. Each key is
# a problem code.
_OPTION_MESSAGES = {"auth-required": "{node} requires a password, but none was given."}
# Each problem code maps to a pattern, a message and a hint. The pattern must match the start of the reply,
# and the first match wins. If the reply suggests SCRIPT KILL or FUNCTION KILL, the placeholder `or_kill` adds
# that command to the hint.
_KNOWN_ERRORS = {
    "auth-required": (
        r"NOAUTH\b|ERR operation not permitted",
        "{node} requires a password, but the topology does not specify one.",
        "add 'auth: {{password_env: REDIS_PASSWORD}}' to the topology, and export the password in that "
        "variable. If the default user is off, also set 'username' in 'auth'. Replicas need the password "
        "too. If the servers have no masterauth yet, set it in their config files and at runtime:",
    ),
    "wrong-password": (
        r"WRONGPASS\b|ERR invalid password",
        "{node} rejected the username or password.",
        AUTH_HINT,
    ),
    "password-not-set": (
        r"ERR .*AUTH.* without any password|ERR Client sent AUTH, but no password is set",
        "{node} has no password, but one was given.",
        f"{REQUIRE_LOGIN_HINT}. To use no password, omit --ask-pass or this node's 'auth' in the topology",
    ),
    "user-too-new": (
        r"ERR wrong number of arguments for 'auth'",
        "{node} does not support usernames, which require Redis 6 or later.",
        "remove auth.username from this node in the topology",
    ),
    "protected-mode": (
        r"DENIED\b",
        "{node} is in protected mode and answers only clients on its own host.",
        "on the node's own host, run 'CONFIG SET requirepass PASSWORD', and add 'auth' to the topology; or, "
        "only on a private network, run 'CONFIG SET protected-mode no' there. Make the same change in its "
        "config file. With an aclfile, keep the password with ACL SAVE",
    ),
    "max-clients": (
        r"ERR max number of clients",
        "{node} accepts no more connections because it has reached maxclients.",
        "close some client connections, or raise maxclients on the node",
    ),
    "loading": (r"LOADING\b", "{node} is still loading its data.", "wait until it has finished"),
    "syncing": (
        r"MASTERDOWN\b",
        "{node} rejects {command} until it has synced with its primary.",
        "wait until it has synced; if it does not, check its primary",
    ),
    "cluster-disabled": (
        r"ERR .*cluster support disabled",
        "{node} is not a cluster node, because cluster support is disabled.",
        ENABLE_CLUSTER.format(
            "'cluster-enabled yes' (since Redis 8.12, also 'cluster-bus-port-protected-mode no')"
        ),
    ),
    "command-unavailable": (
        r"(?i)ERR unknown (sub)?command",
        "{node} does not recognize {command}. The command was renamed or disabled, as on managed services.",
        "remove the rename-command setting on the node. If it gives a secret name, first stop using that "
        "name, and rewrite any AOF. Managed services form their own clusters",
    ),
    "out-of-memory": (
        r"OOM\b",
        "{node} accepts no more data because it has reached maxmemory: {text}",
        "raise maxmemory on the node, then rerun the same command",
    ),
    "misconf": (
        r"MISCONF\b",
        "{node} rejects writes because it cannot save its data: {text}",
        "check its log and fix the cause, usually a full disk or missing permissions. Then run BGSAVE on it, "
        "or the error may persist for an hour",
    ),
    "cluster-down": (
        r"CLUSTERDOWN\b",
        "{node} reports that the cluster is down: {text}",
        f"run '{STATUS}' to see why",
    ),
    "busy": (r"BUSY\b", "{node} is busy and accepts no other commands: {text}", "wait for it{or_kill}"),
}
_KILL_HINT = ", or run '{}' on it, which works if the script has not written anything"
_GRANT_HINT = "run this as an administrator on each node that lacks the permission:"
_OTHER_USER_HINT = (
    "log in as a user that may do this: put its username and password under 'auth' in the topology (with "
    "HOST:PORT, use --username)"
)
# This command line is shown below the hint for "auth-required", which ends in "at runtime:". The line is not
# offered to scripts as a command to run, because it would overwrite an existing masterauth.
_SET_MASTERAUTH = call_line(names=(), command='CONFIG SET masterauth "${REDIS_PASSWORD:?}"')
_EXTRA_LINES = {"auth-required": (_SET_MASTERAUTH,)}
# Matches NOPERM, including the form that EXEC uses: "EXECABORT Transaction discarded because of: NOPERM …".
_DENIED = re.compile(r"(EXECABORT .*: )?NOPERM\b")
# These parts of an error reply must not be shown:
# - The error "unknown command" echoes the arguments. They may include a password, as in 'redis-cli -a x'.
# - ACL SETUSER echoes the word that it rejects. Unless that word starts like a rule, it may be a password.
# - A busy server suggests SHUTDOWN NOSAVE, which would lose keys.
_UNSAFE_PARTS = re.compile(
    r", with args.*"  # the echoed arguments
    r"|(?<=ACL SETUSER modifier) '[^-+~&%(].*'(?=: )"  # the rejected word
    r"| or (kill the server in a hard way using the )?SHUTDOWN NOSAVE( command)?",
    re.DOTALL,
)
# NOPERM can also deny access to keys, channels or databases. One ACL rule grants each kind of access.
_DENIED_ACCESS = re.compile(r"permissions to access .*?\b(key|channel|database)")
_ACCESS_RULES = {"key": ("~*",), "channel": ("&*",), "database": ("alldbs",)}

# Errors that may be harmless. LOADING means that the node restarted. "Unknown node" means that gossip has not
# arrived yet. The other errors suggest that the step was based on an outdated state, for example because
# another run made the change first.
_MAY_BE_HARMLESS = re.compile(
    r"LOADING\b|(?i:ERR (unknown node"
    r"|slot \d+ is already busy"
    r"|the user can assign a config epoch only when the node does not know any other node"
    r"|node config epoch is already non-zero"
    r"|to set a master the node must be empty and without assigned slots"
    r"|can't replicate myself"
    r"|i can only replicate a (master|primary), not a replica))"
)

# Errors that clear within seconds. The first error follows an atomic slot migration: the node is still
# deleting the keys of the exported slots (see clusterCommand in Redis 8.4). The second error means that the
# node has not learned yet that a replica was promoted.
_RETRYABLE = ("pending trim job", "Target node is not a master")


class Login(str):
    """A placeholder for the AUTH arguments of a MIGRATE command. Its text is the name of a node.

    When `client.Fleet` sends the command, it fills in that node's credentials. If the node has no password,
    the fleet omits AUTH. This keeps secrets out of commands everywhere else.
    """

    __slots__ = ()


class Rejected(str):
    """The text of an error reply. `command` names the rejected command, and `user` names the ACL user."""

    __slots__ = ("command", "user")
    user: str
    command: str

    def __new__(cls, text: str, user: str = "default", command: str = "") -> Self:
        """Take the text, the user and the command, such as "CLUSTER MEET"."""
        rejected = super().__new__(cls, text)  # a string's text cannot be set later
        rejected.user = user
        rejected.command = command
        return rejected

    @property
    def denied(self) -> bool:
        """Whether an ACL rule is missing."""
        return _DENIED.match(self) is not None

    @property
    def needs_login(self) -> bool:
        """Whether the node requires a password."""
        return self._is_known_error("auth-required")

    @property
    def wrong_login(self) -> bool:
        """Whether the node rejected the username or password."""
        return self._is_known_error("wrong-password")

    def _is_known_error(self, code: str) -> bool:
        pattern, _message, _hint = _KNOWN_ERRORS[code]
        return re.match(pattern, self) is not None

    @property
    def may_be_harmless(self) -> bool:
        """Whether the error may be harmless, because gossip is spreading or another run got there first.

        The next poll of the nodes shows whether the rejected step is still needed.
        """
        return _MAY_BE_HARMLESS.match(self) is not None

    @property
    def retryable(self) -> bool:
        """Whether the node will accept the same command within seconds."""
        return any(phrase in self for phrase in _RETRYABLE)

    @property
    def denied_or_unknown(self) -> bool:
        """Whether the user is not allowed to run the command, or the server does not have it."""
        problem = explain_reply(self, node="")  # only the cause is used, so the node needs no name
        return problem.cause in Cause.FORBIDDEN

    @property
    def denied_data(self) -> str:
        """The kind of data that NOPERM denies access to: "key", "channel", "database", or "" for none."""
        access = _DENIED_ACCESS.search(self)
        return access[1] if access else ""


def as_list(reply: Reply) -> list[Reply]:
    """Return the reply if it is a list, otherwise an empty list."""
    return reply if isinstance(reply, list) else []


def as_strings(reply: Reply) -> list[str]:
    """Return the items of a list reply, with an empty string in place of each item that is not a string."""
    return [item if isinstance(item, str) else "" for item in as_list(reply)]


def parse_config(*replies: Reply) -> dict[str, str]:
    """Return the settings in replies to CONFIG GET."""
    settings: dict[str, str] = {}
    for reply in replies:
        texts = as_strings(reply)  # names and values alternate
        names = texts[::2]
        values = texts[1::2]
        settings.update(zip(names, values, strict=False))
    return settings


def with_command(command: Command, reply: Reply) -> Reply:
    """Return the reply, with the rejected command attached if it is an error."""
    if isinstance(reply, Rejected):
        return Rejected(reply, user=reply.user, command=command_name(command))
    return reply


def explain_reply(reply: Rejected, node: str) -> Problem:
    """Explain an error reply from `node`. An unknown error is quoted along with the command."""
    if reply.denied:
        return permission_problem(node, [reply])
    shown = sanitize_error(reply)
    if len(shown) > MAX_SHOWN_LENGTH:
        shown = shown[:MAX_SHOWN_LENGTH] + "…"
    for code, (pattern, message_template, hint_template) in _KNOWN_ERRORS.items():
        if re.match(pattern, reply):
            message = message_template.format(node=node, command=reply.command, text=shown)
            kill_command = re.search(r"\w+ KILL", reply)
            or_kill = _KILL_HINT.format(kill_command[0]) if kill_command else ""
            hint = hint_template.format(or_kill=or_kill)
            extra_lines = _EXTRA_LINES.get(code, ())
            problem = node_problem(code, message, node, hint=hint, extra_lines=extra_lines)
            if code in _OPTION_MESSAGES:
                option_message = _OPTION_MESSAGES[code].format(node=node)
                return problem._replace(option_message=option_message)
            return problem
    # The reply matches none of the known errors.
    if reply.command != "CLUSTER SETSLOT":
        kind = Kind.OTHER
    elif "SETSLOT only with" in reply:
        kind = Kind.SETSLOT_AT_REPLICA
    else:
        kind = Kind.SETSLOT_REFUSED
    hint = "fix this on the node, then rerun the same command to resume"
    message = f"{node} refused {reply.command}: {shown}"
    lasting = Lasting.TRANSIENT if reply.retryable else Lasting.MAY_CLEAR
    return node_problem("refused", message, node, hint=hint, kind=kind, lasting=lasting)


def raise_errors(node: str, *replies: object, ignore: str = "") -> None:
    """Raise NodeFailed for the first error among `replies` that does not match the pattern `ignore`."""
    for reply in replies:
        if not isinstance(reply, Rejected):
            continue
        if ignore and re.search(ignore, reply):
            continue
        raise NodeFailed(explain_reply(reply, node))


def sanitize_error(text: str) -> str:
    """Return an error reply without the parts that are unsafe to show."""
    return _UNSAFE_PARTS.sub("", text)


def permission_problem(node: str, refused: Sequence[Rejected], rules: Iterable[str] = ()) -> Problem:
    """Return the problem for denied commands.

    The hint shows how to grant `rules`. If `rules` is not given, it shows how to grant the missing ACL rules.
    """
    commands = _without_repeats(reply.command for reply in refused if not reply.denied_data)
    kinds_of_data = _without_repeats(reply.denied_data for reply in refused if reply.denied_data)
    actions = []
    if commands:
        actions.append(f"run {join_few(commands)}")
    for kind in kinds_of_data:
        actions.append(f"access all {kind}s")
    user = refused[0].user
    message = f"{node} does not allow the user {user} to {' or to '.join(actions)}."
    rules_to_grant = rules or missing_rules(refused)
    remedy = login_remedy(user, rules_to_grant)
    return node_problem("no-permission", message, node, **remedy)


def missing_rules(refused: Iterable[Rejected]) -> list[str]:
    """Return the ACL rules that allow what was refused."""
    rules: list[str] = []
    for reply in refused:
        if reply.denied_data:
            rules += _ACCESS_RULES[reply.denied_data]
        else:
            rules += acl_rules_for(reply.command)
    return _without_repeats(rules)


def _without_repeats(words: Iterable[str]) -> list[str]:
    """Return each word once. Unlike a set, a dict keeps the order."""
    return list(dict.fromkeys(words))


def acl_remedy(user: str, rules: Iterable[str]) -> Remedy:
    """Return the remedy that grants `rules` to a user."""
    return {"hint": _GRANT_HINT, "extra_lines": (setuser_line(user, list(rules)),)}


def login_remedy(user: str, rules: Iterable[str]) -> Remedy:
    """Like `acl_remedy`, for the user that clusterboot logs in as."""
    remedy = acl_remedy(user, rules)
    if user == "default":  # applications share that user, so it may be restricted on purpose
        remedy["hint"] = f"{_OTHER_USER_HINT}. Or, to allow it for all clients of default, {_GRANT_HINT}"
    return remedy


def loading_problem(node: str) -> Problem:
    """Return the problem for a node that is loading its data, even if it has not replied with LOADING.

    While loading, Valkey 9.1 answers INFO and CLUSTER commands, but does not answer on the cluster bus.
    """
    return explain_reply(Rejected("LOADING"), node)


def too_long_problem(node: str, command: str, size: str) -> Problem:
    """Return the problem for a reply that is too long. `size` is a phrase such as "more than 8 MB"."""
    message = f"{node} sent a reply to {command} that is too long for clusterboot: {size}."
    hint = f"run {command} on it with redis-cli to see what makes the reply so long"
    if command == "CLIENT LIST":
        hint = "disconnect some of its clients, such as idle ones, then rerun the same command"
    return node_problem("reply-too-long", message, node, hint=hint)


def slow_reply_problem(node: str) -> Problem:
    """Return the problem for a node that was reached but had not answered every query by the deadline."""
    message = f"{node} did not answer all queries in time."
    hint = "check the load on the process and its host, or allow more time with --timeout"
    return node_problem("answers-slowly", message, node, hint=hint)


def went_silent_problem(node: str) -> Problem:
    """Return the problem for a node that answered earlier in the run but not at the end."""
    message = f"{node} answered earlier in this run but had stopped answering by the end."
    hint = "check whether its process or host is stopped or cut off, or allow more time with --timeout"
    return node_problem("not-answering", message, node, hint=hint)


def unreached_member_problem(address: str) -> Problem:
    """Return the problem for a member that was not found at `address`, where other nodes list it."""
    return node_problem("not-answering", f"the member at {address} cannot be reached.", address)


def hide_secrets(secrets: Iterable[str], text: str) -> str:
    """Return `text` with asterisks in place of each secret."""
    # Longest first, because a shorter secret may be part of a longer one.
    for secret in sorted(secrets, key=len, reverse=True):
        if len(secret) >= _MIN_HIDDEN_LENGTH:
            text = text.replace(secret, "*****")
    return text
