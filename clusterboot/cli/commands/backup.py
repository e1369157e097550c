"""`backup`: save a cluster's keys to a directory."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from clusterboot import render
from clusterboot.cli import parameters
from clusterboot.cli.app import command
from clusterboot.cli.completions import any_path
from clusterboot.cli.connect import ConnectOptions, limit_only_stalls, load_access
from clusterboot.cli.parameters import argument
from clusterboot.cli.process import run_async
from clusterboot.cli.shell import Shell
from clusterboot.errors import Exit, Interrupted, usage_error
from clusterboot.runner.access import open_fleet


@command("clusterboot backup topology.yaml backups/monday")
def backup(
    shell: Shell,
    file: Annotated[Path, argument("The topology file, or '-' for stdin.")],
    directory: Annotated[Path, argument("A new or empty directory.", complete=any_path, metavar="DIR")],
    *,
    timeout: parameters.ProgressTimeout = None,
    ask_pass: parameters.AskPass = False,
) -> Exit:
    """Save all keys to a directory, as one RDB file per shard."""
    from clusterboot.cli.argument_order import check_backup_order
    from clusterboot.core.nodes.views import Views
    from clusterboot.data.backup import backup as operation
    from clusterboot.data.backup.new_backup import NewBackup
    from clusterboot.data.restore.restorable import restore_warnings
    from clusterboot.data.results import BackupResult
    from clusterboot.data.session import Session
    from clusterboot.local.binary import installed_servers

    flags = " --ask-pass" if ask_pass else ""
    check_backup_order(file, directory, flags=flags)
    if str(directory) == "-":
        message = "a backup has several files, so it cannot be written to stdout."
        raise usage_error(message, "name a directory")
    access = load_access(file, ConnectOptions(timeout=timeout, ask_pass=ask_pass))
    if timeout is None:
        limit_only_stalls(access.deadline)

    async def work(target: NewBackup) -> tuple[BackupResult, Views]:
        with render.live.reporter(shell.console(stderr=True), quiet=shell.quiet, groups=True) as report:
            async with open_fleet(access, seconds=None, on_exchange=shell.on_exchange) as fleet:
                session = Session(access.topology, fleet, report, access.deadline)
                session.warn(access.warnings)
                result = await operation.backup(session, target)
                return result, session.views

    target = NewBackup(directory)
    try:
        with target:
            result, views = run_async(work(target))
    except Interrupted as error:
        hint = "no backup was written; rerun the same command"
        if target.is_finished:
            hint = f"the backup in {directory} is complete"
        raise Interrupted(error.problems[0].with_hint(hint)) from None
    binaries = installed_servers(access.topology.servers.command, option="--server PATH")
    warnings = restore_warnings(binaries, result.shards, views)
    shell.warn(warnings)
    result = result._replace(warnings=(*result.warnings, *warnings))
    shell.show(
        document=lambda: render.json.backup(result), text=lambda page: render.transfers.backup(page, result)
    )
    return Exit.DONE
