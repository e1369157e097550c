"""Checks that run before the first change and find everything that forbids changing these nodes. Pure.

All checks run, so that the user sees every problem in one go. None can be overridden. If a node knows an ID
that is not in the topology, the run is refused, because MEET would spread that ID to the other nodes. Advice
for members that do not answer is in `absent_nodes`.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from functools import partial

from clusterboot.base.addresses import BUS_OFFSET, is_loopback_address
from clusterboot.base.command_lines import REBALANCE
from clusterboot.base.slots import Slots
from clusterboot.base.wording import clause, join_words, shortened
from clusterboot.errors import Exit, Kind, Problem, Urgency, refusal, warning
from clusterboot.nodes.addressing import contradictions, listed_at, meeting_point, unusable_announcements
from clusterboot.nodes.masterauth import locked_out, locked_out_after_failover
from clusterboot.nodes.versions import cannot_follow, cannot_meet
from clusterboot.nodes.views import Peer, View, Views, grouped, number
from clusterboot.plan.steps import Meet
from clusterboot.safety.held_copies import KEYS_COME_BACK, copies_held
from clusterboot.safety.unlisted_nodes import Unlisted, start_empty, strangers
from clusterboot.topology import Node, Topology


def node_refusals(topology: Topology, views: Views, away: Iterable[str] = ()) -> tuple[Problem, ...]:
    """Return every problem with the nodes themselves; `away` has the IDs of nodes that did not answer."""
    return (
        *_one_server_twice(views),
        *_one_id_twice(views),
        *(strangers(views, away, retiring=bool(topology.retire)) if views.outside else ()),
        *_old(topology, views),
        *(cannot_meet(views) if views.mixed else ()),
        *contradictions(topology, views),
        *unusable_announcements(topology, views),
    )


def _databases(views: Views) -> dict[str, int]:
    """Return how many databases each node has; only Valkey 9 and later may have more than one."""
    databases = {name: number(view.config.get("cluster-databases", "")) for name, view in views.items()}
    return {name: count for name, count in databases.items() if count}


def databases_needed(views: Iterable[View]) -> int:
    """Return the `cluster-databases` value that hints recommend: the largest among these nodes.

    A lower value could require another restart, because clients may write to a database that is still empty.
    For a node that rejects CONFIG, the highest database that has keys determines the value.
    """
    settings = (
        max(number(view.config.get("cluster-databases", "")), view.last_database + 1) for view in views
    )
    return max(settings, default=1)


def too_few_databases(primary_of: Mapping[str, str], views: Views) -> Iterator[Problem]:
    """Refuse replicas that lack a database in which other nodes have keys.

    Such a replica writes those keys over keys of the same name in another database, and still reports its
    link as up. `primary_of` has the current and planned replicas. If a planned replica lacks the database,
    all primaries without slots that lack it are named too, because they may receive such keys later.
    """
    last, holder = max(((view.last_database, name) for name, view in views.items()), default=(0, ""))
    short = [name for name, databases in _databases(views).items() if databases <= last]
    replicas = [name for name in short if views[name].me.replica]
    free = [name for name in short if not (views[name].me.replica or views[name].me.slots)]
    if not any(name in primary_of for name in free):
        free = []
    emptying = "run 'SHUTDOWN NOSAVE', delete dump.rdb and appendonlydir, "
    for names, first in ((free, ""), (replicas, emptying)):
        if names:
            yield refusal(
                "too-few-databases",
                f"{clause(names, 'lacks')} database {last}, in which {holder} has keys. A replica without "
                "that database mixes those keys into another one.",
                names[0],
                holder,
                unless=f"on {join_words(names)}, set 'cluster-databases {databases_needed(views.values())}' "
                f"in the config file, {first}and start the server again",
            )


def warnings(views: Views, primary_of: Mapping[str, str], nodes: Iterable[Node] = ()) -> Iterator[Problem]:
    """Yield the warnings about nodes; none of them forbids a change.

    `primary_of` maps each current or planned replica to its primary. `nodes` tell hints where to find the
    passwords.
    """
    yield from locked_out_after_failover(primary_of, views, nodes) if _ask_for_passwords(views) else ()
    yield from () if views.fresh else copies_held(views)
    yield from _mixed_majors(views)
    yield from cannot_meet(views, members=True) if views.mixed else ()
    yield from _info_refused(views)
    yield from _modules_differ(views)
    yield from _databases_differ(views)
    yield from _keys_unchecked(views)
    yield from _not_saved(views)
    yield from _slots_open(views)


def _mixed_majors(views: Views) -> Iterator[Problem]:
    majors = {(view.kind, view.version.major): name for name, view in views.items() if view.version.major}
    if len(majors) > 1:
        versions = ", ".join(f"{kind} {major} on {name}" for (kind, major), name in sorted(majors.items()))
        hint = "finish the upgrade soon: a replica must not run an older version than its primary"
        yield warning("mixed-versions", f"the nodes run different major versions: {versions}.", hint=hint)


def _info_refused(views: Views) -> Iterator[Problem]:
    if names := [name for name, view in views.items() if view.hides_info]:
        message = (
            f"{clause(names, 'rejects')} INFO, so clusterboot cannot check the version, memory or keys "
            "outside database 0, or tell a server that is listed twice from a copied nodes.conf."
        )
        yield warning("info-refused", message, names[0], hint="if possible, allow the user to run INFO")


def _modules_differ(views: Views) -> Iterator[Problem]:
    modules_of = {name: view.modules for name, view in views.items() if not view.hides_info}
    for module in sorted(set().union(*modules_of.values())):
        versions = {name: modules[module] for name, modules in modules_of.items() if module in modules}
        newest = max(versions.values())
        if older := [name for name, version in versions.items() if version < newest]:
            message = (
                f"{clause(older, 'has')} an older version of the module {module} than other nodes. A replica "
                "exits when it receives data that its module cannot read."
            )
            upgrade = "finish upgrading the module soon, replicas first"
            yield warning("modules-differ", message, older[0], unless=upgrade)
        if without := [name for name in modules_of if name not in versions]:
            message = (
                f"{clause(without, 'lacks')} the module {module}, which other nodes have. Without it, a node "
                "cannot accept the module's keys, and a replica exits when it receives them."
            )
            load = "load the module on all nodes (loadmodule in their config files), and restart them"
            yield warning("modules-differ", message, without[0], unless=load)


def _databases_differ(views: Views) -> Iterator[Problem]:
    databases = _databases(views)
    most = max(databases.values(), default=0)
    if names := [name for name, count in databases.items() if count < most]:
        message = (
            f"{clause(names, 'has')} fewer databases than other nodes. Once clients use the extra databases, "
            "a replica without them mixes up keys."
        )
        hint = f"set 'cluster-databases {most}' in every node's config file"
        yield warning("databases-differ", message, names[0], hint=hint)


def _keys_unchecked(views: Views) -> Iterator[Problem]:
    if unchecked := {name: view.unchecked for name, view in views.items() if view.unchecked}:
        names = list(unchecked)
        message = (
            f"{shortened(names)} may have keys that the primary lacks, which a full sync would delete: "
            f"{unchecked[names[0]]}"
        )
        hint = "allow clusterboot's user to run CLUSTER COUNTKEYSINSLOT and CLUSTER GETKEYSINSLOT"
        yield warning("keys-unchecked", message, names[0], hint=hint)


def _not_saved(views: Views) -> Iterator[Problem]:
    # A node that also rejects writes makes the cluster not Ready, so `diagnosis.reasons` reports it instead.
    if names := [name for name, view in views.items() if view.cannot_save and view.writable]:
        message = (
            f"the last save failed on {shortened(names)} (INFO persistence), so the newest data may exist "
            "only in memory."
        )
        hint = "check the server log; the usual cause is a full disk or missing permissions"
        yield warning("not-saved", message, names[0], hint=hint)


def _slots_open(views: Views) -> Iterator[Problem]:
    # Valkey replicas also list their primary's open slots.
    if names := [view.name for view in views.primaries if view.me.moving]:
        message = (
            f"{clause(names, 'has')} slots in migrating or importing state: "
            f"{shortened(_open_slots(views))}. A move is in progress or was interrupted."
        )
        hint = f"wait for the move to finish; if it was interrupted, '{REBALANCE}' completes it"
        if not any(view.me.migrating for view in views.primaries):
            # A node that starts with keys of other nodes' slots marks them as importing, before Redis 8.4.
            hint += f". {KEYS_COME_BACK} if a node has restarted from an older file"
        yield warning("slots-open", message, names[0], hint=hint, kind=Kind.FOR_REBALANCE)


def _open_slots(views: Views) -> list[str]:
    """Return the open slots as "slots 12-14 from a to b", based on the state of both source and target."""
    moves: dict[tuple[str, str], set[int]] = defaultdict(set)
    for view in views.primaries:
        for slot, other in view.me.migrating:
            moves[view.name, views.names.get(other, other)].add(slot)
        for slot, other in view.me.importing:
            moves[views.names.get(other, other), view.name].add(slot)
    return [
        f"{Slots.from_numbers(slots).named} from {source} to {target}"
        for (source, target), slots in moves.items()
    ]


def stale_marks_left(marks: Mapping[str, Slots]) -> Iterator[Problem]:
    """Warn about replicas that list open slots that their primaries do not (`open_slots.stale_marks`)."""
    if marks:
        which = shortened([f"{slots.named} on {name}" for name, slots in marks.items()])
        message = (
            f"replicas still list slots as open, although their primaries do not: {which}. If such a "
            "replica takes over, it can redirect clients to the wrong node."
        )
        hint = f"run '{REBALANCE}' to clear this state"
        yield warning("slots-open", message, next(iter(marks)), hint=hint, kind=Kind.FOR_REBALANCE)


# A node that is listed twice also makes the cluster look not Ready. Only the cause is reported.
_listed_twice = partial(refusal, urgency=Urgency.CLONE, replaces=frozenset({Exit.NOT_READY}))


def _one_server_twice(views: Views) -> Iterator[Problem]:
    """Refuse one process listed at two addresses; a server gets a new random run_id at every start."""
    for run_id, names in grouped((view.run_id, name) for name, view in views.items()).items():
        if run_id and len(names) > 1:
            message = (
                f"{shortened(names)} are the same server: one process answers at all of these addresses."
            )
            hint = "list each server only once; if there is a load balancer, use the servers' own addresses"
            yield _listed_twice("same-server", message, names[0], names[1], hint)


def _one_id_twice(views: Views) -> Iterator[Problem]:
    for node_id, names in grouped((view.id, name) for name, view in views.items()).items():
        # Keep one name per process, if its run_id is known: `same-server` covers a process listed twice.
        processes = list({views[name].run_id or name: name for name in reversed(names)}.values())[::-1]
        if len(processes) > 1:
            # The original is the server that has been running longer, or has more keys. The address that
            # other nodes list proves nothing, because they use the latest address that they saw for an ID.
            original = max(processes, key=lambda name: (views[name].uptime, views[name].keys))
            copies = [name for name in processes if name != original]
            loaded = any(views[name].keys for name in copies)
            renew = start_empty(copies) if loaded else f"run CLUSTER RESET HARD on {join_words(copies)}"
            message = (
                f"{shortened(processes)} have the same node ID {node_id}. This can happen when nodes.conf "
                "or a whole data directory is copied."
            )
            yield _listed_twice(
                "same-id", message, processes[0], processes[1], "rerun the same command", unless=renew
            )


def _old(topology: Topology, views: Views) -> Iterator[Problem]:
    """Refuse a non-default bus port before Redis 4.0, whose CLUSTER MEET does not accept a bus port."""
    for node in topology.nodes:
        view = views.get(node.name)
        if view and node.bus_port and node.bus_port != node.port + BUS_OFFSET and 0 < view.version.major < 4:
            server = f"{node.name} runs {view.kind} {view.version}"
            message = f"{server}, in which the bus port is always port + 10000."
            hint = "remove bus_port from the topology, or upgrade the server to 4.0 or later"
            yield refusal("bus-port-too-old", message, node.name, hint=hint)


def replication_refusals(
    primary_of: Mapping[str, str], views: Views, nodes: Iterable[Node] = ()
) -> tuple[Problem, ...]:
    """Return the problems that prevent replication: missing masterauth, versions or too few databases."""
    return (
        *(locked_out(primary_of, views, nodes) if _ask_for_passwords(views) else ()),
        *(cannot_follow(primary_of, views) if views.mixed else ()),
        *too_few_databases(primary_of, views),
    )


def _ask_for_passwords(views: Views) -> bool:
    return any(view.config.get("requirepass") == "set" for view in views.values())


def met_at_loopback(topology: Topology, meets: Iterable[Meet], views: Views) -> tuple[Problem, ...]:
    """Return a problem for each node that would be met at a loopback address in a multi-host cluster.

    A node that learns of 127.0.0.1 through gossip assumes that this means its own host.
    """
    hosts = {node.name: meeting_point(node, views[node.name])[0] for node in topology.nodes}
    remote = next((name for name, host in hosts.items() if not is_loopback_address(host)), None)
    if remote is None:
        return ()
    return tuple(
        refusal(
            "loopback-among-others",
            f"{meet.peer} would be introduced as {meet.host}, which only its own host can reach, but "
            f"{remote} is at {hosts[remote]}.",
            meet.peer,
            remote,
            "list it at an address that all nodes can reach, or set cluster-announce-ip and 'announce' "
            "for it",
        )
        for meet in meets
        if is_loopback_address(meet.host)
    )


def ids_of_away(
    topology: Topology, views: Views, away: Container[str], ip: Callable[[str], str]
) -> dict[str, str]:
    """Return the IDs of the nodes in `away`, found by their addresses in the other nodes' lists.

    `ip` returns a node's address, if its name resolves. Other nodes may still list a node at a former
    address. So if exactly one node and exactly one disconnected ID remain unmatched, they are paired up.
    """
    lines = _outsiders(views)
    id_at = {(peer.ip, peer.port): peer.id for peer in lines if peer.ip}
    ids: dict[str, str] = {}
    for node in topology.nodes:
        if node.name in away:
            node_id = next(filter(None, map(id_at.get, listed_at(node, ip(node.name)))), None)
            ids[node.name] = node_id or Unlisted(f"?{node.name}")  # no real ID looks like this
    free = {peer.id for peer in lines} - set(ids.values())
    unknown = [name for name, node_id in ids.items() if isinstance(node_id, Unlisted)]
    linked = any(peer.connected for peer in lines if peer.id in free)
    if len(free) == len(unknown) == 1 and not (linked or topology.retire):
        ids[unknown[0]] = free.pop()
    return ids


def know_only_members(views: Views, ids: Mapping[str, str]) -> bool:
    """Return whether the nodes in `views` list only each other and the nodes that are away.

    `ids` has the IDs of the nodes that are away, as returned by `ids_of_away`.
    """
    others = [peer for peer in _outsiders(views) if peer.id not in ids.values()]
    unknown = sum(isinstance(node_id, Unlisted) for node_id in ids.values())
    return len({peer.id for peer in others}) <= unknown and not any(peer.connected for peer in others)


def _outsiders(views: Views) -> list[Peer]:
    """Return all lines about nodes that are not in `views`."""
    return [line for lines in views.outside.values() for line in lines.values()]
