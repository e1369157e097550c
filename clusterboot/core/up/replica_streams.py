"""Makes sure that a new cluster's replicas receive their primaries' writes by the time that a run ends.

After a diskless sync, a primary holds back its replication stream until the replica acknowledges the sync. It
often misses the first acknowledgment, and the next one comes a second later. The replica counts as in sync
all that time. If the primary crashed in that second, every write since the end of the run would be lost.

A blocking WAIT advances a primary's offset without a write, because the primary asks its replicas for an
acknowledgment. A replica can reach the new offset only through the stream. If it does not, REPLCONF GETACK
makes the replica repeat its acknowledgment right away.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from contextlib import suppress
from math import inf

from clusterboot.core.nodes.parsing import parse_fields
from clusterboot.core.nodes.replication_history import was_promoted
from clusterboot.core.nodes.views import View, Views, group_pairs, to_int
from clusterboot.core.observe.watch import Watch
from clusterboot.errors import NodeFailed
from clusterboot.wire.ask import ANSWER_SECONDS, INFO_REPLICATION, Asker, Pacing, ask_all, now, poll_while
from clusterboot.wire.raw import encode_command
from clusterboot.wire.replies import Command, Rejected

# No primary has this many replicas, so the command blocks, with a timeout of 1 ms.
_WAIT: Command = ("WAIT", "9999", "1")
# An idle server notices that timeout only at its next tick, up to 100 ms later. A second packet wakes it up.
_WAKE_UP = Pacing(commands=1, interval=0.003)
# REPLCONF GETACK has no reply unless it is rejected, so INFO follows it. The connection is then closed.
_GETACK = encode_command(b"REPLCONF", b"GETACK", b"*") + encode_command(b"INFO", b"replication")
# A primary accepts the acknowledgment once it has noticed the end of the sync, which it checks every 100 ms.
_FIRST_GETACK_SECONDS = 0.11
_GETACK_RETRY_SECONDS = 0.3
_POLL_SECONDS = 0.02
# Max seconds to wait for the streams. Even without GETACK, they start within a second.
_MAX_WAIT_SECONDS = 1.5


def _has_no_offset(view: View) -> bool:
    """Return whether a node is a primary that has never sent anything to a replica."""
    if view.version.major < 7 or view.me.is_replica:  # older servers sync through the disk by default
        return False
    # Leave the offset of a promoted replica alone. `moves/conflicting_values` uses an unchanged offset as
    # proof that the node has had no writes.
    if was_promoted(view):
        return False
    return view.info.get("master_repl_offset") == "0"


class ReplicaStreams:
    """Starts the stream of each replica as soon as it is in sync, while the rest of the cluster forms.

    `rejected` means that a primary has rejected WAIT. Nothing more is sent after that.
    """

    def __init__(self, fleet: Asker, views: Views) -> None:
        """`views` are from before the replicas are attached."""
        self._fleet = fleet
        self._primary_by_id = {view.id: name for name, view in views.items() if _has_no_offset(view)}
        self._advanced: set[str] = set()  # the replicas whose primary has advanced its offset for them
        self._missing_offset: dict[str, int] = {}  # for each of those that has not reached that offset
        self._getack_at: dict[str, float] = {}
        self.rejected = False

    async def after_look(self, watch: Watch) -> bool:
        """Send the commands that are due. Returns False, because they do not make the cluster Ready."""
        answering = [view for name, view in watch.views.items() if name not in watch.away]
        await self._start_streams({view.name: view.info for view in answering})
        await self._advance_offsets(answering, watch.timeout)
        return False

    async def wait(self, views: Views) -> bool:
        """Wait briefly until all replicas receive their stream. Return False if a node does not answer."""
        failed = not await self._advance_offsets(views.values(), ANSWER_SECONDS)

        async def is_pending() -> bool:
            nonlocal failed
            behind = list(self._missing_offset)
            replies, away = await ask_all(behind, lambda name: self._fleet.ask(name, INFO_REPLICATION))
            await self._start_streams({name: parse_fields(*reply) for name, reply in replies.items()})
            failed = bool(away)
            return bool(self._missing_offset) and not failed

        if not failed:
            await poll_while(is_pending, _MAX_WAIT_SECONDS, _POLL_SECONDS)
        return not failed

    async def _advance_offsets(self, views: Iterable[View], timeout: float) -> bool:
        """Advance the offset for each replica that has just synced. Return whether all primaries answered."""
        if self.rejected:
            return True
        pairs = []
        for view in views:
            primary = self._primary_by_id.get(view.me.primary_id or "")
            if primary is not None and view.in_sync and view.name not in self._advanced:
                pairs.append((primary, view.name))
        replicas_by_primary = group_pairs(pairs)

        async def advance(primary: str) -> None:
            commands = (_WAIT, INFO_REPLICATION)
            reply, *info = await self._fleet.ask(primary, *commands, timeout=timeout, pacing=_WAKE_UP)
            if isinstance(reply, Rejected):
                self.rejected = True
                return
            offset = to_int(parse_fields(*info).get("master_repl_offset", ""))
            for replica in replicas_by_primary[primary]:
                self._advanced.add(replica)
                self._missing_offset[replica] = offset
                self._getack_at[replica] = now() + _FIRST_GETACK_SECONDS

        _, away = await ask_all(replicas_by_primary, advance)
        return not away

    async def _start_streams(self, info_by_name: Mapping[str, Mapping[str, str]]) -> None:
        """Note which replicas have reached their offset, and send GETACK to those that are late."""
        late = []
        for name in self._missing_offset.keys() & info_by_name.keys():
            offset = to_int(info_by_name[name].get("slave_repl_offset", ""))
            if offset >= self._missing_offset[name]:
                del self._missing_offset[name]
            elif now() >= self._getack_at[name]:
                late.append(name)
        await asyncio.gather(*(self._send_getack(name) for name in late))

    async def _send_getack(self, replica: str) -> None:
        self._getack_at[replica] = inf  # after a rejection, the replica's own acknowledgment must do
        with suppress(NodeFailed, TimeoutError):  # the next poll reports a failed node
            async with asyncio.timeout(ANSWER_SECONDS), self._fleet.raw(replica) as connection:
                [reply] = await connection.ask("REPLCONF", _GETACK, count=1)
            if not isinstance(reply, Rejected):
                self._getack_at[replica] = now() + _GETACK_RETRY_SECONDS
