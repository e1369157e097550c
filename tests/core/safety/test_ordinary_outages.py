"""A node that is down gets short advice, unless the other nodes show that keys could be in danger."""

from __future__ import annotations

from dataclasses import replace

import pytest

from clusterboot.base.command_lines import REBALANCE, STATUS
from clusterboot.core.nodes.views import Views
from clusterboot.core.safety.absent_nodes import with_start_advice
from clusterboot.core.safety.rescue import urgent_problems
from clusterboot.core.safety.unlisted_nodes import unlisted_refusals
from clusterboot.errors import Kind, node_problem
from tests.core.safety.disasters import HOLD, held, ids, living, shards
from tests.core.safety.test_former_primaries import failed_over
from tests.models.world import fresh, topology

DOWN = node_problem("connection-refused", "it is down.")
PAUSED = node_problem("not-answering", "it does not answer.")
NO_ROUTE = node_problem("unreachable", "it cannot be reached.")
IDS = ids(shards(), "aAbBcC")
CAUTION = "ever held cluster data, read 'clusterboot explain connection-refused' first"


def advise(views, names, why=DOWN, heard=600):
    """The problems of the nodes in `names`. The others last heard from them `heard` s after starting."""
    away = {name: IDS.get(name, f"?{name}") for name in names}
    last_heard = dict.fromkeys(away.values(), heard)
    views = Views({name: replace(view, last_heard=last_heard) for name, view in views.items()})
    return with_start_advice(dict.fromkeys(names, why), away, views)


def forgetting(name, views):
    def without(view):
        return replace(view, peers=tuple(peer for peer in view.peers if peer.id != IDS[name]))

    return Views({other: without(view) for other, view in views.items()})


def before_the_election(keys=9, **info):
    """The views once a has gone silent, but before any node has flagged it."""
    world = shards()
    for server in world.servers.values():
        server.cut = {"a"}
    world["A"].keys = keys
    world["A"].info |= info
    views = living(world).only("AbBcC")
    return views.with_views({"A": replace(views["A"], shard_keys=keys)})


NEW = fresh(topology(*"abc")).views("abc")
ONLY_COPY = forgetting("A", living(shards("aA")))
ORDINARY = {
    "one new server": (NEW, "x", DOWN, f"start x, or fix its address in the topology. If it {CAUTION}"),
    "all servers": (Views(), "xyz", DOWN, "start the servers, or fix their addresses in the topology. If"),
    "a server to add": (living(shards()), "x", DOWN, "start x, or fix its address"),
    "a replacement": (living(shards("A")), "x", DOWN, "start x, or fix its address"),
    "a typo": (living(shards()).only("abBcC"), "x", DOWN, "fix the address of x in the topology: the other"),
    "a wrong bind": (living(shards()).only("abBcC"), "A", DOWN, "check 'bind', the firewall"),
    "a replica": (
        living(shards("A")),
        "A",
        DOWN,
        "1. start A with its data, and skip the remaining steps. If it exits, check",
    ),
    "a replica's host": (living(shards("A")), "A", NO_ROUTE, "1. start A with its data, or repair the"),
    "a host": (living(failed_over("aB")), "aB", NO_ROUTE, "1. start a and B with their data, or repair"),
    "a paused replica": (living(shards("A")), "A", PAUSED, "1. resume A "),
    "a paused primary": (before_the_election(), "a", PAUSED, "1. resume a "),
    "a paused former primary": (living(failed_over()), "a", PAUSED, "1. resume a "),
    "the host of an only copy": (ONLY_COPY, "a", NO_ROUTE, "1. start a with its data, or repair"),
    "a paused only copy": (ONLY_COPY, "a", PAUSED, "1. resume a "),
    "an only copy": (
        ONLY_COPY,
        "a",
        DOWN,
        "1. start a with its data, and skip the remaining steps. Without an AOF",
    ),
    "a primary with an AOF": (
        before_the_election(aof_enabled="1"),
        "a",
        DOWN,
        "do not start any server yet.",
    ),
    "no writes yet": (
        before_the_election(0, slave_repl_offset="0"),
        "a",
        DOWN,
        "do not start any server yet.",
    ),
}


@pytest.mark.parametrize(("views", "names", "why", "first"), ORDINARY.values(), ids=ORDINARY)
def test_the_likely_remedy_comes_first_in_few_words(views, names, why, first) -> None:
    for problem in advise(views, names, why).values():
        assert problem.advice.startswith(first)
        assert len(problem.advice.split()) <= 60
        assert "3600" not in str(problem)
        assert "has the keys" not in problem.message


DANGEROUS = {
    "an unknown server may own the unserved slots": (living(shards("aA")), "x", DOWN, 600),
    "or may be the replica of the only copy": (ONLY_COPY, "ax", DOWN, 600),
    "a replica is waiting for some server": (living(shards(emptied="a")), "x", DOWN, 600),
    "a primary's replica is down too": (living(shards("aA")), "a", DOWN, 600),
    "the primary of a paused replica has restarted": (living(shards("A")), "A", PAUSED, 1),
}


@pytest.mark.parametrize(("views", "names", "why", "heard"), DANGEROUS.values(), ids=DANGEROUS)
def test_syncs_go_on_hold_if_keys_could_be_in_danger(views, names, why, heard) -> None:
    for problem in advise(views, names, why, heard).values():
        assert [command.endswith(HOLD) for command in problem.commands] == [True]


def test_an_empty_replica_from_another_shard_is_not_worth_waiting_for() -> None:
    views = before_the_election(0, master_replid="of b")
    views = views.with_views({"b": replace(views["b"], info={**views["b"].info, "master_replid": "of b"})})
    problem = advise(views, "a")["a"]
    assert "no surviving node has the keys" in problem.message
    assert problem.commands[0].endswith(HOLD)


def test_a_new_server_is_not_taken_for_the_member_that_it_replaces() -> None:
    problems = with_start_advice({"x": DOWN}, {"x": "?x"}, living(shards()).only("abBcC"), has_retire=True)
    assert problems["x"].advice.startswith("start x")


def test_a_recovery_is_not_cut_short() -> None:
    assert "release" not in advise(held(living(shards("A"))), "A")["A"].advice


def test_spawn_is_offered_only_for_servers_that_it_can_start() -> None:
    assert "--spawn" in advise(NEW, "x", DOWN._replace(kind=Kind.SPAWNABLE))["x"].advice
    assert "--spawn" not in advise(NEW, "x")["x"].advice


def test_the_message_says_where_the_keys_of_a_primary_are() -> None:
    assert advise(before_the_election(), "a", PAUSED)["a"].message.endswith("Its replica A has 9 keys.")
    assert advise(ONLY_COPY, "a")["a"].message.endswith("it has no replica to serve its slots 0-5460.")


def test_paused_primaries_are_resumed_rather_than_taken_over() -> None:
    world = shards("ab")
    [problem] = urgent_problems(living(world), ids(world, "ab"), dict.fromkeys("ab", PAUSED))
    assert problem.message.startswith("a and b are not responding.")
    assert problem.advice.startswith("1. resume a and b ")


def test_a_lost_node_is_not_retired_by_a_run_that_would_wait_for_a_held_sync() -> None:
    for views, command in ((living(shards("A")), REBALANCE), (held(living(shards("A"))), STATUS)):
        [problem] = unlisted_refusals(views, (), has_retire=False)
        assert (problem.retire, problem.commands) == ((IDS["A"],), (command,))


DROPPED = node_problem("connect-timeout", "it cannot be reached.", hint="check the firewalls")


def unnoticed(names, config=None, **info):
    """The views right after the hosts in `names` have died. `config` and `info` are those of A."""
    views = living(shards()).only(set("aAbBcC") - set(names))
    replica = views["A"]
    changed = replace(replica, config={**replica.config, **(config or {})}, info={**replica.info, **info})
    return views.with_views({"A": changed})


def test_the_failover_comes_first_if_no_node_has_noticed_that_the_host_of_a_primary_has_died() -> None:
    problems = advise(unnoticed("Ba", {"cluster-node-timeout": "5000"}), "Ba", DROPPED)
    assert list(problems) == ["a", "B"]
    assert problems["a"].hint == (
        "if it is down, its replica A should take over within about 12 s. Do not start any server yet. "
        f"Wait, then run '{STATUS}' again. If nothing changes, "
        "check the address, and check for firewalls that drop packets"
    )
    assert problems["B"] == DROPPED


NO_ELECTION = {
    "no majority": ("ab", unnoticed("ab")),
    "no replica": ("aA", living(shards()).only("bBcC")),
    "a barred replica": ("a", unnoticed("a", {"cluster-replica-no-failover": "yes"})),
    "a replica that has never synced": ("a", unnoticed("a", master_link_down_since_seconds="-1")),
    "a replica with old data": ("a", unnoticed("a", master_link_down_since_seconds="900")),
}


@pytest.mark.parametrize(("names", "views"), NO_ELECTION.values(), ids=NO_ELECTION)
def test_no_failover_is_promised_if_no_replica_can_be_elected(names, views) -> None:
    assert advise(views, names, DROPPED) == dict.fromkeys(names, DROPPED)


@pytest.mark.parametrize("views", [before_the_election(), living(shards("a"))], ids=["cut off", "flagged"])
def test_a_primary_that_may_have_died_unnoticed_does_not_count_as_a_voter(views) -> None:
    views = views.only("ABcC")
    away, away_ids = {"a": DOWN, "b": DROPPED}, {name: IDS[name] for name in "ab"}
    problems = [*urgent_problems(views, away_ids, away), *with_start_advice(away, away_ids, views).values()]
    assert not [problem for problem in problems if "take over" in f"{problem.message} {problem.advice}"]
