"""`init`: write a topology file, from scratch or from a live cluster."""

from __future__ import annotations

import os
import shlex
from collections.abc import Sequence, Set
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from clusterboot import render
from clusterboot.base.addresses import Endpoint
from clusterboot.base.wording import join_words
from clusterboot.cli.argument_order import is_topology
from clusterboot.cli.connect import DEFAULT_FILE, ConnectOptions, is_address, read_node_access
from clusterboot.cli.node_arguments import load_generated, parse_nodes, reword_for_options
from clusterboot.cli.process import run_async, write_stdout
from clusterboot.cli.shell import Shell
from clusterboot.core.plan.placement import place_nodes
from clusterboot.core.results import InitResult
from clusterboot.disk import topology_file
from clusterboot.errors import Exit, Problem, UsageError, usage_error, warning
from clusterboot.topology import Auth, Tls, Topology
from clusterboot.topology.address import split_list
from clusterboot.topology.writer import live_cluster_yaml, starter_yaml

if TYPE_CHECKING:
    from clusterboot.wire.client import Fleet
    from clusterboot.wire.traffic import OnExchange

Security = tuple[Auth | None, Tls | None]  # how to connect, as written in the topology file
_LOCAL_PORT = 7001
_AUTH_VARIABLE = "REDIS_PASSWORD"  # written to the file in place of a password entered at the prompt
_HINTS = {
    "auth-required": "add --password-env, --password-file or --ask-pass",
    "no-password": "set it, or switch to another option: --password-env, --password-file or --ask-pass",
    "connection-lost": "check the port: bus ports close connections, and so do TLS ports without --tls",
    "not-redis": "check the host and port; add --tls if the server requires TLS",
    "tls-file": "check the path",
    "tls-not-spoken": "omit --tls, or use the server's tls-port",
    "tls-client-certificate": "add --tls-cert and --tls-key; the server must trust the certificate's CA",
    "tls-unknown-ca": "add --tls-ca with the CA that issued the nodes' certificates",
    "tls-wrong-name": "use a hostname or address that is listed in the certificate",
}


class SecurityOptions(NamedTuple):
    """The options that say how to connect to the nodes."""

    username: str | None = None
    password_env: str | None = None
    password_file: Path | None = None
    tls: bool = False
    tls_ca: Path | None = None
    tls_cert: Path | None = None
    tls_key: Path | None = None

    def as_settings(self, directory: Path) -> Security:
        """Return the options as topology settings, with relative paths rewritten to start at `directory`."""

        def relative_path(path: Path | None) -> Path | None:
            if path is None or path.is_absolute():
                return path
            return Path(os.path.relpath(path.absolute(), os.path.realpath(directory)))

        auth = Auth(self.username, None, self.password_env, relative_path(self.password_file))
        tls = Tls(relative_path(self.tls_ca), relative_path(self.tls_cert), relative_path(self.tls_key))
        return auth if any(auth) else None, tls if self.tls or tls != Tls() else None


def init(
    shell: Shell,
    words: Sequence[str],
    options: ConnectOptions,
    login: SecurityOptions = SecurityOptions(),  # noqa: B008 - a value
    *,
    nodes: Sequence[str] = (),
    local: int | None = None,
    replicas: int | None = None,
    source: str | None = None,
    force: bool = False,
) -> Exit:
    """Write a starter topology file, or one that describes the live cluster that `source` belongs to.

    `words` are the file and the nodes in any order, such as a shell's expansion of 10.0.0.{1..6}:6379.
    """
    file, addresses = _file_and_nodes(words)
    if source is not None and addresses:
        raise _one_address_error(source)
    given = {
        "--from": source,
        "--nodes" if nodes else "node arguments": nodes or addresses or None,
        "--local": local,
        "--replicas": replicas,
        "--username": login.username,
        "--ask-pass": options.ask_pass or None,
        "--password-env": login.password_env,
        "--password-file": login.password_file,
    }
    _check_options({option for option, value in given.items() if value is not None})
    stdout = str(file) == topology_file.STDIN
    if not (stdout or force):
        topology_file.refuse_existing(file)
    label = "<stdout>" if stdout else str(file)
    security = login.as_settings(file.parent)
    if source is None:
        option = "--nodes: " if nodes else ""
        text = _new_text([*nodes, *addresses], option, local or 6, replicas, security)
        topology = load_generated(text, label, option)
        placement = place_nodes(topology)
        warnings = (*placement.warnings, *topology.warnings)
        if login.password_env is not None:
            warnings += _unset_password_warnings(topology)
        # Nodes that the user names are usually running already.
        command = "up" if nodes or addresses or topology.tls is not None else "up --spawn"
    else:
        text, warnings = _describe_cluster(source, label, security, options, shell.on_exchange)
        topology = load_generated(text, label, "--from: ")
        placement, command = place_nodes(topology), "status"
        warnings += topology.warnings
    if not stdout:
        topology_file.write(file, text, replace=force)
    next_command = f"clusterboot {command} {shlex.quote(str(file))}"
    result = InitResult(None if stdout else str(file), text, topology, placement, next_command, warnings)
    shell.warn(result.warnings)
    if stdout and not shell.json:
        write_stdout(text)
    else:
        shell.show(lambda: render.json.init(result), lambda page: render.text.init(page, result))
    return Exit.DONE


def _file_and_nodes(words: Sequence[str]) -> tuple[Path, list[str]]:
    """Split `words` into the file, which has a default, and the node addresses."""
    addresses = [word for word in words if is_address(word)]
    files = [word for word in words if not is_address(word)]
    if len(files) > 1:
        message = f"'init' writes one file, but {len(files)} were given: {join_words(files)}."
        raise usage_error(message, "give each node as HOST:PORT")
    file = Path(*files) if files else DEFAULT_FILE
    if addresses and str(file) != topology_file.STDIN and file.suffix not in (".yaml", ".yml"):
        message = f"{file} is neither HOST:PORT nor a file that ends in .yaml."
        raise usage_error(message, "give each node a port")
    return file, addresses


def _check_options(given: Set[str]) -> None:
    """Raise UsageError for options that contradict each other."""
    nodes = ("--from", "--nodes", "node arguments", "--local")
    secrets = ("--ask-pass", "--password-env", "--password-file")
    for group in (nodes, secrets, ("--from", "--replicas")):
        if len(conflicting := [option for option in group if option in given]) > 1:
            raise usage_error(f"{join_words(conflicting)} cannot be combined.", "use only one of them")
    if "--username" in given and given.isdisjoint(secrets):
        raise usage_error("--username needs a password.", "add --password-env, --password-file or --ask-pass")
    if "--ask-pass" in given and "--from" not in given:
        raise usage_error("--ask-pass needs --from.", "omit --ask-pass; 'init' connects only with --from")


def _unset_password_warnings(topology: Topology) -> tuple[Problem, ...]:
    """Return a warning if the password variable is not set. It is not an error, as nothing connects yet.

    The user may have given the password itself instead of a variable name, in which case the password would
    end up in the topology file.
    """
    try:
        topology_file.read_passwords(topology)
    except UsageError as error:
        return tuple(problem._replace(exit=Exit.DONE) for problem in error.problems)
    return ()


def _one_address_error(source: str) -> UsageError:
    if is_topology(Path(source)):
        return usage_error("the arguments are swapped.", "use 'clusterboot init FILE --from HOST:PORT'")
    return usage_error("--from accepts only one address.", "give one node; 'init' will find the rest")


def _new_text(addresses: list[str], option: str, local: int, replicas: int | None, security: Security) -> str:
    """Return the text of a starter file. If `addresses` is empty, it lists `local` nodes on this machine."""
    entries = [entry for text in addresses for entry in split_list(text)]
    if not addresses:
        last = _LOCAL_PORT + local - 1
        entries = [f"127.0.0.1:{_LOCAL_PORT}{f'-{last}' if last > _LOCAL_PORT else ''}"]
    nodes = parse_nodes(entries, option)
    # Fewer than 6 nodes get no replicas by default, because surviving the loss of a primary requires three
    # primaries, each with a replica.
    replicas = int(len(nodes) >= 6) if replicas is None else replicas
    taken, host = {(node.host, node.port) for node in nodes}, nodes[-1].host
    ports = (port for port in range(nodes[-1].port + 1, 55536) if (host, port) not in taken)
    spare = Endpoint(host, next(ports, _LOCAL_PORT))
    return starter_yaml(entries, *security, replicas, spare, len(nodes) // (1 + replicas))


def _describe_cluster(
    source: str, label: str, security: Security, options: ConnectOptions, on_exchange: OnExchange | None
) -> tuple[str, tuple[Problem, ...]]:
    """Return the topology text for the live cluster that `source` belongs to, and any warnings."""
    from clusterboot.core.goal.describe import describe_cluster
    from clusterboot.core.nodes.views import Views
    from clusterboot.core.observe.clone_search import find_clones
    from clusterboot.core.observe.discovery import discover

    auth, tls = security
    if len(parse_nodes([source], "--from: ")) > 1:
        raise _one_address_error(source)
    # Validate the other options by loading them as a topology file.
    seed_topology = load_generated(starter_yaml([source], None if options.ask_pass else auth, tls), label)
    [seed] = seed_topology.nodes
    username = auth and auth.username

    async def look(fleet: Fleet) -> tuple[Topology, tuple[Problem, ...]]:
        answers = await discover(seed, fleet, access.deadline.remaining())
        topology = describe_cluster(answers)
        views = Views({view.name: view for _, view in answers.values()})
        return topology, await find_clones(fleet, topology, views)

    with reword_for_options(_HINTS):
        access = read_node_access(seed_topology, username, options)
        topology, clones = run_async(access.with_fleet(look, on_exchange=on_exchange))
    warnings = (*topology.warnings, *(clone._replace(exit=Exit.DONE) for clone in clones))
    if options.ask_pass:
        auth = Auth(username, password_env=_AUTH_VARIABLE)
        message = f"the password is not saved, so the topology reads it from the variable {_AUTH_VARIABLE}."
        hint = f"run 'export {_AUTH_VARIABLE}=…' first, or change 'auth' in the topology"
        warnings += (warning("password-not-written", message, hint=hint),)
    return live_cluster_yaml(topology, seed.address, auth, tls), warnings
