"""The state directory is private to its user, and records are replaced atomically under a lock."""

from __future__ import annotations

import fcntl
import json
import os
import stat
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from clusterboot.disk import records
from clusterboot.disk.kept_values import KeptValues
from clusterboot.disk.records import state_directory
from clusterboot.errors import Exit, Refused, UsageError
from clusterboot.topology import load
from tests.harness.cli import environment


def put(key: str, data: dict[str, object]) -> None:
    with records.lock_record(key, wait=5) as record:
        record.write(data)


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ({"CLUSTERBOOT_STATE": "/s", "XDG_STATE_HOME": "/x", "HOME": "/h"}, "/s"),
        ({"XDG_STATE_HOME": "/x", "HOME": "/h"}, "/x/clusterboot"),
        ({"XDG_STATE_HOME": "relative", "HOME": "/h"}, "/h/.local/state/clusterboot"),
        ({"CLUSTERBOOT_STATE": "", "HOME": "/h"}, "/h/.local/state/clusterboot"),
    ],
)
def test_the_environment_says_where_the_state_folder_is(
    variables: dict[str, str], expected: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("CLUSTERBOOT_STATE", "XDG_STATE_HOME", "HOME"):
        monkeypatch.delenv(name, raising=False)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert str(state_directory()) == expected


def test_each_key_has_its_own_record_and_reading_creates_nothing(state_folder: Path) -> None:
    keys = ["orders", "a/b", "a-b", "A-b", "..", "", "x" * 5000, "ключ", "new\nline", "/a b/c.yaml"]
    assert records.read("orders") is None
    assert not state_folder.exists()
    for key in keys:
        put(key, {"who": key})
    assert records.read_all() == ({key: {"who": key} for key in keys}, ())
    for key in keys:
        with records.lock_record(key, wait=0) as record:
            assert records.read(key) == {"who": key}
            record.delete()
            record.delete()
        assert records.read(key) is None
    assert [path.name for path in state_folder.rglob("*")] == ["spawned"]


def test_everything_is_private_whatever_the_umask(state_folder: Path) -> None:
    umask = os.umask(0)
    try:
        with records.lock_record("x", wait=0) as record:
            record.write({})
            modes = {path.name: stat.S_IMODE(path.stat().st_mode) for path in state_folder.rglob("*.*")}
        records.make_servers_directory("x")
    finally:
        os.umask(umask)
    assert list(modes.values()) == [0o600] * 2, "the record and its lock"
    folders = [state_folder, *(path for path in state_folder.rglob("*") if path.is_dir())]
    assert {stat.S_IMODE(path.stat().st_mode) for path in folders} == {0o700}


KILLS = """
import os, signal
from clusterboot.disk import records

def put(value):
    with records.lock_record("x", wait=0) as record:
        record.write({"value": value})

def deadly(call):
    def wrapper(*args, **options):
        global passed
        if passed == moment:
            os.kill(os.getpid(), signal.SIGKILL)
        passed += 1
        return call(*args, **options)
    return wrapper

moment, seen = 0, set()
while True:
    put("old")
    child = os.fork()
    if child == 0:
        passed = 0
        for name in "open close fdopen fsync ftruncate pwrite replace unlink mkdir".split():
            setattr(os, name, deadly(getattr(os, name)))
        put("new")
        os._exit(0)
    if os.waitpid(child, 0)[1] == 0:
        break
    seen.add(records.read("x")["value"])
    assert records.read_all()[1] == ()
    moment += 1
print(moment > 10, *sorted(seen))
"""


def test_a_kill_at_any_moment_leaves_the_old_record_or_the_new_and_no_obstacle(state_folder: Path) -> None:
    """The lock is released when the process dies."""
    run = subprocess.run([sys.executable, "-c", KILLS], env=environment(), capture_output=True, text=True)
    assert (run.stdout, run.stderr) == ("True new old\n", "")
    assert [path.name for path in (state_folder / "spawned").iterdir()] == [records.record_path("x").name]


def test_a_full_disk_loses_nothing_and_is_reported(
    state_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(fd: int) -> None:
        raise OSError(28, "No space left on device")

    put("x", {"value": "old"})
    values = KeptValues()
    file = Path(values.save({"key": "a"}))
    for write in (lambda: put("x", {"value": "new"}), lambda: values.save({"key": "b"})):
        with monkeypatch.context() as patch:
            patch.setattr(os, "fsync", full)
            with pytest.raises(UsageError) as caught:
                write()
        message = f"the state directory {state_folder} cannot be used: no space left on device."
        assert str(caught.value) == message
    assert records.read("x") == {"value": "old"}
    assert list(state_folder.rglob("*.tmp")) == []
    assert values.save({"key": "c"}) == str(file)
    assert [json.loads(line)["key"] for line in file.read_text().splitlines()] == ["a", "c"]


def test_each_value_that_gave_way_is_a_line_of_one_private_file(state_folder: Path) -> None:
    values = KeptValues()
    assert (state_folder.exists(), values.old_file_warnings()) == (False, ())
    [file] = {Path(values.save({"dump": "eA==", "key": key})) for key in ("a", 'b"\n\udcff')}
    assert file.parent == state_folder / "kept"
    assert [stat.S_IMODE(path.stat().st_mode) for path in (file, file.parent)] == [0o600, 0o700]
    [warning] = KeptValues().old_file_warnings()
    assert str(file.parent) in warning.message
    assert [json.loads(line)["key"] for line in file.read_text().splitlines()] == ["a", 'b"\n\udcff']


def test_the_state_folder_may_be_behind_a_link_but_not_a_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "real").mkdir()
    (tmp_path / "link").symlink_to("real/../real")
    (tmp_path / "circle").symlink_to("circle")
    (tmp_path / "file").touch()
    monkeypatch.setenv("CLUSTERBOOT_STATE", str(tmp_path / "link" / "state"))
    put("x", {"a": 1})
    assert (tmp_path / "real" / "state" / "spawned").is_dir()
    assert records.make_servers_directory("x").is_relative_to(tmp_path / "real")
    for unusable in ("circle", "file/state"):
        monkeypatch.setenv("CLUSTERBOOT_STATE", str(tmp_path / unusable))
        with pytest.raises(UsageError, match="cannot be used"):
            put("x", {})


@pytest.mark.parametrize("name", ["", "spawned"])
def test_a_foreign_folder_is_refused(name: str, state_folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (state_folder / name).mkdir(mode=0o700, parents=True)
    state_folder.chmod(0o700)
    if os.geteuid() == 0:
        os.lchown(state_folder / name, 12345, 12345)
    else:  # only root can change a file's owner
        monkeypatch.setattr(os, "geteuid", lambda: 12345)
    for access in (records.read_all, lambda: put("x", {})):
        with pytest.raises(Refused, match="belongs to another user") as caught:
            access()
        assert caught.value.exit is Exit.REFUSED


@pytest.mark.parametrize("name", ["spawned", "servers"])
def test_a_link_in_place_of_a_folder_inside_is_refused(name: str, state_folder: Path, tmp_path: Path) -> None:
    state_folder.mkdir(mode=0o700)
    (tmp_path / "target").mkdir()
    (state_folder / name).symlink_to(tmp_path / "target")
    with pytest.raises(Refused, match="is a link or a file, not a directory"):
        put("x", {}) if name == "spawned" else records.make_servers_directory("x")
    assert list((tmp_path / "target").iterdir()) == []


def test_a_link_in_the_place_of_a_record_is_neither_read_nor_written_through(tmp_path: Path) -> None:
    put("x", {})
    target = tmp_path / "target"
    target.write_text('{"schema": 1, "key": "x", "data": {"planted": true}}')
    for ending in (".json", ".tmp"):
        planted = records.record_path("x").with_suffix(ending)
        planted.unlink(missing_ok=True)
        planted.symlink_to(target)
        if ending == ".json":
            with pytest.raises(Refused, match="it is a symbolic link"):
                records.read("x")
        put("x", {"mine": True})
        assert records.read("x") == {"mine": True}
        assert "planted" in target.read_text()


def test_an_open_folder_is_closed_unless_it_holds_files_of_others(state_folder: Path) -> None:
    for own in ("added", "kept"):
        (state_folder / own).mkdir(parents=True)
    state_folder.chmod(0o777)
    put("x", {})
    assert stat.S_IMODE(state_folder.stat().st_mode) == 0o700
    state_folder.chmod(0o755)
    (state_folder / "letter.txt").touch()
    with pytest.raises(Refused, match="other users can access it, and it contains unrelated files") as caught:
        put("y", {})
    assert caught.value.problems[0].hint == "set CLUSTERBOOT_STATE to a new directory that you own"
    assert stat.S_IMODE(state_folder.stat().st_mode) == 0o755


@pytest.mark.parametrize(
    ("content", "why"),
    [
        (b"", "not JSON"),
        (b'{"schema": 1, "key": "x", "da', "not JSON"),
        (b"\xff\xfe", "not JSON"),
        (b"[" * 100_000, "not JSON"),
        (b"[]", "not a clusterboot record"),
        (b'{"schema": "1", "key": "x", "data": {}}', "not a clusterboot record"),
        (b'{"schema": 1, "key": 7, "data": {}}', "not a clusterboot record"),
        (b'{"schema": 1, "key": "x", "data": []}', "not a clusterboot record"),
        (b'{"schema": 2, "key": "x", "data": {}}', "newer version"),
        (None, "not a regular file"),  # a FIFO, where a read would hang
    ],
)
def test_an_unreadable_record_is_reported_with_the_next_step(content: bytes | None, why: str) -> None:
    put("good", {"a": 1})
    record = records.record_path("x")
    if content is None:
        os.mkfifo(record)
    else:
        record.write_bytes(content)
    with pytest.raises(Refused, match=why) as caught:
        records.read("x")
    (problem,) = caught.value.problems
    assert str(record) in problem.message
    assert "remove the file" in (problem.hint or "")
    assert records.read_all() == ({"good": {"a": 1}}, (problem,))


def test_the_lock_has_one_holder_at_a_time_though_its_file_is_removed_each_time(state_folder: Path) -> None:
    def work(_: int) -> None:
        for _ in range(15):
            with records.lock_record("x", wait=60) as record:
                record.write({"count": (records.read("x") or {"count": 0})["count"] + 1})

    with ThreadPoolExecutor(3) as threads:
        list(threads.map(work, range(3)))
    assert records.read("x") == {"count": 45}
    with records.lock_record("x", wait=0), records.lock_record("y", wait=0):
        message = rf"x is in use by another clusterboot process \({os.getpid()}\)"
        with pytest.raises(Refused, match=message), records.lock_record("x", wait=0.05):
            pass
    assert len(list((state_folder / "spawned").iterdir())) == 1


def test_a_lock_file_that_was_removed_is_not_the_lock(monkeypatch: pytest.MonkeyPatch) -> None:
    lock = records.record_path("x").with_suffix(".lock")
    flock, calls = fcntl.flock, []

    def flock_after_release(fd: int, operation: int) -> None:
        calls.append(fd)
        if len(calls) == 1:
            # Before this flock, the holder releases the lock and the next process creates a new lock file.
            lock.unlink()
            lock.touch()
        flock(fd, operation)

    monkeypatch.setattr(fcntl, "flock", flock_after_release)
    with records.lock_record("x", wait=5):
        assert len(calls) == 2
        with pytest.raises(Refused, match="is in use by another"), records.lock_record("x", wait=0):
            pass


@pytest.mark.parametrize("damaged", ["537", ["537"], None])
def test_a_damaged_entry_in_the_record_of_an_early_version_is_ignored(damaged: Any) -> None:
    with records.lock_record("key", "borrowed", wait=1) as record:
        record.write({"127.0.0.1:7001": damaged, "127.0.0.1:7002": {"cluster-node-timeout": 7000}})
    topology = load("version: 1\nnodes: [127.0.0.1:7001, 127.0.0.1:7002]\n", "topology.yaml")
    assert records.lowered_settings(topology) == {"127.0.0.1:7002": {"cluster-node-timeout": "7000"}}
