"""After multiple failures, following the first problem that `status` reports recovers every key."""

from __future__ import annotations

import json
import shlex
from collections.abc import Iterable, Mapping
from pathlib import Path
from secrets import token_hex

import pytest

from tests.harness.servers import AOF
from tests.servers.conftest import Start
from tests.servers.pool import Nodes, problems, run
from tests.servers.trio import keys_in

FIRST, SECOND = range(100), range(9000, 9100)  # slots of the first and the second primary
DELAY = "repl-diskless-sync-delay"
# Redis 6.2 has no delay without `repl-diskless-sync`.
ON_DISK = (*AOF, "--repl-diskless-sync", "yes")


def cluster(start: Start, **options: str) -> tuple[Nodes, Path, dict[str, str]]:
    """Return two primaries with one replica each (all with data on disk), their topology and their keys."""
    nodes = start(4, node_timeout=1000, extra=(*ON_DISK, f"--{DELAY}", "0"), **options)
    file = nodes.file(replicas=1)
    nodes.ready_up(file)
    values = [{key: f"value of {key}" for key in keys_in(slots, 50)} for slots in (FIRST, SECOND)]
    for index, values_of_shard in enumerate(values):
        write(nodes, index, values_of_shard)
        nodes.wait_replicated(index)
    for index in (2, 3):
        info = "aof_rewrite_in_progress:0\r\naof_rewrite_scheduled:0"
        nodes.until(lambda: info in nodes.ok(index, "INFO", "persistence"), "all is on disk")  # noqa: B023
    return nodes, file, values[0] | values[1]


def restart(nodes: Nodes, members: Iterable[int], without: str) -> None:
    """Restart nodes without the files that match a pattern."""
    for index in (members := [*members]):
        nodes.servers.kill(index)
        for path in nodes.servers.home(index).rglob(without):
            path.unlink()
    for index in members:
        nodes.servers.restart(index)


def uptime(nodes: Nodes, index: int) -> int:
    return int(nodes.info(index, "server")["uptime_in_seconds"])


def write(nodes: Nodes, index: int, values: Mapping[str, str]) -> None:
    nodes.until(lambda: "cluster_state:ok" in nodes.ok(index, "CLUSTER", "INFO"), "it serves")
    for key, value in values.items():
        assert nodes.ok(index, "SET", key, value) == "OK"


def lost(nodes: Nodes, values: Mapping[str, str], members: Iterable[int] = range(4)) -> list[str]:
    """Return the keys that no member serves with the right values."""
    members = [*members]
    return [key for key in values if values[key] not in [nodes.call(index, "GET", key) for index in members]]


@pytest.mark.parametrize("kind", ["redis70", "valkey80-tls"])
def test_the_replica_of_an_emptied_primary_takes_over_before_it_is_emptied_too(
    start: Start, kind: str
) -> None:
    nodes, file, values = cluster(start, kind=kind)
    restart(nodes, [0], "appendonly*.*")
    # A busy machine needs more time than the usual delay.
    nodes.ok(0, "CONFIG", "SET", DELAY, 60)
    assert nodes.ok(0, "DBSIZE") == 0
    first, *_ = problems(run("status", file, "-o", "json", exit=4), "reasons")
    assert first["code"] == "primary-emptied"
    nodes.obey(file, first)
    nodes.follow(file)
    assert lost(nodes, values) == []


@pytest.mark.parametrize(
    ("kind", "setting", "value"),
    [
        ("redis62", "repl-diskless-sync", "no"),
        ("redis70", "repl-diskless-sync", "no"),
        ("redis70", "repl-diskless-sync-max-replicas", "1"),
        ("valkey91", "repl-diskless-sync-max-replicas", "1"),
    ],
)
def test_a_copy_from_an_emptied_primary_is_delayed_where_it_would_begin_at_once(
    start: Start, kind: str, setting: str, value: str
) -> None:
    nodes, file, values = cluster(start, kind=kind)
    nodes.ok(2, "CONFIG", "SET", "masterauth", "wrong")  # until `status` has run
    restart(nodes, [0], "appendonly*.*")
    nodes.ok(0, "CONFIG", "SET", setting, value)
    first, *_ = problems(run("status", file, "-o", "json", exit=4), "reasons")
    assert f"{setting} {value}" in first["hint"]
    *hold, take_over = first["commands"]
    nodes.obey(file, {**first, "commands": hold})
    nodes.ok(2, "CONFIG", "SET", "masterauth", "")
    nodes.until(lambda: "state=wait_bgsave" in nodes.ok(0, "INFO", "replication"), "the replica waits")
    # Servers check once a second whether to start a full sync.
    seconds = uptime(nodes, 0)
    nodes.until(lambda: uptime(nodes, 0) > seconds + 2, "the server has looked")
    assert nodes.ok(2, "DBSIZE") == 50
    nodes.obey(file, {**first, "commands": [take_over]})
    nodes.follow(file)
    for warning in problems(run("status", file, "-o", "json"), "warnings", "copies-held"):
        nodes.obey(file, warning)
    assert "copies-held" not in run("status", file, "-o", "json").codes("warnings")
    assert lost(nodes, values) == []


def test_a_replica_with_newer_values_than_its_restarted_primary_takes_over(start: Start) -> None:
    """Both nodes have the same keys, but the primary's file dates from its last save."""
    nodes = start(4, kind="valkey91", extra=("--save", "3600 1", f"--{DELAY}", "30"))
    file = nodes.file(replicas=1)
    nodes.ready_up(file)
    older, newer = (dict.fromkeys(keys_in(FIRST, 50), value) for value in ("older", "newer"))
    write(nodes, 0, older)
    nodes.ok(0, "SAVE")
    write(nodes, 0, newer)
    nodes.wait_replicated(0)
    nodes.servers.kill(0)
    nodes.servers.restart(0)
    nodes.ok(0, "CONFIG", "SET", DELAY, 3600)
    assert len(lost(nodes, newer, [0])) == 50
    nodes.follow(file)
    assert lost(nodes, newer) == []


@pytest.mark.about("forming")
def test_the_first_hint_stops_a_full_sync_that_has_already_begun(start: Start, server_kind: str) -> None:
    """With gigabytes of data, the transfer takes minutes, so the operator arrives in the middle of it."""
    slow_transfer = ("--repl-diskless-sync", "yes", f"--{DELAY}", "0", "--rdb-key-save-delay", "1000000")
    nodes = start(2, kind=server_kind, node_timeout=300_000, extra=("--save", "3600 1", *slow_transfer))
    file = nodes.file(replicas=1)
    nodes.ready_up(file)
    nodes.ok(0, "CONFIG", "SET", "rdb-key-save-delay", 0)
    # Each value fills the send buffer. Up to Redis 7.0, a transfer notices a closed link only as it sends.
    older, newer = (dict.fromkeys(keys_in(FIRST, 100), token_hex(20_000)) for _ in range(2))
    write(nodes, 0, older)
    nodes.ok(0, "SAVE")
    write(nodes, 0, newer)
    nodes.wait_replicated(0)
    nodes.servers.restart(0)

    def is_receiving() -> bool:
        return nodes.info(1, "replication")["master_sync_in_progress"] == "1"

    nodes.until(is_receiving, "the transfer has begun")
    nodes.until(lambda: "cluster_state:ok" in nodes.ok(0, "CLUSTER", "INFO"), "it serves")
    first, *_ = problems(run("status", file, "--wait", "60", "-o", "json", exit=4), "reasons")
    assert first["message"].endswith("A full sync will overwrite the replica's data now.")
    nodes.obey(file, first)
    nodes.until(lambda: not is_receiving(), "the transfer has ended")
    assert nodes.info(1, "replication")["master_link_status"] == "down"
    promotion, *_ = problems(run("status", file, "-o", "json", exit=4), "reasons")
    nodes.obey(file, promotion)
    assert lost(nodes, newer, [1]) == []


def test_values_of_every_size_and_order_are_compared_before_a_held_copy_begins(start: Start) -> None:
    """Both nodes restarted from an AOF, so only their keys can be compared.

    Servers order large sets differently.
    """
    nodes, file, _ = cluster(start, kind="valkey91")
    large, expiring = keys_in(range(100, 200), 2)
    assert nodes.ok(0, "SADD", large, *(f"member {number}" for number in range(2000))) == 2000
    assert nodes.ok(0, "SET", expiring, "soon gone", "PX", 1500) == "OK"
    nodes.wait_replicated(0)

    def first_reason() -> dict:
        nodes.servers.kill(2)
        nodes.servers.restart(0)
        nodes.ok(0, "CONFIG", "SET", DELAY, 3600)
        nodes.servers.restart(2)
        nodes.ok(2, "CONFIG", "SET", DELAY, 3600)
        for index in (0, 2):
            nodes.until(lambda: "cluster_state:ok" in nodes.ok(index, "CLUSTER", "INFO"), "it serves")  # noqa: B023
        return problems(run("status", file, "-o", "json", exit=4), "reasons")[0]

    assert first_reason()["code"] == "copies-held"
    assert nodes.ok(0, "SREM", large, "member 7") == nodes.ok(0, "SADD", large, "another") == 1
    newer = first_reason()
    assert newer["code"] == "replica-newer"
    assert f"different values from {nodes.addresses[0]} for 1 key." in newer["message"]
    assert "delete nodes.conf" in newer["unless"]


def test_a_new_cluster_with_an_aof_is_ready_after_its_counters_were_reset(start: Start) -> None:
    """Without its MEET counter, a node looks as if it had restarted and found no AOF."""
    nodes, file, _ = cluster(start, kind="valkey91")
    nodes.ok(0, "CONFIG", "RESETSTAT")
    assert "meet" not in nodes.ok(0, "CLUSTER", "INFO")
    assert run("status", file, "-o", "json").json()["ready"]


def test_nodes_that_all_lost_nodes_conf_join_again_and_the_newer_copy_wins(start: Start) -> None:
    nodes, file, values = cluster(start)
    nodes.servers.kill(0)
    nodes.ok(2, "CLUSTER", "FAILOVER", "TAKEOVER")
    newer = dict.fromkeys([next(iter(values)), *keys_in(range(100, 200), 20)], "newer")
    write(nodes, 2, newer)
    restart(nodes, range(4), "nodes.conf")
    nodes.ready_up(file, "--rebalance", module="tests.servers.drivers.short_waits")
    assert lost(nodes, values | newer) == []


def test_late_writes_of_a_former_primary_are_served_after_its_return_without_nodes_conf(start: Start) -> None:
    nodes, file, values = cluster(start)
    nodes.servers.kill(2)
    changed = next(iter(values))
    late_writes = dict.fromkeys(keys_in(range(100, 200), 20), "late")
    write(nodes, 0, late_writes | {changed: "older"})
    nodes.servers.kill(0)
    nodes.servers.restart(2)
    nodes.ok(2, "CLUSTER", "FAILOVER", "TAKEOVER")
    write(nodes, 2, {changed: "newer"})

    def asked_for() -> bool:
        first, *_ = problems(run("status", file, "-o", "json", exit=None), "reasons")
        return "delete nodes.conf" in str(first["unless"])

    nodes.until(asked_for, "the advice is to start it without nodes.conf")
    restart(nodes, [0], "nodes.conf")
    *_, ghost = (
        problem
        for problem in problems(run("status", file, "-o", "json", exit=4), "reasons")
        if problem["retire"]
    )
    file.write_text(f"{file.read_text()}retire: {json.dumps(ghost['retire'])}\n")
    merged = nodes.ready_up(file, "--rebalance", "-o", "json", module="tests.servers.drivers.short_waits")
    [brought] = problems(merged, "warnings", "keys-brought-back")
    assert brought["message"].startswith(f"recovered 20 keys that only {nodes.addresses[0]} had.")
    assert lost(nodes, values | late_writes | {changed: "newer"}) == []


@pytest.mark.parametrize("kind", ["valkey80-tls", pytest.param("redis70", marks=pytest.mark.soak)])
def test_two_clusters_that_were_merged_get_all_their_keys_back(start: Start, kind: str) -> None:
    nodes = start(4, kind=kind, node_timeout=1000, extra=(*ON_DISK, f"--{DELAY}", "60"))
    clusters = []
    for members in (range(2), range(2, 4)):
        file = nodes.file(f"{members[0]}.yaml", nodes=[nodes.addresses[index] for index in members])
        nodes.up(file)
        values = {}
        for index, slots in zip(members, (FIRST, SECOND), strict=True):
            values_of_shard = {f"{key}:{members[0]}": "mine" for key in keys_in(slots, 50)}
            write(nodes, index, values_of_shard)
            values |= values_of_shard
        clusters.append((file, members, values))
    nodes.ok(0, "CLUSTER", "MEET", "127.0.0.1", nodes.ports[2])
    nodes.until(lambda: "slave" in nodes.ok(0, "CLUSTER", "NODES"), "somebody has lost its slots")
    (ours, members, _), _ = clusters
    secretive = nodes.user("+@all", "~*", "-cluster|getkeysinslot")
    file = nodes.file("ops.yaml", nodes=[nodes.addresses[index] for index in members], auth=secretive)
    assert run("status", file, "-o", "json", exit=4).codes("reasons") == ["merge-unchecked"]
    [first] = problems(run("status", ours, "-o", "json", exit=4), "reasons")
    assert first["code"] == "clusters-merged"
    nodes.obey(ours, first)
    [second] = problems(run("status", ours, "-o", "json", exit=4), "reasons")
    _, stop, delete = second["unless"].splitlines()
    assert delete.startswith("delete nodes.conf")
    nodes.obey(ours, {**second, "commands": [stop, *second["commands"]]})
    restart(nodes, members, "nodes.conf")
    for file, members, values in reversed(clusters):
        nodes.follow(file)
        assert lost(nodes, values, members) == []


def test_one_acl_line_lets_status_compare_keys_after_a_power_failure(start: Start) -> None:
    user = ("--user", "cb", "on", ">pw", "-@all", "+info", "+cluster|info", "+cluster|nodes", "+config|get")
    nodes = start(2, kind="redis70", extra=(*ON_DISK, *user))
    nodes.ready_up(nodes.file(replicas=1))
    write(nodes, 0, {"key": "value"})
    nodes.wait_replicated(0)
    nodes.ok(0, "CONFIG", "SET", DELAY, 3600)
    nodes.until(lambda: nodes.info(1, "persistence")["aof_base_size"] != "0", "the replica has an AOF")
    nodes.servers.kill(1)
    nodes.servers.restart(1)
    nodes.ok(1, "CONFIG", "SET", DELAY, 3600)
    file = nodes.file("cb.yaml", replicas=1, auth={"username": "cb", "password_env": "PW"})

    def first_reason() -> Mapping[str, str]:
        return problems(run("status", file, "-o", "json", env={"PW": "pw"}, exit=4), "reasons")[0]

    nodes.until(lambda: "ACL SETUSER" in first_reason()["hint"], "the hint names the permissions")
    line = first_reason()["hint"].splitlines()[-1]
    for index in range(2):
        nodes.ok(index, *shlex.split(line))
    assert first_reason()["code"] == "copies-held"
