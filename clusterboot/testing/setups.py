"""What a test suite has set up on its servers besides keys: libraries, settings and users. Pure."""

from __future__ import annotations

from collections.abc import Container, Iterator, Mapping
from typing import Literal, NamedTuple

from clusterboot.wire.replies import Command

# ACL SETROLE does not accept 'reset'.
_ROLE_RESET = ["clearselectors", "resetkeys", "resetchannels", "alldbs", "-@all"]


class Item(NamedTuple):
    """A function library, a setting, or an ACL user or role."""

    kind: Literal["library", "setting", "role", "user"]
    name: str


Setup = Mapping[Item, str]
"""A server's items, each with its code, its value or its rules."""
Setups = Mapping[str, Setup]
"""The setup of each node, by name."""


def with_changes(setup: Setup, before: Setup, after: Setup) -> Setup:
    """Return `setup` with the changes that lead from `before` to `after`."""
    deleted = before.keys() - after.keys()
    kept = {item: value for item, value in setup.items() if item not in deleted}
    return kept | dict(after.items() - before.items())


def updated(known: Setups, survivors: Setups) -> Setups:
    """Return the setups that the nodes should have, now that the `survivors` have been read again.

    The other nodes are down, or have restarted. Such a node gets a change if all survivors that had the same
    value have made that change, because the suite has probably sent it to this node too.
    """
    items = {item for setup in (*known.values(), *survivors.values()) for item in setup}
    setups = dict(survivors)
    for name in known.keys() - survivors.keys():
        setup = {}
        for item in items:
            value = known[name].get(item)
            new_values = {survivors[peer].get(item) for peer in survivors if known[peer].get(item) == value}
            if len(new_values) == 1:
                [value] = new_values
            if value is not None:
                setup[item] = value
        setups[name] = setup
    return setups


def rolled_back(latest: Setups, earlier: Setups, kinds: Container[str]) -> Setups:
    """Return the `latest` setups, but with the `earlier` items of these kinds."""
    setups = {}
    for name, setup in latest.items():
        kept = {item: value for item, value in setup.items() if item.kind not in kinds}
        restored = {item: value for item, value in earlier[name].items() if item.kind in kinds}
        setups[name] = kept | restored
    return setups


def commands_for(name: str, wanted: Setups, current: Setup, *, is_primary: bool) -> Iterator[Command]:
    """Yield the commands that give a restarted node its setup.

    Libraries come first and users last, because a setting or a user's rules may forbid the other commands.
    """
    if is_primary:  # a replica gets the libraries of its primary
        # Take them from all nodes, because CLUSTER RESET deletes those of a replica. The node's own win.
        libraries: dict[str, str] = {}
        for setup in (*wanted.values(), wanted[name]):
            libraries |= _of_kind("library", setup)
        for _, code in libraries.items() - _of_kind("library", current).items():
            yield ("FUNCTION", "LOAD", "REPLACE", code)
    missing = dict(wanted[name].items() - current.items())
    for setting, value in sorted(_of_kind("setting", missing).items()):
        yield ("CONFIG", "SET", setting, value)
    for role, rules in _of_kind("role", missing).items():  # a user can get only a role that exists
        reset = _ROLE_RESET if Item("role", role) in current else []
        yield ("ACL", "SETROLE", role, *reset, *rules.split(" "))
    for user in _of_kind("user", current).keys() - _of_kind("user", wanted[name]).keys():
        yield ("ACL", "DELUSER", user)
    users = _of_kind("user", missing)
    for user in sorted(users, key=lambda user: user == "default"):
        reset = ["reset"] if Item("user", user) in current else []
        yield ("ACL", "SETUSER", user, *reset, "resetchannels", *users[user].split(" "))


def commands_to_undo(name: str, earlier: Setups, current: Setup, *, is_primary: bool) -> Iterator[Command]:
    """Yield the commands that take a node back to its `earlier` setup."""
    if is_primary:
        known = {library for setup in earlier.values() for library in _of_kind("library", setup)}
        for library in _of_kind("library", current).keys() - known:
            yield ("FUNCTION", "DELETE", library)
    yield from commands_for(name, earlier, current, is_primary=is_primary)
    for role in _of_kind("role", current).keys() - _of_kind("role", earlier[name]).keys():
        yield ("ACL", "DELROLE", role)


def _of_kind(kind: str, setup: Setup) -> dict[str, str]:
    return {item.name: value for item, value in setup.items() if item.kind == kind}
