"""Scans one primary of a live cluster, and detects which of its slots move during the scan.

SCAN can miss keys that move to or from the node during the scan. So a slot counts as completely read only if,
at every SCAN call, the node owned the slot and the slot was not open.
"""

from __future__ import annotations

from array import array
from collections import defaultdict
from itertools import accumulate
from typing import NamedTuple

from clusterboot.base.slots import Slots
from clusterboot.core.nodes.views import View
from clusterboot.core.observe.survey import with_peers
from clusterboot.data.lasting_connection import LastingConnection
from clusterboot.data.session import Session
from clusterboot.data.sources.batches import Batch, BatchHandler, Origin, Scan, expect_strings
from clusterboot.data.sources.local_memory import memory_for_replies
from clusterboot.wire.raw import RawReply, encode_command, encode_per_key
from clusterboot.wire.replies import Rejected, raise_errors

# A batch with hash tags is split by key size. If the user may not run MEMORY USAGE, the sizes are unknown,
# and each part gets about this many keys.
_UNMEASURED_KEYS = 20
_REDIRECT_ERRORS = ("MOVED ", "ASK ", "TRYAGAIN ", "CLUSTERDOWN Hash slot not served")
_CLUSTER_NODES = encode_command(b"CLUSTER", b"NODES")
# In a line of CLUSTER NODES, the epoch and the slots follow this many fields.
_FIELDS_BEFORE_EPOCH = 6


class ScanPass:
    """One pass over the cluster.

    `hashes` has the `hash` of each key that was read before its slot moved. Later scans skip these keys.
    """

    def __init__(self) -> None:
        self.hashes: defaultdict[tuple[int, int], set[int]] = defaultdict(set)  # by database and slot


class _DoneKeys(NamedTuple):
    """The slot and the hash of each key that has been handled. Arrays need only ten bytes per key."""

    slots: array[int]
    hashes: array[int]


def stable_slots(view: View) -> Slots:
    """Return the slots that a node owns and that are not being moved."""
    return view.me.slots - view.me.open_slots


def _own_line(nodes: bytes) -> bytes:
    """Return the "myself" line of a CLUSTER NODES reply, without splitting the whole reply into lines."""
    flags_start = nodes.find(b" myself,")
    if flags_start == -1:  # no line is marked, so take the first
        line_start = 0
    else:
        previous_line_end = nodes.rfind(b"\n", 0, flags_start)
        line_start = previous_line_end + 1
    line, _, _ = nodes[line_start:].partition(b"\n")
    return line


class NodeScan(Scan):
    """One scan of a primary.

    `origin.slots` has the slots that the scan set out to read. `slots` has only those that have not moved
    since. The scan skips the keys that an earlier scan has read.
    """

    def __init__(self, origin: Origin, scan_pass: ScanPass) -> None:
        super().__init__(origin)
        self._scan_pass = scan_pass
        self._last_epoch_and_slots = b""  # empty until the first reply
        self._finished_batches = 0  # this shows progress with --match, when most batches have no keys
        self._redirected: set[tuple[int, int]] = set()  # (database, hash) of each redirected key
        self._done_by_database: dict[int, _DoneKeys] = {}

    async def _list_keys(self, source: LastingConnection, command: bytes) -> list[bytes]:
        """Return the next cursor followed by the keys, and drop the slots that are moving or have moved."""
        # Send SCAN and CLUSTER NODES in one packet, so that a slot cannot leave and come back between them.
        replies = await source.ask("SCAN", command + _CLUSTER_NODES, count=2, free_memory=memory_for_replies)
        *cursor_and_keys, nodes = expect_strings(source, "SCAN", replies)
        line = _own_line(nodes)
        fields = line.split(b" ", maxsplit=_FIELDS_BEFORE_EPOCH)
        epoch_and_slots = fields[-1]  # without the ping times, which keep changing
        if epoch_and_slots != self._last_epoch_and_slots:
            self._last_epoch_and_slots = epoch_and_slots
            origin = self.origin
            # CLUSTER INFO was not sent, so its reply is left empty.
            view = with_peers(origin.fleet, origin.view, cluster="", nodes=line.decode(errors="replace"))
            moving_or_gone = origin.slots - stable_slots(view)
            self.slots.difference_update(moving_or_gone)
        return cursor_and_keys

    async def _handle_batch(self, batch: Batch, handle: BatchHandler) -> None:
        async def handle_and_record(wanted: Batch) -> None:
            await handle(wanted)
            if wanted.database not in self._done_by_database:
                self._done_by_database[wanted.database] = _DoneKeys(slots=array("H"), hashes=array("q"))
            done = self._done_by_database[wanted.database]
            done.slots.fromlist(wanted.slots)
            done.hashes.fromlist(list(map(hash, wanted.keys)))  # faster than `extend`

        read_hashes = self._scan_pass.hashes
        if read_hashes:  # slots have moved, so leave out the keys that an earlier scan has read
            database = batch.database
            pairs = zip(batch.keys, batch.slots, strict=True)
            is_unread = [hash(key) not in read_hashes.get((database, slot), ()) for key, slot in pairs]
            already_read_count = is_unread.count(False)
            self.skipped += already_read_count
            batch = batch.only(is_unread)
        await super()._handle_batch(batch, handle_and_record)

    async def split_batch(self, batch: Batch) -> list[Batch]:
        """Split a batch by size if its keys have hash tags.

        A cluster node lists keys slot by slot, and keys with the same hash tag share a slot. So a batch with
        hash tags may consist entirely of big keys.
        """
        if b"{" not in b"".join(batch.keys):
            return await super().split_batch(batch)
        with self.origin.rewording_errors():
            commands = b"".join(encode_per_key(["MEMORY USAGE"], batch.keys))
            replies = await batch.reader.connection.ask("MEMORY USAGE", commands, count=len(batch.keys))
        limit = self.origin.batch_bytes
        assumed_size = limit // _UNMEASURED_KEYS
        sizes = (reply if isinstance(reply, int) else assumed_size for reply in replies)
        # A new part begins whenever the running total passes a multiple of the limit.
        part_of_each_key = [total // limit for total in accumulate(sizes)]
        parts = []
        for number in sorted(set(part_of_each_key)):
            parts.append(batch.only([part == number for part in part_of_each_key]))
        return parts

    def _note_progress(self, session: Session) -> None:
        # This scan counts as progress only once it gets further than the earlier scans of the same slots.
        # Otherwise the run would never time out if slots kept moving back and forth.
        scan_identity = (self._scan_pass, self.origin.view.name, self.origin.slots)
        self._finished_batches += 1
        listed_count = self.keys + self.skipped
        session.deadline.note_progress(listed_count, self._finished_batches, key=scan_identity)

    def _handle_rejections(self, batch: Batch, replies: list[RawReply]) -> None:
        """Drop the slot of each redirected key, so that it is read again. Raise for any other error."""
        replies_per_key = len(replies) // len(batch.keys)
        database = batch.database
        node = self.origin.view.name
        for index, reply in enumerate(replies):
            if isinstance(reply, Rejected) and reply.startswith(_REDIRECT_ERRORS):
                key_index = index // replies_per_key
                self.slots.discard(batch.slots[key_index])
                self._redirected.add((database, hash(batch.keys[key_index])))
            else:
                raise_errors(node, reply)

    def record_read_keys(self) -> None:
        """Finish the scan: correct the count in `keys`, and record the keys read from each slot that moved.

        Later scans skip the recorded keys.
        """
        self.keys -= len(self._redirected)  # these keys were counted, but not read
        dropped = set(self.origin.slots) - self.slots
        if not dropped:
            return
        for database, done in self._done_by_database.items():
            for slot, key_hash in zip(done.slots, done.hashes, strict=True):
                if slot in dropped and (database, key_hash) not in self._redirected:
                    self._scan_pass.hashes[database, slot].add(key_hash)
