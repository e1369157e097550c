"""Rules that involve several values: the roles and slots of the nodes, and related keys in one mapping.

This module also fills in the roles that the file implies. A node is a primary if another node's
`replica_of` names it, or if it has slots and no `shard`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from functools import partial

from clusterboot.base.addresses import is_loopback
from clusterboot.base.slots import NO_SLOTS, SLOT_COUNT, Slots, split_by_weight, union
from clusterboot.base.wording import count_of, inflect, join_few, join_words
from clusterboot.topology.address import parse_endpoint
from clusterboot.topology.excerpts import Span, excerpt, found_clause, may_have_password
from clusterboot.topology.file_problems import Problems
from clusterboot.topology.keys import NodeDraft
from clusterboot.topology.model import RESERVED_SETTINGS, Topology, implied_shard_count
from clusterboot.topology.node_list import Index, check_unique, find_draft, index_drafts
from clusterboot.topology.shard_rules import resolve_shards, with_one_primary_per_shard
from clusterboot.topology.typos import closest_match, to_ascii
from clusterboot.topology.writer import format_value

FindNode = Callable[[str, Span, str | None], NodeDraft | None]
"""`_find_node`, bound to the nodes of this file."""
_SETTING_CHARACTERS = frozenset("abcdefghijklmnopqrstuvwxyz0123456789-")


def resolve_nodes(
    topology: Topology, drafts: list[NodeDraft], retiring: list[NodeDraft], span: Span, problems: Problems
) -> str | None:
    """Check the nodes' references, roles and slots, fill in the implied roles, and return the hub's name."""
    index = check_unique(drafts, problems)
    retiring_index = index_drafts(retiring)
    find = partial(_find_node, index, retiring_index, problems)
    resolve_shards(drafts, problems)
    _check_roles(drafts, find, problems)
    has_counts = "replicas" in span.keys or topology.primaries is not None
    if not has_counts and not problems:
        _fill_in_primaries(drafts)
    with_roles = with_one_primary_per_shard(drafts)
    if problems:
        # Skip the checks of the counts, because the earlier problems could distort the counts.
        primaries = 0  # unused, because the checks that need it run only if there are no problems
    elif topology.primaries is None:
        primaries = _check_counts(with_roles, topology, span, problems)
    else:
        primaries = _check_primaries(with_roles, topology, span, problems, has_retiring=bool(retiring))
    _check_unused_keys(drafts, topology, problems)
    if topology.slots == "none" and topology.balance != "slots":
        message = "'balance' has no effect with slots: none, which assigns no slots"
        hint = "remove 'balance', or set slots: auto"
        problems.add("topology-no-effect", message, span.keys["balance"], hint=hint)
    _check_overlaps(with_roles, problems)
    if not problems and topology.slots == "auto":
        _check_coverage(with_roles, primaries, problems)
        if not problems:  # `_check_coverage` may have added one
            _check_weights(with_roles, primaries, topology, problems)
    _warn_of_slot_pairs(with_roles, problems)
    _warn_of_loopback(drafts, problems)
    _warn_of_zones(drafts, problems)
    return _check_hub(topology, span, find, problems)


def _find_node(
    index: Index, retiring_index: Index, problems: Problems, text: str, place: Span, referrer: str | None
) -> NodeDraft | None:
    """Return the node whose name or address is `text`. If there is none, report a problem at `place`.

    `referrer` is the name of the node that contains the reference.
    """
    if node := find_draft(text, index):
        return node
    if problems.is_full():
        return None  # the problem would not be listed, so skip the slow search for the closest name
    peer = None
    hint = None
    if member := find_draft(text, retiring_index):
        peer = member.name
        line = member.span.line
        message = f"{excerpt(member.name)} is under 'retire' on line {line}; use a node that stays"
        if referrer is not None:
            hint = "name the node that replaces it, or remove this 'replica_of'"
    else:
        closest = closest_match(text, _names_to_suggest(text, index, referrer))
        question = f"; did you mean {excerpt(closest)}?" if closest else ""
        given = "given here" if may_have_password(text) else excerpt(text)
        message = f"no node has the name or address {given}{question}"
    problems.add("topology-unknown-node", message, place, node=referrer, peer=peer, hint=hint)
    return None


def _names_to_suggest(text: str, index: Index, referrer: str | None) -> list[str]:
    """Return the nodes that may be meant by `text`, which names no node."""
    drafts = list(index.values())
    if referrer is None or parse_endpoint(text) is None:
        return [draft.name for draft in drafts]
    # All addresses look alike, and this one is probably that of a replaced primary. Suggesting the primary of
    # another shard would merge two shards.
    taken = {find_draft(draft.replica_of, index) for draft in drafts if draft.replica_of}
    return [draft.name for draft in drafts if draft.role != "replica" and draft not in taken]


def _check_roles(drafts: list[NodeDraft], find: FindNode, problems: Problems) -> None:
    """Fill in each draft's `role` and `replica_of`. A replica's primary must exist and not be a replica."""
    for draft in drafts:
        if draft.replica_of is not None and draft.role == "primary":
            message = f"{excerpt(draft.name)} cannot have both role: primary and replica_of"
            problems.add("topology-role", message, draft.span.at("replica_of"), node=draft.name)
        elif draft.replica_of is not None:
            draft.role = "replica"
        elif draft.slots is not None and draft.role is None and draft.shard is None:
            draft.role = "primary"
    primary_of = _find_primaries(drafts, find, problems)
    _resolve_replica_of(primary_of, problems)


def _fill_in_primaries(drafts: list[NodeDraft]) -> None:
    """If some nodes are replicas, make primaries of the nodes that have neither a role nor a `shard`."""
    if not any(draft.role == "replica" for draft in drafts):
        return
    for draft in drafts:
        if draft.role is None and draft.shard is None:
            draft.role = "primary"


def _resolve_replica_of(primary_of: dict[NodeDraft, NodeDraft], problems: Problems) -> None:
    """Mark the target of each `replica_of` as a primary. Report cycles, and targets that are replicas."""
    cyclic: set[NodeDraft] = set()  # the nodes of the cycles that have already been reported
    for draft, primary in primary_of.items():
        if draft in cyclic:
            continue
        draft.replica_of = primary.name  # the file may have given its address instead
        cycle = _cycle_from(draft, primary_of)
        if not cycle and primary.role != "replica":
            primary.role = "primary"
            continue
        hint = None
        if cycle:
            cyclic |= cycle.keys()
            names = join_few([excerpt(node.name) for node in cycle])
            message = f"{names} are replicas of each other; one of them must be a primary"
        else:
            upstream = primary_of.get(primary)
            of_upstream = f" of {excerpt(upstream.name)}" if upstream else ""
            name = excerpt(primary.name)
            message = f"{name} is itself a replica{of_upstream}, but replica_of must name a primary"
            if upstream and upstream not in primary_of:  # `upstream` does not follow another node in turn
                hint = f"set replica_of: {upstream.name}"
        place = draft.span.at("replica_of")
        problems.add("topology-replica-of", message, place, node=draft.name, peer=primary.name, hint=hint)


def _cycle_from(draft: NodeDraft, primary_of: dict[NodeDraft, NodeDraft]) -> dict[NodeDraft, None]:
    """Follow the chain of primaries from `draft`. Return the chain's nodes if it is a cycle back to `draft`.

    Otherwise return an empty dict.
    """
    cycle: dict[NodeDraft, None] = {}  # a set that keeps its order
    node = draft
    while node in primary_of and node not in cycle:
        cycle[node] = None
        node = primary_of[node]
    return cycle if node is draft else {}


def _find_primaries(
    drafts: list[NodeDraft], find: FindNode, problems: Problems
) -> dict[NodeDraft, NodeDraft]:
    """Map each replica to the node that its `replica_of` names."""
    primary_of: dict[NodeDraft, NodeDraft] = {}
    for draft in drafts:
        if draft.replica_of is None:
            continue
        place = draft.span.at("replica_of")
        primary = find(draft.replica_of, place, draft.name)
        if primary is draft:
            message = f"{excerpt(draft.name)} cannot be a replica of itself"
            problems.add("topology-replica-of", message, place, node=draft.name)
        elif primary and primary.shard is not None and draft.shard is None:
            message = f"replica_of cannot name {excerpt(primary.name)}, because any node of its shard may be "
            message += "the primary"
            hint = f"replace 'replica_of' with 'shard: {format_value(primary.shard)}'"
            problems.add("topology-shard", message, place, node=draft.name, peer=primary.name, hint=hint)
        elif primary and draft.role == "replica":  # a conflict with role: primary has already been reported
            primary_of[draft] = primary
    return primary_of


def _check_unused_keys(drafts: list[NodeDraft], topology: Topology, problems: Problems) -> None:
    """Find slots and weights that have no effect."""
    given = []
    for draft in drafts:
        for key in ("slots", "weight"):
            if key in draft.span.keys:
                given.append((draft, key))
    for draft, key in given:
        code = "topology-no-effect"
        hint = None
        name = excerpt(draft.name)
        if draft.role == "replica" and draft.shard is None:
            code = "topology-role"
            message = f"{name} is a replica and owns no slots; '{key}' only applies to primaries"
        elif topology.slots == "none":
            message = f"'{key}' has no effect with slots: none, which assigns no slots"
            hint = f"remove '{key}', or set slots: auto at the top level"
        elif key == "slots" and topology.balance != "slots":
            message = f"{name} has 'slots', but balance: {topology.balance} lets clusterboot choose the slots"
            hint = "remove either 'slots' or 'balance'"
        elif key == "weight" and draft.slots is not None:
            message = f"{name} has both 'slots' and 'weight', but weights only apply to nodes without 'slots'"
        else:
            continue
        problems.add(code, message, draft.span.at(key), node=draft.name, hint=hint)


def _check_hub(topology: Topology, span: Span, find: FindNode, problems: Problems) -> str | None:
    """Check the key `hub`, and return the name of the node that it refers to, if any."""
    if topology.hub is None:
        return None
    place = span.at("plan", "hub")
    if topology.strategy == "chain":
        message = "a chain has no hub, so 'hub' has no effect"
        problems.add("topology-no-effect", message, place, hint="remove 'hub', or set strategy: star")
    hub = find(topology.hub, place, None)  # the reference is not inside a node
    return hub.name if hub else None


def _check_counts(drafts: list[NodeDraft], topology: Topology, span: Span, problems: Problems) -> int:
    """Check that the roles and `replicas` fit the number of nodes, and return the number of primaries."""
    total = len(drafts)
    roles = [draft.role for draft in drafts]
    explicit_primaries = roles.count("primary")
    explicit_replicas = roles.count("replica")
    if "replicas" not in span.keys:
        if explicit_replicas == total:
            message = "every node is a replica; at least one must be a primary"
            problems.add("topology-replicas", message, span.at("nodes"))
        return total - explicit_replicas
    primaries = implied_shard_count([draft.shard for draft in drafts], topology.replicas)
    if any(draft.shard is not None for draft in drafts):
        primaries = max(primaries, explicit_primaries)  # with named shards, the sizes may differ
    max_replicas = total - primaries
    layout = f"{count_of(primaries, 'primary', 'primaries')} and {count_of(max_replicas, 'replica')}"
    rule = f"replicas: {topology.replicas} turns {count_of(total, 'node')} into {layout}"
    place = span.at("replicas")
    per_primary_hint = _per_primary_hint(replicas=topology.replicas, nodes=total)
    # This hint is the fallback for when there is no `per_primary_hint`.
    hint = "remove 'replicas' so that every node that is not a replica becomes a primary"
    if primaries == 0:
        needed = 1 + topology.replicas
        message = f"replicas: {topology.replicas} needs at least {needed} nodes, but the file lists {total}"
        problems.add("topology-replicas", message, place, hint=per_primary_hint)
    elif explicit_primaries > primaries:
        primaries_text = count_of(explicit_primaries, "primary", "primaries")
        message = f"{rule}, but role, slots or replica_of define {primaries_text}"
        problems.add("topology-replicas", message, place, hint=per_primary_hint or hint)
    elif explicit_replicas > max_replicas:
        replicas_text = count_of(explicit_replicas, "replica")
        message = f"{rule}, but {_keys_in_use(drafts, 'role')} define {replicas_text}"
        problems.add("topology-replicas", message, place, hint=per_primary_hint or hint)
    elif per_primary_hint:
        problems.warn("topology-replicas", rule, place, node=None, hint=per_primary_hint)
    return primaries


def _keys_in_use(drafts: list[NodeDraft], *keys: str) -> str:
    """Return text such as "role, slots or replica_of". It adds `shard` to `keys` if the file has that key."""
    if any(draft.shard is not None for draft in drafts):
        keys = ("shard", *keys)
    return f"{', '.join(keys)} or replica_of"


def _per_primary_hint(replicas: int, nodes: int) -> str | None:
    """Return a hint if `replicas` looks like a total rather than a number per primary.

    The user may have given the total number of replicas or, as in Kubernetes, the total number of nodes. That
    is likely in two cases: the value leaves no primary at all, or it leaves a single primary that would get
    more replicas than requested.
    """
    shard_size = 1 + replicas
    fits_as_given = nodes == shard_size or nodes >= 2 * shard_size  # exactly one shard, or at least two
    if replicas < 2 or fits_as_given:
        return None
    if replicas < nodes:  # the user counted all replicas
        primaries = nodes - replicas
        meant = max(1, replicas // primaries)
    else:  # the user counted all nodes
        meant = 1 if nodes >= 6 else 0  # six nodes are enough for three primaries with one replica each
    return f"'replicas' is per primary; did you mean {meant}?"


def _check_primaries(
    drafts: list[NodeDraft], topology: Topology, span: Span, problems: Problems, *, has_retiring: bool
) -> int:
    """Check that the key `primaries` fits the roles and the nodes, and return the total number of primaries.

    The key counts only the primaries that have slots. The total also includes the nodes with slots: none.
    """
    assert topology.primaries is not None, "the caller has checked it"
    wanted = topology.primaries
    place = span.at("primaries")
    if topology.slots == "none":
        message = "'primaries' has no effect with slots: none, which assigns no slots"
        problems.add("topology-no-effect", message, place, hint="remove 'primaries', or set slots: auto")
        return 0  # the caller does not use the number once there is a problem
    slotless = len([draft for draft in drafts if draft.slots == NO_SLOTS])
    roles = [draft.role for draft in drafts]
    explicit_replicas = roles.count("replica")
    # `least` and `most` are the limits that the nodes' roles put on `wanted`.
    least = roles.count("primary") - slotless
    most = len(drafts) - explicit_replicas - slotless
    left_for_replicas = len(drafts) - wanted - slotless
    if wanted < least:
        defined = f"{_keys_in_use(drafts, 'role', 'slots')} define {least} primaries with slots"
        message = f"'primaries' is {wanted}, but {defined}"
        hint = f"set primaries: {least}, or remove those keys from the nodes that should become replicas"
        problems.add("topology-primaries", message, place, hint=hint)
    elif wanted > most:
        nodes_text = f"only {count_of(most, 'node')}" if most else "no node"
        message = f"'primaries' is {wanted}, but {nodes_text} can own slots"
        message += _not_counted_clause(drafts, slotless, has_retiring)
        hint = "add nodes"
        if any(draft.shard is not None and draft.role == "replica" for draft in drafts):
            hint += ", or remove 'shard' from some nodes"
        elif explicit_replicas:
            hint += ", or remove role and replica_of from some replicas"
        if most:
            hint = f"set primaries: {most}, or {hint}"
        problems.add("topology-primaries", message, place, hint=hint)
    elif left_for_replicas < wanted * topology.replicas:
        needed = wanted * (1 + topology.replicas) + slotless
        message = f"primaries: {wanted} with replicas: {topology.replicas} needs {needed} nodes, "
        message += f"but the file lists {len(drafts)}, "
        verb = "is" if left_for_replicas == 1 else "are"
        message += f"so {count_of(left_for_replicas, 'node')} {verb} left for replicas"
        per_primary = left_for_replicas // wanted
        hint = f"add {count_of(needed - len(drafts), 'node')}, or set replicas: {per_primary}"
        counted_all_replicas = left_for_replicas == topology.replicas and left_for_replicas >= wanted
        if counted_all_replicas:
            hint = f"'replicas' is per primary; did you mean {per_primary}?"
        problems.warn("topology-replicas", message, span.at("replicas"), node=None, hint=hint)
    return wanted + slotless


def _not_counted_clause(drafts: list[NodeDraft], slotless: int, has_retiring: bool) -> str:
    """Return the end of a message. It lists the kinds of nodes in this file that cannot own slots."""
    kinds = []
    if any(draft.role == "replica" for draft in drafts):
        kinds.append(f"replicas (set by {_keys_in_use(drafts, 'role')})")
    if slotless:
        kinds.append("nodes with slots: none")
    if has_retiring:
        kinds.append("nodes under 'retire'")
    return f"; {join_words(kinds)} do not count" if kinds else ""


def _check_overlaps(drafts: list[NodeDraft], problems: Problems) -> None:
    slots_per_draft = [draft.slots or Slots() for draft in drafts]
    claims = []
    for index, slots in enumerate(slots_per_draft):
        for low, high in slots.ranges:
            claims.append((low, high, index))
    highest_claimed = -1  # no slot is claimed yet
    owner_index = -1  # the index of the draft that claims `highest_claimed`
    for low, high, index in sorted(claims):  # sorted by their first slot
        if low <= highest_claimed and index != owner_index:
            first = drafts[min(index, owner_index)]
            second = drafts[max(index, owner_index)]
            shared = slots_per_draft[index] & slots_per_draft[owner_index]
            subject_and_verb = f"{shared.phrase} {inflect('is', shared)} assigned"
            message = f"{subject_and_verb} to both {excerpt(first.name)} and {excerpt(second.name)}"
            place = second.span.at("slots")
            hint = "assign each slot to only one primary"
            problems.add("topology-slots", message, place, node=second.name, peer=first.name, hint=hint)
        if high > highest_claimed:
            highest_claimed = high
            owner_index = index


def _check_coverage(drafts: list[NodeDraft], primaries: int, problems: Problems) -> None:
    """Check that some primary can take the unassigned slots, and that no primary is left without a slot."""
    with_own_slots = [draft for draft in drafts if draft.slots is not None]  # including slots: none
    if not with_own_slots:
        return
    free = _free_slots(drafts)
    taker_count = primaries - len(with_own_slots)  # the primaries that share the free slots
    place = with_own_slots[-1].span.at("slots")
    if free and taker_count == 0:
        message = f"no primary is left for slots {free.summary}, because every primary has its own 'slots'"
        hint = "assign these slots to a primary, or remove 'slots' from one primary"
        for draft in with_own_slots:
            if range_hint := _slot_range_hint(draft):
                hint = range_hint
                break
        problems.add("topology-slots", message, place, hint=hint)
    elif taker_count > len(free):
        free_clause = f"{len(free)} of {SLOT_COUNT} slots {inflect('is', free)} left"
        takers_text = count_of(taker_count, "primary", "primaries")
        message = f"{free_clause} for {takers_text} without 'slots' in the file"
        hint = (
            "leave them some slots, give them slots: none, or remove every 'slots' for an even distribution"
        )
        problems.add("topology-slots", message, place, hint=hint)


def _slot_range_hint(draft: NodeDraft) -> str | None:
    """Return a hint if a list of two slots, such as [0, 5460], looks like it was meant as a range."""
    entries = draft.span.at("slots").items.values()
    ends = [entry.text or "" for entry in entries]
    is_two_numbers = len(ends) == 2 and all(end.isdecimal() for end in ends)
    if not is_two_numbers:
        return None
    low, high = ends
    if int(high) - int(low) < 2:  # no slot lies between them
        return None
    return f"if you meant a range, set slots: {low}-{high}"


def _warn_of_slot_pairs(drafts: list[NodeDraft], problems: Problems) -> None:
    """Warn about lists such as [0, 5460], which assign only two slots and not the range between them."""
    for draft in drafts:
        if not draft.slots:
            continue
        if hint := _slot_range_hint(draft):
            message = f"{excerpt(draft.name)} gets only the two slots {draft.slots}"
            problems.warn("topology-slots", message, draft.span.at("slots"), node=draft.name, hint=hint)


def _check_weights(drafts: list[NodeDraft], primaries: int, topology: Topology, problems: Problems) -> None:
    """Check that each weight yields at least one slot.

    The check is skipped if clusterboot has yet to choose which nodes become primaries.
    """
    candidates = [draft for draft in drafts if draft.role != "replica"]
    # There is a choice if only some of the candidates will become primaries.
    if topology.primaries:
        has_choice = primaries < len(candidates)
    else:
        has_choice = topology.replicas > 0
    if has_choice and any(draft.role is None for draft in drafts):
        return
    takers = [draft for draft in candidates if draft.slots is None]
    if not takers:
        return
    shares = split_by_weight(_free_slots(drafts), [draft.weight for draft in takers])
    hint = "if that is intended, give the node slots: none"
    if topology.balance != "slots":
        hint = "increase the weight, or make this node a replica"
    for draft, share in zip(takers, shares, strict=True):
        if not share:
            subject = f"the weight of {excerpt(draft.name)}"
            message = f"{subject} is so small compared to the other weights that it gets no slots"
            problems.add("topology-slots", message, draft.span.at("weight"), node=draft.name, hint=hint)


def _free_slots(drafts: list[NodeDraft]) -> Slots:
    assigned = union(draft.slots for draft in drafts if draft.slots is not None)
    return assigned.complement()


def _warn_of_loopback(drafts: list[NodeDraft], problems: Problems) -> None:
    """Warn about the first loopback address if other nodes have non-loopback addresses."""
    local = []
    for draft in drafts:
        public_host = draft.announce.host if draft.announce else draft.host
        if is_loopback(public_host):
            local.append(draft)
    all_are_local = len(local) == len(drafts)
    if local and not all_are_local:
        name = local[0].name
        finding = f"{excerpt(name)} has a loopback address, but other nodes do not"
        message = f"{finding}; nodes on other hosts cannot reach it"
        hint = "use the host's network address, or announce it"
        problems.warn("topology-loopback-mixed", message, local[0].span.at("host"), node=name, hint=hint)


def _warn_of_zones(drafts: list[NodeDraft], problems: Problems) -> None:
    """Warn about zone names that look the same but differ.

    Such names count as different zones, so a replica could end up in the same real zone as its primary.
    """
    spelling_by_appearance: dict[str, str] = {}  # the first spelling in the file
    reported: set[str] = set()
    for draft in drafts:
        zone = draft.zone
        if not zone:
            continue
        appearance = to_ascii(zone).strip("'\"")
        first = spelling_by_appearance.setdefault(appearance, zone)
        if zone != first and zone not in reported:
            reported.add(zone)
            zones = f"the zones {excerpt(first)} and {excerpt(zone)}"
            message = f"{zones} look alike, but count as different zones"
            hint = "if they are the same zone, spell it the same way everywhere"
            problems.warn("topology-zones-alike", message, draft.span.at("zone"), node=draft.name, hint=hint)


def check_auth_tls_servers(span: Span, drafts: Iterable[NodeDraft], problems: Problems) -> None:
    """Check the `auth`, `tls` and `servers` mappings, both at the top level (`span`) and in each node."""
    checks = {"auth": _check_auth, "tls": _check_tls, "servers": _check_servers}
    owners = [draft.span for draft in drafts]
    owners.append(span)
    # Collect the mappings by identity, to check each only once. Nodes may share a mapping through an alias.
    pending = {}
    for owner in owners:
        for key, check in checks.items():
            if place := owner.items.get(key):
                pending[id(place)] = (check, place)
    for check, place in pending.values():
        check(place, problems)


def _check_auth(span: Span, problems: Problems) -> None:
    given = [key for key in ("password_env", "password_file", "password") if key in span.keys]
    if not given:
        message = "'auth' has no password; it needs password_env, password_file or password"
        problems.add("topology-auth", message, span)
    elif len(given) > 1:
        places = [span.keys[key] for key in given]
        last = max(places, key=lambda place: (place.line, place.column))
        problems.add("topology-auth", f"'auth' has {join_words(given)}; only one of them is allowed", last)
    place = span.at("password")  # without that key, this is the mapping's span, whose `text` is None
    variable = re.fullmatch(r"\$(?:\{(\w+)[^{}]*\}|[A-Z_]+)", place.text or "")  # ${NAME} or $NAME
    if variable:
        message = "'password' looks like a variable, but variables are not expanded in a topology file"
        # The hint shows the name in ${NAME}, but not in $NAME, because $NAME may be a real password.
        name = variable[1]  # set only for ${NAME}
        hint = f"use password_env: {name}" if name else "set password_env to the variable's name"
        problems.warn("topology-variable", message, place, node=None, hint=hint)


def _check_tls(span: Span, problems: Problems) -> None:
    for given, missing in (("cert", "key"), ("key", "cert")):
        if given in span.keys and missing not in span.keys:
            message = f"'tls' has '{given}' without '{missing}'; a client certificate needs both"
            problems.add("topology-tls", message, span.keys[given])


def _check_servers(span: Span, problems: Problems) -> None:
    config = span.items.get("config")
    if config is None:
        return
    for name, place in config.keys.items():
        setting = name.lower().replace("_", "-")
        if setting in RESERVED_SETTINGS:
            message = f"{excerpt(name)} is set by clusterboot, because {RESERVED_SETTINGS[setting]}"
            problems.add("topology-setting", message, place, hint="remove this setting")
        elif not _is_setting_name(name):
            message = f"the name of a server setting must consist of a-z, 0-9 and '-'{found_clause(name)}"
            hint = f"use {setting}" if _is_setting_name(setting) else None
            problems.add("topology-setting", message, place, hint=hint)


def _is_setting_name(text: str) -> bool:
    return text != "" and _SETTING_CHARACTERS.issuperset(text)
