"""Which nodes restart together, what forbids that, and where the primaries end up."""

from __future__ import annotations

from itertools import product

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from clusterboot.core.goal.forecast import apply_steps
from clusterboot.core.plan.placement import Place
from clusterboot.core.plan.primary_spread import spread_of, spread_out
from clusterboot.core.plan.steps import Failover
from clusterboot.core.results import Forecast
from clusterboot.errors import UsageError
from clusterboot.render.forecast import summary
from clusterboot.resize.roll.durability import primaries_before_roll
from clusterboot.resize.roll.groups import find_groups
from clusterboot.resize.roll.refusals import ephemeral_refusals, nodes_conf_refusals, restart_refusals
from clusterboot.resize.roll.restart_order import (
    describe_step,
    plan_restarts,
    switch_back_for,
    without_repeated_groups,
)
from tests.models.world import Server, World, examples, node, slots, topology

TWO_EACH = "a1 b2, b1 c2, c1 a2"
THREE_EACH = "a1 b2 c2, b1 a2 c3, c1 a3 b3"


class Cluster:
    """Shards in words, each with its primary first. The node a1 is on the host a, and has the port 7001."""

    def __init__(self, text, zones=None, **versions):
        self.world = World()
        for index, shard in enumerate(text.split(", ")):
            primary, *replicas = shard.split()
            self.world.add(Server(primary, slots=slots(str(index))))
            for name in replicas:
                self.world.add(Server(name, primary=primary))
        for name, version in versions.items():
            self.world[name].info["redis_version"] = version
        names = sorted(self.world.servers)
        self.nodes = {name: node(name, host=name[0], zone=(zones or {}).get(name[0])) for name in names}
        self.topology = topology(*self.nodes.values())

    def groups(self, command, chosen=""):
        names = chosen.split() or self.topology.names
        return [group for group in find_groups(command.split(), self.topology, names) if {*group} & {*names}]

    def plan(self, command, chosen="", done=(), resumed=False, **goal):
        groups = self.groups(command, chosen)
        views = self.world.views()
        skipped = {name for name in views if chosen and name not in chosen.split()}
        switch_back = switch_back_for(self.topology, views, frozenset().union(*groups), resumed=resumed)
        return plan_restarts(self.topology, views, skipped.union(done), groups, switch_back._replace(**goal))

    def fail_over(self, step):
        new, old = self.world[step.node], self.world[step.peer]
        assert new.primary == old.name
        for server in self.world.servers.values():
            if old.name in (server.name, server.primary):
                server.primary = new.name
        new.primary, new.slots, old.slots = None, old.slots, new.slots

    def spread(self):
        return spread_of([self.nodes[name] for name, server in self.world.servers.items() if server.slots])


def described(steps):
    return [describe_step(step) for step in without_repeated_groups(steps)]


@pytest.mark.parametrize(
    ("command", "chosen", "groups"),
    [
        ("reboot {host}", "", "a1 a2, b1 b2, c1 c2"),
        ("reboot {zone}", "", "a1 a2 b1 b2, c1 c2"),
        ("restart {host} {port}", "a1 a2", "a1, a2"),
        ("reboot {host}", "a2", "a1 a2"),
        ("reboot {host} 17002", "a2", "a1 a2"),
        ("restart {host} redis@7002", "a2", "a2"),
        ("restart {host} redis@7002", "a2 b2", "a1 a2, b1 b2"),
        ("restart {host} redis@7001 redis@7002", "a2", "a1 a2"),
        ("restart redis-{port}", "a2", "a2"),
        ("restart", "a2", "a2"),
    ],
)
def test_nodes_that_get_the_same_command_are_a_group(command, chosen, groups):
    cluster = Cluster(TWO_EACH, {"a": "x", "b": "x", "c": "y"})
    assert ", ".join(map(" ".join, cluster.groups(command, chosen))) == groups


@pytest.mark.parametrize(
    ("command", "chosen", "message"),
    [
        ("reboot {zone}", "", "would be empty, because c1 and c2 have no zone"),
        ("reboot {zone}", "c2", "would be empty"),
        ("restart {host} {prot}", "", "is not a placeholder"),
        ("reboot", "a1 b1", "the same for several nodes"),
    ],
)
def test_a_group_that_comes_from_a_mistake_is_refused(command, chosen, message):
    with pytest.raises(UsageError, match=message):
        Cluster(TWO_EACH, {"a": "x", "b": "y"}).groups(command, chosen)


@pytest.mark.parametrize(
    ("shards", "least", "codes"),
    [
        ("a1 a2, b1 c2, c1 b2", 0, ["shard-restarts-together"]),
        ("a1, b1 a2", 0, ["shard-restarts-together"]),
        ("a1, b1 c2, c1 b2", 0, []),
        (TWO_EACH, 1, ["writes-would-stop"]),
        (THREE_EACH, 1, []),
        ("a1 b1 b2", 1, ["writes-would-stop"]),
    ],
)
def test_a_group_that_the_cluster_cannot_spare_is_refused(shards, least, codes):
    cluster = Cluster(shards)
    views = cluster.world.views()
    refusals = restart_refusals(cluster.plan("reboot {host}"), views, dict.fromkeys(views, least))
    assert [problem.code for problem in refusals] == codes


def test_a_skipped_primary_leaves_its_group_and_comes_back():
    steps = Cluster(TWO_EACH).plan("reboot {host}", "a2")
    assert [describe_step(step, skipped=["a1"]) for step in steps] == [
        "b2 takes over from a1",
        "restart a2; a1 may restart too",
        "a1 takes over from b2",
    ]


def test_the_version_and_a_bar_count_more_than_the_spread():
    piled = "b2 a1, b1 c2, c1 a2"
    cluster = Cluster(piled)
    everything = cluster.topology.names
    assert described(cluster.plan("{host}", done=everything, resumed=True)) == ["a1 takes over from b2"]
    cluster.topology = cluster.topology._replace(barred=frozenset({"a1", "a2"}))
    assert cluster.plan("{host}", done=everything, resumed=True) == ()
    assert Cluster(piled, a1="7.0.16", a2="7.0.16").plan("{host}", done=everything, resumed=True) == ()
    upgrading = Cluster("b2 a1 c2, c1 a2 b1", a1="8.0.0", a2="8.0.0")
    assert upgrading.plan("{host}", done=["a1", "a2"])[0] == Failover("c2", "b2")


@pytest.mark.parametrize(
    ("shards", "chosen", "failovers"),
    [(THREE_EACH, "", 3), ("a1 b1, a2 b2, a3 b3, a4 b4", "", 4), ("b2 a1, b1 c2, c1 a2", "a1", 0)],
)
def test_there_is_no_failover_that_the_spread_does_not_need(shards, chosen, failovers):
    assert [step.kind for step in Cluster(shards).plan("{name}", chosen)].count("failover") == failovers


ZONES = {"a": "x", "b": "x", "c": "y", "d": "y", "e": "z"}
LAYOUTS = st.lists(
    st.lists(st.sampled_from("abcde"), min_size=2, max_size=3, unique=True), min_size=1, max_size=6
)


def cluster_of(layout, zones):
    shards = [" ".join(f"{host}{index}" for host in hosts) for index, hosts in enumerate(layout)]
    return Cluster(", ".join(shards), zones)


@examples(400)
@given(LAYOUTS, st.sampled_from([None, ZONES]))
@example([["a", "e"], ["c", "b"], ["d", "b"]], ZONES)  # zone x takes a primary on b, and gives one up on a
def test_the_spread_is_the_best_of_all_choices(layout, zones):
    nodes = cluster_of(layout, zones).nodes
    candidates = {index: [nodes[f"{host}{index}"] for host in hosts] for index, hosts in enumerate(layout)}
    choice = spread_out({index: shard[0] for index, shard in candidates.items()}, candidates)
    spread = spread_of(choice.values())
    # Without zones, each host counts as one.
    assert spread.zones == min(map(spread_of, product(*candidates.values()))).zones
    for shard, members in candidates.items():
        for member in members:
            after_one_failover = {**choice, shard: member}
            assert spread <= spread_of(after_one_failover.values())


@examples(400)
@given(LAYOUTS, st.sampled_from([None, ZONES]), st.sampled_from(["{host}", "{name}"]), st.integers(0, 30))
def test_a_run_that_is_resumed_anywhere_restarts_no_primary_and_keeps_the_spread(
    layout, zones, command, stop
):
    cluster = cluster_of(layout, zones)
    before = cluster.spread()
    restarted = []

    def follow(steps):
        for step in steps:
            if isinstance(step, Failover):
                cluster.fail_over(step)
            else:
                assert not any(cluster.world[name].slots for name in step.nodes)
                restarted.extend(step.nodes)

    first = list(without_repeated_groups(cluster.plan(command)))
    follow(first[:stop])
    if first[stop:]:
        second = list(without_repeated_groups(cluster.plan(command, done=restarted, resumed=True)))
        if first[stop].kind == "restart":  # its command may have been started
            assert second[0] == first[stop]
        follow(second)
    assert sorted(restarted) == list(cluster.nodes)
    assert cluster.spread() <= before


@pytest.mark.parametrize(
    ("version", "command", "chosen", "refused"),
    [
        ("7.2.6", "{name}", "a2", True),
        ("7.4.1", "{host}", "a1", True),
        ("7.4.1", "{name}", "a1", False),
        ("7.2.7", "{name}", "a2", False),
        ("7.4.2", "{name}", "a2", False),
    ],
)
def test_a_node_that_would_reject_its_nodes_conf_is_not_stopped(version, command, chosen, refused):
    cluster = Cluster(TWO_EACH, a2=version)
    refusals = nodes_conf_refusals(cluster.plan(command, chosen), cluster.world.views())
    assert [problem.node for problem in refusals] == ["a2"] * refused


def test_a_primary_without_a_replica_and_a_disk_is_refused():
    assert [problem.node for problem in ephemeral_refusals(Cluster("a1 b1, c1").plan("{name}"))] == ["c1"]


def test_the_forecast_follows_a_shard_through_several_failovers():
    before = {"a": Place("primary", slots=slots("0")), "b": Place("replica", "a"), "c": Place("replica", "a")}
    steps = (Failover("b", "a"), Failover("a", "b"))
    assert "move" not in summary(Forecast(before, after=apply_steps(before, steps), steps=steps))


def test_the_spread_chooses_only_among_nodes_that_persist_alike():
    cluster = Cluster("a1 b2, a2 c1, b1 c2")
    assert described(cluster.plan("x {host}", done=cluster.nodes, resumed=True)) == ["c1 takes over from a2"]
    assert cluster.plan("x {host}", done=cluster.nodes, resumed=True, ranks={"c1": 1, "c2": 1}) == ()


def test_the_replica_that_persists_best_takes_over():
    steps = Cluster("a1 b1 c1").plan("x {name}", ranks={"b1": 1})
    assert [step for step in steps if isinstance(step, Failover)] == [Failover("c1", "a1")]


def test_a_resumed_roll_by_host_does_not_take_a_replica_that_it_has_promoted_for_a_primary():
    cluster = Cluster(TWO_EACH)
    cluster.fail_over(Failover("b2", "a1"))
    cluster.world["b2"].info["second_repl_offset"] = "9"
    groups = cluster.groups("x {host}")
    file = cluster.topology._replace(replicas=1)
    assert primaries_before_roll(file, cluster.world.views(), (), groups) == {"a1", "b1", "c1"}


@pytest.mark.parametrize(("with_aof", "learns_of_aof"), [("b2", False), ("b2 c2 a2", True)])
def test_a_finished_roll_by_host_keeps_the_aof_only_if_all_primaries_have_one(with_aof, learns_of_aof):
    cluster = Cluster(TWO_EACH)
    for name in with_aof.split():
        cluster.fail_over(Failover(name, cluster.world[name].primary))
        cluster.world[name].info["aof_enabled"] = "1"
    file, views = cluster.topology._replace(replicas=1), cluster.world.views()
    models = primaries_before_roll(file, views, views.keys(), cluster.groups("x {host}"))
    assert bool(models.intersection(with_aof.split())) == learns_of_aof
