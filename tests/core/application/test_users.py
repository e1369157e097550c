"""Which differences between users count, and when they stop a handover."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from clusterboot.core.acceptance import Acceptance
from clusterboot.core.application.acl_list import parse_users
from clusterboot.core.application.users import active_users, user_warnings
from clusterboot.core.plan.steps import Failover, MoveSlots
from clusterboot.errors import NodeFailed, Refused
from clusterboot.resize.handover import check_users, index_warnings
from clusterboot.resize.rebalance.new_owners import check_new_owners
from clusterboot.topology import Auth
from clusterboot.wire.replies import Rejected
from tests.core.application.clusters import SIX, configured, messages, six
from tests.models.world import node, slots, topology

DEFAULT, APP = "user default on nopass ~* +@all", "user app on #a1 #b2 ~x ~y -@all +@read +set -keys"
WRITING = "id=1 idle=0 flags=N cmd=set user=app"
MOVE = MoveSlots("a", "b", slots("0"))
OWN_LOGIN = topology("a", node("b", auth=Auth("app")), *"cdef")


def compare(top=SIX, views=None, **lines):
    users = {name: parse_users([*filter(None, (DEFAULT, lines.get(name, APP)))]) for name in top.names}
    return messages(user_warnings(top, views or six(), users))


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("", "lacks"),
        (APP.replace(" on ", " off "), "has disabled"),
        (APP.replace(" #b2", ""), "has a different password for"),
        (APP.replace("#a1 #b2", "nopass"), "requires no password for"),
    ],
)
def test_the_odd_node_is_named(line, words):
    unlike = "unlike b and 4 other nodes, so logins may work on only some nodes."
    assert compare(a=line) == [f"a {words} the user app, {unlike}"]


@pytest.mark.parametrize("rules", ["+@read +set", "-keys +@read +set", "+@read +set -keys (~z +get)"])
def test_rules_are_compared_only_within_a_version(rules):
    line = APP.replace("+@read +set -keys", rules)
    assert compare(b=line) == [
        "the ACL rules of the user app on b may differ from those on a and 4 other nodes."
    ]
    assert compare(views=configured(six(), "info", b={"redis_version": "7.2.0"}), b=line) == []


def test_an_order_without_effect_is_no_difference():
    assert compare(b="user app on sanitize-payload #b2 #a1 ~y ~x -@all +set +@read -keys") == []


def test_declared_logins_and_retiring_nodes_may_differ():
    assert compare(OWN_LOGIN, b="user app on #c3") == []
    assert len(compare(OWN_LOGIN, c="")) == 1
    assert compare(SIX._replace(leaving=frozenset("f")), f="") == []


def test_new_nodes_are_blamed_even_after_they_have_taken_over():
    views = six("d:0-5460 e:5461-10922 f:10923-16383 a>d b>e c>f")
    on_new_nodes = dict.fromkeys("def", APP.replace(" #b2", ""))
    [message] = compare(SIX._replace(leaving=frozenset("abc")), views, **on_new_nodes)
    assert message.startswith("d, e and f have a different password")


def test_a_traceback_shows_no_hash():
    assert "a1" not in repr(parse_users([APP]))


@pytest.mark.parametrize(
    ("client", "active"),
    [
        ("idle=200 flags=N cmd=get", True),
        ("idle=0 flags=N cmd=JSON.GET", True),
        ("idle=900 flags=b cmd=blpop", True),
        ("idle=900 flags=P cmd=ping", True),
        ("idle=900 flags=N cmd=get", False),
        ("idle=0 flags=N cmd=config|get", False),
        ("idle=0 flags=N cmd=NULL", False),
        ("idle=0 flags=M cmd=set", False),
    ],
)
def test_only_data_commands_make_a_user_active(client, active):
    assert active_users(f"id=1 name=user=x {client} user=app\n") == ({"app"} if active else set())


def fleet(user_on_others, *clients):
    """Only node a has the usual user, and has clients. Each CLIENT LIST gets the next of `clients`."""
    samples = iter(clients)

    async def ask(name, command):
        if command == ("CLIENT", "LIST"):
            return [next(samples, "") if name == "a" else ""]
        return [[DEFAULT, APP if name == "a" else user_on_others]]

    return SimpleNamespace(ask=ask)


@pytest.mark.parametrize("step", [MOVE, Failover("d", "a"), MOVE._replace(node="d")])
@pytest.mark.parametrize(
    "line", ["user other", "user app off #a1", "user app on #c3 +get", "user app on #a1"]
)
async def test_a_handover_that_locks_clients_out_is_refused(step, line):
    for acted, error in ((False, Refused), (True, NodeFailed)):
        with pytest.raises(error, match="the user app, which clients are using on a"):
            await check_users(
                fleet(line, "", "", WRITING), SIX, six(), [step], list, Acceptance(), acted=acted
            )


@pytest.mark.parametrize(
    ("top", "line", "clients", "notes"),
    [
        (SIX, "user app on #b2 +get", WRITING, []),
        (SIX, "user app on nopass +get", WRITING, []),
        (SIX, "user other", WRITING.replace("set", "info"), []),
        (OWN_LOGIN, "user other", WRITING, []),
        (SIX, "user other", Rejected("NOPERM", "ops", "CLIENT LIST"), ["not-compared"]),
    ],
)
async def test_other_handovers_go_ahead(top, line, clients, notes):
    warnings = []
    await check_users(fleet(line, clients), top, six(), [MOVE], warnings.extend, Acceptance(), acted=False)
    assert [problem.code for problem in warnings] == notes


async def test_a_new_primary_needs_the_user_that_its_replicas_log_in_as():
    views = configured(six(), a={"masteruser": "app"})
    await check_users(fleet("user other"), SIX, views, [MOVE], list, Acceptance(), acted=False)
    acceptance = Acceptance(frozenset(["user-missing"]))
    with pytest.raises(Refused, match="the user app, which replicas are using on a"):
        await check_users(
            fleet("user other"), SIX, views, [Failover("d", "a")], list, acceptance, acted=False
        )


@pytest.mark.parametrize("step", [MOVE, Failover("d", "a")])
async def test_locking_clients_out_can_be_accepted(step):
    acceptance = Acceptance(frozenset(["user-missing"]))
    await check_users(fleet("user other", WRITING), SIX, six(), [step], list, acceptance, acted=False)
    assert [problem.advice for problem in acceptance.warnings] == [
        "you have accepted that clients are locked out"
    ]


async def test_a_run_with_take_over_is_refused_only_to_spread_the_primaries():
    run = SimpleNamespace(fleet=fleet("user other", *[WRITING] * 3), topology=SIX, warn=list)
    run.acceptance = Acceptance()
    run.request, run.actor = SimpleNamespace(take_over=("c",)), SimpleNamespace(done=[])
    await check_new_owners(run, [MOVE], six())
    with pytest.raises(Refused):
        await check_new_owners(run, [Failover("d", "a", spreads=True)], six())
    run.request.take_over = ()
    with pytest.raises(Refused):
        await check_new_owners(run, [MOVE], six())


@pytest.mark.parametrize(
    ("on_target", "expected"),
    [
        (["teas", "cups"], []),
        (["cups"], ["b lacks the search index teas, so searches may miss the keys that move to it."]),
        (
            Rejected("NOPERM", "ops", "FT._LIST"),
            ["could not compare search indexes, because b rejects FT._LIST."],
        ),
    ],
)
async def test_a_target_needs_the_search_indexes_of_its_source(on_target, expected):
    async def ask(name, command):
        return [{("FT._LIST",): on_target if name == "b" else ["cups", "teas"]}[command]]

    views = configured(six(), "info", ab={"module": "module:name=search,ver=81000,api=1"})
    assert messages(await index_warnings(SimpleNamespace(ask=ask), views, [MOVE])) == expected
