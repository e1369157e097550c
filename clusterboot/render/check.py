"""The result of `status --check`, in the form that monitoring plugins have: one line and an exit status."""

from __future__ import annotations

from clusterboot.core.diagnosis.health import Health
from clusterboot.render import words
from clusterboot.render.json import Document

EXIT_BY_LEVEL = {"ok": 0, "warning": 1, "critical": 2, "unknown": 3}


def line(health: Health) -> str:
    """Return a line such as "CRITICAL: 5,461 slots not served; a cannot be reached. [connection-refused]"."""
    clauses = [health.summary] if health.summary else []
    if health.problems:
        first, *others = health.problems
        message, _, _quoted_server_log = first.message.strip("\n").partition("\n")
        place = f"{first.location}: " if first.location else ""
        more = f" (and {len(others)} more)" if others else ""
        clauses.append(f"{place}{message} [{first.code}]{more}")
    text = words.sanitize("; ".join(clauses), words.MAX_MESSAGE)
    text = text.replace("|", "/")  # a monitor would read the rest as performance data
    return f"{health.level.upper()}: {text}"


def document(status_document: Document) -> Document:
    """Return a document of `status` with the exit status of the check."""
    exit_status = EXIT_BY_LEVEL[status_document["health"]]
    return {**status_document, "ok": exit_status == 0, "exit": exit_status}
