"""Odd keys, files, arguments and surroundings, on real servers."""

import json
import random
import re
import subprocess
import sys
from pathlib import Path

import pytest
import redis

from clusterboot.core.keys.dumps import expanded_memory
from tests.harness.cli import environment, run
from tests.harness.marked import wait_until
from tests.harness.resp import Connection
from tests.harness.servers import binary, free_ports
from tests.servers.backups import cluster as cluster
from tests.servers.migrate.moves import server


@pytest.mark.parametrize("checksum", ["yes", "no"])
def test_an_aof_that_ends_like_an_rdb_file_is_refused_and_a_dump_is_restored(cluster, checksum):
    source = server(cluster, "--appendonly", "yes", "--rdbchecksum", checksum, kind="redis62")
    target = cluster(1, kind="redis62").form()
    aof = source.servers.home(0) / "appendonly.aof"
    source.ok(0, "EVAL", "for i = 1, 5000 do redis.call('set', i, redis.sha1hex(i)) end", 0)
    source.ok(0, "BGREWRITEAOF")
    wait_until(lambda: aof.read_bytes().startswith(b"REDIS"), "the rewrite")
    source.ok(0, "SET", "blob", b"\xffbinary")
    source.ok(0, "SAVE")
    assert aof.read_bytes()[-9] == 0xFF
    options = (target.path, "--server", binary("redis62"))
    assert "it is an AOF" in run("restore", aof, *options, exit=3).err
    run("restore", aof.with_name("dump.rdb"), *options)
    assert target.ok(0, "DBSIZE") == 5001


def test_the_printed_line_moves_keys_with_any_name(cluster, redis_cli):
    source = server(cluster, kind="redis70")
    names = [rb"App\Models\User:1", b'say "hi"', b"it's & more", b"two\nlines", b"", bytes(range(256))]
    source.ok(0, "SET", "taken", "first")
    with Connection(source.address) as connection:
        connection.call_all([("SELECT", 1), *(("SET", name, "second") for name in (*names, "taken"))])
        [_, obstacle] = run("status", source.address, "-o", "json", exit=5).json()["reasons"]
        advice, _, line = obstacle["hint"].partition("\n")
        subprocess.run(["sh", "-c", line], check=True)
        assert connection.call("KEYS", "*") == ["taken"]
    assert source.ok(0, "EXISTS", *names) == len(names)
    assert "delete" not in advice


def test_compact_hashes_are_named_and_stream_settings_are_compared(cluster):
    source = server(cluster, "--hash-min-template-entries", "2", kind="redis810")
    other = server(cluster, kind="redis810")
    for nodes in (source, other):
        nodes.ok(0, "HSET", "small", "a", 1, "b", 2)
        nodes.ok(0, "HSET", "large", "a", 1, "b", "x" * 1000)
        nodes.ok(0, "XADD", "events", "1-1", "a", 1)
    run("compare", source.path, other.path)
    other.ok(0, "XCFGSET", "events", "IDMP-DURATION", 5000)
    assert "XCFGSET" in run("compare", source.path, other.path, exit=6).out
    valkey = cluster(1, kind="valkey91").form()
    valkey.ok(0, "CONFIG", "SET", "rdb-version-check", "relaxed")
    assert re.search(r"compact hashes .* \(2, such as", run("restore", source.path, valkey.path, exit=3).err)


def test_the_memory_of_a_compact_hash_is_estimated_closely(cluster):
    source = server(cluster, "--hash-min-template-entries", "2", kind="redis810")
    shapes = {
        "compressible": {f"field {number}": "x" * 60 for number in range(400)},
        "long names": {f"{number:099}": number * 1000 for number in range(400)},
        "big values": {"count": 70000, "data": random.Random(1).randbytes(200_000), "text": "x" * 200_000},
    }
    with redis.Redis.from_url(f"redis://{source.address}") as client:
        for key, fields in shapes.items():
            client.hset(key, mapping=fields)
            dump = client.dump(key)
            assert dump[0] in (29, 31)
            assert 0.8 < expanded_memory(dump, compresses_lists=False) / client.memory_usage(key, 0) < 3, key


def test_a_deleted_working_directory_matters_only_for_relative_paths(cluster, tmp_path):
    def run_there(*words):
        script = 'mkdir gone && cd gone && rmdir ../gone && exec "$@"'
        argv = ["sh", "-c", script, "sh", sys.executable, "-m", "clusterboot", *words]
        return subprocess.run(argv, env=environment(), capture_output=True, text=True, check=False)

    assert run_there("backup", cluster(1).form().path, tmp_path / "backup").returncode == 0
    assert (tmp_path / "backup/manifest.json").exists()
    assert "working directory has been deleted" in run_there("init", "--force", "127.0.0.1:1").stderr


def test_a_blank_line_in_a_password_file_is_named(cluster):
    nodes = cluster(1)
    nodes.ok(0, "CONFIG", "SET", "requirepass", "hunter2")
    Path("password").write_text("hunter2\n\n")
    Path("t.yaml").write_text(f"version: 1\nnodes: [{nodes.address}]\nauth: {{password_file: password}}\n")
    assert "the file password has an extra trailing line break" in run("up", "t.yaml", exit=5).err


@pytest.mark.parametrize(
    "line",
    [
        "run --auth hunter2 -- true",
        "run t.yaml --auth hunter2 -- true",
        "run --auth hunter2",
        "status --ask-pass hunter2",
        "call --ask-pass hunter2 -- PING",
        "call --ask-pass hunter2",
        "down --ask-pass hunter2",
        "down --reset --ask-pass hunter2",
        "init a.yaml --from 127.0.0.1:1 --ask-pass hunter2",
        "roll --ask-pass hunter2",
        "backup --ask-pass hunter2 directory",
        "restore --ask-pass hunter2 directory t.yaml",
    ],
)
def test_a_password_after_a_flag_is_not_printed(line):
    outcome = run(*line.split(), exit=125 if line.startswith("run") else 2)
    assert "hunter2" not in outcome.out + outcome.err


@pytest.mark.parametrize("line", ["backup t.yaml --ask-pass new", "status --ask-pass t.yaml"])
def test_an_argument_may_follow_such_a_flag(line):
    assert "topology-unreadable" in run(*line.split(), exit=2).err


@pytest.mark.skipif(sys.platform != "linux", reason="macOS does not run a changed binary")
def test_only_the_commands_that_read_keys_mention_a_newer_server_and_only_once(cluster, tmp_path):
    # This is Valkey 9.1 with another version number. It has none of the features of a later version.
    newer = tmp_path / "valkey-server"
    newer.write_bytes(re.sub(rb"9\.1\.\d\0", b"9.8.0\0", Path(binary("valkey91")).read_bytes()))
    newer.chmod(0o700)
    nodes = [f"127.0.0.1:{port}" for port in free_ports(3)]
    Path("t.yaml").write_text(json.dumps({"version": 1, "nodes": nodes, "servers": {"command": str(newer)}}))
    source = server(cluster, kind="valkey91")
    source.ok(0, "SET", "key", "value")

    def mentions(*words):
        outcome = run(*words)
        return (outcome.out + outcome.err).count("Valkey 9.8.0, which is newer than the tested")

    try:
        assert mentions("up", "--spawn", "t.yaml") == 0
        assert run("status", "t.yaml", "-o", "json").json()["warnings"] == []
        assert mentions("migrate", source.path, "t.yaml", "--yes") == 1
        assert mentions("compare", source.path, "t.yaml") == 1
        assert mentions("backup", "t.yaml", "backup") == 0
        assert mentions("restore", "backup", "t.yaml", "--existing", "replace") == 1
    finally:
        run("down", "t.yaml")
