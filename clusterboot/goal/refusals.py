"""Why a cluster cannot be changed into what its file describes: a list of rules. Pure.

What the nodes themselves make impossible, whatever the file wants, is in `safety/preflight`. The rules here
do not apply to fresh nodes, nor while a node is away; with `slots: none` only those for a MEET do.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator

from clusterboot.command_lines import REBALANCE, TAKEOVER, call
from clusterboot.errors import Problem, refusal
from clusterboot.goal.primaries import one_more_primary, primaries_key
from clusterboot.goal.situation import Situation
from clusterboot.nodes.views import grouped, number
from clusterboot.plan.contents import load_not_counted, load_word
from clusterboot.plan.placement import called_primaries
from clusterboot.safety.separate_clusters import outranked_owners, split_refusals
from clusterboot.slots import NONE, union
from clusterboot.wording import agree, count, join_words, shortened


def topology_refusals(situation: Situation) -> tuple[tuple[Problem, ...], frozenset[Problem]]:
    """Return everything that forbids to go on, and what of it a second look has to confirm.

    A failover resembles that for a moment: nodes are not read at the same time, and may stall.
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
    """Refuse replicas without a primary; where they replicate each other, one that takes over is enough."""
    views, orphans = situation.views, situation.orphans
    if orphans:
        name = max(orphans, key=lambda name: views[name].keys)
        primary, keys = orphans[name], views[name].keys
        message = f"{name} is a replica and knows no primary."
        if primary:
            message = f"{name} replicates {primary}, but no node in that chain is a primary."
        hint = f"{'promote' if keys else 'reset'} {name}, which has {count(keys, 'key')}:"
        commands = (call([name], TAKEOVER if keys else "CLUSTER RESET HARD"), REBALANCE)
        yield refusal("replica-without-primary", message, name, primary, hint, commands=commands)


def _importing_replicas(situation: Situation) -> Iterator[Problem]:
    """Refuse to attach nodes that import their first slots: they become primaries, and may have keys."""
    for name, view in situation.views.items():
        spot = situation.target.spots[name]
        if view.me.moving and not view.me.replica and spot.role == "replica":
            message = (
                f"{name} is importing slots, and would become a replica of {spot.primary}: a reshard is "
                "under way or was interrupted."
            )
            hint = f"wait until it is done; '{REBALANCE}' finishes what an interrupted run left"
            yield refusal("resharding", message, name, spot.primary, hint)


def _slots_held(situation: Situation) -> Iterator[Problem]:
    """Refuse to assign slots that their new node lists as those of another one, which no longer serves them.

    Nodes only say what they serve: others do not learn of a DELSLOTS on the owner, and refuse ADDSLOTS (`Slot
    N is already busy`) until they get a DELSLOTS too. With --rebalance, the node that has the keys gets them.
    """
    if situation.rebalance:
        return
    views = situation.views
    # Nodes are not read at the same moment: a slot on its way may have no owner for a moment.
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
                clear = f"clear them with CLUSTER DELSLOTS on {join_words(believers)}; then run this again"
                # The owner refuses them as busy too where it lists them as those of another node.
                if not any(line.slots & held for line in views[owner].peers):
                    clear = f"assign them to {owner} again with CLUSTER ADDSLOTS, or {clear}"
                message = (
                    f"{name} is to serve the {held.named}, but lists them as those of {owner}, which no "
                    f"longer serves them (CLUSTER NODES of both): {name} would refuse them as busy."
                )
                yield refusal("slots-held", message, name, owner, clear)


def _keys_without_slots(situation: Situation) -> Iterator[Problem]:
    views = situation.views
    served = any(peer.slots for peer in views.lines)
    if served and situation.rebalance:
        return  # the keys are brought to the owners, or compared with theirs, once all know each other
    for name, view in views.items():
        if not view.keys or view.me.slots or view.me.replica or view.me.moving:
            continue
        hint = f"run '{REBALANCE}' with this topology: it keeps all keys, and deletes copies"
        unless = None
        if not served:
            # It claims them when it loads the keys (verifyClusterConfigWithData).
            unless = f"run SAVE on {name} and start it again, so that it serves the slots of its keys"
            hint = "run this again; or take it out of 'nodes' instead"
        keys = count(view.keys, "key")
        message = f"{name} holds {keys} but owns no slots: its keys would be lost or unreachable."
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
    """Refuse the role of replicas that the file calls primaries, where they can succeed no primary."""
    called = called_primaries(situation.topology.staying) if situation.rebalance else ()
    for name in situation.future.placement.primary_of:
        if name in called and name in situation.pins:
            primary = situation.pins[name].primary
            message = (
                f"{name} is a primary in the topology, but a replica of {primary} now, and there is no "
                "primary that it could replace."
            )
            hint = f"{one_more_primary(situation.topology.staying, situation.kept)}, then run this again; or "
            hint += "change its role in the topology"
            yield refusal("role-out-of-reach", message, name, primary, hint)


def _failing_members(situation: Situation) -> Iterator[Problem]:
    if not situation.stages:
        return
    views = situation.views
    lines = ((view.name, peer) for view in views.values() for peer in view.peers if peer.id in views.names)
    failing = grouped((views.names[peer.id], name) for name, peer in lines if peer.flags & {"fail", "fail?"})
    for name, tellers in failing.items():
        message = (
            f"{shortened(tellers)} {agree('finds', tellers)} {name} failing: nothing is moved while a member "
            "is in doubt."
        )
        hint = "wait until it is well again, or list it under 'retire' if it is gone; then run this again"
        yield refusal("member-failing", message, tellers[0], name, hint)


def _too_many_leave(situation: Situation) -> Iterator[Problem]:
    topology, emptied = situation.topology, situation.future.emptied
    owners = [name for name, pin in situation.pins.items() if pin.slots]
    leaving = [name for name in owners if name in topology.leaving | emptied]
    too_many = len(leaving) - len(owners) // 2
    # With `primaries` the file says what remains, and the stages drain at most half of them at once.
    if not situation.stages or too_many <= 0 or topology.primaries:
        return
    what = "leave or become replicas"
    hint = f"set {primaries_key(topology.staying, situation.end.spots)} to drain them in stages"
    if emptied <= topology.leaving:
        what, later = "leave", join_words(leaving[-too_many:])
        two_runs = f"for this run list {later} under 'nodes' and not under 'retire', then retire the rest"
        hint = f"{two_runs}; or {hint}"
    serving = count(len(owners), "primary that serves", "primaries that serve")
    message = f"{shortened(leaving)} are to {what}, which are more than half of the {serving} slots."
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
            hint = f"write 'role: replica' for a primary that stays; or {hint}"
        message = f"without the nodes that are to leave there are too few replicas: {shortened(lacks)}."
        yield refusal("retire-too-few-left", message, few[0], hint=hint)


def _writes_would_stop(situation: Situation) -> Iterator[Problem]:
    """Refuse stages that leave a primary with slots with fewer replicas than its min-replicas-to-write."""
    future, pins, views = situation.future, situation.pins, situation.views
    at_end = Counter(future.placement.primary_of.values())
    # Replicas become primaries first, and only then do others come to their shards.
    staying = Counter(pin.primary for name, pin in pins.items() if name not in future.promoted)
    remaining = {pins[name].primary: staying[pins[name].primary] for name in future.promoted}
    fewest = {
        node.name: min(at_end[node.name], remaining.get(node.name, at_end[node.name]))
        for node in situation.topology.staying.nodes
        if situation.stages and node.slots != NONE and future.placement.spots[node.name].role == "primary"
    }
    needed = {name: number(view.config.get("min-replicas-to-write", "")) for name, view in views.items()}
    # A primary that refuses writes already is a reason why the cluster is not Ready.
    if blocked := [name for name in fewest if fewest[name] < needed[name] and not views[name].lacks_replicas]:
        least = min(fewest[name] for name in blocked)
        # Replicas too: any of them may be promoted.
        stricter = [name for name in views if needed[name] > least]
        yield refusal(
            "writes-would-stop",
            f"{shortened(blocked)} would refuse all writes, with fewer replicas than min-replicas-to-write.",
            blocked[0],
            hint=f"lower min-replicas-to-write to {least}, also in the configuration files",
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
# What these rules find counts only if a second look finds it again.
_DOUBTFUL: tuple[Rule, ...] = (_outranked_owners, _orphaned_replicas, _slots_held, _failing_members)
