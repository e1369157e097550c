"""Tests whether a node's ACL user may run commands, without running them."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Iterable

from clusterboot.errors import Problem
from clusterboot.wire.ask import Asker
from clusterboot.wire.node_commands import acl_probe, command_name
from clusterboot.wire.replies import Command, Rejected, explain_reply, missing_rules, permission_problem


async def missing_permissions(
    fleet: Asker, commands: Iterable[tuple[str, Command]], extra_probes: Iterable[tuple[str, Command]] = ()
) -> list[Problem]:
    """Return a problem for each node whose user may not run all its `commands`. They are not actually run.

    `extra_probes` has additional commands that test permissions. These are harmless, so they are run as they
    are, and it is not an error if a node does not support them. Raises NodeFailed.
    """
    probes: dict[str, dict[Command, bool]] = defaultdict(dict)  # True if the node must support the command
    for node, extra_probe in extra_probes:
        probes[node][extra_probe] = False
    for node, planned in commands:
        probes[node][acl_probe(command_name(planned))] = True
    answers = await asyncio.gather(*(fleet.ask(node, *needed) for node, needed in probes.items()))
    unsupported: list[Problem] = []
    denied: defaultdict[str, list[Rejected]] = defaultdict(list)
    # Collect each user's missing ACL rules across all nodes, so that every hint lists them all. In a later
    # run, a node may need the permissions that only another node needs now.
    rules: defaultdict[str, dict[str, None]] = defaultdict(dict)
    for (node, needed), replies in zip(probes.items(), answers, strict=True):
        for must_exist, reply in zip(needed.values(), replies, strict=True):
            if isinstance(reply, Rejected) and reply.denied:
                denied[node].append(reply)
                rules[reply.user] |= dict.fromkeys(missing_rules([reply]))
            elif must_exist and isinstance(reply, Rejected) and reply.denied_or_unknown:
                unsupported.append(explain_reply(reply, node))
    lacking = (permission_problem(node, refused, rules[refused[0].user]) for node, refused in denied.items())
    return [*lacking, *unsupported]
