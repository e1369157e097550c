"""Checks that the nodes which are about to get keys are fit for them (`safety/fitness`)."""

from __future__ import annotations

from collections.abc import Iterable

from clusterboot.base.causes import Cause
from clusterboot.core.nodes.views import Views
from clusterboot.core.observe.setups import ACL_LIST, users_by_node
from clusterboot.core.safety.fitness import Setup, transfer_refusals, transfers
from clusterboot.errors import Exit, NodeFailed, Problem
from clusterboot.topology import Topology
from clusterboot.wire.ask import PING, Asker, ask_each
from clusterboot.wire.replies import Rejected, explain_reply


async def unfit_node_problems(
    fleet: Asker, topology: Topology, views: Views, steps: Iterable[object], *, acted: bool
) -> list[Problem]:
    """Return the refusals for the unfit nodes that `steps` would give keys to. Raises NodeFailed.

    `acted` means that the run has already changed something. The problems then have the exit status of a
    failed node, because a refusal promises that nothing changed.
    """
    planned = transfers(steps, views)
    names = {name for transfer in planned for name in (transfer.source, transfer.target)}
    setups = await read_logins(fleet, views.only(names))
    refusals = transfer_refusals(planned, setups, topology)
    return [problem._replace(exit=Exit.NODE) for problem in refusals] if acted else refusals


async def read_logins(fleet: Asker, views: Views) -> dict[str, Setup]:
    """Return each node's setup, without its settings. Raises NodeFailed."""
    users = users_by_node(await ask_each(fleet, views, ACL_LIST))
    # ACL LIST is an optional permission. Without it, the default user can still be tried.
    hiding = [name for name in views if name not in users]
    open_nodes = await _nodes_without_login(fleet, hiding) if hiding else set()
    return {
        name: Setup(view, settings={}, users=users.get(name, {}), needs_no_login=name in open_nodes)
        for name, view in views.items()
    }


async def _nodes_without_login(fleet: Asker, names: Iterable[str]) -> set[str]:
    """Return the nodes that serve a connection that has not logged in."""
    with fleet.without_login() as anonymous:
        replies = await ask_each(anonymous, names, PING)
    open_nodes = set(replies)
    for name, reply in replies.items():
        if not isinstance(reply, Rejected):
            continue
        # The login is checked first. So any other error, such as NOPERM or MASTERDOWN, comes after a login.
        problem = explain_reply(reply, name)
        if problem.cause is Cause.TOO_MANY_CLIENTS:
            raise NodeFailed(problem)
        if problem.cause is Cause.WRONG_LOGIN:
            open_nodes.remove(name)
    return open_nodes
