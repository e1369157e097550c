"""Settings that a run lowers or holds, and the marks from which a node's original values are restored."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from clusterboot.base.slots import Slots
from clusterboot.core.nodes import borrowed, leftover_settings
from clusterboot.core.nodes.borrowed import (
    ALLOW_MIGRATION,
    BARRIER,
    DISKLESS_LOAD,
    NO_FAILOVER,
    NODE_TIMEOUT,
    SLOT_STATS,
    SYNC_DELAY,
)
from clusterboot.core.nodes.parsing import parse_nodes
from clusterboot.core.nodes.timeouts import relaxed_timeout
from clusterboot.core.nodes.views import View, Views
from clusterboot.errors import Kind
from tests.harness.problem_cases import sections, shown
from tests.models.world import topology

(PEER,) = parse_nodes(f"{'a' * 40} 10.0.0.1:6379@16379 myself,master - 0 0 1 connected\n")
OWN = {NODE_TIMEOUT: "12000", SYNC_DELAY: "3", DISKLESS_LOAD: "disabled", NO_FAILOVER: "no", BARRIER: "2"}
SERVING = {**OWN, ALLOW_MIGRATION: "yes"}
# Values that are not lowered, because the user has chosen them.
CHOSEN = {NO_FAILOVER: "yes", DISKLESS_LOAD: "swapdb"}
ANY_OWN = st.fixed_dictionaries(
    {
        NODE_TIMEOUT: st.integers(0, 999_999).map(str),
        SYNC_DELAY: st.integers(0, 31).map(str),
        BARRIER: st.integers(0, 7).map(str),
    },
    optional={NO_FAILOVER: st.just("no"), DISKLESS_LOAD: st.just("disabled")},
)
ONOFF = st.sampled_from(["yes", "no"])
ANY_CONFIG = st.fixed_dictionaries(
    {
        NODE_TIMEOUT: st.integers(0, 999_999).map(str),
        SYNC_DELAY: st.integers(0, 31).map(str),
        DISKLESS_LOAD: st.sampled_from(["disabled", "swapdb"]),
        NO_FAILOVER: ONOFF,
        BARRIER: st.integers(0, 999_999).map(str),
    },
    optional={
        ALLOW_MIGRATION: ONOFF,
        SLOT_STATS: st.sampled_from(["no", "yes", "cpu", "net", "mem", "net mem", "cpu net"]),
    },
)


def node(config: Mapping[str, str], server: str = "valkey", **fields: Any) -> View:
    info = {"redis_version": "7.2.4", f"{server}_version": "9.1.0"}
    me = PEER._replace(flags=fields.pop("flags", PEER.flags), slots=fields.pop("slots", PEER.slots))
    return View("a", "10.0.0.1", (me,), info, fields.pop("cluster", {}), config, **fields)


def lowered(own: Mapping[str, str], timeout: int = 537) -> dict[str, str]:
    """A node whose original values are `own`, after it was lowered."""
    return {**CHOSEN, **own, **(borrowed.lowered_values(own, timeout) or {})}


def held(
    config: Mapping[str, str], *, elections: bool = True, migration: bool = True, counting: str = ""
) -> dict[str, str]:
    """A node after its elections or its migration are held, or its load is counted."""
    own = borrowed.originals_to_pin(
        config, elections=elections, migration=migration, slot_stats=bool(counting)
    )
    return {**config, **((borrowed.pinned_values(own, config, counting) or {}) if own else {})}


def test_settings_are_lowered_by_the_number_of_nodes() -> None:
    settings = {NO_FAILOVER: "yes", SYNC_DELAY: "0", DISKLESS_LOAD: "on-empty-db", NODE_TIMEOUT: "337"}
    assert list(borrowed.boost_settings(2).items()) == list(settings.items())
    counts = (16, 17, 80, 81, 2000)
    timeouts = ["337", "937", "937", "14037", "60037"]
    assert [borrowed.boost_settings(count)[NODE_TIMEOUT] for count in counts] == timeouts
    assert [relaxed_timeout(timeout) for timeout in (337, 2037, 14037)] == [1237, 8037, 56037]


ELECTIONS, LOADING, MIGRATING = {NO_FAILOVER: "no"}, {DISKLESS_LOAD: "disabled"}, {ALLOW_MIGRATION: "yes"}


@pytest.mark.parametrize(
    ("mark", "own"),
    [
        ("1100000000", {NODE_TIMEOUT: "0", SYNC_DELAY: "0", BARRIER: "0"}),
        ("1115360165", {NODE_TIMEOUT: "15000", SYNC_DELAY: "5", BARRIER: "1", **ELECTIONS}),
        ("1115360166", {NODE_TIMEOUT: "15000", SYNC_DELAY: "5", BARRIER: "1", **LOADING}),
        ("1115360167", {NODE_TIMEOUT: "15000", SYNC_DELAY: "5", BARRIER: "1", **ELECTIONS, **LOADING}),
        ("2123999999", {NODE_TIMEOUT: "999999", SYNC_DELAY: "31", BARRIER: "7", **ELECTIONS, **LOADING}),
        ("60000001", {BARRIER: "0", **ELECTIONS}),
        ("60000006", {BARRIER: "1", **MIGRATING}),
        ("63999999", {BARRIER: "999999", **ELECTIONS, **MIGRATING}),
        ("64000004", {BARRIER: "1", SLOT_STATS: "no"}),
        ("68000004", {BARRIER: "1", SLOT_STATS: "net"}),
        ("72000005", {BARRIER: "1", SLOT_STATS: "mem", **ELECTIONS}),
        ("79999999", {BARRIER: "999999", SLOT_STATS: "net mem", **ELECTIONS, **MIGRATING}),
        ("620000006", {BARRIER: "1", borrowed.JOB_LOG: "1000", **MIGRATING}),
    ],
)
def test_marks_that_earlier_versions_left_keep_their_meaning(mark: str, own: dict[str, str]) -> None:
    assert borrowed.encode_mark(own) == mark
    borrowed_now = {NO_FAILOVER: "yes", ALLOW_MIGRATION: "no", SLOT_STATS: "yes", BARRIER: mark}
    assert borrowed.decode_mark(borrowed_now) == own
    assert borrowed.is_mark(mark)


@given(ANY_OWN, st.sampled_from([337, 537, 937, 2037, 14037, 2137]))
def test_own_values_are_restored_with_elections_last(own: Mapping[str, str], timeout: int) -> None:
    config = lowered(own, timeout)
    assert int(config[BARRIER]) < 2**31
    assert borrowed.decode_mark(config) == own
    assert config[NO_FAILOVER] == "yes"
    assert int(config[NODE_TIMEOUT]) <= int(own[NODE_TIMEOUT]), "a lower timeout of the user's is kept"
    first = borrowed.timeout_to_revert(config)
    assert set(first) <= {NODE_TIMEOUT}
    between = config | first
    assert between[NODE_TIMEOUT] == own[NODE_TIMEOUT]
    assert borrowed.decode_mark(between) == own, "another run still sees that elections are off"
    assert borrowed.timeout_to_revert(between) == {}
    assert between | borrowed.values_to_revert(between) == {**CHOSEN, **own}
    assert config | borrowed.values_to_revert(between) == {**CHOSEN, **own}, (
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
    assert borrowed.with_cpu_stats(counted, word) == expected


@pytest.mark.slow
@given(ANY_CONFIG, st.booleans(), st.booleans(), st.booleans())
def test_held_settings_are_restored_and_no_others_change(
    config: dict[str, str], elections: bool, migration: bool, counts: bool
) -> None:
    # Servers that count memory or network use on their own have another word for it.
    word = "yes" if config.get(SLOT_STATS) == "no" else "cpu"
    changed = held(config, elections=elections, migration=migration, counting=word if counts else "")
    borrows = (elections and config[NO_FAILOVER] == "no") or (
        migration and config.get(ALLOW_MIGRATION) == "yes"
    )
    borrows |= counts and SLOT_STATS in config and not borrowed.has_cpu_stats(config)
    differing = {key for key in config if changed[key] != config[key]}
    assert differing <= {BARRIER, NO_FAILOVER, ALLOW_MIGRATION, SLOT_STATS}
    assert borrowed.has_cpu_stats(changed) == (
        borrowed.has_cpu_stats(config) or (counts and SLOT_STATS in config)
    )
    assert (changed != config) == (borrowed.decode_mark(changed) is not None) == borrows
    assert changed | borrowed.values_to_revert(changed) == config
    assert borrowed.timeout_to_revert(changed) == {}
    assert not elections or changed[NO_FAILOVER] == "yes"
    assert not migration or changed.get(ALLOW_MIGRATION, "no") == "no"
    assert held(held(config, elections=False), migration=False) == held(config), "one after the other"
    assert held(held(config, elections=False, migration=False, counting=word)) == held(config, counting=word)


@pytest.mark.parametrize(("own", "short"), [("1000", "10"), ("50", "50"), ("10", "10")])
def test_only_a_job_log_of_the_default_length_is_shortened(own: str, short: str) -> None:
    config = held({**SERVING, borrowed.JOB_LOG: own}, elections=False)
    to_keep = borrowed.originals_to_pin(
        config, elections=False, migration=False, slot_stats=False, job_log=True
    )
    changed = config | borrowed.pinned_values(to_keep, config, "")
    assert (changed[borrowed.JOB_LOG], changed[ALLOW_MIGRATION]) == (short, "no")
    assert changed | borrowed.values_to_revert(changed) == {**SERVING, borrowed.JOB_LOG: own}


def test_the_job_log_is_shortened_only_on_request() -> None:
    assert held({**SERVING, borrowed.JOB_LOG: "1000"})[borrowed.JOB_LOG] == "1000"


def test_a_timeout_is_higher_than_the_nodes_own_only_up_to_the_high_one() -> None:
    own = {**OWN, NODE_TIMEOUT: "5000"}
    timeouts = [borrowed.lowered_values(own, 30_037, high)[NODE_TIMEOUT] for high in (0, 14_037, 60_037)]
    assert timeouts == ["5000", "14037", "30037"]


@given(ANY_OWN)
def test_holding_restores_lowered_timers_in_the_same_step(own: dict[str, str]) -> None:
    config = held({**lowered(own), ALLOW_MIGRATION: "yes"})
    assert config | borrowed.values_to_revert(config) == {**CHOSEN, **own, ALLOW_MIGRATION: "yes"}
    assert config[NODE_TIMEOUT] == own[NODE_TIMEOUT]


def test_the_mark_is_set_first_and_restored_last() -> None:
    lowering, restoring = (
        list(borrowed.lowered_values(OWN, 537) or ()),
        list(borrowed.values_to_revert(lowered(OWN))),
    )
    assert [lowering[:2], lowering[-1]] == [[BARRIER, NO_FAILOVER], NODE_TIMEOUT]
    assert [restoring[0], restoring[-2:]] == [NODE_TIMEOUT, [NO_FAILOVER, BARRIER]]
    own = borrowed.originals_to_pin(SERVING, elections=True, migration=True, slot_stats=False)
    assert list(borrowed.pinned_values(own, SERVING, "") or ()) == [BARRIER, ALLOW_MIGRATION, NO_FAILOVER]
    assert list(borrowed.values_to_revert(held(SERVING))) == [NO_FAILOVER, ALLOW_MIGRATION, BARRIER]


@pytest.mark.parametrize(
    "config",
    [
        SERVING,
        {},  # CONFIG refused
        {**SERVING, NO_FAILOVER: "yes", ALLOW_MIGRATION: "no"},
        {**OWN, NODE_TIMEOUT: "2037"},
        {**OWN, NODE_TIMEOUT: "15037", NO_FAILOVER: "yes"},
        {**OWN, BARRIER: lowered(OWN)[BARRIER]},
        *({**lowered(OWN), BARRIER: barrier} for barrier in ("1", "1099999999", "2124000000")),
        {**SERVING, BARRIER: held(SERVING)[BARRIER], NODE_TIMEOUT: "537"},
        *({**held(SERVING), BARRIER: barrier} for barrier in ("1", "60000000", "59999999", "80000001")),
        {**held(SERVING, migration=False), NO_FAILOVER: "no", ALLOW_MIGRATION: "no"},
        {**held(SERVING, elections=False), ALLOW_MIGRATION: "yes", SLOT_STATS: "yes"},
        {**SERVING, BARRIER: "64000000", SLOT_STATS: "no"},
        *({**held(SERVING), BARRIER: never} for never in ("99999999", "100000000", "999999999")),
    ],
)
def test_a_mark_alone_and_values_without_a_mark_are_not_restored(config: Mapping[str, str]) -> None:
    assert borrowed.decode_mark(config) is None
    assert borrowed.values_to_revert(config) == borrowed.timeout_to_revert(config) == {}
    assert not borrowed.is_pinned_until_synced(config)
    assert not [*leftover_settings.borrowed_setting_warnings({"a": node(config)})]


BY_HAND = st.fixed_dictionaries(
    {},
    optional={
        NODE_TIMEOUT: st.just("8000"),
        SYNC_DELAY: st.just("1"),
        NO_FAILOVER: st.just("no"),
        ALLOW_MIGRATION: st.just("yes"),
        BARRIER: st.integers(0, 9).map(str),
    },
)


@pytest.mark.slow
@given(ANY_OWN, ANY_CONFIG, BY_HAND, st.booleans())
@example(OWN, OWN, {NODE_TIMEOUT: "8000"}, False)
def test_values_that_a_user_sets_during_a_run_stay(
    own: dict[str, str], original: dict[str, str], by_hand: dict[str, str], holds: bool
) -> None:
    before = original if holds else {**CHOSEN, **own}
    to_hold = borrowed.originals_to_pin(original, elections=True, migration=True, slot_stats=False)
    values = to_hold if holds else own
    config = {**(held(original) if holds else lowered(own)), **by_hand}
    if values:
        config |= borrowed.mark_repair_values(values, config)
    config |= borrowed.timeout_to_revert(config)
    config |= borrowed.values_to_revert(config)
    assert config == {**before, **by_hand}
    assert not values or borrowed.mark_repair_values(values, config) == {}


def test_a_mark_is_made_again_only_where_it_is_lost() -> None:
    assert borrowed.mark_repair_values(OWN, lowered(OWN)) == {}
    assert borrowed.mark_repair_values(OWN, {**lowered(OWN), BARRIER: "1"}) == {
        BARRIER: lowered({**OWN, BARRIER: "1"})[BARRIER]
    }


def test_a_held_node_without_its_mark_gets_one_for_what_is_still_held() -> None:
    own = borrowed.originals_to_pin(SERVING, elections=True, migration=True, slot_stats=False)
    by_hand = {NO_FAILOVER: "no", BARRIER: "1"}
    again = held({**SERVING, **by_hand}, elections=False)
    assert borrowed.mark_repair_values(own, {**held(SERVING), **by_hand}) == {BARRIER: again[BARRIER]}


def test_a_handshake_lasts_as_long_as_the_timeout_and_at_least_a_second() -> None:
    assert [round(borrowed.handshake_seconds(timeout), 1) for timeout in (0.337, 15.0)] == [1.3, 15.3]


@pytest.mark.parametrize("unknown", [NODE_TIMEOUT, BARRIER])
def test_a_node_whose_own_values_are_not_known_is_not_lowered(unknown: str) -> None:
    assert borrowed.lowered_values({key: value for key, value in OWN.items() if key != unknown}, 537) is None


def test_before_redis_5_everything_is_restored_in_one_step() -> None:
    own = {key: OWN[key] for key in (NODE_TIMEOUT, SYNC_DELAY, BARRIER)}
    config = {**own, **(borrowed.lowered_values(own, 537) or {})}
    assert NO_FAILOVER not in config
    assert borrowed.decode_mark(config) == own
    assert borrowed.timeout_to_revert(config) == borrowed.values_to_revert(config) == own


@pytest.mark.parametrize(
    ("key", "value"),
    [
        (NODE_TIMEOUT, "1000000"),
        (SYNC_DELAY, "32"),
        (BARRIER, "8"),
        (BARRIER, "1200000000"),
        (SYNC_DELAY, ""),
    ],
)
def test_a_node_whose_values_do_not_fit_into_a_mark_is_not_lowered(key: str, value: str) -> None:
    own = {**OWN, key: value}
    assert borrowed.oversized_setting(own) == key
    assert borrowed.lowered_values(own, 537) is None
    reason = borrowed.no_boost_reason(topology("a"), {"a": node(own)}, wanted=True, replicas=False)
    assert reason == f"a has {key} {value}, which is too high to save and restore"


@pytest.mark.parametrize("barrier", ["1000000", "1200000000", "", "-1"])
def test_a_node_whose_barrier_does_not_fit_is_not_held(barrier: str) -> None:
    assert borrowed.pinned_values({NO_FAILOVER: "no", BARRIER: barrier}, SERVING, "") is None


def test_no_mark_restores_elections_that_were_off() -> None:
    assert borrowed.encode_mark({**OWN, NO_FAILOVER: "yes"}) is None


def test_a_node_that_does_not_report_its_delay_is_lowered_without_it() -> None:
    own = {key: value for key, value in OWN.items() if key != SYNC_DELAY}
    config = {**own, **(borrowed.lowered_values(own, 537) or {})}
    assert (config[NODE_TIMEOUT], SYNC_DELAY in config) == ("537", False)
    assert config | borrowed.values_to_revert(config) == own


def test_settings_that_users_chose_or_servers_lack_are_left_alone() -> None:
    assert borrowed.original_timers(node(OWN), OWN) == OWN
    chosen = {**OWN, **CHOSEN}
    assert borrowed.original_timers(node(chosen), chosen) == {
        key: OWN[key] for key in (NODE_TIMEOUT, SYNC_DELAY, BARRIER)
    }
    assert DISKLESS_LOAD not in borrowed.original_timers(node(OWN, server="redis"), OWN), (
        "only Valkey gains by it"
    )
    without = {key: value for key, value in OWN.items() if key != NO_FAILOVER}
    for config in (without, {**SERVING, NO_FAILOVER: "yes", ALLOW_MIGRATION: "no"}, {NO_FAILOVER: "no"}, {}):
        assert borrowed.originals_to_pin(config, elections=True, migration=True, slot_stats=False) == {}


OLD = {key: OWN[key] for key in (NODE_TIMEOUT, SYNC_DELAY, BARRIER)}


@pytest.mark.parametrize(
    ("configs", "flags", "reason"),
    [
        ([OWN], {}, None),
        ([lowered(OWN)], {}, None),
        ([OLD], {"replicas": False}, None),
        ([OLD], {}, f"a cannot turn off elections ({NO_FAILOVER} requires Redis 5.0)"),
        ([OWN], {"wanted": False}, "turned off"),
        (
            [OWN, {**OWN, NODE_TIMEOUT: "x"}],
            {},
            f"b has {NODE_TIMEOUT} x, which is too high to save and restore",
        ),
        ([OWN, {NO_FAILOVER: "no", BARRIER: "1"}], {}, "b rejects CONFIG GET"),
        ([OWN, {NO_FAILOVER: "no", NODE_TIMEOUT: "9"}], {}, "b rejects CONFIG GET"),
    ],
)
def test_the_reason_for_no_boost_is_given(
    configs: list[dict[str, str]], flags: dict[str, bool], reason: str
) -> None:
    views = dict(zip("ab", map(node, configs), strict=False))
    asked = {"wanted": True, "replicas": True, **flags}
    assert borrowed.no_boost_reason(topology("a"), views, **asked) == reason
    assert borrowed.no_boost_reason(topology("a", boost=False), views, **asked) == "turned off"


def test_there_is_no_boost_beside_nodes_that_serve_or_hold_keys() -> None:
    ok = {"cluster_state": "ok"}
    for b in (node(OWN, slots=Slots.parse("0-5"), cluster=ok), node(OWN, databases={0: 1})):
        views = {"a": node(OWN, cluster=b.cluster), "b": b}
        assert (
            borrowed.no_boost_reason(topology("a"), views, wanted=True, replicas=True) == "b is already live"
        )


def test_nodes_without_clients_get_a_boost_unless_they_hold_keys():
    owner = node(OWN, slots=Slots.parse("0-5"), cluster={"cluster_state": "ok"})
    for view, reason in ((owner, None), (node(OWN, databases={0: 1}), "a is already live")):
        views = Views(a=view).without_clients()
        assert borrowed.no_boost_reason(topology("a"), views, wanted=True, replicas=True) == reason


def test_elections_wait_for_a_sync_only_where_they_are_held() -> None:
    assert borrowed.is_pinned_until_synced(held(SERVING, migration=False))
    assert not borrowed.is_pinned_until_synced(held(SERVING, elections=False))
    assert not borrowed.is_pinned_until_synced(lowered(OWN)), "the boost waits for calm"


def test_status_distinguishes_lowered_and_held_nodes() -> None:
    counting = held({**SERVING, SLOT_STATS: "no"}, elections=False, migration=False, counting="yes")
    configs = (lowered(OWN), held(SERVING), lowered(OWN), SERVING, counting)
    views = dict(zip("abcde", map(node, configs), strict=True))
    assert borrowed.lowered_nodes(views) == ["a", "b", "c", "e"]
    warnings = [*leftover_settings.borrowed_setting_warnings(views)]
    assert shown(warnings) == sections("timers.txt")["lowered and held by another run"]
    assert {warning.kind for warning in warnings} == {Kind.SETTINGS_LOWERED}
    assert not [*leftover_settings.unmarked_setting_warnings(views)]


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
    "lowered by an early version": [
        node({**OFF, NODE_TIMEOUT: "537", SYNC_DELAY: "0", DISKLESS_LOAD: "on-empty-db"})
    ],
}


@pytest.mark.parametrize("name", BY_USERS)
def test_settings_of_users_and_early_versions_are_warned_about(name: str) -> None:
    warnings = [*leftover_settings.unmarked_setting_warnings(dict(zip("abc", BY_USERS[name], strict=False)))]
    assert shown(warnings) == sections("timers.txt")[name]
    # `up` does not change what users have set.
    kind = Kind.SETTINGS_LOWERED if name == "lowered by an early version" else Kind.OTHER
    assert {warning.kind for warning in warnings} == {kind}


@pytest.mark.parametrize("barrier", ["2", "1099999999", "60000000", "60000004", "63999996", "80000000"])
def test_other_barriers_are_not_warned_about(barrier: str) -> None:
    assert not [*leftover_settings.unmarked_setting_warnings({"a": node({**OWN, BARRIER: barrier})})]


EARLY = {**OWN, NODE_TIMEOUT: "537", SYNC_DELAY: "0", NO_FAILOVER: "yes"}


def test_an_early_version_is_recognized_by_three_settings_together() -> None:
    assert borrowed.is_lowered_without_mark(EARLY)
    assert not [
        key
        for key in (NODE_TIMEOUT, SYNC_DELAY, NO_FAILOVER)
        if borrowed.is_lowered_without_mark({**EARLY, key: OWN[key]})
    ]


@pytest.mark.parametrize(
    ("changed", "run_id", "restored_by_mark"),
    [
        ({}, "now", True),
        ({}, "before", True),
        ({NODE_TIMEOUT: OWN[NODE_TIMEOUT]}, "now", True),
        ({NODE_TIMEOUT: OWN[NODE_TIMEOUT]}, "", True),
        ({NODE_TIMEOUT: OWN[NODE_TIMEOUT]}, "before", False),
        ({NODE_TIMEOUT: OWN[NODE_TIMEOUT], NO_FAILOVER: "no", SYNC_DELAY: OWN[SYNC_DELAY]}, "now", False),
    ],
    ids=[
        *("lowered", "kept over a restart", "elections left", "of no known server"),
        *("elections by configuration", "restored"),
    ],
)
def test_a_record_becomes_a_mark(changed: dict[str, str], run_id: str, restored_by_mark: bool) -> None:
    view = replace(node({**EARLY, **changed}), info={"run_id": "now"})
    own = {key: OWN[key] for key in (NODE_TIMEOUT, SYNC_DELAY, NO_FAILOVER)}
    record = {"run_id": run_id, **own} if run_id else own
    marked = borrowed.with_marks(Views({"a": view, "b": view}), {"a": record, "gone": own})
    assert marked["b"] == view
    assert (borrowed.decode_mark(marked["a"].config) is not None) == restored_by_mark
    after = {**marked["a"].config, **borrowed.values_to_revert(marked["a"].config)}
    assert after == (OWN if restored_by_mark else {**EARLY, **changed})


def test_own_values_that_fit_into_no_mark_are_restored_at_once() -> None:
    own = {NODE_TIMEOUT: OWN[NODE_TIMEOUT], SYNC_DELAY: "60", NO_FAILOVER: "no"}
    assert borrowed.mark_from_record(node(EARLY), own) == own
    assert borrowed.with_marks({"a": node(EARLY)}, {"a": own}) == {"a": node(EARLY)}
    assert borrowed.mark_from_record(node({}), own) is None, "the settings of the node are unknown"


@pytest.mark.parametrize("stale", ["yes", "no"])
@pytest.mark.parametrize(
    ("delay", "borrowed_delay"), [("5", "0"), ("0", "0"), ("20", "20"), ("3600", "3600")]
)
def test_stale_reads_and_only_the_default_delay_are_borrowed(
    stale: str, delay: str, borrowed_delay: str
) -> None:
    config = {**SERVING, borrowed.SERVE_STALE: stale, SYNC_DELAY: delay}
    original = borrowed.originals_to_pin(config, stale_reads=True, sync_delay=True, migration=True)
    pinned = config | (borrowed.pinned_values(original, config, "") or {})
    assert (pinned[borrowed.SERVE_STALE], pinned[SYNC_DELAY]) == ("no", borrowed_delay)
    assert borrowed.is_pinned_until_synced(pinned) == (stale == "yes")
    assert borrowed.original_settings(pinned) == config
    hold = {SYNC_DELAY: "3600"}
    assert borrowed.original_settings(pinned | hold) == config | hold


def test_a_run_takes_over_a_pinned_sync_delay_but_not_the_delay_of_a_boost() -> None:
    config = {**SERVING, SYNC_DELAY: "5"}
    pinned = borrowed.pinned_values(borrowed.originals_to_pin(config, sync_delay=True), config, "")
    assert borrowed.originals_to_pin(config | pinned, migration=True)[SYNC_DELAY] == "5"
    lowered = borrowed.lowered_values({**OWN, SYNC_DELAY: "5"}, 337)
    assert SYNC_DELAY not in borrowed.originals_to_pin(config | lowered, migration=True)


@pytest.mark.parametrize(("also", "ending"), [({}, ""), ({NO_FAILOVER: "no"}, " and elections off")])
def test_elections_are_named_with_stale_reads_only_if_they_are_off(also: dict[str, str], ending: str) -> None:
    described = leftover_settings.describe_borrowed({borrowed.SERVE_STALE: "yes", **also})
    assert described == f"replica-serve-stale-data no{ending}"


def test_the_promotion_of_a_barred_replica_names_the_node_and_the_setting() -> None:
    warning = leftover_settings.barred_promotion_warning("d")
    assert (warning.code, warning.node) == ("barred-promoted", "d")
    assert warning.message.startswith("d is promoted despite cluster-replica-no-failover yes")


@pytest.mark.parametrize(
    ("config", "offset", "stands"),
    [
        ({}, "0", True),
        ({NO_FAILOVER: "no"}, "0", True),
        ({NO_FAILOVER: "yes"}, "1", False),
        ({NO_FAILOVER: "if-empty"}, "0", False),
        ({NO_FAILOVER: "if-empty"}, "1", True),
    ],
)
def test_a_replica_stands_for_election_unless_its_setting_bars_it(config, offset, stands) -> None:
    replica = View("a", "10.0.0.1", (PEER,), {"slave_repl_offset": offset}, config=config)
    assert leftover_settings.stands_for_election(replica) is stands
