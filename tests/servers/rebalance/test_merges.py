"""Deleted keys come back only in a merge, which is announced, lists its keys, and survives a kill."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.harness.resp import Connection
from tests.harness.servers import AOF
from tests.servers.conftest import Start
from tests.servers.pool import Nodes, problems, run
from tests.servers.trio import keys_in

QUICK = "tests.servers.drivers.short_waits"
KEYS = keys_in(range(100, 140), 40)


def listed(outcome) -> set[str]:
    [warning] = problems(outcome, "warnings", "keys-brought-back")
    file = Path(warning["message"].rpartition(" listed in ")[2].removesuffix("."))
    assert file.stat().st_mode & 0o777 == 0o600
    return {json.loads(line)["key"] for line in file.read_text().splitlines()}


@pytest.mark.parametrize(
    ("hold", "left"), [(False, 1), (True, 1), (False, 0)], ids=["as advised", "during a hold", "all deleted"]
)
@pytest.mark.about("growing")
def test_a_former_primary_rejoins_without_an_alarm_or_a_deleted_key(
    start: Start, server_kind: str, hold: bool, left: int
) -> None:
    nodes = start(6, kind=server_kind, node_timeout=2000, extra=(*AOF, "--repl-diskless-sync", "yes"))
    nodes.ready_up(file := nodes.file(replicas=1))
    for key in KEYS:
        nodes.ok(0, "SET", key, "value")
    nodes.wait_replicated(0)
    nodes.servers.kill(0)
    nodes.until(lambda: nodes.call(3, "DEL", KEYS[0]) == 1, "the replica has taken over")
    for key in KEYS[1 + left :]:
        nodes.ok(3, "DEL", key)

    def advised() -> bool:
        first, *_ = problems(run("status", file, "-o", "json", exit=None), "reasons")
        return str(first["unless"]).startswith(
            f"start {nodes.addresses[0]} with its data, and skip the remaining steps"
        )

    nodes.until(advised, "the advice is to start it")
    if hold:
        nodes.ok(3, "CONFIG", "SET", "repl-diskless-sync-delay", 3600)
    nodes.servers.restart(0)
    if hold:
        nodes.follow(file)
    # For the five seconds of the sync delay, it is a replica that has far more keys than its primary.
    assert run("status", file, "--wait", "60", "-o", "json").json()["ready"]
    assert [nodes.ok(index, "DBSIZE") for index in (0, 3)] == [left, left]


def cluster_and_lone_copy(start: Start, kind: str) -> tuple[Nodes, Path]:
    """Return a primary that lacks ten keys, and a node without nodes.conf that has them all."""
    nodes = start(2, kind=kind, node_timeout=1000, extra=(*AOF, "--repl-diskless-sync-delay", "0"))
    for index, keys in enumerate((KEYS[:30], KEYS)):
        nodes.up(nodes.file(nodes=[nodes.addresses[index]]))
        for key in keys:
            nodes.ok(index, "SET", key, "value")
    nodes.servers.kill(1)
    (nodes.servers.home(1) / "nodes.conf").unlink()
    nodes.servers.restart(1)
    # The node with the cluster's data has more keys, so it counts as the original.
    for key in keys_in(range(200, 220), 20):
        nodes.ok(0, "SET", key, "value")
    return nodes, nodes.file(replicas=1)


@pytest.mark.about("clusterboot")
def test_a_merge_is_announced_and_lists_the_keys_that_it_adds(start: Start, server_kind: str) -> None:
    nodes, file = cluster_and_lone_copy(start, server_kind)
    [reason, *_] = problems(run("status", file, "-o", "json", exit=4), "reasons")
    assert "Deleted keys and older values may come back" in reason["hint"]
    [planned] = problems(
        nodes.up(file, "--rebalance", "--dry-run", "-o", "json"), "warnings", "merge-planned"
    )
    assert planned["node"] == nodes.addresses[1]
    assert listed(nodes.ready_up(file, "--rebalance", "-o", "json", module=QUICK)) == {*KEYS[30:]}


@pytest.mark.parametrize("command", [("CLUSTER", "MEET"), ("RESTORE-ASKING",)], ids=" ".join)
def test_a_resumed_merge_ends_like_an_uninterrupted_one(start: Start, server_kind: str, command) -> None:
    nodes, file = cluster_and_lone_copy(start, server_kind)
    words = (" ".join(command), "answered", "up", file, "--rebalance")
    run(*words, module="tests.servers.drivers.signalled_run", exit=-9)
    nodes.until(lambda: nodes.why_not_ready(mesh_only=True) is None, "the nodes have met")
    nodes.ok(1, "CLUSTER", "BUMPEPOCH")  # as happens when two nodes join with epoch 0
    outcome = nodes.ready_up(file, "--rebalance", "-o", "json", module=QUICK)
    assert [nodes.ok(0, "GET", key) for key in KEYS] == ["value"] * len(KEYS)
    assert "values-kept" not in outcome.codes("warnings")
    assert listed(outcome) == {*KEYS[30:]}


@pytest.mark.parametrize("kind", ["redis62", "redis70"])
def test_moved_keys_in_an_old_rdb_file_come_back_only_as_a_listed_merge(start: Start, kind: str) -> None:
    """Newer servers delete such keys when they start."""
    nodes, keys = start(2, kind=kind, node_timeout=1000), keys_in(range(40), 40)
    nodes.ready_up(nodes.file(nodes=nodes.entries(slots=["0-16382", "16383"])))
    for key in keys:
        nodes.ok(0, "SET", key, "value")
    nodes.ok(0, "SAVE")
    file = nodes.file(nodes=nodes.entries(slots=["40-16382", "0-39,16383"]))
    nodes.ready_up(file, "--rebalance")
    for key in keys:
        nodes.ok(1, "DEL", key)
    nodes.servers.restart(0)
    [warning] = problems(run("status", file, "--wait", "30", "-o", "json"), "warnings", "slots-open")
    assert "may come back" in warning["hint"]
    run(
        "RESTORE-ASKING",
        "SIGINT",
        "up",
        file,
        "--rebalance",
        module="tests.servers.drivers.signalled_run",
        exit=130,
    )
    assert "merge-planned" in nodes.up(file, "--rebalance", "--dry-run", "-o", "json").codes("warnings")
    assert listed(nodes.ready_up(file, "--rebalance", "-o", "json", module=QUICK)) == {*keys}
    assert nodes.ok(1, "DBSIZE") == len(keys)


def test_missing_slots_come_before_a_hold_that_has_to_stay(start: Start) -> None:
    """The replica's keys cannot be compared while the cluster is down, so only `up` leads to their merge."""
    nodes = start(2, kind="redis70", node_timeout=1000)
    nodes.ready_up(file := nodes.file())
    for key in KEYS:
        nodes.ok(0, "SET", key, "value")
    nodes.ok(1, "SET", *keys_in(range(9000, 9001), 1), "value")
    nodes.configure({"repl-diskless-sync": "yes", "repl-diskless-sync-delay": "3600"})
    # The first node loses its last slots to the second, and becomes its replica.
    nodes.ok(0, "CLUSTER", "DELSLOTSRANGE", 200, 8191)
    # In one transaction, because any ping from the first node would make it the owner of 0-199 again.
    claim = [("CLUSTER", "DELSLOTSRANGE", 0, 8191), ("CLUSTER", "ADDSLOTSRANGE", 0, 199)]
    with Connection(nodes.addresses[1]) as connection:
        assert connection.call_all([("MULTI",), *claim, ("EXEC",)])[-1] == ["OK", "OK"]
    nodes.ok(1, "CLUSTER", "BUMPEPOCH")
    nodes.until(lambda: "wait_bgsave" in nodes.ok(1, "INFO", "replication"), "it waits for a full sync")
    nodes.until(lambda: " slave " in nodes.ok(1, "CLUSTER", "NODES"), "both agree on its role")
    assert run("status", file, "-o", "json", exit=4).codes("reasons") == ["slots-missing", "replica-waits"]
    run("up", file, exit=None)  # 4 or 5, depending on whether the cluster is up before the run gives up
    nodes.wait_serving()
    [merge] = problems(run("status", file, "-o", "json", exit=None), "reasons")
    assert f"has {len(KEYS)} keys that" in merge["message"]
    assert "merge the keys" in merge["hint"]
