"""Chooses the node that sends a shard's RDB file, and saves the file to disk.

The node sends the file as it would to a new replica (PSYNC). With `rdb-only`, no writes follow the file.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import aclosing, suppress

from clusterboot.base.causes import Cause
from clusterboot.base.command_lines import STATUS
from clusterboot.base.manifest import Shard, rdb_format
from clusterboot.base.wording import join_few, megabytes
from clusterboot.core.control.replica_wait import catches_up_within
from clusterboot.core.nodes.memory import backlog_headroom, has_backlog, memory_and_limit
from clusterboot.core.nodes.parsing import parse_fields
from clusterboot.core.nodes.saves import is_saving, save_progress
from clusterboot.core.nodes.untested import is_untested
from clusterboot.core.nodes.versions import missing_modules, server_title
from clusterboot.core.nodes.views import View, to_int
from clusterboot.core.nodes.waiting_replicas import HOLD_MIN_SECONDS
from clusterboot.data.backup.new_backup import PartialFile
from clusterboot.data.counts import DRIFT_COUNTERS, check_replica_keys, increase, with_fresh_info
from clusterboot.data.session import Session
from clusterboot.errors import Exit, NodeFailed, Refused, warning
from clusterboot.events import CopyProgress, Note
from clusterboot.wire.ask import INFO_PERSISTENCE, now, poll_while
from clusterboot.wire.raw import RawConnection, encode_command
from clusterboot.wire.replies import Rejected, permission_problem

# Max seconds for a replica to catch up. If no replica catches up, the primary sends the file.
_CATCH_UP_SECONDS = 2.0
# Flush the file to disk after this many bytes, so that no single flush takes long enough to look like a hang.
_FSYNC_BYTES = 64 * 2**20
_PROGRESS_SECONDS = 0.25
# Max seconds to wait for INFO from a node that has just announced its file. The node forks after the
# announcement, and answers nothing until the fork is done.
_FORK_SECONDS = 60.0
# Max attempts to get a recent enough file from a node.
_MAX_ATTEMPTS = 3


class Snapshot:
    """The transfer of one shard's RDB file from `sender` (the primary or a replica) to `file`.

    `keys` estimates how many keys have arrived, and `all_keys` is the expected total. `saving` is whether the
    sender is running any save or AOF rewrite, even one that is not for this backup. `requested` is whether a
    sender has been chosen and asked for the file.
    """

    def __init__(self, session: Session, primary: View, replicas: Sequence[View], file: PartialFile) -> None:
        self._session = session
        self._primary = primary
        self.sender = primary
        self._replicas = replicas
        self._file = file
        self.keys = 0
        self.all_keys = primary.key_count
        self.forked = asyncio.Event()
        self.requested = False
        self.saving = False
        self.done = False
        # The time of the last PSYNC or, once the sender has forked, of the fork. A new save can start at
        # either time.
        self._waiting_since = 0.0

    @property
    def size(self) -> int:
        """The bytes received so far."""
        return self._file.size

    @property
    def sync_delay(self) -> int:
        """The seconds that the sender waits for more replicas before it forks."""
        diskless = self.sender.config.get("repl-diskless-sync") == "yes"
        return to_int(self.sender.config.get("repl-diskless-sync-delay", "")) if diskless else 0

    async def receive(self) -> None:
        """Get the file from a replica that has all keys or, failing that, from the primary.

        Raises NodeFailed, or UsageError if the file cannot be written.
        """
        for replica in self._replicas:
            is_faithful = await self._is_faithful_copy(replica)
            if not is_faithful:
                continue
            try:
                await self._receive_from(replica)
                return
            except NodeFailed as failed:
                # Try the next node, because this replica may have just lost its primary (NOMASTERLINK). But
                # give up if the transfer has begun, or if the command is forbidden.
                if self.forked.is_set() or failed.problems[0].cause in Cause.FORBIDDEN:
                    raise
        check_backlog(self._session, self._primary, "a backup")
        await self._receive_from(self._primary)

    async def _is_faithful_copy(self, replica: View) -> bool:
        """Return whether a replica is known to have all of its primary's writes, keys and modules."""
        session = self._session
        primary = self._primary
        if not replica.in_sync:
            return False
        caught_up = await catches_up_within(session.fleet, primary, replica, _CATCH_UP_SECONDS)
        if not caught_up:
            return False
        # If a replica cannot run a command from its primary, it logs the error and continues. Its values may
        # then differ even though the key counts match, so do not use such a replica.
        skipped_writes = to_int(replica.info.get("unexpected_error_replies", ""))
        # Compare the counts even if writes were skipped, because the comparison warns about missing keys.
        same_count = await check_replica_keys(session, primary, replica)
        if skipped_writes or not same_count:
            return False
        return not missing_modules(replica, [primary])

    async def _count_saved_keys(self) -> None:
        """Record how many keys the sender is saving.

        Raises NodeFailed if the sender may have lost keys since the first look.
        """
        sender = self.sender
        after_fork = await with_fresh_info(self._session.fleet, sender, _FORK_SECONDS)
        restarted = after_fork.run_id != sender.run_id
        drifted = sender.me.is_replica and increase(sender, after_fork, *DRIFT_COUNTERS) > 0
        if restarted or drifted:
            raise _outdated_data_error(sender)
        # This is 0 if the save has already ended.
        keys_in_save = to_int(after_fork.info.get("current_save_keys_total", ""))
        self.all_keys = keys_in_save or after_fork.key_count

    async def _receive_from(self, sender: View) -> None:
        self.sender = sender
        self.requested = True
        for _ in range(_MAX_ATTEMPTS):
            async with self._session.fleet.raw(sender.name) as connection:
                await _send_replconf(connection, sender)
                self._waiting_since = now()
                _, offset = await connection.psync()
                # Accept the file only if it has all the writes that the primary had at the first look.
                if offset >= to_int(self._primary.info["master_repl_offset"]):
                    await self._count_saved_keys()
                    await self._download(connection)
                    return
            # The offered file lacks the latest writes. Without repl-diskless-sync, a node offers a file that
            # it is already writing for another reader, so wait for that save to finish and try again.
            await poll_while(self._is_bgsave_running, pause=_PROGRESS_SECONDS)
        raise _outdated_data_error(sender)

    async def _is_bgsave_running(self) -> bool:
        fields = await self._read_persistence()
        return fields.get("rdb_bgsave_in_progress") == "1"

    async def _read_persistence(self) -> dict[str, str]:
        [reply] = await self._session.fleet.ask(self.sender.name, INFO_PERSISTENCE)
        return parse_fields(reply)

    async def _download(self, connection: RawConnection) -> None:
        self.forked.set()
        self._waiting_since = now()
        file = self._file
        synced_bytes = 0
        async with aclosing(connection.rdb_file()) as chunks:
            async for chunk in chunks:
                file.write(chunk)
                self._session.deadline.note_progress()
                if file.size - synced_bytes >= _FSYNC_BYTES:
                    synced_bytes = file.size
                    await asyncio.to_thread(file.sync)
        await asyncio.to_thread(file.sync)
        self.keys = self.all_keys
        self.done = True

    async def check_progress(self) -> None:
        """Ask the sender how far its save has come, and report that progress to the deadline.

        The save is either the one for this file, or an earlier save that has to finish first.
        """
        # Read these two before the query, because the transfer may change them while this waits.
        since = self._waiting_since
        forked = self.forked.is_set()
        with suppress(NodeFailed):  # a node that stays silent makes no progress
            fields = await self._read_persistence()
            self.saving = is_saving(fields)
            delay_seconds = 0.0  # the time spent in the sender's sync delay, which also counts as progress
            if not forked and not self.saving:
                delay_seconds = min(now() - since, self._allowed_delay)
            save_counters = save_progress(self.sender, fields)
            this_wait = (self, since)  # the counters start over with each request and each fork
            self._session.deadline.note_progress(delay_seconds, *save_counters, key=this_wait)
            if forked:
                processed_keys = to_int(fields.get("current_save_keys_processed", ""))
                sent_keys = min(processed_keys, self.all_keys)
                self.keys = max(self.keys, sent_keys)

    @property
    def _allowed_delay(self) -> int:
        """How many seconds of waiting for the sender's sync delay count as progress.

        A very long delay is meant to put syncs on hold, so waiting for it does not count at all.
        """
        if not self.sender.config:  # the delay is unknown, because the user cannot read the settings
            return HOLD_MIN_SECONDS
        limit = max(HOLD_MIN_SECONDS, self._session.deadline.seconds)
        return self.sync_delay if self.sync_delay <= limit else 0

    def manifest_entry(self) -> Shard:
        """Return the manifest entry for the finished file."""
        sender = self.sender
        file = self._file
        rdb = rdb_format(file.header)
        if rdb is None:
            message = f"{sender.name} sent data without an RDB header that clusterboot knows."
            hint = "check that the address points to the node itself, not to a proxy"
            if is_untested(sender):
                hint = "set 'rdbcompression yes' on it if it has another value, or upgrade clusterboot"
            raise NodeFailed.of("odd-reply", message, node=sender.name, hint=hint)
        return Shard(
            file=file.path.name,
            slots=self._primary.me.slots,
            node=sender.name,
            server=server_title(sender),
            rdb=rdb,
            bytes=file.size,
            sha256=file.sha256.hexdigest(),
            keys=self.all_keys,
        )


def _outdated_data_error(sender: View) -> NodeFailed:
    message = f"{sender.name} offers only data from before the backup started. It may have restarted."
    hint = f"run '{STATUS}' and follow its advice"
    return NodeFailed.of("primary-changed", message, node=sender.name, hint=hint)


async def report_progress(session: Session, snapshots: Sequence[Snapshot]) -> None:
    """Report the senders' progress to the user and to the deadline, until all files are complete."""
    start = now()
    while True:
        running = [snapshot for snapshot in snapshots if not snapshot.done]
        if not running:
            return
        waiting = [snapshot for snapshot in running if not snapshot.forked.is_set()]
        session.activity = _describe_activity(waiting, running)
        if not waiting:
            session.report(Note(""))  # clears the note
        elif all(snapshot.requested for snapshot in waiting):  # only now are all the senders known
            session.report(Note(session.activity))
        none_has_forked = len(waiting) == len(snapshots)
        if none_has_forked:
            start = now()  # exclude the initial wait from the transfer rate
        await asyncio.sleep(_PROGRESS_SECONDS)
        requested = [snapshot for snapshot in running if snapshot.requested]
        await asyncio.gather(*(snapshot.check_progress() for snapshot in requested))
        size = sum(snapshot.size for snapshot in snapshots)
        if size > 0:
            keys = sum(snapshot.keys for snapshot in snapshots)
            all_keys = sum(snapshot.all_keys for snapshot in snapshots)
            session.report(CopyProgress(keys=keys, total_keys=all_keys, size=size, seconds=now() - start))


def _describe_activity(waiting: Sequence[Snapshot], running: Sequence[Snapshot]) -> str:
    """Return what a backup is waiting for. The senders of `waiting` have not forked yet."""
    if not waiting:
        names = join_few([snapshot.sender.name for snapshot in running])
        sending = any(snapshot.size for snapshot in running)
        return f"receiving from {names}" if sending else f"waiting for {names} to finish saving"
    names = join_few([snapshot.sender.name for snapshot in waiting])
    delay = max(snapshot.sync_delay for snapshot in waiting)
    syncs_on_hold = delay > HOLD_MIN_SECONDS  # such a long delay matters more than a running save
    if not syncs_on_hold and any(snapshot.saving for snapshot in waiting):
        reason = " (another save or an AOF rewrite has to finish first)"
    elif delay:
        reason = f" (repl-diskless-sync-delay is {delay} s)"
    else:
        reason = ""
    return f"waiting for {names} to start sending{reason}"


def check_backlog(session: Session, primary: View, reason: str) -> None:
    """Warn if a primary has no room for the replication backlog that PSYNC would create.

    Raises Refused instead if the backlog could make the primary evict keys for the first time. `reason` names
    the operation that sends PSYNC, such as "a backup".
    """
    used, limit = memory_and_limit(primary)
    growth = backlog_headroom(primary)
    if not used or not limit:  # the primary hides its memory use, or has no maxmemory
        return
    if has_backlog(primary) or used + growth <= limit:
        return
    evicts = primary.info.get("maxmemory_policy") != "noeviction"
    consequence = "evict keys" if evicts else "reject writes"
    message = f"after {reason}, {primary.name} keeps a replication backlog of up to {megabytes(growth)}. "
    message += f"That does not fit in its maxmemory, so it may {consequence}."
    hint = "raise its maxmemory or lower its repl-backlog-size"
    problem = warning("backlog-too-big", message, primary.name, hint=hint)
    # Refuse only if the node has never evicted keys. A cache that evicts keys anyway can be backed up.
    if evicts and not to_int(primary.info.get("evicted_keys", "")):
        raise Refused(problem._replace(exit=Exit.REFUSED))
    session.warn([problem])


async def _send_replconf(connection: RawConnection, sender: View) -> None:
    """Tell a node what this reader supports. Errors about unknown options are ignored."""
    options = ["capa eof capa psync2", "rdb-only 1"]
    if sender.kind == "valkey":
        # Without this, Valkey 9.1 sends an older format, and disconnects if a hash field has a TTL.
        options.append(f"version {sender.version}")
    commands = []
    for option in options:
        words = option.encode().split()
        commands.append(encode_command(b"REPLCONF", *words))
    request = b"".join(commands)
    replies = await connection.ask("REPLCONF", request, len(commands))
    for reply in replies:
        if isinstance(reply, Rejected) and reply.denied:
            raise NodeFailed(permission_problem(sender.name, [reply]))
