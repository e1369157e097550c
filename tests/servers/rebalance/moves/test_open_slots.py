"""Moves that left open slots are finished on real servers, unless they are still in progress."""

from __future__ import annotations

import re
from collections.abc import Mapping
from itertools import count

import pytest

from clusterboot.errors import Exit, Problem, Refused
from tests.harness.cli import clusterboot
from tests.harness.threads import repeating
from tests.servers.conftest import Start
from tests.servers.pool import Nodes
from tests.servers.rebalance.moves.leftovers import Settle
from tests.servers.rebalance.moves.leftovers import settled as settled
from tests.servers.trio import begin_moves, fill, keys_in, layout, marks, migrate, send_asking

pytestmark = pytest.mark.about("copying")


def refused(settled: Settle, addresses: list[str]) -> Problem:
    """Return the reason why no open slot is finished."""
    with pytest.raises(Refused) as caught:
        settled(addresses)
    problem = caught.value.problems[0]
    assert problem.exit is Exit.REFUSED
    assert problem.hint
    return problem


@pytest.mark.every_version
def test_half_moved_slots_are_finished_while_clients_write(trio: Nodes, settled: Settle) -> None:
    half_moved = fill(trio, 0, range(8000, 8010), 100)
    begin_moves(trio, 0, 2, range(8000, 8010))
    migrate(trio, 0, 2, half_moved[:50])
    known_to_some = fill(trio, 0, range(7000, 7005), 10)
    begin_moves(trio, 0, 2, range(7000, 7005))
    migrate(trio, 0, 2, known_to_some)
    for slot in range(7000, 7005):
        trio.ok(2, "CLUSTER", "SETSLOT", slot, "NODE", trio.id(2))
    only_marked = fill(trio, 0, range(6000, 6006), 10)
    for slot in range(6000, 6005):
        trio.ok(2, "CLUSTER", "SETSLOT", slot, "IMPORTING", trio.id(0))
    trio.ok(0, "CLUSTER", "SETSLOT", 6005, "MIGRATING", trio.id(1))
    dry = trio.up(trio.file(), "--rebalance", "--dry-run")
    assert " open slots would be finished" in dry.out, dry
    numbers = count()
    with repeating(lambda: trio.call(0, "SET", only_marked[0], f"value of {next(numbers)}"), lambda: 0.1):
        assert settled(trio.addresses)
    assert marks(trio, range(3)) == 0
    for owner, keys in ((2, half_moved + known_to_some), (0, only_marked[1:])):
        assert [trio.ok(owner, "GET", key) for key in keys] == [f"value of {key}" for key in keys]


@pytest.mark.about("clusterboot copying")
def test_slots_whose_keys_somebody_moves_are_left_alone(trio: Nodes, settled: Settle) -> None:
    keys = fill(trio, 0, range(8000, 8010), 200)
    begin_moves(trio, 0, 2, range(8000, 8010))
    with repeating(lambda: migrate(trio, 0, 2, [keys.pop()]), lambda: 0.1):
        problem = refused(settled, trio.addresses)
    assert problem.code == "slots-moving"
    assert "8000-8009" in problem.message
    assert marks(trio, range(3)) == 20


def test_the_hint_keeps_all_keys_of_a_slot_that_two_other_nodes_have(trio: Nodes, settled: Settle) -> None:
    keys = keys_in(range(8000, 8001), 5)
    trio.ok(0, "SET", keys[0], 0)
    for index, own_keys in ((1, keys[1:4]), (2, keys[3:])):
        trio.ok(index, "CLUSTER", "SETSLOT", 8000, "IMPORTING", trio.id(0))
        send_asking(trio, index, *(("SET", key, index) for key in own_keys))
    problem = refused(settled, trio.addresses)
    assert problem.code == "open-slot-unclear"
    stable, mark, listing, bring, *_, delete = re.findall(r"'([A-Z].*?)'", str(problem.server_steps))
    trio.ok(0, *stable.split())
    refusals = []
    for index in (1, 2):
        trio.ok(index, *mark.split())
        for key in trio.ok(index, *listing.split()):
            words = {"HOST": "127.0.0.1", "PORT": trio.ports[0], "KEY": key}
            if trio.call(index, *(words.get(word, word) for word in bring.split())) != "OK":
                refusals.append((index, key))
                send_asking(trio, index, (delete, key))
    assert refusals == [(2, keys[3])]
    settled(trio.addresses)
    assert [trio.ok(0, "GET", key) for key in keys] == ["0", "1", "1", "1", "2"]


def test_a_source_that_fails_over_loses_no_key(server_kind: str, start: Start, settled: Settle) -> None:
    """The source's replica still has an old value for a key that clients have since changed."""
    four = start(4, kind=server_kind, node_timeout=1500, extra=["--repl-diskless-sync-delay", "0"])
    four.ready_up(layout(four, "0-5460", "5461-10922", "10923-16383", 0))
    keys = fill(four, 0, range(5000, 5010), 200)
    begin_moves(four, 0, 1, range(5000, 5010))
    migrate(four, 0, 1, keys[:100])
    send_asking(four, 1, ("SET", keys[-1], "newer"))
    # Redis 8.4 does not count all of these keys in DBSIZE.
    four.until(lambda: "keys=100," in four.ok(3, "INFO", "keyspace"), "the replica has them")
    four.servers.kill(0)
    assert four.ok(3, "CLUSTER", "FAILOVER", "TAKEOVER") == "OK"
    four.until(lambda: "role:master" in four.ok(3, "INFO", "replication"), "it is promoted")
    saved: list[Mapping[str, object]] = []
    settled(four.addresses[1:], saved)
    assert [value["key"] for value in saved] == keys[-1:]
    assert [four.ok(1, "GET", key) for key in keys] == [*(f"value of {key}" for key in keys[:-1]), "newer"]


@pytest.mark.parametrize(
    "server_kind", ["valkey80", pytest.param("valkey91", marks=pytest.mark.soak)], indirect=True
)
def test_a_mark_that_only_a_replica_has_is_cleared(server_kind: str, start: Start, settled: Settle) -> None:
    """With the slot still open, the replica would redirect clients in a loop after its promotion."""
    three = start(3, kind=server_kind, node_timeout=3000)
    three.ready_up(file := layout(three, "0-8191", "8192-16383", 0))
    begin_moves(three, 0, 1, range(7, 8))
    three.until(lambda: marks(three, [2]) == 1, "the replica has the mark")
    three.servers.kill(2)
    for index in (0, 1):
        three.ok(index, "CLUSTER", "SETSLOT", 7, "STABLE")
    three.servers.restart(2)
    three.until(lambda: three.why_not_ready() is None, "the replica is back")
    assert marks(three, range(3)) == 1
    assert ("slots-open", "n2", None) in clusterboot("status", file, "-o", "json").named("warnings")
    assert settled(three.addresses)
    three.until(lambda: marks(three, range(3)) == 0, "the mark is gone")
    assert "slots-open" not in clusterboot("status", file).err
