"""`explain`: what a problem code means and what to do, or a page of the manual."""

from __future__ import annotations

from difflib import get_close_matches
from typing import Annotated

from clusterboot import render
from clusterboot.base.passwords import mask_password
from clusterboot.cli.app import COMMANDS, command
from clusterboot.cli.parameters import argument
from clusterboot.cli.shell import Shell
from clusterboot.errors import Exit, UsageError, usage_error
from clusterboot.render import explanations, manual


def _complete_names(prefix: str) -> list[str]:
    """Return the codes and pages that begin with `prefix`. After PAGE/, return that page's sections."""
    # An entry with a `code_prefix` stands for a family of codes, and is not a code itself.
    codes = [entry.code for entry in explanations.read_entries() if not entry.code_prefix]
    topics = [name for name in manual.read_topics() if "/" in prefix or "/" not in name]
    return [name for name in (*codes, *topics) if name.startswith(prefix)]


@command("clusterboot explain connection-refused", "clusterboot explain worst-hour")
def explain(
    shell: Shell,
    name: Annotated[
        str | None,
        argument(
            "The code in brackets after a message, a page of the manual, or PAGE/SECTION. "
            "Omit it to list all codes and pages.",
            complete=_complete_names,
            metavar="CODE|PAGE",
        ),
    ] = None,
) -> Exit:
    """Explain a message code, or show a page of the manual."""
    shell.ignore_env_default("quiet")
    if name is None:
        entries = explanations.read_entries()
        pages = manual.read_pages()
        shell.show(
            document=lambda: render.json.explain(entries, pages),
            text=lambda page: render.explain_text.add_index(page, entries, pages),
        )
        return Exit.DONE
    name = name.strip("[]").lower()
    if entry := _entry_for(name):
        shell.show(
            document=lambda: render.json.explain([entry], []),
            text=lambda page: render.explain_text.add_entry(page, entry),
        )
    elif topic := manual.read_topics().get(manual.topic_name(name)):
        shell.show(
            document=lambda: render.json.explain([], [topic]),
            text=lambda page: render.explain_text.add_topic(page, topic),
        )
    else:
        raise _unknown_name_error(name)
    return Exit.DONE


def _entry_for(code: str) -> explanations.Entry | None:
    entries = explanations.read_entries()
    by_code = {entry.code: entry for entry in entries}
    prefix_matches = (entry for entry in entries if entry.code_prefix and code.startswith(entry.code_prefix))
    return by_code.get(code) or next(prefix_matches, None)


def _unknown_name_error(name: str) -> UsageError:
    hint = "run 'clusterboot explain' to list all codes and pages"
    if name in COMMANDS:
        return usage_error(f"'{name}' is a command.", f"run 'clusterboot {name} --help', or {hint}")
    page, _, _ = manual.topic_name(name).partition("/")
    if page in manual.read_topics():
        return usage_error(f"the page '{page}' has no such section.", f"run 'clusterboot explain {page}'")
    codes = [entry.code for entry in explanations.read_entries()]
    similar = get_close_matches(name, [*codes, *manual.read_topics()], n=1)
    ending = f"; did you mean '{similar[0]}'?" if similar else "."
    return usage_error(f"unknown code or page '{mask_password(name)}'{ending}", hint)
