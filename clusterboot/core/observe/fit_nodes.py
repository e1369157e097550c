"""Checks that the nodes which are about to get keys are fit for them (`safety/fitness`)."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from functools import partial

from clusterboot.base.causes import Cause
from clusterboot.core.acceptance import Acceptance
from clusterboot.core.application.replication_logins import CERTIFICATE_LOGIN
from clusterboot.core.keys.expiring_keys import with_expiring_bytes
from clusterboot.core.nodes.parsing import parse_info
from clusterboot.core.nodes.views import Views, to_int
from clusterboot.core.observe.setups import ACL_LIST, users_by_node
from clusterboot.core.safety.fitness import NodeSetup, may_have_evicted, transfer_risks, transfers
from clusterboot.errors import Exit, NodeFailed, Problem
from clusterboot.topology import Topology
from clusterboot.wire.ask import FAST_POLL_SECONDS, Asker, ask_all, ask_each, now, with_distance
from clusterboot.wire.node_commands import acl_probes
from clusterboot.wire.replies import Command, Rejected, explain_reply, parse_config

# If the number of keys goes up and down, one sample in four shows a shortage by chance. This many do not.
_KEY_COUNT_SAMPLES = 20
# Max seconds for a replica to catch up in a sample.
_CATCH_UP_SECONDS = 5.0
_LOG_IN_AS_DEFAULT: Command = ("AUTH", "default", "not-a-password")  # a user with nopass accepts any
# Each of these would get at keys, but changes nothing with these arguments.
_KEY_PROBES = (("GET", "{no-such-key}"), *acl_probes("DEL", "PSYNC", "CONFIG SET"))


async def unfit_node_problems(
    fleet: Asker,
    topology: Topology,
    views: Views,
    steps: Iterable[object],
    acceptance: Acceptance,
    *,
    acted: bool,
) -> list[Problem]:
    """Return the refusals for the unfit nodes that `steps` would give keys to. Raises NodeFailed.

    `acted` means that the run has already changed something. The problems then have the exit status of a
    failed node, because a refusal promises that nothing changed.
    """
    planned = transfers(steps, views)
    names = {name for transfer in planned for name in (transfer.source, transfer.target)}
    failovers = [(transfer.source, transfer.target) for transfer in planned if transfer.is_failover]
    views = await with_expiring_bytes(fleet, views, failovers)
    setups = await read_logins(fleet, views.only(names))
    for primary, replica, is_failover in planned:
        if is_failover and may_have_evicted(views[replica], views[primary]):
            missing_keys = await _count_missing_keys(fleet, replica, primary)
            setups[replica] = setups[replica]._replace(missing_keys=missing_keys)
    refusals = acceptance.refusals(transfer_risks(planned, setups, topology))
    return [problem._replace(exit=Exit.NODE) for problem in refusals] if acted else refusals


async def _count_missing_keys(fleet: Asker, replica: str, primary: str) -> int:
    """Return how many fewer keys a replica has than its primary, in every one of several samples.

    Clients keep writing, so each sample reads the replica between two readings of the primary.
    """

    async def read(name: str, offset_field: str) -> tuple[int, int]:
        info, databases = parse_info(*await fleet.ask(name, ("INFO",)))
        return sum(databases.values()), to_int(info.get(offset_field, ""))

    async def sample() -> int:
        keys_before, offset = await read(primary, "master_repl_offset")
        end = now() + with_distance(fleet, _CATCH_UP_SECONDS)
        while now() < end:
            replica_keys, replica_offset = await read(replica, "slave_repl_offset")
            if replica_offset >= offset:
                keys_after, _ = await read(primary, "master_repl_offset")
                return min(keys_before, keys_after) - replica_keys
            await asyncio.sleep(FAST_POLL_SECONDS)
        return 0  # the failover waits for a replica that lags, and says so

    counts: list[int] = []
    while len(counts) < _KEY_COUNT_SAMPLES and all(count > 0 for count in counts):
        counts.append(await sample())
    return max(0, min(counts))


async def read_logins(fleet: Asker, views: Views) -> dict[str, NodeSetup]:
    """Return each node's setup, without its settings. Raises NodeFailed."""
    users = users_by_node(await ask_each(fleet, views, ACL_LIST))
    setups = {name: NodeSetup(view, settings={}, users=users.get(name, {})) for name, view in views.items()}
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
    """Return whether a node lets a client without a password run any of `_KEY_PROBES`."""
    login = [_LOG_IN_AS_DEFAULT] if await _certificate_may_log_in(fleet, name) else []
    replies = await anonymous.ask(name, *login, *_KEY_PROBES)
    errors = [reply for reply in replies if isinstance(reply, Rejected)]
    for error in errors:
        problem = explain_reply(error, name)
        if problem.cause is Cause.TOO_MANY_CLIENTS:
            raise NodeFailed(problem)
    # After a failed AUTH, the probes have run as the certificate's user, which stays logged in.
    if any(error.needs_login or error.wrong_login for error in errors):
        return False
    # The command is checked before its keys and their slot. So after MOVED or a denied key, it has passed.
    denied = [error for error in errors if error.denied_or_unknown and not error.denied_data]
    return len(denied) < len(_KEY_PROBES)


async def _certificate_may_log_in(fleet: Asker, name: str) -> bool:
    """Return whether a node may take clusterboot's certificate for a login.

    Otherwise, AUTH is not sent, because a failed one may set off an alert.
    """
    if not (fleet.tls and fleet.tls.cert):
        return False
    [reply] = await fleet.ask(name, ("CONFIG", "GET", CERTIFICATE_LOGIN))
    return isinstance(reply, Rejected) or parse_config(reply).get(CERTIFICATE_LOGIN, "off") != "off"
