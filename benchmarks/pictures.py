"""The terminal in a real run, as pictures for light and dark pages.

    make pictures

writes docs/pictures: the progress while the six servers of topologies/local.yaml are joined. rich makes the
pictures.
"""

from __future__ import annotations

import asyncio
import io
import os
import tempfile
import time
from pathlib import Path

from rich.console import Console
from rich.terminal_theme import DEFAULT_TERMINAL_THEME, SVG_EXPORT_THEME

from clusterboot.base.deadline import Deadline
from clusterboot.core.up import up as up_operation
from clusterboot.events import Event
from clusterboot.local.clusters import spawn, stop
from clusterboot.local.spawned import cluster_key
from clusterboot.render.live import LiveReporter
from clusterboot.topology import Topology, load
from clusterboot.wire.client import Fleet

_ROOT = Path(__file__).parents[1]
_FILE = _ROOT / "topologies/local.yaml"
_THEMES = {"light": DEFAULT_TERMINAL_THEME, "dark": SVG_EXPORT_THEME}
# Servers reject writes for two seconds after they start.
_AWAKE = 2.5


def main() -> None:
    """Write both pictures."""
    topology = load(_FILE.read_text(), str(_FILE))
    with tempfile.TemporaryDirectory() as folder:
        os.environ["CLUSTERBOOT_STATE"] = folder
        spawn(topology, file=_FILE, timeout=30, passwords={})
        try:
            time.sleep(_AWAKE)
            asyncio.run(_up(topology))
        finally:
            stop(cluster_key(_FILE, topology.all_nodes), wait=10)


async def _up(topology: Topology) -> None:
    """Join the nodes, and save what the terminal shows when half of them are ready."""
    fleet = Fleet(topology, lambda node: (None, None))
    saved = False
    with LiveReporter(_console(), time.monotonic) as screen:

        def report(event: Event) -> None:
            nonlocal saved
            screen(event)
            if not saved and screen.live is not None and 2 * screen.peak_ready_count >= screen.node_count > 0:
                saved = True
                console = _console()
                console.print(screen.live.get_renderable(), "")
                _save(console)

        try:
            await up_operation.up(up_operation.UpRequest(topology, fleet, report, Deadline(60)))
        finally:
            await fleet.close()


def _console() -> Console:
    """Return a terminal on which the command has just been typed."""
    console = Console(
        file=io.StringIO(), record=True, width=80, height=24, force_terminal=True, highlight=False
    )
    console.print("$ clusterboot up topology.yaml")
    return console


def _save(console: Console) -> None:
    for theme, colors in _THEMES.items():
        svg = console.export_svg(title="clusterboot", theme=colors, clear=False, unique_id="joining")
        # The white frame that rich draws is invisible on a light page.
        svg = svg.replace("rgba(255,255,255,0.35)", "rgba(128,128,128,0.6)")
        # Some viewers would drop the spaces that align the columns.
        svg = svg.replace("<svg ", '<svg xml:space="preserve" ')
        (_ROOT / f"docs/pictures/joining-{theme}.svg").write_text(svg)


if __name__ == "__main__":
    main()
