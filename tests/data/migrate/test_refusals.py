"""What forbids a migration, and what stops it."""

from __future__ import annotations

from dataclasses import replace

import pytest

from clusterboot.base.slots import Slots
from clusterboot.core.application.acl_list import parse_users
from clusterboot.core.nodes.views import View, Views
from clusterboot.core.safety.fence import is_fenced
from clusterboot.data.migrate import refusals as migration
from clusterboot.data.migrate.refusals import replica_refusal
from clusterboot.data.migrate.successor import successor_problems
from clusterboot.data.restore.standalone_advice import unsuitable_server_refusal
from clusterboot.data.standalone import as_cluster_node

OWN_FEED = f"{migration.FEED_NAME}-own"
CONFIG = {"min-replicas-to-write": "0", "min-replicas-max-lag": "10"}


def node(databases=None, config=CONFIG, **info):
    info = {"role": "master", "run_id": "1", "redis_version": "7.0.15", **info}
    return as_cluster_node(View("a", "", (), info, config=config, databases=databases or {}))


@pytest.mark.parametrize(
    ("view", "client", "code"),
    [
        (node({0: 5}), {"db": "0"}, None),
        (node(redis_version="6.2.6"), {}, "cannot-fence"),
        (node(config={}), {}, "cannot-fence"),
        (node(config=CONFIG | {"min-replicas-max-lag": "0"}), {}, "cannot-fence"),
        (node({3: 1}), {}, "other-databases"),
        (node(), {"db": "3", "flags": "b"}, "other-databases"),
        (node(), {"db": "3", "flags": "P"}, None),
        (node(), {"db": "3", "flags": "M"}, None),
        (node(), {"name": migration.FEED_NAME}, "cannot-follow"),
        (node(), {"name": f"{migration.FEED_NAME}-other"}, "cannot-follow"),
        (node(), {"name": OWN_FEED}, None),
    ],
)
def test_a_source_that_cannot_be_followed_or_fenced_is_refused(view, client, code):
    refusals = migration.source_refusals([migration.SourceNode(view, [client, client])], OWN_FEED)
    assert [problem.code for problem in refusals] == [code] * bool(code)


def _with_line(**fields):
    return replace(node(), peers=(node().me._replace(**fields),))


@pytest.mark.parametrize(
    ("before", "after", "change"),
    [
        (node(), node(master_replid2="0" * 40), None),
        (node(role="slave"), node(role="slave", run_id="2"), None),
        (node(), node(run_id="2"), "restarted"),
        (node(), node(role="slave"), "failed over"),
        (node(), node(master_replid2="ab"), "failed over"),
        (node(role="slave"), node(), "became a primary"),
        (node(), _with_line(slots=Slots.of([(0, 5)])), "gained or lost slots"),
        (node(), _with_line(migrating=((1, "b"),)), "gained or lost slots"),
    ],
)
def test_any_change_of_a_primary_stops_it(before, after, change):
    problems = migration.role_changes(Views(a=before), Views(a=after), is_source=True)
    expected = [f"in the source, a {change} during the migration."] * bool(change)
    assert [problem.message for problem in problems] == expected


@pytest.mark.parametrize(
    ("source", "target", "discard", "refused"),
    [(0, 0, False, False), (1, 1, False, True), (1, 1, True, False), (0, 1, True, True)],
)
def test_keys_on_the_target_need_discard_and_a_source_that_is_not_empty(source, target, discard, refused):
    assert (
        bool(migration.target_keys_refusal([node({0: source})], [node({0: target})], discard=discard))
        is refused
    )


@pytest.mark.parametrize(
    ("later", "target", "unserved", "differs"),
    [
        (10, "keys=12,expires=2", 0, False),
        (10, "keys=9,expires=0", 0, True),
        (10, "keys=11,expires=0", 0, True),
        (8, "keys=9,expires=0", 0, False),
        (10, "keys=9,expires=0", 1, False),
        (10, "keys=11,expires=0,avg_ttl=0,subexpiry=1", 0, False),
    ],
)
def test_both_sides_must_have_as_many_keys_without_a_ttl(later, target, unserved, differs):
    before = [node(db0="keys=15,expires=5")]
    after = [node(db0=f"keys={later},expires=0")]
    assert bool(migration.count_problem(before, after, [node(db0=target)], unserved)) is differs


def test_the_fence_is_told_from_a_real_quorum():
    values = "2", "1000000", "1000002"
    assert [is_fenced(node(config={"min-replicas-to-write": value})) for value in values] == [
        False,
        True,
        True,
    ]


def test_only_what_is_worse_on_the_target_is_a_warning():
    old = (
        node(aof_enabled="1", config={"notify-keyspace-events": "Ex"}),
        parse_users(["user a on #1", "user b on #1"]),
    )
    new = node(maxmemory="9", maxmemory_policy="allkeys-lru", config={"notify-keyspace-events": ""})
    assert [
        problem.message for problem in successor_problems(old, [(new, parse_users(["user a on #2"]))], "ab")
    ] == [
        "unlike the source, a has no AOF, so a crash loses more writes.",
        "unlike the source, a evicts keys when memory is full.",
        "unlike the source, a sends no keyspace notifications (notify-keyspace-events).",
        "a lacks the user b, which clients are using on the source.",
    ]
    assert not [*successor_problems((node(), {}), [old], "ab")]


def test_a_standalone_target_must_be_a_primary_that_uses_only_database_0():
    assert unsuitable_server_refusal(node()) is None
    assert unsuitable_server_refusal(node(role="slave")).code == "target-not-writable"
    assert migration.shared_target_refusal(node({0: 5})) is None
    assert migration.shared_target_refusal(node({0: 5, 2: 1})).code == "target-has-keys"


def test_the_primary_that_a_replica_names_is_safe_to_paste():
    replica = View("a", "", (), info={"role": "slave", "master_host": "x;$(id)", "master_port": "1"})
    assert replica_refusal(replica).hint == "name its primary, 'x;$(id):1'"
