"""The results of the commands that copy or compare keys. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Literal, NamedTuple

from clusterboot.errors import Exit, Problem

if TYPE_CHECKING:
    from clusterboot.base.manifest import Shard


class BackupResult(NamedTuple):
    """A complete backup in `directory`."""

    directory: str
    shards: tuple[Shard, ...]
    seconds: float
    warnings: tuple[Problem, ...] = ()


OnExisting = Literal["keep", "replace"]
"""What `restore` does with a key that already exists in the cluster."""


class RestoreResult(NamedTuple):
    """What a restore did, or what a dry run would do.

    `shards` counts the source's shards, and `primaries` the target's primaries. `live` is true if a source
    was a running server or cluster. `libraries` counts the function libraries loaded.

    `keys` and `size` count the keys and bytes written, and `replaced` counts those keys that overwrote an
    existing key. A skipped key counts as `expired`, as `outdated` (the shard that held it did not own its
    slot), or as `kept` (the target kept its own key of that name).

    `memory` is roughly how many more bytes the primaries need, and `fullest_percent` is the highest
    percentage of maxmemory that any primary reaches.
    """

    shards: int = 0
    primaries: int = 0
    keys: int = 0
    size: int = 0
    expired: int = 0
    outdated: int = 0
    kept: int = 0
    replaced: int = 0
    libraries: int = 0
    memory: int = 0
    fullest_percent: int | None = None
    seconds: float = 0.0
    live: bool = False
    dry_run: bool = False
    warnings: tuple[Problem, ...] = ()


class Difference(NamedTuple):
    """How a key differs between two servers or clusters. `kind` is a phrase such as "only in the source"."""

    key: bytes
    database: int
    kind: str


class CompareResult(NamedTuple):
    """What a comparison found.

    `keys` is how many of the source's keys were read. `counts` has the number of differences by kind, and
    `differences` lists the first few.
    """

    keys: int = 0
    counts: Mapping[str, int] = {}
    differences: tuple[Difference, ...] = ()
    seconds: float = 0.0
    warnings: tuple[Problem, ...] = ()

    @property
    def exit(self) -> Exit:
        """The exit status: 6 (`Exit.MISSING`) if any key is missing or differs in any other way."""
        return Exit.MISSING if self.counts else Exit.DONE


class WriteRate(NamedTuple):
    """How many `writes` a source gets per second, and their `size` in bytes.

    Without `is_size_known`, the real size may be many times as big.
    """

    writes: int
    size: int
    is_size_known: bool = True


class BacklogCover(NamedTuple):
    """For how many `seconds` the source's replication backlog keeps writes, and the bytes for a minute."""

    seconds: float
    size_for_a_minute: int


class Discarded(NamedTuple):
    """What `--existing discard` does with the target's keys. A key is `deleted` if the source lacks it."""

    deleted: int = 0
    overwritten: int = 0


class MigrateResult(NamedTuple):
    """What a migration did: its `copy`, the writes that it `followed`, and the keys that it `compared`.

    `pause_seconds` is how long writes had to wait at the cutover. It is None until the cutover is complete.
    `fenced` is whether the source may be refusing writes. `clients` has the address of each application
    connection that the source still had at the end. `unfenced` names the nodes whose fence --undo has
    lifted. `saving` means that the clients may have switched, but the target does not have all keys on disk
    yet.

    The comparison skipped the `changing` keys, and had no answer for the `uncomparable` ones. The cutover
    checked the `replayed` keys by length. Only a dry run measures the `write_rate` and the `backlog`.

    `no_way_back` is a sentence that says why the keys could not be migrated back. It is empty if they could.
    """

    copy: RestoreResult = RestoreResult()
    followed: int = 0
    compared: int = 0
    pause_seconds: float | None = None
    fenced: bool = False
    clients: tuple[str, ...] = ()
    unfenced: tuple[str, ...] = ()
    keys: int = 0  # on the target, at the cutover
    saving: bool = False
    discarded: Discarded = Discarded()
    changing: int = 0
    uncomparable: int = 0
    replayed: int = 0
    write_rate: WriteRate | None = None
    backlog: BacklogCover | None = None
    no_way_back: str = ""
