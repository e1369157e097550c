"""`down --reset`: resets running nodes so that they have no peers and no slots.

RESET HARD gives each node a new ID. With SOFT, peers that still know the old ID would undo the reset. The
result is checked once all pending handshakes have expired.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from itertools import chain

from clusterboot.base.command_lines import REBALANCE
from clusterboot.base.deadline import Deadline
from clusterboot.base.wording import count_of, duration, join_words
from clusterboot.core.control.boost import Boost, Helper
from clusterboot.core.control.grace import revert_on_failure
from clusterboot.core.control.lock import find_other_run
from clusterboot.core.control.persistence import FLUSH_FUNCTIONS, persist, read_persistence
from clusterboot.core.nodes.borrowed import handshake_seconds
from clusterboot.core.nodes.data_files import SAVE, Persistence, outdated_disk_warning
from clusterboot.core.nodes.views import View, Views
from clusterboot.core.observe.clone_search import find_clones
from clusterboot.core.observe.last_check import AWAY_CHECK_SECONDS, find_away
from clusterboot.core.observe.look import look_at
from clusterboot.core.plan.steps import connected_groups
from clusterboot.core.safety import preflight
from clusterboot.errors import Exit, Kind, NodeFailed, OutOfTime, Problem, not_ready, raise_problems
from clusterboot.events import Phase, Reporter, Warnings
from clusterboot.topology import Topology
from clusterboot.wire.ask import Asker
from clusterboot.wire.permissions import missing_permissions
from clusterboot.wire.replies import Command, Rejected, explain_reply

# Max seconds per node. FLUSHALL is slow with many keys.
_RESET_SECONDS = 30.0
_RETIRE_HINT = (
    "to remove some members and keep the cluster, list them under 'retire' and the rest under 'nodes', "
    f"then run '{REBALANCE}'; to reset the whole cluster, list all members under 'nodes'"
)


async def reset(
    topology: Topology,
    fleet: Asker,
    report: Reporter,
    helper: Helper | None,
    *,
    flush: bool,
    timeout: float,
    confirmed: bool = True,
) -> int:
    """Reset every node and return how many keys they had. If `confirmed` is false, only check and count.

    Raises NodeFailed if a node is away. Raises Refused if a node has a peer that is not in the topology, or
    if a node has keys and `flush` is false. In these cases nothing is changed. Raises OutOfTime after
    `timeout` seconds.
    """
    names = topology.names
    boost = Boost(fleet, names, helper)
    deadline = Deadline(timeout)
    warnings = Warnings(report)

    async def explain_error(error: BaseException) -> BaseException:
        if not isinstance(error, TimeoutError):
            return error
        message = f"not all nodes were reset (no peers, no slots) within {duration(timeout)}."
        timed_out = not_ready("out-of-time", message, hint="rerun the same command")
        away = await find_away(fleet, names)
        return OutOfTime(timed_out, *away)

    try:
        async with revert_on_failure(boost, explain_error), deadline.enforced():
            report(Phase("look", count_of(len(names), "node")))
            with deadline.extended(2 * AWAY_CHECK_SECONDS):  # time to name the nodes that did not answer
                look = await look_at(fleet, names, until=deadline.end + AWAY_CHECK_SECONDS)
                other_run = await find_other_run(fleet, look.views)
            # Have `boost` also revert settings that another run left lowered, unless a run is still active.
            if other_run is None:
                boost.adopt_lowered(look.views)
            # Unlike `look.views`, this raises NodeFailed if a node is away.
            views = look.all_views
            await _check_reset(topology, fleet, views, other_run, flush=flush)
            if not confirmed:
                return _count_keys(views)
            report(Phase("down", count_of(len(names), "node")))
            disks: list[Persistence] = []  # without `flush`, this stays empty, and so does `flushes`
            if flush:
                disks = await asyncio.gather(*(read_persistence(fleet, view) for view in views.values()))
            flushes = {disk.view.name: _flush_commands(disk) for disk in disks}
            await _reset_until_fresh(fleet, views, boost, flushes)
            warnings_by_node = await asyncio.gather(*(_ensure_flushed(fleet, disk) for disk in disks))
            warnings.add(chain.from_iterable(warnings_by_node))
            if boost.must_revert:
                await boost.revert()
    finally:
        warnings.add(boost.warnings)
    return _count_keys(views)


def _count_keys(views: Views) -> int:
    """Count each shard's keys once, on its fullest node, because a primary may have restarted empty."""
    keys_by_shard: dict[str, int] = {}
    for view in views.values():
        shard = view.me.primary_id or view.id
        keys_by_shard[shard] = max(view.key_count, keys_by_shard.get(shard, 0))
    return sum(keys_by_shard.values())


async def _check_reset(
    topology: Topology, fleet: Asker, views: Views, other_run: Problem | None, *, flush: bool
) -> None:
    """Raise all problems that block a reset. `other_run` is a refusal if another run is active, else None."""
    # Of the preflight refusals, only those about members outside the topology block a reset.
    refusals = preflight.node_refusals(topology, views)
    problems = [
        problem.with_hint(_RETIRE_HINT) for problem in refusals if problem.kind is Kind.UNLISTED_MEMBER
    ]
    if other_run:
        problems.append(other_run)
    # A clone blocks the reset. It would keep the data that clients wrote to it, and keep looking for its
    # former peers.
    problems += await find_clones(fleet, topology, views)
    if not flush:
        # Suggest resetting the empty nodes only if there is no other problem. For example, an empty node that
        # has peers outside the topology may be part of a live cluster.
        safe_to_reset = [] if problems else _nodes_of_empty_groups(views)
        for name, view in views.items():
            if view.key_count:
                problems.append(_has_keys_refusal(name, view.key_count, safe_to_reset))
    if not problems:
        commands: list[tuple[str, Command]] = []
        for name, view in views.items():
            commands += [(name, command) for command in _reset_commands(view)]
        commands += [(name, ("FLUSHALL",)) for name, view in views.items() if view.key_count]
        problems = await missing_permissions(fleet, commands)
    raise_problems(problems)


def _nodes_of_empty_groups(views: Views) -> list[str]:
    """Return the nodes whose whole group has no keys. A group consists of nodes that know each other."""
    nodes = []
    for group in connected_groups(views, connected=False):  # whether or not their links are up
        if not any(views[name].key_count for name in group):
            nodes += group
    return nodes


def _has_keys_refusal(node: str, keys: int, safe_to_reset: Sequence[str]) -> Problem:
    hint = (
        "if you still need these keys, do not reset the nodes. "
        "A reset needs --flush, which deletes the keys permanently"
    )
    if safe_to_reset:
        hint += f". To reset only the other nodes, run CLUSTER RESET HARD on {join_words(safe_to_reset)}"
    return Problem("has-keys", f"{node} holds {count_of(keys, 'key')}.", node, hint=hint, exit=Exit.REFUSED)


async def _reset_until_fresh(
    fleet: Asker, views: Views, boost: Boost, flushes: Mapping[str, Sequence[Command]]
) -> None:
    """Keep resetting nodes until none has peers or slots. The caller sets the time limit."""
    await _send_resets(fleet, views.values(), flushes)
    # The nodes no longer own slots, so short timers are safe. Handshakes then expire in one second.
    node_timeout = await boost.lower(views, linking=False)
    handshake_expiry_seconds = handshake_seconds(node_timeout)
    while True:
        await asyncio.sleep(handshake_expiry_seconds)
        look = await look_at(fleet, views)
        to_reset = []
        for view in look.views.values():
            knows_others = len(view.peers) > 1  # a node always lists itself
            if knows_others or view.me.slots:
                to_reset.append(view)
        if not to_reset and not look.away:
            return
        await _send_resets(fleet, to_reset, flushes)


async def _send_resets(fleet: Asker, views: Iterable[View], flushes: Mapping[str, Sequence[Command]]) -> None:
    """Reset the nodes concurrently. Tries every node, and then raises NodeFailed if any reset has failed.

    A node's commands in `flushes` follow its reset in the same packet. Their replies are ignored, because
    clusterboot's user may lack the permission to run them.
    """

    async def reset_node(view: View) -> list[Problem]:
        reset_commands = _reset_commands(view)
        flush_commands = flushes.get(view.name, ())
        try:
            replies = await fleet.ask(view.name, *reset_commands, *flush_commands, timeout=_RESET_SECONDS)
        except NodeFailed as error:
            return list(error.problems)
        reset_replies = replies[: len(reset_commands)]
        refused = [reply for reply in reset_replies if isinstance(reply, Rejected)]
        return [explain_reply(reply, view.name) for reply in refused]

    problems_by_node = await asyncio.gather(*(reset_node(view) for view in views))
    problems = list(chain.from_iterable(problems_by_node))
    if problems:
        raise NodeFailed(*problems)


def _flush_commands(disk: Persistence) -> list[Command]:
    """Return the commands that delete a node's functions and empty its files. A reset does neither."""
    if disk.view.key_count:
        # This FLUSHALL is for the files. `_reset_commands` also has one, but only for primaries.
        return [FLUSH_FUNCTIONS, ("FLUSHALL",), (SAVE,)]
    after_reset = [(command,) for command in disk.commands_after_reset]
    return [FLUSH_FUNCTIONS, *after_reset]


async def _ensure_flushed(fleet: Asker, disk: Persistence) -> Iterable[Problem]:
    """Make sure that a node will start empty, or else return a warning. `disk` is from before the reset."""
    if not disk.view.key_count and disk.was_flushed:
        reason = "it was empty already, so its dump.rdb was kept as a possible last copy"
        return [outdated_disk_warning(disk, reason, fleet.tls)]
    # A node with keys has received a FLUSHALL. That is enough if the node has an AOF, which records the
    # command, or if it has save points, which make FLUSHALL save.
    saved_by_flush = disk.view.key_count > 0 and bool(disk.config.get("save"))
    commands = () if disk.has_aof or saved_by_flush else disk.commands_after_reset
    return await persist(fleet, disk, commands)


def _reset_commands(view: View) -> list[Command]:
    hard_reset: Command = ("CLUSTER", "RESET", "HARD")
    if view.key_count and not view.me.is_replica:
        return [("FLUSHALL",), hard_reset]  # a primary with keys rejects the reset
    return [hard_reset]
