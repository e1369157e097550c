"""No command's dry run makes a node execute a changing command, whatever state the cluster is in."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.harness.cli import run
from tests.servers.acl_users import OPS, allow, read_only
from tests.servers.backups import LIBRARY, STANDALONE
from tests.servers.backups import cluster as cluster
from tests.servers.pool import problems

pytestmark = pytest.mark.server
# The commands that change nothing, although the servers do not flag them as readonly.
HARMLESS = {
    *("auth", "hello", "ping", "info", "role", "time", "lastsave", "replconf", "select", "asking"),
    *(
        "readonly",
        "readwrite",
        "multi",
        "exec",
        "config|get",
        "module|list",
        "function|list",
        "function|dump",
    ),
    *("acl|list", "acl|whoami", "acl|cat", "acl|getuser", "acl|dryrun", "command|info", "pubsub|numsub"),
    *("client|id", "client|info", "client|list", "client|setname", "memory|stats"),
    *("command", "command|count", "cluster|migration"),  # for the last, see the end of the test
    *("cluster|info", "cluster|nodes", "cluster|slots", "cluster|shards", "cluster|links", "cluster|myid"),
    *("cluster|countkeysinslot", "cluster|getkeysinslot", "cluster|slot-stats", "cluster|getslotmigrations"),
}
# "b" is in slot 3300, which the first node owns.
KEYS = [f"{{{tag}}}{number}" for tag in "abc" for number in range(5)]


def successes(nodes, indexes):
    """Count the calls that did not fail, by node and command."""
    counts = Counter()
    for index in indexes:
        for name, line in nodes.info(index, "commandstats").items():
            stats = dict(field.split("=") for field in line.split(","))
            counts[index, name.removeprefix("cmdstat_")] = int(stats["calls"]) - int(stats["failed_calls"])
    return counts


def is_changing(nodes, index, command):
    if command in HARMLESS:
        return False
    [[_name, _arity, flags, *_]] = nodes.ok(index, "COMMAND", "INFO", command)
    return "readonly" not in flags


def healthy(nodes):
    pass


def slots_without_an_owner(nodes):
    for index in range(4):
        nodes.ok(index, "CLUSTER", "DELSLOTS", *range(5000, 5101))


def keys_in_a_slot_without_an_owner(nodes):
    for index in range(4):
        nodes.ok(index, "CLUSTER", "DELSLOTS", 3300)


def a_half_moved_slot(nodes):
    nodes.ok(1, "CLUSTER", "SETSLOT", 3300, "IMPORTING", nodes.id(0))
    nodes.ok(0, "CLUSTER", "SETSLOT", 3300, "MIGRATING", nodes.id(1))
    nodes.ok(0, "MIGRATE", "127.0.0.1", nodes.ports[1], "{b}0", 0, 60_000)


def keys_on_the_wrong_node(nodes):
    a_half_moved_slot(nodes)
    for index in range(2):
        nodes.ok(index, "CLUSTER", "SETSLOT", 3300, "STABLE")


def a_dead_primary(nodes):
    nodes.ok(3, "CONFIG", "SET", "cluster-replica-no-failover", "yes")
    nodes.servers.kill(0)


STATES = (
    healthy,
    slots_without_an_owner,
    keys_in_a_slot_without_an_owner,
    a_half_moved_slot,
    keys_on_the_wrong_node,
    a_dead_primary,
)


# Redis 6.2 does not count subcommands apart.
@pytest.mark.parametrize("kind", ["redis70", "redis810", "valkey91"])
@pytest.mark.parametrize("damage", STATES)
def test_a_dry_run_only_reads(cluster, kind, damage, tmp_path):
    databases = ("--cluster-databases", "4") if kind == "valkey91" else ()
    nodes = cluster(5, *databases, kind=kind)
    *four, new = nodes.entries(replica_of=[None, None, None, "a", None])
    nodes.path = nodes.file(nodes=four)
    nodes.up(nodes.path)
    for key in KEYS:
        nodes.on_key(key, "SET", key, "value")
    nodes.on_primaries("FUNCTION", "LOAD", LIBRARY)
    if databases:
        nodes.ok(0, "COPY", "{b}1", "{b}1", "DB", 2)
    nodes.wait_replicated(0)
    other = cluster(1, *databases, kind=kind).form()
    other.ok(0, "SET", "other", "value")
    other.ok(0, "FUNCTION", "LOAD", LIBRARY.replace("orders", "other").replace("answer", "question"))
    other.backup()
    standalone = cluster(1, *STANDALONE, kind=kind)
    standalone.path = standalone.file("standalone.yaml")
    standalone.ok(0, "SET", "alone", "value")
    damage(nodes)

    def rebalancing(name, **keys):
        return ("up", nodes.file(f"{name}.yaml", **keys), "--rebalance")

    a, b, c, replica = four
    grow = rebalancing("grow", nodes=[*four, new])
    without_a = rebalancing("take-over", nodes=[b, c, replica | {"replica_of": "b"}])
    take_over = (*without_a, "--take-over", nodes.addresses[0])
    lines = [
        ("up", nodes.path),
        grow,
        rebalancing("retire", nodes=[a, b, replica], retire=[nodes.addresses[2]]),
        *(rebalancing(by, nodes=four, balance=by) for by in ("keys", "memory", "load")),
        take_over,
        ("roll", nodes.path),
        nodes.restoring(tmp_path / "backup", "--existing", "replace"),
        nodes.restoring(other.path, "--existing", "replace"),
        other.restoring(nodes.path, "--existing", "replace"),
        ("migrate", nodes.path, other.path, "--existing", "discard"),
        ("migrate", other.path, standalone.path, "--to-standalone", "--existing", "discard"),
        ("migrate", standalone.path, other.path, "--existing", "discard"),
    ]
    if damage is not a_half_moved_slot:  # it would wait a minute for the move to finish
        lines.append(("migrate", other.path, nodes.path, "--existing", "discard"))
    running = {nodes: range(damage is a_dead_primary, 5), other: [0], standalone: [0]}
    previewed = set()
    for line in lines:
        before = {side: successes(side, indexes) for side, indexes in running.items()}
        after_dashes = ("--", "false", "{port}") if line[0] == "roll" else ()
        outcome = run(*line, "--dry-run", *after_dashes, exit=None)
        assert outcome.exit in (0, 3, 4, 5), outcome
        if outcome.exit == 0:
            previewed.add(line)
        for side, indexes in running.items():
            executed = successes(side, indexes) - before[side]
            assert [command for command in executed if is_changing(side, *command)] == [], outcome
    # A dry run that stops early would prove little.
    assert (take_over if damage is a_dead_primary else grow) in previewed
    assert len([line for line in previewed if standalone.path in line]) == 2
    if damage is healthy:
        assert {line[0] for line in previewed} == {"up", "roll", "restore", "migrate"}
    if kind == "redis810":
        for side in (nodes, other):
            assert not any(side.ok(index, "CLUSTER", "MIGRATION", "STATUS", "ALL") for index in running[side])


def test_the_read_only_user_gets_a_plan_for_slots_without_an_owner(cluster):
    """Redis 8.4 and later hide the keys of such slots, and only SETSLOT would reveal them."""
    nodes = cluster(4, kind="redis810")
    nodes.form(nodes=nodes.addresses[:3])
    nodes.on_key("b", "SET", "b", "value")
    for index in range(3):
        nodes.ok(index, "CLUSTER", "DELSLOTS", *range(5000, 5101))
    allow(nodes, read_only(nodes.kind))
    dry_run = nodes.up(nodes.file(auth=OPS), "--rebalance", "--dry-run", "-o", "json")
    assert "slots-move" in {step["kind"] for step in dry_run.json()["plan"]["steps"]}
    hints = [problem["hint"] for problem in problems(dry_run, "warnings", "no-permission")]
    assert "+cluster|setslot" in str(hints)
    assert "SETUSER" not in str(hints), "following a hint must not make this user a writer"
