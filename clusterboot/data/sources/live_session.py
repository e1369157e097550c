"""Connects to a live source of `restore`. Rewords the source's problems, so that they name the source."""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from shlex import quote

from clusterboot.base.causes import Cause
from clusterboot.base.command_lines import STATUS
from clusterboot.base.slots import Slots
from clusterboot.base.wording import introduce
from clusterboot.core.nodes.parsing import parse_info
from clusterboot.core.nodes.views import View, to_int
from clusterboot.core.observe.survey import sentinel_problem
from clusterboot.core.safety.absent_nodes import with_status_first_hint
from clusterboot.data.counts import (
    EXPIRY_COUNTERS,
    count_flushes,
    expiring_keys,
    flush_problem,
    increase,
    is_wide_gap,
)
from clusterboot.data.lasting_connection import restart_problem
from clusterboot.data.session import Session
from clusterboot.data.sources.batches import BatchHandler, Origin, Scan
from clusterboot.errors import (
    ClusterbootError,
    Kind,
    Problem,
    error_from,
    join_steps,
    raise_problems,
    warning,
)
from clusterboot.topology import Topology
from clusterboot.wire.ask import Asker, ask_or_raise
from clusterboot.wire.permissions import missing_permissions
from clusterboot.wire.replies import loading_problem

# These replace the usual hints, which assume a cluster that clusterboot manages.
_HINTS = {
    Cause.NOT_LISTENING: "check its host and port; for a cluster, name any member that is running",
    Cause.WRONG_LOGIN: "check 'auth' in its topology file; --ask-pass applies only to the target",
    Cause.CLUSTER_DISABLED: "pass each standalone server as a separate source",
    Cause.UNKNOWN_COMMAND: "save the source as an RDB file, and restore from that file",
}


class LiveSession(Session):
    """The session for one live source. `run` is the session of the whole restore.

    `name` is the source's topology file if `has_file` is true, and otherwise the source's address. `login`
    has the command-line options for logging in at that address.
    """

    side = "source"  # the word that messages use for this server or cluster

    def __init__(
        self, run: Session, name: str, topology: Topology, fleet: Asker, *, has_file: bool, login: str = ""
    ) -> None:
        super().__init__(topology, fleet, run.report, run.deadline, run.selection)
        self.warnings = run.warnings
        self.run = run
        self.name = name
        run.sources.append(self)
        self.lists_all_members = True  # becomes false when an unlisted member is discovered
        self._has_file = has_file
        self._login = login
        # These record the first state of each server: its view, how often it had been flushed, and how many
        # keys matched the pattern in its first scan.
        self._first_view_by_name: dict[str, View] = {}
        self._flush_count_by_name: dict[str, int] = {}
        self._match_count_by_name: dict[str, int] = {}
        self._clock_offset_by_name: dict[str, float] = {}  # for `Origin.clock_offset`

    def reword(self, problem: Problem) -> Problem:
        """Return the problem, reworded to name the source and with advice that applies to it."""
        if problem.source:  # it has already been reworded
            return problem
        needs_status = problem.kind is Kind.FOR_STATUS or problem.cause is Cause.CLUSTER_DOWN
        if problem.advice and not needs_status:
            problem = self._with_source_hint(problem)
        with_status_first = with_status_first_hint(problem, self.views)
        if with_status_first != problem:  # the node is stopped, and starting it could lose keys
            problem = with_status_first
            needs_status = True
        file_lacks_members = self._has_file and not self.lists_all_members
        if needs_status and file_lacks_members:
            # Ask the user to complete the file first. Otherwise `status` would treat the other members as
            # unlisted nodes, and might suggest retiring them.
            step = f"add the other members to 'nodes' in {self.name}, at the addresses that clients use"
            problem = problem._replace(server_steps=join_steps(step, problem.server_steps or ""))
        if needs_status and not self._has_file:
            problem = self._with_status_by_address(problem)
        message = introduce(self.side, self.name, problem.message)
        return problem._replace(message=message, source=self.name)

    def _with_status_by_address(self, problem: Problem) -> Problem:
        """Return the problem with an address and the login added to its `status` command.

        If possible, the address is not that of the faulty node. If `status` were given a stopped node, it
        would not find the cluster, and would advise starting that node.
        """
        others = [name for name in (self.name, *self.views) if name != problem.node]
        member = others[0] if others else self.name
        return problem.with_command_replaced(STATUS, f"clusterboot status {quote(member)}{self._login}")

    def _with_source_hint(self, problem: Problem) -> Problem:
        """Return the problem with a hint for a source, or unchanged if its usual hint applies."""
        if not self._has_file and problem.cause is Cause.WRONG_LOGIN:
            if not self._login:
                problem = problem._replace(message=f"{problem.node} requires a password.")
                return problem.with_hint("add --password-env NAME (the variable that holds its password)")
            return problem.with_hint(
                f"check '{self._login.strip()}'; a source without a password needs no login"
            )
        # If the very first connection is closed or gets an invalid reply, the port may require TLS.
        has_answered = bool(self._first_view_by_name)
        is_new_address = not self._has_file and not has_answered
        if is_new_address and problem.cause in (Cause.NOT_REDIS | Cause.HUNG_UP):
            tls = "tls: {ca: ca.pem}  # add 'cert' and 'key' if it requires a client certificate"
            hint = "check the port; if it uses TLS, put these lines in old.yaml, "
            hint += "and pass that file as the source:"
            return problem.with_hint(hint, extra_lines=("version: 1", f'nodes: ["{self.name}"]', tls))
        if problem.kind is Kind.NEVER_FORMED:
            return problem.with_hint("check that this is the right source")
        return problem.with_hint(_HINTS[problem.cause]) if problem.cause in _HINTS else problem

    @contextmanager
    def rewording_errors(self) -> Iterator[None]:
        """Reword errors raised in the block so that they name the source."""
        try:
            yield
        except ClusterbootError as failed:
            raise error_from(map(self.reword, failed.problems)) from failed

    def warn(self, problems: Iterable[Problem]) -> None:
        """Reword each warning to name the source, and report it once."""
        super().warn(map(self.reword, problems))

    async def away_problems(self) -> list[Problem]:
        """Return the problems of the nodes that do not answer, but only the problems that may be temporary.

        The check sends CLUSTER INFO, which a standalone server always rejects. Without the filter, a healthy
        standalone server would be reported.
        """
        problems = await super().away_problems()
        return [problem for problem in problems if problem.cause in Cause.MAY_CLEAR]

    async def with_info(self, view: View) -> View:
        """Return the view with fresh INFO. Raises if the server has restarted since the first query."""
        [reply] = await ask_or_raise(self.fleet, view.name, ("INFO",))
        raise_problems([sentinel_problem(view.name, reply)])
        info, databases = parse_info(reply)
        view = replace(view, info=info, databases=databases)
        self._note_clock(view)
        if info.get("loading") == "1":
            raise_problems([loading_problem(view.name)])
        first = self._first_view_by_name.setdefault(view.name, view)
        if first.run_id != view.run_id:
            raise_problems([restart_problem(view.name)])
        if view.peers and not first.peers:  # the first view lacked CLUSTER NODES, so replace it
            self._first_view_by_name[view.name] = view
        if view.name not in self._flush_count_by_name:
            self._flush_count_by_name |= await count_flushes(self.fleet, [view])
        return view

    def _note_clock(self, view: View) -> None:
        """Record how far a server's clock is ahead, from INFO that has just arrived."""
        if microseconds := to_int(view.info.get("server_time_usec", "")):
            offset = microseconds / 1e6 - time.time()
            # A reply that was delayed makes the clock seem behind, so the highest reading is the best.
            highest = self._clock_offset_by_name.get(view.name, offset)
            self._clock_offset_by_name[view.name] = max(highest, offset)

    def origin(self, view: View, slots: Slots) -> Origin:
        """Return the Origin for the source server that holds these slots. `view` is from `with_info`."""
        return Origin(
            source=self.name,
            fleet=self.fleet,
            view=view,
            slots=slots,
            rewording_errors=self.rewording_errors,
            clock_offset=self._clock_offset_by_name.get(view.name, 0.0),
            live=True,
        )

    async def read(self, scan: Scan, handle: BatchHandler, max_keys: int) -> None:
        """Run a scan, and check that the server has not lost keys."""
        await scan.run(self.run, handle, max_keys)
        before = scan.origin.view
        with self.rewording_errors():
            after = await self.with_info(before)
            await self._check_count(scan, after)
        if increase(before, after, "evicted_keys"):
            message = f"{before.name} evicted keys while it was being read, so the copy may lack them."
            hint = "this is normal for a cache; otherwise, raise its maxmemory"
            self.warn([warning("source-evicts", message, before.name, hint=hint)])

    async def _check_count(self, scan: Scan, after: View) -> None:
        """Warn if a scan listed far fewer keys than the server had at first.

        If the server has also been flushed, raise NodeFailed instead of warning. `after` is the server's view
        after the scan. It is compared with the first view of the whole run, not of this scan.
        """
        name = after.name
        first = self._first_view_by_name[name]
        is_cluster_node = bool(first.peers)
        if is_cluster_node:
            has_read_all_slots = scan.slots == set(first.me.slots)
            if not has_read_all_slots or _counts_other_slots(first):
                return  # the two counts are for different slots
        flushes = await count_flushes(self.fleet, [after])
        flushed = flushes[name] > self._flush_count_by_name[name]
        old_count = sum(self.selection.databases(first).values())
        new_count = scan.keys + scan.skipped
        if self.selection.pattern is not None:
            # INFO counts all keys, but the scan lists only the keys that match. So compare either two counts
            # from INFO, or this scan with the first scan.
            if flushed:
                new_count = sum(self.selection.databases(after).values())
            else:
                old_count = self._match_count_by_name.setdefault(name, new_count)
        expired_or_evicted = increase(first, after, *EXPIRY_COUNTERS, "evicted_keys")
        # A replica's counters do not include expired keys, because its primary deletes those keys. So assume
        # that every key with a TTL may have expired.
        if first.info.get("role") == "slave" and not flushed:
            expired_or_evicted += expiring_keys(first)
        missing = old_count - new_count
        if is_wide_gap(missing - expired_or_evicted, total=old_count):
            if flushed:
                raise_problems([flush_problem([name])])
            message = f"{name} had {old_count:,} keys when the copy began, but only {new_count:,} were found."
            hint = "check whether clients deleted the others on purpose"
            self.warn([warning("keys-missing", message, name, hint=hint)])

    async def refuse_unreadable(self, origins: Iterable[Origin]) -> None:
        """Raise NodeFailed unless the user may read all keys on these servers."""
        needed = []
        selects = []
        for origin in origins:
            name = origin.view.name
            needed += [(name, (command,)) for command in ("SCAN", "DUMP", origin.expiry_command)]
            extra_databases = [number for number in self.selection.databases(origin.view) if number != 0]
            if extra_databases:
                selects += [(name, ("SELECT", str(number))) for number in extra_databases]
                selects.append((name, ("SELECT", "0")))  # the probes really run, so return to database 0
        raise_problems(await missing_permissions(self.fleet, needed, extra_probes=selects))


class WatchedSession(LiveSession):
    """The session for either `side` of a comparison or a migration.

    It does not check key counts after a scan, because `compare` and `migrate` notice missing keys themselves.
    """

    def _with_source_hint(self, problem: Problem) -> Problem:
        sessions = [session for session in self.run.sources if isinstance(session, LiveSession)]
        named_by_address = [session for session in sessions if not session._has_file]
        shares_login = bool(self._login) and len(named_by_address) > 1
        if shares_login and problem.cause is Cause.WRONG_LOGIN:
            return problem.with_hint(
                "the login applies to both addresses; if theirs differ, name a topology file for one"
            )
        is_managed_target = self.side == "target" and self._has_file
        if is_managed_target:  # the usual hints apply to a cluster that clusterboot manages
            return problem
        return super()._with_source_hint(problem)

    async def read(self, scan: Scan, handle: BatchHandler, max_keys: int) -> None:
        """Run a scan."""
        await scan.run(self.run, handle, max_keys)


def _counts_other_slots(view: View) -> bool:
    """Return whether a node's key count may include keys in slots that the node does not own.

    Such keys are either arriving in a move, or the node is still deleting them after a move.
    """
    trimming = view.cluster.get("cluster_slot_migration_active_trim_running", "0") != "0"
    return trimming or bool(view.in_atomic_move) or view.me.has_open_slots
