"""Compares a node before and after its restart. A restart drops whatever was set only at runtime. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence

from clusterboot.base.command_lines import SEE_CHANGE_A_SETTING, call_line
from clusterboot.base.passwords import may_be_secret
from clusterboot.base.wording import join_few
from clusterboot.core.acceptance import Risk
from clusterboot.core.application.acl_list import ANY_LOGIN
from clusterboot.core.application.settings import show_value
from clusterboot.core.application.users import (
    LOCKOUT_COST,
    Lockout,
    locked_out,
    name_users,
    unverified_user_warning,
    unverified_users,
)
from clusterboot.core.safety.fitness import NodeSetup
from clusterboot.errors import Problem, node_problem, warning

# CONFIG GET lists many settings under two names. These replacements turn an alias into the usual name.
_ALIASES = {
    "slave": "replica",
    "ziplist": "listpack",
    "primary": "master",
    "_": "-",
    "lua-time-limit": "busy-reply-threshold",
}
# These settings only reflect a node's role, so their changes are not reported.
_ROLE_SETTINGS = ("replicaof", "slaveof")
# The first characters of the ACL rules that grant something.
_KEY_AND_CHANNEL_SIGNS = "~%&"
_COMMAND_SIGN = "+"
# By a rule's first character, the rule that grants everything of that kind.
_WIDEST_RULES = {"+": "+@all", "~": "~*", "%": "~*", "&": "&*"}
_ACL_LIST = call_line(names=(), command="ACL LIST")


def describe_changes(before: NodeSetup, after: NodeSetup) -> list[str]:
    """Return a phrase for each user and setting that has changed, without any secret."""
    return [*_user_changes(before, after), *_setting_changes(before.settings, after.settings)]


def _same_version(before: NodeSetup, after: NodeSetup) -> bool:
    return (before.view.kind, before.view.version) == (after.view.kind, after.view.version)


def _user_changes(before: NodeSetup, after: NodeSetup) -> Iterator[str]:
    if not before.users or not after.users:
        return  # the node does not show its users
    for name in sorted(before.users.keys() | after.users.keys()):
        old = before.users.get(name)
        new = after.users.get(name)
        if old is None:
            yield f"user {name}: added"
            continue
        if new is None:
            yield f"user {name}: gone"
            continue
        if old.enabled != new.enabled:
            state = "enabled" if new.enabled else "disabled"
            yield f"user {name}: {state}"
        if old.passwords != new.passwords:
            yield f"user {name}: passwords changed"
        # Compare rules only within one version, because each version prints them in its own way.
        if (old.rules, old.unknown) != (new.rules, new.unknown) and _same_version(before, after):
            yield f"user {name}: rules may differ"


def _usual_name(setting: str) -> str:
    def usual_part(alias: re.Match[str]) -> str:
        return _ALIASES[alias.group()]

    any_alias = "|".join(_ALIASES)
    return re.sub(any_alias, usual_part, setting)


def _setting_changes(before: Mapping[str, str], after: Mapping[str, str]) -> Iterator[str]:
    # Compare only the settings that exist both before and after. A new version may add or remove settings.
    changed = {name for name in before.keys() & after.keys() if before[name] != after[name]}
    for name in sorted(changed.difference(_ROLE_SETTINGS)):
        usual_name = _usual_name(name)
        is_alias = usual_name != name
        if is_alias and usual_name in before and usual_name in after:
            continue  # it is reported under its usual name
        # Hide the values of settings that may be secret. That includes every name with a dot, because such a
        # setting belongs to a module, which may keep any kind of secret there.
        if may_be_secret(name) or re.search(r"\.|secret|token|seed", name):
            yield f"{name}: changed"
        else:
            yield f"{name}: {show_value(before[name])} → {show_value(after[name])}"


def lost_users(before: NodeSetup, after: NodeSetup) -> dict[str, Lockout]:
    """Return the users who can no longer log in, as `locked_out` does."""
    if not after.users:
        return {}  # the node does not show its users
    return locked_out(source=before.users, target=after.users)


def lost_user_risk(node: str, user: str, fault: Lockout, *, replicates: bool) -> Risk:
    """Return the risk that a restart has locked out a user in use. `replicates` means that nodes need it."""
    logins = "replicas" if replicates else "clients"
    # `fault` is the verb of the sentence.
    message = f"since its restart, {node} {fault} the user {user}, which {logins} are using."
    hint = f"copy it and any roles from '{_ACL_LIST}' into every node's config file or aclfile, "
    hint += f"and restart {node}"
    problem = node_problem("user-lost", message, node, hint=hint)
    if replicates:
        return Risk(problem.with_remarks(SEE_CHANGE_A_SETTING), user=user)
    return Risk(problem, LOCKOUT_COST, user)


def _partial_losses(before: NodeSetup, after: NodeSetup) -> Iterator[str]:
    """Yield the passwords and rules that the remaining users have lost. Clients may or may not need them."""
    signs = _KEY_AND_CHANNEL_SIGNS
    # Compare command rules only within one version, because each version prints them in its own way.
    if _same_version(before, after):
        signs += _COMMAND_SIGN
    remaining = before.users.keys() & after.users.keys()
    remaining -= lost_users(before, after).keys()
    for name in sorted(remaining):
        old = before.users[name]
        new = after.users[name]
        if not old.enabled:
            continue
        lost_passwords = old.passwords - new.passwords
        # A user that needed no password has lost none. One that needs none now is `user-open`.
        if lost_passwords and ANY_LOGIN not in old.passwords | new.passwords:
            yield f"a password of the user {name}"
        rules_after = new.grants(signs)
        dropped = old.grants(signs) - rules_after
        # A rule is not lost if the widest rule with the same sign has replaced it.
        lost_rules = sorted(rule for rule in dropped if _WIDEST_RULES[rule[0]] not in rules_after)
        if lost_rules:
            yield f"{join_few(lost_rules)} from the rules of the user {name}"


def loss_warnings(before: NodeSetup, after: NodeSetup, users: Sequence[str]) -> dict[str, Problem]:
    """Return warnings about the changes that are rarely intended. Each dict key describes what was lost.

    `users` are the users who can no longer log in.
    """
    node = before.view.name
    losses = list(_partial_losses(before, after))
    if users:
        losses.append(f"the login of {name_users(users)}")
    warnings = {}
    if unverified := unverified_users(before.users, after.users):
        warnings[f"perhaps {name_users(unverified)}"] = unverified_user_warning(node, unverified)
    for loss in losses:
        message = f"{node} lost {loss} when it restarted, and the next nodes probably will too."
        hint = "if this is unintended, press Ctrl-C. Restore it with ACL SETUSER on the restarted nodes, "
        hint += "and only then add it to all config files"
        warnings[loss] = warning("lost-at-restart", message, node, hint=hint)
    return warnings
