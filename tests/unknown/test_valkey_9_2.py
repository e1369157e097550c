"""Valkey 9.2 is untested. These replies are written from its docs and valkey#3967, #4425, #2204 and #4506."""

from dataclasses import replace
from unittest.mock import AsyncMock

import pytest

from clusterboot.core.acceptance import Acceptance
from clusterboot.core.application.acl_list import parse_users
from clusterboot.core.application.users import Lockout, locked_out, unverified_users, user_warnings
from clusterboot.core.keys.big_keys import measure_key
from clusterboot.core.nodes.borrowed import NO_FAILOVER, no_boost_reason, original_settings
from clusterboot.core.nodes.leftover_settings import stands_for_election, unmarked_setting_warnings
from clusterboot.core.nodes.views import View
from clusterboot.core.plan.steps import Failover
from clusterboot.errors import Refused
from clusterboot.resize.handover import check_users
from clusterboot.resize.roll.restarts import NodeSetup, loss_warnings, lost_users
from clusterboot.testing.setups import Item, commands_for
from tests.core.control.boosts import new_boost, timeouts
from tests.core.up.model import Fleet
from tests.models.world import topology
from tests.resize.roll.test_restart_order import shards, steps

READER = "role reader ~app:* resetchannels -@all +@read"
EMPTY_READER = "role reader resetchannels -@all"
OTHER_ROLE = "role app resetchannels -@all (~log:* resetchannels -@all +xadd)"
APP = "user app on #13dc resetchannels -@all"
BY_ROLE = f"{APP} role=reader"
DIRECT = "user app on #13dc ~app:* resetchannels -@all +@read"


def users(*lines):
    return parse_users(lines)


def test_a_user_has_the_rights_of_its_roles_and_a_role_is_no_user():
    parsed = users(READER, OTHER_ROLE, f"{APP} (~a) -@all +del) role=reader,app")
    assert list(parsed) == ["app"]
    assert parsed["app"].grants("+~") == {"+@read", "+xadd", "+del", "~app:*", "~log:*", "~a)"}
    assert not parsed["app"].unknown
    assert parsed == users(OTHER_ROLE, READER, f"{APP} role=app,reader (~a) -@all +del)")


def test_an_empty_role_locks_its_users_out():
    intact = users(READER, OTHER_ROLE, BY_ROLE)
    emptied = users(EMPTY_READER, OTHER_ROLE, BY_ROLE)
    assert locked_out(intact, emptied) == {"app": Lockout.NO_COMMANDS}
    views = shards("888888")
    by_node = dict.fromkeys(views, intact)
    assert list(user_warnings(topology(*views), views, by_node)) == []
    [warning] = user_warnings(topology(*views), views, by_node | {"d": emptied})
    assert warning.message.startswith("the ACL rules of the user app on d")


def test_a_restart_that_moves_rights_into_a_role_loses_nothing():
    before = NodeSetup(shards()["d"], {}, users(DIRECT))
    after = before._replace(users=users(READER, BY_ROLE))
    assert lost_users(before, after) == loss_warnings(before, after, []) == {}
    assert unverified_users(before.users, after.users) == []


async def test_a_failover_is_refused_for_an_empty_role_and_gets_a_warning_for_unknown_rules():
    views = shards()
    warnings = []

    async def fail_over_to(*target_lines):
        def reply(name, command, **_):
            if command[0] == "CLIENT":
                return ["id=1 idle=0 flags=N cmd=get user=app "]
            return [[READER, BY_ROLE] if name == "a" else list(target_lines)]

        fleet = AsyncMock(ask=AsyncMock(side_effect=reply))
        failover = Failover(node="d", peer="a")
        await check_users(
            fleet, topology(*views), views, [failover], warnings.extend, Acceptance(), acted=False
        )

    with pytest.raises(Refused, match="d allows no commands for the user app"):
        await fail_over_to(EMPTY_READER, BY_ROLE)
    await fail_over_to("team ops secret", f"{APP} team=ops")
    [warning] = warnings
    assert warning.message.startswith("cannot tell whether the user app can work on d")


def test_a_restarted_test_server_gets_its_roles_before_its_users():
    wanted = {"a": {Item("user", "app"): "on role=reader", Item("role", "reader"): "+@read"}}
    role, user = commands_for("a", wanted, {}, is_primary=False)
    assert role == ("ACL", "SETROLE", "reader", "+@read")
    assert user[-1] == "role=reader"


def fleet_with(no_failover):
    fleet = Fleet("abc")
    fleet.nodes["b"].config = {**fleet.nodes["b"].config, NO_FAILOVER: no_failover}
    return fleet


@pytest.mark.parametrize("value", ["if-empty", "invented"])
async def test_no_timeout_is_lowered_while_elections_may_be_on(value):
    fleet = fleet_with(value)
    boost, views = await new_boost(fleet)
    assert value in no_boost_reason(topology(*views), views, wanted=True, replicas=True)
    await boost.lower(views)
    assert timeouts(fleet, "b") == []
    assert list(unmarked_setting_warnings(views)) == []


async def test_if_empty_is_pinned_and_comes_back_even_after_a_killed_run():
    fleet = fleet_with("if-empty")
    own = dict(fleet.nodes["b"].config)
    boost, _ = await new_boost(fleet)
    await boost.borrow("b", elections=True)
    await boost.borrow("b", sync_delay=True)
    assert fleet.nodes["b"].config[NO_FAILOVER] == "yes"
    assert original_settings(fleet.nodes["b"].config) == own
    await boost.revert()
    assert fleet.nodes["b"].config == own
    assert boost.warnings == []


async def test_an_unknown_value_stays_and_gets_a_warning():
    fleet = fleet_with("invented")
    boost, _ = await new_boost(fleet)
    await boost.borrow("b", elections=True)
    assert fleet.settings == []
    assert [warning.code for warning in boost.warnings] == ["not-held"]


@pytest.mark.parametrize(
    ("value", "offset", "stands"), [("if-empty", 0, False), ("if-empty", 9, True), ("new", 9, False)]
)
def test_nothing_counts_on_an_election_that_may_not_happen(value, offset, stands):
    view = View("a", "", (), info={"slave_repl_offset": str(offset)}, config={NO_FAILOVER: value})
    assert stands_for_election(view) is stands


def test_roll_promotes_the_replica_with_the_lowest_priority():
    views = shards()
    last_resort = replace(views["d"], config={"cluster-replica-priority": "10"})
    assert "e takes over from a" in steps(views.with_views({"d": last_resort}))


async def test_a_path_hash_is_not_assumed_to_copy_as_fast_as_a_string():
    async def seconds(kind):
        fleet = AsyncMock(ask=AsyncMock(return_value=[10**8, kind]))
        return (await measure_key(fleet, "a", 0, "key")).seconds

    assert await seconds("pathhash") > 5 * await seconds("string")
