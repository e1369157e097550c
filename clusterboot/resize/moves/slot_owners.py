"""Sets slots' owners and their states (importing or migrating) on nodes, and waits until all nodes agree.

An OK reply does not mean that the keys are safe. MIGRATE deletes a key on the source as soon as the target
has the key. The target's replicas do not have it yet.

A target must also never claim slots that the source no longer owns. The source's replica may have been
promoted. If that replica then lost the slots, it would delete the keys that clients have written to it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from math import inf

from clusterboot.base.causes import Cause
from clusterboot.base.command_lines import STATUS
from clusterboot.base.deadline import progress_counter
from clusterboot.base.slots import Slots
from clusterboot.base.wording import duration
from clusterboot.core.control.replica_wait import (
    RESUME_HINT,
    node_changed_error,
    parse_peers,
)
from clusterboot.core.keys.node_keys import setslot_commands
from clusterboot.core.nodes.parsing import parse_fields, parse_nodes
from clusterboot.core.nodes.views import UNHEALTHY_FLAGS, Peer, View, to_int
from clusterboot.errors import Kind, NodeFailed, Problem, node_problem
from clusterboot.wire import ask
from clusterboot.wire.ask import FAST_POLL_SECONDS, Asker, as_text, ask_or_raise, now, poll_while
from clusterboot.wire.replies import Command, Rejected, Reply, raise_errors

# Members that do not list the new owner are told again at this interval. The move fails if the new owner
# does not list itself as the owner within this time.
_RESEND_SECONDS = 1.0
# The move fails if a member still does not list the new owner after this many seconds.
_AGREE_SECONDS = 30.0
# Max seconds for a node to hear from another node.
GOSSIP_SECONDS = 10.0
# Max seconds for retrying a rejected SETSLOT. That is enough for Redis to delete the keys of slots that it
# has migrated atomically.
_SETSLOT_RETRY_SECONDS = 10.0
BUMP_EPOCH: Command = ("CLUSTER", "BUMPEPOCH")  # a no-op if the node already has the highest epoch
# Max SETSLOTs per request, because the node serves no clients while it runs a request.
_MAX_SETSLOTS = 64
# The timeout of such a request.
_SETSLOT_SECONDS = 30.0
# On servers where each SETSLOT waits for the replicas (see `replicates_setslot`), use several connections if
# there are at least this many commands.
_MIN_PARALLEL_SETSLOTS = 12
# `wait_for_state_ok` waits for twice the node timeout, plus this many seconds.
_OK_MARGIN_SECONDS = 5.0

AnnounceOwner = Callable[[str], Awaitable[None]]
"""Tells a member about the new owner again."""


async def wait_for_agreement(
    fleet: Asker, names: Iterable[str], target: View, slots: Slots, tell: AnnounceOwner | None = None
) -> None:
    """Wait until every member in `names` reports that `target` owns all of `slots`.

    `tell` is called at once for each member that disagrees, and then every second. The first call is skipped
    on servers where gossip is faster. `tell` is called only while `target` itself claims the slots. A target
    that does not claim them may have lost the slots and their keys to its replica, so it must not be
    announced as their owner.

    Raises NodeFailed if `target` disagrees for a second, if a member does not answer, or if a member still
    disagrees after half a minute.
    """
    disagreeing = list(names)
    start = now()
    target_grace_seconds = _RESEND_SECONDS  # the target gets one resend interval to list itself as the owner
    # With -inf, members are told at once. Where SETSLOT waits for the replicas, gossip is faster than
    # telling, so the members are first told after a second.
    last_told = start if replicates_setslot(target) else -inf

    async def agrees(name: str) -> bool:
        [reply] = await ask_or_raise(fleet, name, ask.CLUSTER_NODES)
        # Parse only the target's line and the node's own line.
        lines = as_text(reply).splitlines()
        lines = [line for line in lines if line.startswith(target.id) or "myself" in line]
        try:
            peers = parse_nodes("\n".join(lines), fleet.peer_cache)
        except ValueError:
            return False
        return lists_as_owner(peers, target, slots)

    async def ask_and_tell() -> list[str]:
        """Return the members that still disagree. After telling members, ask them again without a pause."""
        nonlocal disagreeing, last_told  # both carry over from one poll to the next
        while True:
            answers = await asyncio.gather(*map(agrees, disagreeing))
            disagreeing = [name for name, agreed in zip(disagreeing, answers, strict=True) if not agreed]
            is_resend_due = now() - last_told > _RESEND_SECONDS
            if target.name in disagreeing:
                if now() - start > target_grace_seconds:
                    message = f"{target.name} received {slots.phrase} but is no longer the owner: "
                    message += "another node has taken over."
                    raise NodeFailed.of("slots-disagree", message, node=target.name, hint=RESUME_HINT)
            elif disagreeing and tell is not None and is_resend_due:
                last_told = now()
                # Gossip would also tell the members, since the target has a new epoch, but that takes longer.
                await asyncio.gather(*map(tell, disagreeing))
                if now() - start < _AGREE_SECONDS:
                    continue
            return disagreeing

    still_disagreeing = await poll_while(ask_and_tell, _AGREE_SECONDS, FAST_POLL_SECONDS)
    if still_disagreeing:
        raise NodeFailed(_disagreement_problem(still_disagreeing[0], target, slots))


def lists_as_owner(peers: Iterable[Peer], owner: View, slots: Slots) -> bool:
    """Return whether these lines of CLUSTER NODES show that `owner` has all of `slots`."""
    for peer in peers:
        if peer.id == owner.id:
            missing = slots - peer.slots
            if not missing:
                return True
    return False


def _disagreement_problem(name: str, target: View, slots: Slots) -> Problem:
    message = f"{name} still does not list {target.name} as the owner of {slots.phrase}, "
    message += f"{duration(_AGREE_SECONDS)} after the move."
    hint = f"check the bus links of {name} with '{STATUS}', then rerun the same command"
    return node_problem("slots-disagree", message, name, target.name, hint)


async def command_calls(fleet: Asker, name: str, command: str) -> str:
    """Return how often a node has run a command, in INFO's format ("calls=7"), or "" if not reported."""
    replies = await fleet.ask(name, ask.COMMAND_STATS)
    stats = parse_fields(*replies).get(f"cmdstat_{command}", "")
    calls, _, _ = stats.partition(",")
    return calls


def replicates_setslot(node: View) -> bool:
    """Return whether a node delays its reply to SETSLOT until its replicas have received the command."""
    return node.kind == "valkey" and node.version.major >= 8


def claims_abandoned_imports(node: View) -> bool:
    """Return whether a primary claims an importing slot on its own once the source gives up the slot.

    Such a primary takes the highest epoch for its claim (clusterUpdateSlotsConfigWith). That is dangerous
    after a target has failed over. When the former target comes back, it may hear from the source before it
    hears of its own failover. It then wins its whole shard back. So the slots stay open until the former
    target is back. Clients can still use the slots, because the target's replicas were told of the import.
    """
    return replicates_setslot(node)


async def send_setslot(
    fleet: Asker,
    node: View,
    slots: Iterable[int],
    *args: str,
    retry_all: bool = False,
    then: Sequence[Command] = (),
) -> list[Reply]:
    """Send `CLUSTER SETSLOT n args…` to a node for each of `slots`. Raises NodeFailed on a rejection.

    Returns the replies to `then`, which count or list keys, and follow in the same round trip if possible.

    Two rejections are retried for a few seconds: Redis is still deleting the keys of atomically moved slots,
    or the node does not yet know that another node is a primary. With `retry_all`, any rejection is retried.
    """
    commands = setslot_commands(slots, *args)
    waits_for_replicas = replicates_setslot(node) and node.info.get("connected_slaves") != "0"
    parallel = waits_for_replicas and len(commands) >= _MIN_PARALLEL_SETSLOTS
    send = fleet.ask_parallel if parallel else fleet.ask_raw
    query_replies: list[Reply] = []
    note_progress = progress_counter("setslot", node.name, *args)

    async def try_send() -> NodeFailed | None:
        """Send `commands`, and remove each batch that succeeds. Return any error that is worth a retry."""
        try:
            while commands:
                batch = commands[:_MAX_SETSLOTS]
                is_last_batch = len(batch) == len(commands)
                queries = then if is_last_batch and not parallel else ()
                replies = await send(node.name, *batch, *queries, timeout=_SETSLOT_SECONDS)
                raise_errors(node.name, *replies[: len(batch)])
                query_replies.extend(replies[len(batch) :])
                del commands[:_MAX_SETSLOTS]
                note_progress()
        except NodeFailed as failed:
            refusals = (problem for problem in failed.problems if problem.cause is Cause.REFUSED)
            can_retry = any(retry_all or problem.transient for problem in refusals)
            if not can_retry:
                raise
            return failed
        return None

    failed = await poll_while(try_send, _SETSLOT_RETRY_SECONDS, FAST_POLL_SECONDS)
    if failed:
        raise failed
    are_queries_answered = len(query_replies) == len(then)
    if are_queries_answered:
        return query_replies
    return await fleet.ask_raw(node.name, *then)  # the queries could not share a round trip


async def wait_for_state_ok(fleet: Asker, view: View) -> bool:
    """Wait a few seconds for a node to serve clients, and return whether it does."""

    async def is_down() -> bool:
        replies = await fleet.ask(view.name, ask.CLUSTER_INFO)
        return parse_fields(*replies).get("cluster_state") != "ok"

    # A node may report the cluster as down for up to twice its node timeout after a slot's owner is back.
    still_down = await poll_while(is_down, 2 * view.node_timeout + _OK_MARGIN_SECONDS)
    return not still_down


class Handover:
    """Makes `target` the owner of slots after it has received their keys from `source`."""

    def __init__(self, fleet: Asker, source: View, target: View) -> None:
        self._fleet = fleet
        self._source = source
        self._target = target

    async def look(
        self, on_source: Sequence[Command] = (), on_target: Sequence[Command] = ()
    ) -> tuple[list[Reply], list[Reply]]:
        """Read what `confirm` and `finish` need to know.

        The queries in `on_source` and `on_target` share the round trip. Returns the replies to these queries:
        first the source's, then the target's.
        """
        from_source, from_target = await asyncio.gather(
            self._fleet.ask_raw(self._source.name, *on_source, ask.CLUSTER_NODES),
            self._fleet.ask(self._target.name, *on_target, ask.CLUSTER_NODES, ask.CLUSTER_INFO),
        )
        *source_replies, source_nodes = from_source
        *target_replies, target_nodes, target_info = from_target
        self._source_nodes = source_nodes
        self._target_nodes = target_nodes
        self._target_info = target_info
        return source_replies, target_replies

    async def confirm(self, slots: Slots) -> None:
        """Wait until the target may claim `slots`. This must directly follow a `look`. Changes nothing.

        Raises NodeFailed if the source is no longer migrating these slots.
        """
        source = self._source
        target = self._target

        async def look_again() -> bool:
            await self.look()
            return self._must_wait_for_gossip(slots)

        # Check the caller's `look` first. Normally, no other look is needed.
        if self._must_wait_for_gossip(slots):
            timed_out = await poll_while(look_again, GOSSIP_SECONDS)
            if timed_out:
                raise node_changed_error(source, f"{target.name} disagrees about its role, state or epoch")

    async def finish(self, slots: Slots) -> None:
        """Assign `slots` on the target, and then tell the source. This must follow `confirm`."""
        fleet = self._fleet
        source = self._source
        target = self._target
        # The move continues even if the user may not run BUMPEPOCH. The target's epoch then still rises with
        # each importing slot that the target claims.
        has_highest_epoch = await self._try_to_gain_highest_epoch()
        if has_highest_epoch and target.kind == "redis":
            commands = _claim_commands(target, slots)
            await ask_or_raise(fleet, target.name, *commands, timeout=_SETSLOT_SECONDS, raw=True)
        else:
            await send_setslot(fleet, target, slots, "NODE", target.id)
        try:
            await send_setslot(fleet, source, slots, "NODE", target.id)
        except NodeFailed as failed:
            # A source with no slots left may already have become the target's replica. Such a source rejects
            # SETSLOT, or disconnects in the case of Valkey 8. Ignore the error in that case only.
            if failed.problems[0].kind is Kind.SETSLOT_AT_REPLICA:
                return
            [source_own_line] = await read_peers(fleet, source)
            if source_own_line.primary_id != target.id:
                raise

    def _must_wait_for_gossip(self, slots: Slots) -> bool:
        """Return whether the target has yet to learn the source's epoch, or to see it as a healthy primary.

        Raises NodeFailed if the source is no longer migrating `slots`.
        """
        source = self._source
        target = self._target
        migrating = {(slot, target.id) for slot in slots}
        [sender] = _parse_lines(self._source_nodes, source)  # the source as it sees itself
        if sender.is_replica or not migrating.issubset(sender.migrating):
            raise node_changed_error(source, "it is no longer migrating these slots")
        source_epoch = sender.epoch
        seen_by_target = {peer.id: peer for peer in _parse_lines(self._target_nodes, target, source)}
        source_seen_by_target = seen_by_target.get(source.id)
        if source_seen_by_target is None:
            return True
        if source_seen_by_target.is_replica or source_seen_by_target.flags & UNHEALTHY_FLAGS:
            return True
        # If two nodes claim a slot, the higher epoch wins. The target's new epoch is based on the highest
        # epoch that the target knows, so the target must know the source's epoch.
        if source_seen_by_target.epoch < source_epoch:
            return True
        # Also wait if the two nodes have the same epoch, because one of them gets a new epoch within moments.
        target_epoch = seen_by_target[target.id].epoch
        return source_epoch == target_epoch

    async def _try_to_gain_highest_epoch(self) -> bool:
        """Give the target the highest epoch, unless it already has it. Return False if that is rejected."""
        fields = parse_fields(self._target_info)
        own = to_int(fields.get("cluster_my_epoch", ""))
        highest = to_int(fields.get("cluster_current_epoch", ""))
        if own > 0 and own == highest:
            return True
        [bumped] = await self._fleet.ask(self._target.name, BUMP_EPOCH)
        return not isinstance(bumped, Rejected)


def _claim_commands(target: View, slots: Slots) -> list[Command]:
    """Return the cheapest commands that assign `slots` to the target, which already has the highest epoch.

    Whenever Redis 7.0 or later claims an importing slot, it broadcasts the claim, and every member saves its
    configuration. So every slot but the last is set to STABLE before it is claimed, and only the last slot
    causes a broadcast. All commands go in one packet, so that the target does nothing else in between.
    """
    *others, last = slots
    commands: list[Command] = []
    for slot in others:
        commands += setslot_commands([slot], "STABLE")
        commands += setslot_commands([slot], "NODE", target.id)
    commands += setslot_commands([last], "NODE", target.id)
    return commands


async def read_peers(fleet: Asker, view: View, *others: View) -> list[Peer]:
    """Run CLUSTER NODES on `view`, and return its own line and the lines for `others`."""
    [reply] = await fleet.ask(view.name, ask.CLUSTER_NODES)
    return _parse_lines(reply, view, *others)


def _parse_lines(reply: Reply, view: View, *others: View) -> list[Peer]:
    """Parse `view`'s CLUSTER NODES reply. Return only its own line and the lines that describe `others`."""
    # `view` is passed twice: as the node that has replied, and as one of the nodes whose lines are wanted.
    wanted = (view, *others)
    return parse_peers(reply, view, *wanted)
