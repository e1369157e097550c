"""Settings that a run lowers or holds, and the marks from which a node's original values are restored."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from clusterboot.base.slots import Slots
from clusterboot.errors import Kind
from clusterboot.nodes import borrowed, leftover_settings
from clusterboot.nodes.borrowed import (
    BARRIER,
    COUNTING,
    DELAY,
    LOAD,
    MIGRATION,
    NO_FAILOVER,
    TIMEOUT,
)
from clusterboot.nodes.parsing import parse_nodes
from clusterboot.nodes.views import View, Views
from tests.harness.problem_cases import sections, shown
from tests.models.world import topology

(PEER,) = parse_nodes(f"{'a' * 40} 10.0.0.1:6379@16379 myself,master - 0 0 1 connected\n")
OWN = {TIMEOUT: "12000", DELAY: "3", LOAD: "disabled", NO_FAILOVER: "no", BARRIER: "2"}
SERVING = {**OWN, MIGRATION: "yes"}
# Values that are not lowered, because the user has chosen them.
CHOSEN = {NO_FAILOVER: "yes", LOAD: "swapdb"}
ANY_OWN = st.fixed_dictionaries(
    {
        TIMEOUT: st.integers(0, 999_999).map(str),
        DELAY: st.integers(0, 31).map(str),
        BARRIER: st.integers(0, 7).map(str),
    },
    optional={NO_FAILOVER: st.just("no"), LOAD: st.just("disabled")},
)
ONOFF = st.sampled_from(["yes", "no"])
ANY_CONFIG = st.fixed_dictionaries(
    {
        TIMEOUT: st.integers(0, 999_999).map(str),
        DELAY: st.integers(0, 31).map(str),
        LOAD: st.sampled_from(["disabled", "swapdb"]),
        NO_FAILOVER: ONOFF,
        BARRIER: st.integers(0, 999_999).map(str),
    },
    optional={
        MIGRATION: ONOFF,
        COUNTING: st.sampled_from(["no", "yes", "cpu", "net", "mem", "net mem", "cpu net"]),
    },
)


def node(config: Mapping[str, str], server: str = "valkey", **fields: Any) -> View:
    info = {"redis_version": "7.2.4", f"{server}_version": "9.1.0"}
    me = PEER._replace(flags=fields.pop("flags", PEER.flags), slots=fields.pop("slots", PEER.slots))
    return View("a", "10.0.0.1", (me,), info, fields.pop("cluster", {}), config, **fields)


def lowered(own: Mapping[str, str], timeout: int = 537) -> dict[str, str]:
    """A node whose original values are `own`, after it was lowered."""
    return {**CHOSEN, **own, **(borrowed.to_lower(own, timeout) or {})}


def held(
    config: Mapping[str, str], *, elections: bool = True, migration: bool = True, counting: str = ""
) -> dict[str, str]:
    """A node after its elections or its migration are held, or its load is counted."""
    own = borrowed.own_to_hold(config, elections=elections, migration=migration, counting=bool(counting))
    return {**config, **((borrowed.to_hold(own, config, counting) or {}) if own else {})}


def test_settings_are_lowered_by_the_number_of_nodes() -> None:
    settings = {NO_FAILOVER: "yes", DELAY: "0", LOAD: "on-empty-db", TIMEOUT: "337"}
    assert list(borrowed.lowered(2).items()) == list(settings.items())
    counts = (16, 17, 80, 81, 2000)
    timeouts = ["337", "937", "937", "14037", "60037"]
    assert [borrowed.lowered(count)[TIMEOUT] for count in counts] == timeouts
    assert [borrowed.eased(timeout) for timeout in (337, 2037, 14037)] == [1237, 8037, 56037]


ELECTIONS, LOADING, MIGRATING = {NO_FAILOVER: "no"}, {LOAD: "disabled"}, {MIGRATION: "yes"}


@pytest.mark.parametrize(
    ("mark", "own"),
    [
        ("1100000000", {TIMEOUT: "0", DELAY: "0", BARRIER: "0"}),
        ("1115360165", {TIMEOUT: "15000", DELAY: "5", BARRIER: "1", **ELECTIONS}),
        ("1115360166", {TIMEOUT: "15000", DELAY: "5", BARRIER: "1", **LOADING}),
        ("1115360167", {TIMEOUT: "15000", DELAY: "5", BARRIER: "1", **ELECTIONS, **LOADING}),
        ("2123999999", {TIMEOUT: "999999", DELAY: "31", BARRIER: "7", **ELECTIONS, **LOADING}),
        ("60000001", {BARRIER: "0", **ELECTIONS}),
        ("60000006", {BARRIER: "1", **MIGRATING}),
        ("63999999", {BARRIER: "999999", **ELECTIONS, **MIGRATING}),
        ("64000004", {BARRIER: "1", COUNTING: "no"}),
        ("68000004", {BARRIER: "1", COUNTING: "net"}),
        ("72000005", {BARRIER: "1", COUNTING: "mem", **ELECTIONS}),
        ("79999999", {BARRIER: "999999", COUNTING: "net mem", **ELECTIONS, **MIGRATING}),
        ("620000006", {BARRIER: "1", borrowed.JOB_LOG: "1000", **MIGRATING}),
    ],
)
def test_marks_that_earlier_versions_left_keep_their_meaning(mark: str, own: dict[str, str]) -> None:
    assert borrowed.encode_mark(own) == mark
    borrowed_now = {NO_FAILOVER: "yes", MIGRATION: "no", COUNTING: "yes", BARRIER: mark}
    assert borrowed.decode_mark(borrowed_now) == own
    assert borrowed.is_mark(mark)


@given(ANY_OWN, st.sampled_from([337, 537, 937, 2037, 14037, 2137]))
def test_own_values_are_restored_with_elections_last(own: Mapping[str, str], timeout: int) -> None:
    config = lowered(own, timeout)
    assert int(config[BARRIER]) < 2**31
    assert borrowed.decode_mark(config) == own
    assert config[NO_FAILOVER] == "yes"
    assert int(config[TIMEOUT]) <= int(own[TIMEOUT]), "a lower timeout of the user's is kept"
    first = borrowed.timeout_to_restore(config)
    assert set(first) <= {TIMEOUT}
    between = config | first
    assert between[TIMEOUT] == own[TIMEOUT]
    assert borrowed.decode_mark(between) == own, "another run still sees that elections are off"
    assert borrowed.timeout_to_restore(between) == {}
    assert between | borrowed.values_to_restore(between) == {**CHOSEN, **own}
    assert config | borrowed.values_to_restore(between) == {**CHOSEN, **own}, (
        "another run has lowered it again"
    )


@pytest.mark.parametrize(
    ("counted", "word", "expected"),
    [
        *(("no", "yes", "yes"), ("no", "cpu", "cpu"), ("net", "cpu", "cpu net"), ("mem", "cpu", "cpu mem")),
        *(("net mem", "cpu", "yes"), ("", "yes", "yes")),
    ],
)
def test_counting_load_keeps_what_was_counted_before(counted: str, word: str, expected: str) -> None:
    assert borrowed.with_load(counted, word) == expected


@given(ANY_CONFIG, st.booleans(), st.booleans(), st.booleans())
def test_held_settings_are_restored_and_no_others_change(
    config: dict[str, str], elections: bool, migration: bool, counts: bool
) -> None:
    # Servers that count memory or network use on their own have another word for it.
    word = "yes" if config.get(COUNTING) == "no" else "cpu"
    changed = held(config, elections=elections, migration=migration, counting=word if counts else "")
    borrows = (elections and config[NO_FAILOVER] == "no") or (migration and config.get(MIGRATION) == "yes")
    borrows |= counts and COUNTING in config and not borrowed.counts_load(config)
    differing = {key for key in config if changed[key] != config[key]}
    assert differing <= {BARRIER, NO_FAILOVER, MIGRATION, COUNTING}
    assert borrowed.counts_load(changed) == (borrowed.counts_load(config) or (counts and COUNTING in config))
    assert (changed != config) == (borrowed.decode_mark(changed) is not None) == borrows
    assert changed | borrowed.values_to_restore(changed) == config
    assert borrowed.timeout_to_restore(changed) == {}
    assert not elections or changed[NO_FAILOVER] == "yes"
    assert not migration or changed.get(MIGRATION, "no") == "no"
    assert held(held(config, elections=False), migration=False) == held(config), "one after the other"
    assert held(held(config, elections=False, migration=False, counting=word)) == held(config, counting=word)


@pytest.mark.parametrize(("own", "short"), [("1000", "10"), ("50", "50"), ("10", "10")])
def test_only_a_job_log_of_the_default_length_is_shortened(own: str, short: str) -> None:
    config = held({**SERVING, borrowed.JOB_LOG: own}, elections=False)
    to_keep = borrowed.own_to_hold(config, elections=False, migration=False, counting=False, job_log=True)
    changed = config | borrowed.to_hold(to_keep, config, "")
    assert (changed[borrowed.JOB_LOG], changed[MIGRATION]) == (short, "no")
    assert changed | borrowed.values_to_restore(changed) == {**SERVING, borrowed.JOB_LOG: own}


def test_a_timeout_is_higher_than_the_nodes_own_only_up_to_the_high_one() -> None:
    own = {**OWN, TIMEOUT: "5000"}
    timeouts = [borrowed.to_lower(own, 30_037, high)[TIMEOUT] for high in (0, 14_037, 60_037)]
    assert timeouts == ["5000", "14037", "30037"]


@given(ANY_OWN)
def test_holding_restores_lowered_timers_in_the_same_step(own: dict[str, str]) -> None:
    config = held({**lowered(own), MIGRATION: "yes"})
    assert config | borrowed.values_to_restore(config) == {**CHOSEN, **own, MIGRATION: "yes"}
    assert config[TIMEOUT] == own[TIMEOUT]


def test_the_mark_is_set_first_and_restored_last() -> None:
    lowering, restoring = (
        list(borrowed.to_lower(OWN, 537) or ()),
        list(borrowed.values_to_restore(lowered(OWN))),
    )
    assert [lowering[:2], lowering[-1]] == [[BARRIER, NO_FAILOVER], TIMEOUT]
    assert [restoring[0], restoring[-2:]] == [TIMEOUT, [NO_FAILOVER, BARRIER]]
    own = borrowed.own_to_hold(SERVING, elections=True, migration=True, counting=False)
    assert list(borrowed.to_hold(own, SERVING, "") or ()) == [BARRIER, MIGRATION, NO_FAILOVER]
    assert list(borrowed.values_to_restore(held(SERVING))) == [NO_FAILOVER, MIGRATION, BARRIER]


@pytest.mark.parametrize(
    "config",
    [
        SERVING,
        {},  # CONFIG refused
        {**SERVING, NO_FAILOVER: "yes", MIGRATION: "no"},
        {**OWN, TIMEOUT: "2037"},
        {**OWN, TIMEOUT: "15037", NO_FAILOVER: "yes"},
        {**OWN, BARRIER: lowered(OWN)[BARRIER]},
        *({**lowered(OWN), BARRIER: barrier} for barrier in ("1", "1099999999", "2124000000")),
        {**SERVING, BARRIER: held(SERVING)[BARRIER], TIMEOUT: "537"},
        *({**held(SERVING), BARRIER: barrier} for barrier in ("1", "60000000", "59999999", "80000001")),
        {**held(SERVING, migration=False), NO_FAILOVER: "no", MIGRATION: "no"},
        {**held(SERVING, elections=False), MIGRATION: "yes", COUNTING: "yes"},
        {**SERVING, BARRIER: "64000000", COUNTING: "no"},
        *({**held(SERVING), BARRIER: never} for never in ("99999999", "100000000", "999999999")),
    ],
)
def test_a_mark_alone_and_values_without_a_mark_are_not_restored(config: Mapping[str, str]) -> None:
    assert borrowed.decode_mark(config) is None
    assert borrowed.values_to_restore(config) == borrowed.timeout_to_restore(config) == {}
    assert not borrowed.waits_for_sync(config)
    assert not [*leftover_settings.lowered_by_other_runs({"a": node(config)})]


BY_HAND = st.fixed_dictionaries(
    {},
    optional={
        TIMEOUT: st.just("8000"),
        DELAY: st.just("1"),
        NO_FAILOVER: st.just("no"),
        MIGRATION: st.just("yes"),
        BARRIER: st.integers(0, 9).map(str),
    },
)


@given(ANY_OWN, ANY_CONFIG, BY_HAND, st.booleans())
@example(OWN, OWN, {TIMEOUT: "8000"}, False)
def test_values_that_a_user_sets_during_a_run_stay(
    own: dict[str, str], original: dict[str, str], by_hand: dict[str, str], holds: bool
) -> None:
    before = original if holds else {**CHOSEN, **own}
    to_hold = borrowed.own_to_hold(original, elections=True, migration=True, counting=False)
    values = to_hold if holds else own
    config = {**(held(original) if holds else lowered(own)), **by_hand}
    if values:
        config |= borrowed.renewed_mark(values, config)
    config |= borrowed.timeout_to_restore(config)
    config |= borrowed.values_to_restore(config)
    assert config == {**before, **by_hand}
    assert not values or borrowed.renewed_mark(values, config) == {}


def test_a_mark_is_made_again_only_where_it_is_lost() -> None:
    assert borrowed.renewed_mark(OWN, lowered(OWN)) == {}
    assert borrowed.renewed_mark(OWN, {**lowered(OWN), BARRIER: "1"}) == {
        BARRIER: lowered({**OWN, BARRIER: "1"})[BARRIER]
    }


def test_a_held_node_without_its_mark_gets_one_for_what_is_still_held() -> None:
    own = borrowed.own_to_hold(SERVING, elections=True, migration=True, counting=False)
    by_hand = {NO_FAILOVER: "no", BARRIER: "1"}
    again = held({**SERVING, **by_hand}, elections=False)
    assert borrowed.renewed_mark(own, {**held(SERVING), **by_hand}) == {BARRIER: again[BARRIER]}


def test_a_handshake_lasts_as_long_as_the_timeout_and_at_least_a_second() -> None:
    assert [round(borrowed.handshake_seconds(timeout), 1) for timeout in (0.337, 15.0)] == [1.3, 15.3]


@pytest.mark.parametrize("unknown", [TIMEOUT, BARRIER])
def test_a_node_whose_own_values_are_not_known_is_not_lowered(unknown: str) -> None:
    assert borrowed.to_lower({key: value for key, value in OWN.items() if key != unknown}, 537) is None


def test_before_redis_5_everything_is_restored_in_one_step() -> None:
    own = {key: OWN[key] for key in (TIMEOUT, DELAY, BARRIER)}
    config = {**own, **(borrowed.to_lower(own, 537) or {})}
    assert NO_FAILOVER not in config
    assert borrowed.decode_mark(config) == own
    assert borrowed.timeout_to_restore(config) == borrowed.values_to_restore(config) == own


@pytest.mark.parametrize(
    ("key", "value"),
    [(TIMEOUT, "1000000"), (DELAY, "32"), (BARRIER, "8"), (BARRIER, "1200000000"), (DELAY, "")],
)
def test_a_node_whose_values_do_not_fit_into_a_mark_is_not_lowered(key: str, value: str) -> None:
    own = {**OWN, key: value}
    assert borrowed.too_large(own) == key
    assert borrowed.to_lower(own, 537) is None
    reason = borrowed.why_no_boost(topology("a"), {"a": node(own)}, wanted=True, replicas=False)
    assert reason == f"a has {key} {value}, which is too high to save and restore"


@pytest.mark.parametrize("barrier", ["1000000", "1200000000", "", "-1"])
def test_a_node_whose_barrier_does_not_fit_is_not_held(barrier: str) -> None:
    assert borrowed.to_hold({NO_FAILOVER: "no", BARRIER: barrier}, SERVING, "") is None


def test_no_mark_restores_elections_that_were_off() -> None:
    assert borrowed.encode_mark({**OWN, NO_FAILOVER: "yes"}) is None


def test_a_node_that_does_not_report_its_delay_is_lowered_without_it() -> None:
    own = {key: value for key, value in OWN.items() if key != DELAY}
    config = {**own, **(borrowed.to_lower(own, 537) or {})}
    assert (config[TIMEOUT], DELAY in config) == ("537", False)
    assert config | borrowed.values_to_restore(config) == own


def test_settings_that_users_chose_or_servers_lack_are_left_alone() -> None:
    assert borrowed.own_values(node(OWN), OWN) == OWN
    chosen = {**OWN, **CHOSEN}
    assert borrowed.own_values(node(chosen), chosen) == {key: OWN[key] for key in (TIMEOUT, DELAY, BARRIER)}
    assert LOAD not in borrowed.own_values(node(OWN, server="redis"), OWN), "only Valkey gains by it"
    without = {key: value for key, value in OWN.items() if key != NO_FAILOVER}
    for config in (without, {**SERVING, NO_FAILOVER: "yes", MIGRATION: "no"}, {NO_FAILOVER: "no"}, {}):
        assert borrowed.own_to_hold(config, elections=True, migration=True, counting=False) == {}


OLD = {key: OWN[key] for key in (TIMEOUT, DELAY, BARRIER)}


@pytest.mark.parametrize(
    ("configs", "flags", "reason"),
    [
        ([OWN], {}, None),
        ([lowered(OWN)], {}, None),
        ([OLD], {"replicas": False}, None),
        ([OLD], {}, f"a cannot turn off elections ({NO_FAILOVER} requires Redis 5.0)"),
        ([OWN], {"wanted": False}, "turned off"),
        ([OWN, {**OWN, TIMEOUT: "x"}], {}, f"b has {TIMEOUT} x, which is too high to save and restore"),
        ([OWN, {NO_FAILOVER: "no", BARRIER: "1"}], {}, "b rejects CONFIG GET"),
        ([OWN, {NO_FAILOVER: "no", TIMEOUT: "9"}], {}, "b rejects CONFIG GET"),
    ],
)
def test_the_reason_for_no_boost_is_given(
    configs: list[dict[str, str]], flags: dict[str, bool], reason: str
) -> None:
    views = dict(zip("ab", map(node, configs), strict=False))
    asked = {"wanted": True, "replicas": True, **flags}
    assert borrowed.why_no_boost(topology("a"), views, **asked) == reason
    assert borrowed.why_no_boost(topology("a", boost=False), views, **asked) == "turned off"


def test_there_is_no_boost_beside_nodes_that_serve_or_hold_keys() -> None:
    ok = {"cluster_state": "ok"}
    for b in (node(OWN, slots=Slots.parse("0-5"), cluster=ok), node(OWN, databases={0: 1})):
        views = {"a": node(OWN, cluster=b.cluster), "b": b}
        assert borrowed.why_no_boost(topology("a"), views, wanted=True, replicas=True) == "b is already live"


def test_elections_wait_for_a_sync_only_where_they_are_held() -> None:
    assert borrowed.waits_for_sync(held(SERVING, migration=False))
    assert not borrowed.waits_for_sync(held(SERVING, elections=False))
    assert not borrowed.waits_for_sync(lowered(OWN)), "the boost waits for calm"


def test_status_distinguishes_lowered_and_held_nodes() -> None:
    counting = held({**SERVING, COUNTING: "no"}, elections=False, migration=False, counting="yes")
    configs = (lowered(OWN), held(SERVING), lowered(OWN), SERVING, counting)
    views = dict(zip("abcde", map(node, configs), strict=True))
    assert borrowed.lowered_nodes(views) == ["a", "b", "c", "e"]
    warnings = [*leftover_settings.lowered_by_other_runs(views)]
    assert shown(warnings) == sections("timers.txt")["lowered and held by another run"]
    assert {warning.kind for warning in warnings} == {Kind.SETTINGS_LOWERED}
    assert not [*leftover_settings.changed_by_users(views)]


BY_LINE = PEER.flags | {"nofailover"}
OFF, NO_MIGRATION = {**OWN, NO_FAILOVER: "yes"}, {**OWN, BARRIER: "1100000000"}
BY_USERS = {
    "elections off on one node": [node(OFF)],
    "elections off on several, one of them without CONFIG": [
        *(node(OFF), node({}, flags=BY_LINE), node(lowered(OWN), flags=BY_LINE)),
    ],
    "migration off on several nodes": [node(NO_MIGRATION), node(NO_MIGRATION), node(OWN)],
    "migration off by the number of a mark": [
        node({**SERVING, BARRIER: held(SERVING, migration=False)[BARRIER]}),
        node({**SERVING, BARRIER: "64000000"}),
    ],
    "lowered by an early version": [node({**OFF, TIMEOUT: "537", DELAY: "0", LOAD: "on-empty-db"})],
}


@pytest.mark.parametrize("name", BY_USERS)
def test_settings_of_users_and_early_versions_are_warned_about(name: str) -> None:
    warnings = [*leftover_settings.changed_by_users(dict(zip("abc", BY_USERS[name], strict=False)))]
    assert shown(warnings) == sections("timers.txt")[name]
    # `up` does not change what users have set.
    kind = Kind.SETTINGS_LOWERED if name == "lowered by an early version" else Kind.OTHER
    assert {warning.kind for warning in warnings} == {kind}


@pytest.mark.parametrize("barrier", ["2", "1099999999", "60000000", "60000004", "63999996", "80000000"])
def test_other_barriers_are_not_warned_about(barrier: str) -> None:
    assert not [*leftover_settings.changed_by_users({"a": node({**OWN, BARRIER: barrier})})]


EARLY = {**OWN, TIMEOUT: "537", DELAY: "0", NO_FAILOVER: "yes"}


def test_an_early_version_is_recognized_by_three_settings_together() -> None:
    assert borrowed.lowered_without_mark(EARLY)
    assert not [
        key
        for key in (TIMEOUT, DELAY, NO_FAILOVER)
        if borrowed.lowered_without_mark({**EARLY, key: OWN[key]})
    ]


@pytest.mark.parametrize(
    ("changed", "run_id", "restored_by_mark"),
    [
        ({}, "now", True),
        ({}, "before", True),
        ({TIMEOUT: OWN[TIMEOUT]}, "now", True),
        ({TIMEOUT: OWN[TIMEOUT]}, "", True),
        ({TIMEOUT: OWN[TIMEOUT]}, "before", False),
        ({TIMEOUT: OWN[TIMEOUT], NO_FAILOVER: "no", DELAY: OWN[DELAY]}, "now", False),
    ],
    ids=[
        *("lowered", "kept over a restart", "elections left", "of no known server"),
        *("elections by configuration", "restored"),
    ],
)
def test_a_record_becomes_a_mark(changed: dict[str, str], run_id: str, restored_by_mark: bool) -> None:
    view = replace(node({**EARLY, **changed}), info={"run_id": "now"})
    own = {key: OWN[key] for key in (TIMEOUT, DELAY, NO_FAILOVER)}
    record = {"run_id": run_id, **own} if run_id else own
    marked = borrowed.with_marks(Views({"a": view, "b": view}), {"a": record, "gone": own})
    assert marked["b"] == view
    assert (borrowed.decode_mark(marked["a"].config) is not None) == restored_by_mark
    after = {**marked["a"].config, **borrowed.values_to_restore(marked["a"].config)}
    assert after == (OWN if restored_by_mark else {**EARLY, **changed})


def test_own_values_that_fit_into_no_mark_are_restored_at_once() -> None:
    own = {TIMEOUT: OWN[TIMEOUT], DELAY: "60", NO_FAILOVER: "no"}
    assert borrowed.mark_from_record(node(EARLY), own) == own
    assert borrowed.with_marks({"a": node(EARLY)}, {"a": own}) == {"a": node(EARLY)}
    assert borrowed.mark_from_record(node({}), own) is None, "the settings of the node are unknown"
