"""Each command's JSON document: pure functions that turn results into JSON data (docs/json.md).

Keys may be added, but their meaning never changes. A command's document always has all of that command's
keys, even when the command failed.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from typing import Any

from clusterboot.base.slots import Slots
from clusterboot.base.wording import escape_ci_commands
from clusterboot.core import results
from clusterboot.core.plan.steps import Restart, Step
from clusterboot.data.results import BackupResult, CompareResult, MigrateResult, RestoreResult
from clusterboot.errors import Exit, Problem, worst_exit
from clusterboot.render import words
from clusterboot.render.explanations import Entry
from clusterboot.render.manual import Topic
from clusterboot.topology import Topology

SCHEMA_VERSION = 1

Document = dict[str, Any]

# `dumps` escapes these characters, although they are valid in JSON. Terminals act on some of them, and
# programs that read lines split at others. A lone surrogate cannot be encoded as UTF-8.
_UNSAFE_CHARACTERS = re.compile(
    "[\x7f-\xa0\xad\u0600-\u0605\u061c\u180e\u200b-\u200f\u2028-\u202f\u2060-\u206f\ufeff\ufff9-\uffff"
    "\ud800-\udfff\U000e0000-\U000e0fff]"
)

# The fields of a node that appear in documents, in this order.
_NODE_FIELDS = "name address ip id role primary slots keys memory maxmemory version state unseen unseen_by"

_NO_LOCATION: Document = {"file": None, "line": None, "column": None}
_EMPTY_RESTORE: Document = {
    "source": [],
    "target": None,
    "keys": 0,
    "expired": 0,
    "outdated": 0,
    "kept": 0,
    "replaced": 0,
    "bytes": 0,
    "libraries": 0,
    "memory": None,
    "seconds": 0.0,
    "dry_run": False,
}
# The fields of each command's document if the command failed before it had a result.
_EMPTY_RESULT: Mapping[str, Document] = {
    "init": {"file": None, "topology": None},
    "validate": {"nodes": [], "placement": {}, "plan": None},
    "plan": {"nodes": [], "placement": {}, "plan": None},
    "up": {
        "ready": False,
        "mesh": False,
        "nodes": [],
        "steps": [],
        "repaired": 0,
        "extra_meets": 0,
        "boost": None,
        "moved": {"slots": 0, "keys": 0, "seconds": 0.0},
        "retired": [],
        "stopped": [],
        "still_running": [],
        "seconds": 0.0,
    },
    "status": {"ready": False, "mesh": False, "health": "unknown", "reasons": [], "nodes": []},
    "roll": {"steps": [], "left": [], "changes": [], "nodes": [], "seconds": 0.0, "dry_run": False},
    "call": {"answers": []},
    "backup": {"folder": None, "shards": [], "keys": 0, "bytes": 0, "seconds": 0.0},
    "restore": _EMPTY_RESTORE,
    "compare": {"source": None, "target": None, "keys": 0, "different": 0, "differences": [], "seconds": 0.0},
    "migrate": {
        **_EMPTY_RESTORE,
        "followed": 0,
        "compared": 0,
        "not_compared": 0,
        "checked_by_length": 0,
        "deleted": 0,
        "writes_per_second": None,
        "write_bytes_per_second": None,
        "backlog_seconds": None,
        "backlog_bytes_for_a_minute": None,
        "no_way_back": None,
        "pause_seconds": None,
        "fenced": False,
    },
    "down": {"stopped": [], "gone": [], "reset": [], "left": [], "kept": False},
    "fault": {"verb": None, "node": None, "address": None, "seconds": 0.0},
    "ls": {"clusters": []},
    "explain": {"entries": [], "pages": []},
}


def dumps(doc: Document, *, one_line: bool = False) -> str:
    """Return a document as UTF-8 text. Anything that terminals or CI runners would act on is escaped."""
    text = json.dumps(doc, ensure_ascii=False, indent=None if one_line else 2, allow_nan=False)
    text = _UNSAFE_CHARACTERS.sub(_as_json_escape, text)
    return escape_ci_commands(text)


def _as_json_escape(character: re.Match[str]) -> str:
    return json.dumps(character[0]).strip('"')


def failure(command: str, errors: Sequence[Problem], warnings: Sequence[Problem] = ()) -> Document:
    """Return the document of a command that failed before it had a result. The result fields are empty."""
    fields = _EMPTY_RESULT.get(command, {})
    return _document(command, errors=errors, warnings=warnings, **fields)


def init(result: results.InitResult) -> Document:
    """Return the document of `init`."""
    fields: Document = {"changed": result.file is not None, "file": result.file, "topology": result.text}
    return _document("init", warnings=result.warnings, **fields)


def validate(result: results.ValidateResult, command: str = "validate") -> Document:
    """Return the document of `validate`, or of `plan`, which has the same keys."""
    topology = result.topology
    places = result.placement.places
    rows = []
    for node in topology.nodes:
        role, primary, slots = places[node.name]
        row = results.NodeRow(
            name=node.name, address=node.address, id=None, role=role, primary=primary, slots=slots
        )
        rows.append(row)
    placement = {name: _attributes(place, "role", "primary", "slots") for name, place in places.items()}
    fields: Document = {"nodes": nodes(rows, topology), "placement": placement, "plan": _plan(result)}
    return _document(command, warnings=result.warnings, **fields)


def validate_files(files: Sequence[tuple[str, Document]]) -> Document:
    """Return the document of `validate` for several files. `files` pairs each file with its own document."""
    documents = [{"file": file, **document} for file, document in files]
    status = worst_exit(Exit(document["exit"]) for document in documents)
    merged = _document("validate", status=status, **_EMPTY_RESULT["validate"])
    for document in documents:
        for key in ("errors", "warnings"):
            for entry in document[key]:
                file = entry["file"] or document["file"]
                merged[key].append({**entry, "file": file})
    merged["files"] = documents
    return merged


def up(result: results.UpResult, errors: Sequence[Problem] = (), status: Exit | None = None) -> Document:
    """Return the document of `up`, with the `errors` that stopped it. `status` overrides the exit status."""
    boost = result.boost
    moved = result.moved
    fields: Document = {
        "changed": result.changed,
        "ready": result.ready,
        "mesh": result.verdict.mesh,
        "nodes": nodes(result.nodes, result.topology),
        "steps": [{**step(done.step), "again": done.resent, "extra": done.extra} for done in result.steps],
        "repaired": len([done for done in result.steps if done.resent]),
        "extra_meets": len([done for done in result.steps if done.extra]),
        "boost": _attributes(boost, "used", "settings", "nodes", "restored", "reason") if boost else None,
        "moved": {**_attributes(moved, "slots", "keys"), "seconds": round(moved.seconds, 3)},
        "retired": list(result.retired),
        "stopped": list(result.stops.stopped),
        "still_running": list(result.stops.running),
        "seconds": round(result.seconds, 3),
    }
    if result.dry_run:
        fields["dry_run"] = True
        fields["plan"] = _plan(result)
        fields["transfers"] = [_transfer(move) for move in result.planned_moves]
        fields["balanced"] = result.balanced._asdict() if result.balanced else None
        fields["stops"] = [{"node": name, "command": line} for name, line in result.stops.due.items()]
        fields["after"] = _after(result.forecast) if result.forecast else None
    return _document("up", errors=errors, warnings=result.warnings, status=status, **fields)


def _transfer(move: results.PlannedMove) -> Document:
    return {
        **_attributes(move.step, "node", "peer", "slots"),
        **_attributes(move, "keys", "method", "why_copied"),
        "memory": move.size,
    }


def _after(forecast: results.Forecast) -> list[Document]:
    documents = []
    for name, place in forecast.after.items():
        if name in forecast.down:
            continue
        document = {"name": name, **_attributes(place, "role", "primary", "slots")}
        if not forecast.slots_known:
            document["slots"] = None
        documents.append(document)
    return documents


def status(result: results.StatusResult, exit_status: Exit | None = None) -> Document:
    """Return the document of `status`. A nonzero `exit_status` overrides the result's own."""
    reasons = [problem(reason) for reason in result.verdict.reasons]
    fields: Document = {
        "ready": result.ready,
        "mesh": result.verdict.mesh,
        "health": result.health.level,
        "reasons": reasons,
        "nodes": _nodes_with_activity(result),
    }
    return _document("status", warnings=result.warnings, status=exit_status or result.exit, **fields)


def standalone(result: results.StandaloneResult) -> Document:
    """Return the document of `status` for a server that is not a cluster node."""
    reasons = [problem(reason) for reason in result.reasons]
    fields = {**_EMPTY_RESULT["status"], "reasons": reasons, "nodes": _nodes_with_activity(result)}
    return _document("status", warnings=result.warnings, status=Exit.NODE, **fields)


def roll(result: results.RollResult, errors: Sequence[Problem] = ()) -> Document:
    """Return the document of `roll`, with the `errors` that stopped it."""
    fields: Document = {
        "steps": [step(planned) for planned in result.steps],
        "left": result.left,
        "changes": [{"node": node, "change": change} for node, change in result.changes],
        "nodes": nodes(result.nodes, result.topology),
        "seconds": round(result.seconds, 3),
        "dry_run": result.dry_run,
    }
    if result.dry_run:
        fields["plan"] = {"steps": fields["steps"]}  # the same place as in a dry run of `up`
    return _document("roll", errors=errors, warnings=result.warnings, changed=bool(result.steps), **fields)


def call(result: results.CallResult) -> Document:
    """Return the document of `call`."""
    answers = [answer._asdict() for answer in result.answers]
    return _document("call", errors=result.errors, changed=result.changed, answers=answers)


def backup(result: BackupResult) -> Document:
    """Return the document of `backup`."""
    shards = [shard.fields for shard in result.shards]
    fields: Document = {
        "changed": True,
        "folder": result.directory,
        "shards": shards,
        "keys": sum(shard["keys"] for shard in shards),
        "bytes": sum(shard["bytes"] for shard in shards),
        "seconds": round(result.seconds, 3),
    }
    return _document("backup", warnings=result.warnings, **fields)


def restore(
    result: RestoreResult, source: Sequence[str], target: str | None, errors: Sequence[Problem] = ()
) -> Document:
    """Return the document of `restore`, with the `errors` that stopped it."""
    counts = _attributes(result, "keys", "expired", "outdated", "kept", "replaced", "libraries")
    fields = _EMPTY_RESULT["restore"] | counts
    if result.dry_run and not errors:
        fields["memory"] = result.memory
    fields |= {
        "source": list(source),
        "target": target,
        "bytes": result.size,
        "seconds": round(result.seconds, 3),
        "dry_run": result.dry_run,
        "changed": bool(result.keys or result.libraries),
    }
    return _document("restore", errors=errors, warnings=result.warnings, **fields)


def compare(result: CompareResult, source: str, target: str) -> Document:
    """Return the document of `compare`."""
    differences = [
        {"key": key.decode(errors="surrogateescape"), "database": database, "difference": kind}
        for key, database, kind in result.differences
    ]
    fields: Document = {
        "source": source,
        "target": target,
        "keys": result.keys,
        "different": sum(result.counts.values()),
        "differences": differences,
        "seconds": round(result.seconds, 3),
    }
    return _document("compare", warnings=result.warnings, status=result.exit, **fields)


def migrate(
    result: MigrateResult, source: str, target: str | None, errors: Sequence[Problem] = ()
) -> Document:
    """Return the document of `migrate`, with the `errors` that stopped it."""
    # Start with the document of `restore`, because the document of `migrate` has all of the same fields.
    document = restore(result.copy, source=[source], target=target, errors=errors)
    document["command"] = "migrate"
    pause_seconds = result.pause_seconds
    has_cut_over = pause_seconds is not None
    if result.unfenced or has_cut_over:
        document["changed"] = True
    document["followed"] = result.followed
    document["compared"] = result.compared
    document["not_compared"] = result.changing + result.uncomparable
    document["checked_by_length"] = result.replayed
    document["deleted"] = result.discarded.deleted
    rate = result.write_rate
    document["writes_per_second"] = rate.writes if rate else None
    document["write_bytes_per_second"] = rate.size if rate and rate.is_size_known else None
    backlog = result.backlog
    document["backlog_seconds"] = round(backlog.seconds, 1) if backlog else None
    document["backlog_bytes_for_a_minute"] = backlog.size_for_a_minute if backlog else None
    document["no_way_back"] = result.no_way_back or None
    document["pause_seconds"] = None if pause_seconds is None else round(pause_seconds, 3)
    document["fenced"] = result.fenced
    return document


def down(result: results.DownResult) -> Document:
    """Return the document of `down`."""
    removed_leftovers = bool(result.gone) and not result.kept
    changed = bool(result.stopped or result.reset) or removed_leftovers
    fields = _attributes(result, "stopped", "gone", "reset", "left", "kept")
    return _document("down", changed=changed, **fields)


def fault(result: results.FaultResult, errors: Sequence[Problem] = ()) -> Document:
    """Return the document of `fault`, with the `errors` that stopped it."""
    fields = _attributes(result, "changed", "verb", "node", "address")
    return _document(
        "fault", errors=errors, warnings=result.warnings, **fields, seconds=round(result.seconds, 3)
    )


def ls(result: results.LsResult) -> Document:
    """Return the document of `ls`."""
    clusters = [
        {
            **_attributes(cluster, "name", "file"),
            "version": words.server_label(cluster.version),
            "running": len([server for server in cluster.servers if server.running]),
            "kept": cluster.kept,
            "nodes": [_attributes(server, "address", "pid", "running", "log") for server in cluster.servers],
        }
        for cluster in result.clusters
    ]
    return _document("ls", warnings=result.warnings, clusters=clusters)


def explain(entries: Sequence[Entry], pages: Sequence[Topic]) -> Document:
    """Return the document of `explain`."""
    return _document(
        "explain", entries=[entry._asdict() for entry in entries], pages=[page._asdict() for page in pages]
    )


def problem(reported: Problem) -> Document:
    """Return the JSON object for an error, a warning or a reason.

    Its `file`, `line` and `column` are null unless the problem is located in a file.
    """
    location = reported.location._asdict() if reported.location else _NO_LOCATION
    server_steps = reported.server_steps
    if server_steps:
        server_steps = words.with_file(server_steps, reported.source)
    return {
        "code": reported.code,
        "message": words.with_option_names(reported.message),
        **_attributes(reported, "node", "peer"),
        "hint": words.format_advice(reported) or None,
        **location,
        "commands": [words.with_file(command, reported.source) for command in reported.commands],
        "unless": server_steps,  # the manual steps that come before "retire" and "commands"
        "retire": reported.retire,
    }


def step(planned: Step | Restart) -> Document:
    """Return a step: its kind, and its fields under their own names."""
    return _attributes(planned, "kind", *planned._fields)


def nodes(rows: Sequence[results.NodeRow], topology: Topology) -> list[Document]:
    """Return the nodes' current state. If a node did not answer, its unknown fields are null."""
    zone_by_node = {node.name: node.zone for node in topology.nodes}
    field_names = _NODE_FIELDS.split()
    documents = []
    for row in rows:
        document = _attributes(row, *field_names)
        document["zone"] = zone_by_node.get(row.name)
        documents.append(document)
    return documents


def _nodes_with_activity(result: results.StatusResult | results.StandaloneResult) -> list[Document]:
    documents = nodes(result.nodes, result.topology)
    for document, row in zip(documents, result.nodes, strict=True):
        document["ops_per_second"] = row.ops_per_second
        seconds = row.response_seconds
        document["response_ms"] = None if seconds is None else round(1000 * seconds, 2)
    return documents


def _document(
    command: str,
    errors: Sequence[Problem] = (),
    warnings: Sequence[Problem] = (),
    status: Exit | None = None,
    **fields: Any,
) -> Document:
    """Return the document of a command: the common keys first, then `fields`."""
    if status is None:
        status = worst_exit(error.exit for error in errors)
    return {
        "schema": SCHEMA_VERSION,
        "command": command,
        "ok": status in (Exit.DONE, Exit.MISSING),  # MISSING means pending work or differences, not failure
        "exit": int(status),
        "errors": [problem(error) for error in errors],
        "warnings": [problem(warning) for warning in warnings],
        "changed": False,  # a default, which `fields` may override
        **fields,
    }


def _plan(result: results.ValidateResult | results.UpResult) -> Document:
    steps = [step(planned) for planned in result.plan.steps]
    return {"strategy": result.topology.strategy, "groups": result.plan.groups, "steps": steps}


def _attributes(source: object, *names: str) -> Document:
    """Return these attributes of `source` by name, with slots as text."""
    values = {name: getattr(source, name) for name in names}
    return {name: str(value) if isinstance(value, Slots) else value for name, value in values.items()}
