"""The connections to a live source of `restore`, and messages that tell it from the target."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from shlex import quote

from clusterboot.command_lines import STATUS
from clusterboot.errors import Cause, ClusterbootError, Problem, from_problems, node_problem
from clusterboot.loop.refuse import missing_permissions
from clusterboot.nodes.parsing import parse_info
from clusterboot.nodes.views import View
from clusterboot.safety.absent_nodes import look_before_start
from clusterboot.slots import Slots
from clusterboot.topology import Topology
from clusterboot.transfer.batches import Origin
from clusterboot.transfer.session import Session, refuse
from clusterboot.wire.ask import Asker, ask_or_raise, text
from clusterboot.wire.replies import loading

# The usual hints are for the nodes of a cluster that clusterboot manages.
_HINTS = {
    Cause.NOT_LISTENING: "check its host and port, and that it is running",
    Cause.WRONG_LOGIN: "check 'auth' in its topology; --ask-pass is only for the target",
    Cause.NO_CLUSTER_NODE: "name each standalone server as a source of its own",
    Cause.NO_COMMAND: "save an RDB file of the source, and restore that",
}
_ADDRESS_HINT = (
    "check the port. For a password or TLS, name a topology file instead: 'clusterboot init old.yaml {} "
    "--password-env OLD_PASSWORD' writes one, and takes --username and --tls too"
)


class LiveSession(Session):
    """A source within the session of a `run`. Its `name` is a topology file, or its address."""

    def __init__(self, run: Session, name: str, topology: Topology, fleet: Asker, *, has_file: bool) -> None:
        super().__init__(topology, fleet, run.report, run.deadline, run.warnings)
        self.run = run
        self.name = name
        run.sources.append(self)
        self._has_file = has_file
        self._run_ids: dict[str, str] = {}

    def explain(self, problem: Problem) -> Problem:
        """Return a problem that says that it is about the source, with advice that fits."""
        if problem.source:
            return problem
        if (hint := self._hint(problem.cause)) and STATUS not in problem.advice and problem.advice:
            problem = problem.with_hint(hint)
        problem = look_before_start(problem, self.views)
        start = "the source " if problem.message.startswith(self.name) else f"in the source {self.name}, "
        return problem._replace(message=start + problem.message, source=self.name)

    def _hint(self, cause: Cause) -> str | None:
        # A port with TLS closes the connection, or sends what is not a reply.
        needs_file = Cause.WRONG_LOGIN | Cause.NO_SERVER | Cause.HUNG_UP
        if cause in needs_file and not (self._has_file or self._run_ids):
            return _ADDRESS_HINT.format(quote(self.name))
        return _HINTS.get(cause)

    @contextmanager
    def explained(self) -> Iterator[None]:
        """Let the errors of a block say that they are about the source."""
        try:
            yield
        except ClusterbootError as failed:
            raise from_problems(map(self.explain, failed.problems)) from failed

    def warn(self, problems: Iterable[Problem]) -> None:
        """Report each warning once."""
        super().warn(map(self.explain, problems))

    async def away(self) -> list[Problem]:
        """Return the problems of the nodes that do not answer, but not that a server is standalone."""
        return [problem for problem in await super().away() if problem.cause in Cause.MAY_PASS]

    async def with_info(self, view: View) -> View:
        """Return a view with the INFO of now; raises if the server has restarted since it was first asked."""
        [reply] = await ask_or_raise(self.fleet, view.name, ("INFO",))
        info, databases = parse_info(text(reply))
        view = replace(view, info=info, databases=databases)
        refuse([loading(view.name)] if info.get("loading") == "1" else [])
        if self._run_ids.setdefault(view.name, view.run_id) != view.run_id:
            message = f"{view.name} has restarted during the restore, so it may have lost keys."
            refuse([node_problem("primary-changed", message, view.name, hint="check that it has its keys")])
        return view

    def origin(self, view: View, slots: Slots) -> Origin:
        """Return a server of the source that has the keys of these slots."""
        return Origin(self.name, self.fleet, view, slots, self.explained)

    async def refuse_unreadable(self, origins: Iterable[Origin]) -> None:
        """Raise NodeFailed unless the user may read all keys of these servers."""
        needed = [
            (origin.view.name, (command,))
            for origin in origins
            for command in ("SCAN", "DUMP", origin.expiry_command, "SELECT")
            if command != "SELECT" or origin.view.last_database
        ]
        refuse(await missing_permissions(self.fleet, needed))
