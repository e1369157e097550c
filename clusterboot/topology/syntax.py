"""Explain why text is not valid YAML: reword parser errors, and recognize lines from other formats."""

from __future__ import annotations

import re
from collections.abc import Iterable
from contextlib import suppress
from itertools import islice

import yaml

from clusterboot.topology.address import HOSTNAME
from clusterboot.topology.excerpts import Span, is_showable, span_of_mark
from clusterboot.topology.typos import (
    ANY_KEY,
    LINE_START,
    Typo,
    has_content,
    typo_in_closing_char,
    typo_in_lines,
)

_Reason = tuple[str, Span | None, str | None]
"""The message, the position, and a hint if there is a likely fix."""

# A line that is only an address, such as h:7001, h:7001-7006 or h:7001@17001,hostname.
_BARE_ADDRESS = r" *([\w.-]+:\d(?:\d*@\d+,[\w.,=-]*|[\d@-]*))\s*"
# An entry that is only an address, with its indentation.
_ADDRESS_ENTRY = r"( *)- +\S+:\d+['\"]?(?=\s*$|\s+#)"

# The end of a CLUSTER NODES address, up to the comma before the hostname. The hostname may be empty.
_BEFORE_HOSTNAME = re.compile(
    r":[0-9]+@[0-9]+"  # :7001@17001
    r"(?=,,"  # followed by an empty hostname,
    rf"|,{HOSTNAME}"  # or by a hostname
    r"(?![^\s,\]}]))"  # that ends at a space, a comma, a closing bracket or the end of the line
)
# Scan at most this many tokens, because scanning deeply nested brackets takes quadratic time. The limit is
# enough for a file with the maximum number of nodes.
_MAX_TOKENS = 10_000

_BARE_VALUE = r"[^\s,{}]+"
_KEY_AND_VALUE = rf"(?:{ANY_KEY}): {_BARE_VALUE}"
_OPTIONAL_DASH = r"(?:- +)?"
# Several keys on one line without braces, as in "- host: a, port: 7001".
_KEYS_IN_LINE = rf" *({_OPTIONAL_DASH})((?:{_KEY_AND_VALUE}, *)+{_KEY_AND_VALUE})\s*"
# A quoted part of a parser's message, such as 'x' or <scalar>.
_QUOTED = r"'[^']*'|<[^>]*>"
_QUOTE_HINT = "put the value in quotes"
_QUOTE_FLOW_HINT = "put the value in quotes if it contains , : { or ["
_COLON_HINT = "add the space, or put the value in quotes if the ':' is part of it"
_BACKSLASH_HINT = "double the backslash, or use single quotes"
_LIST_HINT = "start a list entry with '- ', and put other text in quotes"
_INDENT_HINT = "check the indentation of this line and the one above"
# Each row has a part of the parser's message, our message, and the hint.
_MESSAGES = (
    ("cannot start any token", "an unquoted value cannot start with this character", _QUOTE_HINT),
    ("mapping values are not allowed", "': ' marks a key, but no key is allowed here", _QUOTE_HINT),
    ("found unknown escape", "a backslash in double quotes starts an unknown escape", _BACKSLASH_HINT),
    ("found invalid Unicode", "an escape refers to a character that does not exist", None),
    ("<document start>", "there is content after the end of the YAML document", None),
    ("expected alphabetic", "'*' or '&' starts a YAML alias or anchor here, but no name follows", _LIST_HINT),
    ("undefined tag handle", "'!' starts a YAML tag, and topology files do not support tags", _QUOTE_HINT),
    ("expected '-' indicator", "this line neither continues nor ends the list above", _INDENT_HINT),
    ("did not find expected key", "this line is not a 'key: value' pair of the mapping above", _INDENT_HINT),
    ("did not find expected node content", "a value is missing here, or needs quotes", _QUOTE_HINT),
    ("expected ',' or", "a ',' or the closing bracket is missing here", _QUOTE_FLOW_HINT),
    ("found unexpected ':'", "inside [ ] or { }, this ':' needs a space after it", _COLON_HINT),
    ("could not find expected ':'", "a key here is not followed by ': '", _INDENT_HINT),
)
# Constructs that can be left open at the end of the file. Each row has a part of the parser's context, and
# our name for the construct.
_UNCLOSED_CONSTRUCTS = (
    ("flow sequence", "a list in [ ]"),
    ("flow mapping", "a mapping in { }"),
    ("flow node", "a list in [ ] or a mapping in { }"),
    ("quoted scalar", "quoted text"),
    ("", "a YAML construct"),  # the fallback, because every context contains the empty string
)

_COMMENT = r"(?:^|\s)#.*"
# A prefix that lets a pattern match anywhere in a line, unless the line has a quoted password.
_ANYWHERE_IN_LINE = r"(?!.*\bpassword:\s*['\"]).*?"
# The text before a key: its indentation, or anything up to a brace or a comma.
_BEFORE_KEY = r"(?:\s*|" + _ANYWHERE_IN_LINE + r"[{,] ?)"
# Lines from other formats: a pattern, our message, and the hint.
_FOREIGN_FORMATS = {
    r"(?:<{7}|\|{7}|={7}|>{7})(?= |\r?$)": (
        "this is a Git conflict marker, so the file has two versions of the lines that follow",
        "keep one version, and delete the lines with <<<<<<<, ======= and >>>>>>>",
    ),
    r" *(?:```|~~~)": (
        "this is a Markdown code fence, which does not belong in a topology file",
        "delete the lines with ``` or ~~~, and the text around them",
    ),
    _ANYWHERE_IN_LINE + r"(\{\{(?!\d)[^{}]*\}\}|\{%[^{}]*%\})": (
        "this is an unrendered Helm or Jinja template",
        "render it first, for example with 'helm template'",
    ),
    # A password variable gets its own hint, because expanding it would write the password into the file.
    _BEFORE_KEY + r"(?:auth|password|password_env): *['\"]?(\$\{(\w+)\})": (
        "this is a variable, but variables are not expanded in a topology file",
        r"set password_env: \2 under 'auth'",
    ),
    _ANYWHERE_IN_LINE + r"(\$\{[A-Za-z_][^{}]*\})": (
        "this is a variable, but variables are not expanded in a topology file",
        "expand it first, for example with 'envsubst'",
    ),
    r"\s*(?:[+>|]|\d+[:.|]?)\s*(?:version|nodes):": (
        "the key is preceded by a line number, a diff marker or a quote marker",
        "delete that prefix from every line",
    ),
    r"\s*(//|;)": ("this does not start a comment in YAML", "use '#' instead"),
    r"\s*<(?i:!doctype|html|\?xml)": ("this is a web page, not a topology file", "download the raw file"),
    # The first line of this pattern matches Docker Compose, Ansible and redis.conf. The second line matches
    # CLUSTER NODES output and redis-cli commands, even if they were pasted as list entries under 'nodes'.
    r"services:|(?:all:|\[[\w:-]+\])\s*$|port +\d|(?:bind|cluster-enabled|appendonly) +\w"
    r"|[\s-]*(?:[0-9a-f]{40}|(?:redis|valkey)-cli) +[\w-]": (
        "this file is for another tool and is not a topology file",
        "create one with 'clusterboot init HOST:PORT …'; add --from for a running cluster",
    ),
    r"apiVersion:": (
        "this is a Kubernetes object, not a topology file",
        "extract the topology from it, for example with 'yq .data.topology'",
    ),
}


def explain_error(error: yaml.YAMLError | ValueError, text: str) -> _Reason:
    """Explain why the parser failed."""
    if isinstance(error, ValueError):  # the pure Python scanner raises this for an escape like "\U00110000"
        return "an escape refers to a character that does not exist", None, None
    if not isinstance(error, yaml.MarkedYAMLError) or error.problem_mark is None:
        return "this is not valid YAML", None, None
    mark = error.problem_mark
    opened = error.context_mark  # the start of the construct that the parser was reading
    problem = error.problem or ""  # the parser's message
    is_past_last_line = mark.line >= len(text.splitlines())
    mentions_end = "stream end" in problem or "end of stream" in problem
    at_end = is_past_last_line or mentions_end
    if at_end and opened is not None:
        return _explain_unclosed(text, opened, error.context or "")
    typo = typo_in_lines(text, mark.line + 1)  # marks count from 0
    if typo:
        return typo
    return _explain_line(text, mark, opened, problem)


def _explain_unclosed(text: str, opened: yaml.Mark, context: str) -> _Reason:
    typo = typo_in_lines(text, opened.line + 1) or typo_in_closing_char(text, opened.index)
    if typo:
        return typo
    constructs = (words for part, words in _UNCLOSED_CONSTRUCTS if part in context)
    construct = next(constructs)  # the last row always fits
    return f"{construct} starts here but is never closed", span_of_mark(opened), None


def _explain_line(text: str, mark: yaml.Mark, opened: yaml.Mark | None, problem: str) -> _Reason:
    """Return the most likely cause of the parser's failure at `mark`."""
    rows = text.splitlines()
    place = span_of_mark(mark)
    row = rows[mark.line] if mark.line < len(rows) else ""
    before_mark = row[: mark.column]
    from_mark = row[mark.column :]
    through_mark = row[: mark.column + 1]
    if re.match(r" *\t|.*\t$", through_mark):  # a tab in the indentation, or at the mark
        return "found a tab, but YAML can only be indented with spaces", place, "replace the tab with spaces"
    if "mapping values" in problem:
        typo = _overindent_typo(text, line=mark.line, column=mark.column)
        if typo:
            return typo
    keys_in_line = re.fullmatch(_KEYS_IN_LINE, row)
    if keys_in_line and is_showable(row):
        dash, keys = keys_in_line.groups()
        in_braces = "{" + keys + "}"
        return "several keys on one line must be inside braces", place, f"change it to {dash}{in_braces}"
    if "expected ':'" in problem and opened:
        node = re.fullmatch(_BARE_ADDRESS, rows[opened.line])
        if node:
            return "a '- ' is missing before this node", span_of_mark(opened), f"change it to - {node[1]}"
    if "<document start>" in problem:
        first_line_is_indented = text.lstrip("\r\n").startswith(" ")
        if first_line_is_indented:
            return "this line is indented less than the first line", place, "indent both lines equally"
    ip = re.match(r"(::[\da-f:.]{1,40})\]", from_mark)
    if ip and before_mark.endswith("host: ["):
        return "'host' takes an IPv6 address without brackets", place, f'replace [{ip[1]}] with "{ip[1]}"'
    if from_mark.strip() == ",":
        return "there is a stray ',' at the end of this line", place, "delete it"
    for part, message, hint in _MESSAGES:
        if part in problem:
            return message, place, hint
    redacted = re.sub(_QUOTED, "…", problem)  # the parser's message may quote text from the file
    return f"this is not valid YAML: {redacted}", place, None


def _overindent_typo(text: str, line: int, column: int) -> Typo | None:
    """Return the typo if a key is indented more than the key above, although that key already has a value.

    `line` and `column` are the position at which the parser failed. Both count from 0.
    """
    *rows_above, row = text.splitlines()[: line + 1]
    key = re.match(rf"{LINE_START}(?:{ANY_KEY})", row)
    rows_with_content = [earlier for earlier in rows_above if has_content(earlier)]
    above = rows_with_content[-1] if rows_with_content else ""
    key_above = re.match(rf"{LINE_START}({ANY_KEY}):", above)
    if key is None or key_above is None:
        return None
    if key.end() != column:
        return None  # the parser failed elsewhere than at this key's colon
    indentation = len(row) - len(row.lstrip())
    place = Span(line=line + 1, column=indentation + 1)
    hint = f"align it with '{key_above[1]}'"
    return Typo("this line is indented more than the one above", place, hint)


def add_missing_colons(text: str) -> str:
    """Add a colon after each address that has keys below it, so that YAML reads the entry as a mapping."""
    rows = text.splitlines(keepends=True)
    entry_above = None  # set if the previous line with content is only an address
    index_above = 0  # the index of that previous line in `rows`
    for index, row in enumerate(rows):
        if not has_content(row):
            continue
        if entry_above:
            indentation = entry_above[1]
            is_key_below_entry = re.match(rf"{indentation} +\w+:\s", row)
            if is_key_below_entry:
                rest_of_line = rows[index_above][entry_above.end() :]
                rows[index_above] = f"{entry_above.group()}:{rest_of_line}"
        entry_above = re.match(_ADDRESS_ENTRY, row)
        index_above = index
    return "".join(rows)


def find_foreign_format(text: str, lines: Iterable[int], *, parsed: bool) -> Typo | None:
    """Return a typo if text in another format is the cause of the problems on `lines`.

    `lines` are line numbers that count from 1. `parsed` is False if the YAML parser failed.
    """
    rows = [re.sub(_COMMENT, "", row) for row in text.splitlines()]
    suspects = set(lines)
    if not parsed:
        # Suspect the line above too. The parser may read a foreign line as the start of multi-line text, and
        # fail only on the next line.
        lines_above = {_nonblank_line_above(rows, line) for line in suspects}
        suspects |= lines_above
    suspect_rows = [row for number, row in enumerate(rows, 1) if number in suspects]
    for pattern, (message, hint) in _FOREIGN_FORMATS.items():
        if not any(re.match(pattern, row) for row in suspect_rows):
            continue
        # Report the first line in the file that matches this pattern, even if the parser accepted that line.
        for number, row in enumerate(rows, 1):
            if match := re.match(pattern, row):
                # A pattern's outermost group, if it has one, marks the foreign text.
                start = match.start(match.lastindex) if match.lastindex else match.start()
                span = Span(line=number, column=start + 1)
                return Typo(message, span, hint=match.expand(hint))  # a hint may refer to a group
    return _split_address_typo(text, suspects)


def _nonblank_line_above(rows: list[str], line: int) -> int:
    """Return the number of the nearest nonblank line above `line`, or 1 if there is none.

    Line numbers count from 1.
    """
    for number in range(line - 1, 0, -1):
        if rows[number - 1].strip():
            return number
    return 1


def _split_address_typo(text: str, lines: set[int]) -> Typo | None:
    """Return the typo if YAML splits a CLUSTER NODES address at its comma. Only `lines` are checked."""
    commas = set()  # the line and column of each comma before a hostname
    for line, row in enumerate(text.splitlines(), 1):
        if line in lines:
            for address in _BEFORE_HOSTNAME.finditer(row):
                commas.add((line, address.end() + 1))
    if not commas:
        return None
    # Run the YAML scanner, because only it knows whether a comma is inside brackets and outside quotes.
    tokens = yaml.scan(text, getattr(yaml, "CSafeLoader", yaml.SafeLoader))
    with suppress(yaml.YAMLError, ValueError):
        for token in islice(tokens, _MAX_TOKENS):
            place = span_of_mark(token.start_mark)
            if isinstance(token, yaml.FlowEntryToken) and (place.line, place.column) in commas:
                message = "inside [ ] or { }, this comma splits the address from its hostname"
                return Typo(message, place, "put the whole address in quotes, or end it after the bus port")
    return None
