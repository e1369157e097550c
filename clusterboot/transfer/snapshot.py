"""Chooses the node that sends a shard's RDB file, and saves the file to disk.

The node sends the file as it would to a new replica (PSYNC). With `rdb-only`, no writes follow the file.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import aclosing, suppress

from clusterboot.command_lines import STATUS
from clusterboot.disk.new_backup import PartialFile
from clusterboot.errors import Cause, Exit, NodeFailed, Refused, warning
from clusterboot.events import Copied, Note
from clusterboot.manifest import Shard, rdb_format
from clusterboot.nodes.memory import backlog_growth, has_backlog, memory
from clusterboot.nodes.parsing import parse_fields
from clusterboot.nodes.versions import server_title
from clusterboot.nodes.views import View, number
from clusterboot.transfer.session import Session
from clusterboot.transfer.shards import caught_up
from clusterboot.wire.ask import PERSISTENCE, now, text, until
from clusterboot.wire.raw import RawConnection, packed
from clusterboot.wire.replies import Rejected, no_permission
from clusterboot.wording import megabytes, shortened

# Max seconds for a replica to catch up. If it does not, its primary sends the file.
_CATCH_UP_SECONDS = 2.0
# Flush the file to disk after this many bytes, so that no single flush takes long enough to look like a hang.
_SYNC_BYTES = 64 * 2**20
_PROGRESS_SECONDS = 0.25
# Max attempts to get a recent enough file from a node.
_ATTEMPTS = 3


class Snapshot:
    """The transfer of one shard's RDB file from `sender` (the primary or a replica) to `file`.

    `keys` estimates how many keys have arrived.
    """

    def __init__(self, session: Session, primary: View, replicas: Sequence[View], file: PartialFile) -> None:
        self._session = session
        self._primary = self.sender = primary
        self._replicas = replicas
        self._file = file
        self.keys, self.all_keys = 0, primary.keys
        self.forked = asyncio.Event()
        self.asked = self.done = False

    @property
    def size(self) -> int:
        """The bytes received so far."""
        return self._file.size

    @property
    def delay(self) -> int:
        """The seconds that the sender waits for more replicas before it forks."""
        config = self.sender.config
        return (
            number(config.get("repl-diskless-sync-delay", ""))
            if config.get("repl-diskless-sync") == "yes"
            else 0
        )

    async def receive(self) -> None:
        """Get the file from a replica that has caught up or, failing that, from the primary.

        Raises NodeFailed, or UsageError if the file cannot be written.
        """
        for replica in self._replicas:
            if replica.in_sync and await caught_up(
                self._session.fleet, self._primary, replica, _CATCH_UP_SECONDS
            ):
                try:
                    return await self._receive_from(replica)
                except NodeFailed as failed:
                    # The replica may have just lost its primary (NOMASTERLINK), so try the next node.
                    if self.forked.is_set() or failed.problems[0].cause in Cause.FORBIDDEN:
                        raise
        _check_backlog(self._session, self._primary)
        return await self._receive_from(self._primary)

    async def _receive_from(self, sender: View) -> None:
        self.sender, self.asked = sender, True
        for _ in range(_ATTEMPTS):
            async with self._session.fleet.raw(sender.name) as connection:
                await _introduce(connection, sender)
                if await connection.psync(self._waiting) >= number(self._primary.info["master_repl_offset"]):
                    return await self._save(connection)
            # The offered file lacks the latest writes. Without repl-diskless-sync, a node offers a file that
            # it is already writing for another reader, so wait for that save to finish and try again.
            await until(self._is_saving, pause=_PROGRESS_SECONDS)
        message = f"{sender.name} offers only data from before the backup started. It may have restarted."
        raise NodeFailed.of(
            "primary-changed", message, node=sender.name, hint=f"run '{STATUS}' and follow its advice"
        )

    async def _is_saving(self) -> bool:
        self._waiting()
        [reply] = await self._session.fleet.ask(self.sender.name, PERSISTENCE)
        return parse_fields(text(reply)).get("rdb_bgsave_in_progress") == "1"

    def _waiting(self) -> None:
        # Waiting counts as progress, because a node may need minutes for another save or to write this file
        # to disk. The exception is a repl-diskless-sync-delay longer than the run's timeout. Operators set
        # that delay to an hour to put full syncs on hold.
        if self.forked.is_set() or self.delay < self._session.deadline.seconds:
            self._session.deadline.progress()

    async def _save(self, connection: RawConnection) -> None:
        self.forked.set()
        file, synced = self._file, 0
        async with aclosing(connection.rdb_file(self._waiting)) as pieces:
            async for piece in pieces:
                file.write(piece)
                self._session.deadline.progress()
                if file.size - synced >= _SYNC_BYTES:
                    synced = file.size
                    await asyncio.to_thread(file.sync)
        await asyncio.to_thread(file.sync)
        self.keys, self.done = self.all_keys, True

    async def count_keys(self) -> None:
        """Ask the sender how many keys it has sent so far."""
        with suppress(NodeFailed):  # this only affects the progress display
            [reply] = await self._session.fleet.ask(self.sender.name, PERSISTENCE)
            sent = number(parse_fields(text(reply)).get("current_save_keys_processed", ""))
            self.keys = max(self.keys, min(sent, self.all_keys))

    def shard(self) -> Shard:
        """Return the manifest entry for the finished file."""
        sender, file = self.sender, self._file
        if (rdb := rdb_format(file.header)) is None:
            message = f"{sender.name} sent data that is not an RDB file."
            hint = "check that the address points to the node itself, not to a proxy"
            raise NodeFailed.of("odd-reply", message, node=sender.name, hint=hint)
        slots, server, digest = self._primary.me.slots, server_title(sender), file.sha256.hexdigest()
        return Shard(file.path.name, slots, sender.name, server, rdb, file.size, digest, self.all_keys)


async def report_progress(session: Session, snapshots: Sequence[Snapshot]) -> None:
    """Report which nodes have yet to start sending and how much has arrived, until all files are complete."""
    start, all_keys = now(), sum(snapshot.all_keys for snapshot in snapshots)
    while running := [snapshot for snapshot in snapshots if not snapshot.done]:
        waiting = [snapshot for snapshot in running if not snapshot.forked.is_set()]
        names = shortened([snapshot.sender.name for snapshot in waiting or running])
        delay = max((snapshot.delay for snapshot in waiting), default=0)
        why = f" (repl-diskless-sync-delay is {delay} s)" if delay else ""
        session.doing = f"waiting for {names} to start sending{why}" if waiting else f"receiving from {names}"
        if all(snapshot.asked for snapshot in waiting):  # before that, the senders have not been chosen
            session.report(Note(session.doing if waiting else ""))
        if len(waiting) == len(snapshots):
            start = now()  # exclude the initial wait from the transfer rate
        await asyncio.sleep(_PROGRESS_SECONDS)
        await asyncio.gather(*(snapshot.count_keys() for snapshot in running if snapshot not in waiting))
        if size := sum(snapshot.size for snapshot in snapshots):
            session.report(
                Copied(sum(snapshot.keys for snapshot in snapshots), all_keys, size, now() - start)
            )


def _check_backlog(session: Session, primary: View) -> None:
    """Warn if PSYNC would create a backlog that a primary has no room for. Refuse if keys could be lost."""
    (used, limit), growth = memory(primary), backlog_growth(primary)
    if has_backlog(primary) or not (used and limit and used + growth > limit):
        return
    evicts = primary.info.get("maxmemory_policy") != "noeviction"
    message = f"after a backup, {primary.name} keeps a replication backlog of up to {megabytes(growth)}. "
    message += f"That does not fit in its maxmemory, so it may {'evict keys' if evicts else 'reject writes'}."
    hint = "raise its maxmemory or lower its repl-backlog-size"
    problem = warning("backlog-too-big", message, primary.name, hint=hint)
    # Refuse only if the node has never evicted keys. A cache that evicts keys anyway can be backed up.
    if evicts and not number(primary.info.get("evicted_keys", "")):
        raise Refused(problem._replace(exit=Exit.REFUSED))
    session.warn([problem])


async def _introduce(connection: RawConnection, sender: View) -> None:
    """Tell a node what this reader supports. Errors about unknown options are ignored."""
    options = ["capa eof capa psync2", "rdb-only 1"]
    if sender.kind == "valkey":
        # Without this, Valkey 9.1 sends an older format, and disconnects if a hash field has a TTL.
        options.append(f"version {sender.version}")
    commands = b"".join(packed(b"REPLCONF", *option.encode().split()) for option in options)
    for reply in await connection.ask("REPLCONF", commands, len(options), max_bytes=2**16):
        if isinstance(reply, Rejected) and reply.denied:
            raise NodeFailed(no_permission(sender.name, [reply]))
