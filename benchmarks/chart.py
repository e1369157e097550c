"""The README's chart of the benchmark `forming`, as plain SVG, drawn from the rows of its JSON file.

    python -m benchmarks.chart

redraws it without measuring anything.
"""

from __future__ import annotations

import json
import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from html import escape
from pathlib import Path
from typing import Any

from benchmarks.targets import SERVER_NAMES

Rows = Sequence[Mapping[str, Any]]
# Seconds by panel, by row, and by key of the legend; None for never.
Panels = dict[str, dict[str, dict[str, float | None]]]

RESULTS = Path(__file__).parent / "results"
FORMING_SIZES = (6, 60)
_GREY, _GREEN = "#848d97", "#238636"
_COLORS = {"redis-cli": _GREY, "clusterboot": _GREEN}
# Narrow, so that the text can still be read on a phone.
_WIDTH, _MARGIN, _LEFT, _AXIS, _LINE = 630, 8, 135, 350, 17
# The background is part of the chart, because the browser's theme may differ from that of the page.
_STYLE = (
    "text{font:14px system-ui,-apple-system,'Segoe UI',sans-serif;fill:#1f2328}"
    ".soft{fill:#59636e}.bold{font-weight:600}.page{fill:#fff}"
    "@media(prefers-color-scheme:dark){text{fill:#e6edf3}.soft{fill:#9198a1}.page{fill:#0d1117}}"
)


def forming(rows: Rows) -> str:
    """Return the chart of a small and a large cluster."""
    panels: Panels = defaultdict(lambda: defaultdict(dict))
    for row in sorted(rows, key=lambda row: (row["nodes"], row["server"])):
        if row["nodes"] in FORMING_SIZES:
            panels[f"{row['nodes']} nodes"][_server(row)][row["tool"]] = row["ready"]
    return _seconds(
        "Seconds from starting the command until the cluster is Ready",
        "One replica per primary. Each cluster size has its own scale.",
        {"redis-cli": "redis-cli --cluster create", "clusterboot": "clusterboot up"},
        panels,
    )


def write(folder: Path = RESULTS) -> None:
    """Draw the chart from the JSON file in `folder`, and store it beside that file."""
    rows = json.loads((folder / "forming.json").read_text())["forming"]
    (folder / "forming.svg").write_text(forming(rows))


def _server(row: Mapping[str, Any]) -> str:
    return SERVER_NAMES.get(row["server"], row["server"])


def _seconds(title: str, note: str, legend: Mapping[str, str], panels: Panels) -> str:
    """Return a chart with one labeled scale per panel. Rows that lack a key of `legend` are left out."""
    body, y = [], 0
    for heading, rows in panels.items():
        shown = {name: times for name, times in rows.items() if all(map(times.get, legend))}
        if not shown:
            continue
        longest = max(times[key] for times in shown.values() for key in legend)
        step = next(step for step in (1, 2, 5, 10, 20, 50, 100, 200) if longest <= 6 * step)
        end = step * math.ceil(longest / step)
        y += 2 * _LINE
        body.append(_text(_MARGIN, y, heading, "bold"))
        for name, times in shown.items():
            y += 5
            body.append(_text(_MARGIN, y + 1.5 * _LINE, name))
            for key in legend:
                y += _LINE
                ratio = _ratio(times[key], times["redis-cli"]) if key == "clusterboot" else ""
                body.append(_bar(_LEFT, y, times[key] / end * _AXIS, key, f"{times[key]:.1f} s{ratio}"))
        body.append(f'<path d="M{_LEFT} {y + 7}h{_AXIS}" stroke="{_GREY}"/>')
        for tick in range(0, end + 1, step):
            x = _LEFT + tick / end * _AXIS
            body.append(f'<path d="M{x:.1f} {y + 7}v4" stroke="{_GREY}"/>')
            body.append(
                _text(x - 4.5 * len(str(tick)), y + 25, f"{tick} s" if tick == end else str(tick), "soft")
            )
        y += _LINE
    return _svg(title, note, legend, body, y)


def _ratio(seconds: float, other: float) -> str:
    ratio = max(seconds / other, other / seconds)
    digits, word = 1 if ratio < 10 else 0, "slower" if seconds > other else "faster"
    return f", {ratio:.{digits}f}\N{MULTIPLICATION SIGN} {word}"


def _text(x: float, y: float, words: str, style: str = "plain") -> str:
    return f'<text class="{style}" x="{x:.1f}" y="{y:g}">{escape(words)}</text>'


def _bar(x: float, y: float, width: float, key: str, label: str) -> str:
    """Return a bar and its label, on the line of text at `y`."""
    bar = f'<rect x="{x:.1f}" y="{y - 12}" width="{max(width, 1):.1f}" height="14" fill="{_COLORS[key]}"/>'
    return bar + _text(x + width + 6, y, label)


def _svg(title: str, note: str, legend: Mapping[str, str], body: Sequence[str], height: int) -> str:
    """Return a chart: its title, a note and the legend, and below them a `body` of the given height."""
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{_WIDTH}" viewBox="0 0 {_WIDTH} {height + 84}" '
        f'role="img" aria-label="{escape(title)}">',
        f"<style>{_STYLE}</style>",
        '<rect class="page" width="100%" height="100%" rx="6"/>',
        _text(_MARGIN, 20, title, "bold"),
        _text(_MARGIN, 40, note, "soft"),
        *(_bar(_MARGIN + index * _WIDTH / 2, 64, 14, key, legend[key]) for index, key in enumerate(legend)),
        '<g transform="translate(0 64)">',
        *body,
        "</g></svg>\n",
    ]
    return "\n".join(lines)


if __name__ == "__main__":
    write()
