"""The command that installs packages into the environment of clusterboot: pip, pipx or uv."""

from __future__ import annotations

import sys
from importlib.util import find_spec
from pathlib import Path
from shlex import join

from clusterboot.errors import Remedy


def install_command(*packages: str, force: bool = False) -> str:
    """Return the command that installs packages here; with `force` it also replaces installed ones."""
    command, option = [sys.executable, "-m", "pip", "install"], "--force-reinstall"
    if Path(sys.prefix, "pipx_metadata.json").exists():
        command, option, packages = ["pipx", "inject"], "--force", (Path(sys.prefix).name, *packages)
    elif find_spec("pip") is None:  # environments of uv have none
        command, option = ["uv", "pip", "install", "--python", sys.executable], "--reinstall"
    return join((*command, *([option] if force else ()), *packages))


def reinstall() -> Remedy:
    """Return the next step where a package that clusterboot needs is missing or broken."""
    from importlib import metadata  # takes longer to import than all of the above

    try:
        needed = metadata.requires("clusterboot") or ()
    except metadata.PackageNotFoundError:  # it runs from a source tree
        return {"hint": "install clusterboot as its README says"}
    packages = (package for package in needed if ";" not in package)  # not those of extras
    return {"hint": "install what it needs again:", "extra_lines": (install_command(*packages, force=True),)}
