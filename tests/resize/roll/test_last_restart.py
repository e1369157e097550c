"""A rerun of `roll` tells a node that an earlier run has weakened from one that differs on purpose."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace

import pytest

from clusterboot.core.acceptance import Acceptance
from clusterboot.core.nodes.views import Views
from clusterboot.resize.roll.last_restart import last_restarted
from clusterboot.resize.roll.restart_log import RestartLog
from tests.core.application.clusters import SHARDS, SIX, configured, six

ONE_SHARD = "a:0-16383 b>a c>a d>a e>a f>a"
EXTRA_REPLICA = "a:0-8191 b:8192-16383 c>a d>a e>b f>a"
SINGLES, THREE_HOSTS, TWO_HOSTS = "a b c d e f", "ae bf cd", "abc def"


def after_restarts(restarted, roles=SHARDS, pause=5):
    """The nodes in `restarted` have restarted in that order. The others have run since they joined."""
    views = {}
    for name, view in six(roles).items():
        uptime = 100 - pause * restarted.index(name) if name in restarted else 1000
        meets = {} if name in restarted else {"cluster_stats_messages_meet_received": "1"}
        views[name] = replace(view, info={**view.info, "uptime_in_seconds": str(uptime)}, cluster=meets)
    return Views(views)


async def blamed(
    restarted,
    without_aof,
    groups=SINGLES,
    roles=SHARDS,
    *,
    resumed=True,
    pause=5,
    small="",
    opened="",
    barred="",
):
    async def ask(name, command):
        if command == ("ACL", "LIST"):
            return [[f"user default on {'nopass' if name in opened else '#a1'} ~* +@all"]]
        return [["appendonly", "no" if name in without_aof else "yes", "save", ""]]

    views = after_restarts(restarted, roles, pause)
    views = configured(views, "info", abcdef={"used_memory": "50"}, **{small: {"maxmemory": "40"}})
    views = configured(views, **{barred: {"cluster-replica-no-failover": "yes"}})
    suspects = last_restarted(views, map(tuple, groups.split()), finished=())
    log = RestartLog(SimpleNamespace(ask=ask), SIX, lambda event: None, Acceptance())
    problems = await log.weakened_earlier(suspects, views, skipped=restarted if resumed else ())
    return "".join(problem.node for problem in problems)


@pytest.mark.parametrize("resumed", [True, False])
@pytest.mark.parametrize(
    ("restarted", "without_aof", "groups", "expected"),
    [
        ("d", "d", SINGLES, "d"),
        ("daebfc", "c", SINGLES, "c"),
        ("dc", "cd", THREE_HOSTS, "cd"),
        ("da", "adef", SINGLES, "a"),  # only the primaries had an AOF, and this shard has lost its only one
        ("d", "abcdef", SINGLES, ""),  # the change was made on all nodes
        ("", "d", SINGLES, ""),  # it has never restarted
        ("da", "d", SINGLES, ""),  # an earlier run got past it, so it has always differed
    ],
)
async def test_the_last_restart_is_compared_with_the_other_shards(
    restarted, without_aof, groups, expected, resumed
):
    assert await blamed(restarted, without_aof, groups, resumed=resumed) == expected


@pytest.mark.parametrize("without_aof", ["abc", "def"])
@pytest.mark.parametrize(
    ("order", "groups"), [("daebfc", SINGLES), ("defabc", SINGLES), ("aebfcd", THREE_HOSTS)]
)
async def test_an_aof_on_one_node_of_each_shard_never_stops_a_rerun(without_aof, order, groups):
    for count in range(len(order) + 1):
        for pause in (0, 5):
            assert await blamed(order[:count], without_aof, groups, pause=pause) == ""


@pytest.mark.parametrize("pause", [-1, 0, 1])
async def test_restarts_within_a_second_may_have_happened_in_any_order(pause):
    assert await blamed("ed", "d", pause=pause) == "d"


@pytest.mark.parametrize(
    ("restarted", "groups", "roles"), [("d", SINGLES, ONE_SHARD), ("def", TWO_HOSTS, SHARDS)]
)
async def test_without_another_shard_only_a_resumed_run_assumes_a_loss(restarted, groups, roles):
    assert await blamed(restarted, restarted, groups, roles) == restarted
    assert await blamed(restarted, restarted, groups, roles, resumed=False) == ""


@pytest.mark.parametrize(("lacking", "expected"), [("d", ""), ("cd", ""), ("cdf", "d"), ("cdef", "")])
async def test_an_extra_replica_may_differ_while_its_shard_is_as_good_as_the_others(lacking, expected):
    assert await blamed("d", lacking, roles=EXTRA_REPLICA) == expected


@pytest.mark.parametrize("roles", [SHARDS, EXTRA_REPLICA, ONE_SHARD])
async def test_a_lost_password_is_suspected_in_any_shard(roles):
    assert await blamed("d", "", roles=roles, opened="d") == "d"


@pytest.mark.parametrize("roles", [SHARDS, EXTRA_REPLICA, ONE_SHARD])
async def test_a_smaller_maxmemory_is_suspected_unless_the_replica_is_barred(roles):
    assert await blamed("d", "", roles=roles, small="d") == "d"
    assert await blamed("d", "", roles=roles, small="d", barred="d") == ""


def test_a_node_that_has_rejoined_with_a_new_id_counts_if_it_is_known_to_be_done():
    views = after_restarts("")
    assert last_restarted(views, [("d",)], finished=()) == []
    assert last_restarted(views, [("d",)], finished="d") == [("d",)]
