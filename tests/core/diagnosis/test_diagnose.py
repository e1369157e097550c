"""The problems derived from views and evidence. tests/harness/cases/diagnosis.txt has their full text."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from clusterboot.base.slots import ALL_SLOTS, NO_SLOTS, Slots
from clusterboot.core.diagnosis.bus import BusView, Evidence
from clusterboot.core.diagnosis.diagnose import diagnose
from clusterboot.core.diagnosis.reasons import Findings
from clusterboot.core.diagnosis.replica_buffer import BufferStats
from clusterboot.core.diagnosis.replicas import sync_problems, with_sync_crash_advice
from clusterboot.core.diagnosis.verdict import Judge, NodeHealth, Verdict
from clusterboot.core.diagnosis.wait_times import seconds_to_confirm_any
from clusterboot.core.nodes.views import Views
from clusterboot.core.plan.placement import Place, Placement, place_nodes
from clusterboot.errors import Exit, Problem, Urgency, refusal
from tests.core.diagnosis.broken_meshes import (
    NAMES,
    NO_LINK,
    A,
    B,
    C,
    compare,
    diagnosed,
    missing_all,
    topology,
    views,
    with_own_line,
)
from tests.harness.problem_cases import codes_of

ALONE = {name: missing_all(name, 2) for name in "ab"}
MISSED = {"a": {"b": "handshake"}, "b": missing_all("b", 4), "c": {"b": ""}, "d": {"b": ""}}
HALVES = {"a": dict.fromkeys("cd", "fail?"), "b": dict.fromkeys("cd", "fail?")}
CUT_OFF = {"b": missing_all("b", 4, "fail?"), **{name: {"b": "fail"} for name in "acd"}}
SHAKING = {**ALONE, "a": {"b": "handshake"}}
APART = {"b": {"c": "fail?"}, "c": {"b": "fail?"}}
HALVES |= {"c": dict.fromkeys("ab", "fail?"), "d": dict.fromkeys("ab", "fail?")}


# The number of nodes, how their lists differ, the evidence, and whether a was told to meet b.
GAPS: dict[str, tuple[int, dict[str, dict[str, str]], dict[str, Any], str]] = {
    "all is well": (4, {}, {}, ""),
    "two halves": (4, HALVES, {}, ""),
    "one that is cut off": (4, CUT_OFF, {"ports": {B: "silent"}}, ""),
    "two that nobody reaches": (4, {name: {"c": "fail?", "d": "fail?"} for name in "ab"}, {}, ""),
    "one that is not listed": (2, {"b": missing_all("b", 2)}, {"ports": {A: "refused"}}, ""),
    "one that another was told to meet": (2, ALONE, {}, "ab"),
    "something else answers": (2, SHAKING, {"links": {"a": {B: True}}}, ""),
    "seven that have not met": (7, {name: missing_all(name, 7) for name in NAMES[:7]}, {}, ""),
    "a closed connection": (3, {"a": {"b": "down"}}, {"healed": {("a", "b")}}, ""),
    "TLS on one side": (2, SHAKING, {"tls": {"a": False, "b": True}}, ""),
    "swapped addresses": (4, {"a": {"b": "noaddr"}, "b": {"a": "noaddr"}}, {}, ""),
    "a port that drops packets": (4, MISSED, {"links": NO_LINK, "ports": {B: "silent"}}, "ab"),
    "a port behind a firewall, before Redis 7": (4, MISSED, {"ports": {B: "open"}}, "ab"),
    "two that cannot reach each other": (4, APART, {"ports": {B: "open", C: "open"}}, ""),
    "forgotten by one": (4, {"a": {"b": ""}}, {"ran_forget": {"a"}, "ports": {B: "open"}}, ""),
    "forgotten by two": (4, {name: {"b": ""} for name in "ac"}, {"ran_forget": {"a", "c", "d"}}, ""),
    "forgotten and met again": (4, {}, {"ran_forget": {"c"}, "dropped": {("a", "b"), ("c", "b")}}, ""),
    "forgotten while a handshake goes on": (
        *(4, {"a": {"b": "handshake"}}, {"ran_forget": {"a"}, "links": {"a": {}}}, ""),
    ),
}


@pytest.mark.parametrize("name", GAPS)
def test_missing_connections_with_one_cause_are_one_problem(name: str) -> None:
    count, lists, evidence, met = GAPS[name]
    compare(name, diagnosed(views(count, **lists), Evidence(**evidence), [("a", "b")] if met else []))


def test_two_nodes_that_see_no_other_node_are_both_reported() -> None:
    lists = {"a": {"c": "", "d": ""}, "b": {"c": "", "d": ""}}
    lists |= {name: missing_all(name, 4, "fail") for name in "cd"}
    for (code, message), name in zip(diagnosed(views(4, **lists)), "cd", strict=True):
        assert (code, message.startswith(f"{name} is cut off from all other nodes")) == ("bus-cut-off", True)


def test_a_forgotten_node_with_more_gaps_than_are_examined_is_explained(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("clusterboot.core.diagnosis.bus._MAX_GAPS", 2)
    lists = {"b": missing_all("b", 5, "fail?"), **{name: {"b": ""} for name in "acde"}}
    [(code, message)] = diagnosed(views(5, **lists))
    assert (code, message.startswith("b cannot reach any other node")) == ("bus-outgoing-blocked", True)


def test_of_many_blocked_connections_five_are_reported_and_the_others_counted() -> None:
    # g misses a, h misses b, …: every connection is between two other nodes.
    lists = {teller: {target: "fail?"} for teller, target in zip("ghijkl", "abcdef", strict=True)}
    compare("more than five ways", diagnosed(views(12, **lists)))


@pytest.mark.parametrize("count", [2, 3, 5, 12])
def test_there_are_at_most_six_problems_if_no_node_sees_another(count: int) -> None:
    for state in ("", "handshake", "fail?", "fail", "down"):
        lists = {name: missing_all(name, count, state) for name in NAMES[:count]}
        problems = diagnosed(views(count, **lists))
        assert 1 <= len(problems) <= 6, problems


def test_up_reconnects_nodes_that_were_started_again_at_new_addresses() -> None:
    before = views(3, **{name: missing_all(name, 3, "fail?") for name in "abc"})
    unannounced = {"cluster-announce-ip": "", "cluster-announce-port": "0"}
    after = Views(
        {name: replace(view, ip=f"10.0.1.{view.ip[-1]}", config=unannounced) for name, view in before.items()}
    )
    # The topology still has the old addresses, but only the one that answered counts.
    compare("started again elsewhere", diagnosed(after))
    # If a MEET at the new address has not helped, the old address is the cause.
    problems = diagnosed(after, met=[("a", "b")])
    assert [code for code, _ in problems] == ["announced-unreachable"]
    assert problems[0][1].endswith(" b and c have the same problem.")
    assert (
        "at 10.0.0.1:16379, the address that the other nodes have for it, although clusterboot"
        in problems[0][1]
    )
    announcing = Views(
        {name: replace(view, config={"cluster-announce-ip": before[name].ip}) for name, view in after.items()}
    )
    assert (
        "at 10.0.0.1:16379, the address that it announces, although clusterboot"
        in diagnosed(announcing)[0][1]
    )


def test_a_node_that_has_just_come_back_is_not_reported_as_blocked() -> None:
    """All nodes still flag it as failed but are connected to it, d only since the evidence was collected."""
    nodes = views(4, a={"b": "back"}, c={"b": "back"}, d={"b": "fail"})
    links = {name: {B: True} for name in "acd"}
    compare("one that has just come back", diagnosed(nodes, Evidence(ports={B: "open"}, links=links)))
    # These links are only connection attempts, which servers also report as connected.
    ((code, _),) = diagnosed(nodes, Evidence(links={name: {B: False} for name in "acd"}))
    assert code == "bus-unreachable"


def test_a_node_that_does_not_answer_is_the_only_problem_if_the_others_miss_it() -> None:
    nodes = views(3, a={"b": "fail?"}, c={"b": "fail?"})
    top = topology(3)
    judge = Judge(place_nodes(top), nodes.id_by_name, mesh_only=True)
    refused = Problem("connection-refused", "b cannot be reached.", node="b", exit=Exit.NODE)
    del nodes["b"]
    findings = Findings(judge.verdict(nodes, ["b"]), judge, nodes, (refused,))
    assert diagnose(BusView(top, nodes), findings, Evidence()) == (refused,)


def test_a_handshake_with_a_forgotten_node_is_not_reported_in_addition() -> None:
    """The other nodes meet it and drop it again about once a second."""
    nodes = views(4)
    handshake = nodes["b"].peers[-1]._replace(id="f" * 40, flags=frozenset({"handshake"}))
    nodes["b"] = replace(nodes["b"], peers=(*nodes["b"].peers, handshake))
    assert [code for code, _ in diagnosed(nodes)] == ["handshake"]
    dropped = Evidence(ran_forget={"a"}, dropped={("a", "b")})
    assert [code for code, _ in diagnosed(nodes, dropped)] == ["forgotten"]


@pytest.mark.parametrize("lists", [{"c": {"b": "handshake"}}, {"b": {"c": "down"}}])
def test_a_node_that_briefly_lists_a_forgotten_node_is_not_blocked(lists: dict[str, Any]) -> None:
    nodes, links = views(4, a={"b": ""}, **lists), {"c": {B: False}}
    assert [code for code, _ in diagnosed(nodes, Evidence(ran_forget={"a", "c"}, links=links))] == [
        "forgotten"
    ]
    silent = Evidence(ran_forget={"a", "c"}, links=links, ports={C: "silent"})
    assert "bus-unreachable" in [code for code, _ in diagnosed(nodes, silent)]


@pytest.mark.parametrize(
    ("state", "evidence"),
    [
        (
            "",
            Evidence(ran_forget={"c"}),
        ),  # before 7.2, Redis does not gossip which nodes it was told to forget
        ("", Evidence(ran_forget={"a"}, ports={B: "silent"})),
        ("", Evidence(ran_forget={"a"}, healed={("a", "b")})),
        ("handshake", Evidence(ran_forget={"a"}, links={"a": {B: False}})),
        ("fail?", Evidence(ran_forget={"a"})),
        ("", Evidence()),
    ],
)
def test_a_node_is_not_reported_as_forgotten_if_that_is_unlikely(state: str, evidence: Evidence) -> None:
    [(code, _)] = diagnosed(views(4, a={"b": state}), evidence)
    assert code in ("not-seen", "bus-unreachable")


@pytest.mark.parametrize(
    ("evidence", "code", "words"),
    [
        ({}, "replica-out-of-sync", "Its link to 10.0.0.1:6379 is down"),
        ({"sync_delay": {"a": 5}}, "replica-waits", "a delays each sync by 5 s"),
        (
            {"sync_delay": {"a": 0}},
            "replica-waits",
            "a has not started the sync, which happens while another save is",
        ),
        ({"syncs": {"a": 1}}, "replica-waits", "It is waiting (state=wait_bgsave in INFO replication on a)"),
        (
            {"syncs": {"a": 2}},
            "replica-out-of-sync",
            "Full syncs keep starting over and never finish, most likely because b cannot write",
        ),
        ({"failed_saves": {"a": False}}, "replica-out-of-sync", "a cannot save its data"),
        # Node a refuses another replica.
        ({"denied": {"a": "WRONGPASS"}}, "replica-waits", "It is waiting"),
    ],
)
def test_a_replica_out_of_sync_has_a_cause(evidence: dict[str, Any], code: str, words: str) -> None:
    replicas = {"connected_slaves": "1", "slave0": "ip=10.0.0.2,port=6379,state=wait_bgsave,offset=0,lag=0"}
    with_replication = Evidence(**evidence, replication={"a": replicas} if evidence else {})
    problem = behind(views(2).only("b"), {"master_host": "10.0.0.1", "master_port": "6379"}, with_replication)
    assert (problem.code, problem.node, problem.peer) == (code, "b", "a")
    assert words in problem.message
    assert "--timeout" not in str(problem.hint), "only --wait lets 'status' wait"


def readings(limit: str, syncs: tuple[int, int], closed: tuple[int, int] | None) -> Evidence:
    """Two readings of a: its limit for replicas, its full syncs, and its disconnections at a limit."""
    stats = [{"sync_full": str(number)} for number in syncs]
    for fields, number in zip(stats, closed or (), strict=False):
        fields["client_output_buffer_limit_disconnections"] = str(number)
    setting = limit and f"normal 0 0 0 slave {limit} pubsub 33554432 8388608 60"
    before, after = (BufferStats.parse("a", fields, setting) for fields in stats)
    return Evidence(syncs={"a": after.syncs - before.syncs}, buffers={"a": (before, after)})


SMALL, LARGE = "1048576 0 0", "0 1073741824 60"
EXCEEDED, POSSIBLE = "exceed the client-output-buffer-limit on a", "client-output-buffer-limit on a may be"


@pytest.mark.parametrize(
    ("limit", "syncs", "closed", "words", "larger"),
    [
        pytest.param(SMALL, (5, 6), (4, 5), EXCEEDED, "1024mb", id="counted"),
        pytest.param(LARGE, (5, 6), (4, 5), EXCEEDED, "4096mb", id="a large soft limit"),
        pytest.param("", (5, 6), (4, 5), EXCEEDED, None, id="CONFIG is refused"),
        pytest.param(SMALL, (5, 7), None, POSSIBLE, "1024mb", id="no counter"),
        pytest.param(SMALL, (5, 5), (4, 4), POSSIBLE, "1024mb", id="slow syncs"),
        pytest.param(SMALL, (5, 7), (4, 4), None, None, id="the counter does not grow"),
        pytest.param(SMALL, (5, 5), (0, 0), None, None, id="never counted"),
        pytest.param(SMALL, (0, 1), (4, 5), None, None, id="a subscriber during the first sync"),
        pytest.param("0 0 0", (5, 7), None, None, None, id="no limit"),
    ],
)
def test_the_buffer_for_replicas_is_blamed_only_if_a_counter_proves_it(
    limit: str, syncs: tuple[int, int], closed: tuple[int, int] | None, words: str | None, larger: str | None
) -> None:
    problem = behind(views(2), {"master_sync_in_progress": "1"}, readings(limit, syncs, closed))
    assert (EXCEEDED in problem.message, POSSIBLE in problem.advice) == (words == EXCEEDED, words == POSSIBLE)
    lines = " ".join((problem.advice, *problem.commands))
    command = f"--node a -- CONFIG SET client-output-buffer-limit 'replica {larger} 0 0'"
    assert command in lines if larger else "CONFIG SET" not in lines


def test_a_primary_that_rejects_connections_is_named() -> None:
    problem = behind(views(2), {}, Evidence(rejecting={"a"}))
    assert "a has rejected connections (rejected_connections is rising in INFO stats)" in problem.message
    assert problem.advice.startswith("raise maxclients on a")


@pytest.mark.parametrize(
    ("tls", "dialled", "named"),
    [("yes", "6379", True), ("no", "6380", True), ("yes", "6380", False), ("no", "6379", False)],
)
def test_a_replica_may_dial_the_port_for_the_other_protocol(tls: str, dialled: str, named: bool) -> None:
    nodes = views(2)
    nodes["a"] = replace(nodes["a"], info={"role": "master", "tcp_port": "6379"}, config={"tls-port": "6380"})
    nodes["b"] = replace(nodes["b"], config={"tls-replication": tls})
    problem = behind(nodes, {"valkey_version": "8.1.1", "master_port": dialled}, Evidence())
    assert (f"tls-replication was changed to {tls}" in problem.message) == named


def test_a_replica_that_has_yet_to_hear_of_a_corrected_port_is_not_told_to_restart() -> None:
    nodes = views(2)
    valkey = {"valkey_version": "8.1.1"}
    nodes["a"] = replace(
        nodes["a"], info={"role": "master", "tcp_port": "6379", **valkey}, config={"tls-port": "6380"}
    )
    lines = tuple(line if line.myself else line._replace(port=6380) for line in nodes["b"].peers)
    nodes["b"] = replace(nodes["b"], peers=lines, config={"tls-replication": "no"})
    problem = behind(nodes, {**valkey, "master_port": "6380"}, Evidence())
    assert "no sync is in progress" in problem.message


@pytest.mark.parametrize(
    ("gone", "follows_it", "named"), [(True, False, True), (False, False, False), (True, True, False)]
)
def test_a_lost_owner_of_served_slots_is_forgotten(gone: bool, follows_it: bool, named: bool) -> None:
    """Only b still lists c, the former owner of a's slots."""
    nodes = views(3, a={"c": ""}, b={"c": "fail"})
    lost_id = nodes.pop("c").id
    nodes["a"] = with_own_line(nodes["a"], slots=ALL_SLOTS)
    peers = (peer._replace(slots=ALL_SLOTS) if peer.id == lost_id else peer for peer in nodes["b"].peers)
    primary = lost_id if follows_it else nodes["a"].id
    nodes["b"] = with_own_line(replace(nodes["b"], peers=tuple(peers)), primary_id=primary)
    target = Placement({"a": Place("primary", None, ALL_SLOTS), "b": Place("replica", "a")})
    judge = Judge(target, nodes.id_by_name, gone=frozenset([lost_id] * gone))
    problems = diagnose(BusView(topology(2), nodes), Findings(judge.verdict(nodes), judge, nodes), Evidence())
    commands = [problem.commands for problem in problems if problem.code == "old-slot-owner"]
    assert commands == [(f"clusterboot call TOPOLOGY --node b -- CLUSTER FORGET {lost_id}",)] * named


@pytest.mark.parametrize("config", [{}, {"repl-diskless-sync-delay": "5"}])
def test_a_primary_that_refuses_config_may_hold_its_copies_unseen(config: dict[str, str]) -> None:
    both = views(2)
    both = both.with_views({"a": replace(both["a"], config=config)})
    evidence = Evidence(replication={"a": {"slave0": "ip=10.0.0.2,port=6379,state=wait_bgsave"}})
    problem = behind(both, {"master_host": "10.0.0.1", "master_port": "6379"}, evidence)
    assert ("back up the data directory of b, then stop a" in problem.advice) == (not config)


def test_keys_are_saved_before_a_sync_that_could_not_be_checked() -> None:
    both = views(2)
    both = both.with_views({"b": replace(both["b"], databases={0: 9}, compare_error="NOPERM")})
    evidence = Evidence(replication={"a": {"slave0": "ip=10.0.0.2,port=6379,state=wait_bgsave"}})
    assert behind(both, {}, evidence).advice.startswith("1. the sync may delete keys that only b has")


@pytest.mark.parametrize(("syncs", "passes"), [(1, True), (2, False)])
def test_a_failed_save_may_succeed_next_time_unless_syncs_keep_failing(syncs: int, passes: bool) -> None:
    problem = behind(views(2), {}, Evidence(failed_saves={"a": True}, syncs={"a": syncs}))
    assert "a cannot save its data" in problem.message
    assert problem.transient == passes


WAITING = "b is not in sync with a yet. It is waiting (state=wait_bgsave"


@pytest.mark.parametrize(
    ("lines", "link", "words"),
    [
        (["ip=172.17.0.1,port=6379,state=wait_bgsave"], "down", WAITING),
        (["ip=10.0.0.2,port=16379,state=wait_bgsave"], "down", WAITING),
        (["ip=172.17.0.1,port=6379,state=online"], "down", "Its link to 10.0.0.1:6379 is down"),
        ([], "up", "b has just finished syncing with a"),
    ],
)
def test_a_primary_lists_a_replica_elsewhere_or_not_at_all(lines: list[str], link: str, words: str) -> None:
    of_a = {f"slave{number}": line for number, line in enumerate(lines)}
    evidence = Evidence(replication={"a": of_a, "b": {"master_link_status": link}}, sync_delay={"a": 5})
    problem = behind(views(2), {"master_host": "10.0.0.1", "master_port": "6379"}, evidence)
    assert words in problem.message
    assert (problem.code == "replica-waits") == ("Its link to" not in words)


@pytest.mark.parametrize(
    ("user", "hint"),
    [
        ("", 'clusterboot call TOPOLOGY -- CONFIG SET masterauth "${MASTERAUTH:?set it to the password}"'),
        ("x", "set masterauth and masteruser on b; then rerun the same command"),
    ],
)
def test_the_hint_for_a_replica_with_a_wrong_login_is_the_command_to_run(user: str, hint: str) -> None:
    problem = behind(views(2), {}, Evidence(denied={"a": "WRONGPASS"}, masteruser={"b": user}))
    assert problem.code == "replica-turned-away"
    assert (problem.commands or (problem.hint,))[-1] == hint


def test_a_replica_takes_over_from_a_primary_that_left_the_topology() -> None:
    """The topology lists another node in place of its primary, c."""
    nodes = views(3, b={"c": "fail"})
    primary_id = nodes.pop("c").id
    nodes["b"] = with_own_line(nodes["b"], primary_id=primary_id)
    assert "TAKEOVER" not in str(behind(nodes, {}, Evidence()).hint), "a disk may have the keys"
    nodes["b"] = replace(nodes["b"], databases={0: 1}, shard_keys=1)
    problem = behind(nodes, {}, Evidence())
    assert problem.code == "replica-waits"
    assert problem.message.startswith(
        "b has lost its primary, 10.0.0.3:6379, and should take over once a majority"
    )
    assert "in a little over 15 s" in str(problem.hint)
    # No new node gets its slots.
    problems = diagnose(BusView(topology(2), nodes), lagging(nodes, ALL_SLOTS), Evidence())
    assert codes_of(problems) == ["replica-waits"]


def test_no_command_speeds_up_the_sync_of_a_replica_with_more_keys_than_its_primary() -> None:
    """The primary may have come back empty, and its replica may have the last copy."""
    of_a = {"slave0": "ip=10.0.0.2,port=6379,state=wait_bgsave"}
    evidence = Evidence(replication={"a": of_a}, sync_delay={"a": 5})
    for keys, hurry in ((0, True), (1, False)):
        nodes = views(2)
        nodes["b"] = replace(with_own_line(nodes["b"], primary_id=nodes["a"].id), databases={0: keys})
        assert ("CONFIG SET repl-diskless-sync-delay 0" in (behind(nodes, {}, evidence).hint or "")) == hurry
        # A delay of an hour is intended.
        replica = with_own_line(nodes["b"], flags=frozenset({"myself", "slave"}))
        nodes["b"] = replace(replica, info={"role": "slave", "master_link_status": "down"})
        nodes["a"] = replace(nodes["a"], config={"repl-diskless-sync-delay": "3600"})
        problem = behind(nodes, {}, replace(evidence, sync_delay={"a": 3600}))
        assert bool(problem.commands) == hurry
        assert seconds_to_confirm_any([problem]) == 2


def test_missing_connections_to_a_node_with_a_clone_are_not_reported() -> None:
    """Only the missing connection between c and d is reported besides the clone."""
    nodes = views(4, b={"a": "down"}, c={"a": "fail?", "d": "down"}, d={"a": "down"})
    top = topology(4)
    judge = Judge(place_nodes(top), nodes.id_by_name)
    clone = refusal("same-id", "a and x have the same node ID.", "a", "x", urgency=Urgency.CLONE)
    findings = Findings(judge.verdict(nodes), judge, nodes, (clone,))
    first, *others = diagnose(BusView(top, findings.usable_views), findings, Evidence())
    assert first == clone
    assert [{problem.node, problem.peer} for problem in others] == [{"c", "d"}]


def test_a_replica_out_of_sync_is_not_reported_if_its_primary_cannot_save() -> None:
    nodes = views(2)
    nodes["a"] = replace(with_own_line(nodes["a"], slots=ALL_SLOTS), misconf="MISCONF")
    nodes["b"] = replace(nodes["b"], info={"role": "slave", "master_link_status": "down"})
    for unsaved, codes in (
        ({"a": False}, ["writes-refused"]),
        ({"a": True}, ["writes-refused", "replica-out-of-sync"]),  # the next save may succeed
    ):
        problems = diagnose(BusView(topology(2), nodes), lagging(nodes), Evidence(failed_saves=unsaved))
        assert codes_of(problems) == codes


def lagging(nodes: Views, unserved: Slots = NO_SLOTS) -> Findings:
    """The findings if b is a replica of a that is out of sync, and all nodes are connected."""
    judge = Judge(
        Placement({"a": Place("primary", None, unserved), "b": Place("replica", "a")}), nodes.id_by_name
    )
    health = {name: NodeHealth(in_sync=name == "a") for name in nodes}
    return Findings(Verdict(False, True, health, 2, 2, NO_SLOTS), judge, nodes)


def behind(nodes: Views, info: dict[str, str], evidence: Evidence) -> Problem:
    """The problem of b, a replica of a that is out of sync and has this INFO."""
    nodes["b"] = replace(nodes["b"], info={"role": "slave", "master_link_status": "down", **info})
    (problem,) = sync_problems(lagging(nodes), evidence, ())
    return problem


MODULE = {"module": "module:name=ft,ver=2,api=1"}


@pytest.mark.parametrize(
    ("evidence", "info", "words"),
    [
        ({}, {}, "It lacks the module ft, and it exits whenever a sync includes data from such a module"),
        ({}, {"module": "module:name=ft,ver=1,api=1"}, "It lacks the module ft version 2, and it exits"),
        ({}, MODULE, "Its link to"),
        ({}, {"uptime_in_seconds": "10"}, "Its link to"),
        ({"sync_delay": {"a": 5}}, {"uptime_in_seconds": "10"}, "It lacks the module ft, and it exits"),
        ({"denied": {"a": "WRONGPASS"}}, {}, "a has rejected logins with WRONGPASS"),
        ({"failed_saves": {"a": False}}, {}, "a cannot save its data"),
    ],
)
def test_a_replica_may_lack_a_module(evidence: dict[str, Any], info: dict[str, str], words: str) -> None:
    nodes = views(2)
    nodes["a"] = replace(nodes["a"], info={**nodes["a"].info, **MODULE})
    assert words in behind(nodes, info, Evidence(**evidence)).message


@pytest.mark.parametrize(
    ("code", "flags", "info", "words"),
    [
        ("connection-refused", "master", {}, "because it lacks the module ft."),
        ("connection-refused", "slave", {"master_link_status": "down"}, "because it lacks the module ft."),
        ("connection-refused", "slave", {"master_link_status": "down", **MODULE}, "during its first sync."),
        ("connection-refused", "slave", {"master_link_status": "up"}, "nothing listens."),
        ("connection-refused", "master", MODULE, "nothing listens."),
        ("connect-timeout", "master", {}, "nothing listens."),
    ],
)
def test_a_first_sync_may_stop_a_replica(code: str, flags: str, info: dict[str, str], words: str) -> None:
    nodes = views(2)
    nodes["a"] = replace(nodes["a"], info={**nodes["a"].info, **MODULE})
    me = nodes["b"].me._replace(flags=frozenset({"myself", flags}))
    nodes["b"] = replace(nodes["b"], peers=(me,), info=info)
    problem = Problem(code, "b cannot be reached: nothing listens.", "b", hint="start it", exit=Exit.NODE)
    explained = with_sync_crash_advice(problem, nodes)
    assert explained.message.endswith(words)
    assert (explained == problem) == (words == "nothing listens.")
