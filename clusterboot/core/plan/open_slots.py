"""Decides how to finish open slots, which a killed run or redis-cli left in the middle of a move. Pure.

A primary's own line in CLUSTER NODES shows the state of each open slot: MIGRATING on the source and IMPORTING
on the target. Redis loses this state when the source or target fails over. So decisions depend on which
primary owns the slot, and which other primary has keys in the slot. Clients can reach the keys on the owner.
If the owner redirects clients to a target, they can reach the keys on that target too. Keys on any other
primary are called leftovers.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from clusterboot.base.command_lines import STATUS
from clusterboot.base.slots import NO_SLOTS, Slots, union
from clusterboot.base.wording import inflect, it_or_them, join_words
from clusterboot.core.nodes.disputes import find_disputes
from clusterboot.core.nodes.replication_history import was_promoted
from clusterboot.core.nodes.versions import move_version_refusal
from clusterboot.core.nodes.views import Item, Views
from clusterboot.core.plan.steps import AddSlots, MoveSlots
from clusterboot.errors import SKIP_REST, Problem, join_steps, refusal


def _unowned_refusal(owner: str, others: Sequence[str], owner_id: str, slots: Slots) -> Problem:
    """Refuse slots that have no owner, because their keys may be on the unreachable nodes in `others`.

    `owner` is only the proposed owner: it should get the slots if those nodes have lost their data.
    """
    # With `others` = ["n1"], the message ends with "n1 may have the keys but does not answer." The first
    # step starts with "if n1 still has its data, list it under 'nodes'".
    return refusal(
        "open-slot-unclear",
        f"{_slots_are(slots)} open from an unfinished move, and no node serves {it_or_them(slots)}. "
        f"{join_words(others)} may have the keys but {inflect('does', others)} not answer.",
        node=owner,
        peer=others[0],
        hint="rerun the same command",
        server_steps=join_steps(
            f"if {join_words(others)} still {inflect('has its', others)} data, list {it_or_them(others)} "
            f"under 'nodes', run '{STATUS}' to see how to start {it_or_them(others)} safely, and {SKIP_REST}",
            f"run 'CLUSTER BUMPEPOCH' on {owner}",
            f"run 'CLUSTER SETSLOT n NODE {owner_id}' on {owner} for each of these slots",
        ),
    )


def _unclear_keys_refusal(owner: str, others: Sequence[str], owner_id: str, slots: Slots) -> Problem:
    """Refuse slots in which `others` also have keys, when it is unclear whose keys are the valid ones."""
    slot = min(slots)
    return refusal(
        "open-slot-unclear",
        f"{_slots_are(slots)} open from an unfinished move off {owner}. It is unclear which keys are valid, "
        f"because {join_words(others)} also {inflect('holds', others)} some.",
        node=owner,
        peer=others[0],
        hint="rerun the same command",
        server_steps=join_steps(
            f"run 'CLUSTER SETSLOT {slot:d} STABLE' on {owner}",
            f"connect to {join_words(others)} with redis-cli and run "
            f"'CLUSTER SETSLOT {slot:d} IMPORTING {owner_id}'",
            f"in the same session, list the keys with 'CLUSTER GETKEYSINSLOT {slot:d} 1000'",
            f"in the same session, run 'MIGRATE HOST PORT KEY 0 5000' for each key, with the host and port "
            f"of {owner}",
            f"if the reply is BUSYKEY, {owner} also has the key. In the same session, note the value if you "
            "may need it, then delete the key. Run 'ASKING' before both 'GET' and 'DEL'",
        ),
    )


def _lost_target_refusal(owner: str, others: Sequence[str], owner_id: str, slots: Slots) -> Problem:
    """Refuse slots whose target, `others[0]`, has received keys and is no longer a member."""
    return refusal(
        "open-slot-lost",
        f"{_slots_are(slots)} open from an unfinished move from {owner} to node {others[0]}, which is gone. "
        "Any keys that were already moved exist only on that node.",
        node=owner,
        peer=others[0],
        hint="rerun the same command",
        server_steps=join_steps(
            "start that node again with its data",
            f"only if its data is lost, run 'CLUSTER SETSLOT n STABLE' on {owner} for each of these slots. "
            "This gives up the moved keys",
        ),
    )


def _slots_are(slots: Slots) -> str:
    return f"{slots.phrase.capitalize()} {inflect('is', slots)}"


KeyCounts = Mapping[str, Mapping[int, int]]
"""Key counts by node and slot, for nonempty slots only."""


class SetOwner(NamedTuple):
    """Tell `node` that `owner_id` owns `slots`.

    This step is needed if `node` lists another owner, or if it still has the slots as MIGRATING.
    """

    node: str
    owner_id: str
    slots: Slots


class SetStable(NamedTuple):
    """Close `slots` on `node`, because either no keys or all keys have moved."""

    node: str
    slots: Slots


class Leftover(NamedTuple):
    """Keys on `node` that clients cannot reach. The keys belong to `slots`.

    `valid_on` names the nodes that have the valid keys of these slots, starting with the owner.
    """

    node: str
    valid_on: tuple[str, ...]
    slots: Slots


class Settlement(NamedTuple):
    """The steps that finish all open slots. If there are `problems`, nothing may be changed.

    The steps run in the order of the fields. `add_slots` assigns unowned slots to the node that has their
    keys. `moves` sends a slot's remaining keys to the target that already has some of them.
    """

    add_slots: tuple[AddSlots, ...] = ()
    set_owners: tuple[SetOwner, ...] = ()
    leftovers: tuple[Leftover, ...] = ()
    set_stable: tuple[SetStable, ...] = ()
    moves: tuple[MoveSlots, ...] = ()
    problems: tuple[Problem, ...] = ()


def open_slots(views: Views) -> Slots:
    """Return the slots that are open on any primary."""
    return union(view.me.open_slots for view in views.primaries)


def stale_open_slots(views: Views) -> dict[str, Slots]:
    """Return, by replica name, the slots that are open on a replica but not on its primary.

    Valkey 8 replicates SETSLOT, so replicas have their primary's open slots. If a replica was unreachable
    when the move finished, the slots stay open on that replica. They also stay open on a primary that comes
    back as a replica. No sync closes them.
    """
    primaries = {view.id: view for view in views.primaries}
    stale_by_replica = {}
    for view in views.values():
        if not view.me.has_open_slots:
            continue
        if view.in_sync and view.me.primary_id in primaries:
            primary = primaries[view.me.primary_id]
            stale = view.me.open_slots - primary.me.open_slots
            if stale:
                stale_by_replica[view.name] = stale
    return stale_by_replica


def confirmed_stale_slots(before: Views, after: Views) -> dict[str, Slots]:
    """Return the slots that are `stale_open_slots` in both looks.

    One look is not enough, because the open slots keep changing during a move.
    """
    later = stale_open_slots(after)
    confirmed = {}
    for name, earlier in stale_open_slots(before).items():
        in_both = earlier & later.get(name, NO_SLOTS)
        if in_both:
            confirmed[name] = in_both
    return confirmed


def half_moved_slots(views: Views) -> Slots:
    """Return the open slots of primaries and replicas, which `plan_settlement` closes."""
    return open_slots(views) | union(stale_open_slots(views).values())


def disputed_slots(views: Views) -> Slots:
    """Return the slots for which some primary lists an owner other than the primary that serves them."""
    owned = _slots_by_owner(views)
    # Equal lines share one object, so N² lines take only about N comparisons.
    distinct_lines = {}
    for view in views.primaries:
        for peer in view.peers:
            if not peer.is_replica:
                distinct_lines[id(peer)] = peer
    differences = []
    for peer in distinct_lines.values():
        served = owned.get(peer.id, NO_SLOTS)
        differences += [peer.slots - served, served - peer.slots]
    return union(differences)


def slotless_nodes_with_keys(views: Views) -> tuple[str, ...]:
    """Return the primaries that have keys but no slots. Clients cannot reach those keys."""
    return tuple(view.name for view in views.primaries if view.key_count and not view.me.slots)


def lone_nodes_with_keys(views: Views) -> frozenset[str]:
    """Return the nodes that know no other node, and have keys but no slots."""
    # A node's peers include the node itself.
    return frozenset(name for name in slotless_nodes_with_keys(views) if len(views[name].peers) == 1)


def needs_settling(views: Views) -> bool:
    """Return whether `plan_settlement` has anything to do."""
    return bool(
        slotless_nodes_with_keys(views)
        or half_moved_slots(views)
        or disputed_slots(views)
        or find_disputes(views)
    )


def move_state(views: Views) -> tuple[object, ...]:
    """Return all state that changes while slots move, for comparing two looks."""
    opened = [(view.name, view.me.migrating, view.me.importing) for view in views.primaries]
    owners = sorted((owner, str(slots)) for owner, slots in _slots_by_owner(views).items())
    return (*opened, *owners)


def was_slot_opened(before: Views, after: Views) -> bool:
    """Whether a slot was opened between two looks.

    Closing a slot does not count, because a node may have just learned of an earlier move. A change of an
    open slot's source or target does not count either, because Valkey 8 updates those after a failover
    (clusterUpdateSlotsConfigWith).
    """

    def open_ends(views: Views) -> Iterator[tuple[str, int, str]]:
        for view in views.primaries:
            for slot, _ in view.me.migrating:
                yield view.name, slot, "migrating"
            for slot, _ in view.me.importing:
                yield view.name, slot, "importing"

    newly_opened = set(open_ends(after)) - set(open_ends(before))
    return bool(newly_opened)


def plan_settlement(views: Views, keys: KeyCounts, merged: Container[str] = ()) -> Settlement:
    """Return the steps that settle open slots, disputed slots and leftover keys.

    `keys` covers all primaries. `merged` names the nodes whose keys came from their own disks. An open slot
    on such a node is no sign of a move.
    """
    return _Planner(views, keys, merged).settlement()


def _slots_by_owner(views: Views) -> dict[str, Slots]:
    """Return each primary's slots by node ID. If two primaries claim a slot, the higher epoch wins."""
    taken = Slots()
    owned: dict[str, Slots] = {}
    for view in sorted(views.primaries, key=lambda view: -view.me.epoch):
        owned[view.id] = view.me.slots - taken
        taken |= view.me.slots
    return owned


class _Planner:
    """Decides slot by slot, and collects the slots that belong to each step and problem."""

    def __init__(self, views: Views, keys: KeyCounts, merged: Container[str]) -> None:
        self._views = views
        self._keys = keys
        self._merged = merged
        self._name_by_id = views.name_by_id
        owned = _slots_by_owner(views)
        self._owner_by_slot: dict[int, str] = {}
        for node_id, slots in owned.items():
            for slot in slots:
                self._owner_by_slot[slot] = self._name_by_id[node_id]
        self._absent_owners = [peer for peer in views.lines if peer.id not in self._name_by_id and peer.slots]
        self._primaries = [view.name for view in views.primaries]
        # Both map a node and a slot to the ID of the node at the other end of the move.
        self._migrating = {view.name: dict(view.me.migrating) for view in views.primaries}
        self._importing = {view.name: dict(view.me.importing) for view in views.primaries}
        # Maps each decision to its slots. A decision is a tuple. Its first item is a step class, or a
        # function that returns a problem. The other items are the arguments of that call, except the slots.
        self._decisions: defaultdict[tuple[Any, ...], list[int]] = defaultdict(list)

    def settlement(self) -> Settlement:
        """Decide on every slot that is open or disputed, or that has keys on a node other than its owner."""
        views = self._views
        opened = open_slots(views)
        with_keys_elsewhere = []
        for name, counts in self._keys.items():
            with_keys_elsewhere += [slot for slot in counts if self._owner_by_slot.get(slot) != name]
        undecided = opened | disputed_slots(views) | Slots.from_numbers(with_keys_elsewhere)
        for name, stale in stale_open_slots(views).items():
            to_close = stale - undecided  # `_plan_slot` decides on the others below
            if to_close:
                # Send STABLE to the replica's primary. A primary accepts STABLE even if the slot is closed,
                # and propagates the command to its replicas.
                primary = views.primary_of(views[name])
                self._decisions[SetStable, primary.name].extend(to_close)
        for slot in undecided:
            self._plan_slot(slot, is_open=slot in opened)
        return self._collect_decisions()

    def _collect_decisions(self) -> Settlement:
        """Turn each decision and its slots into one step or problem."""
        outcomes = []
        for decision, slots in self._decisions.items():
            make_outcome, *arguments = decision
            outcomes.append(make_outcome(*arguments, Slots.from_numbers(slots)))

        def outcomes_of(kind: type[Item]) -> tuple[Item, ...]:
            return tuple(outcome for outcome in outcomes if isinstance(outcome, kind))

        moves = outcomes_of(MoveSlots)
        version_refusals = []
        for move in moves:
            problem = move_version_refusal(self._views[move.node], self._views[move.peer], "copy")
            if problem:
                version_refusals.append(problem)
        return Settlement(
            add_slots=outcomes_of(AddSlots),
            set_owners=outcomes_of(SetOwner),
            leftovers=outcomes_of(Leftover),
            set_stable=outcomes_of(SetStable),
            moves=moves,
            problems=(*version_refusals, *outcomes_of(Problem)),
        )

    def _plan_slot(self, slot: int, *, is_open: bool) -> None:
        owner = self._owner_by_slot.get(slot)
        if owner is None:
            # The previous owner lost the slot through DELSLOTS, or it ran a SETSLOT NODE that the target
            # never got.
            owner = self._new_owner(slot)  # only a proposal until the AddSlots below
            absent_ids = self._absent_ids(slot)
            if absent_ids:  # an absent node may have the keys, so the slot stays unowned
                if is_open:
                    self._refuse(_unowned_refusal, slot, owner, absent_ids)
                return
            self._decisions[AddSlots, owner].append(slot)
        self._announce_owner(slot, owner)
        if is_open:
            self._plan_open_slot(slot, owner)
            return
        # Skip any node that still claims the slot. Such a node deletes its keys in the slot when it learns
        # of the real owner.
        others = self._others_with_keys(slot, owner)
        with_keys = [name for name in others if not self._claims(name, slot)]
        promoted = [name for name in with_keys if was_promoted(self._views[name])]
        if promoted and was_promoted(self._views[owner]):
            # A move's source and target may both have failed over, which loses the MIGRATING and IMPORTING
            # states. So treat this as an unfinished move, and finish the move.
            self._decisions[MoveSlots, owner, promoted[0]].append(slot)
            with_keys.remove(promoted[0])
        self._add_leftovers(slot, valid_on=(owner,), with_keys=with_keys)

    def _plan_open_slot(self, slot: int, owner: str) -> None:
        """Decide on an open slot. If one other primary has received some of its keys, move the rest there."""
        with_keys = self._others_with_keys(slot, owner)
        claiming = [name for name in with_keys if self._claims(name, slot)]
        if claiming:
            self._refuse(_unclear_keys_refusal, slot, owner, claiming)
            return
        importers = [name for name, slots in self._importing.items() if slot in slots and name != owner]
        # If the owner is MIGRATING, the node that it names is either in a known shard or lost.
        named_id = self._migrating[owner].get(slot)
        named_target = self._shard_primary(named_id) if named_id else None
        lost_target_id = None if named_target else named_id

        # The `targets` are the nodes whose keys came from the move. Any other keys are leftovers.
        if lost_target_id:
            targets = with_keys  # assume that a node with keys is the lost target's promoted replica
        elif named_target in with_keys:
            targets = [named_target]  # clients are redirected there for keys that the owner does not have
        else:
            move_importers = self._importers_in_move(importers, slot, owner)
            targets = [name for name in with_keys if name in move_importers]
        if len(targets) > 1:
            self._refuse(_unclear_keys_refusal, slot, owner, targets)
            return
        with_leftovers = [name for name in with_keys if name not in targets]
        self._add_leftovers(slot, valid_on=(owner, *targets), with_keys=with_leftovers)
        if lost_target_id and not targets:
            self._refuse(_lost_target_refusal, slot, owner, [lost_target_id])
            return

        target = targets[0] if targets else None
        if target is None and named_target in importers:
            # No key has moved yet, but both ends are open, so a move was intended. Finish it if possible.
            obstacle = move_version_refusal(self._views[owner], self._views[named_target], "copy")
            if obstacle is None:
                target = named_target
        for name in importers:
            if name != target:
                self._decisions[SetStable, name].append(slot)
        abandons_move = bool(named_id) and target is None
        # The owner also needs STABLE if it is importing its own slot.
        if abandons_move or slot in self._importing[owner]:
            self._decisions[SetStable, owner].append(slot)
        if target is not None:
            self._decisions[MoveSlots, owner, target].append(slot)

    def _importers_in_move(self, importers: Iterable[str], slot: int, owner: str) -> list[str]:
        """Return the `importers` whose IMPORTING state may come from a move off `owner`."""
        unmerged = [name for name in importers if name not in self._merged]
        if self._migrating[owner].get(slot):
            return unmerged
        # The owner is not MIGRATING, so ignore an importer that names another primary as its source. That
        # state remains from an interrupted deletion of leftovers (`resize/moves/half_moved_slots`), not from
        # a move. Keep an importer whose source is not currently a primary (None), because the owner may
        # have taken over from that source.
        return [name for name in unmerged if self._source_of(name, slot) in (None, owner)]

    def _source_of(self, importer: str, slot: int) -> str | None:
        """Return the node from which `importer` imports a slot, or None if that node is not a primary now."""
        name = self._name_by_id.get(self._importing[importer][slot])
        if name is None or self._views[name].me.is_replica:
            return None
        return name

    def _absent_ids(self, slot: int) -> tuple[str, ...]:
        """Return the IDs of the absent nodes that may have keys in an unowned slot.

        A node is absent if there is no view of it. It may have keys if it is listed as the slot's owner, or
        if it is named as the source or target of the slot's move.
        """
        ids = [peer.id for peer in self._absent_owners if slot in peer.slots]
        ids += [targets[slot] for targets in self._migrating.values() if slot in targets]
        ids += [sources[slot] for sources in self._importing.values() if slot in sources]
        absent = [id_ for id_ in ids if id_ and id_ not in self._name_by_id]
        return tuple(dict.fromkeys(absent))  # without duplicates, in order

    def _new_owner(self, slot: int) -> str:
        """Return the node that should get an unowned slot.

        If the source of the move has keys in the slot, the source gets the slot and the move continues.
        Otherwise, the node with the most keys gets the slot. If no node has keys in it, the importer gets it.
        """
        sources = {name for name, slots in self._migrating.items() if slot in slots}
        importers = [name for name, slots in self._importing.items() if slot in slots]
        for importer in importers:
            source = self._source_of(importer, slot)
            if source is not None:
                sources.add(source)

        def rank(name: str) -> tuple[bool, int, bool]:
            keys_by_slot = self._keys.get(name, {})
            key_count = keys_by_slot.get(slot, 0)
            is_source_with_keys = key_count > 0 and name in sources
            is_importing = slot in self._importing[name]
            return is_source_with_keys, key_count, is_importing  # compared in this order, and True wins

        return max(self._primaries, key=rank)

    def _others_with_keys(self, slot: int, owner: str) -> list[str]:
        others = []
        for name in self._primaries:
            keys_by_slot = self._keys.get(name, {})
            if name != owner and keys_by_slot.get(slot):
                others.append(name)
        return others

    def _add_leftovers(self, slot: int, valid_on: tuple[str, ...], with_keys: Iterable[str]) -> None:
        for name in with_keys:
            self._decisions[Leftover, name, valid_on].append(slot)

    def _refuse(
        self, make_problem: Callable[..., Problem], slot: int, owner: str, others: Iterable[str]
    ) -> None:
        owner_id = self._views[owner].id
        self._decisions[make_problem, owner, tuple(others), owner_id].append(slot)

    def _announce_owner(self, slot: int, owner: str) -> None:
        """Announce a slot's owner to nodes that list a different owner or have a stale MIGRATING state.

        Nodes that have not met the owner yet are skipped, because they would reject the command. They learn
        who owns the slot when they meet the owner.
        """
        owner_id = self._views[owner].id
        for name in self._primaries:
            if name == owner:
                continue
            is_outdated = slot in self._migrating[name] or not self._lists_owner(name, slot, owner)
            if is_outdated and self._views[name].line_for(owner_id):
                self._decisions[SetOwner, name, owner_id].append(slot)

    def _shard_primary(self, node_id: str) -> str | None:
        """Return the name of the primary in a node's shard, or None if the node or its primary is unknown."""
        name = self._name_by_id.get(node_id)
        if name is None:
            return None
        me = self._views[name].me
        if me.is_replica:
            return self._name_by_id.get(me.primary_id or "")
        return name

    def _claims(self, name: str, slot: int) -> bool:
        """Return whether node `name` lists itself as the slot's owner."""
        view = self._views[name]
        line = view.line_for(view.id)
        return line is not None and slot in line.slots

    def _lists_owner(self, name: str, slot: int, owner: str) -> bool:
        """Return whether node `name` lists `owner` as the slot's owner."""
        line = self._views[name].line_for(self._views[owner].id)
        return line is not None and slot in line.slots
