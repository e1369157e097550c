"""`up --rebalance` spreads the primaries over hosts and zones, and `status` says when that is needed."""

from __future__ import annotations

import random
import re
from collections import Counter
from itertools import chain, product

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from clusterboot.base.slots import ALL_SLOTS, split_by_weight
from clusterboot.core.diagnosis.health import faults_among, faults_for_monitors
from clusterboot.core.plan.primary_spread import fewest_failovers
from clusterboot.core.plan.steps import Failover, Plan, Replicate
from clusterboot.render.words import routine_summary
from clusterboot.topology import Node
from tests.core.goal.live_clusters import P, R, assess, file, kinds, live, owners
from tests.core.goal.test_pins import loaded
from tests.harness.problem_cases import codes_of
from tests.models.world import Server, World, examples


def on_hosts(shards, new=""):
    """A cluster in words. In "a1b2 c2d3", a on host 1 has the replica b on host 2. `new` has fresh nodes."""
    world = World()

    def add(word):
        pairs = zip(word[::2], word[1::2], strict=True)
        return [world.add(Server(name, f"10.0.0.{host}", 7000 + ord(name))) for name, host in pairs]

    words = shards.split()
    for word, slots in zip(words, split_by_weight(ALL_SLOTS, [1] * len(words)), strict=True):
        primary, *replicas = add(word)
        primary.slots = slots
        for replica in replicas:
            replica.primary = primary.name
    world.join(*world.servers)
    add(new)
    return world


def in_zones(**names_by_zone):
    return {name: {"zone": zone} for zone, names in names_by_zone.items() for name in names}


def outcome(world, top):
    """Return the start of the warning before the run, and the run's failovers, such as "b>a"."""
    plain, missing = assess(world, top, rebalance=False)
    assert (plain.stages, missing) == ((), ())
    faults = faults_for_monitors(plain.target.warnings)
    messages = [problem.message for problem in faults if problem.code == "majority-at-risk"]
    assert "majority-at-risk" not in codes_of(faults_for_monitors(assess(world, top)[0].target.warnings))
    failovers = [f"{step.node}>{step.peer}" for step in live(world, top) if isinstance(step, Failover)]
    assert live(world, top) == []
    return "".join(messages).partition(". ")[0], " ".join(failovers)


CROWDED = "a1b2 c2d3 e1f3"
ON_HOST_1 = "2 of 3 primaries are on host 10.0.0.1"
APART = "a1b2 c3d4 e5f6"
NAMED = {name: {"shard": shard} for shard in ("ab", "cd", "ef") for name in shard}
CASES = {
    "already spread": ("a1b2 c2d3 e3f1", {}, "", ""),
    "one failover": (CROWDED, {}, ON_HOST_1, "f>e"),
    "named shards": (CROWDED, NAMED, ON_HOST_1, "f>e"),
    "around a pinned primary": (CROWDED, {"e": P}, ON_HOST_1, "b>a d>c"),
    "around a pinned replica": (CROWDED, {"f": R}, ON_HOST_1, "b>a d>c"),
    "back to the pinned roles": (CROWDED, {"f": P, "e": R}, ON_HOST_1, "f>e"),
    "pins, but two hosts": ("a1b2 c2d1 e1f2", {"a": P, "e": P}, "", ""),
    "two hosts": ("a1b2 c2d1 e1f2", {}, "", ""),
    "four primaries on three hosts": ("a1b2 c1d3 e1f3 g2h3", {}, "", ""),
    "exactly half": ("a1b4 c1d2 e2f3 g3h4", {}, "2 of 4 primaries are on host 10.0.0.1", "b>a"),
    "uneven, but safe": ("a1b4 c1d5 e2f4 g2h5 i3j4", {}, "", ""),
    "no more than needed": ("a1b2 c1d2 e1f2 g2h4 i3j4", {}, "3 of 5 primaries are on host 10.0.0.1", "b>a"),
    "a zone": (APART, in_zones(x="ae", y="bc", z="df"), "2 of 3 primaries are in zone x", "f>e"),
    "two zones": (APART, in_zones(x="ade", y="bcf"), "", ""),
    "hosts in two zones": (CROWDED, in_zones(x="ae", y="bcdf"), ON_HOST_1, "f>e"),
    "nodes without a zone share none": (APART, in_zones(x="ad", y="b"), "", ""),
}


@pytest.mark.parametrize(("shards", "keys", "warning", "failovers"), CASES.values(), ids=CASES)
def test_the_warning_appears_exactly_if_a_rebalance_ends_the_risk(shards, keys, warning, failovers):
    world = on_hosts(shards)
    assert outcome(world, file(world, world.servers, **keys)) == (warning, failovers)


def test_the_hint_is_a_rebalance_and_nothing_says_that_no_action_is_needed():
    world = on_hosts("a1b2 c2d3 f3e1")
    top = file(world, "afcebd", a=P, c=P, f=P)
    world.do(Failover("e", "f"))
    warnings = assess(world, top, rebalance=False)[0].target.warnings
    failed_over, at_risk = warnings
    assert (at_risk.code, at_risk.node, at_risk.peer) == ("majority-at-risk", "f", "e")
    assert at_risk.hint == "run 'clusterboot up TOPOLOGY --rebalance' to spread the primaries out again"
    assert routine_summary([failed_over]) == "1 failover, no action needed [failed-over]"
    assert routine_summary(warnings) == ""


REPLICA_OF = {replica: {"replica_of": primary} for primary, replica in ("ab", "cd", "ef")}
SLOTS = {"a": {"slots": "0-5460"}, "c": {"slots": "5461-10922"}, "e": {"slots": "10923-16383"}}


@pytest.mark.parametrize(
    ("keys", "top_keys", "pins"),
    [
        ({"d": R, "f": R}, "replicas: 1", "f"),  # host 3 was taken out
        ({"a": P, "e": P}, "replicas: 1", "e"),
        ({"b": R, "d": R, "f": R}, "", "e and f"),
        (REPLICA_OF, "replicas: 1", "e and f"),
        (REPLICA_OF, "", "e and f"),
        (REPLICA_OF | SLOTS, "", "e and f"),
        (SLOTS, "replicas: 1", "e"),
        (NAMED | {"d": NAMED["d"] | R, "f": NAMED["f"] | R}, "", "f"),
    ],
)
def test_pins_that_keep_the_risk_are_named_and_removing_them_ends_it(keys, top_keys, pins):
    world = on_hosts(CROWDED)
    top = loaded(world, keys, top_keys)
    for rebalance in (True, False):
        adopted, _ = assess(world, top, rebalance=rebalance)
        [at_risk] = [problem for problem in adopted.target.warnings if problem.code == "majority-at-risk"]
        assert at_risk.message.startswith(ON_HOST_1)
        assert at_risk.hint.startswith(
            f"unless you are taking a host out, remove the pinned roles of {pins} "
        )
    edited = {name: dict(keys.get(name, {})) for name in world.servers}
    for name in pins.split(" and "):
        edited[name].pop("role", None)
        edited[name].pop("replica_of", None)
    for line in at_risk.extra_lines:
        shard, *names = re.fullmatch(r"'shard: (\w+)' to (\S+) and (\S+)", line).groups()
        for name in names:
            edited[name]["shard"] = shard
    unpinned = loaded(world, edited, top_keys)
    assert live(world, unpinned) == [Failover("f", "e", spreads=True)]
    assert faults_among(assess(world, unpinned, rebalance=False)[0].target.warnings) == []


def test_nodes_on_this_machine_share_no_host():
    world = on_hosts(CROWDED)
    for server in world.servers.values():
        server.ip = server.ip.replace("10.", "127.")
    assert outcome(world, file(world, world.servers)) == ("", "")


def test_a_barred_replica_does_not_take_over():
    world = on_hosts(CROWDED)
    top = file(world, world.servers)._replace(barred=frozenset("f"))
    assert outcome(world, top) == (ON_HOST_1, "b>a d>c")


@pytest.mark.parametrize(
    "info",
    [{"redis_version": "8.6.0"}, {"maxmemory": "1000000", "used_memory": "900000"}],
    ids=["its primary could not replicate it", "it would have to evict keys"],
)
def test_an_unfit_replica_does_not_take_over(info):
    world = on_hosts(CROWDED)
    world["e"].info = {"used_memory": "9000000"}
    world["f"].info = info
    assert outcome(world, file(world, world.servers)) == (ON_HOST_1, "b>a d>c")


@pytest.mark.parametrize("rebalance", [False, True])
def test_the_warning_stays_if_only_unfit_replicas_could_end_the_risk(rebalance):
    world = on_hosts(CROWDED)
    top = file(world, world.servers)._replace(barred=frozenset("bf"))
    adopted, _ = assess(world, top, rebalance=rebalance)
    [at_risk] = [problem for problem in adopted.target.warnings if problem.code == "majority-at-risk"]
    assert adopted.stages == ()
    assert at_risk.hint == (
        "to let f take over, check cluster-replica-no-failover, maxmemory and masterauth in its shard. "
        "Then run 'clusterboot up TOPOLOGY --rebalance'"
    )


@pytest.mark.parametrize(("keys", "spreads"), [({}, True), ({"f": P}, False)])
def test_only_a_failover_that_the_file_asks_for_is_drift(keys, spreads):
    world = on_hosts(CROWDED)
    adopted, _ = assess(world, file(world, world.servers, **keys))
    [stage] = adopted.stages
    assert stage == (Failover("f", "e", spreads=spreads),)
    assert Plan(stage, groups=1).without_spreading == Plan(() if spreads else stage, groups=1)


@pytest.mark.parametrize("named", [False, True])
def test_a_new_host_takes_over_from_the_host_that_it_replaces(named):
    world = on_hosts("a1b2 c2d3 e3f1", new="x4y4")
    keys = {**NAMED, "x": NAMED["b"], "y": NAMED["c"]} if named else {}
    top = file(world, "afxyde", leave="b c", **keys)
    adopted, joining = assess(world, top)
    [failover] = [step for step in chain(*adopted.stages) if isinstance(step, Failover)]
    assert (world[failover.node].ip, failover.peer) == ("10.0.0.4", "c")
    assert Replicate(failover.node, "c") in joining
    steps = live(world, top)
    assert steps[0] == failover
    assert kinds(steps[1:]) == ["forget", "reset"]


def test_the_primaries_are_spread_only_once_the_shards_are_final():
    world = on_hosts("a1b2 c1d3 e2f3 g3h2")
    steps = live(world, file(world, "abcdef", leave="g h"))
    assert kinds(steps)[:2] == ["slots-move", "failover"]
    assert len({world[name].ip for name in owners(world)}) == 3


@pytest.mark.parametrize("failed_over", ["g", "ce", "ac"])
def test_a_host_with_only_replicas_retires_after_the_advised_edit(failed_over):
    world = on_hosts("a1b2 c2d3 e3f4 g4h1")
    for name in failed_over:
        world.do(Failover(chr(ord(name) + 1), name))
    for host in range(1, 5):
        on_host = [name for name, server in world.servers.items() if server.ip == f"10.0.0.{host}"]
        top = file(world, sorted(set(world.servers) - set(on_host)), leave=" ".join(on_host))
        refusals = assess(world, top)[0].refusals
        if not any(world[name].slots for name in on_host):
            assert refusals[0].hint.startswith("set 'primaries: 3' in the topology")
            live(world, top._replace(primaries=3))
            assert len(owners(world)) == 3
            return
    pytest.fail("every host has a primary")


@examples(400)
@given(st.lists(st.text("12345", min_size=1, max_size=3), min_size=3, max_size=7), st.randoms())
# The second host needs the place that the first would take.
@example(["14", "123", "24", "21"], random.Random(0))
def test_no_choice_needs_fewer_failovers(hosts_by_shard, dice):
    shards = [
        [Node(f"{number}-{index}", host, 1) for index, host in enumerate(hosts)]
        for number, hosts in enumerate(hosts_by_shard)
    ]
    current = {shard[0].name: shard[0] for shard in shards}

    def cost(nodes):
        is_safe = 2 * max(Counter(node.host for node in nodes).values()) < len(shards)
        return sum(node.name not in current for node in nodes) if is_safe else None

    costs = {cost(nodes) for nodes in product(*shards)} - {None}
    hosts = {node.name: node.host for node in chain(*shards)}
    preferred = {dice.choice(shard).name for shard in shards}
    choice = fewest_failovers(current, dict(zip(current, shards, strict=True)), hosts, preferred)
    assert (choice and cost(choice.values())) == min(costs, default=None)
