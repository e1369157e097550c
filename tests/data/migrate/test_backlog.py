"""Which keys a migration copies again, which commands it replays, and when it is ready to cut over."""

from __future__ import annotations

import pytest

from clusterboot.data.migrate import replay_budget
from clusterboot.data.migrate.backlog import Backlog, Obstacle
from clusterboot.data.migrate.cutover_timing import (
    CatchUp,
    distance_refusal,
    distance_warnings,
    slow_round_problem,
)
from clusterboot.data.migrate.writes import command_table

_ONE_KEY = "SET RPUSH LPOP HSET HSETEX HPEXPIREAT PEXPIREAT SPUBLISH XADD XTRIM"
_ROWS = {
    **dict.fromkeys(_ONE_KEY.split(), ("", 1, 1, 1)),
    **dict.fromkeys(("RENAME", "LMOVE", "RPOPLPUSH", "COPY", "SMOVE"), ("", 1, 2, 1)),
    **dict.fromkeys(("DEL", "SUNIONSTORE"), ("", 1, -1, 1)),
    **dict.fromkeys(("SORT", "ZUNIONSTORE"), ("movablekeys", 1, 1, 1)),
    **dict.fromkeys(("EVAL", "MSETEX"), ("movablekeys", 0, 0, 0)),
    "MSET": ("", 1, -1, 2),
    "BITOP": ("", 2, -1, 1),
    "VADD": ("write module", 1, 1, 1),
    "JSON.SET": ("write", 1, 1, 1),
    "FLUSHALL": ("write", 0, 0, 0),
}
TABLE = command_table(
    [
        *(
            [name.lower().encode(), 0, flags.encode().split(), *keys]
            for name, (flags, *keys) in _ROWS.items()
        ),
        [b"xgroup", 0, [], 0, 0, 0, [], [], [], [[b"xgroup|create", 0, [b"write"], 2, 2, 1]]],
        # Invented commands, as a newer server might have them.
        [b"newstore", 0, [b"write"], 1, 2, 1],
        [b"later|pair", 0, [b"write"], 2, 3, 1],
        [b"later|single", 0, [b"write"], 2, 2, 1],
        [b"odd|clear", 0, [b"write"], 0, 0, 0],
        [b"odd|set", 0, [b"write"], 2, 2, 1],
    ]
)
BIG, HUGE = 2**15, 2**21


class Stream:
    """A backlog that is fed commands as text, and whose rounds are carried out at once."""

    def __init__(self, max_replayed=1000, **sizes):
        self.backlog, self.offset = (
            Backlog(TABLE, {f"{{t}}{key}".encode(): size for key, size in sizes.items()}, max_replayed),
            0,
        )

    def add(self, *commands):
        for command in commands:
            self.offset += 10
            self.backlog.add(command.replace("$", "{t}").encode().split(), self.offset - 10, self.offset)
        return self

    def round(self, now=0.0, ahead=0, **options):
        """Return the replayed commands, the copied keys, and the keys that are copied for replay."""
        replays, batches, group_batches = self.backlog.take(now, **options)
        groups = [group for batch in group_batches for group in batch]
        for key in (key for keys in (*batches, *groups) for key in keys):
            self.backlog.note_copy(key, 0.3)
        for group in groups:
            self.backlog.start_replay(group, self.offset + 10 * ahead)

        def text(words):
            return b" ".join(words).decode().replace("{t}", "$")

        copied, exact = (text(sorted(key for keys in part for key in keys)) for part in (batches, groups))
        return [text(words) for _, words in replays], copied, exact


@pytest.mark.parametrize(
    ("command", "keys"),
    [
        ("set a 1", "a"),
        ("NEWSTORE a b", "a b"),
        ("LATER PAIR a b", "PAIR a b"),
        ("MSET a 1 b 2", "a b"),
        ("RENAME a b", "a b"),
        ("DEL a b c", "a b c"),
        ("XGROUP CREATE a g 0", "a"),
        ("SUNIONSTORE a b c", "a"),
        ("ZUNIONSTORE a 2 b c", "a"),
        ("BITOP AND a b c", "a"),
        ("COPY b a", "a"),
        ("SORT b LIMIT 0 1 store a", "a"),
        ("MSETEX 1 a v", "1 a v"),
        *((command, "") for command in ("ping", "SPUBLISH a b", "REPLCONF GETACK *", "SCRIPT FLUSH")),
    ],
)
def test_the_keys_that_a_command_changes_are_copied(command, keys):
    assert Stream().add(command).round() == ([], keys, "")


@pytest.mark.parametrize(
    "commands", ["FLUSHALL", "VADD a", "JSON.SET a", "EVAL x 0", "NEW a", "SELECT 3,SET a 1"]
)
def test_what_cannot_be_followed_stops_it(commands):
    with pytest.raises(Obstacle):
        Stream().add(*commands.split(","))


def test_only_commands_that_a_cluster_would_reject_are_counted():
    stream = Stream().add(
        "MSET a 1 b 2", "MSET $a 1 $b 2", "ZUNIONSTORE a 1 b", "MULTI", "DEL a", "DEL b", "EXEC"
    )
    stream.add("MULTI", "SET a 1", "SET b 1", "EXEC", "MULTI", "MSET $a 1 $b 2", "SET $c 1", "EXEC")
    assert stream.backlog.cross_slot == {"MSET": 1, "ZUNIONSTORE": 1, "MULTI or a script": 1}


def test_a_big_key_is_replayed_from_the_offset_of_its_copy_until_a_command_cannot_be():
    stream = Stream(q=BIG).add("RPUSH $q 1", "RPUSH $small 1")
    assert stream.round(ahead=1) == ([], "$small", "$q")
    assert stream.add("RPUSH $q 2", "RPUSH $q 3", "PEXPIREAT $q 1").round() == (["RPUSH $q 3"], "", "")
    assert stream.add("HSETEX $q KEEPTTL FIELDS 1 f v", "DEL $q").round() == (["HSET $q f v"], "$q", "")
    assert stream.add("RPUSH $q 4").round() == ([], "", "$q")


@pytest.mark.parametrize(
    ("command", "replayed"),
    [
        ("SMOVE $k $other a", "SREM $k a"),
        ("SMOVE $other $k a", "SADD $k a"),
        ("XADD $k NOMKSTREAM MAXLEN = 5 limit 9 1-1 a b", "XADD $k NOMKSTREAM MAXLEN = 5 1-1 a b"),
        ("XTRIM $k MINID = 1-1 LIMIT 9", "XTRIM $k MINID = 1-1"),
        ("XADD $k 1-1 = 5 LIMIT 9", "XADD $k 1-1 = 5 LIMIT 9"),
    ],
)
def test_some_commands_are_replayed_in_another_form(command, replayed):
    stream = Stream(k=BIG).add("PEXPIREAT $k 1")
    stream.round()
    assert stream.add(command).round()[0] == [replayed]


def test_a_key_that_gets_a_plain_copy_is_no_longer_replayed():
    stream = Stream(max_replayed=1, q=BIG, r=BIG).add("RPUSH $q 1")
    stream.round()
    assert stream.add("RPUSH $r 1").round(now=300) == ([], "$q", "$r")  # an idle key makes room
    assert stream.add("RPUSH $q 2").round(now=301) == ([], "$q", "")


def test_a_busy_key_keeps_its_place_and_a_huge_key_needs_none():
    stream = Stream(max_replayed=1, q=2 * BIG, r=BIG, h=HUGE)
    assert stream.add("RPUSH $r 1", "RPUSH $q 1").round() == ([], "$r", "$q")
    stream.round(now=299)
    assert stream.add("RPUSH $q 2", "RPUSH $r 2", "RPUSH $h 1").round(now=300) == (["RPUSH $q 2"], "$r", "$h")


def test_streams_take_more_of_the_budget(monkeypatch):
    monkeypatch.setattr(replay_budget, "_MIN_KEYS_PER_SHARD", 1)
    stream = Stream(max_replayed=9, a=BIG, b=BIG).add("XADD $a 1-1 n 1", "XADD $b 1-1 n 1")
    assert stream.round()[2] == "$a $b"
    assert stream.add("XADD $a 2-1 n 1", "XADD $b 2-1 n 1").round()[1] == "$a"


def test_a_medium_key_is_replayed_once_it_counts_as_big():
    stream = Stream()
    stream.backlog.count_as_big(b"{t}q", 2000)
    assert stream.add("RPUSH $q 1").round() == ([], "", "$q")


def test_a_command_that_is_added_while_its_key_waits_for_its_copy_is_not_applied_twice():
    stream = Stream(q=BIG, r=BIG).add("RPUSH $q 1")
    stream.round()
    [[group]] = stream.add("RPOPLPUSH $q $r").backlog.take(0).group_batches
    stream.add("RPUSH $q 2", "RPUSH $r 2")
    stream.backlog.start_replay(group, stream.offset)
    assert stream.add("RPUSH $q 3").round() == (["RPUSH $q 3"], "", "")


def test_during_the_copy_no_replay_starts_and_no_change_is_forgotten():
    stream = Stream(q=BIG, s=BIG, h=HUGE).add("RPUSH $q 1", "SET $s 1", "SET $h 1", "SET a 1")
    assert sorted(stream.backlog.take_plain_copies()) == [b"a", b"{t}s"]
    assert stream.add("SET a 2").round() == ([], "a $h", "$q")


def test_one_slow_copy_does_not_make_a_key_slow():
    stream = Stream(h=HUGE).add("SET $h 1")
    for seconds in (0.01, 0.02, 0.9, 0.8):
        stream.backlog.note_copy(b"{t}h", seconds)
    assert stream.backlog.slow_keys() == {b"{t}h": 0.02}


def test_a_move_out_of_a_big_list_is_a_pop_and_a_move_into_it_replays_both_lists():
    stream = Stream(q=BIG).add("RPUSH $q 1")
    stream.round()
    assert stream.add("LMOVE $q $s LEFT LEFT", "RPOPLPUSH $q x").round() == (
        ["LPOP $q", "RPOP $q"],
        "x $s",
        "",
    )
    assert stream.add("RPOPLPUSH $s $q").round() == ([], "", "$q $s")
    assert stream.add("RPOPLPUSH $s $q", "RPOPLPUSH $q $q").round()[0] == [
        "RPOPLPUSH $s $q",
        "RPOPLPUSH $q $q",
    ]
    assert stream.add("RPOPLPUSH x $q").round() == ([], "x $q", "")


def test_a_hash_with_field_ttls_is_never_replayed():
    stream = Stream(h=BIG)
    stream.backlog.never_replay([b"{t}h"])
    assert stream.add("HSET $h a 1").round() == ([], "$h", "")


def test_a_huge_key_that_keeps_being_rewritten_waits_until_it_is_quiet_or_writes_are_paused():
    stream = Stream(h=HUGE)
    assert [stream.add("SET $h 1").round(now)[1] for now in range(0, 20, 4)] == ["$h"] * 3 + [""] * 2
    assert stream.backlog.slow_keys() == {b"{t}h": 0.3}
    assert [stream.round(now)[1] for now in (20, 21, 22)] == ["", "$h", ""]
    assert stream.add("SET $h 1").round(23, everything=True)[1] == "$h"


def test_it_is_ready_once_a_round_fits_in_a_quarter_of_the_pause_and_gives_up_if_rounds_stop_shrinking():
    attempt = CatchUp(0.5, 0)
    for now, seconds in enumerate([64, 32, 16, 8, 4, 2, 1, *[0.95] * 9]):
        attempt.record_round(seconds, {}, now)
        assert not attempt.is_ready
        assert not attempt.is_hopeless(now)
    assert attempt.is_hopeless(16)
    attempt.record_round(0.1, {b"k": 0.1}, 17)
    assert not attempt.is_ready
    attempt.record_round(0.1, {}, 18)
    assert attempt.is_ready


def test_the_reason_for_giving_up_names_the_slowest_key_or_the_lag():
    assert (
        slow_round_problem(0.01, {b"a": 0.2, b"b": 0.7}, 0.5).message
        == "the key 'b' keeps being rewritten, and copying it takes 0.7 s."
    )
    assert (
        slow_round_problem(2, {b"a": 0.2}, 0.5).message
        == "the target stays 2 s behind, but a pause of 0.5 s allows only 0.12 s."
    )
    assert distance_refusal(0.005, 0.005, 0.5) is None
    assert distance_refusal(0.08, 0.001, 0.5).hint.endswith("--max-pause 2")
    assert slow_round_problem(0.01, {b"a": 9}, 0.5).hint == "stop its writer"


def test_a_target_from_30_ms_away_gets_a_warning_that_its_hint_ends():
    assert list(distance_warnings(0.0002, 0.025, 0.5)) == []
    assert distance_refusal(0.0002, 0.03, 0.5) is None
    [problem] = distance_warnings(0.0002, 0.03, 0.5)
    assert problem.message == (
        "a round trip takes 0.2 ms to the source and 30 ms to the target, so the cutover may never fit in a "
        "pause of 0.5 s."
    )
    assert problem.hint == "run clusterboot closer to the target, or add --max-pause 2"
    assert list(distance_warnings(0.0002, 0.03, 2)) == []


def test_a_write_that_names_no_keys_stops_the_migration_even_as_a_subcommand():
    with pytest.raises(Obstacle):
        Stream().add("ODD CLEAR")
