"""Records what each restart changes on its node."""

from __future__ import annotations

from collections.abc import Collection, Iterable

from clusterboot.core.application.acl_list import parse_users
from clusterboot.core.nodes.borrowed import original_settings
from clusterboot.core.nodes.views import View
from clusterboot.core.observe.setups import ACL_LIST
from clusterboot.errors import Problem, raise_problems
from clusterboot.events import Note, Reporter, Warnings
from clusterboot.resize.handover import users_in_use
from clusterboot.resize.roll import restarts
from clusterboot.resize.roll.restarts import Setup
from clusterboot.wire.ask import Asker
from clusterboot.wire.replies import as_strings, parse_config


class RestartLog:
    """The restarts of one run. `changes` is as in `RollResult`. The methods raise NodeFailed."""

    def __init__(self, fleet: Asker, report: Reporter) -> None:
        self._fleet = fleet
        self._report = report
        self.changes: list[tuple[str, str]] = []
        self.warnings = Warnings(report)
        # If several nodes lose the same thing, only the warning about the first node is kept.
        self._warning_by_loss: dict[str, Problem] = {}
        # The first node that had each list of changes.
        self._node_by_changes: dict[tuple[str, ...], str] = {}
        # The users that were in use in the last group, just before its restart.
        self._users_before_restart: set[str] = set()
        # The last group's setups before and after its restart. `check_losses` compares and then clears them.
        self._unchecked: list[tuple[Setup, Setup]] = []

    async def before(self, view: View) -> Setup:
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

    async def after(self, before: Setup, view: View) -> None:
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

    async def check_losses(self, members: Collection[str]) -> None:
        """Raise NodeFailed if the last restart lost a user that clients are using; warn of other losses."""
        used_by_group = self._users_before_restart
        self._users_before_restart = set()
        while self._unchecked:
            before, after = self._unchecked.pop(0)
            await self._check_node(before, after, members, used_by_group)

    async def _check_node(
        self, before: Setup, after: Setup, members: Collection[str], used_by_group: set[str]
    ) -> None:
        lost = restarts.lost_users(before, after)
        # If no user was lost, ask no member.
        users_by_member = dict.fromkeys(members, lost) if lost else {}
        in_use = await users_in_use(self._fleet, users_by_member, self.warnings.add)
        all_in_use = used_by_group.union(*in_use.values())
        needed = sorted(user for user in lost if user in all_in_use)
        unused = [user for user in lost if user not in needed]
        new_warning_by_loss = restarts.loss_warnings(before, after, unused)
        # If both dicts have a warning about the same loss, the earlier warning wins.
        self._warning_by_loss = new_warning_by_loss | self._warning_by_loss
        self.warnings.add(self._warning_by_loss.values())
        raise_problems(restarts.lost_user_problem(before.view.name, user, lost[user]) for user in needed)

    async def _read(self, view: View) -> Setup:
        acl_reply, config_reply = await self._fleet.ask(view.name, ACL_LIST, ("CONFIG", "GET", "*"))
        settings = original_settings(parse_config(config_reply))
        users = parse_users(as_strings(acl_reply))
        return Setup(view=view, settings=settings, users=users)


def _ignore(_warnings: Iterable[Problem]) -> None:
    pass
