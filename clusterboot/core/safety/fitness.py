"""Whether a node is fit to take another node's keys. Pure.

A node is unfit if it would expose or drop keys that the other node keeps safe:

    always          it has a user that is open (`acl_list.User.is_open`), and the other does not
    for a failover  its maxmemory is below both the data and the other's maxmemory. By default, a replica
                    ignores that limit until it takes over. Otherwise, it may already have evicted keys

The usual cause is a setting that was made only at runtime, or that a new node's config file lacks.
`roll` applies these rules after each restart too (`resize/roll/weakened_nodes`).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from clusterboot.base.command_lines import SEE_CHANGE_A_SETTING, call_line
from clusterboot.base.wording import count_of, megabytes
from clusterboot.core.acceptance import Risk
from clusterboot.core.application.acl_list import Users
from clusterboot.core.application.settings import persistence_of, settings_of
from clusterboot.core.nodes.masterauth import primary_by_replica
from clusterboot.core.nodes.memory import (
    data_size,
    eviction_cost,
    holds_as_much,
    is_full_cache,
    keys_to_evict,
    memory_and_limit,
)
from clusterboot.core.nodes.replication_history import is_in_sync_with
from clusterboot.core.nodes.views import View, Views, to_int
from clusterboot.core.plan.steps import Detach, Failover, MoveSlots, Replicate
from clusterboot.errors import Problem, refusal
from clusterboot.topology import Auth, Topology

_DEFAULT_USER = "default"
# The results of `persistence_of`, from the weakest to the strongest.
_PERSISTENCE = ("", "save", "appendonly")


class NodeSetup(NamedTuple):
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
        return f"NodeSetup({self.view.name})"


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


def transfer_risks(
    planned: Iterable[Transfer], setups: Mapping[str, NodeSetup], topology: Topology
) -> Iterator[Risk]:
    """Yield the risks of the targets that are unfit."""
    for transfer in planned:
        source = setups[transfer.source]
        target = setups[transfer.target]
        for user in opened_users(target, [source], topology):
            future_replica = source.view if transfer.is_failover else None
            yield open_user_risk(_open_user_refusal(transfer, user), user, future_replica)
        if not transfer.is_failover:
            continue
        shortage = memory_shortage(target.view, [source.view])
        if target.missing_keys:
            would_reject_writes = shortage is not None and not shortage.cost
            cost = "" if would_reject_writes else "a failover loses those keys"
            yield Risk(_evicted_refusal(target, source.view), cost)
        elif shortage:
            yield _memory_risk(transfer, shortage)


def opened_users(node: NodeSetup, others: Sequence[NodeSetup], topology: Topology) -> Iterator[str]:
    """Yield the users that are open on `node`, but on none of the `others`."""
    for user in sorted(node.open_users):
        is_closed_elsewhere = all(_keeps_out(other, user) for other in others)
        if is_closed_elsewhere and not _is_declared_open(user, node, others, topology):
            yield user


def _keeps_out(other: NodeSetup, user: str) -> bool:
    """Whether `other` is known to keep its keys from a client that logs in as `user` without a password."""
    if user in other.users or user == _DEFAULT_USER:
        return user not in other.open_users
    # It lacks that user, which counts only if the user gives new access to keys.
    return bool(other.users) and _DEFAULT_USER not in other.open_users


def _is_declared_open(user: str, node: NodeSetup, others: Sequence[NodeSetup], topology: Topology) -> bool:
    """Whether the topology itself says that `user` has no password on `node`, unlike on other nodes."""
    logins = {listed.name: listed.auth or Auth() for listed in topology.nodes}
    login = logins[node.view.name]
    has_password = login != Auth(username=login.username)
    if has_password or user != (login.username or _DEFAULT_USER):
        return False
    return any(logins[other.view.name] != login for other in others)


def open_user_risk(problem: Problem, user: str, future_replica: View | None) -> Risk:
    """Return the risk for a `problem` about an open user. `future_replica` will replicate that node."""
    if future_replica and user == _DEFAULT_USER and _may_send_only_a_password(future_replica):
        # AUTH without a username is an error if the default user has no password.
        return Risk(problem.with_remarks(SEE_CHANGE_A_SETTING), user=user)
    return Risk(problem, "its keys need no password", user)


def _may_send_only_a_password(replica: View) -> bool:
    return replica.config.get("masterauth") != "" and not replica.config.get("masteruser")


class Shortage(NamedTuple):
    """A node's maxmemory, the memory that its shard uses, and the primary's maxmemory (0: none), in bytes.

    `cost` is as in `Risk`.
    """

    limit: int
    used: int
    primary_limit: int
    cost: str

    @property
    def phrase(self) -> str:
        """Completes "the node …"."""
        phrase = f"has a maxmemory of {megabytes(self.limit)} for {megabytes(self.used)} of data"
        return phrase if self.cost else f"{phrase}, so as a primary it would reject writes"


def memory_shortage(node: View, others: Sequence[View]) -> Shortage | None:
    """Return the shortage if `node` can hold less than all `others`, and not the data of the first one."""
    primary = others[0]
    _, limit = memory_and_limit(node)
    used, primary_limit = memory_and_limit(primary)
    if not limit or not used or used <= limit or any(holds_as_much(node, other) for other in others):
        return None
    evicted = keys_to_evict(node, used, [(primary, data_size(primary.info))])
    return Shortage(limit, used, primary_limit or 0, eviction_cost(evicted))


def may_have_evicted(replica: View, primary: View) -> bool:
    """Whether a replica may have evicted keys that its primary keeps (replica-ignore-maxmemory no).

    Neither that setting nor its evicted_keys tells, because a restart resets both, and brings back no key.
    """
    if replica.info.get("maxmemory_policy", "noeviction") == "noeviction":
        return False
    has_evicted = to_int(primary.info.get("evicted_keys", "")) > 0
    if is_full_cache(primary) and (has_evicted or is_full_cache(replica)):
        return False  # a full cache gives up keys anyway
    # After an atomic move, each node deletes the moved keys at its own pace.
    is_trimming = to_int(primary.cluster.get("cluster_slot_migration_active_trim_running", "")) > 0
    return is_in_sync_with(replica.info, primary.info) and not is_trimming


def open_phrase(user: str) -> str:
    """Return the words that complete "the node …" for an open user."""
    return f"lets anybody get at keys as the user {user}"


def _open_user_refusal(transfer: Transfer, user: str) -> Problem:
    source, target, _ = transfer
    message = f"{target} {open_phrase(user)}, unlike {source}, so it would expose them."
    hint = "give that user the same password and rules there, with ACL SETUSER and in the config file or "
    hint += "aclfile, then rerun the same command"
    return refusal("user-open", message, node=target, peer=source, hint=hint)


def _memory_risk(transfer: Transfer, shortage: Shortage) -> Risk:
    source, target, _ = transfer
    raise_limit = call_line([target], f"CONFIG SET maxmemory {shortage.primary_limit}")
    hint = f"run '{raise_limit}', change its config file too, then rerun the same command"
    problem = refusal(
        "too-little-memory", f"{target} {shortage.phrase}.", node=target, peer=source, hint=hint
    )
    return Risk(problem, shortage.cost)


def _evicted_refusal(replica: NodeSetup, primary: View) -> Problem:
    name = replica.view.name
    message = f"{name} lacks at least {count_of(replica.missing_keys, 'key')} of {primary.name}, probably "
    message += "because it has evicted keys."
    limits = [memory_and_limit(view)[1] or 0 for view in (primary, replica.view)]
    higher_limit = max(limits) if all(limits) else 0  # 0 means no limit
    hint = f"{full_sync_repair(higher_limit)}. Then rerun the same command"
    return refusal("too-little-memory", message, node=name, peer=primary.name, hint=hint)


def full_sync_repair(limit: int) -> str:
    """Return the hint that gives a replica the maxmemory `limit`, and the keys that it has evicted."""
    # With its dump.rdb, a replica would only catch up on the writes that it has missed.
    repair = f"set 'maxmemory {limit}' in its config file. For a full sync, stop it, "
    return repair + "delete its dump.rdb and any AOF, and start it"
