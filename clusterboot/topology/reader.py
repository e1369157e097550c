"""Read a file's values and validate them against the table of keys. `wrong_values` explains the errors."""

from __future__ import annotations

import re
from collections.abc import Callable
from operator import ge, gt, le
from pathlib import Path
from typing import Any, Final, NamedTuple

from clusterboot.topology.document import BROKEN
from clusterboot.topology.excerpts import Span
from clusterboot.topology.keys import MEMBERS, NODES, SECTIONS, TOPOLOGY, Must, Schema
from clusterboot.topology.model import MAX_NODES

Steps = tuple[str | int, ...]
"""The keys and list indexes that lead to a value."""
MISSING: Final = object()
UNKNOWN: Final = object()
# These tables use the terms of JSON Schema.
_TYPES = {str: "string", int: "integer", float: "number", bool: "boolean", list: "array", dict: "object"}
_LIMITS: dict[str, Callable[[Any, Any], object]] = {
    "minimum": ge,
    "exclusiveMinimum": gt,
    "maximum": le,
    "minLength": lambda text, least: len(text) >= least,
    "maxLength": lambda text, most: len(text) <= most,
    "minItems": lambda entries, least: len(entries) >= least,
    "enum": lambda text, choices: text in choices,
    "pattern": lambda text, pattern: re.fullmatch(pattern, text),
}


class Refusal(NamedTuple):
    """A value that does not satisfy `must`.

    For a missing or unknown key, `value` is MISSING or UNKNOWN, and `span` is that of the enclosing mapping.
    """

    path: Steps
    span: Span
    value: Any
    must: Must
    reason: str = ""  # the complete message from `Must.make`, if it gave one


def read_values(values: Any, span: Span, folder: Path = Path()) -> tuple[Any, list[Refusal]]:
    """Return a file's converted values (or BROKEN), and a `Refusal` for each invalid value or key.

    Relative paths in the file are resolved against `folder`.
    """
    reader = _Reader(folder)
    return reader.read(TOPOLOGY, values, span, ()), reader.refusals


class _Reader:
    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.refusals: list[Refusal] = []

    def read(self, must: Must, value: Any, span: Span, path: Steps) -> Any:
        """Return the converted form of the `value` at `path`, or BROKEN if it is invalid."""
        if value is BROKEN:
            return BROKEN
        if isinstance(value, dict) and must.section is not None:
            return self._read_section(must, value, span, path)
        reason = ""
        # Reject a list with more than MAX_NODES entries without reading them.
        if _has_type(value, must.schema) and not (must in (NODES, MEMBERS) and len(value) > MAX_NODES):
            inner = self._read_entries(must.entry, value, span, path) if must.entry else value
            if inner is BROKEN:
                return BROKEN
            try:
                kept = must.make(inner) if must.make else inner
            except ValueError as error:
                reason = str(error)
            else:
                limits = ((fits, must.schema[word]) for word, fits in _LIMITS.items() if word in must.schema)
                if all(fits(value, limit) for fits, limit in limits):
                    return self._folder / kept if isinstance(kept, Path) else kept
        self.refusals.append(Refusal(path, span, value, must, reason))
        return BROKEN

    def _read_section(self, must: Must, values: dict[str, Any], span: Span, path: Steps) -> Any:
        section, kept = SECTIONS[must.section or ""], {}
        for name, key in section.keys.items():
            if name in values:
                kept[name] = self.read(key.must, values[name], span.items[name], (*path, name))
            elif name in section.required:
                kept[name] = BROKEN
                self.refusals.append(Refusal((*path, name), span, MISSING, key.must))
        unknown = [name for name in values if name not in section.keys]
        self.refusals += [Refusal((*path, name), span, UNKNOWN, must) for name in unknown]
        return section.make(**kept)

    def _read_entries(self, must: Must, values: Any, span: Span, path: Steps) -> Any:
        """Read the entries of a list, or the values of free-form keys. A scalar is returned unchanged."""
        if not span.items:
            return values
        kept = {step: self.read(must, values[step], at, (*path, step)) for step, at in span.items.items()}
        if any(entry is BROKEN for entry in kept.values()):
            return BROKEN
        return kept if isinstance(values, dict) else list(kept.values())


def _has_type(value: Any, schema: Schema) -> bool:
    options = schema.get("anyOf") or schema.get("oneOf")
    if options:
        return any(_has_type(value, option) for option in options)
    allowed, actual = schema.get("type"), _TYPES.get(type(value), "")
    return actual == allowed or (actual, allowed) == ("integer", "number")
