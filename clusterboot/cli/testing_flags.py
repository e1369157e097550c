"""The options of `run` and `fault`, the commands for test clusters. See also `flags`."""
# ruff: noqa: B008 - typer reads options from the defaults of parameters

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from clusterboot.cli import parameters
from clusterboot.cli.app import command, flag, option, shell
from clusterboot.cli.connect import ConnectOptions
from clusterboot.cli.parameters import any_path, argument, timeout_option
from clusterboot.cli.transfer_flags import app

# Importing the app from here makes sure that all commands are registered, in the order of --help.
__all__ = ["app"]


@command("clusterboot run -- pytest -q", "clusterboot run --replicas 0 -- printenv REDIS_URL")
def run(
    context: typer.Context,
    topology: Annotated[
        Path | None,
        argument(
            "Use the names, roles, slots, replicas, zones and servers from this file. Its addresses are "
            "replaced with free loopback ports, and its auth and TLS settings are ignored."
        ),
    ] = None,
    primaries: int | None = option("--primaries", "Number of primaries. Default: 3.", "N"),
    replicas: int | None = option("--replicas", "Replicas per primary. Default: 1.", "N"),
    server: str | None = option("--server", "The server binary to start.", "PATH"),
    settings: list[str] | None = option("--set", "A setting for all servers; can be repeated.", "K=V"),
    tls: bool = flag("--tls", "Use TLS, with new certificates."),
    auth: bool = flag("--auth", "Require a random password."),
    port: int | None = option("--port", "Use consecutive ports. Default: any free ports.", "FIRST"),
    info: Path | None = option("--info", "Write the node list to this file as JSON.", "FILE"),
    keep_logs: Path | None = option("--keep-logs", "Copy the server logs to DIR if the run fails.", "DIR"),
    timeout: float | None = timeout_option("Timeout for forming the cluster."),
) -> int:
    """Run a command against a throwaway cluster.

    Give the command after '--'. The environment variables CLUSTERBOOT_NODES and REDIS_CLUSTER_NODES list the
    nodes (host:port,...), CLUSTERBOOT_URL and REDIS_URL hold a URL (redis://host:port), and
    CLUSTERBOOT_TOPOLOGY names the cluster's topology file. --auth adds CLUSTERBOOT_PASSWORD, and --tls adds
    CLUSTERBOOT_TLS_CA, CLUSTERBOOT_TLS_CERT and CLUSTERBOOT_TLS_KEY.

    The cluster is removed afterward. 'run' exits with the command's exit status, or with 125 if clusterboot
    itself failed, 126 if the command cannot be executed, and 127 if it was not found.
    """
    from clusterboot.cli.commands import run

    options = run.ClusterOptions(primaries, replicas, server, settings or (), tls, auth, port)
    return run.run(shell, context.obj, topology, options, info=info, keep_logs=keep_logs, timeout=timeout)


@command("clusterboot fault failover order:1", "clusterboot fault heal topology.yaml")
def fault(
    verb: Annotated[str, argument("One of the verbs above.", any_path, "VERB")],
    subject: Annotated[
        str | None, argument("A key, or a node's name or address.", any_path, "KEY|NODE")
    ] = None,
    file: Annotated[
        str | None, argument("Default: $CLUSTERBOOT_TOPOLOGY, which 'run' sets, or else topology.yaml.")
    ] = None,
    to: str | None = option(
        "--to", "With move or half-move: the target. Default: any other primary.", "NODE"
    ),
    timeout: float | None = parameters.TIMEOUT,
) -> int:
    """Break a test cluster on purpose, or heal it.

    Works only on servers that 'run' or 'up --spawn' started. Each verb exits once its effect is complete.

    \b
      failover KEY    a replica takes over its shard; prints that replica
      move KEY        moves its slot, so clients get MOVED; prints the target
      half-move KEY   moves only the key, so clients get ASK; prints the target
      kill NODE       kills the server
      restart NODE    starts it again, after killing it if it runs
      pause NODE      suspends the server, so that clients hang
      resume NODE     lets it continue
      heal            all servers run, no slot is open, the cluster is Ready
      primary-of KEY  prints the key's primary; waits if it is being replaced
    """
    from clusterboot.cli.commands import fault

    words = [word for word in (verb, subject, file) if word is not None]
    return fault.fault(shell, words, to, ConnectOptions(timeout))
