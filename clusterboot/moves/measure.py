"""Checks all moves before the first one starts: how many keys, which method, and any reasons to refuse.

This changes nothing. It only reads, and probes permissions with commands that servers reject. A dry run does
exactly the same.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Mapping, Sequence
from itertools import chain

from clusterboot.base.slots import Slots, union
from clusterboot.base.wording import shortened
from clusterboot.errors import (
    Cause,
    NodeFailed,
    Problem,
    from_problems,
    node_problem,
    raise_problems,
    refusal,
)
from clusterboot.keys.big_keys import too_big
from clusterboot.keys.functions import cannot_copy_functions
from clusterboot.keys.modules import unreadable
from clusterboot.keys.node_keys import cannot_select, count_keys
from clusterboot.moves.target_memory import too_little_memory
from clusterboot.nodes.versions import Method, cannot_move, why_copied
from clusterboot.nodes.views import View, Views
from clusterboot.plan.contents import Contents
from clusterboot.plan.steps import MoveSlots
from clusterboot.results import Transfer
from clusterboot.safety.preflight import databases_needed
from clusterboot.wire.ask import Asker
from clusterboot.wire.node_commands import probes
from clusterboot.wire.permissions import missing_permissions
from clusterboot.wire.replies import Command, Rejected, allow, explain, items, settings, words

# The commands that each method sends to the source and to the target.
_COUNT = "CLUSTER COUNTKEYSINSLOT"
_SENT = {
    "valkey": (
        probes(_COUNT, "CLUSTER MIGRATESLOTS", "CLUSTER GETSLOTMIGRATIONS"),
        probes(_COUNT, "CLUSTER GETSLOTMIGRATIONS"),
    ),
    "redis": (
        probes(_COUNT, "CLUSTER MIGRATION", "COMMAND INFO", "ACL CAT"),
        probes(_COUNT, "CLUSTER MIGRATION", "COMMAND INFO"),
    ),
    "copy": (
        probes(_COUNT, "CLUSTER SETSLOT", "CLUSTER GETKEYSINSLOT", "MIGRATE"),
        probes(_COUNT, "CLUSTER SETSLOT", "RESTORE-ASKING"),
    ),
}

# Write commands that atomic slot migration in Redis never sends to a target. The first two have no keys,
# MIGRATE arrives as DEL, and RESTORE-ASKING is used only for copying.
_NOT_STREAMED = frozenset({"flushall", "flushdb", "migrate", "restore-asking"})


def _sent(source: View, target: View, how: Method) -> list[tuple[str, Command]]:
    """Return (node, command) for each command that a method sends."""
    ends = zip((source.name, target.name), _SENT[source.kind if how == "atomic" else how], strict=True)
    return [(name, command) for name, commands in ends for command in commands]


# For a Valkey job, the source logs in to the target. These are the ACL permissions that its user needs, and
# commands that test them.
_LOGIN_RULES = ("+cluster|syncslots", "~*", "+select", "+@write")
_LOGIN_TESTS: tuple[Command, ...] = (("CLUSTER", "SYNCSLOTS", "x"), ("SELECT", "0"), ("SET", "x", "x"))


async def measure(
    fleet: Asker, steps: Sequence[MoveSlots], views: Views, contents: Contents | None = None
) -> tuple[Transfer, ...]:
    """Return what each step would move, and how. `contents` has the contents of the slots, if known.

    Raises Refused with all problems that forbid any of the steps. Raises NodeFailed instead if a node does
    not answer or rejects a required command.
    """
    names = sorted({(step.node, step.peer) for step in steps})
    pairs = [(views[source], views[target]) for source, target in names]
    why = {pair: await _why_copied(fleet, *ends, views) for pair, ends in zip(names, pairs, strict=True)}
    moves = [(source, target, _method(why[source.name, target.name])) for source, target in pairs]
    problems = [problem for move in moves if (problem := cannot_move(*move))]
    lacking: list[Problem] = []
    try:
        lacking += await missing_permissions(fleet, [command for move in moves for command in _sent(*move)])
        for source, target, method in moves:
            if method == "atomic" and (no_login := await cannot_log_in(fleet, source, target)):
                lacking.append(no_login)
        problems += await _too_few_databases(fleet, pairs, views)
        # A source may still be a replica, which takes over before the slots move.
        by_id = {view.id: view for view in views.values()}
        given = {name: union(step.slots for step in steps if step.node == name) for name, _ in names}
        owners = {name: by_id.get(views[name].me.primary or "", views[name]) for name in given}
        counts = await asyncio.gather(*(count_keys(fleet, owners[name], given[name]) for name in given))
        keys = dict(zip(given, counts, strict=True))
        transfers = tuple(
            _transfer(step, keys[step.node], why[step.node, step.peer], contents) for step in steps
        )
        problems += too_little_memory(transfers, views)
        moving = ((owners[step.node], views[step.peer], step.slots) for step in steps)
        problems += chain(*await asyncio.gather(*(unreadable(fleet, *move) for move in moving)))
        problems += await cannot_copy_functions(fleet, pairs)
        timeout = min(view.node_timeout for view in views.values())
        for name in dict.fromkeys(transfer.step.node for transfer in transfers if transfer.method == "copy"):
            problems += await too_big(fleet, owners[name], given[name], keys[name], timeout)
    except NodeFailed as failed:
        # A failed check must not hide the other checks' results. Report a missing permission only once.
        others = (
            problem for problem in failed.problems if not (lacking and problem.cause in Cause.FORBIDDEN)
        )
        raise from_problems((*problems, *lacking, *others)) from failed
    raise_problems((*problems, *lacking))
    return transfers


def _transfer(step: MoveSlots, keys: Mapping[int, int], why: str, contents: Contents | None) -> Transfer:
    memory = contents.memory if contents is not None else {}
    size = sum(memory.get(slot, 0) for slot in step.slots) if memory else None
    return Transfer(step, keys, _method(why), why, size)


def _method(why: str) -> Method:
    return "copy" if why else "atomic"


async def _why_copied(fleet: Asker, source: View, target: View, views: Views) -> str:
    """Return why slots must be copied rather than migrated atomically, or "" if they need not be.

    Besides the reasons in `why_copied`, a Redis node may forbid or lack a required command.
    """
    why = why_copied(source, target, views.values())
    if why or source.kind == "valkey":
        return why
    if lacking := await missing_permissions(fleet, _sent(source, target, "atomic")):
        rights = "+cluster|migration, +command|info and +acl|cat"
        return f"{lacking[0].message} All members need {rights} for atomic slot migration"
    return await _unknown_command(fleet, source, target)


async def _unknown_command(fleet: Asker, source: View, target: View) -> str:
    """Return why a renamed command could make atomic slot migration in Redis lose keys, or "" if none can.

    If the target lacks a command that the source sends, it only logs an error, and the key is lost. The
    source forwards clients' writes under its own command names. A source without DEL crashes if a key expires
    during the move.
    """
    # Ask the server, because each version adds write commands and uses some of them to transfer keys.
    [listed] = await fleet.ask(source.name, ("ACL", "CAT", "write"))
    if not words(listed):
        return f"{source.name} does not list its write commands, and atomic slot migration needs all of them"
    names = sorted({"select", *words(listed)} - _NOT_STREAMED)
    for view in (source, target):
        [reply] = await fleet.ask(view.name, ("COMMAND", "INFO", *names))
        # Each entry starts with the command's original name, or is nil if there is no such command.
        entries = zip(names, items(reply), strict=False)
        present = {name for name, entry in entries if words(entry)[:1] == [name]}
        if missing := [name.upper().replace("|", " ") for name in names if name not in present]:
            return f"{view.name} lacks {shortened(missing)}, which atomic slot migration needs"
    return ""


async def cannot_copy(fleet: Asker, source: View, target: View, slots: Slots) -> list[Problem]:
    """Return the problems that forbid copying `slots` after their job has failed. Raises NodeFailed."""
    if unread := cannot_move(source, target, "copy"):
        return [unread]
    if problems := await missing_permissions(fleet, _sent(source, target, "copy")):
        return problems
    problems = await unreadable(fleet, source, target, slots)
    timeout = min(source.node_timeout, target.node_timeout)
    return problems + await too_big(fleet, source, slots, await count_keys(fleet, source, slots), timeout)


async def cannot_log_in(fleet: Asker, source: View, target: View, failure: str = "") -> Problem | None:
    """Return a problem if the user that `source`'s jobs log in as is known to lack permissions on `target`.

    `failure` is the message of a failed job. Redis members use a shared secret instead of a user.
    """
    if source.kind == "redis":
        return None
    [login] = await fleet.ask(source.name, ("CONFIG", "GET", "masteruser"))
    user = settings(login).get("masteruser") or "default"
    if named := re.search(r"NOPERM User (\S+) has", failure):
        user = named[1]
    else:
        replies = await fleet.ask(target.name, *(("ACL", "DRYRUN", user, *test) for test in _LOGIN_TESTS))
        # The reply is OK or names the missing permission. An error means that we may not run ACL DRYRUN.
        if all(reply == "OK" or isinstance(reply, Rejected) for reply in replies):
            return None
    what = f"to migrate slots, but {source.name} logs in as that user (primaryuser)"
    message = f"{target.name} does not allow the user {user} {what}."
    return node_problem("no-permission", message, target.name, source.name, **allow(user, _LOGIN_RULES))


async def _too_few_databases(fleet: Asker, pairs: Sequence[tuple[View, View]], views: Views) -> list[Problem]:
    """Return a refusal for each target that lacks a database in which one of its sources has keys."""
    by_last_database = sorted(pairs, key=lambda pair: pair[0].last_database)
    # For each target, check only the source that uses the highest database. A target that has this database
    # has all lower ones too.
    sources = {target.name: source for source, target in by_last_database if source.last_database}
    needed = databases_needed(views.values())
    checks = (_databases(fleet, source, views[name], needed) for name, source in sources.items())
    return [*chain(*await asyncio.gather(*checks))]


async def _databases(fleet: Asker, source: View, target: View, needed: int) -> list[Problem]:
    """Return a refusal if `target` lacks `source`'s last database. The hint asks for `needed` databases."""
    database = source.last_database
    if (reply := await cannot_select(fleet, target.name, database)) is None:
        return []
    if reply.refuses_permission:
        raise NodeFailed(explain(reply, target.name))
    message = f"{source.name} has keys in database {database}, which {target.name} does not have: {reply}"
    hint = f"set cluster-databases to {needed} in the config file of {target.name}, "
    hint += "run 'SHUTDOWN SAVE' on it to keep its keys, and start it again"
    return [refusal("too-few-databases", message, source.name, target.name, hint).as_server_step()]
