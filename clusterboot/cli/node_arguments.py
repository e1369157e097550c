"""Nodes given on the command line: addresses for `init` and `status HOST:PORT`, and --node values."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import NamedTuple

from clusterboot.base.addresses import BUS_OFFSET, Endpoint
from clusterboot.base.passwords import is_variable_name, mask_node
from clusterboot.base.wording import inflect, join_words
from clusterboot.errors import ClusterbootError, Problem, TopologyError, UsageError, error_from, usage_error
from clusterboot.topology import MAX_NODES, Node, Topology, load
from clusterboot.topology.address import MAX_PORT, AddressError, client_address, parse
from clusterboot.topology.writer import starter_yaml
from clusterboot.wire.replies import REQUIRE_LOGIN_HINT

# Hints by problem code, for connection settings that come from options instead of a topology file.
_HINTS = {
    "wrong-password": "check the password and --username",
    "password-not-set": f"omit the password, or {REQUIRE_LOGIN_HINT}",
    "user-too-new": "omit --username",
    "connection-refused": "check the host and port, or start the server",
}


class Login(NamedTuple):
    """The login options for a HOST:PORT argument, which has no topology file. Each is None if not given."""

    username: str | None = None
    password_env: str | None = None

    def _given(self) -> dict[str, str]:
        options = {"--username": self.username, "--password-env": self.password_env}
        return {name: value for name, value in options.items() if value is not None}

    def flags(self) -> str:
        """Return the options as they appear on a command line, each preceded by a space."""
        return "".join(f" {name} {shlex.quote(value)}" for name, value in self._given().items())

    def check(self, *, by_address: bool) -> None:
        """Raise UsageError if these options are given without an address, or if --password-env is invalid."""
        given = list(self._given())
        if given and not by_address:
            options_are = f"{join_words(given)} {inflect('is', given)}"
            message = f"{options_are} only for HOST:PORT. A topology file has its own login settings."
            example = "set the login in the topology file, as in 'auth: {username: NAME, password_env: NAME}'"
            raise usage_error(message, example)
        if self.password_env is not None and not is_variable_name(self.password_env):
            # Do not echo the value, which may be the password itself.
            hint = "give the name without '$'" if self.password_env.startswith("$") else None
            message = "--password-env must be the name of an environment variable."
            raise UsageError.of("topology-invalid-value", message, hint=hint)


def parse_nodes(addresses: Sequence[str], option: str = "") -> tuple[Node, ...]:
    """Expand addresses and ranges into nodes. Raises UsageError as `load_generated` does."""
    try:
        nodes = _expand_addresses(addresses)
    except AddressError:
        nodes = None
    if nodes is not None:
        return nodes
    # The addresses are invalid. Pass them to the topology loader, whose error says what to write instead.
    return load_generated(starter_yaml(addresses), file="", option=option).nodes


def _expand_addresses(addresses: Sequence[str]) -> tuple[Node, ...] | None:
    """Return the nodes, or None if the node count or a bus port is out of range. Raises AddressError."""
    patterns = [parse(text) for text in addresses]
    count = sum(pattern.count for pattern in patterns)
    if not 0 < count <= MAX_NODES:
        return None
    nodes = []
    for pattern in patterns:
        for host, port, bus_port in pattern.addresses():
            name = str(Endpoint(host, port))
            nodes.append(Node(name=name, host=host, port=port, bus_port=bus_port))
    if not all(_has_valid_bus_port(node) for node in nodes):
        return None
    return tuple(nodes)


def _has_valid_bus_port(node: Node) -> bool:
    if node.bus_port:
        return True  # `parse` has already checked an explicit bus port
    default_bus_port = node.port + BUS_OFFSET
    return default_bus_port <= MAX_PORT


def load_generated(text: str, file: str, option: str = "") -> Topology:
    """Load a topology built from arguments. Raises UsageError with messages reworded for the command line.

    `option` names the option that supplied the addresses. It becomes the prefix of each message about an
    address. An empty `file` means that `text` contains only addresses.
    """
    try:
        return load(text, file)
    except TopologyError as error:
        has_only_addresses = not file
        problems = []
        for problem in error.problems:
            is_about_address = bool(problem.node) or has_only_addresses
            prefix = option if is_about_address else ""
            reworded = _reword_problem(problem, hints={})
            prefixed = reworded._replace(message=f"{prefix}{reworded.message}.", location=None)
            problems.append(prefixed)
        raise UsageError(*problems) from None


@contextmanager
def reword_for_options(hints: Mapping[str, str]) -> Iterator[None]:
    """Reword errors raised in the block, so that they refer to options instead of a topology file.

    `hints` maps problem codes to the hints that this command uses for them.
    """
    try:
        yield
    except ClusterbootError as error:
        raise error_from(_reword_problem(problem, hints) for problem in error.problems) from error


def _reword_problem(problem: Problem, hints: Mapping[str, str]) -> Problem:
    """Reword a problem to refer to options. If there is a hint for the problem's code, use that hint."""
    reworded = problem._replace(message=problem.option_message or problem.message, option_message=None)
    hint = hints.get(problem.code) or _HINTS.get(problem.code)
    return reworded.with_hint(hint) if hint else reworded


def chosen_nodes(arguments: Sequence[str], topology: Topology) -> list[str]:
    """Return the names of the nodes given with --node, or of all nodes. Unknown nodes raise UsageError."""
    name_by_argument: dict[str, str] = {}  # --node accepts a node's name or its address
    for node in topology.nodes:
        name_by_argument[node.name] = node.name
        name_by_argument[node.address] = node.name
    if not arguments:
        return _without_repeats(name_by_argument.values())
    # A node under 'retire' is chosen only if the user names it.
    for entry in topology.retire:
        name_by_argument[entry.name] = entry.name
        if entry.node:
            name_by_argument[entry.node.address] = entry.name
    wanted = [client_address(argument) for argument in arguments]
    unknown = [mask_node(argument) for argument in wanted if argument not in name_by_argument]
    if unknown:
        message = f"the topology has no node {join_words(unknown)}."
        hint = f"give --node one name or address from the topology, such as {topology.nodes[0].name}"
        raise usage_error(message, hint)
    return _without_repeats(name_by_argument[argument] for argument in wanted)


def _without_repeats(names: Iterable[str]) -> list[str]:
    return list(dict.fromkeys(names))
