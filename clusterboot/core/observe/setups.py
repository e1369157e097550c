"""Reads the users and settings that matter to the application, and compares them between nodes."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace

from clusterboot.base.wording import join_few, join_words, with_verb
from clusterboot.core.application.acl_list import Users, parse_users
from clusterboot.core.application.replication_logins import CERTIFICATE_LOGIN, login_warnings
from clusterboot.core.application.settings import COMPARED_SETTINGS, Layout, setting_warnings
from clusterboot.core.application.shared_files import FILE_SETTINGS, shared_file_warnings
from clusterboot.core.application.users import user_warnings
from clusterboot.core.nodes.views import View, Views
from clusterboot.errors import Kind, NodeFailed, Problem, warning
from clusterboot.topology import Topology
from clusterboot.wire.ask import Asker, ask_all
from clusterboot.wire.node_commands import acl_rules_for
from clusterboot.wire.replies import (
    KEEP_BYTES,
    Command,
    Rejected,
    Reply,
    as_strings,
    parse_config,
    slow_reply_problem,
)

ACL_LIST: Command = ("ACL", "LIST")
_SETTINGS = (*COMPARED_SETTINGS, *FILE_SETTINGS)
# For each command, what clusterboot cannot compare if a node rejects the command.
_SUBJECTS = {
    "ACL LIST": "users",
    "CONFIG GET": "settings",
    "CLIENT LIST": "the users in use",
    "FT._LIST": "search indexes",
    "SCAN": "search indexes",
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
                queries = config_queries(views[name], "masterauth", CERTIFICATE_LOGIN)
                return await fleet.ask(name, ACL_LIST, *queries)
        except TimeoutError as timed_out:
            raise NodeFailed(slow_reply_problem(name)) from timed_out

    replies, away = await ask_all(views, read)
    acl_replies = {}
    with_settings = {}
    passwords = {}  # views never have them
    for name, [acl_reply, *config_replies] in replies.items():
        acl_replies[name] = acl_reply
        settings = parse_config(*config_replies)
        if "masterauth" in settings:
            passwords[name] = settings.pop("masterauth").encode(errors=KEEP_BYTES)
        with_settings[name] = replace(views[name], config={**views[name].config, **settings})
    users = users_by_node(acl_replies)
    views = views.with_views(with_settings)
    warnings = [
        *shared_file_warnings(views),
        *login_warnings(layout.primary_of, views, topology.nodes, users, passwords),
        *user_warnings(topology, views, users),
        *setting_warnings(views, layout),
        *rejection_notes(replies),
    ]
    if away:
        silent = list(away)
        message = f"could not compare users and settings, because {join_few(silent)} did not answer in time."
        warnings.append(warning("not-compared", message, silent[0], kind=Kind.NOTE))
    return warnings


def config_queries(view: View, *extra: str) -> list[Command]:
    """Return the CONFIG GET commands for the settings that are compared between nodes, and for `extra`."""
    settings = (*_SETTINGS, *extra)
    # Only Redis 7.0 and later accept several names in one command.
    if view.version.major >= 7:
        return [("CONFIG", "GET", *settings)]
    return [("CONFIG", "GET", setting) for setting in settings]


def users_by_node(replies: Mapping[str, Reply]) -> dict[str, Users]:
    """Return each node's users, from its reply to ACL LIST. Nodes that rejected the command are left out."""
    users = {}
    parsed: dict[tuple[str, ...], Users] = {}  # most nodes give the same reply, so parse each only once
    for name, reply in replies.items():
        lines = tuple(as_strings(reply))
        if not lines:
            continue  # the node rejected the command
        if lines not in parsed:
            parsed[lines] = parse_users(lines)
        users[name] = parsed[lines]
    return users


def rejection_notes(replies: Mapping[str, Iterable[Reply]]) -> Iterator[Problem]:
    """If `replies` include errors, yield a single note that lists everything that could not be compared."""
    rejecting_nodes = []
    errors: list[Rejected] = []
    for name, node_replies in replies.items():
        node_errors = [reply for reply in node_replies if isinstance(reply, Rejected)]
        if node_errors:
            rejecting_nodes.append(name)
            errors += node_errors
    rejected_commands = {error.command for error in errors}
    commands = [command for command in _SUBJECTS if command in rejected_commands]  # in a fixed order
    if not commands:
        return
    if len(rejecting_nodes) <= 2:
        who_rejects = with_verb(rejecting_nodes, "rejects")
    else:
        who_rejects = f"{len(rejecting_nodes)} nodes reject"
    subjects = join_words([_SUBJECTS[command] for command in commands])
    message = f"could not compare {subjects}, because {who_rejects} {join_words(commands)}."
    rules: set[str] = set()
    for error in errors:
        if error.denied:
            rules.update(acl_rules_for(error.command))
    hint = None
    if rules:
        hint = f"optionally, give clusterboot's user {join_words(sorted(rules))}"
    yield warning("not-compared", message, rejecting_nodes[0], hint=hint, kind=Kind.NOT_PERMITTED)
