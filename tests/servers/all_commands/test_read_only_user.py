"""The read-only user of docs/acl.md gets the plan of every dry run, but its real runs change nothing."""

from __future__ import annotations

import shlex

import pytest

from tests.harness.cli import run
from tests.servers.acl_users import OPS, allow, read_only
from tests.servers.backups import LIBRARY, SETTINGS
from tests.servers.backups import cluster as cluster
from tests.servers.pool import problems
from tests.servers.trio import fill

pytestmark = [pytest.mark.about("forming"), pytest.mark.server]


def lacking(outcome):
    """Return the rules in a dry run's warnings. No rule may be listed twice."""
    lines = [problem["hint"].splitlines()[-1] for problem in problems(outcome, "warnings", "no-permission")]
    assert "SETUSER" not in str(lines), "following a hint must not make this user a writer"
    rules = [rule for line in lines for rule in shlex.split(line)]
    assert len(rules) == len(set(rules)), lines
    return set(rules)


def log_in(nodes, **keys):
    allow(nodes, read_only(nodes.kind))
    nodes.path = nodes.file(f"{nodes.ports[0]}.yaml", auth=OPS, **keys)


def test_changes_to_a_cluster_are_previewed(start, server_kind, tmp_path):
    six = start(6, kind=server_kind, node_timeout=2000, extra=SETTINGS)
    allow(six, read_only(server_kind))
    *five, new = six.entries(replica_of=[None, None, None, "a", "b", None])
    a, b, c, replica_of_a, replica_of_b = five

    def preview(command, members, *flags, after=(), **keys):
        words = (command, six.file(auth=OPS, nodes=members, **keys), "-o", "json", *flags)
        six.reset_slowlog()
        dry_run = run(*words, "--dry-run", *after)
        assert set(run(*words, *after, exit=5).codes()) == {"no-permission"}
        assert six.changes() == {}
        steps = dry_run.json().get("plan", dry_run.json())["steps"]
        return {step["kind"] for step in steps}, lacking(dry_run)

    kinds, rules = preview("up", five)
    assert ("meet" in kinds, "+cluster|meet" in rules) == (True, True)
    six.up(six.file(nodes=five))
    fill(six, 0, range(5000, 5400), 100)
    fill(six, 1, range(6000, 6100), 10)
    if server_kind != "redis62":
        six.ok(0, "FUNCTION", "LOAD", LIBRARY)
    six.wait_replicated(0)
    six.wait_replicated(1)
    moves = "+cluster|migrateslots" if server_kind == "valkey91" else "+migrate"
    swapped = [{**a, "replica_of": "d"}, b, c, six.entries()[3] | {"role": "primary"}, replica_of_b]
    for members, keys, kind, rule in (
        ([*five, new | {"role": "primary"}], {}, "slots-move", moves),
        ([a, b, replica_of_a, replica_of_b], {"retire": [six.addresses[2]]}, "forget", "+cluster|reset"),
        ([*five[:4], replica_of_b | {"replica_of": "c"}], {}, "replicate", "+cluster|replicate"),
        (swapped, {}, "failover", "+cluster|failover"),
        (five, {"balance": "memory"}, "slots-move", moves),
    ):
        kinds, rules = preview("up", members, "--rebalance", **keys)
        assert (kind in kinds, rule in rules) == (True, True), (kinds, rules)

    # The primary c has no replica, so its slots would move. The real run must notice that rules are missing
    # for this, even if it may fail over.
    restarted = tmp_path / "restarted"
    restart = ("--", "touch", restarted, tmp_path / "{name}")
    kinds, rules = preview("roll", five, after=restart)
    assert (kinds, rules >= {"+cluster|failover", moves}) == ({"restart", "failover"}, True)
    allow(six, [*read_only(server_kind), "+cluster|failover"])
    assert moves in preview("roll", five, after=restart)[1]
    assert not restarted.exists()

    allow(six, read_only(server_kind))
    six.servers.kill(0)
    six.servers.kill(1)
    take_over = (
        "--rebalance",
        "--take-over",
        six.addresses[0],
        "--take-over",
        six.addresses[1],
        "-o",
        "json",
    )
    file = six.file(auth=OPS, nodes=six.entries()[2:5])
    dry_run = six.up(file, *take_over, "--dry-run")
    assert [step["kind"] for step in dry_run.json()["plan"]["steps"]] == ["take-over"] * 2
    assert lacking(dry_run) >= {"+cluster|failover", "+cluster|forget"}
    assert set(six.up(file, *take_over, exit=5).codes()) == {"no-permission"}
    assert not any(map(six.servers.changing, range(2, 6)))


@pytest.mark.parametrize("server_kind", ["redis70"], indirect=True)
def test_a_user_who_cannot_read_keys_gets_the_plan_and_learns_what_was_not_checked(trio):
    trio.configure({"cluster-node-timeout": "1000"})  # a value of 10 MB may now be too big to copy
    trio.ok(1, "SETRANGE", "a", 20_000_000, "x")
    file = trio.file(auth=OPS, nodes=trio.entries(slots=["0-8191", "8192-15000", "15001-16383"]))
    for missing, is_skipped in (("+@read", True), ("", False)):
        allow(trio, read_only(trio.kind), without=missing)
        dry_run = trio.up(file, "--rebalance", "--dry-run", "-o", "json")
        assert [transfer["keys"] for transfer in dry_run.json()["transfers"]] == [1]
        hints = [warning["hint"] for warning in problems(dry_run, "warnings", "no-permission")]
        assert any("some checks were skipped" in hint for hint in hints) == is_skipped


def test_copies_are_previewed(cluster, server_kind, tmp_path):
    source, target = (cluster(1, kind=server_kind).form() for _ in range(2))
    source.ok(0, "DEBUG", "POPULATE", 50)
    target.ok(0, "SET", "old", 1)
    for_functions = set()
    if server_kind != "redis62":
        source.ok(0, "FUNCTION", "LOAD", LIBRARY)
        for_functions = {"+function|load"}
    source.backup()
    log_in(source)
    log_in(target)
    migrating = ("migrate", source.path, target.path, "--existing", "discard", "--yes", "-o", "json")
    for words, rules, status in (
        (target.restoring(tmp_path / "backup", "--existing", "keep"), {"+restore"}, 5),
        (target.restoring(source.path, "--existing", "keep"), {"+restore"}, 5),
        (migrating, {"+restore", "+unlink", "+psync", "+config|set"}, 3),
    ):
        dry_run = run(*words, "--dry-run")
        assert dry_run.json()["keys"] == 50
        assert lacking(dry_run) >= rules | for_functions
        assert run(*words, exit=status).json()["changed"] is False
    assert (source.keys(), target.keys()) == (50, 1)
    assert source.info(0, "stats")["sync_full"] == "1"  # the backup


@pytest.mark.parametrize("server_kind", ["valkey91"], indirect=True)
def test_a_strict_version_check_is_found_without_the_rule_for_restore(cluster, server_kind):
    source = cluster(1, kind="redis810").form()
    target = cluster(1, kind=server_kind).form()
    source.ok(0, "SET", "key", 1)
    log_in(target)
    assert target.restore(source.path, "--dry-run", exit=3).codes() == ["versions-cannot-load"]
    target.ok(0, "CONFIG", "SET", "rdb-version-check", "relaxed")
    assert target.restore(source.path, "--dry-run").json()["keys"] == 1
