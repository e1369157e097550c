"""Redis 8.12 is untested. These replies are written from the docs of BLESS and SEXPIRE on redis.io."""

import pytest

from clusterboot.core.keys.differences import TTL_DIFFERS, VALUE_DIFFERS, Key, check_value
from clusterboot.core.keys.rdb_types import may_have_inner_ttls
from clusterboot.core.nodes.parsing import parse_info
from clusterboot.core.nodes.versions import may_load_file
from clusterboot.core.nodes.views import View
from clusterboot.data.newer_servers import newer_server_warnings


def server(version, more=""):
    info, _ = parse_info(f"redis_version:{version}\r\n{more}")
    return View("a", "", (), info=info)


def result_of(key, source, target):
    """Run the check of a key. `source` and `target` reply to its commands."""
    check = check_value(key)
    replies = None
    while True:
        try:
            for_source, for_target = check.send(replies)
        except StopIteration as done:
            return done.value
        replies = (source(for_source) if for_source else None, target(for_target) if for_target else None)


def set_with(**ttls):
    """A member with the TTL -2 has expired, but is still listed."""

    def reply(words):
        match words:
            case [b"TYPE", _]:
                return b"set" if ttls else b"none"
            case [b"PTTL", _]:
                return -1 if ttls else -2
            case [b"SSCAN", *_]:
                return [b"0", list(ttls)]
            case [b"SMISMEMBER", _, *members]:
                return [int(ttls.get(member, -2) != -2) for member in members]
            case [b"SPTTL", _, b"MEMBERS", count, *members] if count == len(members):
                return [ttls.get(member, -2) for member in members]
        raise AssertionError(words)

    return reply


@pytest.mark.parametrize(
    ("first", "second", "difference"),
    [
        (set_with(a=5000, b=-1), set_with(b=-1, a=5400), ""),
        (set_with(a=5000), set_with(a=-1), TTL_DIFFERS),
        (set_with(a=5000, b=-1), set_with(a=5000), VALUE_DIFFERS),
        (set_with(a=-1, b=-2), set_with(a=-1), ""),
        (set_with(a=-2), set_with(), ""),
    ],
)
def test_the_ttls_of_set_members_are_compared(first, second, difference):
    key = Key(b"k", size=1, tolerance=1000, field_ttls=(True, True), member_ttls=(True, True))
    assert result_of(key, first, second) == result_of(key, second, first) == difference


def test_only_types_that_are_known_to_have_no_inner_ttls_may_be_replayed():
    def replayable(kind):
        return [number for number in range(21, 256) if not may_have_inner_ttls(bytes([number]), kind)]

    assert replayable("redis") == [21, 26, 27, 28, 29, 31]
    assert replayable("valkey") == [21]


@pytest.mark.parametrize(
    ("source", "codes"),
    [
        (server("8.10.99"), []),
        (server("8.12.0", "blessed_keys:0"), ["server-untested"]),
        (server("8.12.0", "blessed_keys:3"), ["server-untested", "keys-blessed"]),
    ],
)
def test_a_copy_says_what_it_may_miss(source, codes):
    assert [warning.code for warning in newer_server_warnings([source] * 3, [source], "copied")] == codes


def test_its_own_files_are_not_refused_for_an_assumed_format_number():
    assert may_load_file(17, server("8.12.0"))
    assert not may_load_file(80, server("8.12.0"))
    assert not may_load_file(17, server("8.10.2"))
