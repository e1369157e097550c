"""Checks all moves before the first one starts: how many keys, which method, and any reasons to refuse.

These checks change nothing. They only read, and probe permissions with commands that servers reject. A dry
run makes exactly the same checks.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Mapping, Sequence

from clusterboot.base.causes import Cause
from clusterboot.base.slots import Slots, union
from clusterboot.base.wording import join_few, with_verb
from clusterboot.core.acceptance import Acceptance
from clusterboot.core.application.replication_logins import CERTIFICATE_LOGIN
from clusterboot.core.keys.big_keys import KeySizes, measure_keys
from clusterboot.core.keys.expiring_keys import with_expiring_bytes
from clusterboot.core.keys.functions import function_copy_problems
from clusterboot.core.keys.modules import module_refusals
from clusterboot.core.keys.node_keys import count_keys, select_rejection
from clusterboot.core.nodes.versions import MoveMethod, move_version_refusal, non_atomic_reason
from clusterboot.core.nodes.views import View, Views
from clusterboot.core.permissions import ProblemFilter, all_blocking
from clusterboot.core.plan.contents import SlotUsage
from clusterboot.core.plan.steps import MoveSlots, Replicate
from clusterboot.core.results import PlannedMove
from clusterboot.core.safety.preflight import databases_needed, describe_databases, missing_databases
from clusterboot.errors import Exit, NodeFailed, Problem, error_from, node_problem, refusal
from clusterboot.resize.moves.disabled_commands import disabled_del_refusals, nodes_lacking
from clusterboot.resize.moves.risks import read_risk, risk_warning
from clusterboot.resize.moves.target_memory import memory_risks
from clusterboot.wire.ask import Asker
from clusterboot.wire.node_commands import acl_probes
from clusterboot.wire.permissions import missing_permissions
from clusterboot.wire.replies import (
    Command,
    Rejected,
    acl_remedy,
    as_list,
    as_strings,
    explain_reply,
    parse_config,
)

_COUNT_KEYS = "CLUSTER COUNTKEYSINSLOT"
# The commands that each way of moving slots needs: first on the source, then on the target. "valkey" and
# "redis" stand for atomic slot migration on that kind of server.
_PROBES = {
    "valkey": (
        acl_probes(_COUNT_KEYS, "CLUSTER MIGRATESLOTS", "CLUSTER GETSLOTMIGRATIONS"),
        acl_probes(_COUNT_KEYS, "CLUSTER GETSLOTMIGRATIONS"),
    ),
    "redis": (
        acl_probes(_COUNT_KEYS, "CLUSTER MIGRATION", "COMMAND INFO", "ACL CAT"),
        acl_probes(_COUNT_KEYS, "CLUSTER MIGRATION", "COMMAND INFO"),
    ),
    "copy": (
        acl_probes(_COUNT_KEYS, "CLUSTER SETSLOT", "CLUSTER GETKEYSINSLOT", "MIGRATE"),
        acl_probes(_COUNT_KEYS, "CLUSTER SETSLOT", "SELECT", "RESTORE-ASKING"),  # MIGRATE sends the last two
    ),
}

# Write commands that atomic slot migration in Redis never sends to a target. FLUSHALL and FLUSHDB have no
# keys, MIGRATE arrives as DEL, and RESTORE-ASKING is used only for copying.
_NOT_STREAMED = frozenset({"flushall", "flushdb", "migrate", "restore-asking"})


def _probes_for(source: View, target: View, method: MoveMethod) -> list[tuple[str, Command]]:
    """Return (node, command) for each command that a method sends."""
    if method == "atomic":
        to_source, to_target = _PROBES[source.kind]
    else:
        to_source, to_target = _PROBES["copy"]
    return [(source.name, probe) for probe in to_source] + [(target.name, probe) for probe in to_target]


# For a Valkey job, the source logs in to the target. `_LOGIN_RULES` are the ACL permissions that the source's
# user needs there, and `_LOGIN_TESTS` are the commands that test those permissions.
_LOGIN_RULES = ("+cluster|syncslots", "~*", "+select", "+@write")
_LOGIN_TESTS: tuple[Command, ...] = (("CLUSTER", "SYNCSLOTS", "x"), ("SELECT", "0"), ("SET", "x", "x"))

# The commands that each node is known to have. A node may be in many pairs, and COMMAND INFO is slow to read.
_KnownCommands = dict[str, set[str]]


async def measure_moves(
    fleet: Asker,
    steps: Sequence[MoveSlots],
    views: Views,
    contents: SlotUsage | None = None,
    attaching: Sequence[Replicate] = (),
    only_blocking: ProblemFilter = all_blocking,
    acceptance: Acceptance | None = None,
) -> tuple[PlannedMove, ...]:
    """Return what each step would move, and how.

    `contents` has the contents of the slots, if known. `attaching` has the replicas that the run has yet to
    attach.

    Raises Refused with all problems that forbid any of the steps. Raises NodeFailed instead if a node does
    not answer or rejects a required command.
    """
    pair_names = sorted({(step.node, step.peer) for step in steps})
    pairs = [(views[source], views[target]) for source, target in pair_names]
    copy_reason_by_pair: dict[tuple[str, str], str] = {}
    known_commands: _KnownCommands = {}
    for source, target in pairs:
        copy_reason_by_pair[source.name, target.name] = await _copy_reason(
            fleet, source, target, views, attaching, known_commands
        )
    problems: list[Problem] = []
    probes: list[tuple[str, Command]] = []
    atomic_pairs = []
    for source, target in pairs:
        method = _method(copy_reason_by_pair[source.name, target.name])
        if method == "atomic":
            atomic_pairs.append((source, target))
        if problem := move_version_refusal(source, target, method):
            problems.append(problem)
        probes += _probes_for(source, target, method)
    denied: list[Problem] = []  # missing permissions, which the `except` block needs separately
    moves: list[PlannedMove] = []
    try:
        denied += only_blocking(await missing_permissions(fleet, probes))
        for source, target in atomic_pairs:
            login_problem = await job_login_problem(fleet, source, target)
            if login_problem:
                denied.append(login_problem)
        problems += await disabled_del_refusals(fleet, (step.node for step in steps), views, attaching)
        problems += await _database_refusals(fleet, pairs, views)
        slots_by_source = {name: _outgoing_slots(steps, name) for name, _target in pair_names}
        # Query the slots' current owner. A source may still be a replica that takes over before the move.
        owner_by_source = {name: views.primary_of(views[name]) for name in slots_by_source}
        counting = [
            count_keys(fleet, owner_by_source[name], slots_by_source[name]) for name in slots_by_source
        ]
        counts = await asyncio.gather(*counting)
        keys_by_source = dict(zip(slots_by_source, counts, strict=True))
        moves = [
            _planned_move(
                step, keys_by_source[step.node], copy_reason_by_pair[step.node, step.peer], contents
            )
            for step in steps
        ]
        holders = [*pair_names, *((target, target) for _source, target in pair_names)]
        risks = memory_risks(moves, await with_expiring_bytes(fleet, views, holders))
        problems += (acceptance or Acceptance()).refusals(risks)
        checks = [
            module_refusals(fleet, owner_by_source[step.node], views[step.peer], step.slots) for step in steps
        ]
        refusals_by_step = await asyncio.gather(*checks)
        for refusals in refusals_by_step:
            problems += refusals
        problems += only_blocking(await function_copy_problems(fleet, pairs))
        node_timeout = min(view.node_timeout for view in views.values())
        key_bytes: dict[int, float] = {}
        copying_sources = [move.step.node for move in moves if move.method == "copy"]
        for name in dict.fromkeys(copying_sources):  # each source once, in order
            sizes = await measure_keys(
                fleet, owner_by_source[name], slots_by_source[name], keys_by_source[name], node_timeout
            )
            key_bytes |= sizes.key_bytes
            problems += sizes.refusals
    except NodeFailed as failed:
        if moves and not (problems or denied or only_blocking(failed.problems)):
            # A dry run's user may not read keys or functions. The moves are known, but not fully checked.
            return tuple(move._replace(warning=_unchecked_warning(failed.problems[0])) for move in moves)
        # Also report what the earlier checks found. If they found missing permissions, drop the permission
        # errors of the failed check, so that a missing permission is reported only once.
        failures = failed.problems
        if denied:
            failures = tuple(problem for problem in failures if problem.cause not in Cause.FORBIDDEN)
        raise error_from((*problems, *denied, *failures)) from failed
    if problems or denied:
        raise error_from((*problems, *denied))
    # `key_bytes` is indexed by slot, so all moves can share it.
    moves = [move._replace(key_bytes=key_bytes) for move in moves]
    return tuple([await _avoid_known_bugs(fleet, move, views) for move in moves])


def _unchecked_warning(denied: Problem) -> Problem:
    hint = "some checks were skipped, so the real run may refuse these slot moves. To include them, run this "
    hint += "as an administrator on each node:"
    return denied.with_hint(hint, extra_lines=denied.extra_lines)._replace(exit=Exit.DONE)


async def _avoid_known_bugs(fleet: Asker, move: PlannedMove, views: Views) -> PlannedMove:
    """Return the move as a copy if a known bug puts it at risk, or with a warning if copying is refused."""
    if move.method == "copy":
        return move
    source = views.primary_of(views[move.step.node])
    target = views[move.step.peer]
    risk = await read_risk(fleet, source, target)
    if not risk:
        return move
    sizes = await measure_copy(fleet, source, target, move.step.slots)
    if sizes.refusals:
        return move._replace(warning=risk_warning(source, risk, sizes.refusals[0]))
    return move._replace(method="copy", why_copied=risk, key_bytes=sizes.key_bytes)


def _outgoing_slots(steps: Sequence[MoveSlots], source: str) -> Slots:
    return union(step.slots for step in steps if step.node == source)


def _planned_move(
    step: MoveSlots, keys_by_slot: Mapping[int, int], copy_reason: str, contents: SlotUsage | None
) -> PlannedMove:
    size = None
    if contents is not None and contents.memory:
        memory = contents.memory
        size = sum(memory.get(slot, 0) for slot in step.slots)
    return PlannedMove(
        step=step, keys_by_slot=keys_by_slot, method=_method(copy_reason), why_copied=copy_reason, size=size
    )


def _method(copy_reason: str) -> MoveMethod:
    """Return the method for a result of `_copy_reason`, which is empty if nothing forces a copy."""
    return "copy" if copy_reason else "atomic"


async def _copy_reason(
    fleet: Asker,
    source: View,
    target: View,
    views: Views,
    attaching: Sequence[Replicate],
    known_commands: _KnownCommands,
) -> str:
    """Return why slots must be copied rather than migrated atomically, or "" if they need not be.

    Besides the reasons in `non_atomic_reason`, a node may forbid or lack a required command.
    """
    reason = non_atomic_reason(source, target, views.values())
    if reason:
        return reason
    if source.kind == "valkey":
        lacking = await nodes_lacking(fleet, "UNLINK", (source.name, target.name), views, attaching)
        return f"{with_verb(lacking, 'lacks')} UNLINK, which atomic slot migration needs" if lacking else ""
    denied = await missing_permissions(fleet, _probes_for(source, target, "atomic"))
    if denied:
        rights = "+cluster|migration, +command|info and +acl|cat"
        return f"{denied[0].message} All members need {rights} for atomic slot migration"
    return await _missing_command_reason(fleet, source, target, known_commands)


async def _missing_command_reason(fleet: Asker, source: View, target: View, known: _KnownCommands) -> str:
    """Return why a renamed command could make atomic slot migration in Redis lose keys, or "" if none can.

    The source forwards clients' writes under its own command names. If the target lacks such a command, the
    target only logs an error, and the key is lost. A source without DEL crashes if a key expires during the
    move. This adds its findings to `known`.
    """
    # Ask the source for its write commands, because each version adds new ones and uses some to send keys.
    [listed] = await fleet.ask(source.name, ("ACL", "CAT", "write"))
    if not as_strings(listed):
        return f"{source.name} does not list its write commands, and atomic slot migration needs all of them"
    streamed = {"select", *as_strings(listed)} - _NOT_STREAMED
    for view in (source, target):
        present = known.setdefault(view.name, set())
        present |= await _existing_commands(fleet, view.name, sorted(streamed - present))
        missing = [name.upper().replace("|", " ") for name in sorted(streamed - present)]
        if missing:
            return f"{view.name} lacks {join_few(missing)}, which atomic slot migration needs"
    return ""


async def _existing_commands(fleet: Asker, node: str, names: Sequence[str]) -> set[str]:
    """Return those of the commands that a node has under their own name."""
    if not names:
        return set()
    [reply] = await fleet.ask_raw(node, ("COMMAND", "INFO", *names))
    # Each entry starts with the command's original name, or is nil if there is no such command.
    entries = zip(names, as_list(reply), strict=False)
    return {name for name, entry in entries if as_strings(entry)[:1] == [name]}


async def measure_copy(fleet: Asker, source: View, target: View, slots: Slots) -> KeySizes:
    """Return the key sizes of `slots`, and any reasons not to copy these slots.

    This is for slots that no job can move safely. Raises NodeFailed.
    """
    if problem := move_version_refusal(source, target, "copy"):
        return KeySizes(refusals=[problem])
    denied = await missing_permissions(fleet, _probes_for(source, target, "copy"))
    if denied:
        return KeySizes(refusals=denied)
    problems = await module_refusals(fleet, source, target, slots)
    node_timeout = min(source.node_timeout, target.node_timeout)
    keys = await count_keys(fleet, source, slots)
    try:
        sizes = await measure_keys(fleet, source, slots, keys, node_timeout)
    except NodeFailed as failed:
        if failed.problems[0].cause not in Cause.FORBIDDEN:
            raise
        return KeySizes(refusals=failed.problems)
    return KeySizes(key_bytes=sizes.key_bytes, refusals=[*problems, *sizes.refusals])


async def job_login_problem(fleet: Asker, source: View, target: View, failure: str = "") -> Problem | None:
    """Return a problem if `source`'s jobs are known to lack permissions on `target`.

    A Valkey source logs in to the target as a user. Redis members use a shared secret instead of a user.
    `failure` is the message of a failed job, if any.
    """
    if source.kind == "redis":
        return None
    user = await _job_user(fleet, source, target)
    if match := re.search(r"NOPERM User (\S+) has", failure):
        user = match[1]  # the failure names the user and proves the problem, so no test is needed
    elif user is None:
        return None
    else:
        dry_runs = [("ACL", "DRYRUN", user, *test) for test in _LOGIN_TESTS]
        replies = await fleet.ask(target.name, *dry_runs)
        # Only a reply that names a missing permission proves a problem. Such a reply is neither OK nor an
        # error. An error means that we may not run ACL DRYRUN.
        if all(reply == "OK" or isinstance(reply, Rejected) for reply in replies):
            return None
    message = f"{target.name} does not allow the user {user} to migrate slots, but {source.name} logs in as "
    message += "that user (primaryuser or its certificate)."
    return node_problem("no-permission", message, target.name, source.name, **acl_remedy(user, _LOGIN_RULES))


async def _job_user(fleet: Asker, source: View, target: View) -> str | None:
    """Return the user that a Valkey source logs in as, or None if only a job can show that."""
    if "masterauth" not in source.config:  # it rejects CONFIG
        return None
    if source.config["masterauth"]:
        return source.config["masteruser"] or "default"
    # Without masterauth, the source sends no AUTH. The target may then take the user from its certificate.
    [reply] = await fleet.ask(target.name, ("CONFIG", "GET", CERTIFICATE_LOGIN))
    return "default" if parse_config(reply).get(CERTIFICATE_LOGIN, "off") == "off" else None


async def _database_refusals(fleet: Asker, pairs: Sequence[tuple[View, View]], views: Views) -> list[Problem]:
    """Return a refusal for each target that lacks a database it needs for the keys of its sources."""

    def highest_source_database(pair: tuple[View, View]) -> int:
        source, _ = pair
        return source.highest_database

    # For each target, check only the source that uses the highest database. A target that has this database
    # has all lower ones too.
    source_by_target: dict[str, View] = {}
    for source, target in sorted(pairs, key=highest_source_database):
        if source.highest_database > 0:
            source_by_target[target.name] = source  # replaces any source with a lower database
    needed = databases_needed(views.values())
    checks = (_databases(fleet, source, views[name], needed) for name, source in source_by_target.items())
    refusals_by_target = await asyncio.gather(*checks)
    problems: list[Problem] = []
    for refusals in refusals_by_target:
        problems += refusals
    return problems


async def _databases(fleet: Asker, source: View, target: View, needed: int) -> list[Problem]:
    """Return a refusal if `target` lacks `source`'s highest database.

    The hint recommends setting cluster-databases to `needed`.
    """
    database = source.highest_database
    reply = await select_rejection(fleet, target.name, database)
    if reply is None:
        return []
    if reply.denied_or_unknown:
        raise NodeFailed(explain_reply(reply, target.name))
    missing = describe_databases(missing_databases([source], target))
    message = f"{source.name} has keys in {missing}, which {target.name} does not have: {reply}"
    hint = f"set cluster-databases to {needed} in the config file of {target.name}, "
    hint += "run 'SHUTDOWN SAVE' on it to keep its keys, and start it again"
    return [refusal("too-few-databases", message, source.name, target.name, hint).as_server_step()]
