"""Keys never go to a node that would expose or drop them, and no rerun of `roll` gets past such a node."""

from __future__ import annotations

import re
import shlex

import pytest

import clusterboot
from tests.harness.resp import Connection, Error
from tests.harness.servers import AOF
from tests.servers.disks import QUICK
from tests.servers.pool import problems, run
from tests.servers.roll.service_manager import Unit
from tests.servers.trio import fill, layout

pytestmark = pytest.mark.about("clusterboot")

OPS = ("--user", "ops", "on", ">pw", "~*", "&*", "+@all")
LOGIN = {"username": "ops", "password": "pw"}
REPLICATION = ("--masteruser", "ops", "--masterauth", "pw")
LONG_AGO = "2020-01-01T00:00:00+00:00"


def as_ops(nodes, index, *command):
    with Connection(nodes.addresses[index]) as connection:
        connection.call("AUTH", "ops", "pw")
        return connection.call(*command)


def roll(unit, file, *flags, exit=0):  # noqa: A002
    with unit.working():
        return run("roll", file, "-o", "json", *flags, *unit.command, exit=exit, timeout=120)


def follow(hint, pattern):
    """Run the command lines that `pattern` finds in a hint."""
    for line in re.search(pattern, hint)[1].split(" && "):
        run(*shlex.split(line)[1:])


def since_of(problem):
    return re.search(r"--since (\S+)", problem["hint"])[1]


@pytest.mark.parametrize("rules", [(), ("-acl",)], ids=["users listed", "users hidden"])
@pytest.mark.parametrize("place", [0, "5-16383"], ids=["replica", "move"])
def test_no_key_goes_to_a_new_node_without_the_password(start, server_kind, place, rules):
    nodes = start(2, kind=server_kind, extra=(*OPS, *rules, *REPLICATION, *QUICK))
    nodes.up(nodes.file(nodes=nodes.addresses[:1], auth=LOGIN))
    fill(nodes, 0, range(10), 20)
    nodes.ok(0, "CONFIG", "SET", "requirepass", "closed")
    file = layout(nodes, "0-4" if place else "0-16383", place, auth=LOGIN)
    flags = ["-o", "json", *(["--rebalance"] if place else [])]
    for dry_run in (["--dry-run"], []):
        assert nodes.up(file, *flags, *dry_run, exit=3).named() == [("user-open", "n1", "n0")]
    assert nodes.ok(1, "CLUSTER", "NODES").count("\n") == 1

    nodes.ok(1, "CONFIG", "SET", "requirepass", "another")
    nodes.up(file, *flags)
    assert as_ops(nodes, 1, "DBSIZE") > 0
    assert isinstance(nodes.call(1, "DBSIZE"), Error)


@pytest.mark.parametrize("rules", [(), ("-acl",)], ids=["users listed", "users hidden"])
@pytest.mark.about("moving")
def test_a_default_user_for_health_checks_is_not_open(start, server_kind, rules):
    nodes = start(2, kind=server_kind, extra=(*OPS, *rules, *REPLICATION, *QUICK))
    nodes.up(nodes.file(nodes=nodes.addresses[:1], auth=LOGIN))
    fill(nodes, 0, range(10), 20)
    nodes.ok(0, "ACL", "SETUSER", "default", "-@all", "+ping")
    file = layout(nodes, "0-4", "5-16383", auth=LOGIN)
    assert nodes.up(file, "--rebalance", "-o", "json", exit=3).named() == [("user-open", "n1", "n0")]
    nodes.ok(1, "ACL", "SETUSER", "default", "-@all", "+ping")
    run("up", file, "--rebalance")
    assert as_ops(nodes, 1, "DBSIZE") == 10


def test_a_node_without_a_password_joins_if_the_topology_says_so(start, server_kind):
    nodes = start(2, kind=server_kind, extra=QUICK)
    nodes.ok(1, "CONFIG", "SET", "masterauth", "closed")
    nodes.ok(0, "CONFIG", "SET", "requirepass", "closed")
    first, second = nodes.entries()
    nodes.up(nodes.file(nodes=[{**first, "auth": {"password": "closed"}}, second], replicas=1))
    assert nodes.ok(1, "ROLE")[0] == "slave"


def full_shard(start, kind, options=()):
    """Return a primary with 20 MB of keys that can be evicted, and its replica."""
    cache = (*QUICK, "--maxmemory-policy", "allkeys-lru")
    nodes = start(2, kind=kind, node_timeout=1000, extra=lambda _: (*cache, *options), slowlog=False)
    nodes.configure({"maxmemory": "100mb"})
    file = layout(nodes, "0-16383", 0)
    nodes.ready_up(file)
    for number in range(200):
        nodes.ok(0, "SETRANGE", f"key:{number}", 100_000, "x")
    nodes.wait_replicated(0)
    return nodes, file


def test_a_replica_with_too_little_memory_takes_over_only_from_a_lost_primary(start, server_kind):
    nodes, file = full_shard(start, server_kind)
    nodes.ok(1, "CONFIG", "SET", "maxmemory", "12mb")
    assert roll(Unit(nodes), file, "--node", "n0", exit=3).named() == [("too-little-memory", "n1", "n0")]
    swapped = layout(nodes, 1, "0-16383")
    refused = nodes.up(swapped, "--rebalance", "-o", "json", exit=3)
    assert refused.named() == [("too-little-memory", "n1", "n0")]
    follow(problems(refused)[0]["hint"], "run '(.*?)'")
    nodes.up(swapped, "--rebalance")
    assert (nodes.ok(1, "ROLE")[0], nodes.ok(1, "DBSIZE")) == ("master", 200)

    nodes.ok(0, "CONFIG", "SET", "maxmemory", "12mb")
    nodes.servers.kill(1)
    survivor = nodes.file(nodes=nodes.addresses[:1], retire=nodes.addresses[1:])
    nodes.up(survivor, "--rebalance", "--take-over", nodes.addresses[1], "--wait", "10")
    assert nodes.ok(0, "ROLE")[0] == "master"


def accepting(problem):
    """Return the options that a hint names for resuming a roll regardless."""
    return [*re.search(r"'(--accept \S+)'", problem["hint"])[1].split(), "--since", since_of(problem)]


@pytest.mark.parametrize("ignores_maxmemory", ["yes", "no"])
def test_roll_stops_at_a_smaller_maxmemory_until_that_is_accepted(start, server_kind, ignores_maxmemory):
    options = ["--maxmemory", "12mb", "--replica-ignore-maxmemory", ignores_maxmemory]
    nodes, file = full_shard(start, server_kind, options)
    unit = Unit(nodes)
    stopped = roll(unit, file, exit=5)
    assert (stopped.named(), nodes.ok(0, "DBSIZE")) == ([("too-little-memory", "n1", None)], 200)
    [problem] = problems(stopped)
    resume = ["--since", since_of(problem)]
    for flags in (resume, [*resume, "--accept", "weaker-after-restart"]):
        assert roll(unit, file, *flags, exit=3).codes() == ["too-little-memory"]
    for dry_run in (["--dry-run"], []):
        assert problems(roll(unit, file, *accepting(problem), *dry_run), "warnings", "too-little-memory")
    assert sorted(unit.restarted) == sorted(nodes.addresses)
    assert 0 < nodes.ok(1, "DBSIZE") < 200


def test_too_little_memory_cannot_be_accepted_for_a_node_that_cannot_evict(start, server_kind):
    nodes, file = full_shard(start, server_kind, ["--maxmemory", "12mb", "--maxmemory-policy", "noeviction"])
    [problem] = problems(roll(Unit(nodes), file, "--accept", "too-little-memory", exit=5))
    assert problem["message"].endswith("so as a primary it would reject writes.")
    assert "accept" not in problem["hint"].splitlines()[0]
    assert "--accept too-little-memory" in problem["hint"].splitlines()[-1], (
        "the resume line keeps the option"
    )


@pytest.mark.about("moving")
@pytest.mark.parametrize("expiring", ["big", "small"])
def test_a_volatile_cache_shrinks_only_if_its_keys_with_a_ttl_make_enough_room(start, server_kind, expiring):
    cache = ("--maxmemory", "20mb", "--maxmemory-policy", "volatile-lru")
    nodes = start(2, kind=server_kind, node_timeout=1000, extra=cache, slowlog=False)
    nodes.ready_up(layout(nodes, "0-8191", "8192-16383"))
    commands = []
    for size, value, count in (("big", "x" * 30_000, 700), ("small", "x", 2000)):
        ttl = ("EX", 3600) if size == expiring else ()
        commands += [("SET", b"\xff%s:%d" % (size.encode(), number), value, *ttl) for number in range(count)]
    for address in nodes.addresses:
        with Connection(address) as connection:
            connection.call_all(commands)
    file = nodes.file(nodes=nodes.addresses[:1], retire=nodes.addresses[1:])
    flags = ("--rebalance", "--accept", "too-little-memory", "-o", "json")
    if expiring == "small":
        assert nodes.up(file, *flags, exit=3).codes() == ["too-little-memory"]
    else:
        nodes.up(file, *flags)
        assert 2000 < nodes.ok(0, "DBSIZE") < 2700
    assert nodes.ok(0, "SET", "b", "it takes writes") == "OK"


def test_the_api_accepts_the_same_codes(start, server_kind):
    nodes, _ = full_shard(start, server_kind)
    nodes.ok(1, "CONFIG", "SET", "maxmemory", "12mb")
    swapped = layout(nodes, 1, "0-16383")
    with pytest.raises(clusterboot.UsageError, match="'all' is not a code"):
        clusterboot.up(swapped, rebalance=True, accept="all")
    with pytest.raises(clusterboot.Refused, match=r"about \d+ keys would be evicted"):
        clusterboot.up(swapped, rebalance=True, accept=["user-open"])
    result = clusterboot.up(swapped, rebalance=True, accept=["too-little-memory"])
    assert [problem.code for problem in result.warnings].count("too-little-memory") == 1
    assert nodes.ok(1, "ROLE")[0] == "master"


@pytest.mark.parametrize(("setting", "value"), [("requirepass", "closed"), ("appendonly", "yes")])
def test_an_intended_loss_is_accepted_without_a_change_to_the_running_nodes(
    start, server_kind, setting, value
):
    nodes = start(2, kind=server_kind, node_timeout=1000, extra=(*OPS, *REPLICATION, *QUICK))
    file = layout(nodes, "0-16383", 0, auth=LOGIN)
    nodes.ready_up(file)
    fill(nodes, 0, range(10), 20)
    nodes.configure({setting: value})
    unit = Unit(nodes)
    [problem] = problems(roll(unit, file, exit=5))
    assert not problem["commands"]
    assert problems(roll(unit, file, *accepting(problem)), "warnings", problem["code"])
    assert [nodes.ok(index, "DBSIZE") for index in range(2)] == [20, 20]
    assert sorted(unit.restarted) == sorted(nodes.addresses)


@pytest.mark.about("moving")
def test_a_replica_that_has_evicted_keys_takes_over_only_after_a_full_sync(start, server_kind):
    options = ["--replica-ignore-maxmemory", "no", "--maxmemory", "12mb"]
    nodes, file = full_shard(start, server_kind, options)
    unit = Unit(nodes)
    [problem] = problems(roll(unit, file, exit=5))
    assert "full sync" in problem["hint"]
    nodes.ok(1, "CONFIG", "SET", "maxmemory", "100mb")
    assert roll(unit, file, "--since", since_of(problem), exit=3).codes() == ["too-little-memory"]

    options[-1] = "100mb"
    nodes.servers.crash(1)
    (nodes.servers.home(1) / "dump.rdb").unlink(missing_ok=True)
    nodes.servers.restart(1)
    roll(unit, file, "--since", since_of(problem))
    assert [nodes.ok(index, "DBSIZE") for index in range(2)] == [200, 200]


@pytest.mark.parametrize(
    ("setting", "value", "rules"),
    [
        ("requirepass", "closed", ()),
        ("requirepass", "closed", ("-acl",)),
        ("appendonly", "yes", ()),
        ("save", "900 1", ()),
    ],
)
@pytest.mark.long
def test_no_rerun_gets_past_a_weakened_node(start, server_kind, setting, value, rules):
    config = []
    nodes = start(
        4, kind=server_kind, node_timeout=1000, extra=lambda _: (*OPS, *rules, *REPLICATION, *QUICK, *config)
    )
    file = layout(nodes, "0-8191", "8192-16383", 0, 1, auth=LOGIN)
    nodes.ready_up(file)
    fill(nodes, 0, range(10), 20)
    nodes.configure({setting: value})
    unit = Unit(nodes)
    weakened = [("user-open" if setting == "requirepass" else "weaker-after-restart", "n2", None)]
    stopped = roll(unit, file, exit=5)
    assert stopped.named() == weakened
    [problem] = problems(stopped)
    for flags in (["--since", since_of(problem)], ["--node", "n0", "--node", "n1", "--node", "n3"]):
        assert roll(unit, file, *flags, exit=3).named() == weakened
    assert roll(unit, file, exit=5).named() == weakened
    assert unit.restarted == [nodes.addresses[2]] * 2

    config += [f"--{setting}", *value.split()]
    if setting == "requirepass":
        roll(unit, file, "--node", "n2")
    else:
        follow(problem["hint"], "run '(.*?)', and only then")
    roll(unit, file, "--since", since_of(problem))
    assert {*unit.restarted} == {*nodes.addresses}
    assert [as_ops(nodes, index, "CONFIG", "GET", setting)[1] for index in range(4)] == [value] * 4
    assert as_ops(nodes, 2, "DBSIZE") == 20


@pytest.mark.parametrize("with_aof", [(0, 1), (2, 3)], ids=["primaries", "replicas"])
@pytest.mark.long
def test_an_aof_on_one_node_of_each_shard_survives_single_restarts_and_reruns(start, server_kind, with_aof):
    nodes = start(
        4, kind=server_kind, node_timeout=1000, extra=lambda i: (*QUICK, *(AOF if i in with_aof else ()))
    )
    file = layout(nodes, "0-8191", "8192-16383", 0, 1)
    nodes.ready_up(file)
    unit = Unit(nodes)
    for name in ("n2", "n3", "n0", "n1"):
        roll(unit, file, "--node", name)
        roll(unit, file, "--since", LONG_AGO, "--dry-run")
        roll(unit, file, "--dry-run")
    assert len(unit.restarted) == 4
    assert [nodes.ok(index, "ROLE")[0] for index in range(2)] == ["master"] * 2
