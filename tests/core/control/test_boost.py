"""The boost on the model: what is lowered, held, restored and reported, and how it eases off."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any

import pytest

from clusterboot.core.control.boost import Boost
from clusterboot.core.control.grace import GRACE_SECONDS, revert_within_grace, with_revert_problem
from clusterboot.core.control.revert import Configurator
from clusterboot.core.nodes.borrowed import (
    ALLOW_MIGRATION,
    BARRIER,
    DISKLESS_LOAD,
    JOB_LOG,
    NO_FAILOVER,
    NODE_TIMEOUT,
    SLOT_STATS,
    SYNC_DELAY,
    boost_settings,
    decode_mark,
    encode_mark,
    originals_to_pin,
    pinned_values,
)
from clusterboot.core.observe.look import look_at
from clusterboot.core.results import BoostReport
from clusterboot.errors import Exit, Interrupted, Kind, NodeFailed, OutOfTime
from clusterboot.wire.ask import CLUSTER_INFO, finish_tasks, now
from clusterboot.wire.replies import Command, Reply
from tests.core.control.boosts import boosted, new_boost, timeouts
from tests.core.up.model import Fleet, Helper, settings_in
from tests.models.scripted import DEFAULT_SETTINGS, Act

AWAY = [Act("silence")] * 999
BY_HAND = {NO_FAILOVER: "no", NODE_TIMEOUT: "1500"}


def set_by_hand(fleet: Fleet, by_hand: Mapping[str, str]) -> None:
    """Simulate a user who sets these on b just as it is lowered."""

    def lower(name: str, command: Command) -> Reply:
        if name == "b" and command[:2] == ("CONFIG", "SET") and "337" in command:
            fleet.nodes["b"].config |= settings_in(command) | by_hand
            return "OK"
        return None

    fleet.instead = lower


async def test_a_boost_reports_what_it_lowered_and_restored() -> None:
    fleet = Fleet("abc")
    boost, views = await new_boost(fleet)
    assert (await boost.lower(views)) == 0.337
    assert len(fleet.changes) == 3, "all of it in one step"
    assert boost.must_revert
    low = {**boost_settings(3), BARRIER: encode_mark(DEFAULT_SETTINGS)}
    assert boost.report() == BoostReport(used=True, settings=low, nodes=3, restored=0, reason=None)
    assert (await boost.revert()) is True
    assert boost.report() == BoostReport(used=True, settings=low, nodes=3, restored=3, reason=None)
    await boost.revert()
    assert boost.report().restored == 3, "as before"
    assert (fleet.lowered, boost.revert_problem, boost.warnings) == ([], None, [])


async def test_marks_that_differ_are_not_reported_and_loading_with_swapdb_is_not_lowered() -> None:
    fleet = Fleet("ab")
    fleet.nodes["b"].config[NODE_TIMEOUT] = "8000"
    for node in fleet.nodes.values():
        node.config[DISKLESS_LOAD] = "swapdb"
    settings = (await boosted(fleet)).report().settings
    assert settings[BARRIER] == "different on each node"
    assert DISKLESS_LOAD not in settings
    assert {node.config[DISKLESS_LOAD] for node in fleet.nodes.values()} == {"swapdb"}


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (lambda b: b.config.update({SYNC_DELAY: "32"}), f"b has {SYNC_DELAY} 32, which a run cannot restore"),
        (lambda b: b.config.pop(NODE_TIMEOUT), f"b has {NODE_TIMEOUT} hidden, which a run cannot restore"),
        ("refuses", f"b rejected CONFIG SET {BARRIER}: ERR no"),
        ("silent", "b is away."),
    ],
    ids=["too large", "hidden", "refuses", "silent"],
)
async def test_a_node_that_cannot_be_lowered_keeps_its_settings_and_is_named(
    change: Any, reason: str
) -> None:
    fleet = Fleet("ab")
    b = fleet.nodes["b"]
    boost, views = await new_boost(fleet)
    if change == "refuses":
        fleet.refuse("b", "CONFIG", "SET")
    elif change == "silent":
        fleet.then("b", *AWAY)
    else:
        change(b)
    before = dict(b.config)
    assert (await boost.lower(views)) == 15.0
    assert b.config == before
    assert decode_mark(fleet.nodes["a"].config) == DEFAULT_SETTINGS
    assert (boost.report().nodes, boost.report().reason) == (1, reason)


async def test_a_node_that_takes_the_mark_and_some_settings_has_to_be_restored() -> None:
    fleet = Fleet("ab")
    boost, views = await new_boost(fleet)
    set_by_hand(fleet, {SYNC_DELAY: "5"})
    assert (await boost.lower(views)) == 0.337
    assert (boost.report().nodes, boost.report().reason) == (2, f"b rejected CONFIG SET {SYNC_DELAY}")


@pytest.mark.parametrize("old", [False, True])
async def test_settings_that_a_user_changes_while_they_are_lowered_stay(old: bool) -> None:
    fleet = Fleet("ab", old=old)
    set_by_hand(fleet, BY_HAND)
    await (await boosted(fleet)).revert()
    assert fleet.nodes["b"].config == DEFAULT_SETTINGS | BY_HAND


async def test_settings_that_another_run_left_lowered_are_restored_at_once_where_a_node_has_keys() -> None:
    fleet = Fleet("abc")
    fleet.low()
    fleet.keys = "b"
    boost, views = await new_boost(fleet)
    boost.adopt_lowered(views)
    assert boost.must_revert
    assert (await boost.skip("b already serves", views)) == 15.0
    assert fleet.lowered == []
    report = BoostReport(used=False, settings={}, nodes=3, restored=3, reason="b already serves")
    assert boost.report() == report
    await boost.revert()
    assert boost.report() == report, "as before"


@pytest.mark.parametrize("silent", [True, False])
async def test_a_signal_during_the_grace_period_does_not_stop_restoring(silent: bool) -> None:
    fleet = Fleet("abc")
    boost = await boosted(fleet)
    if silent:
        fleet.then("b", *AWAY)
    task = asyncio.ensure_future(revert_within_grace(boost))
    await asyncio.sleep(0.001)
    task.cancel()
    with pytest.raises(Interrupted if silent else asyncio.CancelledError):
        await task
    assert fleet.lowered == (["b"] if silent else [])
    assert (boost.revert_problem is not None) == silent


@pytest.mark.parametrize(("low", "keys"), [(True, ""), (False, "b")])
async def test_without_lowered_nodes_that_have_keys_a_run_without_boost_changes_nothing(
    low: bool, keys: str
) -> None:
    fleet = Fleet("abc")
    if low:
        fleet.low()
    fleet.keys = keys
    boost, views = await new_boost(fleet)
    boost.adopt_lowered(views)
    boost.adopt_lowered({})  # earlier findings are not forgotten
    assert (await boost.skip("turned off", views)) == (0.337 if low else 15.0)
    assert (boost.report().reason, boost.must_revert) == ("turned off", low)
    assert fleet.changes == []


async def test_without_boost_the_longest_timeout_counts_even_if_its_node_was_not_lowered() -> None:
    fleet = Fleet("ab")
    fleet.low()
    fleet.nodes["a"].config = DEFAULT_SETTINGS | {NODE_TIMEOUT: "20000"}
    fleet.keys = "b"
    boost, views = await new_boost(fleet)
    boost.adopt_lowered(views)
    assert (await boost.skip("b already serves", views)) == 20.0


async def test_a_silent_node_delays_a_run_without_boost_for_five_seconds_at_most() -> None:
    fleet = Fleet("abc")
    fleet.low()
    fleet.keys = "b"
    boost, views = await new_boost(fleet)
    boost.adopt_lowered(views)
    fleet.then("c", *AWAY)
    began = now()
    assert (await boost.skip("b already serves", views)) == 15.0
    assert now() - began == 5.0
    assert fleet.lowered == ["c"]


async def test_easing_multiplies_timeouts_by_four_up_to_their_own() -> None:
    fleet = Fleet("abc")
    fleet.nodes["b"].config[NODE_TIMEOUT] = "5000"
    fleet.nodes["c"].config[NODE_TIMEOUT] = "337"
    boost, views = await new_boost(fleet)
    assert (await boost.relax_timeouts()) is None, "before anything is lowered"
    await boost.lower(views)
    assert (await boost.relax_timeouts()) == 1.237
    assert boost.report().settings[NODE_TIMEOUT] == "1237"
    assert (await boost.relax_timeouts()) == 4.837
    assert [timeouts(fleet, name)[1:] for name in "abc"] == [["1237", "4837"], ["1237", "4837"], []]
    assert all(decode_mark(node.config) for node in fleet.nodes.values())


async def test_timeouts_are_eased_on_a_node_that_does_not_report_its_delay() -> None:
    fleet = Fleet("ab")
    del fleet.nodes["a"].config[SYNC_DELAY]
    assert (await (await boosted(fleet)).relax_timeouts()) == 1.237


async def test_copies_that_a_user_holds_during_a_run_stay_held() -> None:
    fleet = Fleet("ab")
    boost = await boosted(fleet)
    fleet.nodes["a"].config[SYNC_DELAY] = "3600"
    assert (await boost.relax_timeouts()) == 1.237
    await boost.revert()
    assert [node.config[SYNC_DELAY] for node in fleet.nodes.values()] == [
        "3600",
        DEFAULT_SETTINGS[SYNC_DELAY],
    ]


@pytest.mark.parametrize("acts", [AWAY, [Act("lost")], [Act(after=3.0)] * 3])
async def test_a_node_that_is_silent_or_slow_or_restored_is_not_eased(acts: list[Act]) -> None:
    fleet = Fleet("ab")
    boost = await boosted(fleet)
    fleet.nodes["a"].config |= {NODE_TIMEOUT: "15000"}  # another run is restoring it
    fleet.then("b", *acts)
    began = now()
    assert (await boost.relax_timeouts()) is None
    assert now() - began <= 5.0
    assert boost.report().settings[NODE_TIMEOUT] == "337"
    assert fleet.nodes["a"].config[NODE_TIMEOUT] == "15000"


async def test_where_nodes_refuse_a_higher_timeout_nothing_is_eased() -> None:
    fleet = Fleet("ab")
    boost = await boosted(fleet)
    fleet.refuse("ab", "CONFIG", "SET")
    assert (await boost.relax_timeouts()) is None


async def test_a_node_that_has_restarted_with_its_own_timers_is_lowered_again() -> None:
    fleet = Fleet("abc")
    boost, views = await new_boost(fleet)
    await boost.lower_again(views.values())
    assert fleet.lowered == [], "nothing was lowered before"
    await boost.lower(views)
    fleet.nodes["b"].config = dict(DEFAULT_SETTINGS)
    await boost.lower_again([views["b"]])
    assert fleet.lowered == ["a", "b", "c"]


async def test_nodes_that_this_run_lowers_again_after_another_are_restored_without_a_warning() -> None:
    fleet = Fleet("abc")
    fleet.low()
    boost, views = await new_boost(fleet)
    boost.adopt_lowered(views)
    await boost.lower(views)
    await boost.revert()
    assert (fleet.lowered, boost.warnings) == ([], [])


async def test_restoring_for_another_run_is_a_warning_also_for_members_outside_the_topology() -> None:
    fleet = Fleet("abz")
    fleet.nodes["a"].config |= {**boost_settings(3), BARRIER: encode_mark(DEFAULT_SETTINGS) or ""}
    held = fleet.nodes["z"].config
    held |= (
        pinned_values(
            originals_to_pin(DEFAULT_SETTINGS, elections=True, migration=True, slot_stats=False),
            DEFAULT_SETTINGS,
            "",
        )
        or {}
    )
    boost = Boost(fleet, "ab", None)
    boost.adopt_lowered((await look_at(fleet, "abz")).views)
    await boost.borrow("b", elections=True)
    await boost.revert_borrowed("b")
    assert boost.must_revert, "the others"
    await boost.revert()
    assert (fleet.lowered, boost.must_revert) == ([], False)
    (restored,) = boost.warnings
    assert (restored.code, restored.node, restored.exit) == ("lowered-timers-found", "a", Exit.DONE)
    assert restored.kind is Kind.SETTINGS_LOWERED
    assert restored.message == (
        "2 nodes had temporary settings from another run (active or interrupted). "
        "Restored the original values on a and z."
    )


@pytest.mark.parametrize("helped", [True, False])
@pytest.mark.slow
async def test_settings_that_cannot_be_restored_are_an_error_that_names_the_next_step(helped: bool) -> None:
    fleet = Fleet("abc")
    helper = Helper(fleet) if helped else None
    boost = await boosted(fleet, helper)
    fleet.refuse("b", "CONFIG", "SET")
    with pytest.raises(NodeFailed) as raised:
        await boost.revert()
    problem = boost.revert_problem
    assert raised.value.problems == (problem,)
    assert (problem.code, problem.node, problem.exit) == ("not-given-back", "b", Exit.NODE)
    assert problem.kind is Kind.NOT_REVERTED
    why = f"b rejected CONFIG SET {NODE_TIMEOUT}: ERR no"
    assert problem.message == f"b may still have lowered settings, with elections off: {why}."
    assert boost.report().reason == why
    assert problem.hint.startswith("wait while a helper process retries") == helped
    assert problem.hint.endswith("run 'clusterboot up TOPOLOGY' to restore the settings")
    assert helper is None or helper.dismissed == []


async def test_restoring_waits_for_a_silent_node_without_a_limit_of_its_own() -> None:
    fleet = Fleet("abc")
    boost = await boosted(fleet)
    fleet.then("b", *[Act("silence")] * 200)
    began = now()
    assert (await boost.revert()) is False, "not all was calm"
    assert now() - began > 45, "longer than twice the timeout"
    assert (fleet.lowered, boost.revert_problem) == ([], None)


async def test_a_run_that_ends_early_restores_what_it_can_within_the_grace_period() -> None:
    fleet = Fleet("abc")
    boost = await boosted(fleet)
    fleet.then("b", *AWAY)
    began = now()
    await revert_within_grace(boost)
    assert now() - began <= GRACE_SECONDS + 0.01
    assert fleet.lowered == ["b"]
    began = now()
    await revert_within_grace(boost)
    assert now() == began, "only once"


async def test_settings_that_were_not_restored_are_reported_however_the_run_ends() -> None:
    fleet = Fleet("ab")
    boost, views = await new_boost(fleet)
    ended = OutOfTime()
    assert with_revert_problem(boost, ended) is ended
    await boost.lower(views)
    fleet.then("b", *[Act("lost")] * 999)
    await revert_within_grace(boost)
    problem = boost.revert_problem
    assert problem.message == "b may still have lowered settings, with elections off: b is away."
    reported = NodeFailed(problem)
    assert with_revert_problem(boost, reported) is reported
    interrupted = with_revert_problem(boost, asyncio.CancelledError())
    assert isinstance(interrupted, Interrupted)
    assert interrupted.problems == (problem,)
    assert boost.warnings == []
    assert with_revert_problem(boost, ended) is ended
    assert [(warning.code, warning.exit) for warning in boost.warnings] == [("not-given-back", Exit.DONE)]


async def test_a_lowered_node_whose_reply_was_lost_is_restored() -> None:
    fleet = Fleet("a")
    boost, views = await new_boost(fleet)
    fleet.then("a", Act(), Act("lost"))
    await boost.lower(views)
    assert (fleet.lowered, boost.must_revert) == (["a"], True)
    await boost.revert()
    assert fleet.lowered == []


async def test_own_values_are_read_again_just_before_they_are_lowered() -> None:
    fleet = Fleet("ab")
    boost, views = await new_boost(fleet)
    fleet.nodes["b"].config[NODE_TIMEOUT] = "8000"
    await boost.lower(views)
    await boost.revert()
    assert fleet.nodes["b"].config == {**DEFAULT_SETTINGS, NODE_TIMEOUT: "8000"}


async def test_on_an_old_server_a_partial_change_is_undone_with_the_timeout_first() -> None:
    """Otherwise the timeout would briefly be low, with elections on and no mark."""
    fleet = Fleet("a", old=True)
    fleet.refuse("a", "CONFIG", "SET", SYNC_DELAY, "0")
    boost, views = await new_boost(fleet)
    assert (await boost.lower(views)) == 15.0
    assert boost.report().reason == f"a rejected CONFIG SET {SYNC_DELAY}: ERR no"
    assert not boost.must_revert
    assert [key for _, _, key, _ in fleet.settings] == [
        *(BARRIER, NO_FAILOVER, DISKLESS_LOAD, NODE_TIMEOUT),
        *(NODE_TIMEOUT, DISKLESS_LOAD, NO_FAILOVER, BARRIER),
    ]
    assert fleet.lowered == []


async def test_a_reply_with_an_odd_number_of_words_loses_the_last_setting() -> None:
    fleet = Fleet("a")
    fleet.instead = lambda name, command: [NODE_TIMEOUT, "5000", BARRIER]
    assert await Configurator(fleet).read("a") == ({NODE_TIMEOUT: "5000"}, [])


async def test_lowering_a_node_reverts_what_another_run_left_pinned() -> None:
    fleet = Fleet("abc")
    own = DEFAULT_SETTINGS | {"replica-serve-stale-data": "yes"}
    fleet.nodes["a"].config = dict(own)
    await (await new_boost(fleet))[0].borrow("a", stale_reads=True)
    assert fleet.nodes["a"].config != own
    await (await boosted(fleet)).revert()
    assert fleet.nodes["a"].config == own


OWN = {**DEFAULT_SETTINGS, ALLOW_MIGRATION: "yes"}


def serving(names: str) -> Fleet:
    """Nodes whose elections and replica migration are on."""
    fleet = Fleet(names)
    for node in fleet.nodes.values():
        node.config = dict(OWN)
    return fleet


def held(fleet: Fleet) -> dict[str, set[str]]:
    """The nodes that are held, with the settings that are off."""
    off = {(NO_FAILOVER, "yes"), (ALLOW_MIGRATION, "no")}
    keys_off = {name: {key for key, _ in off & node.config.items()} for name, node in fleet.nodes.items()}
    return {name: keys for name, keys in keys_off.items() if keys}


async def test_nodes_are_held_one_setting_after_the_other_and_released_alone() -> None:
    fleet = serving("abc")
    helper = Helper(fleet)
    boost = Boost(fleet, fleet.nodes, helper)
    await boost.borrow("ab", migration=True)
    await boost.borrow("b", elections=True)
    assert held(fleet) == {"a": {ALLOW_MIGRATION}, "b": {ALLOW_MIGRATION, NO_FAILOVER}}
    assert boost.must_revert
    await boost.revert_borrowed("b")
    assert held(fleet) == {"a": {ALLOW_MIGRATION}}
    assert fleet.nodes["b"].config == OWN
    assert (boost.must_revert, helper.dismissed) == (True, []), "the helper stays for what is held"
    await boost.revert_borrowed("bc")
    await boost.revert()
    assert (boost.must_revert, len(helper.dismissed)) == (False, 1)
    assert all(node.config == OWN for node in fleet.nodes.values())
    await boost.borrow("c", elections=True)
    assert (held(fleet), boost.must_revert) == ({"c": {NO_FAILOVER}}, True), "the same run may hold again"
    await revert_within_grace(boost)
    assert fleet.nodes["c"].config == OWN
    assert boost.report() == BoostReport(used=False, settings={}), "no timer was lowered"
    assert boost.warnings == []
    first = next(at for at, sent in enumerate(fleet.sent) if sent.command[:2] == ("CONFIG", "SET"))
    assert helper.started[0] < first, "the helper is there before anything is held"


async def test_lowered_nodes_that_were_restored_may_be_held_and_the_report_stays() -> None:
    fleet = serving("ab")
    boost = await boosted(fleet)
    await boost.revert()
    report = boost.report()
    assert (report.used, report.nodes, report.restored, boost.must_revert) == (True, 2, 2, False)
    fleet.nodes["a"].config[SYNC_DELAY] = "0"
    await boost.borrow("a", elections=True)
    await boost.revert()
    assert boost.report() == report
    assert fleet.nodes["a"].config == {**OWN, SYNC_DELAY: "0"}, "set by hand in between"


async def test_settings_that_cannot_be_held_are_a_warning_and_nothing_is_to_be_restored() -> None:
    fleet = serving("abc")
    fleet.nodes["a"].config[BARRIER] = "1200000000"
    del fleet.nodes["c"].config[ALLOW_MIGRATION]
    fleet.refuse("b", "CONFIG", "SET")
    boost = Boost(fleet, fleet.nodes, None)
    await boost.borrow("abc", migration=True)
    assert not boost.must_revert
    assert [(warning.code, warning.node, warning.exit) for warning in boost.warnings] == [
        ("not-held", "a", Exit.DONE),
        ("not-held", "b", Exit.DONE),
    ]
    why = f"it has {BARRIER} 1200000000, which is too high to save and restore"
    assert boost.warnings[0].message == f"could not temporarily turn off replica migration on a: {why}."


@pytest.mark.slow
async def test_load_is_counted_until_the_node_is_released_and_then_as_before() -> None:
    fleet = serving("abc")
    fleet.nodes["a"].config[SLOT_STATS] = "net"
    fleet.nodes["b"].config[SLOT_STATS] = "no"
    before = {name: dict(node.config) for name, node in fleet.nodes.items()}
    boost = Boost(fleet, fleet.nodes, None)
    await boost.borrow("abc", slot_stats="cpu")
    assert {name: node.config.get(SLOT_STATS) for name, node in fleet.nodes.items()} == {
        "a": "cpu net",
        "b": "cpu",
        "c": None,
    }
    assert held(fleet) == {}
    await boost.revert_borrowed("ac")
    fleet.refuse("b", "CONFIG", "SET")
    with pytest.raises(NodeFailed) as failed:
        await boost.revert_borrowed("b")
    assert failed.value.problems[0].message.startswith(
        "b may still have per-slot load statistics turned on: "
    )
    before["b"] = fleet.nodes["b"].config
    assert {name: node.config for name, node in fleet.nodes.items()} == before
    assert boost.warnings == []


async def test_a_node_that_cannot_count_load_is_named() -> None:
    fleet = serving("a")
    fleet.nodes["a"].config[SLOT_STATS] = "no"
    fleet.refuse("a", "CONFIG", "SET")
    boost = Boost(fleet, fleet.nodes, None)
    await boost.borrow("a", slot_stats="cpu")
    [not_held] = boost.warnings
    assert not_held.message.startswith("could not temporarily track load on a: a rejected CONFIG SET ")


@pytest.mark.slow
async def test_a_job_log_that_cannot_be_shortened_or_reverted_is_named() -> None:
    fleet = serving("ab")
    for node in fleet.nodes.values():
        node.config[JOB_LOG] = "1000"
    fleet.refuse("a", "CONFIG", "SET")
    boost = Boost(fleet, fleet.nodes)
    await boost.borrow("ab", job_log=True)
    [refused] = boost.warnings
    assert refused.message.startswith(f"could not temporarily lower {JOB_LOG} on a: ")
    fleet.refuse("b", "CONFIG", "SET")
    with pytest.raises(NodeFailed) as failed:
        await boost.revert_borrowed("b")
    assert failed.value.problems[0].message.startswith(f"b may still have a lowered {JOB_LOG}: ")


async def test_without_a_helper_nodes_are_held_all_the_same_with_a_warning() -> None:
    fleet = serving("a")
    boost = Boost(fleet, fleet.nodes, Helper(fleet, fails=True))
    await boost.borrow("a", elections=True)
    assert held(fleet) == {"a": {NO_FAILOVER}}
    [no_helper] = boost.warnings
    assert no_helper.code == "no-helper"
    assert no_helper.message.startswith("this run temporarily changes node settings without a safeguard: ")


async def test_a_node_that_falls_silent_keeps_what_is_held_and_is_named() -> None:
    fleet = serving("ab")
    boost = Boost(fleet, fleet.nodes, None)
    await boost.borrow("ab", elections=True)
    fleet.then("b", *AWAY)
    with pytest.raises(NodeFailed) as failed:
        await boost.revert_borrowed("ab")
    assert boost.must_revert
    assert held(fleet) == {"b": {NO_FAILOVER}}
    (problem,) = failed.value.problems
    assert problem.code == "not-given-back"
    assert problem.message.startswith("b may still have elections or replica migration turned off: ")


async def test_nodes_that_refuse_to_be_held_are_named_and_keep_later_changes_of_users() -> None:
    fleet = serving("ab")
    boost = Boost(fleet, fleet.nodes, Helper(fleet, fails=True))
    await boost.borrow("a", migration=True)
    [no_helper], boost.warnings = boost.warnings, []
    assert no_helper.code == "no-helper"
    assert no_helper.hint == "if this run is killed, run 'clusterboot up TOPOLOGY' to restore the settings"
    fleet.refuse("a", "CONFIG", "SET")
    await boost.borrow("a", elections=True)
    fleet.refuse("b", "CONFIG", "GET")
    await boost.borrow("b", elections=True)
    fleet.refuse("")
    *_, a, _, b = boost.warnings
    assert [(warning.code, warning.node) for warning in (a, b)] == [("not-held", "a"), ("not-held", "b")]
    why = f"a rejected CONFIG SET {BARRIER}: ERR no"
    assert a.message == f"could not temporarily turn off elections on a: {why}."
    assert b.message == "could not temporarily turn off elections on b: it does not answer CONFIG GET."
    fleet.nodes["a"].config |= {NO_FAILOVER: "yes", BARRIER: "1"}  # by a user
    await boost.revert_borrowed("ab")
    assert fleet.nodes["a"].config == {**OWN, NO_FAILOVER: "yes", BARRIER: "1"}
    assert not boost.must_revert


async def test_a_held_node_that_has_lost_its_mark_is_released_all_the_same() -> None:
    fleet = serving("a")
    boost = Boost(fleet, fleet.nodes)
    await boost.borrow("a", elections=True)
    fleet.nodes["a"].config[BARRIER] = "1"  # by a user, so that no mark is left
    await boost.revert_borrowed("a")
    assert fleet.nodes["a"].config == {**OWN, BARRIER: "1"}


async def test_a_node_that_was_held_twice_and_has_lost_its_mark_gets_both_settings_back() -> None:
    fleet = serving("a")
    boost = Boost(fleet, fleet.nodes)
    await boost.borrow("a", migration=True)
    await boost.borrow("a", elections=True)
    fleet.nodes["a"].config[BARRIER] = "1"
    await boost.revert_borrowed("a")
    assert fleet.nodes["a"].config == {**OWN, BARRIER: "1"}


async def test_new_primaries_join_with_low_timers_but_their_own_timeout() -> None:
    """With two low timeouts, a slow primary could be failed over."""
    fleet = Fleet("abc")
    helper = Helper(fleet)
    boost, views = await new_boost(fleet, helper)
    looks = len(fleet.sent)
    assert await boost.lower_new_primaries([views["b"], views["c"]]) == ["b", "c"]
    low = {
        **boost_settings(3),
        NODE_TIMEOUT: DEFAULT_SETTINGS[NODE_TIMEOUT],
        BARRIER: encode_mark(DEFAULT_SETTINGS),
    }
    assert [fleet.nodes[name].config for name in "abc"] == [DEFAULT_SETTINGS, low, low]
    assert helper.started == [looks], "the helper is there before anything is lowered"
    assert boost.must_revert
    await boost.revert()
    assert (fleet.lowered, boost.must_revert, len(helper.dismissed)) == ([], False, 1)
    assert boost.report() == BoostReport(used=False, settings={}), "that was no boost"


@pytest.mark.parametrize("reason", [None, "a already serves"])
async def test_a_new_primary_that_refuses_low_timers_does_not_change_the_reason_for_no_boost(
    reason: str | None,
) -> None:
    fleet = Fleet("abc")
    boost, views = await new_boost(fleet)
    if reason is not None:
        await boost.skip(reason, views)
    fleet.refuse("b", "CONFIG", "SET")
    assert await boost.lower_new_primaries([views["b"], views["c"]]) == ["c"]
    assert fleet.lowered == ["c"]
    assert boost.report().reason == reason


async def test_without_new_primaries_no_helper_is_started() -> None:
    fleet = Fleet("abc")
    helper = Helper(fleet)
    boost, _ = await new_boost(fleet, helper)
    assert await boost.lower_new_primaries([]) == []
    assert (helper.started, fleet.changes, boost.must_revert) == ([], [], False)


async def test_without_a_helper_that_starts_new_primaries_keep_their_timers() -> None:
    """Nothing would restore them if this run were killed."""
    fleet = Fleet("abc")
    boost, views = await new_boost(fleet, Helper(fleet, fails=True))
    await boost.skip("a already serves", views)
    assert await boost.lower_new_primaries([views["b"]]) == []
    assert (fleet.changes, boost.must_revert) == ([], False)
    assert boost.report().reason == "a already serves"


async def newcomer(serves_after: float) -> tuple[Fleet, Boost]:
    """A new primary b with lowered timers. It serves `serves_after` seconds after its timeout is lowered."""
    fleet = Fleet("ab")
    boost, views = await new_boost(fleet)
    await boost.lower_new_primaries([views["b"]])

    def state(name: str, command: Command) -> Reply:
        if (name, command) != ("b", CLUSTER_INFO):
            return None
        low = [
            at for at, node, key, value in fleet.settings if (node, key, value) == ("b", NODE_TIMEOUT, "437")
        ]
        serves = bool(low) and now() - 1000 - low[0] >= serves_after
        return f"cluster_state:{'ok' if serves else 'fail'}\r\n"

    fleet.instead = state
    return fleet, boost


def low_seconds(fleet: Fleet) -> float:
    """How long b had a low timeout before its original one was restored."""
    (_, own), (since, low), (until, again) = [
        (at, value) for at, node, key, value in fleet.settings if (node, key) == ("b", NODE_TIMEOUT)
    ]
    assert (own, low, again) == ("15000", "437", "15000")
    return until - since


@pytest.mark.parametrize(
    ("serves_after", "least", "most"),
    [(0.0, 0.0, 0.005), (0.12, 0.12, 0.13), (99.0, 0.3, 0.31)],
    ids=["at once", "soon", "never"],
)
async def test_a_new_primary_has_a_low_timeout_until_it_serves_and_only_for_a_moment(
    serves_after: float, least: float, most: float
) -> None:
    fleet, boost = await newcomer(serves_after)
    assert await boost.end_rejoin_delay("b") is True
    assert least <= low_seconds(fleet) <= most
    assert fleet.lowered == ["b"], "its other timers stay low until the end"
    await boost.revert()
    assert fleet.lowered == []


async def test_a_new_primary_whose_state_is_unknown_gets_its_own_timeout_again() -> None:
    fleet, boost = await newcomer(0.1)
    fleet.then("b", Act(), Act(), Act("lost"))
    assert await boost.end_rejoin_delay("b") is True
    assert low_seconds(fleet) < 0.01


async def test_a_new_primary_that_does_not_answer_has_a_low_timeout_no_longer_than_one_that_does() -> None:
    fleet, boost = await newcomer(0.0)
    fleet.then("b", Act(), Act(), Act("silence"))
    assert await boost.end_rejoin_delay("b") is True
    assert low_seconds(fleet) < 0.31


@pytest.mark.parametrize("accepted", [0, 1], ids=["CONFIG GET", "CONFIG SET"])
async def test_ending_the_rejoin_delay_fails_if_the_timeout_cannot_be_lowered(accepted: int) -> None:
    fleet, boost = await newcomer(0.0)
    fleet.then("b", *[Act()] * accepted, Act("reject", text="ERR no"))
    assert await boost.end_rejoin_delay("b") is False
    assert fleet.nodes["b"].config[NODE_TIMEOUT] == "15000"


async def test_a_new_primary_that_refuses_its_own_timeout_still_has_to_be_restored() -> None:
    fleet, boost = await newcomer(0.0)
    state = fleet.instead

    def refusing(name: str, command: Command) -> Reply:
        if command == CLUSTER_INFO:
            fleet.refuse("b", "CONFIG", "SET")
        return state(name, command)

    fleet.instead = refusing
    assert await boost.end_rejoin_delay("b") is False
    assert boost.must_revert


async def test_a_new_primary_that_falls_silent_with_a_low_timeout_still_has_to_be_restored() -> None:
    fleet, boost = await newcomer(0.0)
    fleet.then("b", Act(), Act(), *AWAY)
    assert await boost.end_rejoin_delay("b") is False
    assert timeouts(fleet, "b") == ["15000", "437"]
    fleet.forget_the_script()
    await boost.revert()
    assert fleet.lowered == []


async def test_tasks_that_exceed_the_time_are_cancelled_once() -> None:
    async def work() -> None:
        try:
            await asyncio.sleep(99)
        finally:
            await asyncio.sleep(1)

    began = now()
    await finish_tasks([asyncio.ensure_future(work())], 0.5)
    assert now() - began == 1.5


async def test_an_unknown_value_is_kept_with_a_warning_if_the_run_needs_that_setting() -> None:
    fleet = Fleet("a")
    fleet.nodes["a"].config |= {NO_FAILOVER: "sometimes", ALLOW_MIGRATION: "rarely"}
    boost, _ = await new_boost(fleet)
    await boost.borrow("a", migration=True)
    [warning] = boost.warnings
    assert f"{ALLOW_MIGRATION} on a: clusterboot does not know the value rarely" in warning.message
    assert fleet.nodes["a"].config[ALLOW_MIGRATION] == "rarely"
