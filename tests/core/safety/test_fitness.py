"""Which nodes are unfit to take another node's keys."""

from __future__ import annotations

from dataclasses import replace

import pytest

from clusterboot.core.application.acl_list import parse_users
from clusterboot.core.plan.steps import Detach, Failover, MoveSlots, Replicate
from clusterboot.core.safety.fitness import NodeSetup, Transfer, transfer_risks, transfers
from clusterboot.topology import Auth
from tests.core.application.clusters import SIX, messages, six
from tests.models.world import node, slots, topology

OPEN, CLOSED, OFF = (f"user default {login} ~* +@all" for login in ("on nopass", "on #a1", "off nopass"))
PING_ONLY = "user default on nopass ~* -@all +ping"
MB = 2**20
MOVE = MoveSlots("a", "b", slots("0"))


def setup(name, *users, used=50, limit=0, aof="0", policy="noeviction", expires=0, expiring=0, **fields):
    """A node with 10,000 keys. `used`, `limit` and `expiring` are in MB."""
    view = six()[name]
    info = {**view.info, "used_memory": str(used * MB), "maxmemory": str(limit * MB), "aof_enabled": aof}
    info |= {"maxmemory_policy": policy, "db0": f"keys=10000,expires={expires}"}
    view = replace(view, info=info, databases={0: 10_000}, expiring_bytes=expiring * MB)
    return NodeSetup(view, {}, parse_users(users))._replace(**fields)


def with_config(node, **config):
    return node._replace(view=replace(node.view, config=config))


def risks(source, target, top=SIX, *, is_failover=False):
    return list(transfer_risks([Transfer("a", "d", is_failover)], {"a": source, "d": target}, top))


def refusals(*nodes, **options):
    return [risk.problem for risk in risks(*nodes, **options)]


@pytest.mark.parametrize(
    ("steps", "expected"),
    [
        ([MOVE], "a>b a>e"),
        ([Replicate("e", "c"), MOVE], "c>e a>b"),
        ([Detach("e", "b", "RESET SOFT"), MOVE], "a>b"),
        ([Failover("e", "b"), MOVE._replace(peer="e")], "b!e a>e a>b"),
        ([Failover("d", "a"), Replicate("a", "d")], "a!d"),
        ([MOVE, MOVE, Replicate("unknown", "a")], "a>b a>e"),
    ],
)
def test_keys_go_to_new_replicas_to_successors_and_to_the_shard_of_a_target(steps, expected):
    found = (f"{source}{'!' if fails else '>'}{target}" for source, target, fails in transfers(steps, six()))
    assert " ".join(found) == expected


@pytest.mark.parametrize(
    ("source", "target", "opened"),
    [
        ([CLOSED], [OPEN], "default"),
        ([OFF], [OPEN], "default"),
        ([OPEN, "user app on #a1"], [OPEN, "user app on nopass ~* +get"], "app"),
        ([CLOSED], [CLOSED, "user reader on nopass %R~* +get"], "reader"),
        ([PING_ONLY], [OPEN], "default"),
        ([CLOSED], [PING_ONLY], None),
        ([CLOSED], [CLOSED, "user probe on nopass +ping"], None),
        ([OPEN], [OPEN, "user reader on nopass ~* +get"], None),
        ([CLOSED], [CLOSED.replace("a1", "b2")], None),
        ([CLOSED], [OFF], None),
        ([OPEN], [CLOSED], None),
        ([OPEN], [OPEN], None),
    ],
)
def test_a_node_is_unfit_if_it_lets_in_a_user_that_the_other_keeps_out(source, target, opened):
    expected = [f"d lets anybody get at keys as the user {opened}, unlike a, so it would expose them."]
    assert messages(refusals(setup("a", *source), setup("d", *target))) == expected * bool(opened)


@pytest.mark.parametrize(
    ("rules", "is_open"),
    [
        ("~* &* +@all", True),
        ("%R~app:* -@all +get", True),
        ("~* -@all +@hash", True),
        ("~* +@all -@dangerous", True),
        ("~* -@all +json.get", True),
        ("-@all +ping (~* -@all +get)", True),
        ("-@all +psync +replconf", True),
        ("-@all +config|set", True),
        ("-@all +acl", True),
        ("-@all +@admin", True),
        ("+@all", True),
        ("+@all -@admin", True),  # FLUSHALL
        ("-@all a-rule-of-the-future", True),
        ("~* &* -@all", False),
        ("~* -@all +ping +info +cluster|slots", False),
        ("~* &* -@all +@connection +@pubsub +subscribe", False),
        ("~* -@all +get -get", False),
        ("~* +@all -@read -@write -@dangerous", False),
        ("-@all +get", False),
        ("+@all -@dangerous", False),
        ("-@all +config -config|set", False),
        ("~* -@all +ping (-@all +get)", False),
    ],
)
def test_a_user_without_a_password_is_open_if_it_can_get_at_keys(rules, is_open):
    line = f"user default on nopass {rules}"
    assert bool(refusals(setup("a", CLOSED), setup("d", line))) == is_open
    assert bool(refusals(setup("a", line), setup("d", OPEN))) != is_open
    assert not refusals(setup("a", line), setup("d", line))


def test_nodes_that_hide_their_users_are_judged_by_the_default_user():
    assert refusals(setup("a"), setup("d", needs_no_login=True))
    assert refusals(setup("a"), setup("d", OPEN))
    assert not refusals(setup("a", needs_no_login=True), setup("d", needs_no_login=True))
    assert not refusals(setup("a"), setup("d", CLOSED, "user reader on nopass ~* +get"))


@pytest.mark.parametrize(
    ("login", "is_refused"),
    [(None, False), (Auth("default", password_env="B"), True), (Auth("ops"), True)],
)
def test_only_a_login_without_a_password_in_the_topology_declares_a_node_open(login, is_refused):
    top = topology(node("a", auth=Auth(password_env="A")), node("d", auth=login))
    assert bool(refusals(setup("a", CLOSED), setup("d", OPEN), top)) == is_refused


@pytest.mark.parametrize(
    ("primary_limit", "limit", "is_refused"),
    [(100, 40, True), (0, 40, True), (100, 60, False), (100, 0, False), (40, 40, False), (30, 40, False)],
)
def test_a_successor_needs_room_for_the_data_or_as_much_as_its_primary(primary_limit, limit, is_refused):
    primary, replica = setup("a", limit=primary_limit), setup("d", used=1, limit=limit)
    text = "d has a maxmemory of 40 MB for 50 MB of data, "
    text += "so as a primary it would reject writes."
    assert messages(refusals(primary, replica, is_failover=True)) == [text] * is_refused
    assert refusals(primary, replica) == []


@pytest.mark.parametrize(
    ("policy", "expires", "expiring", "cost"),
    [
        ("allkeys-lru", 0, 0, "about 2,000 keys would be evicted"),
        ("volatile-lru", 10_000, 0, "about 2,000 keys would be evicted"),
        ("volatile-lru", 1000, 25, "about 400 keys would be evicted"),
        ("volatile-lru", 9000, 10, ""),  # the other keys alone need more
        ("noeviction", 10_000, 50, ""),
    ],
)
def test_too_little_memory_can_be_accepted_only_if_the_node_can_evict_enough(policy, expires, expiring, cost):
    primary = setup("a", limit=100, expires=expires, expiring=expiring)
    [risk] = risks(primary, setup("d", limit=40, policy=policy), is_failover=True)
    assert risk.cost == cost
    assert risk.problem.message.endswith("of data." if cost else "reject writes.")
    [risk] = risks(primary, setup("d", limit=40, policy=policy, missing_keys=5), is_failover=True)
    assert bool(risk.cost) == bool(cost), "evicted keys do not hide that it would reject writes"


@pytest.mark.parametrize(("expiring", "is_refused"), [(50, False), (2, True), (0, True)])
def test_many_keys_with_a_ttl_make_no_cache_if_they_are_small(expiring, is_refused):
    primary = setup("a", used=99, limit=100, policy="volatile-lru", expires=9000, expiring=expiring)
    assert bool(risks(primary, setup("d", limit=96, policy="volatile-lru"), is_failover=True)) == is_refused


@pytest.mark.parametrize(
    ("limit", "policy", "is_refused"),
    [
        (99, "allkeys-lru", False),
        (95, "allkeys-lfu", False),
        (94, "allkeys-lru", True),
        (99, "noeviction", True),
    ],
)
@pytest.mark.parametrize("used", [100, 101])
def test_a_full_cache_may_fail_over_to_a_slightly_smaller_one(used, limit, policy, is_refused):
    replica = setup("d", limit=limit, policy=policy)
    cache = setup("a", used=used, limit=100, policy="allkeys-lru")
    assert bool(risks(cache, replica, is_failover=True)) == is_refused
    assert risks(setup("a", used=used, limit=100), replica, is_failover=True), "that one has evicted no key"


@pytest.mark.parametrize(
    ("masterauth", "masteruser", "is_failover", "can_be_accepted"),
    [("set", "", True, False), ("set", "ops", True, True), ("", "", True, True), ("set", "", False, True)],
)
def test_an_open_default_user_would_reject_the_password_of_the_former_primary(
    masterauth, masteruser, is_failover, can_be_accepted
):
    source = with_config(setup("a", CLOSED), masterauth=masterauth, masteruser=masteruser)
    [risk] = risks(source, setup("d", OPEN), is_failover=is_failover)
    assert bool(risk.cost) == can_be_accepted
    [risk] = risks(with_config(source), setup("d", OPEN), is_failover=is_failover)
    assert bool(risk.cost) != is_failover, "it rejects CONFIG"
