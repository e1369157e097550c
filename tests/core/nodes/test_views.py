"""Parsing CLUSTER NODES and INFO: every form of a line, and malicious text."""

from __future__ import annotations

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from clusterboot.core.nodes.parsing import LineCache, parse_info, parse_nodes, with_silent, with_unlinked
from clusterboot.core.nodes.views import Peer, View
from tests.models.world import examples, slots

ID = "a" * 40
OTHER = "b" * 40
ME = f"{ID} 10.0.0.1:7001@17001 myself,master - 0 0 1 connected"


def peer(line: str) -> Peer:
    """The peer parsed from a line that appears alongside the reporting node's own line."""
    return parse_nodes(f"{ME}\n{OTHER} {line}\n")[1]


@pytest.mark.parametrize(
    ("address", "ip", "port", "bus_port"),
    [
        ("10.0.0.2:7002@17002", "10.0.0.2", 7002, 17002),
        ("10.0.0.2:7002", "10.0.0.2", 7002, 0),  # Redis 3
        ("10.0.0.2:7002@17002,redis-1.svc", "10.0.0.2", 7002, 17002),
        ("10.0.0.2:7002@17002,,tls-port=0,shard-id=cafe", "10.0.0.2", 7002, 17002),
        ("10.0.0.2:7002@17002,h.example,nodename=rack-7,shard-id=cafe", "10.0.0.2", 7002, 17002),
        ("2001:db8::2:7002@17002", "2001:db8::2", 7002, 17002),
        ("[2001:db8::2]:7002@17002", "2001:db8::2", 7002, 17002),
        (":0@0", "", 0, 0),
        (":0", "", 0, 0),
        (":7002@17002", "", 7002, 17002),
        ("?", "", 0, 0),
        ("10.0.0.2:seven@x", "10.0.0.2", 0, 0),
    ],
)
def test_every_form_of_an_address_is_parsed(address: str, ip: str, port: int, bus_port: int) -> None:
    line = peer(f"{address} master - 0 0 2 connected")
    assert (line.ip, line.port, line.bus_port) == (ip, port, bus_port)


def test_flags_primary_epoch_link_and_slots_are_parsed() -> None:
    line = peer(f"h:1@2 slave,fail? {ID} 5 6 7 connected")
    assert (line.flags, line.primary_id, line.epoch) == ({"slave", "fail?"}, ID, 7)
    assert (line.is_replica, line.connected, line.healthy, line.myself) == (True, True, False, False)
    line = peer("h:1@2 master - 5 6 7 connected 3 0-1 5461-10922 7")
    assert (line.primary_id, line.slots, line.healthy) == (None, slots("0-1,3,7,5461-10922"), True)
    assert not peer("h:1@2 master - 5 6 7 disconnected").healthy
    for flag in ("fail", "fail?", "handshake", "noaddr"):
        assert not peer(f"h:1@2 master,{flag} - 5 6 7 connected").healthy
    for flag in ("nofailover", "noflags", "something-new"):
        assert peer(f"h:1@2 master,{flag} - 5 6 7 connected").healthy


def test_moving_slots_are_marks_and_do_not_count_as_served() -> None:
    (me,) = parse_nodes(f"{ME} 0-5 [1->-{OTHER}] [9-<-{OTHER}]\r\n")
    assert (me.slots, me.has_open_slots) == (slots("0-5"), True)


def test_lines_that_differ_only_in_ping_and_pong_share_a_peer() -> None:
    known: LineCache = {}
    first = parse_nodes(f"{ME}\n{OTHER} h:1@2 master - 1 2 3 connected 0-5", known)
    again = parse_nodes(f"{ME}\n{OTHER} h:1@2 master - 4 5 3 connected 0-5", known)
    assert first[1] is again[1]
    other = parse_nodes(f"{ME}\n{OTHER} h:1@2 master - 4 5 4 connected 0-5", known)
    assert other[1] is not first[1]


BAD = [
    ("", "CLUSTER NODES has 0 lines with the flag myself instead of one"),
    (ME.replace("myself,", ""), "CLUSTER NODES has 0 lines with the flag myself instead of one"),
    (f"{ME}\n{ME.replace(ID, OTHER)}", "CLUSTER NODES has 2 lines with the flag myself instead of one"),
    (f"{ME}\n{ME.replace('myself,', '')}", "CLUSTER NODES has two lines with the same node ID"),
    ("+OK", "a line of CLUSTER NODES has 1 fields instead of 8"),
    (ME.replace(ID, ID[1:]), "a line of CLUSTER NODES does not start with a node ID"),
    (ME.replace(ID, ID.upper()), "a line of CLUSTER NODES does not start with a node ID"),
    (f"{ME} 16384", "slot 16384 does not exist; slots range from 0 to 16383"),
    (f"{ME} 5-1", "the range 5-1 is reversed"),
    (f"{ME} 0-x", "'0-x' is not a slot or a range of slots such as 0-5460"),
    (
        "\n".join(f"{index:040x} h:1@2 master - 0 0 0 connected" for index in range(20_002)),
        "CLUSTER NODES has more than 20000 lines",
    ),
]


@pytest.mark.parametrize(("text", "expected"), BAD)
def test_text_that_no_server_sends_is_refused_with_a_sentence(text: str, expected: str) -> None:
    with pytest.raises(ValueError, match=f"^{re.escape(expected)}$"):
        parse_nodes(text)


FIELDS = st.one_of(
    st.sampled_from(
        [ID, OTHER, "-", "", "h:1@2", ":0@0", "[::1]:9", "myself,master", "slave", "0-5", "[5->-x]"]
    ),
    st.text(max_size=12),
    st.integers(-(10**25), 10**25).map(str),
)


@examples(500)
@given(
    st.lists(st.lists(FIELDS, max_size=11).map(" ".join), max_size=4), st.sampled_from(["\n", "\r\n", "\0"])
)
@pytest.mark.slow
def test_hostile_text_is_parsed_or_raises_value_error(lines: list[str], end: str) -> None:
    text = end.join([*lines, ME])
    try:
        peers = parse_nodes(text)
    except ValueError:
        return
    assert [line for line in peers if line.myself] == [peers[-1]]
    for line in peers:
        assert line.port >= 0
        assert line.address
        assert all(0 <= low <= high < 16384 for low, high in line.slots.ranges)


def test_keys_of_all_databases_are_counted_and_only_used_fields_are_kept() -> None:
    text = (
        "# Server\r\nredis_version:7.2.4\r\nvalkey_version:8.0.1\r\nos:Linux\r\n# Keyspace\r\n"
        "db0:keys=3,expires=0,avg_ttl=0\r\ndb12:keys=40,expires=1\r\ndbx:keys=500\r\ndb1:expires=7\r\n"
    )
    info, keys = parse_info(text)
    assert info == {
        "redis_version": "7.2.4",
        "valkey_version": "8.0.1",
        "db0": "keys=3,expires=0,avg_ttl=0",
        "db12": "keys=40,expires=1",
    }
    assert keys == {0: 3, 12: 40}


@pytest.mark.parametrize(
    ("info", "expected"),
    [
        ({"redis_version": "7.0.15"}, "redis 7.0.15"),
        ({"redis_version": "7.2.4", "valkey_version": "9.1.2"}, "valkey 9.1.2"),
        ({"redis_version": "8.0-rc1"}, "redis 8.0.0"),
        ({"redis_version": "255.255.255"}, "redis 255.255.255"),
        ({"redis_version": "6"}, "redis 6.0.0"),
        ({}, "redis 0.0.0"),
    ],
)
def test_the_kind_and_version_of_a_server_are_read(info: dict[str, str], expected: str) -> None:
    view = View("a", "", parse_nodes(ME), info)
    assert f"{view.kind} {view.version}" == expected


def test_primaries_and_replicas_with_a_link_are_in_sync() -> None:
    slave = [{"role": "slave", "master_link_status": link} for link in ("up", "down")]
    infos: list[dict[str, str]] = [{"role": "master"}, *slave, {}]
    assert [View("a", "", parse_nodes(ME), info).in_sync for info in infos] == [True, True, False, False]


_A, _B, _C = (letter * 40 for letter in "abc")


def _seen(nodes: str, received: str = "9") -> dict[str, bool]:
    peers = with_silent(parse_nodes(nodes), nodes, {"cluster_stats_messages_received": received})
    return {peer.id[0]: peer.healthy for peer in peers}


def _nodes(b: str, c: str) -> str:
    """What a lists. `b` and `c` each hold the times of a pending ping and of the last reply."""
    return (
        f"{_A} 10.0.0.1:6379@16379 myself,master - 0 0 1 connected\n"
        f"{_B} 10.0.0.2:6379@16379 master - {b} 2 connected\n"
        f"{_C} 10.0.0.3:6379@16379 master - {c} 3 connected\n"
    )


def test_a_node_that_has_heard_nothing_since_its_start_sees_nobody() -> None:
    just_dialled = _nodes("1000 1000", "1000 1000")
    assert _seen(just_dialled, received="0") == {"a": True, "b": False, "c": False}
    assert _seen(just_dialled) == {"a": True, "b": True, "c": True}


def test_a_peer_that_owes_a_pong_for_seconds_is_not_seen() -> None:
    """This uses the server's clock, because clusterboot's may differ."""
    assert _seen(_nodes("2000 1900", "0 4001")) == {"a": True, "b": False, "c": True}
    assert _seen(_nodes("2000 1900", "0 4000")) == {"a": True, "b": True, "c": True}


def test_only_established_links_count_in_cluster_links() -> None:
    """A connection in progress waits for no event, and one from the other end proves nothing."""

    def link(node: str, events: str, direction: str = "to") -> list[object]:
        return ["direction", direction, "node", node, "create-time", 1, "events", events]

    links = [link(_B, "r"), link(_C, ""), link(_C, "r", "from"), "odd", ["odd"]]
    peers = with_unlinked(parse_nodes(_nodes("0 1", "0 1")), links)
    assert {peer.id[0]: peer.healthy for peer in peers} == {"a": True, "b": True, "c": False}


@pytest.mark.parametrize(
    ("uptime", "nodes", "restarted"), [("29", 3, True), ("30", 3, False), ("1", 1, False), (None, 3, False)]
)
def test_a_node_counts_as_restarted_for_twice_its_timeout(
    uptime: str | None, nodes: int, restarted: bool
) -> None:
    """Later a busy network may delay answers, and the servers themselves notice what is lost."""
    info = {} if uptime is None else {"uptime_in_seconds": uptime}
    lines = "\n".join(_nodes("0 1", "0 1").splitlines()[:nodes])
    assert View("a", "10.0.0.1", parse_nodes(lines), info).just_restarted is restarted
