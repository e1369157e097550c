"""Shell command lines for use in hints. `render` replaces TOPOLOGY with the file name. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from shlex import quote

UP = "clusterboot up TOPOLOGY"
REBALANCE = f"{UP} --rebalance"
STATUS = "clusterboot status TOPOLOGY"
DOWN = "clusterboot down TOPOLOGY"
HEAL = "clusterboot fault heal TOPOLOGY"
RERUN_STATUS = f"run '{STATUS}' again"
TAKEOVER = "CLUSTER FAILOVER TAKEOVER"


def call_line(names: Iterable[str], command: str, *, ask_pass: bool = False) -> str:
    """Return the line that sends `command` (already shell-quoted) to `names`. No names means all nodes."""
    options = "".join(f" --node {quote(name)}" for name in names) + (" --ask-pass" if ask_pass else "")
    return f"clusterboot call TOPOLOGY{options} -- {command}"


def restore_line(source: str) -> str:
    """Return the line that copies keys from a live `source` into the cluster without overwriting any."""
    return f"clusterboot restore {quote(source)} TOPOLOGY --existing keep"


def call_lines(commands: Mapping[str, Iterable[str]], *, all_nodes: bool = False) -> tuple[str, ...]:
    """Return the lines that send each node its `commands`; nodes with the same command share a line.

    Set `all_nodes` if `commands` covers the whole topology. A line that goes to every node then omits --node.
    """
    nodes: dict[str, list[str]] = {}
    for name, lines in commands.items():
        for command in lines:
            nodes.setdefault(command, []).append(name)
    total = len(commands) if all_nodes else 0
    return tuple(call_line(() if len(names) == total else names, command) for command, names in nodes.items())


def config_set_lines(settings: Mapping[str, Mapping[str, object]]) -> tuple[str, ...]:
    """Return the lines that apply each node's `settings`; nodes with the same value share a line."""
    commands = {
        name: [f"CONFIG SET {setting} {quote(str(value))}" for setting, value in values.items()]
        for name, values in settings.items()
    }
    return call_lines(commands)
