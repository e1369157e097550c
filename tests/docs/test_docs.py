"""The README and the pages: links, options, messages and figures are right, and the examples run."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tomllib
from operator import itemgetter
from pathlib import Path
from random import randrange
from statistics import median

import pytest
import yaml
from typer.main import get_command

from benchmarks import chart, following, millions, production, throwaway
from benchmarks.targets import SERVER_NAMES
from clusterboot.cli.app import app
from clusterboot.pytest_plugin import _OPTIONS
from clusterboot.topology import load
from tests.docs.pages import ENTRIES, PAGES, README, TEXTS, blocks
from tests.harness.cli import ROOT, clusterboot, environment, program
from tests.harness.messages import messages, usual_codes
from tests.harness.servers import Servers, binary
from tests.testing.throwaway.plugin import LOAD

EVERY = {"README": README, **PAGES}
REFERENCE = {"acl", "api", "application", "commands", "compare", "effects", "json", "servers", "topology"}
TASKS = sorted(PAGES.keys() - REFERENCE - {"architecture", "decisions"})
COMMANDS = get_command(app).commands  # type: ignore[attr-defined]


def headings(text: str) -> set[str]:
    """Return the anchors that GitHub gives to the headings of a page."""
    titles = re.findall(r"^#+ (.*)$", text, re.MULTILINE)
    return {re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-") for title in titles}


def options_of(command) -> set[str]:
    return {option for parameter in command.params for option in parameter.opts}


def test_every_link_within_the_repository_leads_somewhere() -> None:
    for file in (name for name in TEXTS if name.endswith(".md")):
        links = re.findall(r"\]\(([^)]+)\)|(?:src|srcset|href)=\"([^\"]+)\"", TEXTS[file])
        for link in (part for pair in links for part in pair if part and not part.startswith("https:")):
            path, _, heading = link.partition("#")
            target = (ROOT / file).parent / path if path else ROOT / file
            assert target.resolve().is_relative_to(ROOT), (file, link)
            assert target.exists(), (file, link)
            assert not heading or heading in headings(target.read_text()), (file, link)


def test_every_page_that_a_hint_or_a_comment_names_exists() -> None:
    for file, text in TEXTS.items():
        assert set(re.findall(r"\bdocs/([\w-]+)\.md", text)) <= PAGES.keys(), file


def test_the_plan_in_the_readme_is_that_of_its_topology() -> None:
    Path("topology.yaml").write_text(blocks(README, "yaml")[0])
    typed, _, shown = blocks(README, "console")[0].partition("\n")
    printed = clusterboot(*shlex.split(typed.removeprefix("$ clusterboot "))).out
    assert re.fullmatch(".*".join(map(re.escape, shown.split("…\n"))), printed, re.DOTALL), printed


@pytest.mark.parametrize("page", TASKS)
def test_a_task_page_is_short_and_begins_with_what_to_type(page: str) -> None:
    assert len(PAGES[page].split()) <= 1500
    assert len(PAGES[page].partition("```")[0].split()) <= 110


@pytest.mark.slow
def test_nothing_leads_to_a_place_or_a_package_that_is_not_published() -> None:
    """Anyone could register an unclaimed name, and readers of the docs would run their code."""
    unpublished = re.compile(
        r"(?:github(?:usercontent)?\.com/|uses: *)clusterboot\b"  # an account
        r"|(?:pipx? install|uvx) +(?:-\S+ +)*'?clusterboot\b(?!\S* @ )"  # a package from an index
        r"|clusterboot(?:\[\w+\])? *[=~<>]="
    )
    assert {name: match[0] for name, text in TEXTS.items() if (match := unpublished.search(text))} == {}
    assert "urls" not in tomllib.loads(TEXTS["pyproject.toml"])["project"]


def test_the_install_without_typer_names_all_other_dependencies() -> None:
    project = tomllib.loads(TEXTS["pyproject.toml"])["project"]
    needed = [*project["dependencies"], *project["optional-dependencies"]["embedded"]]
    (script,) = (block for block in blocks(PAGES["testing"], "sh") if "--no-deps" in block)
    named = shlex.split(script.splitlines()[1].removeprefix("pip install"))
    assert named == [package.partition(";")[0] for package in needed if not package.startswith("typer")]


def test_each_page_is_linked_from_the_readme_and_has_valid_files() -> None:
    for page in PAGES:
        assert f"docs/{page}.md" in README
    files = {file.name for file in (ROOT / "topologies").glob("*.yaml")}
    assert files == set(re.findall(r"\(\.\./topologies/([^)]+)\)", PAGES["form"]))
    assert all(yaml.safe_load(block) for text in EVERY.values() for block in blocks(text, "yaml"))
    examples = blocks(PAGES["form"] + PAGES["resize"] + PAGES["replace"] + PAGES["balance"], "yaml")
    assert [load(block, "example").warnings for block in examples] == [()] * 7


def test_every_command_has_the_options_that_the_pages_use_and_can_be_pasted_into_zsh() -> None:
    common = options_of(get_command(app)) | {"--help", "-h"}
    called = re.compile(r"^(?:\$ )?(?:\w+=\S+ )*clusterboot (.*?)(?: -- .*|[|>&;].*)?$", re.MULTILINE)
    for page, text in EVERY.items():
        for block in blocks(text, "(?:sh|console)"):
            # At a zsh prompt, as on macOS, `#` does not start a comment, so the words after it are arguments.
            assert not re.search(r"(?:^|\s)#", block.removeprefix("#!/bin/sh"), re.MULTILINE), page
            for line in called.findall(block.replace("\\\n", "")):
                words = shlex.split(line)
                [name] = [word for word in words if word in COMMANDS] or ["up"]
                options = {word.partition("=")[0] for word in words if word.startswith("-")}
                assert options <= options_of(COMMANDS[name]) | common, (page, line)


def test_every_option_and_every_input_of_the_action_is_documented() -> None:
    for name, command in {"": get_command(app), **COMMANDS}.items():
        text = PAGES["testing"] if name == "run" else PAGES["commands"] + PAGES["topology"]
        for option in options_of(command) - {"--help"}:
            assert option[0] != "-" or re.search(rf"`(?:[^`\n]* )?{option}\b", text), (name, option)
    for name in _OPTIONS:
        assert f"`--redis-cluster-{name.replace('_', '-')}=" in PAGES["testing"]
        assert f"`redis_cluster_{name}`" in PAGES["testing"]
    for name in yaml.safe_load((ROOT / "action.yml").read_text())["inputs"]:
        assert re.search(rf"^\|[^|]*`{name}`", PAGES["ci"], re.MULTILINE), name


def measured(benchmark: str) -> list[dict]:
    return json.loads((chart.RESULTS / f"{benchmark}.json").read_text())[benchmark]


def table_rows(section: str) -> set[str]:
    """Return the rows of the first table in a section of the comparison."""
    text = PAGES["compare"].partition(f"# {section}\n")[2]
    table = text.partition("---|\n")[2].partition("\n\n")[0]
    assert table, section
    return set(table.splitlines())


def table_row(*cells: object) -> str:
    return f"| {' | '.join(map(str, cells))} |"


def test_the_times_to_form_a_cluster_are_those_of_the_benchmark() -> None:
    rows = sorted(measured("forming"), key=itemgetter("nodes", "server"))
    drawn = [f"{row['ready']:.1f}" for row in rows if row["nodes"] in chart.FORMING_SIZES]
    assert re.findall(r">(\d+\.\d) s", (chart.RESULTS / "forming.svg").read_text()) == drawn
    seconds = {(row["server"], row["nodes"], row["tool"]): f"{row['ready']:.1f}" for row in rows}
    assert table_rows("Time to form a cluster") == {
        table_row(
            SERVER_NAMES[server], 30, seconds[server, 30, "redis-cli"], seconds[server, 30, "clusterboot"]
        )
        for server in ("redis70", "valkey91")
    }


def test_the_times_to_a_test_cluster_are_those_of_the_benchmark():
    results = [throwaway.Started(**result) for result in measured("throwaway")]
    assert table_rows("Time to a test cluster") == {table_row(*cells) for cells in throwaway.rows(results)}
    seconds = [result.seconds for result in results]
    assert f"[{min(seconds):.1f} to {max(seconds):.1f} s]" in (ROOT / "README.md").read_text()


def test_the_times_to_move_slots_are_those_of_the_benchmark() -> None:
    rows = set()
    for result in measured("millions"):
        case = millions.Case(**result["case"])
        if (case.size, case.sources) == (30, 1):
            figures = [
                f"{median(run[figure] for run in result[tool]):.1f}"
                for figure in ("seconds", "slowest", "p99")
                for tool in ("peer", "runs")
            ]
            rows.add(table_row(SERVER_NAMES[case.server], f"{case.keys:,}", *figures))
    assert table_rows("Time to move slots") <= rows


def test_the_speed_of_a_restore_is_that_of_the_benchmark() -> None:
    rows = set()
    for result in measured("restoring"):
        speed = (f"{result['restore']:.1f}", f"{result['keys_per_second']:,}")
        p99s = [f"{result[phase][2]:.1f}" for phase in ("idle", "restoring")]
        rows.add(table_row(SERVER_NAMES[result["server"]], *speed, *p99s))
    assert table_rows("Time to restore") == rows


def test_the_speed_of_a_migration_is_that_of_the_benchmark() -> None:
    timed = production.rows(production.Timed(**run) for run in measured("production"))
    rows = {table_row(case, *figures) for case, command, *figures in timed if command == "`migrate`"}
    assert table_rows("Time to migrate") <= rows


def test_the_writes_that_a_migration_follows_are_those_of_the_benchmark() -> None:
    followed = following.rows(following.Followed(**run) for run in measured("following"))
    assert table_rows("Write rates that migrate can follow") == {table_row(*cells) for cells in followed}


def test_every_problem_code_has_an_entry() -> None:
    """A quick check for `make test`. The next test also finds unusual codes, and compares the texts."""
    explained = {code for code, _, _ in ENTRIES}
    codes = usual_codes()
    assert len(explained & codes.keys()) > 0.95 * len(explained), "the search no longer finds the codes"
    missing = [
        f"{code} ({file})"
        for code, file in codes.items()
        if code not in explained and not code.startswith("topology-")
    ]
    assert not missing, f"add an entry to clusterboot/explain.md for {', '.join(missing)}"


@pytest.mark.slow
def test_every_message_has_one_entry_with_its_text_and_a_next_step() -> None:
    # Problems in a topology file need no entry: docs/topology.md explains the format.
    codes = {message.code for message in messages() if not message.code.startswith("topology-")}
    assert sorted(code for code, _, _ in ENTRIES) == sorted(codes | {"topology-unreadable"})
    listed = {code: message for code, message, _ in ENTRIES}
    for message in (message for message in messages() if message.code in listed):
        # The text between variable parts, unless it is too short to be specific.
        for words in (part.strip(" .,;:()") for part in message.text.split("…")):
            assert len(words) < 12 or words in listed[message.code], message


def shell(script: str, folder: Path) -> str:
    """Run a block of a page, except `pip install`: the packages are already in this environment."""
    # Each test process has its own network address, so that no other cluster uses these ports. The address
    # has the same length as the one it replaces, because that one appears in tables.
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    other = f"127.{worker % 9 + 1}.{randrange(10)}.9"
    moved = f"find . -name '*.yaml' -exec sed -i.bak s/127.0.0.1/{other}/ {{}} +"
    shutil.copytree(ROOT / "topologies", folder / "topologies")
    program(folder / "clusterboot", f'{moved}\nexec "{sys.executable}" -m clusterboot "$@"')
    program(folder / "valkey-server", f'exec {binary("valkey91")} "$@"')
    program(folder / "pytest", f'exec "{sys.executable}" -m pytest {" ".join(LOAD)} -W error "$@"')
    failover_test, *examples = blocks(PAGES["faults"], "python")
    (folder / "test_orders.py").write_text("".join(blocks(PAGES["testing"], "python")) + failover_test)
    (folder / "examples.py").write_text("".join(examples))
    env = environment() | {"PATH": f"{folder}:{os.environ['PATH']}"}
    command = ["sh", "-ec", re.sub(r"^pipx? install .*$", "", script, flags=re.MULTILINE)]
    done = subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True, timeout=180)
    assert done.returncode == 0, f"{script}\n{done.stdout}\n{done.stderr}"
    return done.stdout.replace(other, "127.0.0.1")


def alike(text: str) -> str:
    """Return the lines without the parts that differ between runs: times, versions and progress."""
    text = re.sub(r" *\b[0-9]+\.[0-9] s\b", " … s", text)
    text = re.sub(r"\b9\.[0-9]+\.[0-9]+\b", "9.x", text)
    text = re.sub(r", \d+ MEETs? sent again|, \d+ extra MEETs?", "", text)
    return re.sub(r"(?m)^ … s +(?:wait for|replicate|(?:\d+ [A-Z]+s?, )*\d+ of \d+ links).*\n", "", text)


_, ONE, SEVERAL, _ = blocks(PAGES["ci"], "sh")
CONSOLE = "".join(blocks(PAGES["local"], "console"))
_TYPED = re.sub(r"(?m)^(?!\$ ).*\n", "", CONSOLE)


@pytest.mark.server
@pytest.mark.parametrize(
    ("script", "expected"),
    [
        (next(block for block in blocks(README, "sh") if "--spawn" in block), "● Ready in "),
        (next(block for block in blocks(PAGES["testing"], "sh") if "\npytest\n" in block), "3 passed"),
        (f'"{sys.executable}" -W error examples.py', "127.0.0.1:"),
        (blocks(PAGES["testing"], "sh")[0], ",127.0.0.1:"),
        (blocks(PAGES["faults"], "sh")[0], "\n127.0.0.1:"),
        (blocks(PAGES["local"], "sh")[0], "6 spawned servers stopped"),
        (re.sub(r"\$ (.*)", r"echo '$ \1'; \1 2>&1", _TYPED), alike(CONSOLE)),
        pytest.param(ONE, "tests run against redis://127.0.0.1:", marks=pytest.mark.soak),
        pytest.param(SEVERAL, "● Ready: 6 nodes, 3 primaries, 3 replicas", marks=pytest.mark.soak),
    ],
    ids=["README", "pytest", "Python", "run", "fault", "local", "console", "CI, one command", "CI, several"],
)
def test_the_examples_of_the_pages_run(tmp_path: Path, script: str, expected: str) -> None:
    assert expected in alike(shell(script, tmp_path))


@pytest.mark.server
def test_one_server_becomes_a_cluster_and_back_as_the_page_says(tmp_path: Path, redis_cli: str) -> None:
    host = f"127.{randrange(10, 250)}.0.9"
    look, move, copy = (block.replace("10.0.0.1", host) for block in blocks(PAGES["from-one-server"], "sh"))
    config = tmp_path / "redis.conf"
    own = f"bind {host}\nport 6379\ndir {tmp_path}\ndaemonize yes\nlogfile log\n"
    start = f"{binary('valkey91')} {config}\nuntil {redis_cli} -h {host} PING | grep PONG; do sleep 0.1; done"
    program(tmp_path / "systemctl", start)
    program(tmp_path / "clusterboot", f'exec "{sys.executable}" -m clusterboot "$@"')
    env = environment() | {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
    options = {"cwd": tmp_path, "env": env, "capture_output": True, "text": True, "timeout": 60}

    def run(script: str) -> str:
        return subprocess.run(["sh", "-c", script], **options).stdout

    config.write_text(own)
    run("systemctl start")
    try:
        run(f"{redis_cli} -h {host} MSET a 1 b 2 c 3")
        assert f"set 'cluster-enabled yes' in {config}, and change nothing else" in run(look)
        config.write_text(f"{own}cluster-enabled yes\n")
        assert "● Ready in" in run(move)
        assert run(f"{redis_cli} -h {host} GET c") == "3\n"
        config.write_text(own)
        run("\n".join(move.splitlines()[:2]))
        assert run(f"{redis_cli} -h {host} MGET a b c") == "1\n2\n3\n"
        with Servers("valkey91", 2) as cluster:
            (tmp_path / "orders.yaml").write_text(cluster.topology())
            run("clusterboot up orders.yaml")
            assert "3 keys from 1 shard into 2\n" in run(copy.replace("10.0.0.9", host))
    finally:
        run(f"{redis_cli} -h {host} SHUTDOWN NOSAVE")
