"""The chart matches its JSON file and is legible, and so are the terminal pictures."""

from __future__ import annotations

import re
import shutil
from html import unescape
from itertools import combinations
from operator import itemgetter
from pathlib import Path
from xml.etree import ElementTree

import pytest

from benchmarks import chart
from tests.docs.pages import PAGES, README
from tests.harness.cli import ROOT

CHART = (chart.RESULTS / "forming.svg").read_text()
every_picture_of_up = pytest.mark.parametrize(
    "picture", [ROOT / f"docs/pictures/up-{theme}.svg" for theme in ("light", "dark")], ids=["light", "dark"]
)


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


def test_the_stored_chart_is_drawn_from_the_stored_figures(tmp_path: Path) -> None:
    shutil.copy(chart.RESULTS / "forming.json", tmp_path)
    chart.write(tmp_path)
    assert (tmp_path / "forming.svg").read_text() == CHART, "run: python -m benchmarks.chart"


def test_labels_fit_and_touch_nothing() -> None:
    [width] = re.findall(r'viewBox="0 0 (\d+)', CHART)
    for part in CHART.split("<g "):
        assert all(right <= int(width) for _, _, _, right, _ in boxes(part))
        for first, second in combinations(sorted(boxes(part), key=itemgetter(1)), 2):
            (_, _, top, right, bottom), (_, left, other_top, _, other_bottom) = first, second
            assert right + 3 <= left or bottom <= other_top or other_bottom <= top, (first, second)


def test_every_time_has_a_visible_bar() -> None:
    assert min(right - left for label, left, _, right, _ in boxes(CHART) if label == "a bar") >= 5


@every_picture_of_up
def test_the_progress_bars_are_not_red_or_pink(picture: Path) -> None:
    svg = picture.read_text()
    colors = dict(re.findall(r"\.([\w-]+) \{ fill: #(\w{6})", svg))
    bars = [bytes.fromhex(colors[style]) for style in re.findall(r'<text class="([\w-]+)"[^>]*>━', svg)]
    assert bars
    assert all(red <= green for red, green, _ in bars)


@every_picture_of_up
def test_without_animation_the_picture_shows_only_a_ready_cluster(picture: Path) -> None:
    frames = ElementTree.parse(picture).findall("{*}g/{*}g")
    [visible] = [frame for frame in frames if frame.get("opacity") != "0"]
    words = "".join(text.text or "" for text in visible.findall("{*}text")).split()
    assert "● Ready in" in " ".join(words)
    assert words.count("ok") == 6


def test_every_picture_is_shown_on_a_page() -> None:
    pictures = [*ROOT.glob("docs/pictures/*"), *chart.RESULTS.glob("*.svg")]
    pages = "".join((README, *PAGES.values()))
    assert [picture for picture in pictures if f"/{picture.name}" not in pages] == []
