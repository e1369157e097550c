"""The modules of clusterboot, for tests that read its source."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2] / "clusterboot"


def modules() -> Iterator[tuple[str, Path]]:
    """Every module with its name: `core/plan/steps`, `errors`, `core/plan` for the `__init__` of a folder."""
    for path in sorted(ROOT.rglob("*.py")):
        name = path.relative_to(ROOT).with_suffix("").as_posix()
        if path != ROOT / "__init__.py":
            yield name.removesuffix("/__init__"), path


ALL = list(modules())
