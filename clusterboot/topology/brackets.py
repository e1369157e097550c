"""Explain a YAML error that is caused by the brackets or braces in an address, as in [h:{7001..7006}]."""

from __future__ import annotations

import re
from contextlib import suppress

from clusterboot.base.wording import join_words
from clusterboot.errors import TopologyError
from clusterboot.topology.address import MAX_LENGTH
from clusterboot.topology.document import read_yaml
from clusterboot.topology.excerpts import Span
from clusterboot.topology.file_problems import Problems
from clusterboot.topology.rewrite import rewrite_nodes
from clusterboot.topology.typos import Typo, typo_in_lines

# A range, a list or an IPv6 address, with its brackets.
_BRACKETED = r"[\[{][\w.:-]++(?:, ?[\w.-]++)*+[\]}]"
# An unquoted value that has a `_BRACKETED` part and other text too. The part alone would be valid YAML.
_VALUE = (
    r"(?<![^\s,\[])"  # the start of a value
    rf"(?=[\w.:@-]++{_BRACKETED}|{_BRACKETED}[\w.:-])"  # it begins like redis-{0..5} or [::1]:
    rf"(?:[\w.:@-]|{_BRACKETED})++"  # the whole value
    r"(?![^\s,\]}])"  # its end
)
_ONE_LINE_MAPPING = (
    r"\{ *(?!nodes|version)\w+: "  # {host:
    r"(?:[^{}]|\{[^{}]*\})*+\}"  # redis-{0..5}, port: 6379}
)
# A keyword that a password may follow.
_AUTH_KEYWORD = (
    r"(?i)(?:auth|pass|passw\w*)['\"]?"  # the keyword, with any closing quote
    r"(?![^\s:=])"  # the word ends here
    r"(?!:\d+\b)"  # and is not a host, as in auth:6379
    r"|\s-a\s"  # or the option of redis-cli
)
_AUTH_KEYWORD_OR_COMMENT = _AUTH_KEYWORD + r"|\s#"


def bracket_typo(text: str, place: Span) -> Typo | None:
    """Return the typo if the parser failed at `place` because of an address with brackets or braces.

    The hint also corrects the later addresses on that line. It shows each range in our notation, because
    quotes alone would not fix a range that is in another tool's notation.
    """
    if typo_in_lines(text, place.line):
        return None  # the brackets are not at fault, as in nodes:[h:1]
    lines_up_to_error = text.splitlines()[: place.line]
    *lines_above, line = lines_up_to_error
    is_about_nodes = re.match(r" *- |nodes:|retire:", line)
    if re.search(_AUTH_KEYWORD, _last_key_line(lines_above)) and not is_about_nodes:
        return None  # this line may be a password whose key is on a line above
    # Ignore a comment, and anything that may be a password.
    safe_part, *_ignored = re.split(_AUTH_KEYWORD_OR_COMMENT, line[:MAX_LENGTH])
    # Skip the values that end before the error. Match positions count from 0, and `place.column` from 1.
    values = [value for value in re.finditer(_VALUE, safe_part) if value.end() >= place.column]
    if not values:
        return None
    first = values[0]
    if first.start() >= place.column:
        return None  # the parser failed before this value, not inside it
    hint = _replacement_hint(values)
    if hint is None:
        if _is_under_other_key(before_value=safe_part[: first.start()]):
            return None  # other text, such as a zone, only needs quotes
        hint = 'write it like 10.0.0.1:7001-7006, "redis-{1..6}:6379" or "[::1]:7001"'
    how_yaml_reads = "[ ] as a list" if "[" in first.group() else "{ } as a mapping"
    message = f"YAML reads {how_yaml_reads}, not as part of this address"
    span = Span(line=place.line, column=first.start() + 1)
    return Typo(message=message, span=span, hint=hint)


def _is_under_other_key(before_value: str) -> bool:
    """Return whether a value follows a key on the same line, and that key is neither 'nodes' nor 'retire'."""
    # The value belongs to the last key before it. Ignore the keys inside any mapping that is already closed.
    without_mappings = re.sub(_ONE_LINE_MAPPING, "", before_value)
    keys = re.findall(r"(\w+): ", without_mappings)
    return bool(keys) and keys[-1] not in ("nodes", "retire")


def _last_key_line(lines: list[str]) -> str:
    """Return the last of `lines` that has a key, or an empty string."""
    for line in reversed(lines):
        if re.search(r":(?!\S)", line):
            return line
    return ""


def _replacement_hint(values: list[re.Match[str]]) -> str | None:
    """Return a hint with the replacement for each of `values` that has one."""
    changes = []
    conditions = []
    for value in values:
        replacement = _replacement(value)
        if replacement is None:
            continue
        change, condition = replacement
        if change not in changes:
            changes.append(change)
        if condition not in conditions:
            conditions.append(condition)
    if not changes:
        return None
    prefix = "".join(conditions)  # a condition is either empty or a phrase like "if the port is 6379, "
    return f"{prefix}replace {join_words(changes)}"


def _replacement(value: re.Match[str]) -> tuple[str, str] | None:
    """Return the text "OLD with NEW" for a hint, and the condition that NEW assumes. Return None if unclear.

    OLD is normally the value. If the value is a range under the key 'host' or 'port', OLD is the node's whole
    mapping.
    """
    line = value.string  # the text that was searched
    before = line[: value.start()].rstrip()
    old = value.group()
    meant: object = old
    if before.endswith(("host:", "port:")):
        old = _mapping_around(line, value.start())
        meant = _read_mapping(old)
        before = line[: line.find(old)].rstrip()  # now the text before the whole mapping
    nodes, condition = rewrite_nodes(meant)
    if not nodes:
        return None
    new = ", ".join(nodes)
    if before.endswith(("nodes:", "retire:")):
        return f"{old} with [{new}]", condition
    if before.endswith(":"):
        return None  # this is the value of another key, such as 'replica_of'
    if len(nodes) > 1 and before.strip() == "-":  # one list entry has to become several
        entries = "".join(f"\n- {node}" for node in nodes)
        return f"this line with:{entries}", condition
    return f"{old} with {new}", condition


def _mapping_around(line: str, index: int) -> str:
    """Return the mapping in { } that contains `line[index]`, or an empty string."""
    for mapping in re.finditer(_ONE_LINE_MAPPING, line):
        if mapping.start() < index < mapping.end():
            return mapping.group()
    return ""


def _read_mapping(text: str) -> object:
    """Parse a mapping as if its ranges were in quotes. Return an empty mapping if that fails."""
    with_quotes = re.sub(_VALUE, r'"\g<0>"', text)  # \g<0> is the whole match
    with suppress(TopologyError):
        values, _span = read_yaml(with_quotes, Problems(file=""))
        return values
    return {}
