"""Decode a file and parse its YAML into plain values, recording the position of every key and value.

Every scalar except null stays text, because only its key says whether it is a number; see `reader`.

This module reads the parser's events instead of calling `yaml.compose`. That function loses the position of
aliases, and it crashes the interpreter on deep nesting, because the C loader recurses without a limit.

This module limits the depth, the number of values and the length of their text. An alias counts as everything
that it expands to, which stops the "billion laughs" attack.
"""

from __future__ import annotations

import json
import re
from typing import Any, NamedTuple

import yaml

from clusterboot.topology.excerpts import Span, span_of_index, span_of_mark
from clusterboot.topology.file_problems import Problems
from clusterboot.topology.scalars import EMPTY, INVALID, plain_value

MAX_BYTES = 1024 * 1024
MAX_DEPTH = 32
MAX_VALUES = 100_000
_LOADER = getattr(yaml, "CSafeLoader", yaml.SafeLoader)
_TAG_PREFIX = "tag:yaml.org,2002:"
# The tags that are allowed: no tag, YAML's non-specific tag "!", and the standard tags for these types.
_SCALAR_TAGS = (None, "!", _TAG_PREFIX + "str")
_COLLECTION_TAGS = (None, "!", _TAG_PREFIX + "map", _TAG_PREFIX + "seq")

# Everything outside the printable set of YAML 1.1 and 1.2 (c-printable).
_CONTROL_CHARACTER = re.compile("[^\t\n\r\x20-\x7e\x85\xa0-\ud7ff\ue000-\ufffd\U00010000-\U0010ffff]")
_Value = tuple[Any, Span]


class _Anchor(NamedTuple):
    """An anchor's value, and how many values and characters it consists of.

    There are no values while the anchor is still being read. Afterward, the value itself counts.
    """

    value: Any
    span: Span
    value_count: int = 0
    text_length: int = 0


def decode(data: bytes, problems: Problems) -> str:
    """Decode a file in UTF-8, UTF-16 or UTF-32. Raises TopologyError if that fails."""
    if len(data) > MAX_BYTES:
        problems.fail("topology-too-large", "the topology file is larger than the limit of 1 MB", span=None)
    try:
        return data.decode(json.detect_encoding(data))  # YAML and JSON tell their encodings in the same way
    except UnicodeDecodeError as error:
        valid_text = error.object[: error.start].decode(error.encoding).removeprefix("\ufeff")
        wrong_byte = error.object[error.start]
        message = f"the file has a byte (0x{wrong_byte:02x}) that is not valid {error.encoding.upper()}"
        end_of_valid = span_of_index(valid_text, len(valid_text))
        problems.fail("topology-encoding", message, span=end_of_valid, hint="save the file as UTF-8")


def read_yaml(text: str, problems: Problems) -> _Value:
    """Return the value and the span of the only document in `text`.

    An unreadable part becomes INVALID and is reported as a problem. Raises TopologyError if the parser fails.
    """
    if match := _CONTROL_CHARACTER.search(text):
        message = f"the control character U+{ord(match[0]):04X} is not allowed in a topology file"
        hint = "delete it, or use an escape such as \\x1b inside double quotes"
        problems.fail("topology-control-character", message, span_of_index(text, match.start()), hint)
    try:
        document = _Parser(text, problems).read_document()
    except (yaml.YAMLError, ValueError) as error:
        from clusterboot.topology.syntax import explain_error

        problems.is_yaml = False
        reason, span, fix = explain_error(error, text)
        problems.fail("topology-syntax", reason, span, hint=fix)
    if document is None or document[0] is EMPTY:  # no document, or one without a value
        hint = "start with the two lines 'version: 1' and 'nodes:'"
        message = "the file is empty; it needs 'version' and 'nodes'"
        problems.fail("topology-empty", message, span=None, hint=hint)
    return document


class _Parser:
    def __init__(self, text: str, problems: Problems) -> None:
        self._events: Any = yaml.parse(text, Loader=_LOADER)
        self._text = text
        self._problems = problems
        self._anchors: dict[str, _Anchor] = {}
        self._value_count = 0
        self._text_length = 0

    def read_document(self) -> _Value | None:
        document = None
        for event in self._events:
            if isinstance(event, yaml.NodeEvent):
                document = self._read_value(event, depth=0)
            elif isinstance(event, yaml.DocumentStartEvent) and document is not None:
                message = "a second YAML document starts here, but a topology file can have only one"
                span = span_of_mark(event.start_mark)
                hint = "use one file per cluster"
                self._problems.fail("topology-documents", message, span, hint)
        return document

    def _read_value(self, event: Any, depth: int) -> _Value:
        span = span_of_mark(event.start_mark)
        if isinstance(event, yaml.AliasEvent):
            return self._resolve_alias(event.anchor or "", span)
        count_before = self._value_count
        length_before = self._text_length
        if event.anchor:
            self._anchors[event.anchor] = _Anchor(INVALID, span)  # a placeholder until the value is read
        span.source = self._text[event.start_mark.index : event.end_mark.index]
        value: Any
        if isinstance(event, yaml.ScalarEvent):
            span.text = event.value
            span.unquoted = event.implicit[0]  # PyYAML's flag for a plain scalar without a tag
            if event.tag in _SCALAR_TAGS:
                is_null = span.unquoted and plain_value(event.value) is EMPTY
                value = EMPTY if is_null else event.value
            else:
                self._report_tag(span)
                value = INVALID
        elif depth >= MAX_DEPTH:
            message = f"this is nested more than {MAX_DEPTH} levels deep; a topology file needs only 4"
            self._problems.fail("topology-nesting", message, span)
        else:
            if event.tag not in _COLLECTION_TAGS:
                self._report_tag(span)
            if isinstance(event, yaml.SequenceStartEvent):
                value = self._read_list(span, depth + 1)
            else:
                value = self._read_mapping(span, depth + 1)
        self._count(span, values=1, characters=len(span.text or ""))
        if event.anchor:
            value_count = self._value_count - count_before
            self._anchors[event.anchor] = _Anchor(value, span, value_count, self._text_length - length_before)
        return value, span

    def _read_list(self, span: Span, depth: int) -> list[Any]:
        values: list[Any] = []
        for event in self._events:
            if isinstance(event, yaml.SequenceEndEvent):
                break
            value, value_span = self._read_value(event, depth)
            index = len(values)
            span.items[index] = value_span
            values.append(value)
        return values

    def _read_mapping(self, span: Span, depth: int) -> dict[str, Any]:
        values: dict[str, Any] = {}
        to_merge: list[_Value] = []
        for event in self._events:
            if isinstance(event, yaml.MappingEndEvent):
                break
            _, key_span = self._read_value(event, depth)
            key = key_span.text  # None for a list or a mapping
            value_event = next(self._events)
            value, value_span = self._read_value(value_event, depth)
            if key is None:
                message = "a key must be a word, not a list or a mapping"
                hint = "if a value starts with '{' or '[', put it in quotes"
                self._problems.add("topology-key", message, key_span, hint=hint)
            elif key == "<<" and key_span.unquoted:
                to_merge += self._mappings_to_merge(value, value_span)
            elif key in values:
                # Do not show the key. Under auth it may be a password, as in {hunter2, hunter2}.
                message = f"this key appears twice, first on line {span.keys[key].line}"
                hint = "remove one of them"
                self._problems.add("topology-duplicate-key", message, key_span, hint=hint, secret=True)
            else:
                values[key] = value
                span.keys[key] = key_span
                span.items[key] = value_span
        # Apply '<<' last, because the mapping's own keys take precedence wherever they appear.
        for source, source_span in to_merge:
            self._count(span, values=len(source))
            for key, value in source.items():
                if key not in values:
                    values[key] = value
                    span.keys[key] = source_span.keys[key]
                    span.items[key] = source_span.items[key]
        return values

    def _mappings_to_merge(self, value: Any, span: Span) -> list[_Value]:
        """Return the mappings that '<<' copies keys from."""
        if isinstance(value, dict):
            return [(value, span)]
        if isinstance(value, list) and all(isinstance(part, dict) for part in value):
            return [(part, span.items[index]) for index, part in enumerate(value)]
        if value is not INVALID:
            message = "'<<' needs a mapping, or a list of mappings, to copy keys from"
            self._problems.add("topology-merge", message, span)
        return []

    def _resolve_alias(self, name: str, span: Span) -> _Value:
        anchor = self._anchors.get(name, _Anchor(INVALID, span))
        self._count(span, anchor.value_count + 1, anchor.text_length)  # the alias itself counts too
        is_known_and_complete = anchor.value_count > 0
        if is_known_and_complete:
            return anchor.value, anchor.span
        # Do not show the name, because it may be a password that starts with *.
        is_being_read = name in self._anchors
        if is_being_read:
            message = "this alias refers to a value that contains the alias itself"
        else:
            message = "'*' starts a YAML alias, but no anchor ('&') with that name comes before it"
        hint = "if the '*' is part of the value, put the value in quotes"
        self._problems.add("topology-alias", message, span, hint=hint)
        return INVALID, span

    def _report_tag(self, span: Span) -> None:
        # Do not show the tag, because it may be a password that starts with !.
        message = "'!' starts a YAML tag, and topology files do not support tags"
        hint = "if the '!' is part of the value, put the value in quotes"
        self._problems.add("topology-tag", message, span, hint=hint, secret=True)

    def _count(self, span: Span, values: int, characters: int = 0) -> None:
        self._value_count += values
        self._text_length += characters
        if self._text_length > MAX_BYTES:
            message = "the topology file is larger than the limit of 1 MB once all aliases are expanded"
            self._problems.fail("topology-too-large", message, span)
        if self._value_count > MAX_VALUES:
            message = f"the file has more than {MAX_VALUES:,} values once all aliases are expanded"
            self._problems.fail("topology-too-many-values", message, span)
