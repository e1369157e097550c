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
    # By node and probe: whether the node must support that command.
    probes: dict[str, dict[Command, bool]] = defaultdict(dict)
    for node, extra_probe in extra_probes:
        probes[node][extra_probe] = False
    for node, planned in commands:
        probe = acl_probe(command_name(planned))
        probes[node][probe] = True
    requests = [fleet.ask(node, *node_probes.keys()) for node, node_probes in probes.items()]
    answers = await asyncio.gather(*requests)
    unsupported: list[Problem] = []
    denied: defaultdict[str, list[Rejected]] = defaultdict(list)
    # Collect each user's missing ACL rules across all nodes, so that every hint lists them all. In a later
    # run, a node may need the permissions that only another node needs now.
    rules_by_user: defaultdict[str, list[str]] = defaultdict(list)
    for node, replies in zip(probes, answers, strict=True):
        for probe, reply in zip(probes[node], replies, strict=True):
            must_exist = probes[node][probe]
            if not isinstance(reply, Rejected):
                continue
            if reply.denied:
                denied[node].append(reply)
                for rule in missing_rules([reply]):
                    if rule not in rules_by_user[reply.user]:
                        rules_by_user[reply.user].append(rule)
            elif must_exist and reply.denied_or_unknown:
                unsupported.append(explain_reply(reply, node))
    not_allowed = []
    for node, refused in denied.items():
        user = refused[0].user
        not_allowed.append(permission_problem(node, refused, rules_by_user[user]))
    return not_allowed + unsupported
