"""`down`: stop a spawned cluster, or reset live nodes."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated

from clusterboot import render
from clusterboot.base.wording import inflect, join_words
from clusterboot.cli import parameters
from clusterboot.cli.app import command, flag
from clusterboot.cli.completions import complete_files_and_clusters
from clusterboot.cli.connect import (
    ConnectOptions,
    default_file,
    load_access,
    read_with_deadline,
    set_hint_file,
)
from clusterboot.cli.parameters import argument
from clusterboot.cli.process import run_async
from clusterboot.cli.shell import Shell
from clusterboot.errors import Exit, Refused, usage_error
from clusterboot.render import words
from clusterboot.runner.access import Access, open_fleet

# Seconds to wait for another clusterboot process that is using the same spawned cluster.
_LOCK_SECONDS = 10.0
# The default for --timeout normally depends on the number of nodes. Without a topology file, it is this.
_DEFAULT_TIMEOUT = 60.0


@command("clusterboot down topology.yaml")
def down(
    shell: Shell,
    path: Annotated[
        Path | None,
        argument(
            "The topology file ('-' for stdin), or the name of a spawned cluster as shown by 'ls'. "
            "Default: topology.yaml, except with --reset.",
            complete=complete_files_and_clusters,
        ),
    ] = None,
    *,
    keep_data: Annotated[
        bool, flag("--keep-data", "Save and keep the keys for the next 'up --spawn'.")
    ] = False,
    reset: Annotated[
        bool, flag("--reset", "Reset live nodes: no slots, in no cluster. Asks for confirmation.")
    ] = False,
    yes: Annotated[
        bool, flag("--yes", "Confirm --reset without a prompt; required if there is no terminal.")
    ] = False,
    flush: Annotated[bool, flag("--flush", "With --reset: also delete all keys and functions.")] = False,
    timeout: parameters.Timeout = None,
    ask_pass: parameters.AskPass = False,
) -> Exit:
    """Stop servers started by 'up --spawn', and delete their data.

    With --reset, reset live nodes, so that they are in no cluster.
    """
    if reset and path is None:
        # The working directory alone must not decide which live cluster is dismantled.
        message = "--reset dismantles a live cluster, so it does not default to topology.yaml."
        raise usage_error(message, "name the file, as in: clusterboot down topology.yaml --reset")
    # `file` may also be the path of a file that no longer exists, or the name of a spawned cluster.
    file = path or default_file("name a topology file, or a spawned cluster from 'clusterboot ls'")
    from clusterboot.core.results import DownResult
    from clusterboot.disk.topology_file import STDIN
    from clusterboot.local.clusters import stop
    from clusterboot.local.spawned import cluster_key, record_key_by_name

    _check_options(reset=reset, yes=yes, flush=flush, keep_data=keep_data)
    options = ConnectOptions(timeout=timeout, ask_pass=ask_pass)
    topology = None  # stays None only if there is no such file; `deadline` is set together with it
    reset_names: tuple[str, ...] = ()
    if reset:
        access = load_access(file, options)
        topology = access.topology
        deadline = access.deadline
        reset_names = _reset(shell, file, access, yes=yes, flush=flush)
    elif str(file) == STDIN or _may_exist(file):
        topology, deadline = read_with_deadline(file, options)
    # With or without --reset, look for a spawned cluster, and stop its servers.
    if topology is None:  # the argument may be a spawned cluster's name
        key = record_key_by_name(str(file))
        seconds = timeout or _DEFAULT_TIMEOUT
    else:
        key = cluster_key(file, topology.all_nodes)
        seconds = deadline.remaining()
    save_timeout = seconds if keep_data else None  # None tells `stop` not to save the keys
    lock_seconds = min(_LOCK_SECONDS, seconds)
    outcome = stop(key, wait=lock_seconds, save_timeout=save_timeout)
    if outcome is not None:  # there was a spawned cluster
        stopped, gone = outcome
        result = DownResult(stopped=stopped, gone=gone, reset=reset_names, kept=keep_data)
    elif reset:
        result = DownResult(reset=reset_names)
    elif topology is not None:  # these nodes were not spawned
        left_alone = tuple(node.name for node in topology.nodes)
        result = DownResult(left=left_alone)
    else:
        set_hint_file(file)
        # Report an error, even though the cluster may already be stopped. A stopped cluster leaves no record,
        # so its name looks the same as a typo.
        shown = "the argument" if ask_pass else file  # it may be the password
        message = f"nothing to stop: {shown} is neither a topology file nor the name of a spawned cluster."
        raise usage_error(message, "it may already be stopped; 'clusterboot ls' lists the spawned clusters")
    shell.show(document=lambda: render.json.down(result), text=lambda page: render.text.down(page, result))
    return Exit.DONE


def _check_options(*, reset: bool, yes: bool, flush: bool, keep_data: bool) -> None:
    """Raise UsageError for options that conflict, and for a reset that nobody can confirm."""
    if flush and not reset:
        raise usage_error("--flush needs --reset.", "add --reset --yes to reset the nodes too")
    if yes and not reset:
        raise usage_error("--yes needs --reset.", "omit --yes, or add --reset to reset the nodes too")
    if keep_data and reset:
        message = "--keep-data keeps the cluster, so it cannot be combined with --reset, which dismantles it."
        raise usage_error(message, "use only one of them")
    must_ask = reset and not yes
    if must_ask and not _has_terminal():
        message = "--reset permanently removes every node in the topology from its cluster."
        raise usage_error(message, "add --yes if that is what you want")


def _has_terminal() -> bool:
    return sys.stdin.isatty() and sys.stderr.isatty()


def _may_exist(file: Path) -> bool:
    """Return False only if the file is certainly missing."""
    try:
        file.stat()
    except (FileNotFoundError, NotADirectoryError):
        return False
    except (OSError, ValueError):
        return True  # this error is reported when the file is read
    return True


def _reset(shell: Shell, file: Path, access: Access, *, yes: bool, flush: bool) -> tuple[str, ...]:
    """Reset live nodes and return their names. Without `yes`, ask first, and raise Refused if declined."""
    from clusterboot.core.reset import reset
    from clusterboot.core.up.final_result import set_marks
    from clusterboot.disk import records
    from clusterboot.disk.topology_file import display_name

    topology = access.topology
    deadline = access.deadline

    async def work(*, confirmed: bool) -> int:
        """Check the nodes, reset them only if `confirmed`, and return the number of keys."""
        with render.live.reporter(shell.console(stderr=True), quiet=shell.quiet) as report:
            async with open_fleet(access, deadline.remaining(), on_exchange=shell.on_exchange) as fleet:
                # An earlier version of clusterboot recorded on disk which settings it had lowered. Move these
                # records to the nodes themselves, so that any run can revert the settings.
                recorded = records.lowered_settings(topology) if confirmed else None
                if recorded:
                    marked = await set_marks(fleet, recorded)
                    records.forget_lowered_settings(topology, marked)
                seconds = deadline.remaining()
                helper = access.helper(seconds, shell.log_file)
                try:
                    return await reset(
                        topology, fleet, report, helper, flush=flush, timeout=seconds, confirmed=confirmed
                    )
                finally:
                    # The phase "down" begins just before the first node is reset, so a run that has reached
                    # this phase may have changed the cluster.
                    shell.changed = report.phase is not None and report.phase.name == "down"

    if not yes:
        # Run the checks first, so that any refusal is reported before the user is asked to confirm.
        key_count = run_async(work(confirmed=False))
        names = [node.name for node in topology.nodes]
        their = inflect("its", names)
        change = f"This removes {join_words(names)} ({display_name(file)}) from {their} cluster"
        if flush:
            keys = words.large_count(key_count, "key")
            change += f" and deletes all {their} data: {keys} and any functions"
        agreed = render.page.confirm(shell.console(stderr=True), f"{change}. Continue?")
        if not agreed:
            raise Refused.of("not-confirmed", "nothing was changed.")
        deadline.restart()
    run_async(work(confirmed=True))
    return topology.names
