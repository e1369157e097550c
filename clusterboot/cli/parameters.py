"""The arguments and options that several commands share."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Any, Literal

import typer

from clusterboot.cli.app import env_option, flag, option
from clusterboot.cli.commands.down import complete_files, complete_files_and_clusters


def argument(
    text: str, complete: Callable[[str], list[str]] = complete_files, metavar: str = "TOPOLOGY"
) -> Any:
    """Return an argument with this help text; `complete` returns its shell completions."""
    return typer.Argument(metavar=metavar, help=text, show_default=False, autocompletion=complete)


def any_path(_: str) -> list[str]:
    """Offer no completions, so that the shell falls back to files and directories."""
    return []


def timeout_option(limit: str, *, more: str = "") -> Any:
    """Return the --timeout option. Its help starts with `limit`, and `more` extends the default's text."""
    text = f"{limit} Default: one second per node, but at least 60 seconds{more}."
    return env_option("timeout", text, default=None, metavar="SECONDS", minimum=0.1)


# The file defaults to topology.yaml, except for `backup` and `restore`, which have two paths and need both.
File = Annotated[Path | None, argument("The topology file, or '-' for stdin. Default: topology.yaml.")]
NamedFile = Annotated[Path, argument("The topology file, or '-' for stdin.")]
Files = Annotated[list[Path] | None, argument("Topology files, or '-' for stdin. Default: topology.yaml.")]
FileOrMember = Annotated[
    Path | None,
    argument(
        "The topology file ('-' for stdin), or the address of any cluster node. Default: topology.yaml.",
        metavar="TOPOLOGY|HOST:PORT",
    ),
]
FileOrName = Annotated[
    Path | None,
    argument(
        "The topology file ('-' for stdin), or the name of a spawned cluster as shown by 'ls'. "
        "Default: topology.yaml, except with --reset.",
        complete_files_and_clusters,
    ),
]
Strategy = Literal["star", "chain"]
STRATEGY = option("--strategy", "How nodes are introduced to each other; overrides the topology.")
TIMEOUT = timeout_option("Timeout for the run.")
PROGRESS_TIMEOUT = timeout_option(
    "Timeout for the run.", more=". The default timeout restarts whenever there is progress"
)
WAIT = env_option(
    "wait",
    "Wait for temporary problems to clear, such as nodes that are not answering yet.",
    default=0.0,
    metavar="SECONDS",
    minimum=0.0,
)
USERNAME = option("--username", "With HOST:PORT: the ACL user to log in as.", "NAME")
PASSWORD_ENV = option(
    "--password-env", "With HOST:PORT: the environment variable that holds the password.", "NAME"
)
ASK_PASS = flag("--ask-pass", "Prompt for a password, for nodes that have none in the topology.")
