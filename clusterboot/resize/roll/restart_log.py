"""Records what each restart changes on its node."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from itertools import chain

from clusterboot.core.acceptance import Acceptance, Risk
from clusterboot.core.keys.expiring_keys import with_expiring_bytes
from clusterboot.core.nodes.borrowed import original_settings
from clusterboot.core.nodes.views import View, Views
from clusterboot.core.observe.fit_nodes import read_logins
from clusterboot.core.safety.fitness import NodeSetup
from clusterboot.errors import Problem, raise_problems
from clusterboot.events import Note, Reporter, Warnings
from clusterboot.resize.handover import replication_users, users_in_use
from clusterboot.resize.roll import restarts
from clusterboot.resize.roll.last_restart import suspected_risks
from clusterboot.resize.roll.restart_order import Group
from clusterboot.resize.roll.weakened_nodes import weakened_risks
from clusterboot.topology import Topology
from clusterboot.wire.ask import Asker, ask_each
from clusterboot.wire.replies import parse_config


class RestartLog:
    """The restarts of one run. `changes` is as in `RollResult`. The methods raise NodeFailed."""

    def __init__(self, fleet: Asker, topology: Topology, report: Reporter, acceptance: Acceptance) -> None:
        self._fleet = fleet
        self._topology = topology
        self._report = report
        self._acceptance = acceptance
        self.changes: list[tuple[str, str]] = []
        self.warnings = Warnings(report)
        # If several nodes lose the same thing, only the warning about the first node is kept.
        self._warning_by_loss: dict[str, Problem] = {}
        # The first node that had each list of changes.
        self._node_by_changes: dict[tuple[str, ...], str] = {}
        # The users that were in use in the last group, just before its restart.
        self._users_before_restart: set[str] = set()
        # The last group's setups before and after its restart. `check_losses` compares and then clears them.
        self._unchecked: list[tuple[NodeSetup, NodeSetup]] = []

    async def before(self, view: View) -> NodeSetup:
        """Return the setup of a node that is about to restart."""
        setup = await self._read(view)
        # Find out now which users are in use on this node. If clients read only from this replica, no other
        # node shows these clients after the restart.
        users_by_node = {view.name: setup.users}
        in_use = await users_in_use(self._fleet, users_by_node, warn=_ignore, seconds=0.0)  # one sample
        self._users_before_restart |= in_use[view.name]
        if view.me.is_replica:  # after a failover, the former primary will log in to this node as masteruser
            self._users_before_restart.add(view.config.get("masteruser", ""))
        return setup

    async def after(self, before: NodeSetup, view: View) -> None:
        """Report what has changed on a node that is back, and keep both setups for `check_losses`."""
        after = await self._read(view)
        self._unchecked.append((before, after))
        changes = tuple(restarts.describe_changes(before, after))
        if not changes:
            return
        self.changes += [(view.name, change) for change in changes]
        first_node = self._node_by_changes.setdefault(changes, view.name)
        if first_node != view.name:
            self._report(Note(f"{view.name} has the same changes as {first_node}"))
            return
        for change in changes:
            self._report(Note(f"changed on {view.name}: {change}"))

    async def check_losses(self, views: Views) -> None:
        """Raise NodeFailed if the last restart has weakened a node, or lost a user that clients are using.

        Warns of other losses. `views` show all members, once the restarted nodes are in sync.
        """
        used_by_group = self._users_before_restart
        self._users_before_restart = set()
        views = await self._with_expiring_bytes(views, [after.view.name for _, after in self._unchecked])
        risks: list[Risk] = []
        while self._unchecked:
            before, after = self._unchecked.pop(0)
            view = views[after.view.name]  # during a full sync, INFO shows no AOF
            risks += weakened_risks(before, after._replace(view=view), views.primary_of(view), self._topology)
            risks += await self._check_users(before, after, views, used_by_group)
        raise_problems(self._acceptance.refusals(risks))

    async def weakened_earlier(
        self, groups: Collection[Group], views: Views, skipped: Collection[str]
    ) -> list[Problem]:
        """Return the problems of the nodes that are still weakened, in `groups` that restarted before."""
        if not groups:
            return []
        setups = await self._read_all(await self._with_expiring_bytes(views, chain(*groups)))
        risks: list[Risk] = []
        for group in groups:
            for name in group:
                risks += suspected_risks(name, group, setups, self._topology, is_skipped=name in skipped)
        return self._acceptance.refusals(risks)

    async def _with_expiring_bytes(self, views: Views, restarted: Iterable[str]) -> Views:
        pairs = [(views.primary_of(views[name]).name, name) for name in restarted]
        return await with_expiring_bytes(self._fleet, views, pairs)

    async def _check_users(
        self, before: NodeSetup, after: NodeSetup, members: Views, used_by_group: set[str]
    ) -> list[Risk]:
        lost = restarts.lost_users(before, after)
        self._acceptance.lost_users.update(lost)
        # If no user was lost, ask no member.
        users_by_member = dict.fromkeys(members, lost) if lost else {}
        in_use = await users_in_use(self._fleet, users_by_member, self.warnings.add)
        node = members[after.view.name]
        for_replication = set()
        if lost and node.me.is_replica:
            for_replication = await replication_users(self._fleet, members.primary_of(node))
        all_in_use = used_by_group.union(for_replication, *in_use.values())
        needed = sorted(user for user in lost if user in all_in_use)
        unused = [user for user in lost if user not in needed]
        new_warning_by_loss = restarts.loss_warnings(before, after, unused)
        # If both dicts have a warning about the same loss, the earlier warning wins.
        self._warning_by_loss = new_warning_by_loss | self._warning_by_loss
        self.warnings.add(self._warning_by_loss.values())
        return [
            restarts.lost_user_risk(node.name, user, lost[user], replicates=user in for_replication)
            for user in needed
        ]

    async def _read(self, view: View) -> NodeSetup:
        setups = await self._read_all(Views({view.name: view}))
        return setups[view.name]

    async def _read_all(self, views: Views) -> dict[str, NodeSetup]:
        setups = await read_logins(self._fleet, views)
        configs = await ask_each(self._fleet, views, ("CONFIG", "GET", "*"))
        return {
            name: setup._replace(settings=original_settings(parse_config(configs[name])))
            for name, setup in setups.items()
        }


def _ignore(_warnings: Iterable[Problem]) -> None:
    pass
