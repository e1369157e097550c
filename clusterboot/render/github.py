"""Output for GitHub: workflow commands in the log, Mermaid diagrams, and the job summary."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path

from clusterboot.base.wording import count_of
from clusterboot.core.nodes.views import group_pairs
from clusterboot.core.plan.steps import Meet
from clusterboot.core.results import Forecast, PlannedMove, UpResult, ValidateResult
from clusterboot.errors import Problem
from clusterboot.render import forecast, words
from clusterboot.render.grouping import group_problems
from clusterboot.render.words import MAX_MESSAGE, MAX_NAME, format_seconds, sanitize

# Mermaid's default limits. A diagram cannot raise them; only the page that embeds it can (see `secure` in
# Mermaid's config schema).
_MAX_ARROWS = 500
_MAX_TEXT = 50_000
MAX_ROWS = 200
_MAX_DIAGRAM_NODES = 60  # a diagram of hundreds of nodes is unreadable
# GitHub rejects a step's entire summary if it exceeds 1 MB (AttachmentSizeLimit in FileCommandManager.cs).
# This limit is lower, to leave room for the step's other output.
MAX_SUMMARY_BYTES = 1_000_000
_NO_DIAGRAMS = ("", "The diagrams are omitted because they would be too large.")
_STATE_LABELS = {"ok": "ok", "fail": "cluster_state:fail", "away": "does not answer", None: ""}


def error_lines(problems: Iterable[Problem]) -> Iterator[str]:
    """Yield a workflow command for each problem in a file, so that GitHub annotates that location."""
    for problem in problems:
        if location := problem.location:
            file = _workspace_path(location.file)
            yield workflow_command(
                "error",
                problem.message,
                file=file,
                line=location.line,
                col=location.column,
                title=problem.code,
            )


def workflow_command(name: str, message: str = "", **properties: object) -> str:
    """Return a workflow command, escaped in the same way as in GitHub's Actions toolkit (command.ts)."""
    assignments = []
    for key, value in properties.items():
        if value is not None:
            escaped = _escape_command(str(value)).replace(":", "%3A").replace(",", "%2C")
            assignments.append(f"{key}={escaped}")
    command = name
    if assignments:
        command += " " + ",".join(assignments)
    return f"::{command}::{_escape_command(message)}"


def _escape_command(text: str) -> str:
    return sanitize(text, MAX_MESSAGE).replace("%", "%25").replace("\r", "%0D").replace("\n", "%0A")


def _workspace_path(file: str) -> str:
    """Return a file's path relative to the repository root, as GitHub expects it."""
    root = os.environ.get("GITHUB_WORKSPACE")
    if not root:
        return file
    path = Path(file).absolute()
    return str(path.relative_to(root)) if path.is_relative_to(root) else file


def required_limits(diagram: str) -> str | None:
    """Return the Mermaid limits that a diagram needs, as JSON, or None if the defaults are enough."""
    arrow_count = diagram.count("->")  # labels cannot match, because > is escaped in them
    if arrow_count <= _MAX_ARROWS and len(diagram) <= _MAX_TEXT:
        return None
    max_edges = max(arrow_count, _MAX_ARROWS)
    max_text = max(len(diagram), _MAX_TEXT)
    return f'{{"maxEdges": {max_edges}, "maxTextSize": {max_text}}}'


def plan_diagram(result: ValidateResult) -> str:
    """Return the diagram of a plan for fresh nodes. Each zone is a box, and each MEET is a solid arrow."""
    places = result.placement.places
    zones = group_pairs((node.zone, node.name) for node in result.topology.nodes)
    arrows = [(meet.node, "-->|MEET|", meet.peer) for meet in result.plan.meets]
    arrows += [(name, "-.->|replica of|", place.primary) for name, place in places.items() if place.primary]
    slots_by_node = {node.name: places[node.name].slots.summary for node in result.topology.nodes}
    return _flowchart(slots_by_node, arrows, zones)


def _flowchart(
    slots_by_node: Mapping[str, str],
    arrows: Iterable[tuple[str, str, str]],
    zones: Mapping[str | None, Sequence[str]] | None = None,
) -> str:
    """Return a diagram of nodes and their slots, with one box per zone.

    A node without slots shows only its name. Each arrow is a tuple of three strings: the node where it
    starts, its Mermaid syntax, and the node where it ends.
    """
    id_by_node = {name: f"n{number}" for number, name in enumerate(slots_by_node)}
    label_by_node = {}
    for name, ranges in slots_by_node.items():
        label_by_node[name] = _escape_label(name)
        if ranges:
            label_by_node[name] += f"<br/>{ranges}"
    if not zones:
        zones = {None: list(slots_by_node)}  # None holds the nodes that are in no zone
    lines = ["flowchart LR"]
    for index, (zone, names) in enumerate(zones.items()):
        node_lines = [f'  {id_by_node[name]}["{label_by_node[name]}"]' for name in names]
        if zone is None:
            lines += node_lines
        else:
            lines.append(f'  subgraph z{index}["{_escape_label(zone)}"]')
            lines += [f"  {line}" for line in node_lines]
            lines.append("  end")
    lines += [f"  {id_by_node[start]} {arrow} {id_by_node[end]}" for start, arrow, end in arrows]
    return "\n".join(lines) + "\n"


def _escape_label(text: str) -> str:
    """Escape text for a label, so that none of it is read as Mermaid, Markdown or HTML."""
    unsafe_character = r"[^A-Za-z0-9 .:\[\]/_-]"
    return re.sub(unsafe_character, _as_mermaid_entity, sanitize(text))


def _as_mermaid_entity(character: re.Match[str]) -> str:
    return f"#{ord(character[0])};"


def job_summary(result: UpResult, errors: Sequence[Problem] = (), max_bytes: int = MAX_SUMMARY_BYTES) -> str:
    """Return the Markdown job summary. To fit into `max_bytes`, it drops the diagrams first, then rows."""
    # Each attempt has a limit for the rows, and the lines for the diagrams.
    attempts = [
        (MAX_ROWS, _diagrams(result)),
        (MAX_ROWS, _NO_DIAGRAMS),
        (20, _NO_DIAGRAMS),
        (0, _NO_DIAGRAMS),
    ]
    for max_rows, diagrams in attempts:
        markdown = _markdown(result, errors, max_rows, diagrams)
        if len(markdown.encode()) <= max_bytes:
            return markdown
    return ""  # not even the shortest form fits


def _markdown(result: UpResult, errors: Sequence[Problem], max_rows: int, diagrams: Sequence[str]) -> str:
    name = f" {_escape_cell(result.topology.name)}" if result.topology.name else ""
    headline = forecast.headline(result)
    outcome = "nothing was changed" if result.dry_run else f"after {format_seconds(result.seconds)}"
    state = _cluster_state(result)
    has_missing_steps = result.dry_run and bool(result.plan.steps)
    if has_missing_steps:
        heading = f"### Cluster{name}: dry run (now {state})"
    else:
        icon = "✅" if result.verdict.ready else "❌"
        heading = f"### {icon} Cluster{name}: {state}"
    lines = [heading, "", f"{headline}; {outcome}.", ""]
    lines += [
        f"- ⚠️ {_escape_cell(loss.message)} → {_escape_cell(words.format_advice(loss))}"
        for loss in result.given_up
    ]
    if has_missing_steps:
        lines.append(f"- missing: {words.count_steps(result.plan.steps)}")
    lines += [f"- {_escape_cell(line)}" for line in words.rebalance_lines(result)]
    if advice := words.stop_advice(result):
        lines.append(f"- {_escape_cell(advice, MAX_MESSAGE)}")
    groups = group_problems(errors)
    lines += [f"- {_escape_cell(group.text, MAX_MESSAGE)}" for group in groups[:max_rows]]
    lines += _omitted_note(groups, max_rows, "error")
    lines += _moves_table(result.planned_moves, max_rows)
    if result.had_work and result.forecast:
        lines += _forecast_table(result.forecast, max_rows)
    else:
        lines += _node_table(result, max_rows)
    lines += diagrams
    return "\n".join(lines) + "\n"


def _cluster_state(result: UpResult) -> str:
    if result.ready:
        return "Ready"
    # If a run only forms a mesh, `verdict.ready` means that the mesh is complete. The cluster is not Ready.
    return "a full mesh" if result.verdict.ready else "not Ready"


def _table_row(cells: Iterable[str]) -> str:
    return f"| {' | '.join(cells)} |"


def _forecast_table(planned: Forecast, max_rows: int) -> list[str]:
    removed = [name for name in planned.before if name not in planned.after]
    names = [*planned.after, *removed]
    lines = ["", "| node | now | after |", "|---|---|---|"]
    for name in names[:max_rows]:
        now, after = forecast.now_and_after(planned, name)
        place = planned.after.get(name)
        if place is not None and place.primary:
            after += f" of {place.primary}"
        cells = (words.node_label(name), now, after)
        lines.append(_table_row(_escape_cell(cell) for cell in cells))
    return lines + _omitted_note(names, max_rows, "node")


def _node_table(result: UpResult, max_rows: int) -> list[str]:
    has_names = any(row.name != row.address for row in result.nodes)
    header = ["node", "address"] if has_names else ["node"]
    header += ["role", "slots", "state", "version"]
    separator = "|---" * len(header) + "|"
    lines = ["", _table_row(header), separator]
    for row in result.nodes[:max_rows]:
        cells = [_escape_cell(row.name)]
        if has_names:
            cells.append(_escape_cell(row.address) if row.address != row.name else "")
        if row.primary:
            cells.append(f"replica of {_escape_cell(words.node_label(row.primary))}")
        else:
            cells.append(row.role or "")
        state = row.trouble if row.state == "ok" and row.trouble else _STATE_LABELS[row.state]
        cells += [row.slots.summary, state, _escape_cell(row.version or "")]
        lines.append(_table_row(cells))
    return lines + _omitted_note(result.nodes, max_rows, "node")


def _diagrams(result: UpResult) -> Sequence[str]:
    """Return the Markdown for two diagrams. One links primaries to their replicas, and one shows MEETs."""
    shard_diagram = _shard_diagram(result)
    meets = _planned_or_sent_meets(result)
    meet_diagram = _meet_diagram(meets)
    exceeds_limits = any(required_limits(diagram) for diagram in (shard_diagram, meet_diagram))
    if len(result.nodes) > _MAX_DIAGRAM_NODES or exceeds_limits:
        return _NO_DIAGRAMS
    lines = ["", f"```mermaid\n{shard_diagram}```"]
    if meets:
        verb = "would meet" if result.dry_run else "met"
        lines += ["", f"How the nodes {verb}:", ""]
        lines += [f"```mermaid\n{meet_diagram}```"]
    return lines


def _shard_diagram(result: UpResult) -> str:
    planned = result.forecast
    places = planned.after if planned else {row.name: row for row in result.nodes}
    slots_known = planned is None or planned.slots_known
    slots_by_node = {name: place.slots.summary if slots_known else "" for name, place in places.items()}
    # Primaries get no arrow, and neither does a replica whose primary is not in the diagram.
    arrows = [
        (place.primary, "-->", name) for name, place in places.items() if place.primary in slots_by_node
    ]
    return _flowchart(slots_by_node, arrows)


def _planned_or_sent_meets(result: UpResult) -> Sequence[Meet]:
    if result.dry_run:
        return result.plan.meets
    sent = [done.step for done in result.steps if isinstance(done.step, Meet)]
    return tuple(dict.fromkeys(sent))  # a MEET that was sent again gets only one arrow


def _meet_diagram(meets: Sequence[Meet]) -> str:
    meeting_nodes = []
    for meet in meets:
        meeting_nodes += [meet.node, meet.peer]
    slots_by_node = dict.fromkeys(meeting_nodes, "")  # this diagram shows no slots
    arrows = [(meet.node, "-->|MEET|", meet.peer) for meet in meets]
    return _flowchart(slots_by_node, arrows)


def _omitted_note(rows: Sequence[object], max_rows: int, noun: str) -> list[str]:
    if len(rows) <= max_rows:
        return []
    omitted = count_of(len(rows) - max_rows, f"more {noun}")
    return [f"\n… and {omitted}."]


def _moves_table(moves: Sequence[PlannedMove], max_rows: int) -> list[str]:
    """Return a table of what a dry run would move."""
    if not moves:
        return []
    lines = ["", "| from | to | slots | keys | by |", "|---|---|--:|--:|---|"]
    for move in moves[:max_rows]:
        source = _escape_cell(move.step.node)
        target = _escape_cell(move.step.peer)
        lines.append(f"| {source} | {target} | {len(move.step.slots):,} | {move.keys:,} | {move.method} |")
    return lines + _omitted_note(moves, max_rows, "move")


def _escape_cell(text: str, limit: int = MAX_NAME) -> str:
    """Escape text for a table cell, so that none of it is read as Markdown or HTML."""
    markdown_character = r"([\\`*_{}\[\]()#+!|~$@])"
    with_backslash = r"\\\1"
    escaped = re.sub(markdown_character, with_backslash, sanitize(text, limit))
    return escaped.replace("&", "&amp;").replace("<", "&lt;")
