"""Checks that each node could log in to the other nodes of its shard, to replicate them. Pure.

Links that are open stay logged in. So a changed user shows only after a failover or a broken link.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from enum import Enum, auto

from clusterboot.base.command_lines import call_line
from clusterboot.base.wording import join_few, with_verb
from clusterboot.core.application.acl_list import ANY_LOGIN, Users
from clusterboot.core.nodes.masterauth import REPLICATION_RULES, lacks_auth, login_remedy
from clusterboot.core.nodes.views import Views
from clusterboot.errors import Problem, warning
from clusterboot.topology import Node

# Unless this setting is off, a node can log in with its TLS certificate alone.
CERTIFICATE_LOGIN = "tls-auth-clients-user"
_CODE = "masterauth-outdated"
_CONSEQUENCE = "so replication will fail after a failover or a broken link."


class _Fault(Enum):
    WRONG_PASSWORD = auto()
    NEEDLESS_PASSWORD = auto()
    NO_SUCH_USER = auto()


def login_warnings(
    primary_of: Mapping[str, str],
    views: Views,
    nodes: Sequence[Node],
    users: Mapping[str, Users],
    passwords: Mapping[str, bytes],
) -> Iterator[Problem]:
    """Yield warnings about the nodes whose login another node in their shard would reject.

    `users` and `passwords` have the ACL users and the masterauth of the nodes on which they could be read.
    """
    after_failover = [(primary, replica) for replica, primary in primary_of.items()]
    rejected: dict[tuple[_Fault, str], dict[str, str]] = {}
    for name, source in (*primary_of.items(), *after_failover):
        if name not in passwords or not users.get(source):
            continue
        has_certificate_login = views[source].config.get(CERTIFICATE_LOGIN, "off") != "off"
        # `masterauth_refusals` and `masterauth_warnings` report the nodes that `lacks_auth` finds.
        if not passwords[name] and (has_certificate_login or lacks_auth(name, source, views)):
            continue
        masteruser = views[name].config.get("masteruser", "")
        if fault := _fault(masteruser, passwords[name], users[source]):
            rejected.setdefault((fault, masteruser), {}).setdefault(name, source)
    for (fault, masteruser), found in rejected.items():
        sources = {name: found[name] for name in views if name in found}
        if fault is _Fault.WRONG_PASSWORD:
            yield _wrong_password_warning(sources, masteruser, views, nodes)
        elif fault is _Fault.NEEDLESS_PASSWORD:
            yield _needless_password_warning(sources, views)
        else:
            yield _no_such_user_warning(sources, masteruser or "default", views)


def _fault(masteruser: str, password: bytes, users: Users) -> _Fault | None:
    """Return why a node with these `users` would reject a replica's login, or None."""
    default = users.get("default")
    is_open = default is not None and default.enabled and ANY_LOGIN in default.passwords
    if is_open and not password:  # a replica without masterauth sends no AUTH
        return None
    if is_open and not masteruser:  # AUTH without a username is then an error
        return _Fault.NEEDLESS_PASSWORD
    user = users.get(masteruser or "default")
    if user is None or not user.enabled:
        return _Fault.NO_SUCH_USER
    if not password or user.rejects(password):
        return _Fault.WRONG_PASSWORD
    return None


def _wrong_password_warning(
    sources: Mapping[str, str], masteruser: str, views: Views, nodes: Sequence[Node]
) -> Problem:
    names = list(sources)
    user = masteruser or "default"
    message = f"masterauth on {join_few(names)} is not a password of the user {user}, {_CONSEQUENCE}"
    remedy = login_remedy(sources, views, nodes, user=masteruser or None)
    return warning(_CODE, message, node=names[0], peer=sources[names[0]], **remedy)


def _needless_password_warning(sources: Mapping[str, str], views: Views) -> Problem:
    names = list(sources)
    message = f"{with_verb(names, 'has')} a masterauth, but the user default has no password on "
    message += f"{_name_sources(sources, views)}, {_CONSEQUENCE}"
    # This is not in `commands`, because a password that was lost in a restart has to come back instead.
    clear = call_line([] if len(names) == len(views) else names, 'CONFIG SET masterauth ""')
    hint = (
        f"give that user its password again. If it was removed on purpose, run '{clear}' instead, and drop "
        "masterauth from the config files"
    )
    return warning(_CODE, message, node=names[0], peer=sources[names[0]], hint=hint)


def _no_such_user_warning(sources: Mapping[str, str], user: str, views: Views) -> Problem:
    names = list(sources)
    message = f"{join_few(names)} would log in as the user {user}, which is disabled or missing on "
    message += f"{_name_sources(sources, views)}, {_CONSEQUENCE}"
    if user == "default":  # it may have been disabled because it has no password, so never enable it
        hint = f"set masteruser and masterauth on all nodes to a user with {REPLICATION_RULES}"
    else:
        hint = f"create or enable that user there, with the password in masterauth and {REPLICATION_RULES}"
    hint += ". Make the same change in the config files or aclfiles"
    return warning(_CODE, message, node=names[0], peer=sources[names[0]], hint=hint)


def _name_sources(sources: Mapping[str, str], views: Views) -> str:
    """Return the nodes that would reject a login, without repeating the list that starts the message."""
    rejecting = set(sources.values())
    if rejecting == set(sources):
        return "these nodes"
    return join_few([name for name in views if name in rejecting])
