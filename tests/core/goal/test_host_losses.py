"""After `up --rebalance`, a cluster survives the loss of any host if failovers alone can achieve that."""

from __future__ import annotations

import os
import random
from collections import Counter
from itertools import count, product

import pytest

from clusterboot.core.diagnosis.health import faults_for_monitors
from clusterboot.core.goal.examine import examine
from clusterboot.core.goal.forecast import forecast_run
from clusterboot.core.plan.steps import Failover
from clusterboot.topology import Node, Topology
from tests.core.goal.live_clusters import assess, live, look, owners, retire_entry
from tests.harness.problem_cases import codes_of
from tests.models.world import Server, World

SEEDS = int(os.environ.get("CLUSTERBOOT_TEST_EXAMPLES", "200")) // 5  # a life costs several examples


class Life:
    """A cluster on three to five hosts, and its topology."""

    def __init__(self, seed):
        self.dice = random.Random(seed)
        self.world = World()
        self.members = []
        self.host_numbers = count(1)
        self.replicas = self.dice.choice((1, 1, 2))
        self.per_host = self.dice.choice((1, 1, 2)) * (1 + self.replicas)
        self.shard_names = {}
        self.names_shards = self.dice.random() < 0.3
        for _ in range(self.dice.randint(3, 5)):
            self.add_host()
        self.rebalance()

    @property
    def hosts(self):
        return sorted({self.world[name].ip for name in self.members})

    def on_host(self, host):
        return [name for name in self.members if self.world[name].ip == host]

    def shards(self):
        """The nodes of each shard, by primary."""
        return {
            primary: [primary, *(name for name in self.members if self.world[name].primary == primary)]
            for primary in owners(self.world)
        }

    def add_host(self):
        number = next(self.host_numbers)
        for port in range(6379, 6379 + self.per_host):
            server = self.world.add(Server(f"{number}:{port}", f"10.0.0.{number}", port))
            self.members.insert(self.dice.randint(0, len(self.members)), server.name)

    def topology(self, leaving=()):
        nodes = []
        for name in self.members:
            server = self.world[name]
            nodes.append(Node(name, server.ip, server.port, shard=self.shard_names.get(name)))
        return Topology(
            tuple(nodes),
            replicas=self.replicas,
            primaries=len(nodes) // (1 + self.replicas),
            retire=tuple(retire_entry(self.world, name) for name in leaving),
        )

    def can_lose_any_host(self, primaries):
        fullest = max(Counter(self.world[name].ip for name in primaries).values())
        return len(primaries) - fullest > len(primaries) / 2

    def fewest_failovers(self):
        """Try every choice of primaries. Returns None if none can lose any host."""
        shards = self.shards()
        choices = (choice for choice in product(*shards.values()) if self.can_lose_any_host(choice))
        return min((len(set(choice) - shards.keys()) for choice in choices), default=None)

    def rebalance(self, leaving=()):
        """Run `up --rebalance`, check the result, and return the steps."""
        self.members = [name for name in self.members if name not in leaving]
        top = self.topology(leaving)
        extended, views, retiring = look(self.world, top)
        goal = examine(extended, views, retiring, rebalance=True)
        forecast = forecast_run(extended, goal, retiring.leavers, rebalance=True)
        steps = live(self.world, top)
        shards = self.shards()
        assert self.fewest_failovers() in (0, None)
        assert all(len({self.world[name].ip for name in shard}) > 1 for shard in shards.values())
        foreseen = [name for name, place in forecast.after.items() if place.slots]
        assert self.can_lose_any_host(foreseen) == self.can_lose_any_host(shards)
        adopted, missing = assess(self.world, self.topology())
        assert (adopted.stages, missing) == ((), ())
        assert "majority-at-risk" not in self.warnings()
        return steps

    def warnings(self):
        adopted, _ = assess(self.world, self.topology(), rebalance=False)
        assert adopted.stages == ()
        return codes_of(faults_for_monitors(adopted.target.warnings))

    def fail_over(self, primaries):
        shards = self.shards()
        for primary in primaries:
            elsewhere = [name for name in shards[primary] if self.world[name].ip != self.world[primary].ip]
            self.world.do(Failover(self.dice.choice(elsewhere), primary))

    def failovers(self):
        self.fail_over([name for name in owners(self.world) if self.dice.random() < 0.5])
        fewest = self.fewest_failovers() or 0
        assert ("majority-at-risk" in self.warnings()) == (fewest > 0)
        steps = self.rebalance()
        assert sum(isinstance(step, Failover) for step in steps) == fewest

    def replace_host(self, *, after_failure=False):
        old = self.on_host(self.dice.choice(self.hosts))
        if after_failure:
            self.fail_over([name for name in old if self.world[name].slots])
        self.add_host()
        if self.names_shards:
            for number, shard in enumerate(self.shards().values()):
                self.shard_names |= dict.fromkeys(shard, f"s{number}")
            new = self.on_host(f"10.0.0.{len(self.world.servers) // self.per_host}")
            self.shard_names |= {name: self.shard_names[gone] for name, gone in zip(new, old, strict=True)}
        self.rebalance(old)

    def replace_failed_host(self):
        self.replace_host(after_failure=True)

    def grow(self):
        if len(self.hosts) < 5:
            self.shard_names = {}
            self.add_host()
            self.rebalance()

    def shrink(self):
        if len(self.hosts) > 3:
            self.shard_names = {}
            self.rebalance(self.on_host(self.dice.choice(self.hosts)))


@pytest.mark.parametrize("seed", range(SEEDS))
def test_random_changes_leave_a_cluster_that_survives_the_loss_of_any_host(seed):
    life = Life(seed)
    changes = (life.failovers, life.replace_host, life.replace_failed_host, life.grow, life.shrink)
    for change in life.dice.choices(changes, weights=(3, 1, 1, 1, 1), k=6):
        change()
