"""`run`: start a throwaway cluster, run one command against it, and remove the cluster."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from clusterboot import render
from clusterboot.base.deadline import Deadline
from clusterboot.base.wording import join_words, os_error_text
from clusterboot.cli.app import command, flag, option
from clusterboot.cli.connect import ConnectOptions, read_with_deadline
from clusterboot.cli.parameters import argument, timeout_option
from clusterboot.cli.process import check_interrupted, run_async, set_output_timeout
from clusterboot.cli.shell import Shell
from clusterboot.errors import Interrupted, usage_error

if TYPE_CHECKING:
    from clusterboot.core.results import UpResult
    from clusterboot.testing.throwaway import ThrowawayCluster
    from clusterboot.topology import Topology


@command("clusterboot run -- pytest -q", "clusterboot run --replicas 0 -- printenv REDIS_URL")
def run(
    shell: Shell,
    file: Annotated[
        Path | None,
        argument(
            "Use the names, roles, slots, replicas, zones and servers from this file. Its addresses are "
            "replaced with free loopback ports, and its auth and TLS settings are ignored."
        ),
    ] = None,
    *,
    primaries: Annotated[int | None, option("--primaries", "Number of primaries. Default: 3.", "N")] = None,
    replicas: Annotated[int | None, option("--replicas", "Replicas per primary. Default: 1.", "N")] = None,
    server: Annotated[str | None, option("--server", "The server binary to start.", "PATH")] = None,
    settings: Annotated[
        list[str] | None, option("--set", "A setting for all servers; can be repeated.", "K=V")
    ] = None,
    tls: Annotated[bool, flag("--tls", "Use TLS, with new certificates.")] = False,
    auth: Annotated[bool, flag("--auth", "Require a random password.")] = False,
    password_env: Annotated[
        str | None, option("--password-env", "Require the password in this environment variable.", "NAME")
    ] = None,
    password_file: Annotated[
        Path | None, option("--password-file", "Require the password in this file.", "FILE")
    ] = None,
    tls_ca: Annotated[Path | None, option("--tls-ca", "Use TLS, with your own CA.", "FILE")] = None,
    tls_cert: Annotated[
        Path | None, option("--tls-cert", "The servers' certificate, from that CA.", "FILE")
    ] = None,
    tls_key: Annotated[Path | None, option("--tls-key", "The private key for --tls-cert.", "FILE")] = None,
    port: Annotated[
        int | None, option("--port", "Use consecutive ports. Default: any free ports.", "FIRST")
    ] = None,
    info: Annotated[
        Path | None, option("--info", "Write the node list to this file as JSON.", "FILE")
    ] = None,
    keep_logs: Annotated[
        Path | None, option("--keep-logs", "Copy the server logs to DIR if the run fails.", "DIR")
    ] = None,
    timeout: Annotated[
        float | None,
        timeout_option("Timeout for forming the cluster.", more=", and more for many nodes with TLS"),
    ] = None,
    user_command: Sequence[str] = (),
) -> int:
    """Run a command against a throwaway cluster.

    Give the command after '--'. The environment variables CLUSTERBOOT_NODES and REDIS_CLUSTER_NODES list the
    nodes (host:port,...), CLUSTERBOOT_URL and REDIS_URL hold a URL (redis://host:port), and
    CLUSTERBOOT_TOPOLOGY names the cluster's topology file. A password adds CLUSTERBOOT_PASSWORD, and TLS adds
    CLUSTERBOOT_TLS_CA, CLUSTERBOOT_TLS_CERT and CLUSTERBOOT_TLS_KEY.

    The cluster is removed afterward. 'run' exits with the command's exit status, or with 125 if clusterboot
    itself failed, 126 if the command cannot be executed, and 127 if it was not found.
    """
    from clusterboot.local import guardian_client
    from clusterboot.local.binary import find_server
    from clusterboot.local.guardian_client import EXIT_FAILED
    from clusterboot.local.settings import with_module_paths
    from clusterboot.testing.security import SecurityOptions
    from clusterboot.testing.throwaway import ThrowawayCluster, parse_settings, server_settings

    shell.ignore_env_default("output")
    if shell.json:
        shell.json = False  # so that this error is printed as text too
        error = usage_error("'run' has no JSON output because your command uses stdout.", "use --info FILE")
        shell.fail("run", error.problems)
        return EXIT_FAILED
    # Find the ignored signals now, before clusterboot installs its own signal handlers.
    ignored_signals = guardian_client.ignored_signals()

    def new_cluster() -> ThrowawayCluster:
        """Return the cluster that the options describe, without starting it. Raises UsageError."""
        topology = _cluster_shape(file, primaries=primaries, replicas=replicas, timeout=timeout)
        # A module path in the topology file is relative to that file. A module path from --set is relative to
        # the working directory.
        file_directories = [file.parent] if file else []
        file_settings = with_module_paths(topology.servers.config, file_directories)
        overrides = parse_settings(settings or ())
        merged = server_settings(file_settings, overrides)
        working_directory = Path()
        config = with_module_paths(merged, [working_directory])
        binary = find_server(server or topology.servers.command, option="--server PATH")
        security = SecurityOptions(
            tls=tls,
            auth=auth,
            password_env=password_env,
            password_file=password_file,
            tls_ca=tls_ca,
            tls_cert=tls_cert,
            tls_key=tls_key,
        )
        return ThrowawayCluster(
            topology,
            binary,
            settings=config,
            security=security,
            timeout=timeout,
            first_port=port,
            runs_command=True,
        )

    def work() -> int:
        if not user_command:
            raise usage_error("no command was given.", "put it after '--': clusterboot run -- pytest -q")
        guardian_client.find_command(user_command[0])  # raises if it cannot be run
        cluster = new_cluster()
        set_output_timeout(seconds_left=Deadline(cluster.seconds).remaining)
        with cluster:
            _note_ignored_security(shell, cluster)
            status = EXIT_FAILED  # an exception counts as a failed run for --keep-logs
            try:
                cluster.wait()
                result = run_async(_form_and_record(cluster, shell))
                set_output_timeout(None)  # the timeout covers only forming the cluster
                if info is not None:
                    _write_info(info, result, cluster)
                env = _command_environment(cluster)
                check_interrupted()
                status = guardian_client.execute(user_command, env, cluster.guardian, ignored_signals)
            finally:
                if status != 0 and keep_logs is not None:
                    _keep_logs(cluster, keep_logs)
            return status

    return shell.run_command("run", lambda: _report_start_failure(shell, work), error_status=EXIT_FAILED)


def _command_environment(cluster: ThrowawayCluster) -> dict[str, str]:
    """Return the environment for the user's command. It has nothing left of an outer `run`'s cluster."""
    from clusterboot.testing.throwaway import SECURITY_VARIABLES

    inherited = {name: value for name, value in os.environ.items() if name not in SECURITY_VARIABLES}
    return inherited | cluster.environment


async def _form_and_record(cluster: ThrowawayCluster, shell: Shell) -> UpResult:
    """Form the cluster, and describe it for the pytest fixtures."""
    from clusterboot.runner.access import Access
    from clusterboot.testing.run_record import write_record
    from clusterboot.testing.setup_keeper import SetupKeeper

    result = await cluster.form(shell.on_exchange)
    # Read the setups now, because the user's command may change them before pytest starts.
    keeper = SetupKeeper(cluster.real_topology.names)
    access = Access(cluster.real_topology, cluster.credentials, Deadline(cluster.seconds))
    await access.with_fleet(keeper.start, on_exchange=shell.on_exchange)
    write_record(cluster, keeper.original)
    return result


def _cluster_shape(
    file: Path | None, primaries: int | None, replicas: int | None, timeout: float | None
) -> Topology:
    """Return the file's topology, or else one built from the counts. `timeout` limits reading the file."""
    from clusterboot.testing.throwaway import new_topology

    if file is None:
        if primaries is None:
            primaries = 3
        if replicas is None:
            replicas = 1
        return new_topology(primaries, replicas)
    if primaries is not None or replicas is not None:
        message = "the topology file determines the number of nodes."
        raise usage_error(message, "omit --primaries and --replicas")
    topology, _deadline = read_with_deadline(file, ConnectOptions(timeout))
    return topology


def _note_ignored_security(shell: Shell, cluster: ThrowawayCluster) -> None:
    """Tell the user if the topology file asks for TLS or a password, but the cluster runs without it."""
    # `cluster.topology` has the file's settings. `cluster.tls` and `cluster.password` come from the options.
    ignored = []
    if cluster.topology.tls and not cluster.tls:
        ignored.append("tls")
    if any(node.auth for node in cluster.topology.nodes) and not cluster.password:
        ignored.append("auth")
    if ignored:
        options = join_words([f"--{key}" for key in ignored])
        shell.note(f"note: 'run' ignores the topology's {join_words(ignored)}; add {options} for its own")


def _report_start_failure(shell: Shell, work: Callable[[], int]) -> int:
    """Run `work`, and report the two special cases in which the user's command never starts.

    If the command cannot be executed, the exit status says why. If a signal arrives before the command
    starts, the message says so.
    """
    from clusterboot.local.guardian_client import CommandNotStarted

    try:
        return work()
    except CommandNotStarted as error:
        shell.fail("run", error.problems)
        return error.status
    except Interrupted as stopped:
        first = stopped.problems[0]
        signal_name = first.exit.name  # the exit status for a signal is named after that signal
        message = f"stopped by {signal_name} before the command started; all servers have been stopped."
        without_hint = first._replace(message=message).with_hint(None)
        raise Interrupted(without_hint) from stopped


def _keep_logs(cluster: ThrowawayCluster, directory: Path) -> None:
    """Copy the server logs. If that fails, print why, but do not change the outcome of the run."""
    from clusterboot.testing.kept_logs import copy_logs

    try:
        copy_logs(cluster, directory)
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
        mode = 0o600 if cluster.password else 0o666  # the URL contains the password
        temporary.touch(mode)
        temporary.write_text(render.json.dumps(document) + "\n")
        temporary.replace(file)
    except OSError as error:
        with suppress(OSError):
            temporary.unlink()
        message = f"--info {file} cannot be written: {os_error_text(error)}."
        raise usage_error(message, "name another file") from error
