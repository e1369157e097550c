"""`init`: write a topology file, from scratch or from a live cluster."""

from __future__ import annotations

import os
import shlex
from collections.abc import Sequence, Set
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, NamedTuple

import typer

from clusterboot import render
from clusterboot.base.addresses import Endpoint
from clusterboot.base.wording import join_words
from clusterboot.cli import parameters
from clusterboot.cli.app import command, flag, option
from clusterboot.cli.connect import DEFAULT_FILE, ConnectOptions, read_node_access
from clusterboot.cli.process import run_async, write_stdout
from clusterboot.cli.shell import Shell
from clusterboot.errors import Exit, Problem, UsageError, usage_error, warning
from clusterboot.render.words import set_hint_file
from clusterboot.runner.file_or_address import is_address

if TYPE_CHECKING:
    from clusterboot.topology import Auth, Node, Tls, Topology
    from clusterboot.wire.client import Fleet
    from clusterboot.wire.traffic import OnExchange

_FIRST_LOCAL_PORT = 7001
_LAST_PORT = 55535  # a higher client port leaves no room for the bus port
# A password from --ask-pass is not saved. The topology file names this environment variable instead.
_AUTH_VARIABLE = "REDIS_PASSWORD"
_HINT_BY_CODE = {
    "auth-required": "add --password-env, --password-file or --ask-pass; if the default user is off, also "
    "--username",
    "no-password": "set it, or switch to another option: --password-env, --password-file or --ask-pass",
    "connection-lost": "check the port: bus ports close connections, and so do TLS ports without --tls. Also "
    "check any proxy or sidecar in front of the server",
    "not-redis": "check the host and port; add --tls if the server requires TLS",
    "tls-file": "check the path",
    "tls-not-spoken": "omit --tls, or use the server's tls-port",
    "tls-client-certificate": "add --tls-cert and --tls-key; the server must trust the certificate's CA",
    "tls-unknown-ca": "add --tls-ca with the CA that issued the nodes' certificates",
    "tls-wrong-name": "use a hostname or address that is listed in the certificate",
}


class _Security(NamedTuple):
    """How to connect to the nodes, as written in the topology file."""

    auth: Auth | None
    tls: Tls | None


@command("clusterboot init", "clusterboot init orders.yaml 10.0.0.{1..6}:6379")
def init(
    shell: Shell,
    words: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="FILE|HOST:PORT",
            help="The file to write (default: topology.yaml; '-' for stdout), and the node addresses.",
            show_default=False,
        ),
    ] = None,
    *,
    nodes: Annotated[
        list[str] | None,
        option("--nodes", "Addresses or ranges, such as 10.0.0.1:7001-7003; can be repeated.", "ADDRESS,..."),
    ] = None,
    local: Annotated[
        int | None,
        option("--local", "Use N nodes on this machine, for 'up --spawn'. Default: 6.", "N", minimum=1),
    ] = None,
    replicas: Annotated[
        int | None,
        option(
            "--replicas", "Replicas per primary. Default: 1, or 0 with fewer than 6 nodes.", "N", minimum=0
        ),
    ] = None,
    source: Annotated[
        str | None, option("--from", "Describe the live cluster this node belongs to.", "HOST:PORT")
    ] = None,
    username: Annotated[str | None, option("--username", "The ACL user to log in as.", "NAME")] = None,
    password_env: Annotated[
        str | None, option("--password-env", "Environment variable that holds the password.", "NAME")
    ] = None,
    password_file: Annotated[
        Path | None, option("--password-file", "File that holds the password.", "FILE")
    ] = None,
    ask_pass: Annotated[bool, flag("--ask-pass", "With --from: prompt for the password.")] = False,
    tls: Annotated[bool, flag("--tls", "Connect with TLS; implied by any --tls-* option.")] = False,
    tls_ca: Annotated[
        Path | None, option("--tls-ca", "The CA that issued the nodes' certificates.", "FILE")
    ] = None,
    tls_cert: Annotated[Path | None, option("--tls-cert", "The client certificate.", "FILE")] = None,
    tls_key: Annotated[Path | None, option("--tls-key", "The private key for --tls-cert.", "FILE")] = None,
    force: Annotated[bool, flag("--force", "Overwrite an existing file.")] = False,
    timeout: parameters.Timeout = None,
) -> Exit:
    """Write a topology file, from scratch or from a live cluster."""
    from clusterboot.cli.node_arguments import load_generated
    from clusterboot.core.plan.crowding import with_crowding_warnings
    from clusterboot.core.plan.placement import place_nodes
    from clusterboot.core.results import InitResult
    from clusterboot.disk import topology_file
    from clusterboot.topology import Auth, Tls

    file, addresses = _file_and_nodes(words or ())
    if source is not None and addresses:
        raise _one_address_error(source)
    is_given = {
        "--from": source is not None,
        "--nodes": bool(nodes),
        # Node arguments do not conflict with --nodes. They are added to its list.
        "node arguments": bool(addresses) and not nodes,
        "--local": local is not None,
        "--replicas": replicas is not None,
        "--username": username is not None,
        "--ask-pass": ask_pass,
        "--password-env": password_env is not None,
        "--password-file": password_file is not None,
    }
    _check_options({name for name, given in is_given.items() if given})
    to_stdout = str(file) == topology_file.STDIN  # '-' means stdout here, because the file is written
    if not (to_stdout or force):
        topology_file.refuse_existing(file)
    file_label = "<stdout>" if to_stdout else str(file)
    relative = partial(_relative_to, file.parent)
    auth = Auth(username, password_env=password_env, password_file=relative(password_file))
    tls_files = Tls(ca=relative(tls_ca), cert=relative(tls_cert), key=relative(tls_key))
    uses_auth = bool(username or password_env or password_file)
    uses_tls = bool(tls or tls_ca or tls_cert or tls_key)
    security = _Security(auth=auth if uses_auth else None, tls=tls_files if uses_tls else None)
    if source is None:
        option_label = "--nodes: " if nodes else ""
        named_nodes = (nodes or []) + addresses
        local_count = local or 6
        text = _new_text(
            named_nodes, option_label, local_count=local_count, replicas=replicas, security=security
        )
        topology = load_generated(text, file_label, option=option_label)
        placement = with_crowding_warnings(topology, place_nodes(topology))
        warnings = (*placement.warnings, *topology.warnings)
        if password_env is not None:
            warnings += _missing_password_warnings(topology)
        # Suggest --spawn only for the default local nodes, without TLS. Nodes that the user has named are
        # usually running already.
        can_spawn = not named_nodes and topology.tls is None
        next_step = "up --spawn" if can_spawn else "up"
    else:
        options = ConnectOptions(timeout, ask_pass)
        text, warnings = _describe_cluster(source, file_label, security, options, shell.on_exchange)
        topology = load_generated(text, file_label, option="--from: ")
        placement = place_nodes(topology)
        warnings += topology.warnings
        next_step = "status"
    written_file = None
    if not to_stdout:
        topology_file.write(file, text, replace=force)
        written_file = str(file)
        set_hint_file(file)
    next_command = f"clusterboot {next_step} {shlex.quote(str(file))}"
    result = InitResult(
        file=written_file,
        text=text,
        topology=topology,
        placement=placement,
        next_command=next_command,
        warnings=warnings,
    )
    shell.warn(result.warnings)
    if to_stdout and not shell.json:
        write_stdout(text)
    else:
        shell.show(
            document=lambda: render.json.init(result), text=lambda page: render.text.init(page, result)
        )
    return Exit.DONE


def _relative_to(directory: Path, path: Path | None) -> Path | None:
    """Return `path` relative to `directory`. An absolute path, or None, is returned unchanged."""
    if path is None or path.is_absolute():
        return path
    return Path(os.path.relpath(path.absolute(), os.path.realpath(directory)))


def _file_and_nodes(words: Sequence[str]) -> tuple[Path, list[str]]:
    """Split `words` into the file, which has a default, and the node addresses.

    The words may come in any order. The addresses may be a shell's expansion of 10.0.0.{1..6}:6379.
    """
    from clusterboot.disk.topology_file import STDIN

    addresses = [word for word in words if is_address(word)]
    files = [word for word in words if not is_address(word)]
    if len(files) > 1:
        message = f"'init' writes one file, but {len(files)} were given: {join_words(files)}."
        raise usage_error(message, "give each node as HOST:PORT")
    file = Path(files[0]) if files else DEFAULT_FILE
    is_clearly_a_file = str(file) == STDIN or file.suffix in (".yaml", ".yml")
    if addresses and not is_clearly_a_file:
        message = f"{file} is neither HOST:PORT nor a file that ends in .yaml."
        raise usage_error(message, "give each node a port")
    return file, addresses


def _check_options(given: Set[str]) -> None:
    """Raise UsageError for options that contradict each other."""
    node_sources = ("--from", "--nodes", "node arguments", "--local")
    password_sources = ("--ask-pass", "--password-env", "--password-file")
    replica_count_sources = ("--from", "--replicas")
    for group in (node_sources, password_sources, replica_count_sources):
        conflicting = [name for name in group if name in given]
        if len(conflicting) > 1:
            raise usage_error(f"{join_words(conflicting)} cannot be combined.", "use only one of them")
    if "--username" in given and given.isdisjoint(password_sources):
        raise usage_error("--username needs a password.", "add --password-env, --password-file or --ask-pass")
    if "--ask-pass" in given and "--from" not in given:
        raise usage_error("--ask-pass needs --from.", "omit --ask-pass; 'init' connects only with --from")


def _missing_password_warnings(topology: Topology) -> tuple[Problem, ...]:
    """Return a warning if the password variable is not set.

    The user may have given the password itself instead of a variable name, and the password would then end up
    in the topology file. An unset variable is not an error, because nothing connects to the nodes yet.
    """
    from clusterboot.disk.topology_file import read_passwords

    try:
        read_passwords(topology)
    except UsageError as error:
        return _as_warnings(error.problems)
    return ()


def _as_warnings(problems: Sequence[Problem]) -> tuple[Problem, ...]:
    """Return the problems as warnings, which do not make the command fail."""
    return tuple(problem._replace(exit=Exit.DONE) for problem in problems)


def _one_address_error(source: str) -> UsageError:
    """Return the error for --from with several addresses, or with the file and the address swapped."""
    from clusterboot.cli.argument_order import is_topology

    if is_topology(Path(source)):
        return usage_error("the arguments are swapped.", "use 'clusterboot init FILE --from HOST:PORT'")
    return usage_error("--from accepts only one address.", "give one node; 'init' will find the rest")


def _new_text(
    addresses: list[str], option_label: str, local_count: int, replicas: int | None, security: _Security
) -> str:
    """Return the text of a starter file. Without `addresses`, it lists `local_count` nodes on this machine.

    `option_label` goes in front of messages about the addresses.
    """
    from clusterboot.cli.node_arguments import parse_nodes
    from clusterboot.topology.address import split_list
    from clusterboot.topology.writer import starter_yaml

    if addresses:
        entries: list[str] = []
        for address_list in addresses:
            entries.extend(split_list(address_list))
    elif local_count == 1:
        entries = [f"127.0.0.1:{_FIRST_LOCAL_PORT}"]
    else:
        last_port = _FIRST_LOCAL_PORT + local_count - 1
        entries = [f"127.0.0.1:{_FIRST_LOCAL_PORT}-{last_port}"]
    nodes = parse_nodes(entries, option=option_label)
    # Fewer than 6 nodes get no replicas by default, because surviving the loss of a primary requires three
    # primaries, each with a replica.
    if replicas is None:
        replicas = 1 if len(nodes) >= 6 else 0
    nodes_per_shard = 1 + replicas
    primaries = len(nodes) // nodes_per_shard
    spare = _spare_address(nodes)
    return starter_yaml(
        entries, security.auth, security.tls, replicas=replicas, spare=spare, primaries=primaries
    )


def _spare_address(nodes: Sequence[Node]) -> Endpoint:
    """Return an unused address after the last node, for the example of how to add a node."""
    last = nodes[-1]
    taken = {node.port for node in nodes if node.host == last.host}
    for port in range(last.port + 1, _LAST_PORT + 1):
        if port not in taken:
            return Endpoint(last.host, port)
    return Endpoint(last.host, _FIRST_LOCAL_PORT)  # no higher port is free, so wrap around to a low port


def _describe_cluster(
    source: str, file_label: str, security: _Security, options: ConnectOptions, on_exchange: OnExchange | None
) -> tuple[str, tuple[Problem, ...]]:
    """Return the topology text for the live cluster that `source` belongs to, and any warnings."""
    from clusterboot.cli.node_arguments import load_generated, parse_nodes, reword_for_options
    from clusterboot.core.goal.describe import describe_cluster
    from clusterboot.core.nodes.views import Views
    from clusterboot.core.observe.clone_search import find_clones
    from clusterboot.core.observe.discovery import discover, read_local_ips
    from clusterboot.topology import Auth
    from clusterboot.topology.writer import live_cluster_yaml, starter_yaml

    given_auth, tls = security
    source_nodes = parse_nodes([source], option="--from: ")  # a range expands to several nodes
    if len(source_nodes) > 1:
        raise _one_address_error(source)
    # Validate the login and TLS options by loading them as a topology file with one node, the seed.
    # With --ask-pass, leave out the login, because a topology file cannot have a username without a password.
    seed_auth = None if options.ask_pass else given_auth
    seed_text = starter_yaml([source], seed_auth, tls)
    seed_topology = load_generated(seed_text, file_label)
    [seed] = seed_topology.nodes
    username = given_auth.username if given_auth else None

    with reword_for_options(_HINT_BY_CODE):
        access = read_node_access(seed_topology, username, options)

        async def look(fleet: Fleet) -> tuple[Topology, tuple[Problem, ...]]:
            answers = await discover(seed, fleet, access.deadline.remaining())
            described = describe_cluster(answers, await read_local_ips(fleet, answers))
            views = {}
            for _endpoint, view in answers.values():
                views[view.name] = view
            clones = await find_clones(fleet, described, Views(views))
            return described, clones

        live_topology, clones = run_async(access.with_fleet(look, on_exchange=on_exchange))
    warnings = live_topology.warnings + _as_warnings(clones)
    written_auth = given_auth
    if options.ask_pass:
        written_auth = Auth(username, password_env=_AUTH_VARIABLE)
        message = f"the password is not saved, so the topology reads it from the variable {_AUTH_VARIABLE}."
        hint = f"run 'export {_AUTH_VARIABLE}=…' first, or change 'auth' in the topology"
        warnings += (warning("password-not-written", message, hint=hint),)
    return live_cluster_yaml(live_topology, seed.address, written_auth, tls), warnings
