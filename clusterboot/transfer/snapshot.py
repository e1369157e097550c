"""The RDB file of one shard: which node sends it, and how it gets into a file.

A node sends it as it does to a new replica (PSYNC). With `rdb-only` no writes follow the file.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import aclosing, suppress

from clusterboot.disk.new_backup import PartialFile
from clusterboot.errors import NodeFailed
from clusterboot.events import Copied, Note
from clusterboot.manifest import Shard, rdb_format
from clusterboot.nodes.parsing import parse_fields
from clusterboot.nodes.versions import server_title
from clusterboot.nodes.views import View, Views, number
from clusterboot.slots import Slots
from clusterboot.transfer.session import Session
from clusterboot.transfer.shards import caught_up, replicas_of
from clusterboot.wire.ask import PERSISTENCE, Asker, now, text
from clusterboot.wire.raw import RawConnection, packed
from clusterboot.wire.replies import Rejected, no_permission
from clusterboot.wording import shortened

# Max seconds for a replica to catch up; otherwise its primary sends the file.
_CATCH_UP_SECONDS = 2.0
# The file is synced after this many bytes, so that no sync takes long enough to look like a standstill.
_SYNC_BYTES = 64 * 2**20
_PROGRESS_SECONDS = 0.25


async def choose_sender(fleet: Asker, primary: View, views: Views) -> View:
    """Return a replica with every write that `primary` had in its view; without one, the primary itself."""
    for replica in replicas_of(primary, views):
        if replica.in_sync and await caught_up(fleet, primary, replica, _CATCH_UP_SECONDS):
            return replica
    return primary


class Snapshot:
    """The keys of `slots` on their way from `sender` to `file`. `keys` is about how many have arrived."""

    def __init__(self, session: Session, sender: View, slots: Slots, file: PartialFile) -> None:
        self._session = session
        self.sender = sender
        self.slots = slots
        self.file = file
        self.keys = 0
        self.forked = asyncio.Event()
        self.done = False

    @property
    def delay(self) -> int:
        """The seconds that the sender waits for more replicas before it forks."""
        return number(self.sender.config.get("repl-diskless-sync-delay", ""))

    async def receive(self) -> None:
        """Write the whole file and sync it. Raises NodeFailed, or UsageError if it cannot be written."""
        deadline, synced = self._session.deadline, 0

        def waiting() -> None:
            # The node may be busy with another save, or write this file to its disk first. But a delay that
            # holds the copies of its replicas lasts for an hour.
            if self.forked.is_set() or self.delay < deadline.seconds:
                deadline.progress()

        async with self._session.fleet.raw(self.sender.name) as connection:
            await _introduce(connection, self.sender)
            async with aclosing(connection.snapshot(waiting)) as pieces:
                async for piece in pieces:
                    self.forked.set()
                    self.file.write(piece)
                    deadline.progress()
                    if self.file.size - synced >= _SYNC_BYTES:
                        synced = self.file.size
                        await asyncio.to_thread(self.file.sync)
        await asyncio.to_thread(self.file.sync)
        self.keys, self.done = self.sender.keys, True

    async def count_keys(self) -> None:
        """Ask the sender how far it has got."""
        with suppress(NodeFailed):  # only the progress depends on it
            [reply] = await self._session.fleet.ask(self.sender.name, PERSISTENCE)
            sent = number(parse_fields(text(reply)).get("current_save_keys_processed", ""))
            self.keys = max(self.keys, min(sent, self.sender.keys))

    def shard(self) -> Shard:
        """Return the entry of the complete file in the manifest."""
        sender, file = self.sender, self.file
        if (rdb := rdb_format(file.header)) is None:
            message = f"{sender.name} sent a reply that no Redis or Valkey node sends: it is not an RDB file."
            hint = "check that the address is a node's own and not a proxy's"
            raise NodeFailed.of("odd-reply", message, node=sender.name, hint=hint)
        digest = file.sha256.hexdigest()
        return Shard(
            file.path.name, self.slots, sender.name, server_title(sender), rdb, file.size, digest, sender.keys
        )


async def report_progress(session: Session, snapshots: Sequence[Snapshot]) -> None:
    """Report which nodes have not begun to send, and how much has arrived, until all files are complete."""
    start, all_keys = now(), sum(snapshot.sender.keys for snapshot in snapshots)
    while running := [snapshot for snapshot in snapshots if not snapshot.done]:
        waiting = [snapshot for snapshot in running if not snapshot.forked.is_set()]
        names = shortened([snapshot.sender.name for snapshot in waiting or running])
        delay = max((snapshot.delay for snapshot in waiting), default=0)
        why = f" (repl-diskless-sync-delay is {delay} s)" if delay else ""
        session.doing = f"waiting for {names} to begin{why}" if waiting else f"receiving from {names}"
        session.report(Note(session.doing if waiting else ""))
        if len(waiting) == len(snapshots):
            start = now()  # the rate is that of the transfer, without the wait before it
        await asyncio.sleep(_PROGRESS_SECONDS)
        await asyncio.gather(*(snapshot.count_keys() for snapshot in running if snapshot not in waiting))
        if size := sum(snapshot.file.size for snapshot in snapshots):
            session.report(
                Copied(sum(snapshot.keys for snapshot in snapshots), all_keys, size, now() - start)
            )


async def _introduce(connection: RawConnection, sender: View) -> None:
    """Tell a node what its reader understands. It may not know all of it, which does no harm."""
    options = ["capa eof capa psync2", "rdb-only 1"]
    if sender.kind == "valkey":
        # Otherwise Valkey 9.1 sends an older format, and hangs up if a hash field has a TTL.
        options.append(f"version {sender.version}")
    commands = b"".join(packed(b"REPLCONF", *option.encode().split()) for option in options)
    for reply in await connection.ask("REPLCONF", commands, len(options), max_bytes=2**16):
        if isinstance(reply, Rejected) and reply.denied:
            raise NodeFailed(no_permission(sender.name, [reply]))
