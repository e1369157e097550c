"""Rules that explain why a cluster cannot be changed to match its topology. Pure.

Refusals that follow from the nodes alone, whatever the topology says, are in `safety/preflight`. The rules
here do not apply to fresh nodes, or while a node does not answer. With `slots: none`, only the rules in
`_FOR_A_MEET` apply.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator

from clusterboot.base.command_lines import REBALANCE, TAKEOVER, call
from clusterboot.base.slots import NONE, union
from clusterboot.base.wording import agree, count, join_words, shortened
from clusterboot.errors import Problem, refusal
from clusterboot.goal.primaries import one_more_primary, primaries_key
from clusterboot.goal.situation import Situation
from clusterboot.nodes.views import grouped, number
from clusterboot.plan.contents import load_not_counted, load_word
from clusterboot.plan.placement import called_primaries
from clusterboot.plan.steps import connected_groups
from clusterboot.safety.separate_clusters import outranked_owners, split_refusals


def topology_refusals(situation: Situation) -> tuple[tuple[Problem, ...], frozenset[Problem]]:
    """Return all refusals, and the subset that a second look has to confirm.

    A failover can briefly trigger that subset, because nodes are not read at the same moment and may stall.
    """
    rules = _FOR_A_MEET if situation.topology.slots == "none" else _RULES
    problems = {rule: tuple(rule(situation)) for rule in rules}
    doubtful = frozenset(problem for rule in _DOUBTFUL for problem in problems.get(rule, ()))
    return tuple(problem for of_rule in problems.values() for problem in of_rule), doubtful


def _separate_clusters(situation: Situation) -> Iterator[Problem]:
    topology, views, fresh = situation.topology, situation.views, situation.from_file
    yield from split_refusals(topology, views, fresh, rebalance=situation.rebalance)


def _outranked_owners(situation: Situation) -> Iterator[Problem]:
    if situation.rebalance:
        yield from outranked_owners(situation.views)


def _orphaned_replicas(situation: Situation) -> Iterator[Problem]:
    """Refuse replicas without a primary. If they replicate each other, promoting one of them is enough."""
    views, orphans = situation.views, situation.orphans
    if orphans:
        name = max(orphans, key=lambda name: views[name].keys)
        primary, keys = orphans[name], views[name].keys
        message = f"{name} is a replica but has no known primary."
        if primary:
            message = f"{name} replicates {primary}, but no node in that chain is a primary."
        hint = f"{'promote' if keys else 'reset'} {name}, which has {count(keys, 'key')}:"
        commands = (call([name], TAKEOVER if keys else "CLUSTER RESET HARD"), REBALANCE)
        yield refusal("replica-without-primary", message, name, primary, hint, commands=commands)


def _importing_replicas(situation: Situation) -> Iterator[Problem]:
    """Refuse to make a replica of a node that is importing its first slots, because it may have keys."""
    for name, view in situation.views.items():
        spot = situation.target.spots[name]
        if view.me.moving and not view.me.replica and spot.role == "replica":
            message = (
                f"{name} would become a replica of {spot.primary}, but it is importing slots. A move is "
                "in progress or was interrupted."
            )
            hint = f"wait for the move to finish; if it was interrupted, '{REBALANCE}' completes it"
            yield refusal("resharding", message, name, spot.primary, hint)


def _slots_held(situation: Situation) -> Iterator[Problem]:
    """Refuse to assign slots to a node that still lists a former owner for them.

    Nodes announce only the slots that they own. So if the owner runs DELSLOTS, other nodes never learn of it.
    They reject ADDSLOTS (`Slot N is already busy`) until they also get a DELSLOTS. This rule does not apply
    to --rebalance, which assigns the slots to the node that has their keys.
    """
    if situation.rebalance:
        return
    views = situation.views
    # Nodes are not read at the same moment, so a moving slot may briefly appear to have no owner.
    moving = union(view.me.marked for view in views.values())
    for name, view in views.items():
        missing = situation.target.spots[name].slots - view.me.slots
        for peer in view.peers if missing else ():
            owner = views.names.get(peer.id)
            if peer.myself or owner is None:
                continue  # preflight refuses nodes outside the topology
            held = (peer.slots & missing) - views[owner].me.slots - moving
            if held:
                believers = [other for other, line in views.lines_about(peer.id).items() if line.slots & held]
                clear = f"clear them with CLUSTER DELSLOTS on {join_words(believers)}, then retry"
                # Suggest the former owner only if it does not list the slots under another node. If it does,
                # it also rejects them as busy.
                if not any(line.slots & held for line in views[owner].peers):
                    clear = f"assign them to {owner} again with CLUSTER ADDSLOTS, or {clear}"
                message = (
                    f"{name} should own {held.named}, but would reject them as busy. It still lists them "
                    f"under {owner}, which no longer owns them (compare CLUSTER NODES on both)."
                )
                yield refusal("slots-held", message, name, owner, clear)


def _keys_without_slots(situation: Situation) -> Iterator[Problem]:
    views = situation.views
    served = any(peer.slots for peer in views.lines)
    if served and situation.rebalance:
        return  # once all nodes have met, the keys are moved to the slot owners or compared with theirs
    for name, view in views.items():
        if not view.keys or view.me.slots or view.me.replica or view.me.moving:
            continue
        hint = f"run '{REBALANCE}' with this topology to merge its keys into the cluster"
        unless = None
        if not served:
            # The node claims the slots when it loads the keys (verifyClusterConfigWithData).
            unless = f"run SAVE on {name} and restart it, so that it claims the slots of its keys"
            hint = "rerun the same command; or, instead of restarting the node, remove it from 'nodes'"
        keys = count(view.keys, "key")
        message = f"{name} has {keys} but owns no slots, so its keys would be lost or unreachable."
        yield refusal(
            "keys-without-slots",
            message,
            name,
            hint=hint,
            unless=unless,
            commands=(REBALANCE,) if served else (),
        )


def _load_not_told(situation: Situation) -> Iterator[Problem]:
    if situation.rebalance and situation.topology.balance == "load" and not situation.measured:
        owners = (view for view in situation.views.primaries if view.me.slots)
        yield from (load_not_counted(view) for view in owners if not load_word(view))


def _role_out_of_reach(situation: Situation) -> Iterator[Problem]:
    """Refuse replicas that the topology lists as primaries if there is no primary that they can replace."""
    called = called_primaries(situation.topology.staying) if situation.rebalance else ()
    for name in situation.future.placement.primary_of:
        if name in called and name in situation.pins:
            primary = situation.pins[name].primary
            message = (
                f"{name} is listed as a primary in the topology, but is a replica of {primary}. There is no "
                "primary that it could replace."
            )
            hint = f"{one_more_primary(situation.topology.staying, situation.kept)}, then rerun the same "
            hint += "command; or change its role in the topology"
            yield refusal("role-out-of-reach", message, name, primary, hint)


def _failing_members(situation: Situation) -> Iterator[Problem]:
    views = situation.views
    # Members that have lost each other's addresses flag each other until the run's MEETs, which come first.
    if not situation.stages or len(connected_groups(views)) > len(connected_groups(views, connected=False)):
        return
    lines = ((view.name, peer) for view in views.values() for peer in view.peers if peer.id in views.names)
    failing = grouped((views.names[peer.id], name) for name, peer in lines if peer.flags & {"fail", "fail?"})
    for name, tellers in failing.items():
        message = (
            f"{shortened(tellers)} {agree('reports', tellers)} {name} as failing. Nothing is moved while a "
            "member may be down."
        )
        hint = "wait until it recovers, or list it under 'retire' if it is gone, then rerun the same command"
        yield refusal("member-failing", message, tellers[0], name, hint)


def _too_many_leave(situation: Situation) -> Iterator[Problem]:
    topology, emptied = situation.topology, situation.future.emptied
    owners = [name for name, pin in situation.pins.items() if pin.slots]
    leaving = [name for name in owners if name in topology.leaving | emptied]
    too_many = len(leaving) - len(owners) // 2
    # With `primaries`, the topology says what remains, and each stage drains at most half of the primaries.
    if not situation.stages or too_many <= 0 or topology.primaries:
        return
    what = "leave or become replicas"
    hint = f"set {primaries_key(topology.staying, situation.end.spots)} to drain them in stages"
    if emptied <= topology.leaving:
        what, later = "leave", join_words(leaving[-too_many:])
        two_runs = f"use two runs, and in the first, list {later} under 'nodes' instead of 'retire'"
        hint = f"{two_runs}; or {hint}"
    serving = count(len(owners), "primary that serves", "primaries that serve")
    message = f"{shortened(leaving)} would {what}. That is more than half of the {serving} slots."
    yield refusal("retire-too-many", message, leaving[0], hint=hint)


def _too_few_replicas_left(situation: Situation) -> Iterator[Problem]:
    topology, placement = situation.topology, situation.future.placement
    have = Counter(placement.primary_of.values())
    primaries = [name for name, spot in placement.spots.items() if spot.role == "primary"]
    few = [name for name in primaries if have[name] < topology.replicas]
    if situation.stages and topology.leaving and few:
        lacks = [f"{name} would have {have[name] or 'none'} of {topology.replicas}" for name in few]
        hint = "add nodes, or lower 'replicas' in the topology"
        if topology.primaries:
            hint = "add nodes, or lower 'primaries' or 'replicas' in the topology"
        elif len(placement.spots) >= 3 * (1 + topology.replicas):
            hint = f"set 'role: replica' on one of the remaining primaries; or {hint}"
        message = f"without the retiring nodes, there would be too few replicas: {shortened(lacks)}."
        yield refusal("retire-too-few-left", message, few[0], hint=hint)


def _writes_would_stop(situation: Situation) -> Iterator[Problem]:
    """Refuse stages that would leave a slot owner with fewer replicas than its min-replicas-to-write."""
    future, pins, views = situation.future, situation.pins, situation.views
    at_end = Counter(future.placement.primary_of.values())
    # Replicas are promoted first, and only then do other replicas join their former shards.
    staying = Counter(pin.primary for name, pin in pins.items() if name not in future.promoted)
    remaining = {pins[name].primary: staying[pins[name].primary] for name in future.promoted}
    fewest = {
        node.name: min(at_end[node.name], remaining.get(node.name, at_end[node.name]))
        for node in situation.topology.staying.nodes
        if situation.stages and node.slots != NONE and future.placement.spots[node.name].role == "primary"
    }
    needed = {name: number(view.config.get("min-replicas-to-write", "")) for name, view in views.items()}
    # A primary that already rejects writes is reported as a reason why the cluster is not Ready.
    if blocked := [name for name in fewest if fewest[name] < needed[name] and not views[name].lacks_replicas]:
        least = min(fewest[name] for name in blocked)
        # Include replicas, because any of them may be promoted.
        stricter = [name for name in views if needed[name] > least]
        yield refusal(
            "writes-would-stop",
            f"{shortened(blocked)} would drop below min-replicas-to-write and reject all writes.",
            blocked[0],
            hint=f"lower min-replicas-to-write to {least}, and make the same change in the config files",
            commands=(call(stricter, f"CONFIG SET min-replicas-to-write {least}"), REBALANCE),
            unless="if every write has to reach a replica, add nodes to the topology instead, and stop here",
        )


Rule = Callable[[Situation], Iterator[Problem]]
_FOR_A_MEET: tuple[Rule, ...] = (_separate_clusters, _outranked_owners)
_RULES: tuple[Rule, ...] = (
    *_FOR_A_MEET,
    _orphaned_replicas,
    _importing_replicas,
    _slots_held,
    _keys_without_slots,
    _load_not_told,
    _role_out_of_reach,
    _failing_members,
    _too_many_leave,
    _too_few_replicas_left,
    _writes_would_stop,
)
# Problems from these rules count only if a second look confirms them.
_DOUBTFUL: tuple[Rule, ...] = (_outranked_owners, _orphaned_replicas, _slots_held, _failing_members)
