"""Checks that run before the first change. They find every reason not to change these nodes. Pure.

All checks run, so that the user sees every problem at once. No check can be overridden. If a node knows an ID
that is not in the topology, the run is refused, because MEET would spread that ID to the other nodes. Advice
for members that do not answer is in `absent_nodes`.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from functools import partial

from clusterboot.base.addresses import BUS_OFFSET, is_loopback_address
from clusterboot.base.command_lines import REBALANCE, RERUN_STATUS, call_line
from clusterboot.base.slots import Slots
from clusterboot.base.wording import it_or_them, join_few, join_words, with_verb
from clusterboot.core.nodes import addressing
from clusterboot.core.nodes.masterauth import masterauth_refusals, masterauth_warnings
from clusterboot.core.nodes.versions import (
    FINISH_UPGRADE_HINT,
    bus_version_problems,
    replica_version_refusals,
)
from clusterboot.core.nodes.views import Peer, View, Views, group_pairs, shows_failure, to_int
from clusterboot.core.plan.steps import Meet
from clusterboot.core.safety.held_syncs import OLD_KEYS_CAUTION, hold_warnings
from clusterboot.core.safety.unlisted_nodes import UnknownId, start_empty_hint, unlisted_refusals
from clusterboot.errors import Exit, Kind, Problem, Urgency, refusal, warning
from clusterboot.topology import Node, Topology


def node_refusals(topology: Topology, views: Views, away: Iterable[str] = ()) -> tuple[Problem, ...]:
    """Return every problem with the nodes themselves; `away` has the IDs of nodes that did not answer."""
    problems: list[Problem] = []
    problems.extend(_duplicate_servers(views))
    problems.extend(_duplicate_ids(views))
    if views.outside_lines:
        problems.extend(unlisted_refusals(views, away, has_retire=bool(topology.retire)))
    problems.extend(_unsupported_bus_ports(topology, views))
    if views.mixed_versions:
        problems.extend(bus_version_problems(views))
    problems.extend(addressing.address_contradictions(topology, views))
    problems.extend(addressing.unusable_announcements(topology, views))
    return tuple(problems)


def _database_counts(views: Views) -> dict[str, int]:
    """Return how many databases each node has; only Valkey 9 and later may have more than one."""
    databases = {name: to_int(view.config.get("cluster-databases", "")) for name, view in views.items()}
    # Leave out the nodes that do not report the setting. Their count is 0.
    return {name: count for name, count in databases.items() if count}


def databases_needed(views: Iterable[View]) -> int:
    """Return the `cluster-databases` value that hints recommend: the largest among these nodes.

    A lower value could require another restart, because clients may write to a database that is still empty.
    If a node rejects CONFIG, its value is inferred from its highest database that has keys.
    """
    needed = 1
    for view in views:
        configured = to_int(view.config.get("cluster-databases", ""))
        needed = max(needed, configured, view.highest_database + 1)
    return needed


def missing_databases(sources: Iterable[View], target: View) -> list[int]:
    """Return the databases that `target` lacks although `sources` have keys in them.

    The caller must already know that `target` lacks at least one such database.
    """
    with_keys: set[int] = set()
    for view in sources:
        with_keys.update(number for number, keys in view.databases.items() if keys)
    used = sorted(with_keys)
    database_count = to_int(target.config.get("cluster-databases", "1"))
    missing = [number for number in used if number >= database_count]
    if target.config and missing:
        return missing
    # Without the target's setting, only the highest database in use is certain to be missing.
    return [max(used)] if used else []


def describe_databases(numbers: Sequence[int]) -> str:
    """Return "database 2" or "databases 2 and 5"."""
    noun = "database" if len(numbers) == 1 else "databases"
    words = [str(number) for number in numbers]
    return f"{noun} {join_words(words)}"


def database_refusals(primary_of: Mapping[str, str], views: Views) -> Iterator[Problem]:
    """Refuse replicas that lack a database in which other nodes have keys.

    Such a replica writes those keys to another database, where they overwrite keys of the same name. It still
    reports its link as up.

    `primary_of` has the current and planned replicas. A planned replica may still be a primary without slots.
    If such a node lacks the database, the refusal also names every other primary that has no slots and lacks
    the database. Those primaries may receive such keys later.
    """
    if not views:
        return
    # `last` is the highest database in which any node has keys, and `owner` is a node that has keys in it.
    owner = max(views, key=lambda name: (views[name].highest_database, name))  # the name only breaks ties
    last = views[owner].highest_database
    # Databases are numbered from 0, so a node needs more than `last` of them.
    lacking = [name for name, databases in _database_counts(views).items() if databases <= last]
    replicas = [name for name in lacking if views[name].me.is_replica]
    slotless = [name for name in lacking if not (views[name].me.is_replica or views[name].me.slots)]
    has_planned_replica = any(name in primary_of for name in slotless)
    if not has_planned_replica:
        slotless = []
    # A replica is a spare copy if it can start over empty. Otherwise it may have the last copy of its keys.
    spare_copies = [name for name in replicas if _primary_has_its_keys(views[name], views)]
    last_copies = [name for name in replicas if name not in spare_copies]
    set_databases = f"set 'cluster-databases {databases_needed(views.values())}' in the config file"
    move_data_away = "run 'SHUTDOWN SAVE', move dump.rdb and appendonlydir to another directory"
    change_nothing = (
        "change nothing yet: the data may be the last copy, because the primary does not answer or has fewer "
        f"keys. Recover the primary first, then {RERUN_STATUS}"
    )
    groups_and_steps = (
        (slotless, f"{set_databases}, and start the server again"),
        (spare_copies, f"{set_databases}, {move_data_away}, and start the server again"),
        (last_copies, change_nothing),
    )
    for group, step in groups_and_steps:
        names_by_missing: dict[tuple[int, ...], list[str]] = defaultdict(list)
        for name in group:
            missing = missing_databases(views.values(), views[name])
            names_by_missing[tuple(missing)].append(name)
        for numbers, names in names_by_missing.items():
            message = (
                f"{with_verb(names, 'lacks')} {describe_databases(numbers)}, in which the cluster has keys. "
                "A replica mixes such keys into another database."
            )
            steps = f"on {join_words(names)}, {step}"
            yield refusal("too-few-databases", message, names[0], peer=owner, server_steps=steps)


def _primary_has_its_keys(replica: View, views: Views) -> bool:
    """Whether a replica can start over empty, because it has no keys or can get them from its primary."""
    primary = next((view for view in views.primaries if view.id == replica.me.primary_id), None)
    if primary is None or not primary.key_count:
        return not replica.key_count
    return replica.in_sync or primary.key_count >= replica.key_count


def node_warnings(
    views: Views, primary_of: Mapping[str, str], nodes: Iterable[Node] = ()
) -> Iterator[Problem]:
    """Yield the warnings about nodes; none of them forbids a change.

    `primary_of` maps each current or planned replica to its primary. The hints use `nodes` to say where the
    passwords can be found.
    """
    if _has_requirepass(views):
        yield from masterauth_warnings(primary_of, views, nodes)
    if not views.fresh:
        yield from hold_warnings(views)
    yield from _mixed_major_versions(views)
    if views.mixed_versions:
        # With `members`, this yields warnings about nodes that have already met, and no refusals.
        yield from bus_version_problems(views, members=True)
    yield from _info_refused(views)
    yield from _modules_differ(views)
    yield from _databases_differ(views)
    yield from _keys_unchecked(views)
    yield from _failed_saves(views)
    yield from _failed_aof_rewrites(views)
    yield from _open_slot_warnings(views)


def _mixed_major_versions(views: Views) -> Iterator[Problem]:
    majors = {}  # one node as an example of each major version
    for name, view in views.items():
        if view.version.major:  # 0 means that the version is unknown
            majors[view.kind, view.version.major] = name
    if len(majors) > 1:
        examples = []
        for (kind, major), name in sorted(majors.items()):
            examples.append(f"{kind} {major} on {name}")
        versions = ", ".join(examples)
        message = f"the nodes run different major versions: {versions}."
        yield warning("mixed-versions", message, hint=FINISH_UPGRADE_HINT)


def _info_refused(views: Views) -> Iterator[Problem]:
    if names := [name for name, view in views.items() if view.hides_info]:
        message = (
            f"{with_verb(names, 'rejects')} INFO, so clusterboot cannot check the version, memory or keys "
            "outside database 0, or tell a server that is listed twice from a copied nodes.conf."
        )
        yield warning("info-refused", message, names[0], hint="if possible, allow the user to run INFO")


def _modules_differ(views: Views) -> Iterator[Problem]:
    modules_of = {name: view.modules for name, view in views.items() if not view.hides_info}
    all_modules = {module for modules in modules_of.values() for module in modules}
    for module in sorted(all_modules):
        versions = {name: modules[module] for name, modules in modules_of.items() if module in modules}
        newest = max(versions.values())
        if older := [name for name, version in versions.items() if version < newest]:
            message = (
                f"{with_verb(older, 'has')} an older version of the module {module} than other nodes. A "
                "replica exits when it receives data that its module cannot read."
            )
            upgrade = "finish upgrading the module soon, replicas first"
            yield warning("modules-differ", message, older[0], server_steps=upgrade)
        if without := [name for name in modules_of if name not in versions]:
            message = (
                f"{with_verb(without, 'lacks')} the module {module}, which other nodes have. Without it, a "
                "node cannot accept the module's keys, and a replica exits when it receives them."
            )
            load = "load the module on all nodes (loadmodule in their config files), and restart them"
            yield warning("modules-differ", message, without[0], server_steps=load)


def _databases_differ(views: Views) -> Iterator[Problem]:
    databases = _database_counts(views)
    highest = max(databases.values(), default=0)
    if names := [name for name, count in databases.items() if count < highest]:
        message = (
            f"{with_verb(names, 'has')} fewer databases than other nodes. Once clients use the extra "
            "databases, a replica without them mixes up keys."
        )
        hint = f"set 'cluster-databases {highest}' in every node's config file"
        yield warning("databases-differ", message, names[0], hint=hint)


def _keys_unchecked(views: Views) -> Iterator[Problem]:
    if names := [name for name, view in views.items() if view.compare_error]:
        message = (
            f"{join_few(names)} may have keys that the primary lacks, which a full sync would delete: "
            f"{views[names[0]].compare_error}"
        )
        hint = "allow clusterboot's user to run CLUSTER COUNTKEYSINSLOT and CLUSTER GETKEYSINSLOT"
        yield warning("keys-unchecked", message, names[0], hint=hint)


def _failed_saves(views: Views) -> Iterator[Problem]:
    # Skip a node that also rejects writes. It makes the cluster not Ready, so `diagnosis.reasons` reports it.
    if names := [name for name, view in views.items() if view.cannot_save and view.writable]:
        message = (
            f"the last save failed on {join_few(names)} (INFO persistence), so the newest data may exist "
            "only in memory."
        )
        hint = "check the server log; the usual cause is a full disk or missing permissions"
        yield warning("not-saved", message, names[0], hint=hint)


def _failed_aof_rewrites(views: Views) -> Iterator[Problem]:
    # Such a node takes writes. The status stays 'err' if the AOF is turned off.
    with_aof = [view for view in views.values() if view.info.get("aof_enabled") == "1"]
    failed = [view for view in with_aof if shows_failure(view.info, "aof_last_bgrewrite_status")]
    remedy = "fix the cause in the server log, usually a full disk or too little memory. Then run:"
    if names := [view.name for view in failed if _may_await_first_aof(view)]:
        message = (
            f"{join_few(names)} may have no AOF yet, because the rewrite that creates it has failed (INFO "
            "persistence). A restart could lose all keys."
        )
        hint = f"do not restart {it_or_them(names)}, but {remedy}"
        yield warning("not-saved", message, names[0], hint=hint, commands=(call_line(names, "BGREWRITEAOF"),))
    if names := [view.name for view in failed if not _may_await_first_aof(view)]:
        message = (
            f"the last AOF rewrite failed on {join_few(names)} (INFO persistence), so the AOF may grow until "
            "the disk is full."
        )
        commands = (call_line(names, "BGREWRITEAOF"),)
        yield warning("not-saved", message, names[0], hint=remedy, commands=commands)


def _may_await_first_aof(view: View) -> bool:
    """Whether a failed rewrite may be the first since the AOF was turned on, or since a full sync.

    A server schedules only that rewrite again. While the next attempt runs, INFO cannot tell which it is.
    """
    return "1" in (view.info.get("aof_rewrite_scheduled"), view.info.get("aof_rewrite_in_progress"))


def _open_slot_warnings(views: Views) -> Iterator[Problem]:
    # Check only the primaries, because Valkey replicas repeat their primary's open slots.
    if names := [view.name for view in views.primaries if view.me.has_open_slots]:
        message = (
            f"{with_verb(names, 'has')} slots in migrating or importing state: "
            f"{join_few(_describe_open_slots(views))}. A move is in progress or was interrupted."
        )
        hint = f"run '{REBALANCE}' to finish the move; if slots are still moving, wait instead"
        if not any(view.me.migrating for view in views.primaries):
            # Slots that are only importing may not come from a move. Before Redis 8.4, a node that starts
            # with keys in other nodes' slots shows those slots as importing.
            hint += f". {OLD_KEYS_CAUTION} if a node has restarted from an older file"
        yield warning("slots-open", message, names[0], hint=hint, kind=Kind.NEEDS_REBALANCE)


def _describe_open_slots(views: Views) -> list[str]:
    """Return the open slots as "slots 12-14 from a to b", based on the state of both source and target."""
    moves: dict[str, set[int]] = defaultdict(set)
    for view in views.primaries:
        for slot, target_id in view.me.migrating:
            target = views.name_by_id.get(target_id, target_id)
            moves[f"from {view.name} to {target}"].add(slot)
        for slot, source_id in view.me.importing:
            source = views.name_by_id.get(source_id, source_id)
            moves[f"from {source} to {view.name}"].add(slot)
    return [f"{Slots.from_numbers(slots).phrase} {move}" for move, slots in moves.items()]


def stale_slot_warnings(stale: Mapping[str, Slots]) -> Iterator[Problem]:
    """Warn about replicas that list a slot as open although their primary does not (`stale_open_slots`)."""
    if stale:
        details = join_few([f"{slots.phrase} on {name}" for name, slots in stale.items()])
        message = (
            f"replicas still list slots as open, although their primaries do not: {details}. If such a "
            "replica takes over, it can redirect clients to the wrong node."
        )
        hint = f"run '{REBALANCE}' to clear this state"
        first_replica = next(iter(stale))
        yield warning("slots-open", message, first_replica, hint=hint, kind=Kind.NEEDS_REBALANCE)


# A node that is listed twice also makes the cluster look not Ready. This refusal hides those symptoms.
_clone_refusal = partial(refusal, urgency=Urgency.CLONE, hides=frozenset({Exit.NOT_READY}))


def _duplicate_servers(views: Views) -> Iterator[Problem]:
    """Refuse one process listed at two addresses; a server gets a new random run_id at every start."""
    names_by_run_id = group_pairs((view.run_id, name) for name, view in views.items())
    for run_id, names in names_by_run_id.items():
        if run_id and len(names) > 1:
            message = f"{join_few(names)} are the same server: one process answers at all of these addresses."
            hint = "list each server only once; if there is a load balancer, use the servers' own addresses"
            yield _clone_refusal(
                "same-server", message, names[0], peer=names[1], hint=hint, kind=Kind.LISTED_TWICE
            )


def _duplicate_ids(views: Views) -> Iterator[Problem]:
    names_by_id = group_pairs((view.id, name) for name, view in views.items())
    for node_id, names in names_by_id.items():
        # Count each process once, because `same-server` already reports a process that is listed twice.
        processes = _one_name_per_process(names, views)
        if len(processes) > 1:
            # Take the server with the longest uptime as the original. In a tie, take the one with more keys.
            # The address that other nodes list proves nothing: it is just the last one they saw for the ID.
            original = max(processes, key=lambda name: (views[name].uptime, views[name].key_count))
            copies = [name for name in processes if name != original]
            if any(views[name].key_count for name in copies):
                step = start_empty_hint(copies)
            else:
                step = f"run CLUSTER RESET HARD on {join_words(copies)}"
            message = (
                f"{join_few(processes)} have the same node ID {node_id}. This can happen when nodes.conf "
                "or a whole data directory is copied."
            )
            hint = "rerun the same command"
            yield _clone_refusal(
                "same-id", message, processes[0], peer=processes[1], hint=hint, server_steps=step
            )


def _one_name_per_process(names: Sequence[str], views: Views) -> list[str]:
    """Return one name for each server process: the earliest that `names` has for it.

    The processes are in the order of their last mention. A node whose run_id is unknown counts as its own
    process.
    """
    name_by_process: dict[str, str] = {}
    for name in reversed(names):  # backward, so that an earlier name replaces a later one
        process = views[name].run_id or name
        name_by_process[process] = name
    return list(reversed(name_by_process.values()))


def _unsupported_bus_ports(topology: Topology, views: Views) -> Iterator[Problem]:
    """Refuse a non-default bus port before Redis 4.0, whose CLUSTER MEET does not accept a bus port."""
    for node in topology.nodes:
        view = views.get(node.name)
        if view is None or not node.bus_port:
            continue
        before_redis_4 = 0 < view.version.major < 4  # 0 means that the version is unknown
        if before_redis_4 and node.bus_port != node.port + BUS_OFFSET:
            server = f"{node.name} runs {view.kind} {view.version}"
            message = f"{server}, in which the bus port is always port + 10000."
            hint = "remove bus_port from the topology, or upgrade the server to 4.0 or later"
            yield refusal("bus-port-too-old", message, node.name, hint=hint)


def replication_refusals(
    primary_of: Mapping[str, str], views: Views, nodes: Iterable[Node] = ()
) -> tuple[Problem, ...]:
    """Return the problems that prevent replication: missing masterauth, versions or too few databases."""
    problems: list[Problem] = []
    if _has_requirepass(views):
        problems.extend(masterauth_refusals(primary_of, views, nodes))
    if views.mixed_versions:
        problems.extend(replica_version_refusals(primary_of, views))
    problems.extend(database_refusals(primary_of, views))
    return tuple(problems)


def _has_requirepass(views: Views) -> bool:
    # A view records only whether there is a password, never the password itself.
    return any(view.config.get("requirepass") == "set" for view in views.values())


def loopback_refusals(topology: Topology, meets: Iterable[Meet], views: Views) -> tuple[Problem, ...]:
    """Return a problem for each node that would be met at a loopback address in a multi-host cluster.

    A node that learns of 127.0.0.1 through gossip assumes that this means its own host.
    """
    hosts: dict[str, str] = {}
    for node in topology.nodes:
        host, _port, _bus_port = addressing.meet_address(node, views[node.name])
        hosts[node.name] = host
    # If every node has a loopback address, `remote` is None, and no MEET is refused.
    remote = next((name for name, host in hosts.items() if not is_loopback_address(host)), None)
    hint = (
        "list it at an address that all nodes can reach, or set cluster-announce-ip and 'announce' for it "
        f"({addressing.MUST_BE_FIXED})"
    )
    problems = []
    for meet in meets:
        if remote is not None and is_loopback_address(meet.host):
            introduction = (
                f"{meet.peer} would be introduced as {meet.host}, which only its own host can reach"
            )
            message = f"{introduction}, but {remote} is at {hosts[remote]}."
            problems.append(refusal("loopback-among-others", message, node=meet.peer, peer=remote, hint=hint))
    return tuple(problems)


def away_node_ids(
    topology: Topology, views: Views, away: Container[str], ip_of: Callable[[str], str]
) -> dict[str, str]:
    """Return the IDs of the nodes in `away`, by looking up their addresses in the other nodes' CLUSTER NODES.

    `ip_of` returns a node's address, if its name resolves. Other nodes may still list a node at a former
    address. So if exactly one node and exactly one disconnected ID remain unmatched, that node gets that ID.
    """
    lines = _outside_lines(views)
    id_at = {(peer.ip, peer.port): peer.id for peer in lines if peer.ip}
    ids: dict[str, str] = {}
    for node in topology.nodes:
        if node.name in away:
            addresses = addressing.possible_addresses(node, ip_of(node.name))
            listed_ids = [id_at[address] for address in addresses if address in id_at]
            if listed_ids:
                ids[node.name] = listed_ids[0]
            else:
                ids[node.name] = UnknownId(f"?{node.name}")  # no real ID looks like this
    unmatched_ids = {peer.id for peer in lines} - set(ids.values())
    unmatched_names = [name for name, node_id in ids.items() if isinstance(node_id, UnknownId)]
    still_connected = any(peer.connected for peer in lines if peer.id in unmatched_ids)
    one_pair_left = len(unmatched_ids) == 1 and len(unmatched_names) == 1
    # If the topology has a `retire` list, the unmatched ID may belong to a retiring member instead.
    if one_pair_left and not still_connected and not topology.retire:
        ids[unmatched_names[0]] = unmatched_ids.pop()
    return ids


def know_only_members(views: Views, ids: Mapping[str, str]) -> bool:
    """Return whether the nodes in `views` list only each other and the nodes that are away.

    `ids` has the IDs of the nodes that are away, as returned by `away_node_ids`.
    """
    others = [peer for peer in _outside_lines(views) if peer.id not in ids.values()]
    other_ids = {peer.id for peer in others}
    # A disconnected ID may belong to an away node whose ID is unknown. Allow one such ID for each such node.
    unknown_count = len([node_id for node_id in ids.values() if isinstance(node_id, UnknownId)])
    return len(other_ids) <= unknown_count and not any(peer.connected for peer in others)


def _outside_lines(views: Views) -> list[Peer]:
    """Return all lines about nodes that are not in `views`."""
    return [line for lines in views.outside_lines.values() for line in lines.values()]
