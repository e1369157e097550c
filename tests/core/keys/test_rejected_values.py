"""The advice for a value that a node cannot load depends on the dump and on the two versions."""

from __future__ import annotations

import pytest

from clusterboot.core.keys.dumps import id_after_empty_block
from clusterboot.core.keys.rejected_values import repair_step, with_database
from clusterboot.core.nodes.views import view_of_version

OLD, NEW = view_of_version("redis", "7.0.15"), view_of_version("redis", "8.10.2")


def stream(*blocks):
    """Return the start of a dump whose last ID is 60-2. A block is its first ID and its live entries."""
    dump = bytes([19, len(blocks)])
    for milliseconds, live_entries in blocks:
        dump += b"\x10" + milliseconds.to_bytes(8) + (3).to_bytes(8)
        dump += b"\x0c" + bytes(6) + bytes([live_entries]) + bytes(5)
    return dump + bytes([sum(live_entries for _, live_entries in blocks), 60, 2])


@pytest.mark.parametrize(
    ("dump", "trim_to"),
    [
        (stream((1, 0), (40, 5), (50, 5)), "40-3"),
        (stream((1, 0), (20, 0), (40, 5)), "40-3"),
        (stream((1, 0)), "60-3"),
        (stream((1, 5), (40, 5)), ""),
        (stream((1, 5), (20, 0), (40, 5)), ""),  # a trim would remove the entries before the empty block
        (stream(), ""),
        (stream((1, 0), (40, 5))[:33], ""),
        (b"\x00\x01a", ""),
        (b"", ""),
    ],
)
def test_a_trim_is_advised_only_if_it_removes_no_entry(dump, trim_to):
    assert id_after_empty_block(dump) == trim_to


def test_the_advice_fits_the_cause_and_does_not_blame_the_target():
    assert repair_step(b"new orders", stream((1, 0), (40, 5)), with_database("a", 2), OLD, NEW) == (
        "on a (database 2), run 'XTRIM \"new orders\" MINID 40-3'. This removes no entry, only an empty "
        "block that Redis 8.8 and later cannot load"
    )
    assert repair_step(b"orders", stream((1, 5)), with_database("a", 0), OLD, NEW) == (
        "on a, remove or resize this key's element of exactly 16,378 or 2,097,146 bytes. Such an element is "
        "the likely cause, because the two versions store it differently"
    )
    assert repair_step(b"orders", b"", "a", NEW, NEW) == (
        "on a, recreate this key, because Redis 8.10.2 cannot load its value"
    )


def test_a_binary_key_is_written_as_redis_cli_reads_it():
    step = repair_step(b'o\xff\n"\xc3\xa9', stream((1, 0)), "a", OLD, NEW)
    assert r"""run 'XTRIM "o\xff\x0a\"\xc3\xa9" MINID 60-3'.""" in step
