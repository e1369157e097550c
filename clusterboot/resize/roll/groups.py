"""Finds the groups of nodes that restart together, because they get the same command."""

from __future__ import annotations

import re
from collections.abc import Sequence

from clusterboot.base.wording import with_verb
from clusterboot.core.nodes.views import group_pairs
from clusterboot.errors import usage_error
from clusterboot.resize.roll.restart_order import Group
from clusterboot.resize.user_command import check_placeholders, fill_placeholders
from clusterboot.topology import Node, Topology


def find_groups(command: Sequence[str], topology: Topology, chosen: Sequence[str]) -> tuple[Group, ...]:
    """Return the groups of all nodes, in the topology's order.

    Raises UsageError if the command is probably not meant to restart the groups of the `chosen` nodes.
    """
    chosen_nodes = [node for node in topology.nodes if node.name in chosen]
    if len(chosen_nodes) == 1 and _is_written_for(command, chosen_nodes[0], topology):
        return tuple((name,) for name in topology.names)
    nodes_by_argv = group_pairs((tuple(fill_placeholders(command, node)), node) for node in topology.nodes)
    groups = []
    for nodes in nodes_by_argv.values():
        if len(nodes) > 1 and any(node.name in chosen for node in nodes):
            _check_shared_command(command, nodes, topology)
        groups.append(tuple(node.name for node in nodes))
    return tuple(groups)


def _is_written_for(command: Sequence[str], node: Node, topology: Topology) -> bool:
    """Whether the command has no placeholder, or names the node's port but not a neighbor's."""
    if fill_placeholders(command, node) == list(command):
        return True
    line = " ".join(command)
    numbers = re.findall(r"[0-9]+", line)
    named = [other for other in topology.nodes if other.host == node.host and str(other.port) in numbers]
    return "{port}" in line or named == [node]


def _check_shared_command(command: Sequence[str], nodes: Sequence[Node], topology: Topology) -> None:
    # A misspelled placeholder may be the reason why nodes share a command. Look for one only in this case,
    # because a working command may have other words in braces, as in xargs -I{PORT}.
    check_placeholders(command)
    zoneless = [node.name for node in nodes if not node.zone]
    if zoneless and "{zone}" in " ".join(command):
        message = f"{{zone}} in the command would be empty, because {with_verb(zoneless, 'has')} no zone."
        raise usage_error(message, "give every node a 'zone' in the topology, or use {host} instead")
    if len(nodes) == len(topology.nodes):
        if len({node.host for node in nodes}) == 1:
            hint = "identify the node in the command with {port} or {name}"
        else:
            hint = "put {host} in the command, and also {port} if it restarts only one of a host's servers"
        raise usage_error("the command is the same for several nodes.", hint)
