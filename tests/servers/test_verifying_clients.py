"""The verifying clients and the dataset find keys that are missing, wrong, stale, or in the wrong place."""

from __future__ import annotations

import re

import pytest

from clusterboot.base.slots import slot_of
from tests.clients.load import Data
from tests.clients.witness import Witness
from tests.clients.writer import writing
from tests.harness import shards
from tests.harness.servers import NEW_REDIS
from tests.servers.conftest import Take
from tests.servers.pool import Nodes
from tests.servers.trio import begin_moves, marks


@pytest.mark.about("clusterboot")
def test_a_comparison_finds_every_kind_of_damage(trio: Nodes) -> None:
    data = Data(600)
    address = trio.addresses[0]
    data.fill(address)
    assert data.compare(address, replicas=True) == []
    slot = slot_of("key:1")
    owner = trio.addresses.index(shards.owners(address)[slot])
    begin_moves(trio, owner, 2, range(slot, slot + 1))
    assert len(shards.open_slots(trio.addresses)) == marks(trio, range(3)) == 2
    # Copy a key, so that it remains on both nodes.
    trio.ok(owner, "MIGRATE", "127.0.0.1", trio.ports[2], "key:1", 0, 5000, "COPY")
    for index in (owner, 2):
        trio.ok(index, "CLUSTER", "SETSLOT", slot, "STABLE")
    stray = f"{trio.addresses[2]} has b'key:1' of a slot that it does not serve"
    # Redis 8.4 and later hides such a key, but `hidden_keys` finds it.
    assert data.compare(address) == ([] if trio.kind in NEW_REDIS else [stray])
    trio.ok(2, "FLUSHALL")
    for command in (
        "DEL key:1", "SET key:2 x", "SADD key:18 x", "PERSIST key:7", "EXPIRE key:3 10000", "SET stranger x",
    ):  # fmt: skip
        words = command.split()
        trio.ok(trio.addresses.index(shards.owners(address)[slot_of(words[1])]), *words)
    damage = " ".join(data.compare(address))
    for text in (
        "b'key:1' is missing",
        "b'key:2' (string) is b'x', not",
        "b'key:18' (set) is",
        "b'key:7' has a TTL of -1 ms",
        "b'key:3' has a TTL of",
        "has b'stranger', which nobody has written",
    ):
        assert text in damage
    assert not any("stranger" in problem for problem in data.compare(address, others="stranger"))


@pytest.mark.about("hiding")
@pytest.mark.every_turn
def test_keys_that_a_node_hides_are_found(trio: Nodes) -> None:
    if trio.kind in ("redis62", "redis70", "redis74", "redis80"):
        pytest.skip("no CLUSTER SLOT-STATS: it hides none")
    trio.ok(0, "SET", "b", "value")
    assert shards.hidden_keys(trio.addresses) == []
    trio.ok(0, "CLUSTER", "DELSLOTS", slot_of("b"))
    assert shards.hidden_keys(trio.addresses) == [
        f"{trio.addresses[0]} has 1 keys of slots that it does not serve"
    ]


@pytest.mark.about("clusterboot")
def test_a_witness_tells_which_writes_of_a_replica_are_lost(nodes: Take) -> None:
    four = nodes(4)
    four.ready_up(four.file(replicas=1))
    witness = Witness(four.addresses, range(16))
    with witness.writing():
        pass
    assert (witness.lost(), witness.stale, witness.errors) == ({}, {}, [])
    for shard in shards.shards(four.addresses[0]):
        four.ok(four.addresses.index(shard.address), "FLUSHALL")
    lost = witness.lost().values()
    assert len(lost) > 500
    # The clients may have written some keys twice.
    assert all("is missing, not " in problem for problem in lost)
    with witness.writing():
        pass
    # A new write hides the loss of an older one, except in counters.
    counts = [re.search(r"counts (\d+), not (\d+) to", problem) for problem in witness.lost().values()]
    assert counts
    assert all(match and int(match[1]) < int(match[2]) for match in counts)


@pytest.mark.about("clusterboot")
def test_a_client_tells_which_writes_are_lost(trio: Nodes) -> None:
    with writing(trio.addresses, ["valkey"]) as writers:
        trio.until(lambda: trio.ok(1, "DBSIZE") > 300, "it writes")
        trio.ok(1, "FLUSHALL")
    assert writers.problems()
    assert all("{w:valkey:" in problem and "missing" in problem for problem in writers.problems()[:3])
