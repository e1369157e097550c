"""A monitor can tell an outage from lost redundancy."""

from __future__ import annotations

from dataclasses import replace

import pytest

from clusterboot.core.diagnosis.health import Service, faults_among, health_of, service_of
from clusterboot.core.nodes.views import Views
from clusterboot.core.plan.placement import place_nodes
from clusterboot.core.plan.steps import Failover
from clusterboot.errors import Kind, Lasting, Urgency, node_problem, not_ready, warning
from clusterboot.render import check
from tests.core.goal.live_clusters import add, running
from tests.harness.problem_cases import codes_of
from tests.models.world import node, slots, topology

SERVED = Service("ok", "all slots served")


def service(world, away=(), code="connection-refused", *, seen=False):
    """What clients get while the nodes in `away` fail with `code`. With `seen`, peers reach them."""
    if not seen:
        for server in world.servers.values():
            server.cut = set(away)
    views = world.views([name for name in world.servers if name not in away])
    ids = {name: server.id for name, server in world.servers.items()}
    problems = {name: node_problem(code, "it fails.", name) for name in away}
    return service_of(views, problems, ids, mesh_only=False)


@pytest.mark.parametrize(
    ("away", "code", "seen", "level"),
    [
        ("", "", False, "ok"),
        ("p1-1", "connection-refused", False, "ok"),
        ("p1-1", "wrong-password", True, "ok"),
        ("p1", "connection-refused", False, "critical"),
        ("p1", "connect-timeout", False, "critical"),
        ("p1", "not-answering", True, "critical"),
        ("p1", "loading", True, "critical"),
        ("p1", "busy", True, "critical"),
        ("p1", "connect-timeout", True, "unknown"),
        ("p1", "wrong-password", True, "unknown"),
        ("p1", "max-clients", False, "unknown"),
        ("p1 p2 p3 p1-1 p2-1 p3-1", "connection-refused", False, "unknown"),
    ],
)
def test_only_a_primary_that_cannot_serve_is_an_outage(away, code, seen, level):
    assert service(running(3, 1), away.split(), code, seen=seen).level == level


def test_an_outage_names_its_slots_and_their_owner():
    assert service(running(3, 1), ["p2", "p3-1"]) == Service("critical", "5,462 slots not served", ["p2"])


def test_an_open_slot_is_served_only_if_a_node_claims_it():
    world = running(3, 0)
    world["p1"].slots -= slots("0")
    views = world.views()
    target = views["p2"].me._replace(importing=((0, world["p1"].id),))
    views["p2"] = replace(views["p2"], peers=(target, *views["p2"].peers[1:]))
    serving = Views({name: replace(view, cluster={"cluster_state": "ok"}) for name, view in views.items()})
    assert service_of(serving, {}, serving.id_by_name, mesh_only=False).summary == "1 slot not served"
    assert service_of(serving, {}, serving.id_by_name, slots("0"), mesh_only=False) == SERVED


def test_a_dead_primary_is_no_outage_once_its_replica_has_taken_over():
    world = running(3, 1)
    world.do(Failover("p1-1", "p1"))
    assert service(world, ["p1"]) == SERVED


@pytest.mark.parametrize(
    ("code", "level"), [("wrong-password", "unknown"), ("connection-refused", "critical")]
)
def test_a_new_node_says_nothing_about_members_that_run(code, level):
    world = running(3, 0)
    members = list(world.servers)
    add(world, "new")
    assert service(world, members, code).level == level


@pytest.mark.parametrize(
    ("changes", "summary"),
    [
        ({"info": {"min_slaves_good_slaves": "0"}}, "p1 refuses writes"),
        (
            {"info": {"used_memory": "9", "maxmemory": "8", "maxmemory_policy": "noeviction"}},
            "p1 refuses writes",
        ),
        ({"misconf": "MISCONF"}, "p1 refuses writes"),
        ({"cluster": {"cluster_state": "fail"}}, "5,461 slots not served"),
    ],
)
def test_a_primary_that_answers_can_be_critical(changes, summary):
    views = dict(running(3, 1).views())
    views["p1"] = replace(views["p1"], **changes)
    changed = Views(views)
    assert service_of(changed, {}, changed.id_by_name, mesh_only=False) == Service(
        "critical", summary, ["p1"]
    )


@pytest.mark.parametrize(
    ("reasons", "warnings", "level"),
    [
        ([], [], "ok"),
        ([], [warning("a", "", kind=kind) for kind in (Kind.FAILOVER, Kind.NOTE, Kind.NOT_PERMITTED)], "ok"),
        ([], [warning("a", "")], "warning"),
        ([not_ready("a", "")], [], "warning"),
        ([not_ready("a", "", urgency=Urgency.KEYS_IN_DANGER)], [], "critical"),
        ([not_ready("a", "", urgency=Urgency.CLONE)], [], "critical"),
        ([not_ready("a", "", urgency=Urgency.CLONE, kind=Kind.LISTED_TWICE)], [], "unknown"),
        ([], [warning("a", "", kind=Kind.KEYS_AT_RISK)], "critical"),
        ([], [warning("a", "", kind=Kind.KEYS_UNSERVED)], "critical"),
    ],
)
def test_with_all_slots_served_only_a_risk_to_keys_is_critical(reasons, warnings, level):
    assert health_of(SERVED, reasons, warnings).level == level


def test_the_line_names_the_cause_of_the_outage_and_stays_one_line():
    reasons = [node_problem("x", "b is down.", "b"), node_problem("y", "a said 1|2\x1b.\nits log", "a")]
    health = health_of(Service("critical", "9 slots not served", ["a"]), reasons, [])
    assert check.line(health) == "CRITICAL: 9 slots not served; a said 1/2\\x1b. [y] (and 1 more)"
    assert check.line(health_of(SERVED, [], [])) == "OK: all slots served"


LONG_NAME = "redis-0.redis-headless.a-namespace-with-a-long-name.svc.cluster.local:6379"


@pytest.mark.parametrize(
    ("name", "message", "shown"),
    [
        ("a", f"a is down. It is. {'word ' * 50}end.", "a is down. It is."),
        ("a", f"a is down, {'word, ' * 50}end.", f"a is down, {'word, ' * 21}word..."),
        ("n1", f"n10 is down. {'word ' * 50}n1.", "n1: n10 is down."),
        ("n1", "It is down.", "It is down."),
        (LONG_NAME, f"{'word ' * 50}{LONG_NAME}.", f"{LONG_NAME}: {'word ' * 14}word..."),
        ("a", "a" * 9000, f"{'a' * 145}..."),
    ],
    ids=["sentences", "words", "the node comes last", "it is about no one node", "a long name", "no words"],
)
def test_a_long_line_is_cut_but_keeps_the_node_and_the_code(name, message, shown):
    problems = [node_problem("some-code", message, name)] * 3
    line = check.line(health_of(SERVED, problems, []))
    assert line == f"WARNING: all slots served; {shown} [some-code] (and 2 more)"
    assert len(line) <= (210 if name == LONG_NAME else 200)


@pytest.mark.parametrize(
    ("codes", "ending"),
    [
        ("connection-refused " * 6, ": all 6 refuse connections"),
        ("connect-timeout not-answering", ": 2 do not answer"),
        ("loading wrong-password wrong-password", ": 2 reject the login and 1 is loading data"),
        ("not-redis busy busy", ": all 3 give an error"),
        ("connection-refused", ""),
    ],
)
def test_in_a_total_outage_the_line_says_what_the_nodes_did(codes, ending):
    away = {f"n{number}": node_problem(code, "", f"n{number}") for number, code in enumerate(codes.split())}
    assert service_of(Views(), away, {}, mesh_only=False) == Service(
        "unknown", f"no node can be queried{ending}"
    )


def test_the_line_says_that_a_run_is_active_whatever_else_it_reports():
    running = "a 'roll' or 'up --rebalance' is running"
    down = [node_problem("x", "b is down.", "b")]
    run = warning("r", "it runs.")
    assert check.line(health_of(SERVED, [], [run], run)) == "WARNING: all slots served; it runs. [r]"
    line = check.line(health_of(SERVED, down, [run], run))
    assert line == f"WARNING: all slots served, {running}; b is down. [x] (and 1 more)"
    risk = [not_ready("y", "", urgency=Urgency.KEYS_IN_DANGER)]
    assert health_of(SERVED, risk, [run], run).summary == f"keys at risk, {running}"


def test_a_pending_failover_is_an_outage_but_no_risk_to_keys():
    pending = not_ready("a", "", urgency=Urgency.KEYS_IN_DANGER, lasting=Lasting.TRANSIENT)
    health = health_of(Service("critical", "9 slots not served"), [pending], [])
    assert (health.level, health.summary) == ("critical", "9 slots not served")


@pytest.mark.parametrize(
    ("places", "code", "level"),
    [
        ("h1 h2 h2 h1", "few-primaries", "ok"),
        ("h1 h1 h1 h1 h1 h1", "replica-same-host", "ok"),
        ("h1/z h2/z h3/z h4/z h5/z h6/z", "replica-same-zone", "ok"),
        ("h1 h1 h1 h2 h2 h2", "two-hosts", "ok"),
        ("h1/y h2/y h3/y h4/z h5/z h6/z", "two-zones", "ok"),
        ("h1 h1 h1 h1 h1 h2", "replica-same-host two-hosts", "warning"),
    ],
)
def test_a_shape_that_the_user_chose_is_no_fault_for_the_check_but_is_for_strict(places, code, level):
    nodes = []
    for number, place in enumerate(places.split(), 1):
        host, _, zone = place.partition("/")
        nodes.append(node(f"n{number}", host=host, zone=zone or None))
    warnings = place_nodes(topology(*nodes, replicas=1)).warnings
    assert codes_of(faults_among(warnings)) == code.split()
    assert health_of(SERVED, [], warnings).level == level


@pytest.mark.parametrize("domain", ["zone", "host"])
@pytest.mark.parametrize(
    ("shards", "level"),
    [
        pytest.param("xxy yxy xyx", "ok", id="two sites"),
        pytest.param("xyzx yzxy zxyz", "ok", id="three sites and three replicas"),
        pytest.param("xxy yzx zxy", "ok", id="one site has more nodes than there are shards"),
        pytest.param("xxy yzz zxy", "warning", id="swapping two replicas helps"),
        pytest.param("xxx yxy yxy", "warning", id="a shard is in one site"),
    ],
)
def test_replicas_beside_their_primary_are_no_fault_if_these_nodes_allow_nothing_better(
    domain, shards, level
):
    nodes = []
    for shard, sites in enumerate(shards.split()):
        for index, site in enumerate(sites):
            keys = {"host": f"h{shard}{index}", domain: site, "replica_of": f"n{shard}0" if index else None}
            nodes.append(node(f"n{shard}{index}", **keys))
    warnings = place_nodes(topology(*nodes)).warnings
    two_sites = [] if "z" in shards else [f"two-{domain}s"]
    assert codes_of(warnings) == [f"replica-same-{domain}", *two_sites]
    assert health_of(SERVED, [], warnings).level == level
