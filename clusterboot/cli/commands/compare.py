"""`compare`: check that two servers or clusters have the same keys, and print the differences."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from clusterboot import render
from clusterboot.cli import parameters
from clusterboot.cli.app import command
from clusterboot.cli.connect import ConnectOptions
from clusterboot.cli.parameters import argument
from clusterboot.cli.process import run_async
from clusterboot.cli.shell import Shell
from clusterboot.errors import Exit, Problem
from clusterboot.render import words


@command("clusterboot compare 10.0.0.9:6379 topology.yaml")
def compare(
    shell: Shell,
    source: parameters.LiveSource,
    target: Annotated[Path, argument("Another server or cluster, in the same form.", metavar="TARGET")],
    *,
    timeout: parameters.ProgressTimeout = None,
    username: parameters.Username = None,
    password_env: parameters.PasswordEnv = None,
    ask_pass: parameters.AskTargetPass = False,
) -> Exit:
    """Check that two servers or clusters have the same data.

    It only reads, names the first differences, and exits with status 6 if there are any.
    """
    from clusterboot.cli.copying import load_sides, open_sides
    from clusterboot.cli.node_arguments import Login
    from clusterboot.cli.sources import check_live_arguments
    from clusterboot.data.compare import compare as operation
    from clusterboot.data.results import CompareResult
    from clusterboot.disk.topology_file import display_name

    login = Login(username=username, password_env=password_env)
    check_live_arguments([source, target], login)
    options = ConnectOptions(timeout=timeout, ask_pass=ask_pass)
    sides = load_sides([source, target], options, login)

    async def work() -> CompareResult:
        async with open_sides(shell, sides) as (_report, run_session, sessions):
            source_session, target_session = sessions
            return await operation.compare(run_session, source_session, target_session)

    result = run_async(work())
    shell.show(
        document=lambda: render.json.compare(result, str(source), str(target)),
        text=lambda page: render.transfers.compare(page, result, display_name(source), display_name(target)),
    )
    if result.counts:  # the number of differences of each kind; empty if the sides match
        problem = Problem("keys-differ", f"{words.differing_keys(result)}.", exit=Exit.MISSING)
        shell.print_reasons([problem])
    return result.exit
