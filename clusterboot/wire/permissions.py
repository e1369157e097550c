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
    all_probes = list(extra_probes)
    required_probes = [(node, acl_probe(command_name(planned))) for node, planned in commands]
    must_support = set(required_probes)
    all_probes += required_probes
    probes_by_node: defaultdict[str, list[Command]] = defaultdict(list)
    for node, probe in dict.fromkeys(all_probes):  # drops duplicates, keeps the order
        probes_by_node[node].append(probe)
    requests = [fleet.ask(node, *probes) for node, probes in probes_by_node.items()]
    replies_per_node = await asyncio.gather(*requests)
    unsupported: list[Problem] = []
    denied_by_node: defaultdict[str, list[Rejected]] = defaultdict(list)
    # Collect each user's missing ACL rules across all nodes, so that every hint lists all of these rules. A
    # rule that only one node needs now may be needed on another node in a later run.
    rules_by_user: defaultdict[str, list[str]] = defaultdict(list)
    for node, replies in zip(probes_by_node, replies_per_node, strict=True):
        for probe, reply in zip(probes_by_node[node], replies, strict=True):
            if not isinstance(reply, Rejected):
                continue
            if reply.denied:
                denied_by_node[node].append(reply)
                for rule in missing_rules([reply]):
                    if rule not in rules_by_user[reply.user]:
                        rules_by_user[reply.user].append(rule)
            elif (node, probe) in must_support and reply.denied_or_unknown:  # not denied, so unknown
                unsupported.append(explain_reply(reply, node))
    denied: list[Problem] = []
    for node, denials in denied_by_node.items():
        user = denials[0].user
        denied.append(permission_problem(node, denials, rules_by_user[user]))
    return denied + unsupported


async def queued_permission_problem(fleet: Asker, node: str, command: Command) -> Problem | None:
    """Return the problem if a node would deny a command that has no harmless form, or does not support it.

    The command is queued in a transaction, which ends with its connection. The answer is None if the user may
    not run MULTI. Raises NodeFailed if the node does not answer.
    """
    with fleet.separate_connections() as separate:
        [opened] = await separate.ask(node, ("MULTI",))
        if isinstance(opened, Rejected):
            return None
        [queued] = await separate.ask(node, command)
    if isinstance(queued, Rejected) and queued.denied_or_unknown:
        return explain_reply(queued, node)
    return None
