"""Attaches to a primary as a replica would, and reads its replication stream without a gap.

If the connection breaks, the stream resumes at its next byte, from the primary's replication backlog. So the
reader's state stays valid: a half-read command, the selected database, and an open MULTI.
"""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, suppress

from clusterboot.base.deadline import note_progress
from clusterboot.core.nodes.parsing import parse_fields
from clusterboot.core.nodes.saves import save_progress
from clusterboot.core.nodes.views import View, to_int
from clusterboot.data.lasting_connection import RAW_INFO_REPLICATION, LastingConnection, info_fields
from clusterboot.data.session import running_alongside
from clusterboot.errors import NodeFailed
from clusterboot.wire.ask import INFO_PERSISTENCE, Asker
from clusterboot.wire.outages import BUSY, raise_if_not_run
from clusterboot.wire.raw import RawConnection, encode_command
from clusterboot.wire.replies import raise_errors

# Announce no server version here. If Valkey got one, its CLUSTER SETSLOT would wait for this reader.
_CAPABILITIES = encode_command(b"REPLCONF", b"capa", b"eof", b"capa", b"psync2")
# Ask for an RDB file without keys. Redis 6.2 does not know that option, and sends all keys.
_NO_KEYS = encode_command(b"REPLCONF", b"rdb-filter-only", b"")


class WritesMissed(Exception):
    """The primary no longer has the next byte of the stream."""


class ReplicationLink:
    """The link to one primary. It has read the stream up to `offset`, and closes with `stack`.

    `client_name` is what the primary's CLIENT LIST shows for it.
    """

    def __init__(self, fleet: Asker, primary: View, client_name: str, stack: AsyncExitStack) -> None:
        self.node = primary.name
        self.offset = 0
        self._fleet = fleet
        self._primary = primary
        self._client_name = client_name
        self._connection = LastingConnection(fleet, primary, stack, is_feed=True)
        self._replication_id = b""
        self._streaming: RawConnection | None = None  # the last connection on which PSYNC has succeeded

    async def attach(self) -> None:
        """Start the stream with the writes from this moment on. Raises NodeFailed."""
        await self._connection.run(self._sync)

    async def read_writes(self) -> bytes:
        """Return the next bytes of the stream, if any. Raises NodeFailed or WritesMissed."""
        chunk = await self._connection.run(self._read_or_resume)
        self.offset += len(chunk)
        return chunk

    def acknowledge_nothing(self) -> None:
        """Tell the primary that this reader is alive."""
        if self._streaming:
            self._streaming.acknowledge_nothing()

    async def _sync(self, connection: RawConnection) -> None:
        await self._introduce(connection)
        async with running_alongside(self._note_save_progress()):
            self._replication_id, self.offset = await connection.psync()
            async for _ in connection.rdb_file():  # the file is not needed, but the stream comes after it
                note_progress()
        self._streaming = connection

    async def _read_or_resume(self, connection: RawConnection) -> bytes:
        if connection is self._streaming:
            return await connection.read_writes()
        fields = await self._introduce(connection)
        # Look before asking, because the primary would fork for a full sync instead.
        is_in_backlog = to_int(fields.get("repl_backlog_first_byte_offset", "")) <= self.offset + 1
        if not is_in_backlog or not await connection.resume_psync(self._replication_id, self.offset):
            raise WritesMissed
        self._streaming = connection
        return b""  # the outage is over, although the next write may be seconds away

    async def _introduce(self, connection: RawConnection) -> dict[str, str]:
        """Prepare a connection for PSYNC, and return the primary's INFO replication."""
        naming = encode_command(b"CLIENT", b"SETNAME", self._client_name.encode())
        replies = await connection.ask("CLIENT SETNAME", naming, count=1)
        raise_errors(self.node, *replies)
        replies = await connection.ask("REPLCONF", _CAPABILITIES + _NO_KEYS + RAW_INFO_REPLICATION, count=3)
        raise_if_not_run(self.node, replies, BUSY)
        accepted, _may_be_rejected, info = replies
        raise_errors(self.node, accepted)
        return info_fields(info)

    async def _note_save_progress(self) -> None:
        """Report the primary's running save as progress, because the stream starts only after the save.

        A save may take minutes.
        """
        while True:
            await asyncio.sleep(1)
            with suppress(NodeFailed):  # a node is silent while it forks
                [reply] = await self._fleet.ask(self.node, INFO_PERSISTENCE)
                fields = parse_fields(reply)
                # The time of the previous save tells the running save apart from earlier ones.
                this_save = (self.node, fields.get("rdb_last_save_time"))
                note_progress(*save_progress(self._primary, fields), key=this_save)
