"""The JSON documents: the contract of docs/json.md, key by key."""

from __future__ import annotations

import json as standard
import re
from pathlib import Path
from typing import Any

import pytest

from clusterboot.base.manifest import Shard
from clusterboot.base.slots import ALL_SLOTS
from clusterboot.core.plan.steps import Failover, Plan, Restart
from clusterboot.core.results import (
    Answer,
    CallResult,
    ClusterRow,
    DownResult,
    FaultResult,
    InitResult,
    LsResult,
    RollResult,
    ServerRow,
    StatusResult,
)
from clusterboot.data.results import (
    BackupResult,
    CompareResult,
    Difference,
    MigrateResult,
    RestoreResult,
)
from clusterboot.errors import SIGNAL_EXITS, Exit, Location, Problem
from clusterboot.render import json
from clusterboot.render.explanations import Entry
from clusterboot.render.manual import Topic
from tests.render import moving
from tests.render.paper import NOT_SEEN, REASONS, broken, formed, local, node_rows, valid, verdict

ROOT = Path(__file__).parents[2]
WRONG = Problem("topology-unknown-key", "unknown key.", location=Location("t.yaml", 1, 2), exit=Exit.USAGE)
CLUSTERS = LsResult((ClusterRow("local", "local.yaml", "valkey 9.1.2", (ServerRow("a:1", 1, True),)),))

DRY = formed()._replace(dry_run=True, steps=(), boost=None, verdict=verdict(local(6), NOT_SEEN))
DRY = DRY._replace(forecast=moving.dry().forecast)

# One document of each kind.
DOCUMENTS: dict[str, Any] = {
    "Common fields": json.failure("validate", [WRONG]),
    "init": json.init(InitResult("t.yaml", "version: 1\n", local(6), valid(local(6)).placement, "")),
    "validate": json.validate(valid(local(6, replicas=1))),
    "plan": json.validate(valid(local(6, replicas=1)), "plan"),
    "up": json.up(formed()),
    "up --dry-run": json.up(DRY),
    "up --rebalance --dry-run": json.up(moving.dry()),
    "status": json.status(broken()),
    "roll": json.roll(
        RollResult(local(2), (Restart("b"), Failover("b", "a"), Restart("a")), (), node_rows(local(2)))
    ),
    "call": json.call(CallResult((Answer(("a",), ["maxmemory", "0"]),))),
    "backup": json.backup(
        BackupResult("b", (Shard("1.rdb", ALL_SLOTS, "a", "Redis 7.0.15", 10, 99, "ab"),), 5.2)
    ),
    "restore": json.restore(RestoreResult(3, 5, keys=7), ["b"], "t.yaml"),
    "compare": json.compare(CompareResult(7, {"x": 1}, (Difference(b"k", 0, "x"),)), "a:1", "t.yaml"),
    "migrate": json.migrate(MigrateResult(pause_seconds=0.04), "a:1", "t.yaml"),
    "down": json.down(DownResult(("a",), ("b",))),
    "fault": json.fault(FaultResult("failover", "a", "a:1", True, 0.2)),
    "ls": json.ls(CLUSTERS),
    "explain": json.explain(
        [Entry("x", "Not Ready", ("… is x.",), "Do: Wait.")], [Topic("form", "Form", "# Form")]
    ),
}


def added(document: str, base: str = "") -> dict[str, Any]:
    """The part of a document that follows the common fields, or the keys of another document."""
    known = DOCUMENTS[base] if base else ("schema", "command", "ok", "exit", "errors", "warnings", "changed")
    return {key: value for key, value in DOCUMENTS[document].items() if key not in known}


# What the example under each heading of docs/json.md stands for. test_page.py checks the steps.
SHAPES = [
    ("Common fields", DOCUMENTS["Common fields"]),
    ("Nodes", DOCUMENTS["up"]["nodes"][0]),
    *(("validate and plan", added(name)) for name in ("validate", "plan")),
    *(("up --dry-run", added(name, "up")) for name in ("up --dry-run", "up --rebalance --dry-run")),
    ("migrate", added("migrate", "restore")),
    *(
        (name, added(name))
        for name in DOCUMENTS
        if " " not in name and name not in ("validate", "plan", "migrate")
    ),
]


def examples() -> dict[str, Any]:
    documents: dict[str, Any] = {}
    for section in re.split(r"^## ", (ROOT / "docs/json.md").read_text(), flags=re.MULTILINE)[1:]:
        [text] = re.findall(r"```json\n(.*?)```", section, re.DOTALL)
        documents[section.partition("\n")[0]] = standard.loads(text)
    return documents


def keys_at(value: Any, path: str = "") -> dict[str, set[tuple[str, ...]]]:
    """The keys of every object in a document, by path. Steps are also grouped by kind."""
    places: dict[str, set[tuple[str, ...]]] = {}
    if isinstance(value, list):
        inner = [keys_at(member, f"{path}[]") for member in value]
    elif isinstance(value, dict):
        path += f"<{value['kind']}>" if "kind" in value else ""
        if path not in ("placement", "boost.settings"):
            places[path] = {tuple(value)}
        names = {key: "*" if path in ("placement", "boost.settings") else key for key in value}
        inner = [keys_at(member, f"{path}.{names[key]}".lstrip(".")) for key, member in value.items()]
    else:
        inner = []
    for more in inner:
        for where, keys in more.items():
            places.setdefault(where, set()).update(keys)
    return places


def test_every_shape_has_one_example() -> None:
    assert examples().keys() == {heading for heading, _ in SHAPES} | {"Steps", "The log"}


@pytest.mark.parametrize("name", ["validate", "plan", "up --dry-run", "status", "roll"])
def test_nodes_have_the_same_keys_in_every_document(name: str) -> None:
    extra = ("ops_per_second", "response_ms") if name == "status" else ()
    assert keys_at(DOCUMENTS[name])["nodes[]"] == {(*examples()["Nodes"], *extra)}


@pytest.mark.parametrize(("heading", "shape"), SHAPES)
def test_the_example_has_the_keys_of_the_document(heading: str, shape: dict[str, Any]) -> None:
    example, document = examples()[heading], standard.loads(json.dumps(shape))
    assert list(example) == list(document)
    shown, made = keys_at(example), keys_at(document)
    # Either side may have empty lists. The shared parts must agree.
    both = shown.keys() & made.keys()
    assert {where: shown[where] for where in both} == {where: made[where] for where in both}


def test_every_key_is_explained() -> None:
    text = (ROOT / "docs/json.md").read_text()
    prose = re.sub(r"```json.*?```", "", text, flags=re.DOTALL)

    def keys(value: Any, named: bool = False) -> set[str]:
        if isinstance(value, dict):
            inner = set().union(*(keys(member, key == "placement") for key, member in value.items()), set())
            return inner if named else inner | set(value) - set(value.get("settings", ()))
        return set().union(*map(keys, value)) if isinstance(value, list) else set()

    every_key = set().union(*(keys(document) for document in DOCUMENTS.values()))
    every_key -= {"cluster-node-timeout", "repl-diskless-sync-delay", "clusters", "pid", "running"}
    assert sorted(key for key in every_key if f"`{key}`" not in prose) == []


def test_every_exit_status_is_explained() -> None:
    prose = (ROOT / "docs/commands.md").read_text()
    rows = set(re.findall(r"^\| (\d+(?: \+ n)?) \|", prose, re.MULTILINE))
    assert rows >= {*(str(int(status)) for status in Exit if status not in SIGNAL_EXITS), "128 + n"}


def test_the_common_keys_come_first_and_in_every_document() -> None:
    for document in DOCUMENTS.values():
        assert list(document)[:7] == ["schema", "command", "ok", "exit", "errors", "warnings", "changed"]
        assert document["schema"] == 1
        assert document["ok"] is (document["exit"] in (0, 6))


@pytest.mark.parametrize(
    "command",
    [
        "validate",
        "plan",
        "up",
        "status",
        "roll",
        "call",
        "backup",
        "restore",
        "compare",
        "migrate",
        "down",
        "ls",
    ],
)
def test_a_failure_has_all_keys_of_its_command(command: str) -> None:
    whole = next(document for document in DOCUMENTS.values() if document["command"] == command)
    if command == "validate":
        whole = DOCUMENTS["validate"]
    failed = json.failure(command, [Problem("x", "no.", exit=Exit.NODE)])
    assert list(failed) == list(whole)
    assert (failed["ok"], failed["exit"]) == (False, 5)


@pytest.mark.parametrize(
    ("changes", "errors", "ready", "status"),
    [
        ({}, [], True, 0),
        ({"mesh_only": True}, [], False, 0),
        ({"verdict": verdict(local(6), NOT_SEEN), "dry_run": True}, [], False, 0),
        ({"verdict": verdict(local(6), NOT_SEEN)}, [Problem("x", "no.", exit=Exit.NODE)], False, 5),
        ({}, [Problem("x", "stopped.", exit=Exit.SIGINT)], True, 130),
    ],
)
def test_the_document_of_up_says_whether_it_is_ready_and_the_exit_status(
    changes: dict[str, Any], errors: list[Problem], ready: bool, status: int
) -> None:
    document = json.up(formed()._replace(**changes), errors)
    assert (document["ready"], document["exit"], document["ok"]) == (ready, status, status == 0)


def test_a_dry_run_has_its_plan() -> None:
    document = json.up(DRY._replace(plan=Plan((), 1)))
    assert (document["dry_run"], document["plan"]) == (True, {"strategy": "star", "groups": 1, "steps": []})
    assert "plan" not in (done := json.up(formed()))
    assert (done["repaired"], done["extra_meets"], done["seconds"]) == (1, 2, 0.84)


@pytest.mark.parametrize("kept", [True, False])
def test_keys_that_stay_on_disk_are_told(kept: bool) -> None:
    rows = (CLUSTERS.clusters[0]._replace(kept=kept),)
    assert [cluster["kept"] for cluster in json.ls(LsResult(rows))["clusters"]] == [kept]
    assert json.down(DownResult(kept=kept))["kept"] == kept


def test_status_is_ready_not_ready_or_unreachable() -> None:
    topology = local(6, replicas=1)
    good = StatusResult(topology, verdict(topology), node_rows(topology))
    slow = broken()._replace(verdict=verdict(topology, NOT_SEEN, REASONS[1:]))
    assert [json.status(result)["exit"] for result in (good, slow, broken())] == [0, 4, 5]
    mesh = json.status(good._replace(topology=local(6, slots="none")))
    assert (mesh["exit"], mesh["ready"], mesh["mesh"]) == (0, False, True)
