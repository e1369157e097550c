"""`run`: start a throwaway cluster, run one command against it, and remove the cluster."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from clusterboot import render
from clusterboot.base.deadline import Deadline
from clusterboot.base.wording import os_error_text
from clusterboot.commands.connect import ConnectOptions, read_with_deadline
from clusterboot.commands.process import check_interrupted, run_async, set_output_timeout
from clusterboot.commands.shell import Shell
from clusterboot.errors import Interrupted, OutOfTime, usage_error
from clusterboot.local import guardian_client
from clusterboot.local.binary import find_server
from clusterboot.local.guardian_client import EXIT_FAILED, CommandNotStarted
from clusterboot.throwaway.cluster import ThrowawayCluster, new_topology, server_settings

if TYPE_CHECKING:
    from clusterboot.results import UpResult
    from clusterboot.wire.traffic import OnExchange


def run(
    shell: Shell,
    command: Sequence[str],
    file: Path | None = None,
    *,
    primaries: int | None = None,
    replicas: int | None = None,
    server: str | None = None,
    settings: Sequence[str] = (),
    info: Path | None = None,
    keep_logs: Path | None = None,
    timeout: float | None = None,
) -> int:
    """Run a command against a throwaway cluster, and return the exit status of `run`.

    This is the command's own status, or 128 + n if signal n killed the command or arrived before it started.
    It is 126 if the command cannot be executed, 127 if it was not found, and 125 if clusterboot failed.
    """
    shell.ignore_env_default("output")
    if shell.json:
        shell.json = False
        refused = usage_error("'run' has no JSON output because your command uses stdout.", "use --info FILE")
        shell.fail("run", refused.problems)
        return EXIT_FAILED
    # Read this before clusterboot installs its own handlers.
    ignored = guardian_client.ignored_signals()

    def work() -> int:
        if not command:
            raise usage_error("no command was given.", "put it after '--': clusterboot run -- pytest -q")
        guardian_client.find_command(command[0])
        if file is None:
            shape = 3 if primaries is None else primaries, 1 if replicas is None else replicas
            topology = new_topology(*shape)
        elif primaries is None and replicas is None:
            topology, _ = read_with_deadline(file, ConnectOptions(timeout))
        else:
            message = "the topology file determines the number of nodes."
            raise usage_error(message, "omit --primaries and --replicas")
        server_config = server_settings(topology, settings)
        binary = find_server(server or topology.servers.command, option="--server PATH")
        seconds = timeout or max(60.0, len(topology.nodes))
        set_output_timeout(Deadline(seconds).remaining)
        with ThrowawayCluster(topology, binary, server_config, runs_command=True) as cluster:
            status = EXIT_FAILED
            try:
                result = _form(cluster, seconds, shell.on_exchange)
                set_output_timeout(None)
                if info is not None:
                    _write_info(info, result, cluster.url)
                env = {**os.environ, **cluster.environment}
                check_interrupted()
                status = guardian_client.execute(command, env, cluster.guardian, ignored)
            finally:
                if status != 0 and keep_logs is not None:
                    _keep_logs(cluster, keep_logs)
            return status

    return shell.run_command("run", lambda: _report_start_failure(shell, work), error_status=EXIT_FAILED)


def _report_start_failure(shell: Shell, work: Callable[[], int]) -> int:
    """Run `work`. If the user's command never starts, give that failure its own status or message."""
    try:
        return work()
    except CommandNotStarted as error:
        shell.fail("run", error.problems)
        return error.status
    except Interrupted as stopped:
        first = stopped.problems[0]
        message = f"stopped by {first.exit.name} before the command started; all servers have been stopped."
        raise Interrupted(first._replace(message=message).with_hint(None)) from stopped


def _form(cluster: ThrowawayCluster, timeout: float, on_exchange: OnExchange | None) -> UpResult:
    """Form the cluster. On timeout, replace the hint to rerun `up`, because the servers will be gone."""
    cluster.wait(timeout)
    try:
        return run_async(cluster.form(timeout, on_exchange))
    except OutOfTime as error:
        first, *reasons = error.problems
        raise OutOfTime(first.with_hint("allow more time with --timeout"), *reasons) from error


def _keep_logs(cluster: ThrowawayCluster, directory: Path) -> None:
    """Copy the server logs. If that fails, print why, but do not change the outcome of the run."""
    try:
        cluster.copy_logs(directory)
        outcome = f"the server logs are in {directory}"
    except OSError as error:
        outcome = f"the logs cannot be written to {directory}: {os_error_text(error)}"
    print(f"clusterboot: {outcome}", file=sys.stderr)


def _write_info(file: Path, result: UpResult, url: str) -> None:
    """Write the cluster's addresses atomically, because another program may be waiting for the file."""
    nodes = render.json.nodes(result.nodes, result.topology)
    document = {"schema": render.json.SCHEMA_VERSION, "url": url, "nodes": nodes}
    temporary = file.with_name(f".{file.name}.{os.getpid()}")
    try:
        temporary.write_text(render.json.dumps(document) + "\n")
        temporary.replace(file)
    except OSError as error:
        with suppress(OSError):
            temporary.unlink()
        message = f"--info {file} cannot be written: {os_error_text(error)}."
        raise usage_error(message, "name another file") from error
