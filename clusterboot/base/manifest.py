"""A backup's manifest, which lists its RDB files and their slots. Pure. docs/backup.md has the format."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from typing import Any, NamedTuple

from clusterboot.base.slots import Slots

MANIFEST_FILE = "manifest.json"
TOPOLOGY_FILE = "topology.yaml"
VERSION = 1
# The first bytes of an RDB file contain its format version.
RDB_HEADER_BYTES = 9
_RDB_HEADER = re.compile(rb"(?:REDIS|VALKEY)(\d{3,4})")
GZIP_MAGIC = b"\x1f\x8b"
_FILE_NAME = re.compile(r"\w[\w.-]*")


class Shard(NamedTuple):
    """A shard's entry in the manifest.

    `node` sent the RDB `file`. `rdb` is the file's format version, and `bytes` is its size. `keys` is an
    approximate key count.
    """

    file: str
    slots: Slots
    node: str
    server: str
    rdb: int
    bytes: int
    sha256: str
    keys: int = 0

    @property
    def fields(self) -> dict[str, Any]:
        """The shard's JSON fields."""
        return {**self._asdict(), "slots": str(self.slots)}


class NewerVersion(ValueError):
    """The manifest's format needs a newer version of clusterboot."""


def rdb_format(header: bytes) -> int | None:
    """Return the format version of the RDB file that begins with `header`, or None if it is not RDB."""
    match = _RDB_HEADER.fullmatch(header[:RDB_HEADER_BYTES])
    return int(match[1]) if match else None


def dumps(created: str, shards: Sequence[Shard]) -> str:
    """Return the text of a manifest."""
    document = {"version": VERSION, "created": created, "shards": [shard.fields for shard in shards]}
    return json.dumps(document, indent=2) + "\n"


def loads(text: bytes) -> list[Shard]:
    """Return the shards in a manifest, or raise a ValueError that says what is wrong."""
    try:
        document = json.loads(text)
    except (ValueError, RecursionError):
        raise ValueError("it is not valid JSON") from None
    if _require(document, "version", int) != VERSION:  # no older format exists
        raise NewerVersion
    return [_parse_shard(entry) for entry in _require(document, "shards", list)]


def _parse_shard(entry: Any) -> Shard:
    file = _require(entry, "file", str)
    slots_text = _require(entry, "slots", str)
    node = _require(entry, "node", str)
    server = _require(entry, "server", str)
    if not _FILE_NAME.fullmatch(file):
        raise ValueError("'file' does not name a file in the same directory")
    rdb = _require(entry, "rdb", int)
    size = _require(entry, "bytes", int)
    keys = entry.get("keys")
    is_plausible = type(keys) is int and 0 <= keys < 2**63
    if not is_plausible:
        keys = 0  # the count is only an estimate, so a bad value is not an error
    return Shard(
        file=file,
        slots=Slots.parse(slots_text),
        node=node,
        server=server,
        rdb=rdb,
        bytes=size,
        sha256=_require(entry, "sha256", str),
        keys=keys,
    )


def _require(mapping: Any, name: str, kind: type) -> Any:
    value = mapping.get(name) if isinstance(mapping, dict) else None
    if type(value) is not kind:  # `isinstance` would accept true as an int
        raise ValueError(f"'{name}' is missing or has the wrong type")
    return value
