"""Looks at the target of `restore` or `migrate`: a cluster or, with --to-standalone, a standalone server."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager

from clusterboot.base.causes import Cause
from clusterboot.core.nodes.views import Views
from clusterboot.core.observe.survey import sentinel_problem
from clusterboot.data.restore import standalone_advice
from clusterboot.data.session import Session
from clusterboot.data.shards import look_at_shards
from clusterboot.data.standalone import server_members
from clusterboot.errors import ClusterbootError, NodeFailed, Problem, raise_problems
from clusterboot.wire.ask import ask_or_raise
from clusterboot.wire.replies import loading_problem


async def look_at_target(session: Session) -> Views:
    """Return the views of the target's nodes that answer. Raises unless they serve all slots."""
    if isinstance(session, StandaloneSession):
        return await session.look()
    try:
        return await look_at_shards(session)
    except NodeFailed as failed:
        if len(session.topology.nodes) > 1:
            raise
        raise NodeFailed(*map(standalone_advice.with_option_hint, failed.problems)) from failed


class StandaloneSession(Session):
    """The session of a run with --to-standalone. Its topology has one node, which may have replicas."""

    async def look(self) -> Views:
        """Return the server and the replicas that answer. Raises unless it is a standalone primary."""
        [node] = self.topology.nodes
        [info] = await ask_or_raise(self.fleet, node.name, ("INFO",))
        raise_problems([sentinel_problem(node.name, info)])
        views, unreached = await server_members(self.fleet, node)
        server = views[node.name]
        if server.info.get("loading") == "1":
            raise NodeFailed(loading_problem(node.name))
        raise_problems([standalone_advice.unsuitable_server_refusal(server)])
        self.warn(map(standalone_advice.unreached_replica_warning, unreached))
        self.views = self.views.with_views(views)
        return views

    def adapted(self, problem: Problem) -> Problem:
        """Return the problem with advice that works without a cluster."""
        return standalone_advice.without_cluster_commands(problem, self.topology)

    def warn(self, problems: Iterable[Problem]) -> None:
        """Adapt each warning, and report it once."""
        super().warn(map(self.adapted, problems))

    async def away_problems(self) -> list[Problem]:
        """Return a problem if the server does not answer. That it rejects CLUSTER INFO is not one."""
        problems = await super().away_problems()
        return [problem for problem in problems if problem.cause in Cause.MAY_CLEAR]

    @asynccontextmanager
    async def running(self, *others: Session, has_own_nodes: bool = True) -> AsyncIterator[None]:
        """Like `Session.running`, and adapt each error."""
        try:
            async with super().running(*others, has_own_nodes=has_own_nodes):
                yield
        except ClusterbootError as error:
            error.problems = tuple(map(self.adapted, error.problems))
            raise
