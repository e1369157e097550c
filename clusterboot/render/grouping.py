"""Groups problems that differ only in their node, so that text output shows each of them once.

A group keeps its first problem's sentence and lists the other nodes after it. That works for any message,
whereas a plural sentence would need a second wording for each. JSON keeps one problem per node.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import NamedTuple

from clusterboot.base.wording import count_of
from clusterboot.errors import Problem
from clusterboot.render.words import format_advice, join_names

_MAX_NAMES = 50  # in an annotation or a job summary
_IPV4 = r"\d+(?:\.\d+){3}"
_IPV6 = r"[\da-f]*:[\da-f:.]+"
_AT_HOST_AND_PORT = r" at \S+:\d+"
_IP_IN_PARENTHESES = rf" \((?:{_IPV4}|{_IPV6})\)"
# A message may add the node's address to its name, as in "a at redis-1:6379 (10.0.0.1)".
_ADDRESS = f"(?:{_AT_HOST_AND_PORT})?(?:{_IP_IN_PARENTHESES})?"
_WORD_START = r"(?<!\S)"
_WORD_END = r"(?=[.,:;]?(?!\S))"  # punctuation may follow the word


class Group(NamedTuple):
    """A problem, and the other nodes that have it too, as their own messages name them."""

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
    problems_by_key: dict[object, dict[str, Problem]] = {}
    for problem in problems:
        before, mention, after = _split_at_node(problem)
        # Keep a problem without a node apart from the same sentence about a node.
        scope = "no node" if mention == "" else "node"
        key = (problem.code, problem.location, before, scope, after, format_advice(problem))
        by_node = problems_by_key.setdefault(key, {})
        by_node.setdefault(mention, problem)  # of a node's repeats, the first is kept
    groups = []
    for by_node in problems_by_key.values():
        first_node, *other_nodes = by_node
        groups.append(Group(problem=by_node[first_node], other_nodes=tuple(other_nodes)))
    return groups


def _split_at_node(problem: Problem) -> tuple[str, str, str]:
    """Return the text before the node's first mention, that mention, and the text after it.

    If the message has no mention to split at, all of it comes first, followed by the node's name, if any.
    """
    message = problem.message
    node = problem.node
    if not node:
        return message, "", ""
    name_and_address = re.escape(node) + _ADDRESS
    mention = re.search(_WORD_START + name_and_address + _WORD_END, message)
    if mention is None:
        return message, node, ""
    # In a sentence about two nodes, readers take the other nodes as replacements for its subject.
    is_subject = mention.start() == 0
    if problem.peer and not is_subject:
        return message, node, ""
    return message[: mention.start()], mention[0], message[mention.end() :]
