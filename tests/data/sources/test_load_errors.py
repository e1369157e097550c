"""A file is called damaged only if nothing shows that the local server is at fault."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest

from clusterboot.data.sources.load_errors import load_refusal
from clusterboot.data.sources.rdb_files import RdbFile
from clusterboot.errors import Exit
from clusterboot.local.binary import Binary

LOADER = Binary(path="valkey-server", kind="Valkey", version="9.1.2")
BAD_ELEMENT = "Internal error at rdb.c:2642 -> Stream listpack integrity check failed"


def refusal_of(version, error, *, has_manifest):
    head = b"VALKEY080\xfa\x0avalkey-ver\x05" + version.encode() + b"\xfa"
    file = RdbFile(Path("1.rdb"), 80, size=0, mtime_ns=0, shard=Mock() if has_manifest else None, head=head)
    return load_refusal(file, LOADER, error, log=f"{error}\n[additional info] Reading key 'events'\n")


def test_an_intact_file_needs_the_version_that_wrote_it():
    problem = refusal_of("9.0.3", BAD_ELEMENT, has_manifest=True)
    assert problem.message == (
        "Valkey 9.1.2 cannot load the key 'events' in 1.rdb, although the file matches its checksum: "
        '"Stream listpack integrity check failed".'
    )
    assert (
        problem.hint == "install Valkey 9.0.3, which wrote the file, and pass its binary with --server PATH"
    )


@pytest.mark.parametrize(
    ("version", "error", "has_manifest", "code", "says_damaged"),
    [
        ("9.0.3", BAD_ELEMENT, False, "versions-cannot-load", False),
        ("9.1.1", BAD_ELEMENT, False, "backup-damaged", True),
        ("9.0.3", "Wrong RDB checksum", False, "backup-damaged", True),
        ("9.0.3", "Corrupt intset", True, "versions-cannot-load", False),
        ("9.1.2", "Corrupt intset", True, "backup-damaged", False),
    ],
)
def test_the_checksum_and_the_versions_decide(version, error, has_manifest, code, says_damaged):
    problem = refusal_of(version, error, has_manifest=has_manifest)
    assert (problem.code, "damaged" in problem.message, problem.exit) == (code, says_damaged, Exit.REFUSED)
