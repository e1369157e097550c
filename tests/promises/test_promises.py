"""Whatever users have built on clusterboot keeps working. These tests enforce its promises.

The promises are the behavior of two commits, 24958711 and 526c3c5. Each is recorded in a directory named
after it: command lines with their exit status, JSON document keys, problem codes, topologies and their plans,
names used in users' files, ACL rules, records of spawned clusters, and marks of lowered settings.

`python -m tests.promises.record COMMIT` in a checkout of 76d8253 records another one.

If a test fails, keep the promise by changing clusterboot, not the data. Only a result that was wrong may
change. In that case, add its line of data to `CORRECTED` with the reason.
"""

from __future__ import annotations

import hashlib
import itertools
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import yaml

from clusterboot.core.nodes import borrowed
from clusterboot.core.nodes.parsing import parse_fields
from tests.harness.cli import ROOT, Outcome, clusterboot, environment, run
from tests.harness.messages import messages
from tests.harness.servers import Servers, binary, ports_in_a_row
from tests.testing.throwaway.plugin import LOAD

HERE = Path(__file__).parent
COMMITS = ("24958711", "526c3c5")
# Keys that are names of nodes or settings.
_NAMED = ("placement", "settings")
_VARIABLE = re.compile(r"CLUSTERBOOT_\w+=")

CORRECTED = {
    # Command lines.
    "validate local.yaml too-many -o json": "validate takes several files",
    "down missing.yaml --reset -o json": "down can ask at a terminal, so it reads the file first",
    "plan local.yaml --format mermaid -o json": "-o json wins over every format, as in 24958711",
    # Problem codes.
    "replica-serves": "up keeps what a node serves, and does not refuse it any more",
    "slots-elsewhere": "the same; 'up --rebalance' moves the slots",
    "key-left-over": "up --rebalance writes the value into a file and goes on (values-kept)",
}


def execute(line: str, folder: Path) -> Outcome:
    """Run a command line, either clusterboot or pytest with its plugin."""
    words = shlex.split(line)
    variables = dict(word.split("=", 1) for word in itertools.takewhile(_VARIABLE.match, words))
    words = words[len(variables) :]
    stdin = (folder / words[-1]).read_text() if "<" in words else None
    words = words[: words.index("<")] if stdin else words
    if words[:1] != ["pytest"]:
        return clusterboot(*words, cwd=folder, env=variables, stdin=stdin)
    command = [sys.executable, "-m", *words, *LOAD, "-p", "no:cacheprovider"]
    done = subprocess.run(command, cwd=folder, env=environment() | variables, capture_output=True, text=True)
    return Outcome(tuple(words), done.returncode, done.stdout, done.stderr)


def result(outcome: Outcome) -> str:
    """Return a command's exit status and its kind of stdout: text, nothing, or JSON with its codes."""
    if not outcome.out.startswith("{"):
        return f"{outcome.exit} {'text' if outcome.out else '-'}"
    document = outcome.json()
    assert document.get("exit", outcome.exit) == outcome.exit, outcome
    problems = [*document.get("errors", []), *document.get("reasons", [])]
    return " ".join([str(outcome.exit), "json", *sorted({problem["code"] for problem in problems})])


def keys(outcomes: Iterable[Outcome]) -> dict[str, set[str]]:
    """Return the types of each key, at every depth, in the JSON of `outcomes`. null is not a type."""
    types: dict[str, set[str]] = {}

    def look(value: Any, at: str) -> None:
        kinds = types.setdefault(at, set())
        if value is not None:
            kinds.add(type(value).__name__.replace("float", "int"))
        if isinstance(value, dict):
            for key, item in value.items():
                look(item, f"{at}.{'*' if at.endswith(_NAMED) else key}")
        elif isinstance(value, list):
            for item in value:
                problem = isinstance(item, dict) and "code" in item
                kind = item.get("kind", "") if isinstance(item, dict) else ""
                look(item, "problem" if problem else f"{at}[{kind}]")

    for outcome in outcomes:
        if outcome.out.startswith("{") and "command" in (document := outcome.json()):
            look(document, f"{document['command']} {document['exit']}")
    return types


def names() -> list[str]:
    """Return the files and names of the repository that users write into their own files."""
    places = [
        *("docs/*.json", "topologies/*", "examples/**/*.*", "*.yml", "clusterboot/**/*.json"),
        ".pre-commit-hooks.yaml",
    ]
    files = {str(file.relative_to(ROOT)) for place in places for file in ROOT.glob(place)}
    action, compose, hooks = (
        yaml.safe_load((ROOT / name).read_text())
        for name in ("action.yml", "docker-compose.yml", ".pre-commit-hooks.yaml")
    )
    return [
        *(f"file {name}" for name in sorted(files)),
        *(f"input {name}, by default {entry['default']!r}" for name, entry in action["inputs"].items()),
        *(f"output {name}" for name in action["outputs"]),
        *(f"service {name}" for name in compose["services"]),
        *(f"hook {hook['id']}" for hook in hooks),
    ]


def play(lines: Sequence[str], folder: Path, servers: Servers | None = None) -> list[Outcome]:
    """Run command lines in parallel, or in order on four fresh servers."""
    shutil.copytree(HERE / "files", folder, dirs_exist_ok=True)
    words = _write_topologies(folder, servers) if servers else {}
    filled = [swap(line, words) for line in lines]
    with ThreadPoolExecutor(1 if servers else 4) as pool:
        return list(pool.map(lambda line: execute(line, folder), filled))


def swap(text: str, words: Mapping[str, str]) -> str:
    """Return `text` with `words` replaced."""
    any_of = "|".join(map(re.escape, words))
    return re.sub(rf"(?<!\w)(?:{any_of})(?!\w)", lambda match: words[match[0]], text) if words else text


def _write_topologies(folder: Path, servers: Servers) -> dict[str, str]:
    """Write topologies of these servers; return what the words in capitals stand for."""
    a, b, c, d = nodes = servers.addresses
    ports = dict(zip(nodes, servers.ports, strict=True))
    halves = [
        {"name": node, "host": servers.host, "port": ports[node], **keys}
        for node, keys in ((a, {"slots": "0-8300"}), (b, {"slots": "8301-16383"}), (c, {"replica_of": a}))
    ]
    free = ports_in_a_row(2)
    command = {"servers": {"command": servers.binary}}
    topologies: dict[str, dict[str, object]] = {
        "nodes": {"nodes": nodes, "replicas": 1},
        "fewer": {"nodes": nodes[:3]},
        "retiring": {"nodes": halves, "retire": [d]},
        "spawned": {"nodes": [f"127.0.0.1:{free}-{free + 1}"], **command},
        "one": {"nodes": ["127.0.0.1:7001"], **command},
    }
    for name, topology in topologies.items():
        (folder / f"{name}.yaml").write_text(json.dumps({"version": 1, **topology}))
    return {"SERVER": servers.binary, "PYTHON": sys.executable, "NODE": a}


def planned(document: Mapping[str, Any]) -> dict[str, Any]:
    """Return the nodes, the placement and the plan of a document, without what is unknown or empty."""

    def without_empty(value: Any) -> Any:
        if isinstance(value, dict):
            return {key: without_empty(item) for key, item in value.items() if item not in (None, [], "")}
        return [without_empty(item) for item in value] if isinstance(value, list) else value

    return {key: without_empty(document[key]) for key in ("nodes", "placement", "plan")}


def record_name(key: str) -> str:
    """Return the name that both commits give to a spawned cluster's record and directory."""
    readable = re.sub(r"[^A-Za-z0-9._-]+", "-", key).strip(".-")[-60:]
    return f"{readable}-{hashlib.sha256(key.encode()).hexdigest()[:12]}"


each_commit = pytest.mark.parametrize("commit", COMMITS)


def recorded(commit: str, file: str) -> list[str]:
    """Return the lines of a file, without what was corrected."""
    lines = (HERE / commit / file).read_text().splitlines()
    return [line for line in lines if line.rpartition(" | ")[2] not in CORRECTED]


def keeps_commands(commit: str, section: str, folder: Path, servers: Servers | None = None) -> None:
    """Run a file's command lines. Each must exit as recorded, and no document may have lost a key."""
    promised = recorded(commit, f"{section}.txt")
    middle = promised.index("")
    lines = [line.partition(" | ")[2] for line in promised[:middle]]
    outcomes = play(lines, folder, servers=servers)
    results = [f"{result(outcome):30} | {line}" for line, outcome in zip(lines, outcomes, strict=True)]
    assert [pair for pair in zip(promised, results, strict=False) if pair[0] != pair[1]] == []
    types = keys(outcomes)
    for line in promised[middle + 1 :]:
        key, _, kind = line.partition(": ")
        assert key in types, f"{key} was {kind or 'null'}"
        # A key that was always null may have a value now, and vice versa.
        assert not kind or types[key] <= {kind}, key


@each_commit
@pytest.mark.slow
def test_command_lines_and_documents_keep_working(commit: str, tmp_path: Path) -> None:
    keeps_commands(commit, "alone", tmp_path)


@each_commit
def test_command_lines_and_documents_keep_working_on_servers(
    commit: str, tmp_path: Path, any_server: str, servers: Callable[..., Servers]
) -> None:
    keeps_commands(commit, "servers", tmp_path, servers(any_server, 4))


@pytest.mark.slow
def test_problem_codes_still_exist() -> None:
    promised = {code for commit in COMMITS for code in recorded(commit, "codes.txt")}
    assert promised - {message.code for message in messages()} == set()


@each_commit
def test_names_in_files_of_users_still_exist(commit: str) -> None:
    assert set(recorded(commit, "names.txt")) - set(names()) == set()


@each_commit
def test_topologies_keep_their_plans(commit: str, tmp_path: Path) -> None:
    plans = []
    cases = re.split(r"^=== .*\n", "\n".join(recorded(commit, "topologies.txt")), flags=re.M)[1:]
    for number, case in enumerate(cases):
        text, _, plan = case.partition("\n---->\n")
        (tmp_path / f"{number:03}.yaml").write_text(text)
        plans.append(json.loads(plan))
    documents = clusterboot("validate", *sorted(tmp_path.iterdir()), "-o", "json").json()["files"]
    for document, plan in zip(documents, plans, strict=True):
        assert document["ok"], document
        assert without_new(planned(document), plan) == plan


def without_new(value: Any, promised: Any) -> Any:
    """Return a value without the keys that were not there when it was promised."""
    if isinstance(value, dict) and isinstance(promised, dict):
        return {key: without_new(value[key], promised[key]) for key in value.keys() & promised.keys()}
    if isinstance(value, list) and isinstance(promised, list) and len(value) == len(promised):
        return [without_new(*pair) for pair in zip(value, promised, strict=True)]
    return value


@pytest.mark.skipif(
    sys.platform != "linux", reason="the records have the start of a process as Linux writes it"
)
@each_commit
def test_clusters_that_older_versions_spawned_keep_working(
    commit: str, tmp_path: Path, state_folder: Path, any_server: str
) -> None:
    port, server = ports_in_a_row(1), binary(any_server)
    file = tmp_path / "spawned.yaml"
    servers = {"command": server}
    file.write_text(json.dumps({"version": 1, "nodes": [f"127.0.0.1:{port}"], "servers": servers}))
    name = record_name(str(file))
    folder = state_folder / "servers" / name / f"127.0.0.1-{port}"
    for path in (state_folder, state_folder / "spawned", state_folder / "servers", folder.parent, folder):
        path.mkdir(mode=0o700)
    words = {"PORT": str(port), "BUS": str(port + 10000)}
    (folder / "server.conf").write_text(swap((HERE / commit / "server.conf").read_text(), words))
    with (folder / "log").open("w") as log:
        process = subprocess.Popen([server, "server.conf"], cwd=folder, stdout=log, start_new_session=True)
    words |= {"FILE": str(file), "BINARY": server, "MACHINE": os.uname().nodename, "PID": str(process.pid)}
    words["BOOT"] = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    words["STARTED"] = Path(f"/proc/{process.pid}/stat").read_text().split()[21]
    record = state_folder / "spawned" / f"{name}.json"
    record.write_text(swap((HERE / commit / "spawned.json").read_text(), words))

    def nodes() -> list[dict[str, Any]]:
        (cluster,) = clusterboot("ls", "-o", "json").json()["clusters"]
        assert (cluster["name"], cluster["file"]) == ("spawned", str(file))
        return [{key: node[key] for key in ("address", "pid", "running")} for node in cluster["nodes"]]

    address = f"127.0.0.1:{port}"
    assert nodes() == [{"address": address, "pid": process.pid, "running": True}]
    run("up", file, "--spawn", "--wait", "9")
    assert nodes() == [{"address": address, "pid": process.pid, "running": True}]
    process.kill()
    process.wait()
    assert nodes() == [{"address": address, "pid": process.pid, "running": False}]
    run("up", file, "--spawn")
    assert [node["running"] for node in nodes()] == [True]
    assert clusterboot("down", file, "-o", "json").json()["stopped"] == [address]
    assert not record.exists()
    assert not folder.exists()


@each_commit
def test_users_with_older_rules_keep_working(
    commit: str, tmp_path: Path, require: Callable[[str], str], servers: Callable[..., Servers]
) -> None:
    nodes = servers(require("redis70"), 2)
    for index in range(2):
        for line in recorded(commit, "rules.txt"):
            # The rules for other servers either add permissions that these do not need, or are rejected.
            rules = line.removeprefix("on >PASSWORD -@all ").split()
            nodes.call(index, "ACL", "SETUSER", "clusterboot", "on", ">PASSWORD", *rules)
    auth = {"username": "clusterboot", "password": "PASSWORD"}
    file = tmp_path / "topology.yaml"
    file.write_text(nodes.topology(auth=auth))
    run("up", file)
    if commit == "24958711":
        return  # without --rebalance
    # This version also keeps keys safe when a server dies. That needs more rules, which it names.
    file.write_text(nodes.topology(nodes=nodes.entries(slots=("0-8189", "8190-16383")), auth=auth))
    refused = run("up", file, "--rebalance", "-o", "json", exit=5)
    line = refused.json()["errors"][0]["hint"].splitlines()[-1]
    for index in range(2):
        assert nodes.call(index, *shlex.split(line)) == "OK"
    run("up", file, "--rebalance")


def marks(commit: str) -> Iterator[tuple[dict[str, str], dict[str, str]]]:
    """Yield a node's original settings, and its settings while a run has lowered or holds some."""
    names, *lines = recorded(commit, "marks.txt")
    for line in lines:
        own, _, lowered = line.partition(" -> ")
        yield tuple(dict(zip(names.split(), values.split(), strict=True)) for values in (own, lowered))


def test_marks_of_older_versions_are_understood() -> None:
    for own, lowered in marks("526c3c5"):
        assert lowered | borrowed.values_to_revert(lowered) == own


def leave_marks(nodes: Servers, state_folder: Path) -> list[dict[str, str]]:
    """Leave marks on the nodes, as killed runs of 526c3c5 do. Return each node's original settings."""
    usual = ["15000", "5", "disabled", "no", "yes", "1"]
    marked = [pair for pair in marks("526c3c5") if list(pair[0].values()) == usual]
    for index in range(len(nodes)):
        for item in marked[index][1].items():
            assert nodes.call(index, "CONFIG", "SET", *item) == "OK"
    return [own for own, _ in marked]


def leave_record(nodes: Servers, state_folder: Path) -> list[dict[str, str]]:
    """Leave lowered nodes and the record of their original settings, as a killed run of 24958711 does."""
    words, settings = {}, ("cluster-replica-no-failover", "repl-diskless-sync-delay", "cluster-node-timeout")
    lowered = dict(zip(settings, ("yes", "0", "537"), strict=True))
    for index, address in enumerate(nodes.addresses):
        for item in lowered.items():
            assert nodes.call(index, "CONFIG", "SET", *item) == "OK"
        run_id = parse_fields(nodes.call(index, "INFO", "server"))["run_id"]
        words |= {f"NODE{index + 1}": address, f"RUN{index + 1}": run_id}
    record = json.loads(swap((HERE / "24958711" / "borrowed.json").read_text(), words))
    folder = state_folder / "borrowed"
    folder.mkdir(parents=True, mode=0o700)
    (folder / f"{record_name(record['key'])}.json").write_text(json.dumps(record))
    return [{name: own[name] for name in lowered} for own in record["data"].values()]


# How each commit leaves lowered settings.
@pytest.mark.parametrize("leave", [leave_record, leave_marks])
def test_settings_that_older_versions_left_lowered_are_restored(
    leave: Callable[[Servers, Path], list[dict[str, str]]],
    tmp_path: Path,
    state_folder: Path,
    any_server: str,
    servers: Callable[..., Servers],
) -> None:
    nodes = servers(any_server, 4)
    file = tmp_path / "topology.yaml"
    file.write_text(nodes.topology(replicas=1))
    run("up", file)
    own = leave(nodes, state_folder)
    run("up", file)
    for index, settings in enumerate(own):
        assert {name: nodes.call(index, "CONFIG", "GET", name)[1] for name in settings} == settings
