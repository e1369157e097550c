"""The flags of each command. Commands import what they need when they are called."""
# ruff: noqa: B008 - typer reads options from the defaults of parameters

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Literal

import typer

from clusterboot.cli.app import app, command, flag, option, shell, shell_script
from clusterboot.cli.parameters import (
    ASK_PASS,
    PROGRESS_TIMEOUT,
    STRATEGY,
    TIMEOUT,
    WAIT,
    File,
    FileOrMember,
    FileOrName,
    Files,
    NamedFile,
    Strategy,
    any_path,
    argument,
    time_limit,
)
from clusterboot.commands.connect import ConnectOptions, default_file
from clusterboot.commands.explain import codes
from clusterboot.errors import usage_error


@command("clusterboot init", "clusterboot init orders.yaml 10.0.0.{1..6}:6379")
def init(
    words: list[str] | None = typer.Argument(
        None,
        metavar="FILE|HOST:PORT",
        help="The file to write, by default topology.yaml (- is stdout), and addresses of its nodes.",
        show_default=False,
    ),
    nodes: list[str] | None = option(
        "--nodes", "Addresses or ranges, such as 10.0.0.1:7001-7003; can be repeated.", "ADDRESS,..."
    ),
    local: int | None = option(
        "--local", "N nodes on this machine, which 'up --spawn' starts. Default: 6.", "N", least=1
    ),
    replicas: int | None = option(
        "--replicas", "Replicas per primary. Default: 1, with fewer than 6 nodes 0.", "N", least=0
    ),
    source: str | None = option("--from", "Describe the running cluster of this member.", "HOST:PORT"),
    username: str | None = option("--username", "The ACL user of the nodes.", "NAME"),
    password_env: str | None = option("--password-env", "The variable that holds the password.", "NAME"),
    password_file: Path | None = option("--password-file", "The file that holds the password.", "FILE"),
    ask_pass: bool = flag("--ask-pass", "With --from: prompt for the password."),
    tls: bool = flag("--tls", "Connect with TLS; implied by the next three."),
    tls_ca: Path | None = option("--tls-ca", "The CA of the nodes' certificates.", "FILE"),
    tls_cert: Path | None = option("--tls-cert", "The client certificate.", "FILE"),
    tls_key: Path | None = option("--tls-key", "The key of --tls-cert.", "FILE"),
    force: bool = flag("--force", "Overwrite an existing file."),
    timeout: float | None = TIMEOUT,
) -> int:
    """Write a topology file: a first one, or that of a live cluster."""
    from clusterboot.commands import init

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
def validate(topologies: Files = None) -> int:
    """Check topology files. Reports problems with line and column."""
    from clusterboot.commands import plan

    return plan.validate(shell, topologies or [default_file()])


@command("clusterboot plan topology.yaml")
def plan(
    topology: File = None,
    form: Literal["table", "json", "commands", "mermaid"] | None = option(
        "--format",
        "'commands' is a shell script of equivalent redis-cli commands, 'mermaid' a diagram for Markdown. "
        "Default: table.",
    ),
    strategy: Strategy | None = STRATEGY,
) -> int:
    """Print the plan for fresh nodes, without connecting."""
    from clusterboot.commands import plan

    return plan.plan(shell, topology or default_file(), form, strategy)


@command("clusterboot up topology.yaml --spawn", "clusterboot up topology.yaml --rebalance --dry-run")
def up(
    topology: File = None,
    dry_run: bool = flag("--dry-run", "Print the steps that are missing on the live nodes; change nothing."),
    exit_code: bool = flag(
        "--exit-code",
        "With --dry-run: exit with 6 if something is missing; with --rebalance also if slots would move.",
    ),
    strategy: Strategy | None = STRATEGY,
    meet_only: bool = flag("--meet-only", "Only join the nodes; assign no slots or replicas."),
    no_boost: bool = flag("--no-boost", "Do not lower the timers of fresh nodes; much slower."),
    spawn: bool = flag("--spawn", "First start a local server for each loopback node that does not answer."),
    rebalance: bool = flag(
        "--rebalance", "Then move slots as the file says, and let the members under 'retire' leave."
    ),
    take_over: list[str] | None = option(
        "--take-over",
        "With --rebalance: this node is off for good, and a replica takes its place; can be repeated.",
        "NODE",
    ),
    wait: float = WAIT,
    timeout: float | None = time_limit(
        "Time limit for the run.", more=", and --wait; with --rebalance only while nothing moves"
    ),
    ask_pass: bool = ASK_PASS,
) -> int:
    """Join the nodes into one cluster, and exit once it is usable. Safe to run again at any time."""
    from clusterboot.commands import up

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
    )


@command("clusterboot status topology.yaml", "clusterboot status 127.0.0.1:7001")
def status(
    topology: FileOrMember = None,
    watch: bool = flag("--watch", "Look again and again until Ctrl-C.", "-w"),
    interval: float | None = option(
        "--interval", "With --watch: the time between two looks. Default: 1.", "SECONDS", least=0.1
    ),
    wait: float = WAIT,
    timeout: float | None = time_limit(
        "Time limit for the run; with --watch, for each look.", more=", and --wait"
    ),
    username: str | None = option("--username", "With HOST:PORT: the ACL user of the nodes.", "NAME"),
    password_env: str | None = option(
        "--password-env", "With HOST:PORT: the variable that holds the password.", "NAME"
    ),
    ask_pass: bool = ASK_PASS,
) -> int:
    """Report whether the cluster is Ready, and every reason why not. Changes nothing."""
    from clusterboot.commands import status

    login, connect = status.Login(username, password_env), ConnectOptions(timeout, ask_pass, wait)
    file = topology or default_file()
    return status.status(shell, file, connect, login=login, watch=watch, interval=interval)


@command("clusterboot roll topology.yaml --dry-run -- docker restart redis-{port}")
def roll(
    context: typer.Context,
    topology: File = None,
    nodes: list[str] | None = option("--node", "Restart only this node; can be repeated.", "NAME"),
    since: str | None = option(
        "--since", "Leave out nodes that have started after this time, as the first run prints it.", "TIME"
    ),
    dry_run: bool = flag("--dry-run", "Print the steps; change nothing."),
    timeout: float | None = time_limit("Time limit for each wait while nothing moves; not for the command."),
    ask_pass: bool = ASK_PASS,
) -> int:
    """Restart or upgrade all nodes, one after the other. Clients go on meanwhile.

    The command follows two dashes and restarts one node. It runs here, without a shell, with {host}, {port},
    {name} and {zone} filled in, such as 'ssh {host} systemctl restart redis'.

    Replicas come first, and take the place of their primary before that is restarted. Without --node, nodes
    that have a newer version than others are skipped: after an interrupted upgrade, run the same command
    again.
    """
    file, connect = topology or default_file(), ConnectOptions(timeout, ask_pass)
    from clusterboot.commands import roll

    return roll.roll(shell, file, context.obj, connect, nodes=nodes or (), since=since, dry_run=dry_run)


@command(
    "clusterboot call topology.yaml -- CONFIG GET maxmemory",
    "clusterboot call topology.yaml --primaries -- DBSIZE",
)
def call(
    context: typer.Context,
    topology: File = None,
    primaries: bool = flag("--primaries", "Only to nodes that are primaries now."),
    replicas: bool = flag("--replicas", "Only to nodes that are replicas now."),
    nodes: list[str] | None = option("--node", "Only to this node; can be repeated.", "NAME"),
    timeout: float | None = TIMEOUT,
    ask_pass: bool = ASK_PASS,
) -> int:
    """Send one command to every node. Equal answers are shown once."""
    file, connect = topology or default_file(), ConnectOptions(timeout, ask_pass)
    from clusterboot.commands import call

    return call.call(
        shell, file, context.obj, connect, primaries=primaries, replicas=replicas, nodes=nodes or ()
    )


@command("clusterboot backup topology.yaml backups/monday")
def backup(
    topology: NamedFile,
    folder: Annotated[Path, argument("A new or empty folder.", any_path, "DIR")],
    timeout: float | None = PROGRESS_TIMEOUT,
    ask_pass: bool = ASK_PASS,
) -> int:
    """Save all keys into a folder, as one RDB file per shard."""
    from clusterboot.commands import backup

    return backup.backup(shell, topology, folder, ConnectOptions(timeout, ask_pass))


@command(
    "clusterboot restore backups/monday topology.yaml --dry-run",
    "clusterboot restore 10.0.0.9:6379 topology.yaml",
)
def restore(
    sources: Annotated[
        list[Path],
        argument(
            "A backup folder, RDB files, or a live server or cluster: HOST:PORT, or its topology file.",
            any_path,
            "SOURCE",
        ),
    ],
    topology: NamedFile,
    existing: Literal["keep", "replace"] | None = option(
        "--existing",
        "Allow a cluster that has keys: keep its keys, or replace those that the source has too.",
    ),
    server: str | None = option("--server", "The server program that reads the files.", "PATH"),
    dry_run: bool = flag("--dry-run", "Print what would be restored and whether it fits; change nothing."),
    timeout: float | None = PROGRESS_TIMEOUT,
    ask_pass: bool = ASK_PASS,
) -> int:
    """Copy keys from a backup or a live server into a cluster."""
    from clusterboot.commands import restore

    arguments = restore.Arguments(sources, topology, existing, server, dry_run)
    return restore.restore(shell, arguments, ConnectOptions(timeout, ask_pass))


@command("clusterboot down topology.yaml")
def down(
    topology: FileOrName = None,
    keep_data: bool = flag("--keep-data", "Save and keep the keys: 'up --spawn' goes on with them."),
    reset: bool = flag("--reset", "Reset live nodes to standalone nodes without slots. Asks before."),
    yes: bool = flag("--yes", "Confirm --reset; needed where nobody can be asked."),
    flush: bool = flag("--flush", "With --reset: also delete all keys and functions."),
    timeout: float | None = TIMEOUT,
    ask_pass: bool = ASK_PASS,
) -> int:
    """Stop what 'up --spawn' started, and delete its data.

    With --reset, reset live nodes to standalone nodes without slots.
    """
    if reset and topology is None:
        # The working directory alone must not decide which live cluster is taken apart.
        message = "--reset takes a live cluster apart, so it does not default to topology.yaml."
        raise usage_error(message, "name the file, as in: clusterboot down topology.yaml --reset")
    file = topology or default_file("name the file or a spawned cluster; 'clusterboot ls' lists them")
    connect = ConnectOptions(timeout, ask_pass)
    from clusterboot.commands import down

    return down.down(shell, file, connect, reset=reset, yes=yes, flush=flush, keep_data=keep_data)


@command("clusterboot ls")
def ls() -> int:
    """List what 'up --spawn' started, and whether it runs."""
    from clusterboot.commands import down

    return down.ls(shell)


@command("clusterboot explain connection-refused")
def explain(
    code: Annotated[
        str | None, argument("The code behind a message, in brackets. Without one: all codes.", codes, "CODE")
    ] = None,
) -> int:
    """Explain a message by its code: what it means, and what to do."""
    from clusterboot.commands import explain

    return explain.explain(shell, code)


@command("clusterboot schema > topology.schema.json")
def schema() -> int:
    """Print the JSON Schema of topology files, for editors.

    Editors with the YAML language server check a topology file that begins with this line:

    \b
      # yaml-language-server: $schema=topology.schema.json

    They read the schema beside it, which the command below writes.
    """
    from clusterboot.commands import plan

    return plan.schema()


@command(
    'eval "$(clusterboot completion bash)"',
    "clusterboot completion fish > ~/.config/fish/completions/clusterboot.fish",
)
def completion(
    name: Annotated[Literal["bash", "zsh", "fish"], typer.Argument(metavar="SHELL", help="The shell.")],
) -> int:
    """Print the script with which a shell completes commands.

    It completes commands, options, topology files, names of spawned clusters and problem codes. For bash, add
    the first line below to ~/.bashrc; for zsh, the same with 'zsh' to ~/.zshrc, after compinit. For fish, run
    the second one; the folder has to exist.
    """
    return shell_script(name)


@command("clusterboot run -- pytest -q", "clusterboot run --replicas 0 -- printenv REDIS_URL")
def run(
    context: typer.Context,
    topology: Annotated[
        Path | None,
        argument(
            "Take names, roles, slots, replicas, zones and servers from this file; free loopback ports "
            "replace its addresses, and auth and TLS are left out."
        ),
    ] = None,
    primaries: int | None = option("--primaries", "Number of primaries. Default: 3.", "N"),
    replicas: int | None = option("--replicas", "Replicas per primary. Default: 1.", "N"),
    server: str | None = option("--server", "The server to start.", "PATH"),
    settings: list[str] | None = option("--set", "A setting of all servers; can be repeated.", "K=V"),
    info: Path | None = option("--info", "Write the nodes to this file as JSON.", "FILE"),
    keep_logs: Path | None = option("--keep-logs", "Copy the servers' logs there if the run fails.", "DIR"),
    timeout: float | None = time_limit("Time limit for forming the cluster."),
) -> int:
    """Run a command with a cluster that is removed afterwards.

    The command follows two dashes. It finds the cluster in CLUSTERBOOT_NODES and REDIS_CLUSTER_NODES
    (host:port,...) and in CLUSTERBOOT_URL and REDIS_URL (redis://host:port). 'run' exits with the status of
    the command; 125 means that clusterboot itself failed, 126 that the command cannot be executed, 127 that
    it was not found.
    """
    from clusterboot.commands import run

    return run.run(
        shell,
        context.obj,
        topology,
        primaries=primaries,
        replicas=replicas,
        server=server,
        settings=settings or (),
        info=info,
        keep_logs=keep_logs,
        timeout=timeout,
    )


COMMANDS = {info.callback.__name__: info for info in app.registered_commands if info.callback}
