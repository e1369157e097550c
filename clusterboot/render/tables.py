"""Nodes as tables: each primary with its replicas below it, which node sees which, and slow logs."""

from __future__ import annotations

from collections.abc import Container, Iterator, Mapping, Sequence, Set
from datetime import UTC, datetime
from heapq import nlargest
from operator import attrgetter

from clusterboot.base.slots import Slots
from clusterboot.base.wording import count_of, milliseconds
from clusterboot.core.nodes.memory import NEARLY_FULL_PERCENT, percent_full
from clusterboot.core.nodes.views import group_pairs
from clusterboot.core.plan.contents import BalanceTotals
from clusterboot.core.plan.placement import Placement
from clusterboot.core.results import Forecast, NodeRow
from clusterboot.render import words
from clusterboot.render.forecast import now_and_after, share_of
from clusterboot.render.page import BAD, DIM, GOOD, HEADING, OPTIONAL, WARN, Column, Page, Part
from clusterboot.render.words import format_size, join_names, sanitize
from clusterboot.topology import Topology

MAX_NODES = 32  # the most nodes that get a row each; more would not fit on a screen
_MAX_UNSEEN_NODES = 20
_TOP_NODES = 3  # busiest and slowest nodes
_OPS, _RESPONSE_TIME = attrgetter("ops_per_second"), attrgetter("response_seconds")
_NAME_WIDTH = 16  # the minimum width of a name column
_ROLE_WIDTH = 24  # enough for a primary with its share
_SLOTS_WIDTH, _WIDE_TERMINAL = 17, 120  # longer lists of ranges are shown only on a wide terminal


def _tree_order(primary_of: Mapping[str, str | None]) -> Iterator[tuple[str, str]]:
    """Yield each primary and then its replicas, as pairs of name and tree branch symbol.

    A replica whose primary is not one of the listed primaries gets no branch.
    """
    replicas_of = group_pairs((primary, name) for name, primary in primary_of.items())
    primaries = set(replicas_of.pop(None, ()))
    for name, primary in primary_of.items():
        if primary not in primaries:
            yield name, ""
            replicas = replicas_of.get(name, []) if name in primaries else []
            yield from ((replica, "├ ") for replica in replicas[:-1])
            yield from ((replica, "└ ") for replica in replicas[-1:])


def version_suffix(rows: Sequence[NodeRow]) -> str:
    """Return ", Valkey 9.1.2" for the headline if every node answers and runs that version, otherwise ""."""
    [version, *others] = {row.version for row in rows} or {None}
    return f", {sanitize(version.capitalize())}" if version and not others else ""


def add_node_table(
    page: Page, topology: Topology, rows: Sequence[NodeRow], slow: Set[str] | None = None
) -> None:
    """Add a table of the nodes' current state. It shows versions only if they differ.

    If `slow` (the names of the slow nodes) is given, the table also shows each node's activity.
    """
    by_name = {row.name: row for row in rows}
    zones = {node.name: node.zone or "" for node in topology.nodes}
    mesh_only = topology.slots == "none"
    order = list(_tree_order({row.name: row.primary for row in rows}))
    shown = [by_name[name] for name, _ in order]
    roles = [_role_cell(by_name[name], branch, topology) for name, branch in order]
    isolated = words.isolated_nodes({row.name: row.unseen for row in rows if row.id is not None})
    mixed = len({row.version for row in rows if row.version}) > 1
    # If no node has keys, omit the keys and memory columns.
    loaded = shown if any(row.keys for row in rows) else []
    # If the activity columns need the room, drop the role and slots columns first. Their values rarely
    # change, and the tree already shows the roles.
    timed, role_rank, slots_rank = ([], 1, 0) if slow is None else (shown, OPTIONAL + 2, OPTIONAL + 1)
    page.table(
        Column("node", [f"{branch}{sanitize(name)}" for name, branch in order], min_width=_NAME_WIDTH),
        Column("address", [_address_cell(row) for row in shown], OPTIONAL + 3, min_width=_NAME_WIDTH),
        Column("role", [] if mesh_only else roles, role_rank),
        Column("slots", [_slots_cell(page, row.slots) for row in shown], slots_rank),
        Column("keys", ["" if row.keys is None else f"{row.keys:,}" for row in loaded], OPTIONAL, right=True),
        Column("memory", [_memory_cell(row) for row in loaded], 3, right=True),
        Column("ops/s", [_ops_cell(row) for row in timed], right=True),
        Column("response", [_response_cell(row, slow or ()) for row in timed], right=True),
        # This column is dropped first. It rarely varies, and `add_link_matrix` shows any missing links.
        Column("sees", [_sees_cell(row, len(rows) - 1, isolated) for row in shown], OPTIONAL + 5, right=True),
        Column("state", [_state_cell(row, mesh_only, isolated) for row in shown]),
        Column("server", [sanitize(row.version or "") for row in shown] if mixed else [], 2),
        Column("zone", [(sanitize(zones.get(row.name, "")), DIM) for row in shown], OPTIONAL + 4),
    )


def add_busiest_and_slowest(page: Page, rows: Sequence[NodeRow], slow: Set[str]) -> None:
    """Add the nodes with the most operations and the longest response times, side by side."""
    busiest = nlargest(_TOP_NODES, filter(_OPS, rows), key=_OPS)
    slowest = nlargest(_TOP_NODES, filter(_RESPONSE_TIME, rows), key=_RESPONSE_TIME)
    page.table(
        Column("busiest", [sanitize(row.name) for row in busiest], min_width=_NAME_WIDTH),
        Column("ops/s", [_ops_cell(row) for row in busiest], right=True),
        Column("slowest", [sanitize(row.name) for row in slowest], min_width=_NAME_WIDTH),
        Column("response", [_response_cell(row, slow) for row in slowest], right=True),
    )


def _ops_cell(row: NodeRow) -> str:
    # A fixed width keeps the columns from jumping between looks.
    return "" if row.ops_per_second is None else f"{row.ops_per_second:7,}"


def _response_cell(row: NodeRow, slow: Container[str]) -> Part:
    seconds = row.response_seconds
    return "" if seconds is None else (milliseconds(seconds), WARN if row.name in slow else "")


def _address_cell(row: NodeRow) -> str:
    """Return the address if it differs from the name, and the IP address if the host is a hostname."""
    address = sanitize(row.address) if row.address != row.name else ""
    if row.ip is None or row.ip in row.address:
        return address
    return f"{address} ({sanitize(row.ip)})" if address else sanitize(row.ip)


def _role_cell(row: NodeRow, branch: str, topology: Topology) -> str:
    retiring = ", retiring" if row.name in topology.leaving else ""
    if row.role == "replica" and not branch:
        return f"replica of {sanitize(words.node_label(row.primary or '?'))}{retiring}"
    return f"{row.role}{retiring}" if row.role else ""


def _memory_cell(row: NodeRow) -> Part:
    if row.memory is None:
        return ""
    if row.maxmemory is None:
        return format_size(row.memory)
    used = percent_full(row.memory, row.maxmemory)
    return (f"{format_size(row.memory)} ({used}%)", WARN if used >= NEARLY_FULL_PERCENT else "")


def _sees_cell(row: NodeRow, others: int, isolated: Set[str]) -> Part:
    if row.id is None:
        return ""
    missed = {*row.unseen} - {row.name}
    # If no node sees a certain node, only that node is at fault, so do not highlight the others' counts.
    return (f"{others - len(missed)}/{others}", "" if isolated >= missed else BAD)


def _state_cell(row: NodeRow, mesh_only: bool, isolated: Set[str]) -> Part:
    if row.state == "away" or row.state is None:
        return ("away", BAD)
    if row.name in isolated:
        return ("not seen", BAD)
    return "" if mesh_only else (sanitize(row.state), GOOD if row.state == "ok" else BAD)


def _slots_cell(page: Page, slots: Slots) -> str:
    """Return the ranges or, if they would crowd out other columns, their size: "5,461 in 4 ranges"."""
    narrow = page.console.is_terminal and page.console.width < _WIDE_TERMINAL
    if narrow and len(slots.summary) > _SLOTS_WIDTH:
        return f"{len(slots):,} in {len(slots.ranges):,} ranges"
    return slots.summary


def add_placement(
    page: Page, topology: Topology, target: Placement, balanced: BalanceTotals | None = None
) -> None:
    """Add a table of each node's role, slots, share and zone.

    A share is a primary's part of all slots or, with `balanced`, of the keys, memory or load.
    """
    by_name = {node.name: node for node in topology.nodes}
    order = list(_tree_order({name: spot.primary for name, spot in target.places.items()}))
    nodes = [by_name[name] for name, _ in order]
    places = [target.places[name] for name, _ in order]
    addresses = [sanitize(node.address) if node.address != node.name else "" for node in nodes]
    sizes = [len(place.slots) for place in places]
    shares = [f"{size:,} ({words.slot_percent(size)}%)" if size else "" for size in sizes]
    if balanced is not None:
        shares = [share_of(balanced.by, balanced.before, name) for name, _ in order]
    page.table(
        Column("node", [f"{branch}{sanitize(name)}" for name, branch in order], min_width=_NAME_WIDTH),
        Column("address", addresses, OPTIONAL, min_width=_NAME_WIDTH),
        Column("role", [] if topology.slots == "none" else [place.role for place in places], 1),
        Column("slots", [_slots_cell(page, place.slots) for place in places]),
        Column(balanced.by if balanced else "share", shares, 0 if balanced else 2, right=True),
        Column("zone", [(sanitize(node.zone or ""), DIM) for node in nodes], 2),
    )


def add_forecast(
    page: Page, topology: Topology, forecast: Forecast, balanced: BalanceTotals | None = None
) -> None:
    """Add a table of the nodes before and after a run, with each replica below its future primary.

    For a large cluster, the table has only the shards in which a node joins or changes roles.
    """
    before, after = forecast.before, forecast.after
    order = list(_tree_order({name: place.primary for name, place in after.items()}))
    removed = [(name, "") for name in before if name not in after]
    total = len(order) + len(removed)
    if total > MAX_NODES:
        changed = (
            name for name in after if name not in before or before[name].primary != after[name].primary
        )
        shards = {after[name].primary or name for name in changed}
        order = [(name, branch) for name, branch in order if (after[name].primary or name) in shards]
    order = [*order, *removed] if total <= MAX_NODES else [*removed, *order][:MAX_NODES]
    if not order:
        return
    names = [name for name, _ in order]
    cells = [now_and_after(forecast, name, balanced) for name in names]
    addresses = {node.name: sanitize(node.address) for node in topology.nodes if node.address != node.name}
    zones = {node.name: sanitize(node.zone or "") for node in topology.nodes}
    ranges = [_slots_cell(page, after[name].slots) if name in after else "" for name in names]
    measure = f" ({balanced.by})" if balanced else ""
    page.line()
    page.table(
        Column(
            "node",
            [branch + sanitize(words.node_label(name)) for name, branch in order],
            min_width=_NAME_WIDTH,
        ),
        Column("address", [addresses.get(name, "") for name in names], OPTIONAL + 2),
        Column(f"now{measure}", [now for now, _ in cells], 1, min_width=_ROLE_WIDTH),
        Column("after", [(then, DIM if now == then else HEADING) for now, then in cells]),
        Column("slots after", ranges if forecast.slots_known else [], OPTIONAL + 1),
        Column("zone", [(zones.get(name, ""), DIM) for name in names], OPTIONAL),
    )
    if omitted := total - len(order):
        page.line((f"  and {count_of(omitted, 'more node')}; -o json lists them all", DIM))


def add_distribution(page: Page, topology: Topology, target: Placement) -> None:
    """Add the planned number of primaries and replicas per zone, or per host if there are no zones."""
    zoned = any(node.zone is not None for node in topology.nodes)
    places = {node.name: (node.zone or "no zone") if zoned else node.host for node in topology.nodes}
    roles_at = group_pairs((place, target.places[name].role) for name, place in places.items())
    kind = "zone" if zoned else "host"
    omitted = len(roles_at) - MAX_NODES
    shown = list(roles_at.items())[: MAX_NODES if omitted > 1 else None]
    page.table(
        Column(kind, [sanitize(place) for place, _ in shown], min_width=_NAME_WIDTH),
        Column("primaries", [str(roles.count("primary")) for _, roles in shown], right=True),
        Column("replicas", [str(roles.count("replica")) for _, roles in shown], right=True),
    )
    if omitted > 1:
        page.line((f"  and {count_of(omitted, f'more {kind}')}", DIM))


def add_slow_log(page: Page, reply: object) -> bool:
    """Add a SLOWLOG GET reply with one row per command. Returns False if the reply has a different shape."""
    if not isinstance(reply, list):
        return False
    rows = []
    for entry in reply:
        match entry:
            case [_, int(timestamp), int(microseconds), list(command), str(client), *_] if (
                0 <= timestamp < 2**32 and 0 <= microseconds < 2**63
            ):
                when = f"{datetime.fromtimestamp(timestamp, UTC):%Y-%m-%d %H:%M:%S}"
                line = sanitize(" ".join(map(str, command)), words.MAX_MESSAGE)
                rows.append((when, milliseconds(microseconds / 10**6), sanitize(client), line))
            case _:
                return False
    if not rows:
        page.line("  no slow commands")
        return True
    times, durations, clients, commands = zip(*rows, strict=True)
    page.table(
        Column("time (UTC)", times),
        Column("took", durations, right=True),
        Column("client", clients, 1),
        Column("command", commands, min_width=20),
    )
    return True


def add_link_matrix(page: Page, rows: Sequence[NodeRow]) -> None:
    """If any answering nodes do not see each other, add the link matrix (a list for a large cluster)."""
    answering = {row.name for row in rows if row.id is not None}
    if not any(answering & set(row.unseen) - {row.name} for row in rows):
        return
    page.line()
    if len(rows) > MAX_NODES:
        _add_unseen_nodes(page, rows, answering)
        return
    page.line(("who sees whom", HEADING), ("  (row sees column: · seen, ✗ not seen, ? not answering)", DIM))
    # Use one character per node if two do not fit, so that 32 nodes still fit in 40 columns.
    width = page.console.width if page.console.is_terminal else 1000
    gap = " " if 8 + 2 * len(rows) + _NAME_WIDTH <= width else ""
    digits = len(str(len(rows)))
    numbers = [str(number).rjust(digits) for number in range(1, len(rows) + 1)]
    # Each column's number is written vertically above it.
    heading = [page.text((gap.join(digit), DIM)) for digit in zip(*numbers, strict=True)]
    cells = [page.text(*_link_cells(row, rows, gap)) for row in rows]
    above: list[Part] = [""] * digits
    page.table(
        Column("", [*above, *((number, DIM) for number in numbers)]),
        Column("", [*above, *(sanitize(row.name) for row in rows)], 1, min_width=4),
        Column("", [*heading, *cells]),
    )


def _link_cells(row: NodeRow, rows: Sequence[NodeRow], gap: str) -> Iterator[Part]:
    unseen = set(row.unseen)
    for index, other in enumerate(rows):
        if index and gap:
            yield gap
        if other.name == row.name:
            yield ("–", DIM)
        elif row.id is None:
            yield ("?", WARN)
        else:
            yield ("✗", BAD) if other.name in unseen else ("·", DIM)


def _add_unseen_nodes(page: Page, rows: Sequence[NodeRow], answering: Set[str]) -> None:
    """Add a line for each node that answers but is not seen, starting with those that most nodes miss."""
    page.line(("nodes not seen", HEADING))
    missed = [row for row in rows if row.name in answering and row.unseen_by]
    missed.sort(key=lambda row: -len(row.unseen_by))
    for row in missed[:_MAX_UNSEEN_NODES]:
        by_all = len(row.unseen_by) >= len(answering) - 1 > 1
        others = f"all {len(row.unseen_by)} others" if by_all else join_names(row.unseen_by, 4)
        page.line(f"  {sanitize(row.name)} is not seen by {others}", hang=4)
    if omitted := missed[_MAX_UNSEEN_NODES:]:
        page.line((f"  and {count_of(len(omitted), 'more node')}; -o json lists them all", DIM))
