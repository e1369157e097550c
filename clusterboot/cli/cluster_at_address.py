"""The cluster that `status HOST:PORT` is about. It has no file, so its topology comes from its members."""

from __future__ import annotations

from math import inf

from clusterboot.cli.node_arguments import Login, load_generated, parse_nodes
from clusterboot.core.goal.describe import describe_cluster
from clusterboot.core.observe.discovery import discover, read_local_ips
from clusterboot.errors import Kind, usage_error
from clusterboot.events import Reporter
from clusterboot.topology import Auth, Topology
from clusterboot.topology.writer import live_cluster_yaml
from clusterboot.wire.ask import Asker


class ClusterAtAddress:
    """A cluster that is known by one member, the `seed`."""

    def __init__(self, address: str, login: Login) -> None:
        """Raise UsageError unless `address` is that of one node."""
        seed, *others = parse_nodes([address])
        if others:
            raise usage_error("'status' accepts only one address.", "give one node; it will find the rest")
        auth = None if login.password_env is None else Auth(password_env=login.password_env)
        self.seed = seed._replace(auth=auth)
        self.login = login
        self._address = address

    async def topology(
        self, fleet: Asker, seconds: float = inf, wait: float = 0.0, report: Reporter = lambda event: None
    ) -> Topology:
        """Return the topology of the current members. For the arguments and errors, see `discover`."""
        fleet.add(self.seed)
        answers = await discover(self.seed, fleet, seconds, wait=wait, report=report)
        described = describe_cluster(answers, await read_local_ips(fleet, answers))
        # Only a file can ask for a mesh without slots.
        described = described._replace(slots="auto")
        # Build the topology that 'init --from' would write, so that the usual topology rules apply and hints
        # can name the password variable.
        auth = self.seed.auth
        auth_in_file = auth._replace(username=self.login.username) if auth else None
        text = live_cluster_yaml(described, self._address, auth_in_file)
        topology = load_generated(text, self._address)
        # The user has no file, so a line and column would point nowhere.
        warnings = tuple(problem._replace(location=None) for problem in topology.warnings)
        # The other warnings of `described` are about writing a file. The look reports those members itself.
        notes = tuple(problem for problem in described.warnings if problem.kind is Kind.NOTE)
        return topology._replace(warnings=warnings + notes)
