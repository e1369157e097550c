"""Every screen in full at 80 columns. Other widths, ASCII, color and pipes are checked by general rules.

The expected screens are in tests/render/golden.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from functools import partial

import pytest
from rich.cells import cell_len
from rich.console import Console

from clusterboot.base.slots import Slots
from clusterboot.core.diagnosis.slow_nodes import Timing, slow_node_warnings
from clusterboot.core.goal.standalone import Standalone, conversion_report
from clusterboot.core.plan.contents import BalanceTotals
from clusterboot.core.plan.steps import Failover, Plan, Restart, SetEpoch
from clusterboot.core.results import (
    Answer,
    BoostReport,
    CallResult,
    ClusterRow,
    DownResult,
    Forecast,
    InitResult,
    LsResult,
    MoveReport,
    RollResult,
    ServerRow,
    StatusResult,
    UpResult,
)
from clusterboot.errors import Exit, Kind, Location, Problem
from clusterboot.render import json, plan_text, problems, text, words
from clusterboot.render.page import Page
from clusterboot.topology import Node, Topology, load
from clusterboot.topology.model import Balance
from tests.render import moving
from tests.render.paper import (
    NOT_SEEN,
    REASONS,
    broken,
    console,
    draw,
    formed,
    golden,
    local,
    named,
    node_rows,
    valid,
    verdict,
    written,
)

START = "start it, or start local servers with --spawn"
HOST = "redis-{}.redis-headless.orders.svc.cluster.local:6379 cannot be reached: connection refused."
AT = partial(Location, "topologies/orders.yaml")
IN_FILE = partial(Problem, location=AT(), exit=Exit.USAGE)
PROBLEMS = (
    IN_FILE("topology-unknown-key", "unknown key 'prot', did you mean 'port'?", location=AT(7, 5)),
    IN_FILE(
        "topology-replicas",
        "replicas is 7, but 6 nodes have room for at most 5.",
        hint="add nodes, or ask for fewer replicas",
        location=AT(12),
    ),
    Problem("unreachable", HOST.format(0), hint=START),
    Problem("unreachable", HOST.format(1), hint=START),
    Problem(
        "server-died",
        "the server on port 7001 ended at once; the last lines of its log:\nfatal: no room\nbye",
    ),
)
LATE = Problem(
    "out-of-time",
    "not Ready within 60 s, 5,461 slots not served.",
    hint="rerun the same command to resume; use --timeout to allow more time",
    exit=Exit.NOT_READY,
)
UNLUCKY = BoostReport(True, {"cluster-node-timeout": "700"}, 6, 5, "127.0.0.1:7003 does not answer")
CONNECT = "connect: redis-cli -c -p 7001"


def dry() -> UpResult:
    topology = local(6, replicas=1)
    result = valid(topology)
    steps = tuple(step for step in result.plan.steps if not isinstance(step, SetEpoch))[3:]
    return formed()._replace(
        plan=Plan(steps, 6),
        verdict=verdict(topology, NOT_SEEN),
        steps=(),
        boost=None,
        dry_run=True,
        forecast=Forecast({}, result.placement.places),
    )


def many(count: int, *, dead: bool = False) -> StatusResult:
    """A big cluster in which no node sees one of them; with `dead` it does not answer clusterboot either."""
    topology = local(count, replicas=1)
    gone = topology.nodes[3].name
    missing = {node.name: (gone,) for node in topology.nodes if dead or node.name != gone}
    reasons = tuple(
        Problem("not-seen", f"{name} does not see {gone}.", node=name, peer=gone, exit=Exit.NOT_READY)
        for name in missing
        if name != gone
    )
    return StatusResult(topology, verdict(topology, missing, reasons), node_rows(topology, missing))


CLUSTERS = LsResult(
    (
        ClusterRow(
            "local",
            "/srv/topologies/local.yaml",
            "valkey 9.1.2",
            tuple(ServerRow(f"127.0.0.1:{port}", port, True) for port in range(7001, 7007)),
            logs="~/.local/state/clusterboot/servers/*-5d1c0b7e92af/*/log",
        ),
        ClusterRow("orders", "orders.yaml", None, (ServerRow("a:1", 1, True), ServerRow("b:2", None, False))),
        ClusterRow("old", None, None, (ServerRow("127.0.0.1:7001", None, False),)),
        ClusterRow("kept", None, None, (ServerRow("127.0.0.1:7001", None, False),), kept=True),
    )
)


def watched(number: int, slow: int = 1) -> StatusResult:
    """A cluster under load with long addresses, whose last nodes are `slow`."""
    hosts = [f"192.168.100.{101 + index}" for index in range(number)]
    topology = Topology(tuple(Node(f"{host}:6379", host, 6379) for host in hosts), replicas=1)
    timings = {
        node.name: Timing((0.0003 if index < number - slow else 0.01 * (index + 10),) * 3)
        for index, node in enumerate(topology.nodes)
    }
    sizes = {"keys": 12_345_678, "memory": 6 * 2**30, "maxmemory": 10 * 2**30}
    rows = tuple(
        row._replace(
            **sizes, ops_per_second=120_000 // (index + 1), response_seconds=timings[row.name].response
        )
        for index, row in enumerate(node_rows(topology))
    )
    return StatusResult(topology, verdict(topology), rows, tuple(slow_node_warnings(timings)))


SLOW_LOG = [
    [8, 1_800_000_002, 1_203_000, ["KEYS", "session:*"], "10.0.0.9:51234", ""],
    [7, 1_800_000_000, 12_400, ["EVAL", "local n = 0\nfor i = 1, 1e6 do n = n + i end", "0"], "[::1]:80", ""],
]
SLOW_LOGS = CallResult((Answer(("a",), SLOW_LOG), Answer(("b", "c"), []), Answer(("d",), [["odd", 1]])))
KEPT = Problem(
    "failed-over", "a is a replica of b. The roles from the failover are kept.", hint="swap the roles back"
)
ALIKE = [Problem("unreachable", f"n{index} cannot be reached.", hint="start it") for index in range(500)]
ROWS = node_rows(local(2))
# Slots in thousands of ranges, and a primary that is known only by its ID.
ODD_ROWS = (
    ROWS[0]._replace(slots=Slots.of((number, number + 1) for number in range(1000, 16000, 3))),
    ROWS[1]._replace(role="replica", primary="cb0d4aa4" * 5),
)
# One is nearly full, one has no limit, one has no keys, and one hides INFO.
GB = 2**30
SIZES = (
    (12_345_678, 95 * GB // 10, 10 * GB),
    (1_000, 300 * 2**20, 10 * GB),
    (0, 2 * 2**20, None),
    (12_345_678, 95 * GB // 10, 10 * GB),
    (1_000, 1100 * GB, None),
    (None, None, None),
)
LOADED_ROWS = tuple(
    row._replace(keys=keys, memory=memory, maxmemory=limit)
    for row, (keys, memory, limit) in zip(node_rows(local(6, replicas=1)), SIZES, strict=True)
)
# In the middle of an upgrade, with addresses that are not the names.
MIXED = Topology(
    tuple(
        Node(f"orders-{zone}-{number}", f"2001:db8::{zone}:{number}", 6379, None, f"eu-1{zone}")
        for zone in "abc"
        for number in (1, 2)
    )
)
MIXED_ROWS = tuple(
    row._replace(version="redis 8.10.2" if row.name.endswith("2") else "redis 8.6.1")
    for row in node_rows(MIXED)
)

ALONE = conversion_report(
    load("version: 1\nnodes: [10.0.0.1:6379]\n", "t.yaml"),
    Standalone(
        "redis_version:7.0.15\ndb0:keys=60000\ndb3:keys=40000\ncmdstat_mget:calls=5210\ncmdstat_select:calls=7\n",
        [["mget", -2, ["fast"], 1, -1, 1]],
        {"save": "", "appendonly": "no"},
    ),
)
REPLICA = ALONE.reasons[0].with_hint(
    "start with its primary: run 'clusterboot status 10.0.0.2:6379' for the steps"
)
ROLLED = RollResult(
    local(2),
    (
        Restart("127.0.0.1:7002"),
        Failover("127.0.0.1:7002", "127.0.0.1:7001"),
        Restart("127.0.0.1:7001", True),
    ),
    ("127.0.0.1:7003",),
    node_rows(local(2, replicas=1)),
    seconds=12.04,
)
COMMAND = {node.name: f"ssh {node.host} sudo systemctl restart redis@{node.port}" for node in local(2).nodes}
ANSWERS = (Answer(("a", "b"), ["maxmemory", "0"]), Answer(("c",), ["maxmemory", "1073741824"]))


def even(by: Balance, amounts: Mapping[str, int]) -> UpResult:
    """A dry run that finds nothing to move."""
    topology = load(
        "version: 1\nnodes: [{name: a, host: h, port: 1}, {name: b, host: i, port: 1, weight: 3}]\n", "t.yaml"
    )
    result = formed(topology)._replace(plan=Plan((), 1), steps=(), boost=None, dry_run=True)
    return result._replace(balanced=BalanceTotals(by, amounts, amounts))


SCREENS: dict[str, Callable[[Page], None]] = {
    "init": lambda to: text.init(
        to, InitResult("t.yaml", "", local(6), valid(local(6, replicas=1)).placement, "clusterboot up t.yaml")
    ),
    "validate": lambda to: plan_text.validated(to, valid(local(6, replicas=1)), "topologies/local.yaml"),
    "plan-star": lambda to: plan_text.plan(to, valid(local(6, replicas=1))),
    "plan-chain": lambda to: plan_text.plan(to, valid(local(6, replicas=1, strategy="chain"))),
    "plan-zones": lambda to: plan_text.plan(to, valid(named())),
    "plan-mesh": lambda to: plan_text.plan(to, valid(local(3, slots="none"))),
    "plan-one": lambda to: plan_text.plan(to, valid(local(1))),
    "plan-big": lambda to: plan_text.plan(to, valid(local(60, replicas=1))),
    "up": lambda to: text.up(to, formed(), connect=CONNECT),
    "up-verbose": lambda to: text.up(to, formed(), verbose=True),
    "up-big": lambda to: text.up(to, formed(local(60, replicas=1))),
    "up-already": lambda to: text.up(to, formed()._replace(steps=(), boost=None)),
    "up-mesh": lambda to: text.up(to, formed(local(3, slots="none"))._replace(boost=None)),
    "up-meet-only": lambda to: text.up(to, formed()._replace(mesh_only=True, boost=None)),
    "up-not-restored": lambda to: text.up(to, formed()._replace(boost=UNLUCKY)),
    "up-out-of-time": lambda to: problems.print_errors(to.console, (LATE, *REASONS)),
    "up-rebalance": lambda to: text.up(to, moving.rebalanced()),
    "dry-run-rebalance": lambda to: text.up(to, moving.dry()),
    "dry-run-rebalance-big": lambda to: text.up(to, moving.dry(40)),
    "dry-run-balanced": lambda to: text.up(to, moving.balanced()),
    "dry-run-balanced-ready": lambda to: text.up(to, even("memory", {"a": 1 << 30, "b": 3 << 30})),
    "dry-run-unknown": lambda to: text.up(
        to,
        formed()._replace(
            plan=Plan((), 1),
            steps=(),
            boost=None,
            dry_run=True,
            warnings=(Problem("load-unknown", "x", kind=Kind.LOAD_UNKNOWN),),
        ),
    ),
    "dry-run-even-load": lambda to: text.up(to, even("load", {"a": 1_000_000, "b": 3_000_000})),
    "plan-retire": lambda to: plan_text.plan(to, valid(moving.grown())),
    "dry-run": lambda to: text.up(to, dry()),
    "dry-run-half-moved": lambda to: text.up(
        to, dry()._replace(plan=Plan((), 1), open_slots=5, forecast=None)
    ),
    "dry-run-ready": lambda to: text.up(
        to, formed()._replace(plan=Plan((), 1), steps=(), boost=None, dry_run=True)
    ),
    "status": lambda to: text.status(
        to, StatusResult(local(6, replicas=1), verdict(local(6)), node_rows(local(6, replicas=1)))
    ),
    "status-odd": lambda to: text.status(to, StatusResult(local(2), verdict(local(2)), ODD_ROWS)),
    "status-versions": lambda to: text.status(to, StatusResult(MIXED, verdict(MIXED), MIXED_ROWS)),
    "status-loaded": lambda to: text.status(
        to, StatusResult(local(6, replicas=1), verdict(local(6)), LOADED_ROWS)
    ),
    "status-broken": lambda to: text.status(to, broken()),
    "status-32": lambda to: text.status(to, many(32)),
    "status-big": lambda to: text.status(to, many(36)),
    "watch": lambda to: text.status(to, watched(6), watched=True),
    "watch-big": lambda to: text.status(to, watched(34, slow=3), watched=True),
    "standalone": lambda to: text.standalone(to, ALONE),
    "standalone-replica": lambda to: text.standalone(to, ALONE._replace(reasons=(REPLICA,), warnings=())),
    "roll": lambda to: text.roll(to, ROLLED, {}),
    "roll-dry": lambda to: text.roll(to, ROLLED._replace(dry_run=True), COMMAND),
    "roll-nothing": lambda to: text.roll(to, ROLLED._replace(steps=()), {}),
    "call": lambda to: text.call(to, CallResult(ANSWERS)),
    "call-one": lambda to: text.call(to, CallResult((Answer(("a",), ["x", ["y", None]]),))),
    "call-slow-log": lambda to: text.call(to, SLOW_LOGS, slow_log=True),
    "down": lambda to: text.down(to, DownResult(("a", "b"), ("c",), ("d",))),
    "down-kept": lambda to: text.down(to, DownResult(("a", "b"), ("c",), kept=True)),
    "down-left": lambda to: text.down(to, DownResult(left=("a", "b"))),
    "ls": lambda to: text.ls(to, CLUSTERS),
    "ls-empty": lambda to: text.ls(to, LsResult(())),
    "errors-alike": lambda to: problems.print_errors(to.console, [*ALIKE, Problem("other", "and this.")]),
    "errors": lambda to: problems.print_errors(to.console, PROBLEMS),
    "warnings": lambda to: problems.print_warnings(
        to.console, (KEPT, *valid(local(2)).placement.warnings, KEPT)
    ),
}


def shown(name: str, to: Console) -> str:
    draw(SCREENS[name], to)
    return written(to)


@pytest.fixture(autouse=True)
def no_file(monkeypatch: pytest.MonkeyPatch) -> None:
    """Reset the file name, because hints name the file of the last command in this process."""
    monkeypatch.setattr(words, "_hint_file", {"file": "TOPOLOGY"})


@pytest.mark.parametrize("name", SCREENS)
@pytest.mark.slow
def test_each_screen_is_the_golden_one(name: str) -> None:
    """Color adds only escapes, ASCII uses the same lines, and a pipe gets whole lines."""
    screen = shown(name, console(80))
    golden(name, screen)
    assert re.sub(r"\x1b\[[\d;]*m", "", shown(name, console(80, color=True))) == screen
    plain = shown(name, console(80, encoding="ascii"))
    assert plain.isascii()
    for ascii_line, line in zip(plain.splitlines(), screen.splitlines(), strict=True):
        assert len(ascii_line) == len(line) or "…" in screen
    assert shown(name, console(40, terminal=False)) == shown(name, console(1000, height=1000))
    for width in (160, 60, 40):
        for line in shown(name, console(width)).splitlines():
            # A name that is wider than the terminal is not cut, nor is a command to paste.
            assert cell_len(line) <= width or re.search(
                r"svc\.cluster\.local|redis-cli -h|/log$|^ *'clusterboot ", line
            ), line


@pytest.mark.parametrize(
    ("width", "columns"),
    [
        (79, "node role slots keys memory sees state"),
        (78, "node role slots keys memory state"),
        (72, "node role slots keys state"),
        (50, "node role slots state"),
    ],
)
def test_memory_is_shown_where_there_is_room_and_stands_out_where_a_node_is_nearly_full(
    width: int, columns: str
) -> None:
    lines = shown("status-loaded", console(width)).splitlines()
    assert columns.split() in [line.split() for line in lines]
    coloured = shown("status-loaded", console(width, color=True))
    assert coloured.count("\x1b[33m9.5 GB (95%)") == (2 if "memory" in columns else 0)


def test_names_in_errors_are_never_cut() -> None:
    name = "redis-0." + "very-long-name." * 16 + "svc:6379"
    to = console(40)
    problems.print_errors(to, [Problem("x", f"{name} cannot be reached.", hint=f"start {name}")])
    assert written(to).count(name) == 2


def test_quiet_errors_name_no_other_command() -> None:
    quiet, usual = console(80), console(80)
    problems.print_errors(quiet, REASONS, quiet=True)
    problems.print_errors(usual, REASONS)
    assert written(usual).startswith(written(quiet))
    assert "clusterboot explain" in written(usual).removeprefix(written(quiet))


def service(number: int = 6) -> Topology:
    """Nodes with the long names of a Kubernetes service; the addresses are the names."""
    hosts = (f"redis-cluster-{n}.redis-cluster-headless.production.svc.cluster.local" for n in range(number))
    return Topology(tuple(Node(f"{host}:6379", host, 6379) for host in hosts), replicas=1)


@pytest.mark.parametrize(("width", "encoding"), [(40, "utf-8"), (80, "ascii"), (89, "utf-8"), (90, "utf-8")])
def test_who_sees_whom_fits_its_terminal_with_long_names(width: int, encoding: str) -> None:
    topology = service()
    missing = {topology.nodes[0].name: (topology.nodes[1].name,)}
    to = console(width, encoding=encoding)
    result = StatusResult(topology, verdict(topology, missing), node_rows(topology, missing))
    draw(partial(text.status, result=result), to)
    lines = written(to).splitlines()
    assert max(cell_len(line) for line in lines) <= width
    assert [line[-11:] for line in lines[-7:-5]] == [
        "1 2 3 4 5 6",
        ("– ✗ · · · ·", "- x . . . .")[encoding == "ascii"],
    ]
    assert (topology.nodes[5].name in lines[-1]) == (width >= 90)
    assert ("redis-cluster-5" if width >= 80 else "redis-c") in lines[-1]
    assert ":6379" in lines[-1]


def test_ls_tells_the_server_as_status_does() -> None:
    for binary, shown in (("Redis 7.0.15", "redis 7.0.15"), ("/opt/Redis 7/server", "/opt/Redis 7/server")):
        listed = LsResult((ClusterRow("local", None, binary, (ServerRow("a:1", 1, True),)),))
        assert f"  server  {shown}" in lines_of(partial(text.ls, result=listed), 200)
        assert json.ls(listed)["clusters"][0]["version"] == shown


@pytest.mark.parametrize(("count", "more"), [(11, 0), (12, 2)])
def test_reasons_that_share_a_hint_show_it_once_below_the_last(count: int, more: int) -> None:
    alike = [Problem("unreachable", f"n{number}: refused.", hint="start it") for number in range(count)]
    result = broken()._replace(verdict=verdict(broken().topology, NOT_SEEN, alike))
    lines = lines_of(lambda to: text.status(to, result), 200)
    assert lines[1:3] == [f"  · n{number}: refused." for number in (0, 1)]
    end = lines.index("    → start it")
    last = f"  · and {more} more like these; -o json lists them all" if more else lines[count]
    assert lines.count(lines[end]) == 1
    assert lines[end - 1] == last
    assert end == (problems.MAX_PER_CODE + 2 if more else count + 1)


def test_the_names_of_a_replicate_go_below_each_other_where_both_do_not_fit() -> None:
    topology = service()
    replica, primary = topology.nodes[3].name, topology.nodes[0].name
    apart, together = [f"    {replica}", f"      of {primary}"], [f"    {replica}  of {primary}"]
    enough = len(together[0])
    for width, shown in ((40, apart), (80, apart), (enough - 1, apart), (enough, together)):
        to = console(width)
        draw(partial(plan_text.plan, result=valid(topology)), to)
        lines = written(to).splitlines()
        start = lines.index("  3 REPLICATEs") + 1
        assert lines[start : start + len(shown)] == shown


def lines_of(show: Callable[[Page], None], height: int, *, terminal: bool = True) -> list[str]:
    to = console(80, height=height, terminal=terminal)
    draw(show, to)
    return written(to).splitlines()


def test_the_verdict_stands_below_what_would_scroll_it_away() -> None:
    """With the prompt below it, a page of n lines needs n + 1. The verdict has 3 lines, and the table 7."""
    result = broken()._replace(verdict=verdict(broken().topology, NOT_SEEN, REASONS[1:]))

    def show(to: Page) -> None:
        text.status(to, result)

    whole = lines_of(show, 200)
    verdict_lines, details = whole[:3], whole[4:]
    assert whole == [*verdict_lines, "", *details] == lines_of(show, len(whole) + 1)
    assert lines_of(show, len(whole)) == [*details, "", *verdict_lines] == lines_of(show, 4)
    assert lines_of(show, 3) == [*details, "", *verdict_lines, "", verdict_lines[0]]
    assert lines_of(show, 3, terminal=False) == whole


def test_how_to_connect_is_the_last_line_at_any_height() -> None:
    for height in (200, 5):
        lines = lines_of(lambda to: text.up(to, formed(), connect=CONNECT), height)
        assert lines[-2:] == ["", f"  → {CONNECT}"]
        assert lines[0 if height > 5 else 8].startswith("● Ready in 0.8 s: 6 nodes")


def test_a_long_list_of_reasons_ends_with_what_they_are_the_reasons_of() -> None:
    first = "error: not Ready within 60 s, 5,461 slots not served. [out-of-time]"
    alike = [Problem("x", f"{number}.") for number in range(9)]
    assert lines_of(lambda to: problems.print_errors(to.console, (LATE, *alike)), 25).count(first) == 1
    assert lines_of(lambda to: problems.print_errors(to.console, (LATE, *alike)), 10)[-2:] == ["", first]
    assert lines_of(lambda to: problems.print_errors(to.console, alike), 5)[-1] == "error: 8. [x]"


@pytest.mark.parametrize(("count", "heading"), [(6, "who sees whom"), (36, "nodes not seen")])
def test_who_sees_whom_is_about_nodes_that_answer(count: int, heading: str) -> None:
    assert heading in "\n".join(lines_of(lambda to: text.status(to, many(count)), 200))
    assert heading not in "\n".join(lines_of(lambda to: text.status(to, many(count, dead=True)), 200))


@pytest.mark.parametrize(
    ("seconds", "moving_for", "shown"), [(1.0, 0.0, False), (30.0, 0.0, True), (30.0, 29.0, False)]
)
def test_a_slow_run_says_why_it_had_no_boost(seconds: float, moving_for: float, shown: bool) -> None:
    boost = BoostReport(False, {}, reason="a is already live")
    result = formed()._replace(boost=boost, seconds=seconds, moved=MoveReport(1, 0, moving_for))
    line = "  timers not lowered (no boost): a is already live"
    assert (line in lines_of(lambda to: text.up(to, result), 200)) == shown


def test_a_slow_rebalance_does_not_mention_the_boost() -> None:
    result = moving.rebalanced()._replace(boost=BoostReport(False, {}, reason="a is live"), seconds=30.0)
    assert "boost" not in "".join(lines_of(lambda to: text.up(to, result), 200))


def test_keys_are_shown_at_80_columns_with_scattered_slots_and_a_node_away() -> None:
    first, *others, last = LOADED_ROWS
    scattered = first._replace(slots=Slots.parse("2731,5461-8190,9000-9001,10922"))
    rows = (scattered, *others, last._replace(version=None, state="away"))
    result = StatusResult(local(6, replicas=1), verdict(local(6)), rows)
    _, _, heading, row, *_ = lines_of(lambda to: text.status(to, result), 80)
    assert heading.split() == ["node", "role", "slots", "keys", "memory", "state"]
    assert "2,734 in 4 ranges" in row


def test_what_asks_for_nothing_has_one_line_for_the_whole_cluster() -> None:
    kept = [Problem("failed-over", f"{name} is a replica now.", hint="swap them") for name in "abc"]
    moved = Problem("replica-moved", "d replicates a, not b.", hint="move it")
    for warnings, shown in (
        (kept, "3 failovers, no action needed [failed-over]"),
        (kept[:1], "1 failover, no action needed [failed-over]"),
        ([*kept, moved], "3 failovers and 1 moved replica, no action needed [failed-over, replica-moved]"),
        ([*ALIKE], ""),
    ):
        assert words.routine_summary(warnings) == shown


def test_wide_characters_keep_columns_in_line() -> None:
    topology = Topology((Node("数据库", "h", 1), Node("ab", "h", 2)))
    to = console(80)
    draw(partial(plan_text.plan, result=valid(topology)), to)
    table = [line for line in written(to).splitlines() if "primary  " in line]
    assert len({cell_len(line[: line.index("primary")]) for line in table}) == 1


@pytest.mark.parametrize("dry_run", [False, True])
def test_a_run_that_leaves_nodes_retiring_does_not_say_nothing_to_do(dry_run) -> None:
    pending = Problem("retire-pending", "a has not left.", kind=Kind.NEEDS_REBALANCE)
    unchanged = formed()._replace(steps=(), boost=None, plan=Plan((), groups=1), started=0)
    result = unchanged._replace(warnings=(pending,), dry_run=dry_run)
    shown_words = " ".join(lines_of(lambda to: text.up(to, result), 80)).split()
    assert "; the rest needs --rebalance" in " ".join(shown_words)
