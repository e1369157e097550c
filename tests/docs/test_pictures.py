"""The chart matches its JSON file, and the pictures show what the pages say."""

from __future__ import annotations

import shutil
from pathlib import Path
from xml.etree import ElementTree

import pytest

from benchmarks import chart
from tests.docs.pages import PAGES, README
from tests.harness.cli import ROOT

CHART = (chart.RESULTS / "forming.svg").read_text()


def test_the_stored_chart_is_drawn_from_the_stored_figures(tmp_path: Path) -> None:
    shutil.copy(chart.RESULTS / "forming.json", tmp_path)
    chart.write(tmp_path)
    assert (tmp_path / "forming.svg").read_text() == CHART, "run: python -m benchmarks.chart"


@pytest.mark.parametrize("theme", ["light", "dark"])
def test_without_animation_the_picture_shows_only_a_ready_cluster(theme: str) -> None:
    frames = ElementTree.parse(ROOT / f"docs/pictures/up-{theme}.svg").findall("{*}g/{*}g")
    [visible] = [frame for frame in frames if frame.get("opacity") != "0"]
    words = "".join(text.text or "" for text in visible.findall("{*}text")).split()
    assert "● Ready in" in " ".join(words)
    assert words.count("ok") == 6


def test_every_picture_is_shown_on_a_page() -> None:
    pictures = [*ROOT.glob("docs/pictures/*"), *chart.RESULTS.glob("*.svg")]
    pages = "".join((README, *PAGES.values()))
    assert [picture for picture in pictures if f"/{picture.name}" not in pages] == []
