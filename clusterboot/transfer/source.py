"""The interface for the sources that `restore` reads keys from, and the simplest source: an RDB file."""

from __future__ import annotations

from typing import NamedTuple, Protocol

from clusterboot.nodes.views import Views
from clusterboot.transfer.batches import BatchHandler, Origin, Scan
from clusterboot.transfer.rdb_files import RdbFile
from clusterboot.transfer.rdb_server import LoadedFile, RdbServers
from clusterboot.transfer.session import Session


class KeyTotals(NamedTuple):
    """A source's key counts.

    `keys` counts the keys in the source's slots, including expired ones. `outdated` counts the keys in a file
    that are outside its shard's slots.
    """

    keys: int
    outdated: int = 0


class Source(Protocol):
    """An RDB file, a standalone server or a cluster. `name` is the name that the user gave for it."""

    name: str

    async def origins(self) -> list[Origin]:
        """Return the servers that currently hold its keys, one per shard."""

    async def for_each_batch(self, target: Views, handle: BatchHandler) -> KeyTotals:
        """Call `handle` for each batch of its keys."""


class FileSource:
    """An RDB file, which a local server loads on demand."""

    def __init__(self, session: Session, file: RdbFile, servers: RdbServers) -> None:
        self.name = str(file.path)
        self._session = session
        self._file = file
        self._servers = servers

    async def origins(self) -> list[Origin]:
        """Return the local server, with the file loaded."""
        loaded = await self.load()
        return [Origin(self.name, loaded.fleet, loaded.view, self._file.slots)]

    async def for_each_batch(self, target: Views, handle: BatchHandler) -> KeyTotals:
        """Call `handle` for each batch of keys in the file's slots."""
        scan = Scan(*await self.origins())
        await scan.run(self._session, target, handle)
        return KeyTotals((await self.load()).keys - scan.skipped, scan.skipped)

    async def load(self) -> LoadedFile:
        """Load the file, unless it is still loaded."""
        return await self._servers.load(self._file)
