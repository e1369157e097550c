"""Decides the order in which the nodes of a live cluster are restarted, one at a time. Pure.

    each shard: its replicas → a failover → the former primary

If a primary has no replica, its slots are first moved to the other primaries. Each step is chosen from a new
look, so resuming a killed run needs no special handling. A node is done if it has started since a given time.
If no time is given, a node is done if it runs the newest version while some other node runs an older one.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

from clusterboot.base.addresses import BUS_PROTECTED_MODE
from clusterboot.base.command_lines import UP, call_line, call_lines
from clusterboot.base.slots import NO_SLOTS, Slots
from clusterboot.base.wording import join_few
from clusterboot.core.nodes.leftover_settings import barred_promotion_warning, is_barred
from clusterboot.core.nodes.masterauth import masterauth_refusals
from clusterboot.core.nodes.versions import needs_unprotected_bus
from clusterboot.core.nodes.views import View, Views, to_int
from clusterboot.core.plan.steps import Failover, Restart
from clusterboot.errors import Problem, refusal
from clusterboot.topology import Node, Role, Topology

Step = Restart | Failover


def restarted_nodes(
    views: Views, since: float | None, now: float, named: Collection[str] = ()
) -> frozenset[str]:
    """Return the nodes that need no restart, because they run the newest version and started after `since`.

    If `named` lists any nodes, only these nodes are considered. `since` and `now` are Unix times.

    Without `since`, the version alone decides, with two exceptions. Named nodes always need a restart, and so
    do all nodes if they run the same version.
    """
    candidates = named or views
    versions = {name: _version(views[name]) for name in candidates}
    newest = max(versions.values())
    upgraded = frozenset(name for name, version in versions.items() if version == newest)
    if since is not None:
        max_uptime = now - since
        # An uptime of -1 means that it is unknown. Such a node does not count as restarted.
        return frozenset(name for name in upgraded if 0 <= views[name].uptime <= max_uptime)
    all_run_same_version = len(upgraded) == len(versions)
    if named or all_run_same_version:
        return frozenset()
    return upgraded


def _version(view: View) -> tuple[bool, tuple[int, ...]]:
    # Upgrades go from Redis to Valkey, never the other way. So any Valkey (True) sorts after any Redis.
    is_valkey = view.kind == "valkey"
    return is_valkey, view.version


def upgrade_note(view: View) -> str:
    """Return a note on a setting that the node needs if its restart installs a newer server.

    Returns "" if no note is needed. The node's current value of BUS_PROTECTED_MODE is ignored, because older
    versions that have the setting use a different default.
    """
    if view.kind == "valkey" or needs_unprotected_bus(view) or view.config.get("tls-cluster") == "yes":
        return ""
    return f"if you are upgrading to Redis 8.12 or later, the config file needs '{BUS_PROTECTED_MODE} no'"


def plan_restarts(topology: Topology, views: Views, done: Collection[str]) -> tuple[Step, ...]:
    """Return all remaining steps, in order. The nodes in `done` need no restart.

    A shard whose primary is done comes first, because that shard is partly finished. Shards without replicas
    come next, because their keys have to move to other primaries. A primary that receives keys must not run
    an older version than the node that sends them.
    """
    positions = {node.name: index for index, node in enumerate(topology.nodes)}
    replicas_by_primary: dict[str, list[str]] = {view.name: [] for view in views.primaries}
    for name, view in views.items():
        if view.me.is_replica:
            primary = views.name_by_id.get(view.me.primary_id or "")
            if primary is None:
                primary = name  # its primary is not among the views, so it counts as a shard of its own
            replicas_by_primary.setdefault(primary, []).append(name)

    def shard_rank(primary: str) -> tuple[bool, bool, int]:
        replicas = replicas_by_primary[primary]
        position = min(positions[name] for name in (primary, *replicas))
        needs_restart = primary not in done
        has_replicas = bool(replicas)
        return needs_restart, has_replicas, position  # False sorts first

    steps: list[Step] = []
    for primary in sorted(replicas_by_primary, key=shard_rank):
        steps += _shard_steps(primary, replicas_by_primary[primary], views, done=done, barred=topology.barred)
    return tuple(steps)


def _shard_steps(
    primary: str, replicas: list[str], views: Views, done: Collection[str], barred: Collection[str]
) -> Iterator[Step]:
    yield from (Restart(name) for name in replicas if name not in done)
    # `primary` names a replica if that replica's own primary is not among the views.
    if primary in done or views[primary].me.is_replica:
        return
    has_slots = bool(views[primary].me.slots)
    if has_slots and replicas:
        successor = _successor(replicas, views, done=done, barred=barred)
        yield Failover(node=successor, peer=primary)
    yield Restart(primary, emptied=has_slots and not replicas)


def _successor(replicas: list[str], views: Views, done: Collection[str], barred: Collection[str]) -> str:
    """Return the replica to promote: one with the oldest version, and if possible not barred from elections.

    The version comes first, because an older replica cannot sync with a newer primary, unless only the patch
    level differs. A replica that has yet to restart counts as the newest, since the restart may upgrade it.

    `barred` has the nodes that were barred at the start of the run. Their current views may not show the bar,
    because a restart drops a bar that was set at runtime.
    """
    newest = max(_version(views[name]) for name in replicas)

    def rank(name: str) -> tuple[object, ...]:
        is_valkey, version = _version(views[name]) if name in done else newest
        major_and_minor = version[:2]
        has_bar = name in barred or is_barred(views[name])
        return is_valkey, major_and_minor, has_bar, version  # the lowest wins, compared in this order

    return min(replicas, key=rank)


def barred_warnings(steps: Iterable[Step], views: Views) -> Iterator[Problem]:
    """Yield a warning for each barred replica that replaces a primary that is not barred."""
    for step in steps:
        if not isinstance(step, Failover):
            continue
        if is_barred(views[step.node]) and not is_barred(views[step.peer]):
            commands = (call_line([step.peer], "CLUSTER FAILOVER"),)
            hint = "to hand the slots back once 'roll' has finished, run:"
            yield barred_promotion_warning(step.node).with_hint(hint, commands=commands)


def describe_step(step: Step) -> str:
    """Return a description of a step."""
    if isinstance(step, Failover):
        return f"{step.node} takes over from {step.peer}"
    return f"move all slots off {step.node}, then restart it" if step.emptied else f"restart {step.node}"


def with_emptied_primary(topology: Topology, views: Views, name: str | None) -> Topology:
    """Return a topology with the current roles, in which the primary `name` has no slots.

    If `name` is None, all primaries get the slots from the topology file again.
    """
    replicas = {replica for replica, view in views.items() if view.me.is_replica}
    # If the topology assigns slots to a node that is currently a replica, distribute all slots evenly.
    replica_has_slots = any(node.slots and node.name in replicas for node in topology.nodes)
    uses_slots_from_file = name is None and not replica_has_slots
    nodes = []
    for node in topology.nodes:
        role: Role = "replica" if node.name in replicas else "primary"
        primary = views.name_by_id.get(views[node.name].me.primary_id or "")
        slots: Slots | None = None
        if node.name == name:
            slots = NO_SLOTS
        elif uses_slots_from_file and role == "primary":
            slots = node.slots
        nodes.append(node._replace(role=role, replica_of=primary, slots=slots))
    # Unset the number of `primaries`. Otherwise `up` could change the nodes' roles to reach that number.
    return topology._replace(nodes=tuple(nodes), primaries=None)


def with_current_slots(topology: Topology, views: Views) -> Topology:
    """Return a topology with the current roles and slots."""
    with_current_roles = with_emptied_primary(topology, views, name=None)  # None empties no primary
    nodes = []
    for node in with_current_roles.nodes:
        if node.role == "replica":
            nodes.append(node)
        else:
            nodes.append(node._replace(slots=views[node.name].me.slots))
    return topology._replace(nodes=tuple(nodes), balance="slots")


def restart_refusals(
    steps: Collection[Step], views: Views, needed: Mapping[str, int], nodes: Iterable[Node] = ()
) -> Iterator[Problem]:
    """Yield a refusal wherever `steps` would keep clients from reading or writing keys.

    `needed` holds the number of replicas that each node needs to accept writes (min-replicas-to-write).
    `nodes` are the topology's nodes, which say where each password comes from.
    """
    primary_ids = {name: view.me.primary_id or view.id for name, view in views.items()}
    replica_counts = Counter(view.me.primary_id for view in views.values() if view.me.is_replica)
    affected_primary_ids = {primary_ids[step.node] for step in steps}
    blocked = []
    for name, least in needed.items():
        if primary_ids[name] not in affected_primary_ids:
            continue
        replica_count = replica_counts[primary_ids[name]]
        replicas_during_restart = replica_count - 1
        if replica_count > 0 and replicas_during_restart < least:
            blocked.append(name)
    if blocked:
        yield _writes_refusal(blocked, views)
    # After a failover, the former primary is a replica, and needs the password of its successor.
    successor_by_primary = {step.peer: step.node for step in steps if isinstance(step, Failover)}
    yield from masterauth_refusals(successor_by_primary, views, nodes)
    for step in steps:
        if isinstance(step, Restart) and step.emptied and len(views.primaries) == 1:
            yield refusal(
                "no-replica",
                f"{step.node} has no replica and no other primary can take its slots, so clients would get "
                "errors while it restarts.",
                step.node,
                hint=f"add a replica to the topology and run '{UP}', then run this command again",
            )


def _writes_refusal(blocked: Sequence[str], views: Views) -> Problem:
    """Return the refusal for min-replicas-to-write, with commands to turn the setting off and restore it."""
    names = join_few(blocked)
    setting = "min-replicas-to-write"
    message = f"{names} would reject writes while a replica restarts, because of min-replicas-to-write."
    problem = refusal("writes-would-stop", message, blocked[0])
    # The config files must change too. A restarted replica takes the value from its config file again, and
    # is then promoted.
    hint = f"for these restarts only, set {setting} to 0, both in any config file that sets it and at runtime"
    if not all(setting in views[name].config for name in blocked):  # CONFIG is denied, so `call` would fail
        return problem.with_hint(f"{hint}. Note its value first, and restore it afterward")
    everywhere = len(blocked) == len(views)
    zeros = {name: [f"CONFIG SET {setting} 0"] for name in blocked}
    lowering_lines = call_lines(zeros, all_nodes=everywhere)
    originals = {name: [f"CONFIG SET {setting} {to_int(views[name].config[setting])}"] for name in blocked}
    restoring_lines = call_lines(originals, all_nodes=everywhere)
    lines = (*lowering_lines, "rerun 'roll'. Afterward, restore the config files and run:", *restoring_lines)
    # All lines are shown to the user, but only the lowering lines are commands to run before the rerun.
    return problem.with_hint(f"{hint}:", commands=lowering_lines, extra_lines=lines)
