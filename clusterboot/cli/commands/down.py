"""`down` and `ls`: stop and list spawned clusters, reset live nodes, and supply shell completions."""

from __future__ import annotations

import re
import sys
from contextlib import suppress
from itertools import chain, islice
from pathlib import Path

from clusterboot import render
from clusterboot.base.wording import inflect, join_words
from clusterboot.cli import connect
from clusterboot.cli.connect import ConnectOptions
from clusterboot.cli.process import run_async
from clusterboot.cli.shell import Shell
from clusterboot.errors import ClusterbootError, Exit, Refused, usage_error
from clusterboot.render.words import large_count

# Seconds to wait for another clusterboot process that is using the same spawned cluster.
_LOCK_SECONDS = 10.0
# The default for --timeout when there is no topology file to give the number of nodes.
_DEFAULT_TIMEOUT = 60.0
_MAX_FILES = 200  # how many files completion inspects
_HEAD_BYTES = 64 * 1024
_NODES_KEY = re.compile(rb"^nodes:", re.MULTILINE)
# Shells may execute code that is embedded in a completion, both when they read it from typer and when they
# insert it. So only names that match this pattern are offered.
_SAFE_NAME = re.compile(r"[\w./+=:@%-]+", re.ASCII)


def down(
    shell: Shell, file: Path, options: ConnectOptions, *, reset: bool, yes: bool, flush: bool, keep_data: bool
) -> Exit:
    """Stop the servers spawned for `file`, or reset live nodes.

    `file` is a topology file, the path of a file that no longer exists, or the name of a spawned cluster.
    """
    from clusterboot.core.results import DownResult
    from clusterboot.disk.topology_file import STDIN
    from clusterboot.local.clusters import stop
    from clusterboot.local.spawned import cluster_key, record_key_by_name

    if flush and not reset:
        raise usage_error("--flush needs --reset.", "add --reset --yes to reset the nodes too")
    if yes and not reset:
        raise usage_error("--yes needs --reset.", "omit --yes, or add --reset to reset the nodes too")
    if keep_data and reset:
        message = "--keep-data keeps the cluster, so it cannot be combined with --reset, which dismantles it."
        raise usage_error(message, "use only one of them")
    if reset and not (yes or (sys.stdin.isatty() and sys.stderr.isatty())):
        message = "--reset permanently removes every node in the topology from its cluster."
        raise usage_error(message, "add --yes if that is what you want")
    topology = None
    reset_nodes: tuple[str, ...] = ()
    if reset:
        access = connect.load_access(file, options)
        topology, deadline = access.topology, access.deadline
        reset_nodes = _reset(shell, file, access, yes=yes, flush=flush)
    elif str(file) == STDIN or not _is_missing(file):
        topology, deadline = connect.read_with_deadline(file, options)
    if topology is None:
        key, seconds = record_key_by_name(str(file)), options.timeout or _DEFAULT_TIMEOUT
    else:
        key, seconds = cluster_key(file, topology.all_nodes), deadline.remaining()
    stopped = stop(key, wait=min(_LOCK_SECONDS, seconds), save_timeout=seconds if keep_data else None)
    if stopped is None and topology is None:
        connect.set_hint_file(file)
        # This has to be an error: a stopped cluster leaves no record, so its name cannot be told from a typo.
        message = f"nothing to stop: {file} is neither a topology file nor the name of a spawned cluster."
        raise usage_error(message, "it may already be stopped; 'clusterboot ls' lists the spawned clusters")
    untouched = () if topology is None or reset or stopped else tuple(node.name for node in topology.nodes)
    stopped_nodes, exited = stopped or ((), ())
    result = DownResult(stopped_nodes, exited, reset_nodes, untouched, kept=keep_data and stopped is not None)
    shell.show(lambda: render.json.down(result), lambda page: render.text.down(page, result))
    return Exit.DONE


def _is_missing(file: Path) -> bool:
    """Return whether the file does not exist. Other errors are reported when it is read."""
    try:
        file.stat()
    except (OSError, ValueError) as error:
        return isinstance(error, FileNotFoundError | NotADirectoryError)
    return False


def _reset(shell: Shell, file: Path, access: connect.Access, *, yes: bool, flush: bool) -> tuple[str, ...]:
    """Reset live nodes and return their names. Without `yes`, ask first, and raise Refused if declined."""
    from clusterboot.core.reset import reset
    from clusterboot.core.up.final_result import set_marks
    from clusterboot.disk import records
    from clusterboot.disk.topology_file import display_name

    topology, deadline = access.topology, access.deadline

    async def work(*, confirmed: bool) -> int:
        with render.live.reporter(shell.console(stderr=True), quiet=shell.quiet) as report:
            async with connect.open_fleet(
                access, deadline.remaining(), on_exchange=shell.on_exchange
            ) as fleet:
                if confirmed and (recorded := records.lowered_settings(topology)):
                    records.forget_lowered_settings(topology, await set_marks(fleet, recorded))
                seconds = deadline.remaining()
                helper = access.helper(seconds, shell.log_file)
                try:
                    return await reset(
                        topology, fleet, report, helper, flush=flush, timeout=seconds, confirmed=confirmed
                    )
                finally:
                    shell.changed = report.phase is not None and report.phase.name == "down"

    if not yes:
        # Report any refusal before asking for confirmation.
        keys = run_async(work(confirmed=False))
        names = [node.name for node in topology.nodes]
        their = inflect("its", names)
        change = f"This removes {join_words(names)} ({display_name(file)}) from {their} cluster"
        if flush:
            change += f" and deletes all {their} data: {large_count(keys, 'key')} and any functions"
        if not render.page.confirm(shell.console(stderr=True), f"{change}. Continue?"):
            raise Refused.of("not-confirmed", "nothing was changed.")
        deadline.restart()
    run_async(work(confirmed=True))
    return topology.names


def complete_files(incomplete: str) -> list[str]:
    """Return the topology files that begin with `incomplete`. If none do, the shell offers all files."""
    directory = incomplete[: incomplete.rfind("/") + 1]
    with suppress(OSError):
        start = Path(directory or ".")
        files = islice(chain(start.glob("*.y*ml"), start.glob("[!.]*/*.y*ml")), _MAX_FILES)
        names = (f"{directory}{file.relative_to(start)}" for file in files if _has_nodes(file))
        return sorted(name for name in names if name.startswith(incomplete) and _SAFE_NAME.fullmatch(name))
    return []


def _has_nodes(file: Path) -> bool:
    with suppress(OSError):
        if file.is_file():
            with file.open("rb") as stream:
                return _NODES_KEY.search(stream.read(_HEAD_BYTES)) is not None
    return False


def complete_files_and_clusters(incomplete: str) -> list[str]:
    """Return the topology files and the names of spawned clusters that begin with `incomplete`."""
    from clusterboot.local.spawned import spawned_clusters

    completions = complete_files(incomplete)
    with suppress(ClusterbootError):
        names = (cluster.name for cluster in spawned_clusters()[0])
        completions += (name for name in names if name.startswith(incomplete) and _SAFE_NAME.fullmatch(name))
    return completions


def ls(shell: Shell) -> Exit:
    """List the spawned clusters, which of their servers are running, and where the logs are."""
    from clusterboot.core.results import ClusterRow, LsResult, ServerRow
    from clusterboot.local.spawned import spawned_clusters

    clusters, problems = spawned_clusters()
    rows = []
    for cluster in clusters:
        servers = tuple(
            ServerRow(str(node.endpoint), node.pid, node.running, str(node.log)) for node in cluster.nodes
        )
        version = next((node.version for node in cluster.nodes if node.version), None)
        file, logs = str(cluster.file), cluster.log_pattern
        rows.append(ClusterRow(cluster.name, file, version, servers, cluster.data_kept, logs))
    result = LsResult(tuple(rows), warnings=problems)
    shell.warn(result.warnings)
    shell.show(lambda: render.json.ls(result), lambda page: render.text.ls(page, result))
    return Exit.DONE
