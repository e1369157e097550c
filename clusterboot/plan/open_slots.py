"""Decides how to finish open slots, which a killed run or redis-cli left in the middle of a move. Pure.

A primary's own line in CLUSTER NODES has a mark for each open slot: MIGRATING on the source and IMPORTING on
the target. Redis loses these marks when the source or target fails over. So decisions depend on which primary
owns the slot, and which other primary has keys in it. Clients can reach the keys on the owner and on the
target that the owner redirects them to. Keys on any other primary are called leftovers.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from itertools import chain
from typing import Any, NamedTuple

from clusterboot.base.command_lines import STATUS
from clusterboot.base.slots import NONE, Slots, union
from clusterboot.base.wording import agree, it_or_them, join_words
from clusterboot.errors import Problem, refusal, steps
from clusterboot.nodes.disputes import disputes
from clusterboot.nodes.history import was_promoted
from clusterboot.nodes.versions import cannot_move
from clusterboot.nodes.views import Item, Views
from clusterboot.plan.steps import AddSlots, MoveSlots


def _unowned(owner: str, others: Sequence[str], owner_id: str, slots: Slots) -> Problem:
    """Refuse slots that have no owner, because their keys may be on the unreachable nodes in `others`.

    If those nodes have lost their data, the advice is to assign the slots to `owner`.
    """
    return refusal(
        "open-slot-unclear",
        f"{_are(slots)} open from an unfinished move, and no node serves {it_or_them(slots)}. "
        f"{join_words(others)} may have the keys but {agree('does', others)} not answer.",
        owner,
        others[0],
        "rerun the same command",
        unless=steps(
            f"if {join_words(others)} still {agree('has its', others)} data, list {it_or_them(others)} under "
            f"'nodes', run '{STATUS}' to see how to start {it_or_them(others)} safely, and stop here",
            f"run 'CLUSTER BUMPEPOCH' on {owner}",
            f"run 'CLUSTER SETSLOT n NODE {owner_id}' on {owner} for each of these slots",
        ),
    )


def _unclear(owner: str, others: Sequence[str], owner_id: str, slots: Slots) -> Problem:
    """Refuse slots in which `others` also have keys, when it is unclear whose keys are the valid ones."""
    slot = slots.ranges[0][0]
    return refusal(
        "open-slot-unclear",
        f"{_are(slots)} open from an unfinished move off {owner}. It is unclear which keys are valid, "
        f"because {join_words(others)} also {agree('holds', others)} some.",
        owner,
        others[0],
        "rerun the same command",
        unless=steps(
            f"run 'CLUSTER SETSLOT {slot} STABLE' on {owner}",
            f"connect to {join_words(others)} with redis-cli and run "
            f"'CLUSTER SETSLOT {slot} IMPORTING {owner_id}'",
            f"in the same session, list the keys with 'CLUSTER GETKEYSINSLOT {slot} 1000'",
            f"in the same session, run 'MIGRATE HOST PORT KEY 0 5000' for each key, with the host and port "
            f"of {owner}",
            f"if the reply is BUSYKEY, {owner} also has the key. In the same session, note the value if you "
            "may need it, then delete the key. Run 'ASKING' before both 'GET' and 'DEL'",
        ),
    )


def _unreachable(owner: str, others: Sequence[str], owner_id: str, slots: Slots) -> Problem:
    """Refuse slots whose target, `others[0]`, has received keys and is no longer a member."""
    return refusal(
        "open-slot-lost",
        f"{_are(slots)} open from an unfinished move from {owner} to node {others[0]}, which is gone. Any "
        "keys that were already moved exist only on that node.",
        owner,
        others[0],
        "rerun the same command",
        unless=steps(
            "start that node again with its data",
            f"only if its data is lost, run 'CLUSTER SETSLOT n STABLE' on {owner} for each of these slots. "
            "This gives up the moved keys",
        ),
    )


def _are(slots: Slots) -> str:
    return f"{slots.named.capitalize()} {agree('is', slots)}"


Keys = Mapping[str, Mapping[int, int]]
"""Key counts by node and slot, for nonempty slots only."""


class Tell(NamedTuple):
    """Tell `node` that `owner` owns `slots`, because `node` lists another owner or has a stale mark."""

    node: str
    owner: str
    slots: Slots


class Clear(NamedTuple):
    """Remove the marks for `slots` from `node`, because either no keys or all keys have moved."""

    node: str
    slots: Slots


class Leftover(NamedTuple):
    """Keys in `slots` on `node` that clients cannot reach. The valid keys are on `places`, owner first."""

    node: str
    places: tuple[str, ...]
    slots: Slots


class Settlement(NamedTuple):
    """The steps that finish all open slots, in field order. If there are `problems`, nothing may be changed.

    `gives` assigns unowned slots to the node that has their keys. `moves` sends a slot's remaining keys to
    the target that already has some of them.
    """

    gives: tuple[AddSlots, ...] = ()
    tells: tuple[Tell, ...] = ()
    leftovers: tuple[Leftover, ...] = ()
    clears: tuple[Clear, ...] = ()
    moves: tuple[MoveSlots, ...] = ()
    problems: tuple[Problem, ...] = ()


def open_slots(views: Views) -> Slots:
    """Return the slots that are marked on any primary."""
    return union(view.me.marked for view in views.primaries)


def stale_marks(views: Views) -> dict[str, Slots]:
    """Return, by replica name, the slots that are marked on a replica but not on its primary.

    Valkey 8 replicates SETSLOT, so replicas carry their primary's marks. A replica that was unreachable when
    the move finished keeps the marks, as does a primary that comes back as a replica. No sync removes them.
    """
    primaries = {view.id: view for view in views.primaries}
    return {
        view.name: stale
        for view in views.values()
        if view.me.moving and view.in_sync and view.me.primary in primaries
        if (stale := view.me.marked - primaries[view.me.primary].me.marked)
    }


def lasting_marks(before: Views, after: Views) -> dict[str, Slots]:
    """Return the `stale_marks` found in both looks. The marks of a move in progress change between looks."""
    later = stale_marks(after)
    earlier = stale_marks(before).items()
    return {name: shared for name, slots in earlier if (shared := slots & later.get(name, NONE))}


def half_moved(views: Views) -> Slots:
    """Return the slots with any mark that `settle` removes."""
    return union((open_slots(views), *stale_marks(views).values()))


def disputed_slots(views: Views) -> Slots:
    """Return the slots for which some primary lists an owner other than the primary that serves them."""
    owned = _owned(views)
    # Equal lines share one object, so N² lines take only about N comparisons.
    lines = {id(peer): peer for view in views.primaries for peer in view.peers if not peer.replica}
    return union(
        (peer.slots - owned.get(peer.id, NONE)) | (owned.get(peer.id, NONE) - peer.slots)
        for peer in lines.values()
    )


def keys_without_slots(views: Views) -> tuple[str, ...]:
    """Return the primaries that have keys but no slots. Clients cannot reach those keys."""
    return tuple(view.name for view in views.primaries if view.keys and not view.me.slots)


def lone_nodes_with_keys(views: Views) -> frozenset[str]:
    """Return the nodes that know no other node, and have keys but no slots."""
    return frozenset(name for name in keys_without_slots(views) if len(views[name].peers) == 1)


def needs_settling(views: Views) -> bool:
    """Return whether `settle` has anything to do."""
    return bool(keys_without_slots(views) or half_moved(views) or disputed_slots(views) or disputes(views))


def move_state(views: Views) -> tuple[object, ...]:
    """Return all state that changes while slots move, for comparing two looks."""
    return (
        *((view.name, view.me.migrating, view.me.importing) for view in views.primaries),
        *sorted((owner, str(slots)) for owner, slots in _owned(views).items()),
    )


def has_opened(before: Views, after: Views) -> bool:
    """Whether a slot was opened between two looks.

    A slot that was closed does not count, because a node may have just learned of an earlier move. Neither
    does a mark that names a different node, since Valkey 8 updates marks after a failover
    (clusterUpdateSlotsConfigWith).
    """

    def open_ends(views: Views) -> set[tuple[str, int, bool]]:
        return {
            (view.name, slot, sends)
            for view in views.primaries
            for marks, sends in ((view.me.migrating, True), (view.me.importing, False))
            for slot, _ in marks
        }

    return bool(open_ends(after) - open_ends(before))


def settle(views: Views, keys: Keys, merged: Container[str] = ()) -> Settlement:
    """Return the steps for open and disputed slots and for leftover keys. `keys` covers all primaries.

    `merged` names the nodes whose keys came from their own disks, so that their marks do not show a move.
    """
    return _Settling(views, keys, merged).settlement()


def _owned(views: Views) -> dict[str, Slots]:
    """Return each primary's slots by node ID. If two primaries claim a slot, the higher epoch wins."""
    taken = Slots()
    owned: dict[str, Slots] = {}
    for view in sorted(views.primaries, key=lambda view: -view.me.epoch):
        owned[view.id] = view.me.slots - taken
        taken |= view.me.slots
    return owned


class _Settling:
    """Decides slot by slot, and collects the slots that belong to each step and problem."""

    def __init__(self, views: Views, keys: Keys, merged: Container[str]) -> None:
        self._views = views
        self._keys = keys
        self._merged = merged
        self._names = views.names
        self._owners = {slot: self._names[id_] for id_, slots in _owned(views).items() for slot in slots}
        self._strangers = [peer for peer in views.lines if peer.id not in self._names and peer.slots]
        # Both map a node and a slot to the ID of the node at the other end of the move.
        self._migrating = {view.name: dict(view.me.migrating) for view in views.primaries}
        self._importing = {view.name: dict(view.me.importing) for view in views.primaries}
        # Maps each decision to its slots. A key is a step class or problem function, followed by all of its
        # arguments except for the slots.
        self._decided: defaultdict[tuple[Any, ...], list[int]] = defaultdict(list)

    def settlement(self) -> Settlement:
        """Decide on every slot that is open or disputed, or that has keys on a node other than its owner."""
        views, opened = self._views, open_slots(self._views)
        places = ((name, slot) for name, counts in self._keys.items() for slot in counts)
        elsewhere = Slots.from_numbers(slot for name, slot in places if self._owners.get(slot) != name)
        undecided = opened | disputed_slots(views) | elsewhere
        for name, stale in stale_marks(views).items():
            if marked := stale - undecided:
                # A primary accepts STABLE even if it has no mark, and propagates it to its replicas.
                self._decided[Clear, self._names[views[name].me.primary or ""]] += marked
        for slot in undecided:
            self._settle(slot, is_open=slot in opened)
        results = [make(*names, Slots.from_numbers(slots)) for (make, *names), slots in self._decided.items()]

        def of(kind: type[Item]) -> tuple[Item, ...]:
            return tuple(result for result in results if isinstance(result, kind))

        moves = of(MoveSlots)
        refused = (cannot_move(views[move.node], views[move.peer], "copy") for move in moves)
        problems = (*filter(None, refused), *of(Problem))
        return Settlement(of(AddSlots), of(Tell), of(Leftover), of(Clear), moves, problems)

    def _settle(self, slot: int, *, is_open: bool) -> None:
        owner = self._owners.get(slot)
        if owner is None:
            # The owner lost the slot through DELSLOTS, or through a SETSLOT NODE that the target never got.
            owner = self._heir(slot)
            if away := self._away(slot):
                if is_open:
                    self._refuse(_unowned, slot, owner, away)
                return
            self._decided[AddSlots, owner].append(slot)
        self._inform(slot, owner)
        if is_open:
            self._decide(slot, owner)
            return
        # Skip any node that still claims the slot, because it deletes its keys when it learns of the owner.
        holders = [name for name in self._holders(slot, owner) if not self._lists(name, slot, name)]
        promoted = [name for name in holders if was_promoted(self._views[name])]
        if promoted and was_promoted(self._views[owner]):
            # The source and target of a move may both have failed over and lost their marks, so finish it.
            self._decided[MoveSlots, owner, promoted[0]].append(slot)
            holders.remove(promoted[0])
        self._leave(slot, (owner,), holders)

    def _decide(self, slot: int, owner: str) -> None:
        """Decide on an open slot. Its keys go to the one other primary that already has some of them."""
        holders = self._holders(slot, owner)
        importers = [name for name, marks in self._importing.items() if slot in marks and name != owner]
        target_id = self._migrating[owner].get(slot)
        marked = self._serving(target_id) if target_id else None
        # If the target in the mark is no longer known, assume that a node with keys is its promoted replica.
        lost = None if marked else target_id
        # Ignore an IMPORTING mark that does not name the owner. It remains from an interrupted deletion of
        # leftovers (`moves.half_moved_slots`), not from a move.
        taking = [name for name in importers if target_id or self._sender(name, slot) in (None, owner)]
        taking = [name for name in taking if name not in self._merged]
        targets = [name for name in holders if lost or name == marked or name in taking]
        if marked in targets:
            targets = [marked]  # clients are redirected there for keys that the owner does not have
        claiming = [name for name in holders if self._lists(name, slot, name)]
        if claiming or len(targets) > 1:
            self._refuse(_unclear, slot, owner, claiming or targets)
            return
        self._leave(slot, (owner, *targets), [name for name in holders if name not in targets])
        target = targets[0] if targets else None
        if lost and target is None:
            self._refuse(_unreachable, slot, owner, [lost])
            return
        if target is None and marked in importers:
            # No key has moved yet, but both nodes are marked, so a move was intended. Finish it if possible.
            possible = not cannot_move(self._views[owner], self._views[marked], "copy")
            target = marked if possible else None
        for name in importers:
            if name != target:
                self._decided[Clear, name].append(slot)
        if slot in self._importing[owner] or (target_id and target is None):
            self._decided[Clear, owner].append(slot)
        if target is not None:
            self._decided[MoveSlots, owner, target].append(slot)

    def _sender(self, importer: str, slot: int) -> str | None:
        """Return the source named in an importing node's mark, or None if it is not currently a primary."""
        name = self._names.get(self._importing[importer][slot])
        return None if name is None or self._views[name].me.replica else name

    def _away(self, slot: int) -> tuple[str, ...]:
        """Return the IDs of nodes without a view that may have keys in a slot that no other node serves.

        Such a node is either listed as the slot's owner or named in a mark.
        """
        owners = [peer.id for peer in self._strangers if slot in peer.slots]
        ends = (marks.get(slot) for marks in chain(self._migrating.values(), self._importing.values()))
        return tuple(dict.fromkeys(end for end in (*owners, *ends) if end and end not in self._names))

    def _heir(self, slot: int) -> str:
        """Return the node that should get an unowned slot.

        If the source has keys in the slot, it gets the slot and the move continues. Otherwise the node with
        the most keys gets it or, if no node has any, the node that is importing it.
        """
        sources = {name for name, marks in self._migrating.items() if slot in marks}
        importers = [name for name, marks in self._importing.items() if slot in marks]
        sources |= {self._sender(name, slot) or "" for name in importers}

        def rank(name: str) -> tuple[bool, int, bool]:
            keys = self._keys.get(name, {}).get(slot, 0)
            return keys > 0 and name in sources, keys, slot in self._importing[name]

        return max(self._importing, key=rank)

    def _holders(self, slot: int, owner: str) -> list[str]:
        return [name for name in self._importing if name != owner and self._keys.get(name, {}).get(slot)]

    def _leave(self, slot: int, places: tuple[str, ...], holders: Iterable[str]) -> None:
        for name in holders:
            self._decided[Leftover, name, places].append(slot)

    def _refuse(self, problem: Callable[..., Problem], slot: int, owner: str, others: Iterable[str]) -> None:
        self._decided[problem, owner, tuple(others), self._views[owner].id].append(slot)

    def _inform(self, slot: int, owner: str) -> None:
        """Announce a slot's owner to nodes that list a different owner or have a stale MIGRATING mark.

        A node that has not met the owner yet would reject the command. It learns the owner when they meet.
        """
        node_id = self._views[owner].id
        for name in self._importing:
            stale = slot in self._migrating[name] or not self._lists(name, slot, owner)
            if name != owner and stale and self._views[name].knows(node_id):
                self._decided[Tell, name, node_id].append(slot)

    def _serving(self, node_id: str) -> str | None:
        """Return the node's name if it is a primary, its primary's name if it is a replica, or None."""
        name = self._names.get(node_id)
        if name is None:
            return None
        me = self._views[name].me
        return self._names.get(me.primary or "") if me.replica else name

    def _lists(self, name: str, slot: int, owner: str) -> bool:
        """Return whether node `name` lists `owner` as the slot's owner."""
        line = self._views[name].knows(self._views[owner].id)
        return line is not None and slot in line.slots
