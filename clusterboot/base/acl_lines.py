"""The lines of a hint that name missing ACL rules. Pure."""

from __future__ import annotations

from collections.abc import Sequence

from clusterboot.base.command_lines import quote_argument


class AclLine(str):
    """A line that also has its `user` and `rules` as values, so that no caller has to parse it."""

    __slots__ = ("rules", "user")
    user: str
    rules: Sequence[str]


def setuser_line(user: str, rules: Sequence[str]) -> AclLine:
    """Return the command that grants `rules`. Its quoting works in both a shell and redis-cli."""
    return _line(["ACL", "SETUSER", user, *rules], user, rules)


def rules_line(user: str, rules: Sequence[str]) -> AclLine:
    """Return only the rules that `user` lacks, quoted as in `setuser_line`."""
    return _line(rules, user, rules)


def _line(words: Sequence[str], user: str, rules: Sequence[str]) -> AclLine:
    line = AclLine(" ".join(map(quote_argument, words)))
    line.user = user
    line.rules = rules
    return line
