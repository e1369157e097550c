"""`explain`: what a problem code means, and what to do."""

from __future__ import annotations

from difflib import get_close_matches

from clusterboot import render
from clusterboot.commands.shell import Shell
from clusterboot.errors import Exit, usage_error
from clusterboot.render import troubleshooting


def explain(shell: Shell, code: str | None) -> Exit:
    """Print the entry for a code, which may be given in brackets. Without a code, list all codes."""
    shell.without("quiet")
    entries = troubleshooting.read()
    if code is None:
        shell.result(lambda: render.json.explained(entries), lambda to: render.problems.codes(to, entries))
        return Exit.DONE
    code = code.strip("[]").lower()
    by_code = {entry.code: entry for entry in entries}
    families = (entry for entry in entries if entry.family and code.startswith(entry.family))
    entry = by_code.get(code) or next(families, None)
    if entry is None:
        similar = get_close_matches(code, by_code, 1)
        meant = f"; did you mean '{similar[0]}'?" if similar else "."
        raise usage_error(f"unknown code '{code}'{meant}", "run 'clusterboot explain' to list all codes")
    shell.result(lambda: render.json.explained([entry]), lambda page: render.problems.entry(page, entry))
    return Exit.DONE


def codes(prefix: str) -> list[str]:
    """Return the codes that begin with `prefix`, for completion."""
    entries = troubleshooting.read()
    return [entry.code for entry in entries if entry.code.startswith(prefix) and not entry.family]
