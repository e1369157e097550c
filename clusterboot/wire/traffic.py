"""Redacts commands and their replies for --verbose and --log. Pure.

`node_commands` defines what may be shown. For the rest (passwords, keys, values, code), only sizes are shown.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from itertools import islice
from typing import NamedTuple

from clusterboot.base.wording import beginning
from clusterboot.errors import ClusterbootError
from clusterboot.wire.node_commands import may_be_shown, name_of
from clusterboot.wire.replies import Command, Login, Rejected, Reply

_SETTINGS = re.compile(r"(cluster|repl-diskless)-[a-z-]+|tls-(cluster|replication)|(tls-)?port")
_STATES = ("OK", "QUEUED", "NOKEY")
_EMPTY = '""'
# The part of an error that is safe to show when the command is redacted. Servers echo arguments and code in
# quotes or after a colon. MIGRATE echoes its target's error.
_ERROR = re.compile(r"(ERR Target instance replied with error: )?((?!: )[^'\"`])*")


class Exchange(NamedTuple):
    """A redacted command and its reply. If `failed` is set, `reply` is an error or explains a missing reply.

    Both may contain control characters sent by the node.
    """

    node: str
    command: str
    reply: str
    failed: bool
    seconds: float


OnExchange = Callable[[Exchange], None]
"""A callback for each exchange. It must be fast and must not raise."""


class Record:
    """Reports each command of one request to the callback `tap` as soon as its reply arrives."""

    def __init__(
        self, tap: OnExchange, node: str, commands: Iterable[Command], clock: Callable[[], float]
    ) -> None:
        """Take the commands in sending order, before any `Login` is filled in."""
        self._tap = tap
        self._node = node
        self._commands = iter(commands)
        self._clock = clock
        self._awaited: deque[tuple[Command, float]] = deque()

    def connecting(self, *where: str) -> None:
        """Record that a connection is being opened. It is logged as CONNECT, and its reply is the address."""
        self._awaited.append((("CONNECT", *where), self._clock()))

    def sent(self, number: int) -> None:
        """Note that the next `number` commands are being sent."""
        now = self._clock()
        self._awaited.extend((command, now) for command in islice(self._commands, number))

    def heard(self, reply: Reply) -> None:
        """Report the oldest unanswered command with this reply."""
        command, since = self._awaited.popleft()
        self._tell(command, since, shown_reply(command, reply), isinstance(reply, Rejected))

    def broken(self, error: BaseException) -> None:
        """Report the unanswered commands, with the reason."""
        why = error.problems[0].message if isinstance(error, ClusterbootError) else "stopped waiting"
        for command, since in self._awaited:
            self._tell(command, since, _error(command, why), failed=True)

    def _tell(self, command: Command, since: float, reply: str, failed: bool) -> None:
        self._tap(Exchange(self._node, shown_command(command), reply, failed, self._clock() - since))


def shown_command(command: Command) -> str:
    """Return a command in redacted form."""
    title, number = name_of(command), _shown(command)
    if title == "CONFIG SET":
        return f"{title} {_settings(command[2:])}"
    shown = [
        f"(login of {word}, if any)" if isinstance(word, Login) else word or _EMPTY
        for word in command[:number]
    ]
    if hidden := command[number:]:
        if command[number - 1] == "KEYS":
            shown.append(_size(hidden, "key"))
        else:
            shown.append(_size(hidden if len(hidden) > 1 else hidden[0]))
    return " ".join(shown)


def _shown(command: Command) -> int:
    """Return how many words of a command may be shown."""
    title = name_of(command)
    if may_be_shown(title) != "size":
        return len(command)
    if title == "MIGRATE" and "KEYS" in command:
        before = command[: command.index("KEYS")]
        if not any(word.upper() in ("AUTH", "AUTH2") for word in before if not isinstance(word, Login)):
            return len(before) + 1
    return title.count(" ") + 1


def shown_reply(command: Command, reply: Reply) -> str:
    """Return a command's reply in redacted form."""
    title = name_of(command)
    if isinstance(reply, Rejected):
        return _error(command, reply)
    if may_be_shown(title) == "all" or not isinstance(reply, (str, list)) or reply in _STATES:
        return _text(reply)
    if title == "CONFIG GET" and isinstance(reply, list):
        words = [word for word in reply if isinstance(word, str)]
        return _settings(words) if words == reply else _size(reply)
    if title == "EXEC" and isinstance(reply, list):
        # clusterboot uses transactions only to read and change settings.
        return ", ".join(shown_reply(("CONFIG", "GET"), settings) for settings in reply)
    return _size(reply, "key" if title == "CLUSTER GETKEYSINSLOT" else "item")


def _error(command: Command, text: str) -> str:
    # A server that does not know CONFIG echoes the values of CONFIG SET.
    whole = _shown(command) == len(command) and not (name_of(command) == "CONFIG SET" and "with args" in text)
    part = None if whole else _ERROR.match(text)
    return text if part is None else beginning(text, part.end())


def _text(reply: Reply) -> str:
    if isinstance(reply, list):
        return f"[{', '.join(map(_text, reply))}]"
    return "nil" if reply is None else str(reply)


def _settings(words: Sequence[str]) -> str:
    """Format settings and their values: "cluster-node-timeout 15000 masterauth (hidden)"."""
    pairs = zip(words[::2], words[1::2], strict=False)
    return " ".join(
        f"{setting} {value or _EMPTY}" if not value or _SETTINGS.fullmatch(setting) else f"{setting} (hidden)"
        for setting, value in pairs
    )


def _size(data: str | Sequence[Reply], noun: str = "item") -> str:
    """Return the placeholder for hidden data: "(64 keys)", "(1,234 bytes)"."""
    length = len(data)
    if isinstance(data, str):
        length, noun = len(data.encode(errors="surrogateescape")), "byte"
    return f"({length:,} {noun if length == 1 else noun + 's'})"
