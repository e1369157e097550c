"""Shell command lines for use in hints. `render` replaces TOPOLOGY with the file name. Pure."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable, Mapping
from itertools import pairwise
from shlex import quote

UP = "clusterboot up TOPOLOGY"
REBALANCE = f"{UP} --rebalance"
STATUS = "clusterboot status TOPOLOGY"
DOWN = "clusterboot down TOPOLOGY"
HEAL = "clusterboot fault heal TOPOLOGY"
RERUN_STATUS = f"run '{STATUS}' again"
SEE_CHANGE_A_SETTING = "if the change is intended, see 'Change a setting' in 'clusterboot explain upgrade'"
TAKEOVER = "CLUSTER FAILOVER TAKEOVER"


def quote_argument(word: str) -> str:
    """Quote a word of a Redis command, in a way that works in both a shell and redis-cli."""
    if re.fullmatch(r"[\w+@=:.,/-]+", word):
        return word
    # Inside double quotes, these four characters still need a backslash: " \ $ `
    escaped = re.sub(r'(["\\$`])', r"\\\1", word)
    return f'"{escaped}"'


def call_line(names: Iterable[str], command: str, *, ask_pass: bool = False) -> str:
    """Return the line that sends `command` to the nodes in `names`, or to all nodes if `names` is empty.

    `command` must already be shell-quoted.
    """
    options = "".join(f" --node {quote(name)}" for name in names)
    if ask_pass:
        options += " --ask-pass"
    return f"clusterboot call TOPOLOGY{options} -- {command}"


def parse_call_line(line: str) -> tuple[list[str], str]:
    """Return the names and the command that `call_line` was given. Any other line has no names."""
    if not line.startswith("clusterboot call TOPOLOGY "):
        return [], line
    words = shlex.split(line)
    end_of_options = words.index("--")
    names = [name for option, name in pairwise(words[:end_of_options]) if option == "--node"]
    return names, shlex.join(words[end_of_options + 1 :])


def restore_line(source: str) -> str:
    """Return the line that copies keys from a live `source` into the cluster without overwriting any."""
    return f"clusterboot restore {quote(source)} TOPOLOGY --existing keep"


def call_lines(commands: Mapping[str, Iterable[str]], *, all_nodes: bool = False) -> tuple[str, ...]:
    """Return the lines that send each node its `commands`; nodes with the same command share a line.

    Set `all_nodes` if `commands` covers the whole topology. A line that goes to every node then omits --node.
    """
    names_by_command: dict[str, list[str]] = {}
    for name, node_commands in commands.items():
        for command in node_commands:
            names_by_command.setdefault(command, []).append(name)
    lines = []
    for command, names in names_by_command.items():
        goes_to_every_node = all_nodes and len(names) == len(commands)
        if goes_to_every_node:
            lines.append(call_line(names=(), command=command))  # no --node means all nodes
        else:
            lines.append(call_line(names, command))
    return tuple(lines)


def config_set_lines(settings: Mapping[str, Mapping[str, object]]) -> tuple[str, ...]:
    """Return the lines that apply each node's `settings`; nodes with the same value share a line."""
    commands = {}
    for node, values in settings.items():
        commands[node] = [
            f"CONFIG SET {quote(setting)} {quote(str(value))}" for setting, value in values.items()
        ]
    return call_lines(commands)
