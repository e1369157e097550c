"""Finds what the application has on the source of a migration, but would lack on the target. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence

from clusterboot.base.wording import with_verb
from clusterboot.core.application.acl_list import Users
from clusterboot.core.application.settings import persistence_of, settings_of
from clusterboot.core.application.users import Lockout, locked_out, unverified_user_warning, unverified_users
from clusterboot.core.nodes.views import View, group_pairs
from clusterboot.errors import Problem, warning

_HINT = "change that on all nodes of the target before the cutover, also in their config files"


def successor_problems(
    source: tuple[View, Users], targets: Sequence[tuple[View, Users]], used: Collection[str]
) -> Iterator[Problem]:
    """Yield a warning for each setting, and each of the `used` users, that is worse on the `targets`.

    A value that is unknown causes no warning.
    """
    source_view, source_users = source
    yield from _setting_warnings(source_view, [view for view, _ in targets])
    yield from _user_warnings(source_users, targets, used)


def _setting_warnings(source: View, targets: Sequence[View]) -> Iterator[Problem]:
    source_settings = settings_of(source)
    gaps = []
    for view in targets:
        for gap in _setting_gaps(source_settings, settings_of(view)):
            gaps.append((gap, view.name))
    for (verb, rest), names in group_pairs(gaps).items():
        message = f"unlike the source, {with_verb(names, verb)} {rest}."
        yield warning("settings-differ", message, names[0], hint=_HINT)


def _user_warnings(
    source_users: Users, targets: Sequence[tuple[View, Users]], used: Collection[str]
) -> Iterator[Problem]:
    faults = []
    for view, users in targets:
        if not users:  # this node's users are unknown
            continue
        if unverified := [user for user in unverified_users(source_users, users) if user in used]:
            yield unverified_user_warning(view.name, unverified)
        for user, fault in locked_out(source_users, users).items():
            # Do not warn about a different password. A new cluster often has new passwords, and the clients
            # get them together with the new address.
            if user in used and fault is not Lockout.OTHER_PASSWORD:
                faults.append(((user, fault), view.name))
    for (user, fault), names in group_pairs(faults).items():
        # A `Lockout` is a verb phrase, such as "lacks" or "has disabled".
        message = f"{with_verb(names, fault)} the user {user}, which clients are using on the source."
        yield warning("users-differ", message, names[0], hint=_HINT)


def _setting_gaps(source: Mapping[str, str], target: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    """Yield how a target is worse than the source, as a verb and the rest of a sentence."""
    source_persistence = persistence_of(source)  # "appendonly", "save", or "" for neither
    target_persistence = persistence_of(target)
    is_known_not_to_save = not target_persistence and "save" in target
    if source_persistence == "appendonly" and target_persistence != "appendonly":
        yield "has", "no AOF, so a crash loses more writes"
    elif source_persistence and is_known_not_to_save:
        yield "saves", "nothing to disk, so a restart can lose all keys"
    if _evicts(target) and not _evicts(source):
        yield "evicts", "keys when memory is full"
    events = "notify-keyspace-events"
    if source.get(events) and target.get(events) == "":  # None would mean that it is unknown
        yield "sends", f"no keyspace notifications ({events})"


def _evicts(settings: Mapping[str, str]) -> bool:
    return settings.get("maxmemory", "0") != "0" and settings.get("maxmemory-policy") != "noeviction"
