"""Redacts commands and their replies for --verbose and --log. Pure.

`node_commands` defines what may be shown. Everything else, such as passwords, keys, values and code, is left
out or replaced by its size.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from itertools import islice
from typing import NamedTuple

from clusterboot.base.slots import SLOT_COUNT, Slots
from clusterboot.base.wording import truncate_with_note
from clusterboot.errors import ClusterbootError
from clusterboot.wire.node_commands import command_name, log_visibility
from clusterboot.wire.replies import Command, Login, Rejected, Reply

_PUBLIC_SETTINGS = re.compile(r"(cluster|repl-diskless)-[a-z-]+|tls-(cluster|replication)|(tls-)?port")
_STATUS_REPLIES = ("OK", "QUEUED", "NOKEY")
_SLOT = re.compile("[0-9]{1,5}")
_EMPTY_QUOTES = '""'
# When a command is redacted, only this prefix of its error is safe to show. The prefix ends at the first
# quote or ": ", because that is where servers echo arguments and code. An error of MIGRATE may repeat the
# target's error after a colon, so the prefix continues past that colon.
_SAFE_ERROR_PREFIX = re.compile(
    r"(ERR Target instance replied with error: )?"
    r"((?!: )[^'\"`])*"  # up to the first ": " or quote
)


class Exchange(NamedTuple):
    """A redacted command and its reply. If `failed` is set, `reply` is an error or explains a missing reply.

    `command` and `reply` may both contain control characters that the node sent.
    """

    node: str
    command: str
    reply: str
    failed: bool
    seconds: float


OnExchange = Callable[[Exchange], None]
"""A callback for each exchange. It must be fast and must not raise."""


class Recorder:
    """Reports each command of one request to the callback `on_exchange` as soon as its reply arrives.

    Consecutive commands that differ only in their slot are reported as one, because there may be 16,384.
    """

    def __init__(
        self, on_exchange: OnExchange, node: str, commands: Iterable[Command], clock: Callable[[], float]
    ) -> None:
        """Take the commands in sending order, before any `Login` is filled in."""
        self._on_exchange = on_exchange
        self._node = node
        self._commands = iter(commands)
        self._clock = clock
        self._pending: deque[tuple[Command, float]] = deque()  # unanswered commands, and when they were sent
        self._slot_replies: list[tuple[int, Reply]] = []  # of the per-slot commands that are not reported yet

    def on_connect(self, *where: str) -> None:
        """Record that a connection is being opened.

        The log shows this as a command named CONNECT. Its reply is the address that was reached.
        """
        command = ("CONNECT", *where)
        self._pending.append((command, self._clock()))

    def on_send(self, count: int) -> None:
        """Note that the next `count` commands are being sent."""
        now = self._clock()
        next_commands = islice(self._commands, count)
        self._pending.extend((command, now) for command in next_commands)

    def on_reply(self, reply: Reply) -> None:
        """Report the oldest unanswered command with this reply."""
        command, sent_at = self._pending.popleft()
        if _without_slot(command):
            self._add_slot_reply(command, sent_at, reply)
            return
        shown_reply = redact_reply(command, reply)
        self._report(command, sent_at, shown_reply, failed=isinstance(reply, Rejected))

    def _add_slot_reply(self, command: Command, sent_at: float, reply: Reply) -> None:
        name, subcommand, slot, *arguments = command
        self._slot_replies.append((int(slot), reply))
        if self._pending:
            next_command, _ = self._pending[0]
            if _without_slot(next_command) == _without_slot(command):
                return
        replies = self._slot_replies
        self._slot_replies = []
        slots = Slots.from_numbers(number for number, _ in replies)
        failed = any(isinstance(reply, Rejected) for _, reply in replies)
        combined = (name, subcommand, str(slots), *arguments)
        self._report(combined, sent_at, _redact_slot_replies(command, replies), failed=failed)

    def on_failure(self, error: BaseException) -> None:
        """Report each unanswered command, along with the reason why it got no reply."""
        reason = error.problems[0].message if isinstance(error, ClusterbootError) else "stopped waiting"
        while self._pending:
            self.on_reply(Rejected(reason))

    def _report(self, command: Command, sent_at: float, reply: str, failed: bool) -> None:
        seconds = self._clock() - sent_at
        shown = redact_command(command)
        exchange = Exchange(node=self._node, command=shown, reply=reply, failed=failed, seconds=seconds)
        self._on_exchange(exchange)


def _without_slot(command: Command) -> Command:
    """Return a per-slot command without its slot, or an empty tuple for any other command."""
    match command:
        case ("CLUSTER", "COUNTKEYSINSLOT" | "GETKEYSINSLOT" | "SETSLOT" as subcommand, slot, *arguments):
            if _SLOT.fullmatch(slot) and int(slot) < SLOT_COUNT:  # `call` and probes may pass any word
                return (subcommand, *arguments)
    return ()


def _redact_slot_replies(command: Command, replies: Sequence[tuple[int, Reply]]) -> str:
    """Return the reply that all slots got, or else each reply with its slots: "0 for 0-6,8; 3 for 7"."""
    slots_by_reply: dict[str, list[int]] = {}
    errors_first = sorted(replies, key=lambda pair: not isinstance(pair[1], Rejected))  # the end may be cut
    for slot, reply in errors_first:
        slots_by_reply.setdefault(redact_reply(command, reply), []).append(slot)
    if len(slots_by_reply) == 1:
        return next(iter(slots_by_reply))
    return "; ".join(f"{shown} for {Slots.from_numbers(slots)}" for shown, slots in slots_by_reply.items())


def redact_command(command: Command) -> str:
    """Return a command in redacted form."""
    name = command_name(command)
    if name == "CONFIG SET":
        arguments = command[2:]  # after the two words of the name
        return f"{name} {_redact_settings(arguments)}"
    visible_count = _visible_word_count(command)
    visible = command[:visible_count]
    hidden = command[visible_count:]
    shown = []
    for word in visible:
        if isinstance(word, Login):
            shown.append(f"(login of {word}, if any)")
        else:
            shown.append(word or _EMPTY_QUOTES)
    if hidden and visible[-1] == "KEYS":
        shown.append(_size_placeholder(hidden, noun="key"))
    elif len(hidden) == 1:
        shown.append(_size_placeholder(hidden[0]))  # in bytes
    elif hidden:
        shown.append(_size_placeholder(hidden))
    return " ".join(shown)


def _visible_word_count(command: Command) -> int:
    """Return how many words of a command may be shown."""
    name = command_name(command)
    if log_visibility(name) != "size":
        return len(command)
    if name == "MIGRATE" and "KEYS" in command:
        before_keys = command[: command.index("KEYS")]
        # Skip a `Login`. Its text is only a node's name, which could happen to be "auth".
        plain_words = [word.upper() for word in before_keys if not isinstance(word, Login)]
        has_password = "AUTH" in plain_words or "AUTH2" in plain_words
        if not has_password:
            return len(before_keys) + 1  # up to and including the word KEYS
    return name.count(" ") + 1  # only the one or two words of the name


def redact_reply(command: Command, reply: Reply) -> str:
    """Return a command's reply in redacted form."""
    name = command_name(command)
    if isinstance(reply, Rejected):
        return _redact_error(command, reply)
    if log_visibility(name) == "all":
        return _format_reply(reply)
    # A number, nil or a status cannot contain user data.
    if not isinstance(reply, (str, list)) or reply in _STATUS_REPLIES:
        return _format_reply(reply)
    if name == "CONFIG GET" and isinstance(reply, list):
        words = [word for word in reply if isinstance(word, str)]
        has_only_strings = len(words) == len(reply)
        return _redact_settings(words) if has_only_strings else _size_placeholder(reply)
    if name == "EXEC" and isinstance(reply, list):
        # The commands of the transaction are unknown here. A result may contain settings, so each result is
        # redacted like a reply to CONFIG GET.
        return ", ".join(redact_reply(("CONFIG", "GET"), result) for result in reply)
    noun = "key" if name == "CLUSTER GETKEYSINSLOT" else "item"
    return _size_placeholder(reply, noun)


def _redact_error(command: Command, text: str) -> str:
    # If a server does not know CONFIG, its error echoes the values of CONFIG SET. So cut off that error, even
    # though the table in `node_commands` marks the command as visible.
    echoes_values = command_name(command) == "CONFIG SET" and "with args" in text
    is_fully_visible = _visible_word_count(command) == len(command)
    if is_fully_visible and not echoes_values:
        return text
    safe_prefix = _SAFE_ERROR_PREFIX.match(text)
    assert safe_prefix is not None, "the pattern also matches an empty prefix"
    return truncate_with_note(text, safe_prefix.end())


def _format_reply(reply: Reply) -> str:
    if isinstance(reply, list):
        items = ", ".join(map(_format_reply, reply))
        return f"[{items}]"
    return "nil" if reply is None else str(reply)


def _redact_settings(words: Sequence[str]) -> str:
    """Format settings and their values: "cluster-node-timeout 15000 masterauth (hidden)"."""
    shown = []
    for setting, value in zip(words[::2], words[1::2], strict=False):  # names and values alternate
        if not value:
            shown.append(f"{setting} {_EMPTY_QUOTES}")
        elif _PUBLIC_SETTINGS.fullmatch(setting):
            shown.append(f"{setting} {value}")
        else:
            shown.append(f"{setting} (hidden)")
    return " ".join(shown)


def _size_placeholder(data: str | Sequence[Reply], noun: str = "item") -> str:
    """Return the placeholder for hidden data: "(64 keys)", "(1,234 bytes)"."""
    if isinstance(data, str):
        length = len(data.encode(errors="surrogateescape"))
        unit = "byte"
    else:
        length = len(data)
        unit = noun
    ending = "" if length == 1 else "s"
    return f"({length:,} {unit}{ending})"
