"""The charts match their JSON files and are legible, and so are the terminal pictures."""

from __future__ import annotations

import re
from html import unescape
from itertools import combinations
from operator import itemgetter

import pytest

from benchmarks import chart
from tests.harness.cli import ROOT

every_chart = pytest.mark.parametrize("name", chart.CHARTS)


def boxes(svg: str) -> list[tuple[str, float, float, float, float]]:
    """Return the name and the left, top, right and bottom edge of each bar and label."""
    edges = []
    for x, y, width, height in re.findall(r'<rect x="(.*?)" y="(.*?)" width="(.*?)" height="(.*?)"', svg):
        edges.append(("a bar", float(x), float(y), float(x) + float(width), float(y) + float(height)))
    for style, x, y, label in re.findall(r'<text class="(.*?)" x="(.*?)" y="(.*?)">(.*?)<', svg):
        # Pixels per character in DejaVu Sans, the widest of the usual system fonts.
        width = sum(
            13 if letter in "%<mMW" else 5 if letter in " .,:-'fijlrt" else 9 for letter in unescape(label)
        )
        width *= 1.15 if style == "bold" else 1
        edges.append((label, float(x), float(y) - 11, float(x) + width, float(y) + 3))
    return edges


@every_chart
def test_the_stored_chart_is_drawn_from_the_stored_figures(name: str) -> None:
    assert (chart.RESULTS / f"{name}.svg").read_text() == chart.draw(name), "run: python -m benchmarks.chart"


@every_chart
def test_labels_fit_and_touch_nothing(name: str) -> None:
    svg = chart.draw(name)
    [width] = re.findall(r'viewBox="0 0 (\d+)', svg)
    for part in svg.split("<g "):
        assert all(right <= int(width) for _, _, _, right, _ in boxes(part))
        for first, second in combinations(sorted(boxes(part), key=itemgetter(1)), 2):
            (_, _, top, right, bottom), (_, left, other_top, _, other_bottom) = first, second
            assert right + 3 <= left or bottom <= other_top or other_bottom <= top, (first, second)


@pytest.mark.parametrize("name", ["forming", "joining"])
def test_every_time_has_a_visible_bar(name: str) -> None:
    assert min(right - left for label, left, _, right, _ in boxes(chart.draw(name)) if label == "a bar") >= 5


def test_only_one_chart_gives_the_seconds_to_form_a_cluster() -> None:
    assert not re.search(r"\d s\b", chart.draw("phases"))


@pytest.mark.parametrize("theme", ["light", "dark"])
def test_the_progress_bars_are_not_red_or_pink(theme: str) -> None:
    svg = (ROOT / f"docs/pictures/joining-{theme}.svg").read_text()
    colors = dict(re.findall(r"\.([\w-]+) \{ fill: #(\w{6})", svg))
    bars = [bytes.fromhex(colors[style]) for style in re.findall(r'<text class="([\w-]+)"[^>]*>━', svg)]
    assert bars
    assert all(red <= green for red, green, _ in bars)
