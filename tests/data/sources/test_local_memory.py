"""How much memory RDB files and their keys need on this machine, and how much it has."""

from __future__ import annotations

from itertools import combinations
from pathlib import Path

import pytest

from clusterboot.data.sources import local_memory
from clusterboot.data.sources.rdb_files import memory_when_saved, rdb_files
from clusterboot.data.sources.rdb_server import max_key_bytes
from tests.data.model import RDB_END, RDB_HEADER


@pytest.mark.parametrize(
    ("groups", "files", "spare"),
    [
        ("", {}, 1024),
        ("0::/", {"memory.max": "max", "memory.current": "100"}, 1024),
        ("0::/", {"memory.max": "500", "memory.current": "100"}, 400),
        ("0::/", {"memory.max": "500", "memory.current": "500", "memory.stat": "inactive_file 300"}, 300),
        ("0::/a/b", {"a/b/memory.max": "max", "a/memory.high": "500", "a/memory.current": "600"}, 0),
        ("4:memory:/a\n0::/", {"memory/memory.limit_in_bytes": "9", "memory/memory.usage_in_bytes": "2"}, 7),
    ],
)
def test_spare_memory_is_limited_by_the_container(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, groups: str, files: dict[str, str], spare: int
) -> None:
    monkeypatch.setattr(local_memory, "_ROOT", tmp_path)
    assert local_memory.spare_memory() is None
    assert local_memory.big_key_refusal(b"big", 10**9) is None
    texts = {"proc/meminfo": "MemAvailable:   1 kB", "proc/self/cgroup": groups}
    for name, text in (texts | {f"sys/fs/cgroup/{name}": text for name, text in files.items()}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text + "\n")
    assert local_memory.spare_memory() == spare
    assert local_memory.big_key_refusal(b"big", 10**9).code == "too-little-memory"


@pytest.mark.parametrize(
    ("value", "size"), [(b"\xc2\n\x00\x10\x00", 2**20 + 10), (b"\x0a5000000000", 5 * 10**9), (b"\x01x", None)]
)
def test_a_file_says_how_much_memory_its_server_used(tmp_path: Path, value: bytes, size: int | None) -> None:
    (path := tmp_path / "dump.rdb").write_bytes(RDB_HEADER + b"\xfa\x08used-mem" + value + RDB_END)
    assert memory_when_saved(*rdb_files([path])) == size


@pytest.mark.parametrize("sizes", [(8, 1, 1), (1, 8, 1), (1, 1, 8)])
def test_a_big_key_is_noticed_whenever_the_server_is_polled(sizes: tuple[int, ...]) -> None:
    moments = [
        (keys, sum(sizes[:keys]) + part) for keys, size in enumerate(sizes) for part in range(size + 1)
    ]
    for polls in range(len(moments) + 1):
        for samples in combinations(moments, polls):
            assert max_key_bytes([*samples, (len(sizes), sum(sizes))]) >= 2 * max(sizes)


def test_an_expired_key_does_not_hide_a_big_one() -> None:
    assert max_key_bytes([(1, 1), (2, 50), (4, 102), (5, 103)]) >= 100


def test_many_small_keys_are_not_taken_for_a_big_one() -> None:
    assert max_key_bytes((keys, 10 * keys) for keys in range(1000)) == 40
