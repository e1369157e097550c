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
_MAX_LEAVING = 10  # retiring nodes shown by name
_MAX_NAMED = 4  # nodes named per FORGET; beyond that, only their number is shown
_EPOCH_NOTE = " (version numbers: the higher one wins a disputed slot)"


def plan(page: Page, result: ValidateResult) -> None:
    """Add the plan for fresh nodes: first the nodes with their placement, then the steps."""
    topology, target = result.topology, result.placement
    big = len(topology.nodes) > tables.MAX_NODES
    page.line(("Plan for fresh nodes: ", HEADING), plan_summary(result))
    page.line()
    if big:
        tables.add_distribution(page, topology, target)
        if topology.slots != "none":
            page.line((f"  {_format_shares([len(spot.slots) for spot in target.places.values()])}", DIM))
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


def _format_shares(sizes: Sequence[int]) -> str:
    """Return the slot count of the primaries that get slots: "546 to 547 slots (3.3%) per primary"."""
    owned = [size for size in sizes if size] or [0]
    ends = (min(owned), max(owned))
    slots = "1 slot" if ends == (1, 1) else f"{' to '.join(dict.fromkeys(f'{end:,}' for end in ends))} slots"
    return f"{slots} ({' to '.join(dict.fromkeys(map(words.slot_percent, ends)))}%) per primary"


def validated(page: Page, result: ValidateResult, file: str) -> None:
    """Add a line saying that a topology file is valid, with its plan for fresh nodes."""
    page.line((sanitize(file), HEADING), (" is valid", GOOD), f": {plan_summary(result)}")


def plan_summary(result: ValidateResult) -> str:
    """Return a summary of a cluster and how it forms: "6 nodes, 3 primaries, 3 replicas, star of 5 MEETs"."""
    meets = len(result.plan.meets)
    how = f"{result.topology.strategy} of {count_of(meets, 'MEET')}" if meets else "no MEET"
    return f"{words.cluster_shape(result.topology, result.placement)}, {how}"


def add_steps(page: Page, planned: Plan, moves: Sequence[PlannedMove] = (), *, big: bool) -> None:
    """Add the steps by kind, in the order they are sent. A `big` plan shows only a few of each kind."""
    limit = MAX_STEPS if big else len(planned.steps) + len(moves)
    page.line(("Steps, in order", HEADING))
    for kind, group in groupby(planned.steps, key=lambda step: step.kind):
        steps: list[Any] = [*group]
        if kind == "slots-move":
            _add_moves(page, steps, moves, limit)
        else:
            meaning = [(_EPOCH_NOTE, DIM)] if kind == "epoch" else []
            page.line(f"  {count_of(len(steps), words.STEP_NAMES[kind])}", *meaning, hang=4)
            add = _add_meets if kind == "meet" else _add_forgets if kind == "forget" else _add_rows
            add(page, steps, limit)


def _add_rows(page: Page, steps: Sequence[Step], limit: int) -> None:
    """Add a line for each step: its node, and what the step does to that node."""
    rows = [(sanitize(step.node), _step_detail(step)) for step in steps[:limit]]
    columns = list(zip(*rows, strict=True))
    if isinstance(steps[0], kinds.Replicate | kinds.Failover | kinds.Detach | kinds.TakeOver) and not _fits(
        page, columns
    ):
        # Put the second name below the first, so that neither is truncated.
        for replica, primary in rows:
            page.line(f"    {replica}", hang=None)
            page.line(f"      {primary}", hang=8 if isinstance(steps[0], kinds.TakeOver) else None)
    else:
        page.table(*(Column("", column, min_width=12) for column in columns), indent=4)
    _add_omitted_count(page, len(steps), limit)


def _fits(page: Page, columns: Iterable[Sequence[str]]) -> bool:
    """Return whether these columns fit in a table without truncation, which would make names look alike."""
    width = 2 + sum(2 + max(map(cell_len, column)) for column in columns)
    return not page.console.is_terminal or width <= page.console.width


def _add_omitted_count(page: Page, total: int, limit: int) -> None:
    """Add a line that says how many items are not shown, if any."""
    if total > limit:
        page.line((f"    and {total - limit} more", DIM))


def _step_detail(step: Step) -> str:
    match step:
        case kinds.SetEpoch():
            return str(step.epoch)
        case kinds.AddSlots() | kinds.BumpEpoch():
            return step.slots.summary
        case kinds.DropSlots():
            return f"{step.slots.summary}, which {sanitize(step.peer)} keeps"
        case kinds.Replicate():
            return f"of {sanitize(step.primary)}"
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
        end = start + 1
        chained = end < len(meets) and meets[end].node == meets[start].peer
        while end < len(meets) and meets[end].node == (meets[end - 1].peer if chained else meets[start].node):
            end += 1
        peers = [_format_peer(meet) for meet in meets[start : min(end, start + limit)]]
        if end - start > limit:
            peers.append(f"{end - start - limit} more")
        hub = sanitize(meets[start].node)
        if chained or len(peers) == 1:
            arrows: list[Part] = [part for peer in peers for part in ((" ─▶ ", DIM), peer)]
            page.line(f"    {hub}", *arrows, hang=4)
        else:
            page.line(f"    {hub}", hang=None)
            for index, peer in enumerate(peers):
                branch = "└▶" if index == len(peers) - 1 else "├▶"
                page.line((f"     {branch} ", DIM), peer, hang=None)
        start = end


def _format_peer(meet: Meet) -> str:
    """Return a MEET's peer, with its address and bus port unless its name already shows them."""
    bus = f"@{meet.bus_port}" if meet.bus_port is not None else ""
    address = str(Endpoint(meet.host, meet.port))
    return f"{sanitize(meet.peer)}{bus if address == meet.peer else f' ({sanitize(address + bus)})'}"


def _add_moves(page: Page, planned: Sequence[MoveSlots], moves: Sequence[PlannedMove], limit: int) -> None:
    """Add the first `limit` moves. They come from `moves` if given; `planned` has no key counts."""
    steps = [move.step for move in moves] or planned
    keys = f" with {large_count(sum(move.keys for move in moves), 'key')}" if moves else ""
    if sizes := [move.size for move in moves if move.size is not None]:
        keys += f", about {format_size(sum(sizes))}"
    slots = large_count(sum(len(step.slots) for step in steps), "slot")
    page.line(f"  {count_of(len(steps), words.STEP_NAMES['slots-move'])}: {slots}{keys}", hang=4)
    rows = [[sanitize(step.node), sanitize(step.peer), f"{len(step.slots):,}"] for step in steps[:limit]]
    for row, move in zip(rows, moves, strict=False):
        row += [f"{move.keys:,}", move.method]
    columns = list(zip(("from", "to", "slots", "keys", "by"), *rows, strict=False))
    if _fits(page, columns):
        table = [Column(title, cells, right=title in ("slots", "keys")) for title, *cells in columns]
        ranges = Column("ranges", [(step.slots.summary, DIM) for step in steps[:limit]], OPTIONAL)
        page.table(*table, ranges, indent=4)
    else:
        for node, peer, slot_count, *measured in rows:
            page.line(f"    {node}", (" → ", DIM), peer, hang=6)
            more = f" with {measured[0]} keys: {measured[1]}" if measured else ""
            page.line((f"      {slot_count} slots{more}", DIM), hang=6)
    _add_omitted_count(page, len(steps), limit)
    for reason in dict.fromkeys(move.why_copied for move in moves if move.why_copied):
        page.line((f"    keys must be copied: {sanitize(reason)}", DIM), hang=6)


def _add_forgets(page: Page, steps: Sequence[Forget], limit: int) -> None:
    """Add a line for each forgotten node, with the names or the number of the nodes that forget it."""
    forgotten_by = group_pairs((step.peer, step.node) for step in steps)
    for peer, nodes in list(forgotten_by.items())[:limit]:
        on_nodes = join_names(nodes, _MAX_NAMED) if len(nodes) <= _MAX_NAMED else count_of(len(nodes), "node")
        page.line(f"    {sanitize(words.node_label(peer))} on {on_nodes}", hang=6)
    _add_omitted_count(page, len(forgotten_by), limit)
