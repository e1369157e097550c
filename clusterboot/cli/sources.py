"""Reads the SOURCE arguments of `restore`, `compare` and `migrate`: backup files, and live servers."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from clusterboot.base import manifest
from clusterboot.base.addresses import Endpoint
from clusterboot.base.deadline import Deadline
from clusterboot.cli.argument_order import is_topology
from clusterboot.cli.connect import ConnectOptions, load_access
from clusterboot.cli.node_arguments import Login, reword_for_options
from clusterboot.data.selection import Selection
from clusterboot.disk.topology_file import STDIN, read_passwords
from clusterboot.errors import UsageError, usage_error
from clusterboot.runner.access import Access
from clusterboot.runner.file_or_address import is_node_address
from clusterboot.topology import MAX_NODES, Auth, Node, Topology
from clusterboot.topology.address import AddressError, parse

# These patterns match only one slash after the scheme, because a Path keeps only one of a URL's two slashes.
_SERVER_URL = re.compile(
    r"(redis|valkey)s?:/"  # a scheme: rediss://host
    r"|[^/]+:\d+/\d+$"  # or an address with a database: 10.0.0.9:6379/2
)
_FILE_URL = re.compile(r"[a-z][a-z\d]+:/")  # s3://bucket/dump.rdb


class SourceAccess(NamedTuple):
    """A live source. `name` is its topology file if `has_file` is set, and otherwise its address.

    `login` has the login options (`Login.flags`) of a source that was given by its address.
    """

    name: str
    access: Access
    has_file: bool
    login: str = ""


def is_live(source: Path) -> bool:
    """Return whether a source is a live server or cluster, given by its address or its topology file."""
    return is_node_address(source) or is_topology(source)


def check_arguments(sources: Sequence[Path], file: Path, login: Login) -> None:
    """Raise UsageError for invalid arguments. `file` is the target's topology file.

    Call this before printing any argument, because an argument may contain a password.
    """
    _check_login_and_stdin(sources, other_files=[file], login=login)
    for source in sources:
        _refuse_url(source)
        if is_node_address(source):
            _parse_addresses(source)  # raises if the address is invalid
        if source.name == manifest.MANIFEST_FILE:
            hint = (
                f"name the directory {source.parent}, and then the topology file of the cluster to write to"
            )
            raise UsageError.of("backup-unreadable", f"cannot read {source}: it holds no keys.", hint=hint)
        is_named_like_backup_topology = source.name == manifest.TOPOLOGY_FILE
        if is_named_like_backup_topology and os.path.lexists(source.parent / manifest.MANIFEST_FILE):
            message = f"{source} is part of a backup, but using it as a source would read the live cluster."
            hint = f"to restore the backup, name {source.parent}; to read the live cluster, use another file"
            raise usage_error(message, hint)


def _check_login_and_stdin(sources: Sequence[Path], other_files: Sequence[Path], login: Login) -> None:
    login.check(by_address=any(is_node_address(source) for source in sources))
    if login.username is not None and login.password_env is None:
        raise usage_error("--username needs a password.", "add --password-env")
    names = [str(path) for path in (*sources, *other_files)]
    if names.count(STDIN) > 1:
        raise usage_error("only one topology can come from stdin.", "name a file for the other one")


def check_live_arguments(paths: Sequence[Path], login: Login, *, target_is_file: bool = False) -> None:
    """Raise UsageError unless each argument is one live server or cluster.

    With `target_is_file`, the last argument is the target, and must be a topology file.

    Call this before printing any argument, because an argument may contain a password.
    """
    if target_is_file and is_node_address(paths[-1]):
        message = "the target, which comes last, must be a topology file, not an address."
        raise usage_error(
            message, "name the source first; 'clusterboot init --from HOST:PORT' writes the file"
        )
    _check_login_and_stdin(sources=paths, other_files=(), login=login)
    for path in paths:
        if _SERVER_URL.match(str(path)) and not os.path.lexists(path):
            hint = "for a password, add --password-env VARIABLE; for TLS, name a topology file"
            raise usage_error("a server must be given as HOST:PORT or a topology file, not as a URL.", hint)
        names_several_servers = is_node_address(path) and len(_parse_addresses(path)) > 1
        if names_several_servers:
            raise usage_error(
                "an address stands for several servers.", "name one; a member stands for its cluster"
            )
        if os.path.isdir(path) or path.name.endswith((".rdb", ".rdb.gz")):  # noqa: PTH112 - Path raises for long names
            message = "this command needs running servers, not a backup."
            raise usage_error(message, "'clusterboot restore' copies a backup into a cluster")


def live_access(path: Path, options: ConnectOptions, login: Login) -> SourceAccess:
    """Return the connection details of one live server or cluster. Raises UsageError."""
    if not is_node_address(path):
        return SourceAccess(str(path), load_access(path, options), has_file=True)
    if options.ask_pass:
        raise usage_error(
            "--ask-pass is only for a target with a topology file.", "use --password-env for HOST:PORT"
        )
    [source] = live_sources([path], options, login)
    # `live_sources` gives an address an unlimited deadline. Apply the command's time limit instead.
    source.access.deadline.seconds = options.limits.seconds_for(source.access.topology)
    return source


def _refuse_url(source: Path) -> None:
    if os.path.lexists(source):
        return
    message = "a source must be a file, a directory or HOST:PORT, not a URL."
    if _SERVER_URL.match(str(source)):
        hint = "give only HOST:PORT; for a database, add --database N; for a password, add --password-env "
        hint += "VARIABLE; for an ACL user, add --username NAME; for TLS, name a topology file"
        raise usage_error(message, hint)
    if _FILE_URL.match(str(source)):
        raise usage_error(message, "copy the file or backup to this machine, and name the copy")


def parse_selection(databases: Sequence[int] | None, patterns: Sequence[str] | None) -> Selection:
    """Return the keys that --database and --match select. Raises UsageError."""
    for name, values in (("--database", databases), ("--match", patterns)):
        if values and len(values) > 1:
            raise usage_error(f"{name} can be given only once.", "run one restore for each value")
    database = databases[0] if databases else None
    pattern = patterns[0] if patterns else None
    if pattern == "":
        raise usage_error("the pattern for --match is empty.", "give a pattern, as in --match 'tenant:42:*'")
    if pattern and not pattern.isprintable():  # a suggested command line could not show such a pattern
        raise usage_error("the pattern for --match has unprintable characters.", "use '?' for each such byte")
    return Selection(database=database, pattern=pattern)


def live_sources(sources: Sequence[Path], options: ConnectOptions, login: Login) -> Iterator[SourceAccess]:
    """Yield the connection details of each live source. Raises UsageError."""
    for source in sources:
        if is_node_address(source):
            for address in _parse_addresses(source):
                access = _address_access(address, login)
                yield SourceAccess(str(address), access, has_file=False, login=login.flags())
        elif is_topology(source):
            # A password entered at the prompt is for the target, and must not be sent anywhere else.
            access = load_access(source, options._replace(ask_pass=False))
            yield SourceAccess(str(source), access, has_file=True)


def _address_access(address: Endpoint, login: Login) -> Access:
    auth = Auth(username=login.username, password_env=login.password_env) if login.password_env else None
    node = Node(name=str(address), host=address.host, port=address.port, auth=auth)
    topology = Topology(nodes=(node,))
    with reword_for_options({"no-password": "export the variable, and give its name without '$'"}):
        return Access(topology, credentials=read_passwords(topology), deadline=Deadline())


def _parse_addresses(source: Path) -> list[Endpoint]:
    try:
        pattern = parse(str(source))
        if pattern.count > MAX_NODES:
            raise AddressError(f"it expands to more than {MAX_NODES:,} servers")
        return [Endpoint(host, port) for host, port, _bus_port in pattern.addresses()]
    except AddressError as error:
        # Do not echo the address, which may contain a password.
        hint = "use the form 10.0.0.9:6379; for a password, add --password-env; for TLS, name a topology file"
        raise usage_error(f"a source is not a valid HOST:PORT: {error}.", hint) from None
