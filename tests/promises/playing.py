"""Runs command lines, and describes their results. The recorder and the tests share this.

Each section of lines.txt runs in its own directory, with a copy of `files`:

    alone     without servers, in parallel
    servers   in order, on four fresh nodes
    data      the same, with keys to copy from a standalone server
    faults    the same, on a cluster that the lines spawn
"""

from __future__ import annotations

import hashlib
import itertools
import json
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from tests.harness.cli import Outcome, clusterboot, environment
from tests.harness.resp import Error
from tests.harness.servers import Servers, ports_in_a_row
from tests.testing.throwaway.plugin import LOAD

HERE = Path(__file__).parent
SECTIONS = ("alone", "servers", "data", "faults")
# Keys that are names of nodes or settings.
_NAMED = ("placement", "settings")
_VARIABLE = re.compile(r"CLUSTERBOOT_\w+=")
_SYNC_AT_ONCE = ("--repl-diskless-sync-delay", "0")
STANDALONE = ("--cluster-enabled", "no", *_SYNC_AT_ONCE)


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


def result_line(line: str, outcome: Outcome) -> str:
    """Return a command line with its result, as a record has it."""
    return f"{_result(outcome):30} | {line}"


def _result(outcome: Outcome) -> str:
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


def play(lines: Sequence[str], folder: Path, kind: str | None = None) -> list[Outcome]:
    """Run command lines in parallel or, given a kind of server, in order on fresh servers."""
    shutil.copytree(HERE / "files", folder, dirs_exist_ok=True)
    if kind is None:
        with ThreadPoolExecutor(4) as pool:
            return list(pool.map(lambda line: execute(line, folder), lines))
    with Servers(kind, 4, extra=_SYNC_AT_ONCE) as servers, Servers(kind, 1, extra=STANDALONE) as source:
        write_keys(source, HERE / "files/keys.txt")
        words = _write_topologies(folder, servers, source)
        return [execute(swap(line, words), folder) for line in lines]


def write_keys(server: Servers, commands: Path) -> None:
    for line in commands.read_text().splitlines():
        reply = server.call(0, *shlex.split(line.replace("\\n", "\n")))
        assert not isinstance(reply, Error), (line, reply)


def swap(text: str, words: Mapping[str, str]) -> str:
    """Return `text` with `words` replaced."""
    any_of = "|".join(map(re.escape, words))
    return re.sub(rf"(?<!\w)(?:{any_of})(?!\w)", lambda match: words[match[0]], text) if words else text


def _write_topologies(folder: Path, servers: Servers, source: Servers) -> dict[str, str]:
    """Write topologies of these servers; return what the words in capitals stand for."""
    a, b, c, d = nodes = servers.addresses
    ports = dict(zip(nodes, servers.ports, strict=True))
    halves = [
        {"name": node, "host": servers.host, "port": ports[node], **keys}
        for node, keys in ((a, {"slots": "0-8300"}), (b, {"slots": "8301-16383"}), (c, {"replica_of": a}))
    ]
    free = ports_in_a_row(6)
    six = [{"name": name, "host": "127.0.0.1", "port": free + index} for index, name in enumerate("abcdef")]
    command = {"servers": {"command": servers.binary}}
    topologies: dict[str, dict[str, object]] = {
        "nodes": {"nodes": nodes, "replicas": 1},
        "fewer": {"nodes": nodes[:3]},
        "retiring": {"nodes": halves, "retire": [d]},
        "spawned": {"nodes": [f"127.0.0.1:{free}-{free + 1}"], **command},
        "first": {"nodes": [a, b], **command},
        "second": {"nodes": [c, d], **command},
        "standalone": {"nodes": source.addresses, **command},
        "six": {"nodes": six, "replicas": 1, **command},
        "one": {"nodes": ["127.0.0.1:7001"], **command},
    }
    for name, topology in topologies.items():
        (folder / f"{name}.yaml").write_text(json.dumps({"version": 1, **topology}))
    return {"SERVER": servers.binary, "PYTHON": sys.executable, "NODE": a, "SOURCE": source.addresses[0]}


def planned(document: Mapping[str, Any]) -> dict[str, Any]:
    """Return the nodes, the placement and the plan of a document, without what is unknown or empty."""

    def without_empty(value: Any) -> Any:
        if isinstance(value, dict):
            return {key: without_empty(item) for key, item in value.items() if item not in (None, [], "")}
        return [without_empty(item) for item in value] if isinstance(value, list) else value

    return {key: without_empty(document[key]) for key in ("nodes", "placement", "plan")}


def record_name(key: str) -> str:
    """Return the name of a spawned cluster's record and directory."""
    readable = re.sub(r"[^A-Za-z0-9._-]+", "-", key).strip(".-")[-60:]
    return f"{readable}-{hashlib.sha256(key.encode()).hexdigest()[:12]}"
