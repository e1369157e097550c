"""Reads the users and settings that matter to the application, and compares them between nodes."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace

from clusterboot.base.wording import join_few, join_words, with_verb
from clusterboot.core.application.settings import COMPARED_SETTINGS, Layout, setting_warnings
from clusterboot.core.application.shared_files import FILE_SETTINGS, shared_file_warnings
from clusterboot.core.application.users import Users, parse_users, user_warnings
from clusterboot.core.nodes.views import View, Views
from clusterboot.errors import Kind, NodeFailed, Problem, warning
from clusterboot.topology import Topology
from clusterboot.wire.ask import Asker, ask_all
from clusterboot.wire.node_commands import acl_rules_for
from clusterboot.wire.replies import Command, Rejected, Reply, as_strings, parse_config, slow_reply_problem

ACL_LIST: Command = ("ACL", "LIST")
_SETTINGS = (*COMPARED_SETTINGS, *FILE_SETTINGS)
# What cannot be compared without each command.
_SUBJECTS = {
    "ACL LIST": "users",
    "CONFIG GET": "settings",
    "CLIENT LIST": "the users in use",
    **dict.fromkeys(("FT._LIST", "SCAN"), "search indexes"),
}


async def setup_warnings(
    fleet: Asker, topology: Topology, views: Views, layout: Layout, until: float
) -> list[Problem]:
    """Return the warnings about users, settings and data files. Never raises."""
    if len(views) < 2:
        return []

    async def read(name: str) -> list[Reply]:
        try:
            async with asyncio.timeout_at(until):
                return await fleet.ask(name, ACL_LIST, *config_queries(views[name]))
        except TimeoutError as timed_out:
            raise NodeFailed(slow_reply_problem(name)) from timed_out

    replies, away = await ask_all(views, read)
    users = users_by_node({name: answers[0] for name, answers in replies.items()})
    configs = {name: {**views[name].config, **parse_config(*replies[name][1:])} for name in replies}
    views = views.with_views({name: replace(views[name], config=config) for name, config in configs.items()})
    warnings = [*shared_file_warnings(views), *user_warnings(topology, views, users)]
    warnings += (*setting_warnings(views, layout), *rejection_notes(replies))
    if away:
        message = f"could not compare users and settings, because {join_few([*away])} stopped answering."
        warnings.append(warning("not-compared", message, next(iter(away))))
    return warnings


def config_queries(view: View) -> list[Command]:
    """Return the commands that read the settings which are compared between nodes."""
    # Only Redis 7.0 and later accept several names in one command.
    groups = [_SETTINGS] if view.version.major >= 7 else [(setting,) for setting in _SETTINGS]
    return [("CONFIG", "GET", *names) for names in groups]


def users_by_node(replies: Mapping[str, Reply]) -> dict[str, Users]:
    """Return the users in each node's reply to ACL LIST, leaving out the nodes that rejected it."""
    lines = {name: tuple(as_strings(reply)) for name, reply in replies.items()}
    parsed = {text: parse_users(text) for text in {*lines.values()}}  # most nodes give the same reply
    return {name: parsed[text] for name, text in lines.items() if text}


def rejection_notes(replies: Mapping[str, Iterable[Reply]]) -> Iterator[Problem]:
    """Yield one note on all that could not be compared, if `replies` include errors."""
    errors = [(name, reply) for name in replies for reply in replies[name] if isinstance(reply, Rejected)]
    if commands := [command for command in _SUBJECTS if any(error.command == command for _, error in errors)]:
        names = [*dict.fromkeys(name for name, _ in errors)]
        rejects = with_verb(names, "rejects") if len(names) <= 2 else f"{len(names)} nodes reject"
        subjects = join_words([_SUBJECTS[command] for command in commands])
        message = f"could not compare {subjects}, because {rejects} {join_words(commands)}."
        rules = sorted({rule for _, error in errors if error.denied for rule in acl_rules_for(error.command)})
        hint = f"optionally, give clusterboot's user {join_words(rules)}" if rules else None
        yield warning("not-compared", message, names[0], hint=hint, kind=Kind.NOT_PERMITTED)
