"""The last checks before the first change: refusals that depend on the plan or need extra queries."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping

from clusterboot.command_lines import REBALANCE
from clusterboot.errors import Exit, NodeFailed, Problem, from_problems, refusal
from clusterboot.goal.examine import Goal
from clusterboot.loop.act import command
from clusterboot.loop.run import Run
from clusterboot.loop.unserved_keys import unchecked_warnings, unserved_warnings
from clusterboot.plan.steps import AddSlots, MoveSlots, Step
from clusterboot.wire.ask import Asker
from clusterboot.wire.node_commands import name_of, probe
from clusterboot.wire.replies import Command, Rejected, explain, missing_rules, no_permission
from clusterboot.wording import count

# Max slots per pipeline when keys are counted.
_MAX_COUNTED = 1000


async def missing_permissions(
    fleet: Asker, commands: Iterable[tuple[str, Command]], rights: Iterable[tuple[str, Command]] = ()
) -> list[Problem]:
    """Return a problem for each node whose user may not run all its `commands`. They are not actually run.

    `rights` has additional commands that test permissions. These are harmless, so they are run as they are,
    and it is not an error if a node does not support them. Raises NodeFailed.
    """
    probes: dict[str, dict[Command, bool]] = defaultdict(dict)  # True if the node must support the command
    for node, right in rights:
        probes[node][right] = False
    for node, planned in commands:
        probes[node][probe(name_of(planned))] = True
    answers = await asyncio.gather(*(fleet.ask(node, *needed) for node, needed in probes.items()))
    missing: list[Problem] = []
    denied: defaultdict[str, list[Rejected]] = defaultdict(list)
    # Collect each user's missing ACL rules across all nodes, so that every hint lists them all. In a later
    # run, a node may need the permissions that only another node needs now.
    rules: defaultdict[str, dict[str, None]] = defaultdict(dict)
    for (node, needed), replies in zip(probes.items(), answers, strict=True):
        for must_exist, reply in zip(needed.values(), replies, strict=True):
            if isinstance(reply, Rejected) and reply.denied:
                denied[node].append(reply)
                rules[reply.user] |= dict.fromkeys(missing_rules([reply]))
            elif must_exist and isinstance(reply, Rejected) and reply.refuses_permission:
                missing.append(explain(reply, node))
    lacking = (no_permission(node, refused, rules[refused[0].user]) for node, refused in denied.items())
    return [*lacking, *missing]


async def keys_elsewhere(
    fleet: Asker, steps: Iterable[Step], holders: Collection[str], lost: Mapping[str, int]
) -> list[Problem]:
    """Return a problem for each of `holders` that has keys in a slot that another node would get.

    This happens after DELSLOTS on a node with keys. Clients would no longer find those keys. `lost` has each
    node's number of keys in slots that it does not own (`unserved`). It is needed because some servers hide
    those keys from COUNTKEYSINSLOT.
    """
    additions = [step for step in steps if isinstance(step, AddSlots)]

    async def ask(node: str) -> list[Problem]:
        foreign_slots = [(slot, step.node) for step in additions if step.node != node for slot in step.slots]
        for start in range(0, len(foreign_slots), _MAX_COUNTED):
            batch = foreign_slots[start : start + _MAX_COUNTED]
            counts = [("CLUSTER", "COUNTKEYSINSLOT", str(slot)) for slot, _ in batch]
            replies = await fleet.ask(node, *counts)
            for (slot, new_owner), reply in zip(batch, replies, strict=True):
                if isinstance(reply, Rejected):
                    return [explain(reply, node)]
                if reply:
                    keys = f"keys in slot {slot}, which is unassigned and would go to {new_owner}"
                    remedy = "assign the slot to the node that has its keys"
                    return [_stranded(node, new_owner, keys, "would no longer find them", remedy)]
        if not (foreign_slots and lost.get(node)):
            return []
        new_owner = foreign_slots[0][1]
        keys = f"{count(lost[node], 'key')} in slots that it does not own, and unassigned slots would go "
        keys += f"to {new_owner}"
        remedy = "find the keys' slots and preserve the keys"
        return [_stranded(node, new_owner, keys, "might no longer find these keys", remedy)]

    return [problem for problems in await asyncio.gather(*map(ask, holders)) for problem in problems]


def _stranded(node: str, new_owner: str, keys: str, consequence: str, remedy: str) -> Problem:
    hint = f"run '{REBALANCE}' with this topology to {remedy}"
    return refusal(
        "keys-elsewhere",
        f"{node} holds {keys}. Clients {consequence}.",
        node,
        new_owner,
        hint,
        commands=(REBALANCE,),
    )


async def refuse(run: Run, goal: Goal) -> None:
    """Raise all problems that block the plan and can be found only by querying nodes. Changes nothing."""
    views, steps = goal.views, goal.everything.steps
    lost: Mapping[str, int] = {}
    unknown: Iterable[Problem] = ()
    try:
        lost = await run.rebalance.unserved(goal)
    except NodeFailed as failed:
        unknown = unchecked_warnings(failed)
    holders = [view for view in views.primaries if view.keys]
    if run.request.rebalance:  # it first gives unassigned slots to the nodes known to have their keys
        holders = [view for view in holders if view.name not in lost and not view.me.importing]
    problems = await keys_elsewhere(run.fleet, steps, [view.name for view in holders], lost)
    problems += await run.rebalance.others_at_work(goal)
    single = [(step.node, command(step, views)) for step in steps if not isinstance(step, MoveSlots)]
    lacking = await missing_permissions(run.fleet, single, run.rebalance.rights(goal))
    if run.dry_run and len(single) == len(steps):
        # In a dry run, missing permissions are only warnings, so that a read-only user still gets the plan.
        # Plans with moves are the exception, because moves have to be measured. One warning per user is
        # enough, because its hint covers all nodes.
        by_advice = {problem.advice: problem._replace(exit=Exit.DONE) for problem in reversed(lacking)}
        run.warn(reversed(by_advice.values()))
    else:
        problems += lacking
    if problems:
        raise from_problems(problems)
    run.warn(unknown)
    if run.dry_run or not run.request.rebalance:
        run.warn(unserved_warnings(views, lost))
