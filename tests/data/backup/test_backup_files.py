"""The backup directory: how it is written, and which problems are detected without a server."""

from __future__ import annotations

import gzip
import json
import os

import pytest

from clusterboot.base import manifest
from clusterboot.base.slots import ALL_SLOTS, split_by_weight
from clusterboot.data.backup.new_backup import NewBackup
from clusterboot.data.sources.rdb_files import rdb_files, read_verified, verify_checksum
from clusterboot.errors import ClusterbootError
from tests.harness.cli import run
from tests.servers.backups import names_in


@pytest.fixture
def folder(tmp_path):
    with NewBackup(tmp_path / "backup") as backup:
        shards = []
        for number, slots in enumerate(split_by_weight(ALL_SLOTS, [1, 1]), 1):
            file = backup.create(f"{number}.rdb")
            file.write(b"VALKEY080 keys")
            digest = file.sha256.hexdigest()
            shards.append(manifest.Shard(file.path.name, slots, "a", "Valkey 9.1.2", 80, file.size, digest))
        backup.finish({manifest.MANIFEST_FILE: manifest.dumps("2026-01-31T03:00:00Z", shards)})
    return backup.directory


def refusal(*sources):
    with pytest.raises(ClusterbootError) as raised:
        [[*verify_checksum(file)] for file in rdb_files(sources)]
    return raised.value.problems[0]


def edit_manifest(folder, change):
    document = json.loads((folder / manifest.MANIFEST_FILE).read_text())
    change(document)
    (folder / manifest.MANIFEST_FILE).write_text(json.dumps(document))


def test_a_folder_stands_for_its_files_and_a_single_file_keeps_its_slots(folder):
    files = rdb_files([folder])
    assert [(file.path.name, str(file.slots), file.format) for file in files] == [
        ("1.rdb", "0-8191", 80),
        ("2.rdb", "8192-16383", 80),
    ]
    assert rdb_files([folder / "2.rdb"]) == files[1:]
    assert sum(verify_checksum(files[0])) == files[0].size


@pytest.mark.parametrize(
    ("harm", "code", "words"),
    [
        (lambda folder: (folder / "2.rdb").write_bytes(b"VALKEY080"), "backup-damaged", "is 9 bytes"),
        (lambda folder: (folder / "2.rdb").write_bytes(b"VALKEY080 kegs"), "backup-damaged", "SHA-256"),
        (lambda folder: (folder / "2.rdb").write_bytes(b"\0" * 14), "backup-damaged", "no RDB header"),
        (lambda folder: (folder / "2.rdb").unlink(), "backup-incomplete", "slots 8192-16383"),
        (lambda folder: (folder / "manifest.json").unlink(), "backup-incomplete", "no manifest.json"),
        (
            lambda folder: (folder / "manifest.json").write_text("[" * 99_999),
            "backup-damaged",
            "not valid JSON",
        ),
        (lambda folder: (folder / "manifest.json").write_text("[]"), "backup-damaged", "'version'"),
    ],
)
def test_damaged_and_missing_files_are_named(folder, harm, code, words):
    harm(folder)
    problem = refusal(folder)
    assert (problem.code, problem.exit) == (code, 3)
    assert words in problem.message


@pytest.mark.parametrize(
    ("change", "code"),
    [
        (lambda document: document["shards"].pop(), "backup-incomplete"),
        (lambda document: document["shards"][1].update(slots="8000-16383"), "backup-overlaps"),
        (lambda document: document["shards"][1].update(slots="9-1"), "backup-damaged"),
        (lambda document: document["shards"][1].update(file="../backup/2.rdb"), "backup-damaged"),
        (lambda document: document["shards"][1].update(bytes="14"), "backup-damaged"),
        (lambda document: document["shards"].append(None), "backup-damaged"),
        (lambda document: document.update(version=2), "versions-cannot-load"),
    ],
)
def test_a_manifest_is_not_trusted(folder, change, code):
    edit_manifest(folder, change)
    assert refusal(folder).code == code


def test_an_aof_that_begins_with_an_rdb_file_is_not_one(tmp_path):
    rdb = b"REDIS0009 keys \xff12345678"
    (tmp_path / "dump").write_bytes(rdb)
    assert [file.format for file in rdb_files([tmp_path / "dump"])] == [9]
    (tmp_path / "dump").write_bytes(rdb + b"*2\r\n$3\r\nDEL\r\n$1\r\na\r\n")
    assert "it is an AOF" in refusal(tmp_path / "dump").message


def test_the_hint_for_a_missing_file_names_the_others(folder):
    (folder / "1.rdb").unlink()
    assert refusal(folder).advice.endswith(f"pass their files: {folder}/2.rdb")


def test_the_same_slots_twice_and_sources_that_are_not_backups(folder, tmp_path):
    assert refusal(folder, folder / "1.rdb").code == "backup-overlaps"
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "text").write_text("version: 1")
    for name in ("pipe", "text", "missing", "x" * 300, "nul\0"):
        assert (refusal(tmp_path / name).code, refusal(tmp_path / name).exit) == ("backup-unreadable", 2)


@pytest.mark.parametrize(
    "name", ["manifest.json", "1.rdb", "notes.partial", "1.partial", "1.rdb.partial.old"]
)
def test_a_folder_with_any_other_file_is_left_alone(tmp_path, name):
    for file in (name, "2.rdb.partial"):
        (tmp_path / file).write_text("keys")
    for path in (tmp_path, tmp_path / name):
        with pytest.raises(ClusterbootError) as raised, NewBackup(path):
            pass
        assert raised.value.problems[0].code == "backup-exists"
    assert names_in(tmp_path) == sorted([name, "2.rdb.partial"])


def test_a_full_disk_leaves_nothing(tmp_path, monkeypatch):
    def full(_):
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "fsync", full)
    with pytest.raises(ClusterbootError, match="no space left"), NewBackup(tmp_path / "a/b") as backup:
        backup.finish({"1.rdb": "keys", manifest.MANIFEST_FILE: "{}"})
    assert names_in(tmp_path) == []


@pytest.mark.parametrize(
    "source", ["redis://:a-secret@127.0.0.1:1", "user:a-secret@127.0.0.1:1", "user:a-secret@host"]
)
def test_a_source_with_a_password_is_not_repeated(source):
    outcome = run("restore", source, "topology.yaml", "-o", "json", exit=2)
    assert outcome.codes() == ["usage"]
    assert "a-secret" not in outcome.out + outcome.err


def test_the_topology_in_a_backup_is_not_taken_for_the_live_cluster(tmp_path):
    for name in (manifest.MANIFEST_FILE, manifest.TOPOLOGY_FILE):
        (tmp_path / name).touch()
    outcome = run("restore", tmp_path / manifest.TOPOLOGY_FILE, "topology.yaml", exit=2)
    assert "is part of a backup" in outcome.err


def test_a_gzip_file_is_not_unpacked_past_its_size(folder):
    (folder / "1.rdb.gz").write_bytes(gzip.compress((folder / "1.rdb").read_bytes() + bytes(1000)))
    [file] = rdb_files([folder / "1.rdb.gz"])
    with pytest.raises(ClusterbootError, match="more than the 14 bytes"):
        next(read_verified(file))
