"""`explain`: what a problem code means, and what to do."""

from __future__ import annotations

from difflib import get_close_matches
from typing import Annotated

from clusterboot import render
from clusterboot.cli.app import command
from clusterboot.cli.parameters import argument
from clusterboot.cli.shell import Shell
from clusterboot.errors import Exit, usage_error
from clusterboot.render import explanations


def _complete_codes(prefix: str) -> list[str]:
    """Return the codes that begin with `prefix`, for completion."""
    entries = explanations.read_entries()
    # An entry with a `code_prefix` stands for a family of codes, and is not a code itself.
    return [entry.code for entry in entries if entry.code.startswith(prefix) and not entry.code_prefix]


@command("clusterboot explain connection-refused")
def explain(
    shell: Shell,
    code: Annotated[
        str | None,
        argument(
            "The code in brackets after a message. Omit it to list all codes.",
            complete=_complete_codes,
            metavar="CODE",
        ),
    ] = None,
) -> Exit:
    """Explain what a message code means, and what to do about it."""
    shell.ignore_env_default("quiet")
    entries = explanations.read_entries()
    if code is None:
        shell.show(
            document=lambda: render.json.explain(entries),
            text=lambda page: render.problems.add_codes(page, entries),
        )
        return Exit.DONE
    code = code.strip("[]").lower()
    by_code = {entry.code: entry for entry in entries}
    prefix_matches = (entry for entry in entries if entry.code_prefix and code.startswith(entry.code_prefix))
    entry = by_code.get(code) or next(prefix_matches, None)
    if entry is None:
        similar = get_close_matches(code, by_code, n=1)
        ending = f"; did you mean '{similar[0]}'?" if similar else "."
        raise usage_error(f"unknown code '{code}'{ending}", "run 'clusterboot explain' to list all codes")
    shell.show(
        document=lambda: render.json.explain([entry]),
        text=lambda page: render.problems.add_explanation(page, entry),
    )
    return Exit.DONE
