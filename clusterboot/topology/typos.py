"""Find typos in a topology file: lookalike characters, missing spaces and misspelled words.

Only rejected text is searched, because what looks like a typo can be valid in a zone, password or comment.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable
from typing import NamedTuple

from clusterboot.topology.excerpts import Span, span_of_index
from clusterboot.topology.keys import SECTIONS

# A lookalike is a non-ASCII character that looks like ASCII text. This table has the lookalikes that cannot
# be derived from Unicode properties. Its last row has Cyrillic letters.
_ASCII_BY_CHAR = {
    **dict.fromkeys("−•·⁃", "-"),  # each of these characters looks like "-"
    **dict.fromkeys("‘’‚‛′", "'"),
    **dict.fromkeys("“”„‟″«»", '"'),
    **dict(zip("∶。、【】", ":.,[]", strict=True)),  # each character maps to the one at the same position
    "…": "..",
    **dict(zip("асеорхуі", "aceopxyi", strict=True)),
}
# In Unicode, Cf stands for invisible format characters, Zs, Zl and Zp for separators, and Pd for dashes.
_ASCII_BY_CATEGORY = {"Cf": "", "Zs": " ", "Zl": " ", "Zp": " ", "Pd": "-"}
_ALL_KEYS: list[str] = []
for _section in SECTIONS.values():
    _ALL_KEYS.extend(_section.keys)
ANY_KEY = "|".join(dict.fromkeys(_ALL_KEYS))  # each key once, in a fixed order
LINE_START = r"^\s*(?:-\s+)*"
# The patterns are strings, so that they are compiled only on first use.
_COLON_WITHOUT_SPACE = r":(?=[^\s,}])"
# As in "port:7001" and "port=7001".
_NO_SPACE = rf"{LINE_START}({ANY_KEY})\s*(?:{_COLON_WITHOUT_SPACE}|=)"
# Like `_NO_SPACE`, but also matches a list entry with no space after the dash, as in "-10.0.0.1:6379".
_NO_SPACE_IN_LINE = rf"{_NO_SPACE}|\s*-(?=[^\s-].*:)"
# As in "nodes" and "port 7001".
_NO_COLON = rf"{LINE_START}({ANY_KEY})(?=\s*$|\s+[^\s:=])"
_BRACE_OR_COMMA = r"[{,]\s*"
_OPTIONAL_QUOTE = r"['\"]?"
_KEY_AND_COLON = rf"{_OPTIONAL_QUOTE}(?:{ANY_KEY}){_OPTIONAL_QUOTE}\s*:\s*"
_BEFORE_VALUE = rf"(?:{LINE_START}|{_BRACE_OR_COMMA}){_KEY_AND_COLON}"
# `_STRUCTURE` matches the YAML syntax before a value: indentation, dashes and keys. `_STRUCTURE_AND_QUOTE`
# also matches the opening quote of a key's value.
_STRUCTURE = rf"{_BEFORE_VALUE}|{LINE_START}"
_STRUCTURE_AND_QUOTE = rf"{_BEFORE_VALUE}{_OPTIONAL_QUOTE}|{LINE_START}"
_ADDRESS_WITH_BUS_PORT = r"[^@]*:[\d-]+@[\d-]+"
_CLOSING_CHARS = {"[": "]", "{": "}", "'": "'", '"': '"'}
# Comparing long words is slow, so only this many characters are compared.
_MAX_COMPARED_LENGTH = 64


class Typo(NamedTuple):
    """A mistake that is hard to spot, with its message, position and hint."""

    message: str
    span: Span
    hint: str


def ascii_of(char: str) -> str | None:
    """Return the ASCII text that `char` looks like.

    Returns "" if `char` is invisible, and None if it is not a lookalike.
    """
    if char.isascii():
        return None
    plain = _ASCII_BY_CHAR.get(char)
    if plain is None:
        plain = _ASCII_BY_CATEGORY.get(unicodedata.category(char))
    if plain is None:  # full-width forms, digits of other scripts, ligatures
        digit = unicodedata.decimal(char, None)
        if digit is None:
            plain = unicodedata.normalize("NFKC", char)
        else:
            plain = str(digit)
    return plain if plain.isascii() else None


def to_ascii(text: str) -> str:
    """Return `text` with each lookalike character replaced by its ASCII equivalent."""
    parts = []
    for char in text:
        plain = ascii_of(char)
        parts.append(char if plain is None else plain)
    return "".join(parts)


def _to_ascii_keeping_columns(text: str) -> str:
    """Like `to_ascii`, but every character keeps its column. An invisible character becomes a space."""
    chars = []
    for char in text:
        plain = ascii_of(char)
        if plain is None:
            chars.append(char)
        elif plain == "":  # invisible
            chars.append(" ")
        else:
            chars.append(plain[0])
    return "".join(chars)


def typo_in_value(span: Span, message: str, secret: bool) -> Typo | None:
    """Return the typo, if any, in the rejected key or value at `span`.

    `message` says why the text was rejected. It is appended to the message about a lookalike.

    `secret` means that the text may be a password. Lookalikes are not reported then, because that would show
    a character of the password.
    """
    text = span.source
    if typo := _space_typo(text, _NO_SPACE, span):
        return typo
    as_ascii = to_ascii(text)
    # An "@" suggests user:password@host, unless it introduces a bus port, as in 10.0.0.1:6379@16379.
    has_login = "@" in as_ascii and not re.fullmatch(_ADDRESS_WITH_BUS_PORT, as_ascii)
    if secret or has_login:
        return None
    typo = _lookalike_typo(text, range(len(text)), span)
    if typo is None:
        return None
    return typo._replace(message=f"{typo.message}; {message}")


def typo_in_lines(text: str, line: int) -> Typo | None:
    """Return a typo in the YAML structure on or just above `line`, where the parser failed.

    The parser reads a line with such a typo as the start of multi-line text, and fails on a later line.
    """
    lines = text.splitlines()[:line]
    topmost = None
    # Go upward, until a line has content but no typo.
    for number in range(len(lines), 0, -1):
        row = lines[number - 1]
        # Check the opening quote only on the failing line. On earlier lines, the parser has accepted it.
        structure = _STRUCTURE_AND_QUOTE if number == line else _STRUCTURE
        typo = _typo_in_structure(row, structure, Span(line=number, column=1))
        if typo:
            topmost = typo
        elif number < line and has_content(row):
            break
    return topmost


def has_content(row: str) -> bool:
    """Return whether a line is neither blank nor a comment."""
    text = row.strip()
    return text != "" and not text.startswith("#")


def _typo_in_structure(row: str, structure: str, start: Span) -> Typo | None:
    """Return the typo in one line, if any.

    A lookalike is reported only if it is in a part of the line that matches the pattern `structure`.
    """
    if typo := _space_typo(row, _NO_SPACE_IN_LINE, start):
        return typo
    for part in re.finditer(structure, _to_ascii_keeping_columns(row)):
        indexes = range(part.start(), part.end())
        if typo := _lookalike_typo(row, indexes, start):
            return typo
    return _colon_typo(row, start)


def typo_in_closing_char(text: str, start: int) -> Typo | None:
    """Return the typo if a lookalike takes the place of a closing quote or bracket.

    `start` is the index of the opening quote or bracket.
    """
    opening = text[start : start + 1]  # empty at the end of the text
    closing = _CLOSING_CHARS.get(opening)
    if closing is None:
        return None
    indexes = (index for index in range(start + 1, len(text)) if ascii_of(text[index]) == closing)
    return _lookalike_typo(text, indexes)


def _space_typo(text: str, pattern: str, start: Span) -> Typo | None:
    """Return the typo if `text` matches `pattern`, which finds a missing space or an '=' after a key."""
    match = re.match(pattern, text)
    if match is None:
        return None
    name = match[1]  # None if the match is the dash of a list entry
    if match.group().endswith("="):
        message = f"'{name}' is followed by '=' instead of ':'"
        hint = "change '=' to ': '"
        typo_index = match.end() - 1
    else:
        meant = f"{name}:" if name else "-"
        message = f"a space is missing after '{meant}'"
        hint = f"change '{meant}' to '{meant} '"
        typo_index = match.end()
    return Typo(message, span_of_index(text, typo_index, start), hint)


def _colon_typo(row: str, start: Span) -> Typo | None:
    match = re.match(_NO_COLON, row)
    if match is None:
        return None
    name = match[1]
    span = span_of_index(row, match.end(), start)
    return Typo(f"a ':' is missing after '{name}'", span, f"use '{name}: '")


def _lookalike_typo(text: str, indexes: Iterable[int], start: Span | None = None) -> Typo | None:
    """Return the typo for the first lookalike at one of `indexes`. `text` begins at the position `start`."""
    for index in indexes:
        char = text[index]
        meant = ascii_of(char)
        if meant is None:
            continue
        # Skip a letter that has no ASCII letter next to it. It probably belongs to a word in another script.
        with_neighbors = text[max(0, index - 1) : index + 2]
        if meant.isalpha() and not re.search("[A-Za-z]", with_neighbors):
            continue
        name = "byte-order mark" if char == "\ufeff" else unicodedata.name(char).lower()
        finding = f"found U+{ord(char):04X} ({name})"
        place = span_of_index(text, index, start)
        is_invisible = meant == ""
        if is_invisible:
            return Typo(f"{finding}, which is invisible", place, "delete it")
        replacement = _describe(meant)
        lookalikes = [other for other in set(text) if ascii_of(other) == meant]
        occurrences = sum(text.count(lookalike) for lookalike in lookalikes)
        which = "each occurrence" if occurrences > 1 else "it"
        hint = f"replace {which} with {replacement}"
        return Typo(f"{finding} instead of {replacement}", place, hint)
    return None


def _describe(text: str) -> str:
    """Format the intended ASCII text for a message."""
    if text == " ":
        return "a space"
    if text == "'":
        return f'"{text}"'
    return f"'{text}'"


def closest_match(word: str, names: Iterable[str]) -> str | None:
    """Return the entry of `names` that was most likely meant by `word`, or None."""
    from difflib import get_close_matches

    name_by_normalized = {_normalize(name): name for name in names}
    wanted = _normalize(word[:_MAX_COMPARED_LENGTH])
    close = get_close_matches(wanted, name_by_normalized.keys(), n=1, cutoff=0.65)
    return name_by_normalized[close[0]] if close else None


def _normalize(word: str) -> str:
    lowercase = word.strip().lower()
    return lowercase.replace("-", "").replace("_", "").replace(" ", "")
