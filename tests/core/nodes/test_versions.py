"""Mixed versions: which replica can follow which primary, and a placement in which all can, if any."""

from __future__ import annotations

import re
from collections import Counter
from dataclasses import replace
from itertools import combinations, product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from clusterboot.base.wording import join_words
from clusterboot.core.nodes import versions
from clusterboot.core.nodes.known_bugs import SHORTER_ELEMENTS
from clusterboot.core.nodes.parsing import parse_nodes
from clusterboot.core.nodes.versions import RdbFormat
from clusterboot.core.nodes.views import View, Views
from clusterboot.core.plan.placement import Place, place_nodes
from clusterboot.core.safety.preflight import node_warnings
from clusterboot.errors import Exit, Kind, Lasting
from clusterboot.topology import Topology
from tests.core.plan.samples import described, zoned
from tests.harness.cli import ROOT
from tests.models.world import examples, node


def running(server: str, name: str = "a") -> View:
    """A view of "redis 7.0.15", "valkey 9.1.2" with the options of modules, or "" where INFO is refused."""
    kind, version, *modules = server.split() or ("", "")
    # Valkey also reports a version of Redis, for clients.
    info = {"redis_version": version if kind == "redis" else "7.2.4"} if server else {}
    info |= {"valkey_version": version} if kind == "valkey" else {}
    peers = parse_nodes(f"{name * 40} 127.0.0.1:7001@17001 myself,master - 0 0 1 connected")
    return View(name, "127.0.0.1", peers, info | ({"module": "\n".join(modules)} if modules else {}))


# Tested on real servers with a key of each type. Rows are the primary or source, and columns the replica or
# target. An s means that a replica can follow until a hash field has a TTL, and that no key can move.
SERVERS = ("redis 6.2.14", "redis 7.0.15", "redis 7.4.1", "redis 8.0.2", "redis 8.2.3", "redis 8.6.2")
SERVERS += ("valkey 8.0.1", "valkey 8.1.1", "valkey 9.0.0", "valkey 9.1.2")
MEASURED = """
y y y y y y y y y y
- y y y y y y y y y
- - y y y y - - - -
- - y y y y - - - -
- - y y y y - - - -
- - - - - y - - - -
- - y y y y y y y y
- - y y y y y y y y
- - - - - - - - y y
- - s s s s s s y y
"""


def documented_relation(source: View, target: View) -> str:
    can_meet = not (
        versions.bus_incompatibility(source, target) or versions.bus_incompatibility(target, source)
    )
    footnote = "¹" if SHORTER_ELEMENTS.affects(source, target) else ""
    if versions.can_replicate(source, target):
        return ("yes" if can_meet else "copy") + footnote
    return f"copy{footnote}" if versions.readable_if_relaxed(versions.rdb_format_of(source), target) else "no"


def test_the_manual_says_yes_only_for_versions_that_can_share_a_cluster() -> None:
    names = [f"redis {version}" for version in ("6.2.7", "7.0.7", "7.4.7", "8.2.7", "8.6.7", "8.10.2")]
    views = [running(name) for name in (*names, "valkey 8.1.1", "valkey 9.1.2")]
    page = (ROOT / "docs/servers.md").read_text()
    table = page.partition("| from |")[2].partition("\n\n")[0]
    expected = [documented_relation(source, target) for source, target in product(views, views)]
    assert re.findall(r"\| (yes¹?|no|copy¹?)", table) == expected


def test_versions_replicate_and_move_slots_as_measured_on_real_servers() -> None:
    rows = [row.split() for row in MEASURED.split("\n") if row]
    for (sender, row), (index, reader) in product(zip(SERVERS, rows, strict=True), enumerate(SERVERS)):
        a, b, measured = running(sender), running(reader, "b"), row[index]
        assert versions.can_replicate(a, b) == (measured == "y"), f"{reader} of {sender}"
        refused = versions.move_version_refusal(
            a, b, "copy" if versions.non_atomic_reason(a, b) else "atomic"
        )
        assert (refused is None) == (measured == "y"), f"from {sender} to {reader}"
        if refused:
            assert versions.can_replicate_for_now(a, b) == (measured == "s")
            assert (refused.code, refused.node, refused.peer) == ("versions-cannot-move", "a", "b")
            assert f"{reader} cannot read the data format of {sender}." in refused.message


def test_a_redis_newer_than_all_known_ones_counts_as_newer_than_each() -> None:
    """Between two such versions, the higher one is the newer."""
    ages = ("8.8.0", "8.10.3", "8.12.0", "8.14.1", "8.16.0", "9.0.0", "9.2.0", "255.255.255")
    for older, newer in combinations([running(f"redis {version}") for version in ages], 2):
        assert versions.can_replicate(older, newer)
        assert not versions.can_replicate(newer, older)
    for version in ages:
        for valkey in ("valkey 9.1.2", "valkey 10.0.0"):
            assert not versions.can_replicate(running(f"redis {version}"), running(valkey))
            assert not versions.can_replicate(running(valkey), running(f"redis {version}"))
    assert versions.rdb_format_of(running("redis 8.13.240")) == versions.rdb_format_of(
        running("redis 8.14.0")
    )


@pytest.mark.parametrize(
    ("sender", "reader", "how"),
    [
        ("redis 7.4.1", "redis 6.2.14", "drops"),
        ("redis 7.2.0", "redis 5.0.3", "drops"),
        ("redis 8.0.2", "valkey 8.0.1", "redirects clients to wrong addresses because it misreads"),
        ("redis 8.10.1", "valkey 9.1.2", "redirects clients to wrong addresses because it misreads"),
        ("redis 7.9.225", "valkey 8.0.0", "redirects clients to wrong addresses because it misreads"),
        *(("redis 7.4.1", "redis 7.0.0", ""), ("redis 7.4.1", "", ""), ("redis 7.4.2", "redis 6.2.14", "")),
        *(("redis 7.2.7", "redis 6.2.14", ""), ("valkey 7.2.5", "redis 6.2.14", "")),
        *(("redis 8.0.2", "valkey 7.2.5", ""), ("redis 7.4.1", "valkey 9.1.2", "")),
    ],
)
def test_versions_that_misread_each_other_cannot_meet(sender: str, reader: str, how: str) -> None:
    a, b = running(sender), running(reader, "b")
    refusals = list(versions.bus_version_problems(Views({"a": a, "b": b})))
    assert [(problem.code, problem.node, problem.peer, problem.exit) for problem in refusals] == (
        [("versions-cannot-meet", "b", "a", Exit.REFUSED)] if how else []
    )
    assert all(f"{reader} {how} bus messages from {sender}" in problem.message for problem in refusals)
    assert all(str(problem.hint).startswith("upgrade one of them") for problem in refusals)
    assert not list(versions.bus_version_problems(Views({"a": a, "b": b}), members=True))
    # If they have already met, this is no reason to refuse a change that separates them.
    met = replace(b, peers=(*b.peers, a.me._replace(flags=frozenset({"master"}))))
    assert not list(versions.bus_version_problems(Views({"a": a, "b": met})))
    met_already = list(versions.bus_version_problems(Views({"a": a, "b": met}), members=True))
    assert [(problem.message, problem.node, problem.peer, problem.exit) for problem in met_already] == [
        (problem.message, "b", "a", Exit.DONE) for problem in refusals
    ]
    assert all(str(problem.hint).startswith("remove the nodes of one version") for problem in met_already)
    assert [
        problem
        for problem in node_warnings(Views({"a": a, "b": met}), {})
        if problem.code == "versions-cannot-meet"
    ] == met_already


def test_a_node_that_would_misread_a_member_is_refused_though_another_of_its_version_has_joined() -> None:
    sender, member = running("redis 7.4.1"), running("redis 6.2.14", "b")
    member = replace(member, peers=(member.me, sender.me._replace(flags=frozenset({"master"}))))
    views = Views({"a": sender, "b": member, "c": running("redis 6.2.14", "c")})
    assert [(problem.node, problem.peer) for problem in versions.bus_version_problems(views)] == [("c", "a")]


_JOBS, _NONE = "options=[handle-atomic-slot-migration]", "options=[handle-io-errors]"


@pytest.mark.parametrize(
    ("source", "target", "how"),
    [
        ("valkey 9.0.0", "valkey 9.1.2", "atomic"),
        ("valkey 9.1.2", "valkey 9.0.0", "atomic"),
        ("valkey 10.0.0", "valkey 9.1.2", "atomic"),
        (f"valkey 9.1.2 {_JOBS}", "valkey 9.1.2", "atomic"),
        (f"valkey 9.1.2 {_JOBS} {_NONE}", "valkey 9.1.2", "copy"),
        ("valkey 9.1.2", f"valkey 9.1.2 {_NONE} {_JOBS}", "copy"),
        ("valkey 8.1.0", "valkey 9.1.2", "copy"),
        ("redis 8.6.2", "redis 8.4.0", "atomic"),
        ("redis 8.2.4", "redis 8.6.2", "copy"),
        ("redis 7.0.15", "redis 7.0.15", "copy"),
        ("valkey 9.1.2", "", "copy"),
    ],
)
def test_slots_move_atomically_only_where_servers_and_modules_support_it(
    source: str, target: str, how: str
) -> None:
    assert bool(versions.non_atomic_reason(running(source), running(target))) == (how == "copy")


def test_on_redis_all_members_need_atomic_moves() -> None:
    """Its replicas are told to delete what has moved."""
    source, replica = running("redis 8.6.2"), running("redis 8.2.4")
    missing = "a runs redis 8.2.4, and atomic moves need Redis 8.4 on all members"
    assert versions.non_atomic_reason(source, source, [source, replica]) == missing
    assert versions.non_atomic_reason(replica, source) == "redis 8.2.4 cannot move slots atomically"
    assert versions.non_atomic_reason(source, running("", "b")) == "b cannot move slots atomically"
    source, other = running("valkey 9.1.2"), running("valkey 8.1.0")
    assert versions.non_atomic_reason(source, source, [source, other]) == "", "on Valkey the ends are enough"


def test_an_atomic_move_of_valkey_sends_commands_that_older_targets_accept() -> None:
    newer, older = running("valkey 9.2.0"), running("valkey 9.1.2", "b")
    assert versions.move_version_refusal(newer, older, "atomic") is None
    assert versions.move_version_refusal(newer, older, "copy") is not None
    assert (
        versions.move_version_refusal(running("redis 8.12.0"), running("redis 8.4.0"), "atomic") is not None
    )


@pytest.mark.parametrize(
    ("server", "number"),
    [
        *(("redis 3.0.7", 6), ("redis 4.0.14", 8), ("redis 6.0.20", 9), ("redis 6.9.240", 10)),
        *(("redis 7.2.4", 11), ("redis 7.4.1", 12), ("redis 7.9.240", 12), ("redis 8.4.0", 12)),
        *(("redis 3.2.13", 7), ("redis 8.5.240", 13), ("redis 8.8.1", 14), ("redis 8.10.3", 15)),
        *(("redis 8.12.0", 17), ("valkey 7.2.5", 11), ("valkey 8.1.3", 11), ("valkey 9.0.0", 80)),
        *(("valkey 9.1.2", 80), ("valkey 9.2.0", 81), ("valkey 10.0.0", 82), ("valkey 10.1.0", 82)),
        *(("", None), ("redis 0.0.0", None), ("redis none", None), ("valkey 1.0.0", None)),
    ],
)
def test_untested_versions_have_the_format_of_their_release_line(server: str, number: RdbFormat) -> None:
    assert versions.rdb_format_of(running(server)) == number


@pytest.mark.parametrize(
    ("primary", "replica", "info", "why"),
    [
        ("redis 7.0.15", "redis 6.2.14", {"master_sync_in_progress": "1"}, "cannot read the data format"),
        ("valkey 9.1.2", "valkey 8.0.1", {}, "can read data from valkey 9.1.2 only as long as no hash field"),
        ("valkey 9.1.2", "valkey 8.0.1", {"master_sync_in_progress": "1"}, None),
        ("redis 6.2.14", "redis 7.0.15", {}, None),
        ("redis 7.0.15", "", {}, None),
    ],
)
def test_a_replica_that_cannot_read_its_primary_is_a_problem_of_versions(
    primary: str, replica: str, info: dict[str, str], why: str | None
) -> None:
    b = running(replica, "b")
    problem = versions.version_problem(replace(b, info={**b.info, **info}), running(primary), Views())
    assert (problem is None) == (why is None)
    if problem is not None:
        assert (problem.code, problem.node, problem.peer) == ("versions-cannot-replicate", "b", "a")
        assert (problem.hint.partition(",")[0], problem.lasting) == ("upgrade b", Lasting.UNTIL_FIXED)
        assert str(why) in problem.message
    assert versions.version_problem(b, None, Views()) is None


@pytest.mark.parametrize(("databases", "is_offered"), [({}, True), ({0: 1}, False)])
def test_a_reset_is_offered_only_if_no_node_has_keys(databases, is_offered):
    a, b = running("redis 7.0.15"), running("redis 6.2.14", "b")
    other_shard = replace(running("redis 7.0.15", "c"), databases=databases)
    problem = versions.version_problem(b, a, Views({"a": a, "b": b, "c": other_shard}))
    assert ("--reset --yes" in problem.hint) == is_offered


@pytest.mark.parametrize("old", ["d", "ad", "abd"])
def test_replicas_that_cannot_follow_are_named_together(old: str) -> None:
    """b, d and a are replicas of c; those that are not `old` can follow it."""
    views = {name: running("redis 6.2.14" if name in old else "redis 7.0.15", name) for name in "abcd"}
    [problem] = versions.replica_version_refusals(dict.fromkeys("bda", "c"), views)
    names = [name for name in "bda" if name in old]
    assert (problem.node, problem.peer, problem.kind) == (names[0], "c", Kind.CANNOT_SYNC)
    what = f"{len(names)} nodes cannot replicate their primaries" if names[1:] else "d cannot replicate c"
    assert problem.message.startswith(f"{what}: ")
    # First they were never in sync, and the hint names each of them. Then they are in sync.
    for name in names:
        me = views[name].me._replace(primary_id=views["c"].id)
        info = {**views[name].info, "master_link_status": "down", "master_link_down_since_seconds": "-1"}
        views[name] = replace(views[name], peers=(me,), info=info)
    [problem] = versions.replica_version_refusals(dict.fromkeys("bda", "c"), views)
    assert str(problem.hint).startswith(f"upgrade {join_words(names)}, or add newer nodes")
    for name in names:
        views[name] = replace(views[name], info={**views[name].info, "master_link_status": "up"})
    [warning] = versions.failover_warnings(dict.fromkeys(names, "c"), views)
    many = "replicate their newer primaries" if len(names) > 1 else "replicates c"
    assert warning.message.startswith(f"{join_words(names)} {many} only until the next full sync")


def test_a_title_has_the_official_spelling_of_the_server() -> None:
    assert versions.server_title(running("valkey 9.1.2")) == "Valkey 9.1.2"


def test_formats_are_empty_where_all_nodes_have_the_same() -> None:
    views = {"a": running("redis 7.0.15"), "b": running("redis 7.0.11", "b"), "c": running("", "c")}
    assert versions.mixed_formats(views) == {}
    views["d"] = running("redis 7.2.4", "d")
    assert versions.mixed_formats(views) == {"a": 10, "b": 10, "c": None, "d": 11}


CASES = [
    # Older nodes first in the file: the usual placement.
    ("", "9 9 9 10 10 10", "a b c d>a e>b f>c"),
    # Newer first: the older ones are primaries.
    ("", "10 10 10 9 9 9", "a>d b>e c>f d e f"),
    # Alternating versions.
    ("", "10 9 10 9 10 9", "a>b b c>d d e>f f"),
    # Each version has its own shard, so nothing needs to change.
    ("", "9 10 9 10", "a b c>a d>b"),
    # One upgraded already, first in the file.
    ("", "10 9 9 9 9 9", "a>c b c d e>b f>d"),
    # One not upgraded yet.
    ("", "10 10 10 10 10 9", "a b c>a d>b e>f f"),
    # Neither format reads the other, so each gets a shard.
    ("", "12 80 80 12", "a b c>b d>a"),
    # The same, with one format listed after the other.
    ("", "12 12 80 80", "a b>a c d>c"),
    # Unknown versions go anywhere.
    ("", "10 - 9 9", "a>c b>d c d"),
    # Replicas in other zones, as on equal versions.
    ("x x y y x x y y", "10 9 9 10 9 10 10 9", "a b c d e>c f>d g>a h>b"),
    # Replicas in other zones, though all primaries are in one.
    ("x x x y y y", "9 9 9 10 10 10", "a b c d>a e>b f>c"),
]


@pytest.mark.parametrize(("zones", "numbers", "expected"), CASES)
def test_newer_nodes_replicate_older_ones(zones: str, numbers: str, expected: str) -> None:
    top = zoned(zones or " ".join("-/1" for _ in numbers.split()), replicas=1)
    formats = {
        listed.name: None if number == "-" else int(number)
        for listed, number in zip(top.nodes, numbers.split(), strict=True)
    }
    spots = place_nodes(top, {}, formats).places
    assert " ".join(f"{name}>{s.primary}" if s.primary else name for name, s in spots.items()) == expected


def test_a_node_that_can_replicate_any_primary_leaves_the_place_to_one_that_cannot() -> None:
    """This holds although zones alone would put c with b and d with a."""
    a, b, c, d = zoned("x y x y").nodes
    top = Topology((a._replace(role="primary"), b._replace(role="primary"), c, d), replicas=1)
    assert described(place_nodes(top))[2:] == ["c > b", "d > a"]
    assert described(place_nodes(top, {}, {"a": 9, "b": 10, "c": 9, "d": 10}))[2:] == ["c > a", "d > b"]


@st.composite
def solvable_clusters(draw: st.DrawFn) -> tuple[Topology, dict[str, Place], dict[str, RdbFormat]]:
    """A file, the existing placement, and each node's format, such that all replicas can replicate."""
    formats: tuple[RdbFormat, ...] = (9, 10, 11, 12, 80, None)
    replicas = draw(st.integers(0, 2))
    heads = draw(st.lists(st.sampled_from(formats), min_size=1, max_size=3))
    known: dict[str, RdbFormat] = {}
    nodes, pins = [], {}
    more = draw(st.integers(0, min(replicas, len(heads) - 1)))
    for index, head in enumerate(heads):
        primary = f"p{index}"
        known[primary] = head
        nodes.append(node(primary, role=draw(st.sampled_from([None, "primary"]))))
        if pinned := draw(st.booleans()):
            pins[primary] = Place("primary")
        for number in range(replicas + (index < more)):
            name = f"r{index}{number}"
            known[name] = draw(
                st.sampled_from([reader for reader in formats if versions.rdb_readable(head, reader)])
            )
            role = draw(st.sampled_from([{}, {"role": "replica"}, {"replica_of": primary}]))
            nodes.append(node(name, **role))
            if pinned and draw(st.booleans()):
                pins[name] = Place("replica", primary)
    return Topology(tuple(draw(st.permutations(nodes))), replicas=replicas), pins, known


@examples(300)
@given(solvable_clusters())
def test_a_placement_in_which_all_can_replicate_is_found(
    case: tuple[Topology, dict[str, Place], dict[str, RdbFormat]],
) -> None:
    top, pins, known = case
    spots = place_nodes(top, pins, known).places
    assert {name: spots[name].primary for name in pins} == {name: pin.primary for name, pin in pins.items()}
    primary_of = {name: spot.primary for name, spot in spots.items() if spot.primary}
    assert not [
        name for name, primary in primary_of.items() if not versions.rdb_readable(known[primary], known[name])
    ]
    assert set(Counter(primary_of.values()).values()) <= {top.replicas, top.replicas + 1}


@pytest.mark.parametrize(
    ("sent", "reader", "readable"), [(12, "9.0.0", True), (12, "8.1.1", False), (81, "9.0.0", False)]
)
def test_a_relaxed_check_only_lets_valkey_9_read_the_formats_of_redis(
    sent: int, reader: str, readable: bool
) -> None:
    assert versions.readable_if_relaxed(sent, View("a", "", (), {"valkey_version": reader})) == readable


@pytest.mark.parametrize(
    ("reader", "formats"),
    [
        ("redis 7.0.15", [10]),
        ("valkey 9.1.2", [10, 80]),
        ("redis 8.12.0", [10, 12, 30]),
        ("valkey 9.2.0", [10, 80, 90]),
    ],
)
def test_only_an_untested_server_may_try_newer_files_of_its_own_kind(reader, formats) -> None:
    view = running(reader)
    assert [written for written in (10, 12, 30, 80, 90) if versions.may_load_file(written, view)] == formats
