"""What is asked of the nodes before one gets another's keys. The nodes are scripted."""

from __future__ import annotations

import pytest

from clusterboot.core.acceptance import Acceptance
from clusterboot.core.application.replication_logins import CERTIFICATE_LOGIN
from clusterboot.core.nodes.parsing import parse_info
from clusterboot.core.observe.fit_nodes import unfit_node_problems
from clusterboot.core.plan.steps import Failover, Replicate
from clusterboot.topology import Tls
from clusterboot.wire.replies import Rejected
from tests.core.up.model import Fleet, play, topology_of, up
from tests.models.world import Server, World

PAIR = topology_of("ab")
NOAUTH = Rejected("NOAUTH Authentication required.")
WRONGPASS = Rejected("WRONGPASS invalid username-password pair or user is disabled.")
DENIED = Rejected("NOPERM User default has no permissions to run the 'get' command")
OTHER_PROBES = {"DEL": DENIED, "PSYNC": DENIED, "CONFIG SET": Rejected("ERR unknown command 'CONFIG'")}
MOVED = Rejected("MOVED 1 192.0.2.1:6379")


def scripted(replies):
    """Return a and b. `replies` has each node's answers, by the first words of the command."""
    fleet = Fleet("ab")

    def answer(name, command):
        line = " ".join(command)
        return next((reply for start, reply in replies.get(name, {}).items() if line.startswith(start)), None)

    fleet.instead = answer
    return fleet


def codes(fleet):
    views = World(Server("a"), Server("b")).views()
    run = play(
        lambda tell: unfit_node_problems(fleet, PAIR, views, [Replicate("b", "a")], Acceptance(), acted=False)
    )
    return [problem.code for problem in run.ended]


def hidden(reply_to_get, **others):
    return {"ACL LIST": DENIED, **OTHER_PROBES, "GET": reply_to_get, **others}


@pytest.mark.parametrize("dry_run", [False, True])
def test_up_changes_nothing_if_a_new_replica_would_expose_the_keys(dry_run):
    fleet = scripted({"a": {"ACL LIST": ["user default on #a1 ~* +@all"]}})
    assert up(fleet, PAIR, dry_run=dry_run).codes == ["user-open"]
    assert fleet.changes == []


@pytest.mark.parametrize(
    ("reply", "is_open"),
    [
        (NOAUTH, False),
        (DENIED, False),
        (Rejected("NOPERM this user has no permissions to run the 'get' command or its subcommand"), False),
        (Rejected("NOPERM No permissions to access a key"), True),
        (Rejected("NOPERM this user has no permissions to access one of the keys used as arguments"), True),
        (Rejected("CLUSTERDOWN Hash slot not served"), True),
        (MOVED, True),
        ("value", True),
    ],
)
def test_a_node_that_hides_its_users_is_asked_for_a_key(reply, is_open):
    assert codes(scripted({"a": hidden(NOAUTH), "b": hidden(reply)})) == ["user-open"] * is_open
    assert codes(scripted({"a": hidden(reply), "b": hidden(MOVED)})) == ["user-open"] * (not is_open)


@pytest.mark.parametrize("command", ["DEL", "PSYNC"])
def test_a_node_that_denies_reads_may_still_be_open(command):
    target = hidden(DENIED, **{command: Rejected("ERR the arguments are wrong")})
    assert codes(scripted({"a": hidden(NOAUTH), "b": target})) == ["user-open"]


def test_equal_rules_pass_if_only_one_node_hides_them():
    no_key = Rejected("NOPERM No permissions to access a key")
    listed = {"ACL LIST": ["user default on nopass -@all +get"], "GET": no_key, **OTHER_PROBES}
    assert codes(scripted({"a": listed, "b": hidden(no_key)})) == []


@pytest.mark.parametrize(
    ("setting", "logs_in"),
    [([CERTIFICATE_LOGIN, "CN"], True), (DENIED, True), ([CERTIFICATE_LOGIN, "off"], False), ([], False)],
)
def test_the_user_of_a_certificate_is_not_taken_for_the_default_user(setting, logs_in):
    fleet = scripted(
        {"a": hidden(MOVED, AUTH=WRONGPASS, CONFIG=setting), "b": hidden(MOVED, AUTH="OK", CONFIG=setting)}
    )
    fleet.tls = Tls(cert="admin.crt")
    assert codes(fleet) == ["user-open"] * logs_in
    assert any(sent.command[0] == "AUTH" for sent in fleet.sent) == logs_in


def replica_problems(replica, primary=()):
    """Return why b cannot take over from a, which has 1,000 keys. The arguments change their INFO."""
    usual = {"maxmemory_policy": "allkeys-lru", "used_memory": 50, "maxmemory": 100, "master_replid": "same"}
    usual |= {"master_link_status": "up", "master_repl_offset": 90_000, "slave_repl_offset": 90_000}
    infos = {"a": usual | {"db0": "keys=1000", **dict(primary)}, "b": usual | {"db0": "keys=900", **replica}}
    texts = {name: "".join(f"{key}:{info[key]}\r\n" for key in info) for name, info in infos.items()}
    world = World(*(Server(name, keys=1000, info=parse_info(text)[0]) for name, text in texts.items()))
    fleet = scripted({name: {"INFO": text} for name, text in texts.items()})
    steps = [Failover("b", "a")]
    return play(
        lambda tell: unfit_node_problems(fleet, PAIR, world.views(), steps, Acceptance(), acted=False)
    ).ended


@pytest.mark.parametrize("replica", [{}, {"maxmemory": 40}], ids=["its limit was raised", "it is still low"])
def test_a_replica_that_lacks_keys_needs_a_full_sync(replica):
    [problem] = replica_problems(replica)
    assert (problem.code, problem.message) == (
        "too-little-memory",
        "b lacks at least 100 keys of a, probably because it has evicted keys.",
    )
    assert problem.hint.startswith("set 'maxmemory 100' in its config file. For a full sync, stop it, delete")


@pytest.mark.parametrize(
    ("replica", "primary"),
    [
        pytest.param({"db0": "keys=1000", "evicted_keys": 5000}, {}, id="the former primary of a cache"),
        pytest.param({"used_memory": 99}, {"used_memory": 101}, id="a full cache"),
        pytest.param({"slave_repl_offset": 88_000}, {}, id="it lags"),
        pytest.param({"maxmemory": 200}, {"used_memory": 99, "evicted_keys": 7}, id="a cache that grows"),
    ],
)
def test_other_replicas_may_take_over(replica, primary):
    assert replica_problems(replica, primary) == []
