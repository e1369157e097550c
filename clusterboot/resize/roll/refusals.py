"""The reasons not to restart nodes. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

from clusterboot.base.command_lines import REBALANCE, UP, call_lines
from clusterboot.base.wording import join_few, join_words
from clusterboot.core.goal.situation import root_primary
from clusterboot.core.nodes.known_bugs import REJECTS_OWN_NODES_CONF
from clusterboot.core.nodes.masterauth import masterauth_refusals, primary_by_replica
from clusterboot.core.nodes.versions import server_title
from clusterboot.core.nodes.views import Views, to_int
from clusterboot.core.plan.steps import Failover, Restart
from clusterboot.errors import Problem, refusal
from clusterboot.resize.roll.restart_order import Step, without_repeated_groups
from clusterboot.topology import Node

# Older versions send no shard ID, so newer ones make one up for each such node.
_SHARD_IDS_SINCE = (7, 2)


def required_replicas(views: Views) -> dict[str, int]:
    """Return the number of replicas that each node needs to accept writes."""
    return {name: view.required_replicas for name, view in views.items()}


def restart_refusals(
    steps: Collection[Step], views: Views, needed: Mapping[str, int], nodes: Iterable[Node] = ()
) -> Iterator[Problem]:
    """Yield a refusal wherever `steps` would keep clients from reading or writing keys.

    `needed` holds the number of replicas that each node needs to accept writes (min-replicas-to-write).
    `nodes` are the topology's nodes, which say where each password comes from.
    """
    restarts = [step for step in without_repeated_groups(steps) if isinstance(step, Restart)]
    yield from _whole_shard_refusals(restarts, views)
    blocked = _without_enough_replicas(restarts, views, needed)
    if blocked:
        yield _writes_refusal(blocked, views)
    # After a failover, the former primary is a replica, and needs the password of its successor.
    successor_by_primary = {step.peer: step.node for step in steps if isinstance(step, Failover)}
    yield from masterauth_refusals(successor_by_primary, views, nodes)
    for step in restarts:
        if step.emptied and len(views.primaries) == 1:
            yield refusal(
                "no-replica",
                f"{step.node} has no replica and no other primary can take its slots, so clients would get "
                "errors while it restarts.",
                step.node,
                hint=f"add a replica to the topology and run '{UP}', then rerun the same command",
            )


def _whole_shard_refusals(restarts: Iterable[Restart], views: Views) -> Iterator[Problem]:
    for step in restarts:
        owners = [view for view in views.only(step.group).values() if view.me.slots]
        stranded = [view.name for view in owners if views.shard_of(view).issubset(step.group)]
        if not stranded:
            continue
        primary = stranded[0]
        message = (
            f"the command restarts {join_few(step.group)} together, and the primary {primary} has no replica "
            "elsewhere that could take over."
        )
        hint = "restart one server at a time, with {host} and {port} in the command; or give the primary and "
        hint += f"a replica on another host the same 'shard' in the topology, and run '{REBALANCE}'"
        yield refusal("shard-restarts-together", message, primary, hint=hint)
        return


def _without_enough_replicas(
    restarts: Iterable[Restart], views: Views, needed: Mapping[str, int]
) -> list[str]:
    """Return the nodes that would reject writes during one of the restarts if they were the primary."""
    # Just after a failover, a replica may still follow the former primary.
    primary_of = primary_by_replica(views)
    shard_by_node = {name: root_primary(name, primary_of) for name in views}
    replica_counts = Counter(shard_by_node[name] for name in primary_of)
    most_away: Counter[str] = Counter()  # by shard, the most nodes that restart at once
    for step in restarts:
        most_away |= Counter(shard_by_node[name] for name in step.nodes)
    blocked = []
    for name, least in needed.items():
        shard = shard_by_node[name]
        replicas_left = replica_counts[shard] - most_away[shard]  # negative if the whole shard restarts
        if most_away[shard] and 0 <= replicas_left < least:
            blocked.append(name)
    return blocked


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
    originals = {name: [f"CONFIG SET {setting} {to_int(views[name].config[setting]):d}"] for name in blocked}
    restoring_lines = call_lines(originals, all_nodes=everywhere)
    lines = (*lowering_lines, "after the roll, restore the config files and run:", *restoring_lines)
    # All lines are shown to the user, but only the lowering lines are commands to run before the rerun.
    return problem.with_hint(
        f"{hint}, then rerun the same command:", commands=lowering_lines, extra_lines=lines
    )


def nodes_conf_refusals(steps: Iterable[Step], views: Views) -> Iterator[Problem]:
    """Yield a refusal if `steps` would stop a node that cannot start again in a half upgraded cluster."""
    older = [view for view in views.values() if view.version.major and view.version < _SHARD_IDS_SINCE]
    has_replicas = len(views.primaries) < len(views)
    if not older or not has_replicas:
        return
    for step in steps:
        if not isinstance(step, Restart):
            continue
        for view in views.only(step.nodes).values():
            if not REJECTS_OWN_NODES_CONF.affects(view):
                continue
            message = (
                f"{view.name} may not start again, because {server_title(view)} rejects its own nodes.conf "
                f"while other nodes run {server_title(older[0])}."
            )
            hint = f"first upgrade {join_words([other.name for other in older])}: run 'roll' with --node for "
            hint += "each, and with {host} and {port} in the command"
            yield refusal("cannot-restart", message, view.name, peer=older[0].name, hint=hint)
            return


def ephemeral_refusals(steps: Iterable[Step]) -> Iterator[Problem]:
    """Yield a refusal if a node that will lose its ID is not going to be a replica, and so cannot rejoin."""
    for step in steps:
        if isinstance(step, Restart) and step.emptied:
            message = f"{step.node} has no replica, so it could not rejoin after losing its disk."
            hint = f"add replicas to the topology and run '{UP}', then rerun the same command"
            yield refusal("no-replica", message, step.node, hint=hint)
            return
