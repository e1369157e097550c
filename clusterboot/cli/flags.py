"""The options of the commands that manage a cluster. A command imports its modules only when it is called."""
# ruff: noqa: B008 - typer reads options from the defaults of parameters

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Literal

import typer

from clusterboot.cli import parameters
from clusterboot.cli.app import app, command, flag, option, print_completion_script, shell
from clusterboot.cli.commands.explain import complete_codes
from clusterboot.cli.connect import ConnectOptions, default_file
from clusterboot.cli.parameters import argument, timeout_option
from clusterboot.errors import usage_error

# `transfer_flags` imports the app from here, so that these commands are registered first.
__all__ = ["app"]


@command("clusterboot init", "clusterboot init orders.yaml 10.0.0.{1..6}:6379")
def init(
    words: list[str] | None = typer.Argument(
        None,
        metavar="FILE|HOST:PORT",
        help="The file to write (default: topology.yaml; '-' for stdout), and the node addresses.",
        show_default=False,
    ),
    nodes: list[str] | None = option(
        "--nodes", "Addresses or ranges, such as 10.0.0.1:7001-7003; can be repeated.", "ADDRESS,..."
    ),
    local: int | None = option(
        "--local", "Use N nodes on this machine, for 'up --spawn'. Default: 6.", "N", minimum=1
    ),
    replicas: int | None = option(
        "--replicas", "Replicas per primary. Default: 1, or 0 with fewer than 6 nodes.", "N", minimum=0
    ),
    source: str | None = option("--from", "Describe the live cluster this node belongs to.", "HOST:PORT"),
    username: str | None = option("--username", "The ACL user to log in as.", "NAME"),
    password_env: str | None = option(
        "--password-env", "Environment variable that holds the password.", "NAME"
    ),
    password_file: Path | None = option("--password-file", "File that holds the password.", "FILE"),
    ask_pass: bool = flag("--ask-pass", "With --from: prompt for the password."),
    tls: bool = flag("--tls", "Connect with TLS; implied by any --tls-* option."),
    tls_ca: Path | None = option("--tls-ca", "The CA that issued the nodes' certificates.", "FILE"),
    tls_cert: Path | None = option("--tls-cert", "The client certificate.", "FILE"),
    tls_key: Path | None = option("--tls-key", "The private key for --tls-cert.", "FILE"),
    force: bool = flag("--force", "Overwrite an existing file."),
    timeout: float | None = parameters.TIMEOUT,
) -> int:
    """Write a topology file, from scratch or from a live cluster."""
    from clusterboot.cli.commands import init

    return init.init(
        shell,
        words or (),
        ConnectOptions(timeout, ask_pass),
        init.SecurityOptions(username, password_env, password_file, tls, tls_ca, tls_cert, tls_key),
        nodes=nodes or (),
        local=local,
        replicas=replicas,
        source=source,
        force=force,
    )


@command("clusterboot validate topology.yaml")
def validate(topologies: parameters.Files = None) -> int:
    """Check topology files. Problems are reported with line and column."""
    from clusterboot.cli.commands import plan

    return plan.validate(shell, topologies or [default_file()])


@command("clusterboot plan topology.yaml")
def plan(
    topology: parameters.File = None,
    form: Literal["table", "json", "commands", "mermaid"] | None = option(
        "--format",
        "'commands' prints an equivalent redis-cli shell script. 'mermaid' prints a diagram for Markdown. "
        "Default: table.",
    ),
    strategy: parameters.Strategy | None = parameters.STRATEGY,
) -> int:
    """Print the plan for fresh nodes, without connecting."""
    from clusterboot.cli.commands import plan

    return plan.plan(shell, topology or default_file(), form, strategy)


@command("clusterboot up topology.yaml --spawn", "clusterboot up topology.yaml --rebalance --dry-run")
def up(
    context: typer.Context,
    topology: parameters.File = None,
    dry_run: bool = flag("--dry-run", "Print the steps that the live nodes still need; change nothing."),
    exit_code: bool = flag(
        "--exit-code",
        "With --dry-run: exit with status 6 if changes are needed. "
        "With --rebalance, that includes slot moves.",
    ),
    strategy: parameters.Strategy | None = parameters.STRATEGY,
    meet_only: bool = flag("--meet-only", "Only join the nodes; assign no slots or replicas."),
    no_boost: bool = flag("--no-boost", "Do not lower the timers on fresh nodes; joining is much slower."),
    spawn: bool = flag("--spawn", "First start a local server for each loopback node that does not answer."),
    rebalance: bool = flag(
        "--rebalance", "Also move slots to match the topology, and remove the nodes under 'retire'."
    ),
    take_over: list[str] | None = option(
        "--take-over",
        "With --rebalance: treat this node as permanently lost, and promote its replica; can be repeated.",
        "NODE",
    ),
    wait: float = parameters.WAIT,
    timeout: float | None = timeout_option(
        "Timeout for the run.",
        more=", plus --wait. With --rebalance, the default timeout restarts whenever there is progress",
    ),
    ask_pass: bool = parameters.ASK_PASS,
) -> int:
    """Join the nodes into a cluster, and exit once it is usable. Safe to rerun at any time.

    With --rebalance, give a command that stops a retired server after TOPOLOGY and '--', such as 'ssh {host}
    systemctl stop redis'. It runs on this machine, without a shell, with {host}, {port} and {name} filled in.
    """
    from clusterboot.cli.commands import up

    return up.up(
        shell,
        topology or default_file(),
        ConnectOptions(timeout, ask_pass, wait),
        dry_run=dry_run,
        exit_code=exit_code,
        strategy=strategy,
        mesh_only=meet_only,
        boost=not no_boost,
        spawn=spawn,
        rebalance=rebalance,
        take_over=tuple(take_over or ()),
        stop_command=context.obj,
    )


@command("clusterboot status topology.yaml", "clusterboot status 127.0.0.1:7001")
def status(
    topology: parameters.FileOrMember = None,
    watch: bool = flag("--watch", "Keep checking until you press Ctrl-C.", "-w"),
    interval: float | None = option(
        "--interval", "With --watch: the time between checks. Default: 1.", "SECONDS", minimum=0.1
    ),
    strict: bool = flag("--strict", "Exit with status 6 if the cluster is Ready but has warnings."),
    wait: float = parameters.WAIT,
    timeout: float | None = timeout_option(
        "Timeout for the run or, with --watch, for each check.", more=", plus --wait"
    ),
    username: str | None = parameters.USERNAME,
    password_env: str | None = parameters.PASSWORD_ENV,
    ask_pass: bool = parameters.ASK_PASS,
) -> int:
    """Report whether the cluster is Ready and, if not, why. Lists every reason and changes nothing."""
    from clusterboot.cli.commands import status
    from clusterboot.cli.node_arguments import Login

    login, connect = Login(username, password_env), ConnectOptions(timeout, ask_pass, wait)
    file = topology or default_file()
    return status.status(shell, file, connect, login=login, watch=watch, interval=interval, strict=strict)


@command("clusterboot roll topology.yaml --dry-run -- docker restart redis-{port}")
def roll(
    context: typer.Context,
    topology: parameters.File = None,
    nodes: list[str] | None = option("--node", "Restart only this node; can be repeated.", "NAME"),
    since: str | None = option(
        "--since", "Skip nodes that started after this time. The first run prints the value to use.", "TIME"
    ),
    dry_run: bool = flag("--dry-run", "Print the steps; change nothing."),
    timeout: float | None = timeout_option(
        "How long to wait without progress. Your command has no time limit."
    ),
    ask_pass: bool = parameters.ASK_PASS,
) -> int:
    """Restart or upgrade all nodes, one at a time. The cluster keeps serving clients.

    After '--', give the command that restarts one node, such as 'ssh {host} systemctl restart redis'. It runs
    on this machine, without a shell, with {host}, {port}, {name} and {zone} filled in.

    Replicas restart first. A replica then takes over from each primary before that primary restarts. Without
    --node, nodes that run a newer version than the rest are skipped, so you can resume an interrupted upgrade
    by rerunning the same command.
    """
    file, connect = topology or default_file(), ConnectOptions(timeout, ask_pass)
    from clusterboot.cli.commands import roll

    return roll.roll(shell, file, context.obj, connect, nodes=nodes or (), since=since, dry_run=dry_run)


@command(
    "clusterboot call topology.yaml -- CONFIG GET maxmemory",
    "clusterboot call topology.yaml --primaries -- DBSIZE",
)
def call(
    context: typer.Context,
    topology: parameters.File = None,
    primaries: bool = flag("--primaries", "Send only to the current primaries."),
    replicas: bool = flag("--replicas", "Send only to the current replicas."),
    nodes: list[str] | None = option("--node", "Send only to this node; can be repeated.", "NAME"),
    timeout: float | None = parameters.TIMEOUT,
    ask_pass: bool = parameters.ASK_PASS,
) -> int:
    """Send one command to every node. Identical replies are shown once."""
    file, connect = topology or default_file(), ConnectOptions(timeout, ask_pass)
    from clusterboot.cli.commands import call

    return call.call(
        shell, file, context.obj, connect, primaries=primaries, replicas=replicas, nodes=nodes or ()
    )


@command("clusterboot down topology.yaml")
def down(
    topology: parameters.FileOrName = None,
    keep_data: bool = flag("--keep-data", "Save and keep the keys for the next 'up --spawn'."),
    reset: bool = flag("--reset", "Reset live nodes: no slots, in no cluster. Asks for confirmation."),
    yes: bool = flag("--yes", "Confirm --reset without a prompt; required if there is no terminal."),
    flush: bool = flag("--flush", "With --reset: also delete all keys and functions."),
    timeout: float | None = parameters.TIMEOUT,
    ask_pass: bool = parameters.ASK_PASS,
) -> int:
    """Stop servers started by 'up --spawn', and delete their data.

    With --reset, reset live nodes, so that they are in no cluster.
    """
    if reset and topology is None:
        # The working directory alone must not decide which live cluster is dismantled.
        message = "--reset dismantles a live cluster, so it does not default to topology.yaml."
        raise usage_error(message, "name the file, as in: clusterboot down topology.yaml --reset")
    file = topology or default_file("name a topology file, or a spawned cluster from 'clusterboot ls'")
    connect = ConnectOptions(timeout, ask_pass)
    from clusterboot.cli.commands import down

    return down.down(shell, file, connect, reset=reset, yes=yes, flush=flush, keep_data=keep_data)


@command("clusterboot ls")
def ls() -> int:
    """List the clusters started by 'up --spawn', and their state."""
    from clusterboot.cli.commands import down

    return down.ls(shell)


@command("clusterboot explain connection-refused")
def explain(
    code: Annotated[
        str | None,
        argument("The code in brackets after a message. Omit it to list all codes.", complete_codes, "CODE"),
    ] = None,
) -> int:
    """Explain what a message code means, and what to do about it."""
    from clusterboot.cli.commands import explain

    return explain.explain(shell, code)


@command("clusterboot schema > topology.schema.json")
def schema() -> int:
    """Print the JSON Schema for topology files, for use in editors.

    Editors that use the YAML language server validate a topology file that starts with this line:

    \b
      # yaml-language-server: $schema=topology.schema.json

    They look for the schema next to the topology file. The example below writes it.
    """
    from clusterboot.cli.commands import plan

    return plan.schema()


@command(
    'eval "$(clusterboot completion bash)"',
    "clusterboot completion fish > ~/.config/fish/completions/clusterboot.fish",
)
def completion(
    name: Annotated[Literal["bash", "zsh", "fish"], typer.Argument(metavar="SHELL", help="The shell.")],
) -> int:
    """Print a shell completion script.

    The script completes commands, options, topology files, spawned cluster names and problem codes. For bash,
    add the first example below to ~/.bashrc. For zsh, add it to ~/.zshrc after compinit, with 'zsh' in place
    of 'bash'. For fish, run the second example; the directory must already exist.
    """
    return print_completion_script(name)
