"""The terminal in a real run of `up`, as animated pictures for light and dark pages.

    make pictures

writes docs/pictures. It needs the ports of the README's topology. A picture shows the final screen, and then
replays the progress slowly. A viewer without animation shows only the final screen.
"""

from __future__ import annotations

import io
import os
import pty
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from rich.console import Console
from rich.terminal_theme import DEFAULT_TERMINAL_THEME, SVG_EXPORT_THEME, TerminalTheme
from rich.text import Text

from tests.docs.pages import README, blocks
from tests.harness.cli import ROOT, environment
from tests.harness.servers import Servers

_ARGUMENTS = ("up", "topology.yaml")
_PORTS = range(7001, 7007)
# Servers reject writes for two seconds after they start.
_AWAKE_SECONDS = 2.5
_COLUMNS = 80
# What rich sends to erase a frame, from its last line to its first.
_ERASE_FRAME = re.compile(r"\r(?:\x1b\[1A|\x1b\[2K)+")

_THEMES = {"light": DEFAULT_TERMINAL_THEME, "dark": SVG_EXPORT_THEME}
_FINAL_SECONDS = 6.0
_FRAME_SECONDS = 0.6
# The pixels of a character, as rich draws it, and of the border around the text.
_CHARACTER_WIDTH = 12.2
_LINE_HEIGHT = 24.4
_PADDING = 16


def main() -> None:
    """Write both pictures."""
    *progress, final = _screens(_record_run())
    for name, theme in _THEMES.items():
        (ROOT / f"docs/pictures/up-{name}.svg").write_text(_animation(progress, final, theme))


def _record_run() -> str:
    """Form the README's cluster, and return all that the command sends to its terminal."""
    with tempfile.TemporaryDirectory() as directory, Servers("valkey91", len(_PORTS), ports=_PORTS):
        Path(directory, "topology.yaml").write_text(blocks(README, "yaml")[0])
        time.sleep(_AWAKE_SECONDS)
        variables = {"TERM": "xterm-256color", "COLUMNS": str(_COLUMNS), "LINES": "24"}
        env = environment() | variables | {"CLUSTERBOOT_STATE": directory}
        screen, terminal = pty.openpty()
        command = [sys.executable, "-m", "clusterboot", *_ARGUMENTS]
        with subprocess.Popen(command, cwd=directory, env=env, stdout=terminal, stderr=terminal) as process:
            os.close(terminal)
            output = b""
            with suppress(OSError):  # Linux reports the end of a terminal as an error
                while chunk := os.read(screen, 65536):
                    output += chunk
        os.close(screen)
    if process.returncode:
        sys.exit(output.decode())
    return output.decode().replace("\r\n", "\n")


def _screens(output: str) -> list[Text]:
    """Return each frame of the progress and the final screen, below the command line."""
    frames = (Text.from_ansi(frame.strip("\n")) for frame in _ERASE_FRAME.split(output))
    typed = f"$ clusterboot {' '.join(_ARGUMENTS)}\n"
    return [Text.assemble(typed, frame) for frame in frames if frame.plain.strip()]


def _animation(progress: Sequence[Text], final: Text, theme: TerminalTheme) -> str:
    lines = max(len(screen.plain.splitlines()) for screen in (*progress, final))
    width = round(_COLUMNS * _CHARACTER_WIDTH + 2 * _PADDING)
    height = round(lines * _LINE_HEIGHT + 2 * _PADDING)
    seconds = _FINAL_SECONDS + len(progress) * _FRAME_SECONDS
    frames = [f'<g class="final">{_drawn(final, "final", theme)}</g>']
    for number, screen in enumerate(progress):
        delay = _FINAL_SECONDS + number * _FRAME_SECONDS
        drawn = _drawn(screen, f"frame{number}", theme)
        frames.append(f'<g class="progress" opacity="0" style="animation-delay: {delay:.1f}s">{drawn}</g>')
    body = "\n".join(frames)
    # Without xml:space, some viewers drop the spaces that align the columns.
    return f"""\
<svg xmlns="http://www.w3.org/2000/svg" xml:space="preserve" viewBox="0 0 {width} {height}">
<style>
text {{ font: 20px Menlo, Consolas, "DejaVu Sans Mono", monospace }}
.final {{ animation: final {seconds:.1f}s step-end infinite }}
.progress {{ animation: progress {seconds:.1f}s step-end infinite }}
@keyframes final {{ {_FINAL_SECONDS / seconds:.3%} {{ opacity: 0 }} }}
@keyframes progress {{ 0% {{ opacity: 1 }} {_FRAME_SECONDS / seconds:.3%} {{ opacity: 0 }} }}
@media (prefers-reduced-motion) {{ .final, .progress {{ animation: none }} }}
</style>
<rect x="1" y="1" width="{width - 2}" height="{height - 2}" rx="8"
 fill="{theme.background_color.hex}" stroke="gray"/>
<g transform="translate({_PADDING}, {_PADDING})">
{body}
</g>
</svg>
"""


def _drawn(screen: Text, name: str, theme: TerminalTheme) -> str:
    """Return the SVG elements of a screen's text. `name` keeps its styles apart from those of the others."""
    console = Console(file=io.StringIO(), record=True, width=_COLUMNS, force_terminal=True)
    console.print(screen)
    svg = console.export_svg(theme=theme, unique_id=name, code_format="<style>{styles}</style>\n{matrix}")
    return re.sub(r' clip-path=".*?"', "", svg)  # they refer to rich's window, which is left out


if __name__ == "__main__":
    main()
