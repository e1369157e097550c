"""Build the lists under `nodes` and `retire`: expand ranges, assign names, and detect duplicates."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from clusterboot.base.addresses import BUS_OFFSET, Endpoint
from clusterboot.base.wording import join_words
from clusterboot.topology.address import MAX_PORT, AddressError, AddressPattern, endpoint_of, parse_endpoint
from clusterboot.topology.excerpts import Span, excerpt
from clusterboot.topology.file_problems import Problems
from clusterboot.topology.keys import NodeDraft
from clusterboot.topology.model import MAX_NODES, Topology

Entries = Sequence[AddressPattern | str | NodeDraft]
Index = dict[str | Endpoint, NodeDraft]
"""Drafts by name and by endpoint."""


def expand(key: str, entries: Entries, span: Span, problems: Problems) -> list[NodeDraft]:
    """Return a draft for each node under `key`. Raises TopologyError up front if there are too many."""
    if not entries:
        return []
    total = 0
    for entry in entries:
        total += entry.count if isinstance(entry, AddressPattern) else 1
    if total > MAX_NODES:
        total_text = f"{total:,}" if total < 10**12 else "more than 10^12"
        message = f"'{key}' expands to {total_text} nodes, but a topology can have at most {MAX_NODES:,}"
        problems.fail("topology-too-many-nodes", message, span.at(key))
    drafts: list[NodeDraft] = []
    list_span = span.items[key]
    places = list_span.items.values()
    for entry, place in zip(entries, places, strict=True):
        if isinstance(entry, AddressPattern):
            try:
                for host, port, bus_port in entry.addresses():
                    drafts.append(NodeDraft(host=host, port=port, bus_port=bus_port, span=place))
            except AddressError as error:
                problems.add(
                    "topology-invalid-address", str(error), place, option_message=error.option_message
                )
        elif isinstance(entry, str):
            drafts.append(NodeDraft(id=entry, span=place))
        else:
            entry.span = place
            drafts.append(entry)
    for draft in drafts:
        if not draft.name:
            draft.name = _default_name(draft)
        draft.endpoint = endpoint_of(draft.host, draft.port)
    return drafts


def _default_name(draft: NodeDraft) -> str:
    """Return the address, or else the ID. The name stays empty for an invalid member that has neither."""
    if draft.host:
        return str(Endpoint(draft.host, draft.port))
    return draft.id or ""


def index_drafts(drafts: Iterable[NodeDraft]) -> Index:
    """Return the drafts by name and by endpoint."""
    index: Index = {}
    for draft in drafts:
        index[draft.name] = draft
        index[draft.endpoint] = draft
    return index


def find_draft(text: str, index: Index) -> NodeDraft | None:
    """Return the node whose name or address is `text`."""
    return index.get(text) or _find_by_address(text, index)


def _find_by_address(text: str, index: Index) -> NodeDraft | None:
    endpoint = parse_endpoint(text)
    return index.get(endpoint) if endpoint else None


def check_unique(drafts: list[NodeDraft], problems: Problems) -> Index:
    """Return the drafts by name and by address, and report duplicate names and addresses."""
    index = _check_listed_once(
        drafts, code="topology-duplicate-address", hint="list each node once", problems=problems
    )
    for draft in drafts:
        if "name" not in draft.span.keys:
            continue
        place = draft.span.at("name")
        name = excerpt(draft.name)
        first = index.setdefault(draft.name, draft)
        if first is not draft:
            message = f"the name {name} is used twice, first on line {first.span.line}"
            problems.add("topology-duplicate-name", message, place, node=draft.name)
        node_at_address = _find_by_address(draft.name, index)  # a name may look like an address
        if node_at_address is not None and node_at_address is not draft:
            message = f"the name {name} is the address of the node on line {node_at_address.span.line}"
            problems.add("topology-duplicate-name", message, place, node=draft.name)
    return index


def _check_listed_once(drafts: Iterable[NodeDraft], code: str, hint: str, problems: Problems) -> Index:
    """Return the drafts by address, and report addresses that are listed twice."""
    index: Index = {}
    duplicates = []
    for draft in drafts:
        first = index.setdefault(draft.endpoint, draft)
        if first is not draft:
            duplicates.append((draft, first))
    for draft, first, subject_and_verb in _group_by_entry(duplicates):
        message = f"{subject_and_verb} listed twice, first on line {first.span.line}"
        without_line = f"{subject_and_verb} listed twice"
        problems.add(code, message, draft.span, node=draft.name, hint=hint, option_message=without_line)
    return index


def _group_by_entry(
    pairs: Iterable[tuple[NodeDraft, NodeDraft]],
) -> Iterator[tuple[NodeDraft, NodeDraft, str]]:
    """Group conflicting drafts by their entries in the file, so that a duplicate range is only one problem.

    Yields three values for each group: the two drafts of its first pair, and the start of a message, such as
    "'h:1' and 5 more are".
    """
    groups: dict[tuple[int, int], list[tuple[NodeDraft, NodeDraft]]] = {}
    for draft, other in pairs:
        entry_ids = (id(draft.span), id(other.span))  # the drafts of one entry share its span
        groups.setdefault(entry_ids, []).append((draft, other))
    for group in groups.values():
        draft, other = group[0]
        address = excerpt(str(Endpoint(draft.host, draft.port)))
        if len(group) > 1:
            yield draft, other, f"{address} and {len(group) - 1} more are"
        else:
            yield draft, other, f"{address} is"


def check_addresses(drafts: list[NodeDraft], retiring: list[NodeDraft], problems: Problems) -> None:
    """Check bus ports, announced addresses, and conflicts between retiring members and the other nodes."""
    _check_bus_ports(drafts, problems)
    _check_announced(drafts, problems)
    _check_retiring(retiring, drafts, problems)


def _check_announced(drafts: list[NodeDraft], problems: Problems) -> None:
    """Find nodes that announce the same address or bus address as another node."""
    seen: dict[tuple[str, Endpoint], NodeDraft] = {}
    for draft in drafts:
        public_host = draft.announce.host if draft.announce else draft.host
        addresses = []  # each item has the noun for a message, the port, and the key that sets the address
        if draft.announce:
            addresses.append(("announced address", draft.announce.port or draft.port, "announce"))
        if draft.announce and draft.announce.bus_port:
            addresses.append(("bus address", draft.announce.bus_port, "announce"))
        elif draft.bus_port:
            addresses.append(("bus address", draft.bus_port, "bus_port"))
        for noun, port, key in addresses:
            endpoint = endpoint_of(public_host, port)
            first = seen.setdefault((noun, endpoint), draft)
            # Equal endpoints mean that `first` is this draft, or a duplicate that `check_unique` reports.
            if first.endpoint != draft.endpoint:
                address = excerpt(str(Endpoint(public_host, port)))
                place = draft.span.at(key)
                message = f"{excerpt(first.name)} already has the {noun} {address}; each node needs its own"
                problems.add("topology-duplicate-address", message, place, node=draft.name, peer=first.name)


def _check_bus_ports(drafts: list[NodeDraft], problems: Problems) -> None:
    """Find bus ports that equal the client port or would be above 65535. Such a server cannot start."""
    too_high_by_entry: dict[int, list[NodeDraft]] = {}
    for draft in drafts:
        announced_bus_port = draft.announce.bus_port if draft.announce else None
        has_bus_port = bool(draft.bus_port or announced_bus_port)
        if draft.bus_port == draft.port:
            message = f"{excerpt(draft.name)} has the same bus port and client port; they must differ"
            problems.add("topology-bus-port", message, draft.span.at("bus_port"), node=draft.name)
        elif draft.port + BUS_OFFSET > MAX_PORT and not has_bus_port:
            # The drafts of one entry in the file share a span, so each entry becomes one problem.
            too_high_by_entry.setdefault(id(draft.span), []).append(draft)
    for group in too_high_by_entry.values():
        draft = group[0]
        ports = sorted({node.port for node in group})
        if len(ports) == 1:
            port_list = f"port {ports[0]}"
        elif len(ports) <= 3:
            port_list = "ports " + join_words([str(port) for port in ports])
        else:
            port_list = f"ports {ports[0]} to {ports[-1]}"
        message = f"the default bus port (port + {BUS_OFFSET}) would be above {MAX_PORT} for {port_list}"
        hint = "set the bus port (bus_port, or host:port@bus_port), or use a port up to 55535"
        problems.add("topology-bus-port", message, draft.span.at("port"), node=draft.name, hint=hint)


def expand_retired(entries: Entries, topology: Topology, span: Span, problems: Problems) -> list[NodeDraft]:
    """Return the retiring members in file order. Raises TopologyError if there are too many."""
    if entries and topology.slots == "none":
        message = "'retire' has no effect with slots: none, which never moves slots off a member"
        hint = "remove 'retire', or set slots: auto"
        problems.add("topology-no-effect", message, span.keys["retire"], hint=hint)
    members = expand("retire", entries, span, problems)
    identified = []
    for member in members:
        is_identified = _check_member_entry(member, problems)
        if is_identified:
            identified.append(member)
    return identified


def _check_member_entry(member: NodeDraft, problems: Problems) -> bool:
    """Return whether an entry identifies a member by host and port, by ID, or both."""
    place = member.span
    has_half_address = bool(member.host) != bool(member.port)
    if has_half_address:
        given, missing = ("host", "port") if member.host else ("port", "host")
        message = f"this member has '{given}' without '{missing}'; an address needs both"
        problems.add("topology-missing-key", message, place.keys[given])
        return False
    if not member.host and not member.id:
        problems.add("topology-missing-key", "this member needs 'host' and 'port', or 'id'", place)
        return False
    for key in ("bus_port", "auth"):
        if not member.host and key in place.keys:
            message = f"'{key}' has no effect without a 'host' and 'port' to connect to"
            problems.add("topology-no-effect", message, place.keys[key], hint=f"remove '{key}'")
    return True


def _check_retiring(retiring: list[NodeDraft], staying: list[NodeDraft], problems: Problems) -> None:
    """Find retiring members that are listed twice, or that have the address or name of a staying node."""
    with_address = [member for member in retiring if member.host]
    hint = "list each member once"
    _check_ids_listed_once(retiring, hint, problems)
    _check_listed_once(with_address, code="topology-retire", hint=hint, problems=problems)
    _check_staying_addresses(with_address, staying, problems)
    _check_names(retiring, staying, problems)


def _check_ids_listed_once(retiring: list[NodeDraft], hint: str, problems: Problems) -> None:
    first_by_id: dict[str, NodeDraft] = {}
    for member in retiring:
        if not member.id:
            continue
        first = first_by_id.setdefault(member.id, member)
        if first is not member:
            message = f"the ID {member.id} is listed twice, first on line {first.span.line}"
            problems.add("topology-retire", message, member.span.at("id"), node=member.name, hint=hint)


def _check_staying_addresses(retiring: list[NodeDraft], staying: list[NodeDraft], problems: Problems) -> None:
    """Find retiring members that have the listed or announced address of a staying node."""
    staying_by_endpoint: dict[Endpoint, NodeDraft] = {}
    for node in staying:
        if node.announce:
            announced = endpoint_of(node.announce.host, node.announce.port or node.port)
            staying_by_endpoint[announced] = node
    for node in staying:  # a listed address takes precedence over an announced one
        staying_by_endpoint[node.endpoint] = node
    conflicts = []
    for member in retiring:
        if member.endpoint in staying_by_endpoint:
            conflicts.append((member, staying_by_endpoint[member.endpoint]))
    for member, node, subject_and_verb in _group_by_entry(conflicts):
        where = "listed under 'nodes'" if node.endpoint == member.endpoint else "announced by the node"
        message = f"{subject_and_verb} also {where} on line {node.span.line}"
        hint = "list it only under 'nodes' to keep it, or only under 'retire' to remove it"
        problems.add("topology-retire", message, member.span, node=member.name, peer=node.name, hint=hint)


def _check_names(retiring: list[NodeDraft], staying: list[NodeDraft], problems: Problems) -> None:
    """Find retiring members whose name is already in use.

    Names must be unique, because messages, passwords and connections all identify a node by its name.
    """
    staying_index = index_drafts(staying)
    first_by_name: dict[str, NodeDraft] = {}
    for member in retiring:
        staying_node = find_draft(member.name, staying_index)
        first = first_by_name.setdefault(member.name, member)
        if staying_node is not None and staying_node.endpoint != member.endpoint:
            where = f"already used under 'nodes', on line {staying_node.span.line}"
        elif first is not member and not _is_same_member(member, first):
            where = f"used twice, first on line {first.span.line}"
        else:
            continue  # the name is unique, or the member has already been reported as listed twice
        message = f"the name {excerpt(member.name)} is {where}"
        problems.add("topology-duplicate-name", message, member.span.at("name"), node=member.name)


def _is_same_member(member: NodeDraft, other: NodeDraft) -> bool:
    if member.host and member.endpoint == other.endpoint:
        return True
    return member.id is not None and member.id == other.id
