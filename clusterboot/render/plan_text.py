"""Plans as text: each node's placement, and the steps, with the MEETs drawn as stars and chains."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import groupby
from typing import Any

from rich.cells import cell_len

from clusterboot.base.addresses import Endpoint
from clusterboot.base.command_lines import UP
from clusterboot.base.wording import count_of, duration, inflect
from clusterboot.core.nodes.views import group_pairs
from clusterboot.core.plan import steps as kinds
from clusterboot.core.plan.steps import Forget, Meet, MoveSlots, Plan, Step
from clusterboot.core.results import PlannedMove, ValidateResult
from clusterboot.render import tables, words
from clusterboot.render.page import DIM, GOOD, HEADING, OPTIONAL, Column, Page, Part
from clusterboot.render.words import format_size, join_names, large_count, sanitize

MAX_STEPS = 6  # steps shown per kind in a large cluster's plan
_MAX_LEAVING = 10  # the most retiring nodes that are shown by name
_MAX_NAMED = 4  # if more nodes than this forget a node, their number is shown instead of their names
_EPOCH_NOTE = " (version numbers: the higher one wins a disputed slot)"


def plan(page: Page, result: ValidateResult) -> None:
    """Add the plan for fresh nodes: first the nodes with their placement, then the steps."""
    topology = result.topology
    target = result.placement
    big = len(topology.nodes) > tables.MAX_NODES
    page.line(("Plan for fresh nodes: ", HEADING), plan_summary(result))
    page.line()
    if big:
        tables.add_distribution(page, topology, target)
        if topology.slots != "none":
            slot_counts = [len(place.slots) for place in target.places.values()]
            page.line((f"  {_format_shares(slot_counts)}", DIM))
    else:
        tables.add_placement(page, topology, target)
    if topology.retire:
        names = join_names([words.node_label(entry.name) for entry in topology.retire], _MAX_LEAVING)
        page.line(f"  {names} {inflect('is', topology.retire)} removed by 'up --rebalance'", hang=4)
    page.start_details()
    add_steps(page, result.plan, big=big)
    if big:
        page.line()
        page.line(("'clusterboot plan --format json' lists every node and step", DIM))
    page.line()
    page.line(("  → ", DIM), words.with_file(f"for the live nodes: '{UP} --dry-run'"), hang=4)


def _format_shares(slot_counts: Sequence[int]) -> str:
    """Return the slots per primary, ignoring primaries with none: "546 to 547 slots (3.3%) per primary"."""
    owned = [count for count in slot_counts if count > 0]
    fewest = min(owned, default=0)
    most = max(owned, default=0)
    slots = _format_range(f"{fewest:,}", f"{most:,}")
    noun = "slot" if most == 1 else "slots"
    percent = _format_range(words.slot_percent(fewest), words.slot_percent(most))
    return f"{slots} {noun} ({percent}%) per primary"


def _format_range(low: str, high: str) -> str:
    return low if low == high else f"{low} to {high}"


def validated(page: Page, result: ValidateResult, file: str) -> None:
    """Add a line that says that a topology file is valid and summarizes its plan for fresh nodes."""
    page.line((sanitize(file), HEADING), (" is valid", GOOD), f": {plan_summary(result)}")


def plan_summary(result: ValidateResult) -> str:
    """Return a summary of a cluster and how it forms: "6 nodes, 3 primaries, 3 replicas, star of 5 MEETs"."""
    meet_count = len(result.plan.meets)
    how = f"{result.topology.strategy} of {count_of(meet_count, 'MEET')}" if meet_count else "no MEET"
    return f"{words.cluster_shape(result.topology, result.placement)}, {how}"


def add_steps(page: Page, planned: Plan, moves: Sequence[PlannedMove] = (), *, big: bool) -> None:
    """Add the steps by kind, in the order they are sent. A `big` plan shows only a few of each kind."""
    if big:
        limit = MAX_STEPS
    else:
        limit = len(planned.steps) + len(moves)  # high enough that nothing is omitted
    page.line(("Steps, in order", HEADING))
    for kind, group in groupby(planned.steps, key=lambda step: step.kind):
        steps: list[Any] = list(group)
        if kind == "slots-move":
            _add_moves(page, steps, moves, limit)
            continue
        heading = f"  {count_of(len(steps), words.STEP_NAMES[kind])}"
        if kind == "epoch":
            page.line(heading, (_EPOCH_NOTE, DIM), hang=4)  # the numbers themselves do not matter
            continue
        page.line(heading, hang=4)
        if kind == "meet":
            _add_meets(page, steps, limit)
        elif kind == "forget":
            _add_forgets(page, steps, limit)
        else:
            _add_rows(page, steps, limit)


def _add_rows(page: Page, steps: Sequence[Step], limit: int) -> None:
    """Add a line for each step: its node, and what the step does to that node."""
    nodes = [sanitize(step.node) for step in steps[:limit]]
    details = [_step_detail(step) for step in steps[:limit]]
    has_two_names = isinstance(steps[0], kinds.Replicate | kinds.Failover | kinds.Detach | kinds.TakeOver)
    if has_two_names and not _fits(page, [nodes, details]):
        # Put the second name below the first, so that neither is truncated.
        # Only a takeover's detail may wrap, because it is as long as a sentence.
        hang = 8 if isinstance(steps[0], kinds.TakeOver) else None
        for node, detail in zip(nodes, details, strict=True):
            page.line(f"    {node}", hang=None)
            page.line(f"      {detail}", hang=hang)
    else:
        page.table(Column("", nodes, min_width=12), Column("", details, min_width=12), indent=4)
    _add_omitted_count(page, len(steps), limit)


def _fits(page: Page, columns: Iterable[Sequence[str]]) -> bool:
    """Return whether a table can show these columns without truncating any cell."""
    indent = 4
    gap = 2
    widths = []
    for column in columns:
        widths.append(max(cell_len(cell) for cell in column))
    width = indent + sum(widths) + gap * (len(widths) - 1)
    return not page.console.is_terminal or width <= page.console.width


def _add_omitted_count(page: Page, total: int, limit: int) -> None:
    """Add a line that says how many items are not shown, if any."""
    if total > limit:
        page.line((f"    and {total - limit} more", DIM))


def _step_detail(step: Step) -> str:
    match step:
        case kinds.AddSlots() | kinds.BumpEpoch():
            return step.slots.summary
        case kinds.DropSlots():
            return f"{step.slots.summary}, which {sanitize(step.peer)} keeps"
        case kinds.Replicate():
            return f"of {sanitize(step.primary)}"
        case kinds.Failover(spreads=True):
            return f"in place of {sanitize(step.peer)}, to spread the primaries"
        case kinds.Failover():
            return f"in place of {sanitize(step.peer)}"
        case kinds.Detach():
            return f"drops its copy of {sanitize(step.peer)}'s data ({step.by})"
        case kinds.TakeOver():
            since = "since it started" if step.silence is None else f"for {duration(step.silence)}"
            how = "by vote" if step.votes else "by TAKEOVER"
            keys = large_count(step.keys, "key")
            return f"in place of {sanitize(step.peer)}, {how}: {keys}, no contact {since}"
        case _:
            return "HARD"  # a RESET; the remaining kinds are drawn elsewhere


def _add_meets(page: Page, meets: Sequence[Meet], limit: int) -> None:
    """Draw the MEETs in order: as a chain (a to b to c), or as a star if one node meets several."""
    start = 0
    while start < len(meets):
        chain_end = _end_of_chain(meets, start)
        chain_length = chain_end - start
        chained = chain_length > 1
        end = chain_end if chained else _end_of_star(meets, start)
        _add_chain_or_star(page, meets[start:end], limit, chained=chained)
        start = end


def _end_of_chain(meets: Sequence[Meet], start: int) -> int:
    """Return the index just past the chain that begins at `start`.

    In a chain, each MEET is sent by the peer of the previous MEET.
    """
    end = start + 1
    while end < len(meets) and meets[end].node == meets[end - 1].peer:
        end += 1
    return end


def _end_of_star(meets: Sequence[Meet], start: int) -> int:
    """Return the index just past the star that begins at `start`. In a star, one node sends every MEET."""
    end = start + 1
    while end < len(meets) and meets[end].node == meets[start].node:
        end += 1
    return end


def _add_chain_or_star(page: Page, meets: Sequence[Meet], limit: int, *, chained: bool) -> None:
    peers = [_format_peer(meet) for meet in meets[:limit]]
    if len(meets) > limit:
        peers.append(f"{len(meets) - limit} more")
    first_sender = sanitize(meets[0].node)
    if chained or len(peers) == 1:  # a star with a single peer is drawn like a chain
        arrows: list[Part] = []
        for peer in peers:
            arrows += [(" ─▶ ", DIM), peer]
        page.line(f"    {first_sender}", *arrows, hang=4)
    else:
        page.line(f"    {first_sender}", hang=None)
        for index, peer in enumerate(peers):
            branch = "└▶" if index == len(peers) - 1 else "├▶"
            page.line((f"     {branch} ", DIM), peer, hang=None)


def _format_peer(meet: Meet) -> str:
    """Return the name and address of a MEET's peer. The address is omitted if it equals the name.

    A bus port is shown whenever the MEET has one.
    """
    bus = f"@{meet.bus_port}" if meet.bus_port is not None else ""
    address = str(Endpoint(meet.host, meet.port))
    if address == meet.peer:
        return f"{sanitize(meet.peer)}{bus}"
    return f"{sanitize(meet.peer)} ({sanitize(address + bus)})"


def _add_moves(page: Page, bare_steps: Sequence[MoveSlots], moves: Sequence[PlannedMove], limit: int) -> None:
    """Add the first `limit` moves.

    Each of the `moves` is a step with its key count. `bare_steps` is shown only if `moves` is empty.
    """
    steps = [move.step for move in moves] if moves else bare_steps
    slots = sum(len(step.slots) for step in steps)
    contents = large_count(slots, "slot")
    if moves:
        keys = sum(move.keys for move in moves)
        contents += f" with {large_count(keys, 'key')}"
    if sizes := [move.size for move in moves if move.size is not None]:
        contents += f", about {format_size(sum(sizes))}"
    page.line(f"  {count_of(len(steps), words.STEP_NAMES['slots-move'])}: {contents}", hang=4)
    _add_move_rows(page, steps[:limit], moves[:limit])
    _add_omitted_count(page, len(steps), limit)
    reasons = [move.why_copied for move in moves if move.why_copied]
    for reason in dict.fromkeys(reasons):  # without duplicates, in order
        page.line((f"    keys must be copied: {sanitize(reason)}", DIM), hang=6)


def _add_move_rows(page: Page, steps: Sequence[MoveSlots], moves: Sequence[PlannedMove]) -> None:
    """Add the steps as a table. `moves` is either empty or has one entry for each step.

    If the table is too wide, each step gets two lines instead, because truncated names could look alike.
    """
    cells_by_title = {
        "from": [sanitize(step.node) for step in steps],
        "to": [sanitize(step.peer) for step in steps],
        "slots": [f"{len(step.slots):,}" for step in steps],
    }
    if moves:
        cells_by_title["keys"] = [f"{move.keys:,}" for move in moves]
        cells_by_title["by"] = [move.method for move in moves]
    titled_columns = [[title, *cells] for title, cells in cells_by_title.items()]
    if _fits(page, titled_columns):  # "ranges" does not count, because the table can drop that column
        columns = []
        for title, cells in cells_by_title.items():
            is_numeric = title in ("slots", "keys")
            columns.append(Column(title, cells, right=is_numeric))
        ranges = Column("ranges", [(step.slots.summary, DIM) for step in steps], drop_rank=OPTIONAL)
        page.table(*columns, ranges, indent=4)
        return
    for index, step in enumerate(steps):
        page.line(f"    {sanitize(step.node)}", (" → ", DIM), sanitize(step.peer), hang=6)
        contents = "1 slot" if len(step.slots) == 1 else f"{len(step.slots):,} slots"
        if moves:
            move = moves[index]
            keys = "1 key" if move.keys == 1 else f"{move.keys:,} keys"
            contents += f" with {keys}: {move.method}"
        page.line((f"      {contents}", DIM), hang=6)


def _add_forgets(page: Page, steps: Sequence[Forget], limit: int) -> None:
    """Add a line for each forgotten node, with the names or the number of the nodes that forget it."""
    nodes_by_peer = group_pairs((step.peer, step.node) for step in steps)
    for peer, nodes in list(nodes_by_peer.items())[:limit]:
        if len(nodes) <= _MAX_NAMED:
            names_or_count = join_names(nodes, _MAX_NAMED)
        else:
            names_or_count = count_of(len(nodes), "node")
        page.line(f"    {sanitize(words.node_label(peer))} on {names_or_count}", hang=6)
    _add_omitted_count(page, len(nodes_by_peer), limit)
