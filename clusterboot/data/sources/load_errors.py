"""Tells a damaged RDB file from an intact one that the local server cannot load."""

from __future__ import annotations

import re

from clusterboot.base.wording import quoted_key
from clusterboot.core.nodes.known_bugs import EMPTY_STREAM_BLOCK, store_elements_differently
from clusterboot.core.nodes.versions import server_title
from clusterboot.core.nodes.views import view_of_version
from clusterboot.data.sources.rdb_files import RdbFile, damage_refusal, writer_of
from clusterboot.errors import Problem, refusal
from clusterboot.local.binary import Binary

# What a server logs for EMPTY_STREAM_BLOCK and SHORTER_ELEMENTS (see `core/nodes/known_bugs`).
_EMPTY_BLOCK = "Stream listpack bad entry count"
_BAD_ELEMENT = re.compile("(?i)listpack integrity check failed|lpValidateNext")
_LOG_KEY = re.compile(r"\] Reading key '(.*)'")


def load_refusal(file: RdbFile, loader: Binary, error: str, log: str) -> Problem:
    """Return the refusal for a file that `loader` calls corrupt. `error` is the reason in its `log`."""
    writer = writer_of(file)
    reader = view_of_version(loader.kind, loader.version)
    has_empty_block = _EMPTY_BLOCK in log
    has_long_element = bool(_BAD_ELEMENT.search(log)) and store_elements_differently(writer, reader)
    matches_checksum = file.shard is not None  # a mismatch is refused before the file is loaded
    if not (matches_checksum or has_empty_block or has_long_element):
        return damage_refusal(file.path, f'{loader.title} reports "{error}"')
    failed_key = _LOG_KEY.search(log)
    what = f"the key {quoted_key(failed_key[1].encode())} in {file.path}" if failed_key else str(file.path)
    checksum_remark = ", although the file matches its checksum" if matches_checksum else ""
    reason = error.rpartition(" -> ")[2]  # without the place in the server's source code
    message = f'{loader.title} cannot load {what}{checksum_remark}: "{reason}".'
    if has_empty_block and EMPTY_STREAM_BLOCK.affects(writer):  # its own version cannot load it either
        hint = "use another backup. Or run 'XTRIM KEY MINID FIRST-ID' on the stream's primary, which removes "
        hint += "no entry, and restore from the running cluster"
    elif server_title(writer) != server_title(reader):
        hint = f"install {server_title(writer)}, which wrote the file, and pass its binary with --server PATH"
    else:
        return refusal("backup-damaged", message, hint="try another server with --server, or another backup")
    return refusal("versions-cannot-load", message, hint=hint)
