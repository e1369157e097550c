"""The options of the commands that copy or compare keys. See also `flags`."""
# ruff: noqa: B008 - typer reads options from the defaults of parameters

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Literal

import typer

from clusterboot.cli import parameters
from clusterboot.cli.app import command, flag, option, shell
from clusterboot.cli.connect import ConnectOptions
from clusterboot.cli.flags import app
from clusterboot.cli.parameters import any_path, argument

# `testing_flags` imports the app from here, so that these commands are registered first.
__all__ = ["app"]

_LiveSource = Annotated[
    Path, argument("A running server or cluster: HOST:PORT, or its topology file.", metavar="SOURCE")
]
_ASK_TARGET_PASS = flag("--ask-pass", "Prompt for the target's password, if its topology has none.")


@command("clusterboot backup topology.yaml backups/monday")
def backup(
    topology: parameters.NamedFile,
    directory: Annotated[Path, argument("A new or empty directory.", any_path, "DIR")],
    timeout: float | None = parameters.PROGRESS_TIMEOUT,
    ask_pass: bool = parameters.ASK_PASS,
) -> int:
    """Save all keys to a directory, as one RDB file per shard."""
    from clusterboot.cli.commands import backup

    return backup.backup(shell, topology, directory, ConnectOptions(timeout, ask_pass))


@command(
    "clusterboot restore backups/monday topology.yaml --dry-run",
    "clusterboot restore 10.0.0.9:6379 topology.yaml",
)
def restore(
    sources: Annotated[
        list[Path],
        argument(
            "A backup directory, RDB files, or a live server or cluster (HOST:PORT or its topology file).",
            any_path,
            "SOURCE",
        ),
    ],
    topology: Annotated[Path, argument("The topology file of the cluster to write to, or '-' for stdin.")],
    existing: Literal["keep", "replace"] | None = option(
        "--existing",
        "Allow a target cluster that has keys. If a key exists in both, keep or replace the target's key.",
    ),
    database: list[int] | None = option(
        "--database", "Copy only database N, into database 0.", "N", minimum=0
    ),
    match: list[str] | None = option("--match", "Copy only matching keys, and no functions.", "PATTERN"),
    server: str | None = option("--server", "The server binary that loads the RDB files.", "PATH"),
    dry_run: bool = flag("--dry-run", "Print what would be restored and whether it fits; change nothing."),
    timeout: float | None = parameters.PROGRESS_TIMEOUT,
    username: str | None = parameters.USERNAME,
    password_env: str | None = parameters.PASSWORD_ENV,
    ask_pass: bool = _ASK_TARGET_PASS,
) -> int:
    """Copy keys from a backup or a live server into a cluster."""
    from clusterboot.cli.commands import restore
    from clusterboot.cli.node_arguments import Login
    from clusterboot.cli.sources import parse_selection

    login, selection = Login(username, password_env), parse_selection(database, match)
    arguments = restore.RestoreArguments(sources, topology, existing, server, dry_run, login, selection)
    return restore.restore(shell, arguments, ConnectOptions(timeout, ask_pass))


@command("clusterboot compare 10.0.0.9:6379 topology.yaml")
def compare(
    source: _LiveSource,
    target: Annotated[Path, argument("Another server or cluster, in the same form.", metavar="TARGET")],
    timeout: float | None = parameters.PROGRESS_TIMEOUT,
    username: str | None = parameters.USERNAME,
    password_env: str | None = parameters.PASSWORD_ENV,
    ask_pass: bool = _ASK_TARGET_PASS,
) -> int:
    """Check that two servers or clusters have the same data.

    It only reads, names the first differences, and exits with status 6 if there are any.
    """
    from clusterboot.cli.commands import migrate
    from clusterboot.cli.node_arguments import Login

    login = Login(username, password_env)
    return migrate.compare(shell, source, target, ConnectOptions(timeout, ask_pass), login)


@command(
    "clusterboot migrate 10.0.0.9:6379 topology.yaml --dry-run",
    "clusterboot migrate 10.0.0.9:6379 topology.yaml -- ./switch-clients.sh",
)
def migrate(
    context: typer.Context,
    source: _LiveSource,
    target: Annotated[Path | None, argument("The topology file of the cluster to write to.")] = None,
    existing: Literal["discard"] | None = option(
        "--existing", "Allow a target that has keys. They are all overwritten or deleted."
    ),
    max_pause: float | None = option(
        "--max-pause", "How long writes may wait during the cutover. Default: 0.5.", "SECONDS", minimum=0.05
    ),
    yes: bool = flag("--yes", "Cut over without a prompt; required if there is no terminal."),
    undo: bool = flag("--undo", "Only let the source accept writes again. Nothing is copied back."),
    dry_run: bool = flag("--dry-run", "Print what would stop the migration; change nothing."),
    timeout: float | None = parameters.PROGRESS_TIMEOUT,
    username: str | None = parameters.USERNAME,
    password_env: str | None = parameters.PASSWORD_ENV,
    ask_pass: bool = _ASK_TARGET_PASS,
) -> int:
    """Move a live server or cluster into a cluster, losing no write.

    It copies all keys, follows the source's writes, compares both sides, and cuts over. From then on, the
    source refuses writes. After '--', give the command that switches your clients to the target. It runs on
    this machine, without a shell, as soon as the target is complete.
    """
    from clusterboot.cli.commands import migrate
    from clusterboot.cli.node_arguments import Login

    login, discard = Login(username, password_env), existing is not None
    arguments = migrate.MigrateArguments(
        source, target, context.obj, login, discard, max_pause or 0.5, yes, undo, dry_run
    )
    return migrate.migrate(shell, arguments, ConnectOptions(timeout, ask_pass))
