"""`restore` on real servers: every key arrives, in any shape and whatever happens in between."""

from __future__ import annotations

import os
import random
import re
import signal
import time

import pytest

from tests.harness.cli import ROOT, launch, program, run
from tests.harness.load import Data
from tests.harness.servers import module, parts
from tests.harness.writer import writing
from tests.servers.backups import LIBRARY, names_in, processes_in, release, resuming
from tests.servers.backups import cluster as cluster
from tests.servers.pool import finish, problems, read_until

# Keys with this in their name are not those of `Data`.
STREAM, FIELDS, EXACT, LONG = "w:stream", "w:fields", "w:exact", "w:long"
YEAR_2100 = 4_102_444_800_123


def add_rare_things(source):
    """Write what `Data` does not have, as far as the server supports it."""
    server, *version = parts(source.kind)
    source.on_key(STREAM, "XADD", STREAM, "1-1", "a", "1")
    source.on_key(STREAM, "XGROUP", "CREATE", STREAM, "workers", "0")
    source.on_key(STREAM, "XREADGROUP", "GROUP", "workers", "first", "STREAMS", STREAM, ">")
    source.on_key(EXACT, "SET", EXACT, "x", "PXAT", YEAR_2100)
    source.on_key(LONG, "SET", LONG, random.Random(1).randbytes(9_000_000))  # more than a reply may have
    source.on_key(FIELDS, "HSET", FIELDS, "stays", "1", "expires", "2")
    if version >= ([7, 4] if server == "redis" else [9, 0]):
        source.on_key(FIELDS, "HPEXPIREAT", FIELDS, YEAR_2100, "FIELDS", 1, "expires")
    if version >= [7, 0]:
        source.on_primaries("FUNCTION", "LOAD", LIBRARY)


def rare_things(nodes, origin):
    """Return what `add_rare_things` has written on a server of the kind `origin`."""
    server, *version = parts(origin)
    things = [nodes.on_key(STREAM, "XPENDING", STREAM, "workers"), nodes.on_key(LONG, "BITCOUNT", LONG)]
    things.append(sorted(nodes.on_key(FIELDS, "HGETALL", FIELDS)))
    if version >= ([7, 4] if server == "redis" else [9, 0]):
        things.append(nodes.on_key(FIELDS, "HPEXPIRETIME", FIELDS, "FIELDS", 2, "stays", "expires"))
    if version >= [7, 0]:
        things += [nodes.on_key(EXACT, "PEXPIRETIME", EXACT), {*nodes.on_primaries("FCALL", "answer", 0)}]
    return things


@pytest.mark.about("forming")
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


def test_a_run_that_is_killed_ten_times_loses_nothing_and_leaves_nothing(cluster, tmp_path):
    source, target, data = cluster(3), cluster(2), Data(20_000)
    data.fill(source.form().address)
    source.backup()
    temporary = tmp_path / ("long" * 25)  # too long for the path of a socket
    temporary.mkdir()
    env, chance = {"TMPDIR": str(temporary)}, random.Random()
    arguments = target.form().restoring(tmp_path / "backup")
    for attempt in range(10):
        with launch(*arguments, env=env) as process:
            output = read_until(process, process.stderr, "check: " if attempt % 3 == 1 else "copy: ")
            time.sleep(chance.uniform(0, 0.15))  # a random moment, not a wait
            os.killpg(process.pid, signal.SIGKILL)
            finish(process)
        arguments = resuming(output) if attempt == 0 else arguments
        target.until(lambda: not (names_in(temporary) or processes_in(temporary)), "nothing is left")
    before = target.keys()
    document = run(*arguments, env=env).json()
    assert (document["kept"], document["keys"]) == (before, 20_000 - before)
    assert data.compare(target.address) == []
    assert (names_in(temporary), processes_in(temporary)) == ([], [])


@pytest.mark.parametrize("server_kind", ["valkey80-tls"], indirect=True)
def test_the_smallest_users_of_the_docs_are_enough_over_tls(server_kind, cluster, tmp_path):
    nodes, data = cluster(4, kind=server_kind).form(replicas=1), Data(500)
    data.fill(nodes.address)
    page = (ROOT / "docs/security.md").read_text()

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
    assert re.search(r"2\.rdb is damaged: Redis 7\.0\.\d+ says", problem["message"])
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


def test_a_run_that_fits_can_be_continued_and_stops_before_keys_are_evicted(cluster, tmp_path):
    nodes, data, folder = cluster(1).form(), Data(30_000), tmp_path / "backup"
    data.fill(nodes.address)
    nodes.backup()
    nodes.restore(folder, "--existing", "replace")  # restored values take less memory
    used = int(nodes.info(0, "memory")["used_memory"])
    nodes.configure({"maxmemory": str(int(1.4 * used)), "maxmemory-policy": "allkeys-lru"})
    assert nodes.restore(folder, "--existing", "keep").json()["kept"] == 30_000
    nodes.ok(0, "FLUSHALL")
    with nodes.held_restore(folder) as process:
        nodes.configure({"maxmemory": str(int(0.7 * used))})
        release(process)
        outcome = finish(process)
    assert (outcome.exit, outcome.codes(), outcome.json()["changed"]) == (5, ["too-little-memory"], True)
    assert nodes.info(0, "stats")["evicted_keys"] == "0"
    nodes.configure({"maxmemory": str(int(1.4 * used))})
    nodes.obey(nodes.path, problems(outcome)[0])
    assert data.compare(nodes.address) == []


@pytest.mark.about("growing")
def test_keys_follow_slots_that_move_during_a_restore(server_kind, cluster, tmp_path):
    nodes, data = cluster(2, kind=server_kind).form(), Data(8000, crowded=(9000,))
    data.fill(nodes.address)
    nodes.backup()
    nodes.on_primaries("FLUSHALL")
    with nodes.held_restore(tmp_path / "backup") as process:
        nodes.ok(0, "CLUSTER", "SETSLOT", 9000, "IMPORTING", nodes.id(1))
        nodes.ok(1, "CLUSTER", "SETSLOT", 9000, "MIGRATING", nodes.id(0))
        release(process)
        read_until(process, process.stderr, "some keys wait for slots")
        nodes.up(nodes.file("other.yaml", nodes=nodes.entries(weight=[3, 1])), "--rebalance")
        assert finish(process).json()["keys"] == 8000
    assert data.compare(nodes.address) == []


def test_a_failover_or_a_signal_ends_with_the_command_that_continues(cluster, tmp_path):
    nodes, data, folder = cluster(2).form(replicas=1), Data(5000), tmp_path / "backup"
    data.fill(nodes.address)
    nodes.backup()
    temporary = tmp_path / "tmp"
    temporary.mkdir()

    def stop_the_reader(_):
        [pid] = processes_in(temporary)
        # Nobody else can enter its folder, and it listens on no port.
        [private] = temporary.iterdir()
        assert private.stat().st_mode & 0o777 == 0o700
        assert "port 0\n" in (private / "1/server.conf").read_text()
        os.kill(pid, signal.SIGKILL)

    def fail_over(_):
        nodes.ok(1, "CLUSTER", "FAILOVER", "TAKEOVER")
        nodes.until(lambda: nodes.ok(0, "ROLE")[0] == "slave", "the roles have changed")

    for disturb, status, code in (
        (lambda process: process.send_signal(signal.SIGINT), 130, "interrupted"),
        (stop_the_reader, 2, "backup-not-loaded"),
        (fail_over, 5, "primary-changed"),
    ):
        nodes.ok(0, "FLUSHALL")
        with nodes.held_restore(folder, env={"TMPDIR": str(temporary)}) as process:
            disturb(process)
            release(process)
            outcome = finish(process)
        assert (outcome.exit, outcome.codes(), names_in(temporary)) == (status, [code], [])
        assert resuming(problems(outcome)[0]["hint"])[-2:] == ["--existing", "keep"]
    nodes.obey(nodes.path, problems(outcome)[0])
    nodes.until(lambda: nodes.why_not_ready() is None, "gossip has spread the new roles")
    assert data.compare(nodes.addresses[1]) == []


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


def test_a_file_that_is_not_loaded_never_counts_as_empty(cluster, tmp_path):
    nodes, folder = cluster(2).form(), tmp_path / "backup"
    Data(3000).fill(nodes.address)
    nodes.backup()
    nodes.on_primaries("FLUSHALL")
    program(tmp_path / "server", f'exec {nodes.servers.binary} "$@" --appendonly yes')
    ignored = run("restore", folder, nodes.path, "--server", tmp_path / "server", "-o", "json", exit=2)
    assert ignored.codes() == ["backup-not-loaded"]
    with nodes.held_restore(folder) as process:
        (folder / "1.rdb").unlink()
        release(process)
        assert finish(process).codes() == ["backup-damaged"]


def test_a_primary_that_dies_is_not_to_be_started_blindly(cluster, tmp_path):
    nodes = cluster(2).form(replicas=1)
    Data(5000).fill(nodes.address)
    nodes.backup()
    nodes.ok(0, "FLUSHALL")
    with nodes.held_restore(tmp_path / "backup") as process:
        nodes.servers.kill(0)
        release(process)
        [problem] = problems(outcome := finish(process))
    assert (outcome.exit, problem["node"]) == (5, nodes.address)
    assert [command.split()[1] for command in problem["commands"]] == ["status", "restore"]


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


def test_a_primary_that_got_its_first_slots_during_the_restore_is_checked_too(cluster, tmp_path):
    nodes, data = cluster(2), Data(8000, crowded=(7,))
    nodes.form(nodes=nodes.entries(slots=[None, "none"]))
    data.fill(nodes.address)
    nodes.backup()
    nodes.ok(0, "FLUSHALL")
    with nodes.held_restore(tmp_path / "backup") as process:
        nodes.servers.restart(1)
        nodes.up(nodes.file("other.yaml", nodes=nodes.entries(slots=[None, "0-99"])), "--rebalance")
        release(process)
        assert finish(process).named() == [("primary-changed", "b", None)]


def test_a_run_that_was_suspended_for_an_hour_continues(cluster, tmp_path):
    nodes, data = cluster(3).form(), Data(8000)
    data.fill(nodes.address)
    nodes.backup()
    nodes.on_primaries("FLUSHALL")
    with nodes.held_restore(tmp_path / "backup") as process:
        release(process, after=3600)
        outcome = finish(process)
    assert (outcome.codes(), outcome.json()["keys"]) == ([], 8000)
    assert data.compare(nodes.address) == []


def test_after_a_timeout_the_run_continues_without_it(cluster, tmp_path):
    nodes, data = cluster(1).form(), Data(5000)
    data.fill(nodes.address)
    nodes.backup()
    nodes.ok(0, "FLUSHALL")
    with nodes.held_restore(tmp_path / "backup", "--timeout", "600") as process:
        nodes.servers.stop(0)
        release(process, after=600)
        outcome = finish(process)
    nodes.servers.cont(0)
    assert (outcome.exit, outcome.codes()) == (4, ["out-of-time", "not-answering"])
    assert "--timeout" not in problems(outcome)[0]["commands"][0]
    nodes.obey(nodes.path, problems(outcome)[0])
    assert data.compare(nodes.address) == []
