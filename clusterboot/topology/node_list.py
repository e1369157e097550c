"""Build the lists under `nodes` and `retire`: expand ranges, assign names, and detect duplicates."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from clusterboot.base.addresses import BUS_OFFSET, Endpoint
from clusterboot.base.wording import join_words
from clusterboot.topology.address import MAX_PORT, AddressError, Pattern, endpoint, endpoint_in
from clusterboot.topology.excerpts import Span, quoted
from clusterboot.topology.file_problems import Problems
from clusterboot.topology.keys import Draft
from clusterboot.topology.model import MAX_NODES, Topology

Entries = Sequence[Pattern | str | Draft]
Index = dict[str | Endpoint, Draft]
"""Drafts by name and by endpoint."""


def expand(key: str, entries: Entries, span: Span, problems: Problems) -> list[Draft]:
    """Return a draft for each node under `key`. Raises TopologyError up front if there are too many."""
    if not entries:
        return []
    total = sum(entry.count if isinstance(entry, Pattern) else 1 for entry in entries)
    if total > MAX_NODES:
        number = f"{total:,}" if total < 10**12 else "more than 10^12"
        message = f"'{key}' expands to {number} nodes, but a topology can have at most {MAX_NODES:,}"
        problems.fail("topology-too-many-nodes", message, span.at(key))
    drafts: list[Draft] = []
    for entry, place in zip(entries, span.items[key].items.values(), strict=True):
        if isinstance(entry, Pattern):
            try:
                drafts.extend(Draft(*address, span=place) for address in entry.addresses())
            except AddressError as error:
                problems.add("topology-invalid-address", str(error), place)
        else:
            drafts.append(Draft(id=entry) if isinstance(entry, str) else entry)
            drafts[-1].span = place
    for draft in drafts:
        draft.name = draft.name or (str(Endpoint(draft.host, draft.port)) if draft.host else draft.id or "")
        draft.endpoint = endpoint(draft.host, draft.port)
    return drafts


def by_name(drafts: Iterable[Draft]) -> Index:
    """Return the drafts by name and by endpoint."""
    return {key: draft for draft in drafts for key in (draft.name, draft.endpoint)}


def named(text: str, index: Index) -> Draft | None:
    """Return the node whose name or address is `text`."""
    return index.get(text) or index.get(endpoint_in(text) or "")


def check_unique(drafts: list[Draft], problems: Problems) -> Index:
    """Return the drafts by name and by address, and report duplicate names and addresses."""
    index = _check_listed_once(drafts, "topology-duplicate-address", "list each node once", problems)
    for draft in drafts:
        if "name" not in draft.span.keys:
            continue
        place, name = draft.span.at("name"), quoted(draft.name)
        first = index.setdefault(draft.name, draft)
        if first is not draft:
            message = f"the name {name} is used twice, first on line {first.span.line}"
            problems.add("topology-duplicate-name", message, place, node=draft.name)
        node = index.get(endpoint_in(draft.name) or "")
        if node is not None and node is not draft:
            message = f"the name {name} is the address of the node on line {node.span.line}"
            problems.add("topology-duplicate-name", message, place, node=draft.name)
    return index


def _check_listed_once(drafts: Iterable[Draft], code: str, hint: str, problems: Problems) -> Index:
    """Return the drafts by address, and report addresses that are listed twice."""
    index: Index = {}
    firsts = [(draft, index.setdefault(draft.endpoint, draft)) for draft in drafts]
    duplicates = [(draft, first) for draft, first in firsts if first is not draft]
    for draft, first, these_are in _by_entry(duplicates):
        message = f"{these_are} listed twice, first on line {first.span.line}"
        problems.add(code, message, draft.span, node=draft.name, hint=hint)
    return index


def _by_entry(pairs: Iterable[tuple[Draft, Draft]]) -> Iterator[tuple[Draft, Draft, str]]:
    """Group conflicting drafts by their entries in the file, so that a duplicate range is only one problem.

    Yields the first pair in each group, and the start of a message, such as "'h:1' and 5 more are".
    """
    groups: dict[tuple[int, int], list[tuple[Draft, Draft]]] = {}
    for draft, other in pairs:
        groups.setdefault((id(draft.span), id(other.span)), []).append((draft, other))
    for group in groups.values():
        draft, other = group[0]
        address = quoted(str(Endpoint(draft.host, draft.port)))
        yield draft, other, f"{address} and {len(group) - 1} more are" if group[1:] else f"{address} is"


def check_addresses(drafts: list[Draft], leavers: list[Draft], problems: Problems) -> None:
    """Check bus ports, announced addresses, and conflicts between retiring members and the other nodes."""
    _check_bus_ports(drafts, problems)
    _check_announced(drafts, problems)
    _check_leavers(leavers, drafts, problems)


def _check_announced(drafts: list[Draft], problems: Problems) -> None:
    """Find nodes that announce the same address or bus address as another node."""
    seen: dict[tuple[str, str, int], Draft] = {}
    for draft in drafts:
        shown, addresses = draft.announce or draft, []
        if draft.announce:
            addresses.append(("announced address", shown.port or draft.port, "announce"))
        if bus_port := shown.bus_port or draft.bus_port:
            written = "announce" if draft.announce and shown.bus_port else "bus_port"
            addresses.append(("bus address", bus_port, written))
        for what, port, written in addresses:
            first = seen.setdefault((what, *endpoint(shown.host, port)), draft)
            if first.endpoint != draft.endpoint:
                address, place = quoted(str(Endpoint(shown.host, port))), draft.span.at(written)
                message = f"{quoted(first.name)} already has the {what} {address}; each node needs its own"
                problems.add("topology-duplicate-address", message, place, node=draft.name, peer=first.name)


def _check_bus_ports(drafts: list[Draft], problems: Problems) -> None:
    """Find bus ports that equal the client port or would be above 65535. Such a server cannot start."""
    too_high: dict[int, list[Draft]] = {}
    for draft in drafts:
        bus_port = draft.bus_port or (draft.announce and draft.announce.bus_port)
        if draft.bus_port == draft.port:
            message = f"{quoted(draft.name)} has the same bus port and client port; they must differ"
            problems.add("topology-bus-port", message, draft.span.at("bus_port"), node=draft.name)
        elif draft.port + BUS_OFFSET > MAX_PORT and not bus_port:
            too_high.setdefault(id(draft.span), []).append(draft)
    for group in too_high.values():
        draft = group[0]
        ports = sorted({node.port for node in group})
        which = f"port{'s' if ports[1:] else ''} {join_words([str(port) for port in ports])}"
        if len(ports) > 3:
            which = f"ports {ports[0]} to {ports[-1]}"
        message = f"the default bus port (port + {BUS_OFFSET}) would be above {MAX_PORT} for {which}"
        hint = "set the bus port (bus_port, or host:port@bus_port), or use a port up to 55535"
        problems.add("topology-bus-port", message, draft.span.at("port"), node=draft.name, hint=hint)


def expand_retired(entries: Entries, topology: Topology, span: Span, problems: Problems) -> list[Draft]:
    """Return the retiring members in file order. Raises TopologyError if there are too many."""
    if entries and topology.slots == "none":
        message = "'retire' has no effect with slots: none, which never moves slots off a member"
        hint = "remove 'retire', or set slots: auto"
        problems.add("topology-no-effect", message, span.keys["retire"], hint=hint)
    return [leaver for leaver in expand("retire", entries, span, problems) if _names_member(leaver, problems)]


def _names_member(leaver: Draft, problems: Problems) -> bool:
    """Return whether an entry identifies a member by host and port, by ID, or both."""
    place = leaver.span
    if bool(leaver.host) != bool(leaver.port):
        given, missing = ("host", "port") if leaver.host else ("port", "host")
        message = f"this member has '{given}' without '{missing}'; an address needs both"
        problems.add("topology-missing-key", message, place.keys[given])
        return False
    if not leaver.host and not leaver.id:
        problems.add("topology-missing-key", "this member needs 'host' and 'port', or 'id'", place)
        return False
    for name in ("bus_port", "auth"):
        if not leaver.host and name in place.keys:
            message = f"'{name}' has no effect without a 'host' and 'port' to connect to"
            problems.add("topology-no-effect", message, place.keys[name], hint=f"remove '{name}'")
    return True


def _check_leavers(leavers: list[Draft], drafts: list[Draft], problems: Problems) -> None:
    """Find retiring members that are listed twice, or that share an address or name with one of `drafts`."""
    once = "list each member once"
    ids: dict[str, Draft] = {}
    for leaver in leavers:
        first = ids.setdefault(leaver.id, leaver) if leaver.id else leaver
        if first is not leaver:
            message = f"the ID {leaver.id} is listed twice, first on line {first.span.line}"
            problems.add("topology-retire", message, leaver.span.at("id"), node=leaver.name, hint=once)
    reached = [leaver for leaver in leavers if leaver.host]
    _check_listed_once(reached, "topology-retire", once, problems)
    shown = ((node.announce, node) for node in drafts if node.announce)
    stays = {endpoint(announce.host, announce.port or node.port): node for announce, node in shown}
    stays |= {node.endpoint: node for node in drafts}
    both = [(leaver, stays[leaver.endpoint]) for leaver in reached if leaver.endpoint in stays]
    for leaver, draft, these_are in _by_entry(both):
        where = "listed under 'nodes'" if draft.endpoint == leaver.endpoint else "announced by the node"
        message = f"{these_are} also {where} on line {draft.span.line}"
        hint = "list it only under 'nodes' to keep it, or only under 'retire' to remove it"
        problems.add("topology-retire", message, leaver.span, node=leaver.name, peer=draft.name, hint=hint)
    _check_names(leavers, drafts, problems)


def _check_names(leavers: list[Draft], drafts: list[Draft], problems: Problems) -> None:
    """Find duplicate names. Messages, passwords and connections all identify nodes by name."""
    stays = by_name(drafts)
    seen: dict[str, Draft] = {}
    for leaver in leavers:
        draft = named(leaver.name, stays)
        first = seen.setdefault(leaver.name, leaver)
        # A member with the same address or ID has already been reported.
        same = (leaver.host and leaver.endpoint == first.endpoint) or (leaver.id and leaver.id == first.id)
        if draft is not None and draft.endpoint != leaver.endpoint:
            where = f"already used under 'nodes', on line {draft.span.line}"
        elif not same:
            where = f"used twice, first on line {first.span.line}"
        else:
            continue
        message = f"the name {quoted(leaver.name)} is {where}"
        problems.add("topology-duplicate-name", message, leaver.span.at("name"), node=leaver.name)
