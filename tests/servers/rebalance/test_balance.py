"""`balance: keys`, `memory` and `load` on real servers, with tenants of very different sizes."""

from __future__ import annotations

import random
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager

import pytest

from clusterboot.base.slots import slot_of
from clusterboot.core.nodes.borrowed import SLOT_STATS
from clusterboot.resize.rebalance.slot_survey import read_contents
from tests.clients.load import Data, tag
from tests.harness.asking import with_views
from tests.harness.resp import Connection, Error, packed
from tests.harness.servers import NEW_REDIS
from tests.harness.shards import owners
from tests.harness.threads import repeating
from tests.servers.acl_users import OPS, allow, for_rebalance
from tests.servers.conftest import Take
from tests.servers.grow_and_shrink import FilledCluster
from tests.servers.pool import Nodes, problems, up_with_signal
from tests.servers.trio import fill, on, with_databases

# Each tenant has its own hash tag, and most of them are on the first of three primaries.
_TENANTS = (*range(100, 5400, 300), 6000, 9000, 12000, 16000)
# The verifying writer and `Data.compare` ignore keys whose names contain this.
_OTHERS = "w:"
_NOT_KEYS = (
    *("used_memory_startup", "mem_replication_backlog", "mem_aof_buffer"),
    *("mem_clients_normal", "mem_clients_slaves"),
)


def only(*kinds: str, soak: Sequence[str] = ()) -> pytest.MarkDecorator:
    """Run a test only on these kinds of server. The soak adds the kinds in `soak`."""
    soak_kinds = [pytest.param(kind, marks=pytest.mark.soak) for kind in soak]
    return pytest.mark.parametrize("server_kind", [*kinds, *soak_kinds], indirect=True)


def _send(address: str, commands: Sequence[Sequence[object]]) -> list[object]:
    """Send commands to a node in one batch. Errors fail the test."""
    with Connection(address, timeout=60.0) as connection:
        replies = connection.call_all(commands)
    assert not (errors := [reply for reply in replies if isinstance(reply, Error)]), errors[:3]
    return replies


def _used(nodes: Nodes, index: int) -> int:
    """The memory used by a node's keys."""
    nodes.ok(index, "SLOWLOG", "RESET")  # the slowlog uses more memory than the keys here
    info = nodes.info(index, "memory")
    return int(info["used_memory"]) - sum(int(info.get(name, 0)) for name in _NOT_KEYS)


def _shares(cluster: FilledCluster, by: str, members: Sequence[int]) -> dict[int, float]:
    """Each primary's share, where 1 is an even share."""
    sizes = {
        index: _used(cluster.nodes, index) if by == "memory" else cluster.nodes.ok(index, "DBSIZE")
        for index in members
    }
    whole = sum(sizes.values())
    return {index: size * len(sizes) / whole for index, size in sizes.items()}


def _balance(cluster: FilledCluster, by: str, members: Sequence[int], **keys: object) -> Mapping[str, object]:
    """Change the balance measure, rebalance, and check everything. Return what was moved."""
    entries = cluster.primaries(*members)
    file = cluster.file(entries, balance=by, **keys)
    outcome = cluster.rebalance(file)
    after = _shares(cluster, by, members)
    assert max(after.values()) <= 1.1, f"{after} {outcome!r}"
    cluster.nodes.reset_slowlog()
    again = cluster.rebalance(file)
    assert (again.json()["steps"], cluster.nodes.changes()) == ([], {}), again
    assert cluster.data.compare(cluster.addresses[members[0]]) == []
    return outcome.json()["moved"]


@pytest.mark.about("moving")
def test_tenants_are_shared_out_by_keys_and_by_memory(nodes: Take) -> None:
    cluster = FilledCluster(nodes(4), Data(4000, crowded=_TENANTS))
    cluster.form(cluster.primaries(0, 1, 2))
    before = _shares(cluster, "keys", (0, 1, 2))
    assert max(before.values()) > 1.5, before
    with cluster.writing():
        moved = _balance(cluster, "keys", (0, 1, 2))
        # Only the excess over an even share was moved.
        assert moved["keys"] < 1.3 * (max(before.values()) - 1) * 4000 / 3 + 100

        owner_of = owners(cluster.addresses[0])
        chance = random.Random(5)
        for number in range(60):
            key = f"{_OTHERS}{number}"
            size = int(200_000 * chance.paretovariate(1.1))
            _send(owner_of[slot_of(key)], [("SET", key, "x" * min(size, 3_000_000))])
        _balance(cluster, "memory", (0, 1, 2))
        _balance(cluster, "memory", (0, 1, 2, 3))
        _balance(cluster, "keys", (1, 2, 3), retire=[cluster.addresses[0]])
    cluster.check_left(0)


@contextmanager
def _clients(cluster: FilledCluster, times: Mapping[str, int]) -> Iterator[None]:
    """Read each key the given number of times per round until the block ends."""
    keys = [key for key, number in times.items() for _ in range(number)]
    random.Random(1).shuffle(keys)
    # Servers measure elapsed time, so one preemption on a busy machine would outweigh all GETs. LCS is slow.
    commands = b"".join(packed("LCS", key, key, "LEN") for key in keys)
    with ExitStack() as stack:
        nodes = [stack.enter_context(Connection(address)) for address in cluster.addresses]

        def read() -> None:
            # Every node gets every command, but only commands for a node's own keys take time.
            for node in nodes:
                node.socket.sendall(commands)
            for node in nodes:
                for _ in keys:
                    node.read()

        with repeating(read):
            yield


@only("redis810", "valkey91", soak=("redis82", "redis86", "valkey80", "valkey81"))
@pytest.mark.every_turn
def test_load_is_counted_for_a_short_time_and_shared_out(nodes: Take) -> None:
    """One key gets most of the commands, so its primary keeps that key and almost nothing else."""
    cluster = FilledCluster(nodes(3), Data(300))
    cluster.form(cluster.primaries(0, 1, 2))
    word = "cpu" if cluster.nodes.kind in NEW_REDIS else "yes"
    # The hot key's neighbors get a fifth, because on a busy machine a smaller share can be lost in the noise
    # of the CPU times.
    calls = {f"{{{tag(slot).decode()}}}{_OTHERS}": 10 if slot < 5461 else 1 for slot in range(0, 16384, 250)}
    calls[hot := f"{{{tag(77).decode()}}}{_OTHERS}hot"] = 3 * sum(calls.values())
    owner_of = owners(cluster.addresses[0])
    for key in calls:
        _send(owner_of[slot_of(key)], [("SET", key, "x" * 100)])
    file = cluster.file(cluster.primaries(0, 1, 2), balance="load")

    cluster.nodes.reset_slowlog()
    unknown = cluster.rebalance(file, "--dry-run")
    [load_unknown] = problems(unknown, "warnings", "load-unknown")
    assert f"CONFIG SET {SLOT_STATS} {word}" in load_unknown["commands"][0]
    assert cluster.nodes.changes() == {}
    with _clients(cluster, calls):
        moved = cluster.nodes.up(
            file, "--rebalance", "-o", "json", module="tests.servers.drivers.short_waits"
        )
        assert cluster.changed_settings() == []
        assert moved.json()["moved"]["slots"] > 0
        [slot_too_big] = problems(moved, "warnings", "slot-too-big")
        assert hot in slot_too_big["message"]
        # The measured load depends on what else the machine is doing, but the other keys always move away.
        owner_of = owners(cluster.addresses[0])
        beside = [key for key in calls if owner_of[slot_of(key)] == owner_of[slot_of(hot)]]
        assert len(beside) < 10 < sum(slot_of(key) < 5461 for key in calls), beside

        # If the user has enabled counting, it stays enabled, and a dry run can use it.
        cluster.nodes.obey(file, load_unknown)
        again = cluster.nodes.up(
            file, "--rebalance", "--dry-run", "-o", "json", module="tests.servers.drivers.short_waits"
        ).json()
        assert again["balanced"]["by"] == "load"
        assert min(again["balanced"]["before"].values()) > 0
        assert {cluster.nodes.ok(index, "CONFIG", "GET", SLOT_STATS)[1] for index in range(3)} == {word}


@only("redis810", "valkey91", soak=("redis82", "redis86", "valkey80", "valkey81"))
def test_the_next_run_switches_off_the_counting_of_a_killed_one(nodes: Take) -> None:
    cluster = FilledCluster(nodes(3), Data(300))
    cluster.form(cluster.primaries(0, 1, 2))
    file = cluster.file(cluster.primaries(0, 1, 2), balance="load")
    died = up_with_signal(file, 3, "answered", "--rebalance", with_helper=True)
    assert died.exit == -9, died
    assert cluster.changed_settings()
    status = cluster.nodes.file("status.yaml")
    dry_run = cluster.nodes.up(status, "--dry-run", "-o", "json")
    [warning] = problems(dry_run, "warnings", "lowered-timers-found")
    assert "per-slot load statistics turned on" in warning["message"]
    cluster.nodes.up(status)
    assert cluster.changed_settings() == []


@only("redis70", soak=("redis62", "redis74", "redis80"))
def test_load_is_refused_where_a_server_cannot_count_it(trio: Nodes) -> None:
    fill(trio, 0, range(100), 100)
    refused = trio.up(trio.file(balance="load"), "--rebalance", "-o", "json", exit=3)
    assert {problem["code"] for problem in problems(refused)} == {"load-not-counted"}
    assert trio.changes() == {}


@on("redis70", "redis810", "valkey91")
@pytest.mark.every_turn
@with_databases
def test_the_documented_rules_are_enough_to_measure(trio: Nodes) -> None:
    """Keys in multiple databases are also counted."""
    allow(trio, for_rebalance(trio.kind))
    file = trio.file(auth=OPS, balance="memory")
    sizes = {"0": 10_000, "3": 20_000} if trio.kind == "valkey91" else {"0": 10_000}
    keys = [f"{{{tag(slot).decode()}}}" for slot in range(0, 4000, 100)]
    for database, size in sizes.items():
        _send(
            trio.addresses[0],
            [("SELECT", database), *(("SET", key, "x" * size) for key in keys)],
        )
    dry_run = trio.up(file, "--rebalance", "--dry-run", "-o", "json").json()
    assert {warning["code"] for warning in dry_run["warnings"]} == {"password-readable", "not-compared"}
    before, after = dry_run["balanced"]["before"], dry_run["balanced"]["after"]
    whole = sum(sizes.values()) * len(keys)
    assert before[trio.addresses[0]] == pytest.approx(whole, rel=0.1)
    assert max(after.values()) <= 1.06 * sum(after.values()) / 3
    moving = sum(transfer["memory"] for transfer in dry_run["transfers"])
    assert moving == pytest.approx(whole * 2 / 3, rel=0.1)
    trio.up(file, "--rebalance")
    again = trio.up(file, "--rebalance", "--dry-run", "-o", "json").json()
    assert again["balanced"]["before"] == again["balanced"]["after"]


def _many(number: int, command: str, *words: object) -> Iterator[tuple[object, ...]]:
    return ((command, f"{_OTHERS}{index}", *words) for index in range(number))


# Commands that each write one kind of data. The last one puts huge keys in slots full of small ones.
_KINDS = {
    "small strings": lambda: _many(100_000, "SET", "x"),
    "that expire": lambda: _many(50_000, "SET", "x" * 100, "EX", 100_000),
    "hashes": lambda: _many(20_000, "HSET", *range(60)),
    "big lists": lambda: _many(500, "RPUSH", *["x" * 200] * 300),
    "huge among small": lambda: (
        *(
            ("SET", f"{{{tag(slot).decode()}}}{number}", "x" * 20)
            for slot in range(50)
            for number in range(2000)
        ),
        *(("HSET", f"{{{tag(slot).decode()}}}big", *range(200_000)) for slot in range(0, 50, 10)),
    ),
}


# Other kinds of server have modules, which allocate a few more megabytes after startup.
@only("redis70", soak=("redis810", "valkey91"))
@pytest.mark.parametrize("kind", _KINDS)
def test_estimated_memory_explains_what_a_node_uses(trio: Nodes, kind: str) -> None:
    trio.configure({"slowlog-log-slower-than": "1000000"})
    owner_of = owners(trio.addresses[0])
    address = trio.addresses[0]
    commands = [command for command in _KINDS[kind]() if owner_of[slot_of(str(command[1]))] == address]
    for start in range(0, len(commands), 1000):
        _send(address, commands[start : start + 1000])

    used = _used(trio, 0)
    contents = with_views(
        trio.addresses, lambda fleet, views: read_contents(fleet, views.primaries, "memory")
    )
    # A cluster member needs a few hundred kilobytes for itself, and `used` includes them.
    assert contents.total(range(16384)) == pytest.approx(used, rel=0.06, abs=800_000)
    if kind == "huge among small":
        [first, *others] = sorted(contents.memory.values(), reverse=True)[:5]
        assert others[-1] > 0.9 * first > 1_000_000
