"""Whether a node is fit to take another node's keys. Pure.

A node is unfit if it would expose or drop keys that the other node keeps safe:

    always             it has a user that is open (`acl_list.User.is_open`), and the other does not
    for a failover     its maxmemory is below both the data and the other's maxmemory. By default, a replica
                       ignores that limit until it takes over. Otherwise, it may already have evicted keys
    after its restart  its maxmemory is too low, or it persists less

The usual cause is a setting that was made only at runtime, or that a new node's config file lacks.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from clusterboot.base.command_lines import call_line, quote_argument
from clusterboot.base.wording import count_of, megabytes
from clusterboot.core.application.acl_list import Users
from clusterboot.core.application.settings import persistence_of, settings_of
from clusterboot.core.nodes.masterauth import primary_by_replica
from clusterboot.core.nodes.memory import NEARLY_FULL_PERCENT, memory_and_limit, percent_full
from clusterboot.core.nodes.replication_history import is_in_sync_with
from clusterboot.core.nodes.views import View, Views, to_int
from clusterboot.core.plan.steps import Detach, Failover, MoveSlots, Replicate
from clusterboot.errors import Problem, node_problem, refusal
from clusterboot.topology import Auth, Topology

_DEFAULT_USER = "default"
# The results of `persistence_of`, from the weakest to the strongest.
_PERSISTENCE = ("", "save", "appendonly")


class Setup(NamedTuple):
    """A node's settings and users. `settings` or `users` is empty if the node does not show them.

    `needs_no_login` says whether a connection may read keys without a login; None if that was not tried.
    `missing_keys` is set for a replica that is about to take over, and has fewer keys than its primary.
    """

    view: View
    settings: Mapping[str, str]
    users: Users
    needs_no_login: bool | None = None
    missing_keys: int = 0

    @property
    def open_users(self) -> set[str]:
        """The users that can get at keys without a password."""
        names = {name for name, user in self.users.items() if user.is_open}
        if self.needs_no_login is None:
            return names
        return names | {_DEFAULT_USER} if self.needs_no_login else names - {_DEFAULT_USER}

    @property
    def known_settings(self) -> Mapping[str, str]:
        """The settings, completed from INFO in case the node rejects CONFIG."""
        return {**settings_of(self.view), **self.settings}

    @property
    def durability(self) -> int:
        """How well it is known to keep its keys across a restart. Higher is better."""
        return _PERSISTENCE.index(persistence_of(self.known_settings))

    def __repr__(self) -> str:  # leave out the settings, because they include passwords
        return f"Setup({self.view.name})"


class Transfer(NamedTuple):
    """`target` gets the keys of `source`, or takes over from it."""

    source: str
    target: str
    is_failover: bool = False


def transfers(steps: Iterable[object], views: Views) -> list[Transfer]:
    """Return the transfers in `steps`, each once. Moved keys also go to the replicas of their target."""
    primary_of = primary_by_replica(views)
    found = []
    for step in steps:
        match step:
            case Replicate(node=replica, primary=primary):
                has_the_keys = primary_of.get(replica, replica) == primary_of.get(primary, primary)
                if not has_the_keys:
                    found.append(Transfer(primary, replica))
                primary_of[replica] = primary
            case Detach(node=replica):
                primary_of.pop(replica, None)
            case Failover(node=successor, peer=primary):
                found.append(Transfer(primary, successor, is_failover=True))
                shard = [primary, *_replicas_of(primary, primary_of)]
                primary_of |= dict.fromkeys(shard, successor)
                primary_of.pop(successor, None)
            case MoveSlots(node=source, peer=target):
                found += [Transfer(source, name) for name in (target, *_replicas_of(target, primary_of))]
    return [pair for pair in dict.fromkeys(found) if pair.source in views and pair.target in views]


def _replicas_of(primary: str, primary_of: Mapping[str, str]) -> list[str]:
    return [name for name in primary_of if primary_of[name] == primary]


def transfer_refusals(
    planned: Iterable[Transfer], setups: Mapping[str, Setup], topology: Topology
) -> list[Problem]:
    """Return the refusals for the targets that are unfit. Each fault is named once, with its first source."""
    refusals: dict[tuple[str, str | None], Problem] = {}
    for transfer in planned:
        source = setups[transfer.source]
        target = setups[transfer.target]
        for user in _opened_users(target, [source], topology):
            refusals.setdefault((transfer.target, user), _open_user_refusal(transfer, user))
        if not transfer.is_failover:
            continue
        if target.missing_keys:
            refusals.setdefault((transfer.target, None), _evicted_refusal(target, source.view))
        if shortage := _memory_shortage(target.view, [source.view]):
            refusals.setdefault((transfer.target, None), _memory_refusal(transfer, shortage))
    return list(refusals.values())


def weakened_problems(
    node: Setup, others: Sequence[Setup], primary: View, topology: Topology
) -> list[Problem]:
    """Return the reasons to stop because a restart has made `node` weaker than all `others`.

    `others` has the same node before its restart, or else nodes that show how it used to be.
    """
    name = node.view.name
    problems = [_opened_problem(name, user) for user in _opened_users(node, others, topology)]
    # Shards may differ in size, so only the node's own shard shows how much memory it needs.
    former = [other.view for other in others if other.view.name == name]
    if shortage := _memory_shortage(node.view, [primary, *former]):
        problems.append(_shrunk_problem(node.view, shortage))
    weakest = min(others, key=lambda other: other.durability)
    if _persists_less(node, weakest):
        problems.append(_lost_persistence_problem(node, weakest))
    return problems


def _opened_users(node: Setup, others: Sequence[Setup], topology: Topology) -> Iterator[str]:
    """Yield the users that are open on `node`, but on none of the `others`."""
    for user in sorted(node.open_users):
        is_closed_elsewhere = all(_keeps_out(other, user) for other in others)
        if is_closed_elsewhere and not _is_declared_open(user, node, others, topology):
            yield user


def _keeps_out(other: Setup, user: str) -> bool:
    """Whether `other` is known to keep its keys from a client that logs in as `user` without a password."""
    if user in other.users or user == _DEFAULT_USER:
        return user not in other.open_users
    # It lacks that user, which counts only if the user gives new access to keys.
    return bool(other.users) and _DEFAULT_USER not in other.open_users


def _is_declared_open(user: str, node: Setup, others: Sequence[Setup], topology: Topology) -> bool:
    """Whether the topology itself says that `user` has no password on `node`, unlike on other nodes."""
    logins = {listed.name: listed.auth or Auth() for listed in topology.nodes}
    login = logins[node.view.name]
    has_password = login != Auth(username=login.username)
    if has_password or user != (login.username or _DEFAULT_USER):
        return False
    return any(logins[other.view.name] != login for other in others)


class _Shortage(NamedTuple):
    """A node's maxmemory, the memory that its shard uses, and the primary's maxmemory (0: none), in bytes."""

    limit: int
    used: int
    primary_limit: int

    @property
    def phrase(self) -> str:
        """Completes "the node …"."""
        phrase = f"has a maxmemory of {megabytes(self.limit)} for {megabytes(self.used)} of data, so as a "
        return phrase + "primary it would evict keys or reject writes"


def _memory_shortage(node: View, others: Sequence[View]) -> _Shortage | None:
    """Return the shortage if `node` can hold less than all `others`, and not the data of the first of them.

    A full cache is over its limit too, but then the limits are equal.
    """
    _, limit = memory_and_limit(node)
    used, primary_limit = memory_and_limit(others[0])
    if not limit or not used or used <= limit:
        return None
    other_limits = (memory_and_limit(other)[1] for other in others)
    if any(other_limit is not None and other_limit <= limit for other_limit in other_limits):
        return None
    return _Shortage(limit, used, primary_limit or 0)


def may_have_evicted(replica: View, primary: View) -> bool:
    """Whether a replica may have evicted keys that its primary keeps (replica-ignore-maxmemory no).

    Neither that setting nor its evicted_keys tells, because a restart resets both, and brings back no key.
    """
    if replica.info.get("maxmemory_policy", "noeviction") == "noeviction":
        return False
    has_evicted = to_int(primary.info.get("evicted_keys", "")) > 0
    if _is_nearly_full(primary) and (has_evicted or _is_nearly_full(replica)):
        return False  # a full cache gives up keys anyway
    # After an atomic move, each node deletes the moved keys at its own pace.
    is_trimming = to_int(primary.cluster.get("cluster_slot_migration_active_trim_running", "")) > 0
    return is_in_sync_with(replica.info, primary.info) and not is_trimming


def _is_nearly_full(view: View) -> bool:
    used, limit = memory_and_limit(view)
    return bool(used and limit and percent_full(used, limit) >= NEARLY_FULL_PERCENT)


def _persists_less(node: Setup, other: Setup) -> bool:
    may_have_save_points = "save" not in node.known_settings  # it rejects CONFIG
    if may_have_save_points and persistence_of(other.known_settings) == "save":
        return False
    return node.durability < other.durability


def _open_phrase(user: str) -> str:
    return f"lets anybody get at keys as the user {user}"


def _open_user_refusal(transfer: Transfer, user: str) -> Problem:
    source, target, _ = transfer
    message = f"{target} {_open_phrase(user)}, unlike {source}, so it would expose them."
    hint = "give that user the same password and rules there, or disable it, both with ACL SETUSER and in "
    hint += "the config file or aclfile. Then rerun the same command"
    return refusal("user-open", message, node=target, peer=source, hint=hint)


def _memory_refusal(transfer: Transfer, shortage: _Shortage) -> Problem:
    source, target, _ = transfer
    raise_limit = call_line([target], f"CONFIG SET maxmemory {shortage.primary_limit}")
    hint = f"run '{raise_limit}', change its config file too, then rerun the same command"
    return refusal("too-little-memory", f"{target} {shortage.phrase}.", node=target, peer=source, hint=hint)


def _evicted_refusal(replica: Setup, primary: View) -> Problem:
    name = replica.view.name
    message = f"{name} lacks at least {count_of(replica.missing_keys, 'key')} of {primary.name}, probably "
    message += "because it has evicted keys, so it cannot take over."
    limits = [memory_and_limit(view)[1] or 0 for view in (primary, replica.view)]
    higher_limit = max(limits) if all(limits) else 0  # 0 means no limit
    hint = f"{_full_sync_repair(higher_limit)}. Then rerun the same command"
    return refusal("too-little-memory", message, node=name, peer=primary.name, hint=hint)


def _full_sync_repair(limit: int) -> str:
    # With its dump.rdb, a replica would only catch up on the writes that it has missed.
    repair = (
        f"set 'maxmemory {limit}' in its config file. For a full sync, stop it, delete its dump.rdb and any "
    )
    return repair + "AOF, and start it"


def _opened_problem(name: str, user: str) -> Problem:
    hint = f"restore that user's password and rules in the config or ACL files, and restart {name} again. "
    # Name no command. One that dropped only the password would leave the other nodes' rules open to anybody.
    hint += "If the change is intended, see 'Change a setting' in 'clusterboot explain upgrade'"
    return _weakened_problem(name, _open_phrase(user), hint)


def _shrunk_problem(node: View, shortage: _Shortage) -> Problem:
    name = node.name
    if node.me.is_replica and to_int(node.info.get("evicted_keys", "")):  # since its restart, so as a replica
        repair = _full_sync_repair(shortage.primary_limit)
    else:
        repair = _set_again(name, f"maxmemory {shortage.primary_limit}")
    hint = _repair_or_spread(repair, [f"CONFIG SET maxmemory {shortage.limit}"])
    return _weakened_problem(name, shortage.phrase, hint)


def _lost_persistence_problem(node: Setup, other: Setup) -> Problem:
    name = node.view.name
    save_points = other.known_settings.get("save", "")
    turn_off = []
    if persistence_of(other.known_settings) == "appendonly":
        phrase = "has no AOF (appendonly)"
        repair = _set_again(name, "appendonly yes")
        turn_off.append("CONFIG SET appendonly no")
    else:
        phrase = "has no save points (save)"
        repair = _set_again(name, f"save {quote_argument(save_points)}")
    if save_points and node.known_settings.get("save") == "":
        turn_off.append('CONFIG SET save ""')
    return _weakened_problem(name, phrase, _repair_or_spread(repair, turn_off))


def _set_again(name: str, setting: str) -> str:
    # A node that gets appendonly only from its config file starts from an old AOF, or empty.
    return f"run '{call_line([name], f'CONFIG SET {setting}')}', and only then add that to the config files"


def _repair_or_spread(repair: str, same_change: Iterable[str]) -> str:
    """Return a hint. `same_change` has the commands that make the other nodes as weak."""
    on_all_nodes = " && ".join(call_line((), command) for command in same_change)
    return f"{repair}. If the change is intended, run '{on_all_nodes}' instead"


def _weakened_problem(name: str, phrase: str, hint: str) -> Problem:
    return node_problem("weaker-after-restart", f"since its restart, {name} {phrase}.", name, hint=hint)
