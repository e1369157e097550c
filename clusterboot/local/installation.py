"""Build the pip, pipx or uv command that installs packages into clusterboot's environment."""

from __future__ import annotations

import sys
from importlib.util import find_spec
from pathlib import Path
from shlex import join

from clusterboot.errors import Remedy


def install_command(*packages: str, force: bool = False) -> str:
    """Return the command that installs `packages`. With `force`, it also reinstalls existing ones."""
    if Path(sys.prefix, "pipx_metadata.json").exists():
        command = ["pipx", "inject"]
        if force:
            command.append("--force")
        environment_name = Path(sys.prefix).name
        command.append(environment_name)
    elif find_spec("pip") is None:  # uv environments have no pip
        command = ["uv", "pip", "install", "--python", sys.executable]
        if force:
            command.append("--reinstall")
    else:
        command = [sys.executable, "-m", "pip", "install"]
        if force:
            command.append("--force-reinstall")
    return join([*command, *packages])  # quotes the words for a shell


def reinstall_remedy() -> Remedy:
    """Return the fix for a missing or broken dependency."""
    # This import is here because it takes longer than all imports at the top of the module.
    from importlib import metadata

    try:
        requirements = metadata.requires("clusterboot") or ()
    except metadata.PackageNotFoundError:  # running from a source tree
        return {"hint": "install clusterboot as described in its README"}
    # Skip the dependencies of extras, which have a marker after a semicolon.
    packages = (requirement for requirement in requirements if ";" not in requirement)
    command = install_command(*packages, force=True)
    return {"hint": "reinstall its dependencies:", "extra_lines": (command,)}
