"""Explain why text is not valid YAML: reword parser errors, and recognize lines from other formats."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import islice

import yaml

from clusterboot.topology.address import HOSTNAME
from clusterboot.topology.excerpts import Span, is_showable, span_of_mark
from clusterboot.topology.typos import ANY_KEY, LINE_START, Typo, typo_in_closing_char, typo_in_lines

_Reason = tuple[str, Span | None, str | None]
"""The message, the position, and a hint if there is a likely fix."""

_BARE_ADDRESS = r" *([\w.-]+:\d(?:\d*@\d+,[\w.,=-]*|[\d@-]*))\s*"
# An entry that is only an address, with its indentation.
_ADDRESS_ENTRY = r"( *)- +\S+:\d+['\"]?(?=\s*$|\s+#)"

# The end of a CLUSTER NODES address, up to the comma before its hostname, which may be empty.
_BEFORE_HOSTNAME = re.compile(rf":[0-9]+@[0-9]+(?=,,|,{HOSTNAME}(?![^\s,\]}}]))")
# Enough for a file with the maximum number of nodes. Scanning deeply nested brackets takes quadratic time.
_MAX_TOKENS = 10_000

_KEYS_IN_LINE = rf" *((?:- +)?)((?:(?:{ANY_KEY}): [^\s,{{}}]+, *)+(?:{ANY_KEY}): [^\s,{{}}]+)\s*"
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
    ("", "a YAML construct"),
)

_COMMENT = r"(?:^|\s)#.*"
# A prefix that lets a pattern match anywhere in a line, unless the line has a quoted password.
_ANYWHERE_IN_LINE = r"(?!.*\bpassword:\s*['\"]).*?"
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
    # Expanding this variable would write the password into the file.
    rf"(?:\s*|{_ANYWHERE_IN_LINE}[{{,] ?)" + r"(?:auth|password|password_env): *['\"]?(\$\{(\w+)\})": (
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
    # Docker Compose, Ansible and redis.conf. The second line matches CLUSTER NODES output and redis-cli
    # commands, even if they were pasted as list entries under 'nodes'.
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
    if isinstance(error, ValueError):  # the pure Python scanner, on "\U00110000"
        return "an escape refers to a character that does not exist", None, None
    if not isinstance(error, yaml.MarkedYAMLError) or error.problem_mark is None:
        return "this is not valid YAML", None, None
    mark, opened, problem = error.problem_mark, error.context_mark, error.problem or ""
    at_end = mark.line >= len(text.splitlines()) or "stream end" in problem or "end of stream" in problem
    if at_end and opened is not None:
        return _explain_unclosed(text, opened, error.context or "")
    return typo_in_lines(text, mark.line + 1) or next(_explain_line(text, mark, opened, problem))


def _explain_unclosed(text: str, opened: yaml.Mark, context: str) -> _Reason:
    typo = typo_in_lines(text, opened.line + 1) or typo_in_closing_char(text, opened.index)
    what = next(words for part, words in _UNCLOSED_CONSTRUCTS if part in context)
    return typo or (f"{what} starts here but is never closed", span_of_mark(opened), None)


def _explain_line(text: str, mark: yaml.Mark, opened: yaml.Mark | None, problem: str) -> Iterator[_Reason]:
    """Yield the possible causes of the parser's failure at `mark`, most likely first."""
    lines, place = text.splitlines(), span_of_mark(mark)
    line = lines[mark.line] if mark.line < len(lines) else ""
    if re.match(r" *\t|.*\t$", line[: mark.column + 1]):
        yield "found a tab, but YAML can only be indented with spaces", place, "replace the tab with spaces"
    if "mapping values" in problem and (typo := _overindent_typo(text, mark.line, mark.column)):
        yield typo
    if (keys := re.fullmatch(_KEYS_IN_LINE, line)) and is_showable(line):
        yield "several keys on one line must be inside braces", place, f"change it to {keys[1]}{{{keys[2]}}}"
    if "expected ':'" in problem and opened and (node := re.fullmatch(_BARE_ADDRESS, lines[opened.line])):
        yield "a '- ' is missing before this node", span_of_mark(opened), f"change it to - {node[1]}"
    if "<document start>" in problem and text.lstrip("\r\n")[:1] == " ":
        yield "this line is indented less than the first line", place, "indent both lines equally"
    if line[: mark.column].endswith("host: [") and (
        ip := re.match(r"(::[\da-f:.]{1,40})\]", line[mark.column :])
    ):
        yield "'host' takes an IPv6 address without brackets", place, f'replace [{ip[1]}] with "{ip[1]}"'
    if line[mark.column :].strip() == ",":
        yield "there is a stray ',' at the end of this line", place, "delete it"
    yield from ((message, place, hint) for part, message, hint in _MESSAGES if part in problem)
    yield f"this is not valid YAML: {re.sub(_QUOTED, '…', problem)}", place, None


def _overindent_typo(text: str, line: int, column: int) -> Typo | None:
    """Return the problem if a key is indented more than the key above it, which already has a value."""
    *rows, row = text.splitlines()[: line + 1]
    key = re.match(rf"{LINE_START}(?:{ANY_KEY})", row)
    above = next((line for line in reversed(rows) if re.match(r"\s*[^\s#]", line)), "")
    key_above = re.match(rf"{LINE_START}({ANY_KEY}):", above)
    if key is None or key_above is None or key.end() != column:
        return None
    place = Span(line + 1, len(row) - len(row.lstrip()) + 1)
    hint = f"align it with '{key_above[1]}'"
    return Typo("this line is indented more than the one above", place, hint)


def add_missing_colons(text: str) -> str:
    """Add a colon after each address in `text` that has keys below it, so that YAML reads it as a mapping."""
    rows = text.splitlines(keepends=True)
    above, at = None, 0
    for number, row in enumerate(rows):
        if row.strip() and not row.lstrip().startswith("#"):
            if above and re.match(rf"{above[1]} +\w+:\s", row):
                rows[at] = f"{above[0]}:{rows[at][above.end() :]}"
            above, at = re.match(_ADDRESS_ENTRY, row), number
    return "".join(rows)


def find_foreign_format(text: str, lines: Iterable[int], *, parsed: bool) -> Typo | None:
    """Return a problem if text in another format causes the problems on `lines`, which count from 1.

    `parsed` is False if the YAML parser failed.
    """
    rows = [re.sub(_COMMENT, "", row) for row in text.splitlines()]
    suspects = set(lines)
    if not parsed:
        # The parser may read a line as the start of multi-line text, and fail on the next line.
        for line in tuple(suspects):
            suspects.add(next((at for at in range(line - 1, 0, -1) if rows[at - 1].strip()), 1))
    for pattern, (message, hint) in _FOREIGN_FORMATS.items():
        if any(re.match(pattern, row) for line in suspects for row in rows[line - 1 : line]):
            matches = ((number, re.match(pattern, row)) for number, row in enumerate(rows, 1))
            number, match = next((number, match) for number, match in matches if match)
            return Typo(message, Span(number, match.start(match.lastindex or 0) + 1), match.expand(hint))
    return _split_address_typo(text, suspects)


def _split_address_typo(text: str, lines: Iterable[int]) -> Typo | None:
    """Return the problem if YAML splits a CLUSTER NODES address on one of `lines` at its comma."""
    rows = text.splitlines()
    commas = {
        (line, address.end() + 1)
        for line in lines
        for row in rows[line - 1 : line]
        for address in _BEFORE_HOSTNAME.finditer(row)
    }
    # Only the scanner knows whether a comma is inside brackets and outside quotes.
    tokens = yaml.scan(text, getattr(yaml, "CSafeLoader", yaml.SafeLoader)) if commas else ()
    with suppress(yaml.YAMLError, ValueError):
        for token in islice(tokens, _MAX_TOKENS):
            place = span_of_mark(token.start_mark)
            if isinstance(token, yaml.FlowEntryToken) and (place.line, place.column) in commas:
                message = "inside [ ] or { }, this comma splits the address from its hostname"
                return Typo(message, place, "put the whole address in quotes, or end it after the bus port")
    return None
