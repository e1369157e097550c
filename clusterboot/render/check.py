"""The result of `status --check`, in the form that monitoring plugins have: one line and an exit status."""

from __future__ import annotations

import re

from clusterboot.core.diagnosis.health import Health
from clusterboot.errors import Problem
from clusterboot.render import words
from clusterboot.render.json import Document

EXIT_BY_LEVEL = {"ok": 0, "warning": 1, "critical": 2, "unknown": 3}
# Pagers and dashboards cut long lines, and would lose the code at the end.
_LINE_LENGTH = 200
# Long names may make the line longer, because a message needs at least this many characters to say anything.
_MIN_MESSAGE = 80


def line(health: Health) -> str:
    """Return a line such as "CRITICAL: 5,461 slots not served; a cannot be reached. [connection-refused]"."""
    text = f"{health.level.upper()}: {words.sanitize(health.summary, words.MAX_MESSAGE)}"
    if health.problems:
        first, *others = health.problems
        if health.summary:
            text += "; "
        if first.location:
            text += f"{words.sanitize(str(first.location))}: "
        ending = f" [{first.code}]"
        if others:
            ending += f" (and {len(others)} more)"
        room = max(_MIN_MESSAGE, _LINE_LENGTH - len(text) - len(ending))
        text += _message_within(room, first) + ending
    return text.replace("|", "/")  # a monitor would read the rest as performance data


def _message_within(room: int, problem: Problem) -> str:
    """Return the start of a problem's message. If the rest has the node, the node comes first."""
    message, _, _quoted_server_log = problem.message.strip("\n").partition("\n")
    message = words.sanitize(message, words.MAX_MESSAGE)
    node = words.sanitize(problem.node or "")
    start = _start_of(message, room)
    if node and _mentions(message, node) and not _mentions(start, node):
        return f"{node}: {_start_of(message, max(_MIN_MESSAGE, room - len(node) - 2))}"
    return start


def _mentions(text: str, node: str) -> bool:
    """Whether `text` has the whole name, and not only a longer one that contains it."""
    return re.search(rf"(?<![\w-]){re.escape(node)}(?![\w-])", text) is not None


def _start_of(message: str, room: int) -> str:
    """Return as many sentences as fit or, if not even one does, as many words."""
    if len(message) <= room:
        return message
    sentences, _, _ = message[: room + 1].rpartition(". ")
    if sentences:
        return f"{sentences}."
    whole_words = message[: room - 3].rsplit(" ", maxsplit=1)[0]
    return f"{whole_words.rstrip(',:;')}..."


def document(status_document: Document) -> Document:
    """Return a document of `status` with the exit status of the check."""
    exit_status = EXIT_BY_LEVEL[status_document["health"]]
    return {**status_document, "ok": exit_status == 0, "exit": exit_status}
