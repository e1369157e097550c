"""Output for GitHub Actions: escaped commands, text that is not a command, a folding log, and a summary."""

from __future__ import annotations

import io
import json
import re
from pathlib import Path

import pytest

from clusterboot import render
from clusterboot.base.deadline import Deadline
from clusterboot.cli.commands.up import _print_result
from clusterboot.cli.shell import Shell
from clusterboot.core.results import UpResult
from clusterboot.disk.log import LogFile
from clusterboot.errors import Exit, Location, Problem
from clusterboot.events import Note, Phase, Planned, Warned
from clusterboot.render import github, live
from clusterboot.render.page import console
from clusterboot.render.words import CiSafeStream
from clusterboot.runner.access import Access
from clusterboot.wire.traffic import Exchange
from tests.harness.cli import clusterboot
from tests.render import moving, paper


@pytest.fixture
def actions(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Path:
    monkeypatch.setenv("GITHUB_ACTIONS", "true")
    monkeypatch.setenv("GITHUB_WORKSPACE", str(tmp_path))
    monkeypatch.setenv("GITHUB_STEP_SUMMARY", str(tmp_path / "summary.md"))
    monkeypatch.chdir(tmp_path)
    return tmp_path


def test_a_problem_of_a_file_is_an_annotation_with_everything_escaped(actions: Path) -> None:
    inside = Problem("code", "100% :: wrong,\nhere", location=Location(str(actions / "a,b:c.yaml"), 3, 7))
    outside = Problem("code", "wrong", location=Location("/elsewhere/x.yaml"))
    nowhere = Problem("code", "wrong")
    assert list(github.error_lines([inside, outside, nowhere])) == [
        "::error file=a%2Cb%3Ac.yaml,line=3,col=7,title=code::100%25 :: wrong,\\nhere",
        "::error file=/elsewhere/x.yaml,title=code::wrong",
    ]


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("::add-mask::x\n", ": :add-mask::x\n"),
        ("fine\n  ::stop-commands::x", "fine\n  : :stop-commands::x"),
        ("a ##[error]b", "a ## [error]b"),
        ("a ##vso[x]b ##teamcity[y]", "a ## vso[x]b ## teamcity[y]"),
        ("a::b", "a::b"),
    ],
)
def test_no_text_of_others_is_a_command_to_the_runner(text: str, shown: str) -> None:
    stream = io.StringIO()
    CiSafeStream(stream).write(text)
    assert stream.getvalue() == shown


def test_consoles_defuse_what_they_print_and_only_where_a_runner_obeys(
    actions: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    console().print("::group::x")
    monkeypatch.setenv("GITHUB_ACTIONS", "false")
    console().print("::group::x")
    monkeypatch.setenv("TF_BUILD", "True")
    console().print("##vso[x]")
    assert capsys.readouterr().out == ": :group::x\n::group::x\n## vso[x]\n"


def test_a_log_folds_by_phases_but_no_warnings(actions: Path, capsys: pytest.CaptureFixture[str]) -> None:
    ticks = iter(range(100))
    with live.reporter(console(stderr=True), groups=True, clock=lambda: next(ticks) / 10) as report:
        report(Phase("look", "2 nodes"))
        report(Note("a note of ::a node"))
        report(Warned(Problem("odd", "this is 50% odd")))
        report(Phase("ready"))
    assert [line for line in capsys.readouterr().err.splitlines() if line.startswith("::")] == [
        "::group::poll: 2 nodes",
        "::warning title=odd::this is 50%25 odd",
        "::endgroup::",
        "::group::wait for Ready",
        "::endgroup::",
    ]
    assert [problem.code for problem in report.warnings] == ["odd"]


FORMED = paper.formed()
EVIL = FORMED.nodes[0]._replace(name='x"] --> <script>', version='<b>x</b>|`"', state="fail")
ERROR = Problem("x", "b does *not* answer", exit=Exit.NODE)
SUMMARIES: dict[str, tuple[UpResult, list[Problem]]] = {
    "formed": (FORMED, []),
    "foreign-markup": (FORMED._replace(nodes=(EVIL, *FORMED.nodes[1:])), []),
    "not-ready": (FORMED._replace(verdict=FORMED.verdict._replace(ready=False), steps=()), [ERROR]),
    "rebalance": (moving.rebalanced(), []),
    "dry-run": (moving.dry(), []),
}


@pytest.mark.parametrize("name", SUMMARIES)
def test_the_summary_has_a_table_and_pictures(name: str) -> None:
    """A run that failed before its MEETs has no picture of them, because the plan was not carried out."""
    paper.golden(f"summary-{name}", github.job_summary(*SUMMARIES[name]))


def big(nodes: int, name: str) -> UpResult:
    """A result with `nodes` nodes whose names, versions and errors are long, or get longer when escaped."""
    result = paper.formed()
    rows = [
        row._replace(name=f"{number}{name}", version=name) for number, row in enumerate(result.nodes * nodes)
    ]
    return result._replace(nodes=tuple(rows[:nodes]))


@pytest.mark.parametrize(("nodes", "name"), [(6, "n"), (60, "<" * 300), (60, "n"), (60, "\U0001f600" * 300)])
def test_a_summary_is_never_larger_than_github_takes(nodes: int, name: str) -> None:
    result, errors = big(nodes, name), [Problem("x", name)] * nodes
    everything = github.job_summary(result, errors)
    for room in (github.MAX_SUMMARY_BYTES, 100_000, 10_000, 1_000):
        text = github.job_summary(result, errors, room)
        assert text.startswith("### ")
        assert len(text.encode()) <= room
        listed = text.partition("|---")[2].count("\n| ")
        if listed < nodes:
            assert f"\n… and {nodes - listed} more node" in text
        assert ("```mermaid" in text) != ("The diagrams are omitted" in text)
        if listed < min(nodes, github.MAX_ROWS):  # rows are dropped only when no pictures are left
            assert "```mermaid" not in text
        assert len(text) <= len(everything)
    assert github.job_summary(result, errors, 10) == ""


def test_the_commands_of_a_step_share_the_room_for_its_summary(actions: Path) -> None:
    file = actions / "summary.md"
    for before in (0, github.MAX_SUMMARY_BYTES - 5_000, github.MAX_SUMMARY_BYTES, 2**20):
        file.write_text("x" * before)
        Shell.add_job_summary(lambda room: github.job_summary(big(200, "a" * 100), max_bytes=room))
        assert before <= file.stat().st_size <= max(before, github.MAX_SUMMARY_BYTES)
        assert (file.stat().st_size > before) == (before < github.MAX_SUMMARY_BYTES)


@pytest.mark.parametrize(("nodes", "needs"), [(334, None), (336, 503)])
def test_a_plan_too_large_for_mermaid_comes_with_the_limits_to_raise(
    nodes: int, needs: int | None, tmp_path: Path
) -> None:
    """Half of the nodes are replicas. With n nodes, the MEETs need n - 1 arrows, and each replica one."""
    (tmp_path / "t.yaml").write_text(f"version: 1\nnodes: [127.0.0.1:7001-{7000 + nodes}]\nreplicas: 1\n")
    outcome = clusterboot("plan", tmp_path / "t.yaml", "--format", "mermaid")
    assert (outcome.exit, outcome.out.count("->")) == (0, needs or 500)
    if needs is None:
        assert outcome.err == ""
        return
    assert "[diagram-too-large]" in outcome.err
    limits = json.loads(re.findall(r"{.*}", outcome.err)[0])
    assert limits == {"maxEdges": needs, "maxTextSize": max(50_000, len(outcome.out))}


MARKED = ("##[error]x", "a ##[add-mask]b", "##vso[task.setvariable]x", "##teamcity[x]", "###[x", "##[ ##[")


def test_no_json_has_a_command_to_a_runner_and_it_is_the_same_document(tmp_path: Path) -> None:
    document = {"found": list(MARKED), "[": "[##]"}
    log = LogFile(tmp_path / "log", 1)
    log(Exchange("a", "INFO", " ".join(MARKED), failed=False, seconds=0.0))
    for text in (render.json.dumps(document), render.json.dumps(document, one_line=True)):
        assert json.loads(text) == document
        assert not re.search(r"##\w*\[", text)
    line = (tmp_path / "log").read_text()
    assert json.loads(line)["reply"] == " ".join(MARKED)
    assert not re.search(r"##\w*\[", line)


@pytest.mark.parametrize("dry_run", [False, True])
def test_a_dry_run_annotates_what_it_gives_up(
    actions: Path, capsys: pytest.CaptureFixture[str], dry_run: bool
) -> None:
    """A real run has already done so while it ran."""
    result = FORMED._replace(dry_run=dry_run, given_up=(Problem("few-primaries", "too few"),))
    _print_result(Shell(), result, Access(result.topology, {}, Deadline()), Exit.DONE)
    assert ("::warning title=few-primaries::too few" in capsys.readouterr().err) == dry_run


def test_an_empty_plan_is_not_logged_because_moves_may_follow(capsys: pytest.CaptureFixture[str]) -> None:
    with live.reporter(console(stderr=True)) as report:
        report(Planned(FORMED.target, FORMED.plan._replace(steps=())))
    assert capsys.readouterr().err == ""
