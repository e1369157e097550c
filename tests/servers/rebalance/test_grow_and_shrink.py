"""Grow, shrink, replace: `up --rebalance` on real servers, while a verifying client writes and reads.

After each change, every key is compared, and another run must send nothing.
"""

from __future__ import annotations

import signal
from collections.abc import Sequence

import pytest

from clusterboot.base.slots import Slots
from clusterboot.core.nodes.borrowed import NO_FAILOVER
from tests.clients.load import Data
from tests.clients.writer import LIBRARIES
from tests.harness import shards
from tests.harness.ready import why_not_ready
from tests.harness.servers import NEW_REDIS
from tests.servers.conftest import Start, Take
from tests.servers.grow_and_shrink import Entry, FilledCluster
from tests.servers.pool import Nodes, up_with_signal

_EVEN = {0: 1, 1: 1, 2: 1}
_LIBRARY = "#!lua name=mine\nredis.register_function('answer', function() return 42 end)"


@pytest.mark.about("atomic")
@pytest.mark.every_version
def test_a_primary_is_added_gets_its_share_and_leaves_again(nodes: Take) -> None:
    cluster = FilledCluster(nodes(5), Data(1000))
    four = cluster.primaries(0, 1, 2) + cluster.replicas({3: 0})
    cluster.form(four)
    for index in range(3):
        cluster.nodes.call(index, "FUNCTION", "LOAD", _LIBRARY)  # Redis 6.2 has no functions
    with cluster.writing():
        grown = cluster.change([*four, *cluster.primaries(4, weight=0.5)], {**_EVEN, 4: 0.5}).json()
        assert (grown["moved"]["slots"], grown["retired"]) == (2341, [])
        shrunk = cluster.change(four, _EVEN, retire=[cluster.addresses[4]]).json()
        assert (shrunk["moved"]["slots"], len(shrunk["retired"])) == (2341, 1)
    cluster.check_left(4)
    assert not cluster.nodes.call(4, "FUNCTION", "LIST") or cluster.nodes.kind == "redis62"


@pytest.mark.about("moving")
@pytest.mark.every_version
def test_primaries_that_give_each_other_slots_lose_no_key(nodes: Take) -> None:
    """The primaries form a ring.

    Each one gives and receives slots, and gets a new epoch per slot received.
    """
    cluster = FilledCluster(nodes(3), Data(2000))
    cluster.form(cluster.primaries(0, 1, 2))
    ring = ("10923-11300,400-5460", "0-399,5800-10922", "5461-5799,11301-16383")
    entries = [cluster.entry(index, role="primary", slots=slots) for index, slots in enumerate(ring)]
    with cluster.writing():
        cluster.change(entries, {0: 378 + 5061, 1: 400 + 5123, 2: 339 + 5083})


@pytest.mark.about("clusterboot")
@pytest.mark.smoke
def test_without_rebalance_no_slot_moves_and_the_flag_is_named(trio: Nodes) -> None:
    before = shards.views(trio.addresses)
    stay, leave = [trio.addresses[0], trio.addresses[2]], trio.addresses[1]
    file = trio.file(nodes=stay, retire=[leave])
    plain = trio.up(file, "-o", "json")
    assert "retire-pending" in [warning[0] for warning in plain.named("warnings")], plain
    assert "--rebalance" in plain.out
    dry_run = trio.up(file, "--rebalance", "--dry-run", "-o", "json").json()
    # The third node has no slots, so it gets the whole shard.
    kinds = [step["kind"] for step in dry_run["plan"]["steps"]]
    assert (dry_run["transfers"], kinds[:2]) == ([], ["replicate", "failover"]), dry_run
    assert trio.changes() == {}
    assert shards.views(trio.addresses) == before


@pytest.mark.about("clusterboot", "ports")
@pytest.mark.every_version
def test_a_replica_goes_to_another_primary_and_a_primary_changes_places_with_its_replica(nodes: Take) -> None:
    five = nodes(5)
    # Otherwise, after 5 s, the servers move one of two replicas to a primary that has lost its replica.
    five.configure({"cluster-migration-barrier": "5"})
    cluster = FilledCluster(five, Data(1000))
    cluster.form(cluster.primaries(0, 1, 2) + cluster.replicas({3: 0, 4: 1}))
    cluster.nodes.reset_slowlog()
    with cluster.writing():
        cluster.rebalance(cluster.file(cluster.primaries(0, 1, 2) + cluster.replicas({3: 0, 4: 0})))
        assert _replicas(cluster, 0) == {*cluster.addresses[3:]}
        # The replica must not be elected before its sync, because it still has another shard's data.
        sent = [" ".join(words) for words in cluster.nodes.servers.changing(4)]
        steps = (f"{NO_FAILOVER} yes", "CLUSTER REPLICATE", f"{NO_FAILOVER} no")
        assert [step for words in sent for step in steps if step in words] == [*steps]
        entries = cluster.primaries(3, 1, 2) + cluster.replicas({0: 3, 4: 3})
        outcome = cluster.change(entries, {3: 1, 1: 1, 2: 1})
    assert "failover" in [step["kind"] for step in outcome.json()["steps"]]
    assert _replicas(cluster, 3) == {cluster.addresses[0], cluster.addresses[4]}


def _replicas(cluster: FilledCluster, index: int) -> set[str]:
    address = cluster.addresses[index]
    return next(
        {*shard.replicas} for shard in shards.shards(cluster.addresses[1]) if shard.address == address
    )


@pytest.mark.about("atomic")
@pytest.mark.parametrize("lost_disk", [False, pytest.param(True, marks=pytest.mark.soak)])
@pytest.mark.every_version
def test_a_newcomer_replaces_a_killed_primary(server_kind: str, start: Start, lost_disk: bool) -> None:
    """The new node may be the same server after it lost its disk."""
    five = start(5, kind=server_kind, node_timeout=1000)
    cluster = FilledCluster(five, Data(1000))
    cluster.form(cluster.primaries(0, 1, 2) + cluster.replicas({3: 0}))
    dead, new = cluster.nodes.id(0), 0 if lost_disk else 4
    five.servers.kill(0)
    cluster.nodes.until(lambda: _serves(cluster, 3, (1, 2, 3)), "its replica is promoted")
    if lost_disk:
        five.servers.wipe(0)
        cluster.quicken()
    live = [cluster.entry(3), *cluster.primaries(1, 2), cluster.entry(new, replica_of="n3")]
    outcome = cluster.rebalance(cluster.file(live, retire=[dead]))
    assert outcome.json()["retired"], outcome
    assert dead not in cluster.nodes.ok(1, "CLUSTER", "NODES")
    assert _replicas(cluster, 3) == {cluster.addresses[new]}


def _serves(cluster: FilledCluster, index: int, members: Sequence[int]) -> bool:
    """Whether all members agree that a node owns the first slot and that the cluster is ok."""
    return all(
        shards.owners(cluster.addresses[member]).get(0) == cluster.addresses[index]
        and "cluster_state:ok" in cluster.nodes.ok(member, "CLUSTER", "INFO")
        for member in members
    )


@pytest.mark.about("atomic")
@pytest.mark.parametrize("name", ["SIGINT", pytest.param("SIGTERM", marks=pytest.mark.soak)])
def test_after_a_signal_no_slot_is_half_moved_and_the_next_run_continues(nodes: Take, name: str) -> None:
    cluster = FilledCluster(nodes(4), Data(500))
    four = cluster.primaries(0, 1, 2, 3)
    cluster.form(four[:3])
    file = cluster.file(four)
    cluster.nodes.up(file)
    # Atomic moves need only a few commands.
    last = {"valkey91": 4, **dict.fromkeys(NEW_REDIS, 2)}.get(cluster.nodes.kind, 40)
    outcome = up_with_signal(file, last, name, "--rebalance", "-o", "json")
    assert outcome.exit == 128 + signal.Signals[name], outcome
    document, moved = outcome.json(), shards.counts(cluster.addresses[0])[cluster.addresses[3]]
    assert document["moved"]["slots"] == len(Slots.parse(document["nodes"][3]["slots"])) == moved
    assert 0 < moved < 4096
    assert shards.open_slots(cluster.addresses) == []
    assert why_not_ready(cluster.addresses) is None
    assert cluster.data.compare(cluster.addresses[0]) == []
    assert cluster.changed_settings() == []
    cluster.change(four, dict.fromkeys(range(4), 1))


@pytest.mark.soak
@pytest.mark.parametrize("replicas", [False, True])
def test_200_000_keys_from_three_nodes_to_six_and_back(
    server_kind: str, start: Start, replicas: bool
) -> None:
    count = 12 if replicas else 6
    cluster = FilledCluster(start(count, kind=server_kind), Data(200_000, megabytes=50))

    def shape(primaries: int) -> list[Entry]:
        """The first nodes are primaries. A replica's index is its primary's index plus six."""
        of = {index + 6: index for index in range(primaries)} if replicas else {}
        return cluster.primaries(*range(primaries)) + cluster.replicas(of)

    cluster.form(shape(3))
    members = 3
    with cluster.writing(*LIBRARIES) as writers:
        for primaries, heavy in ((4, ()), (6, ()), (6, (0, 5)), (4, ()), (3, ())):
            writers.phase(f"{primaries} {heavy}")
            entries = [
                {**entry, "weight": 3} if entry["name"] in [f"n{h}" for h in heavy] else entry
                for entry in shape(primaries)
            ]
            leaving = [cluster.addresses[at] for at in range(count) if primaries <= at % 6 < members]
            cluster.change(entries, {at: 3 if at in heavy else 1 for at in range(primaries)}, retire=leaving)
            members = primaries
    cluster.check_left(*(at for at in range(count) if at % 6 >= 3))
    print(*writers.reports, sep="\n")
