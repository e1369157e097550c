"""The charts of the README and the docs: seconds as bars, two beside each other in each group. Plain SVG."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from html import escape

from benchmarks.forming import Formed
from benchmarks.joining import Joined
from benchmarks.moving import STAGES, TOOLS, Moved
from benchmarks.phases import Phased
from benchmarks.targets import SERVER_NAMES

_COLORS = {"redis-cli": "#8c959f", "clusterboot": "#1a7f37", "agreed": "#1a7f37", "ready": "#0969da"}
# Green: clusterboot's own work; blue: waiting for the servers.
_PHASE_COLORS = {
    "start-up": "#1a7f37",
    "first look": "#2da44e",
    "settings, MEETs": "#4ac26b",
    "handshakes": "#0550ae",
    "gossip, roles": "#0969da",
    "first sync": "#54aeff",
    "restoring": "#6fdd8b",
    "end": "#aceebb",
}
_WIDTH, _LEFT, _RIGHT, _BAR, _GAP, _TOP = 760, 210, 150, 14, 14, 64
# Readable on light and dark backgrounds.
_STYLE = (
    "text{font:13px system-ui,-apple-system,'Segoe UI',sans-serif;fill:#1f2328}"
    ".soft{fill:#59636e}.title{font-size:15px;font-weight:600}"
    "@media(prefers-color-scheme:dark){text{fill:#e6edf3}.soft{fill:#9198a1}}"
)


def formed_svg(formed: Sequence[Formed]) -> str:
    """Return the chart of all sizes that both tools formed."""
    groups: dict[str, dict[str, float | None]] = {}
    for run in formed:
        group = groups.setdefault(f"{SERVER_NAMES.get(run.server, run.server)}, {run.nodes} nodes", {})
        group[run.tool] = run.median("ready")
    return _svg(
        "Seconds until every node is Ready, one replica per primary",
        {"redis-cli": "redis-cli --cluster create", "clusterboot": "clusterboot up"},
        groups,
    )


def joined_svg(joined: Sequence[Joined]) -> str:
    """Return the chart of nodes that join a serving cluster."""
    groups: dict[str, dict[str, float | None]] = {}
    for run in joined:
        group = f"{SERVER_NAMES.get(run.server, run.server)}, {run.nodes} + a {run.role}"
        groups[group] = {what: run.median(what) for what in ("agreed", "ready")}
    legend = {"agreed": "all nodes agree on it", "ready": "the cluster is Ready"}
    return _svg("Seconds until a node has joined a serving cluster", legend, groups)


def moved_svg(moved: Sequence[Moved]) -> str:
    """Return the chart of both stages, for all servers on which both tools moved the slots."""
    groups: dict[str, dict[str, float | None]] = {}
    for run in moved:
        if run.tool not in TOOLS:
            continue
        for stage, words in zip(STAGES, ("3 → 4", "4 → 3"), strict=True):
            replicas = ", replicas" if run.replicas else ""
            group = groups.setdefault(f"{SERVER_NAMES.get(run.server, run.server)}, {words}{replicas}", {})
            group[run.tool] = run.median(stage)
    return _svg(
        "Seconds until the slots are moved, 200,000 keys and a hash of 50 MB",
        {
            "redis-cli": "redis-cli, or valkey-cli with atomic moves",
            "clusterboot": "clusterboot up --rebalance",
        },
        groups,
    )


def phased_svg(phased: Sequence[Phased]) -> str:
    """Return the chart of where the time of `up` goes."""
    longest = max((sum(run.seconds.values()) for run in phased), default=1.0)
    scale = (_WIDTH - _LEFT - _RIGHT) / longest
    title = "Seconds of 'clusterboot up' by phase, one replica per primary"
    out = _head(title, _PHASE_COLORS, len(phased) * (_BAR + _GAP))
    y = _TOP
    for run in phased:
        name = f"{SERVER_NAMES.get(run.server, run.server)}, {run.nodes} nodes"
        out.append(f'<text x="0" y="{y + _BAR - 2}">{escape(name)}</text>')
        x = float(_LEFT)
        for phase, seconds in run.seconds.items():
            width = seconds * scale
            color = _PHASE_COLORS[phase]
            out.append(f'<rect x="{x:.1f}" y="{y}" width="{width:.1f}" height="{_BAR}" fill="{color}"/>')
            x += width
        total = f"{sum(run.seconds.values()):.1f} s"
        out.append(f'<text class="soft" x="{x + 6:.1f}" y="{y + _BAR - 2}">{total}</text>')
        y += _BAR + _GAP
    return "\n".join([*out, "</svg>"]) + "\n"


def _compared(seconds: float, other: float) -> str:
    if seconds > other:
        return f", {seconds / other:.1f} times as long"
    return f", {other / seconds:.{0 if other > 3 * seconds else 1}f} times faster"


def _head(title: str, legend: Mapping[str, str], height: float) -> list[str]:
    """Return the start of a chart: its title, and a line of labels with their colours."""
    out = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {_WIDTH} {_TOP + height + 4:g}" role="img" '
        f'aria-label="{escape(title)}">',
        f"<style>{_STYLE}</style>",
        f'<text class="title" x="0" y="18">{escape(title)}</text>',
    ]
    x = 0.0
    for label, color in legend.items():
        out.append(f'<rect x="{x:g}" y="32" width="12" height="12" rx="2" fill="{color}"/>')
        out.append(f'<text class="soft" x="{x + 16:g}" y="43">{escape(label)}</text>')
        x += 24 + 7 * len(label)
    return out


def _svg(title: str, legend: Mapping[str, str], groups: Mapping[str, Mapping[str, float | None]]) -> str:
    """Return a chart of seconds by group and key of `legend`; groups that lack a key are left out."""
    shown: dict[str, dict[str, float]] = {}
    for name, group in groups.items():
        times = {tool: seconds for tool in legend if (seconds := group.get(tool)) is not None}
        if len(times) == len(legend):
            shown[name] = times
    longest = max((seconds for times in shown.values() for seconds in times.values()), default=1.0)
    scale = (_WIDTH - _LEFT - _RIGHT) / longest
    out = _head(
        title, {label: _COLORS[tool] for tool, label in legend.items()}, len(shown) * (2 * _BAR + _GAP)
    )
    y = _TOP
    for name, times in shown.items():
        out.append(f'<text x="0" y="{y + _BAR + 4}">{escape(name)}</text>')
        for tool, seconds in times.items():
            width = max(2.0, seconds * scale)
            out.append(
                f'<rect x="{_LEFT}" y="{y}" width="{width:.1f}" height="{_BAR - 2}" rx="2" '
                f'fill="{_COLORS[tool]}"/>'
            )
            other = times.get("redis-cli", 0.0) if tool != "redis-cli" else 0.0
            faster = _compared(seconds, other) if other else ""
            x = _LEFT + width + 6
            out.append(f'<text class="soft" x="{x:.1f}" y="{y + _BAR - 3}">{seconds:.1f} s{faster}</text>')
            y += _BAR
        y += _GAP
    return "\n".join([*out, "</svg>"]) + "\n"
