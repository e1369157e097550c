"""All output: results, problems and progress as text, JSON, a shell script and diagrams.

The functions that produce text append it to the `page.Page` that they are given. The modules `check`,
`github`, `json`, `script` and `words` do not import rich.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from types import ModuleType

    from clusterboot.render import (
        check,
        explain_text,
        github,
        json,
        live,
        page,
        plan_text,
        problems,
        reporter,
        script,
        text,
        transfers,
    )

__all__ = [
    "check",
    "explain_text",
    "github",
    "json",
    "live",
    "page",
    "plan_text",
    "problems",
    "reporter",
    "script",
    "text",
    "transfers",
]


def __getattr__(name: str) -> ModuleType:
    """Import a submodule on first use, because a command needs either JSON or text, but not both."""
    if name not in __all__:
        raise AttributeError(name)
    return import_module(f"{__name__}.{name}")
