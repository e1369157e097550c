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
# An unquoted value that has such a part, and other text too. On its own, the part would be valid YAML.
_VALUE = (
    rf"(?<![^\s,\[])(?=[\w.:@-]++{_BRACKETED}|{_BRACKETED}[\w.:-])(?:[\w.:@-]|{_BRACKETED})++(?![^\s,\]}}])"
)
_ONE_LINE_MAPPING = r"\{ *(?!nodes|version)\w+: (?:[^{}]|\{[^{}]*\})*+\}"
# A password may follow this.
_AUTH_KEYWORD = r"(?i)(?:auth|pass|passw\w*)['\"]?(?![^\s:=])(?!:\d+\b)|\s-a\s"


def bracket_typo(text: str, place: Span) -> Typo | None:
    """Return the problem if the parser failed at such an address. The hint corrects the rest of the line too.

    Quotes alone would not help with a range in another tool's notation, so the hint has our notation.
    """
    if typo_in_lines(text, place.line):
        return None  # the brackets are not at fault, as in nodes:[h:1]
    *above, line = text.splitlines()[: place.line]
    last_key_line = next((row for row in reversed(above) if re.search(r":(?!\S)", row)), "")
    if re.search(_AUTH_KEYWORD, last_key_line) and not re.match(r" *- |nodes:|retire:", line):
        return None  # this may be a password on the line below its key
    line = re.split(rf"{_AUTH_KEYWORD}|\s#", line[:MAX_LENGTH])[0]
    values = [value for value in re.finditer(_VALUE, line) if value.end() >= place.column]
    if not values or values[0].start() >= place.column:
        return None
    replacements = [replacement for value in values if (replacement := _replacement(value))]
    keys = re.findall(r"(\w+): ", re.sub(_ONE_LINE_MAPPING, "", line[: values[0].start()]))
    if replacements:
        changes, conditions = (list(dict.fromkeys(texts)) for texts in zip(*replacements, strict=True))
        hint = f"{''.join(conditions)}replace {join_words(changes)}"
    elif keys[-1:] in ([], ["nodes"], ["retire"]):
        hint = 'write it like 10.0.0.1:7001-7006, "redis-{1..6}:6379" or "[::1]:7001"'
    else:
        return None  # other text, such as a zone, only needs quotes
    brackets = "[ ] as a list" if "[" in values[0][0] else "{ } as a mapping"
    message = f"YAML reads {brackets}, not as part of this address"
    return Typo(message, Span(place.line, values[0].start() + 1), hint)


def _replacement(value: re.Match[str]) -> tuple[str, str] | None:
    """Return "OLD with NEW" and its condition. For a range in `host` or `port`, OLD is the whole node."""
    line, before = value.string, value.string[: value.start()].rstrip()
    old = value[0]
    meant: object = old
    if before.endswith(("host:", "port:")):
        mappings = re.finditer(_ONE_LINE_MAPPING, line)
        old = next((node[0] for node in mappings if node.start() < value.start() < node.end()), "")
        meant, before = _read_mapping(old), line[: line.find(old)].rstrip()
    nodes, condition = rewrite_nodes(meant)
    new = ", ".join(nodes)
    if before.endswith(("nodes:", "retire:")):
        new = f"[{new}]"
    elif before.endswith(":"):
        return None  # this is the value of another key, such as 'replica_of'
    elif nodes[1:] and before.strip() == "-":
        return "\n- ".join(("this line with:", *nodes)), condition
    return (f"{old} with {new}", condition) if nodes else None


def _read_mapping(text: str) -> object:
    """Return the values of a mapping as if its ranges had quotes, or nothing if that fails."""
    with suppress(TopologyError):
        return read_yaml(re.sub(_VALUE, r'"\g<0>"', text), Problems(""))[0]
    return {}
