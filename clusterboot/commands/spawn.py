"""`up --spawn`: start local servers, unless an empty server would replace a primary that has keys."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from clusterboot.base.addresses import is_loopback
from clusterboot.base.wording import count_of
from clusterboot.commands.connect import Access
from clusterboot.commands.process import run_async
from clusterboot.commands.shell import Shell
from clusterboot.errors import Refused, usage_error
from clusterboot.local.clusters import SpawnResult, spawn
from clusterboot.local.server import Server


def start_servers(shell: Shell, file: Path, access: Access) -> SpawnResult:
    """Start a server for each loopback node that lacks one, and print how many were started."""
    topology, credentials, deadline, _ = access
    if not any(is_loopback(node.host) for node in topology.nodes):
        message = "no node in this topology has a loopback address, so there is nothing to spawn."
        raise usage_error(message, "omit --spawn and start the servers yourself")

    def check(empty: Sequence[Server], restarted: Sequence[str]) -> None:
        """Raise Refused if an empty server would replace a primary that other nodes still know."""
        from clusterboot.observe.look import look_at
        from clusterboot.safety.unlisted_nodes import replacement_refusals

        endpoints = {server.name: server.endpoint for server in empty}
        others = [node.name for node in topology.nodes if node.name not in endpoints]
        if others and endpoints:
            look = run_async(
                access.with_fleet(lambda fleet: look_at(fleet, others), on_exchange=shell.on_exchange)
            )
            if problems := list(replacement_refusals(endpoints, look.views, restarted)):
                raise Refused(*problems)

    passwords = {name: password for name, (_, password) in credentials.items() if password is not None}
    result = spawn(topology, file=file, timeout=deadline.remaining(), passwords=passwords, check=check)
    if result.names:
        keys = " with the saved keys" if result.keys_loaded else ""
        shell.note(f"started {count_of(len(result.names), 'local server')}{keys}: {result.server}")
    return result
