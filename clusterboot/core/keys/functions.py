"""Copies function libraries to a target before its keys arrive, so that FCALL keeps working for those keys.

Functions exist in Redis 7.0 and later, and in Valkey. Redis's atomic slot migration copies them, but no other
way of moving slots does. A library is just a name and code, so FUNCTION LIST WITHCODE and FUNCTION LOAD copy
it without loss. Replicas get the library from their primary.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from clusterboot.base.causes import Cause
from clusterboot.base.command_lines import quote_argument
from clusterboot.base.wording import it_or_them, join_words
from clusterboot.core.nodes.views import View
from clusterboot.errors import NodeFailed, Problem, refusal
from clusterboot.wire.ask import Asker, as_text
from clusterboot.wire.permissions import missing_permissions
from clusterboot.wire.replies import Rejected, Reply, as_list, as_strings, explain_reply, raise_errors

FUNCTION_LIST = ("FUNCTION", "LIST", "WITHCODE")


class Library(NamedTuple):
    """A library's source code and the names of its functions."""

    script: str
    functions: frozenset[str]


Libraries = Mapping[str, Library]
"""A node's libraries, by name."""


async def read_libraries(fleet: Asker, view: View) -> Libraries:
    """Return a node's libraries, or an empty dict if FUNCTION is unknown or disabled. Raises NodeFailed."""
    if view.kind == "redis" and view.version.major < 7:
        return {}
    [reply] = await fleet.ask(view.name, FUNCTION_LIST)
    if isinstance(reply, Rejected):
        problem = explain_reply(reply, view.name)
        if problem.cause is Cause.UNKNOWN_COMMAND:
            return {}
        raise NodeFailed(problem)
    return dict(map(parse_library, as_list(reply)))


def parse_library(entry: Reply) -> tuple[str, Library]:
    """Return the name and the library in one entry of the reply to `FUNCTION_LIST`."""
    fields = _fields(entry)
    function_names = set()
    for function in as_list(fields.get("functions")):
        function_names.add(as_text(_fields(function).get("name")))
    library = Library(script=as_text(fields.get("library_code")), functions=frozenset(function_names))
    return as_text(fields.get("library_name")), library


def _fields(reply: Reply) -> dict[str, Reply]:
    """Return the fields of a reply in which names and values alternate."""
    names = as_strings(reply)[::2]
    values = as_list(reply)[1::2]
    return dict(zip(names, values, strict=False))


def taken_functions(name: str, library: Library, present: Libraries) -> dict[str, str]:
    """Return the functions of `library` whose names are already taken by another library in `present`.

    The result maps each such function to the other library's name. `name` is the name of `library` itself.
    """
    taken = {}
    for other_name, other in present.items():
        if other_name != name:
            for function in other.functions & library.functions:
                taken[function] = other_name
    return taken


def library_refusals(
    source: View, incoming: Libraries, target: View, present: Libraries
) -> Iterable[Problem]:
    """Yield a refusal for each library that differs on `target`, or whose function names are taken there."""
    for name, library in sorted(incoming.items()):
        if name in present:
            if present[name].script == library.script:
                continue
            detail = f"a version of the library {name} that differs from the one on {target.name}"
            hint = f"load the same code on both, with 'FUNCTION LOAD REPLACE' on {target.name}"
        else:
            taken = taken_functions(name, library, present)
            if not taken:
                continue
            clashing = sorted(taken)
            other_library = taken[clashing[0]]
            detail = (
                f"{join_words(clashing)} in the library {name}, "
                f"but {target.name} has {it_or_them(clashing)} in the library {other_library}"
            )
            hint = (
                f"if the code is the same, run 'FUNCTION DELETE {quote_argument(other_library)}' "
                f"on {target.name}, "
                f"which will get {name} instead"
            )
        message = f"{source.name} has {detail}, so functions would behave differently after the move."
        yield refusal("functions-differ", message, source.name, peer=target.name, hint=hint)


async def copy_functions(fleet: Asker, source: View, target: View) -> int:
    """Load the libraries that `target` lacks, and return how many there were.

    Raises NodeFailed if `target` does not list them afterward. If `target` already has a different version of
    a library, that version is left unchanged (see `library_refusals`).
    """
    incoming = await read_libraries(fleet, source)
    if not incoming:
        return 0
    present = await read_libraries(fleet, target)
    missing = sorted(incoming.keys() - present.keys())
    if not missing:
        return 0
    load_commands = [("FUNCTION", "LOAD", incoming[name].script) for name in missing]
    replies = await fleet.ask(target.name, *load_commands)
    # Ignore "already exists", because another client may have loaded a library at the same moment. The loop
    # below checks that the code is the same.
    raise_errors(target.name, *replies, ignore="already exists")
    after_load = await read_libraries(fleet, target)
    for name in missing:
        if name not in after_load or after_load[name].script != incoming[name].script:
            message = f"the function library {name} was loaded on {target.name}, but is missing there or "
            message += f"differs from the one on {source.name}."
            hint = f"load it manually with 'FUNCTION LOAD' on {target.name}"
            raise NodeFailed.of("functions-differ", message, node=target.name, hint=hint)
    return len(missing)


async def function_copy_problems(fleet: Asker, pairs: Sequence[tuple[View, View]]) -> list[Problem]:
    """Return the problems that prevent targets from getting their sources' functions."""
    members = {}
    for source, target in pairs:
        members[source.name] = source
        members[target.name] = target
    libraries = await asyncio.gather(*(read_libraries(fleet, view) for view in members.values()))
    libraries_of = dict(zip(members, libraries, strict=True))
    problems: list[Problem] = []
    needed_commands = []
    target_names = {target.name for _source, target in pairs}
    for target_name in sorted(target_names):
        sources = [source for source, target in pairs if target.name == target_name]
        # Check each source against the target and against the sources before it. The sources must agree with
        # each other, because their libraries all go to the same target.
        for index, source in enumerate(sources):
            incoming = libraries_of[source.name]
            for other in (members[target_name], *sources[:index]):
                present = libraries_of[other.name]
                problems += library_refusals(source, incoming, other, present)
            missing_on_target = incoming.keys() - libraries_of[target_name].keys()
            if missing_on_target:
                needed_commands.append((target_name, ("FUNCTION", "LOAD")))
    problems += await missing_permissions(fleet, needed_commands)
    return problems
