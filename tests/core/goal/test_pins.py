"""A rebalance says when pinned roles undo a failover, or push a node out of its shard."""

from __future__ import annotations

import re

import pytest

from clusterboot.core.goal.pins import pin_warnings
from clusterboot.core.plan.steps import Failover
from clusterboot.topology import load
from clusterboot.topology.writer import format_mapping
from tests.core.goal.live_clusters import P, R, assess, file, kinds, live, running
from tests.core.goal.test_forecast import changed, predict
from tests.harness.problem_cases import codes_of

PROMOTED = {"second_repl_offset": "100"}
REPLICA_OF = {f"p{number}-1": {"replica_of": f"p{number}"} for number in (1, 2, 3)}
SLOTS = {"p1": {"slots": "0-5460"}, "p2": {"slots": "5461-10922"}, "p3": {"slots": "10923-16383"}}


def warnings_for(world, top):
    forecast, _ = predict(world, top)
    return list(pin_warnings(top, forecast, world.views()))


def loaded(world, keys, top_keys):
    lines = ["version: 1", top_keys, "nodes:"]
    for name, server in world.servers.items():
        fields = {"name": name, "host": server.ip, "port": server.port, **keys.get(name, {})}
        lines.append(f"  - {format_mapping(fields)}")
    return load("\n".join(lines), "t.yaml")


def test_the_warning_names_the_failovers_and_the_edit():
    world = running(3, 1)
    world.do(Failover("p1-1", "p1"), Failover("p3-1", "p3"))
    [warning] = warnings_for(world, loaded(world, REPLICA_OF, "replicas: 1"))
    assert warning.message.startswith("this run changes primaries, only because")  # no node shows a failover
    world["p1-1"].info = world["p3-1"].info = PROMOTED
    [warning] = warnings_for(world, loaded(world, REPLICA_OF, "replicas: 1"))
    assert (warning.code, warning.node, warning.peer) == ("roles-pinned", "p1", "p1-1")
    assert warning.message == (
        "this run undoes 2 failovers, only because the topology pins the roles: p1 and p3 take over."
    )
    assert warning.advice == (
        "to avoid that, remove 'role' and 'replica_of' from these nodes in the topology, "
        "and add if missing:\n"
        "'shard: s1' to p1 and p1-1\n"
        "'shard: s2' to p3 and p3-1"
    )


@pytest.mark.parametrize(
    ("keys", "top_keys"),
    [
        (REPLICA_OF, "replicas: 1"),
        (REPLICA_OF, ""),
        (REPLICA_OF, "primaries: 3"),
        (REPLICA_OF | SLOTS, ""),
        (SLOTS, "replicas: 1"),
        ({"p1": P}, "replicas: 1"),
        ({"p1-1": R}, "replicas: 1"),
        ({"p1": {"shard": "x", **P}, "p1-1": {"shard": "x"}}, "replicas: 1"),
        ({"p1": P, "p2": {"shard": "s1"}, "p2-1": {"shard": "s1"}}, "replicas: 1"),
    ],
)
def test_after_the_edit_there_is_nothing_to_do(keys, top_keys):
    world = running(3, 1)
    world.do(Failover("p1-1", "p1"))
    world["p1-1"].info = PROMOTED
    [warning] = warnings_for(world, loaded(world, keys, top_keys))
    [line] = warning.extra_lines
    shard, *names = re.fullmatch(r"'shard: (\w+)' to (\S+) and (\S+)", line).groups()
    edited = dict(keys)
    for name in names:
        edited[name] = keys.get(name, {}) | {"role": None, "replica_of": None, "shard": shard}
    assert live(world, loaded(world, edited, top_keys)) == []


@pytest.mark.parametrize("change", [{"p1_1": P}, {"new": "a", "leave": "p1", "p1_1": P}, {"new": "a b"}])
def test_a_failover_that_the_user_asks_for_gets_no_warning(change):
    assert warnings_for(*changed(**change)) == []


def test_two_primaries_in_one_shard_get_a_warning():
    world = running(3, 1)
    top = file(world, world.servers, p1=P, p1_1=P)
    [warning] = warnings_for(world, top)
    assert (warning.code, warning.node, warning.peer) == ("primaries-in-one-shard", "p1-1", "p1")
    assert warning.message == (
        "p1-1 and p1 are in one shard, but the topology lists both as primaries. So this run moves p1-1 to "
        "another shard."
    )
    plain_warnings = assess(world, top, rebalance=False)[0].target.warnings
    [hint] = [warning.hint for warning in plain_warnings if warning.code == "failed-over"]
    assert "moves p1-1 to another shard" in hint
    assert kinds(live(world, top)) == ["replicate", "failover"]


def test_a_former_primary_in_another_shard_only_undoes_its_failover():
    world = running(3, 1)
    world.do(Failover("p1-1", "p1"))
    world["p1"].primary = "p2"
    assert codes_of(warnings_for(world, loaded(world, REPLICA_OF, "replicas: 1"))) == ["roles-pinned"]
