"""What the API returns: the JSON documents of the commands (docs/json.md), as objects."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, fields
from typing import Any, TypeVar

from clusterboot.render import words

T = TypeVar("T", "Problem", "Node", "UpResult", "StatusResult")


@dataclass(frozen=True)
class Problem:
    """An error, a warning, or a reason why a cluster is not Ready. `code` is stable; the texts may change."""

    code: str
    message: str
    node: str | None
    peer: str | None
    hint: str | None
    commands: tuple[str, ...]
    unless: str | None
    retire: tuple[str, ...]
    file: str | None
    line: int | None
    column: int | None
    exit: int = 0  # for an error, the exit status that it would give the command

    def __str__(self) -> str:
        place = ":".join(str(part) for part in (self.file, self.line, self.column) if part is not None)
        message = f"{place}: {self.message}" if place else self.message
        return words.plain_problem(message, self.hint)


@dataclass(frozen=True)
class Node:
    """A node's state. A field is None if the node did not report it.

    Only `status` fills in `ops_per_second` and `response_ms`.
    """

    name: str
    address: str
    ip: str | None
    id: str | None
    role: str | None
    primary: str | None
    slots: str
    keys: int | None
    memory: int | None
    maxmemory: int | None
    version: str | None
    state: str | None
    unseen: tuple[str, ...]
    unseen_by: tuple[str, ...]
    zone: str | None
    ops_per_second: int | None = None
    response_ms: float | None = None


@dataclass(frozen=True)
class _Result:
    ok: bool
    exit: int
    changed: bool
    ready: bool
    mesh: bool
    nodes: tuple[Node, ...]
    warnings: tuple[Problem, ...]


@dataclass(frozen=True)
class StatusResult(_Result):
    """Whether a cluster is Ready and, if not, the `reasons`.

    `health` is "ok", "warning", "critical" or "unknown", as in `clusterboot status --check`.
    """

    reasons: tuple[Problem, ...]
    health: str = "unknown"


@dataclass(frozen=True)
class UpResult(_Result):
    """What `up` did. Only a dry run sets `dry_run` and the fields below it."""

    steps: tuple[Mapping[str, Any], ...]
    repaired: int
    extra_meets: int
    boost: Mapping[str, Any] | None
    moved: Mapping[str, Any]
    retired: tuple[str, ...]
    stopped: tuple[str, ...]
    still_running: tuple[str, ...]
    seconds: float
    dry_run: bool = False
    plan: Mapping[str, Any] | None = None
    transfers: tuple[Mapping[str, Any], ...] = ()
    balanced: Mapping[str, Any] | None = None
    stops: tuple[Mapping[str, Any], ...] = ()
    after: tuple[Mapping[str, Any], ...] | None = None


def from_document(kind: type[T], document: Mapping[str, Any]) -> T:
    """Return the object for a JSON document, or for one of its nodes or problems."""
    names = [field.name for field in fields(kind) if field.name in document]
    values = {name: _field_value(name, document[name]) for name in names}
    return kind(**values)


def _field_value(name: str, value: Any) -> Any:
    """Return a JSON value as the field `name` holds it: lists as tuples, nodes and problems as objects."""
    if name == "nodes":
        return tuple(from_document(Node, node) for node in value)
    if name in ("warnings", "reasons"):
        return tuple(from_document(Problem, problem) for problem in value)
    return tuple(value) if isinstance(value, list) else value
