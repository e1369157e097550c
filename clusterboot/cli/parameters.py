"""The arguments and options that several commands share."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Any, Literal

import typer

from clusterboot.cli.app import flag, option, variable
from clusterboot.commands.down import files_and_clusters, topology_files


def argument(
    text: str, complete: Callable[[str], list[str]] = topology_files, metavar: str = "TOPOLOGY"
) -> Any:
    """Return an argument with this help; `complete` returns what shells offer."""
    return typer.Argument(metavar=metavar, help=text, show_default=False, autocompletion=complete)


def any_path(_: str) -> list[str]:
    """Offer nothing, so that the shell completes files and folders."""
    return []


def time_limit(limit: str, *, more: str = "") -> Any:
    """Return the option --timeout; `limit` says what it limits, `more` continues the default."""
    text = f"{limit} Default: one second per node, at least 60{more}."
    return variable("timeout", text, default=None, metavar="SECONDS", least=0.1)


# Without a file, commands read topology.yaml; `backup` and `restore` have two paths, so both are named.
File = Annotated[Path | None, argument("The YAML file; - is stdin. Default: topology.yaml.")]
NamedFile = Annotated[Path, argument("The YAML file; - is stdin.")]
Files = Annotated[list[Path] | None, argument("The YAML files; - is stdin. Default: topology.yaml.")]
FileOrMember = Annotated[
    Path | None,
    argument(
        "The topology file (YAML; - is stdin), by default topology.yaml, or any member of a cluster.",
        metavar="TOPOLOGY|HOST:PORT",
    ),
]
FileOrName = Annotated[
    Path | None,
    argument(
        "The topology file (YAML; - is stdin), or the name of a spawned cluster as 'ls' shows it. "
        "Default: topology.yaml, except with --reset.",
        files_and_clusters,
    ),
]
Strategy = Literal["star", "chain"]
STRATEGY = option("--strategy", "How the nodes meet; overrides the file.")
TIMEOUT = time_limit("Time limit for the run.")
PROGRESS_TIMEOUT = time_limit("Time limit for the run.", more=", counted from the last progress")
WAIT = variable(
    "wait",
    "Wait for temporary problems to clear, such as nodes that do not answer yet.",
    default=0.0,
    metavar="SECONDS",
    least=0.0,
)
ASK_PASS = flag("--ask-pass", "Prompt for the password of nodes without one in the topology.")
