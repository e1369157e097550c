"""Rules that explain why a cluster cannot be changed to match its topology. Pure.

Some refusals follow from the nodes alone, whatever the topology says. Those are in `safety/preflight`. The
rules here are skipped if all nodes are fresh and `retire` is empty. They are also skipped while a node does
not answer. With `slots: none`, only the rules in `_MEET_RULES` apply.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator

from clusterboot.base.command_lines import REBALANCE, TAKEOVER, call_line, config_set_lines
from clusterboot.base.slots import NO_SLOTS, Slots
from clusterboot.base.wording import count_of, join_few, join_words, with_verb
from clusterboot.core.goal.primaries import (
    more_primaries_hint,
    primaries_key_text,
    primaries_value,
)
from clusterboot.core.goal.situation import Situation
from clusterboot.core.nodes.views import View, Views, to_int
from clusterboot.core.plan.contents import no_stats_refusal, stats_on_value
from clusterboot.core.plan.named_shards import with_fresh_shard_roles
from clusterboot.core.plan.open_slots import open_slots
from clusterboot.core.plan.placement import declared_primaries
from clusterboot.core.plan.primary_spread import MIN_PRIMARIES
from clusterboot.core.plan.steps import connected_groups
from clusterboot.core.safety.fence import fenced_problem, is_fenced
from clusterboot.core.safety.separate_clusters import join_refusals, outranked_owner_refusals
from clusterboot.errors import SKIP_REST, Lasting, Problem, refusal
from clusterboot.topology import Topology

# Since this version, a node accepts any new owner of a slot whose former owner has stopped claiming it.
_NOTICES_DROPPED_SLOTS_SINCE = (7, 0, 13)


def topology_refusals(situation: Situation) -> tuple[tuple[Problem, ...], frozenset[Problem]]:
    """Return all refusals, and the subset that a second look has to confirm.

    A normal failover can briefly cause the refusals in that subset, because the nodes are not all read at the
    same moment, and a node may stall.
    """
    rules = _MEET_RULES if situation.topology.slots == "none" else _RULES
    problems: list[Problem] = []
    unconfirmed: set[Problem] = set()
    for rule in rules:
        for problem in rule(situation):
            problems.append(problem)
            if rule in _RULES_TO_CONFIRM:
                unconfirmed.add(problem)
    return tuple(problems), frozenset(unconfirmed)


def _separate_clusters(situation: Situation) -> Iterator[Problem]:
    topology = situation.topology
    yield from join_refusals(topology, situation.views, situation.fresh, rebalance=situation.rebalance)


def _outranked_owners(situation: Situation) -> Iterator[Problem]:
    if situation.rebalance:
        yield from outranked_owner_refusals(situation.views)


def _fenced_source(situation: Situation) -> Iterator[Problem]:
    fenced = [name for name, view in situation.views.items() if is_fenced(view)]
    if fenced:
        yield fenced_problem(fenced)


def _orphaned_replicas(situation: Situation) -> Iterator[Problem]:
    """Refuse if any replica has no primary.

    The refusal names only the replica with the most keys. If such replicas replicate each other, promoting
    one of them is enough.
    """
    views = situation.views
    orphans = situation.orphans
    if not orphans:
        return
    name = max(orphans, key=lambda orphan: views[orphan].key_count)
    primary = orphans[name]
    message = f"{name} is a replica but has no known primary."
    if primary:
        message = f"{name} replicates {primary}, but no node in that chain is a primary."
    key_count = views[name].key_count
    if key_count:
        action = "promote"
        command = TAKEOVER
    else:
        action = "reset"
        command = "CLUSTER RESET HARD"
    hint = f"{action} {name}, which has {count_of(key_count, 'key')}:"
    commands = (call_line([name], command), REBALANCE)
    yield refusal("replica-without-primary", message, name, peer=primary, hint=hint, commands=commands)


def _importing_replicas(situation: Situation) -> Iterator[Problem]:
    """Refuse to turn a node into a replica while it imports its first slots, because it may have keys."""
    for name, view in situation.views.items():
        place = situation.target.places[name]
        would_become_replica = not view.me.is_replica and place.role == "replica"
        if would_become_replica and view.me.has_open_slots:
            message = (
                f"{name} would become a replica of {place.primary}, but it is importing slots. A move is "
                "in progress or was interrupted."
            )
            hint = f"wait for the move to finish; if it was interrupted, '{REBALANCE}' completes it"
            yield refusal("resharding", message, name, peer=place.primary, hint=hint)


def _busy_slots(situation: Situation) -> Iterator[Problem]:
    """Refuse to assign slots to a node that still lists a former owner for them.

    Nodes announce only the slots that they own. So if an owner runs DELSLOTS, the other nodes never learn
    that it gave up the slots. They reject ADDSLOTS (`Slot N is already busy`) until they also get a DELSLOTS.
    A move that is killed at the wrong moment has the same effect (`resize/moves/claims`).

    This rule does not apply to --rebalance, which assigns the slots to the node that has their keys.
    """
    if situation.rebalance:
        return
    views = situation.views
    moving = open_slots(views)
    for name, view in views.items():
        missing = situation.target.places[name].slots - view.me.slots
        if not missing:
            continue
        for peer in view.peers:
            owner = views.name_by_id.get(peer.id)
            if peer.myself or owner is None:
                continue  # preflight refuses nodes outside the topology
            busy = (peer.slots & missing) - views[owner].me.slots
            if busy & moving:
                yield _unclaimed_slots_refusal(busy & moving, views)
            if busy - moving:
                yield _held_slots_refusal(busy - moving, name, views[owner], views)


def _unclaimed_slots_refusal(slots: Slots, views: Views) -> Problem:
    """Return the refusal for open slots that their source has given up, and their target has not claimed."""
    names = [view.name for view in views.primaries if view.me.open_slots & slots]
    message = f"no node serves {slots.phrase}, because a move to or from {join_few(names)} was interrupted."
    hint = f"run '{REBALANCE}', which finishes the move"
    consequences = frozenset({"slots-missing", "roles-disagree", "slots-open"})
    return refusal("slots-open", message, names[0], hint=hint, commands=(REBALANCE,), hides=consequences)


def _held_slots_refusal(slots: Slots, name: str, former: View, views: Views) -> Problem:
    """Return the refusal for slots that the node `name` still lists under their `former` owner."""
    listers = [other for other, line in views.lines_about(former.id).items() if line.slots & slots]
    to_clear = [other for other in listers if _needs_delslots(views[other])]
    hint = f"clear them with CLUSTER DELSLOTS on {join_words(to_clear)}, then retry"
    # Suggest ADDSLOTS on the former owner only if it does not list the slots under another node. Otherwise,
    # the former owner would also reject the slots as busy.
    if not any(line.slots & slots for line in former.peers):
        hint = f"assign them to {former.name} again with CLUSTER ADDSLOTS, or {hint}"
    message = (
        f"{name} should own {slots.phrase}, but would reject them as busy. It still lists them "
        f"under {former.name}, which no longer owns them (compare CLUSTER NODES on both)."
    )
    return refusal("slots-held", message, name, peer=former.name, hint=hint)


def _needs_delslots(view: View) -> bool:
    """Whether a node must be told that slots have no owner. Newer Valkey rejects that on a replica."""
    return not view.me.is_replica or view.version < _NOTICES_DROPPED_SLOTS_SINCE


def _keys_without_slots(situation: Situation) -> Iterator[Problem]:
    views = situation.views
    any_slot_served = any(peer.slots for peer in views.lines)
    if any_slot_served and situation.rebalance:
        # Once all nodes have met, --rebalance moves such keys to the slot owners, or compares them with the
        # owners' copies.
        return
    for name, view in views.items():
        # Keys are legitimate on a slot owner, on a replica, and on a node with a slot move in progress.
        may_have_keys = view.me.slots or view.me.is_replica or view.me.has_open_slots
        if may_have_keys or not view.key_count:
            continue
        keys = count_of(view.key_count, "key")
        message = f"{name} has {keys} but owns no slots, so its keys would be lost or unreachable."
        if any_slot_served:
            hint = f"run '{REBALANCE}' with this topology to merge its keys into the cluster"
            yield refusal("keys-without-slots", message, name, hint=hint, commands=(REBALANCE,))
        else:
            # When a node loads its keys at startup, it claims their slots (verifyClusterConfigWithData).
            step = f"run SAVE on {name} and restart it, so that it claims the slots of its keys"
            hint = "rerun the same command; or, instead of restarting the node, remove it from 'nodes'"
            yield refusal("keys-without-slots", message, name, hint=hint, server_steps=step)


def _load_not_tracked(situation: Situation) -> Iterator[Problem]:
    """Refuse to balance by load if a slot owner is too old to track load (`stats_on_value` is empty)."""
    balances_by_load = situation.rebalance and situation.topology.balance == "load"
    if balances_by_load and not situation.measured:
        for view in situation.views.primaries:
            if view.me.slots and not stats_on_value(view):
                yield no_stats_refusal(view)


def _unpromotable_replicas(situation: Situation) -> Iterator[Problem]:
    """Refuse if the topology lists a replica as a primary, but the replica has no primary to replace."""
    if not situation.rebalance:
        return
    declared = declared_primaries(situation.topology.without_leaving) - situation.final.passed_over
    listed_as_primary = declared_primaries(situation.as_written)
    for name in situation.final.placement.primary_of:  # the nodes that end up as replicas
        if name in declared and name in situation.current:
            primary = situation.current[name].primary
            if name in listed_as_primary:
                listing = "is listed as a primary"
                key = "role"
            else:
                listing = "has a shard of its own"
                key = "'shard'"
            message = (
                f"{name} {listing} in the topology, but is a replica of {primary}. There is no primary that "
                "it could replace."
            )
            edit = more_primaries_hint(situation.topology.without_leaving, situation.staying)
            hint = f"{edit}, then rerun the same command; or change its {key} in the topology"
            yield refusal("role-out-of-reach", message, name, peer=primary, hint=hint)


def _failing_members(situation: Situation) -> Iterator[Problem]:
    views = situation.views
    if not situation.stages:
        return
    # Do not refuse if members have lost each other's addresses. They flag each other as failing only until
    # the run sends its MEETs, and the MEETs come before the stages.
    groups_with_links = connected_groups(views)
    # With `connected=False`, nodes that list each other form a group even if they have no link.
    groups_ignoring_links = connected_groups(views, connected=False)
    needs_meets = len(groups_with_links) > len(groups_ignoring_links)
    if needs_meets:
        return
    reporters_of: defaultdict[str, list[str]] = defaultdict(list)
    for view in views.values():
        for peer in view.peers:
            if peer.id in views.name_by_id and peer.flags & {"fail", "fail?"}:
                failing = views.name_by_id[peer.id]
                reporters_of[failing].append(view.name)
    for name, reporters in reporters_of.items():
        who_reports = with_verb(reporters, "reports")
        message = f"{who_reports} {name} as failing. Nothing is moved while a member may be down."
        hint = "wait until it recovers, or list it under 'retire' if it is gone, then rerun the same command"
        yield refusal(
            "member-failing", message, reporters[0], peer=name, hint=hint, lasting=Lasting.MAY_CLEAR
        )


def _too_many_leave(situation: Situation) -> Iterator[Problem]:
    topology = situation.topology
    # This rule does not apply if the topology sets `primaries`. The topology then says how many primaries
    # remain, and each stage drains at most half of the primaries.
    if not situation.stages or topology.primaries:
        return
    drained = situation.final.drained
    owners = [name for name, place in situation.current.items() if place.slots]
    # Unlike `topology.leaving`, this list also has the owners that stay in the cluster as replicas.
    leaving = [name for name in owners if name in topology.leaving or name in drained]
    max_leaving = max(1, len(owners) // 2)  # an only primary has no earlier run to leave in
    excess = len(leaving) - max_leaving
    if excess <= 0:
        return
    verb = "leave or become replicas"
    primaries_setting = primaries_key_text(topology.without_leaving, situation.after_run.places)
    hint = f"set {primaries_setting} to drain them in stages"
    if drained.issubset(topology.leaving):  # all of them retire, so none becomes a replica
        verb = "leave"
        deferred = join_words(leaving[-excess:])
        hint = f"use two runs, and in the first, list {deferred} under 'nodes' instead of 'retire'; or {hint}"
    primaries_that_serve = count_of(len(owners), "primary that serves", "primaries that serve")
    message = f"{join_few(leaving)} would {verb}. That is more than half of the {primaries_that_serve} slots."
    yield refusal("retire-too-many", message, leaving[0], hint=hint)


def _too_few_replicas_left(situation: Situation) -> Iterator[Problem]:
    topology = situation.topology
    if not situation.stages or not topology.leaving:
        return
    lacking = _lacking_replicas(situation)
    if not lacking:
        return
    details = [
        f"{name} would have {count or 'none'} of {topology.replicas}" for name, count in lacking.items()
    ]
    message = f"without the retiring nodes, there would be too few replicas: {join_few(details)}."
    hint = "add nodes, or lower 'replicas' in the topology to accept fewer copies"
    for edit, edited in _edits_for_fewer_shards(situation, lacking):
        outcome = Situation(edited, situation.views, rebalance=True)
        if not _lacking_replicas(outcome):
            hint = f"{edit}, so that the remaining nodes form fewer shards; or {hint}"
            break
    yield refusal("retire-too-few-left", message, next(iter(lacking)), hint=hint)


def _lacking_replicas(situation: Situation) -> dict[str, int]:
    """Return the final number of replicas of each primary that ends up with too few."""
    placement = situation.final.placement
    counts = Counter(placement.primary_of.values())
    primaries = [name for name, place in placement.places.items() if place.role == "primary"]
    return {name: counts[name] for name in primaries if counts[name] < situation.topology.replicas}


def _edits_for_fewer_shards(situation: Situation, lacking: Collection[str]) -> Iterator[tuple[str, Topology]]:
    """Yield valid edits that turn primaries into replicas, each with the edited topology."""
    written = situation.as_written
    shard_count = len(written.without_leaving.nodes) // (1 + written.replicas)
    if shard_count < MIN_PRIMARIES:
        return

    def with_fewer_shards(topology: Topology) -> Topology:
        # The loader counts each named shard as a primary of its own, even if another node leads it now.
        staying = with_fresh_shard_roles(topology.without_leaving, situation.formats)
        return topology._replace(primaries=primaries_value(staying, shard_count))

    edited = with_fewer_shards(written)
    yield f"set 'primaries: {edited.primaries}' in the topology", edited
    # That is not enough if the topology pins too many primaries. A pin by `role` alone is easy to remove.
    followed = {node.replica_of for node in written.nodes}
    pinned = [node for node in written.nodes if node.role == "primary" and node.slots is None]
    names = [node.name for node in pinned if node.name in lacking and node.name not in followed]
    if names:
        nodes = tuple(node._replace(role=None) if node.name in names else node for node in written.nodes)
        edited = with_fewer_shards(written._replace(nodes=nodes))
        unpin = f"remove 'role' from {join_words(names)}"
        yield f"set 'primaries: {edited.primaries}' in the topology and {unpin}", edited


def _writes_would_stop(situation: Situation) -> Iterator[Problem]:
    """Refuse stages that would leave a slot owner with fewer replicas than its min-replicas-to-write."""
    if not situation.stages:
        return
    views = situation.views
    at_end = Counter(situation.final.placement.primary_of.values())
    fewest = _fewest_replicas(situation, at_end)
    needed = {name: to_int(view.config.get("min-replicas-to-write", "")) for name, view in views.items()}
    # Skip a primary that already rejects writes. It is reported as a reason why the cluster is not Ready.
    blocked = [name for name in fewest if fewest[name] < needed[name] and not views[name].lacks_replicas]
    if not blocked:
        return
    new_minimum = min(fewest[name] for name in blocked)
    # The hint lowers the setting on replicas too, because any replica may be promoted.
    stricter = [name for name in views if needed[name] > new_minimum]
    message = f"{join_few(blocked)} would drop below min-replicas-to-write and reject all writes."
    step = f"if every write has to reach a replica, add nodes to the topology instead, and {SKIP_REST}"
    # The setting must stay lower if the shortage outlasts the run. Otherwise, only the run needs the change.
    if any(at_end[name] < needed[name] for name in blocked):
        hint = f"lower min-replicas-to-write to {new_minimum}, and make the same change in the config files"
        when = "only after you have added enough replicas"
    else:
        hint = f"lower min-replicas-to-write to {new_minimum} for this run:"
        when = "afterward"
    commands = (call_line(stricter, f"CONFIG SET min-replicas-to-write {new_minimum:d}"), REBALANCE)
    staying = [name for name in stricter if name not in situation.topology.leaving]
    original_settings = {name: {"min-replicas-to-write": needed[name]} for name in staying}
    # The text shows `commands` and then how to restore the setting. Scripts get only `commands`.
    extra_lines = list(commands)
    extra_lines.append(f"{when}, restore the setting:")
    extra_lines.extend(config_set_lines(original_settings))
    problem = refusal("writes-would-stop", message, blocked[0])
    yield problem.with_hint(hint, server_steps=step, commands=commands, extra_lines=tuple(extra_lines))


def _fewest_replicas(situation: Situation, at_end: Counter[str]) -> dict[str, int]:
    """Return the lowest number of replicas that each final slot owner has during or after the stages.

    `at_end` has each primary's number of replicas after the stages.
    """
    final = situation.final
    current = situation.current
    # A shard may have fewer replicas midway than at the end. Its promoted replicas leave first, and other
    # replicas join the shard only afterward.
    promoted = set(final.promoted)
    for old, new in final.successors.items():
        if new in current and current[new].primary != old:
            promoted.add(new)  # it takes over another shard
    midway = Counter(place.primary for name, place in current.items() if name not in promoted)
    losing_replicas = {current[name].primary for name in promoted}
    fewest: dict[str, int] = {}
    for node in situation.topology.without_leaving.nodes:
        name = node.name
        may_own_slots = node.slots != NO_SLOTS  # true unless the node has `slots: none`
        if may_own_slots and final.placement.places[name].role == "primary":
            if name in losing_replicas:
                fewest[name] = min(at_end[name], midway[name])
            else:
                fewest[name] = at_end[name]
    return fewest


Rule = Callable[[Situation], Iterator[Problem]]
_MEET_RULES: tuple[Rule, ...] = (_separate_clusters, _outranked_owners)
_RULES: tuple[Rule, ...] = (
    *_MEET_RULES,
    _fenced_source,
    _orphaned_replicas,
    _importing_replicas,
    _busy_slots,
    _keys_without_slots,
    _load_not_tracked,
    _unpromotable_replicas,
    _failing_members,
    _too_many_leave,
    _too_few_replicas_left,
    _writes_would_stop,
)
# The refusals from these rules apply only if a second look confirms them.
_RULES_TO_CONFIRM: tuple[Rule, ...] = (_outranked_owners, _orphaned_replicas, _busy_slots, _failing_members)
