"""The write rate that a dry run derives from a source's statistics."""

from __future__ import annotations

import pytest

from clusterboot.data.migrate.workload import Statistics, backlog_cover, rate_warnings, write_rate
from clusterboot.data.migrate.writes import command_table
from clusterboot.data.results import WriteRate

TABLE = command_table(
    [
        [b"set", 0, [b"write"], 1, 1, 1],
        [b"get", 0, [b"readonly"], 1, 1, 1],
        [b"cluster|flushslot", 0, [b"write"], 0, 0, 0],
    ]
)


@pytest.mark.parametrize(
    ("backlog", "fields", "rate"),
    [
        ("0", {"rdb_changes_since_last_save": "900"}, (50, 4000)),
        ("1", {"rdb_changes_since_last_save": "900"}, (50, 1000)),
        ("1", {"rdb_changes_since_last_save": "10", "expired_keys": "4"}, (7, 1000)),
        ("1", {"rdb_last_save_time": "5"}, (50, 1000)),
        ("0", {}, (0, 0)),
    ],
)
def test_only_what_would_be_replicated_counts(backlog, fields, rate):
    before = Statistics({"repl_backlog_active": backlog}, {"set": 20})
    traffic = {"total_net_input_bytes": "8000", "master_repl_offset": "2000"}
    after = Statistics(traffic | fields, {"set": 120, "get": 500, "cluster|nodes": 8})
    assert write_rate(before, after, 2, TABLE) == WriteRate(*rate)


@pytest.mark.parametrize(
    ("backlog", "calls", "is_known"),
    [
        ("0", {"evalsha": 8}, False),
        ("0", {"fcall": 1}, False),
        ("1", {"evalsha": 8}, True),
        ("0", {"eval_ro": 8}, True),
        ("0", {}, True),
    ],
)
def test_what_scripts_replicate_is_known_only_from_a_backlog(backlog, calls, is_known):
    before = Statistics({"repl_backlog_active": backlog}, {"evalsha": 7})
    traffic = {"total_net_input_bytes": "80", "master_repl_offset": "200", "rdb_changes_since_last_save": "9"}
    after = Statistics(traffic, {"set": 9, "evalsha": 7} | calls)
    rate = write_rate(before, after, 1, TABLE)
    assert (rate.writes, rate.is_size_known) == (9, is_known)
    assert (backlog_cover([after, after], [WriteRate(1, 100), rate]) is not None) == is_known


def test_too_many_writes_or_bytes_get_a_warning():
    rates = [WriteRate(10_000, 10**7), WriteRate(90_000, 10**7), WriteRate(100, 100 * 1024**2)]
    assert [problem.message for rate in rates for problem in rate_warnings(rate)] == [
        "the source gets 90,000 writes a second, and clusterboot may not keep up.",
        "the source gets 100 MB of writes a second, and clusterboot may not keep up.",
    ]


def test_the_backlog_of_the_busiest_primary_decides():
    primaries = [Statistics({"repl_backlog_size": str(size)}, {}) for size in (1000, 8000, 10)]
    rates = [WriteRate(1, 100), WriteRate(1, 400), WriteRate(0, 0)]
    assert backlog_cover(primaries, rates) == (10, 24_000)
    assert backlog_cover(primaries[2:], rates[2:]) is None
