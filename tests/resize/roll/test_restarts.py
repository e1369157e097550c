"""What `roll` says about a restart, and which replicas get promoted."""

from __future__ import annotations

from itertools import chain
from types import SimpleNamespace

import pytest

from clusterboot.core.acceptance import Acceptance
from clusterboot.core.application.acl_list import parse_users
from clusterboot.core.goal.adopt import adopt_cluster
from clusterboot.core.nodes import borrowed
from clusterboot.core.plan.steps import Failover, Restart
from clusterboot.core.safety.fitness import NodeSetup
from clusterboot.errors import NodeFailed
from clusterboot.events import Note
from clusterboot.resize.roll.refusals import restart_refusals
from clusterboot.resize.roll.restart_log import RestartLog
from clusterboot.resize.roll.restart_order import SwitchBack, barred_warnings, plan_restarts
from clusterboot.resize.roll.restarts import describe_changes, loss_warnings
from tests.core.application.clusters import SIX, configured, messages, six
from tests.models.scripted import DEFAULT_SETTINGS

BARRED = {borrowed.NO_FAILOVER: "yes"}
TWO_SHARDS = "a:0-8191 b:8192-16383 c>a d>a e>b f>b"


def test_each_change_is_named_once_and_without_secrets():
    names = ["slave-priority", "replica-priority", "masterauth", "primaryauth", "ldap.bind", "replicaof"]
    before = NodeSetup(six()["a"], dict.fromkeys(names, "1"), parse_users(["user app on #a1", "user old on"]))
    after = NodeSetup(six()["a"], dict.fromkeys([*names, "new"], ""), parse_users(["user app off #b2 +get"]))
    assert describe_changes(before, after) == [
        *(
            "user app: disabled",
            "user app: passwords changed",
            "user app: rules may differ",
            "user old: gone",
        ),
        *("ldap.bind: changed", "masterauth: changed", 'replica-priority: 1 → ""'),
    ]
    assert describe_changes(before, after._replace(settings={}, users={})) == []


@pytest.mark.parametrize(
    ("now", "losses"),
    [
        ("#a1 ~x &* +get", ["d lost a password of the user app"]),
        ("#a1 #b2 ~x resetchannels +get", ["d lost &* from the rules of the user app"]),
        ("#a1 #b2 #c3 ~* &* +@all", []),
    ],
)
def test_a_lost_password_or_rule_gets_a_warning(now, losses):
    users = (parse_users([f"user app on {rules}"]) for rules in ("#a1 #b2 ~x &* +get", now))
    warnings = loss_warnings(*(NodeSetup(six()["d"], {}, defined) for defined in users), ())
    assert [text.partition(" when")[0] for text in messages(warnings.values())] == losses


async def restart_replicas(in_use_on, report=lambda event: None, acceptance=None, replica_user="default"):
    restarted = set()

    async def ask(name, *commands):
        if commands == (("CLIENT", "LIST"),):
            client = "cmd=get user=app" if name in {*in_use_on} - restarted else ""
            return [f"flags=S cmd=replconf user={replica_user}\n{client}"]
        if commands == (("ACL", "LIST"),):
            return [["user default on nopass", *(() if name in restarted else ["user app on #a1"])]]
        return [["appendfsync", "no" if name in restarted else "always"]]

    log, views = RestartLog(SimpleNamespace(ask=ask), SIX, report, acceptance or Acceptance()), six()
    for name in "de":
        setup = await log.before(views[name])
        restarted.add(name)
        await log.after(setup, views[name])
        await log.check_losses(views)
    return log


@pytest.mark.parametrize("in_use_on", "adc")
async def test_losing_a_user_that_is_in_use_anywhere_stops_the_roll(in_use_on):
    with pytest.raises(NodeFailed, match="since its restart, d lacks the user app, which clients are using"):
        await restart_replicas(in_use_on)


async def test_a_lost_user_can_be_accepted_unless_replicas_log_in_as_it():
    acceptance = Acceptance(frozenset(["user-lost"]))
    await restart_replicas("a", acceptance=acceptance)
    assert ([problem.node for problem in acceptance.warnings], acceptance.lost_users) == (["d", "e"], {"app"})
    with pytest.raises(NodeFailed, match="the user app, which replicas are using") as error:
        await restart_replicas("", acceptance=acceptance, replica_user="app")
    assert "'Change a setting'" in error.value.problems[0].advice


async def test_equal_changes_are_listed_once():
    events = []
    await restart_replicas("", events.append)
    assert [event.text for event in events if isinstance(event, Note)] == [
        "changed on d: user app: gone",
        "changed on d: appendfsync: always → no",
        "e has the same changes as d",
    ]


async def test_other_losses_get_one_warning_each():
    log = await restart_replicas("")
    rest = "when it restarted, and the next nodes probably will too."
    assert messages(log.warnings) == [f"d lost the login of the user app {rest}"]
    assert len(log.changes) == 4


@pytest.mark.parametrize(
    ("settings", "promoted", "warned"),
    [
        ({"c": BARRED}, "d", False),
        ({"d": BARRED}, "c", False),
        ({"cd": BARRED}, "c", True),
        ({"acd": BARRED}, "c", False),
        ({"c": borrowed.lowered_values(DEFAULT_SETTINGS, 15000)}, "c", False),
    ],
)
def test_roll_promotes_a_barred_replica_only_for_lack_of_another(settings, promoted, warned):
    views = configured(six(TWO_SHARDS), **settings)
    steps = plan_restarts(SIX, views, "bef")
    assert Failover(promoted, "a") in steps
    commands = [problem.commands for problem in barred_warnings(steps, views)]
    assert commands == [("clusterboot call TOPOLOGY --node a -- CLUSTER FAILOVER",)] * warned


@pytest.mark.parametrize("change", [{"primaries": 2, "leaving": frozenset("a")}, {"primaries": 3}])
@pytest.mark.parametrize("eligible", "cd")
def test_a_rebalance_promotes_the_replica_that_is_not_barred(change, eligible):
    top = SIX._replace(barred=frozenset("cdef") - {eligible}, **change)
    steps = chain(*adopt_cluster(top, six(TWO_SHARDS), rebalance=True).stages)
    assert [step.node for step in steps if step.kind in ("failover", "detach")] == [eligible]


def test_a_successor_that_persists_spares_the_shard_a_switch_back():
    views = configured(
        six(TWO_SHARDS), c={"cluster-replica-priority": "1"}, d={"cluster-replica-priority": "2"}
    )
    assert plan_restarts(SIX, views, "bcdef") == (Failover("c", "a"), Restart("a"))
    goal = SwitchBack(frozenset("a"), ranks={"c": 2})
    assert plan_restarts(SIX, views, "bcdef", switch_back=goal) == (Failover("d", "a"), Restart("a"))


def test_a_replica_that_still_follows_the_former_primary_counts_for_its_shard():
    views = six("a:0-8191 b:8192-16383 c>a d>c e>b f>b")
    needed = dict.fromkeys("acd", 1)
    assert list(restart_refusals([Restart("c")], views, needed)) == []
    assert list(restart_refusals([Restart("c")], views, dict.fromkeys("acd", 2)))
