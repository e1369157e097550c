"""`up --spawn`: start local servers, unless an empty server would replace a primary that has keys."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from clusterboot.base.addresses import is_loopback
from clusterboot.base.wording import count
from clusterboot.commands.connect import Access
from clusterboot.commands.process import run_async
from clusterboot.commands.shell import Shell
from clusterboot.errors import Refused, usage_error
from clusterboot.local import clusters
from clusterboot.local.server import Server


def start_servers(shell: Shell, file: Path, access: Access) -> clusters.Spawned:
    """Start a server for each loopback node that lacks one, and print how many were started."""
    topology, credentials, deadline, _ = access
    if not any(is_loopback(node.host) for node in topology.nodes):
        message = "no node in this topology has a loopback address, so there is nothing to spawn."
        raise usage_error(message, "omit --spawn and start the servers yourself")

    def check(empty: Sequence[Server], restarted: Sequence[str]) -> None:
        """Raise Refused if an empty server would replace a primary that other nodes still know."""
        from clusterboot.observe.look import look_at
        from clusterboot.safety.unlisted_nodes import unsafe_to_replace

        places = {server.name: server.endpoint for server in empty}
        others = [node.name for node in topology.nodes if node.name not in places]
        if others and places:
            seen = run_async(access.ask(lambda fleet: look_at(fleet, others), tap=shell.tap))
            if problems := list(unsafe_to_replace(places, seen.views, restarted)):
                raise Refused(*problems)

    passwords = {name: password for name, (_, password) in credentials.items() if password is not None}
    done = clusters.spawn(topology, file=file, timeout=deadline.left(), passwords=passwords, check=check)
    if done.names:
        keys = " with the saved keys" if done.loaded else ""
        shell.note(f"started {count(len(done.names), 'local server')}{keys}: {done.server}")
    return done
