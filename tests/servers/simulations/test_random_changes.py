"""Random topology changes, while servers save, pause and fail over, and others cancel atomic moves."""

from __future__ import annotations

import random
from collections.abc import Callable

import pytest

from tests.clients.load import Data
from tests.harness.threads import repeating
from tests.servers.conftest import Start
from tests.servers.grow_and_shrink import FilledCluster
from tests.servers.pool import Nodes, up_with_signal

_SHARDS = 5
# Events that can happen to a primary. None of them deletes data.
_EVENTS: tuple[Callable[[Nodes, int], object], ...] = (
    lambda nodes, index: nodes.call(index, "BGSAVE"),
    lambda nodes, index: nodes.call(index, "CLIENT", "PAUSE", "300", "WRITE"),
    lambda nodes, index: nodes.call(index, "CLUSTER", "MIGRATION", "CANCEL", "ALL"),
    lambda nodes, index: nodes.call(index, "CLUSTER", "CANCELSLOTMIGRATIONS"),
    lambda nodes, index: nodes.call(index + _SHARDS, "CLUSTER", "FAILOVER"),
)


def _disturb(nodes: Nodes, chance: random.Random) -> None:
    chance.choice(_EVENTS)(nodes, chance.randrange(3))


def _change_often(cluster: FilledCluster, chance: random.Random, changes: int) -> None:
    """Randomly change the number of shards and their weights, with other events during each change."""
    old_count = 3
    for _ in range(changes):
        count = chance.randint(3, _SHARDS)
        entries = [cluster.entry(index, weight=chance.randint(1, 3)) for index in range(count)]
        entries += [cluster.entry(index + _SHARDS) for index in range(count)]
        leaving = [*range(count, old_count), *range(count + _SHARDS, old_count + _SHARDS)]
        file = cluster.file(entries, retire=[cluster.addresses[index] for index in leaving], replicas=1)
        with repeating(lambda: _disturb(cluster.nodes, chance), lambda: chance.uniform(0.02, 0.3)):
            with_helper = chance.random() < 0.5
            up_with_signal(file, chance.randint(1, 30), "answered", "--rebalance", with_helper=with_helper)
        outcome = cluster.rebalance(file)
        problems = [*cluster.data.compare(cluster.addresses[0]), *cluster.changed_settings()]
        assert not problems, f"{problems} {outcome!r}"
        assert not any(node["state"] == "fail" for node in outcome.json()["nodes"]), outcome
        old_count = count


@pytest.mark.about("atomic")
@pytest.mark.parametrize("changes", [1, pytest.param(12, marks=pytest.mark.soak)])
def test_random_changes_lose_no_key(server_kind: str, start: Start, changes: int) -> None:
    cluster = FilledCluster(start(2 * _SHARDS, kind=server_kind), Data(3000 * min(changes, 5)))
    seed = random.randrange(10**6)
    print("seed", seed)
    cluster.form([cluster.entry(index) for index in (0, 1, 2, _SHARDS, _SHARDS + 1, _SHARDS + 2)], replicas=1)
    _change_often(cluster, random.Random(seed), changes)
