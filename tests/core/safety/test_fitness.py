"""Which nodes are unfit to take another node's keys."""

from __future__ import annotations

from dataclasses import replace

import pytest

from clusterboot.core.application.acl_list import parse_users
from clusterboot.core.plan.steps import Detach, Failover, MoveSlots, Replicate
from clusterboot.core.safety.fitness import Setup, Transfer, transfer_refusals, transfers, weakened_problems
from clusterboot.topology import Auth
from tests.core.application.clusters import SIX, messages, six
from tests.models.world import node, slots, topology

OPEN, CLOSED, OFF = (f"user default {login} ~* +@all" for login in ("on nopass", "on #a1", "off nopass"))
PING_ONLY = "user default on nopass ~* -@all +ping"
MB = 2**20
MOVE = MoveSlots("a", "b", slots("0"))
AOF = {"appendonly": "yes", "save": ""}
RDB = {"appendonly": "no", "save": "900 1"}
NEITHER = {"appendonly": "no", "save": ""}


def setup(name, *users, used=50, limit=0, aof="0", **fields):
    view = six()[name]
    info = {**view.info, "used_memory": str(used * MB), "maxmemory": str(limit * MB), "aof_enabled": aof}
    return Setup(replace(view, info=info), {}, parse_users(users))._replace(**fields)


def refusals(source, target, top=SIX, *, is_failover=False):
    planned = [Transfer("a", "d", is_failover)]
    return transfer_refusals(planned, {"a": source, "d": target}, top)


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
    text += "so as a primary it would evict keys or reject writes."
    assert messages(refusals(primary, replica, is_failover=True)) == [text] * is_refused
    assert refusals(primary, replica) == []


def weakened(before, after):
    return weakened_problems(after, [before], setup("a", limit=100).view, SIX)


@pytest.mark.parametrize(
    ("before", "after", "loss", "repair", "accept"),
    [
        (AOF, RDB, "AOF (appendonly)", "appendonly yes", ["appendonly no"]),
        (
            {**RDB, "appendonly": "yes"},
            NEITHER,
            "AOF (appendonly)",
            "appendonly yes",
            ["appendonly no", 'save ""'],
        ),
        (RDB, NEITHER, "save points (save)", 'save "900 1"', ['save ""']),
    ],
)
def test_a_restart_must_not_drop_persistence(before, after, loss, repair, accept):
    [problem] = weakened(setup("d", settings=before), setup("d", settings=after))
    assert problem.message == f"since its restart, d has no {loss}."
    on_all_nodes = " && ".join(f"clusterboot call TOPOLOGY -- CONFIG SET {value}" for value in accept)
    assert problem.hint == (
        f"run 'clusterboot call TOPOLOGY --node d -- CONFIG SET {repair}', and only then add that to the "
        f"config files. If the change is intended, run '{on_all_nodes}' instead"
    )
    assert problem.commands == ()
    assert weakened(setup("d", settings=after), setup("d", settings=before)) == []


def test_without_config_only_a_lost_aof_is_known():
    assert weakened(setup("d", aof="1"), setup("d", aof="0"))
    assert not weakened(setup("d", settings=RDB), setup("d"))


def test_a_restart_must_not_open_a_user():
    [problem] = weakened(setup("d", CLOSED), setup("d", OPEN))
    assert problem.message == "since its restart, d lets anybody get at keys as the user default."
    assert "SETUSER" not in problem.hint, "it would open the rules that the other nodes still have"


def test_a_replica_that_was_always_small_is_not_weakened():
    assert weakened(setup("d", limit=100), setup("d", limit=40))
    assert not weakened(setup("d", limit=40), setup("d", limit=40))
    assert not weakened(setup("d", limit=100), setup("d", limit=60))
