"""Compares the ACL users of nodes. Servers neither replicate users nor move them with slots. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from enum import StrEnum

from clusterboot.base.command_lines import call_line
from clusterboot.base.wording import join_few, with_verb
from clusterboot.core.acceptance import Risk
from clusterboot.core.application.acl_list import ANY_LOGIN, User, Users
from clusterboot.core.application.key_access import is_data_command
from clusterboot.core.application.odd_nodes import name_group, odd_groups
from clusterboot.core.nodes.parsing import parse_client
from clusterboot.core.nodes.views import Views, group_pairs, to_int
from clusterboot.errors import Problem, refusal, warning
from clusterboot.topology import Auth, Node, Topology

# The flags in CLIENT LIST for a primary, a replica and MONITOR.
_NOT_APPLICATION_FLAGS = {"M", "S", "O"}
# The commands that client libraries send when they connect. "null" is included because Redis 7.0 lacks
# CLIENT SETINFO, and shows NULL after a client has sent it.
_HANDSHAKE_COMMANDS = {
    "null",
    "auth",
    "hello",
    "readonly",
    "client|setinfo",
    "cluster|slots",
    "cluster|shards",
}
# A connection that last ran one of these commands has moved keys between nodes. It stays open for a while
# afterward, but does not belong to an application.
_KEY_MOVING_COMMANDS = {"migrate", "restore-asking"}
# A connection counts as in use until it has been idle this long. The limit includes the pooled connections of
# a quiet application, but excludes a forgotten redis-cli.
_MAX_IDLE_SECONDS = 300
# The cost of accepting that a user is missing.
LOCKOUT_COST = "clients are locked out"


# Three items: the nodes on which a user differs, a verb that says how, and the other nodes. The verb is None
# if the user's ACL rules differ.
_Difference = tuple[tuple[str, ...], str | None, tuple[str, ...]]


def is_from_application(line: str) -> bool:
    """Return whether a line of CLIENT LIST looks like an application's connection, even if it is idle."""
    client = parse_client(line)
    flags = set(client.get("flags", ""))
    command = client.get("cmd", "null").lower()
    if flags & _NOT_APPLICATION_FLAGS or command in _KEY_MOVING_COMMANDS:
        return False
    kept_alive_by_library = command == "ping" and bool(client.get("lib-name"))
    is_subscriber = "P" in flags
    return (
        is_subscriber or kept_alive_by_library or command in _HANDSHAKE_COMMANDS or is_data_command(command)
    )


def active_users(client_list: str) -> set[str]:
    """Return the users who are running data commands, according to a reply to CLIENT LIST."""
    active = set()
    for line in client_list.splitlines():
        client = parse_client(line)
        flags = set(client.get("flags", ""))
        has_data_command = is_data_command(client.get("cmd", "null"))
        is_blocked = "b" in flags
        is_subscriber = "P" in flags
        is_link_from_primary = "M" in flags
        is_in_use = is_blocked or to_int(client.get("idle", "")) <= _MAX_IDLE_SECONDS
        works_with_keys = has_data_command and is_in_use and not is_link_from_primary
        if is_subscriber or works_with_keys:
            active.add(client.get("user", ""))
    return active


def replica_users(client_list: str) -> set[str]:
    """Return the users that replicas have logged in as, according to a reply to CLIENT LIST."""
    clients = map(parse_client, client_list.splitlines())
    return {client.get("user", "") for client in clients if "S" in client.get("flags", "")}


class Lockout(StrEnum):
    """Why a user cannot work on a node. The value completes "the node … the user app"."""

    MISSING = "lacks"
    DISABLED = "has disabled"
    OTHER_PASSWORD = "has a different password for"  # noqa: S105 (not a password)
    NO_COMMANDS = "allows no commands for"


def locked_out(source: Users, target: Users) -> dict[str, Lockout]:
    """Return the users who can work on `source` but not on `target`, each with the reason.

    If unknown rules leave that open, the user is in `unverified_users` instead.
    """
    faults = {}
    for name, user in source.items():
        can_log_in = user.enabled and bool(user.passwords or user.unknown)
        if can_log_in and (fault := _lockout(user, target.get(name))):
            faults[name] = fault
    return faults


def _lockout(user: User, on_target: User | None) -> Lockout | None:
    if on_target is None:
        return Lockout.MISSING
    if not on_target.enabled:
        return Lockout.DISABLED
    may_have_other_login = on_target.unknown and not on_target.passwords
    if user.passwords and not may_have_other_login and not _accepts_a_password(on_target, user.passwords):
        return Lockout.OTHER_PASSWORD
    if user.grants("+") and not on_target.grants("+") and not on_target.unknown:
        return Lockout.NO_COMMANDS
    return None


def unverified_users(source: Users, target: Users) -> list[str]:
    """Return the users who differ on `target`, if their access there depends on unknown rules."""
    names = []
    for name, user in source.items():
        on_target = target.get(name)
        if not user.enabled or on_target is None or on_target == user or _lockout(user, on_target):
            continue
        works_by_known_rules = _accepts_a_password(on_target, user.passwords) and on_target.grants("+")
        if not works_by_known_rules and (user.unknown or on_target.unknown):
            names.append(name)
    return names


def unverified_user_warning(node: str, names: Sequence[str]) -> Problem:
    """Return the warning for the result of `unverified_users`."""
    message = f"cannot tell whether {name_users(names)} can work on {node}, because ACL LIST has rules that "
    message += "clusterboot does not know."
    return warning("users-differ", message, node, hint=f"check with '{definitions_line(node)}'")


def _accepts_a_password(user: User, passwords: frozenset[str]) -> bool:
    """Whether `user` can log in with at least one of `passwords`."""
    return ANY_LOGIN in user.passwords or bool(user.passwords & passwords)


def declared_users(nodes: Collection[Node]) -> set[str]:
    """Return the users that are allowed to differ between `nodes`.

    If the topology gives the nodes different logins, these are the users of all those logins.
    """
    logins = {node.auth or Auth() for node in nodes}
    if len(logins) <= 1:
        return set()
    return {auth.username or "default" for auth in logins}


def name_users(names: Sequence[str]) -> str:
    """Return "the user app" or "the users app and jobs"."""
    noun = "users" if len(names) > 1 else "user"
    return f"the {noun} {join_few(names)}"


def definitions_line(node: str) -> str:
    """Return the line that shows a node's users in the syntax of a config file."""
    return call_line([node], "ACL LIST")


def user_warnings(topology: Topology, views: Views, users: Mapping[str, Users]) -> Iterator[Problem]:
    """Yield the warnings about users that differ. `users` maps each node that could be asked to its users."""
    for difference, usernames in _users_by_difference(topology, views, users).items():
        odd, verb, others = difference
        if verb is not None:
            message = f"{with_verb(odd, verb)} {name_users(usernames)}, unlike {name_group(others)}, so "
            message += "logins may work on only some nodes."
        else:  # only a difference in the rules has no verb
            message = f"the ACL rules of {name_users(usernames)} on {join_few(odd)} may differ from those on "
            message += f"{name_group(others)}."
        hint = "give all nodes the same users, with ACL SETUSER "
        hint += "and in the config file or aclfile. To see the definitions, run:"
        acl_list_line = call_line((others[0], odd[0]), "ACL LIST")
        yield warning(
            "users-differ", message, node=odd[0], peer=others[0], hint=hint, extra_lines=(acl_list_line,)
        )


def _users_by_difference(
    topology: Topology, views: Views, users_by_node: Mapping[str, Users]
) -> dict[_Difference, list[str]]:
    """Return the names of the users that differ, grouped by the difference. Retiring nodes are not blamed."""
    nodes = [node for node in topology.nodes if node.name in users_by_node]
    declared = declared_users(nodes)
    by_login = group_pairs((node.auth, node.name) for node in nodes)
    usernames = {username for users in users_by_node.values() for username in users}
    differences: dict[_Difference, list[str]] = {}
    for username in sorted(usernames):
        if username in declared:
            # Such a user has to be the same only on nodes with the same login.
            groups = list(by_login.values())
        else:
            all_nodes = list(users_by_node)
            groups = [all_nodes]
        for group in groups:
            definitions = {node_name: users_by_node[node_name].get(username) for node_name in group}
            for odd, verb, others in _differences(definitions, views, topology.leaving):
                blamed = tuple(node_name for node_name in odd if node_name not in topology.leaving)
                if blamed:
                    difference = (blamed, verb, tuple(others))
                    differences.setdefault(difference, []).append(username)
    return differences


def _differences(
    user_by_node: Mapping[str, User | None], views: Views, leaving: Collection[str]
) -> Iterator[tuple[list[str], str | None, list[str]]]:
    """Yield each way in which one user differs between nodes. The items are the same as in `_Difference`."""
    present = {name: user for name, user in user_by_node.items() if user}
    nodes_with_user = list(present)
    nodes_without_user = [name for name in user_by_node if name not in present]
    if nodes_with_user and nodes_without_user:
        yield nodes_without_user, "lacks", nodes_with_user
    on_or_off = {name: user.enabled for name, user in present.items()}
    for odd, others in odd_groups(on_or_off, views, leaving):
        verb = "has enabled" if present[odd[0]].enabled else "has disabled"
        yield odd, verb, others
    # Compare passwords and rules only between the nodes on which the user is enabled.
    enabled = {name: user for name, user in present.items() if user.enabled}
    passwords = {name: user.passwords for name, user in enabled.items()}
    for odd, others in odd_groups(passwords, views, leaving):
        is_open = ANY_LOGIN in passwords[odd[0]]
        verb = "requires no password for" if is_open else "has a different password for"
        yield odd, verb, others
    # Compare rules only between nodes of the same version, because versions print equal rules differently.
    with_known_version = (view for view in views.only(enabled).values() if not view.hides_info)
    by_version: dict[object, list[str]] = {}
    for view in with_known_version:
        version = (view.kind, view.version)
        by_version.setdefault(version, []).append(view.name)
    for names in by_version.values():
        rules = {name: (enabled[name].rules, enabled[name].unknown) for name in names}
        for odd, others in odd_groups(rules, views, leaving):
            yield odd, None, others


def missing_user_risk(target: str, source: str, user: str, fault: Lockout, *, replicates: bool) -> Risk:
    """Return the risk of moving clients from `source` to `target`, where `user` would be locked out.

    `replicates` means that nodes are going to log in to `target` as that user.
    """
    logins = "replicas" if replicates else "clients"
    message = f"{target} {fault} the user {user}, which {logins} are using on {source}."
    hint = "give it the same user, with ACL SETUSER and in its config file or aclfile. "
    hint += f"'{definitions_line(source)}' shows the definition"
    if fault is Lockout.NO_COMMANDS:
        hint += " and any roles"
    problem = refusal("user-missing", message, node=target, peer=source, hint=hint)
    return Risk(problem, "" if replicates else LOCKOUT_COST, user)
