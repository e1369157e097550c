"""Groups problems that differ only in their node, so that text output shows each of them once.

A group shows the message of its first problem, and then lists the other nodes. That works for any message.
Naming all nodes in one sentence would require a plural version of every message. JSON output is not grouped,
and keeps one problem per node.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import NamedTuple

from clusterboot.base.wording import count_of
from clusterboot.errors import Problem
from clusterboot.render.words import format_advice, join_names

# An annotation or a job summary lists at most this many other nodes for a problem.
_MAX_NAMES = 50
_IPV4 = r"\d+(?:\.\d+){3}"
_IPV6 = r"[\da-f]*:[\da-f:.]+"
_AT_HOST_AND_PORT = r" at \S+:\d+"
_IP_IN_PARENTHESES = rf" \((?:{_IPV4}|{_IPV6})\)"
# A message may add the node's address to its name, as in "a at redis-1:6379 (10.0.0.1)".
_ADDRESS = f"(?:{_AT_HOST_AND_PORT})?(?:{_IP_IN_PARENTHESES})?"
_WORD_START = r"(?<!\S)"
_WORD_END = r"(?=[.,:;]?(?!\S))"  # punctuation may follow the word


class Group(NamedTuple):
    """A problem, and the other nodes that have it too. Each node is written as in its own message."""

    problem: Problem
    other_nodes: tuple[str, ...]

    def other_nodes_line(self, limit: int) -> str:
        """Return the sentence that lists up to `limit` other nodes, or nothing if there are none."""
        count = len(self.other_nodes)
        if not count:
            return ""
        json_note = "; -o json lists them all" if count > limit else ""
        return f"Same on {count_of(count, 'more node')}: {join_names(self.other_nodes, limit)}{json_note}"

    @property
    def text(self) -> str:
        """The message, followed by the other nodes."""
        return f"{self.problem.message} {self.other_nodes_line(_MAX_NAMES)}".rstrip()


def group_problems(problems: Iterable[Problem]) -> list[Group]:
    """Return the groups, in the order of their first problems.

    Problems with different advice stay separate, because each node may need its own command.
    """
    # The problems that share a key form a group. Within a group, they are keyed by how they name their node.
    problems_by_key: dict[object, dict[str, Problem]] = {}
    for problem in problems:
        before, mention, after = _split_at_node(problem)
        # Never group a problem that has no node with a problem that has one, even if their text is the same.
        scope = "no node" if mention == "" else "node"
        key = (problem.code, problem.location, before, scope, after, format_advice(problem))
        problem_by_node = problems_by_key.setdefault(key, {})
        problem_by_node.setdefault(mention, problem)  # if a node has the problem twice, keep the first
    groups = []
    for problem_by_node in problems_by_key.values():
        first_node, *other_nodes = problem_by_node
        groups.append(Group(problem=problem_by_node[first_node], other_nodes=tuple(other_nodes)))
    return groups


def _split_at_node(problem: Problem) -> tuple[str, str, str]:
    """Return the text before the node's first mention, that mention, and the text after it.

    If the message cannot be split, the result is the whole message, the node's name and "". For a problem
    without a node, that name is "" too.
    """
    message = problem.message
    node = problem.node
    if not node:
        return message, "", ""
    name_and_address = re.escape(node) + _ADDRESS
    match = re.search(_WORD_START + name_and_address + _WORD_END, message)
    if match is None:
        return message, node, ""
    # Split a sentence about two nodes only if this node is its subject. Readers assume that the nodes after
    # "Same on" take the place of the subject.
    is_subject = match.start() == 0
    if problem.peer and not is_subject:
        return message, node, ""
    return message[: match.start()], match[0], message[match.end() :]
