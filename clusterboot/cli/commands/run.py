"""`run`: start a throwaway cluster, run one command against it, and remove the cluster."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from clusterboot import render
from clusterboot.base.deadline import Deadline
from clusterboot.base.wording import join_words, os_error_text
from clusterboot.cli.connect import ConnectOptions, read_with_deadline
from clusterboot.cli.process import check_interrupted, run_async, set_output_timeout
from clusterboot.cli.shell import Shell
from clusterboot.errors import Interrupted, OutOfTime, usage_error
from clusterboot.local import guardian_client
from clusterboot.local.binary import find_server
from clusterboot.local.guardian_client import EXIT_FAILED, CommandNotStarted
from clusterboot.local.settings import with_module_paths
from clusterboot.testing.throwaway import ThrowawayCluster, new_topology, parse_settings, server_settings

if TYPE_CHECKING:
    from clusterboot.core.results import UpResult
    from clusterboot.wire.traffic import OnExchange


class ClusterOptions(NamedTuple):
    """The options that describe the cluster. `settings` has the values of --set."""

    primaries: int | None = None
    replicas: int | None = None
    server: str | None = None
    settings: Sequence[str] = ()
    tls: bool = False
    auth: bool = False
    port: int | None = None


def run(
    shell: Shell,
    command: Sequence[str],
    file: Path | None,
    options: ClusterOptions,
    *,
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
        cluster = _new_cluster(file, options, timeout)
        seconds = timeout or max(60.0, len(cluster.topology.nodes))
        set_output_timeout(Deadline(seconds).remaining)
        with cluster:
            _note_ignored(shell, cluster)
            status = EXIT_FAILED
            try:
                result = _form(cluster, seconds, shell.on_exchange)
                set_output_timeout(None)
                if info is not None:
                    _write_info(info, result, cluster)
                env = {**os.environ, **cluster.environment}
                check_interrupted()
                status = guardian_client.execute(command, env, cluster.guardian, ignored)
            finally:
                if status != 0 and keep_logs is not None:
                    _keep_logs(cluster, keep_logs)
            return status

    return shell.run_command("run", lambda: _report_start_failure(shell, work), error_status=EXIT_FAILED)


def _new_cluster(file: Path | None, options: ClusterOptions, timeout: float | None) -> ThrowawayCluster:
    """Return the cluster that the options describe, without starting it. Raises UsageError."""
    primaries, replicas, server, lines, tls, auth, port = options
    if file is None:
        topology = new_topology(3 if primaries is None else primaries, 1 if replicas is None else replicas)
    elif primaries is None and replicas is None:
        topology, _ = read_with_deadline(file, ConnectOptions(timeout))
    else:
        message = "the topology file determines the number of nodes."
        raise usage_error(message, "omit --primaries and --replicas")
    in_file = with_module_paths(topology.servers.config, [file.parent] if file else [])
    settings = with_module_paths(server_settings(in_file, parse_settings(lines)), [Path()])
    binary = find_server(server or topology.servers.command, option="--server PATH")
    return ThrowawayCluster(
        topology, binary, settings, tls=tls, auth=auth, first_port=port, runs_command=True
    )


def _note_ignored(shell: Shell, cluster: ThrowawayCluster) -> None:
    """Tell the user if the cluster lacks the TLS or the password that the topology file has."""
    ignored = ["tls"] if cluster.topology.tls and not cluster.tls else []
    ignored += ["auth"] if any(node.auth for node in cluster.topology.nodes) and not cluster.auth else []
    if ignored:
        options = join_words([f"--{key}" for key in ignored])
        shell.note(f"note: 'run' ignores the topology's {join_words(ignored)}; add {options} for its own")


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


def _write_info(file: Path, result: UpResult, cluster: ThrowawayCluster) -> None:
    """Write the cluster's addresses atomically, because another program may be waiting for the file."""
    nodes = render.json.nodes(result.nodes, result.topology)
    document = {"schema": render.json.SCHEMA_VERSION, "url": cluster.url, "nodes": nodes}
    temporary = file.with_name(f".{file.name}.{os.getpid()}")
    try:
        temporary.touch(0o600 if cluster.password else 0o666)  # the URL contains the password
        temporary.write_text(render.json.dumps(document) + "\n")
        temporary.replace(file)
    except OSError as error:
        with suppress(OSError):
            temporary.unlink()
        message = f"--info {file} cannot be written: {os_error_text(error)}."
        raise usage_error(message, "name another file") from error
