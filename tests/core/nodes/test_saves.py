"""Which changes in INFO persistence count as the progress of a save."""

from __future__ import annotations

from dataclasses import replace

import pytest

from clusterboot.base.deadline import Deadline
from clusterboot.core.nodes.saves import save_progress
from tests.models.world import fresh, topology

# A slow disk needs 100 s for this node.
NODE = replace(fresh(topology("a")).view("a"), info={"used_memory": str(1000 * 1024**2)}, databases={0: 5000})


def saving(keys: int, seconds: int) -> dict[str, str]:
    fields = {"rdb_bgsave_in_progress": "1", "rdb_current_bgsave_time_sec": str(seconds)}
    return fields | {"current_save_keys_processed": str(keys)}


def rewriting(keys: int, seconds: int) -> dict[str, str]:
    fields = {"aof_rewrite_in_progress": "1", "aof_current_rewrite_time_sec": str(seconds)}
    return fields | {"current_save_keys_processed": str(keys)}


CASES = {
    "more keys": (saving(1, 500), saving(1025, 501), True),
    "more keys in a rewrite": (rewriting(1, 500), rewriting(1025, 501), True),
    "big keys": (saving(1, 99), saving(1, 100), True),
    "big keys in a rewrite": (rewriting(1, 99), rewriting(1, 100), True),
    "stuck": (saving(1, 100), saving(1, 101), False),
    "stuck in a rewrite": (rewriting(1, 100), rewriting(1, 101), False),
    "a rewrite after a save": (saving(4097, 500), rewriting(1, 0), True),
    "a save that starts over": (saving(4097, 50), saving(1025, 10), False),
    "periodic saves of a growing node": (saving(5121, 5), saving(6145, 5), False),
    "no INFO": ({}, {}, False),
}


@pytest.mark.parametrize(("before", "after", "advanced"), CASES.values(), ids=CASES)
def test_only_a_healthy_save_makes_progress(
    before: dict[str, str], after: dict[str, str], advanced: bool
) -> None:
    deadline = Deadline()
    deadline.note_progress(*save_progress(NODE, before))
    assert deadline.note_progress(*save_progress(NODE, after)) == advanced
