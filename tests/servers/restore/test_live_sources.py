"""`restore` from running servers and clusters: what is copied, how they are reached, and what is refused."""

from __future__ import annotations

import random
import re
import threading
from contextlib import contextmanager

import pytest

from tests.clients.load import Data
from tests.clients.writer import writing
from tests.harness.cli import ROOT, run
from tests.harness.relay import relay
from tests.harness.resp import Connection
from tests.harness.servers import module
from tests.servers.backups import LIBRARY, SETTINGS, STANDALONE, Cluster
from tests.servers.backups import cluster as cluster
from tests.servers.pool import problems

# The commands that a source may receive, as named in INFO commandstats. See docs/decisions.md for why CLIENT
# NO-TOUCH is not among them.
READS = {"info", "scan", "dump", "pttl", "pexpiretime", "select", "memory", "memory|usage", "function|list"}
READS |= {
    "cluster",
    "cluster|info",
    "cluster|nodes",
    "cluster|links",
    "config",
    "config|get",
}
YEAR_2100 = 4_102_444_800_123


def commands_run(nodes):
    names = {name for index in range(nodes.count) for name in nodes.info(index, "commandstats")}
    return {name.removeprefix("cmdstat_") for name in names} - {"config|resetstat"}


@contextmanager
def changing_keys(address):
    """Have a client create, change, expire and delete keys on a standalone server during the block."""
    replies, done = set(), threading.Event()

    def write(connection):
        while not done.wait(0.001):
            key, other, third = (f"w:{random.randrange(300)}" for _ in range(3))
            commands = [("SET", key, "x", "PX", 20), ("SET", other, "y"), ("DEL", third)]
            replies.update(connection.call_all(commands))

    with Connection(address, timeout=60.0) as connection:
        thread = threading.Thread(target=write, args=(connection,))
        thread.start()
        try:
            yield
        finally:
            done.set()
            thread.join()
    assert "OK" in replies
    assert replies <= {"OK", 0, 1}


@pytest.mark.about("forming")
@pytest.mark.every_turn
@pytest.mark.every_version
def test_a_standalone_server_with_several_databases_is_copied_while_clients_write(server_kind, cluster):
    source, data = cluster(1, *STANDALONE, kind=server_kind), Data(6000, databases=3)
    if server_kind in ("redis62", "redis70") or server_kind.startswith("valkey"):
        target = cluster(3, "--cluster-databases", "3", kind="valkey91").form()
    else:  # Valkey cannot read these versions, and their clusters have one database
        target, data = cluster(3, kind=server_kind).form(), Data(6000)
    data.fill(source.address, standalone=True)
    source.ok(0, "SET", "w:exact", "x", "PXAT", YEAR_2100)
    with changing_keys(source.address), writing(target.addresses, ["redis"]) as writers:
        # A live source does not need a server binary.
        arguments = (source.address, target.path, "--existing", "keep", "--server", "no-such-server")
        document = run("restore", *arguments, "-o", "json").json()
    assert writers.problems() == []
    assert data.compare(target.address) == []
    assert (document["source"], document["kept"], document["warnings"]) == ([source.address], 0, [])
    assert abs(target.on_key("w:exact", "PEXPIRETIME", "w:exact") - YEAR_2100) <= 5000 * (
        server_kind == "redis62"
    )


@pytest.mark.about("forming")
@pytest.mark.every_turn
@pytest.mark.every_version
def test_a_cluster_is_only_read_and_is_copied_into_other_shapes(server_kind, cluster):
    source, data = cluster(3, kind=server_kind).form(), Data(6000, crowded=(5,))
    data.fill(source.address)
    if libraries := int(server_kind != "redis62"):
        source.on_primaries("FUNCTION", "LOAD", LIBRARY)
    target = cluster(4, kind=server_kind).form(replicas=1)
    source.on_primaries("CONFIG", "RESETSTAT")
    planned = target.restore(source.path, "--dry-run").json()
    assert (planned["keys"], planned["libraries"], target.keys()) == (6000, libraries, 0)
    text = run("restore", source.addresses[1], target.path).out
    assert re.search(
        r"Restored \S+ into .*yaml in .*: 6,000 keys from 3 shards into 2.*\n  writes made to the source",
        text,
    )
    assert data.compare(target.address, replicas=True) == []
    assert commands_run(source) <= READS
    if libraries:
        assert target.on_primaries("FCALL", "answer", 0) == [42, 42]

    target = cluster(5, kind=server_kind).form()
    with writing(source.addresses, ["valkey"]) as old, writing(target.addresses, ["redis"]) as new:
        target.restore(source.path, "--existing", "replace")
    assert (old.problems(), new.problems(), data.compare(target.address)) == ([], [], [])


@pytest.mark.about("ports")
def test_each_side_has_its_own_login_and_the_users_of_the_docs_are_enough(server_kind, cluster):
    source, target, data = cluster(2, kind=server_kind).form(), cluster(2, kind=server_kind).form(), Data(500)
    data.fill(source.address)
    page = (ROOT / "docs/acl.md").read_text()
    for nodes, user, secret in ((source, "source", "old-secret"), (target, "restore", "new-secret")):
        rules = re.search(rf"ACL SETUSER {user} on >PASSWORD (.*)", page)[1].split()
        rules = ["+pttl" if (rule, server_kind) == ("+pexpiretime", "redis62") else rule for rule in rules]
        nodes.user(f">{secret}", *(rule for rule in rules if rule != "+dump"))
        nodes.path = nodes.file(f"{user}.yaml", auth={"username": "ops", "password_env": user.upper()})
    env = {"SOURCE": "old-secret", "RESTORE": "new-secret"}
    [problem, _] = problems(target.restore(source.path, env=env, exit=5))
    assert problem["message"].startswith(f"in the source {source.path}, {source.address} does not allow")
    assert target.keys() == 0
    for index in range(2):
        source.ok(index, "ACL", "SETUSER", "ops", "+dump")
    outcome = target.restore(source.path, "-v", env=env)
    assert data.compare(target.address) == []
    assert not re.search(r"-secret|\bkey:", outcome.out + outcome.err)
    [problem, _] = problems(
        target.restore(source.path, "--existing", "keep", env=env | {"SOURCE": "x"}, exit=5)
    )
    assert (problem["code"], "applies only to the target" in problem["hint"]) == ("wrong-password", True)


def test_an_address_gets_its_password_from_the_option_in_the_hint(cluster):
    source, target = cluster(1, *STANDALONE, password="a-secret"), cluster(1).form()
    source.ok(0, "SET", "key", "value")
    [problem] = problems(target.restore(source.address, exit=5))
    assert problem["message"].startswith(f"the source {source.address} requires a password")
    assert problem["hint"].startswith("add --password-env NAME")
    target.restore(source.address, "--password-env", "OLD", env={"OLD": "a-secret"})
    assert target.ok(0, "GET", "key") == "value"


def test_members_are_reached_at_their_announced_addresses(start, cluster, tmp_path):
    def own_address(index):
        host = f"127.0.0.{index + 2}"
        return (*SETTINGS, "--bind", "127.0.0.1", host, "--cluster-announce-ip", host)

    source, target, data = (
        Cluster(start(3, extra=own_address).servers, 3, tmp_path),
        cluster(2).form(),
        Data(900),
    )
    data.fill(source.form().address)
    for index in (1, 2):
        source.ok(index, "CONFIG", "SET", "bind", f"127.0.0.{index + 2}")
    # Two of the nodes no longer listen at their addresses in the topology file.
    for given in (source.path, source.address, source.file("one.yaml", nodes=source.addresses[:1])):
        target.on_primaries("FLUSHALL")
        assert target.restore(given).json()["warnings"] == []
        assert data.compare(target.address) == []
    source.servers.kill(2)
    outcome = target.restore(source.address, "--existing", "keep", exit=5)
    assert outcome.codes() == ["shard-unavailable", "connection-refused"]
    assert problems(outcome)[0]["commands"] == [f"clusterboot status {source.address}"]
    [problem, _] = problems(target.restore(given, "--existing", "keep", exit=5))
    assert problem["unless"].startswith(f"add the other members to 'nodes' in {given}")


def test_several_sources_are_merged_unless_they_have_the_same_key(cluster):
    sources, target = cluster(3, *STANDALONE), cluster(2).form()
    for index in range(3):
        sources.ok(index, "MSET", f"own:{index}", index, "shared", index)
    sources.ok(2, "SAVE")
    given = (*sources.addresses[:2], sources.servers.home(2) / "dump.rdb")
    assert (target.restore(*given, exit=3).codes(), target.keys()) == (["backup-overlaps"], 0)
    for index in range(2):
        sources.ok(index, "DEL", "shared")
    assert target.restore(*given).json()["keys"] == 4
    assert [target.on_key(key, "GET", key) for key in ("own:0", "own:1", "own:2", "shared")] == [*"0122"]


def test_what_cannot_be_copied_is_refused_before_the_first_key(cluster):
    target, other = cluster(2, kind="redis70").form(), cluster(2, kind="redis70").form()
    newer = cluster(1, *STANDALONE, kind="valkey91")
    plain = cluster(2, *STANDALONE, "--loadmodule", module(), kind="redis70")
    with Connection(plain.address) as connection:
        connection.call_all([("SET", "key", 0), ("SELECT", 3), ("SET", "key", 3)])
    plain.ok(1, "FT.SUGADD", "words", "hello", 1)
    for sources, status, code in (
        ([target.addresses[1]], 3, "named-twice"),
        (other.addresses, 3, "named-twice"),
        ([newer.address], 3, "versions-cannot-load"),
        ([plain.address], 3, "other-databases"),
        ([plain.addresses[1]], 3, "module-missing"),
        ([plain.file()], 5, "cluster-disabled"),
        ([plain.file("mixed.yaml", nodes=[other.address, plain.address])], 5, "cluster-disabled"),
    ):
        outcome = target.restore(*sources, exit=status)
        assert (outcome.codes()[0], outcome.json()["changed"], target.keys()) == (code, False, 0)
    assert problems(outcome)[0]["hint"] == "pass each standalone server as a separate source"


def test_a_replica_can_be_the_source_and_is_named_if_it_is_not_in_sync(cluster):
    servers, target = cluster(2, *STANDALONE), cluster(1).form()
    servers.ok(0, "SET", "key", "value")
    servers.ok(1, "REPLICAOF", "127.0.0.1", servers.ports[0])
    servers.until(lambda: servers.info(1, "replication")["master_link_status"] == "up", "it is in sync")
    assert target.restore(servers.addresses[1]).codes("warnings") == []
    servers.servers.kill(0)
    servers.until(lambda: servers.info(1, "replication")["master_link_status"] == "down", "it has noticed")
    outcome = target.restore(servers.addresses[1], "--existing", "replace")
    assert (outcome.codes("warnings"), outcome.json()["replaced"]) == (["replica-behind"], 1)
    empty = cluster(1, *STANDALONE, "--replicaof", "127.0.0.1", str(servers.ports[0]))
    assert target.restore(empty.address, "--existing", "keep", exit=3).codes() == ["replica-behind"]


def test_a_key_that_is_too_big_for_the_target_is_named_with_the_way_to_continue(cluster):
    source, target = cluster(1, *STANDALONE), cluster(1, "--proto-max-bulk-len", "1mb").form()
    source.ok(0, "SET", "big", random.randbytes(2_000_000))
    assert target.restore(source.address, "--dry-run", exit=3).codes() == ["key-too-big"]
    [problem] = problems(target.restore(source.address, exit=5))
    printed = [line.strip() for line in problem["hint"].splitlines() if "clusterboot " in line]
    assert printed[:-1] == problem["commands"]
    target.obey(target.path, {**problem, "commands": printed})
    assert target.ok(0, "STRLEN", "big") == 2_000_000
    assert target.ok(0, "CONFIG", "GET", "proto-max-bulk-len")[1] == str(2**20)


@pytest.mark.parametrize("rule", ["+memory", "-memory"])
def test_big_keys_with_one_hash_tag_do_not_fill_the_memory_of_the_source(cluster, rule):
    source, target = cluster(1, kind="valkey91").form(), cluster(1, kind="valkey91").form()
    Data(30_000).fill(source.address)
    for number in range(200):
        source.ok(0, "SET", f"{{big}}w:{number}", random.randbytes(100_000))
    source.configure({"client-output-buffer-limit": "normal 5mb 0 0"})
    login = source.file(auth=source.user("+@all", "~*", rule))
    assert target.restore(login).json()["keys"] == 30_200


def test_a_nearly_full_cache_evicts_nothing(cluster):
    source = cluster(1, *STANDALONE, "--maxmemory-policy", "allkeys-lru", kind="valkey91")
    target = cluster(1, kind="valkey91").form()
    with Connection(source.address) as connection:
        connection.call_all([("SET", number, random.randbytes(10_000)) for number in range(1500)])
    source.configure({"maxmemory": str(int(source.info(0, "memory")["used_memory"]) + 1_500_000)})
    assert target.restore(source.address).json()["keys"] == 1500
    assert source.info(0, "stats")["evicted_keys"] == "0"


def test_an_address_that_leads_to_several_servers_is_not_scanned_with_one_cursor(cluster):
    servers, target = cluster(2, *STANDALONE), cluster(1).form()
    for address in servers.addresses:
        Data(3000).fill(address, standalone=True)
    with relay(servers.ports) as port:
        [problem] = problems(target.restore(f"127.0.0.1:{port}", exit=5))
    assert (problem["code"], "points to more than one server" in problem["message"]) == (
        "primary-changed",
        True,
    )


def test_a_cluster_that_was_never_formed_is_not_to_be_formed(cluster):
    [problem] = problems(cluster(1).form().restore(cluster(1).address, exit=3))
    assert (problem["code"], problem["hint"]) == ("slots-missing", "check that this is the right source")


def test_functions_that_cannot_be_listed_are_not_left_out_silently(cluster):
    source = cluster(1, *STANDALONE, "--rename-command", "FUNCTION", "FN", kind="redis70")
    source.ok(0, "FN", "LOAD", LIBRARY)
    assert cluster(1).form().restore(source.address).codes("warnings") == ["functions-differ"]


def test_a_database_that_the_user_may_not_read_is_found_before_the_first_key(cluster):
    source = cluster(1, *STANDALONE, kind="valkey91")
    target = cluster(1, "--cluster-databases", "2", kind="valkey91").form()
    Data(100, databases=2).fill(source.address, standalone=True)
    outcome = target.restore(source.file(auth=source.user("+@all", "~*", "db=0")), exit=5)
    assert (outcome.codes(), target.keys()) == (["no-permission"], 0)
