"""Checks that replicas have their primary's password (masterauth), both now and after a failover. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from shlex import quote
from typing import Any

from clusterboot.base.command_lines import call_line
from clusterboot.base.wording import inflect, join_few, with_verb
from clusterboot.core.nodes.ports import password_in_shell
from clusterboot.core.nodes.views import Views, group_pairs
from clusterboot.errors import Kind, Problem, refusal, warning
from clusterboot.topology import Auth, Node

# Maps a node's name to the name of the node that it syncs from, now or after a failover.
_Pairs = Mapping[str, str]

# The ACL rules that a masteruser needs.
REPLICATION_RULES = "+psync +replconf +ping"
# Hints use this environment variable if the topology names no variable or file for the password. In that case
# the password was typed, is in the topology itself, or belongs to another user. The variable is not called
# PASSWORD, because the topology may use that name for clusterboot's own login.
_AUTH_VARIABLE = "MASTERAUTH"
# In the shell, "${NAME:?text}" stops with that text if the variable is not set.
_PASSWORD_FROM_VARIABLE = '"${' + _AUTH_VARIABLE + ':?set it to the password}"'


def primary_by_replica(views: Views) -> dict[str, str]:
    """Return the name of each replica's primary, by replica name."""
    primaries = {name: views.name_by_id.get(view.me.primary_id or "") for name, view in views.items()}
    return {name: primary for name, primary in primaries.items() if primary is not None}


def lacks_auth(name: str, source: str, views: Views) -> bool:
    """Whether `source` requires a password, and the node `name` has no masterauth to sync from `source`."""
    requires_password = views[source].config.get("requirepass") == "set"
    return requires_password and views[name].config.get("masterauth") == ""


def _partners(planned: _Pairs, views: Views) -> dict[str, str]:
    """Return, for each node, the node whose password it needs.

    A replica needs its primary's password. A primary needs the password of one of its replicas, to sync from
    that replica after a failover. Any other node is paired with itself.

    `planned` maps replicas to primaries, and overrides the current primaries in `views`.
    """
    primary_of = {**primary_by_replica(views), **planned}
    replica_of = {primary: name for name, primary in primary_of.items()}
    partners = replica_of | primary_of  # a node that has both needs its primary's password
    return {name: partners.get(name, name) for name in views}


def _missing_auth_remedy(primary_of: _Pairs, views: Views, nodes: Iterable[Node]) -> dict[str, Any]:
    # Set masterauth only where the partner requires a password. A primary without a password rejects a
    # replica that sends one.
    partners = _partners(primary_of, views)
    lacking = {name: partner for name, partner in partners.items() if lacks_auth(name, partner, views)}
    return login_remedy(lacking, views, nodes, user=_replication_user(views))


def _replication_user(views: Views) -> str | None:
    """Return the first masteruser that any node has set."""
    for view in views.values():
        user = view.config.get("masteruser")
        if user:
            return user
    return None


def masterauth_remedy(views: Views, nodes: Iterable[Node]) -> dict[str, Any]:
    """Return the problem fields (hint, commands) that give all nodes their primary's password."""
    partners = _partners(planned={}, views=views)
    return login_remedy(partners, views, nodes, user=None)


def login_remedy(partners: _Pairs, views: Views, nodes: Iterable[Node], user: str | None) -> dict[str, Any]:
    """Return the problem fields (hint, commands) that let each node log in to its partner.

    The nodes log in as `user`, or as the default user if `user` is None.
    """
    own_logins = {node.name: node.auth for node in nodes if node.auth}
    partner_logins = {name: own_logins.get(partner, Auth()) for name, partner in partners.items()}
    username = user or "default"
    shell_passwords = {name: _shell_password(auth, username) for name, auth in partner_logins.items()}
    # The logins whose password has no shell expression. The user has to put it into `_AUTH_VARIABLE`.
    manual_logins = {partner_logins[name] for name in partners if shell_passwords[name] is None}
    distinct_passwords = {auth.password for auth in manual_logins}
    if len(distinct_passwords) > 1:  # one variable cannot hold several passwords
        return {"hint": "set masterauth on each node to the password of the other nodes in its shard"}
    preparation = alternative = ""
    if manual_logins:
        has_named_user = bool(user) or any(auth.username for auth in manual_logins)
        of_user = f" of the user {username}" if has_named_user else ""
        if has_named_user and not user:
            alternative = ". If the default user is off, take another user's password, and set masteruser too"
        preparation = f"set the environment variable {_AUTH_VARIABLE} to the password{of_user}, "
    settings = []  # pairs of CONFIG SET arguments and the node that needs them
    if user:
        for name in partners:
            settings.append((f"masteruser {quote(user)}", name))
    for name, shell_password in shell_passwords.items():
        settings.append((f"masterauth {shell_password or _PASSWORD_FROM_VARIABLE}", name))
    # If a node requires a password but has no `auth` in the topology, the user typed the password. The
    # commands must then ask for it too.
    without_login = (name for name in partners if name not in own_logins)
    ask_pass = any(views[name].config.get("requirepass") == "set" for name in without_login)
    all_or_these = "all" if len(partners) == len(views) else "these"
    persist = f"make the same change in the config files of {all_or_these} nodes"
    hint = f"{preparation}run this, and {persist}{alternative}:"
    commands = []
    for setting, names in group_pairs(settings).items():
        is_for_all_nodes = len(names) == len(views)
        recipients = [] if is_for_all_nodes else names  # no names means all nodes
        commands.append(call_line(recipients, f"CONFIG SET {setting}", ask_pass=ask_pass))
    return {"hint": hint, "commands": tuple(commands)}


def _shell_password(auth: Auth, user: str) -> str | None:
    """Return the shell expression that reads the password of `user` from the variable or file in `auth`.

    Returns None if `auth` names neither, or is the login of another user.
    """
    username = auth.username or "default"
    return password_in_shell(auth) if username == user else None


def masterauth_refusals(primary_of: _Pairs, views: Views, nodes: Iterable[Node]) -> Iterator[Problem]:
    """Yield a refusal for each current or planned replica that has no password for its primary."""
    lacking = {name: primary for name, primary in primary_of.items() if lacks_auth(name, primary, views)}
    if not lacking:
        return
    remedy = _missing_auth_remedy(primary_of, views, nodes)
    for name, primary in lacking.items():
        message = f"{name} has no masterauth, but its primary requires a password."
        yield refusal("masterauth-missing", message, node=name, peer=primary, kind=Kind.CANNOT_SYNC, **remedy)


def masterauth_warnings(primary_of: _Pairs, views: Views, nodes: Iterable[Node]) -> Iterator[Problem]:
    """Yield a warning about primaries that lack the password to sync from their replicas after a failover."""
    # After a failover, the roles are swapped.
    replica_of = {}
    for replica, primary in primary_of.items():
        if lacks_auth(name=primary, source=replica, views=views):
            replica_of[primary] = replica
    if replica_of:
        primaries = list(replica_of)
        replicas = list(replica_of.values())
        # "a has no masterauth, so after a failover it cannot replicate d, which requires a password."
        message = f"{with_verb(primaries, 'has')} no masterauth, so after a failover "
        message += f"{inflect('it', primaries)} cannot replicate {join_few(replicas)}, "
        message += f"which {inflect('requires', replicas)} a password."
        remedy = _missing_auth_remedy(primary_of, views, nodes)
        yield warning("primary-without-masterauth", message, node=primaries[0], peer=replicas[0], **remedy)
