"""The arguments and options that several commands share."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Any, Literal

import typer

from clusterboot.base.wording import join_words
from clusterboot.cli.app import env_option, flag, option
from clusterboot.cli.completions import complete_files
from clusterboot.runner.accepted_codes import ACCEPTABLE_CODES


def argument(
    text: str, complete: Callable[[str], list[str]] = complete_files, metavar: str = "TOPOLOGY"
) -> Any:
    """Return an argument with this help text; `complete` returns its shell completions."""
    return typer.Argument(metavar=metavar, help=text, show_default=False, autocompletion=complete)


def timeout_option(limit: str, *, more: str = "") -> Any:
    """Return the --timeout option.

    Its help has two sentences: `limit`, and a sentence about the default. `more` is appended to the second.
    """
    text = f"{limit} Default: one second per node, but at least 60 seconds{more}."
    return env_option("timeout", text, metavar="SECONDS", minimum=0.1)


# The file defaults to topology.yaml. `backup` and `restore` have no default, because they take two paths.
File = Annotated[Path | None, argument("The topology file, or '-' for stdin. Default: topology.yaml.")]
LiveSource = Annotated[
    Path, argument("A running server or cluster: HOST:PORT, or its topology file.", metavar="SOURCE")
]
Strategy = Annotated[
    Literal["star", "chain"] | None,
    option(
        "--strategy",
        "The shape of the CLUSTER MEET plan. In a star, one node meets all others. In a chain, each node "
        "meets the next. Both need N-1 MEETs, and gossip does the rest. Default: from the topology, or star.",
    ),
]
Accept = Annotated[
    list[str] | None,
    option(
        "--accept",
        f"Turn this refusal into a warning; can be repeated. The codes: {join_words(ACCEPTABLE_CODES)}.",
        "CODE",
    ),
]
Timeout = Annotated[float | None, timeout_option("Timeout for the run.")]
ProgressTimeout = Annotated[
    float | None,
    timeout_option("Timeout for the run.", more=". The default timeout restarts whenever there is progress"),
]
Wait = Annotated[
    float,
    env_option(
        "wait",
        "Wait for temporary problems to clear, such as nodes that are not answering yet.",
        metavar="SECONDS",
        minimum=0.0,
    ),
]
Username = Annotated[
    str | None, option("--username", "With HOST:PORT: the ACL user to log in as.", metavar="NAME")
]
PasswordEnv = Annotated[
    str | None,
    option(
        "--password-env", "With HOST:PORT: the environment variable that holds the password.", metavar="NAME"
    ),
]
AskPass = Annotated[
    bool, flag("--ask-pass", "Prompt for a password, for nodes that have none in the topology.")
]
AskTargetPass = Annotated[
    bool, flag("--ask-pass", "Prompt for the target's password, if its topology has none.")
]
ToStandalone = Annotated[
    bool,
    flag("--to-standalone", "Write to a standalone server, which is the only node in the target's file."),
]
