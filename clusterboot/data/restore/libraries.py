"""Loads a source's function libraries on all of the target's primaries."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AsyncExitStack
from shlex import quote

from clusterboot.base.command_lines import call_line
from clusterboot.base.wording import join_words
from clusterboot.core.keys.functions import Libraries, Library, read_libraries, taken_functions
from clusterboot.core.nodes.views import View, Views
from clusterboot.core.permissions import ProblemFilter, all_blocking
from clusterboot.data.lasting_connection import LastingConnection
from clusterboot.data.results import OnExisting
from clusterboot.data.session import Session
from clusterboot.errors import Problem, Refused, raise_problems, refusal, warning
from clusterboot.wire.ask import Asker
from clusterboot.wire.node_commands import command_name
from clusterboot.wire.permissions import missing_permissions
from clusterboot.wire.raw_codec import encode_commands
from clusterboot.wire.replies import MAX_SHOWN_LENGTH, Command, Rejected, raise_errors

# A trial load ends with a call to this function, which does not exist. If the node's error names this
# function, the library's own code has run without an error.
_UNDEFINED_FUNCTION = "clusterboot_end_of_library"


def conflicting_library(name: str, library: Library, present: Libraries) -> str | None:
    """Return the name of the library in `present` that conflicts with `library`, or None.

    There are two kinds of conflict. Another library may have a function of the same name, or the library
    called `name` may have different code.
    """
    if taken := taken_functions(name, library, present):
        other_libraries = list(taken.values())
        return other_libraries[0]
    if name in present and present[name] != library:
        return name
    return None


async def plan_libraries(
    session: Session,
    views: Views,
    incoming: Libraries,
    policy: OnExisting | None,
    only_blocking: ProblemFilter = all_blocking,
) -> dict[str, list[Command]]:
    """Return the FUNCTION LOAD commands for each primary. `policy` applies to libraries that differ."""
    if not incoming:
        return {}
    needed = [(view.name, ("FUNCTION", verb)) for view in views.primaries for verb in ("LIST", "LOAD")]
    lacking = await missing_permissions(session.fleet, needed)
    raise_problems(only_blocking(lacking))
    commands: dict[str, list[Command]] = {}
    # A conflict is a pair of library names: the incoming library, and the library that is in its way.
    nodes_by_conflict: dict[tuple[str, str], list[str]] = {}
    # For each incoming library, the nodes that will have it.
    nodes_by_library: dict[str, list[str]] = {name: [] for name in incoming}
    for view in views.primaries:
        present = await read_libraries(session.fleet, view)
        for name, library in incoming.items():
            other = conflicting_library(name, library, present)
            is_replaceable = other == name and policy == "replace"
            if other and not is_replaceable:
                nodes_by_conflict.setdefault((name, other), []).append(view.name)
                continue
            nodes_by_library[name].append(view.name)
            if present.get(name) != library:
                if not lacking:  # a dry run may have a read-only user
                    await _try_loading(session, view, name, library)
                commands.setdefault(view.name, []).append(("FUNCTION", "LOAD", "REPLACE", library.script))
    if policy != "keep":
        refusals = []
        for (name, other), nodes in nodes_by_conflict.items():
            refusals.append(_conflict_refusal(name, other, nodes))
        raise_problems(refusals)
    # Under the "keep" policy, a conflict is only a warning.
    for (name, other), nodes in nodes_by_conflict.items():
        session.warn([_conflict_warning(name, other, nodes, receiving=nodes_by_library[name])])
    return commands


async def change_libraries(
    fleet: Asker, primary: View, commands: Sequence[Command], ignore: str = ""
) -> None:
    """Send FUNCTION LOAD REPLACE or FUNCTION DELETE. An error raises, unless it matches `ignore`."""
    async with AsyncExitStack() as stack:
        connection = LastingConnection(fleet, primary, stack, writes=True)
        for command in commands:
            replies = await connection.ask(command_name(command), encode_commands([command]), count=1)
            raise_errors(primary.name, *replies, ignore=ignore)


async def _try_loading(session: Session, view: View, name: str, library: Library) -> None:
    """Raise Refused if a primary cannot load a Lua library. The test leaves no library on the primary.

    The library runs under another name and then fails on purpose, so the node discards it.
    """
    header, _, code = library.script.partition("\n")
    if not header.lower().startswith("#!lua "):
        return
    # Wrap the code in a function, so that the failing call runs even if the code ends with `return`.
    script = f"#!lua name=clusterboot_probe\n(function(...) {code}\nend)() {_UNDEFINED_FUNCTION}()"
    [reply] = await session.fleet.ask(view.name, ("FUNCTION", "LOAD", script))
    if isinstance(reply, Rejected) and _UNDEFINED_FUNCTION not in reply:  # not the intended failure
        # An ERR is the library's fault, and is refused below. Any other error is the node's, so raise it.
        raise_errors(view.name, reply, ignore="^ERR ")
        message = f"{view.name} cannot load the library {name}: {reply[:MAX_SHOWN_LENGTH]}"
        hint = "load an adapted library of that name on all primaries, and use '--existing keep'"
        raise Refused(refusal("functions-differ", message, view.name, hint=hint))


def _conflict_warning(name: str, other: str, nodes: list[str], receiving: list[str]) -> Problem:
    """Return the warning that `nodes` keep the library `other`, while those in `receiving` get `name`."""
    reason = f"because {nodes[0]} keeps its own library {other}"
    if not receiving:
        message = f"the source's library {name} is not restored, {reason}."
        hint = "check that its functions work with the restored keys"
        return warning("functions-differ", message, nodes[0], hint=hint)
    message = f"the source's library {name} is restored only on {join_words(receiving)}, {reason}. So the "
    message += "primaries run different code."
    hint = f"after the restore, load your current library {other} there with FUNCTION LOAD REPLACE"
    if other != name:
        hint = f"after the restore, delete {name} there with FUNCTION DELETE, and load your library {other}"
    return warning("functions-differ", message, receiving[0], nodes[0], hint=hint)


def _conflict_refusal(name: str, other: str, nodes: list[str]) -> Problem:
    if other == name:
        message = f"the library {name} on {nodes[0]} differs from the one in the source."
        hint = "use '--existing keep' to keep the cluster's code, or '--existing replace' to overwrite it"
        return refusal("functions-differ", message, nodes[0], hint=hint)
    message = f"the library {other} on {nodes[0]} shares a function name with the source's library {name}."
    hint = f"use '--existing keep' to skip {name}, or save the code of {other} and then delete that library:"
    delete = call_line(nodes, f"FUNCTION DELETE {quote(other)}")
    return refusal("functions-differ", message, nodes[0], hint=hint, extra_lines=(delete,))
