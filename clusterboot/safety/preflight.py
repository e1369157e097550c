"""Everything that forbids changing these nodes, found before the first change. Pure.

All checks run, so that a user sees all problems at once. None can be overridden. Ids that nodes list and the
topology does not have are refused, since MEET would bring them in. Members that do not answer get a way out.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from functools import partial

from clusterboot.addresses import BUS_OFFSET, is_loopback_address
from clusterboot.command_lines import REBALANCE
from clusterboot.errors import Exit, Kind, Problem, Urgency, refusal, warning
from clusterboot.nodes.addressing import contradictions, listed_at, meeting_point, unusable_announcements
from clusterboot.nodes.masterauth import locked_out, locked_out_after_failover
from clusterboot.nodes.versions import cannot_follow, cannot_meet
from clusterboot.nodes.views import Peer, View, Views, grouped, number
from clusterboot.plan.steps import Meet
from clusterboot.safety.held_copies import copies_held
from clusterboot.safety.unlisted_nodes import Unlisted, start_empty, strangers
from clusterboot.slots import Slots
from clusterboot.topology import Node, Topology
from clusterboot.wording import clause, join_words, shortened


def node_refusals(topology: Topology, views: Views, away: Iterable[str] = ()) -> tuple[Problem, ...]:
    """Return every problem of the nodes themselves; `away` are ids of the topology's nodes without a view."""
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
    """Return the `cluster-databases` that hints name: the largest among these nodes.

    Clients may write to a database that is still empty, so a lower value could need another restart. The keys
    show the least that is needed where CONFIG is refused.
    """
    settings = (
        max(number(view.config.get("cluster-databases", "")), view.last_database + 1) for view in views
    )
    return max(settings, default=1)


def too_few_databases(primary_of: Mapping[str, str], views: Views) -> Iterator[Problem]:
    """Yield the replicas, now or by `primary_of`, that lack a database in which others have keys.

    Such a replica writes these keys over those of the same name in another database, and calls its link up.
    Free nodes that lack it too are named as well: they may get such keys later.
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
                f"{clause(names, 'lacks')} database {last}, in which {holder} has keys: a replica without it "
                "mixes them up with others.",
                names[0],
                holder,
                unless=f"set 'cluster-databases {databases_needed(views.values())}' in the configuration of "
                f"{join_words(names)}, {first}and start each again",
            )


def warnings(views: Views, primary_of: Mapping[str, str], nodes: Iterable[Node] = ()) -> Iterator[Problem]:
    """Yield the warnings about nodes that may be changed all the same.

    `primary_of` says which node replicates which, or is to; `nodes` say where their passwords are.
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
        hint = "a replica must not be older than its primary; finish the upgrade soon"
        yield warning("mixed-versions", f"the nodes run different major versions: {versions}.", hint=hint)


def _info_refused(views: Views) -> Iterator[Problem]:
    if names := [name for name, view in views.items() if view.hides_info]:
        message = (
            f"{clause(names, 'does')} not answer INFO: clusterboot cannot check the version, the memory and "
            "keys outside of database 0, nor tell one server that is listed twice from a copied nodes.conf."
        )
        yield warning("info-refused", message, names[0], hint="allow INFO to the user if possible")


def _modules_differ(views: Views) -> Iterator[Problem]:
    modules_of = {name: view.modules for name, view in views.items() if not view.hides_info}
    for module in sorted(set().union(*modules_of.values())):
        versions = {name: modules[module] for name, modules in modules_of.items() if module in modules}
        newest = max(versions.values())
        if older := [name for name, version in versions.items() if version < newest]:
            message = (
                f"{clause(older, 'has')} an older version of the module {module} than other nodes: a replica "
                "ends if it gets data that its module cannot read."
            )
            upgrade = "finish the upgrade of the module soon, replicas first"
            yield warning("modules-differ", message, older[0], unless=upgrade)
        if without := [name for name in modules_of if name not in versions]:
            message = (
                f"{clause(without, 'lacks')} the module {module} of other nodes: a replica that gets its "
                "data ends, and its keys cannot move there."
            )
            load = "load the module on all nodes (loadmodule in their configuration), and start them again"
            yield warning("modules-differ", message, without[0], unless=load)


def _databases_differ(views: Views) -> Iterator[Problem]:
    databases = _databases(views)
    most = max(databases.values(), default=0)
    if names := [name for name, count in databases.items() if count < most]:
        message = (
            f"{clause(names, 'has')} fewer databases than other nodes: once clients use these, a replica "
            "without them mixes up keys."
        )
        hint = f"set 'cluster-databases {most}' in the configuration of all nodes"
        yield warning("databases-differ", message, names[0], hint=hint)


def _keys_unchecked(views: Views) -> Iterator[Problem]:
    if unchecked := {name: view.unchecked for name, view in views.items() if view.unchecked}:
        names = list(unchecked)
        message = (
            f"{shortened(names)} may have keys that the primary lacks, and loses them when it copies it: "
            f"{unchecked[names[0]]}"
        )
        hint = "allow the user of clusterboot to run CLUSTER COUNTKEYSINSLOT and CLUSTER GETKEYSINSLOT"
        yield warning("keys-unchecked", message, names[0], hint=hint)


def _not_saved(views: Views) -> Iterator[Problem]:
    # A node that refuses writes because of it is a reason, not a warning (`diagnosis.reasons`).
    if names := [name for name, view in views.items() if view.cannot_save and view.writable]:
        message = (
            f"the last save failed on {shortened(names)} (INFO persistence): the newest data may be in "
            "memory alone."
        )
        hint = "look at the log there: the cause is mostly a full disk or missing permissions"
        yield warning("not-saved", message, names[0], hint=hint)


def _slots_open(views: Views) -> Iterator[Problem]:
    # Replicas of Valkey also list the open slots of their primaries.
    if names := [view.name for view in views.primaries if view.me.moving]:
        message = (
            f"{clause(names, 'has')} slots that are being migrated or imported: "
            f"{shortened(_open_slots(views))}. They are being moved, or that was interrupted."
        )
        hint = f"wait until it is done; '{REBALANCE}' finishes what an interrupted run left"
        yield warning("slots-open", message, names[0], hint=hint, kind=Kind.FOR_REBALANCE)


def _open_slots(views: Views) -> list[str]:
    """Return the open slots as "12-14 from a to b", by the marks of both ends."""
    moves: dict[tuple[str, str], set[int]] = defaultdict(set)
    for view in views.primaries:
        for slot, other in view.me.migrating:
            moves[view.name, views.names.get(other, other)].add(slot)
        for slot, other in view.me.importing:
            moves[views.names.get(other, other), view.name].add(slot)
    return [
        f"{Slots.from_numbers(slots).short} from {source} to {target}"
        for (source, target), slots in moves.items()
    ]


def stale_marks_left(marks: Mapping[str, Slots]) -> Iterator[Problem]:
    """Yield a warning of replicas with marks that their primaries do not have (`open_slots.stale_marks`)."""
    if marks:
        which = shortened([f"{slots.named} on {name}" for name, slots in marks.items()])
        message = (
            f"replicas still mark slots as half moved, and their primaries do not: {which}. If such a "
            "replica takes over, it can send clients to the wrong node."
        )
        hint = f"run '{REBALANCE}': it clears these marks"
        yield warning("slots-open", message, next(iter(marks)), hint=hint, kind=Kind.FOR_REBALANCE)


# What the others say of a node that is listed twice follows from that.
_listed_twice = partial(refusal, urgency=Urgency.CLONE, replaces=frozenset({Exit.NOT_READY}))


def _one_server_twice(views: Views) -> Iterator[Problem]:
    """Refuse one process at two addresses: each start of a server has a new random run_id."""
    for run_id, names in grouped((view.run_id, name) for name, view in views.items()).items():
        if run_id and len(names) > 1:
            message = (
                f"{shortened(names)} are the same server: one process answers at all of these addresses."
            )
            hint = "list every server once; behind a load balancer use the servers' own addresses"
            yield _listed_twice("same-server", message, names[0], names[1], hint)


def _one_id_twice(views: Views) -> Iterator[Problem]:
    for node_id, names in grouped((view.id, name) for name, view in views.items()).items():
        # One name for each process, where it is known: `same-server` is about one process twice.
        processes = list({views[name].run_id or name: name for name in reversed(names)}.values())[::-1]
        if len(processes) > 1:
            # The original has been running for longer, or has more keys. Its address shows nothing: the other
            # nodes take the latest one for an id.
            original = max(processes, key=lambda name: (views[name].uptime, views[name].keys))
            copies = [name for name in processes if name != original]
            loaded = any(views[name].keys for name in copies)
            renew = start_empty(copies) if loaded else f"run CLUSTER RESET HARD on {join_words(copies)}"
            message = (
                f"{shortened(processes)} have the same node id {node_id}, as after copying nodes.conf or a "
                "whole data folder."
            )
            yield _listed_twice(
                "same-id", message, processes[0], processes[1], "run this again", unless=renew
            )


def _old(topology: Topology, views: Views) -> Iterator[Problem]:
    """Refuse a bus port other than the default before Redis 4.0, where CLUSTER MEET does not take any."""
    for node in topology.nodes:
        view = views.get(node.name)
        if view and node.bus_port and node.bus_port != node.port + BUS_OFFSET and 0 < view.version.major < 4:
            server = f"{node.name} runs {view.kind} {view.version}"
            message = f"{server}, which has no other bus port than port + 10000."
            hint = "take bus_port out of the topology or upgrade the server to 4.0 or later"
            yield refusal("bus-port-too-old", message, node.name, hint=hint)


def replication_refusals(
    primary_of: Mapping[str, str], views: Views, nodes: Iterable[Node] = ()
) -> tuple[Problem, ...]:
    """Return what keeps replicas from their primaries: a missing masterauth, versions, databases."""
    return (
        *(locked_out(primary_of, views, nodes) if _ask_for_passwords(views) else ()),
        *(cannot_follow(primary_of, views) if views.mixed else ()),
        *too_few_databases(primary_of, views),
    )


def _ask_for_passwords(views: Views) -> bool:
    return any(view.config.get("requirepass") == "set" for view in views.values())


def met_at_loopback(topology: Topology, meets: Iterable[Meet], views: Views) -> tuple[Problem, ...]:
    """Return a problem for every node to be met at a loopback address though others have real ones.

    A node that hears of 127.0.0.1 by gossip takes it for its own host.
    """
    hosts = {node.name: meeting_point(node, views[node.name])[0] for node in topology.nodes}
    remote = next((name for name, host in hosts.items() if not is_loopback_address(host)), None)
    if remote is None:
        return ()
    return tuple(
        refusal(
            "loopback-among-others",
            f"{meet.peer} would be met at {meet.host}, which only its own host reaches; "
            f"{remote} is at {hosts[remote]}.",
            meet.peer,
            remote,
            "list it by an address that all nodes reach, or give it cluster-announce-ip and 'announce'",
        )
        for meet in meets
        if is_loopback_address(meet.host)
    )


def ids_of_away(
    topology: Topology, views: Views, away: Container[str], ip: Callable[[str], str]
) -> dict[str, str]:
    """Return the ids of the nodes in `away`, as the others list them at their addresses.

    `ip` returns the address of a node, as far as its name has one. A single id without a node and without a
    link belongs to the single node without an id: the others may have it at a former address.
    """
    lines = _outsiders(views)
    id_at = {(peer.ip, peer.port): peer.id for peer in lines if peer.ip}
    ids: dict[str, str] = {}
    for node in topology.nodes:
        if node.name in away:
            node_id = next(filter(None, map(id_at.get, listed_at(node, ip(node.name)))), None)
            ids[node.name] = node_id or Unlisted(f"?{node.name}")  # no id looks like this
    free = {peer.id for peer in lines} - set(ids.values())
    unknown = [name for name, node_id in ids.items() if isinstance(node_id, Unlisted)]
    linked = any(peer.connected for peer in lines if peer.id in free)
    if len(free) == len(unknown) == 1 and not (linked or topology.retire):
        ids[unknown[0]] = free.pop()
    return ids


def know_only_members(views: Views, ids: Mapping[str, str]) -> bool:
    """Return whether the nodes in `views` list only each other and the nodes that are away.

    `ids` are those of the nodes that are away, as `ids_of_away` returns them.
    """
    others = [peer for peer in _outsiders(views) if peer.id not in ids.values()]
    unknown = sum(isinstance(node_id, Unlisted) for node_id in ids.values())
    return len({peer.id for peer in others}) <= unknown and not any(peer.connected for peer in others)


def _outsiders(views: Views) -> list[Peer]:
    """Return all lines about nodes that are not in `views`."""
    return [line for lines in views.outside.values() for line in lines.values()]
