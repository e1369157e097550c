"""Read a file's values and validate them against the table of keys. `wrong_values` explains the errors."""

from __future__ import annotations

import re
from collections.abc import Callable
from operator import ge, gt, le
from pathlib import Path
from typing import Any, Final, NamedTuple

from clusterboot.topology.address import AddressError
from clusterboot.topology.excerpts import Span
from clusterboot.topology.keys import (
    MEMBERS,
    MODERN_TERMS,
    NODES,
    REPEATED_SETTING,
    SECTIONS,
    SETTING,
    TOPOLOGY,
    Schema,
    Spec,
)
from clusterboot.topology.model import MAX_NODES
from clusterboot.topology.scalars import INVALID, plain_value

KeyPath = tuple[str | int, ...]
"""The keys and list indexes that lead to a value."""
MISSING: Final = object()
UNKNOWN: Final = object()
# These tables use the terms of JSON Schema.
_JSON_TYPES = {str: "string", int: "integer", float: "number", bool: "boolean", list: "array", dict: "object"}
_LIMIT_CHECKS: dict[str, Callable[[Any, Any], object]] = {
    # A check takes the value, and then the limit from the schema.
    "minimum": ge,
    "exclusiveMinimum": gt,
    "maximum": le,
    "minLength": lambda text, least: len(text) >= least,
    "maxLength": lambda text, most: len(text) <= most,
    "minItems": lambda entries, least: len(entries) >= least,
    "enum": lambda text, choices: text in choices,
    "pattern": lambda text, pattern: re.fullmatch(pattern, text),
}


class Violation(NamedTuple):
    """A value that does not satisfy `spec`.

    For a missing or unknown key, `value` is MISSING or UNKNOWN, and `span` is the enclosing mapping's span.
    An unknown key has no spec of its own, so its `spec` is that of the enclosing mapping too.
    """

    path: KeyPath
    span: Span
    value: Any
    spec: Spec
    reason: str = ""  # the complete message from `Spec.convert`, if it gave one
    option_reason: str | None = None  # replaces `reason` if the user gave options; see `Problem`


def read_values(values: Any, span: Span, directory: Path = Path()) -> tuple[Any, list[Violation]]:
    """Return a file's converted values (or INVALID), and a `Violation` for each invalid value or key.

    Relative paths in the file are resolved against `directory`.
    """
    reader = _Reader(directory)
    converted = reader.read(TOPOLOGY, values, span, path=())
    return converted, reader.violations


def typed_value(spec: Spec, text: str, *, unquoted: bool) -> object:
    """Return what a scalar means under a key with this `spec`. If it has no such meaning, return `text`."""
    word = text.lower()
    if "enum" in spec.schema:
        return MODERN_TERMS.get(word, word)
    if not _has_type(text, spec.schema):  # the key takes no text, so quotes and letter case mean nothing
        value = plain_value(word)
    elif unquoted:  # it may take other types too, as a server setting does
        value = plain_value(text)
    else:
        return text
    is_setting = spec is SETTING or spec is REPEATED_SETTING
    if is_setting and not isinstance(value, bool):
        return text  # as numbers, 1.10 and +5 would reach the server as 1.1 and 5
    return value if _has_type(value, spec.schema) else text


def is_valid(spec: Spec, value: str) -> bool:
    """Return whether a scalar satisfies `spec`. Hints use this check to avoid suggesting an invalid value."""
    reader = _Reader(directory=Path())
    return reader.read(spec, value, Span(line=1, column=1), path=()) is not INVALID


class _Reader:
    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.violations: list[Violation] = []

    def read(self, spec: Spec, value: Any, span: Span, path: KeyPath) -> Any:
        """Return the converted form of the `value` at `path`, or INVALID if it is invalid."""
        if value is INVALID:
            return INVALID
        if isinstance(value, dict) and spec.section is not None:
            return self._read_section(spec, value, span, path)
        if isinstance(value, str):
            value = typed_value(spec, value, unquoted=span.unquoted)
        # Reject a list of nodes or members that has more than MAX_NODES entries. Do not read the entries.
        is_long_list = isinstance(value, list) and len(value) > MAX_NODES
        has_too_many_nodes = is_long_list and spec in (NODES, MEMBERS)
        if not _has_type(value, spec.schema) or has_too_many_nodes:
            return self._reject(Violation(path, span, value, spec))
        with_converted_entries = self._read_entries(spec, value, span, path)
        if with_converted_entries is INVALID:
            return INVALID
        try:
            converted = spec.convert(with_converted_entries) if spec.convert else with_converted_entries
        except ValueError as error:
            option_reason = error.option_message if isinstance(error, AddressError) else None
            return self._reject(Violation(path, span, value, spec, str(error), option_reason))
        if not _is_within_limits(value, spec.schema):  # the limits apply to the value before `convert`
            return self._reject(Violation(path, span, value, spec))
        if isinstance(converted, Path):
            return self._directory / converted
        return converted

    def _reject(self, violation: Violation) -> object:
        """Record a violation, and return INVALID."""
        self.violations.append(violation)
        return INVALID

    def _read_section(self, spec: Spec, values: dict[str, Any], span: Span, path: KeyPath) -> Any:
        """Read a mapping with fixed keys. Its object is built even if some of its values are INVALID."""
        assert spec.section is not None, "`read` has checked it"
        section = SECTIONS[spec.section]
        parsed = {}
        for name, key in section.keys.items():
            if name in values:
                parsed[name] = self.read(key.spec, values[name], span.items[name], (*path, name))
            elif name in section.required:
                parsed[name] = INVALID
                self.violations.append(Violation(path=(*path, name), span=span, value=MISSING, spec=key.spec))
        for name in values:
            if name not in section.keys:
                self.violations.append(Violation(path=(*path, name), span=span, value=UNKNOWN, spec=spec))
        return section.build(**parsed)

    def _read_entries(self, spec: Spec, values: Any, span: Span, path: KeyPath) -> Any:
        """Read the values in a list or in a mapping with free-form keys. Return a scalar unchanged."""
        if spec.entry is None or not span.items:
            return values
        parsed = {}
        for step, entry_span in span.items.items():  # a step is a key or a list index
            entry_spec = spec.entry_by_key.get(step, spec.entry)
            parsed[step] = self.read(entry_spec, values[step], entry_span, (*path, step))
        if any(entry is INVALID for entry in parsed.values()):
            return INVALID
        return parsed if isinstance(values, dict) else list(parsed.values())


def _has_type(value: Any, schema: Schema) -> bool:
    options = schema.get("anyOf") or schema.get("oneOf")
    if options:
        return any(_has_type(value, option) for option in options)
    allowed = schema.get("type")
    actual = _JSON_TYPES.get(type(value), "")
    if allowed == "number":
        return actual in ("number", "integer")
    return actual == allowed


def _is_within_limits(value: Any, schema: Schema) -> bool:
    limit_keywords = _LIMIT_CHECKS.keys() & schema.keys()
    for keyword in limit_keywords:
        check = _LIMIT_CHECKS[keyword]
        if not check(value, schema[keyword]):
            return False
    return True
