"""Recognizes `up HOST:PORT HOST:PORT …`, the habit from redis-cli, and shows the commands that do it."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Sequence
from itertools import count
from pathlib import Path
from typing import Any

from clusterboot.base.passwords import mask_password
from clusterboot.cli.argument_order import HOST_AND_PORT, error_with_lines
from clusterboot.runner.file_or_address import is_node_address

_RANGE = re.compile(r"\{|:\d+-")
_REPLICA_OPTIONS = ("--cluster-replicas", "--replicas")


def refuse_node_list(context: Any, words: Sequence[str]) -> None:
    """Raise UsageError if the command's `words` name several nodes, and no topology file."""
    takes_value: dict[str, bool] = {}
    for param in context.command.get_params(context):
        takes_value |= {name: param.default is not False for name in param.opts if name.startswith("-")}
    addresses: list[str] = []
    init_options: list[str] = []
    own_options: list[str] = []
    remaining = iter(words)
    for word in remaining:
        option, has_value, value = word.partition("=")
        if option in _REPLICA_OPTIONS:
            init_options += ["--replicas", value if has_value else next(remaining, "")]
        elif option in takes_value:
            own_options.append(word)
            if takes_value[option] and not has_value:
                own_options.append(next(remaining, ""))
        elif _is_node_list(word):
            addresses += word.split(",")
        elif word != "--cluster-yes":
            return  # a file or an unknown option, which other errors explain
    # A single node is more likely a member of an existing cluster.
    names_several_nodes = len(addresses) > 1 or any(_RANGE.search(address) for address in addresses)
    if not names_several_nodes or not {"-h", "--help"}.isdisjoint(own_options):
        return
    file = _unused_file()
    command = context.command.name
    init_line = shlex.join(["clusterboot", "init", file, *addresses, *map(mask_password, init_options)])
    own_line = shlex.join(["clusterboot", command, file, *map(mask_password, own_options)])
    message = f"'{command}' needs a topology file, not node addresses."
    raise error_with_lines(message, "write one first:", init_line, own_line)


def _is_node_list(word: str) -> bool:
    return is_node_address(Path(word)) and all(HOST_AND_PORT.fullmatch(part) for part in word.split(","))


def _unused_file() -> str:
    """Return a name that no file has. An existing file may describe another cluster."""
    names = ("topology.yaml" if number == 1 else f"topology-{number}.yaml" for number in count(1))
    return next(name for name in names if not os.path.lexists(name))
