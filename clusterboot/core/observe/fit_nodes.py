"""Checks that the nodes which are about to get keys are fit for them (`safety/fitness`)."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from dataclasses import replace
from functools import partial

from clusterboot.base.causes import Cause
from clusterboot.core.application.replication_logins import CERTIFICATE_LOGIN
from clusterboot.core.nodes.parsing import parse_info
from clusterboot.core.nodes.views import View, Views
from clusterboot.core.observe.setups import ACL_LIST, users_by_node
from clusterboot.core.safety.fitness import (
    Setup,
    count_missing_keys,
    may_have_evicted,
    transfer_refusals,
    transfers,
)
from clusterboot.errors import Exit, NodeFailed, Problem
from clusterboot.topology import Topology
from clusterboot.wire.ask import Asker, ask_all, ask_each
from clusterboot.wire.replies import Command, Rejected, explain_reply, parse_config

_KEY_COUNT_SAMPLES = 10
_LOG_IN_AS_DEFAULT: Command = ("AUTH", "default", "not-a-password")  # a user with nopass accepts any
_READ_A_KEY: Command = ("GET", "{no-such-key}")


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
    for primary, replica, is_failover in planned:
        if is_failover and may_have_evicted(views[replica], views[primary]):
            missing_keys = await _count_missing_keys(fleet, views[replica], views[primary])
            setups[replica] = setups[replica]._replace(missing_keys=missing_keys)
    refusals = transfer_refusals(planned, setups, topology)
    return [problem._replace(exit=Exit.NODE) for problem in refusals] if acted else refusals


async def _count_missing_keys(fleet: Asker, replica: View, primary: View) -> int:
    """Return `count_missing_keys` from the best of a few samples, because writes make each one less exact."""

    async def read(view: View) -> View:
        [reply] = await fleet.ask(view.name, ("INFO",))
        info, databases = parse_info(reply)
        return replace(view, info=info, databases=databases)

    counts = []
    for _ in range(_KEY_COUNT_SAMPLES):
        replica, primary = await asyncio.gather(read(replica), read(primary))
        if replica.key_count >= primary.key_count:
            return 0
        counts.append(count_missing_keys(replica, primary))
    return max(counts)


async def read_logins(fleet: Asker, views: Views) -> dict[str, Setup]:
    """Return each node's setup, without its settings. Raises NodeFailed."""
    users = users_by_node(await ask_each(fleet, views, ACL_LIST))
    setups = {name: Setup(view, settings={}, users=users.get(name, {})) for name, view in views.items()}
    if users.keys() == views.keys():
        return setups
    # ACL LIST is an optional permission. Without it, the default user can still be tried. Try it on all
    # nodes, so that equal rules give equal results.
    with fleet.without_login() as anonymous:
        is_open, problems = await ask_all(views, partial(_needs_no_login, fleet, anonymous))
    if problems:
        raise NodeFailed(*problems.values())
    return {name: setup._replace(needs_no_login=is_open[name]) for name, setup in setups.items()}


async def _needs_no_login(fleet: Asker, anonymous: Asker, name: str) -> bool:
    """Return whether a node lets a client without a password run a command that reads a key."""
    login = [_LOG_IN_AS_DEFAULT] if await _certificate_may_log_in(fleet, name) else []
    replies = await anonymous.ask(name, *login, _READ_A_KEY)
    errors = [reply for reply in replies if isinstance(reply, Rejected)]
    for error in errors:
        problem = explain_reply(error, name)
        if problem.cause is Cause.TOO_MANY_CLIENTS:
            raise NodeFailed(problem)
    # The login and the command are checked first. So any other error, such as MOVED or a denied key, comes
    # after both have passed. A failed AUTH counts too, because it leaves the certificate's user logged in.
    return not any(error.needs_login or error.wrong_login or _denies_command(error) for error in errors)


def _denies_command(error: Rejected) -> bool:
    return error.denied and not error.denied_data


async def _certificate_may_log_in(fleet: Asker, name: str) -> bool:
    """Return whether a node may take clusterboot's certificate for a login.

    Otherwise, AUTH is not sent, because a failed one may set off an alert.
    """
    if not (fleet.tls and fleet.tls.cert):
        return False
    [reply] = await fleet.ask(name, ("CONFIG", "GET", CERTIFICATE_LOGIN))
    return isinstance(reply, Rejected) or parse_config(reply).get(CERTIFICATE_LOGIN, "off") != "off"
