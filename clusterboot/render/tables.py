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
_TOP_NODES = 3  # how many nodes are listed as the busiest, and how many as the slowest
_OPS = attrgetter("ops_per_second")
_RESPONSE_TIME = attrgetter("response_seconds")
_NAME_WIDTH = 16  # the minimum width of a name column
_ROLE_WIDTH = 24  # wide enough for the role "primary" and the node's share
_SLOTS_WIDTH = 17  # on a narrow terminal, a longer list of ranges is replaced by a count
_WIDE_TERMINAL = 120


def _tree_order(primary_of: Mapping[str, str | None]) -> Iterator[tuple[str, str]]:
    """Yield each primary and then its replicas, as pairs of name and tree branch symbol.

    A replica gets no branch symbol if `primary_of` does not list its primary as a primary.
    """
    replicas_of = group_pairs((primary, name) for name, primary in primary_of.items())
    # Primaries have no primary themselves, so they were grouped under None.
    primaries = set(replicas_of.pop(None, ()))
    for name, primary in primary_of.items():
        if primary in primaries:
            continue  # it appears below its primary
        yield name, ""
        if name in primaries and name in replicas_of:
            *replicas, last_replica = replicas_of[name]
            for replica in replicas:
                yield replica, "├ "
            yield last_replica, "└ "


def version_suffix(rows: Sequence[NodeRow]) -> str:
    """Return ", Valkey 9.1.2" for the headline if every node answers and runs that version, otherwise ""."""
    versions = {row.version for row in rows}
    if len(versions) != 1:
        return ""
    [version] = versions
    return f", {sanitize(version.capitalize())}" if version else ""


def add_node_table(
    page: Page, topology: Topology, rows: Sequence[NodeRow], slow: Set[str] | None = None
) -> None:
    """Add a table of the nodes' current state. The table shows server versions only if they differ.

    If `slow` (the names of the slow nodes) is given, the table also shows each node's activity.
    """
    rows = [_with_last_place(row) for row in rows]
    row_by_name = {row.name: row for row in rows}
    zone_by_name = {node.name: node.zone or "" for node in topology.nodes}
    mesh_only = topology.slots == "none"
    order = list(_tree_order({row.name: row.primary for row in rows}))
    shown = [row_by_name[name] for name, _ in order]
    roles = [_role_cell(row_by_name[name], branch, topology) for name, branch in order]
    answering = [row for row in rows if row.id is not None]  # a node that does not answer has no ID
    isolated = words.isolated_nodes({row.name: row.unseen for row in answering})
    # The lists below stay empty if their column is not needed. `Page.table` omits a column without cells.
    versions = []
    known_versions = {row.version for row in rows if row.version}
    if len(known_versions) > 1:
        versions = [sanitize(row.version or "") for row in shown]
    keys = []
    memory = []
    if any(row.keys for row in rows):
        keys = ["" if row.keys is None else f"{row.keys:,}" for row in shown]
        memory = [_memory_cell(row) for row in shown]
    operations = []
    responses = []
    role_rank = 1
    slots_rank = 0  # never dropped
    if slow is not None:  # the activity is shown, even if no node is slow
        operations = [_ops_cell(row) for row in shown]
        responses = [_response_cell(row, slow) for row in shown]
        # Make the role and slots columns optional, to leave room for the activity. Roles and slots rarely
        # change, and the tree already shows the roles.
        role_rank = OPTIONAL + 2
        slots_rank = OPTIONAL + 1
    addresses = [_address_cell(row) for row in shown]
    sees = [_sees_cell(row, other_count=len(rows) - 1, isolated=isolated) for row in shown]
    page.table(
        Column("node", [f"{branch}{sanitize(name)}" for name, branch in order], min_width=_NAME_WIDTH),
        Column("address", addresses, drop_rank=OPTIONAL + 3, min_width=_NAME_WIDTH),
        Column("role", [] if mesh_only else roles, drop_rank=role_rank),
        Column("slots", [_slots_cell(page, row.slots) for row in shown], drop_rank=slots_rank),
        Column("keys", keys, drop_rank=3, right=True),
        Column("memory", memory, drop_rank=OPTIONAL, right=True),
        Column("ops/s", operations, right=True),
        Column("response", responses, right=True),
        # "sees" is dropped first. Its values rarely vary, and `add_link_matrix` shows any missing links.
        Column("sees", sees, drop_rank=OPTIONAL + 5, right=True),
        Column("state", [_state_cell(row, mesh_only, isolated) for row in shown]),
        Column("server", versions, drop_rank=2),
        Column(
            "zone", [(sanitize(zone_by_name.get(row.name, "")), DIM) for row in shown], drop_rank=OPTIONAL + 4
        ),
    )


def _with_last_place(row: NodeRow) -> NodeRow:
    """Return the row of a node that does not answer with the place that the other nodes have for it."""
    place = row.last_place
    if place is None:
        return row
    return row._replace(role=place.role, primary=place.primary, slots=place.slots)


def add_busiest_and_slowest(page: Page, rows: Sequence[NodeRow], slow: Set[str]) -> None:
    """Add the nodes with the most operations and the longest response times, side by side."""
    busy = [row for row in rows if row.ops_per_second]
    timed = [row for row in rows if row.response_seconds]
    busiest = nlargest(_TOP_NODES, busy, key=_OPS)
    slowest = nlargest(_TOP_NODES, timed, key=_RESPONSE_TIME)
    page.table(
        Column("busiest", [sanitize(row.name) for row in busiest], min_width=_NAME_WIDTH),
        Column("ops/s", [_ops_cell(row) for row in busiest], right=True),
        Column("slowest", [sanitize(row.name) for row in slowest], min_width=_NAME_WIDTH),
        Column("response", [_response_cell(row, slow) for row in slowest], right=True),
    )


def _ops_cell(row: NodeRow) -> str:
    # A fixed width keeps the columns from jumping between polls.
    return "" if row.ops_per_second is None else f"{row.ops_per_second:7,}"


def _response_cell(row: NodeRow, slow: Container[str]) -> Part:
    if row.response_seconds is None:
        return ""
    style = WARN if row.name in slow else ""
    return (milliseconds(row.response_seconds), style)


def _address_cell(row: NodeRow) -> str:
    """Return the node's address, unless it equals the name. If the host is a hostname, add the IP address."""
    address = sanitize(row.address) if row.address != row.name else ""
    if row.ip is None or row.ip in row.address:
        return address
    return f"{address} ({sanitize(row.ip)})" if address else sanitize(row.ip)


def _role_cell(row: NodeRow, branch: str, topology: Topology) -> str:
    retiring = ", retiring" if row.name in topology.leaving else ""
    if row.last_place and row.role == "primary" and not row.slots:
        return "replaced"  # its replica has taken over
    if row.role == "replica" and not branch:  # the tree does not show its primary
        primary = words.node_label(row.primary or "?")
        return f"replica of {sanitize(primary)}{retiring}"
    return f"{row.role}{retiring}" if row.role else ""


def _memory_cell(row: NodeRow) -> Part:
    if row.memory is None:
        return ""
    if row.maxmemory is None:
        return format_size(row.memory)
    percent = percent_full(row.memory, row.maxmemory)
    style = WARN if percent >= NEARLY_FULL_PERCENT else ""
    return (f"{format_size(row.memory)} ({percent}%)", style)


def _sees_cell(row: NodeRow, other_count: int, isolated: Set[str]) -> Part:
    if row.id is None:  # the node does not answer
        return ""
    missed = set(row.unseen) - {row.name}  # `unseen` may include the node itself
    # Do not highlight the count if this node misses only isolated nodes. No other node sees those nodes
    # either, so the fault lies with them.
    style = "" if missed.issubset(isolated) else BAD
    return (f"{other_count - len(missed)}/{other_count}", style)


def _state_cell(row: NodeRow, mesh_only: bool, isolated: Set[str]) -> Part:
    if row.state == "away" or row.state is None:
        return ("away", BAD)
    if row.name in isolated:
        return ("not seen", BAD)
    if mesh_only:
        return ""
    if row.state == "ok" and row.trouble:
        return (row.trouble, WARN if row.role == "replica" else BAD)
    style = GOOD if row.state == "ok" else BAD
    return (sanitize(row.state), style)


def _slots_cell(page: Page, slots: Slots) -> str:
    """Return the slot ranges. If they would crowd out other columns, return counts: "5,461 in 4 ranges"."""
    narrow = page.console.is_terminal and page.console.width < _WIDE_TERMINAL
    if narrow and len(slots.summary) > _SLOTS_WIDTH:
        return f"{len(slots):,} in {len(slots.ranges):,} ranges"
    return slots.summary


def add_placement(
    page: Page, topology: Topology, target: Placement, balanced: BalanceTotals | None = None
) -> None:
    """Add a table of each node's role, slots, share and zone.

    A share is a primary's part of all slots. With `balanced`, it is the primary's part of whatever is being
    balanced: keys, memory or load.
    """
    node_by_name = {node.name: node for node in topology.nodes}
    order = list(_tree_order({name: place.primary for name, place in target.places.items()}))
    nodes = [node_by_name[name] for name, _ in order]
    places = [target.places[name] for name, _ in order]
    addresses = [sanitize(node.address) if node.address != node.name else "" for node in nodes]
    roles = [] if topology.slots == "none" else [place.role for place in places]
    if balanced is None:
        slot_counts = [len(place.slots) for place in places]
        shares = [f"{count:,} ({words.slot_percent(count)}%)" if count else "" for count in slot_counts]
        share_column = Column("share", shares, drop_rank=2, right=True)
    else:
        shares = [share_of(balanced.by, balanced.before, name) for name, _ in order]
        share_column = Column(balanced.by, shares, right=True)
    page.table(
        Column("node", [f"{branch}{sanitize(name)}" for name, branch in order], min_width=_NAME_WIDTH),
        Column("address", addresses, drop_rank=OPTIONAL, min_width=_NAME_WIDTH),
        Column("role", roles, drop_rank=1),
        Column("slots", [_slots_cell(page, place.slots) for place in places]),
        share_column,
        Column("zone", [(sanitize(node.zone or ""), DIM) for node in nodes], drop_rank=2),
    )


def add_forecast(
    page: Page, topology: Topology, forecast: Forecast, balanced: BalanceTotals | None = None
) -> None:
    """Add a table of the nodes before and after a run, with each replica below its future primary.

    For a large cluster, the table has only the shards in which a node joins or changes roles.
    """
    after = forecast.after
    members = list(_tree_order({name: place.primary for name, place in after.items()}))
    no_branch = ""
    removed = [(name, no_branch) for name in forecast.before if name not in after]
    total = len(members) + len(removed)
    if total <= MAX_NODES:
        order = members + removed
    else:
        changed = _in_changed_shards(forecast)
        changed_members = [(name, branch) for name, branch in members if name in changed]
        # The removed nodes come first here, so that they are the last to be cut off.
        order = (removed + changed_members)[:MAX_NODES]
    if not order:
        return
    names = [name for name, _ in order]
    now_cells = []
    after_cells = []
    for name in names:
        now_text, after_text = now_and_after(forecast, name, balanced)
        now_cells.append(now_text)
        after_style = DIM if now_text == after_text else HEADING
        after_cells.append((after_text, after_style))
    address_by_name = {
        node.name: sanitize(node.address) for node in topology.nodes if node.address != node.name
    }
    zone_by_name = {node.name: sanitize(node.zone or "") for node in topology.nodes}
    ranges = [_slots_cell(page, after[name].slots) if name in after else "" for name in names]
    measure = f" ({balanced.by})" if balanced else ""
    labels = [branch + sanitize(words.node_label(name)) for name, branch in order]
    page.line()
    page.table(
        Column("node", labels, min_width=_NAME_WIDTH),
        Column("address", [address_by_name.get(name, "") for name in names], drop_rank=OPTIONAL + 2),
        Column(f"now{measure}", now_cells, drop_rank=1, min_width=_ROLE_WIDTH),
        Column("after", after_cells),
        Column("slots after", ranges if forecast.slots_known else [], drop_rank=OPTIONAL + 1),
        Column("zone", [(zone_by_name.get(name, ""), DIM) for name in names], drop_rank=OPTIONAL),
    )
    if omitted := total - len(order):
        page.line((f"  and {count_of(omitted, 'more node')}; -o json lists them all", DIM))


def _in_changed_shards(forecast: Forecast) -> set[str]:
    """Return the members, after the run, of each shard in which a node joins or changes roles."""
    shard_of = {name: place.primary or name for name, place in forecast.after.items()}
    changed_shards = set()
    for name, place in forecast.after.items():
        old_place = forecast.before.get(name)
        if old_place is None or old_place.primary != place.primary:
            changed_shards.add(shard_of[name])
    return {name for name, shard in shard_of.items() if shard in changed_shards}


def add_distribution(page: Page, topology: Topology, target: Placement) -> None:
    """Add the planned number of primaries and replicas per zone, or per host if there are no zones."""
    if any(node.zone is not None for node in topology.nodes):
        kind = "zone"
        location_by_name = {node.name: node.zone or "no zone" for node in topology.nodes}
    else:
        kind = "host"
        location_by_name = {node.name: node.machine for node in topology.nodes}
    roles_by_location = group_pairs(
        (location, target.places[name].role) for name, location in location_by_name.items()
    )
    shown = list(roles_by_location.items())
    excess_rows = len(shown) - MAX_NODES
    is_shortened = excess_rows > 1  # a note about one row would take as much room as the row
    if is_shortened:
        shown = shown[:MAX_NODES]
    page.table(
        Column(kind, [sanitize(location) for location, _ in shown], min_width=_NAME_WIDTH),
        Column("primaries", [str(roles.count("primary")) for _, roles in shown], right=True),
        Column("replicas", [str(roles.count("replica")) for _, roles in shown], right=True),
    )
    if is_shortened:
        more = count_of(excess_rows, f"more {kind}")
        page.line((f"  and {more}", DIM))


def add_slow_log(page: Page, reply: object) -> bool:
    """Add a SLOWLOG GET reply with one row per command. Returns False if the reply has a different shape."""
    if not isinstance(reply, list):
        return False
    times = []
    durations = []
    clients = []
    commands = []
    for entry in reply:
        match entry:
            case [_, int(timestamp), int(microseconds), list(command), str(client), *_]:
                are_times_valid = 0 <= timestamp < 2**32 and 0 <= microseconds < 2**63
                if not are_times_valid:
                    return False
                when = datetime.fromtimestamp(timestamp, UTC)
                line = " ".join(str(argument) for argument in command)
                times.append(f"{when:%Y-%m-%d %H:%M:%S}")
                durations.append(milliseconds(microseconds / 10**6))
                clients.append(sanitize(client))
                commands.append(sanitize(line, words.MAX_MESSAGE))
            case _:
                return False
    if not commands:
        page.line("  no slow commands")
        return True
    page.table(
        Column("time (UTC)", times),
        Column("took", durations, right=True),
        Column("client", clients, drop_rank=1),
        Column("command", commands, min_width=20),
    )
    return True


def add_link_matrix(page: Page, rows: Sequence[NodeRow]) -> None:
    """Add a matrix of who sees whom, unless all answering nodes see each other.

    A large cluster gets a list of the unseen nodes instead.
    """
    answering = {row.name for row in rows if row.id is not None}
    missed_by_each_node = (set(row.unseen) - {row.name} for row in rows)
    all_see_each_other = all(answering.isdisjoint(missed) for missed in missed_by_each_node)
    if all_see_each_other:
        return
    page.line()
    if len(rows) > MAX_NODES:
        _add_unseen_nodes(page, rows, answering)
        return
    page.line(("who sees whom", HEADING), ("  (row sees column: · seen, ✗ not seen, ? not answering)", DIM))
    # Columns normally have a gap between them. Omit the gaps if the terminal is too narrow, so that 32 nodes
    # still fit in 40 characters.
    width_with_gaps = 8 + _NAME_WIDTH + 2 * len(rows)  # 8 for the row numbers and the margins
    is_too_wide = page.console.is_terminal and width_with_gaps > page.console.width
    gap = "" if is_too_wide else " "
    digits = len(str(len(rows)))
    numbers = [str(number).rjust(digits) for number in range(1, len(rows) + 1)]
    # Each column's number is written vertically above it.
    heading = []
    for position in range(digits):
        line = gap.join(number[position] for number in numbers)
        heading.append(page.text((line, DIM)))
    blanks_beside_heading: list[Part] = [""] * digits
    row_numbers: list[Part] = [(number, DIM) for number in numbers]
    names: list[Part] = [sanitize(row.name) for row in rows]
    links = [page.text(*_link_cells(row, rows, gap)) for row in rows]
    page.table(
        Column("", blanks_beside_heading + row_numbers),
        Column("", blanks_beside_heading + names, drop_rank=1, min_width=4),
        Column("", heading + links),
    )


def _link_cells(row: NodeRow, rows: Sequence[NodeRow], gap: str) -> Iterator[Part]:
    unseen = set(row.unseen)
    for index, other in enumerate(rows):
        if index > 0 and gap:
            yield gap
        if other.name == row.name:
            yield ("–", DIM)
        elif row.id is None:  # the node does not answer
            yield ("?", WARN)
        else:
            yield ("✗", BAD) if other.name in unseen else ("·", DIM)


def _add_unseen_nodes(page: Page, rows: Sequence[NodeRow], answering: Set[str]) -> None:
    """Add a line for each answering node that other nodes do not see. The most-missed node comes first."""
    page.line(("nodes not seen", HEADING))
    unseen_rows = [row for row in rows if row.name in answering and row.unseen_by]
    unseen_rows.sort(key=lambda row: len(row.unseen_by), reverse=True)
    other_count = len(answering) - 1
    for row in unseen_rows[:_MAX_UNSEEN_NODES]:
        is_missed_by_all = other_count > 1 and len(row.unseen_by) >= other_count
        if is_missed_by_all:
            others = f"all {len(row.unseen_by)} others"
        else:
            others = join_names(row.unseen_by, limit=4)
        page.line(f"  {sanitize(row.name)} is not seen by {others}", hang=4)
    if omitted := unseen_rows[_MAX_UNSEEN_NODES:]:
        page.line((f"  and {count_of(len(omitted), 'more node')}; -o json lists them all", DIM))
