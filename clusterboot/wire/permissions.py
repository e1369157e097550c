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
    """Return a problem for each node that would deny one of `commands`, or that does not support it.

    `commands` has pairs of a node and a command. Each node gets a harmless probe instead of the real command.

    `extra_probes` has more such pairs. Their commands are already harmless, so they are sent unchanged. A
    node that denies an extra probe is reported, but a node that does not support it is not.

    Raises NodeFailed if a node does not answer.
    """
    # This holds every probe to send. `must_support[node][probe]` is whether the node must know that command.
    must_support: dict[str, dict[Command, bool]] = defaultdict(dict)
    for node, extra_probe in extra_probes:
        must_support[node][extra_probe] = False
    for node, planned in commands:
        probe = acl_probe(command_name(planned))
        must_support[node][probe] = True
    requests = [fleet.ask(node, *probes.keys()) for node, probes in must_support.items()]
    replies_per_node = await asyncio.gather(*requests)
    unsupported: list[Problem] = []
    refused_by_node: defaultdict[str, list[Rejected]] = defaultdict(list)
    # Collect each user's missing ACL rules across all nodes, so that every hint lists all of these rules. A
    # rule that only one node needs now may be needed on another node in a later run.
    rules_by_user: defaultdict[str, list[str]] = defaultdict(list)
    for node, replies in zip(must_support, replies_per_node, strict=True):
        for probe, reply in zip(must_support[node], replies, strict=True):
            if not isinstance(reply, Rejected):
                continue
            if reply.denied:
                refused_by_node[node].append(reply)
                for rule in missing_rules([reply]):
                    if rule not in rules_by_user[reply.user]:
                        rules_by_user[reply.user].append(rule)
            elif must_support[node][probe] and reply.denied_or_unknown:  # not denied, so unknown
                unsupported.append(explain_reply(reply, node))
    not_allowed = []
    for node, refused in refused_by_node.items():
        user = refused[0].user
        not_allowed.append(permission_problem(node, refused, rules_by_user[user]))
    return not_allowed + unsupported
