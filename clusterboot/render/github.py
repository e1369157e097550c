"""Output for GitHub: workflow commands in the log, Mermaid diagrams, and the job summary."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path

from clusterboot.errors import Problem
from clusterboot.nodes.views import grouped
from clusterboot.plan.steps import Meet
from clusterboot.render import words
from clusterboot.render.words import MAX_MESSAGE, clean
from clusterboot.results import Transfer, UpResult, Validated

# Mermaid's default limits. A diagram cannot raise them; only the page that embeds it can (see `secure` in
# Mermaid's config schema).
_MAX_ARROWS, _MAX_TEXT = 500, 50_000
MAX_ROWS = 200
_MAX_DRAWN = 60  # a diagram of hundreds of nodes is unreadable
# In bytes. GitHub rejects a step's entire summary if it exceeds 1 MiB (AttachmentSizeLimit in
# FileCommandManager.cs), and the step's other output needs room too.
MAX_SUMMARY = 1_000_000
_NOT_DRAWN = ("", "The diagrams are omitted because they would be too large.")
_STATES = {"ok": "ok", "fail": "cluster_state:fail", "away": "does not answer", None: ""}


def error_lines(problems: Iterable[Problem]) -> Iterator[str]:
    """Yield a workflow command for each problem in a file, so that GitHub annotates that location."""
    for problem in problems:
        if at := problem.location:
            place = {"file": _from_workspace(at.file), "line": at.line, "col": at.column}
            yield command("error", problem.message, **place, title=problem.code)


def command(name: str, message: str = "", **properties: object) -> str:
    """Return a workflow command, escaped in the same way as in GitHub's Actions toolkit (command.ts)."""
    given = ((key, _escaped(str(value))) for key, value in properties.items() if value is not None)
    shown = ",".join(f"{key}={value.replace(':', '%3A').replace(',', '%2C')}" for key, value in given)
    return f"::{name}{' ' if shown else ''}{shown}::{_escaped(message)}"


def _escaped(text: str) -> str:
    return clean(text, MAX_MESSAGE).replace("%", "%25").replace("\r", "%0D").replace("\n", "%0A")


def _from_workspace(file: str) -> str:
    """Return a file's path relative to the repository root, as GitHub expects it."""
    root = os.environ.get("GITHUB_WORKSPACE")
    if root and (path := Path(file).absolute()).is_relative_to(root):
        return str(path.relative_to(root))
    return file


def raised_limits(diagram: str) -> str | None:
    """Return the Mermaid limits that a diagram needs, as JSON, or None if the defaults are enough."""
    arrows = diagram.count("->")  # labels cannot match, because > is escaped in them
    if arrows <= _MAX_ARROWS and len(diagram) <= _MAX_TEXT:
        return None
    return f'{{"maxEdges": {max(arrows, _MAX_ARROWS)}, "maxTextSize": {max(len(diagram), _MAX_TEXT)}}}'


def plan_diagram(result: Validated) -> str:
    """Return the diagram of a plan for fresh nodes: a box for each zone, solid arrows for the MEETs."""
    spots = result.placement.spots
    zones = grouped((node.zone, node.name) for node in result.topology.nodes)
    arrows = [(meet.node, "-->|MEET|", meet.peer) for meet in result.plan.meets]
    arrows += [(name, "-.->|replica of|", spot.primary) for name, spot in spots.items() if spot.primary]
    slots = {node.name: spots[node.name].slots.short for node in result.topology.nodes}
    return _flowchart(slots, arrows, zones)


def _flowchart(
    slots: Mapping[str, str],
    arrows: Iterable[tuple[str, str, str]],
    zones: Mapping[str | None, Sequence[str]] | None = None,
) -> str:
    """Return a diagram of nodes and their slots, with one box per zone."""
    ids = {name: f"n{number}" for number, name in enumerate(slots)}
    lines = ["flowchart LR"]
    for number, (zone, inside) in enumerate((zones or {None: list(slots)}).items()):
        shown = [f'{ids[name]}["{_label(name)}{slots[name] and f"<br/>{slots[name]}"}"]' for name in inside]
        if zone is None:
            lines += [f"  {line}" for line in shown]
        else:
            lines += [f'  subgraph z{number}["{_label(zone)}"]', *(f"    {line}" for line in shown), "  end"]
    lines += [f"  {ids[start]} {arrow} {ids[end]}" for start, arrow, end in arrows]
    return "\n".join(lines) + "\n"


def _label(text: str) -> str:
    """Escape text for a label, so that none of it is read as Mermaid, Markdown or HTML."""
    # Mermaid's numeric entities have the form #NN;.
    return re.sub(r"[^A-Za-z0-9 .:\[\]/_-]", lambda match: f"#{ord(match[0])};", clean(text))


def summary(result: UpResult, errors: Sequence[Problem] = (), room: int = MAX_SUMMARY) -> str:
    """Return the Markdown job summary. To fit into `room` bytes, it drops the diagrams first, then rows."""
    pictures = _pictures(result)
    for rows, shown in ((MAX_ROWS, pictures), (MAX_ROWS, _NOT_DRAWN), (20, _NOT_DRAWN), (0, _NOT_DRAWN)):
        markdown = _summary(result, errors, rows, shown)
        if len(markdown.encode()) <= room:
            return markdown
    return ""


def _summary(result: UpResult, errors: Sequence[Problem], rows: int, pictures: Sequence[str]) -> str:
    name = f" {_cell(result.topology.name)}" if result.topology.name else ""
    shape = words.shape(result.topology, result.target, meet_only=result.mesh_only)
    how = "nothing was changed" if result.dry_run else f"after {words.seconds(result.seconds)}"
    state = "Ready" if result.ready else "a full mesh" if result.verdict.ready else "not Ready"
    mark = "✅" if result.verdict.ready else "❌"
    lines = [f"### {mark} Cluster{name}: {state}", "", f"{shape}; {how}.", ""]
    if result.dry_run and result.plan.steps:
        lines.append(f"- missing: {words.count_steps(result.plan.steps)}")
    lines += [f"- {_cell(line)}" for line in words.rebalanced(result)]
    lines += [f"- {_cell(error.message)}" for error in errors[:rows]]
    lines += _left_out(errors, rows, "error")
    lines += _moves(result.transfers, rows)
    named = any(row.name != row.address for row in result.nodes)
    header = ["node", *(["address"] if named else []), "role", "slots", "state", "version"]
    lines += ["", f"| {' | '.join(header)} |", "|---" * len(header) + "|"]
    for row in result.nodes[:rows]:
        role = f"replica of {_cell(words.node(row.primary))}" if row.primary else row.role or ""
        address = [_cell(row.address) if row.address != row.name else ""] if named else []
        cells = (_cell(row.name), *address, role, row.slots.short, _STATES[row.state])
        lines.append(f"| {' | '.join((*cells, _cell(row.version or '')))} |")
    lines += _left_out(result.nodes, rows, "node")
    return "\n".join((*lines, *pictures)) + "\n"


def _pictures(result: UpResult) -> Sequence[str]:
    """Return two diagrams: the primaries with arrows to their replicas, and the MEETs between nodes."""
    slots = {row.name: row.slots.short for row in result.nodes}
    follows = [(row.primary, "-->", row.name) for row in result.nodes if row.primary in slots]
    shards = _flowchart(slots, follows)
    sent = [done.step for done in result.steps if isinstance(done.step, Meet)]
    steps = result.plan.meets if result.dry_run else tuple(dict.fromkeys(sent))
    met = {end: "" for step in steps for end in (step.node, step.peer)}
    meets = _flowchart(met, [(step.node, "-->|MEET|", step.peer) for step in steps])
    if len(result.nodes) > _MAX_DRAWN or raised_limits(shards) or raised_limits(meets):
        return _NOT_DRAWN
    lines = ["", f"```mermaid\n{shards}```"]
    if steps:
        lines += ["", f"How the nodes {'would meet' if result.dry_run else 'met'}:", ""]
        lines += [f"```mermaid\n{meets}```"]
    return lines


def _left_out(rows: Sequence[object], shown: int, noun: str) -> list[str]:
    return [f"\n… and {words.count(len(rows) - shown, f'more {noun}')}."] if len(rows) > shown else []


def _moves(transfers: Sequence[Transfer], rows: int) -> list[str]:
    """Return a table of what a dry run would move."""
    if not transfers:
        return []
    lines = ["", "| from | to | slots | keys | by |", "|---|---|--:|--:|---|"]
    for move in transfers[:rows]:
        ends = f"{_cell(move.step.node)} | {_cell(move.step.peer)}"
        lines.append(f"| {ends} | {len(move.step.slots):,} | {move.keys:,} | {move.method} |")
    return lines + _left_out(transfers, rows, "move")


def _cell(text: str) -> str:
    """Escape text for a table cell, so that none of it is read as Markdown or HTML."""
    shown = re.sub(r"([\\`*_{}\[\]()#+!|~$@])", r"\\\1", clean(text))
    return shown.replace("&", "&amp;").replace("<", "&lt;")
