"""The list of the keys that a merge has added."""

from __future__ import annotations

import json
from pathlib import Path

from clusterboot.disk.added_keys import record_added_keys


def test_a_merge_that_adds_nothing_needs_no_state_directory(state_folder: Path) -> None:
    assert record_added_keys("a" * 40, []) is None
    assert not state_folder.exists()


def test_a_resumed_merge_continues_the_list_of_its_node() -> None:
    keys = [{"key": 'line\nbreak "\udcff'}, {"key": "plain"}]
    [path] = {record_added_keys("a" * 40, part) for part in (keys[:1], keys[1:], [])}
    assert [*map(json.loads, Path(str(path)).read_text().splitlines())] == keys
    assert record_added_keys("b" * 40, []) is None
