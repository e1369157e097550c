"""`restore` on real servers: every key arrives, whatever the cluster's shape, or the run is refused."""

from __future__ import annotations

import os
import random
import re
import sys

import pytest

from tests.clients.load import Data
from tests.clients.writer import writing
from tests.harness.cli import ROOT, program, run
from tests.harness.servers import module, parts
from tests.servers.backups import LIBRARY, resuming
from tests.servers.backups import cluster as cluster
from tests.servers.pool import problems

# Keys with this prefix do not belong to `Data`.
STREAM, FIELDS, EXACT, LONG = "w:stream", "w:fields", "w:exact", "w:long"
YEAR_2100 = 4_102_444_800_123


def add_rare_things(source):
    """Write the kinds of data that `Data` lacks, as far as the server supports them."""
    server, *version = parts(source.kind)
    source.on_key(STREAM, "XADD", STREAM, "1-1", "a", "1")
    source.on_key(STREAM, "XGROUP", "CREATE", STREAM, "workers", "0")
    source.on_key(STREAM, "XREADGROUP", "GROUP", "workers", "first", "STREAMS", STREAM, ">")
    source.on_key(EXACT, "SET", EXACT, "x", "PXAT", YEAR_2100)
    source.on_key(LONG, "SET", LONG, random.Random(1).randbytes(9_000_000))  # over the reply size limit
    source.on_key(FIELDS, "HSET", FIELDS, "stays", "1", "expires", "2")
    if version >= ([7, 4] if server == "redis" else [9, 0]):
        source.on_key(FIELDS, "HPEXPIREAT", FIELDS, YEAR_2100, "FIELDS", 1, "expires")
    if version >= [7, 0]:
        source.on_primaries("FUNCTION", "LOAD", LIBRARY)


def rare_things(nodes, origin):
    """Return the data that `add_rare_things` wrote on a server of kind `origin`."""
    server, *version = parts(origin)
    things = [nodes.on_key(STREAM, "XPENDING", STREAM, "workers"), nodes.on_key(LONG, "BITCOUNT", LONG)]
    things.append(sorted(nodes.on_key(FIELDS, "HGETALL", FIELDS)))
    if version >= ([7, 4] if server == "redis" else [9, 0]):
        things.append(nodes.on_key(FIELDS, "HPEXPIRETIME", FIELDS, "FIELDS", 2, "stays", "expires"))
    if version >= [7, 0]:
        things += [nodes.on_key(EXACT, "PEXPIRETIME", EXACT), {*nodes.on_primaries("FCALL", "answer", 0)}]
    return things


@pytest.mark.about("forming")
@pytest.mark.every_turn
@pytest.mark.every_version
def test_everything_survives_three_shards_then_five_then_one(server_kind, cluster, tmp_path):
    databases = 3 if server_kind == "valkey91" else 1
    settings = ("--cluster-databases", "3") if databases > 1 else ()
    three, five, single = (cluster(count, *settings, kind=server_kind) for count in (3, 5, 2))
    data = Data(3000, megabytes=2, databases=databases)
    data.fill(three.form().address)
    add_rare_things(three)
    expected = rare_things(three, server_kind)
    three.backup("first")
    with writing(five.form().addresses, ["redis"]) as client:
        restored = five.restore(tmp_path / "first", "--existing", "keep").json()
        five.backup("second")
    assert client.problems() == []
    assert (restored["keys"], restored["kept"], restored["expired"], restored["changed"]) == (
        3005,
        0,
        0,
        True,
    )
    assert single.form(replicas=1).restore(tmp_path / "second").json()["warnings"] == []
    assert data.compare(single.address, replicas=True) == []
    for target in (five, single):
        assert data.compare(target.address) == []
        assert rare_things(target, server_kind) == expected


@pytest.mark.parametrize("server_kind", ["redis810", "valkey91"], indirect=True)
@pytest.mark.smoke("valkey91")
@pytest.mark.every_turn
def test_a_backup_goes_into_newer_servers_but_not_back(server_kind, cluster, tmp_path):
    old, new, data = cluster(2, kind="redis70"), cluster(3, kind=server_kind), Data(1000)
    data.fill(old.form().address)
    add_rare_things(old)
    old.backup()
    new.form().restore(tmp_path / "backup")
    assert data.compare(new.address) == []
    assert rare_things(new, "redis70") == rare_things(old, "redis70")

    new.backup("newer")
    old.on_primaries("FLUSHALL")
    [problem] = problems(old.restore(tmp_path / "newer", exit=3))
    assert (problem["code"], "1.rdb" in problem["message"]) == ("versions-cannot-load", True)
    too_new = run(
        "restore", tmp_path / "backup", old.path, "--server", new.servers.binary, "-o", "json", exit=2
    )
    assert (too_new.codes(), "install Redis 7.0" in too_new.out) == (["server-not-found"], True)
    assert old.keys() == 0


@pytest.mark.parametrize("server_kind", ["valkey80-tls"], indirect=True)
def test_the_smallest_users_of_the_docs_are_enough_over_tls(server_kind, cluster, tmp_path):
    nodes, data = cluster(4, kind=server_kind).form(replicas=1), Data(500)
    data.fill(nodes.address)
    page = (ROOT / "docs/acl.md").read_text()

    def log_in_for(command, without=""):
        rules = re.search(rf"ACL SETUSER {command} on >PASSWORD (.*)", page)[1].split()
        nodes.user(">a-secret", *(rule for rule in rules if rule != without))
        nodes.path = nodes.file(auth={"username": "ops", "password": "a-secret"})

    def run_after_its_hint(command):
        [problem, *_] = problems(command(exit=5))
        assert problem["code"] == "no-permission"
        for index in range(nodes.count):
            nodes.ok(index, *problem["hint"].splitlines()[-1].replace('"', "").split())
        return command()

    log_in_for("backup", without="+psync")
    outputs = [run_after_its_hint(lambda **options: nodes.backup("backup", "-v", **options))]
    saved = tmp_path / "backup/topology.yaml"
    assert run("status", saved, env={"REDIS_PASSWORD": "a-secret"}, cwd=ROOT).out.startswith("● Ready")
    nodes.on_primaries("FLUSHALL")
    log_in_for("restore", without="~*")
    outputs.append(run_after_its_hint(lambda **options: nodes.restore(tmp_path / "backup", "-v", **options)))
    assert data.compare(nodes.address) == []
    again = ("--existing", "keep", "--dry-run")
    assert (
        run_after_its_hint(lambda **options: nodes.restore(tmp_path / "backup", *again, **options)).json()[
            "kept"
        ]
        == 500
    )
    assert "@read" not in str(nodes.ok(0, "ACL", "GETUSER", "ops"))
    assert "RESTORE (" in outputs[1].err
    for text in (saved.read_text(), *(outcome.out + outcome.err for outcome in outputs)):
        assert not re.search("a-secret|key:", text)


def test_existing_keys_and_functions_are_kept_or_replaced_as_asked(cluster, tmp_path):
    nodes, folder = cluster(2).form(), tmp_path / "backup"
    for key in "abc":
        nodes.on_key(key, "SET", key, "old")
    nodes.on_primaries("DEBUG", "SET-ACTIVE-EXPIRE", 0)  # so that an expired key gets into the file
    nodes.on_key("brief", "SET", "brief", "old", "PX", 1)
    nodes.on_primaries("FUNCTION", "LOAD", LIBRARY)
    assert nodes.backup().json()["keys"] == 4
    nodes.on_primaries("FLUSHALL")
    nodes.on_primaries("FUNCTION", "LOAD", "REPLACE", LIBRARY.replace("42", "43"))
    assert nodes.restore(folder, exit=3).codes() == ["functions-differ"]
    for key in ("a", "own"):
        nodes.on_key(key, "SET", key, "new")
    assert nodes.restore(folder, exit=3).codes() == ["target-has-keys"]

    def restore(*flags):
        document = nodes.restore(folder, "--existing", *flags).json()
        values = [nodes.on_key(key, "GET", key) for key in ("a", "b", "own")]
        numbers = [document[field] for field in ("keys", "kept", "replaced", "expired", "changed")]
        return numbers, values, {*nodes.on_primaries("FCALL", "answer", 0)}

    assert restore("keep", "--dry-run") == ([2, 1, 0, 1, True], ["new", None, "new"], {43})
    assert restore("keep") == ([2, 1, 0, 1, True], ["new", "old", "new"], {43})
    assert (
        restore("keep", "--dry-run") == restore("keep") == ([0, 3, 0, 1, False], ["new", "old", "new"], {43})
    )
    assert restore("replace", "--dry-run") == ([3, 0, 3, 1, True], ["new", "old", "new"], {43})
    assert restore("replace") == ([3, 0, 3, 1, True], ["old", "old", "new"], {42})

    nodes.on_primaries("FUNCTION", "FLUSH")
    nodes.on_primaries("FUNCTION", "LOAD", LIBRARY.replace("orders", "renamed").replace("42", "44"))
    assert nodes.restore(folder, "--existing", "keep").codes("warnings") == ["functions-differ"]
    [problem] = problems(nodes.restore(folder, "--existing", "replace", "--dry-run", exit=3))
    run(*resuming(f"continue with:\n{problem['hint'].splitlines()[-1]}"))
    assert restore("replace")[2] == {42}


@pytest.mark.parametrize("server_kind", ["redis70"], indirect=True)
def test_outdated_keys_stay_out_and_single_files_are_checked(server_kind, cluster, tmp_path):
    nodes, folder = cluster(2, kind=server_kind).form(), tmp_path / "backup"
    Data(200).fill(nodes.address)
    slot = nodes.ok(1, "CLUSTER", "KEYSLOT", "a")
    nodes.ok(1, "SET", "a", "outdated")
    nodes.ok(1, "CLUSTER", "DELSLOTS", slot)
    nodes.ok(0, "CLUSTER", "SETSLOT", slot, "NODE", nodes.id(0))
    nodes.ok(0, "CLUSTER", "BUMPEPOCH")
    nodes.until(lambda: nodes.why_not_ready() is None, "the slot has its new owner")
    nodes.ok(0, "SET", "a", "current")
    assert nodes.backup().json()["keys"] == 202
    nodes.on_primaries("FLUSHALL")
    assert nodes.restore(folder / "2.rdb").json()["keys"] == nodes.keys() == nodes.ok(1, "DBSIZE")
    assert nodes.restore(folder, "--existing", "keep").json()["outdated"] == 1
    assert (nodes.keys(), nodes.ok(0, "GET", "a")) == (201, "current")

    nodes.on_primaries("FLUSHALL")
    (folder / "manifest.json").unlink()
    assert nodes.restore(folder / "1.rdb", folder / "2.rdb", exit=3).codes() == ["backup-overlaps"]
    (folder / "2.rdb").write_bytes((folder / "2.rdb").read_bytes().replace(b"outdated", b"OUTDATED"))
    [problem] = problems(nodes.restore(folder / "1.rdb", folder / "2.rdb", exit=3))
    assert re.search(r"2\.rdb is damaged: Redis 7\.0\.\d+ reports", problem["message"])
    assert nodes.keys() == 0


@pytest.mark.parametrize("server_kind", ["valkey91"], indirect=True)
def test_what_would_stop_a_restore_halfway_is_refused_before_the_first_key(server_kind, cluster, tmp_path):
    source, target = cluster(1, "--cluster-databases", "2", kind=server_kind), cluster(2, kind=server_kind)
    Data(20_000).fill(source.form().address)
    source.ok(0, "SET", LONG, random.Random(1).randbytes(2_000_000))
    source.backup()
    folder = tmp_path / "backup"

    def refusal(*arguments, status=3):
        outcome = target.restore(*arguments, exit=status)
        assert (target.keys(), outcome.json()["changed"]) == (0, False)
        return problems(outcome)[0]

    target.path = target.file()
    assert refusal(folder)["code"] == "slots-missing"
    target.form().configure({"maxmemory": str(int(target.info(0, "memory")["used_memory"]) + 1_000_000)})
    assert refusal(folder)["code"] == refusal(folder, "--dry-run")["code"] == "too-little-memory"
    target.configure({"maxmemory": "0", "min-replicas-to-write": "1"})
    assert refusal(folder, status=5)["code"] == "target-not-writable"
    target.configure({"min-replicas-to-write": "0", "proto-max-bulk-len": "1mb"})
    too_big = refusal(folder)
    assert (too_big["code"], LONG in too_big["message"]) == ("key-too-big", True)
    target.obey(target.path, too_big)
    target.ok(0, "CLUSTER", "SETSLOT", 7, "MIGRATING", target.id(1))
    assert refusal(folder)["code"] == "slots-open"
    target.ok(0, "CLUSTER", "SETSLOT", 7, "STABLE")

    source.ok(0, "COPY", LONG, LONG, "DB", 1)
    source.backup("databases")
    assert refusal(tmp_path / "databases")["code"] == "other-databases"
    intact = (folder / "1.rdb").read_bytes()
    (folder / "1.rdb").write_bytes(intact.replace(b"key:77", b"key:00"))
    assert refusal(folder)["code"] == "backup-damaged"
    (folder / "1.rdb").write_bytes(intact)
    assert target.restore(folder).json()["keys"] == 20_001


@pytest.mark.parametrize("server_kind", ["redis70"], indirect=True)
def test_keys_of_a_module_need_it_on_both_sides(server_kind, cluster, tmp_path):
    source, target = cluster(1, "--loadmodule", module(), kind=server_kind), cluster(1, kind=server_kind)
    source.form().ok(0, "FT.SUGADD", "words", "hello", 1)
    source.backup()
    [problem] = problems(target.form().restore(tmp_path / "backup", exit=2))
    assert (problem["code"], "trietype0" in problem["message"]) == ("backup-not-loaded", True)
    program(tmp_path / "server", f'exec {source.servers.binary} "$@" --loadmodule {module()}')
    flags = ("--server", tmp_path / "server", "-o", "json")
    assert run("restore", tmp_path / "backup", target.path, *flags, exit=3).codes() == ["module-missing"]
    source.ok(0, "FLUSHALL")
    run("restore", tmp_path / "backup", source.path, *flags)
    assert source.ok(0, "FT.SUGGET", "words", "he") == ["hello"]


def test_the_replication_backlog_counts_towards_maxmemory(cluster, tmp_path):
    nodes = cluster(1, "--repl-backlog-size", "10mb", "--maxmemory-policy", "allkeys-lru").form()
    Data(20_000).fill(nodes.address)
    nodes.configure({"maxmemory": str(int(nodes.info(0, "memory")["used_memory"]) + 1_000_000)})
    assert nodes.backup(exit=3).codes() == ["backlog-too-big"]
    assert nodes.info(0, "replication")["repl_backlog_active"] == "0"
    nodes.configure({"maxmemory-policy": "noeviction"})
    assert nodes.backup().codes("warnings") == ["backlog-too-big"]
    assert nodes.restore(tmp_path / "backup", "--existing", "replace", exit=3).codes() == [
        "too-little-memory"
    ]


def test_a_replica_that_does_not_get_the_keys_is_named(cluster, tmp_path):
    nodes = cluster(2).form(replicas=1)
    Data(100).fill(nodes.address)
    nodes.backup()
    nodes.ok(0, "FLUSHALL")
    nodes.wait_replicated(0)
    nodes.ok(1, "CLIENT", "PAUSE", 600_000, "WRITE")
    [problem] = problems(nodes.restore(tmp_path / "backup"), "warnings")
    assert (problem["code"], problem["node"]) == ("replica-behind", nodes.addresses[1])
    assert [nodes.ok(index, "DBSIZE") for index in (0, 1)] == [100, 0]


def test_of_shards_with_different_functions_the_first_wins_with_a_warning(cluster, tmp_path):
    nodes = cluster(2).form()
    nodes.ok(0, "FUNCTION", "LOAD", LIBRARY)
    nodes.ok(1, "FUNCTION", "LOAD", LIBRARY.replace("42", "43"))
    nodes.backup()
    nodes.on_primaries("FUNCTION", "FLUSH")
    [problem] = problems(nodes.restore(tmp_path / "backup"), "warnings")
    assert (problem["code"], "2.rdb" in problem["message"]) == ("functions-differ", True)
    assert nodes.on_primaries("FCALL", "answer", 0) == [42, 42]


@pytest.mark.skipif(sys.platform != "linux", reason="free memory is read from /proc")
def test_a_file_that_this_machine_cannot_load_is_refused(cluster, tmp_path):
    nodes, file = cluster(1).form(), tmp_path / "dump.rdb"
    nodes.backup()
    content = (tmp_path / "backup/1.rdb").read_bytes()
    with file.open("wb") as stream:
        stream.write(content[:-9])
        stream.seek(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"))  # a hole, which uses no space
        stream.write(content[-9:])  # the end mark and the checksum
    [problem] = problems(nodes.restore(file, exit=3))
    file.unlink()
    assert (problem["code"], "on this machine" in problem["message"]) == ("too-little-memory", True)


def test_only_a_file_with_a_big_key_is_measured_however_well_it_compresses(cluster, tmp_path):
    nodes, data, folder = cluster(2).form(), Data(2000), tmp_path / "backup"
    data.fill(nodes.address)
    nodes.on_key("w:{b}", "SETRANGE", "w:{b}", 110_000_000, "x")
    nodes.backup()
    nodes.on_primaries("FLUSHALL")
    nodes.configure({"maxmemory": "4gb", "cluster-node-timeout": "2000"})
    outcome = nodes.restore(folder, "--verbose")
    assert outcome.codes("warnings") == ["key-too-big"]
    assert {*re.findall(r"(\d\.rdb).*MEMORY USAGE", outcome.err)} == {"1.rdb"}
    assert data.compare(nodes.address) == []
