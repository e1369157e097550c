"""Parses ACL LIST. Pure.

    role NAME RULES (MORE RULES)                     since Valkey 9.2
    user NAME on #HASH RULES (MORE RULES) role=A,B

A user may do whatever its main rules, one of its selectors (in parentheses) or one of its roles allow.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from hashlib import sha256
from itertools import chain, combinations
from typing import NamedTuple

from clusterboot.core.application.key_access import reaches_keys

ANY_LOGIN = "nopass"  # a user with this flag accepts any password
# These flags do not count as rules. The payload flags depend on how a user was created, and do not limit what
# the user may do.
_NON_RULE_FLAGS = {"on", "off", "sanitize-payload", "skip-sanitize-payload"}
_ROLES = "role="
# Every known rule is one of these words, or starts with one of these prefixes.
_RULE_WORDS = {"resetchannels", "allchannels", "resetkeys", "allkeys", "resetdbs", "alldbs"}
_RULE_PREFIXES = ("+", "-", "~", "%", "&", "db=")


class User(NamedTuple):
    """An ACL user. `passwords` has the hashes, which are secrets.

    `unknown` has the words and lines that may affect the user, but whose meaning clusterboot does not know.
    They may contain secrets too.
    """

    enabled: bool
    passwords: frozenset[str]
    # A set for the main rules, and a set for each selector and role (see `_comparable_rules`).
    rules: frozenset[frozenset[object]]
    unknown: frozenset[str] = frozenset()
    reaches_keys: bool = False

    @property
    def is_open(self) -> bool:
        """Whether anybody can get at keys as this user, without a password. Unknown rules may allow that."""
        return self.enabled and ANY_LOGIN in self.passwords and (self.reaches_keys or bool(self.unknown))

    def grants(self, signs: str) -> set[str]:
        """Return the rules that start with any character in `signs`.

        The signs are + for commands, ~ or % for keys, and & for channels.
        """
        granted = set()
        for selector in self.rules:
            for rule in selector:
                # Skip the items that are not strings. Those are pairs of rules (see `_comparable_rules`).
                if isinstance(rule, str) and rule[0] in signs:
                    granted.add(rule)
        return granted

    def rejects(self, password: bytes) -> bool:
        """Whether the user has passwords, and `password` is none of them."""
        accepted = {ANY_LOGIN, f"#{sha256(password).hexdigest()}"}
        return bool(self.passwords) and not self.unknown and not self.passwords & accepted

    def __repr__(self) -> str:
        return f"User(enabled={self.enabled})"


Users = Mapping[str, User]


def parse_users(lines: Sequence[str]) -> dict[str, User]:
    """Return the users in a reply to ACL LIST. Each user's rules include those of its roles."""
    users = {}
    roles = {}
    unknown_lines = set()
    for line in lines:
        kind, _, rest = line.partition(" ")
        name, _, definition = rest.partition(" ")
        if kind == "user":
            users[name] = definition
        elif kind == "role":
            roles[name] = definition
        else:
            unknown_lines.add(line)
    return {name: _parse_user(definition, roles, unknown_lines) for name, definition in users.items()}


def _parse_user(definition: str, roles: Mapping[str, str], unknown_lines: set[str]) -> User:
    words, *selectors = _split_selectors(definition)
    passwords = set()
    role_names = []
    main_rules = []
    for word in words:
        if word.startswith("#") or word == ANY_LOGIN:
            passwords.add(word)
        elif word.startswith(_ROLES):
            role_names += word.removeprefix(_ROLES).split(",")
        elif word not in _NON_RULE_FLAGS:
            main_rules.append(word)
    selectors.append(main_rules)
    for name in role_names:
        selectors += _split_selectors(roles.get(name, _ROLES + name))  # an unlisted role is an unknown word
    unknown_words = {word for word in chain.from_iterable(selectors) if not _is_known_rule(word)}
    return User(
        enabled="on" in words,
        passwords=frozenset(passwords),
        rules=frozenset(map(_comparable_rules, selectors)),
        unknown=frozenset(unknown_words | unknown_lines),
        reaches_keys=any(map(reaches_keys, selectors)),
    )


def _split_selectors(definition: str) -> list[list[str]]:
    """Return the words outside any parentheses, and then the words of each selector."""
    outside, *parts = definition.split(" (")
    selectors = []
    for part in parts:
        inside, _, after = part.rpartition(")")  # a key pattern may contain parentheses too
        selectors.append(inside.split())
        outside += f" {after}"
    return [outside.split(), *selectors]


def _is_known_rule(word: str) -> bool:
    return word in _RULE_WORDS or word.startswith(_RULE_PREFIXES)


def _comparable_rules(rules: Sequence[str]) -> frozenset[object]:
    """Return the rules as a set, so that they can be compared regardless of their order.

    The order is compared only where a category may override an earlier rule. So the set has every rule as a
    string, and also a pair (earlier, later) for each such case.
    """
    comparable: set[object] = set(rules)
    command_rules = [rule for rule in rules if rule[0] in "+-"]
    for earlier, later in combinations(command_rules, 2):
        opposite_signs = earlier[0] != later[0]
        if opposite_signs and later.startswith(("+@", "-@")):  # @ marks a category
            comparable.add((earlier, later))
    return frozenset(comparable)
